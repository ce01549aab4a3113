//! What the [health monitor](rangekv_node::health::monitor) is told of this process: its gauges, and the counters of its frontends.

use super::routes::StatusSite;
use rangekv_node::health::monitor::ProcessReadings;
use rangekv_node::identity::address_book::StoreEntry;
use rangekv_runtime::running_node::RunningNode;

/// The present readings. It waits for neither the worker nor the disk.
pub fn of(node: &RunningNode, site: &StatusSite) -> ProcessReadings {
    let dead_link = |(StoreEntry { name, grpc, .. }, relay)| {
        format!("it reaches {name} only through {relay}: mend the network to {grpc}")
    };
    let relayed = node.stores.transport.relayed();
    let (answered, redis) = (site.answered(), site.redis());
    let mut errors = site.dynamo.metrics.errors();
    errors.extend(redis.iter().flat_map(|it| it.metrics.errors()));
    ProcessReadings {
        is_disk_full: node.disk.is_full(),
        disk_free_bytes: node.disk.free_bytes(),
        disk_used_percent: node.disk.used_percent(),
        memory_short: node.stores.memory.failure(),
        search_failures: node.search.indexes.failures(),
        write_stop: node.disk.write_stop(),
        dead_links: relayed.into_iter().map(dead_link).collect(),
        certificate_ends_ms: site.certificate_ends_ms(),
        refused_connections: redis.map_or(0, |it| it.clients.counts().refused),
        pauses_clients: node.hub.pauses_clients(node.time_ms()),
        requests: answered.requests,
        errors: errors.into_iter().collect(),
        latencies: answered.latencies,
    }
}
