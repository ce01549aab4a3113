//! One step of the statistics: it changes the table, and collects the batch that keeps the disk the same.

use super::indexes::{DeadElementFinder, expiry_key, garbage_key};
use super::prefix_stats::{self, CountAccuracy, PrefixStats, PrefixStatsTable, UncountedWrite};
use super::{StatisticsEngine, StatisticsState, summaries};
use crate::engine::{Snapshot, WriteBatch};
use bytes::Bytes;
use rangekv_model::statistics::{RecordCounts, RecordSummary};
use std::cell::LazyCell;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

/// The most memory for deferred keys, bytes. Beyond it, their buckets are left to a recount.
const DEFERRED_BYTES_MAX: usize = 16 << 20;

/// The memory of a deferred key beside its bytes.
pub(super) const DEFERRED_BYTES: usize = 384;

/// Deletions in one bucket are dense if they take an eighth of its records, but at least and at most so many. They are deferred even if
/// their records are in memory: one scan reads them for less than their lookups.
const DENSE_DELETIONS: (i64, i64) = (8, 64);

/// For so many writes to one bucket, a scan is tried instead of a lookup for each.
const SCANNED_WRITES_MIN: usize = 256;

pub(super) struct StatisticsUpdate<'a> {
    pub state: &'a mut StatisticsState,
    pub batch: WriteBatch,
    /// Buckets for the journal.
    changed: Vec<u64>,
}

impl StatisticsEngine {
    /// Runs `work` under the lock, and writes its batch together with the journal's record (counted-in-the-batch).
    pub(super) fn change<T>(&self, work: impl FnOnce(&mut StatisticsUpdate<'_>) -> T) -> T {
        let mut change = StatisticsUpdate {
            state: &mut self.state.lock(),
            batch: WriteBatch::default(),
            changed: Vec::new(),
        };
        let result = work(&mut change);
        if !change.changed.is_empty() {
            let table = Arc::make_mut(&mut change.state.table);
            for id in &change.changed {
                if table.get(*id).is_some_and(|it| {
                    it.counts == RecordCounts::default() && it.is_durable() && it.due_ms == u64::MAX
                }) {
                    table.remove(*id);
                }
            }
            let (key, record) = change.state.journal.append(table, &change.changed);
            change.batch.put(key, record);
        }
        // RocksDB takes sorted records much faster. The writes of one key keep their order.
        change.batch.puts.sort_by(|a, b| a.0.cmp(&b.0));
        self.engine.write(&change.batch);
        result
    }

    /// Whether one scan shows that none of many `writes`, which are in key order, replaces a record.
    fn are_new(&self, writes: &[(u64, &Bytes, &Option<Bytes>)]) -> bool {
        let [(_, first, _), .., (_, last, _)] = writes else {
            return false;
        };
        if writes.len() < SCANNED_WRITES_MIN || writes.iter().any(|it| it.2.is_none()) {
            return false;
        }
        let end = [last, &[0][..]].concat();
        let mut is_empty = self.engine.begins_in_memory((first, &end), false);
        if is_empty {
            self.engine.scan(first, &end, &mut |_, _| {
                is_empty = false;
                ControlFlow::Break(())
            });
        }
        is_empty
    }

    /// The summary of the present record of `key`; `None` = a file must be read for it.
    fn peek_summary(&self, key: &[u8], bucket: &PrefixStats) -> Option<RecordSummary> {
        let mut found = None;
        let summarize = &mut |record: &[u8]| found = Some(self.model.summarize(key, record));
        if self.engine.peek_in_memory(key, summarize) {
            return Some(found.unwrap_or_default());
        }
        if bucket.has_summaries {
            self.engine
                .peek_in_memory(&summaries::stored_key(key), &mut |it| {
                    found = summaries::decode(it)
                });
        }
        found
    }
}

impl StatisticsUpdate<'_> {
    pub fn table(&mut self) -> &mut PrefixStatsTable {
        Arc::make_mut(&mut self.state.table)
    }

    pub fn bucket(&mut self, id: u64) -> &mut PrefixStats {
        if self.changed.last() != Some(&id) {
            self.changed.push(id);
        }
        self.table().entry(id)
    }

    /// The ids of the listed buckets among `ids`.
    pub fn listed(&self, ids: Range<u64>) -> Vec<u64> {
        self.state.table.range(ids).map(|it| it.0).collect()
    }

    /// All records of `[start, end)` are removed.
    pub fn clear(&mut self, span @ (start, end): &(Bytes, Bytes)) {
        self.clear_summaries(span);
        self.state.recent.clear();
        let (inside, mut has_expiries) = (prefix_stats::inside(start, end), false);
        for id in self.listed(prefix_stats::touched(start, end)) {
            let bucket = self.bucket(id);
            if inside.contains(&id) {
                has_expiries |=
                    std::mem::replace(bucket, PrefixStats::new(true)).due_ms != u64::MAX;
            } else {
                bucket.invalidate();
            }
        }
        self.state.due_soon.lock().clear(inside.clone());
        if has_expiries {
            let bounds = [inside.start, inside.end].map(|id| expiry_key(id, 0, b""));
            self.batch.delete_ranges.push(bounds.into());
        }
    }

    /// summary-is-current
    pub fn clear_summaries(&mut self, (start, end): &(Bytes, Bytes)) {
        let mut buckets = self.state.table.range(prefix_stats::touched(start, end));
        if buckets.any(|it| it.1.has_summaries) {
            let span = [start, end].map(|it| summaries::stored_key(it));
            self.batch.delete_ranges.push(span.into());
        }
    }

    pub fn index_expiry(&mut self, id: u64, key: &[u8], due_ms: u64) {
        let bucket_bytes = self.bucket(id).counts.bytes;
        if self
            .state
            .due_soon
            .lock()
            .insert((id, bucket_bytes), due_ms, key)
        {
            self.bucket(id).has_entries_in_memory = true;
            return;
        }
        self.batch.put(expiry_key(id, due_ms, key), Bytes::new());
        let bucket = self.bucket(id);
        bucket.due_ms = bucket.due_ms.min(due_ms);
        if let Some(indexed) = &mut self.state.indexed {
            let least_ms = indexed.entry(id).or_insert(due_ms);
            *least_ms = due_ms.min(*least_ms);
        }
    }

    /// If the key has an entry both in memory and on disk, the second stays until it is found stale.
    pub fn unindex_expiry(&mut self, id: u64, key: &[u8], due_ms: u64) {
        let has_more = self.state.due_soon.lock().remove(id, due_ms, key);
        match has_more {
            Some(has_more) => self.bucket(id).has_entries_in_memory = has_more,
            None => self.batch.delete(expiry_key(id, due_ms, key)),
        }
    }

    pub fn index_garbage(&mut self, owner: &[u8]) {
        // The journal must move on, so that the next entry has another value.
        self.changed.extend(prefix_stats::bucket_of(owner));
        self.batch
            .put(garbage_key(owner), self.state.journal.position());
    }

    /// Updates the indexes for a record that `new` has replaced.
    pub fn retire(&mut self, id: u64, key: &[u8], old: &RecordSummary, new: &RecordSummary) {
        if let Some(due_ms) = old.due_ms.filter(|_| old.due_ms != new.due_ms) {
            self.unindex_expiry(id, key, due_ms);
        }
        if old.counts.keys > 0 && !new.extent.covers(old.extent) {
            self.index_garbage(key);
        }
    }

    /// Takes in the writes of `batch`, which the engine does not have yet (writes-read-no-file).
    pub fn write(&mut self, statistics: &StatisticsEngine, batch: &WriteBatch) {
        let StatisticsEngine { engine, model, .. } = statistics;
        self.batch = batch.clone();
        batch.delete_ranges.iter().for_each(|span| self.clear(span));
        // The last write of a key counts.
        let writes = batch.puts.iter().rev();
        let mut writes = Vec::from_iter(
            writes.filter_map(|(key, record)| Some((prefix_stats::bucket_of(key)?, key, record))),
        );
        writes.sort_by_key(|&(id, key, _)| (id, key));
        writes.dedup_by(|a, b| a.1 == b.1);
        self.state.recent.prefetch(writes.iter().map(|it| it.1));
        let before = LazyCell::new(|| engine.snapshot());
        let mut owners = DeadElementFinder::default();
        for of_bucket in writes.chunk_by(|a, b| a.0 == b.0) {
            let (least, most) = DENSE_DELETIONS;
            let deletions = of_bucket.iter().filter(|it| it.2.is_none()).count() as i64;
            let is_dense = deletions >= least
                && deletions >= most.min(self.bucket(of_bucket[0].0).counts.records / 8);
            let is_new = statistics.are_new(of_bucket);
            for &(id, key, record) in of_bucket {
                let new = record
                    .as_ref()
                    .map_or_default(|it| model.summarize(key, it));
                if let Some(owner) = owners.suspect(*model, key, new.extent) {
                    self.index_garbage(owner);
                }
                let recent = self.state.recent.replace(key, &new);
                if recent == Some(new) {
                    continue;
                }
                let mut cleared = batch.delete_ranges.iter();
                let is_cleared = cleared.any(|(start, end)| start <= key && key < end);
                let is_scanned = is_dense
                    && record.is_none()
                    && self.state.deferred_bytes < DEFERRED_BYTES_MAX / 4;
                let bucket = self.bucket(id);
                let old = match bucket.deferred.get_mut(key) {
                    Some(deferred) => Some(std::mem::replace(&mut deferred.latest, new)),
                    None if recent.is_some() || is_cleared || is_new => {
                        Some(recent.unwrap_or_default())
                    }
                    None if is_scanned => None,
                    None => statistics.peek_summary(key, bucket),
                };
                bucket.counts += new.counts;
                bucket.counts -= old.unwrap_or_default().counts;
                // summary-is-current
                if let Some(stored) = summaries::encode(&new) {
                    bucket.has_summaries = true;
                    self.batch.put(summaries::stored_key(key), stored);
                } else if bucket.has_summaries
                    && old.is_none_or(|it| it.counts.bytes >= summaries::LARGE_BYTES)
                {
                    self.batch.delete(summaries::stored_key(key));
                }
                match &old {
                    Some(old) => self.retire(id, key, old, &new),
                    None => self.defer(id, key, &before, new),
                }
                let is_rescheduled = old.is_none_or(|it| it.due_ms != new.due_ms);
                if let Some(due_ms) = new.due_ms.filter(|_| is_rescheduled) {
                    self.index_expiry(id, key, due_ms);
                }
            }
        }
    }

    /// Leaves the old record of `key` to a later read, or its bucket to a recount.
    fn defer(&mut self, id: u64, key: &[u8], before: &Snapshot, latest: RecordSummary) {
        if self.state.deferred_bytes >= DEFERRED_BYTES_MAX {
            let bucket = self.bucket(id);
            // The old record was probably like the new one.
            bucket.counts -= latest.counts;
            bucket.accuracy = CountAccuracy::Estimated;
            return;
        }
        let (key, before) = (Bytes::copy_from_slice(key), before.clone());
        self.bucket(id)
            .deferred
            .insert(key.clone(), Box::new(UncountedWrite { before, latest }));
        self.state.deferred_bytes += key.len() + DEFERRED_BYTES;
        self.state.deferred.push_back(key);
    }
}
