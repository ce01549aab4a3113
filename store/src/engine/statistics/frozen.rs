//! A snapshot of the records, with the statistics of the same moment.

use super::indexes::scan_expiries;
use super::summary_at;
use super::table::{self, Accuracy, Bucket, Table};
use crate::engine::Snapshot;
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};
use rangekv_model::statistics::{Counts, RecordModel, StatisticsView, Sum};
use std::sync::Arc;

/// A bucket with more deferred or due keys is scanned, page by page.
const READS_MAX: usize = 4_096;

#[derive(Clone)]
pub(super) struct Frozen {
    pub records: Snapshot,
    pub table: Arc<Table>,
    pub model: &'static dyn RecordModel,
}

impl Frozen {
    /// The counts of a bucket without the keys that have expired by `now_ms`; `None` = they take a scan.
    fn exact(
        &self,
        (id, bucket): (u64, &Bucket),
        now_ms: u64,
        mut on_read: impl FnMut(),
    ) -> Option<Counts> {
        if bucket.accuracy != Accuracy::Exact || bucket.deferred.len() > READS_MAX {
            return None;
        }
        let mut counts = bucket.counts;
        if now_ms > 0 && bucket.due_ms <= now_ms {
            let mut due = Vec::new();
            on_read();
            scan_expiries(self, (id, bucket), |due_ms, key| {
                due.extend((due_ms <= now_ms).then(|| (key.to_vec(), due_ms)));
                due_ms <= now_ms && due.len() <= READS_MAX
            });
            for (key, due_ms) in Some(due).filter(|it| it.len() <= READS_MAX)? {
                on_read();
                let record = summary_at(self.model, self, &key);
                if record.due_ms == Some(due_ms) && record.counts.is_expired(now_ms) {
                    counts -= record.counts;
                }
            }
        }
        for (key, deferred) in &bucket.deferred {
            on_read();
            counts -= summary_at(self.model, &*deferred.before, key).counts;
        }
        Some(counts)
    }
}

impl StatisticsView for Frozen {
    fn sum(&self, start: &Bytes, end: &Bytes, sum: Sum<'_>) -> (Bytes, Bytes) {
        let listed_end = table::prefix(self.table.listed_until)
            .min(end.clone())
            .max(start.clone());
        let (inside, mut goes_on) = (table::inside(start, end), true);
        for (id, bucket) in self.table.range(table::touched(start, &listed_end)) {
            if !table::with_prefix(id, sum.wants) {
                continue;
            }
            if !goes_on {
                return (table::prefix(id), table::prefix(id));
            }
            let exact = || self.exact((id, bucket), sum.now_ms, || goes_on &= (sum.may_read)());
            match inside.contains(&id).then(exact).flatten() {
                Some(counts) => table::with_prefix(id, |prefix| (sum.add)(prefix, counts)),
                None => return table::clip(id, start, end),
            }
        }
        (listed_end, end.clone())
    }
}

impl View for Frozen {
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

    fn try_get(&self, key: &[u8]) -> Result<Option<Bytes>, String> {
        self.records.try_get(key)
    }

    fn try_scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) -> Result<(), String> {
        self.records.try_scan(start, end, visit)
    }
}
