//! The record cache. Its hash table has locks of its own, which loom does not know: each lookup is one step.

#[path = "../../src/engine/record_cache.rs"]
mod record_cache;

use crate::engine::mem::MemEngine;
use crate::engine::{Snapshot, SnapshotStager, StagedSnapshot, StateEngine, WriteBatch};
use crate::halting::Halting;
use crate::sync::{AtomicU64, explore};
use rangekv_model::eval::View;
use record_cache::CachedEngine;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const KEY: &[u8] = b"k";
/// Written with it. Their stripes follow that of [`KEY`], so that loom halts a write between its stripes.
const OTHERS: [&[u8]; 3] = [b"l", b"m", b"n"];

/// A cache of an engine whose operations loom puts in every order.
fn cache() -> Arc<CachedEngine<impl StateEngine>> {
    let operations = AtomicU64::new(0);
    let halt = move || {
        operations.fetch_add(1, Ordering::AcqRel);
    };
    let cached = CachedEngine::new(Arc::new(Halting(MemEngine::new(), halt)), (1 << 10, 0), 7);
    write(&cached, 0);
    // Uses the atomics that all threads share.
    assert_eq!(cached.get(b"none"), None);
    Arc::new(cached)
}

fn batch(value: u8) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for key in [KEY].iter().chain(&OTHERS) {
        batch.put(*key, vec![value]);
    }
    batch
}

fn write(cached: &CachedEngine<impl StateEngine>, value: u8) {
    cached.write(&batch(value));
}

fn value(view: &dyn View) -> u8 {
    view.get(KEY).expect("a record")[0]
}

/// A snapshot bypasses the cache.
#[test]
fn nobody_sees_an_older_value_again() {
    explore(|| {
        let cached = cache();
        let worker = cached.clone();
        let worker = loom::thread::spawn(move || {
            write(&worker, 1);
            assert_eq!(value(&*worker), 1);
            write(&worker, 2);
        });
        let mut seen = 0;
        for _ in 0..2 {
            for now in [value(&*cached), value(&*cached.snapshot())] {
                assert!(now >= seen, "{now} after {seen}");
                seen = now;
            }
        }
        worker.join().unwrap();
        assert_eq!(value(&*cached), 2);
    });
}

/// Its records stay in the cache for a while, and another thread removes them.
#[test]
fn nobody_finds_a_record_again_whose_span_was_cleared() {
    explore(|| {
        let cached = cache();
        value(&*cached);
        let worker = cached.clone();
        let worker = loom::thread::spawn(move || {
            let mut clearing = WriteBatch::default();
            clearing.clear(KEY.into(), "z".into());
            worker.write(&clearing);
            assert_eq!(worker.get(KEY), None);
            worker.keep_pace();
        });
        let mut is_gone = false;
        let found = [cached.get(KEY), cached.snapshot().get(KEY), cached.get(KEY)];
        for value in found {
            assert!(value.is_none() || !is_gone, "it is there again");
            is_gone = value.is_none();
        }
        worker.join().unwrap();
        assert_eq!(cached.get(KEY), None);
    });
}

#[test]
fn of_two_writes_at_a_time_the_engine_s_last_one_stays() {
    let mut clearing = batch(1);
    clearing.delete_ranges.push((KEY.into(), "z".into()));
    for batch in [batch(1), clearing] {
        explore(move || {
            let cached = cache();
            value(&*cached);
            let other = cached.clone();
            let other = loom::thread::spawn(move || write(&other, 2));
            cached.write(&batch);
            other.join().unwrap();
            assert_eq!(value(&*cached), value(&*cached.snapshot()));
        });
    }
}
