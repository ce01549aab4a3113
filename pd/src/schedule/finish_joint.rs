//! Leaves joint configurations that have no operator: the placement driver's leader was replaced,
//! or a person changed the members.
//!
//! This scheduler is first, because a range in a joint configuration can't be changed otherwise,
//! and needs a majority of both the old and the new voters.

use super::SchedulerOutput;
use super::store_chooser::is_free;
use crate::operator::OperatorGoal;
use crate::view::ClusterView;

/// Proposes to leave all of them.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    for range in view.ranges.iter().filter(|r| r.range.is_joint()) {
        if matches!(range.goal, Some(OperatorGoal::Place { .. })) || !is_free(range) {
            continue;
        }
        let goal = OperatorGoal::only_voters(range.voter_stores());
        let reason = "a membership change was left half done".into();
        output.propose(range.range.id, goal, reason);
    }
    if output.proposals.is_empty() {
        output.because("no range was left in a joint configuration");
    }
}
