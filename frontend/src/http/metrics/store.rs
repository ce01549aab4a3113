//! Metrics of this store: its own, its view of the cluster, and those of its worker, Raft log and
//! state engine.

use super::{MetricFamily, SampleValue, counter, gauge};
use rangekv_pd::heartbeat::LaggingVoters;
use rangekv_proto::StoreId;
use rangekv_runtime::running_node::RunningNode;

/// The metrics of a store that has its place in a cluster.
pub fn families(node: &RunningNode) -> Vec<MetricFamily> {
    let me = node.identity.store_id();
    let others = node.book.all().into_keys().filter(|store| *store != me);
    let streams = others.map(|store| (store, node.stores.transport.is_connected(store)));
    let mut families = of(Some(node), streams);
    families.extend(node.shared.metrics.families());
    families.extend(node.engine.families());
    families
}

/// The metrics that the process collects. Without a `node`, all are 0. `streams` says whether each other store is connected.
pub(super) fn of(
    node: Option<&RunningNode>,
    streams: impl IntoIterator<Item = (StoreId, bool)>,
) -> Vec<MetricFamily> {
    let whole = |read: fn(&RunningNode) -> u64| SampleValue::Whole(node.map_or(0, read));
    let read_gauge =
        |name, help, read: fn(&RunningNode) -> u64| gauge(name, help).with(whole(read));
    let mut up = gauge(
        "rangekv_stream_up",
        "1 if the stream to that store is up, else 0.",
    );
    for (store, is_up) in streams {
        let labels = [("store", store.0.to_string().into())];
        up.add(labels, SampleValue::Whole(is_up.into()));
    }
    let label = |read: fn(&RunningNode) -> String| node.map_or_default(read).into();
    let cluster = label(|it| format!("{:016x}", it.identity.cluster));
    let labels = [
        ("version", env!("CARGO_PKG_VERSION").into()),
        ("node", label(|it| it.identity.name.clone())),
        ("store", label(|it| it.identity.store.to_string())),
        ("cluster", cluster),
    ];
    let ahead_ms = node.map_or(0, |it| it.shared.own_clock_ahead_ms());
    let routes = node.map_or_default(|it| it.client.routes());
    vec![
        gauge(
            "rangekv_build_info",
            "Always 1; its labels name the program's version and this store.",
        )
        .with_labels(labels, SampleValue::Whole(1)),
        read_gauge(
            "rangekv_cluster_version",
            "The cluster version, as far as this store knows. All nodes understand the formats \
             and messages of this version.",
            |it| it.shared.cluster_version().0.into(),
        ),
        gauge(
            "rangekv_clock_ahead_seconds",
            "How far this store's clock is ahead of the majority's clock; negative: behind it. \
             Keys expire by the majority's clock.",
        )
        .with(SampleValue::Number(ahead_ms as f64 / 1e3)),
        up,
        counter(
            "rangekv_local_reads_total",
            "Reads that connections' own threads answered, at a leader or a follower. The others \
             are in rangekv_worker_reads_total.",
        )
        .with(whole(|it| it.shared.local_reads())),
        MetricFamily::gauge(
            "rangekv_ranges_known",
            "Ranges of the cluster that this store can route to.",
            routes.len() as u64,
        ),
        MetricFamily::gauge(
            "rangekv_ranges_without_known_leader",
            "Ranges whose leader this store does not know.",
            routes.iter().filter(|it| it.leader.is_none()).count() as u64,
        ),
        read_gauge(
            "rangekv_worker_stuck",
            "1 while the worker is stuck, as in a disk that hangs, else 0.",
            |it| it.machine.is_stuck().into(),
        ),
        read_gauge(
            "rangekv_disk_full",
            "1 while so little of the disk is free that only deletions are carried out, else 0.",
            |it| it.disk.is_full().into(),
        ),
        read_gauge(
            "rangekv_disk_free_bytes",
            "Bytes free for this store's data.",
            |it| it.disk.free_bytes(),
        ),
        read_gauge(
            "rangekv_disk_used_bytes",
            "Bytes in the data directory.",
            |it| it.disk.used_bytes(),
        ),
        read_gauge(
            "rangekv_memory_short",
            "1 while clients' requests are refused because the process uses almost all of its \
             memory, else 0.",
            |it| it.stores.memory.is_short().into(),
        ),
        read_gauge(
            "rangekv_store_slow",
            "1 while this store leads no data because it is several times slower than the others, \
             else 0.",
            |it| it.heartbeats.is_slow().into(),
        ),
        read_gauge(
            "rangekv_replicas_behind",
            "Voting replicas of this store that lag behind their leaders, as the placement driver \
             last said. While there are any, the store is catching up.",
            |it| match *it.heartbeats.membership_state.behind.lock() {
                LaggingVoters::Voters(count) => count,
                LaggingVoters::Unknown => 0,
            },
        ),
    ]
}
