//! Slows compactions down, so that they leave the disk to the raft log and to reads.
//!
//! RocksDB's own rate limiter also holds up flushes, which the worker may wait for, and its C interface can't change the
//! rate. A compaction filter could sleep, but would make compactions read every blob. So the logger does it: a compaction reports
//! each file that it has written to RocksDB's event log, on its own thread and with no lock held, and sleeps there.
//!
//! Invariant: the throttle never causes a write stall. The least rate doubles with every two files in level 0, and the
//! throttle is off once compactions are [behind](super::threads::BEHIND_FILES).

use super::number_after;
use super::threads::BEHIND_FILES;
use crate::engine::Throttle;
use rocksdb::{InfoLogger, LogLevel};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// A compaction asks for its turn for so many bytes at a time.
const CHUNK_BYTES: u64 = 256 << 10;
/// The least rate while level 0 is empty, bytes per second.
const RATE_MIN: u64 = 2 << 20;
/// The least rate while garbage collection is overdue, bytes per second.
const RATE_OVERDUE: u64 = 32 << 20;

thread_local! {
    /// Flushes have threads of their own.
    static IS_COMPACTING: Cell<bool> = const { Cell::new(false) };
}

/// The rate limit for the compactions of one engine.
#[derive(Default)]
pub(super) struct CompactionThrottle {
    /// Without one, compactions run freely.
    pub limiter: OnceLock<Throttle>,
    /// As of the last second.
    pub level0_files: AtomicU64,
    /// Blob files have far more garbage than they should.
    pub is_overdue: AtomicBool,
    /// Somebody waits for compactions: the disk is full, or the engine is closed.
    pub is_released: AtomicBool,
    /// Bytes that were counted so far.
    bytes: AtomicU64,
}

impl CompactionThrottle {
    /// Also passes RocksDB's warnings and errors on to the store's log.
    pub fn logger(self: Arc<Self>) -> InfoLogger {
        InfoLogger::new_callback_logger(LogLevel::Info, move |level, line| match level {
            LogLevel::Error | LogLevel::Fatal => tracing::error!(line, "RocksDB"),
            LogLevel::Warn => tracing::info!(line, "RocksDB"),
            _ if line.contains(r#""event": "compaction_started""#) => IS_COMPACTING.set(true),
            _ if IS_COMPACTING.get() && line.contains(r#"_file_creation", "#) => {
                let sizes = [r#""file_size": "#, r#""total_blob_bytes": "#];
                self.count(sizes.iter().filter_map(|it| number_after(line, it)).sum());
            }
            _ => {}
        })
    }

    /// Sleeps if so many more bytes exceed the rate.
    pub fn count(&self, bytes: u64) {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        for _ in before / CHUNK_BYTES..(before + bytes) / CHUNK_BYTES {
            let files = self.level0_files.load(Ordering::Relaxed);
            if files >= BEHIND_FILES || self.is_released.load(Ordering::Relaxed) {
                return;
            }
            let least = RATE_OVERDUE * u64::from(self.is_overdue.load(Ordering::Relaxed));
            if let Some(throttle) = self.limiter.get() {
                throttle(CHUNK_BYTES, least.max(RATE_MIN << (files / 2)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::rocks::{RocksConfig, RocksEngine};
    use crate::engine::{StateEngine, WriteBatch};

    #[test]
    fn compactions_wait_for_their_turn_unless_they_are_behind_and_flushes_never_do() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let asked = Arc::new(AtomicU64::new(0));
        let count = asked.clone();
        engine.throttle_compactions(Box::new(move |bytes, _| {
            count.fetch_add(bytes, Ordering::Relaxed);
        }));
        let noise = |n: u64| xxhash_rust::xxh3::xxh3_64(&n.to_be_bytes()).to_be_bytes();
        let value = Vec::from_iter((0..CHUNK_BYTES / 8).flat_map(noise));
        for (files, writes_blobs, expected) in [
            (0, false, 4 * CHUNK_BYTES),
            (BEHIND_FILES, false, 0),
            (0, true, 4 * CHUNK_BYTES),
        ] {
            for _ in 0..2 {
                let mut batch = WriteBatch::default();
                for n in 1..=4 {
                    batch.put(vec![n], value.clone());
                }
                engine.write(&batch);
                engine.flush();
            }
            assert_eq!(asked.load(Ordering::Relaxed), 0);
            if writes_blobs {
                engine.keep_pace();
            }
            engine
                .compaction_throttle
                .level0_files
                .store(files, Ordering::Relaxed);
            engine.compact_range(b"", b"");
            assert_eq!(asked.swap(0, Ordering::Relaxed), expected);
        }
    }
}
