//! The Redis model against a real `redis-server`: random command sequences must get the same
//! replies, byte for byte, in both protocol versions.
//!
//! - `RANGEKV_SEED=n` replays one sequence.
//! - `RANGEKV_SEQUENCES=n` sets the number of sequences.
//! - `RANGEKV_FAILURES=n` ends the test after n failures.
//!
//! A sequence that fails is shrunk before it is printed. Without a `redis-server` there is nothing to
//! compare with, and the test says so.
//!
//! The reference is Redis 8.8. With Debian's 7.0, streams and fields that expire are not compared, and a sequence ends at
//! a command that Redis has mended since ([`is_mended`]).
//!
//! The model has the texts of Redis 7.4, and the commands and mends of later versions. It differs from Redis 8 in these:
//! - The errors for misplaced options of `HEXPIRE` and its kin.
//! - Other notations: of coordinates, and of an unknown command without arguments.
//! - `SORT` refuses an empty text as a number, and one with spaces or a zero byte ([`is_stale_error`]).
//!
//! Other known differences, kept out of the sequences or compared loosely:
//! - Times that count from now: the two clocks are read at slightly different moments ([`same_reply`]).
//! - Expiries shorter than a sequence takes: unit tests cover them, with a clock of their own.
//! - `EXPIRETIME` of moments less than 500 ms before `i64::MAX` ms: Redis's rounding overflows
//!   (undefined in C), ours does not. No such moment is set.
//! - Doubles: Redis 7.0 writes 17 digits, later versions and the model write as few as necessary. They are
//!   compared as numbers ([`reply::Tree::same_numbers`]).
//! - `OBJECT ENCODING`: Redis 7.0 does not store small sets and lists as `listpack`.
//! - The order of members and fields is compared where Redis defines one, as long as the model keeps
//!   the collection in one record: in an `intset`, and in a hash or sorted set that is a `listpack`.
//!   Other replies are sorted before they are compared. Of random members only the number is compared.
//!   `SPOP` of a part of the members is not used, because the two would then hold different members.
//! - `ZRANK … WITHSCORE` came with 7.2.
//! - A HyperLogLog with damaged runs: Redis changes some registers before it replies with an error, the
//!   model writes nothing.
//! - `LPOS … RANK -9223372036854775808`: an error since 7.2.
//! - `SORT` in Redis can mistake an `errno` left over from another command for its own
//!   ([`is_stale_error`]).
//! - `SORT` in Redis turns a sorted set into a `skiplist`, which shows in `OBJECT ENCODING` and in
//!   negative zeros. The model changes nothing.
//! - `LSET` with an index of more than 32 bits, `SADD` of more than 512 members ([`differs_by_version`]).
//! - Cursors that no `SCAN` has returned.
//! - `BITFIELD … SET` of numbers next to `i64::MIN`: Redis's check for overflow overflows itself
//!   (undefined in C), ours does not.
//! - Text that is not UTF-8 within an error: the model replaces it. Such text is kept out of errors.
//! - `OBJECT HELP`, `REFCOUNT`, `IDLETIME`: the model has its own words, and stores no such data.

#![allow(
    clippy::disallowed_methods,
    reason = "runs a real server, waits for it"
)]

mod compare;
mod dumps;
mod events;
mod fields;
mod floats;
mod grammar;
mod long;
mod option_words;
mod replica;
mod reply;
#[allow(dead_code, reason = "the router's test uses more of it")]
mod server;
mod streams;

use bytes::Bytes;
use compare::{
    differs_by_version, is_mended, is_stale_error, same_but_for_zeros, same_order, same_reply,
    show, sorts,
};
use grammar::Rng;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::layout::{keys, value};
use rangekv_model_redis::table::spec;
use rangekv_proto::ClusterVersion;
use rangekv_testing::skip;
use server::Server;
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

type Command = Vec<Bytes>;

const COMMANDS_PER_SEQUENCE: usize = 40;
const SEQUENCES: u64 = 3000;
const LONG_SEQUENCES: u64 = 500;
const FLOAT_SEQUENCES: u64 = 500;
const FIELD_SEQUENCES: u64 = 500;
const DUMP_SEQUENCES: u64 = 500;
const REPLICA_SEQUENCES: u64 = 1000;

struct Setting {
    protocol: RespVersion,
    db: u8,
}

impl Setting {
    fn of(seed: u64) -> Self {
        let protocol = if seed.is_multiple_of(2) {
            RespVersion::Resp2
        } else {
            RespVersion::Resp3
        };
        let db = if seed.is_multiple_of(3) { 3 } else { 0 };
        Setting { protocol, db }
    }
}

/// The model over a map, in the place of a server.
struct Model {
    records: BTreeMap<Bytes, Bytes>,
    seed: u64,
    protocol: RespVersion,
    db: u8,
    /// Whether collections may have their elements in another order than in Redis.
    is_unordered: bool,
    /// Whether it has only followed the server's replication stream.
    is_replica: bool,
    /// The classes of events that are noted, and the notes of the last command.
    subscriptions: u32,
    notes: Vec<u8>,
}

impl Model {
    fn new(setting: &Setting) -> Self {
        Model {
            records: BTreeMap::new(),
            seed: 0,
            protocol: setting.protocol,
            db: setting.db,
            is_unordered: false,
            is_replica: false,
            subscriptions: 0,
            notes: Vec::new(),
        }
    }

    fn run(&mut self, args: &[Bytes]) -> Bytes {
        self.seed += 1;
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let context = EvalContext {
            now_ms: since_epoch.as_millis() as u64,
            uncertainty_ms: 0,
            latest_ms: since_epoch.as_millis() as u64,
            seed: self.seed,
            start: &keys::slot_start(0),
            end: &keys::all_databases().end,
            cluster: ClusterVersion::CURRENT,
            cache: None,
        };
        let command = encode_command(self.protocol, Database::new(self.db), args);
        let mut txn = Txn::new(&self.records).with_subscriptions(self.subscriptions);
        let reply = RedisModel.evaluate(&context, &command, &mut txn);
        self.notes = txn.take_notes();
        let writes = txn.into_writes();
        let may_write = reply[0] != b'-'
            && spec::lookup(&args[0]).is_some_and(|s| {
                // `PFCOUNT` stores its result.
                s.flags.contains(spec::CommandFlags::WRITE) || s.name == "pfcount"
            });
        for (key, written) in writes {
            match written {
                Some(record) => {
                    assert!(may_write, "{} wrote", show(args));
                    if keys::is_metadata(&key) {
                        assert!(!value::ValueRecord::parse(&record).is_expired(context.now_ms));
                    }
                    self.records.insert(key, record);
                }
                None => {
                    self.records.remove(&key);
                }
            }
        }
        reply
    }

    /// Whether Redis defines the order of the elements in a command's reply, and the model has the same order.
    fn is_ordered(&mut self, command: &[Bytes]) -> bool {
        if self.is_unordered {
            return false;
        }
        let name = command[0].to_ascii_lowercase();
        let keys = match &name[..] {
            b"hgetall" | b"hkeys" | b"hvals" | b"hscan" | b"smembers" | b"sscan" | b"zscan" => {
                command.get(1..2)
            }
            b"sunion" | b"sinter" | b"sdiff" => command.get(1..),
            _ => None,
        };
        let is_ordered = |key: &Bytes| {
            let record = self
                .records
                .get(&keys::record_key(Database::new(self.db), key));
            let is_packed = |record| value::ValueRecord::parse(record).is_packed();
            let ask = [&b"OBJECT"[..], b"ENCODING", key].map(Bytes::copy_from_slice);
            record.is_none_or(is_packed)
                && match reply::parse(&self.run(&ask)).bulks().first() {
                    Some(encoding) if encoding == "listpack" => !name.starts_with(b"s"),
                    encoding => encoding.is_none_or(|encoding| encoding == "intset"),
                }
        };
        keys.is_some_and(|keys| keys.iter().all(is_ordered))
    }

    /// All user keys of the database, in order.
    fn user_keys(&mut self) -> Vec<Bytes> {
        let page = [InternalCommand::Keys.name(), b"", b"1000", b"", b""].map(Bytes::from_static);
        let reply = self.run(&page);
        let mut keys = reply::parse(&reply).bulks();
        assert!(keys.remove(0).is_empty(), "one page is enough");
        keys.sort();
        keys
    }
}

/// The first difference, if there is one.
fn compare(server: &mut Server, setting: &Setting, commands: &[Command]) -> Option<String> {
    let mut model = Model::new(setting);
    model.is_unordered = commands.iter().any(|command| fields::names_fields(command));
    server.reset(setting.protocol.version(), setting.db);
    let theirs = server.run(commands);
    for (index, (command, theirs)) in commands.iter().zip(theirs).enumerate() {
        let is_ordered = model.is_ordered(command);
        let ours = model.run(command);
        if is_stale_error(command, &ours, &theirs)
            || differs_by_version(command)
            || is_mended(command, &ours)
        {
            return None;
        }
        let sorted = || sorts(commands[..index].iter().map(|c| &c[..]));
        let same = same_reply(command, &ours, &theirs)
            && (!is_ordered || same_order(&ours, &theirs))
            || sorted() && same_but_for_zeros(command, &ours, &theirs);
        if !same && is_later_by_the_clock(command, &commands[..index], [&ours, &theirs]) {
            return None;
        }
        if !same {
            return Some(format!(
                "command {index}: {}\n  ours   {:?}\n  theirs {theirs:?}",
                show(command),
                ours
            ));
        }
    }
    let sorted = sorts(commands.iter().map(|c| &c[..]));
    compare_what_is_left(server, &mut model, sorted)
}

/// Whether Redis or the model may have taken an `EXPIRE … GT` only because its clock has moved since an earlier command set the
/// same time, in either unit.
fn is_later_by_the_clock(command: &[Bytes], earlier: &[Command], replies: [&[u8]; 2]) -> bool {
    let [name, _, time, options @ ..] = command else {
        return false;
    };
    let is = |word: &Bytes, wanted: &str| word.eq_ignore_ascii_case(wanted.as_bytes());
    let is_same = |word: &Bytes| {
        let is_in_ms = |ms: &Bytes, seconds: &Bytes| ms.strip_suffix(b"000") == Some(seconds);
        word == time || is_in_ms(word, time) || is_in_ms(time, word)
    };
    (is(name, "expire") || is(name, "pexpire"))
        && options.iter().any(|option| is(option, "gt"))
        && matches!(replies, [b":0\r\n", b":1\r\n"] | [b":1\r\n", b":0\r\n"])
        && earlier.iter().flatten().any(is_same)
}

/// Compares all keys and what they hold.
fn compare_what_is_left(server: &mut Server, model: &mut Model, sorted: bool) -> Option<String> {
    let command = |words: &[&[u8]]| -> Command {
        words
            .iter()
            .map(|word| Bytes::copy_from_slice(word))
            .collect()
    };
    let listing = server.run(&[command(&[b"KEYS", b"*"])]);
    let mut theirs = reply::parse(&listing[0]).bulks();
    theirs.sort();
    let types: Vec<Command> = theirs.iter().map(|key| command(&[b"TYPE", key])).collect();
    let kinds = server.run(&types);
    // Some may have expired.
    let exist: Vec<(Bytes, Bytes)> = theirs
        .into_iter()
        .zip(kinds)
        .filter(|(_, kind)| &kind[..] != b"+none\r\n")
        .collect();
    let ours = model.user_keys();
    if !ours.iter().eq(exist.iter().map(|(key, _)| key)) {
        return Some(format!("keys\n  ours   {ours:?}\n  theirs {exist:?}"));
    }
    let dumps: Vec<Command> = exist
        .iter()
        .map(|(key, kind)| match &kind[..] {
            b"+hash\r\n" => command(&[b"HGETALL", key]),
            b"+set\r\n" => command(&[b"SMEMBERS", key]),
            b"+zset\r\n" => command(&[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"]),
            b"+stream\r\n" => command(&[b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"0"]),
            b"+list\r\n" => command(&[b"LRANGE", key, b"0", b"-1"]),
            _ => command(&[b"GET", key]),
        })
        .collect();
    let theirs = server.run(&dumps);
    dumps.iter().zip(theirs).find_map(|(dump, theirs)| {
        let is_ordered = model.is_ordered(dump);
        let ours = model.run(dump);
        let same = same_reply(dump, &ours, &theirs) && (!is_ordered || same_order(&ours, &theirs))
            || sorted && same_but_for_zeros(dump, &ours, &theirs)
            || model.is_replica && replica::same_as_replicated(&ours, &theirs);
        (!same).then(|| format!("{}: ours {ours:?}, theirs {theirs:?}", show(dump)))
    })
}

/// Removes smaller and smaller groups of commands while the rest still fails.
fn shrink(server: &mut Server, setting: &Setting, mut commands: Vec<Command>) -> Vec<Command> {
    let mut size = commands.len() / 2;
    while size > 0 {
        let mut at = 0;
        while at < commands.len() {
            let mut fewer = commands.clone();
            fewer.drain(at..(at + size).min(commands.len()));
            if compare(server, setting, &fewer).is_some() {
                commands = fewer;
            } else {
                at += size;
            }
        }
        size /= 2;
    }
    commands
}

fn number_from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().expect("a number"))
}

#[test]
fn the_model_answers_as_redis_does() {
    run_all(SEQUENCES, run);
}

#[test]
fn large_strings_answer_as_in_redis() {
    run_all(LONG_SEQUENCES, run_long);
}

#[test]
fn ranges_by_member_answer_as_in_redis_whatever_the_scores() {
    run_all(SEQUENCES, run_lexicographic);
}

#[test]
fn sums_of_fractions_answer_as_in_redis() {
    run_all(FLOAT_SEQUENCES, run_floats);
}

#[test]
fn values_are_exchanged_with_redis() {
    run_all(DUMP_SEQUENCES, dumps::run);
}

#[test]
fn the_replication_stream_of_redis_makes_the_same_data() {
    run_all_if_current(REPLICA_SEQUENCES, replica::run);
}

#[test]
fn streams_answer_as_in_redis() {
    run_all_if_current(SEQUENCES, run_streams);
}

#[test]
fn fields_expire_as_in_redis() {
    run_all_if_current(FIELD_SEQUENCES, |server, seed| {
        run_sequence(server, seed, Setting::of(seed), sequence_of_fields(seed))
    });
}

#[test]
fn fields_have_the_events_of_redis() {
    run_all_if_current(FIELD_SEQUENCES, events::run_fields);
}

#[test]
fn keys_have_the_events_of_redis() {
    run_all(SEQUENCES, events::run);
}

#[test]
fn words_of_options_are_ordinary_keys_fields_and_members_for_events() {
    run_all_if_current(SEQUENCES, events::run_option_words);
}

#[test]
fn streams_have_the_events_of_redis() {
    run_all_if_current(SEQUENCES, events::run_streams);
}

/// As [`run_all`], for what older versions of Redis lack or do otherwise.
fn run_all_if_current(sequences: u64, run: fn(&mut Server, u64) -> Option<String>) {
    if !server::is_current() {
        skip!("{}", server::NOT_CURRENT);
    }
    run_all(sequences, run);
}

fn run_all(sequences: u64, run: fn(&mut Server, u64) -> Option<String>) {
    let mut server = match Server::start() {
        Ok(server) => server,
        Err(why) => skip!("cannot start redis-server: {why}"),
    };
    let failures_max = number_from_environment("RANGEKV_FAILURES").unwrap_or(1) as usize;
    let failures: Vec<String> = rangekv_testing::seeds(sequences)
        .filter_map(|seed| run(&mut server, seed))
        .take(failures_max)
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Runs the sequence of a seed. Returns the failure, with as few commands as possible.
fn run(server: &mut Server, seed: u64) -> Option<String> {
    run_sequence(server, seed, Setting::of(seed), sequence(seed))
}

fn sequence(seed: u64) -> Vec<Command> {
    let mut rng = Rng::new(seed);
    let command = |_| grammar::command(&mut rng, seed);
    (0..COMMANDS_PER_SEQUENCE).map(command).collect()
}

/// As [`run`], with large strings.
fn run_long(server: &mut Server, seed: u64) -> Option<String> {
    let mut rng = Rng::new(seed);
    let mut commands = long::first();
    commands.extend((0..COMMANDS_PER_SEQUENCE).map(|_| long::command(&mut rng)));
    run_sequence(server, seed, Setting::of(seed), commands)
}

/// As [`run`], with streams.
fn run_streams(server: &mut Server, seed: u64) -> Option<String> {
    run_sequence(server, seed, Setting::of(seed), sequence_of_streams(seed))
}

fn sequence_of_streams(seed: u64) -> Vec<Command> {
    let mut rng = Rng::new(seed);
    let commands = (1..=2 * COMMANDS_PER_SEQUENCE).map(|step| streams::command(&mut rng, step));
    commands.collect()
}

fn sequence_of_fields(seed: u64) -> Vec<Command> {
    let mut rng = Rng::new(seed);
    let commands = (0..COMMANDS_PER_SEQUENCE).map(|_| fields::command(&mut rng));
    commands.collect()
}

/// As [`run`], with numbers that are hard to round.
fn run_floats(server: &mut Server, seed: u64) -> Option<String> {
    let mut rng = Rng::new(seed);
    let commands = (0..COMMANDS_PER_SEQUENCE).map(|_| floats::command(&mut rng));
    run_sequence(server, seed, Setting::of(seed), commands.collect())
}

/// As [`run`], with the commands that order members by name, on a `listpack` whose members have different scores.
fn run_lexicographic(server: &mut Server, seed: u64) -> Option<String> {
    let mut rng = Rng::new(seed);
    let line = |rng: &mut Rng| -> String {
        let (min, max) = (grammar::lex_bound(rng), grammar::lex_bound(rng));
        match rng.below(9) {
            0..3 => {
                let member = |_| format!(" {} {}", rng.below(3), grammar::lex_member(rng));
                format!("ZADD z{}", (0..4).map(member).collect::<String>())
            }
            3 => format!("ZLEXCOUNT z {min} {max}"),
            4 => format!("ZRANGEBYLEX z {min} {max}"),
            5 => format!("ZREVRANGEBYLEX z {max} {min}"),
            6 => format!("ZRANGE z {min} {max} BYLEX LIMIT 1 2"),
            7 => format!("ZRANGESTORE to z {max} {min} BYLEX REV LIMIT 1 2"),
            _ => format!("ZREMRANGEBYLEX z {min} {max}"),
        }
    };
    let mut command = |_| -> Command {
        let words = line(&mut rng);
        words
            .split(' ')
            .map(|word| word.to_owned().into())
            .collect()
    };
    let commands = (0..COMMANDS_PER_SEQUENCE).map(&mut command).collect();
    run_sequence(server, seed, Setting::of(seed), commands)
}

fn run_sequence(
    server: &mut Server,
    seed: u64,
    setting: Setting,
    commands: Vec<Command>,
) -> Option<String> {
    compare(server, &setting, &commands)?;
    let commands = shrink(server, &setting, commands);
    let difference = compare(server, &setting, &commands);
    let sequence: Vec<String> = commands.iter().map(|c| show(c)).collect();
    Some(format!(
        "RANGEKV_SEED={seed}, {:?}, database {}:\n{}\n{}",
        setting.protocol,
        setting.db,
        sequence.join("\n"),
        difference.unwrap_or("and not the same difference every time".to_owned())
    ))
}
