//! Removes voters beyond the target, and learners that no operator will promote. The move of a large range that an earlier
//! leader of range 1 has begun is finished instead.
//!
//! The least useful voter goes first: one that is lost, silent, draining or lagging. The leader
//! goes last. A range keeps three voters when only two stores are left (see
//! [`ClusterView::may_shrink_to`]), because a third store would need the removed replica again.

use super::SchedulerOutput;
use super::store_chooser::{StoreChooser, is_free};
use crate::operator::{OperatorGoal, OperatorProposal, SchedulerKind};
use crate::view::ClusterView;
use rangekv_proto::PLACEMENT_RANGE;

const ME: SchedulerKind = SchedulerKind::RemoveExtra;

/// Maximum number of ranges that shrink at the same time. Each removed replica leaves records to
/// delete.
const AT_ONCE_MAX: usize = 8;

/// Keeps at most `AT_ONCE_MAX` of its operators running.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    let mut chooser = StoreChooser::new(view);
    let under_way = view.ranges.iter().filter(|r| r.goal_of == Some(ME));
    let proposals_max = AT_ONCE_MAX.saturating_sub(under_way.count());
    let (mut affected, mut kept) = (0, 0);
    for range in &view.ranges {
        let by_hand = range.range.id == PLACEMENT_RANGE && view.config.placement_replicas.is_none();
        if range.goal.is_some() || range.range.is_joint() || range.held || by_hand {
            continue;
        }
        let now = range.voter_stores();
        let target = view.target(range);
        let extra = now.len().saturating_sub(target);
        let orphans = range.learners().count();
        let shrink = extra > 0 && view.may_shrink_to(range, target);
        kept += usize::from(extra > 0 && !shrink);
        // A new leader of range 1 finds the learners of a drain that is under way. The drain promotes them.
        let is_drained = view.config.is_on("store-drain")
            && extra == 0
            && now.iter().any(|store| view.is_draining(*store))
            && range
                .learners()
                .all(|r| chooser.refusal(range, &now, r.store).is_none());
        if !shrink && (orphans == 0 || is_drained) {
            continue;
        }
        affected += 1;
        if !is_free(range) || output.proposals.len() >= proposals_max {
            continue;
        }
        let is_moving = !shrink
            && range.is_large()
            && !range.has_abandoned_learner
            && range.learners().any(|r| range.lagging.contains(&r.id));
        if is_moving && range.reshaped {
            // The range has just been reported, and some of its stores may not have been heard yet.
            continue;
        }
        if let Some(voters) = is_moving.then(|| chooser.finish_move(range)).flatten() {
            // As the balancer's operator, it yields to a repair.
            output.proposals.push(OperatorProposal {
                range: range.range.id,
                goal: OperatorGoal::only_voters(voters),
                scheduler: SchedulerKind::BalanceReplicas,
                reason: "a move was left half done".into(),
            });
            continue;
        }
        let (voters, reason) = if shrink {
            let reason = format!("{} voters of {target}", now.len());
            (chooser.trim(range, now, target), reason)
        } else {
            (now, format!("{orphans} learners that nobody needs"))
        };
        output.propose(range.range.id, OperatorGoal::only_voters(voters), reason);
    }
    if kept > 0 {
        let text = format!("{kept} ranges keep more voters than two stores need, for a third one");
        output.because(text);
    }
    match affected {
        0 => output.because("no range has more replicas than it should"),
        n => {
            let begun = output.proposals.len();
            output.because(format!(
                "{n} ranges have replicas too many; {begun} begun now"
            ));
        }
    }
}
