//! Encodes metrics as OpenMetrics text, with `prometheus-client`.

use super::{MetricFamily, MetricKind, MetricUnit, SampleValue};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, text::encode};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry;
use std::fmt;

/// Content type of the text.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The text of all `families`.
pub fn text(families: Vec<MetricFamily>) -> Result<String, fmt::Error> {
    let mut registry = registry::Registry::default();
    registry.register_collector(Box::new(MetricsCollector(families)));
    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

#[derive(Debug)]
struct MetricsCollector(Vec<MetricFamily>);

impl Collector for MetricsCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        for family in &self.0 {
            let (name, unit) = stem(family);
            let kind = match family.kind {
                MetricKind::Counter => MetricType::Counter,
                MetricKind::Gauge => MetricType::Gauge,
                MetricKind::Histogram => MetricType::Histogram,
            };
            let mut metric = encoder.encode_descriptor(name, family.help, unit.as_ref(), kind)?;
            for sample in &family.samples {
                let labels = &sample.labels[..];
                if labels.is_empty() {
                    encode_value(&mut metric, family.kind, &sample.value)?
                } else {
                    let mut one = metric.encode_family(&labels)?;
                    encode_value(&mut one, family.kind, &sample.value)?;
                }
            }
        }
        Ok(())
    }
}

/// The name without the unit and `_total`, which the encoder appends.
fn stem(family: &MetricFamily) -> (&str, Option<registry::Unit>) {
    let name = family.name.strip_suffix("_total").unwrap_or(family.name);
    let (suffix, unit) = match family.unit {
        MetricUnit::Count => return (name, None),
        MetricUnit::Bytes => ("_bytes", registry::Unit::Bytes),
        MetricUnit::Seconds => ("_seconds", registry::Unit::Seconds),
    };
    match name.strip_suffix(suffix) {
        Some(stem) => (stem, Some(unit)),
        // The unit is not at the end of the name, as in bytes per something.
        None => (name, None),
    }
}

fn encode_value(
    encoder: &mut MetricEncoder<'_>,
    kind: MetricKind,
    value: &SampleValue,
) -> Result<(), fmt::Error> {
    use MetricKind::{Counter, Gauge};
    use SampleValue::{Histogram, Number, Whole};
    match (value, kind) {
        (Whole(n), Counter) => encoder.encode_counter::<NoLabelSet, _, u64>(n, None),
        (Number(n), Counter) => encoder.encode_counter::<NoLabelSet, _, u64>(n, None),
        (Whole(n), Gauge) => encoder.encode_gauge(n),
        (Number(n), Gauge) => encoder.encode_gauge(n),
        (Whole(_) | Number(_), MetricKind::Histogram) => Err(fmt::Error),
        (
            Histogram {
                at_most,
                count,
                sum,
            },
            _,
        ) => {
            let mut below = 0;
            let mut buckets = Vec::with_capacity(at_most.len() + 1);
            for (bound, cumulative) in at_most {
                buckets.push((*bound, cumulative - below));
                below = *cumulative;
            }
            buckets.push((f64::INFINITY, count - below));
            encoder.encode_histogram::<NoLabelSet>(*sum, *count, &buckets, None)
        }
    }
}
