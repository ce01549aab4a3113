//! `MEMORY USAGE` (the router answers the other subcommands): the bytes that a key's records take on each replica, keys and values together,
//! before the engine compresses them.
//!
//! As in Redis, only some records of a large collection are read: as many as `SAMPLES` says, and
//! never more than [`RECORDS_MAX`]. The others are assumed to have the same size.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::number::integer;
use crate::reply;
use crate::types::data_type::StoredValue;

/// Records that are read if `SAMPLES` is not given.
const SAMPLES_DEFAULT: u64 = 1_000;
/// The most records that are read, even for `SAMPLES 0`, which asks for all. This bounds how long a worker is busy.
const RECORDS_MAX: u64 = 100_000;

const HELP: &[&str] = &[
    "MEMORY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "DOCTOR",
    "    Answers in words whether this node's memory is short.",
    "MALLOC-STATS",
    "    Answers what the allocator says of itself.",
    "PURGE",
    "    Gives unused memory back to the system.",
    "STATS",
    "    Answers what this node's memory is used for.",
    "USAGE <key> [SAMPLES <count>]",
    "    Answers the bytes of a key's records; estimated if it has more than <count>.",
    "HELP",
    "    Prints this help.",
];

/// `MEMORY USAGE key [SAMPLES count]`, `MEMORY HELP`.
pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let subcommand = call.args[1].to_ascii_lowercase();
    match (&subcommand[..], call.args.len()) {
        (b"usage", 3..) => usage(call),
        (b"help", 2) => Ok(reply::lines(call.protocol, HELP)),
        (b"usage" | b"help", _) => {
            let name = String::from_utf8_lossy(&subcommand);
            Err(CommandError::Arity(format!("memory|{name}")))
        }
        _ => Err(CommandError::unknown_subcommand("MEMORY", &call.args[1])),
    }
}

fn usage(call: &mut CommandCall) -> CommandResult {
    let mut samples = SAMPLES_DEFAULT;
    for option in call.args[3..].chunks(2) {
        let count = match option {
            [name, count] if name.eq_ignore_ascii_case(b"samples") => integer(count)?,
            _ => return Err(CommandError::Syntax),
        };
        samples = match u64::try_from(count).map_err(|_| CommandError::Syntax)? {
            0 => RECORDS_MAX,
            count => count.min(RECORDS_MAX),
        };
    }
    let key = call.key(2);
    let Some(value) = call.inspect(&key) else {
        return Ok(reply::nil(call.protocol));
    };
    let own = (key.len() + value.record_len()) as u64;
    let stored = StoredValue::open(&key, &value);
    let elements = stored.map_or(0, |it| it.size(&*call.txn, &key, samples));
    let bytes = own.saturating_add(elements);
    Ok(reply::int(i64::try_from(bytes).unwrap_or(i64::MAX)))
}

#[cfg(test)]
mod tests {
    use crate::harness::Keyspace;

    #[test]
    fn bytes_of_records_exact_when_few_and_near_when_many() {
        let mut keyspace = Keyspace::new();
        let mut ask = |line: &str| -> String { keyspace.run(line) };
        assert_eq!(ask("MEMORY USAGE none"), "$-1 ");
        ask("SET k 12345");
        let number = |reply: String| -> i64 { reply[1..].trim_end().parse().unwrap() };
        let small = number(ask("MEMORY USAGE k"));
        ask("SET k 1234567890");
        assert_eq!(number(ask("memory usage k")), small + 5);
        for kind in ["SADD", "ZADD", "RPUSH"] {
            ask("DEL many");
            for n in 0..1500 {
                match kind {
                    "ZADD" => ask(&format!("ZADD many {n} member-{n:06}")),
                    _ => ask(&format!("{kind} many member-{n:06}")),
                };
            }
            let all = number(ask("MEMORY USAGE many SAMPLES 0"));
            let some = number(ask("MEMORY USAGE many SAMPLES 100"));
            assert!(all > 1500 * 13, "{kind}: {all}");
            assert!(
                (all - some).abs() * 4 < all,
                "{kind}: {all}, estimated {some}"
            );
        }
        assert_eq!(ask("MEMORY USAGE k SAMPLES"), "-ERR syntax error ");
        assert_eq!(ask("MEMORY USAGE k SAMPLES -1"), "-ERR syntax error ");
        let unknown = "-ERR unknown subcommand 'FOO'. Try MEMORY HELP. ";
        assert_eq!(ask("MEMORY FOO"), unknown);
    }
}
