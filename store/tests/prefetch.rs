//! A prefetch finds the elements that a command needs from disk, and brings them into memory.
#![cfg(feature = "rocks")]

use crate::alone;
use crate::driven;

use driven::{Store, now, redis};
use rangekv_proto::ClusterVersion;
use rangekv_store::engine::StateEngine;
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use rangekv_store::prefetch::PrefetchRequest;
use std::sync::Arc;

#[test]
fn a_prefetch_reads_the_elements_of_its_command_and_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(RocksEngine::open(dir.path(), &RocksConfig::default()).unwrap());
    let mut store = Store::over(engine.clone(), ClusterVersion::CURRENT);
    // Each field has a block to itself.
    for field in 0..10 {
        store.ask(&redis(&format!("HSET h {field} {}", "v".repeat(70_000))));
    }
    for _ in 0..10 {
        store.ask(&redis(&format!("RPUSH l {}", "v".repeat(70_000))));
    }
    engine.flush();
    let ask = |line: &str| {
        let (evaluator, command) = redis(line);
        PrefetchRequest {
            range: alone::RANGE,
            version: 1,
            leader: None,
            evaluator,
            command,
        }
    };
    let is_cold = |line: &str| store.reader.may_need_disk(&ask(line), now(store.began));
    let prefetch = |line: &str| store.reader.prefetch(&ask(line), now(store.began));
    assert!(is_cold("HLEN h"));
    prefetch("HLEN h");
    assert!(!is_cold("HLEN h"), "the key's metadata record is there");
    // One field shares the block of that record.
    let mut on_disk = (0..10).filter(|field| is_cold(&format!("HEXISTS h {field}")));
    for command in ["HSTRLEN", "HDEL", "HLEN h ; HEXISTS"] {
        let line = &format!("{command} h {}", on_disk.next().expect("a cold field"));
        assert!(is_cold(line), "{line}: to ask reads no file");
        prefetch(line);
        assert!(!is_cold(line), "{line}");
    }
    prefetch("LLEN l");
    assert!(is_cold("LRANGE l 5 6"), "a scan");
    prefetch("LRANGE l 5 6");
    assert!(!is_cold("LRANGE l 5 6") && is_cold("LRANGE l 2 3"));
    assert_eq!(store.ask(&redis("HLEN h")), ":10\r\n");
}
