//! The write buffer: a writer, the thread that moves memtables, and a reader.

#[path = "../../src/engine/write_buffer.rs"]
mod buffered;

use crate::engine::mem::MemEngine;
use crate::engine::{Snapshot, SnapshotStager, StagedSnapshot, StateEngine, WriteBatch};
use crate::halting::Halting;
use crate::sync::{AtomicU64, explore};
use buffered::{BufferedEngine, MemtableLimits};
use rangekv_model::eval::View;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const KEYS: [&[u8]; 2] = [b"k", b"l"];

/// A write buffer before an engine whose operations loom puts in every order.
fn buffer() -> Arc<BufferedEngine<impl StateEngine>> {
    let operations = AtomicU64::new(0);
    let halt = move || {
        operations.fetch_add(1, Ordering::AcqRel);
    };
    let engine = Arc::new(Halting(MemEngine::new(), halt));
    let buffer = BufferedEngine::new(engine, MemtableLimits::default(), 7, || {});
    // Uses the locks and atomics that all threads share.
    buffer.write(&batch(0));
    buffer.settle();
    Arc::new(buffer)
}

fn batch(value: u8) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for key in KEYS {
        batch.put(key, vec![value]);
    }
    batch
}

fn values(view: &dyn View) -> [u8; 2] {
    KEYS.map(|key| view.get(key).expect("a record")[0])
}

#[test]
fn nobody_sees_an_older_value_again_nor_half_of_a_batch() {
    // A batch that clears a span passes the write buffer by.
    let mut clearing = batch(2);
    clearing.delete_ranges.push(("x".into(), "z".into()));
    for last in [batch(2), clearing] {
        explore(move || {
            let buffer = buffer();
            buffer.write(&batch(1));
            let (mover, worker, last) = (buffer.clone(), buffer.clone(), last.clone());
            let mover = loom::thread::spawn(move || _ = mover.settle());
            let worker = loom::thread::spawn(move || {
                worker.write(&last);
                assert_eq!(values(&*worker), [2, 2]);
            });
            let before = values(&*buffer);
            let at_once = values(&*buffer.snapshot());
            assert_eq!(at_once[0], at_once[1]);
            let seen = [[1, 1], before, at_once, values(&*buffer)].concat();
            assert!(seen.is_sorted(), "{seen:?}");
            mover.join().unwrap();
            worker.join().unwrap();
            assert_eq!(values(buffer.settle()), [2, 2]);
        });
    }
}
