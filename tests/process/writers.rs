//! Threads that write through random nodes until a test stops them.

use crate::client_pool::ClientPool;
use crate::ledger::{Ledger, Outcome, Record, WriteKind};
use rand::RngExt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Timeout for a reply: longer than the 5 s after which a node itself gives up.
const REPLY_MAX: Duration = Duration::from_secs(7);

/// Number of keys that each writer uses at the same time.
const OPEN_KEYS: usize = 12;

/// After this many writes a key is replaced by a new one.
const WRITES_PER_KEY_MAX: usize = 40;

/// Running writer threads. Dropping them stops them.
pub struct Writers {
    threads: Vec<JoinHandle<Ledger>>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    acknowledged: AtomicU64,
    failed: AtomicU64,
}

impl Writers {
    /// Starts `threads` writers through `addresses`. Their keys begin with `name`.
    pub fn start(name: &str, threads: usize, addresses: &[SocketAddr]) -> Writers {
        let shared = Arc::new(Shared::default());
        let start = |n: usize| {
            let (shared, addresses) = (shared.clone(), addresses.to_vec());
            let prefix = format!("{name}{n}");
            std::thread::spawn(move || run(&prefix, n as u64, &addresses, &shared))
        };
        Writers {
            threads: (0..threads).map(start).collect(),
            shared: shared.clone(),
        }
    }

    /// Waits until `more` further writes have been acknowledged, at any rate. Fails if none is
    /// acknowledged for `time_budget`.
    pub fn wait_for(&self, more: u64, time_budget: Duration) {
        let acknowledged = || self.shared.acknowledged.load(Ordering::Relaxed);
        let before = acknowledged();
        let (mut seen, mut seen_at) = (before, Instant::now());
        while seen < before + more {
            if acknowledged() > seen {
                (seen, seen_at) = (acknowledged(), Instant::now());
            }
            assert!(
                seen_at.elapsed() < time_budget,
                "{} of {more} writes, and then none for {time_budget:?}",
                seen - before
            );
            assert!(
                !self.threads.iter().any(JoinHandle::is_finished),
                "a writer failed"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Number of writes so far that got an error or no reply.
    pub fn failed(&self) -> u64 {
        self.shared.failed.load(Ordering::Relaxed)
    }

    /// Stops the writers and returns the record of their writes.
    pub fn finish(mut self) -> Ledger {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut all = Ledger::default();
        for thread in self.threads.drain(..) {
            all.merge(thread.join().expect("a writer failed"));
        }
        all
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

fn run(prefix: &str, seed: u64, addresses: &[SocketAddr], shared: &Shared) -> Ledger {
    let mut pool = ClientPool::new(addresses, REPLY_MAX, seed);
    let mut ledger = Ledger::default();
    let mut keys = 0;
    let mut new_record = || {
        keys += 1;
        let kind = [WriteKind::Register, WriteKind::Journal][keys % 2];
        Record::new(format!("{prefix}-{keys}"), kind)
    };
    let mut open: Vec<Record> = (0..OPEN_KEYS).map(|_| new_record()).collect();
    while !shared.stop.load(Ordering::Relaxed) {
        let record = &mut open[pool.random.random_range(0..OPEN_KEYS)];
        let (at, client) = pool.pick();
        let started = Instant::now();
        match record.write(client) {
            Outcome::Acknowledged => {
                shared.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            Outcome::Refused | Outcome::Unknown => {
                shared.failed.fetch_add(1, Ordering::Relaxed);
                pool.avoid(at, started.elapsed());
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        if !record.is_open() || record.writes.len() >= WRITES_PER_KEY_MAX {
            ledger.push(std::mem::replace(record, new_record()));
        }
    }
    open.into_iter().for_each(|record| ledger.push(record));
    ledger
}
