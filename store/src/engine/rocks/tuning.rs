//! Sets RocksDB's options by what its files hold, so that its own compactions keep garbage in bounds
//! (`docs/design/storage.md`).
//!
//! Invariants:
//! - Values go to blob files only in an engine that is tuned, since no other collects their garbage.
//! - Garbage collection copies no blob while there is little garbage, or a file is damaged (damage-is-noted).
//! - It is given no more blobs at a time than fit into half of the free space.

use super::RocksEngine;
use super::metrics::{BLOB_BYTES, BLOB_GARBAGE_BYTES};
use crate::engine::StateEngine;
use rocksdb::{LiveFile, properties};
use std::sync::atomic::Ordering;
use std::{fs, io};

const MIB: u64 = 1 << 20;
/// The time between two tunings. It divides each TTL.
const PERIOD_SECONDS: u64 = 4;
/// Garbage is collected when it is more than one byte in so many.
const GARBAGE_ONE_IN: u64 = 5;
/// Each blob file counts as so much garbage, so that many small ones are merged.
const FILE_GARBAGE_BYTES: u64 = 128 << 10;
const LAST_LEVEL: i32 = 6;

#[derive(Default)]
pub(super) struct RocksOptionTuner {
    seconds: u64,
    /// The options as they were last set.
    options: Vec<(&'static str, String)>,
}

/// The disk usage of the engine's files. Sizes are in bytes.
#[derive(Clone, Copy, Default)]
struct FileUsage {
    tables: u64,
    /// Includes `garbage`.
    blobs: u64,
    /// Blobs whose keys compactions have dropped.
    garbage: u64,
    blob_files: u64,
    /// Whether the entries above the last level are so many that they may hide garbage worth collecting.
    is_top_heavy: bool,
    /// On the disk.
    free: u64,
}

impl FileUsage {
    fn total(&self) -> u64 {
        self.tables + self.blobs
    }

    /// The size of the level below level 0. It shrinks with the tables' share of a flush.
    fn base_level_bytes(&self) -> u64 {
        let mib = 256 * (self.tables + 1) / (self.total() + 1);
        mib.next_power_of_two().max(32) * MIB
    }

    /// The age at which an entry is compacted to the last level, where it meets the record that it hides. That may rewrite all tables
    /// each time, so the age is their size divided by the rate that this is worth.
    fn ttl_seconds(&self) -> Option<u64> {
        let has_blobs = self.blobs > self.total() / GARBAGE_ONE_IN;
        let is_urgent = self.is_top_heavy || self.free < self.total() / 32;
        let rate = if is_urgent { 8 * MIB } else { MIB / 16 };
        let fits = self.free / 2 > self.tables.min(2 * self.base_level_bytes());
        (fits && self.total() > 64 * MIB && (has_blobs || self.is_top_heavy))
            .then(|| (self.tables / rate).next_power_of_two().max(32))
    }

    /// The share of the blob files to collect, the oldest ones, and the share of garbage in them at which RocksDB stops.
    /// `sizes` lists the files by age. Copied blobs count as garbage until their file is gone. So a round copies less than starts one.
    fn collection(&self, sizes: impl FnOnce() -> io::Result<Vec<u64>>) -> io::Result<(f64, f64)> {
        let garbage = self.garbage + self.blob_files * FILE_GARBAGE_BYTES;
        if garbage <= (self.total() / GARBAGE_ONE_IN).max(MIB) && self.garbage <= self.free {
            return Ok((0.0, 1.0));
        }
        if self.blobs.saturating_sub(self.garbage) <= (512 * MIB).min(self.free / 2) {
            return Ok((1.0, 0.1));
        }
        let (sizes, mut sum) = (sizes()?, 0);
        let oldest = sizes.iter().take_while(|size| {
            sum += **size;
            sum <= (self.total() / 8).max(sizes[0]).min(self.free / 2)
        });
        // RocksDB rounds down. It must go on even if the oldest files have no garbage: it reaches the others only after them.
        let share = (oldest.count() as f64 + 0.5) / (sizes.len() as f64 + 0.5);
        Ok((share, if share < 1.0 { 0.0 } else { 0.1 }))
    }
}

impl RocksEngine {
    /// To be called about once a second.
    pub(super) fn tune_if_due(&self) {
        let tuning = &mut *self.tuning.lock();
        if tuning.seconds.is_multiple_of(PERIOD_SECONDS)
            && let Err(error) = self.tune(tuning)
        {
            tracing::warn!(%error, "tuning the state engine");
        }
        tuning.seconds += 1;
    }

    pub(super) fn tune(&self, tuning: &mut RocksOptionTuner) -> io::Result<()> {
        let plan = |usage: FileUsage| Ok((usage, usage.collection(|| self.blob_sizes())?));
        let (usage, collection) = self.usage().and_then(plan).unwrap_or_else(|error| {
            // With the last options, a collection might never end.
            tracing::warn!(%error, "the state engine can't be measured, and collects no blobs");
            (FileUsage::default(), (0.0, 1.0))
        });
        let (ttl, (oldest, garbage_min)) = if self.damaged.is_known() {
            (None, (0.0, 1.0))
        } else {
            (usage.ttl_seconds(), collection)
        };
        let is_overdue = oldest > 0.0 && usage.garbage > (usage.total() / 3).min(usage.free);
        let throttle = &self.compaction_throttle;
        throttle.is_overdue.store(is_overdue, Ordering::Relaxed);
        if ttl.is_some_and(|ttl| (tuning.seconds + PERIOD_SECONDS).is_multiple_of(ttl)) {
            self.flush_in_background();
        }
        let base = usage.base_level_bytes();
        let options = vec![
            ("enable_blob_files", true.to_string()),
            ("max_bytes_for_level_base", base.to_string()),
            (
                "target_file_size_base",
                (base / 4).min(32 * MIB).to_string(),
            ),
            // RocksDB's default is 30 days.
            ("ttl", ttl.unwrap_or(30 * 86_400).to_string()),
            ("enable_blob_garbage_collection", (oldest > 0.0).to_string()),
            ("blob_garbage_collection_age_cutoff", oldest.to_string()),
            (
                "blob_garbage_collection_force_threshold",
                garbage_min.to_string(),
            ),
        ];
        if options == tuning.options {
            return Ok(());
        }
        // They are set even if they can't be written to RocksDB's file of options.
        tuning.options = options;
        let options = Vec::from_iter(tuning.options.iter().map(|(name, it)| (*name, &it[..])));
        self.db.set_options(&options).map_err(io::Error::other)
    }

    fn usage(&self) -> io::Result<FileUsage> {
        let files = self.db.live_files().map_err(io::Error::other)?;
        let (last, upper): (Vec<_>, _) = files.iter().partition(|it| it.level == LAST_LEVEL);
        // After a start, RocksDB learns the number of entries file by file.
        let entries = |file: &LiveFile| match file.num_entries {
            0 => file.size as u64 / 16,
            known => known,
        };
        let [last, upper] = [last, upper].map(|it| it.into_iter().map(entries).sum::<u64>());
        let upper = upper + self.property(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        let space = rustix::fs::statvfs(self.db.path())?;
        Ok(FileUsage {
            tables: self.property(properties::LIVE_SST_FILES_SIZE),
            blobs: self.property(BLOB_BYTES),
            garbage: self.property(BLOB_GARBAGE_BYTES),
            blob_files: self.property("rocksdb.num-blob-files"),
            is_top_heavy: upper > last / GARBAGE_ONE_IN,
            free: space.f_bavail * space.f_frsize,
        })
    }

    /// The sizes of the blob files, the oldest first.
    fn blob_sizes(&self) -> io::Result<Vec<u64>> {
        let paths = super::file_shrinker::files_by_age(self.db.path(), &["blob"])?;
        // RocksDB may just have removed one.
        Ok(Vec::from_iter(
            paths.iter().flat_map(fs::metadata).map(|it| it.len()),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::WriteBatch;
    use crate::engine::rocks::RocksConfig;
    use rangekv_model::eval::View;

    /// 320 blob files of 32 MiB.
    const LOADED: FileUsage = FileUsage {
        tables: 200 * MIB,
        blobs: 10_240 * MIB,
        garbage: 0,
        blob_files: 320,
        is_top_heavy: false,
        free: 100_000 * MIB,
    };

    #[test]
    fn blobs_are_collected_by_their_garbage_and_as_far_as_they_fit() {
        for (garbage, free, files) in [
            (0, 100_000, 0),
            (2_000, 100_000, 0),
            (2_200, 100_000, 40),
            (10_000, 100_000, 320),
            (300, 256, 4),
            (10_000, 256, 4),
            (10_000, 50, 0),
        ] {
            let mut usage = LOADED;
            (usage.garbage, usage.free) = (garbage * MIB, free * MIB);
            let (share, _) = usage.collection(|| Ok(vec![32 * MIB; 320])).unwrap();
            assert_eq!((share * 320.0) as u64, files, "{garbage} {free}");
        }
    }

    #[test]
    fn entries_reach_the_last_level_soon_if_they_may_hide_much() {
        for (blobs, is_top_heavy, free, ttl) in [
            (10_240, false, 100_000, Some(4096)),
            (10_240, true, 100_000, Some(32)),
            (10_240, false, 256, Some(32)),
            (10_240, true, 100, None),
            (0, false, 100_000, None),
            (0, true, 100_000, Some(32)),
        ] {
            let mut usage = LOADED;
            (usage.blobs, usage.is_top_heavy, usage.free) = (blobs * MIB, is_top_heavy, free * MIB);
            assert_eq!(usage.ttl_seconds(), ttl, "{blobs} {is_top_heavy} {free}");
        }
    }

    #[test]
    fn large_values_lie_in_blob_files_until_they_are_overwritten_or_cleared() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let noise = |n: u64| xxhash_rust::xxh3::xxh3_64(&n.to_be_bytes()) as u8;
        let value = Vec::from_iter((0..2048).map(noise));
        let put = |keys: std::ops::Range<u16>, value: &[u8]| {
            let mut batch = WriteBatch::default();
            keys.for_each(|n| batch.put(n.to_be_bytes().to_vec(), value.to_vec()));
            engine.write(&batch);
            engine.compact_range(b"", b"");
        };
        let tuned_mib = || {
            engine
                .tune(&mut engine.tuning.lock())
                .expect("known options");
            engine.db.wait_for_compact(&Default::default()).unwrap();
            engine.property(BLOB_BYTES) / MIB
        };
        assert_eq!(tuned_mib(), 0);
        put(0..2048, &value);
        assert_eq!(
            (tuned_mib(), engine.approximate_size(b"", b"") / MIB),
            (4, 4)
        );

        assert!(engine.get(&[0, 0]).is_some_and(|it| it == value));
        // Both keys lie in one block.
        for (key, is_cached) in [([0, 0], true), ([0, 1], false)] {
            assert_eq!(engine.is_in_memory(&key), is_cached);
            assert_eq!(engine.begins_in_memory((&key, b""), false), is_cached);
        }

        put(1024..2048, b"short");
        assert_eq!(engine.approximate_size(b"", b"") / MIB, 2);
        assert_eq!((engine.property(BLOB_BYTES) / MIB, tuned_mib()), (4, 2));
        let mut batch = WriteBatch::default();
        batch.clear(vec![0, 2].into(), vec![0xff].into());
        engine.write(&batch);
        engine.compact_cleared();
        assert_eq!(tuned_mib(), 0);
        assert!(engine.get(&[0, 1]).is_some_and(|it| it == value));
    }
}
