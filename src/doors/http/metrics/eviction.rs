//! Metrics of `maxmemory`.

use super::{counter, gauge, Family, Value};
use rangekv_node::eviction::Eviction;

pub(super) fn of(eviction: &Eviction) -> [Family; 2] {
    let evicted = "Keys that this store has evicted for maxmemory.";
    let used = "Keys and values of Redis in the whole cluster, which maxmemory bounds. It is 0 while that is not set.";
    [
        counter("rangekv_evicted_keys_total", evicted).with(Value::Whole(eviction.evicted_here())),
        gauge("rangekv_redis_data_bytes", used)
            .with(Value::Whole(eviction.used_bytes().unwrap_or(0))),
    ]
}
