//! Garbage collection: expired keys, elements of deleted, replaced or trimmed collections, chunks of deleted
//! or replaced strings, and [uploads](super::upload) that no command has adopted.
//!
//! `\0SWEEP start limit [metadata record …]` goes through a range's records of its layout's databases from a record key on (empty = the start of
//! the range), or only through those of the named keys, which are in order. It looks at no more than `limit` records, and removes those
//! that no command can see any more. It answers a [`GcPageResult`]. A store sends the command only to itself, so it needs no cluster version.
//! It skips named keys that others hold, so that none of them delays the rest.
//!
//! `\0CLEARVERSION element-record` removes all elements with the version of that one by a range deletion, if their value is gone.
//!
//! Garbage collection needs only the records themselves. So a `SET` over a huge collection stays a blind write of one record. The store's
//! [statistics](rangekv_model::statistics) notice such writes, and name the keys.
//!
//! Invariant: garbage collection removes only records that no command would have seen. It skips records of unknown types
//! and unknown sub-keys, because a later version may have written them.

use super::{paging, upload};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::{self, EventClasses};
use crate::internal::InternalCommand;
use crate::layout::keys::{self, ClosedDatabases, DatabaseLayout, DatabaseSet};
use crate::layout::value::{ValueKind, ValueRecord};
use crate::types::data_type::{self, ElementOwnership, GarbageVerdict};
use crate::types::hash::hash_expiry;
use crate::{RedisModel, continue_if};
use bytes::Bytes;
use rangekv_model::eval::{KeyLookupCounts, View};
use rangekv_model::statistics::RecordSummarizer;

/// The command for a page, in the model's encoding.
pub fn command(layout: DatabaseLayout, start: &Bytes, records_max: u32) -> Bytes {
    command_for(layout, &[], start, records_max)
}

/// As [`command`], for the records of these keys only, unless there are none. Of an expired key, it removes only the metadata record.
pub fn command_for(
    layout: DatabaseLayout,
    owners: &[Bytes],
    start: &Bytes,
    records_max: u32,
) -> Bytes {
    let head = [start.clone(), records_max.to_string().into()];
    InternalCommand::Gc.encode(layout.first(), [&head, owners].concat())
}

/// The command that removes the element record `start` and all others of its version. Its [result](GcPageResult) goes on at `start`
/// if that is not possible, and counts no records.
pub fn clear_version_command(layout: DatabaseLayout, start: &Bytes) -> Bytes {
    InternalCommand::ClearVersion.encode(layout.first(), [start.clone()])
}

/// The result of a page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GcPageResult {
    /// Where to continue; empty = the range is finished.
    pub next: Bytes,
    /// Records removed.
    pub removed: u64,
}

impl GcPageResult {
    /// The first byte of the encoding. No other [answer](crate::range_answer) begins with it.
    const TAG: u8 = 2;

    fn encode(&self) -> Bytes {
        let removed = self.removed.to_be_bytes();
        [&[Self::TAG][..], &removed, &self.next].concat().into()
    }

    /// Reads a reply; `None` if it is an error.
    pub fn parse(reply: &Bytes) -> Option<GcPageResult> {
        let (removed, next) = reply.strip_prefix(&[Self::TAG])?.split_first_chunk()?;
        Some(GcPageResult {
            next: reply.slice_ref(next),
            removed: u64::from_be_bytes(*removed),
        })
    }
}

/// Garbage collection reads so many live elements of one collection before it jumps over the others. A jump
/// costs as much as a few dozen records.
const ELEMENTS_READ_MAX: usize = 32;

/// The most fields of one hash that a page removes because they have expired. The next pass removes others.
const FIELDS_MAX: usize = 10_000;

/// A page ends after so many bytes of records, because garbage may be large.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// What a page has found so far.
#[derive(Default)]
struct GarbageCollector {
    now_ms: u64,
    /// The databases that are [closed](crate::closed_databases).
    closed: ClosedDatabases,
    /// Those that refuse writes for `maxmemory`.
    full: DatabaseSet,
    owner: ElementOwnership,
    /// Records looked at, and their bytes.
    visited: usize,
    bytes: usize,
    /// Live elements of the owner that were read since the last jump.
    live: usize,
    expired: u32,
    /// It has passed an upload that is still kept.
    has_upload: bool,
    /// Records to remove.
    doomed: Vec<Bytes>,
    /// Hashes with fields that have expired.
    due: Vec<Bytes>,
}

impl GarbageCollector {
    /// Where to go on if `key` lies in a database that garbage collection skips.
    fn skip(&self, key: &[u8]) -> Option<Bytes> {
        let (slot, db) = keys::slot_and_database(key)?;
        self.closed.contains(db).then(|| db.slot_span(slot).end)
    }

    /// Looks at a record. Returns where to continue if not with the next record.
    fn visit(&mut self, key: &[u8], record: &[u8]) -> Option<Bytes> {
        self.visited += 1;
        self.bytes += record.len();
        if let Some(behind) = self.skip(key) {
            return Some(behind);
        }
        let prefix = keys::user_key_prefix(key)?;
        if prefix.len() == key.len() {
            self.visit_metadata(key, record)
        } else {
            self.visit_element(key, record)
        }
    }

    fn visit_metadata(&mut self, key: &[u8], record: &[u8]) -> Option<Bytes> {
        self.live = 0;
        let value = ValueRecord::parse(record);
        self.owner = data_type::live_records(key, &value, self.now_ms);
        if value.kind == ValueKind::Unknown {
            return Some(keys::after_user_key(key));
        }
        if value.is_expired(self.now_ms) {
            self.doomed.push(Bytes::copy_from_slice(key));
            self.expired += 1;
        } else if hash_expiry::is_due(&value, self.now_ms) {
            self.due.push(Bytes::copy_from_slice(key));
        }
        None
    }

    fn visit_element(&mut self, key: &[u8], record: &[u8]) -> Option<Bytes> {
        // Only a later version writes sub-keys without a version.
        keys::element_version(key)?;
        // The elements of a key without metadata are its first records, so the owner may belong to an earlier key.
        let judged = match &self.owner {
            ElementOwnership::Unknown(owner) if key.starts_with(owner) => return None,
            ElementOwnership::ElementRecords { prefix, judge } if key.starts_with(prefix) => {
                judge(key)
            }
            _ => GarbageVerdict::Garbage,
        };
        match judged {
            GarbageVerdict::LivesUntil(next) => Some(next),
            GarbageVerdict::FewLiveUntil(next) => {
                self.live += 1;
                if self.live <= ELEMENTS_READ_MAX {
                    return None;
                }
                self.live = 0;
                Some(next)
            }
            GarbageVerdict::Garbage => {
                if upload::kept_until_ms(key, record, self.full).is_some_and(|at| at > self.now_ms)
                {
                    self.has_upload = true;
                    return keys::after_version(key);
                }
                self.doomed.push(Bytes::copy_from_slice(key));
                None
            }
        }
    }

    /// Goes through `[cursor, end)` until the page `is_full`. Returns where it has stopped, if before the end.
    fn scan(
        &mut self,
        view: &dyn View,
        (mut cursor, end): (Bytes, Bytes),
        is_full: &dyn Fn(&Self) -> bool,
    ) -> Option<Bytes> {
        if let Some(own) = RedisModel.owner(&cursor) {
            let record = view.get(own);
            self.owner = record.map_or(ElementOwnership::None, |it| {
                data_type::live_records(own, &ValueRecord::parse(&it[..]), self.now_ms)
            });
        }
        while cursor < end {
            let (mut resume, mut full) = (None, false);
            view.scan(&cursor, &end, &mut |key, record| {
                full = is_full(self);
                resume = if full {
                    Some(Bytes::copy_from_slice(key))
                } else {
                    self.visit(key, record)
                };
                continue_if(resume.is_none())
            });
            cursor = resume?;
            if full {
                return Some(cursor);
            }
        }
        None
    }
}

/// As [`RecordSummarizer::has_garbage`]. An upload counts, because it may never be adopted.
pub(crate) fn has_garbage(view: &dyn View, owner: &[u8]) -> bool {
    let is_found = |it: &GarbageCollector| it.has_upload || !it.doomed.is_empty();
    let span = (Bytes::copy_from_slice(owner), keys::after_user_key(owner));
    let mut page = GarbageCollector::default();
    page.scan(view, span, &is_found);
    is_found(&page)
}

/// `\0SWEEP start limit [metadata record …]`.
pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let (limit, owners) = (paging::limit(call)?, &call.args[3..]);
    let (start, end) = paging::bounds(call, true, &call.args[1]);
    let is_inside = |own: &Bytes| keys::is_metadata(own) && call.contains(own);
    if !owners.iter().all(is_inside) {
        return Err(CommandError::OutsideRange);
    }
    let cache = call.context.cache;
    let mut page = GarbageCollector {
        now_ms: call.context.now_ms,
        closed: call.txn.closed(),
        full: cache.map_or(DatabaseSet::NONE, |it| it.full_databases()),
        ..GarbageCollector::default()
    };
    let is_full = |it: &GarbageCollector| it.visited >= limit || it.bytes > PAGE_BYTES_MAX;
    let next = if owners.is_empty() {
        page.scan(&*call.txn, (start, end), &is_full)
    } else {
        owners.iter().find_map(|own| {
            if page.skip(own).is_some() || call.txn.is_held(own) {
                return None;
            }
            let record = (*own >= start && !is_full(&page)).then(|| call.txn.get(own));
            let is_expired = |it: &Bytes| ValueRecord::parse(it).is_expired(page.now_ms);
            if let Some(record) = record.flatten().filter(is_expired) {
                page.visit(own, &record);
                return None;
            }
            let span = (own.max(&start).clone(), keys::after_user_key(own));
            page.scan(&*call.txn, span, &is_full)
        })
    };
    call.txn.count(KeyLookupCounts {
        expired: page.expired,
        ..KeyLookupCounts::default()
    });
    // A hash that loses expired fields gets a new metadata record.
    call.txn.hide_elements();
    let mut removed = page.doomed.len();
    for key in std::mem::take(&mut page.doomed) {
        // The metadata record of a key is removed for no other reason.
        if call.txn.subscriptions() != 0 && keys::is_metadata(&key) {
            events::note(call.txn, EventClasses::EXPIRED, "expired", &key);
        }
        call.txn.delete(key);
    }
    for key in std::mem::take(&mut page.due) {
        if let Some(hash) = call.txn.get(&key).map(ValueRecord::parse) {
            removed += hash_expiry::remove_due(call, &key, &hash, FIELDS_MAX);
        }
    }
    let page = GcPageResult {
        next: next.unwrap_or_default(),
        removed: removed as u64,
    };
    Ok(page.encode())
}

/// `\0CLEARVERSION element-record`.
pub(crate) fn clear_version(call: &mut CommandCall) -> CommandResult {
    let start = &call.args[1];
    let parts = (
        keys::user_key_prefix(start),
        keys::element_version(start),
        keys::after_version(start),
    );
    let (Some(owner), Some(version), Some(end)) = parts else {
        return Err(CommandError::Syntax);
    };
    call.contains(owner).ok_or(CommandError::OutsideRange)?;
    // At the time 0 an expired key keeps its elements, and an upload its chunks. The metadata record or the mark must go first (expired-means-removed).
    let (mut probe, first) = (
        GarbageCollector::default(),
        Bytes::from(keys::version_prefix(owner, version)),
    );
    if !call.txn.is_held(owner) {
        probe.scan(&*call.txn, (first.clone(), end.clone()), &|it| {
            it.visited > 0
        });
    }
    let is_live = matches!(&probe.owner, ElementOwnership::ElementRecords { prefix, .. } if prefix.starts_with(&first));
    let next = if is_live || probe.doomed.is_empty() {
        first
    } else {
        call.txn.clear_span(first, end)
    };
    let next = next.max(start.clone());
    Ok(GcPageResult { next, removed: 0 }.encode())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::layout::keys::Database;

    /// Collects garbage to the end in pages of `limit`; returns how many records were removed.
    fn collect_garbage(keyspace: &mut Keyspace, limit: usize) -> usize {
        let mut start = Bytes::new();
        let mut removed = 0;
        loop {
            let limit = Bytes::from(limit.to_string());
            let args = [InternalCommand::Gc.arg(), start.clone(), limit];
            let page = GcPageResult::parse(&keyspace.run_args(&args)).expect("a page");
            assert_eq!(page.removed as usize, keyspace.writes);
            removed += keyspace.writes;
            let next = page.next;
            if next.is_empty() {
                return removed;
            }
            assert!(next > start, "garbage collection goes forward");
            start = next;
        }
    }

    #[test]
    fn only_what_nobody_sees_is_removed() {
        for limit in [1, 3, 1000] {
            let mut keyspace = Keyspace::new();
            for n in 0..100 {
                keyspace.run(&format!("SADD gone a{n} b{n}"));
                keyspace.run(&format!("HSET overwritten f{n} v"));
                keyspace.run(&format!("RPUSH trimmed v{n}"));
                keyspace.run(&format!("ZADD replaced {n} m{n}"));
                keyspace.run(&format!("SADD kept {n}"));
                keyspace.run(&format!("SET expires{n} v PX 1000"));
                keyspace.run(&format!("HSET hash{n} f v"));
                keyspace.run(&format!("PEXPIRE hash{n} 1000"));
                keyspace.spread(&format!("hash{n}"), false);
            }
            for key in ["gone", "overwritten", "replaced", "kept"] {
                keyspace.spread(key, false);
            }
            keyspace.run("DEL gone");
            keyspace.run("SADD gone again");
            keyspace.spread("gone", false);
            keyspace.run("SET overwritten v");
            keyspace.run("LTRIM trimmed 10 19");
            keyspace.run("DEL replaced");
            keyspace.now_ms += 1000;
            let ask = [
                "SMEMBERS gone",
                "GET overwritten",
                "LRANGE trimmed 0 -1",
                "SCARD kept",
            ];
            let before = ask.map(|line| keyspace.run(line));
            // The sorted set has two records for each member, and some counts.
            assert!(collect_garbage(&mut keyspace, limit) >= 200 + 100 + 90 + 200 + 100 + 200);
            assert_eq!(ask.map(|line| keyspace.run(line)), before);
            assert_eq!(keyspace.records.len(), 2 + 1 + 11 + 101, "limit {limit}");
            assert_eq!(collect_garbage(&mut keyspace, limit), 0);
        }
    }

    /// This holds for a collection that becomes small, and for one that becomes large.
    #[test]
    fn nothing_is_left_of_the_form_that_a_collection_had() {
        let mut keyspace = Keyspace::new();
        for line in ["SADD k a b", "HSET k a 1 b 2", "ZADD k 1 a 2 b"] {
            keyspace.run("DEL k");
            keyspace.run(line);
            keyspace.spread("k", false);
        }
        assert!(keyspace.records.len() > 6);
        keyspace.run("ZADD k 3 c");
        collect_garbage(&mut keyspace, 5);
        assert_eq!(keyspace.records.len(), 1);
        let long = "x".repeat(5000);
        keyspace.run(&format!("ZADD k 4 {long}"));
        assert_eq!(collect_garbage(&mut keyspace, 5), 0);
        assert_eq!(keyspace.run("ZCARD k"), ":4 ");
        assert_eq!(keyspace.run("ZRANGE k 0 0"), "*1 $1 a ");
    }

    #[test]
    fn gc_jumps_over_what_lives() {
        let mut keyspace = Keyspace::new();
        for n in 0..2000 {
            keyspace.run(&format!("SADD big {n}"));
        }
        keyspace.run("SET z v PXAT 5000000");
        let request = [InternalCommand::Gc.name(), b"", b"100"].map(Bytes::from_static);
        let expected = GcPageResult {
            next: Bytes::new(),
            removed: 0,
        };
        assert_eq!(
            GcPageResult::parse(&keyspace.run_args(&request)),
            Some(expected)
        );
    }

    #[test]
    fn only_the_version_of_a_value_that_is_gone_is_cleared() {
        let (mut keyspace, own) = (Keyspace::new(), keys::record_key(Database::new(0), b"k"));
        keyspace.clears_from = Some(1);
        // Clears the first version, and returns the number of records that are left.
        let clear = |keyspace: &mut Keyspace| {
            let element = keyspace
                .records
                .keys()
                .find(|it| **it != own)
                .unwrap()
                .clone();
            let reply = keyspace.run_args(&[InternalCommand::ClearVersion.arg(), element]);
            assert!(GcPageResult::parse(&reply).is_some(), "{reply:?}");
            keyspace.records.len()
        };
        keyspace.run("RPUSH k a b c");
        assert_eq!(clear(&mut keyspace), 4, "it lives");
        keyspace.run("PEXPIRE k 1");
        keyspace.now_ms += 1;
        assert_eq!(clear(&mut keyspace), 4, "a clock may bring it back");
        keyspace.run("RPUSH k d");
        keyspace.held = vec![own.clone()];
        assert_eq!(clear(&mut keyspace), 5, "it is held");
        keyspace.held.clear();
        assert_eq!([clear(&mut keyspace), clear(&mut keyspace)], [2, 2]);
        assert_eq!(keyspace.run("LRANGE k 0 -1"), "*1 $1 d ");
    }

    #[test]
    fn a_held_key_delays_no_other_one() {
        let mut keyspace = Keyspace::new();
        keyspace.run("MSETEX 2 {t}a v {t}b v PX 1");
        keyspace.now_ms += 1;
        let both = Vec::from_iter(keyspace.records.keys().cloned());
        keyspace.held = vec![both[0].clone()];
        let head = [InternalCommand::Gc.arg(), Bytes::new(), "10".into()];
        keyspace.run_args(&[&head[..], &both].concat());
        assert!(keyspace.records.keys().eq(&keyspace.held));
    }

    #[test]
    fn what_is_unknown_is_left_alone() {
        let mut keyspace = Keyspace::new();
        let key = keys::record_key(Database::new(0), b"k");
        keyspace
            .records
            .insert(key.clone(), Bytes::from_static(b"\xEE\0"));
        let element = [&keys::version_prefix(&key, 7)[..], b"x"].concat();
        keyspace.records.insert(element.into(), Bytes::new());
        assert_eq!(collect_garbage(&mut keyspace, 1), 0);
    }
}
