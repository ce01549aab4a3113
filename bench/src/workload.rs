//! Generates requests: the command, the key and the value of each.
//!
//! Each command is encoded once, except for its digits and its value. Values are cut from a block
//! of random text, so that requests differ and values compress badly.
//!
//! Commands on strings spread over `keys` keys. Commands on collections spread over the same number
//! of elements in `collections` collections: element `n` belongs to collection `n % collections`.

use super::BenchArgs;
use super::keys::KeyChooser;
use bytes::Bytes;
use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rangekv_model::slots;
use std::io::Write;

/// Number of digits in a key after its prefix, and in an element's name.
const KEY_DIGITS: usize = 12;
/// Greatest number of different keys with [`KEY_DIGITS`] digits.
pub const KEYS_MAX: u64 = 1_000_000_000_000;
/// Length of the block of random text from which values are cut, in addition to the length of a
/// value.
const VALUE_BLOCK_BYTES: usize = 64 * 1024;

/// The command of one request. Its discriminant is an index into the tallies.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// SET key value; DynamoDB: PutItem
    Set,
    /// GET key; DynamoDB: GetItem, strongly consistent
    Get,
    /// INCR key; DynamoDB: UpdateItem ADD
    Incr,
    /// HSET key field value
    Hset,
    /// HGET key field
    Hget,
    /// SADD key member
    Sadd,
    /// SISMEMBER key member
    Sismember,
    /// ZADD key score member
    Zadd,
    /// ZSCORE key member
    Zscore,
    /// ZRANK key member
    Zrank,
    /// ZRANGEBYSCORE key score +inf LIMIT 0 10
    Zrange,
    /// LPUSH key value
    Lpush,
    /// LRANGE key 0 9
    Lrange,
    /// LINDEX key index
    Lindex,
    /// MSET of two random keys; etcd: Txn of two puts
    Mset2,
    /// MSET of ten random keys
    Mset10,
    /// A script that moves 1 between two random accounts. --keys is the number of accounts
    Bank,
    /// The commands of [`BenchArgs::words`].
    #[value(skip)]
    Custom,
}

/// Moves 1 from one account to another, which may lie in another range.
const TRANSFER: &str = "redis.call('decr', KEYS[1]) return redis.call('incr', KEYS[2])";

// The placeholders in the words of a command. `BenchArgs::words` describes them.
const KEY: &str = "__key__";
const OTHER: &str = "__other__";
const COLLECTION: &str = "__collection__";
const NUMBER: &str = "__number__";
const VALUE: &str = "__value__";
/// The name of an element in a collection.
const ELEMENT: &str = "e__key__";

impl Op {
    /// All commands, in the order of their discriminants.
    pub fn all() -> impl Iterator<Item = Op> + Clone {
        Op::value_variants().iter().copied().chain([Op::Custom])
    }

    /// The command's name in Redis.
    pub fn name(self) -> &'static str {
        self.words()[0]
    }

    fn words(self) -> &'static [&'static str] {
        match self {
            Op::Set => &["SET", KEY, VALUE],
            Op::Get => &["GET", KEY],
            Op::Incr => &["INCR", KEY],
            Op::Hset => &["HSET", COLLECTION, ELEMENT, VALUE],
            Op::Hget => &["HGET", COLLECTION, ELEMENT],
            Op::Sadd => &["SADD", COLLECTION, ELEMENT],
            Op::Sismember => &["SISMEMBER", COLLECTION, ELEMENT],
            Op::Zadd => &["ZADD", COLLECTION, NUMBER, ELEMENT],
            Op::Zscore => &["ZSCORE", COLLECTION, ELEMENT],
            Op::Zrank => &["ZRANK", COLLECTION, ELEMENT],
            Op::Zrange => &[
                "ZRANGEBYSCORE",
                COLLECTION,
                NUMBER,
                "+inf",
                "LIMIT",
                "0",
                "10",
            ],
            Op::Lpush => &["LPUSH", COLLECTION, VALUE],
            Op::Lrange => &["LRANGE", COLLECTION, "0", "9"],
            Op::Lindex => &["LINDEX", COLLECTION, NUMBER],
            Op::Mset2 => &["MSET", KEY, VALUE, OTHER, VALUE],
            Op::Mset10 => &[
                "MSET", KEY, VALUE, OTHER, VALUE, OTHER, VALUE, OTHER, VALUE, OTHER, VALUE, OTHER,
                VALUE, OTHER, VALUE, OTHER, VALUE, OTHER, VALUE, OTHER, VALUE,
            ],
            Op::Bank => &["EVAL", TRANSFER, "2", KEY, OTHER],
            Op::Custom => &["custom"],
        }
    }

    /// The command that writes the data that this one reads. A writing command returns itself.
    pub fn writer(self) -> Op {
        match self {
            Op::Get => Op::Set,
            Op::Hget => Op::Hset,
            Op::Sismember => Op::Sadd,
            Op::Zscore | Op::Zrank | Op::Zrange => Op::Zadd,
            Op::Lrange | Op::Lindex => Op::Lpush,
            writer => writer,
        }
    }

    /// Default text before a key's digits. Each type has its own, so that types don't share keys.
    pub fn key_prefix(self) -> &'static str {
        match self.writer() {
            Op::Incr => "counter:",
            Op::Bank => "account:",
            Op::Hset => "hash:",
            Op::Sadd => "set:",
            Op::Zadd => "zset:",
            Op::Lpush => "list:",
            _ => "key:",
        }
    }

    fn writes_value(self) -> bool {
        self.words().contains(&VALUE)
    }
}

/// A part of an encoded request.
enum TemplateSegment {
    /// Bytes to copy.
    Bytes(Vec<u8>),
    /// A key or element as [`KEY_DIGITS`] digits.
    KeyDigits,
    /// Another key as [`KEY_DIGITS`] digits.
    OtherDigits,
    /// A collection's key as [`KEY_DIGITS`] digits.
    CollectionDigits,
    /// A whole bulk string with the element's number, whose length varies.
    Number,
    /// A random value.
    Value,
}

/// Encodes commands with placeholders. A word that is only the placeholder of a key gets `key_prefix`.
fn template(
    commands: &[&[impl AsRef<str>]],
    key_prefix: &str,
    value_bytes: usize,
) -> Vec<TemplateSegment> {
    let (mut segments, mut text) = (Vec::new(), String::new());
    for words in commands {
        text += &format!("*{}\r\n", words.len());
        for word in words.iter().map(AsRef::as_ref) {
            if word == NUMBER {
                let before = TemplateSegment::Bytes(std::mem::take(&mut text).into_bytes());
                segments.extend([before, TemplateSegment::Number]);
                continue;
            }
            let mut placeholders = [
                (KEY, KEY_DIGITS, TemplateSegment::KeyDigits),
                (OTHER, KEY_DIGITS, TemplateSegment::OtherDigits),
                (COLLECTION, KEY_DIGITS, TemplateSegment::CollectionDigits),
                (VALUE, value_bytes, TemplateSegment::Value),
            ]
            .into_iter();
            let found = placeholders.find_map(|it| Some((word.split_once(it.0)?, it.1, it.2)));
            if let Some(((before, after), length, segment)) = found {
                let is_key = [KEY, OTHER, COLLECTION].contains(&word);
                let before = if is_key { key_prefix } else { before };
                text += &format!("${}\r\n{before}", before.len() + length + after.len());
                segments.extend([TemplateSegment::Bytes(text.into_bytes()), segment]);
                text = format!("{after}\r\n");
            } else {
                text += &format!("${}\r\n{word}\r\n", word.len());
            }
        }
    }
    segments.push(TemplateSegment::Bytes(text.into_bytes()));
    segments
}

/// A request whose value has not been drawn yet.
#[derive(Clone, Copy, Debug)]
pub struct RequestSpec {
    pub op: Op,
    /// Number of the key or element.
    n: u64,
}

/// Generates the requests of one thread.
pub struct RequestGenerator {
    /// Number of replies to each request.
    pub replies: usize,
    /// `None` = GET with the probability `reads`, else SET.
    op: Option<Op>,
    reads: f64,
    keys: KeyChooser,
    key_count: u64,
    collections: u64,
    rng: SmallRng,
    key_prefix: Vec<u8>,
    /// The prefix, followed by the digits of the last key whose slot was computed.
    key: Vec<u8>,
    values: Bytes,
    value_bytes: usize,
    /// Encoded requests in RESP, indexed by [`Op`].
    templates: Vec<Vec<TemplateSegment>>,
}

impl RequestGenerator {
    /// Creates the generator for thread number `thread` of `threads`.
    pub fn new(args: &BenchArgs, thread: usize, threads: usize) -> Self {
        let mut rng = SmallRng::seed_from_u64(args.seed.wrapping_add(thread as u64));
        let first = (u128::from(args.keys) * thread as u128 / threads as u128) as u64;
        let letters: Vec<u8> = (0..VALUE_BLOCK_BYTES + args.value_size)
            .map(|_| rng.random_range(b'!'..=b'~'))
            .collect();
        let usual_prefix = args.command.map_or("key:", Op::key_prefix);
        let key_prefix = args.key_prefix.as_deref().unwrap_or(usual_prefix);
        let custom = Vec::from_iter(args.words.split(|it| it == ";").filter(|it| !it.is_empty()));
        let template = |op: Op| match op {
            Op::Custom => template(&custom, "", args.value_size),
            _ => template(&[op.words()], key_prefix, args.value_size),
        };
        Self {
            replies: custom.len().max(1),
            op: args.words.first().map(|_| Op::Custom).or(args.command),
            reads: args.read_share(),
            keys: KeyChooser::new(args, first),
            key_count: args.keys,
            collections: args.collections,
            rng,
            key_prefix: key_prefix.into(),
            key: key_prefix.into(),
            values: Bytes::from(letters),
            value_bytes: args.value_size,
            templates: Op::all().map(template).collect(),
        }
    }

    /// The hash slot of the request's key.
    pub fn slot(&mut self, RequestSpec { op, n }: RequestSpec) -> u16 {
        let is_collection = op.words().contains(&COLLECTION);
        let digits = digits(if is_collection {
            n % self.collections
        } else {
            n
        });
        self.key.truncate(self.key_prefix.len());
        self.key.extend_from_slice(&digits);
        slots::slot(&self.key)
    }

    /// Appends a request to `out`, encoded in RESP.
    pub fn encode_resp(&mut self, RequestSpec { op, n }: RequestSpec, out: &mut Vec<u8>) {
        for segment in &self.templates[op as usize] {
            match segment {
                TemplateSegment::Bytes(bytes) => out.extend_from_slice(bytes),
                TemplateSegment::KeyDigits => out.extend_from_slice(&digits(n)),
                TemplateSegment::OtherDigits => {
                    let others = self.key_count.max(2) - 1;
                    let away = 1 + self.rng.random_range(0..others);
                    out.extend_from_slice(&digits((n + away) % self.key_count));
                }
                TemplateSegment::CollectionDigits => {
                    out.extend_from_slice(&digits(n % self.collections))
                }
                TemplateSegment::Value => {
                    let at = self.rng.random_range(0..VALUE_BLOCK_BYTES);
                    out.extend_from_slice(&self.values[at..at + self.value_bytes]);
                }
                TemplateSegment::Number => {
                    let length = n.checked_ilog10().unwrap_or(0) + 1;
                    write!(out, "${length}\r\n{n}\r\n").expect("a vector takes all");
                }
            }
        }
    }

    /// The next request: command, key, and value. The value is empty if the command writes none.
    pub fn next(&mut self) -> (Op, Bytes, Bytes) {
        let RequestSpec { op, n } = self.draw();
        let value = if op.writes_value() {
            let at = self.rng.random_range(0..VALUE_BLOCK_BYTES);
            self.values.slice(at..at + self.value_bytes)
        } else {
            Bytes::new()
        };
        let key = [&self.key_prefix[..], &digits(n)].concat();
        (op, key.into(), value)
    }

    /// Draws the command and key of the next request.
    pub fn draw(&mut self) -> RequestSpec {
        let op = match self.op {
            Some(op) => op,
            None if self.rng.random::<f64>() < self.reads => Op::Get,
            None => Op::Set,
        };
        let n = self.keys.next(&mut self.rng);
        RequestSpec { op, n }
    }
}

fn digits(mut n: u64) -> [u8; KEY_DIGITS] {
    let mut digits = [b'0'; KEY_DIGITS];
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (n % 10) as u8;
        n /= 10;
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(command: &str) -> BenchArgs {
        let flags = "--distribution sequential -k 100 --collections 3 --key-prefix k: -d 5";
        BenchArgs::parse(&format!("{flags} --command {command}")).unwrap()
    }

    fn encode(command: &str, count: usize) -> String {
        let mut requests = RequestGenerator::new(&load(command), 0, 1);
        let mut out = Vec::new();
        for _ in 0..count {
            let drawn = requests.draw();
            requests.encode_resp(drawn, &mut out);
        }
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn get_and_incr_are_two_words() {
        assert_eq!(
            encode("get", 2),
            "*2\r\n$3\r\nGET\r\n$14\r\nk:000000000000\r\n*2\r\n$3\r\nGET\r\n$14\r\nk:000000000001\r\n"
        );
        assert_eq!(
            encode("incr", 1),
            "*2\r\n$4\r\nINCR\r\n$14\r\nk:000000000000\r\n"
        );
    }

    #[test]
    fn set_carries_a_value_of_the_length_it_says() {
        let set = encode("set", 1);
        let head = "*3\r\n$3\r\nSET\r\n$14\r\nk:000000000000\r\n$5\r\n";
        assert!(set.starts_with(head) && set.ends_with("\r\n"), "{set}");
        assert_eq!(set.len(), head.len() + 5 + 2);
    }

    #[test]
    fn a_transfer_names_two_accounts() {
        let transfer = encode("bank", 1);
        let words: Vec<&str> = transfer.split("\r\n").collect();
        let (from, to) = (words[8], words[10]);
        assert_eq!(words[6], "2");
        assert!(to.starts_with("k:") && from != to, "{transfer}");
    }

    #[test]
    fn elements_are_dealt_out_to_collections() {
        assert_eq!(
            encode("zadd", 12).rsplit("*4").next(),
            Some("\r\n$4\r\nZADD\r\n$14\r\nk:000000000002\r\n$2\r\n11\r\n$13\r\ne000000000011\r\n")
        );
        assert_eq!(
            encode("lindex", 1),
            "*3\r\n$6\r\nLINDEX\r\n$14\r\nk:000000000000\r\n$1\r\n0\r\n"
        );
    }

    #[test]
    fn commands_stand_where_their_discriminants_say() {
        for (i, op) in Op::all().enumerate() {
            assert_eq!(op as usize, i, "{}", op.name());
            assert_eq!(op.writer().writer(), op.writer());
        }
    }

    #[test]
    fn both_encodings_draw_the_same_requests() {
        let mixed = load("mixed --reads 0.3");
        let (mut resp, mut etcd) = (
            RequestGenerator::new(&mixed, 0, 1),
            RequestGenerator::new(&mixed, 0, 1),
        );
        let mut reads = 0;
        for _ in 0..1_000 {
            let mut out = Vec::new();
            let drawn = resp.draw();
            resp.encode_resp(drawn, &mut out);
            let (etcd_op, key, value) = etcd.next();
            assert_eq!(drawn.op, etcd_op);
            assert_eq!(resp.slot(drawn), slots::slot(&key));
            let op = drawn.op;
            let text = String::from_utf8(out).unwrap();
            assert!(text.contains(std::str::from_utf8(&key).unwrap()));
            assert!(text.contains(std::str::from_utf8(&value).unwrap()));
            reads += usize::from(op == Op::Get);
        }
        assert!(
            (250..350).contains(&reads),
            "{reads} of 1000 were reads, expected about 300"
        );
    }

    #[test]
    fn threads_share_a_sequential_keyspace() {
        let (_, key, _) = RequestGenerator::new(&load("get"), 1, 2).next();
        assert_eq!(&key[..], b"k:000000000050");
    }
}
