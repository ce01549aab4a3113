//! Metrics of search.

use super::{gauge, Family, Value};
use crate::node::search::Search;

pub(super) fn of(search: &Search) -> Family {
    let help = "Memory of this store's parts of search indexes. It is bounded by a quarter of the usable memory.";
    gauge("rangekv_search_memory_bytes", help)
        .with(Value::Whole(search.indexes.memory_bytes() as u64))
}
