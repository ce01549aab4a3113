//! Encodes metrics as JSON: `{"rangekv_…": {"help", "kind", "samples": [{"labels", "value"}]}}`.

use super::{MetricFamily, SampleValue};
use rangekv_store::metrics::MetricSample;
use serde_json::{Value as Json, json};

/// A JSON object with all `families` by name.
pub fn json(families: &[MetricFamily]) -> Json {
    Json::from_iter(families.iter().map(|family| {
        let samples = Json::from_iter(family.samples.iter().map(sample));
        let kind = format!("{:?}", family.kind).to_lowercase();
        let json = json!({ "help": family.help, "kind": kind, "samples": samples });
        (family.name, json)
    }))
}

fn sample(sample: &MetricSample) -> Json {
    let labels = Json::from_iter(sample.labels.iter().cloned());
    match &sample.value {
        SampleValue::Whole(n) => json!({ "labels": labels, "value": n }),
        SampleValue::Number(n) => json!({ "labels": labels, "value": n }),
        SampleValue::Histogram {
            at_most,
            count,
            sum,
        } => json!({ "labels": labels, "count": count, "sum": sum, "at_most": at_most }),
    }
}
