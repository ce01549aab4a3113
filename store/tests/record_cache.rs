//! The record cache, asked by one thread. `threads` has the races.

use bytes::Bytes;
use proptest::prelude::*;
use rangekv_model::eval::View;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::engine::record_cache::CachedEngine;
use rangekv_store::engine::{StateEngine, WriteBatch};
use rangekv_store::metrics::SampleValue;
use std::sync::Arc;

/// Longer records are not cached, bytes.
const RECORD_BYTES_MAX: usize = 4 << 10;

fn put(key: &[u8], value: Option<&[u8]>) -> WriteBatch {
    let mut batch = WriteBatch::default();
    let value = value.map(Bytes::copy_from_slice);
    batch.puts.push((Bytes::copy_from_slice(key), value));
    batch
}

fn metric(cached: &CachedEngine<MemEngine>, name: &str) -> u64 {
    let families = cached.families();
    let family = families.iter().find(|family| family.name == name);
    match family.expect("a metric of the cache").samples[0].value {
        SampleValue::Whole(number) => number,
        _ => panic!("{name} is no number"),
    }
}

fn hits(cached: &CachedEngine<MemEngine>) -> u64 {
    metric(cached, "rangekv_record_cache_hits_total")
}

#[test]
fn what_was_read_is_known_also_after_it_is_written() {
    let cached = CachedEngine::new(Arc::new(MemEngine::new()), (1 << 16, 0), 7);
    assert_eq!(cached.get(b"k"), None);
    cached.write(&put(b"k", Some(b"1")));
    assert_eq!((cached.get(b"k"), hits(&cached)), (Some("1".into()), 1));
    cached.write(&put(b"k", None));
    assert_eq!((cached.get(b"k"), hits(&cached)), (None, 2));
    // Records that are too long, and the store's local records.
    cached.write(&put(b"k", Some(&[0; RECORD_BYTES_MAX])));
    cached.write(&put(&[0, 1], Some(b"applied")));
    for _ in 0..2 {
        assert_eq!(cached.get(b"k").map(|v| v.len()), Some(RECORD_BYTES_MAX));
        assert_eq!(cached.get(&[0, 1]), Some("applied".into()));
    }
    assert_eq!(hits(&cached), 2);
}

#[test]
fn it_stays_within_its_bytes() {
    let cached = CachedEngine::new(Arc::new(MemEngine::new()), (1 << 16, 0), 7);
    for i in 0..10_000_u32 {
        let key = [&[1], &i.to_be_bytes()[..]].concat();
        cached.write(&put(&key, Some(&[3; 100])));
        assert_eq!(cached.get(&key).map(|v| v.len()), Some(100));
    }
    let bytes = metric(&cached, "rangekv_record_cache_bytes");
    assert!((1 << 14..=1 << 16).contains(&bytes), "{bytes}");
}

proptest! {
    /// After any operations, the cache answers as the engine behind it does.
    #[test]
    fn it_shows_what_the_engine_shows(
        steps in prop::collection::vec((0..7_u8, 1..9_u8, any::<u8>()), 1..200)
    ) {
        let engine = Arc::new(MemEngine::new());
        let cached = CachedEngine::new(engine.clone(), (1 << 10, 0), 7);
        for (step, key, value) in steps {
            let bounds = || (Bytes::from(vec![key]), Bytes::from(vec![key + value % 4]));
            match step {
                0 => cached.write(&put(&[key], None)),
                1 | 2 => {
                    let mut batch = put(&[key], Some(&[value]));
                    batch.put(vec![key % 3 + 1], vec![value, key]);
                    cached.write(&batch);
                }
                3 => {
                    let mut batch = put(&[key], Some(&[value]));
                    batch.delete_ranges.push(bounds());
                    cached.write(&batch);
                }
                4 => {
                    let mut stager = cached.stage().unwrap();
                    let (start, end) = bounds();
                    if start < end {
                        stager.add(&start, &[value; 3]).unwrap();
                    }
                    let staged = stager.finish().unwrap();
                    let puts = put(&[0, 9], Some(&[value]));
                    cached.install(&[(start, end)], staged, &puts);
                }
                // Removes the records of cleared spans.
                5 => cached.keep_pace(),
                _ => {}
            }
            for key in 1..9_u8 {
                if value % 2 == 0 || key % 2 == 0 {
                    prop_assert_eq!(cached.get(&[key]), engine.get(&[key]));
                }
            }
        }
    }
}
