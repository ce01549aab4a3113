//! Returns the space of deleted and overwritten records to the disk. Here tables are compacted. Blob files follow ([`super::tuning`]).
//!
//! A cleared span leaves one tombstone. RocksDB compacts all that lies under it as soon as the tombstone is in a file, but
//! only if that is more than a whole level should have. The rest is compacted here.
//!
//! To remove the files of a cleared span at once would cost less. But RocksDB then also removes files with newer records,
//! and takes the records from snapshots that are still read.
//!
//! On a full disk this needs care.
//! A compaction writes new files before it removes the old ones. If it finds no disk space for them, RocksDB refuses all
//! further compactions until much more is free, and deletions free nothing. So only what fits is compacted here.

use super::{RocksEngine, view};
use crate::engine::StateEngine;
use crate::meta;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::continue_if;
use rocksdb::{LiveFile, ReadOptions};
use std::sync::atomic::{AtomicBool, Ordering};

/// RocksDB itself compacts what lies under a tombstone if its tables have more bytes. It does not count their blobs.
const LEFT_TO_ROCKSDB: u64 = 256 << 20;
/// If more spans were cleared, one takes their place, from the first start to the last end. The store's own keys get another one.
const SPANS_MAX: usize = 64;

/// A span with fewer bytes is not worth a flush and a compaction of level 0. Most spans of locks are empty.
const WORTH_BYTES: u64 = 256 << 10;

/// Files of more than so many times the free space are not searched for overwritten records. RocksDB's own compactions
/// keep their share small in a large database.
const SEARCHED_TIMES_FREE: u64 = 8;

struct ReclaimableSpan {
    start: Bytes,
    end: Bytes,
    /// RocksDB's sequence number after it was cleared.
    sequence: u64,
}

/// Spans that were cleared, and may still take space.
#[derive(Default)]
pub(super) struct ReclaimableSpans {
    // Held for a moment.
    spans: Mutex<Vec<ReclaimableSpan>>,
    /// Whether tombstones of spans may not be in a file yet.
    is_fresh: AtomicBool,
    /// Whether spans that an earlier process has cleared are dealt with: nobody remembers them.
    has_checked_all: AtomicBool,
}

impl ReclaimableSpans {
    /// Notes spans that have just been cleared. `sequence` is the present sequence number.
    pub fn add(&self, more: &[(Bytes, Bytes)], sequence: u64) {
        let span = |(start, end)| ReclaimableSpan {
            start,
            end,
            sequence,
        };
        let mut spans = self.spans.lock();
        spans.extend(more.iter().cloned().map(span));
        self.is_fresh.store(true, Ordering::Relaxed);
        if spans.len() > SPANS_MAX {
            let all = std::mem::take(&mut *spans)
                .into_iter()
                .map(|span| (span.start, span.end));
            let (of_users, own): (Vec<_>, _) = all.partition(|it| &it.1[..] > meta::USER_START);
            for side in [of_users, own] {
                let hull = side
                    .into_iter()
                    .reduce(|(start, end), other| (start.min(other.0), end.max(other.1)));
                spans.extend(hull.map(span));
            }
        }
    }

    /// Takes the oldest span, unless a snapshot of `oldest` still shows its records. 0 = there is no snapshot.
    fn take(&self, oldest: u64) -> Option<ReclaimableSpan> {
        let mut spans = self.spans.lock();
        let is_shown = (1..spans.first()?.sequence).contains(&oldest);
        (!is_shown).then(|| spans.remove(0))
    }

    /// Whether a cleared span may cover some of the file.
    fn may_cover(&self, file: &LiveFile) -> bool {
        if !self.has_checked_all.load(Ordering::Relaxed) {
            return true;
        }
        let (Some(first), Some(last)) = (&file.start_key, &file.end_key) else {
            return false;
        };
        let spans = self.spans.lock();
        spans
            .iter()
            .any(|span| span.start[..] <= last[..] && first[..] < span.end[..])
    }
}

impl RocksEngine {
    /// Compacts one of the spans that were cleared. Blocks while it reads the span's tables.
    pub(super) fn compact_cleared_span(&self) {
        // As long as an older snapshot is read, a compaction frees nothing.
        let oldest = self.property("rocksdb.oldest-snapshot-sequence");
        while let Some(ReclaimableSpan { start, end, .. }) = self.cleared.take(oldest) {
            let (in_tables, in_blobs) = self.file_bytes(&start, &end);
            // `in_blobs` is an average: one block of user keys may refer to far more.
            let may_hide_blobs = in_blobs > 0 && &end[..] > meta::USER_START;
            if in_tables + in_blobs < WORTH_BYTES && !may_hide_blobs {
                continue;
            }
            if self.cleared.is_fresh.swap(false, Ordering::Relaxed) {
                self.flush();
            }
            if in_tables <= LEFT_TO_ROCKSDB.max(in_blobs / 8) {
                self.compact_range(&start, &end);
            }
            return;
        }
    }

    /// Compacts the files that overlap tombstones, one after the other, until `enough` bytes are free. Takes at most
    /// half of the free space for it. Costs little if nothing was deleted. Blocks.
    pub(super) fn compact_under_tombstones(&self, free_bytes: &dyn Fn() -> u64, enough: u64) {
        self.flush();
        let files = match self.db.live_files() {
            Ok(files) => files,
            Err(error) => {
                return tracing::warn!(%error, "the files of the state engine are unknown");
            }
        };
        let deleting: Vec<&LiveFile> = files.iter().filter(|file| file.num_deletions > 0).collect();
        for file in &files {
            let free = free_bytes();
            if free >= enough {
                return;
            }
            if deleting.iter().any(|other| overlap(file, other))
                && self.shrinks_to(&rewritten_with(file, &files), free / 2)
            {
                let (start, end) = (file.start_key.as_deref(), file.end_key.as_deref());
                self.compact_range(start.unwrap_or_default(), end.unwrap_or_default());
            }
        }
        self.cleared.has_checked_all.store(true, Ordering::Relaxed);
    }

    /// Compacts all files if that frees a quarter of them, and what is left fits into half of the `free` bytes. Overwritten
    /// records leave no tombstones. Blocks.
    pub(super) fn compact_overwritten(&self, free: u64) {
        let tables = self.property("rocksdb.live-sst-files-size");
        let bytes = tables + self.live_blob_bytes();
        // Blobs stay where they are.
        let fitting = if tables <= free / 2 { bytes } else { free / 2 };
        if (WORTH_BYTES..=free.saturating_mul(SEARCHED_TIMES_FREE)).contains(&bytes)
            && self.has_at_most((b"", b""), fitting.min(bytes - bytes / 4))
        {
            self.compact_range(b"", b"");
        }
    }

    /// Whether the records that are left in these files take at most so many bytes.
    fn shrinks_to(&self, files: &[&LiveFile], bytes_max: u64) -> bool {
        let sum = |of: fn(&LiveFile) -> u64| files.iter().map(|file| of(file)).sum::<u64>();
        let (bytes, entries) = (sum(|file| file.size as u64), sum(|file| file.num_entries));
        // Their blobs stay where they are.
        if bytes <= bytes_max {
            return true;
        }
        // Most tombstones stand for one record. This spares reading files of which much is left.
        let left = entries.saturating_sub(2 * sum(|file| file.num_deletions));
        let is_cleared = files.iter().any(|file| self.cleared.may_cover(file));
        if !is_cleared && bytes as f64 * left as f64 > bytes_max as f64 * entries as f64 {
            return false;
        }
        let start = files.iter().filter_map(|it| it.start_key.as_ref()).min();
        let end = files.iter().filter_map(|file| file.end_key.as_ref()).max();
        let (Some(start), Some(end)) = (start, end) else {
            return true;
        };
        let after_end = [&end[..], &[0]].concat();
        self.has_at_most((start, &after_end), bytes_max)
    }

    /// Whether the records in `[start, end)` (empty = unbounded) take at most so many bytes. Reads no more than that.
    fn has_at_most(&self, bounds: (&[u8], &[u8]), bytes_max: u64) -> bool {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mut found = 0;
        let (db, damaged) = (&self.db, &self.damaged);
        view::walk(db, damaged, options, bounds, false, &mut |record, _| {
            let (key, value) = record.unwrap_or_default();
            found += (key.len() + value.len()) as u64;
            continue_if(found <= bytes_max)
        });
        found <= bytes_max
    }
}

fn overlap(a: &LiveFile, b: &LiveFile) -> bool {
    a.start_key <= b.end_key && b.start_key <= a.end_key
}

/// The files that a compaction of `file` may rewrite: those that overlap it on its level and the next one, and those
/// that overlap these.
fn rewritten_with<'f>(file: &'f LiveFile, files: &'f [LiveFile]) -> Vec<&'f LiveFile> {
    let touching = |some: &[&LiveFile]| -> Vec<&'f LiveFile> {
        let is_touched = |file: &&LiveFile| some.iter().any(|other| overlap(file, other));
        files.iter().filter(is_touched).collect()
    };
    touching(&touching(&[file]))
}

#[cfg(test)]
mod tests {
    use crate::engine::rocks::{RocksConfig, RocksEngine};
    use crate::engine::{StateEngine, WriteBatch};
    use bytes::Bytes;
    use rangekv_model::eval::View;

    const RECORDS: u16 = 1000;

    /// An engine with a megabyte of records that can't be compressed, flushed.
    fn filled(dir: &std::path::Path) -> RocksEngine {
        let engine = RocksEngine::open(dir, &RocksConfig::default()).expect("it opens");
        let mut noise = 1_u64;
        let mut batch = WriteBatch::default();
        for n in 0..RECORDS {
            let value: Vec<u8> = std::iter::repeat_with(|| {
                noise = noise
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1);
                (noise >> 56) as u8
            })
            .take(1000)
            .collect();
            batch.put(n.to_be_bytes().to_vec(), value);
        }
        engine.write(&batch);
        engine.flush();
        engine
    }

    fn delete(engine: &RocksEngine, records: std::ops::Range<u16>) {
        let mut batch = WriteBatch::default();
        records.for_each(|n| batch.delete(n.to_be_bytes().to_vec()));
        engine.write(&batch);
    }

    fn key(n: u16) -> Bytes {
        Bytes::copy_from_slice(&n.to_be_bytes())
    }

    /// Clears all but 100 records.
    fn clear_most(engine: &RocksEngine) {
        let mut batch = WriteBatch::default();
        batch.clear(key(100), key(RECORDS));
        engine.write(&batch);
    }

    fn bytes(engine: &RocksEngine) -> usize {
        let files = engine.db.live_files().expect("files");
        files.iter().map(|file| file.size).sum()
    }

    #[test]
    fn a_cleared_span_gives_its_space_back() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = filled(dir.path());
        clear_most(&engine);
        engine.compact_cleared();
        assert!(bytes(&engine) < 200_000, "{}", bytes(&engine));
        assert!(engine.get(&key(99)).is_some() && engine.get(&key(100)).is_none());
    }

    #[test]
    fn a_snapshot_keeps_what_was_cleared() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = filled(dir.path());
        let snapshot = engine.snapshot();
        clear_most(&engine);
        engine.compact_cleared();
        assert!(snapshot.get(&key(RECORDS - 1)).is_some());
        assert!(bytes(&engine) > 900_000, "{}", bytes(&engine));
        drop(snapshot);
        engine.compact_cleared();
        assert!(bytes(&engine) < 200_000, "{}", bytes(&engine));
    }

    #[test]
    fn a_cleared_span_gives_its_space_back_to_a_full_disk() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut engine = filled(dir.path());
        clear_most(&engine);
        // The next process does not know of the span.
        drop(engine);
        engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        engine.reclaim(&|| 500_000, u64::MAX);
        assert!(bytes(&engine) < 200_000, "{}", bytes(&engine));
    }

    #[test]
    fn overwritten_records_give_their_space_back_to_a_full_disk() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = filled(dir.path());
        let mut batch = WriteBatch::default();
        (100..RECORDS).for_each(|n| batch.put(key(n), "short"));
        engine.write(&batch);
        engine.reclaim(&|| 150_000, u64::MAX);
        assert!(bytes(&engine) > 900_000, "what is left does not fit");
        engine.reclaim(&|| 500_000, u64::MAX);
        assert!(bytes(&engine) < 200_000, "{}", bytes(&engine));
        assert_eq!(engine.get(&key(100)), Some("short".into()));
    }

    #[test]
    fn only_what_fits_into_the_free_space_is_compacted() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = filled(dir.path());
        delete(&engine, 0..RECORDS / 2);
        // The half that is left does not fit.
        engine.reclaim(&|| 500_000, u64::MAX);
        assert!(bytes(&engine) > 900_000, "{}", bytes(&engine));
        delete(&engine, RECORDS / 2..RECORDS - 100);
        engine.reclaim(&|| 500_000, 500_000);
        assert!(bytes(&engine) > 900_000, "there is enough room");
        engine.reclaim(&|| 500_000, u64::MAX);
        assert!(bytes(&engine) < 200_000, "{}", bytes(&engine));
    }
}
