//! Two threads for replicas that lag: one reads the log for other stores, and one installs received snapshots. No
//! client's command can hold them up.
//!
//! A store that comes back lags in all its ranges. If all were served at once, its worker would get tens of megabytes in one
//! round, and the messages of clients' writes would wait behind them on the link. So the reads follow the clients' pace.
//! They stay ahead of the writes, however long clients wait: otherwise the replica would never catch up. While a range
//! needs a replica for its majority, all reads go at full speed: that range's read may wait behind the others.

use super::mailbox::Mailbox;
use crate::clock;
use crate::rate_limiter::{RATE_MAX, RaftLogGrowth, RateLimiter};
use rangekv_store::engine::rocks::threads::{BACKGROUND, lower_priority};
use rangekv_store::event::Event;
use rangekv_store::metrics::Metrics;
use rangekv_store::replica::catch_up::LogReadJob;
use rangekv_store::replica::install::InstallJob;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};

const ALIVE: &str = "the thread lives as long as its sender";
/// The least rate of the reads, bytes per second.
const RATE_MIN: u64 = 1 << 20;
/// The reads are at least so many times as quick as the writes to this store's log, for each replica that lags. It then makes up for an hour
/// in 20 minutes.
const LEAD: u64 = 4;

/// The threads end when this is dropped.
pub struct CatchUpThreads {
    reads: Sender<LogReadJob>,
    /// So many of them are urgent.
    urgent: Arc<AtomicUsize>,
    installations: Sender<InstallJob>,
}

impl CatchUpThreads {
    /// Starts the threads. Results go to `mailbox`.
    pub fn start(mailbox: &Arc<Mailbox>, metrics: Arc<Metrics>) -> io::Result<Self> {
        let (reads, to_read) = channel::<LogReadJob>();
        let rate_limiter = RateLimiter::new(RATE_MIN..=RATE_MAX, mailbox.clone());
        let urgent = Arc::<AtomicUsize>::default();
        let waiting = urgent.clone();
        let (mut growth, results) = (RaftLogGrowth::default(), mailbox.clone());
        crate::spawn_thread("catch-up", move || {
            lower_priority(BACKGROUND);
            for read in to_read {
                let writes = growth.rate(clock::mono_ns(), metrics.log_bytes.get());
                let rate_min = match waiting.fetch_sub(read.is_urgent.into(), Ordering::Relaxed) {
                    0 => LEAD * read.lagging * writes,
                    _ => RATE_MAX,
                };
                let read = read.run();
                rate_limiter.wait(read.bytes(), rate_min);
                results.push(Event::EntriesRead(read));
            }
        })?;
        let (installations, to_install) = channel::<InstallJob>();
        let results = mailbox.clone();
        // At normal priority: RocksDB stops all writes for a part of an installation.
        crate::spawn_thread("install", move || {
            for installation in to_install {
                results.push(Event::Installed(installation.run()));
            }
        })?;
        Ok(CatchUpThreads {
            reads,
            urgent,
            installations,
        })
    }

    /// Has entries read. Never blocks.
    pub fn read(&self, read: LogReadJob) {
        self.urgent
            .fetch_add(read.is_urgent.into(), Ordering::Relaxed);
        self.reads.send(read).expect(ALIVE);
    }

    /// Has a snapshot installed. Never blocks.
    pub fn install(&self, installation: InstallJob) {
        self.installations.send(installation).expect(ALIVE);
    }
}
