//! The write buffer: applied writes wait in a hash table, and reach the engine sorted and in bulk.
//!
//! It has an active and an immutable memtable, as an LSM tree has. Their keys are put in order only when a scan needs that.
//!
//! A small batch costs RocksDB several times as much for each record as a large, sorted one. And of a key that is
//! written again and again, such as a range's applied index, only the last value has to go there.
//!
//! The buffer answers for single records, and is merged into [narrow](is_narrow) scans. Whatever needs more, such as a snapshot or a flush,
//! first *settles* it: the caller moves the buffer to the engine, and then asks the engine. Nobody moves more than [`MemtableLimits`] allow.
//! A scan moves nothing if its keyspace has no record here, so that the placement driver's reads don't make the worker wait for users' writes.
//!
//! Invariants:
//! - The engine gets each memtable as one batch, and in their order (memtables-whole). Overwritten values are missing from
//!   a memtable, so half of it would be a state that never was. A crash therefore still leaves a prefix of the batches.
//! - A reader looks at the active memtable, the immutable one and the engine, in this order. The immutable one is dropped
//!   only when the engine shows all of it.
//! - Records are copies: they pin no raft log entry and no frame.
//!
//! One thread at a time writes a key. Any thread may read and settle.

use super::{Snapshot, SnapshotStager, StagedSnapshot, StateEngine, WriteBatch};
use crate::bugs::{self, Bug};
use crate::engine::is_narrow;
use crate::sync::{AtomicU64, Mutex};
use bytes::{Bytes, BytesMut};
use foldhash::fast::FixedState;
use rangekv_model::database::HEADER_BYTES;
use rangekv_model::eval::{View, Visitor, merge_scan};
use rangekv_model::statistics::StatisticsView;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Included};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Records are copied into blocks of this size, bytes.
const BLOCK_BYTES: usize = 32 << 10;

/// The limits at which a memtable is full. The writer itself settles a memtable of twice this size.
#[derive(Clone, Copy, Debug)]
pub struct MemtableLimits {
    /// Different keys.
    pub records: usize,
    /// Keys and values, overwritten ones included.
    pub bytes: usize,
}

impl Default for MemtableLimits {
    /// A scan waits a few milliseconds for such a memtable.
    fn default() -> Self {
        MemtableLimits {
            records: 4096,
            bytes: 1 << 20,
        }
    }
}

impl MemtableLimits {
    /// How many full memtables so many records and bytes are, rounded down.
    fn memtables_in(&self, records: usize, bytes: usize) -> usize {
        (records / self.records).max(bytes / self.bytes)
    }
}

/// One bit for the first byte of a key, ascending with it. All bytes from 63 on share one.
fn keyspace_bit(key: &[u8]) -> u64 {
    1 << key.first().map_or(0, |byte| 63.min(*byte))
}

/// The last value of each key; `None` = removed.
type Memtable = HashMap<Bytes, Option<Bytes>, FixedState>;

/// The keys of a memtable.
#[derive(Default)]
struct KeyOrder {
    ordered: BTreeSet<Bytes>,
    /// Those that no scan has needed yet, by [`bucket_of`].
    new: [Vec<Bytes>; 32],
}

/// All keys of a narrow scan have the same one.
fn bucket_of(key: &[u8]) -> usize {
    key.iter()
        .take(HEADER_BYTES)
        .map(|it| usize::from(*it))
        .sum::<usize>()
        % 32
}

#[derive(Default)]
struct Memtables {
    /// Takes the writes.
    active: Memtable,
    active_bytes: usize,
    /// The bits of its keys, by [`keyspace_bit`].
    active_keyspaces: u64,
    /// On its way to the engine.
    immutable: Option<Arc<Memtable>>,
    /// Of the active and of the immutable memtable.
    orders: [KeyOrder; 2],
    /// Space for the next records.
    block: BytesMut,
}

impl Memtables {
    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if self.block.capacity() < bytes.len() {
            self.block = BytesMut::with_capacity(bytes.len().max(BLOCK_BYTES));
        }
        self.active_bytes += bytes.len();
        self.block.extend_from_slice(bytes);
        self.block.split().freeze()
    }

    fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        let immutable = || self.immutable.as_ref()?.get(key);
        self.active.get(key).or_else(immutable)
    }

    /// The first `count` records of a scan, or all if there are fewer.
    fn first_records(
        &mut self,
        (start, end): (&[u8], &[u8]),
        reverse: bool,
        count: usize,
    ) -> BTreeMap<Bytes, Option<Bytes>> {
        for KeyOrder { ordered, new } in &mut self.orders {
            ordered.extend(new[bucket_of(start)].drain(..));
        }
        let mut found = BTreeMap::new();
        for order in &self.orders {
            let mut keys = order
                .ordered
                .range::<[u8], _>((Included(start), Excluded(end)));
            let keys = std::iter::from_fn(|| {
                if reverse {
                    keys.next_back()
                } else {
                    keys.next()
                }
            });
            for key in keys.take(count) {
                found.insert(
                    key.clone(),
                    self.get(key).expect("a key of a memtable").clone(),
                );
            }
        }
        while found.len() > count {
            _ = if reverse {
                found.pop_first()
            } else {
                found.pop_last()
            };
        }
        found
    }
}

/// A state engine that collects writes in memory, and passes them on sorted and in bulk.
pub struct BufferedEngine<E> {
    engine: Arc<E>,
    bounds: MemtableLimits,
    /// Held while a memtable moves. Taken before `memtables`.
    moving: Mutex<()>,
    /// Held for one batch or one lookup, never while the engine works.
    memtables: Mutex<Memtables>,
    /// The bits of the keys of both memtables. With none, readers need no lock. Changes under the lock of `memtables`.
    keyspaces: AtomicU64,
    on_full: Box<dyn Fn() + Send + Sync>,
}

impl<E: StateEngine> BufferedEngine<E> {
    /// Puts a write buffer before `engine`. All writes to `engine` must go through it. `seed` should be secret: it decides which
    /// keys collide. The writer calls `on_full` when the active memtable has become full. Another thread should then
    /// [`settle`](Self::settle) it.
    pub fn new(
        engine: Arc<E>,
        bounds: MemtableLimits,
        seed: u64,
        on_full: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let memtables = Mutex::<Memtables>::default();
        memtables.lock().active = Memtable::with_hasher(FixedState::with_seed(seed));
        BufferedEngine {
            engine,
            bounds,
            moving: Mutex::default(),
            memtables,
            keyspaces: AtomicU64::new(0),
            on_full: Box::new(on_full),
        }
    }

    /// Moves all that was written before this call to the engine, and returns the engine. Blocks for as long as the engine
    /// needs for that, and for a memtable that another thread is moving.
    pub fn settle(&self) -> &E {
        if self.keyspaces.load(Ordering::Acquire) != 0 {
            let _moving = self.moving.lock();
            if let Some(memtable) = self.seal() {
                crate::engine::unreadable::uninterrupted(|| self.move_memtable(&memtable));
                let mut memtables = self.memtables.lock();
                memtables.immutable = None;
                let order = std::mem::take(&mut memtables.orders[1]);
                self.keyspaces
                    .store(memtables.active_keyspaces, Ordering::Release);
                drop(memtables);
                drop(order);
            }
        }
        &self.engine
    }

    fn merge(&self, (start, end): (&[u8], &[u8]), reverse: bool, visit: Visitor<'_>) {
        let last = keyspace_bit(if end.is_empty() { &[u8::MAX] } else { end });
        let bits = (last | (last - 1)) & !(keyspace_bit(start) - 1);
        if self.keyspaces.load(Ordering::Acquire) & bits == 0 {
            return self.engine.scan_directed(start, end, reverse, visit);
        }
        if !is_narrow((start, end)) {
            return self.settle().scan_directed(start, end, reverse, visit);
        }
        // Most scans end early, so the parts begin small.
        let (mut rest, mut count) = ([start, end].map(Cow::from), 8);
        let mut flow = ControlFlow::Continue(());
        while flow.is_continue() && rest[0] < rest[1] {
            let records =
                (self.memtables.lock()).first_records((&rest[0], &rest[1]), reverse, count);
            let (near, far) = (usize::from(reverse), usize::from(!reverse));
            let mut part = rest.clone();
            if records.len() == count {
                let (mut keys, beyond) = (records.keys(), if reverse { &[][..] } else { &[0] });
                let last = if reverse {
                    keys.next()
                } else {
                    keys.next_back()
                };
                part[far] = [&last.expect("it is full")[..], beyond].concat().into();
            }
            let mut visit = |key: &[u8], value: &[u8]| {
                flow = visit(key, value);
                flow
            };
            merge_scan(
                &records,
                Option::as_ref,
                &*self.engine,
                &part[0],
                &part[1],
                reverse,
                &mut visit,
            );
            (rest[near], count) = (std::mem::take(&mut part[far]), 8 * count);
        }
    }

    /// Needs the lock of `moving`.
    fn seal(&self) -> Option<Arc<Memtable>> {
        let mut memtables = self.memtables.lock();
        if memtables.active.is_empty() {
            return None;
        }
        let next = Memtable::with_capacity_and_hasher(
            memtables.active.len(),
            memtables.active.hasher().clone(),
        );
        let memtable = Arc::new(std::mem::replace(&mut memtables.active, next));
        (memtables.active_bytes, memtables.active_keyspaces) = (0, 0);
        memtables.immutable = Some(memtable.clone());
        memtables.orders.swap(0, 1);
        Some(memtable)
    }

    // memtables-whole
    fn move_memtable(&self, memtable: &Memtable) {
        let mut batch = WriteBatch::default();
        let records = memtable
            .iter()
            .map(|(key, value)| (key.clone(), value.clone()));
        batch.puts.extend(records);
        batch.puts.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        if bugs::active(Bug::MemtableInHalves) {
            let puts = batch.puts.drain(..batch.puts.len() / 2).collect();
            self.engine.write(&WriteBatch {
                puts,
                ..WriteBatch::default()
            });
        }
        self.engine.write(&batch);
    }
}

impl<E: StateEngine> View for BufferedEngine<E> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.settle().statistics()
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        if self.keyspaces.load(Ordering::Acquire) != 0
            && let Some(value) = self.memtables.lock().get(key)
        {
            return value.as_deref().map(Bytes::copy_from_slice);
        }
        self.engine.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.merge((start, end), false, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.merge((start, end), true, visit);
    }
}

impl<E: StateEngine> StateEngine for BufferedEngine<E> {
    fn below(&self) -> Option<&dyn StateEngine> {
        Some(&*self.engine)
    }

    fn write(&self, batch: &WriteBatch) {
        let is_large = self.bounds.memtables_in(batch.puts.len(), batch.bytes()) > 0;
        if is_large || !batch.delete_ranges.is_empty() {
            return self.settle().write(batch);
        }
        if batch.is_empty() {
            return;
        }
        let mut memtables = self.memtables.lock();
        let filled = |it: &Memtables| self.bounds.memtables_in(it.active.len(), it.active_bytes);
        let before = filled(&memtables);
        for (key, value) in &batch.puts {
            memtables.active_keyspaces |= keyspace_bit(key);
            let key = memtables.copy(key);
            let value = value.as_ref().map(|value| memtables.copy(value));
            if memtables.active.insert(key.clone(), value).is_none() {
                memtables.orders[0].new[bucket_of(&key)].push(key);
            }
        }
        self.keyspaces
            .fetch_or(memtables.active_keyspaces, Ordering::Release);
        let after = filled(&memtables);
        drop(memtables);
        if after > 1 {
            self.settle();
        } else if after > before {
            (self.on_full)();
        }
    }

    fn is_in_memory(&self, key: &[u8]) -> bool {
        let is_here = self.memtables.lock().get(key).is_some();
        is_here || self.engine.is_in_memory(key)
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

    fn snapshot(&self) -> Snapshot {
        self.settle().snapshot()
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
        self.settle().install(clear, staged, puts);
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        self.settle().approximate_size(start, end)
    }

    fn reclaim(&self, free_bytes: &dyn Fn() -> u64, enough: u64) {
        self.settle().reclaim(free_bytes, enough);
    }
}
