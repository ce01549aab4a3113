//! Moves leaders off draining stores, each to the voter whose store leads least.
//!
//! It runs before the balancing schedulers and shares their limit of transfers. Range 1 moves too.

use super::{SchedulerOutput, TransferObstacle, tally};
use crate::operator::OperatorGoal;
use crate::view::ClusterView;
use rangekv_proto::StoreId;
use std::collections::BTreeMap;

/// Also moves leaders that a person, or another scheduler, moved a moment ago.
///
/// Keeps at most `leader-transfers-max` transfers running.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    // A silent store can't receive orders. The others elect new leaders without it.
    let draining = view.stores.iter().filter(|s| s.draining && s.live);
    let draining = draining.map(|s| (s.id, format!("{} is draining", s.name)));
    let quiet = ["no live store is draining", "draining stores lead nothing"];
    let proposals_max = view.transfers_left();
    move_off(view, &draining.collect(), proposals_max, quiet, output);
}

/// Proposes at most `proposals_max` transfers of leaders off the stores in `leaving`, for the reasons given there. `quiet` is
/// said if there are no such stores, and if they lead nothing.
pub(super) fn move_off(
    view: &ClusterView,
    leaving: &BTreeMap<StoreId, String>,
    proposals_max: u64,
    quiet: [&str; 2],
    output: &mut SchedulerOutput,
) {
    let mut leaders = view.leaders();
    let mut stuck: Vec<TransferObstacle> = Vec::new();
    let mut waiting = 0;
    for range in &view.ranges {
        let Some(reason) = range.expected_leader().and_then(|s| leaving.get(&s)) else {
            continue;
        };
        if output.proposals.len() as u64 >= proposals_max {
            waiting += 1;
            continue;
        }
        let free = view.can_lead().filter(|s| range.obstacle(*s).is_none());
        let is_outside = |store: &StoreId| view.can_lead_in_zone().all(|it| it != *store);
        match free.min_by_key(|s| (range.indexing.contains(s), is_outside(s), leaders[s], *s)) {
            Some(to) => {
                *leaders.get_mut(&to).expect("a target") += 1;
                output.propose(range.range.id, OperatorGoal::Lead(to), reason.clone());
            }
            // Report the obstacle that may go away soonest: a lagging voter rather than no voter.
            None => stuck.push(
                view.can_lead()
                    .filter_map(|s| range.obstacle(s))
                    .min_by_key(|o| (*o == TransferObstacle::NoVoter, *o))
                    .unwrap_or(TransferObstacle::NoVoter),
            ),
        }
    }
    if leaving.is_empty() {
        output.because(quiet[0]);
    } else if output.proposals.is_empty() && stuck.is_empty() && waiting == 0 {
        output.because(quiet[1]);
    }
    if waiting > 0 {
        output.because(format!("{waiting} more leaders have to wait"));
    }
    if !stuck.is_empty() {
        let obstacles = tally(stuck.iter().copied());
        let text = format!("{} leaders have nowhere to go ({obstacles})", stuck.len());
        output.because(text);
    }
}
