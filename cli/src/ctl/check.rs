//! `rangekv ctl range check`: its result for people.

use super::table::{StoreNameMap, bytes, name};
use rangekv_node::consistency::record::{ConsistencyCheck, ReplicaFault, ReplicaFaultState};

/// A line for each finding and each range that was left out, then the sum.
pub fn render(check: &ConsistencyCheck, names: &StoreNameMap) -> String {
    let line = |it: &ReplicaFault| {
        let store = name(names, it.store);
        let state = match it.state {
            ReplicaFaultState::Open => {
                format!("that is NOT mended, and waits for {}", it.waits_for)
            }
            ReplicaFaultState::Replaced => "it was replaced".into(),
            ReplicaFaultState::Gone => "that is no longer so".into(),
        };
        format!(
            "range {}: the replica on {store} {}; {state}\n  {}\n",
            it.range, it.kind, it.facts
        )
    };
    let skipped = check.skipped.iter();
    let skipped = skipped.map(|why| format!("not compared: {why}\n"));
    let lines: String = check.findings.iter().map(line).chain(skipped).collect();
    let verdict = match check.findings.len() {
        0 if check.skipped.is_empty() => "no difference found".into(),
        0 => "NOT all replicas were compared".into(),
        found => format!("wrong replicas: {found}"),
    };
    let so_far = if check.done { "" } else { " so far" };
    format!(
        "{lines}ranges checked{so_far}: {}, with {}; {verdict}",
        check.ranges,
        bytes(check.bytes)
    )
}
