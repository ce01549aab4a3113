//! Slows compactions down, so that they leave the disk to the raft log and to reads.
//!
//! RocksDB's own rate limiter also holds up flushes, which the worker may wait for, and its C interface can't change the
//! rate. So a compaction filter does it. The filter keeps every record, counts the bytes, and sleeps.
//!
//! Invariant: the throttle never causes a write stall. The least rate doubles with every two files in level 0, and the
//! throttle is off once compactions are [behind](super::threads::BEHIND_FILES).

use super::threads::BEHIND_FILES;
use crate::engine::Throttle;
use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use std::ffi::CStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// A compaction asks for its turn after so many bytes.
const PIECE_BYTES: u64 = 256 << 10;
/// The least rate while level 0 is empty, bytes per second.
const RATE_MIN: u64 = 2 << 20;

/// What the compactions of one engine go by.
#[derive(Default)]
pub(super) struct CompactionThrottle {
    /// Without one, compactions run freely.
    pub limiter: OnceLock<Throttle>,
    /// As of the last second.
    pub level0_files: AtomicU64,
    /// The disk is full, so clients wait for compactions.
    pub is_released: AtomicBool,
}

/// The filter of one compaction, and the factory of such filters.
#[derive(Clone)]
pub(super) struct Meter {
    compaction_throttle: Arc<CompactionThrottle>,
    /// Since the last turn.
    bytes: u64,
}

impl CompactionThrottle {
    pub fn meter(self: &Arc<Self>) -> Meter {
        let compaction_throttle = self.clone();
        Meter {
            compaction_throttle,
            bytes: 0,
        }
    }

    fn wait(&self, bytes: u64) {
        let files = self.level0_files.load(Ordering::Relaxed);
        if files >= BEHIND_FILES || self.is_released.load(Ordering::Relaxed) {
            return;
        }
        if let Some(throttle) = self.limiter.get() {
            throttle(bytes, RATE_MIN << (files / 2));
        }
    }
}

impl Meter {
    /// Sleeps if so many more bytes exceed the rate.
    pub fn count(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        if self.bytes >= PIECE_BYTES {
            self.compaction_throttle
                .wait(std::mem::take(&mut self.bytes));
        }
    }
}

impl CompactionFilter for Meter {
    fn filter(&mut self, _: u32, key: &[u8], value: &[u8]) -> Decision {
        self.count(key.len() + value.len());
        Decision::Keep
    }

    fn name(&self) -> &CStr {
        c"brake"
    }
}

impl CompactionFilterFactory for Meter {
    type Filter = Meter;

    fn create(&mut self, _: CompactionFilterContext) -> Meter {
        self.clone()
    }

    fn name(&self) -> &CStr {
        c"brake"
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
        for (files, expected) in [(0, 4 * PIECE_BYTES), (BEHIND_FILES, 0)] {
            for _ in 0..2 {
                let mut batch = WriteBatch::default();
                for n in 1..=4 {
                    batch.put(vec![n], vec![n; PIECE_BYTES as usize - 1]);
                }
                engine.write(&batch);
                engine.flush();
            }
            assert_eq!(asked.load(Ordering::Relaxed), 0);
            engine
                .compaction_throttle
                .level0_files
                .store(files, Ordering::Relaxed);
            engine.compact_range(b"", b"");
            assert_eq!(asked.swap(0, Ordering::Relaxed), expected);
        }
    }
}
