//! The state engine of a throwaway node, which never starts again.
//!
//! Nothing is replayed into it, so a write counts as durable at once, and the log can forget its entry.

use super::cow::CowMap;
use crate::engine::{Snapshot, SnapshotStager, StagedSnapshot, StateEngine, WriteBatch};
use bytes::Bytes;
use parking_lot::RwLock;
use rangekv_model::eval::{View, Visitor};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// An engine whose records lie in memory only. It takes no snapshots of other stores.
#[derive(Default)]
pub struct VolatileEngine {
    // Scans work on a copy-on-write copy outside the lock.
    records: RwLock<CowMap>,
    writes: AtomicU64,
}

impl View for VolatileEngine {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.records.read().get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.snapshot().scan(start, end, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.snapshot().scan_reverse(start, end, visit);
    }
}

impl StateEngine for VolatileEngine {
    fn write(&self, batch: &WriteBatch) {
        // A record may be a slice of a large buffer, which it would keep alive.
        super::apply(&mut self.records.write(), batch, |it| {
            Bytes::copy_from_slice(it)
        });
        self.writes.fetch_add(1, Ordering::Release);
    }

    fn get_durable(&self, key: &[u8]) -> Option<Bytes> {
        self.get(key)
    }

    fn durable_generation(&self) -> u64 {
        self.writes.load(Ordering::Acquire)
    }

    fn flush(&self) {}

    fn flush_in_background(&self) {}

    fn snapshot(&self) -> Snapshot {
        Arc::new(self.records.read().clone())
    }

    fn stage(&self) -> io::Result<Box<dyn SnapshotStager>> {
        Err(io::Error::other("a throwaway node takes no snapshots"))
    }

    fn install(&self, _: &[(Bytes, Bytes)], _: Box<dyn StagedSnapshot>, _: &WriteBatch) {
        unreachable!("no snapshot can be staged")
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        self.records.read().bytes_between(start, end)
    }
}
