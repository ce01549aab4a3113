//! The front: applied writes wait in a hash table, and reach the engine sorted and in bulk.
//!
//! A small batch costs RocksDB several times as much for each record as a large, sorted one. And of a key that is
//! written again and again, such as a range's applied index, only the last value has to go there.
//!
//! The front answers for single records. Whatever needs records in order, or durable, first *settles* it: the caller
//! moves the front to the engine, and then asks the engine. So scans are never merged, and a store that scans all the
//! time does what it would do without a front. Nobody moves more than [`Bounds`] allow.
//!
//! Invariants:
//! - The engine gets each part as one batch, and parts in their order (parts-whole). Overwritten values are missing from
//!   a part, so half of it would be a state that never was. A crash therefore still leaves a prefix of the batches.
//! - A reader looks at the live part, the sealed part and the engine, in this order. The sealed part is dropped only
//!   when the engine shows all of it.
//! - Records are copies: they pin no raft log entry and no frame.
//!
//! One thread at a time writes a key. Any thread may read and settle.

use super::{Snapshot, Staged, Stager, StateEngine, Throttle, WriteBatch};
use crate::bugs::{self, Bug};
use crate::metrics::Family;
use crate::sync::{AtomicU64, Mutex};
use bytes::{Bytes, BytesMut};
use foldhash::fast::FixedState;
use rangekv_model::eval::{View, Visitor};
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::Arc;

/// Records are copied into blocks of this size, bytes.
const BLOCK_BYTES: usize = 32 << 10;

/// When a part is full. The writer itself settles a part of twice this size.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Different keys.
    pub records: usize,
    /// Keys and values, overwritten ones included.
    pub bytes: usize,
}

impl Default for Bounds {
    /// A scan waits a few milliseconds for such a part.
    fn default() -> Self {
        Bounds {
            records: 4096,
            bytes: 1 << 20,
        }
    }
}

impl Bounds {
    /// How many full parts so many records and bytes are, rounded down.
    fn parts(&self, records: usize, bytes: usize) -> usize {
        (records / self.records).max(bytes / self.bytes)
    }
}

/// The last value of each key; `None` = removed.
type Part = HashMap<Bytes, Option<Bytes>, FixedState>;

#[derive(Default)]
struct Parts {
    /// Takes the writes.
    live: Part,
    live_bytes: usize,
    /// On its way to the engine.
    sealed: Option<Arc<Part>>,
    /// Room for the next records.
    block: BytesMut,
}

impl Parts {
    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if self.block.capacity() < bytes.len() {
            self.block = BytesMut::with_capacity(bytes.len().max(BLOCK_BYTES));
        }
        self.live_bytes += bytes.len();
        self.block.extend_from_slice(bytes);
        self.block.split().freeze()
    }

    fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        let sealed = || self.sealed.as_ref()?.get(key);
        self.live.get(key).or_else(sealed)
    }
}

/// A state engine with a front; see the module's documentation.
pub struct Fronted<E> {
    engine: Arc<E>,
    bounds: Bounds,
    /// Held while a part moves. Taken before `parts`.
    moving: Mutex<()>,
    /// Held for one batch or one lookup, never while the engine works.
    parts: Mutex<Parts>,
    /// 0 = both parts are empty, and readers need no lock. Changes under the lock of `parts`.
    has_records: AtomicU64,
    on_full: Box<dyn Fn() + Send + Sync>,
}

impl<E: StateEngine> Fronted<E> {
    /// Puts a front before `engine`. All writes to `engine` must go through it. `seed` should be secret: it decides which
    /// keys collide. The writer calls `on_full` when the live part has become full. Another thread should then
    /// [`settle`](Self::settle) it.
    pub fn new(
        engine: Arc<E>,
        bounds: Bounds,
        seed: u64,
        on_full: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let parts = Mutex::<Parts>::default();
        parts.lock().live = Part::with_hasher(FixedState::with_seed(seed));
        Fronted {
            engine,
            bounds,
            moving: Mutex::default(),
            parts,
            has_records: AtomicU64::new(0),
            on_full: Box::new(on_full),
        }
    }

    /// Moves all that was written before this call to the engine, and returns the engine. Blocks for as long as the engine
    /// needs for that, and for a part that another thread is moving.
    pub fn settle(&self) -> &E {
        if self.has_records.load(Ordering::Acquire) != 0 {
            let _moving = self.moving.lock();
            if let Some(part) = self.seal() {
                self.move_part(&part);
                let mut parts = self.parts.lock();
                parts.sealed = None;
                let has_records = u64::from(!parts.live.is_empty());
                self.has_records.store(has_records, Ordering::Release);
            }
        }
        &self.engine
    }

    /// Needs the lock of `moving`.
    fn seal(&self) -> Option<Arc<Part>> {
        let mut parts = self.parts.lock();
        if parts.live.is_empty() {
            return None;
        }
        let next = Part::with_capacity_and_hasher(parts.live.len(), parts.live.hasher().clone());
        let part = Arc::new(std::mem::replace(&mut parts.live, next));
        parts.live_bytes = 0;
        parts.sealed = Some(part.clone());
        Some(part)
    }

    // parts-whole
    fn move_part(&self, part: &Part) {
        let mut batch = WriteBatch::default();
        let records = part.iter().map(|(key, value)| (key.clone(), value.clone()));
        batch.puts.extend(records);
        batch.puts.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        if bugs::active(Bug::PartInHalves) {
            let puts = batch.puts.drain(..batch.puts.len() / 2).collect();
            self.engine.write(&WriteBatch {
                puts,
                ..WriteBatch::default()
            });
        }
        self.engine.write(&batch);
    }
}

impl<E: StateEngine> View for Fronted<E> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        if self.has_records.load(Ordering::Acquire) != 0 {
            if let Some(value) = self.parts.lock().get(key) {
                return value.as_deref().map(Bytes::copy_from_slice);
            }
        }
        self.engine.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.settle().scan(start, end, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.settle().scan_reverse(start, end, visit);
    }
}

impl<E: StateEngine> StateEngine for Fronted<E> {
    fn write(&self, batch: &WriteBatch) {
        let is_large = self.bounds.parts(batch.puts.len(), batch.bytes()) > 0;
        if is_large || !batch.delete_ranges.is_empty() {
            return self.settle().write(batch);
        }
        if batch.is_empty() {
            return;
        }
        let mut parts = self.parts.lock();
        let before = self.bounds.parts(parts.live.len(), parts.live_bytes);
        for (key, value) in &batch.puts {
            let key = parts.copy(key);
            let value = value.as_ref().map(|value| parts.copy(value));
            parts.live.insert(key, value);
        }
        self.has_records.store(1, Ordering::Release);
        let after = self.bounds.parts(parts.live.len(), parts.live_bytes);
        drop(parts);
        if after > 1 {
            self.settle();
        } else if after > before {
            (self.on_full)();
        }
    }

    fn is_in_memory(&self, key: &[u8]) -> bool {
        let is_here = self.parts.lock().get(key).is_some();
        is_here || self.engine.is_in_memory(key)
    }

    fn begins_in_memory(&self, bounds: (&[u8], &[u8]), reverse: bool) -> bool {
        self.engine.begins_in_memory(bounds, reverse)
    }

    fn get_durable(&self, key: &[u8]) -> Option<Bytes> {
        self.engine.get_durable(key)
    }

    fn durable_generation(&self) -> u64 {
        self.engine.durable_generation()
    }

    fn flush(&self) {
        self.settle().flush();
    }

    fn flush_in_background(&self) {
        self.settle().flush_in_background();
    }

    fn is_flush_due(&self) -> bool {
        self.engine.is_flush_due()
    }

    fn snapshot(&self) -> Snapshot {
        self.settle().snapshot()
    }

    fn stage(&self) -> std::io::Result<Box<dyn Stager>> {
        self.engine.stage()
    }

    fn install(&self, clear: &[(Bytes, Bytes)], staged: Box<dyn Staged>, puts: &WriteBatch) {
        self.settle().install(clear, staged, puts);
    }

    fn families(&self) -> Vec<Family> {
        self.engine.families()
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        self.settle().approximate_size(start, end)
    }

    fn keep_pace(&self) {
        self.engine.keep_pace();
    }

    fn has_backlog(&self) -> bool {
        self.engine.has_backlog()
    }

    fn throttle_compactions(&self, throttle: Throttle) {
        self.engine.throttle_compactions(throttle);
    }

    fn compact_cleared(&self) {
        self.engine.compact_cleared();
    }

    fn reclaim(&self, free_bytes: &dyn Fn() -> u64, enough: u64) {
        self.settle().reclaim(free_bytes, enough);
    }
}
