//! Counts the bytes of each bounded database in the ranges that this store leads.
//!
//! A count is the size of a snapshot by the store's statistics, plus all changes since. For a change, the worker reads the record that it
//! replaces. It reads nothing for a database without a bound. When a span is cleared, only its databases are measured again.

use super::renames::RecentRenames;
use super::victims::ClockHand;
use crate::Node;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rangekv_model::eval::continue_if;
use rangekv_model::statistics::RecordCountsQuery;
use rangekv_model_redis::layout::keys::{self, Database, DatabaseLayout, DatabaseSet};
use rangekv_proto::RangeDescriptor;
use rangekv_proto::internal::RangeUsage;
use rangekv_store::engine::{Snapshot, StateEngine, WriteBatch};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;

/// The other workers wait no longer for a worker that is stalled in a write.
const LOCK_TIME_MAX: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct RangeByteCounts {
    /// In key order. Locked for writing only by the sole holder of `writing`, so no reader waits for the disk.
    counts: RwLock<Vec<Arc<RangeByteCount>>>,
    /// Workers share it while they write, so a new count's snapshot lies between two writes.
    writing: RwLock<()>,
}

/// One range, within the same bounds, term and layout.
pub(super) struct RangeByteCount {
    pub range: RangeDescriptor,
    pub term: u64,
    /// The range's part of Redis's keys.
    pub span: (Bytes, Bytes),
    pub layout: DatabaseLayout,
    /// The counted databases.
    databases: DatabaseSet,
    /// For each database of the layout.
    bytes: Vec<AtomicI64>,
    is_measured: AtomicBool,
    /// The databases to measure. Their counts may be too high until then.
    outdated: Mutex<DatabaseSet>,
    /// Held while databases are measured.
    measuring: Arc<futures::lock::Mutex<()>>,
    /// The count is no longer kept.
    is_lost: AtomicBool,
    pub renames: Mutex<RecentRenames>,
    /// By database.
    pub hands: Mutex<BTreeMap<u8, ClockHand>>,
}

impl RangeByteCount {
    /// `None` if the range has no Redis keys.
    fn new(
        range: RangeDescriptor,
        term: u64,
        layout: DatabaseLayout,
        databases: DatabaseSet,
    ) -> Option<Arc<RangeByteCount>> {
        let (start, end) = rangekv_store::meta::spans(&range).data;
        let all = keys::all_databases();
        let span = (start.max(all.start), end.min(all.end));
        let (is_measured, measuring, is_lost, renames, hands) = Default::default();
        (span.0 < span.1).then(|| {
            Arc::new(RangeByteCount {
                range,
                term,
                span,
                layout,
                databases,
                bytes: layout.databases().map(|_| AtomicI64::new(0)).collect(),
                is_measured,
                outdated: Mutex::new(databases),
                measuring,
                is_lost,
                renames,
                hands,
            })
        })
    }

    pub fn bytes(&self, db: u8) -> u64 {
        self.bytes[usize::from(db)].load(SeqCst).max(0) as u64
    }

    /// The databases with records here, and the bytes that count for their bounds.
    pub fn used(&self) -> impl Iterator<Item = (u8, u64)> {
        let counted = |db| (db, self.renames.lock().without_copies(db, self.bytes(db)));
        let all = (0..=self.layout.last()).map(counted);
        all.filter(|it| it.1 > 0)
    }

    /// `None` if the record, or the bucket, is not counted.
    fn counter(&self, key: &[u8]) -> Option<&AtomicI64> {
        let (_, db) = keys::slot_and_database(key)?;
        let is_counted = self.databases.contains(db.number);
        self.bytes
            .get(usize::from(db.number))
            .filter(|_| is_counted)
    }

    fn add(&self, key: &[u8], bytes: impl FnOnce() -> i64) {
        if let Some(counter) = self.counter(key) {
            counter.fetch_add(bytes(), SeqCst);
        }
    }

    /// The outdated databases, and their counts now. They are no longer outdated afterwards.
    fn take_outdated(&self) -> BTreeMap<u8, i64> {
        let outdated = std::mem::take(&mut *self.outdated.lock());
        let counts = (0..=u8::MAX).zip(&self.bytes);
        let counts =
            counts.filter(|(db, _)| outdated.contains(*db) && self.databases.contains(*db));
        counts.map(|(db, it)| (db, it.load(SeqCst))).collect()
    }

    /// Corrects the counts of some databases, which were `counted` at the time of the snapshot. It sums up the snapshot's statistics,
    /// and scans what they lack. Blocks.
    fn measure(&self, snapshot: &Snapshot, counted: BTreeMap<u8, i64>) {
        let statistics = snapshot.statistics().expect("a node's engine has them");
        for (db, counted_bytes) in counted {
            let (own, (start, end), mut bytes) = (Database::new(db).span(), self.span.clone(), 0);
            let (mut start, end) = (start.max(own.start), end.min(own.end));
            while start < end && !self.is_lost.load(SeqCst) {
                let sum = RecordCountsQuery {
                    wants: &|bucket| Database::new(db).contains(bucket),
                    may_read: &mut || true,
                    add: &mut |_, it| bytes += it.bytes,
                };
                let rest;
                (rest, start) = statistics.sum(&start, &end, sum);
                snapshot.scan(&rest, &start, &mut |key, record| {
                    bytes += (key.len() + record.len()) as i64;
                    continue_if(!self.is_lost.load(SeqCst))
                });
            }
            self.bytes[usize::from(db)].fetch_add(bytes - counted_bytes, SeqCst);
        }
        self.is_measured.store(true, SeqCst);
    }

    pub fn usage(&self) -> RangeUsage {
        let mut hands = self.hands.lock();
        hands.retain(|db, _| self.bytes(*db) > 0);
        RangeUsage {
            start: self.span.0.clone(),
            end: self.span.1.clone(),
            version: self.range.epoch.version,
            term: self.term,
            has_separate_databases: true,
            databases: self
                .used()
                .map(|(db, bytes)| hands.entry(db).or_default().usage(db, bytes))
                .collect(),
        }
    }
}

impl RangeByteCounts {
    /// The counts that are true now.
    pub fn measured(&self) -> Vec<Arc<RangeByteCount>> {
        let is_true =
            |it: &&Arc<RangeByteCount>| it.is_measured.load(SeqCst) && !it.is_lost.load(SeqCst);
        Vec::from_iter(self.counts.read().iter().filter(is_true).cloned())
    }

    /// Counts these `databases` in the ranges that `node` leads now, and nothing else. Returns false if it must be called again for that.
    pub async fn follow(&self, node: &Arc<Node>, databases: DatabaseSet) -> bool {
        let layout = node.layout();
        let identity =
            |it: &RangeByteCount| (it.range.id, it.range.epoch.version, it.term, it.databases.0);
        let keyed = |it: &Arc<RangeByteCount>| (identity(it), it.clone());
        let mut old = BTreeMap::from_iter(self.counts.read().iter().map(keyed));
        let outdated = old.values().filter(|it| it.layout != layout);
        outdated.for_each(|it| it.is_lost.store(true, SeqCst));
        let mut led = node.led_data();
        led.retain(|_| !databases.is_empty());
        let count = |(range, term)| RangeByteCount::new(range, term, layout, databases);
        let mut keep = |new: Arc<RangeByteCount>| {
            let kept = old.remove(&identity(&new));
            kept.filter(|it| !it.is_lost.load(SeqCst)).unwrap_or(new)
        };
        let mut all = Vec::from_iter(led.into_iter().filter_map(count).map(&mut keep));
        let outdated = all
            .iter()
            .filter(|it| it.outdated.lock().overlaps(databases));
        let due = outdated.filter_map(|it| Some((it.clone(), it.measuring.try_lock_owned()?)));
        let due = Vec::from_iter(due);
        if old.is_empty() && due.is_empty() {
            return true;
        }
        old.values().for_each(|it| it.is_lost.store(true, SeqCst));
        all.sort_by(|a, b| a.span.cmp(&b.span));
        let this = node.clone();
        // A worker may hold the lock while it waits for the disk.
        let replace = move || {
            let _alone = this.eviction.counts.writing.try_write_for(LOCK_TIME_MAX)?;
            *this.eviction.counts.counts.write() = all;
            let due = due.into_iter().map(|it| (it.0.take_outdated(), it));
            Some((this.engine.snapshot(), Vec::from_iter(due)))
        };
        if let Ok(Some((snapshot, due))) = node.world.blocking(replace).await {
            node.world.spawn_blocking(Box::new(move || {
                for (counted, (count, _measuring)) in due {
                    count.measure(&snapshot, counted);
                }
            }));
            return true;
        }
        false
    }

    /// See [`RecentRenames::note`].
    pub fn note_rename(&self, db: u8, key: &[u8], copied_bytes: u64, now_ms: u64) {
        let counts = self.counts.read();
        let count = counts.get(counts.partition_point(|it| it.span.1 <= *key));
        if let Some(count) = count.filter(|it| it.span.0 <= *key && it.counter(key).is_some()) {
            let counted = (db, count.bytes(db));
            count.renames.lock().note(counted, copied_bytes, now_ms);
        }
    }

    /// See [`RecentRenames::expire`]. The old value may lie in another range, of which this store probably has a replica too.
    pub async fn expire_renames(&self, node: &Arc<Node>) {
        let mut counts = self.measured();
        counts.retain(|it| !it.renames.lock().is_empty());
        for count in counts {
            let this = node.clone();
            let expire = move || {
                let has_garbage = |db| {
                    let span = Database::new(db).span();
                    let first = this.statistics.first_garbage(&span.start);
                    first.is_some_and(|it| it < span.end)
                };
                let now_ms = this.world.now_ms();
                count.renames.lock().expire(now_ms, has_garbage);
            };
            // It fails only if the process is ending.
            _ = node.world.blocking(expire).await;
        }
    }

    /// Writes a batch, and counts its changes.
    pub fn write(&self, engine: &dyn StateEngine, batch: &WriteBatch) {
        let _writing = self.writing.read();
        let counts = self.counts.read();
        if !counts.is_empty() {
            for (start, end) in &batch.delete_ranges {
                let cleared = counts
                    .iter()
                    .filter(|it| it.span.0 < *end && *start < it.span.1);
                for count in cleared {
                    let outdated = &mut *count.outdated.lock();
                    *outdated = outdated.union(DatabaseSet::touched_by(start, end));
                }
            }
            // The last write of a key counts.
            for (key, value) in
                BTreeMap::from_iter(batch.puts.iter().map(|(key, value)| (key, value)))
            {
                let at = counts.partition_point(|it| it.span.1 <= *key);
                let Some(count) = counts.get(at).filter(|it| it.span.0 <= *key) else {
                    continue;
                };
                count.add(key, || {
                    let mut bytes = value
                        .as_ref()
                        .map_or(0, |value| (key.len() + value.len()) as i64);
                    engine.peek(key, &mut |old| bytes -= (key.len() + old.len()) as i64);
                    bytes
                });
            }
        }
        engine.write(batch);
    }
}
