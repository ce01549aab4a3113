//! The reads that writes have left undone: the old records of deferred keys, and the buckets whose counts are estimates.

use super::indexes::DeadElementFinder;
use super::prefix_stats::{self, CountAccuracy, END};
use super::update::DEFERRED_BYTES;
use super::{StatisticsEngine, summaries};
use crate::engine::Snapshot;
use crate::meta;
use bytes::Bytes;
use rangekv_model::eval::continue_if;
use rangekv_model::statistics::{RecordCounts, RecordSummary};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// What a record and a search count in a step of a recount, beside the bytes that are read.
const RECORD_BYTES: usize = 512;
const SEEK_BYTES: usize = 8 * RECORD_BYTES;

/// The recount of one bucket, beside writes to it.
pub(super) struct PrefixRecount {
    id: u64,
    snapshot: Snapshot,
    next: Bytes,
    /// What was read so far, less the estimate at the moment of the snapshot.
    correction: RecordCounts,
    owners: DeadElementFinder,
}

/// The read of a deferred key's old record.
struct DeferredRead {
    id: u64,
    key: Bytes,
    before: Snapshot,
    may_be_stored: bool,
    /// `None` = it has failed.
    old: Option<RecordSummary>,
}

impl StatisticsEngine {
    /// Reads the old records of up to `keys_max` deferred keys, and returns how many. Blocks; several threads may call it.
    pub fn read_deferred(&self, keys_max: usize) -> usize {
        let (taken, mut reads) = self.change(|change| {
            let state = &mut *change.state;
            let taken = keys_max.min(state.deferred.len());
            let reads = state.deferred.drain(..taken).filter_map(|key| {
                state.deferred_bytes -= key.len() + DEFERRED_BYTES;
                let id = prefix_stats::bucket_of(&key)?;
                let bucket = state.table.get(id)?;
                let before = bucket.deferred.get(&key)?.before.clone();
                Some(DeferredRead {
                    id,
                    key,
                    before,
                    may_be_stored: bucket.has_summaries,
                    old: None,
                })
            });
            (taken, Vec::from_iter(reads))
        });
        for run in reads.chunk_by_mut(|a, b| Arc::ptr_eq(&a.before, &b.before) && a.key < b.key) {
            let keys = Vec::from_iter(run.iter().map(|it| it.key.clone()));
            let are_stored = run.iter().any(|it| it.may_be_stored);
            // The engine reports a damaged file, and the recount any other error that lasts.
            if let Ok(found) = summaries::read(self.model, &*run[0].before, &keys, are_stored) {
                run.iter_mut()
                    .zip(found)
                    .for_each(|(it, old)| it.old = Some(old));
            }
        }
        self.change(|change| {
            for read in &reads {
                let (id, key) = (read.id, &read.key);
                let bucket = change.bucket(id);
                let deferred = bucket.deferred.get(key);
                let deferred = deferred.filter(|it| Arc::ptr_eq(&it.before, &read.before));
                match (deferred.map(|it| it.latest), &read.old) {
                    (None, _) => {}
                    (_, None) => bucket.invalidate(),
                    (Some(latest), Some(old)) => {
                        bucket.deferred.remove(key);
                        if bucket.deferred.is_empty() {
                            // An empty map keeps a node otherwise.
                            bucket.deferred.clear();
                        }
                        bucket.counts -= old.counts;
                        change.retire(id, key, old, &latest);
                    }
                }
            }
        });
        taken
    }

    /// Reads about `bytes` of the buckets that are not exact. Returns whether more can be done now. Blocks, and fails at a damaged file.
    pub fn recount(&self, mut bytes: usize) -> Result<bool, String> {
        let (running, last) = &mut *self.recount.lock();
        let backlog = self.estimated_buckets() as u64;
        self.backlog.store(backlog, Relaxed);
        if let Some(damage) = self.engine.damage() {
            *running = None;
            if damage.overlaps(&[(meta::DERIVED.0.into(), meta::DERIVED.1.into())]) {
                self.forget();
            }
            return Ok(false);
        }
        self.list_buckets()?;
        while bytes > 0 && backlog > 0 {
            *running = match running.take().or_else(|| self.begin_recount(last)) {
                Some(recount) => self.read_page(recount, &mut bytes)?,
                None if self.list_buckets()? => None,
                None => return Ok(false),
            };
            bytes = bytes.saturating_sub(SEEK_BYTES);
        }
        running.take_if(|_| backlog == 0);
        Ok(backlog > 0)
    }

    /// Lists some buckets of data that was written without statistics. Returns false if all were listed before.
    pub(super) fn list_buckets(&self) -> Result<bool, String> {
        const AT_ONCE: usize = 32;
        let (mut until, mut ids) = (self.state.lock().table.listed_until, Vec::new());
        if until == END {
            return Ok(false);
        }
        let snapshot = self.engine.snapshot();
        while until < END && ids.len() < AT_ONCE {
            let (from, mut found) = (prefix_stats::prefix(until), None);
            snapshot.try_scan(meta::user_start(&from), meta::USER_END, &mut |key, _| {
                found = prefix_stats::bucket_of(key);
                continue_if(found.is_none())
            })?;
            until = found.map_or(END, prefix_stats::successor);
            if let Some(id) = found {
                let (start, end) = (prefix_stats::prefix(id), prefix_stats::prefix(until));
                ids.push((id, self.engine.approximate_size(&start, &end)));
            }
        }
        self.change(|change| {
            for (id, bytes) in ids {
                let bucket = change.bucket(id);
                if bucket.accuracy == CountAccuracy::Estimated {
                    bucket.counts.bytes = bytes as i64;
                }
            }
            change.table().listed_until = until;
        });
        Ok(true)
    }

    /// Takes the buckets in turns, from the one behind `last` on.
    fn begin_recount(&self, last: &mut u64) -> Option<PrefixRecount> {
        let state = &mut *self.state.lock();
        let later = state.table.range(*last + 1..END);
        let (id, _) = later
            .chain(state.table.range(0..*last + 1))
            .find(|(_, it)| it.accuracy != CountAccuracy::Exact)
            .filter(|_| state.installations == 0)?;
        let bucket = Arc::make_mut(&mut state.table).entry(id);
        let mut correction = RecordCounts::default();
        bucket.deferred.clear();
        (bucket.accuracy, *last) = (CountAccuracy::Recounting, id);
        correction -= bucket.counts;
        Some(PrefixRecount {
            id,
            snapshot: self.engine.snapshot(),
            next: prefix_stats::prefix(id),
            correction,
            owners: DeadElementFinder::default(),
        })
    }

    /// Returns the recount unless it has ended.
    fn read_page(
        &self,
        mut it: PrefixRecount,
        bytes: &mut usize,
    ) -> Result<Option<PrefixRecount>, String> {
        let (id, mut next, mut expiries, mut suspects) = (it.id, None, Vec::new(), Vec::new());
        let end = prefix_stats::prefix(prefix_stats::successor(id));
        it.snapshot.try_scan(&it.next, &end, &mut |key, record| {
            if *bytes == 0 {
                next = Some(Bytes::copy_from_slice(key));
            } else if prefix_stats::bucket_of(key).is_some() {
                let summary = self.model.summarize(key, record);
                it.correction += summary.counts;
                expiries.extend(summary.due_ms.map(|due_ms| (key.to_vec(), due_ms)));
                let suspect = it.owners.suspect(self.model, key, summary.extent);
                suspects.extend(suspect.map(<[u8]>::to_vec));
                *bytes = bytes.saturating_sub(key.len() + record.len() + RECORD_BYTES);
            }
            continue_if(next.is_none())
        })?;
        Ok(self.change(|change| {
            let bucket =
                Some(change.bucket(id)).filter(|it| it.accuracy == CountAccuracy::Recounting)?;
            if next.is_none() {
                bucket.counts += it.correction;
                bucket.accuracy = CountAccuracy::Exact;
            }
            expiries
                .iter()
                .for_each(|(key, due_ms)| change.index_expiry(id, key, *due_ms));
            suspects
                .iter()
                .for_each(|owner| change.index_garbage(owner));
            next.map(|next| PrefixRecount { next, ..it })
        }))
    }
}
