//! Tests of the metrics as text, and of the page that lists them.

use super::deprecated::MetricLabelRename;
use super::*;
use rangekv_node::flow_control::{Debt, DebtReading, Tenant, kinds};
use rangekv_router_redis::metrics::{FrontendMetrics, RESP_ERRORS};
use rangekv_store::engine::StateEngine;
use rangekv_store::engine::record_cache::CachedEngine;
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use rangekv_store::engine::statistics::StatisticsEngine;
use rangekv_store::metrics::{Histogram, Metrics};
use std::time::Duration;

/// Generates the content of docs/reference/metrics.md.
fn markdown(families: &[MetricFamily]) -> String {
    let mut text = String::from(
        "# Metrics\n\n\
         `GET /metrics` on a store's HTTP address answers in the OpenMetrics text format if the URL \
         has `?format=prometheus`, or if the `Accept` header asks for it, as Prometheus does. \
         Otherwise it answers in JSON.\n\n\
         Counters begin at 0 with the process. No series is per range or per key, so their number \
         does not grow with the data. `store` labels are store ids.\n\n\
         | name | kind | labels | what it tells |\n|---|---|---|---|\n",
    );
    for family in families {
        let mut labels: Vec<&str> = family
            .samples
            .iter()
            .flat_map(|s| s.labels.iter().map(|(name, _)| *name))
            .collect();
        labels.sort_unstable();
        labels.dedup();
        let kind = format!("{:?}", family.kind).to_lowercase();
        let labels = labels.join(", ");
        let (name, help) = (&family.name, family.help.replace('|', "\\|"));
        text.push_str(&format!("| `{name}` | {kind} | {labels} | {help} |\n"));
    }
    text.push_str(
        "\n## Deprecated names\n\n\
         These metrics had other names in 0.2.0. Until 0.4, `/metrics` has each of them twice: under its \
         new name, and under its old name with its old labels.\n\n\
         | old name | new name | renamed label |\n|---|---|---|\n",
    );
    for (new, old, label) in deprecated::RENAMED {
        let label = match label {
            Some(MetricLabelRename::Name { new, old }) => format!("`{old}` is now `{new}`"),
            Some(MetricLabelRename::Value { new, old }) => {
                format!("the value `{old}` is now `{new}`")
            }
            None => String::new(),
        };
        text.push_str(&format!("| `{old}` | `{new}` | {label} |\n"));
    }
    text
}

/// Every metric that a store can have.
fn all() -> Vec<MetricFamily> {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).unwrap();
    let engine = StatisticsEngine::open(
        std::sync::Arc::new(engine),
        &rangekv_model_redis::RedisModel,
    );
    let engine = CachedEngine::new(std::sync::Arc::new(engine), (1 << 16, 0), 0);
    let stream = (rangekv_proto::StoreId(2), true);
    let seen = frontends::FrontendCounts {
        frontend: "redis",
        snapshot: FrontendMetrics::new(vec!["get"], RESP_ERRORS).snapshot(),
        cut_off: Some(0),
        ..Default::default()
    };
    let mut families = process::families(Duration::from_secs(1));
    families.extend(frontends::of(&[seen]));
    families.extend(store::of(None, [stream]));
    families.extend(backups::of(
        Some(&Default::default()),
        &Histogram::new(&[1]),
    ));
    families.extend(imports::of(&[rangekv_node::admin::wire::RestoreInfo {
        import: Some(Default::default()),
        lag_ms: Some(0),
        ..Default::default()
    }]));
    families.extend(debts::of(&[Debt {
        kind: &kinds::EXPIRY,
        tenant: Tenant::Database(0),
        reading: DebtReading::of_size(1, 2),
        delay_ns: 0,
    }]));
    families.push(health::of(&[]));
    families.extend(tenants::of(&TenantReport {
        databases: [(0, Default::default())].into(),
        tables: [(1, Default::default())].into(),
        users: [("default".to_owned(), Default::default())].into(),
        missing: Vec::new(),
    }));
    families.push(network::of(0));
    let mut certificate = rangekv_runtime::secure::certificate_info::CertificateInfo::default();
    certificate.authority_ends_ms.replace(0);
    families.push(network::of_certificate(Some(&certificate)));
    families.extend(pubsub::of(&Default::default()));
    families.extend(search::of(None));
    families.extend(transactions::of(&Default::default()));
    families.extend(transactions::of_ambiguous_results(&Default::default()));
    families.extend(placement::of(&placement::PlacementGauges {
        running: vec![("manual", 0)],
        proposed: vec![("balance-leaders", 0)],
        ..Default::default()
    }));
    families.extend(Metrics::default().families());
    families.extend(engine.families());
    families.sort_by_key(|family| family.name);
    families
}

#[test]
fn names_are_unique_explained_and_end_in_their_unit() {
    let families = all();
    for pair in families.windows(2) {
        assert_ne!(pair[0].name, pair[1].name);
    }
    for family in &families {
        let name = &family.name;
        assert!(family.help.ends_with('.'), "{name}: {}", family.help);
        assert!(!family.samples.is_empty(), "{name} shows nothing");
        let total = name.ends_with("_total");
        assert_eq!(total, family.kind == MetricKind::Counter, "{name}");
        let stem = name.strip_suffix("_total").unwrap_or(name);
        match family.unit {
            MetricUnit::Bytes => assert!(stem.contains("_bytes"), "{name}"),
            MetricUnit::Seconds => assert!(stem.ends_with("_seconds"), "{name}"),
            MetricUnit::Count => assert!(
                !stem.contains("bytes") && !stem.contains("seconds"),
                "{name}"
            ),
        }
        let snake = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
        assert!(name.bytes().all(snake), "{name}");
    }
}

/// Each line is a comment of its metric or a sample. A sample has a well-formed name, well-formed
/// labels and a number as its value. The buckets of a histogram ascend.
#[test]
fn the_exposition_parses() {
    let text = super::text(all()).unwrap();
    let mut lines = text.lines();
    assert_eq!(lines.next_back(), Some("# EOF"));
    let (mut family, mut helped) = (String::new(), 0);
    let (mut histogram, mut below) = (String::new(), 0.0);
    for line in lines {
        if let Some(comment) = line.strip_prefix("# ") {
            let words: Vec<&str> = comment.splitn(3, ' ').collect();
            assert!(["HELP", "TYPE", "UNIT"].contains(&words[0]), "{line}");
            if words[0] == "HELP" {
                family = words[1].to_owned();
                helped += 1;
            }
            assert_eq!(words[1], family, "{line}");
            continue;
        }
        let (series, value) = line.rsplit_once(' ').unwrap();
        let value: f64 = value.parse().unwrap_or_else(|_| panic!("{line}"));
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        assert!(name.starts_with(&family), "{line} under {family}");
        for label in labels
            .strip_suffix('}')
            .unwrap()
            .split("\",")
            .filter(|l| !l.is_empty())
        {
            let (name, quoted) = label.split_once("=\"").unwrap_or_else(|| panic!("{line}"));
            assert!(
                name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'),
                "{line}"
            );
            assert!(!quoted.contains('\n'), "{line}");
        }
        if name.ends_with("_bucket") {
            let beside_bound = labels.split("le=").next().unwrap_or_default();
            let of = format!("{name}{{{beside_bound}");
            if of != histogram {
                (histogram, below) = (of, 0.0);
            }
            assert!(value >= below, "{line}: below {below}");
            below = value;
        }
    }
    assert_eq!(helped, all().len());
}

#[test]
fn a_renamed_metric_keeps_its_old_name_and_labels() {
    let families = all();
    let aliases = deprecated::aliases(&families);
    assert_eq!(aliases.len(), deprecated::RENAMED.len());
    for alias in &aliases {
        assert!(families.iter().all(|it| it.name != alias.name));
    }
    let text = super::text(aliases).unwrap();
    for expected in [
        "# HELP rangekv_home_batches Deprecated",
        "\nrangekv_home_batches_total 0\n",
        "\nrangekv_door_connections{door=\"redis\"} 0\n",
        "\nrangekv_requests_refused_total{reason=\"overlay\"} 0\n",
        "\nrangekv_requests_refused_total{reason=\"epoch\"} 0\n",
    ] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
}

#[test]
fn reference_of_metrics() {
    rangekv_testing::golden_page("docs/reference/metrics.md", &markdown(&all()));
}

fn example() -> Vec<MetricFamily> {
    let requests = MetricFamily::new(
        "rangekv_example_requests_total",
        MetricKind::Counter,
        MetricUnit::Count,
        "Requests.",
    )
    .with_labels(
        [
            ("frontend", "redis".into()),
            ("command", "say \"hi\"\\\n".into()),
        ],
        SampleValue::Whole(3),
    );
    let latency = MetricFamily::new(
        "rangekv_example_seconds",
        MetricKind::Histogram,
        MetricUnit::Seconds,
        "Time.",
    )
    .with(SampleValue::Histogram {
        at_most: vec![(0.001, 2), (0.01, 5)],
        count: 6,
        sum: 1.5,
    });
    let sent = MetricFamily::new(
        "sent_bytes_total",
        MetricKind::Counter,
        MetricUnit::Bytes,
        "Bytes.",
    )
    .with(SampleValue::Number(0.5));
    let odd = MetricFamily::new(
        "delayed_bytes_per_second",
        MetricKind::Gauge,
        MetricUnit::Bytes,
        "Rate.",
    )
    .with(SampleValue::Whole(7));
    vec![requests, latency, sent, odd]
}

#[test]
fn the_text_of_families() {
    let text = super::text(example()).unwrap();
    let expected = r#"# HELP rangekv_example_requests Requests.
# TYPE rangekv_example_requests counter
rangekv_example_requests_total{frontend="redis",command="say \"hi\"\\\n"} 3
# HELP rangekv_example_seconds Time.
# TYPE rangekv_example_seconds histogram
# UNIT rangekv_example_seconds seconds
rangekv_example_seconds_sum 1.5
rangekv_example_seconds_count 6
rangekv_example_seconds_bucket{le="0.001"} 2
rangekv_example_seconds_bucket{le="0.01"} 5
rangekv_example_seconds_bucket{le="+Inf"} 6
# HELP sent_bytes Bytes.
# TYPE sent_bytes counter
# UNIT sent_bytes bytes
sent_bytes_total 0.5
# HELP delayed_bytes_per_second Rate.
# TYPE delayed_bytes_per_second gauge
delayed_bytes_per_second 7
# EOF
"#;
    assert_eq!(text, expected);
}

#[test]
fn the_same_as_json() {
    let json = super::json(&example());
    let latency = &json["rangekv_example_seconds"];
    assert_eq!(latency["kind"], "histogram");
    assert_eq!(latency["samples"][0]["count"], 6);
    assert_eq!(latency["samples"][0]["at_most"][1][1], 5);
    let requests = &json["rangekv_example_requests_total"]["samples"][0];
    assert_eq!(requests["labels"]["frontend"], "redis");
    assert_eq!(requests["value"], 3);
}
