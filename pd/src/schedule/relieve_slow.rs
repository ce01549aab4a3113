//! Moves all leaders off the store that is much slower than the others ([`slow_store`](crate::slow_store)), each to the voter whose
//! store leads least. Range 1 comes last: its leader gives the orders to the others.
//!
//! While a slow store leads, the clients of its ranges wait. So all of its leaders move at once, whatever
//! `leader-transfers-max` is. A store that stops does the same. The balancing schedulers wait for these transfers.

use super::{SchedulerOutput, evict_leaders};
use crate::operator::OperatorGoal;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use std::collections::BTreeMap;

/// Also moves leaders that a person, or another scheduler, moved a moment ago.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    // A silent store can't receive orders. The others elect new leaders without it.
    let slow = view.stores.iter().filter(|s| s.live);
    let slow =
        slow.filter_map(|s| Some((s.id, format!("{} is slow: {}", s.name, s.slow.as_ref()?))));
    let slow: BTreeMap<StoreId, String> = slow.collect();
    let quiet = [
        "no live store is much slower than the others",
        "the slow store leads nothing",
    ];
    let move_off = |view: &ClusterView, output: &mut SchedulerOutput| {
        evict_leaders::move_off(view, &slow, u64::MAX, quiet, output)
    };
    if slow.is_empty() {
        return move_off(view, output);
    }
    let mut data = view.clone();
    data.ranges.retain(|r| r.range.id != PLACEMENT_RANGE);
    move_off(&data, output);
    let leaves = |r: &RangeView| {
        let leader = r.leader.is_some_and(|store| slow.contains_key(&store));
        leader && matches!(r.goal, Some(OperatorGoal::Lead(_)))
    };
    if output.proposals.is_empty() && !data.ranges.iter().any(leaves) {
        output.reasons.clear();
        move_off(view, output);
    }
}
