//! A snapshot of the records, with the statistics of the same moment.

use super::indexes::scan_expiries;
use super::memory_index::MemoryExpiryIndex;
use super::prefix_stats::{self, CountAccuracy, PrefixStats, PrefixStatsTable};
use super::{summaries, summary_at};
use crate::engine::Snapshot;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::{KeyedVisitor, View, Visitor};
use rangekv_model::statistics::{
    RecordCounts, RecordCountsQuery, RecordSummarizer, StatisticsView,
};
use std::sync::Arc;

/// A bucket with more deferred keys is scanned, page by page.
const READS_MAX: usize = 4_096;

#[derive(Clone)]
pub(super) struct SnapshotWithStats {
    pub records: Snapshot,
    pub table: Arc<PrefixStatsTable>,
    /// Its present entries, not those of the snapshot's moment.
    pub due_soon: Arc<Mutex<MemoryExpiryIndex>>,
    pub model: &'static dyn RecordSummarizer,
}

impl SnapshotWithStats {
    /// The counts of a bucket; `None` = they take a scan.
    fn exact(&self, bucket: &PrefixStats, mut on_read: impl FnMut()) -> Option<RecordCounts> {
        if bucket.accuracy != CountAccuracy::Exact || bucket.deferred.len() > READS_MAX {
            return None;
        }
        let mut counts = bucket.counts;
        let read = |view: &dyn View, key: &[u8]| {
            let stored = bucket
                .has_summaries
                .then(|| summaries::decode(&view.get(&summaries::stored_key(key))?));
            stored
                .flatten()
                .unwrap_or_else(|| summary_at(self.model, view, key))
        };
        for (key, deferred) in &bucket.deferred {
            on_read();
            counts -= read(&*deferred.before, key).counts;
        }
        Some(counts)
    }
}

impl StatisticsView for SnapshotWithStats {
    fn sum(&self, start: &Bytes, end: &Bytes, sum: RecordCountsQuery<'_>) -> (Bytes, Bytes) {
        let listed_end = prefix_stats::prefix(self.table.listed_until)
            .min(end.clone())
            .max(start.clone());
        let (inside, mut goes_on) = (prefix_stats::inside(start, end), true);
        for (id, bucket) in self.table.range(prefix_stats::touched(start, &listed_end)) {
            if !prefix_stats::with_prefix(id, sum.wants) {
                continue;
            }
            if !goes_on {
                return (prefix_stats::prefix(id), prefix_stats::prefix(id));
            }
            let exact = || self.exact(bucket, || goes_on &= (sum.may_read)());
            match inside.contains(&id).then(exact).flatten() {
                Some(counts) => prefix_stats::with_prefix(id, |prefix| (sum.add)(prefix, counts)),
                None => return prefix_stats::clip(id, start, end),
            }
        }
        (listed_end, end.clone())
    }

    fn estimates(&self, start: &Bytes, end: &Bytes, visit: &mut dyn FnMut(&[u8], RecordCounts)) {
        for (id, bucket) in self.table.range(prefix_stats::touched(start, end)) {
            prefix_stats::with_prefix(id, |prefix| visit(prefix, bucket.counts));
        }
    }

    fn due_keys(
        &self,
        start: &Bytes,
        end: &Bytes,
        now_ms: u64,
        keys_max: usize,
    ) -> Option<Vec<Bytes>> {
        let (ids, due_soon) = (prefix_stats::touched(start, end), self.due_soon.lock());
        let in_memory = due_soon.due(ids.clone(), now_ms).take(keys_max + 1);
        let mut keys = Vec::from_iter(in_memory.map(|it| Bytes::copy_from_slice(it.2)));
        drop(due_soon);
        let buckets = self.table.range(ids).filter(|it| it.1.due_ms <= now_ms);
        let buckets = Vec::from_iter(buckets.take(keys_max + 1));
        if keys.len() + buckets.len() > keys_max {
            return None;
        }
        for bucket in buckets {
            scan_expiries(self, bucket, |due_ms, key| {
                keys.extend((due_ms <= now_ms).then(|| Bytes::copy_from_slice(key)));
                due_ms <= now_ms && keys.len() <= keys_max
            });
            if keys.len() > keys_max {
                return None;
            }
        }
        keys.retain(|key| start <= key && key < end);
        Some(keys)
    }
}

impl View for SnapshotWithStats {
    fn stop_caching(&self) {
        self.records.stop_caching();
    }

    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        Some(Box::new(self.clone()))
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.records.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.records.scan(start, end, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.records.scan_reverse(start, end, visit);
    }

    fn try_get_sorted(&self, keys: &[Bytes], visit: KeyedVisitor<'_>) -> Result<(), String> {
        self.records.try_get_sorted(keys, visit)
    }

    fn try_scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) -> Result<(), String> {
        self.records.try_scan(start, end, visit)
    }
}
