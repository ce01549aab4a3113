//! Reads and scans of RocksDB.

use super::RocksEngine;
use super::damage::DamagedFiles;
use crate::engine::tombstone_spans::{RecordCallback, RecordSource, TombstoneSpans};
use bytes::Bytes;
use rangekv_model::eval::{KeyedVisitor, View, Visitor};
use rocksdb::perf::{PerfContext, PerfMetric};
use rocksdb::{DB, DBRawIterator, ReadOptions, ReadTier};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A snapshot's reads fill the block cache up to so many bytes. A page of a query is read again and again. A whole range
/// is read once, and its blocks would evict those that are read often.
const CACHED_BYTES_MAX: u64 = 2 << 20;

pub(super) fn get(
    db: &DB,
    damaged: &DamagedFiles,
    key: &[u8],
    options: &ReadOptions,
) -> Option<Bytes> {
    match db.get_pinned_opt(key, options) {
        Ok(value) => value.map(|value| Bytes::copy_from_slice(&value)),
        Err(error) => damaged.fail_read(db, "reading from the state engine", &error),
    }
}

/// Whether `[start, end)` is empty as an interval.
pub(super) fn is_empty(start: &[u8], end: &[u8]) -> bool {
    !end.is_empty() && start >= end
}

thread_local! {
    static COUNTERS: PerfContext = PerfContext::default();
}

/// Number of tombstones that iterators have stepped over on this thread.
pub(super) fn tombstones() -> u64 {
    COUNTERS.with(|counters| counters.metric(PerfMetric::InternalDeleteSkippedCount))
}

/// Number of records, and of old versions of records, that iterators in this direction have stepped over on this thread.
/// Only differences mean something.
fn skipped_records(reverse: bool) -> i64 {
    let entries = COUNTERS.with(|counters| counters.metric(PerfMetric::InternalKeySkippedCount));
    // Tombstones count as entries only on the way back.
    entries as i64 - if reverse { tombstones() as i64 } else { 0 }
}

/// Runs `scan`, and adds the old versions of records that it steps over to `old_versions`.
pub(super) fn count_old_versions(
    old_versions: &AtomicU64,
    reverse: bool,
    visit: Visitor<'_>,
    scan: impl FnOnce(Visitor<'_>),
) {
    let before = skipped_records(reverse);
    let mut visited = 0;
    scan(&mut |key, value| {
        visited += 1;
        visit(key, value)
    });
    let old = skipped_records(reverse) - before - visited;
    if old > 0 {
        old_versions.fetch_add(old as u64, Ordering::Relaxed);
    }
}

/// An iterator at the first record of `[start, end)`, or at the last one.
pub(super) fn seek<'a>(
    db: &'a DB,
    mut options: ReadOptions,
    (start, end): (&[u8], &[u8]),
    reverse: bool,
) -> DBRawIterator<'a> {
    options.set_iterate_lower_bound(start);
    if !end.is_empty() {
        options.set_iterate_upper_bound(end);
    }
    let mut iterator = db.raw_iterator_opt(options);
    if reverse {
        iterator.seek_to_last()
    } else {
        iterator.seek_to_first()
    }
    iterator
}

/// Whether [`seek`] reads no file. Behind many tombstones it is taken to read one.
pub(super) fn begins_in_memory(db: &DB, bounds: (&[u8], &[u8]), reverse: bool) -> bool {
    let mut options = ReadOptions::default();
    options.set_read_tier(ReadTier::BlockCache);
    options.set_max_skippable_internal_keys(1_000);
    is_empty(bounds.0, bounds.1) || seek(db, options, bounds, reverse).status().is_ok()
}

/// Visits the records of `[start, end)`, all of one state, with the number of tombstones before each.
pub(super) fn walk(
    db: &DB,
    damaged: &DamagedFiles,
    options: ReadOptions,
    bounds: (&[u8], &[u8]),
    reverse: bool,
    step: RecordCallback<'_>,
) {
    let mut before = tombstones();
    let mut iterator = seek(db, options, bounds, reverse);
    while let Some(record) = iterator.item() {
        let now = tombstones();
        if step(Some(record), now - before).is_break() {
            return;
        }
        before = now;
        if reverse {
            iterator.prev()
        } else {
            iterator.next()
        }
    }
    if let Err(error) = iterator.status() {
        damaged.fail_read(db, "scanning the state engine", &error);
    }
    let _ = step(None, tombstones() - before);
}

/// The newest state. Each walk reads it anew.
pub(super) struct LatestView<'a>(pub(super) &'a RocksEngine);

impl RecordSource for LatestView<'_> {
    fn walk(&self, start: &[u8], end: &[u8], reverse: bool, step: RecordCallback<'_>) {
        let RocksEngine { db, damaged, .. } = self.0;
        walk(
            db,
            damaged,
            ReadOptions::default(),
            (start, end),
            reverse,
            step,
        );
    }
}

/// A RocksDB snapshot that keeps its database open.
///
/// Invariant: `snapshot` belongs to `db`, and is dropped before it (fields drop in order).
pub(super) struct RocksSnapshot {
    snapshot: rocksdb::Snapshot<'static>,
    db: Arc<DB>,
    tombstone_spans: Arc<TombstoneSpans>,
    /// Tells which tombstone spans apply to this state.
    moment: u64,
    old_versions: Arc<AtomicU64>,
    /// Of the records that were read with the block cache.
    cached_bytes: AtomicU64,
    damaged: Arc<DamagedFiles>,
}

impl RocksSnapshot {
    #[allow(unsafe_code)]
    pub(super) fn new(engine: &RocksEngine) -> Self {
        let (db, tombstone_spans) = (engine.db.clone(), engine.tombstone_spans.clone());
        let moment = tombstone_spans.moment();
        let snapshot = db.snapshot();
        // SAFETY: the lifetime stands for the borrow of the `DB` inside the `Arc`, which does
        // not move. This struct holds the `Arc` until after the snapshot is dropped, and never
        // gives the snapshot away.
        let snapshot = unsafe {
            std::mem::transmute::<rocksdb::Snapshot<'_>, rocksdb::Snapshot<'static>>(snapshot)
        };
        RocksSnapshot {
            snapshot,
            db,
            tombstone_spans,
            moment,
            old_versions: engine.old_versions.clone(),
            cached_bytes: AtomicU64::new(0),
            damaged: engine.damaged.clone(),
        }
    }

    fn fills_cache(&self) -> bool {
        self.cached_bytes.load(Ordering::Relaxed) < CACHED_BYTES_MAX
    }

    fn count(&self, key: &[u8], value: &[u8]) {
        let bytes = (key.len() + value.len()) as u64;
        self.cached_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options.fill_cache(self.fills_cache());
        options
    }

    fn scan_either(&self, start: &[u8], end: &[u8], reverse: bool, visit: Visitor<'_>) {
        if !is_empty(start, end) {
            count_old_versions(&self.old_versions, reverse, visit, |visit| {
                self.tombstone_spans
                    .scan_at(self.moment, self, (start, end), reverse, visit)
            });
        }
    }
}

impl RecordSource for RocksSnapshot {
    fn walk(&self, start: &[u8], end: &[u8], reverse: bool, step: RecordCallback<'_>) {
        let (db, damaged) = (&self.db, &self.damaged);
        if !self.fills_cache() {
            return walk(db, damaged, self.options(), (start, end), reverse, step);
        }
        let mut last = None;
        let mut counting = |record: Option<(&[u8], &[u8])>, tombstones| {
            step(record, tombstones)?;
            let (key, value) = record.unwrap_or_default();
            self.count(key, value);
            if key.is_empty() || self.fills_cache() {
                return ControlFlow::Continue(());
            }
            last = Some(key.to_vec());
            ControlFlow::Break(())
        };
        let options = self.options();
        walk(db, damaged, options, (start, end), reverse, &mut counting);
        // Another iterator walks the rest.
        match last {
            Some(last) if reverse => self.walk(start, &last, reverse, step),
            Some(last) => self.walk(&[&last[..], &[0]].concat(), end, reverse, step),
            None => {}
        }
    }
}

impl View for RocksSnapshot {
    fn stop_caching(&self) {
        self.cached_bytes.store(CACHED_BYTES_MAX, Ordering::Relaxed);
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        let value = get(&self.db, &self.damaged, key, &self.options());
        self.count(key, value.as_deref().unwrap_or_default());
        value
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.scan_either(start, end, false, visit);
    }

    fn try_get_sorted(&self, keys: &[Bytes], visit: KeyedVisitor<'_>) -> Result<(), String> {
        super::sorted_reads::read(&self.db, || self.options(), keys, &mut |at, record| {
            self.count(&keys[at], record.unwrap_or_default());
            visit(at, record);
        })
        .map_err(|error| self.damaged.note(&self.db, error))
    }

    fn try_scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) -> Result<(), String> {
        if is_empty(start, end) {
            return Ok(());
        }
        self.damaged
            .scan(&self.db, self.options(), (start, end), visit)
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.scan_either(start, end, true, visit);
    }
}

/// A fixed state, for one scan of the newest state that needs several iterators.
pub(super) struct ScanSnapshot<'a> {
    snapshot: rocksdb::Snapshot<'a>,
    engine: &'a RocksEngine,
}

impl<'a> ScanSnapshot<'a> {
    pub(super) fn new(engine: &'a RocksEngine) -> Self {
        ScanSnapshot {
            snapshot: engine.db.snapshot(),
            engine,
        }
    }
}

impl RecordSource for ScanSnapshot<'_> {
    fn walk(&self, start: &[u8], end: &[u8], reverse: bool, step: RecordCallback<'_>) {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        let RocksEngine { db, damaged, .. } = self.engine;
        walk(db, damaged, options, (start, end), reverse, step);
    }
}
