//! Opens RocksDB. If that fails, the error tells an administrator what to do.

use super::damage::DamagedFiles;
use super::threads::CompactionThreads;
use crate::engine::mem::MemEngine;
use crate::engine::{StateEngine, WriteBatch};
use crate::meta;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, ErrorKind, InfoLogger,
    LruCacheOptions, Options, ReadOptions,
};
use rustix::process::{Resource, getrlimit};
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// Sizes, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct RocksConfig {
    /// A memtable that reaches this size is flushed. After a crash, up to two memtables are
    /// replayed from the raft log.
    pub memtable_bytes: usize,
    /// Blocks, blobs, indexes and filters that are kept in memory.
    pub block_cache_bytes: usize,
    /// Whether dropping the engine flushes it. Tests switch this off, so that dropping is like a crash.
    pub flush_on_close: bool,
}

impl Default for RocksConfig {
    fn default() -> Self {
        RocksConfig {
            memtable_bytes: 32 << 20,
            block_cache_bytes: 32 << 20,
            flush_on_close: true,
        }
    }
}

/// Why the engine cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory cannot be made, read or written.
    #[error(
        "{path} is not usable as a data directory ({source}): check that it is a directory that this user may write to, or choose another one"
    )]
    Unwritable {
        /// The engine's directory.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// No space left.
    #[error("the disk of {path} is full ({source}): free some space, then start again")]
    Full {
        /// The engine's directory.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// Another process uses the directory.
    #[error(
        "{path} is in use by another process: stop that one first, or choose another data directory ({message})"
    )]
    Locked {
        /// The engine's directory.
        path: PathBuf,
        /// What RocksDB said.
        message: String,
    },
    /// The machine lacks something else, such as file descriptors. The files may be sound.
    #[error("the state engine in {path} cannot be opened now ({message})")]
    Unavailable {
        /// The engine's directory.
        path: PathBuf,
        /// What RocksDB said.
        message: String,
    },
    /// The directory's content is damaged, or is not RangeKV's.
    #[error("the state engine in {path} cannot be opened ({message})")]
    Damaged {
        /// The engine's directory.
        path: PathBuf,
        /// What RocksDB said.
        message: String,
    },
}

impl OpenError {
    pub(super) fn io(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                OpenError::Full { path, source }
            }
            _ => OpenError::Unwritable { path, source },
        }
    }

    pub(super) fn rocks(path: &Path, error: &rocksdb::Error) -> Self {
        let path = path.to_owned();
        let message = error.to_string();
        let text = message.to_lowercase();
        if text.contains("no space left") || text.contains("quota exceeded") {
            return OpenError::Full {
                path,
                source: io::Error::new(io::ErrorKind::StorageFull, message),
            };
        }
        if text.contains("lock hold by current process") || text.contains("while lock file") {
            return OpenError::Locked { path, message };
        }
        if text.contains("permission denied") || text.contains("read-only file system") {
            return OpenError::Unwritable {
                path,
                source: io::Error::new(io::ErrorKind::PermissionDenied, message),
            };
        }
        let is_damage = error.kind() == ErrorKind::Corruption
            || text.contains("no such file")
            || text.contains("input/output error");
        if is_damage {
            return OpenError::Damaged { path, message };
        }
        OpenError::Unavailable { path, message }
    }
}

/// From so many files in level 0 on, RocksDB slows writes down.
pub(super) const SLOWDOWN_FILES: u64 = 32;
/// From so many on, it stops them.
pub(super) const STOP_FILES: u64 = 48;

/// A file is compacted soon if half of this many consecutive records are tombstones.
const TOMBSTONES_WINDOW: usize = 2048;

/// How many files the engine keeps open, if the process may have `limit`.
pub fn open_files_max(limit: u64) -> u64 {
    (limit / 4).clamp(32, 16_384)
}

/// Options for writing tables, used by flushes, compactions and received snapshots.
pub(super) fn table_options(cache: Option<&Cache>) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_bloom_filter(10.0, false);
    table.set_whole_key_filtering(true);
    // Indexes and filters are cut into parts of a few KiB. The whole filter of a file can be larger than a
    // shard of the cache. Then it is not cached, and each lookup reads megabytes: 600 µs instead of a few.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_metadata_block_size(4096);
    table.set_pin_top_level_index_and_filter(true);
    match cache {
        Some(cache) => {
            // Indexes and filters live in the cache too, so the cache bounds memory.
            table.set_block_cache(cache);
            table.set_cache_index_and_filter_blocks(true);
            table.set_cache_index_and_filter_blocks_with_high_priority(true);
            table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        }
        None => table.disable_cache(),
    }
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_compression_type(DBCompressionType::Lz4);
    options
}

/// The cache of blocks, with room for `bytes`.
pub(super) fn block_cache(bytes: usize) -> Cache {
    let mut cache = LruCacheOptions::default();
    cache.set_capacity(bytes);
    // 16 shards. The default of 64 would make the shards of a small cache tiny.
    cache.set_num_shard_bits(4);
    Cache::new_lru_cache_opts(&cache)
}

fn options(config: &RocksConfig, cache: &Cache) -> Result<Options, rocksdb::Error> {
    let mut options = table_options(Some(cache));
    options.create_if_missing(true);
    options.set_write_buffer_size(config.memtable_bytes);
    // One memtable is written, one is flushed, and one is spare before writes stop.
    options.set_max_write_buffer_number(3);
    // One flush and two compactions.
    options.set_max_background_jobs(3);
    // A stall stops the worker. Compactions have all means long before that.
    options.set_level_zero_slowdown_writes_trigger(SLOWDOWN_FILES as i32);
    options.set_level_zero_stop_writes_trigger(STOP_FILES as i32);
    // One installed snapshot may exceed any such limit.
    options.set_soft_pending_compaction_bytes_limit(0);
    options.set_hard_pending_compaction_bytes_limit(0);
    // With a bound, files are opened when they are first read, and not at the start.
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    options.set_max_open_files(open_files_max(limit) as i32);
    // A start reads all of the manifest, to which a compaction adds an entry for each blob file.
    options.set_max_manifest_file_size(4 << 20);
    // `tuning.rs` switches blob files on.
    options.set_min_blob_size(1 << 10);
    options.set_blob_file_size(32 << 20);
    options.set_blob_compression_type(DBCompressionType::Lz4);
    options.set_blob_cache(cache);
    // A scan reads each blob file in order, one blob at a time. Only the kernel reads ahead there.
    options.set_advise_random_on_open(false);
    // Most lookups before a write are for absent keys.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(0.02);
    // Otherwise the scan that ends last removes the files that a compaction has replaced.
    options.set_avoid_unnecessary_blocking_io(true);
    // Only the density counts: 0 = whatever the tombstones' share of the file.
    let tombstones_min = TOMBSTONES_WINDOW / 2;
    options.add_compact_on_deletion_collector_factory(TOMBSTONES_WINDOW, tombstones_min, 0.0);
    // Spreads the write-back of large files, which would disturb the raft log's syncs.
    options.set_bytes_per_sync(1 << 20);
    // The crate has no functions for these options.
    let others = [
        // A block that was zeroed has fewer records than its file says (`damage.rs`).
        "compaction_verify_record_count=false",
        // Files reach their TTL without any write, too.
        "max_compaction_trigger_wakeup_seconds=10",
        &format!("avoid_flush_during_shutdown={}", !config.flush_on_close),
    ];
    options.get_options_from_string(others.join(";"))
}

/// Whether `data` holds a database. Fails if it has lost the file `CURRENT`: RocksDB would begin a new one, and delete all tables.
fn has_database(dir: &Path, data: &Path) -> Result<bool, OpenError> {
    let paths = fs::read_dir(data).and_then(|files| files.map(|file| Ok(file?.path())).collect());
    let paths: Vec<PathBuf> = match paths {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        paths => paths.map_err(|error| OpenError::io(dir, error))?,
    };
    let current = data.join("CURRENT");
    let has_records = |path: &PathBuf| {
        path.extension()
            .is_some_and(|it| it == "sst" || it == "blob")
    };
    if !paths.contains(&current) && paths.iter().any(has_records) {
        return Err(OpenError::Damaged {
            path: dir.into(),
            message: format!("{} is missing", current.display()),
        });
    }
    Ok(paths.contains(&current))
}

/// A copy of the store's [local records](crate::meta) in the engine of `dir`, which may be new. Changes no file.
pub fn read_local_records(dir: &Path) -> Result<MemEngine, OpenError> {
    let (data, records) = (dir.join("db"), MemEngine::new());
    if !has_database(dir, &data)? {
        return Ok(records);
    }
    let db = options(&RocksConfig::default(), &block_cache(1 << 20))
        .and_then(|options| DB::open_for_read_only(&options, &data, false))
        .map_err(|error| OpenError::rocks(dir, &error))?;
    super::sst_check::check_sizes(dir, &db)?;
    let read = || {
        let bounds = (&[0][..], meta::DERIVED.0);
        let mut iterator = super::view::seek(&db, ReadOptions::default(), bounds, false);
        let mut batch = WriteBatch::default();
        while let Some((key, value)) = iterator.item() {
            batch.put(key.to_vec(), value.to_vec());
            iterator.next();
        }
        iterator.status().map(|()| batch)
    };
    records.write(&read().map_err(|error| OpenError::rocks(dir, &error))?);
    Ok(records)
}

/// The database of `dir`, the threads that compact it, its empty staging directory, and the files that are known to be damaged.
pub(super) fn open(
    dir: &Path,
    config: &RocksConfig,
    cache: &Cache,
    logger: InfoLogger,
) -> Result<(DB, CompactionThreads, PathBuf, DamagedFiles), OpenError> {
    let (data, staging) = (dir.join("db"), dir.join("staging"));
    has_database(dir, &data)?;
    let usable = || {
        fs::create_dir_all(&data)?;
        fs::create_dir_all(&staging)?;
        // RocksDB would fail too, but its messages are harder to tell apart.
        let probe = staging.join("probe");
        let mut file = fs::File::create(&probe)?;
        file.write_all(&[0; 4096])?;
        file.sync_all()?;
        fs::remove_file(&probe)
    };
    usable().map_err(|error| OpenError::io(dir, error))?;
    let compactions = CompactionThreads::start().map_err(|error| OpenError::io(dir, error))?;
    let damaged = DamagedFiles::read(&data).map_err(|error| OpenError::io(dir, error))?;
    let db = options(config, cache)
        .and_then(|mut options| {
            options.set_info_logger(logger);
            // damage-is-noted
            options.set_disable_auto_compactions(damaged.has_table());
            DB::open(&options, &data)
        })
        .map_err(|error| OpenError::rocks(dir, &error))?;
    // RocksDB has started a thread for each compaction that it may run at a time.
    compactions.set_extra_threads(0);
    // Only after RocksDB holds its lock: before that, the files may be another process's.
    let clean = || {
        for file in fs::read_dir(&staging)? {
            fs::remove_file(file?.path())?;
        }
        Ok(())
    };
    clean().map_err(|error| OpenError::io(dir, error))?;
    Ok((db, compactions, staging, damaged))
}
