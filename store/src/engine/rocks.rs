//! The state engine on RocksDB: one database, one column family, no write-ahead log.
//!
//! One column family means one sequence of memtables, flushed in the order in which they were filled.
//! So each flush extends a consistent cut across all ranges (one-batch). The raft log replays what a
//! crash takes from the memtables. These are small enough for a replay of about two seconds.
//!
//! Dropping the engine and its last snapshot flushes it, so that a graceful stop is followed by a
//! fast start.

mod compaction_throttle;
mod damage;
mod file_shrinker;
mod install;
mod metrics;
mod open;
mod reclaim;
mod sorted_reads;
mod sst_check;
pub mod threads;
mod tuning;
mod view;

pub use open::{OpenError, RocksConfig, open_files_max, read_local_records};

use super::tombstone_spans::TombstoneSpans;
use super::{
    FileDamage, Snapshot, SnapshotStager, StagedSnapshot, StateEngine, Throttle, WriteBatch,
};
use crate::fatal;
use crate::metrics::MetricFamily;
use bytes::Bytes;
use compaction_throttle::CompactionThrottle;
use file_shrinker::FileShrinker;
use rangekv_model::eval::{View, Visitor, continue_if};
use reclaim::ReclaimableSpans;
use rocksdb::{DB, FlushOptions, Range, ReadOptions, ReadTier, WriteOptions, properties};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use threads::CompactionThreads;

/// A key above every key in use. RocksDB can't compute sizes up to the end of the keyspace.
const KEYSPACE_END: [u8; 32] = [0xff; 32];

/// Memtable records that [`StateEngine::approximate_size`] reads, at most.
const SIZE_RECORDS_MAX: usize = 50_000;

/// The size of a span with more bytes in files leaves the memtables out. To walk them takes milliseconds.
const SIZE_BY_FILES_BYTES: u64 = 32 << 20;

/// A memtable keeps every version of a record until it is flushed. To step over so many takes a scan about as long
/// as a flush takes a processor.
const OLD_VERSIONS_MAX: u64 = 250_000;

/// RocksDB compacts level 0 when it has so many files.
const COMPACTED_FILES: u64 = 4;

/// A state engine on RocksDB.
pub struct RocksEngine {
    db: Arc<DB>,
    compactions: CompactionThreads,
    compaction_throttle: Arc<CompactionThrottle>,
    /// Directory of received snapshots that are not installed yet.
    staging: PathBuf,
    next_staged: AtomicU64,
    /// Held while files are ingested, or `level0_extra` changes.
    ingesting: parking_lot::Mutex<()>,
    /// So many more files than usual may be in level 0 (install-stalls-no-write).
    level0_extra: AtomicU64,
    tombstone_spans: Arc<TombstoneSpans>,
    _shrinker: FileShrinker,
    /// Old versions of records that scans have stepped over since the last flush that was asked for.
    old_versions: Arc<AtomicU64>,
    cleared: ReclaimableSpans,
    /// Held while options are chosen and set.
    tuning: parking_lot::Mutex<tuning::RocksOptionTuner>,
    damaged: Arc<damage::DamagedFiles>,
    /// With its capacity, bytes.
    block_cache: (rocksdb::Cache, usize),
    write_options: WriteOptions,
    read_options: ReadOptions,
    durable_options: ReadOptions,
    memory_options: ReadOptions,
}

impl RocksEngine {
    /// Opens the engine in `dir`, or creates it. Discards received snapshots that were not installed.
    pub fn open(dir: &Path, config: &RocksConfig) -> Result<Self, OpenError> {
        let compaction_throttle = Arc::new(CompactionThrottle::default());
        let cache = open::block_cache(config.block_cache_bytes);
        let (db, compactions, staging, damaged) =
            open::open(dir, config, &cache, compaction_throttle.clone().logger())?;
        let shrinker =
            FileShrinker::start(db.path().to_owned()).map_err(|error| OpenError::io(dir, error))?;
        let mut write_options = WriteOptions::default();
        write_options.disable_wal(true);
        let mut durable_options = ReadOptions::default();
        durable_options.set_read_tier(ReadTier::Persisted);
        let mut memory_options = ReadOptions::default();
        memory_options.set_read_tier(ReadTier::BlockCache);
        let engine = RocksEngine {
            db: Arc::new(db),
            compactions,
            compaction_throttle,
            staging,
            next_staged: AtomicU64::new(0),
            ingesting: Default::default(),
            level0_extra: AtomicU64::new(0),
            tombstone_spans: Arc::default(),
            _shrinker: shrinker,
            old_versions: Arc::default(),
            cleared: ReclaimableSpans::default(),
            tuning: Default::default(),
            damaged: Arc::new(damaged),
            block_cache: (cache, config.block_cache_bytes),
            write_options,
            read_options: ReadOptions::default(),
            durable_options,
            memory_options,
        };
        engine.admit_level0(&[]);
        Ok(engine)
    }

    /// Compacts `[start, end)` (empty = unbounded) down to the last level. Deleted records then
    /// free their space and slow no scan down. Takes as long as copying the records, so it is not
    /// for a worker's thread. Useful after a replica was destroyed. Does nothing while a file is damaged.
    pub fn compact_range(&self, start: &[u8], end: &[u8]) {
        if self.damaged.is_known() {
            return;
        }
        self.db.compact_range(
            (!start.is_empty()).then_some(start),
            (!end.is_empty()).then_some(end),
        );
    }

    /// Fails if a table file is missing, or has a wrong size. It may name one that a compaction has removed during the call.
    pub fn check_tables(&self) -> Result<(), OpenError> {
        sst_check::check_sizes(self.db.path(), &self.db)
    }

    fn property(&self, name: impl rocksdb::CStrLike + Copy + std::fmt::Debug) -> u64 {
        match self.db.property_int_value(name) {
            Ok(Some(value)) => value,
            Ok(None) => panic!("RocksDB has no property {name:?}"),
            Err(error) => fatal("reading a property of the state engine", &error),
        }
    }

    fn level0_files(&self) -> u64 {
        self.property(&properties::num_files_at_level(0))
    }

    /// Bytes of `[start, end)` in table files, and the same share of the live blobs.
    fn file_bytes(&self, start: &[u8], end: &[u8]) -> (u64, u64) {
        let in_tables = self.db.get_approximate_sizes(&[Range::new(start, end)])[0];
        let tables = self.property(properties::LIVE_SST_FILES_SIZE);
        let share = in_tables as f64 / tables.max(in_tables).max(1) as f64;
        (in_tables, (self.live_blob_bytes() as f64 * share) as u64)
    }

    /// Bytes of a range's records in the memtables. RocksDB counts only its files here, and the
    /// crate lacks the C interface for more.
    fn memtable_bytes(&self, start: &[u8], end: &[u8]) -> u64 {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Memtable);
        let (mut bytes, mut records) = (0, 0);
        let (db, damaged) = (&self.db, &self.damaged);
        view::walk(
            db,
            damaged,
            options,
            (start, end),
            false,
            &mut |record, _| {
                let (key, value) = record.unwrap_or_default();
                bytes += (key.len() + value.len()) as u64;
                records += 1;
                continue_if(records < SIZE_RECORDS_MAX)
            },
        );
        bytes
    }

    fn scan_either(&self, start: &[u8], end: &[u8], reverse: bool, visit: Visitor<'_>) {
        if view::is_empty(start, end) {
            return;
        }
        let newest = view::LatestView(self);
        let freeze = || view::ScanSnapshot::new(self);
        view::count_old_versions(&self.old_versions, reverse, visit, |visit| {
            self.tombstone_spans
                .scan(&newest, freeze, (start, end), reverse, visit)
        });
    }
}

impl Drop for RocksEngine {
    fn drop(&mut self) {
        let throttle = &self.compaction_throttle;
        throttle.is_released.store(true, Ordering::Relaxed);
    }
}

/// The number behind the last `label` in a message of RocksDB.
fn number_after(message: &str, label: &str) -> Option<u64> {
    let (_, rest) = message.rsplit_once(label)?;
    let digits = rest.split(|it: char| !it.is_ascii_digit()).next()?;
    digits.parse().ok()
}

impl View for RocksEngine {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        view::get(&self.db, &self.damaged, key, &self.read_options)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.scan_either(start, end, false, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.scan_either(start, end, true, visit);
    }
}

impl StateEngine for RocksEngine {
    fn write(&self, batch: &WriteBatch) {
        if batch.is_empty() {
            return;
        }
        let bytes = 16 * batch.puts.len() + batch.bytes();
        let mut writes = rocksdb::WriteBatch::with_capacity_bytes(64 + bytes);
        for (start, end) in &batch.delete_ranges {
            assert!(
                !end.is_empty(),
                "a range to delete needs an end (start {start:?})"
            );
            if start < end {
                writes.delete_range(start, end);
            }
        }
        for (key, value) in &batch.puts {
            match value {
                Some(value) => writes.put(key, value),
                None => writes.delete(key),
            }
        }
        let _writing = self.tombstone_spans.writing(batch, None);
        if let Err(error) = self.db.write_opt(writes, &self.write_options) {
            damage::fatal(&self.db, "writing to the state engine", &error);
        }
        if !batch.delete_ranges.is_empty() {
            let last = self.db.latest_sequence_number();
            self.cleared.add(&batch.delete_ranges, last);
            self.damaged.replaced(&self.db, &batch.delete_ranges);
        }
    }

    /// RocksDB calls the read incomplete otherwise. After any other error, the real read fails.
    fn is_in_memory(&self, key: &[u8]) -> bool {
        self.db.get_pinned_opt(key, &self.memory_options).is_ok()
    }

    fn peek_in_memory(&self, key: &[u8], visit: &mut dyn FnMut(&[u8])) -> bool {
        let found = self.db.get_pinned_opt(key, &self.memory_options);
        found
            .map(|it| it.iter().for_each(|value| visit(value)))
            .is_ok()
    }

    fn begins_in_memory(&self, bounds: (&[u8], &[u8]), reverse: bool) -> bool {
        view::begins_in_memory(&self.db, bounds, reverse)
    }

    fn get_durable(&self, key: &[u8]) -> Option<Bytes> {
        view::get(&self.db, &self.damaged, key, &self.durable_options)
    }

    /// The number of the database's version. It changes with each completed flush, each installation,
    /// and for other reasons that don't matter here (a compaction, a full memtable). The number of
    /// flushed memtables would be the obvious choice, but it falls back to zero at once.
    fn durable_generation(&self) -> u64 {
        self.property(properties::CURRENT_SUPER_VERSION_NUMBER)
    }

    fn flush(&self) {
        if let Err(error) = self.db.flush() {
            damage::fatal(&self.db, "flushing the state engine", &error);
        }
    }

    fn flush_in_background(&self) {
        // RocksDB lets the caller wait until a flush would stall no writes.
        let level0_files = self.level0_files();
        if self.property(properties::NUM_IMMUTABLE_MEM_TABLE) > 0
            || level0_files + 2 >= open::SLOWDOWN_FILES + self.level0_extra.load(Ordering::Relaxed)
        {
            return;
        }
        self.old_versions.store(0, Ordering::Relaxed);
        let mut options = FlushOptions::default();
        options.set_wait(false);
        if let Err(error) = self.db.flush_opt(&options) {
            damage::fatal(&self.db, "flushing the state engine", &error);
        }
    }

    fn is_flush_due(&self) -> bool {
        self.old_versions.load(Ordering::Relaxed) > OLD_VERSIONS_MAX
    }

    fn snapshot(&self) -> Snapshot {
        Arc::new(view::RocksSnapshot::new(self))
    }

    fn stage(&self) -> io::Result<Box<dyn SnapshotStager>> {
        Ok(Box::new(self.new_stager()))
    }

    fn install(
        &self,
        clear: &[(Bytes, Bytes)],
        staged: Box<dyn StagedSnapshot>,
        puts: &WriteBatch,
    ) {
        self.install_staged(clear, super::downcast_staged(staged), puts);
    }

    fn families(&self) -> Vec<MetricFamily> {
        self.gauges()
    }

    fn keep_pace(&self) {
        let is_raised = || self.level0_extra.load(Ordering::Relaxed) > 0;
        if let Some(_ingesting) = self.ingesting.try_lock().filter(|_| is_raised()) {
            self.admit_level0(&[]);
        }
        let level0_files = self.level0_files();
        self.compactions.keep_pace(level0_files);
        self.compaction_throttle
            .level0_files
            .store(level0_files, Ordering::Relaxed);
        self.tune_if_due();
    }

    fn write_stop(&self) -> Option<&'static str> {
        if self.property(properties::BACKGROUND_ERRORS) > 0 {
            return Some("its RocksDB has failed in a flush or a compaction");
        }
        let is_stopped = self.is_write_stopped();
        is_stopped.then_some("its RocksDB takes no writes until a flush or a compaction is done")
    }

    fn has_backlog(&self) -> bool {
        // Compactions may be waiting for this very installation.
        !self.damaged.is_known() && self.level0_files() > COMPACTED_FILES
    }

    fn uncompacted_files(&self) -> u64 {
        let installed = self.level0_extra.load(Ordering::Relaxed);
        self.level0_files().saturating_sub(installed)
    }

    fn throttle_compactions(&self, throttle: Throttle) {
        let is_first = self.compaction_throttle.limiter.set(throttle).is_ok();
        assert!(is_first, "compactions have a throttle already");
    }

    fn forget_blocks(&self) {
        let (mut cache, bytes) = self.block_cache.clone();
        cache.set_capacity(0);
        cache.set_capacity(bytes);
    }

    fn damage(&self) -> Option<FileDamage> {
        self.damaged.get()
    }

    fn compact_cleared(&self) {
        if self.damaged.is_known() {
            return self.mend();
        }
        self.compact_cleared_span();
    }

    fn reclaim(&self, free_bytes: &dyn Fn() -> u64, enough: u64) {
        if self.damaged.is_known() {
            return self.mend();
        }
        let is_released = &self.compaction_throttle.is_released;
        is_released.store(true, Ordering::Relaxed);
        self.compact_under_tombstones(free_bytes, enough);
        let free = free_bytes();
        if free < enough {
            self.compact_overwritten(free);
        }
        is_released.store(false, Ordering::Relaxed);
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        if view::is_empty(start, end) {
            return 0;
        }
        let upper = if end.is_empty() {
            &KEYSPACE_END[..]
        } else {
            end
        };
        let (in_tables, in_blobs) = self.file_bytes(start, upper);
        let in_files = in_tables + in_blobs;
        if in_files >= SIZE_BY_FILES_BYTES {
            return in_files;
        }
        in_files + self.memtable_bytes(start, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::ControlFlow;

    #[test]
    fn a_flush_is_due_when_scans_step_over_many_old_versions() {
        const RECORDS: u16 = 1000;
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let scan = || {
            let mut found = 0;
            engine.scan(b"", b"", &mut |_, _| {
                found += 1;
                ControlFlow::Continue(())
            });
            assert_eq!(found, RECORDS);
            engine.old_versions.load(Ordering::Relaxed)
        };
        for round in 0..5_u8 {
            let mut batch = WriteBatch::default();
            for n in 0..RECORDS {
                batch.put(n.to_be_bytes().to_vec(), vec![round]);
            }
            engine.write(&batch);
        }
        assert_eq!(scan(), 4 * u64::from(RECORDS));
        while !engine.is_flush_due() {
            scan();
        }
        engine.flush_in_background();
        assert!(!engine.is_flush_due());
        engine.flush();
        assert_eq!(scan(), 0, "a flush drops old versions");
    }

    /// Where nothing was written, a deletion leaves a tombstone with no old version below it.
    #[test]
    fn a_scan_over_tombstones_alone_finds_no_old_versions() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let scan = |start: &[u8], end: &[u8], reverse| {
            let mut found = 0;
            engine.scan_either(start, end, reverse, &mut |_, _| {
                found += 1;
                ControlFlow::Continue(())
            });
            found
        };
        let mut batch = WriteBatch::default();
        for n in 0..20_u8 {
            batch.put(vec![b'a', n], vec![n]);
            batch.delete(vec![b'b', n]);
        }
        engine.write(&batch);
        for reverse in [false, true] {
            assert_eq!(scan(b"a", b"b", reverse), 20);
            assert_eq!(scan(b"b", b"c", reverse), 0);
        }
        let old = engine.old_versions.load(Ordering::Relaxed);
        assert!(old < 20, "tombstones are no old versions: {old}");
    }

    #[test]
    fn a_flushed_record_is_in_memory_once_it_has_been_read() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let mut batch = WriteBatch::default();
        batch.put("key", "value");
        engine.write(&batch);
        assert!(engine.is_in_memory(b"key"));
        engine.flush();
        assert!(!engine.is_in_memory(b"key") && engine.is_in_memory(b"other"));
        assert!(engine.get(b"key").is_some() && engine.is_in_memory(b"key"));
    }

    /// Why `durable_generation` reads the property that it reads.
    #[test]
    fn which_properties_tell_of_a_flush() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let read = |engine: &RocksEngine| {
            (
                engine.property(properties::CURRENT_SUPER_VERSION_NUMBER),
                engine.property(properties::NUM_IMMUTABLE_MEM_TABLE_FLUSHED),
            )
        };
        let mut seen = vec![read(&engine)];
        for i in 0..3_u8 {
            let mut batch = WriteBatch::default();
            batch.put(vec![i], vec![i]);
            engine.write(&batch);
            engine.flush();
            seen.push(read(&engine));
        }
        assert!(
            seen.windows(2).all(|pair| pair[0].0 < pair[1].0),
            "{seen:?}"
        );
        assert!(seen.iter().all(|&(_, flushed)| flushed == 0), "{seen:?}");
    }
}
