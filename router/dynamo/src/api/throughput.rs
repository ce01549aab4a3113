//! `WarmThroughput` and `OnDemandThroughput` of a table or a global index. They are kept and shown, and limit nothing.
//!
//! Every description has a `WarmThroughput`, as in DynamoDB. Terraform waits for its `Status`.

use crate::error::Result;
use crate::request::{RequestParams, constraint};
use rangekv_proto::internal::Throughput;
use serde_json::{Value as Json, json};

/// What an on-demand table of DynamoDB begins with: units per second for reading and writing.
const ON_DEMAND_WARM: (u64, u64) = (12_000, 4_000);

/// Makes the changes that `request` asks for. Returns whether it asks for any.
pub fn read(request: &RequestParams<'_>, kept: &mut Option<Throughput>) -> Result<bool> {
    let (mut all, mut changes) = (kept.unwrap_or_default(), false);
    let warm = [
        ("ReadUnitsPerSecond", &mut all.warm_reads),
        ("WriteUnitsPerSecond", &mut all.warm_writes),
    ];
    let on_demand = [
        ("MaxReadRequestUnits", &mut all.most_reads),
        ("MaxWriteRequestUnits", &mut all.most_writes),
    ];
    for (parameter, least, members) in [
        ("WarmThroughput", 1, warm),
        ("OnDemandThroughput", -1, on_demand),
    ] {
        let Some(given) = request.nested(parameter)? else {
            continue;
        };
        for (member, units) in members {
            match given.bounded(member, least, i64::MAX)? {
                None => {}
                Some(0) => {
                    let rule = "Member must be -1 or greater than 0";
                    return Err(constraint("0", member, rule));
                }
                Some(given) => (*units, changes) = (given, true),
            }
        }
    }
    if changes {
        *kept = Some(all);
    }
    Ok(changes)
}

/// Adds both to a description. `provisioned` has the units for reading and writing; `None` = on demand.
pub fn describe(
    kept: Option<Throughput>,
    provisioned: Option<(u64, u64)>,
    status: &str,
    description: &mut Json,
) {
    let kept = kept.unwrap_or_default();
    let (reads, writes) = provisioned.unwrap_or(ON_DEMAND_WARM);
    description["WarmThroughput"] = json!({
        "ReadUnitsPerSecond": reads.max(kept.warm_reads.unsigned_abs()),
        "WriteUnitsPerSecond": writes.max(kept.warm_writes.unsigned_abs()),
        "Status": status,
    });
    for (member, units) in [
        ("MaxReadRequestUnits", kept.most_reads),
        ("MaxWriteRequestUnits", kept.most_writes),
    ] {
        if units != 0 && provisioned.is_none() {
            description["OnDemandThroughput"][member] = units.into();
        }
    }
}
