//! Counts a store's records while they are written, and indexes those that expire or may be garbage (`docs/design/statistics.md`).
//!
//! The counts are kept for each *bucket*: a database's part of a slot, or a 256th of a table. They know nothing of ranges, so a split, a
//! merge or a change of the leader costs nothing here. Each store derives its own.
//!
//! Invariants:
//! - exact-or-marked: the counts of a bucket that is marked exact are those of its records, plus the old records of its deferred keys.
//!   Each of its records that expires is in the expiry index. Each owner of dead element records is in the garbage index, or is deferred.
//! - counted-in-the-batch: counts and index entries are written in the batch of their records, so a crash keeps both or neither.
//! - writes-read-no-file: a write needs the record that it replaces. If that is not in memory, the key is *deferred*, and another thread
//!   reads it from a snapshot.

mod indexes;
mod journal;
mod memory_index;
mod prefix_stats;
mod recount;
mod snapshot;
mod staging;
mod summaries;
mod update;

pub use indexes::GcIndexPage;
pub use journal::key as journal_key;
pub use summaries::SummaryCache;

use super::{Snapshot, SnapshotStager, StagedSnapshot, StateEngine, WriteBatch};
use crate::meta;
use crate::metrics::MetricFamily;
use bytes::Bytes;
use journal::StatisticsJournal;
use memory_index::MemoryExpiryIndex;
use parking_lot::Mutex;
use prefix_stats::{CountAccuracy, END, PrefixStatsTable};
use rangekv_model::eval::{View, Visitor};
use rangekv_model::statistics::{RecordCounts, RecordSummarizer, RecordSummary, StatisticsView};
use recount::PrefixRecount;
use snapshot::SnapshotWithStats;
use staging::CountingStager;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// So many bytes may be in memtables, where the engine's estimate of its size misses them.
const UNFLUSHED_BYTES: u64 = 64 << 20;

/// A state engine that counts its records, and indexes those that expire or may be garbage.
pub struct StatisticsEngine {
    engine: Arc<dyn StateEngine>,
    model: &'static dyn RecordSummarizer,
    /// Held for a whole write.
    state: Mutex<StatisticsState>,
    /// The recount that runs, and the bucket of the last one. Taken before `state`.
    recount: Mutex<(Option<PrefixRecount>, u64)>,
    /// Held while the expiry index is read, since [`StatisticsState::indexed`] serves one reader. Taken before `state`.
    reading_expiries: Mutex<()>,
    /// Bytes in files for each byte of records, at most 1, with the engine's generation in which that was measured.
    compression: Mutex<Option<(u64, f64)>>,
    /// [`Self::estimated_buckets`] before the last step of the recount. Metrics wait for no write.
    backlog: AtomicU64,
}

#[derive(Default)]
struct StatisticsState {
    table: Arc<PrefixStatsTable>,
    journal: StatisticsJournal,
    recent: SummaryCache,
    /// Snapshots read it, too. No other lock is taken under its own.
    due_soon: Arc<Mutex<MemoryExpiryIndex>>,
    /// The deferred keys, the oldest first, and their memory.
    deferred: VecDeque<Bytes>,
    deferred_bytes: usize,
    /// Snapshots that are being installed. No recount begins meanwhile.
    installations: usize,
    /// While the expiry index is read: the earliest time that each bucket has got since.
    indexed: Option<BTreeMap<u64, u64>>,
}

fn summary_at(model: &dyn RecordSummarizer, view: &dyn View, key: &[u8]) -> RecordSummary {
    let mut summary = RecordSummary::default();
    view.peek(key, &mut |record| summary = model.summarize(key, record));
    summary
}

impl StatisticsEngine {
    /// Reads the statistics of `engine`. All writes to it must go through the result. If they are damaged,
    /// everything is [counted anew](Self::recount).
    pub fn open(
        engine: Arc<dyn StateEngine>,
        model: &'static dyn RecordSummarizer,
    ) -> StatisticsEngine {
        let read = StatisticsJournal::read(&*engine.snapshot());
        let it = StatisticsEngine {
            engine,
            model,
            state: Mutex::default(),
            recount: Mutex::default(),
            reading_expiries: Mutex::default(),
            compression: Mutex::default(),
            backlog: AtomicU64::default(),
        };
        match read {
            Ok((journal, table)) => {
                let mut state = it.state.lock();
                (state.journal, state.table) = (journal, Arc::new(table));
            }
            Err(error) => {
                tracing::warn!(error, "the statistics are lost, and are counted anew");
                it.forget();
                it.engine.flush();
            }
        }
        // So a new store is exact from its first write on.
        if let Err(error) = it.list_buckets() {
            tracing::warn!(error, "the records can't be counted yet");
        }
        it
    }

    /// Adds a cache for keys that are written again and again.
    pub fn with_cache(self, recent: SummaryCache) -> StatisticsEngine {
        self.state.lock().recent = recent;
        self
    }

    /// Keeps up to `bytes` of the expiry index in memory.
    pub fn with_memory_index(self, bytes: usize) -> StatisticsEngine {
        self.state.lock().due_soon.lock().bytes_max = bytes;
        self
    }

    /// Removes all derived records.
    fn forget(&self) {
        self.change(|change| {
            *change.table() = PrefixStatsTable::default();
            change.state.journal.restart();
            change.state.due_soon.lock().clear(0..END);
            change
                .batch
                .clear(meta::DERIVED.0.into(), meta::DERIVED.1.into());
        });
    }

    fn counted_snapshot(&self) -> SnapshotWithStats {
        let state = self.state.lock();
        SnapshotWithStats {
            records: self.engine.snapshot(),
            table: state.table.clone(),
            due_soon: state.due_soon.clone(),
            model: self.model,
        }
    }

    /// How many buckets wait for a recount. All data that is not listed yet counts as one.
    pub fn estimated_buckets(&self) -> usize {
        let table = self.state.lock().table.clone();
        let estimated = table
            .range(0..END)
            .filter(|it| it.1.accuracy != CountAccuracy::Exact);
        estimated.count() + usize::from(table.listed_until < END)
    }

    /// As [`estimated_buckets`](Self::estimated_buckets), about a second ago. It never blocks.
    pub fn recount_backlog(&self) -> u64 {
        self.backlog.load(Relaxed)
    }

    /// How many keys are deferred. Waits for a write.
    pub fn deferred_keys(&self) -> usize {
        self.state.lock().deferred.len()
    }

    /// About how many records `[start, end)` has, and their bytes after compression. It reads none of them.
    pub fn estimate(&self, start: &Bytes, end: &Bytes) -> (u64, u64) {
        let table = self.state.lock().table.clone();
        let in_files = |start: &[u8], end: &[u8]| {
            if start < end {
                self.engine.approximate_size(start, end)
            } else {
                0
            }
        };
        let listed_end = prefix_stats::prefix(table.listed_until)
            .min(end.clone())
            .max(start.clone());
        let (inside, mut records, mut bytes) = (prefix_stats::inside(start, end), 0.0, 0.0);
        for (id, bucket) in table.range(prefix_stats::touched(start, &listed_end)) {
            let mut share = 1.0;
            if !inside.contains(&id) {
                let (from, to) = prefix_stats::clip(id, start, end);
                let whole = in_files(
                    &prefix_stats::prefix(id),
                    &prefix_stats::prefix(prefix_stats::successor(id)),
                );
                share = (in_files(&from, &to) as f64 / whole.max(1) as f64).min(1.0);
            }
            records += share * bucket.counts.records.max(0) as f64;
            bytes += share * bucket.counts.bytes.max(0) as f64;
        }
        (
            records.round() as u64,
            (bytes * self.compression(&table)).round() as u64 + in_files(&listed_end, end),
        )
    }

    /// Visits the prefix and the estimated counts of each bucket with records in `[start, end)`; an empty `end` = no bound. It reads no
    /// record. A bucket that a bound cuts is divided by its bytes in files. Without any, it counts where it begins.
    pub fn each_bucket(
        &self,
        start: &Bytes,
        end: &Bytes,
        mut visit: impl FnMut(&[u8], RecordCounts),
    ) {
        let table = self.state.lock().table.clone();
        let end = if end.is_empty() {
            prefix_stats::prefix(END)
        } else {
            end.clone()
        };
        let inside = prefix_stats::inside(start, &end);
        for (id, bucket) in table.range(prefix_stats::touched(start, &end)) {
            let mut counts = bucket.counts;
            if !inside.contains(&id) {
                let (from, to) = prefix_stats::clip(id, start, &end);
                let (first, next) = (
                    prefix_stats::prefix(id),
                    prefix_stats::prefix(prefix_stats::successor(id)),
                );
                let share = match self.engine.approximate_size(&first, &next) {
                    0 => f64::from(u8::from(from == first)),
                    whole => self.engine.approximate_size(&from, &to) as f64 / whole as f64,
                };
                for field in counts.fields() {
                    *field = (*field as f64 * share.min(1.0)).round() as i64;
                }
            }
            if counts.records > 0 {
                prefix_stats::with_prefix(id, |prefix| visit(prefix, counts));
            }
        }
    }

    fn compression(&self, table: &PrefixStatsTable) -> f64 {
        let (generation, known) = (self.engine.durable_generation(), *self.compression.lock());
        if let Some((_, ratio)) = known.filter(|it| it.0 == generation) {
            return ratio;
        }
        let (bytes, mut ratio): (i64, f64) =
            (table.range(0..END).map(|it| it.1.counts.bytes).sum(), 1.0);
        if bytes > UNFLUSHED_BYTES as i64 {
            ratio = ratio.min(
                (self.engine.approximate_size(b"", b"") + UNFLUSHED_BYTES) as f64 / bytes as f64,
            );
        }
        self.compression.lock().insert((generation, ratio)).1
    }
}

impl View for StatisticsEngine {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        Some(Box::new(self.counted_snapshot()))
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.engine.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.engine.scan(start, end, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.engine.scan_reverse(start, end, visit);
    }
}

impl StateEngine for StatisticsEngine {
    fn below(&self) -> Option<&dyn StateEngine> {
        Some(&*self.engine)
    }

    fn write(&self, batch: &WriteBatch) {
        self.change(|change| change.write(self, batch));
    }

    fn get_durable(&self, key: &[u8]) -> Option<Bytes> {
        self.engine.get_durable(key)
    }

    fn durable_generation(&self) -> u64 {
        self.engine.durable_generation()
    }

    fn flush(&self) {
        self.engine.flush();
    }

    fn flush_in_background(&self) {
        self.engine.flush_in_background();
    }

    fn snapshot(&self) -> Snapshot {
        Arc::new(self.counted_snapshot())
    }

    fn stage(&self) -> std::io::Result<Box<dyn SnapshotStager>> {
        Ok(Box::new(CountingStager::new(
            self.engine.stage()?,
            self.model,
        )))
    }

    fn install(
        &self,
        clear: &[(Bytes, Bytes)],
        staged: Box<dyn StagedSnapshot>,
        puts: &WriteBatch,
    ) {
        self.install_counted(clear, staged, puts);
    }

    fn families(&self) -> Vec<MetricFamily> {
        let help = "Slots of a database, or parts of a table, that this store has yet to count again. DBSIZE scans them meanwhile.";
        let mut families = self.engine.families();
        let backlog = self.recount_backlog();
        families.push(MetricFamily::gauge(
            "rangekv_recount_backlog",
            help,
            backlog,
        ));
        families
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        let end = if end.is_empty() { meta::USER_END } else { end };
        self.estimate(&Bytes::copy_from_slice(start), &Bytes::copy_from_slice(end))
            .1
    }
}
