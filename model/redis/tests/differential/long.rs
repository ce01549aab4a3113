//! Random commands on large strings. Lengths and offsets lie around the places where strings are cut into chunks.

use super::grammar::Rng;
use bytes::Bytes;
use rangekv_model_redis::layout::strings::{CHUNK_BYTES, WHOLE_BYTES_MAX};

const KEYS: &[&str] = &["long", "long", "long", "other", "other", "third", "none"];

/// Commands and their arguments: `k` key, `v` value, `o` offset in bytes, `b` offset in bits, `n` index of
/// a byte, `m` index of a bit, `1` a bit, `=` the word itself.
const COMMANDS: &[(&str, &str)] = &[
    ("SET", "kv"),
    ("SET", "kv=KEEPTTL"),
    ("SET", "kv=GET"),
    ("SET", "kv=NX"),
    ("SETEX", "k=1000000v"),
    ("MSET", "kvkv"),
    ("GETSET", "kv"),
    ("GETDEL", "k"),
    ("GETEX", "k=PERSIST"),
    ("GET", "k"),
    ("MGET", "kkk"),
    ("STRLEN", "k"),
    ("APPEND", "kv"),
    ("APPEND", "kv"),
    ("SETRANGE", "kov"),
    ("SETRANGE", "kov"),
    ("SETRANGE", "ko="),
    ("GETRANGE", "knn"),
    ("GETRANGE", "knn"),
    ("SETBIT", "kb1"),
    ("SETBIT", "kb1"),
    ("GETBIT", "kb"),
    ("BITCOUNT", "k"),
    ("BITCOUNT", "knn"),
    ("BITCOUNT", "kmm=BIT"),
    ("BITPOS", "k1"),
    ("BITPOS", "k1n"),
    ("BITPOS", "k1nn"),
    ("BITPOS", "k1mm=BIT"),
    ("BITOP", "=ANDkkk"),
    ("BITOP", "=ORkkk"),
    ("BITOP", "=XORkkk"),
    ("BITOP", "=NOTkk"),
    ("BITFIELD", "k=SET=i61b=-77=GET=u63b"),
    ("BITFIELD", "k=INCRBY=u7b=99=SET=i64b=5=GET=i33b"),
    ("BITFIELD_RO", "k=GET=i64b"),
    ("INCR", "k"),
    ("INCRBYFLOAT", "k=1"),
    ("PFADD", "k=x"),
    ("PFCOUNT", "kk"),
    ("LPUSH", "k=x"),
    ("COPY", "kk=REPLACE"),
    ("RENAME", "kk"),
    ("RENAMENX", "kk"),
    ("DEL", "k"),
    ("EXISTS", "kk"),
    ("EXPIRE", "k=1000000"),
    ("PERSIST", "k"),
    ("TTL", "k"),
    ("TYPE", "k"),
    ("OBJECT", "=ENCODINGk"),
    ("LCS", "k=SHORT=LEN"),
    ("SORT", "=list=BY=FIXED=GET=*"),
];

/// The first commands of a sequence. They set keys that other commands name.
pub fn first() -> Vec<Vec<Bytes>> {
    let words = |line: &str| line.split(' ').map(|word| word.to_owned().into()).collect();
    ["RPUSH list long other third", "SET SHORT abc"]
        .map(words)
        .into()
}

/// A length or an offset, often next to a place where strings are cut.
fn place(rng: &mut Rng) -> usize {
    let edge = match rng.below(6) {
        0 => return rng.below(40),
        1 => return rng.below(2 * WHOLE_BYTES_MAX),
        2 => WHOLE_BYTES_MAX,
        _ => CHUNK_BYTES * rng.below(12),
    };
    (edge + rng.below(5)).saturating_sub(2)
}

/// One command.
pub fn command(rng: &mut Rng) -> Vec<Bytes> {
    let (name, letters) = COMMANDS[rng.below(COMMANDS.len())];
    let mut words = vec![Bytes::from_static(name.as_bytes())];
    let mut rest = letters;
    while let Some(kind) = rest.chars().next() {
        rest = &rest[1..];
        let mut index = |times: usize| {
            let place = (place(rng) * times + rng.below(times)) as i64;
            if rng.one_in(3) { -place } else { place }
        };
        words.push(match kind {
            '=' => {
                // Up to the next letter that stands for an argument.
                let stands = |c: char| c == '=' || "kvobnm".contains(c);
                let end = rest.find(stands).unwrap_or(rest.len());
                let word = &rest[..end];
                rest = &rest[end..];
                word.to_owned().into()
            }
            'n' => index(1).to_string().into(),
            'm' => index(8).to_string().into(),
            'o' => place(rng).to_string().into(),
            'b' => (place(rng) * 8 + rng.below(8)).to_string().into(),
            '1' => rng.below(2).to_string().into(),
            'v' => value(rng),
            _ => rng.pick(KEYS).to_owned().into(),
        });
    }
    words
}

/// A value of zeros, ones or other bytes, or of parts of different kinds.
fn value(rng: &mut Rng) -> Bytes {
    let mut bytes = vec![0; place(rng)];
    let parts = 1 + rng.below(3);
    let length = bytes.len().div_ceil(parts).max(1);
    for part in bytes.chunks_mut(length) {
        match rng.below(4) {
            0 => {}
            1 => part.fill(0xFF),
            _ => {
                let by = 1 + 2 * rng.below(100);
                part.iter_mut()
                    .enumerate()
                    .for_each(|(at, byte)| *byte = ((at * by) >> 3) as u8);
            }
        }
    }
    bytes.into()
}
