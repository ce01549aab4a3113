//! `\0FLUSH`: removes the keys of one database or of all, for `FLUSHDB` and `FLUSHALL`. As in Redis, search indexes go with them.
//!
//! Where much lies ahead, a page [clears](rangekv_model::eval::Txn::clear_span) spans: the rest of the range for `FLUSHALL`, and
//! for `FLUSHDB` the spans without keys of other databases, or the database's part of each slot. Otherwise it removes key by
//! key, as `DEL` does. It also does so in scripts and transactions, and where others hold keys: it then waits for them.
//!
//! Invariants:
//! - A page ends at a key that it has not removed, or at the end of the range, or at the end that it names. So pages
//!   make progress, and remove what was there when the command came.
//! - A span begins and ends between keys, never among the elements of one. A key at which a page ended may have a new
//!   value by now.
//! - Elements without a key stay for the [`sweep`](super::sweep), unless a span covers them. A span also covers values
//!   that are still [arriving](super::upload): their marks and their pieces go together.

use super::paging::{bounds, limit, page_of_number, seek_database};
use crate::call::{Call, Outcome};
use crate::continue_if;
use crate::error::CommandError;
use crate::layout::keys;
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// Slots that a page of `FLUSHDB` clears at most. Each takes a search for the next record.
const SLOTS_MAX: usize = 500;
/// If a database has keys in so many slots in a row, a page clears the next slots without a search. Each might read the disk.
const DENSE_SLOTS: u16 = 16;
/// A database is cleared in spans if they have so many records on average.
const SPAN_RECORDS: usize = 8;

/// Whether a page with these arguments removes the keys of all databases.
pub(crate) fn is_of_all(args: &[Bytes]) -> bool {
    args.get(3)
        .is_some_and(|option| option.eq_ignore_ascii_case(b"ALL"))
}

pub(crate) fn evaluate(call: &mut Call<'_, '_>) -> Outcome {
    let all = match call.args.get(3) {
        None => false,
        Some(_) if is_of_all(call.args) => true,
        Some(option) if option.eq_ignore_ascii_case(b"ONE") => false,
        Some(_) => return Err(CommandError::Syntax),
    };
    let limit = limit(call)?;
    let (cursor, end) = bounds(call.context, &call.args[1]);
    let named_end = call.args.get(4).filter(|named| **named < end);
    let end = named_end.cloned().unwrap_or(end);
    let (next, deleted) =
        clear(call, all, &cursor, &end).unwrap_or_else(|| delete(call, all, limit, cursor, &end));
    Ok(page_of_number(&next, deleted))
}

/// Removes key by key. Returns where to continue (empty = finished), and how many keys were removed.
fn delete(
    call: &mut Call<'_, '_>,
    all: bool,
    limit: usize,
    mut cursor: Bytes,
    end: &Bytes,
) -> (Bytes, usize) {
    let mut doomed = Vec::new();
    let mut visited = 0;
    let next = loop {
        let mut resume = None;
        let mut full = false;
        if cursor < *end {
            call.txn.scan(&cursor, end, &mut |key, _| {
                if visited == limit {
                    full = true;
                    resume = Some(Bytes::copy_from_slice(key));
                    return ControlFlow::Break(());
                }
                visited += 1;
                match keys::slot_and_database(key) {
                    Some((slot, db)) if !all && db != call.db => {
                        resume = Some(seek_database(slot, db, call.db));
                        return ControlFlow::Break(());
                    }
                    found
                        if keys::is_metadata(key)
                            || found.is_some_and(|(slot, db)| {
                                slot == 0 && key == keys::indexes(db)
                            }) =>
                    {
                        doomed.push(Bytes::copy_from_slice(key))
                    }
                    // Elements are removed in the background, as after `DEL`.
                    _ => {
                        resume = keys::next_user_key_prefix(key);
                        return continue_if(resume.is_none());
                    }
                }
                ControlFlow::Continue(())
            });
        }
        match resume {
            None => break Bytes::new(),
            Some(next) if full => break next,
            Some(next) => cursor = next,
        }
    };
    let deleted = doomed.len();
    for key in doomed {
        call.txn.delete(key);
    }
    (next, deleted)
}

/// Removes everything at once. Returns where to continue (empty = finished), and how many records were seen. `None` if
/// little lies ahead, or if spans can't be cleared here and now.
fn clear(
    call: &mut Call<'_, '_>,
    all: bool,
    cursor: &Bytes,
    end: &Bytes,
) -> Option<(Bytes, usize)> {
    let least = call.txn.clears_from()?;
    let (first, seen) = look_ahead(call, all, cursor, end, least)?;
    let (spans, next) = if all {
        (vec![(first, end.clone())], Bytes::new())
    } else if call.txn.clears_later() {
        let (slot, _) = keys::slot_and_database(&first)?;
        spans_of_slots(call.db, slot, first, end)
    } else {
        spans_of_database(call, first, end)
    };
    let mut begun = false;
    for (start, end) in spans {
        let stopped = call.txn.clear_span(start.clone(), end.clone());
        begun |= stopped > start;
        if stopped < end {
            return begun.then_some((stopped, seen));
        }
    }
    Some((next, seen))
}

/// If `least` records or more are to be removed: where the first key of them begins, and their number so far.
fn look_ahead(
    call: &Call<'_, '_>,
    all: bool,
    cursor: &Bytes,
    end: &Bytes,
    least: usize,
) -> Option<(Bytes, usize)> {
    let (mut first, mut seen, mut jumps) = (None, 0, 0);
    let mut cursor = cursor.clone();
    while seen < least && cursor < *end {
        let mut resume = None;
        call.txn.scan(&cursor, end, &mut |key, _| {
            let other = keys::slot_and_database(key).filter(|(_, db)| !all && *db != call.db);
            if let Some((slot, db)) = other {
                jumps += 1;
                resume = Some(seek_database(slot, db, call.db));
                return ControlFlow::Break(());
            }
            if first.is_none() {
                let is_own = keys::is_metadata(key);
                let behind = keys::next_user_key_prefix(key).filter(|_| !is_own);
                first = Some(behind.unwrap_or_else(|| Bytes::copy_from_slice(key)));
            }
            seen += 1;
            continue_if(seen < least)
        });
        match resume {
            Some(next) if jumps * SPAN_RECORDS <= least => cursor = next,
            _ => break,
        }
    }
    first.filter(|_| seen >= least).map(|first| (first, seen))
}

/// The spans from `at` on that hold keys of the command's database, and no others. Also returns where to continue
/// (empty = finished).
fn spans_of_database(
    call: &Call<'_, '_>,
    mut at: Bytes,
    end: &Bytes,
) -> (Vec<(Bytes, Bytes)>, Bytes) {
    let mut spans: Vec<(Bytes, Bytes)> = Vec::new();
    // The last slots with keys, as far as they are in a row.
    let mut row = 0..0;
    for _ in 0..SLOTS_MAX {
        let mut found = None;
        if at < *end {
            call.txn.scan(&at, end, &mut |key, _| {
                found = keys::slot_and_database(key);
                ControlFlow::Break(())
            });
        }
        let Some((slot, db)) = found else {
            return (spans, Bytes::new());
        };
        if db != call.db {
            at = seek_database(slot, db, call.db);
            continue;
        }
        row = if row.end == slot { row.start } else { slot }..slot + 1;
        if row.len() > DENSE_SLOTS.into() {
            let at = keys::database_start(slot, db);
            let (more, next) = spans_of_slots(db, slot, at, end);
            spans.extend(more);
            return (spans, next);
        }
        let behind = keys::database_start(slot, db + 1).min(end.clone());
        match spans.last_mut() {
            // Nothing lies in between.
            Some(last) if last.1 == at => last.1 = behind.clone(),
            _ => spans.push((at, behind.clone())),
        }
        at = behind;
    }
    (spans, at)
}

/// As [`spans_of_database`], without a look at the records: a span for each slot. `at` lies in the database's part of the
/// slot `first`.
fn spans_of_slots(db: u8, first: u16, mut at: Bytes, end: &Bytes) -> (Vec<(Bytes, Bytes)>, Bytes) {
    let mut spans = Vec::new();
    for slot in (first..keys::SLOTS).take(SLOTS_MAX) {
        spans.push((at, keys::database_start(slot, db + 1).min(end.clone())));
        at = keys::database_start(slot + 1, db);
        if at >= *end {
            return (spans, Bytes::new());
        }
    }
    (spans, at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::internal::Internal;
    use std::collections::BTreeMap;

    type Records = BTreeMap<Bytes, Bytes>;

    /// 200 keys in each of these databases. Some have elements, and some elements have no key.
    fn filled(databases: &[u8]) -> Keyspace {
        let mut keyspace = Keyspace::new();
        for db in databases {
            for n in 0..200 {
                // `{t}` puts many keys into one slot.
                let tag = if n % 2 == 0 { "{t}" } else { "" };
                let key = keys::record_key(*db, format!("{tag}key:{n}").as_bytes());
                let element = [&key[..], &[0; 9]].concat();
                if n % 3 == 0 {
                    keyspace
                        .records
                        .insert(element.into(), Bytes::from("element"));
                }
                if n % 5 != 0 {
                    keyspace.records.insert(key, Bytes::from("value"));
                }
            }
        }
        keyspace
            .records
            .insert(Bytes::from(keys::FUNCTIONS), Bytes::from("library"));
        keyspace.clears_from = Some(20);
        keyspace
    }

    /// Removes a database, or all, page by page. Returns how many pages there were.
    fn flush(keyspace: &mut Keyspace, all: bool) -> usize {
        let mut at = Bytes::new();
        for pages in 1.. {
            let mut args = vec![Internal::Flush.arg(), at.clone(), Bytes::from("50")];
            args.extend(all.then(|| Bytes::from("ALL")));
            let reply = keyspace.run_args(&args);
            let rest = reply.strip_prefix(b"*2\r\n$").expect("a page");
            let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
            let length: usize = std::str::from_utf8(&rest[..digits])
                .unwrap()
                .parse()
                .unwrap();
            let next = Bytes::copy_from_slice(&rest[digits + 2..][..length]);
            if next.is_empty() {
                return pages;
            }
            assert!(next > at, "a page makes progress");
            at = next;
        }
        unreachable!("a walk ends")
    }

    fn of_others(records: &Records, db: u8) -> Records {
        let is_other = |key: &Bytes| keys::slot_and_database(key).is_none_or(|(_, of)| of != db);
        let others = records.iter().filter(|(key, _)| is_other(key));
        others
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    #[test]
    fn all_databases_are_one_span() {
        let mut keyspace = filled(&[0, 3]);
        assert_eq!(flush(&mut keyspace, true), 1);
        assert_eq!(keyspace.cleared, 1);
        let left: Vec<&Bytes> = keyspace.records.keys().collect();
        assert_eq!(left, [keys::FUNCTIONS], "functions are no keys");
    }

    #[test]
    fn the_only_database_is_one_span() {
        let mut keyspace = filled(&[3]);
        keyspace.db = 3;
        assert_eq!((flush(&mut keyspace, false), keyspace.cleared), (1, 1));
        assert_eq!(keyspace.records.len(), 1);
    }

    #[test]
    fn other_databases_stay() {
        for (least, later) in [(1, false), (20, false), (1_000, false), (1, true)] {
            let mut keyspace = filled(&[0, 3, 9]);
            keyspace.clears_later = later;
            keyspace.clears_from = Some(least);
            keyspace.db = 3;
            let others = of_others(&keyspace.records, 3);
            flush(&mut keyspace, false);
            assert_eq!(of_others(&keyspace.records, 3), others);
            let mut left = keyspace.records.keys().filter(|key| keys::is_metadata(key));
            assert!(left.all(|key| keys::slot_and_database(key).unwrap().1 != 3));
            assert!(keyspace.cleared == 0 || least < 1_000);
        }
    }

    #[test]
    fn a_large_database_is_cleared_without_a_search_in_each_slot() {
        let mut keyspace = filled(&[0, 9]);
        keyspace.db = 3;
        let others = keyspace.records.clone();
        let key = |n| keys::record_key(3, format!("key:{n}").as_bytes());
        let records = (0..200_000).map(|n| (key(n), Bytes::from("value")));
        keyspace.records.extend(records);
        keyspace.steps = 200;
        assert!(flush(&mut keyspace, false) < 40);
        assert!(keyspace.records == others);
    }

    /// Those who hold keys end. The pages that meet them remove key by key, and would have to wait.
    #[test]
    fn spans_leave_out_what_others_hold() {
        for all in [false, true] {
            let mut keyspace = filled(&[0]);
            let keys = keyspace.records.keys();
            let keys: Vec<&Bytes> = keys.filter(|key| keys::is_metadata(key)).collect();
            keyspace.held = [0, 70, 140].map(|n| keys[n].clone()).into();
            let pages = flush(&mut keyspace, all);
            assert!((4..=6).contains(&pages), "{pages}");
            assert!(keyspace.cleared >= 2);
            assert!(!keyspace.records.keys().any(|key| keys::is_metadata(key)));
        }
    }

    /// A key at which a page has ended may be written again before the next page.
    #[test]
    fn no_value_loses_a_part_of_its_elements() {
        let mut keyspace = filled(&[0]);
        let key = keys::record_key(0, b"{t}key:6");
        let element = Bytes::from([&key[..], &[0; 9]].concat());
        let args = [Internal::Flush.name(), &element, b"50", b"ALL"].map(Bytes::copy_from_slice);
        keyspace.run_args(&args);
        assert_eq!(keyspace.cleared, 1);
        assert!(keyspace.records.contains_key(&key) && keyspace.records.contains_key(&element));
    }

    #[test]
    fn a_page_stops_at_the_end_that_it_names() {
        for (which, least) in [("ALL", 20), ("ONE", 20), ("ALL", 1_000), ("ONE", 1_000)] {
            let mut keyspace = filled(&[0]);
            keyspace.clears_from = Some(least);
            let end = keys::slot_start(8_000);
            let behind = keyspace.records.clone().split_off(&end);
            let args = [Internal::Flush.name(), b"", b"1000", which.as_bytes(), &end];
            keyspace.run_args(&args.map(Bytes::copy_from_slice));
            assert_eq!(keyspace.records.split_off(&end), behind);
            assert!(!keyspace.records.keys().any(|key| keys::is_metadata(key)));
        }
    }

    #[test]
    fn little_is_removed_key_by_key() {
        let mut keyspace = filled(&[0]);
        keyspace.clears_from = Some(1_000);
        flush(&mut keyspace, true);
        assert_eq!(keyspace.cleared, 0);
        assert!(!keyspace.records.keys().any(|key| keys::is_metadata(key)));
    }
}
