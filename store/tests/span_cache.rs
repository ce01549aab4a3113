//! Narrow scans through the span cache and the write buffer, against a plain map.

use crate::halting::Halting;
use crate::storage_support::{Rng, named, seeds};
use bytes::Bytes;
use rangekv_model::eval::{View, continue_if};
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::engine::span_cache::SpanCache;
use rangekv_store::engine::write_buffer::{BufferedEngine, MemtableLimits};
use rangekv_store::engine::{StateEngine, WriteBatch};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

type Found = Vec<(Vec<u8>, Vec<u8>)>;

fn key(collection: u64, element: u64) -> Bytes {
    format!("set{collection}:{element:03}").into()
}

/// The first `count` records of a scan.
fn first(count: usize, scan: impl FnOnce(rangekv_model::eval::Visitor<'_>)) -> Found {
    let mut found = Vec::new();
    scan(&mut |key, value| {
        assert!(found.len() < count, "visited after a break");
        found.push((key.to_vec(), value.to_vec()));
        continue_if(found.len() < count)
    });
    found
}

fn random_batch(rng: &mut Rng) -> WriteBatch {
    let mut batch = WriteBatch::default();
    if rng.below(40) == 0 {
        let (set, from) = (rng.below(3), rng.below(300));
        batch.clear(
            key(set, from),
            key(set + rng.below(2), from + 1 + rng.below(99)),
        );
    }
    let (set, from, deletes) = (rng.below(3), rng.below(300), rng.below(4));
    for element in from..from + rng.below(30) {
        let bytes_max = if rng.below(300) == 0 { 2_000 } else { 8 };
        let value = (rng.below(3) >= deletes).then(|| rng.bytes(bytes_max));
        batch.puts.push((key(set, element), value));
    }
    batch
}

#[test]
fn scans_show_what_a_map_shows_and_the_cache_keeps_its_bound() {
    for seed in seeds(100) {
        named(seed, || {
            let rng = &mut Rng::new(seed);
            let (records, bytes) = (1 + rng.below(500) as usize, 1 << 20);
            let limits = MemtableLimits { records, bytes };
            let engine = BufferedEngine::new(Arc::new(MemEngine::new()), limits, 7, || {});
            let bytes_max = 4_096 << rng.below(5);
            let (cache, mut map) = (SpanCache::new(bytes_max, seed), BTreeMap::new());
            for _ in 0..1_000 {
                if rng.below(3) == 0 {
                    let batch = random_batch(rng);
                    engine.write(&batch);
                    cache.apply(&batch);
                    for (start, end) in &batch.delete_ranges {
                        map.retain(|key, _| key < start || end <= key);
                    }
                    for (key, value) in batch.puts {
                        map.remove(&key);
                        map.extend(value.map(|value| (key, value)));
                    }
                }
                let (set, reverse) = (rng.below(3), rng.below(2) == 0);
                let [start, end] = [(); 2].map(|()| key(set, rng.below(340)));
                let count = 1 << rng.below(9);
                let found = first(count, |visit| {
                    cache.scan(&engine, (&start, &end), reverse, visit)
                });
                assert_eq!(
                    found,
                    first(count, |visit| map
                        .scan_directed(&start, &end, reverse, visit))
                );
                assert!(cache.bytes() <= bytes_max);
            }
        });
    }
}

#[test]
fn a_queue_is_scanned_without_the_engine_and_leaves_no_pages_behind() {
    let calls = Arc::new(AtomicU64::new(0));
    let counted = calls.clone();
    let engine = Halting(MemEngine::new(), move || _ = counted.fetch_add(1, Relaxed));
    let (cache, job) = (SpanCache::new(1 << 20, 7), |n: u64| format!("jobs{n:08}"));
    for n in 0..20_000 {
        let mut batch = WriteBatch::default();
        batch.put(job(n + 500), vec![0; 100]);
        batch.delete(job(n));
        engine.write(&batch);
        cache.apply(&batch);
        let before = calls.load(Relaxed);
        let head = first(1, |visit| {
            cache.scan(&engine, (b"jobs0", b"jobs1"), false, visit)
        });
        assert_eq!(head[0].0, job(500.max(n + 1)).as_bytes());
        if n < 2 {
            first(1_000, |visit| {
                cache.scan(&engine, (b"jobs0", b"jobs1"), false, visit)
            });
        } else {
            assert_eq!(calls.load(Relaxed), before, "job {n}");
        }
    }
    assert!(cache.bytes() < 200_000, "{}", cache.bytes());
}

#[test]
fn a_scan_that_a_write_has_overtaken_leaves_no_page() {
    let (engine, cache) = (MemEngine::new(), SpanCache::new(1 << 20, 7));
    let write = |element| {
        let mut batch = WriteBatch::default();
        batch.put(key(0, element), "");
        engine.write(&batch);
        cache.apply(&batch);
    };
    write(5);
    for (earlier, count) in [(4, 1), (3, 2), (2, 3)] {
        let mut found = 0;
        cache.scan(
            &*engine.snapshot(),
            (&key(0, 0), &key(0, 9)),
            false,
            &mut |_, _| {
                found += 1;
                write(earlier);
                continue_if(true)
            },
        );
        assert_eq!(found, count);
    }
}
