//! Metrics of Pub/Sub: subscriptions, messages, and lost messages.

use super::{MetricFamily, counter, gauge, labelled};
use rangekv_router_redis::pubsub::PubSubMetrics;

/// The metric families of this node's Pub/Sub.
pub(super) fn of(metrics: &PubSubMetrics) -> Vec<MetricFamily> {
    let subscriptions = gauge(
        "rangekv_pubsub_subscriptions",
        "Subscriptions of this node's connections, by kind.",
    );
    let kinds = ["channel", "pattern", "shard"].into_iter();
    let lost = counter(
        "rangekv_pubsub_lost_total",
        "Messages lost. connection: the subscriber's connection ended before they were written; \
         node: another node did not confirm them, counted once for each node.",
    );
    let reasons = [("connection", metrics.dropped), ("node", metrics.unreached)];
    vec![
        MetricFamily::gauge(
            "rangekv_pubsub_subscribers",
            "Connections of this node with a subscription.",
            metrics.subscribers,
        ),
        labelled(subscriptions, "kind", kinds.zip(metrics.subscriptions)),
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
        labelled(lost, "reason", reasons),
    ]
}
