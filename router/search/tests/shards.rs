//! The life of shards: they are there before the first query, and read no record without need.

use crate::cluster::Cluster;
use rangekv_model_search::StoreIndexes;
use rangekv_router_search::follow_catalogs;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// An index of 300 documents.
fn filled() -> Cluster {
    let cluster = Cluster::new(1 << 30);
    cluster.run("FT.CREATE i PREFIX 2 doc: doc:1 SCHEMA n NUMERIC");
    for n in 0..300 {
        cluster.run(&format!("HSET doc:{n} n {n}"));
    }
    cluster
}

/// The store forgets all, and hears only that the database has indexes.
fn restart(cluster: &mut Cluster, memory_bytes: usize) -> Arc<StoreIndexes> {
    let journals = Box::new(cluster.store.clone());
    let indexes = Arc::new(StoreIndexes::new(journals, None, memory_bytes));
    cluster.model.indexes = indexes.clone();
    futures::executor::block_on(follow_catalogs(&indexes, &*cluster, &[cluster.db]));
    indexes.tick();
    indexes
}

/// The records that shards have read since the last call.
fn reads(cluster: &Cluster) -> usize {
    cluster.store.0.lock().reads.swap(0, Relaxed)
}

fn count(cluster: &Cluster) -> String {
    cluster.run("FT.SEARCH i * LIMIT 0 0")
}

#[test]
fn a_store_that_was_never_asked_is_current() {
    let mut cluster = filled();
    let indexes = restart(&mut cluster, 1 << 30);
    cluster.run("DEL doc:5");
    indexes.tick();
    assert!(reads(&cluster) >= 300);
    assert_eq!(indexes.building(), 0);
    assert_eq!((count(&cluster), reads(&cluster)), ("[299]".into(), 0));
}

#[test]
fn splits_and_merges_read_only_what_was_written() {
    let mut cluster = filled();
    let indexes = restart(&mut cluster, 1 << 30);
    for (n, cuts) in [&[2_000, 5_000, 9_000][..], &[], &[7_000]]
        .iter()
        .enumerate()
    {
        reads(&cluster);
        cluster.run(&format!("DEL doc:{n}"));
        cluster.store.0.lock().cuts = cuts.iter().copied().collect();
        assert_eq!(count(&cluster), format!("[{}]", 299 - n));
        assert_eq!(reads(&cluster), 1);
        indexes.tick();
        indexes.tick();
    }
}

#[test]
fn small_indexes_share_a_pass_that_skips_other_keys() {
    let mut cluster = Cluster::new(1 << 30);
    for n in 0..3_000 {
        cluster.run(&format!("SET other:{{{}}}{n} x", n % 10));
    }
    for n in 0..30 {
        cluster.run(&format!("FT.CREATE i{n} PREFIX 1 p{n}: SCHEMA n NUMERIC"));
        cluster.run(&format!("HSET p{n}:{{3}} n 1"));
    }
    // First the queries build the shards, then the background does.
    for n in 0..30 {
        assert_eq!(cluster.run(&format!("FT.SEARCH i{n} * LIMIT 0 0")), "[1]");
    }
    let records = reads(&cluster);
    assert!(records < 1_000, "{records}");
    restart(&mut cluster, 1 << 30);
    let records = reads(&cluster);
    assert!(records < 1_000, "{records}");
    assert_eq!(cluster.run("FT.SEARCH i7 * NOCONTENT"), "[1 p7:{3}]");
}

#[test]
fn a_query_completes_a_build_beside_writes() {
    let cluster = Cluster::new(1 << 30);
    cluster.store.0.lock().cuts.clear();
    cluster.run("FT.CREATE i SCHEMA n NUMERIC");
    let key = |n: usize| format!("{n:01000}x");
    (0..1_500).for_each(|n| drop(cluster.run(&format!("HSET {} n 1", key(n)))));
    cluster.model.indexes.refresh();
    assert!(cluster.model.indexes.build());
    assert_eq!(cluster.model.indexes.building(), 1);
    (0..100).for_each(|n| drop(cluster.run(&format!("DEL {}", key(n)))));
    assert_eq!(count(&cluster), "[1400]");
}

#[test]
fn only_writes_add_to_the_backlog() {
    let mut cluster = filled();
    let indexes = restart(&mut cluster, 1 << 30);
    let measure = || indexes.measure()[&cluster.db];
    let built = measure();
    assert!(built.read_bytes > 300 * 80, "{built:?}");
    assert_eq!(built.written_bytes, 0);
    cluster.run("HSET doc:1 n 0");
    cluster.run("HSET other n 0");
    let written = measure();
    assert!((80..160).contains(&written.written_bytes), "{written:?}");
    indexes.tick();
    let paid = measure();
    assert_eq!(paid.written_bytes, 0);
    assert_eq!(paid.read_bytes as i64, written.written_bytes);
}

#[test]
fn writes_that_keep_a_build_from_listing_are_reported() {
    let cluster = Cluster::new(1 << 30);
    cluster.store.0.lock().cuts.clear();
    cluster.run("FT.CREATE i SCHEMA n NUMERIC");
    let indexes = &cluster.model.indexes;
    let blocks_build_after = |writes: usize| {
        (0..writes).for_each(|n| drop(cluster.run(&format!("HSET {n:01000}x n {writes}"))));
        indexes.measure()[&cluster.db].blocks_build
    };
    indexes.refresh();
    assert!(!blocks_build_after(100));
    assert!(blocks_build_after(300));
    indexes.tick();
    assert!(!blocks_build_after(400), "it is built");
}

#[test]
fn a_shard_without_space_is_reported() {
    let mut cluster = filled();
    assert_eq!(restart(&mut cluster, 0).failures().len(), 3);
    assert_eq!(count(&cluster), "[300]");
}
