//! Metrics of this store: its own, its view of the cluster, and those of its worker, Raft log and
//! state engine.

use super::{gauge, MetricFamily, SampleValue};
use rangekv_pd::client::LaggingVoters;
use rangekv_proto::StoreId;
use rangekv_runtime::running_node::RunningNode;
use std::borrow::Cow;

/// Values collected in the process, in addition to the metrics of the worker and the engine.
#[derive(Debug, Default)]
pub(super) struct ProcessGauges {
    pub(super) node: String,
    pub(super) store: u64,
    pub(super) cluster: u64,
    pub(super) cluster_version: u32,
    pub(super) clock_ahead_ms: i64,
    pub(super) streams: Vec<(StoreId, bool)>,
    pub(super) ranges: u64,
    pub(super) leaderless: u64,
    pub(super) local_reads: u64,
    pub(super) stuck: bool,
    pub(super) disk_full: bool,
    pub(super) disk_free_bytes: u64,
    pub(super) disk_used_bytes: u64,
    pub(super) memory_short: bool,
    pub(super) slow: bool,
    pub(super) replicas_behind: u64,
}

/// The metrics of a store that has its place in a cluster.
pub fn families(node: &RunningNode) -> Vec<MetricFamily> {
    let me = node.identity.store_id();
    let disk = &node.disk;
    let transport = &node.stores.transport;
    let routes = node.client.routes();
    let others = node.book.all().into_keys().filter(|store| *store != me);
    let mut families = of(&ProcessGauges {
        node: node.identity.name.clone(),
        store: node.identity.store,
        cluster: node.identity.cluster,
        cluster_version: node.shared.cluster_version().0,
        clock_ahead_ms: node.shared.own_clock_ahead_ms(),
        streams: others.map(|s| (s, transport.is_connected(s))).collect(),
        ranges: routes.len() as u64,
        leaderless: routes.iter().filter(|r| r.leader.is_none()).count() as u64,
        local_reads: node.shared.local_reads(),
        stuck: node.machine.is_stuck(),
        disk_full: disk.is_full(),
        disk_free_bytes: disk.free_bytes(),
        disk_used_bytes: disk.used_bytes(),
        memory_short: node.stores.memory.is_short(),
        slow: node.heartbeats.is_slow(),
        replicas_behind: match *node.heartbeats.membership_state.behind.lock() {
            LaggingVoters::Voters(count) => count,
            LaggingVoters::Unknown => 0,
        },
    });
    families.extend(node.shared.metrics.families());
    families.extend(node.engine.families());
    families
}

/// The metrics made from `facts`.
pub(super) fn of(facts: &ProcessGauges) -> Vec<MetricFamily> {
    let bytes = |name, help, number| gauge(name, help).with(SampleValue::Whole(number));
    let text = |text: String| Cow::<'static, str>::Owned(text);
    let mut streams = gauge(
        "rangekv_stream_up",
        "1 if the stream to that store is up, else 0.",
    );
    for (store, up) in &facts.streams {
        streams.add(
            [("store", text(store.0.to_string()))],
            SampleValue::Whole((*up).into()),
        );
    }
    let build = gauge(
        "rangekv_build_info",
        "Always 1; its labels name the program's version and this store.",
    );
    vec![
        build.with_labels(
            [
                ("version", Cow::Borrowed(env!("CARGO_PKG_VERSION"))),
                ("node", text(facts.node.clone())),
                ("store", text(facts.store.to_string())),
                ("cluster", text(format!("{:016x}", facts.cluster))),
            ],
            SampleValue::Whole(1),
        ),
        MetricFamily::gauge(
            "rangekv_cluster_version",
            "The cluster version, as far as this store knows. All nodes understand the formats \
             and messages of this version.",
            facts.cluster_version.into(),
        ),
        gauge(
            "rangekv_clock_ahead_seconds",
            "How far this store's clock is ahead of the majority's clock; negative: behind it. \
             Keys expire by the majority's clock.",
        )
        .with(SampleValue::Number(facts.clock_ahead_ms as f64 / 1e3)),
        streams,
        MetricFamily::counter(
            "rangekv_local_reads_total",
            "Reads that connections' own threads answered, under the leader's lease. The others \
             are in rangekv_worker_reads_total.",
            facts.local_reads,
        ),
        MetricFamily::gauge(
            "rangekv_ranges_known",
            "Ranges of the cluster that this store can route to.",
            facts.ranges,
        ),
        MetricFamily::gauge(
            "rangekv_ranges_without_known_leader",
            "Ranges whose leader this store does not know.",
            facts.leaderless,
        ),
        MetricFamily::gauge(
            "rangekv_worker_stuck",
            "1 while the worker is stuck, as in a disk that hangs, else 0.",
            facts.stuck.into(),
        ),
        MetricFamily::gauge(
            "rangekv_disk_full",
            "1 while so little of the disk is free that only deletions are carried out, else 0.",
            facts.disk_full.into(),
        ),
        bytes(
            "rangekv_disk_free_bytes",
            "Bytes free for this store's data.",
            facts.disk_free_bytes,
        ),
        bytes(
            "rangekv_disk_used_bytes",
            "Bytes in the data directory.",
            facts.disk_used_bytes,
        ),
        MetricFamily::gauge(
            "rangekv_memory_short",
            "1 while clients' requests are refused because the process uses almost all of its \
             memory, else 0.",
            facts.memory_short.into(),
        ),
        MetricFamily::gauge(
            "rangekv_store_slow",
            "1 while this store leads no data because it is several times slower than the others, \
             else 0.",
            facts.slow.into(),
        ),
        MetricFamily::gauge(
            "rangekv_replicas_behind",
            "Voting replicas of this store that lag behind their leaders, as the placement driver \
             last said. While there are any, the store is catching up.",
            facts.replicas_behind,
        ),
    ]
}
