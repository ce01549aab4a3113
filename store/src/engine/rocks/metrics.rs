//! Metrics that RocksDB reports about itself.

use super::RocksEngine;
use crate::metrics::{MetricFamily, MetricKind, MetricUnit};
use rocksdb::properties;

pub(super) const BLOB_BYTES: &str = "rocksdb.live-blob-file-size";
pub(super) const BLOB_GARBAGE_BYTES: &str = "rocksdb.live-blob-file-garbage-size";

/// Values for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RocksStats {
    /// Bytes of memtables, including those being flushed.
    pub memtable_bytes: u64,
    /// Memtables that wait for their flush.
    pub immutable_memtables: u64,
    /// Files of level 0. Many of them slow reads down, and finally stop writes.
    pub level0_files: u64,
    /// Bytes of all table files in use.
    pub table_bytes: u64,
    /// Bytes of all blob files in use.
    pub blob_bytes: u64,
    /// The part of these that is known to be garbage.
    pub blob_garbage_bytes: u64,
    /// Bytes that compactions have yet to rewrite.
    pub pending_compaction_bytes: u64,
    /// Compactions running now.
    pub running_compactions: u64,
    /// Flushes running now.
    pub running_flushes: u64,
    /// Bytes in the block cache.
    pub block_cache_bytes: u64,
    /// Bytes of table readers outside the block cache.
    pub table_reader_bytes: u64,
    /// Estimated number of records.
    pub estimated_records: u64,
    /// Snapshots that readers and senders hold.
    pub snapshots: u64,
    /// Errors of flushes and compactions.
    pub background_errors: u64,
}

/// Whether the engine delays or stops writes. A stall here stops every range of the store, so the
/// owner delays proposals when it sees one coming.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WritePressure {
    /// Writes wait until a flush or a compaction is done.
    pub stopped: bool,
    /// The rate to which writes are slowed down, if they are.
    pub delayed_bytes_per_second: Option<u64>,
}

impl RocksEngine {
    /// Values for metrics. Cheap enough for every few seconds.
    pub fn stats(&self) -> RocksStats {
        RocksStats {
            memtable_bytes: self.property(properties::SIZE_ALL_MEM_TABLES),
            immutable_memtables: self.property(properties::NUM_IMMUTABLE_MEM_TABLE),
            level0_files: self.property(&properties::num_files_at_level(0)),
            table_bytes: self.property(properties::LIVE_SST_FILES_SIZE),
            blob_bytes: self.property(BLOB_BYTES),
            blob_garbage_bytes: self.property(BLOB_GARBAGE_BYTES),
            pending_compaction_bytes: self.property(properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            running_compactions: self.property(properties::NUM_RUNNING_COMPACTIONS),
            running_flushes: self.property(properties::NUM_RUNNING_FLUSHES),
            block_cache_bytes: self.property(properties::BLOCK_CACHE_USAGE),
            table_reader_bytes: self.property(properties::ESTIMATE_TABLE_READERS_MEM),
            estimated_records: self.property(properties::ESTIMATE_NUM_KEYS),
            snapshots: self.property(properties::NUM_SNAPSHOTS),
            background_errors: self.property(properties::BACKGROUND_ERRORS),
        }
    }

    /// Whether writes are stopped or slowed down. Ask about every 100 ms.
    pub fn write_pressure(&self) -> WritePressure {
        let rate = self.property(properties::ACTUAL_DELAYED_WRITE_RATE);
        WritePressure {
            stopped: self.property(properties::IS_WRITE_STOPPED) != 0,
            delayed_bytes_per_second: (rate != 0).then_some(rate),
        }
    }
}

impl RocksStats {
    /// All metrics, under their exported names.
    pub(super) fn families(self, pressure: WritePressure) -> Vec<MetricFamily> {
        let bytes = |name, help, n| {
            MetricFamily::number(MetricKind::Gauge, MetricUnit::Bytes, name, help, n)
        };
        vec![
            bytes(
                "rangekv_rocksdb_memtable_bytes",
                "Bytes of memtables, those being flushed included.",
                self.memtable_bytes,
            ),
            MetricFamily::gauge(
                "rangekv_rocksdb_immutable_memtables",
                "Memtables that wait for their flush.",
                self.immutable_memtables,
            ),
            MetricFamily::gauge(
                "rangekv_rocksdb_level0_files",
                "Files of level 0: many of them slow reads down, and in the end stop writes.",
                self.level0_files,
            ),
            bytes(
                "rangekv_rocksdb_table_bytes",
                "Bytes of all table files in use.",
                self.table_bytes,
            ),
            bytes(
                "rangekv_rocksdb_blob_bytes",
                "Bytes of all blob files in use, which hold large values.",
                self.blob_bytes,
            ),
            bytes(
                "rangekv_rocksdb_blob_garbage_bytes",
                "Bytes in blob files that are known to be garbage.",
                self.blob_garbage_bytes,
            ),
            bytes(
                "rangekv_rocksdb_pending_compaction_bytes",
                "Bytes that compactions have yet to rewrite.",
                self.pending_compaction_bytes,
            ),
            MetricFamily::gauge(
                "rangekv_rocksdb_running_compactions",
                "Compactions that run.",
                self.running_compactions,
            ),
            MetricFamily::gauge(
                "rangekv_rocksdb_running_flushes",
                "Flushes that run.",
                self.running_flushes,
            ),
            bytes(
                "rangekv_rocksdb_block_cache_bytes",
                "Bytes in the block cache.",
                self.block_cache_bytes,
            ),
            bytes(
                "rangekv_rocksdb_table_reader_bytes",
                "Bytes of table readers outside the block cache.",
                self.table_reader_bytes,
            ),
            MetricFamily::gauge(
                "rangekv_rocksdb_estimated_records",
                "Estimated number of records.",
                self.estimated_records,
            ),
            MetricFamily::gauge(
                "rangekv_rocksdb_snapshots",
                "Snapshots of the state that are held, by readers and senders.",
                self.snapshots,
            ),
            MetricFamily::gauge(
                "rangekv_rocksdb_background_errors",
                "Errors of flushes and compactions.",
                self.background_errors,
            ),
            MetricFamily::gauge(
                "rangekv_rocksdb_writes_stopped",
                "1 while writes wait until a flush or a compaction is done, else 0.",
                u64::from(pressure.stopped),
            ),
            bytes(
                "rangekv_rocksdb_delayed_write_bytes_per_second",
                "The rate to which writes are slowed down; 0 = they are not.",
                pressure.delayed_bytes_per_second.unwrap_or(0),
            ),
        ]
    }
}
