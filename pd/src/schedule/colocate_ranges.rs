//! Moves the leaders of [ranges whose transactions wait for each other](crate::affinity) to one store. The balancers leave them there.
//!
//! That store is the one that leads most of them, so the choice does not change while they move. A range without a voter there keeps its leader.

use super::SchedulerOutput;
use crate::operator::OperatorGoal;
use crate::view::{ClusterView, RangeView};
use std::cmp::Reverse;

/// Keeps at most `leader-transfers-max` transfers running.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    let ranges = Vec::from_iter(view.data_ranges().filter(|r| r.is_colocated));
    let best = view.can_lead_data().max_by_key(|&store| {
        let led = ranges.iter().filter(|r| r.expected_leader() == Some(store));
        let held = ranges.iter().filter_map(|r| r.range.replica_on(store));
        (led.count(), held.count(), Reverse(store))
    });
    let Some(to) = best.filter(|_| ranges.len() > 1) else {
        return output.because(
            "no transactions across ranges wait, or one store could not lead their ranges",
        );
    };
    if !view.config.is_on("leader-balance") {
        return output.because("leader-balance is off, so nothing would spread the leaders again");
    }
    let reason = format!(
        "transactions wait for keys in {} ranges, which {} is to lead",
        ranges.len(),
        view.name(to)
    );
    let may_move = |r: &&RangeView| {
        r.leader.is_some_and(|it| it != to)
            && r.planned_obstacle(to).is_none()
            && !(r.held || r.led_by_hand || r.is_copying)
    };
    output.because(&reason);
    let movable = ranges.into_iter().filter(may_move);
    for range in movable.take(view.transfers_left() as usize) {
        output.propose(range.range.id, OperatorGoal::Lead(to), reason.clone());
    }
}
