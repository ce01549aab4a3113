//! Metrics of search.

use super::{MetricFamily, SampleValue, gauge};
use rangekv_model_search::StoreIndexes;

/// Without `indexes`, all are 0.
pub(super) fn of(indexes: Option<&StoreIndexes>) -> [MetricFamily; 4] {
    [
        (
            "rangekv_search_memory_bytes",
            "Memory of this store's parts of search indexes. It is bounded by a quarter of the usable memory.",
            indexes.map_or(0, StoreIndexes::memory_bytes),
        ),
        (
            "rangekv_search_disk_bytes",
            "Size of the files of this store's parts of search indexes.",
            indexes.map_or(0, StoreIndexes::disk_bytes),
        ),
        (
            "rangekv_search_shards_building",
            "Parts of search indexes that this store is building. Searches wait for those of the ranges that it leads.",
            indexes.map_or(0, StoreIndexes::building),
        ),
        (
            "rangekv_search_shards_failing",
            "Parts of search indexes that this store can't keep. The health check search-degraded says why.",
            indexes.map_or(0, |it| it.failures().len()),
        ),
    ]
    .map(|(name, help, value)| gauge(name, help).with(SampleValue::Whole(value as u64)))
}
