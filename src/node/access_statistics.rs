//! Connects the Redis model's table of access statistics, of which a process has one, with the node's eviction.

use crate::clock;
use rangekv_model_redis::cache::{self, Policy};
use rangekv_node::Node;
use rangekv_router_redis::settings::{Values, POLICY};
use std::sync::Arc;

/// The bounds of the table, bytes.
const TABLE_BYTES: (u64, u64) = (1 << 20, 256 << 20);

/// Follows `maxmemory-policy`. The table takes an eighth of `cache_bytes` more.
pub fn start(node: &Arc<Node>, cache_bytes: u64) {
    cache::set_host(Box::new(Host(node.clone())));
    let table_bytes = (cache_bytes / 8).clamp(TABLE_BYTES.0, TABLE_BYTES.1);
    node.metadata.watch(Box::new(move |set, _| {
        let policy = Policy::named(Values::new(&set.records).text(&POLICY));
        cache::set_policy(policy, table_bytes as usize);
    }));
}

struct Host(Arc<Node>);

impl cache::Host for Host {
    fn is_full(&self) -> bool {
        self.0.eviction.is_full(clock::now_ms())
    }

    fn sampled_accesses(&self, key: &[u8]) -> u64 {
        self.0.activity.accesses(key)
    }
}
