//! Metrics that RocksDB reports about itself.

use super::RocksEngine;
use crate::metrics::MetricFamily;
use rocksdb::properties;

pub(super) const BLOB_BYTES: &str = "rocksdb.live-blob-file-size";
pub(super) const BLOB_GARBAGE_BYTES: &str = "rocksdb.live-blob-file-garbage-size";

impl RocksEngine {
    /// Whether writes wait until a flush or a compaction is done. That stops every range of the store.
    pub(super) fn is_write_stopped(&self) -> bool {
        self.property(properties::IS_WRITE_STOPPED) != 0
    }

    /// Bytes in blob files that are not known to be garbage.
    pub(super) fn live_blob_bytes(&self) -> u64 {
        let all = self.property(BLOB_BYTES);
        all.saturating_sub(self.property(BLOB_GARBAGE_BYTES))
    }

    /// All metrics, under their exported names.
    #[rustfmt::skip]
    pub(super) fn gauges(&self) -> Vec<MetricFamily> {
        let bytes = |name, help, n| MetricFamily::gauge(name, help, n).in_bytes();
        vec![
            bytes("rangekv_rocksdb_memtable_bytes", "Bytes of memtables, those being flushed included.", self.property(properties::SIZE_ALL_MEM_TABLES)),
            MetricFamily::gauge("rangekv_rocksdb_immutable_memtables", "Memtables that wait for their flush.", self.property(properties::NUM_IMMUTABLE_MEM_TABLE)),
            MetricFamily::gauge("rangekv_rocksdb_level0_files", "Files of level 0: many of them slow reads down, and in the end stop writes.", self.level0_files()),
            bytes("rangekv_rocksdb_table_bytes", "Bytes of all table files in use.", self.property(properties::LIVE_SST_FILES_SIZE)),
            bytes("rangekv_rocksdb_blob_bytes", "Bytes of all blob files in use, which hold large values.", self.property(BLOB_BYTES)),
            bytes("rangekv_rocksdb_blob_garbage_bytes", "Bytes in blob files that are known to be garbage.", self.property(BLOB_GARBAGE_BYTES)),
            bytes(
                "rangekv_rocksdb_pending_compaction_bytes",
                "Bytes that compactions have yet to rewrite.",
                self.property(properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            ),
            MetricFamily::gauge("rangekv_rocksdb_running_compactions", "Compactions that run.", self.property(properties::NUM_RUNNING_COMPACTIONS)),
            MetricFamily::gauge("rangekv_rocksdb_running_flushes", "Flushes that run.", self.property(properties::NUM_RUNNING_FLUSHES)),
            bytes("rangekv_rocksdb_block_cache_bytes", "Bytes in the block cache.", self.property(properties::BLOCK_CACHE_USAGE)),
            bytes("rangekv_rocksdb_table_reader_bytes", "Bytes of table readers outside the block cache.", self.property(properties::ESTIMATE_TABLE_READERS_MEM)),
            MetricFamily::gauge("rangekv_rocksdb_estimated_records", "Estimated number of records.", self.property(properties::ESTIMATE_NUM_KEYS)),
            MetricFamily::gauge(
                "rangekv_rocksdb_snapshots",
                "Snapshots of the state that are held, by readers and senders.",
                self.property(properties::NUM_SNAPSHOTS),
            ),
            MetricFamily::gauge("rangekv_rocksdb_background_errors", "Errors of flushes and compactions.", self.property(properties::BACKGROUND_ERRORS)),
            MetricFamily::gauge(
                "rangekv_rocksdb_writes_stopped",
                "1 while writes wait until a flush or a compaction is done, else 0.",
                self.is_write_stopped().into(),
            ),
            bytes(
                "rangekv_rocksdb_delayed_write_bytes_per_second",
                "The rate to which writes are slowed down; 0 = they are not.",
                self.property(properties::ACTUAL_DELAYED_WRITE_RATE),
            ),
        ]
    }
}
