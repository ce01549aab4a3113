//! `\0FLUSH`: removes the keys of one database or of all, for `FLUSHDB` and `FLUSHALL`. As in Redis, search indexes go with them.
//!
//! Where much lies ahead, a page [clears](rangekv_model::eval::Txn::clear_span) the rest of its span in the range.
//! Otherwise it removes key by key, as `DEL` does. It also does so in scripts and transactions, and where others hold keys: it then waits for them.
//!
//! Invariants:
//! - A page ends at a key that it has not removed, or at the end of the range, or at the end that it names. So pages
//!   make progress, and remove what was there when the command came.
//! - A span begins and ends between keys, never among the elements of one. A key at which a page ended may have a new
//!   value by now.
//! - Elements without a key stay for [`gc`](super::gc), unless a span covers them. A span also covers values
//!   that are still [arriving](super::upload): their marks and their chunks go together.

use super::paging::{bounds, limit, page_of_number};
use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::CommandError;
use crate::layout::keys::{self, Database};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// Whether a page with these arguments removes the keys of all databases.
pub(crate) fn is_of_all(args: &[Bytes]) -> bool {
    args.get(3)
        .is_some_and(|option| option.eq_ignore_ascii_case(b"ALL"))
}

pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let all = match call.args.get(3) {
        None => false,
        Some(_) if is_of_all(call.args) => true,
        Some(option) if option.eq_ignore_ascii_case(b"ONE") => false,
        Some(_) => return Err(CommandError::Syntax),
    };
    if all && call.db.layout == crate::command_codec::SHORT_HEADER_LAYOUT {
        return Err(crate::closed_databases::refuse(call.txn));
    }
    let limit = limit(call)?;
    let (cursor, end) = bounds(call, all, &call.args[1]);
    let named_end = call.args.get(4).filter(|named| **named < end);
    let end = named_end.cloned().unwrap_or(end);
    let (next, deleted) =
        clear(call, &cursor, &end).unwrap_or_else(|| delete(call, limit, cursor, &end));
    Ok(page_of_number(&next, deleted))
}

/// Removes key by key. Returns where to continue (empty = finished), and how many keys were removed.
fn delete(call: &mut CommandCall, limit: usize, mut cursor: Bytes, end: &Bytes) -> (Bytes, usize) {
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
                let is_catalog =
                    |(slot, db): (u16, Database)| slot == 0 && key == keys::indexes(db);
                if keys::is_metadata(key) || keys::slot_and_database(key).is_some_and(is_catalog) {
                    doomed.push(Bytes::copy_from_slice(key));
                } else {
                    // Elements are removed in the background, as after `DEL`.
                    resume = keys::next_user_key_prefix(key);
                }
                continue_if(resume.is_none())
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
fn clear(call: &mut CommandCall, cursor: &Bytes, end: &Bytes) -> Option<(Bytes, usize)> {
    let least = call.txn.clears_from()?;
    let (mut first, mut seen) = (None, 0);
    if cursor < end {
        call.txn.scan(cursor, end, &mut |key, _| {
            if first.is_none() {
                let is_own = keys::is_metadata(key);
                let behind = keys::next_user_key_prefix(key).filter(|_| !is_own);
                first = Some(behind.unwrap_or_else(|| Bytes::copy_from_slice(key)));
            }
            seen += 1;
            continue_if(seen < least)
        });
    }
    let first = first.filter(|_| seen >= least)?;
    let stopped = call.txn.clear_span(first.clone(), end.clone());
    if stopped < *end {
        return (stopped > first).then_some((stopped, seen));
    }
    Some((Bytes::new(), seen))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::internal::InternalCommand;
    use crate::layout::keys::Database;
    use std::collections::BTreeMap;

    type Records = BTreeMap<Bytes, Bytes>;

    /// 200 keys in each of these databases. Some have elements, and some elements have no key.
    fn filled(databases: &[u8]) -> Keyspace {
        let mut keyspace = Keyspace::new();
        for db in databases {
            for n in 0..200 {
                // `{t}` puts many keys into one slot.
                let tag = if n % 2 == 0 { "{t}" } else { "" };
                let key = keys::record_key(Database::new(*db), format!("{tag}key:{n}").as_bytes());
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
            let mut args = vec![InternalCommand::Flush.arg(), at.clone(), Bytes::from("50")];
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
        unreachable!("a keyspace scan ends")
    }

    fn of_others(records: &Records, db: u8) -> Records {
        let is_other =
            |key: &Bytes| keys::slot_and_database(key).is_none_or(|(_, of)| of.number != db);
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
    fn each_database_is_one_span() {
        for db in [0, 3] {
            let mut keyspace = filled(&[0, 2, 3, 4]);
            keyspace.db = db;
            let others = of_others(&keyspace.records, db);
            assert_eq!((flush(&mut keyspace, false), keyspace.cleared), (1, 1));
            assert_eq!(keyspace.records, others);
        }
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
        let key = keys::record_key(Database::new(0), b"{t}key:6");
        let element = Bytes::from([&key[..], &[0; 9]].concat());
        let args =
            [InternalCommand::Flush.name(), &element, b"50", b"ALL"].map(Bytes::copy_from_slice);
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
            let args = [
                InternalCommand::Flush.name(),
                b"",
                b"1000",
                which.as_bytes(),
                &end,
            ];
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
