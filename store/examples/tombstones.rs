//! Measures what scans cost after many removals: the state engine beside plain RocksDB, in one run. It measures the
//! thread's own CPU time, so other work on the machine hardly matters.
//!
//! `./x cargo run --release -p rangekv-store --example tombstones`

#![allow(clippy::disallowed_methods, reason = "compactions take real time")]

use rangekv_model::eval::{View, Visitor};
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use rangekv_store::engine::{StateEngine, WriteBatch};
use rocksdb::{DB, Options, ReadOptions, WriteOptions};
use std::ops::ControlFlow;
use std::time::Duration;

trait Subject {
    fn write(&self, batch: &WriteBatch);
    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>);
    fn flush(&self);
}

impl Subject for RocksEngine {
    fn flush(&self) {
        StateEngine::flush(self);
    }
    fn write(&self, batch: &WriteBatch) {
        StateEngine::write(self, batch);
    }
    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        View::scan(self, start, end, visit);
    }
}

impl Subject for DB {
    fn flush(&self) {
        DB::flush(self).expect("a flush");
    }
    fn write(&self, batch: &WriteBatch) {
        let mut writes = rocksdb::WriteBatch::default();
        for (key, value) in &batch.puts {
            match value {
                Some(value) => writes.put(key, value),
                None => writes.delete(key),
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.write_opt(writes, &options).expect("a write");
    }
    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(start);
        options.set_iterate_upper_bound(end);
        let mut iterator = self.raw_iterator_opt(options);
        iterator.seek_to_first();
        while let Some((key, value)) = iterator.item() {
            if visit(key, value).is_break() {
                return;
            }
            iterator.next();
        }
    }
}

/// One collection, with elements ordered by place.
struct Elements<'a> {
    subject: &'a dyn Subject,
    id: u8,
}

impl Elements<'_> {
    fn key(&self, place: u64) -> Vec<u8> {
        [&[self.id], &place.to_be_bytes()[..]].concat()
    }

    fn add(&self, places: impl IntoIterator<Item = u64>) {
        let mut batch = WriteBatch::default();
        for place in places {
            batch.put(self.key(place), vec![b'x'; 40]);
        }
        self.subject.write(&batch);
    }

    fn remove(&self, place: u64) {
        let mut batch = WriteBatch::default();
        batch.delete(self.key(place));
        self.subject.write(&batch);
    }

    /// The first elements from `place` on, at most `limit`.
    fn find(&self, place: u64, limit: usize) -> Vec<u64> {
        let mut found = Vec::new();
        let (start, end) = (self.key(place), [self.id + 1]);
        self.subject.scan(&start, &end, &mut |key, _| {
            found.push(u64::from_be_bytes(key[1..].try_into().expect("a place")));
            if found.len() < limit {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        found
    }

    fn pop(&self, from: u64) {
        if let Some(place) = self.find(from, 1).pop() {
            self.remove(place);
        }
    }
}

/// CPU time of this thread, µs.
fn now() -> f64 {
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux");
    let nanoseconds = schedstat.split(' ').next().expect("a number");
    nanoseconds.parse::<f64>().expect("a number") / 1e3
}

/// Mean time of `operation`, µs.
fn time(times: u64, operation: impl FnMut(u64)) -> f64 {
    let start = now();
    (0..times).for_each(operation);
    (now() - start) / times as f64
}

/// Pseudo-random numbers below `n`.
fn scattered(i: u64, n: u64) -> u64 {
    (i + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) % n
}

fn measure(subject: &dyn Subject) -> Vec<(&'static str, f64)> {
    let mut timings = Vec::new();
    let of = |id: u8| Elements { subject, id };

    let jobs = of(20);
    jobs.add(0..60_000);
    timings.push(("first of 60,000 jobs, taken", time(1_000, |_| jobs.pop(0))));
    (1_000..12_000).for_each(|place| jobs.remove(place));
    // The first scan after these removals walks over all their tombstones.
    jobs.pop(0);
    timings.push(("after 12,000", time(200, |_| jobs.pop(0))));
    (12_201..59_000).for_each(|place| jobs.remove(place));
    jobs.pop(0);
    timings.push(("after 59,000", time(200, |_| jobs.pop(0))));

    let window = of(30);
    window.add(0..5_000);
    let hit = |i| {
        window.add([5_000 + i]);
        window.pop(0);
    };
    timings.push(("a hit in a window of 5,000", time(1_000, hit)));
    for i in 1_000..150_000 {
        window.add([5_000 + i]);
        window.remove(i);
    }
    hit(150_000);
    let late = |i| hit(150_001 + i);
    timings.push(("after 300,000 changes", time(200, late)));
    let count = |_| assert_eq!(window.find(0, usize::MAX).len(), 5_000);
    timings.push(("the whole window", time(50, count)));

    let set = of(40);
    set.add(0..100_000);
    let pop = |i| set.pop(scattered(i, 100_000));
    timings.push(("anyone of 100,000, taken", time(1_000, pop)));
    (1_000..90_000).for_each(pop);
    timings.push(("after 90,000", time(1_000, |i| pop(90_000 + i))));
    let all = |_| assert!(set.find(0, usize::MAX).len() > 5_000);
    timings.push(("all that are left", time(50, all)));
    subject.flush();
    std::thread::sleep(Duration::from_secs(3));
    timings.push(("flushed, and compacted", time(50, all)));
    timings
}

/// Scans without tombstones in their way. The subjects take turns, and the best of several rounds counts.
fn lists(subjects: [&dyn Subject; 2]) -> [f64; 2] {
    let mut best = [f64::MAX; 2];
    for _ in 0..20 {
        for (subject, best) in subjects.into_iter().zip(&mut best) {
            let list = Elements { subject, id: 10 };
            let range = |i| assert_eq!(list.find(scattered(i, 99_000), 100).len(), 100);
            *best = best.min(time(1_000, range));
        }
    }
    best
}

fn main() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(RocksConfig::default().memtable_bytes);
    let plain = DB::open(&options, dir.path().join("plain")).expect("a database");
    let engine = RocksEngine::open(&dir.path().join("engine"), &RocksConfig::default());
    let engine = engine.expect("an engine");
    let subjects: [&dyn Subject; 2] = [&plain, &engine];
    for subject in subjects {
        Elements { subject, id: 10 }.add(0..100_000);
    }
    let print = |name: &str, [plain, engine]: [f64; 2]| {
        println!("{name:<30} {plain:>10.1} {engine:>10.1}");
    };
    println!("{:<30} {:>10} {:>10}  µs", "", "RocksDB", "engine");
    print("100 of a list of 100,000", lists(subjects));
    let [plain, engine] = subjects.map(measure);
    for ((name, plain), (_, engine)) in plain.into_iter().zip(engine) {
        print(name, [plain, engine]);
    }
    print("100 of the list again", lists(subjects));
}
