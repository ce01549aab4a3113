//! One step of the statistics: it changes the table, and collects the batch that keeps the disk the same.

use super::indexes::{expiry_key, garbage_key, Owners};
use super::table::{self, Accuracy, Bucket, Deferred, Table};
use super::{State, Statistics};
use crate::engine::WriteBatch;
use bytes::Bytes;
use rangekv_model::statistics::{Counts, Summary};
use std::cell::LazyCell;
use std::ops::Range;
use std::sync::Arc;

/// The most memory for deferred keys, bytes. Beyond it, their buckets are left to a recount.
const DEFERRED_BYTES_MAX: usize = 16 << 20;

/// The memory of a deferred key beside its bytes.
pub(super) const DEFERRED_BYTES: usize = 384;

pub(super) struct Change<'a> {
    pub state: &'a mut State,
    pub batch: WriteBatch,
    /// Buckets for the journal.
    changed: Vec<u64>,
}

impl Statistics {
    /// Runs `work` under the lock, and writes its batch together with the journal's record (counted-in-the-batch).
    pub(super) fn change<T>(&self, work: impl FnOnce(&mut Change<'_>) -> T) -> T {
        let mut change = Change {
            state: &mut self.state.lock(),
            batch: WriteBatch::default(),
            changed: Vec::new(),
        };
        let result = work(&mut change);
        if !change.changed.is_empty() {
            let table = Arc::make_mut(&mut change.state.table);
            for id in &change.changed {
                if table.get(*id).is_some_and(|it| {
                    it.counts == Counts::default() && it.is_settled() && it.due_ms == u64::MAX
                }) {
                    table.remove(*id);
                }
            }
            let (key, record) = change.state.journal.append(table, &change.changed);
            change.batch.put(key, record);
        }
        self.engine.write(&change.batch);
        result
    }
}

impl Change<'_> {
    pub fn table(&mut self) -> &mut Table {
        Arc::make_mut(&mut self.state.table)
    }

    pub fn bucket(&mut self, id: u64) -> &mut Bucket {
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
    pub fn clear(&mut self, (start, end): &(Bytes, Bytes)) {
        self.state.recent.clear();
        let (inside, mut has_expiries) = (table::inside(start, end), false);
        for id in self.listed(table::touched(start, end)) {
            let bucket = self.bucket(id);
            if inside.contains(&id) {
                has_expiries |= std::mem::replace(bucket, Bucket::new(true)).due_ms != u64::MAX;
            } else {
                bucket.invalidate();
            }
        }
        if has_expiries {
            let bounds = [inside.start, inside.end].map(|id| expiry_key(id, 0, b""));
            self.batch.delete_ranges.push(bounds.into());
        }
    }

    pub fn index_expiry(&mut self, id: u64, key: &[u8], due_ms: u64) {
        self.batch.put(expiry_key(id, due_ms, key), Bytes::new());
        let bucket = self.bucket(id);
        bucket.due_ms = bucket.due_ms.min(due_ms);
        if let Some(indexed) = &mut self.state.indexed {
            let least_ms = indexed.entry(id).or_insert(due_ms);
            *least_ms = due_ms.min(*least_ms);
        }
    }

    pub fn index_garbage(&mut self, owner: &[u8]) {
        // The journal must move on, so that the next entry has another value.
        self.changed.extend(table::bucket_of(owner));
        self.batch
            .put(garbage_key(owner), self.state.journal.position());
    }

    /// Updates the indexes for a record that `new` has replaced.
    pub fn retire(&mut self, id: u64, key: &[u8], old: &Summary, new: &Summary) {
        if let Some(due_ms) = old.due_ms.filter(|_| old.due_ms != new.due_ms) {
            self.batch.delete(expiry_key(id, due_ms, key));
        }
        if old.counts.keys > 0 && !new.extent.covers(old.extent) {
            self.index_garbage(key);
        }
    }

    /// Takes in the writes of `batch`, which the engine does not have yet (writes-read-no-file).
    pub fn write(&mut self, Statistics { engine, model, .. }: &Statistics, batch: &WriteBatch) {
        self.batch = batch.clone();
        batch.delete_ranges.iter().for_each(|span| self.clear(span));
        // The last write of a key counts.
        let mut writes = Vec::from_iter(batch.puts.iter().rev());
        writes.sort_by_key(|(key, _)| key);
        writes.dedup_by(|a, b| a.0 == b.0);
        let (before, mut owners) = (LazyCell::new(|| engine.snapshot()), Owners::default());
        for (key, record) in writes {
            let Some(id) = table::bucket_of(key) else {
                continue;
            };
            let new = record
                .as_ref()
                .map_or_else(Summary::default, |it| model.summarize(key, it));
            if let Some(owner) = owners.suspect(*model, key, new.extent) {
                self.index_garbage(owner);
            }
            let recent = self.state.recent.replace(key, &new);
            if recent == Some(new) {
                continue;
            }
            let is_cleared = batch
                .delete_ranges
                .iter()
                .any(|(start, end)| start <= key && key < end);
            let has_room = self.state.deferred_bytes < DEFERRED_BYTES_MAX;
            let (bucket, mut old) = (self.bucket(id), recent.unwrap_or_default());
            let is_known = match bucket.deferred.get_mut(key) {
                Some(deferred) => {
                    old = std::mem::replace(&mut deferred.latest, new);
                    true
                }
                None => {
                    recent.is_some()
                        || is_cleared
                        || engine.peek_in_memory(key, &mut |it| old = model.summarize(key, it))
                }
            };
            bucket.counts += new.counts;
            bucket.counts -= old.counts;
            if !is_known && has_room {
                let (key, before) = (Bytes::copy_from_slice(key), Arc::clone(&before));
                bucket.deferred.insert(
                    key.clone(),
                    Box::new(Deferred {
                        before,
                        latest: new,
                    }),
                );
                self.state.deferred_bytes += key.len() + DEFERRED_BYTES;
                self.state.deferred.push_back(key);
            } else if !is_known {
                // The old record was probably like the new one.
                bucket.counts -= new.counts;
                bucket.accuracy = Accuracy::Estimated;
            }
            self.retire(id, key, &old, &new);
            if let Some(due_ms) = new.due_ms.filter(|_| old.due_ms != new.due_ms) {
                self.index_expiry(id, key, due_ms);
            }
        }
    }
}
