//! Encodes metrics as JSON: `{"rangekv_…": {"help", "kind", "samples": [{"labels", "value"}]}}`.

use super::{MetricFamily, SampleValue};
use serde_json::{json, Map, Value as Json};

/// A JSON object with all `families` by name.
pub fn json(families: &[MetricFamily]) -> Json {
    let families = families.iter().map(|family| {
        let samples: Vec<Json> = family
            .samples
            .iter()
            .map(|sample| {
                let labels = sample.labels.iter();
                let labels: Map<String, Json> = labels
                    .map(|(name, value)| ((*name).to_owned(), json!(value)))
                    .collect();
                match &sample.value {
                    SampleValue::Whole(n) => json!({ "labels": labels, "value": n }),
                    SampleValue::Number(n) => json!({ "labels": labels, "value": n }),
                    SampleValue::Histogram {
                        at_most,
                        count,
                        sum,
                    } => json!({
                        "labels": labels,
                        "count": count,
                        "sum": sum,
                        "at_most": at_most
                            .iter()
                            .map(|(bound, count)| json!([bound, count]))
                            .collect::<Vec<_>>(),
                    }),
                }
            })
            .collect();
        let kind = format!("{:?}", family.kind).to_lowercase();
        let family_json = json!({ "help": family.help, "kind": kind, "samples": samples });
        (family.name.to_owned(), family_json)
    });
    Json::Object(families.collect())
}
