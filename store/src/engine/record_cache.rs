//! A cache of records in front of a state engine.
//!
//! RocksDB looks for a record in skip lists and blocks. That takes some microseconds, mostly cache misses and locks.
//! Here it takes a lookup in a hash table. The cache also remembers that a record does not exist. Scans have a
//! [cache of their own](SpanCache), and snapshots bypass both. Reads get faster, a plain SET does not (`docs/design/performance.md`).
//!
//! Invariants:
//! - The cache shows nothing that the engine would not show (cache-never-older, I15). A record is evicted before its
//!   write reaches the engine, and returns once the write is visible there. Meanwhile readers ask the engine, so a
//!   reader that has seen a new value never sees the older one again.
//! - A record that a reader brings from the engine enters the cache only if no write to a record of its stripe was
//!   under way when the reader began, nor has begun since.
//! - Values are copies: a small one pins no raft log entry and no frame.
//! - Whoever clears a span does not look for its records here. They are marked as gone instead ([`ClearedSpans`]), before the
//!   engine clears the span. [`StateEngine::keep_pace`] removes them later.

use super::{Snapshot, SnapshotStager, StagedSnapshot, StateEngine, WriteBatch};
use crate::bugs::{self, Bug};
use crate::engine::span_cache::SpanCache;
use crate::meta::is_user_key;
use crate::metrics::MetricFamily;
use crate::sync::{AtomicU64, Mutex};
use bytes::Bytes;
use foldhash::fast::FixedState;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use rangekv_model::eval::{KeyedVisitor, View, Visitor};
use rangekv_model::statistics::StatisticsView;
use std::borrow::Borrow;
use std::hash::{BuildHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Longer records (key and value, bytes) are not cached. An offset in a record fits 16 bits.
const RECORD_BYTES_MAX: usize = 4 << 10;
/// Memory of a cached record besides its key and value, bytes: its entry, half an entry for an evicted key, the hash
/// table, a reference count, and what the allocator rounds up to.
const RECORD_OVERHEAD_BYTES: u64 = 224;
/// Expected mean size of a cached record, bytes.
const RECORD_BYTES_USUAL: u64 = 384;
/// Number of stripes, a power of two. While a record is written, no reader can bring any record of its stripe into the
/// cache.
const STRIPES: usize = 1024;
/// If more cleared spans are known, one takes their place, from the first start to the last end.
const SPANS_MAX: usize = 16;

/// Writes to the records of one stripe.
#[derive(Clone, Copy, Default)]
struct CacheStripe {
    /// Writes under way.
    writing: u32,
    /// Writes that have begun.
    begun: u64,
}

impl CacheStripe {
    /// Begins a write. Returns its number.
    fn begin(&mut self) -> u64 {
        self.writing += 1;
        self.begun += 1;
        self.begun
    }
}

/// A slice of the one allocation that holds a record's key and value. A lookup mostly waits for memory, and so finds the
/// key, the reference count and the value in one place.
#[derive(Clone)]
struct RecordSlice {
    record: Arc<[u8]>,
    within: Range<u16>,
}

impl AsRef<[u8]> for RecordSlice {
    fn as_ref(&self) -> &[u8] {
        &self.record[self.within.start.into()..self.within.end.into()]
    }
}

impl Borrow<[u8]> for RecordSlice {
    fn borrow(&self) -> &[u8] {
        self.as_ref()
    }
}

impl Hash for RecordSlice {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_ref().hash(state);
    }
}

impl PartialEq for RecordSlice {
    fn eq(&self, other: &Self) -> bool {
        self.as_ref() == other.as_ref()
    }
}

impl Eq for RecordSlice {}

/// The cache's entry for a record.
#[derive(Clone)]
struct CacheEntry {
    /// `None`: the engine has no such record.
    value: Option<RecordSlice>,
    /// How many times spans had been cleared when the record came.
    since: u64,
}

/// Weighs a record: bytes of key, value and overhead.
#[derive(Clone)]
struct RecordWeigher;

impl Weighter<RecordSlice, CacheEntry> for RecordWeigher {
    fn weight(&self, key: &RecordSlice, _: &CacheEntry) -> u64 {
        key.record.len() as u64 + RECORD_OVERHEAD_BYTES
    }
}

type Records = Cache<RecordSlice, CacheEntry, RecordWeigher, FixedState>;

/// A span `[start, end)` that was cleared.
#[derive(Clone)]
struct ClearedSpan {
    start: Bytes,
    end: Bytes,
    /// How many times spans have been cleared, this time included.
    number: u64,
}

/// The spans that were cleared while the cache may still have records of them.
#[derive(Default)]
struct ClearedSpanList {
    all: Vec<ClearedSpan>,
    /// Spans up to this number are forgotten. The cache has no records of them, but a reader may have just taken one.
    forgotten: u64,
}

impl ClearedSpanList {
    fn add(&mut self, ranges: &[(Bytes, Bytes)], number: u64) {
        let spans = ranges.iter().map(|(start, end)| ClearedSpan {
            start: start.clone(),
            end: end.clone(),
            number,
        });
        self.all.extend(spans);
        if self.all.len() > SPANS_MAX {
            let all = std::mem::take(&mut self.all).into_iter();
            self.all = all
                .reduce(|a, b| ClearedSpan {
                    start: a.start.min(b.start),
                    end: a.end.max(b.end),
                    number,
                })
                .into_iter()
                .collect();
        }
    }

    /// Whether a record that came at `since` may be gone.
    fn have(&self, key: &[u8], since: u64) -> bool {
        let covers = |s: &ClearedSpan| since < s.number && &s.start[..] <= key && key < &s.end[..];
        self.all.iter().any(covers)
    }
}

/// The cleared spans, whose records in the cache are no longer valid.
#[derive(Default)]
struct ClearedSpans {
    // Only asked for records that came before the newest span.
    spans: Mutex<ClearedSpanList>,
    /// How many times spans have been cleared.
    count: AtomicU64,
    /// The number of the newest span in `spans`; 0 = there is none.
    newest: AtomicU64,
}

/// A state engine with a cache of records in front of it.
/// It caches only users' records. The store writes its local records in each round, and hardly ever reads them.
pub struct CachedEngine<E> {
    engine: Arc<E>,
    records: Records,
    spans: SpanCache,
    cleared: ClearedSpans,
    stripes: Box<[Mutex<CacheStripe>]>,
    hasher: FixedState,
}

impl<E: StateEngine> CachedEngine<E> {
    /// Caches about `bytes` of the single records of `engine`, and `span_bytes` of its scans. All writes to `engine` must go through this cache. `seed`
    /// should be secret: it decides which keys collide.
    pub fn new(engine: Arc<E>, (bytes, span_bytes): (u64, usize), seed: u64) -> Self {
        let options = OptionsBuilder::new()
            .estimated_items_capacity((bytes / RECORD_BYTES_USUAL) as usize)
            .weight_capacity(bytes)
            .build()
            .expect("both capacities are given");
        let hasher = FixedState::with_seed(seed);
        let lifecycle = DefaultLifecycle::default();
        CachedEngine {
            engine,
            records: Cache::with_options(options, RecordWeigher, hasher.clone(), lifecycle),
            spans: SpanCache::new(span_bytes, seed),
            cleared: ClearedSpans::default(),
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            hasher,
        }
    }

    fn stripe(&self, key: &[u8]) -> &Mutex<CacheStripe> {
        // Not the bits that the cache itself uses.
        let hash = self.hasher.hash_one(key).rotate_left(32);
        &self.stripes[hash as usize % STRIPES]
    }

    /// A write of `key` begins. Returns its number in the stripe if the record was in the cache, and no other write of
    /// the stripe is under way: that one could be about to evict the record, too.
    fn begin(&self, key: &[u8]) -> Option<u64> {
        let mut stripe = self.stripe(key).lock();
        let alone = stripe.writing == 0;
        let number = stripe.begin();
        let known = self.records.remove(key).is_some();
        (known && alone).then_some(number)
    }

    /// The write is visible in the engine. A record that was cached before returns to the cache, unless another write
    /// of the stripe has begun since `number`: that write could be of the same record.
    fn end(&self, key: &[u8], value: Option<&Bytes>, number: Option<u64>) {
        let mut stripe = self.stripe(key).lock();
        stripe.writing -= 1;
        if number == Some(stripe.begun) {
            self.keep(key, value.map(|value| &value[..]));
        }
    }

    /// Needs the lock of the key's stripe.
    fn keep(&self, key: &[u8], value: Option<&[u8]>) {
        if key.len() + value.map_or(0, <[u8]>::len) <= RECORD_BYTES_MAX {
            let record: Arc<[u8]> = [key, value.unwrap_or_default()].concat().into();
            let (middle, end) = (key.len() as u16, record.len() as u16);
            let slice = |within| RecordSlice {
                record: record.clone(),
                within,
            };
            let value = value.map(|_| slice(middle..end));
            let since = self.cleared.count.load(Ordering::Relaxed);
            self.records
                .insert(slice(0..middle), CacheEntry { value, since });
        }
    }

    /// What the cache knows of a record.
    fn known(&self, key: &[u8]) -> Option<Option<RecordSlice>> {
        if !is_user_key(key) {
            return None;
        }
        // Before the record is taken: its span may be forgotten at any time afterwards.
        let newest = self.cleared.newest.load(Ordering::Acquire);
        let CacheEntry { value, since } = self.records.get(key)?;
        if since < newest {
            let spans = self.cleared.spans.lock();
            if since < spans.forgotten || spans.have(key, since) {
                return None;
            }
        }
        Some(value)
    }

    /// Reads a record that the cache does not know, and keeps it.
    fn fetch(&self, key: &[u8]) -> Option<Bytes> {
        if !is_user_key(key) {
            return self.engine.get(key);
        }
        let before = *self.stripe(key).lock();
        let value = self.engine.get(key);
        self.keep_if_unwritten(before, key, value.as_deref());
        value
    }

    /// Keeps a record that was read from the engine. `before` is its stripe from before that read.
    fn keep_if_unwritten(&self, before: CacheStripe, key: &[u8], value: Option<&[u8]>) {
        if before.writing == 0 && is_user_key(key) {
            let stripe = self.stripe(key).lock();
            if stripe.begun == before.begun {
                self.keep(key, value);
            }
        }
    }

    /// Removes the records whose spans were cleared. Walks through the whole cache if there are any.
    fn remove_cleared(&self) {
        let spans = self.cleared.spans.lock().all.clone();
        let Some(newest) = spans.iter().map(|span| span.number).max() else {
            return;
        };
        let known = ClearedSpanList {
            all: spans,
            forgotten: 0,
        };
        self.records
            .retain(|key, record| !known.have(key.as_ref(), record.since));
        let mut spans = self.cleared.spans.lock();
        spans.all.retain(|span| span.number > newest);
        spans.forgotten = newest;
        if spans.all.is_empty() {
            self.cleared.newest.store(0, Ordering::Release);
        }
    }

    /// Runs `work`, which changes the records of `ranges` in the engine.
    fn clear_during(&self, ranges: &[(Bytes, Bytes)], work: impl FnOnce()) {
        // A record that comes after this finds its stripe changed. So those that came before have a lower number.
        for stripe in &self.stripes {
            stripe.lock().begin();
        }
        if !ranges.is_empty() {
            let mut spans = self.cleared.spans.lock();
            let number = self.cleared.count.fetch_add(1, Ordering::Relaxed) + 1;
            spans.add(ranges, number);
            self.cleared.newest.store(number, Ordering::Release);
        }
        work();
        for stripe in &self.stripes {
            stripe.lock().writing -= 1;
        }
    }
}

impl<E: StateEngine> View for CachedEngine<E> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.engine.statistics()
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        match self.known(key) {
            Some(known) => known.map(Bytes::from_owner),
            None => self.fetch(key),
        }
    }

    fn peek(&self, key: &[u8], visit: &mut dyn FnMut(&[u8])) {
        match self.known(key) {
            Some(known) => known.iter().for_each(|value| visit(value.as_ref())),
            None => self.fetch(key).iter().for_each(|value| visit(value)),
        }
    }

    fn try_get_sorted(&self, keys: &[Bytes], visit: KeyedVisitor<'_>) -> Result<(), String> {
        // The longer a read takes, the more stripes change meanwhile.
        for (first, keys) in (0..).step_by(STRIPES / 2).zip(keys.chunks(STRIPES / 2)) {
            let before = Vec::from_iter(keys.iter().map(|key| *self.stripe(key).lock()));
            self.engine
                .snapshot()
                .try_get_sorted(keys, &mut |at, record| {
                    self.keep_if_unwritten(before[at], &keys[at], record);
                    visit(first + at, record);
                })?;
        }
        Ok(())
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.spans.scan(&*self.engine, (start, end), false, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.spans.scan(&*self.engine, (start, end), true, visit);
    }
}

impl<E: StateEngine> StateEngine for CachedEngine<E> {
    fn below(&self) -> Option<&dyn StateEngine> {
        Some(&*self.engine)
    }

    fn write(&self, batch: &WriteBatch) {
        let kept = || batch.puts.iter().filter(|(key, _)| is_user_key(key));
        let numbers: Vec<Option<u64>> = kept().map(|(key, _)| self.begin(key)).collect();
        if batch.delete_ranges.is_empty() {
            self.engine.write(batch);
        } else {
            self.clear_during(&batch.delete_ranges, || self.engine.write(batch));
        }
        for ((key, value), number) in kept().zip(numbers) {
            self.end(key, value.as_ref(), number);
        }
        self.spans.apply(batch);
    }

    fn is_in_memory(&self, key: &[u8]) -> bool {
        self.known(key).is_some() || self.engine.is_in_memory(key)
    }

    fn begins_in_memory(&self, bounds: (&[u8], &[u8]), reverse: bool) -> bool {
        self.spans.has_beginning(bounds, reverse) || self.engine.begins_in_memory(bounds, reverse)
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
        self.engine.snapshot()
    }

    fn stage(&self) -> std::io::Result<Box<dyn SnapshotStager>> {
        self.engine.stage()
    }

    fn install(
        &self,
        clear: &[(Bytes, Bytes)],
        staged: Box<dyn StagedSnapshot>,
        puts: &WriteBatch,
    ) {
        let ranges = if bugs::active(Bug::CacheOutlivesSnapshot) {
            &[]
        } else {
            clear
        };
        self.clear_during(ranges, || self.engine.install(clear, staged, puts));
        self.spans.forget(ranges);
        self.spans.apply(puts);
    }

    fn families(&self) -> Vec<MetricFamily> {
        let records = &self.records;
        let mut families = self.engine.families();
        families.extend([
            MetricFamily::counter(
                "rangekv_record_cache_hits_total",
                "Records that were found in the cache in front of the state engine.",
                records.hits(),
            ),
            MetricFamily::counter(
                "rangekv_record_cache_misses_total",
                "Records that were looked for in the state engine.",
                records.misses(),
            ),
            MetricFamily::gauge(
                "rangekv_record_cache_bytes",
                "Memory of the record cache, overhead included.",
                records.weight(),
            )
            .in_bytes(),
            MetricFamily::gauge(
                "rangekv_span_cache_bytes",
                "Memory of the cache of spans that are scanned often.",
                self.spans.bytes() as u64,
            )
            .in_bytes(),
        ]);
        families
    }

    fn cache_lookups(&self) -> [u64; 2] {
        [self.records.hits(), self.records.misses()]
    }

    fn keep_pace(&self) {
        self.remove_cleared();
        self.engine.keep_pace();
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        self.engine.approximate_size(start, end)
    }
}
