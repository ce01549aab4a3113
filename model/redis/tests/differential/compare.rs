//! Compares two replies, loosely where Redis leaves the exact reply open.

use super::{reply, server};
use bytes::Bytes;

/// How far times that count from now may differ: a busy machine may pause the test.
const CLOCK_SKEW_MS_MAX: i64 = 10_000;

/// Fields of `XINFO STREAM` that are new in Redis 8. The model has them only for a stream that uses `XNACK`, or idempotent ids.
pub const NEW_FIELDS: &[&str] = &[
    "nacked-count",
    "idmp-duration",
    "idmp-maxsize",
    "pids-tracked",
    "iids-tracked",
    "iids-added",
    "iids-duplicates",
];

/// How Redis 7 ends the error for an unknown command without arguments. Redis 8.8 leaves it out.
pub const NO_ARGUMENTS: &str = ", with args beginning with: \r\n";

/// Whether the two replies to a command are the same, except for the known differences.
pub fn same_reply(command: &[Bytes], ours: &[u8], theirs: &[u8]) -> bool {
    let has_producers = ours.windows(13).any(|it| it == b"idmp-duration");
    if ours == theirs {
        return true;
    }
    let name = command[0].to_ascii_lowercase();
    let skew = match &name[..] {
        b"ttl" | b"expiretime" => CLOCK_SKEW_MS_MAX / 1000,
        b"pttl" | b"pexpiretime" => CLOCK_SKEW_MS_MAX,
        _ => 0,
    };
    if skew > 0 {
        let number = |reply: &[u8]| {
            let text = std::str::from_utf8(reply).ok()?;
            text.strip_prefix(':')?.trim_end().parse::<i64>().ok()
        };
        return match (number(ours), number(theirs)) {
            // Small numbers say that there is no key or no expiry.
            (Some(a), Some(b)) => a > 0 && b > 0 && a.abs_diff(b) <= skew.unsigned_abs(),
            _ => false,
        };
    }
    if let Some(unknown) = ours.strip_suffix(NO_ARGUMENTS.as_bytes()) {
        return theirs == [unknown, b"\r\n"].concat();
    }
    let (ours, theirs) = (reply::parse(ours), reply::parse(theirs));
    let (ours, theirs) = match &name[..] {
        b"object" => {
            let listpack = ours.bulks() == ["listpack"];
            let larger = [vec!["hashtable"], vec!["quicklist"]];
            return listpack && larger.iter().any(|name| theirs.bulks() == *name);
        }
        b"smembers" | b"sunion" | b"sinter" | b"sdiff" | b"hkeys" | b"hvals" | b"spop" => {
            (ours.sorted(1), theirs.sorted(1))
        }
        b"hgetall" => (ours.sorted(2), theirs.sorted(2)),
        b"sscan" => (ours.page_sorted(1), theirs.page_sorted(1)),
        b"hscan" if has_word(command, "novalues") => (ours.page_sorted(1), theirs.page_sorted(1)),
        b"hscan" | b"zscan" => (ours.page_sorted(2), theirs.page_sorted(2)),
        // With `BY`, elements may be unsorted or equal. Their order then depends on how sets are stored.
        b"sort" | b"sort_ro" if has_word(command, "by") => (ours.shape(), theirs.shape()),
        b"xpending" | b"xinfo" => {
            let unused: &[&str] = if has_producers {
                &NEW_FIELDS[..1]
            } else {
                NEW_FIELDS
            };
            (
                ours.without_fields(unused).without_times(),
                theirs.without_fields(unused).without_times(),
            )
        }
        b"xreadgroup" if has_word(command, "claim") => {
            (ours.without_times(), theirs.without_times())
        }
        name if name.starts_with(b"geo") => (ours.with_17_decimals(), theirs.with_17_decimals()),
        b"srandmember" | b"hrandfield" | b"zrandmember" => (ours.shape(), theirs.shape()),
        _ => (ours, theirs),
    };
    ours == theirs
        || (name.starts_with(b"z") || name.starts_with(b"geo")) && ours.same_numbers(&theirs)
}

/// Whether elements come in the same order. Doubles may have different numbers of digits.
#[allow(dead_code)] // The router's comparison has no use for it.
pub fn same_order(ours: &[u8], theirs: &[u8]) -> bool {
    ours == theirs || reply::parse(ours).same_numbers(&reply::parse(theirs))
}

/// Whether versions of Redis differ in what the command does. With an index of more than 32 bits, `LSET` in 7.2 may set
/// another element. A new set of integers is no `intset` in 7.2 if one `SADD` names more than 512 of them. Only Valkey takes
/// a `BITCOUNT` without an end.
pub fn differs_by_version(command: &[Bytes]) -> bool {
    let index = command
        .get(2)
        .and_then(|index| std::str::from_utf8(index).ok());
    let index = index.and_then(|index| index.parse::<i64>().ok());
    let is_cut = index.is_some_and(|i| i32::try_from(i).is_err());
    command[0].eq_ignore_ascii_case(b"lset") && is_cut
        || command[0].eq_ignore_ascii_case(b"sadd") && command.len() > 2 + 512
        || command[0].eq_ignore_ascii_case(b"bitcount") && command.len() == 3
}

/// Whether the server is an old one, and Redis has changed since what the command does. `ours` is the model's reply.
pub fn is_mended(command: &[Bytes], ours: &[u8]) -> bool {
    let name = command[0].to_ascii_lowercase();
    let has_changed = match &name[..] {
        // Their arguments are checked before the key.
        b"bitcount" | b"bitpos" => ours.starts_with(b"-ERR"),
        // These came with Redis 8.
        b"delex" | b"digest" | b"increx" | b"msetex" => true,
        b"set" => ["ifeq", "ifne", "ifdeq", "ifdne"]
            .iter()
            .any(|word| has_word(command, word)),
        b"bitop" => ["diff", "diff1", "andor", "one"]
            .iter()
            .any(|word| has_word(command, word)),
        b"zunion" | b"zinter" | b"zunionstore" | b"zinterstore" => has_word(command, "count"),
        b"lrem" => has_word(command, "-9223372036854775808"),
        b"hscan" | b"sscan" | b"zscan" => {
            has_word(command, "novalues")
                || command
                    .get(2)
                    .is_some_and(|cursor| cursor.is_empty() || cursor == " 0")
        }
        _ => false,
    };
    has_changed && !server::is_current()
}

/// Whether Redis has refused a `SORT` of what are numbers to Redis 7.4. Version 8.8 is stricter, and older ones can mistake
/// the `errno` of an earlier command for their own. Then there is nothing more to compare.
pub fn is_stale_error(command: &[Bytes], ours: &[u8], theirs: &[u8]) -> bool {
    let sorts = command[0].to_ascii_lowercase().starts_with(b"sort");
    sorts && theirs.starts_with(b"-ERR One or more scores") && !ours.starts_with(b"-")
}

/// Whether two replies about sorted sets differ only in the sign of zeros. In Redis `SORT` changes
/// this sign, because it turns small sorted sets into skip lists, which store it.
pub fn same_but_for_zeros(command: &[Bytes], ours: &[u8], theirs: &[u8]) -> bool {
    let name = command[0].to_ascii_lowercase();
    let unsigned = |reply| reply::parse(reply).without_negative_zeros();
    name.starts_with(b"z") && unsigned(ours) == unsigned(theirs)
}

/// Whether a sequence sorts anything.
pub fn sorts<'c>(mut commands: impl Iterator<Item = &'c [Bytes]>) -> bool {
    commands.any(|command| command[0].to_ascii_lowercase().starts_with(b"sort"))
}

fn has_word(command: &[Bytes], word: &str) -> bool {
    let mut args = command.iter();
    args.any(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
}

/// A command as it is printed.
pub fn show(command: &[Bytes]) -> String {
    let args: Vec<String> = command.iter().map(|arg| format!("{arg:?}")).collect();
    args.join(" ")
}
