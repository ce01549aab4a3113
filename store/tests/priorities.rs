//! The priorities of RocksDB's threads. In a process of its own, because all engines of a process share them.

#![allow(clippy::disallowed_methods, reason = "real threads take real time")]

use rangekv_store::engine::StateEngine;
use rangekv_store::engine::rocks::threads::{BACKGROUND, CompactionThreads};
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use rangekv_testing::in_own_process;
use std::fs;
use std::time::{Duration, Instant};

/// The niceness of each thread with this name, in ascending order (proc(5)).
fn niceness(name: &str) -> Vec<i32> {
    let tasks = fs::read_dir("/proc/self/task").expect("Linux has it");
    let stats = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("stat")).ok());
    let mut found: Vec<i32> = stats
        .filter_map(|stat| {
            let (head, fields) = stat.rsplit_once(") ")?;
            let nice = fields.split(' ').nth(16)?.parse().expect("a number");
            head.ends_with(&format!("({name}")).then_some(nice)
        })
        .collect();
    found.sort_unstable();
    found
}

/// Threads end when they get to it.
fn until_there_are(name: &str, wanted: &[i32]) {
    let began = Instant::now();
    while niceness(name) != wanted {
        let found = niceness(name);
        assert!(
            began.elapsed() < Duration::from_secs(60),
            "{name}: {found:?}, not {wanted:?}"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn compactions_yield_until_they_are_behind_and_flushes_never_do() {
    in_own_process(|| {
        let own = niceness("priorities::com")[0];
        let yielding = (own + BACKGROUND).min(19);
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        until_there_are("rocksdb:low", &[yielding]);
        assert_eq!(niceness("rocksdb:high"), [own]);
        engine.keep_pace();
        assert_eq!(niceness("rocksdb:low"), [yielding], "nothing is behind");

        let compactions = CompactionThreads::start().expect("they run already");
        compactions.keep_pace(20);
        until_there_are("rocksdb:low", &[own, yielding]);
        compactions.keep_pace(0);
        until_there_are("rocksdb:low", &[yielding]);
    });
}
