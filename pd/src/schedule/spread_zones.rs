//! Moves voters so that each range survives the loss of a [zone](crate::zones), and has a voter in `leader-zone`.
//!
//! One voter of a range moves at a time, and each move lessens its [`ZoneViolations`]. No other scheduler raises those, except to repair or to
//! drain. So the moves end. With two zones, the voters are spread as evenly as can be.

use super::SchedulerOutput;
use super::store_chooser::{StoreChooser, is_free};
use crate::operator::OperatorGoal;
use crate::view::{ClusterView, RangeView};
use crate::zones::ZoneViolations;
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Proposes as many moves as `store-snapshots-max` allows each store to receive.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    if !view.has_zones() {
        return output.because("no store has a zone");
    }
    let (mut chooser, mut affected) = (StoreChooser::new(view), 0);
    for range in &view.ranges {
        let (id, voters) = (range.range.id, range.expected_voters());
        let violations = view.zone_violations(range, &voters);
        if violations == ZoneViolations::default() {
            continue;
        }
        affected += 1;
        if range.held || id == PLACEMENT_RANGE && view.config.placement_replicas.is_none() {
            output.because_of(id, "its voters stay where a person has put them");
            continue;
        }
        if !is_free(range)
            || range.goal.is_some()
            || range.range.is_joint()
            || voters.len() != view.target(range)
        {
            continue;
        }
        let Some((from, to)) = best_move(view, &chooser, range, violations) else {
            let text = "no store that can take a replica now would spread it better";
            output.because_of(id, text);
            continue;
        };
        chooser.take(range, to);
        let zone = &view.config.leader_zone;
        let reason = match violations.crowded {
            0 => format!("no voter lies in the leader-zone {zone}"),
            _ => "too many voters lie in one zone".into(),
        };
        let goal = OperatorGoal::only_voters(moved(&voters, from, to));
        output.propose(id, goal, reason);
    }
    match affected {
        0 => output.because("every range is spread over the zones"),
        n => output.because(format!(
            "{n} ranges are not spread as the zones demand; {} begun now",
            output.proposals.len()
        )),
    }
}

/// `voters` with `to` in place of `from`.
pub(super) fn moved(voters: &BTreeSet<StoreId>, from: StoreId, to: StoreId) -> BTreeSet<StoreId> {
    let replaced = |it: &StoreId| if *it == from { to } else { *it };
    voters.iter().map(replaced).collect()
}

/// The move that lessens `violations` most. It keeps the leader if it can, and goes from a store with many replicas to one with few.
fn best_move(
    view: &ClusterView,
    chooser: &StoreChooser<'_>,
    range: &RangeView,
    violations: ZoneViolations,
) -> Option<(StoreId, StoreId)> {
    let voters = range.expected_voters();
    let takes = |to: &StoreId| chooser.refusal(range, &voters, *to).is_none();
    let targets = view.stores.iter().map(|it| it.id).filter(takes);
    let moves = targets.flat_map(|to| voters.iter().map(move |from| (*from, to)));
    let judge = |(from, to)| {
        let after = view.zone_violations(range, &moved(&voters, from, to));
        let weights = (chooser.weight(to), Reverse(chooser.weight(from)));
        (after, range.leader == Some(from), weights, from, to)
    };
    let (after, .., from, to) = moves.map(judge).min()?;
    (after < violations).then_some((from, to))
}
