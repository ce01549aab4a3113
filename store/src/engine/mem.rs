//! The in-memory state engine of the simulation.
//!
//! It keeps the promises of [`StateEngine`] and no more. [`MemEngine::crash`] loses everything that
//! no flush has covered, except for a prefix of the batches, whose length the simulation chooses. A
//! background flush completes when the simulation says so.
//!
//! Invariant: `newest` = `durable` + `unflushed` applied in order.

mod cow;
mod volatile;

pub use volatile::VolatileEngine;

use super::{FileDamage, Snapshot, SnapshotStager, StagedSnapshot, StateEngine, WriteBatch};
use bytes::Bytes;
use cow::CowMap;
use parking_lot::RwLock;
use rangekv_model::eval::{View, Visitor};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An engine in memory that can lose unflushed writes. It outlives the worker that uses it: the
/// simulation keeps the `Arc`, and gives it to the next worker.
#[derive(Default)]
pub struct MemEngine {
    // There is one writer and many short readers. Scans work on a copy-on-write copy outside the lock.
    state: RwLock<MemEngineState>,
    full: AtomicBool,
}

#[derive(Default)]
struct MemEngineState {
    newest: CowMap,
    durable: CowMap,
    unflushed: Vec<WriteBatch>,
    /// Number of `unflushed` batches that a background flush covers.
    flush_requested: Option<usize>,
    generation: u64,
    damage: Option<FileDamage>,
}

impl MemEngineState {
    /// Makes all batches durable.
    fn flush(&mut self) {
        if !self.unflushed.is_empty() {
            self.durable = self.newest.clone();
            self.unflushed.clear();
            self.generation += 1;
        }
        self.flush_requested = None;
    }
}

impl MemEngine {
    /// An empty engine.
    pub fn new() -> Self {
        MemEngine::default()
    }

    /// Makes the engine report a damaged file. Its reads still succeed.
    pub fn set_damage(&self, damage: FileDamage) {
        self.state.write().damage = Some(damage);
    }

    /// Number of batches written since the last flush, which a crash can lose.
    pub fn unflushed_batches(&self) -> usize {
        self.state.read().unflushed.len()
    }

    /// Number of unflushed batches that a background flush covers, if one is under way. Pass it to
    /// [`complete_flush`](Self::complete_flush).
    pub fn flush_requested(&self) -> Option<usize> {
        self.state.read().flush_requested
    }

    /// Makes the oldest `batches` unflushed batches durable (all, if there are fewer). May be
    /// called at any time, since a real engine flushes by itself when its memtable is full.
    pub fn complete_flush(&self, batches: usize) {
        let mut state = self.state.write();
        let batches = batches.min(state.unflushed.len());
        if batches == state.unflushed.len() {
            state.flush();
            return;
        }
        let flushed: Vec<WriteBatch> = state.unflushed.drain(..batches).collect();
        for batch in &flushed {
            apply(&mut state.durable, batch, Bytes::clone);
        }
        state.generation += u64::from(batches > 0);
        state.flush_requested = match state.flush_requested {
            Some(requested) if requested > batches => Some(requested - batches),
            _ => None,
        };
    }

    /// Loses power. The oldest `keep_batches` unflushed batches survive, as if a flush had just
    /// covered them. Returns the number of lost batches.
    pub fn crash(&self, keep_batches: usize) -> usize {
        self.complete_flush(keep_batches);
        let mut state = self.state.write();
        let lost = state.unflushed.len();
        state.unflushed.clear();
        state.flush_requested = None;
        state.newest = state.durable.clone();
        lost
    }

    /// Creates another engine with the records that are durable in this one.
    pub fn fork(&self) -> MemEngine {
        let (fork, durable) = (MemEngine::new(), self.state.read().durable.clone());
        *fork.state.write() = MemEngineState {
            newest: durable.clone(),
            durable,
            ..MemEngineState::default()
        };
        fork
    }

    /// While full, snapshots cannot be staged.
    pub fn set_full(&self, full: bool) {
        self.full.store(full, Ordering::Relaxed);
    }

    /// A map that shares its records with the engine's newest state.
    fn newest(&self) -> CowMap {
        self.state.read().newest.clone()
    }
}

/// The map keeps what `keep` makes of each key and value.
fn apply(map: &mut CowMap, batch: &WriteBatch, keep: impl Fn(&Bytes) -> Bytes) {
    for (start, end) in &batch.delete_ranges {
        assert!(
            !end.is_empty(),
            "a range to delete needs an end (start {start:?})"
        );
        map.remove_range(start, end);
    }
    for (key, value) in &batch.puts {
        match value {
            Some(value) => map.insert(keep(key), keep(value)),
            None => map.remove(key),
        }
    }
}

impl View for MemEngine {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.state.read().newest.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.newest().scan(start, end, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.newest().scan_reverse(start, end, visit);
    }
}

impl StateEngine for MemEngine {
    fn damage(&self) -> Option<FileDamage> {
        self.state.read().damage.clone()
    }

    fn write(&self, batch: &WriteBatch) {
        if batch.is_empty() {
            return;
        }
        let mut state = self.state.write();
        apply(&mut state.newest, batch, Bytes::clone);
        state.unflushed.push(batch.clone());
    }

    /// A record that was flushed counts as not cached.
    fn peek_in_memory(&self, key: &[u8], visit: &mut dyn FnMut(&[u8])) -> bool {
        let value = self.get(key);
        let is_cached = value.is_none() || value != self.get_durable(key);
        value.iter().filter(|_| is_cached).for_each(|it| visit(it));
        is_cached
    }

    fn get_durable(&self, key: &[u8]) -> Option<Bytes> {
        self.state.read().durable.get(key)
    }

    fn durable_generation(&self) -> u64 {
        self.state.read().generation
    }

    fn flush(&self) {
        self.state.write().flush();
    }

    fn flush_in_background(&self) {
        let mut state = self.state.write();
        if !state.unflushed.is_empty() {
            state.flush_requested = Some(state.unflushed.len());
        }
    }

    fn snapshot(&self) -> Snapshot {
        Arc::new(self.newest())
    }

    fn stage(&self) -> io::Result<Box<dyn SnapshotStager>> {
        if self.full.load(Ordering::Relaxed) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "no space for a snapshot",
            ));
        }
        Ok(Box::<MemSnapshotStager>::default())
    }

    fn install(
        &self,
        clear: &[(Bytes, Bytes)],
        staged: Box<dyn StagedSnapshot>,
        puts: &WriteBatch,
    ) {
        let staged: MemSnapshotStager = super::downcast_staged(staged);
        super::assert_installable(clear, staged.span(), puts);
        let mut state = self.state.write();
        for (start, end) in clear {
            state.newest.remove_range(start, end);
        }
        for (key, value) in staged.records {
            state.newest.insert(key, value);
        }
        apply(&mut state.newest, puts, Bytes::clone);
        state.durable = state.newest.clone();
        state.unflushed.clear();
        state.flush_requested = None;
        state.generation += 1;
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        self.newest().bytes_between(start, end)
    }
}

/// The records of a snapshot, both while they arrive and when they are complete.
#[derive(Default)]
struct MemSnapshotStager {
    records: Vec<(Bytes, Bytes)>,
}

impl SnapshotStager for MemSnapshotStager {
    fn add(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if let Some((last, _)) = self.records.last() {
            super::check_ascending(last, key)?;
        }
        self.records
            .push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<Box<dyn StagedSnapshot>> {
        Ok(self)
    }
}

impl MemSnapshotStager {
    /// First and last key.
    fn span(&self) -> Option<(&[u8], &[u8])> {
        Some((&self.records.first()?.0, &self.records.last()?.0))
    }
}

impl StagedSnapshot for MemSnapshotStager {
    fn records(&self) -> u64 {
        self.records.len() as u64
    }
}
