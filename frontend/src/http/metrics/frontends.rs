//! Metrics of this store's frontends: requests by name, errors by kind, latencies, bytes.

use super::{MetricFamily, MetricKind, MetricUnit, SampleValue, counter, gauge, labelled};
use crate::http::routes::StatusServerState;
use crate::http::server::FrontendCounters;
use rangekv_router_redis::metrics::{FrontendMetricsSnapshot, LATENCY_BOUNDS_US};
use std::borrow::Cow;

/// The counters of one frontend at one moment.
#[derive(Default)]
pub(super) struct FrontendCounts {
    pub(super) frontend: &'static str,
    pub(super) snapshot: FrontendMetricsSnapshot,
    pub(super) connections: u64,
    pub(super) accepted: u64,
    pub(super) refused: u64,
    /// Number of connections closed because their clients did not read replies. `None` = this frontend
    /// never closes them.
    pub(super) cut_off: Option<u64>,
}

/// The metrics of all open frontends.
pub fn families(site: &StatusServerState) -> Vec<MetricFamily> {
    let seen = |frontend, counters: &FrontendCounters| FrontendCounts {
        frontend,
        snapshot: counters.metrics.snapshot(),
        connections: counters.connections(),
        accepted: counters.accepted(),
        refused: counters.refused(),
        cut_off: None,
    };
    let mut frontends = vec![seen("http", &site.http), seen("dynamodb", &site.dynamo)];
    if let Some(redis) = site.redis() {
        frontends.push(FrontendCounts {
            frontend: "redis",
            snapshot: redis.metrics.snapshot(),
            connections: redis.clients.count() as u64,
            accepted: redis.clients.counts().accepted,
            refused: redis.clients.counts().refused,
            cut_off: Some(redis.clients.counts().cut_off),
        });
    }
    of(&frontends)
}

/// The metrics made from `frontends`.
pub(super) fn of(frontends: &[FrontendCounts]) -> Vec<MetricFamily> {
    let mut requests = counter(
        "rangekv_frontend_requests_total",
        "Requests received, by frontend and command. other: commands that the frontend does not have.",
    );
    let mut errors = counter(
        "rangekv_frontend_errors_total",
        "Requests answered with an error, by frontend and kind of error.",
    );
    let mut latency = MetricFamily::new(
        "rangekv_frontend_request_seconds",
        MetricKind::Histogram,
        MetricUnit::Seconds,
        "Time from reading a request to queueing its answer for sending, by frontend.",
    );
    for seen in frontends {
        let frontend = || ("frontend", Cow::Borrowed(seen.frontend));
        for (command, count) in &seen.snapshot.requests {
            let labels = [frontend(), ("command", Cow::Borrowed(*command))];
            requests.add(labels, SampleValue::Whole(*count));
        }
        for (kind, count) in &seen.snapshot.errors {
            let labels = [frontend(), ("kind", Cow::Borrowed(*kind))];
            errors.add(labels, SampleValue::Whole(*count));
        }
        let times = histogram(&seen.snapshot.latency_buckets, seen.snapshot.latency_sum_us);
        latency.add([frontend()], times);
    }
    let each = |family, read: fn(&FrontendCounts) -> Option<u64>| {
        let series = frontends
            .iter()
            .filter_map(|it| Some((it.frontend, read(it)?)));
        labelled(family, "frontend", series)
    };
    let count =
        |name, help, read: fn(&FrontendCounts) -> Option<u64>| each(counter(name, help), read);
    #[rustfmt::skip]
    let totals = [
        each(gauge("rangekv_frontend_connections", "Open connections, by frontend."), |it| Some(it.connections)),
        count("rangekv_frontend_connections_accepted_total", "Connections accepted, by frontend.", |it| Some(it.accepted)),
        count("rangekv_frontend_connections_refused_total", "Connections refused because there were too many, by frontend.", |it| Some(it.refused)),
        count("rangekv_frontend_connections_cut_off_total",
            "Connections closed because their clients sent requests and did not read the answers, by frontend.", |it| it.cut_off),
        count("rangekv_frontend_received_bytes_total", "Bytes received, by frontend.", |it| Some(it.snapshot.bytes_in)),
        count("rangekv_frontend_sent_bytes_total", "Bytes sent, by frontend.", |it| Some(it.snapshot.bytes_out)),
    ];
    Vec::from_iter([requests, errors, latency].into_iter().chain(totals))
}

pub(super) fn histogram(buckets: &[u64], sum_us: u64) -> SampleValue {
    let mut count = 0;
    let mut at_most = Vec::with_capacity(LATENCY_BOUNDS_US.len());
    for (bound, bucket) in LATENCY_BOUNDS_US.iter().zip(buckets) {
        count += bucket;
        at_most.push((*bound as f64 / 1e6, count));
    }
    count += buckets.last().copied().unwrap_or(0);
    SampleValue::Histogram {
        at_most,
        count,
        sum: sum_us as f64 / 1e6,
    }
}
