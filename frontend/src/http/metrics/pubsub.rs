//! Metrics of Pub/Sub: subscriptions, messages, and lost messages.

use super::{counter, gauge, MetricFamily, SampleValue};
use rangekv_router_redis::pubsub::HubMetrics;

/// The metric families of this node's Pub/Sub.
pub(super) fn of(metrics: &HubMetrics) -> Vec<MetricFamily> {
    let mut subscriptions = gauge(
        "rangekv_pubsub_subscriptions",
        "Subscriptions of this node's connections, by kind.",
    );
    let kinds = ["channel", "pattern", "shard"];
    for (kind, count) in kinds.into_iter().zip(metrics.subscriptions) {
        subscriptions.add([("kind", kind.into())], SampleValue::Whole(count));
    }
    let mut lost = counter(
        "rangekv_pubsub_lost_total",
        "Messages lost. connection: the subscriber's connection ended before they were written; \
         node: another node did not confirm them, counted once for each node.",
    );
    for (reason, count) in [("connection", metrics.dropped), ("node", metrics.unreached)] {
        lost.add([("reason", reason.into())], SampleValue::Whole(count));
    }
    vec![
        gauge(
            "rangekv_pubsub_subscribers",
            "Connections of this node with a subscription.",
        )
        .with(SampleValue::Whole(metrics.subscribers)),
        subscriptions,
        MetricFamily::counter(
            "rangekv_pubsub_published_total",
            "Messages that clients of this node have published.",
            metrics.published,
        ),
        MetricFamily::counter(
            "rangekv_pubsub_delivered_total",
            "Messages left for subscribers of this node, once for each subscription.",
            metrics.delivered,
        ),
        MetricFamily::counter(
            "rangekv_pubsub_connections_cut_off_total",
            "Subscribers' connections closed because more messages waited for them than the limit \
             allows.",
            metrics.cut_off,
        ),
        lost,
    ]
}
