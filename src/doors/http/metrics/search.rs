//! Metrics of search.

use super::{Family, MetricKind, Unit, Value};
use crate::node::search::Search;

pub(super) fn of(search: &Search) -> Family {
    let help = "Memory of this store's parts of search indexes. It is bounded by a quarter of the usable memory.";
    Family::new(
        "rangekv_search_memory_bytes",
        MetricKind::Gauge,
        Unit::Bytes,
        help,
    )
    .with(Value::Whole(search.indexes.memory_bytes() as u64))
}
