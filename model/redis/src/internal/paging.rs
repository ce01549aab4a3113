//! The commands by which the router scans a keyspace, range by range and page by page.
//!
//! Each command works on the span of its own database, or of all databases, inside the range that evaluates it:
//!
//! | arguments after the name | reply |
//! |---|---|
//! | `\0KEYS` start, limit, [pattern], type (empty = any) | `[next, [user key, …]]` |
//! | `\0COUNT` start, limit | `[next, number of keys]` |
//! | `\0FIGURES` start, limit, `HASHES` | `[next, [records visited, then of each database with keys: its number, keys, those with an expiry, sum of their milliseconds, and the hashes with fields that expire]]` |
//! | `\0FLUSH` start, limit, optionally `ALL` databases or `ONE`, then optionally an end | `[next, number of keys deleted]`, see [`flush`](super::flush) |
//! | `\0RANDOM` start | see [`random_key`](super::random_key) |
//! | `\0SWEEP` start, limit | see [`gc`](super::gc): of all databases |
//!
//! `start` and `next` are record keys. An empty `start` means the start of the range, an empty
//! `next` that the range is finished. `limit` bounds the number of visited records (at least one),
//! so a page takes bounded time whatever it finds. Replies are RESP2 whatever the client speaks,
//! because the router reads them.
//!
//! A page removes the expired keys that it leaves out (expired-means-removed). As in Redis, `\0FIGURES` counts them instead, and so does
//! `\0COUNT` if there are many.

use crate::call::{CommandCall, CommandResult};
use crate::command_codec::RespVersion;
use crate::error::CommandError;
use crate::glob::GlobPattern;
use crate::layout::keys;
use crate::layout::value::ValueRecord;
use crate::number;
use crate::reply::ReplyWriter;
use bytes::Bytes;
use rangekv_model::eval::View;
use rangekv_model::statistics::{RecordCounts, RecordCountsQuery, StatisticsView};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

/// The [steps](rangekv_model::eval::Txn::with_steps) of a read that bypasses the record cache.
const READ_STEPS: u64 = 16;

/// `\0COUNT` removes the expired keys of its range first, unless there are more.
const COUNT_REMOVES_MAX: usize = 500;

/// `\0FIGURES` takes the statistics of a slot with more keys even if they are not exact.
const ESTIMATED_KEYS_MIN: i64 = 20_000;

/// In `\0KEYS`, the empty pattern. Nodes that don't know this find no keys with it.
const ONLY_EMPTY: &[u8] = b"[";

/// A pattern that a client has typed, as `\0KEYS` takes it. There, an empty one means all keys.
pub fn pattern(typed: &Bytes) -> Bytes {
    match &typed[..] {
        b"*" => Bytes::new(),
        b"" => Bytes::from_static(ONLY_EMPTY),
        // Both match nothing.
        ONLY_EMPTY => Bytes::from_static(b"[]"),
        _ => typed.clone(),
    }
}

pub(super) fn page_of_keys(call: &mut CommandCall) -> CommandResult {
    let [_, start, _, pattern, kind] = call.args else {
        return Err(CommandError::Syntax);
    };
    let pattern = match &pattern[..] {
        b"" => None,
        ONLY_EMPTY => Some(GlobPattern::new(b"")),
        pattern => Some(GlobPattern::new(pattern)),
    };
    let mut found = Vec::new();
    let page = scan_page(call, start, limit(call)?, &mut |_, user_key, value| {
        let is_match = |p: &GlobPattern<'_>| p.matches(&user_key, &|steps| call.txn.spend(steps));
        let wanted = (kind.is_empty() || kind.eq_ignore_ascii_case(value.kind.name().as_bytes()))
            && pattern.as_ref().is_none_or(is_match);
        if wanted {
            found.push(user_key.into_owned());
        }
        ControlFlow::Continue(())
    });
    let next = page.remove_expired(call);
    let bytes = found.iter().map(|key| key.len() + 16).sum::<usize>();
    let mut reply = ReplyWriter::with_capacity(RespVersion::Resp2, next.len() + bytes + 32);
    reply.array(2).bulk(&next).bulks(&found);
    Ok(reply.finish())
}

pub(super) fn count(call: &mut CommandCall) -> CommandResult {
    let (start, end) = bounds(call, false, &call.args[1]);
    let statistics = call.txn.statistics();
    let due =
        statistics.and_then(|it| it.due_keys(&start, &end, call.context.now_ms, COUNT_REMOVES_MAX));
    for key in due.unwrap_or_default() {
        remove_if_expired(call, &key);
    }
    let (next, _, databases) = count_page(call, false)?;
    let keys = databases[usize::from(call.db.number)].keys;
    Ok(page_of_number(&next, keys as usize))
}

/// As any command that names the key would. It counts as no lookup.
fn remove_if_expired(call: &mut CommandCall, key: &Bytes) {
    // A hash whose fields are due may have millions of them.
    let record = call.txn.get(key).map(ValueRecord::parse);
    if record.is_some_and(|it| it.is_expired(call.context.now_ms)) {
        let writes = std::mem::replace(&mut call.writes, true);
        call.inspect(key);
        call.writes = writes;
    }
}

/// Counts the keys of one database or of all: by the store's statistics as far as they go, and then by a scan. Returns where to
/// continue, the number of reads, and the counts.
fn count_page(
    call: &mut CommandCall,
    all: bool,
) -> CommandResult<(Bytes, usize, Vec<RecordCounts>)> {
    let ((mut start, end), limit) = (bounds(call, all, &call.args[1]), limit(call)?);
    let (statistics, layout, mut reads) = (call.txn.statistics(), call.db.layout, 0);
    let mut databases = vec![RecordCounts::default(); usize::from(layout.last()) + 1];
    let own = call.db;
    let database = |key: &[u8]| {
        let (_, db) = keys::slot_and_database(key)?;
        (db == own || all && db.number <= layout.last()).then_some(usize::from(db.number))
    };
    let counts_of = |record: &Option<Bytes>| {
        let value = record.as_deref().map(ValueRecord::parse);
        value.map_or_default(|it| it.summary().counts)
    };
    let now_ms = if all { 0 } else { call.expired_until_ms() };
    while start < end && reads < limit {
        let mut rest = (start.clone(), end.clone());
        if let Some(applied) = &statistics {
            let sum = RecordCountsQuery {
                wants: &|prefix| database(prefix).is_some(),
                may_read: &mut || {
                    call.txn.spend(READ_STEPS);
                    reads += 1;
                    reads < limit
                },
                add: &mut |prefix, counts| {
                    database(prefix)
                        .into_iter()
                        .for_each(|db| databases[db] += counts)
                },
            };
            rest = applied.sum(&start, &end, sum);
            if let Some((db, counts)) = estimate_large(&**applied, &rest).filter(|_| all) {
                databases
                    .get_mut(db)
                    .into_iter()
                    .for_each(|it| *it += counts);
                rest.0 = rest.1.clone();
            }
            let mut seen = BTreeSet::new();
            call.txn.bypass(&start, &rest.0, &mut |key, record| {
                if let Some(db) =
                    database(key).filter(|_| keys::is_metadata(key) && seen.insert(key.to_vec()))
                {
                    call.txn.spend(READ_STEPS);
                    databases[db] += counts_of(record);
                    databases[db] -= counts_of(&applied.get(key));
                }
            });
        }
        let page = visit(
            call.txn,
            rest.clone(),
            (limit, now_ms),
            &mut |db, _, value| {
                if let Some(counts) = databases.get_mut(usize::from(db)) {
                    *counts += value.summary().counts;
                }
                ControlFlow::Continue(())
            },
        );
        reads += page.visited;
        let next = page.remove_expired(call);
        start = if next.is_empty() { rest.1 } else { next };
    }
    let next = if start < end { start } else { Bytes::new() };
    Ok((next, reads, databases))
}

/// The database and the estimated counts of a span, if it is one whole slot with too many keys to scan.
fn estimate_large(
    statistics: &dyn StatisticsView,
    (start, end): &(Bytes, Bytes),
) -> Option<(usize, RecordCounts)> {
    let (slot, db) = keys::slot_and_database(start)?;
    let mut large = None;
    if db.slot_span(slot) == (start.clone()..end.clone()) {
        statistics.estimates(start, end, &mut |_, it| {
            large = (it.keys > ESTIMATED_KEYS_MIN).then_some((db.number.into(), it));
        });
    }
    large
}

/// As in Redis, a key that has expired may count until it is removed.
pub(super) fn metrics(call: &mut CommandCall) -> CommandResult {
    let (next, visited, databases) = count_page(call, true)?;
    let databases = Vec::from_iter((0..).zip(databases).filter(|it| it.1.keys > 0));
    let mut reply =
        ReplyWriter::with_capacity(RespVersion::Resp2, next.len() + 32 + 64 * databases.len());
    reply.array(2).bulk(&next).array(1 + 5 * databases.len());
    reply.int(visited as i64);
    for (db, it) in databases {
        let passed_ms = it.expiring.wrapping_mul(call.context.now_ms as i64);
        let left_ms = it.expiry_sum_ms.wrapping_sub(passed_ms).max(0);
        reply.int(db).int(it.keys).int(it.expiring);
        reply.int(left_ms).int(it.with_expiring_fields);
    }
    Ok(reply.finish())
}

/// Called with each key: its database, the user key, its record.
type KeyVisitor<'a> = &'a mut dyn FnMut(u8, Cow<'_, [u8]>, &ValueRecord<&[u8]>) -> ControlFlow<()>;

/// The end of a scan.
#[must_use]
pub(super) struct ScannedPage {
    /// Where to continue; empty = finished.
    pub next: Bytes,
    /// The number of records that were looked at.
    visited: usize,
    /// The record keys that were left out.
    pub expired: Vec<Bytes>,
}

impl ScannedPage {
    /// Returns where to continue.
    pub fn remove_expired(self, call: &mut CommandCall) -> Bytes {
        self.expired
            .iter()
            .for_each(|key| remove_if_expired(call, key));
        self.next
    }
}

/// Visits the unexpired keys of the command's database from `from` on, as [`visit`] does.
fn scan_page(call: &CommandCall, from: &[u8], limit: usize, each: KeyVisitor<'_>) -> ScannedPage {
    let (span, now_ms) = (bounds(call, false, from), call.expired_until_ms());
    visit(call.txn, span, (limit, now_ms), each)
}

/// Visits the keys in a span that have not expired at `now_ms`, until `each` breaks or `limit` records were looked at. It jumps over
/// elements of collections; each jump counts as one record.
pub(super) fn visit(
    view: &dyn View,
    (mut cursor, end): (Bytes, Bytes),
    (limit, now_ms): (usize, u64),
    each: KeyVisitor<'_>,
) -> ScannedPage {
    let (mut visited, mut expired) = (0, Vec::new());
    let next = loop {
        let mut resume = None;
        let mut stopped = false;
        if cursor < end {
            view.scan(&cursor, &end, &mut |key, record| {
                if visited == limit {
                    stopped = true;
                    resume = Some(Bytes::copy_from_slice(key));
                    return ControlFlow::Break(());
                }
                visited += 1;
                let Some((_, db, user_key)) = keys::decode(key) else {
                    return ControlFlow::Continue(());
                };
                if !keys::is_metadata(key) {
                    resume = keys::next_user_key_prefix(key);
                    return ControlFlow::Break(());
                }
                let value = ValueRecord::parse(record);
                if value.is_expired(now_ms) {
                    expired.push(Bytes::copy_from_slice(key));
                    return ControlFlow::Continue(());
                }
                let flow = each(db.number, user_key, &value);
                if flow.is_break() {
                    stopped = true;
                    resume = keys::next_user_key_prefix(key);
                }
                flow
            });
        }
        match resume {
            None => break Bytes::new(),
            Some(next) if stopped => break next,
            Some(next) => cursor = next,
        }
    };
    ScannedPage {
        next,
        visited,
        expired,
    }
}

/// `[start, end)`: the part of the range that lies in the span of the command's database, or of `all`, and is not before `from`.
pub(super) fn bounds(call: &CommandCall, all: bool, from: &[u8]) -> (Bytes, Bytes) {
    let Range { start: first, end } = if all {
        keys::all_databases()
    } else {
        call.db.span()
    };
    let start = from.max(call.context.start).max(&first);
    let end = match call.context.end {
        [] => end,
        inside if inside < &end[..] => Bytes::copy_from_slice(inside),
        _ => end,
    };
    (Bytes::copy_from_slice(start), end)
}

/// The most records that the command may look at.
pub(crate) fn limit(call: &CommandCall) -> CommandResult<usize> {
    let limit = number::integer(&call.args[2])?;
    Ok(usize::try_from(limit).unwrap_or(0).max(1))
}

pub(crate) fn page_of_number(next: &[u8], number: usize) -> Bytes {
    let mut reply = ReplyWriter::with_capacity(RespVersion::Resp2, next.len() + 48);
    reply.array(2).bulk(next).int(number as i64);
    reply.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::internal::InternalCommand;
    use crate::layout::keys::Database;
    use crate::reply;
    use std::collections::BTreeMap;
    use std::collections::BTreeSet;

    /// 300 keys in database 0, every third of them also in databases 2 and 5; one has
    /// elements, and `{t}` makes some of them share a slot.
    fn filled() -> Keyspace {
        let mut keyspace = Keyspace::new();
        for n in 0..300 {
            for db in [0, 2, 5] {
                keyspace.db = db;
                if db == 0 || n % 3 == 0 {
                    keyspace.run(&format!("SET {} v", name(n)));
                }
            }
        }
        keyspace.db = 0;
        let owner = keys::record_key(Database::new(0), b"key:7");
        for n in 0..50u8 {
            let element = [&owner[..], &[n]].concat();
            keyspace
                .records
                .insert(element.into(), Bytes::from("element"));
        }
        keyspace
    }

    fn name(n: usize) -> String {
        match n % 4 {
            0 => format!("{{t}}{n}"),
            _ => format!("key:{n}"),
        }
    }

    fn page(keyspace: &mut Keyspace, args: &[&[u8]]) -> (Bytes, Vec<Bytes>) {
        let args: Vec<Bytes> = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        let reply = keyspace.run_args(&args);
        // Neither keys nor numbers contain line ends, and no next key here does either.
        let text = String::from_utf8_lossy(&reply).into_owned();
        assert!(text.starts_with("*2\r\n$"), "{text}");
        let mut rest = &reply[4..];
        let mut bulk = || {
            let line = rest.iter().position(|&b| b == b'\n')? + 1;
            let size = std::str::from_utf8(&rest[1..line - 2])
                .unwrap()
                .parse()
                .unwrap();
            let kind = rest[0];
            rest = &rest[line..];
            let taken = match kind {
                b'$' => {
                    let (taken, after) = rest.split_at(size);
                    rest = &after[2..];
                    Bytes::copy_from_slice(taken)
                }
                _ => Bytes::from(format!("{}{size}", kind as char)),
            };
            Some(taken)
        };
        let next = bulk().unwrap();
        (next, std::iter::from_fn(bulk).collect())
    }

    fn all_keys(keyspace: &mut Keyspace, limit: &str, pattern: &str, kind: &str) -> Vec<Bytes> {
        let mut start = keyspace.start.clone();
        let mut found = Vec::new();
        loop {
            let (pattern, kind) = (pattern.as_bytes(), kind.as_bytes());
            let (next, mut keys) = page(
                keyspace,
                &[
                    InternalCommand::Keys.name(),
                    &start,
                    limit.as_bytes(),
                    pattern,
                    kind,
                ],
            );
            assert_eq!(keyspace.writes, 0);
            keys.remove(0);
            assert!(keys.len() <= limit.parse().unwrap());
            found.append(&mut keys);
            if next.is_empty() {
                return found;
            }
            assert!(next > start, "a keyspace scan goes forward");
            start = next;
        }
    }

    #[test]
    fn pages_cover_each_key_once() {
        let mut keyspace = filled();
        let expected: BTreeSet<Bytes> = (0..300).map(|n| name(n).into()).collect();
        for limit in ["1", "7", "100", "100000"] {
            let found = all_keys(&mut keyspace, limit, "", "");
            assert_eq!(found.len(), 300, "limit {limit}");
            assert_eq!(BTreeSet::from_iter(found), expected);
        }
        keyspace.db = 2;
        assert_eq!(all_keys(&mut keyspace, "10", "", "").len(), 100);
        keyspace.db = 4;
        assert_eq!(all_keys(&mut keyspace, "10", "", "").len(), 0);
    }

    /// expired-means-removed
    #[test]
    fn a_key_that_a_page_leaves_out_never_returns() {
        for line in ["\0KEYS  100  ", "\0COUNT  100", "\0RANDOM "] {
            let mut keyspace = Keyspace::new();
            keyspace.run("SET k v PX 10");
            keyspace.now_ms += 10;
            assert!(!keyspace.run(line).starts_with('-'), "{line:?}");
            keyspace.now_ms -= 10;
            assert_eq!(keyspace.run("EXISTS k"), ":0 ", "{line:?}");
        }
    }

    #[test]
    fn keys_are_filtered_by_pattern_and_type() {
        let mut keyspace = filled();
        assert_eq!(all_keys(&mut keyspace, "9", "*:1?", "").len(), 8);
        assert_eq!(all_keys(&mut keyspace, "9", "", "STRING").len(), 300);
        assert_eq!(all_keys(&mut keyspace, "9", "", "list").len(), 0);
    }

    #[test]
    fn scans_stay_within_their_range() {
        let mut keyspace = filled();
        let whole = all_keys(&mut keyspace, "1000", "", "").len();
        let (first, end) = (keyspace.start.clone(), keyspace.end.clone());
        for cut in [
            keys::slot_start(5000),
            keys::record_key(Database::new(0), b"{t}100"),
        ] {
            (keyspace.start, keyspace.end) = (first.clone(), cut.clone());
            let left = all_keys(&mut keyspace, "5", "", "").len();
            (keyspace.start, keyspace.end) = (cut, end.clone());
            let right = all_keys(&mut keyspace, "5", "", "").len();
            assert_eq!(left + right, whole);
        }
        // An unbounded range holds other models' records too.
        (keyspace.start, keyspace.end) = (Bytes::new(), Bytes::new());
        for key in [&b"\x10x"[..], b"\x30x"] {
            keyspace
                .records
                .insert(Bytes::from_static(key), Bytes::from("x"));
        }
        assert_eq!(all_keys(&mut keyspace, "5", "", "").len(), whole);
    }

    #[test]
    fn counts_add_up() {
        let mut keyspace = filled();
        let (mut start, mut sum) = (Bytes::new(), 0);
        loop {
            let (next, number) = page(
                &mut keyspace,
                &[InternalCommand::Count.name(), &start, b"13"],
            );
            let text = std::str::from_utf8(&number[0]).unwrap();
            sum += text[1..].parse::<i32>().unwrap();
            if next.is_empty() {
                break;
            }
            start = next;
        }
        assert_eq!(sum, 300);
    }

    #[test]
    fn metrics_are_of_all_databases() {
        let mut keyspace = filled();
        keyspace.db = 2;
        let left_ms = 5_000;
        let at_ms = keyspace.now_ms + left_ms;
        keyspace.run(&format!("PEXPIREAT {} {at_ms}", name(3)));
        keyspace.db = 5;
        keyspace.run(&format!("PEXPIREAT {} {at_ms}", name(6)));
        keyspace.now_ms += 1_000;
        keyspace.db = 9;
        for limit in ["1", "17", "100000"] {
            let (mut start, mut sums, mut visits) = (Bytes::new(), BTreeMap::new(), 0);
            loop {
                let args = [
                    InternalCommand::Metrics.name(),
                    &start,
                    limit.as_bytes(),
                    b"HASHES",
                ];
                let (next, numbers) = page(&mut keyspace, &args);
                let number = |n: &Bytes| std::str::from_utf8(&n[1..]).unwrap().parse().unwrap();
                let numbers: Vec<u64> = numbers[1..].iter().map(number).collect();
                visits += numbers[0];
                assert!(numbers[0] <= limit.parse().unwrap());
                for of_one in numbers[1..].chunks(5) {
                    let sum: &mut [u64; 3] = sums.entry(of_one[0]).or_default();
                    (0..3).for_each(|i| sum[i] += of_one[1 + i]);
                }
                if next.is_empty() {
                    break;
                }
                start = next;
            }
            let expected = [(0, [300, 0, 0]), (2, [100, 1, 4_000]), (5, [100, 1, 4_000])];
            assert_eq!(sums, BTreeMap::from(expected));
            assert_eq!(visits, 500 + 1, "the elements are one jump");
        }
    }

    #[test]
    fn flush_deletes_a_database_or_all() {
        const ELEMENTS: usize = 50;
        for (all, left) in [(false, 200), (true, 0)] {
            let mut keyspace = filled();
            let others: BTreeMap<_, _> = keyspace.records.clone();
            let mut start = Bytes::new();
            loop {
                let mut args = vec![InternalCommand::Flush.name(), &start, &b"11"[..]];
                if all {
                    args.push(b"all");
                }
                let (next, _) = page(&mut keyspace, &args);
                assert!(keyspace.writes <= 11);
                if next.is_empty() {
                    break;
                }
                start = next;
            }
            // Elements wait for garbage collection, however many there are.
            assert_eq!(keyspace.records.len(), left + ELEMENTS);
            assert!(
                keyspace
                    .records
                    .iter()
                    .all(|(k, v)| others.get(k) == Some(v))
            );
            let mut keys = keyspace.records.keys().filter(|k| keys::is_metadata(k));
            assert!(keys.all(|key| keys::slot_and_database(key).unwrap().1.number != 0));
        }
    }

    #[test]
    fn random_finds_a_key_if_there_is_one_and_not_always_the_same() {
        let mut keyspace = filled();
        let random = |keyspace: &mut Keyspace, start: &[u8]| {
            let args = [InternalCommand::Random.arg(), Bytes::copy_from_slice(start)];
            keyspace.run_args(&args)
        };
        let distinct = |keyspace: &mut Keyspace| {
            let mut found = BTreeSet::new();
            for n in 0..1000u64 {
                keyspace.seed = n.wrapping_mul(0x9E37_79B9_7F4A_7C15);
                found.insert(random(keyspace, b""));
            }
            assert!(!found.contains(&reply::nil(RespVersion::Resp2)));
            found.len()
        };
        assert!(distinct(&mut keyspace) > 100);
        let (first, end) = (keyspace.start.clone(), keyspace.end.clone());
        let slot = keys::slot(b"t");
        keyspace.start = keys::slot_start(slot);
        keyspace.end = keys::slot_start(slot + 1);
        assert!(distinct(&mut keyspace) > 20, "a single slot is no trap");
        (keyspace.start, keyspace.end) = (first, end);
        let first = random(&mut keyspace, &keys::record_key(Database::new(0), b"foo"));
        assert!(first.starts_with(b"$"));
        keyspace.db = 9;
        assert_eq!(random(&mut keyspace, b""), reply::nil(RespVersion::Resp2));
    }

    #[test]
    fn wrong_arguments_are_refused() {
        let mut keyspace = Keyspace::new();
        for line in [
            "\0KEYS",
            "\0COUNT",
            "\0FIGURES",
            "\0FLUSH",
            "\0RANDOM",
            "\0COUNT a b c",
        ] {
            let expected = "wrong number of arguments";
            assert!(keyspace.run(line).contains(expected), "{line:?}");
        }
        for line in ["\0COUNT  x", "\0FLUSH  5 SOME", "\0NOSUCH"] {
            assert!(keyspace.run(line).starts_with("-ERR "), "{line:?}");
        }
    }
}
