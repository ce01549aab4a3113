//! What the [health monitor](rangekv_node::health::monitor) is told of this process: its gauges, and the counters of its frontends.

use super::routes::StatusServerState;
use rangekv_node::admin::wire::StoreResources;
use rangekv_node::health::monitor::ProcessMetrics;
use rangekv_node::identity::address_book::AddressBookEntry;
use rangekv_runtime::running_node::RunningNode;

/// The present readings. It waits for neither the worker nor the disk.
pub fn of(
    node: &RunningNode,
    site: &StatusServerState,
    exhausted_quotas: Vec<String>,
) -> ProcessMetrics {
    let dead_link = |(AddressBookEntry { name, grpc, .. }, relay)| {
        format!("it reaches {name} only through {relay}: mend the network to {grpc}")
    };
    let damaged_link = |(AddressBookEntry { name, grpc, .. }, count)| {
        format!(
            "its link with {name} has damaged frames, {count} so far: test the network to {grpc}"
        )
    };
    let damaged = node.stores.transport.recent_damage();
    let relayed = node.stores.transport.relayed();
    let mut stalled = node.stores.transport.dead_ways();
    stalled.retain(|it| relayed.iter().all(|(entry, _)| entry.grpc != it.grpc));
    let stalled = stalled.into_iter().map(|AddressBookEntry { name, grpc, .. }| {
        format!("its link to {name} carries no large packets, and has no relay: mend the network to {grpc}")
    });
    let (answered, redis) = (site.answered(), site.redis());
    let mut errors = site.dynamo.metrics.errors();
    errors.extend(redis.iter().flat_map(|it| it.metrics.errors()));
    let (certificate, own) = (
        site.access().certificate.read().clone(),
        &node.membership.addresses,
    );
    let hosts = [&own.redis, &own.dynamo, &own.http].map(|it| it.rsplit_once(':'));
    let mut hosts = Vec::from_iter(hosts.into_iter().flatten().map(|it| it.0.to_owned()));
    hosts.retain(|host| certificate.as_ref().is_some_and(|it| !it.covers(host)));
    hosts.dedup();
    let [memory_used_bytes, memory_limit_bytes] = node.stores.memory.used_and_usable();
    let resources = StoreResources {
        version: env!("CARGO_PKG_VERSION").into(),
        cpu_percent: site.cpu.lock().percent(),
        memory_used_bytes,
        memory_limit_bytes,
        connections: redis.map_or(0, |it| it.clients.count() as u64) + site.dynamo.connections(),
        ..StoreResources::default()
    };
    ProcessMetrics {
        resources: Some(resources),
        is_disk_full: node.disk.is_full(),
        disk_free_bytes: node.disk.free_bytes(),
        disk_used_percent: node.disk.used_percent(),
        memory_short: node.stores.memory.failure(),
        search_failures: node.search.indexes.failures(),
        write_stop: node.disk.write_stop(),
        dead_links: relayed.into_iter().map(dead_link).chain(stalled).collect(),
        damaged_links: damaged.into_iter().map(damaged_link).collect(),
        shut_out: node.membership.witness.refusals(node.world.uptime()),
        certificate_ends_ms: certificate.map(|it| it.usable_until_ms()),
        uncertified_hosts: hosts,
        secure_faults: site.access().faults.read().clone(),
        secrets: node.secrets.mismatches.lock().clone(),
        refused_connections: redis.map_or(0, |it| it.clients.counts().refused)
            + site.dynamo.refused(),
        exhausted_quotas,
        pauses_clients: node.hub.pauses_clients(node.time_ms()),
        requests: answered.requests,
        errors: errors.into_iter().collect(),
        latencies: answered.latencies,
    }
}
