//! Metrics of Redis's databases and users, and of DynamoDB's tables.

use super::frontends::histogram;
use super::{MetricFamily, MetricKind, MetricUnit, SampleValue, counter, gauge};
use rangekv_node::admin::tenants::TenantReport;
use std::borrow::Cow;

/// So many tables have series, and so many users.
const SERIES_MAX: usize = 256;

pub(super) fn of(all: &TenantReport) -> Vec<MetricFamily> {
    #[rustfmt::skip]
    let mut sums = [
        gauge("rangekv_tenant_keys", "Keys of a database or items of a table, in the ranges that this store leads. An estimate."),
        gauge("rangekv_tenant_bytes", "Data of a database or table before compression, in the ranges that this store leads. An estimate."),
        counter("rangekv_tenant_requests_total", "Requests that this node has answered, by database or table."),
        counter("rangekv_tenant_errors_total", "Requests that this node has answered with an error, by database or table."),
        counter("rangekv_tenant_evicted_keys_total", "Keys of a database that this store has evicted for maxmemory."),
        gauge("rangekv_tenant_maxmemory_bytes", "A database's own maxmemory; 0 if it has none."),
        counter("rangekv_tenant_keyspace_hits_total", "Keys of a database that this store's reads have found."),
        counter("rangekv_tenant_keyspace_misses_total", "Keys of a database that this store's reads have not found."),
    ];
    let mut latency = MetricFamily::new(
        "rangekv_tenant_request_seconds",
        MetricKind::Histogram,
        MetricUnit::Seconds,
        "Latency of the requests that do not block, by database or table.",
    );
    let databases = all.databases.iter();
    let databases = databases.map(|(db, it)| ("database", db.to_string(), it));
    let tables = all.tables.values().map(|it| ("table", it.name.clone(), it));
    for (label, name, it) in databases.chain(tables.take(SERIES_MAX)) {
        let labels = [(label, Cow::from(name))];
        let (load, bound) = (&it.answered, it.maxmemory.unwrap_or(0));
        let (requests, errors) = (load.requests, load.errors);
        let values = [
            it.keys,
            it.bytes,
            requests,
            errors,
            it.evictions,
            bound,
            it.hits,
            it.misses,
        ];
        for (family, value) in sums.iter_mut().zip(values) {
            family.add(labels.clone(), SampleValue::Whole(value));
        }
        let mut buckets = load.latencies.clone();
        buckets.resize(rangekv_router_redis::metrics::BUCKETS, 0);
        latency.add(labels, histogram(&buckets, it.time_us));
    }
    #[rustfmt::skip]
    let mut users = [
        counter(
            "rangekv_user_requests_total",
            "Redis commands that this node has answered, by user. A caller that may not read keys gets one sum, with an empty name.",
        ),
        counter("rangekv_user_traffic_bytes_total", "Bytes received and sent, by Redis user."),
        counter("rangekv_user_throttled_seconds_total", "Time for which connections have waited because of their user's present limit."),
    ];
    for (name, it) in all.users.iter().take(SERIES_MAX) {
        let waited = SampleValue::Number(it.throttled_ms as f64 / 1e3);
        let [requests, bytes] = [it.requests, it.bytes].map(SampleValue::Whole);
        for (family, value) in users.iter_mut().zip([requests, bytes, waited]) {
            family.add([("user", Cow::from(name.clone()))], value);
        }
    }
    let evicted = MetricFamily::counter(
        "rangekv_evicted_keys_total",
        "Keys that this store has evicted for maxmemory.",
        all.databases.values().map(|it| it.evictions).sum(),
    );
    let families = sums.into_iter().chain(users).chain([latency, evicted]);
    families.filter(|it| !it.samples.is_empty()).collect()
}
