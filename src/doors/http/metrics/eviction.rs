//! Metrics of `maxmemory`.

use super::{Family, MetricKind, Unit, Value};
use rangekv_node::eviction::Eviction;

pub(super) fn of(eviction: &Eviction) -> [Family; 2] {
    let evicted = "Keys that this store has evicted for maxmemory.";
    let used = "Keys and values of Redis in the whole cluster, which maxmemory bounds. It is 0 while that is not set.";
    [
        Family::new(
            "rangekv_evicted_keys_total",
            MetricKind::Counter,
            Unit::Count,
            evicted,
        )
        .with(Value::Whole(eviction.evicted_here())),
        Family::new(
            "rangekv_redis_data_bytes",
            MetricKind::Gauge,
            Unit::Bytes,
            used,
        )
        .with(Value::Whole(eviction.used_bytes().unwrap_or(0))),
    ]
}
