//! The commands of Redis 8 on strings: `SET … IFEQ` and its kin, `DELEX`, `DIGEST`, `MSETEX` and `INCREX`.
//!
//! Two faults of Redis 8.8 are kept out: it takes `NX` behind `IFEQ`, and answers twice to `GET` with a malformed digest.

use super::{Rng, argument};
use bytes::Bytes;

const VALUES: &[&str] = &["v", "v", "", "12", "1.5"];
/// Those of `v`, the empty string and `12`, and one of nothing.
const DIGESTS: &[&str] = &[
    "f7042be43fb80714",
    "2D06800538D394C2",
    "7ecd2e572c949f74",
    "zzzzzzzzzzzzzzzz",
];
const EXPIRIES: &[&str] = &[
    "",
    "",
    "",
    " EX 1000000",
    " PXAT 33177117420000",
    " PXAT 1",
    " EX 0",
    " EX 9223372036854775",
    " KEEPTTL",
    " PERSIST",
];

fn key(rng: &mut Rng) -> &'static str {
    rng.pick(&["a", "a", "a", "b", "{a}d", "h"])
}

fn condition(rng: &mut Rng) -> String {
    match rng.below(2) {
        0 => format!("{} {}", rng.pick(&["IFEQ", "ifne"]), rng.pick(VALUES)),
        _ => format!("{} {}", rng.pick(&["IFDEQ", "IFDNE"]), rng.pick(DIGESTS)),
    }
}

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

fn increx(rng: &mut Rng) -> Vec<Bytes> {
    let mut command = words(&format!("INCREX {}{}", key(rng), rng.pick(EXPIRIES)));
    let (by, kind) = [("BYINT", 'i'), ("BYFLOAT", 'f')][rng.below(2)];
    for (name, chance) in [(by, 1), ("LBOUND", 3), ("UBOUND", 3), ("BYINT", 30)] {
        if rng.one_in(chance) && !rng.one_in(8) {
            command.push(name.into());
            match rng.below(2) {
                0 => argument(rng, kind, &mut command),
                _ => command.push(rng.pick(&["1", "-3", "10", "0"]).into()),
            }
        }
    }
    for (name, chance) in [("SATURATE", 2), ("ENX", 6), ("SATURATE", 30)] {
        command.extend(rng.one_in(chance).then(|| name.into()));
    }
    command
}

fn msetex(rng: &mut Rng) -> String {
    let count = 1 + rng.below(3);
    let pair = |_| format!(" {} {}", key(rng), rng.pick(VALUES));
    let pairs: String = (0..count).map(pair).collect();
    let count = if rng.one_in(12) { rng.below(5) } else { count };
    let condition = rng.pick(&["", "", " NX", " XX", " XX", " NX XX"]);
    format!("MSETEX {count}{pairs}{}{condition}", rng.pick(EXPIRIES))
}

/// One of these commands.
pub fn command(rng: &mut Rng) -> Vec<Bytes> {
    let (key, value) = (key(rng), rng.pick(VALUES));
    words(&match rng.below(14) {
        0..3 => {
            let (condition, get) = (condition(rng), rng.pick(&["", " GET"]));
            format!("SET {key} {value} {condition}{get}{}", rng.pick(EXPIRIES))
        }
        3 | 4 => format!("DELEX {key} {}", condition(rng)),
        5 => format!(
            "DELEX {key}{}",
            rng.pick(&["", " IFEQ", " FOO v", " IFDEQ v"])
        ),
        6 => format!("DIGEST {key}"),
        7 | 8 => msetex(rng),
        9 => rng.pick(&["HSET h f v", "PEXPIRETIME a"]).to_owned(),
        _ => return increx(rng),
    })
}
