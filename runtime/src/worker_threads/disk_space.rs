//! Watches how full the disk is. Below a reserve, only writes that free space are accepted. The raft log and
//! the state engine need some space to go on, and a store that runs out of it must stop. The last of the
//! space is [`Ballast`].

use super::ballast::Ballast;
use super::mailbox::Mailbox;
use parking_lot::Mutex;
use rangekv_store::engine::StateEngine;
use rangekv_store::event::Event;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The directory's own size is counted every so many checks.
const COUNT_EVERY: u64 = 10;
/// While the disk is full, space is reclaimed every so many checks.
const RECLAIM_EVERY: u64 = 5;
/// A full disk that has had its reserve for so many checks in a row has space again.
const SETTLED_POLLS: u32 = 10;

/// The share of the free space that old entries of the raft log may take.
const LOG_SHARE: u64 = 8;

/// The latest metrics.
#[derive(Default)]
pub struct DiskSpaceMonitor {
    path: PathBuf,
    free_bytes: AtomicU64,
    used_bytes: AtomicU64,
    used_percent: AtomicU64,
    full: AtomicBool,
    write_stop: Mutex<Option<&'static str>>,
    staging: Arc<()>,
}

impl DiskSpaceMonitor {
    /// Looks once.
    pub fn new(path: &Path) -> std::io::Result<Arc<Self>> {
        let watch = DiskSpaceMonitor {
            path: path.to_path_buf(),
            free_bytes: AtomicU64::new(free_bytes(path)?),
            used_bytes: AtomicU64::new(directory_bytes(path)),
            ..DiskSpaceMonitor::default()
        };
        Ok(Arc::new(watch))
    }

    /// For a throwaway node, whose memory stands in for a disk. It is run by [`watch_memory`](Self::watch_memory).
    pub fn without_disk() -> Arc<Self> {
        Arc::new(DiskSpaceMonitor {
            free_bytes: AtomicU64::new(crate::procfs::usable_memory().unwrap_or(1 << 30)),
            ..DiskSpaceMonitor::default()
        })
    }

    /// Counts the disk as full long before memory is [short](crate::memory), when even deletions would be refused.
    pub async fn watch_memory(self: Arc<Self>, mailbox: Arc<Mailbox>) {
        let half = self.free_bytes() / 2;
        loop {
            crate::memory::give_back();
            let used = crate::procfs::memory().map_or(0, |it| it.own_bytes);
            let full = used > half;
            if self.full.swap(full, Ordering::Relaxed) != full {
                mailbox.push(Event::DiskFull(full));
            }
            // The process grows by less than a byte in a nanosecond.
            let wait = Duration::from_nanos(half.saturating_sub(used));
            tokio::time::sleep(wait.clamp(POLL_INTERVAL / 50, POLL_INTERVAL)).await;
        }
    }

    /// Bytes that this process may still write.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Bytes in the data directory.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// The used share of the file system, as `df` counts.
    pub fn used_percent(&self) -> u64 {
        self.used_percent.load(Ordering::Relaxed)
    }

    /// As [`StateEngine::write_stop`], at the last check.
    pub fn write_stop(&self) -> Option<&'static str> {
        *self.write_stop.lock()
    }

    /// A large snapshot arrives, until the result is dropped.
    pub fn begin_staging(&self) -> Arc<()> {
        self.staging.clone()
    }

    /// Whether a large snapshot is arriving.
    pub fn is_staging(&self) -> bool {
        Arc::strong_count(&self.staging) > 1
    }

    /// Whether so little is free that only what frees space is written.
    pub fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Why only deletions are carried out; `None` if there is space.
    pub fn failure(&self) -> Option<String> {
        let free = self.free_bytes();
        self.is_full()
            .then(|| format!("the disk is almost full: {free} bytes are free"))
    }

    /// Looks every second, and tells the worker when the free space passes `reserve`, and how much of the raft log it
    /// may keep for others: `log_bytes_max`, or less if little is free. The log behind a snapshot may grow until it is as large
    /// as what is still free.
    /// Also has `engine` keep its compactions' pace, and give back what deletions have freed.
    pub async fn run(
        self: Arc<Self>,
        mailbox: Arc<Mailbox>,
        engine: Arc<dyn StateEngine>,
        reserve: u64,
        log_bytes_max: u64,
    ) {
        let mut reclaiming: Option<JoinHandle<()>> = None;
        let mut told_bytes = u64::MAX;
        let mut detector = FullDiskDetector::default();
        let ballast = Ballast::of(&self.path, reserve);
        for poll in 0..u64::MAX {
            match space(&self.path) {
                Ok((free, used_percent)) => {
                    self.free_bytes.store(free, Ordering::Relaxed);
                    self.used_percent.store(used_percent, Ordering::Relaxed);
                }
                Err(error) => tracing::error!(%error, "the free space of the disk is unknown"),
            }
            if poll % COUNT_EVERY == 0 {
                let this = self.clone();
                let count = move || {
                    let used = directory_bytes(&this.path);
                    this.used_bytes.store(used, Ordering::Relaxed);
                };
                if let Err(error) = tokio::task::spawn_blocking(count).await {
                    tracing::error!(%error, "counting the data directory");
                }
            }
            match ballast.balance(self.free_bytes(), reserve) {
                Ok(false) => {}
                Ok(true) => {
                    tracing::error!("the disk is full: the room kept for deletions is used")
                }
                Err(error) => tracing::warn!(%error, "no room can be kept for deletions"),
            }
            let full = detector.poll(self.free_bytes(), reserve);
            if full != self.is_full() {
                self.full.store(full, Ordering::Relaxed);
                mailbox.push(Event::DiskFull(full));
                let free = self.free_bytes();
                if full {
                    tracing::error!(
                        free,
                        reserve,
                        "the disk is almost full: only deletions are carried out where this store leads"
                    )
                } else {
                    tracing::info!(free, "the disk has room again")
                }
            }
            let spare = if full { 0 } else { self.free_bytes() };
            if spare.abs_diff(told_bytes) > told_bytes / 8 {
                told_bytes = spare;
                mailbox.push(Event::KeepLog {
                    history_bytes: log_bytes_max.min(spare / LOG_SHARE),
                    pinned_bytes: spare.saturating_sub(reserve.saturating_mul(2)),
                });
            }
            let (this, paced) = (self.clone(), engine.clone());
            let pace = move || {
                paced.keep_pace();
                let stop = paced.write_stop();
                *this.write_stop.lock() = stop;
            };
            if let Err(error) = tokio::task::spawn_blocking(pace).await {
                tracing::error!(%error, "pacing compactions");
            }
            let is_idle = reclaiming.as_ref().is_none_or(JoinHandle::is_finished);
            if is_idle && !full {
                let engine = engine.clone();
                reclaiming = Some(tokio::task::spawn_blocking(move || {
                    engine.compact_cleared()
                }));
            } else if is_idle && poll % RECLAIM_EVERY == 0 {
                let (engine, path) = (engine.clone(), self.path.clone());
                reclaiming = Some(tokio::task::spawn_blocking(move || {
                    engine.reclaim(&|| free_bytes(&path).unwrap_or(0), enough(reserve));
                }));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// What a full disk tries to get free: a quarter more than the reserve.
fn enough(reserve: u64) -> u64 {
    reserve + reserve / 4
}

/// Decides whether a disk counts as full, without flapping at the edge.
#[derive(Default)]
struct FullDiskDetector {
    /// Looks for which the disk still counts as full, unless [`enough`] is free. A small disk may never have that much.
    polls_left: u32,
}

impl FullDiskDetector {
    /// Whether the disk counts as full now.
    fn poll(&mut self, free: u64, reserve: u64) -> bool {
        self.polls_left = if free < reserve {
            SETTLED_POLLS
        } else if free < enough(reserve) {
            self.polls_left.saturating_sub(1)
        } else {
            0
        };
        self.polls_left > 0
    }
}

/// Bytes that this process may still write to the file system of `path`.
pub fn free_bytes(path: &Path) -> std::io::Result<u64> {
    Ok(space(path)?.0)
}

/// The free bytes, and the used share in percent. Like `df`, it leaves out the blocks that only root may use.
fn space(path: &Path) -> std::io::Result<(u64, u64)> {
    let stat = rustix::fs::statvfs(path)?;
    let used = stat.f_blocks.saturating_sub(stat.f_bfree);
    let percent = (used * 100).div_ceil((used + stat.f_bavail).max(1));
    Ok((stat.f_bavail * stat.f_frsize, percent))
}

/// Files come and go while they are counted: what can't be read counts nothing.
pub(super) fn directory_bytes(path: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(path) else {
        return 0;
    };
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => directory_bytes(&entry.path()),
        Ok(meta) => meta.len(),
        Err(_) => 0,
    };
    entries.flatten().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_begins_at_the_reserve_and_ends_a_quarter_above() {
        let mut detector = FullDiskDetector::default();
        let polls = [100, 99, 124, 125, 100].map(|free| detector.poll(free, 100));
        assert_eq!(polls, [false, true, true, false, false]);
    }

    #[test]
    fn a_disk_that_keeps_its_reserve_does_not_stay_full() {
        let mut detector = FullDiskDetector::default();
        for _ in 0..2 {
            assert!(detector.poll(99, 100));
            assert!((1..SETTLED_POLLS).all(|_| detector.poll(100, 100)));
        }
        assert!(!detector.poll(100, 100));
    }

    #[test]
    fn counts_files_of_all_levels() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("log")).unwrap();
        std::fs::write(dir.path().join("log/1"), [0; 1000]).unwrap();
        std::fs::write(dir.path().join("IDENTITY"), [0; 10]).unwrap();
        assert_eq!(directory_bytes(dir.path()), 1010);
        assert!(DiskSpaceMonitor::new(dir.path()).unwrap().free_bytes() > 0);
    }
}
