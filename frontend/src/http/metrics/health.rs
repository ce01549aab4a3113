//! The metric of the health checks, on which all alerts rest.

use super::{MetricFamily, SampleValue, gauge};
use rangekv_node::admin::ClusterAdmin;
use rangekv_node::health::{FailingCheck, checks};
use rangekv_runtime::running_node::RunningNode;
use std::collections::BTreeMap;

/// The checks as this node sees them. It waits for the placement driver's leader for 2.5 seconds at most.
pub async fn collect(node: &RunningNode) -> Option<MetricFamily> {
    match ClusterAdmin::of(node).status().await {
        Ok(status) => Some(of(&status.checks)),
        Err(error) => {
            tracing::warn!(%error, "the health checks are not known");
            None
        }
    }
}

/// A series for each check of the table, and for those of a newer release that fail.
pub(super) fn of(failing: &[FailingCheck]) -> MetricFamily {
    let mut family = gauge(
        "rangekv_health_check",
        "1 while this check of the cluster's health fails, as this node sees it, else 0. `rangekv ctl status` has the facts.",
    );
    let all = checks::ALL.iter().map(|it| (it.name, (it.severity, 0)));
    let failing = failing.iter().map(|it| (&it.name[..], (it.severity, 1)));
    let mut series = BTreeMap::from_iter(all);
    series.extend(failing);
    for (name, (severity, value)) in series {
        let (name, severity) = (name.to_owned().into(), severity.name().into());
        let labels = [("check", name), ("severity", severity)];
        family.add(labels, SampleValue::Whole(value));
    }
    family
}
