//! A state engine for tests with threads.

use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};
use rangekv_store::engine::{Snapshot, SnapshotStager, StagedSnapshot, StateEngine, WriteBatch};

/// An engine that calls a function before or after each operation, so that other threads run between it and the
/// caller's next step.
pub struct Halting<E, F>(pub E, pub F);

impl<E: View, F: Fn()> View for Halting<E, F> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        let value = self.0.get(key);
        self.1();
        value
    }
    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.0.scan(start, end, visit);
        self.1();
    }
    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.0.scan_reverse(start, end, visit);
        self.1();
    }
}

impl<E: StateEngine, F: Fn() + Send + Sync> StateEngine for Halting<E, F> {
    fn write(&self, batch: &WriteBatch) {
        self.1();
        self.0.write(batch);
        self.1();
    }
    fn get_durable(&self, key: &[u8]) -> Option<Bytes> {
        self.0.get_durable(key)
    }
    fn durable_generation(&self) -> u64 {
        self.0.durable_generation()
    }
    fn flush(&self) {
        self.0.flush();
    }
    fn flush_in_background(&self) {
        self.0.flush_in_background();
    }
    fn snapshot(&self) -> Snapshot {
        let snapshot = self.0.snapshot();
        self.1();
        snapshot
    }
    fn stage(&self) -> std::io::Result<Box<dyn SnapshotStager>> {
        self.0.stage()
    }
    fn install(
        &self,
        clear: &[(Bytes, Bytes)],
        staged: Box<dyn StagedSnapshot>,
        puts: &WriteBatch,
    ) {
        self.0.install(clear, staged, puts);
    }
    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        self.0.approximate_size(start, end)
    }
}
