//! Merges two neighbours that are small, cold and healthy, and have had the same bounds for a long
//! time.
//!
//! The left range absorbs the right one. Before that, the right range moves to the stores of the
//! left one: first its replicas, then its leader. Each of these is a separate operator, and each
//! round decides anew which is next. Only one pair is merged at a time, the first in key order.
//!
//! A cluster that has come to have one range for each store, and at least three, keeps so many even if they are
//! empty. It has needed them once, or was made with them.

use super::Verdict;
use crate::operator::{Goal, Proposal, Scheduler};
use crate::view::{ClusterView, DiskSpace, RangeView};
use rangekv_proto::{StoreId, PLACEMENT_RANGE};
use std::collections::BTreeSet;

const ME: Scheduler = Scheduler::MergeRanges;

/// A range with more requests per second is not cold.
const COLD_QPS_MAX: u64 = 50;
/// Merges leave at least so many data ranges.
const RANGES_KEPT_MIN: usize = 3;

/// Proposes the next operator for the first suitable pair.
pub fn schedule(view: &ClusterView) -> Verdict {
    if view.ranges.iter().any(|r| r.goal_of == Some(ME)) {
        return Verdict::quiet(ME, "one merge is under way");
    }
    let data = view.ranges.iter().filter(|r| r.range.id != PLACEMENT_RANGE);
    let (data, least) = (
        data.count(),
        view.data_stores().count().max(RANGES_KEPT_MIN),
    );
    if data <= least {
        let text = format!("{data} ranges; {least} are kept in any case");
        return Verdict::quiet(ME, text);
    }
    let pairs = view.ranges.windows(2).map(|pair| (&pair[0], &pair[1]));
    let fit = |(left, right): &(&RangeView, &RangeView)| {
        left.range.end == right.range.start
            && is_ready(view, left)
            && is_ready(view, right)
            && view.fits_as_well(right, &left.expected_voters())
            && (left
                .leader
                .is_some_and(|it| view.can_lead_data().any(|able| able == it))
                || view.config.leader_zone.is_empty())
            // The leader of the left range is to lead both.
            && (left.leader == right.leader
                || left.leader.map(|it| view.disk(it)) == Some(DiskSpace::Enough))
            && left.size_bytes + right.size_bytes < view.config.range_merge_bytes
    };
    let Some((left, right)) = pairs.into_iter().find(fit) else {
        return Verdict::quiet(ME, "no two neighbours are small, cold, healthy and settled");
    };
    let (l, r) = (left.range.id, right.range.id);
    let reason = format!("ranges {l} and {r} are small and cold, and become one");
    let mut verdict = Verdict::default();
    verdict.proposals.extend(step(left, right, ME, reason));
    verdict
}

/// The next operator on the way to merging `right` into `left`; `None` = a range has no leader, or `left` has a learner. Tries to merge
/// would fail, and keep that learner from being removed.
pub fn step(
    left: &RangeView,
    right: &RangeView,
    scheduler: Scheduler,
    reason: String,
) -> Option<Proposal> {
    let on = |range: &RangeView| -> BTreeSet<StoreId> {
        range.range.replicas.iter().map(|r| r.store).collect()
    };
    let leader = left.leader.filter(|_| left.learners().next().is_none())?;
    let (range, goal) = if on(left) != on(right) {
        let place = Goal::only_voters(on(left));
        (right, place)
    } else if right.leader? != leader {
        (right, Goal::Lead(leader))
    } else {
        (left, Goal::Merge(right.range.id, right.range.epoch))
    };
    Some(Proposal {
        range: range.range.id,
        goal,
        scheduler,
        reason,
    })
}

fn is_ready(view: &ClusterView, range: &RangeView) -> bool {
    let voters: BTreeSet<StoreId> = range.voters().map(|r| r.store).collect();
    range.range.id != PLACEMENT_RANGE
        && range.leader.is_some()
        && range.goal.is_none()
        && !range.range.is_joint()
        && !(range.reshaped || range.hot || range.held || range.backing_off)
        && range.preferred_store.is_none()
        && range.qps() <= COLD_QPS_MAX
        && range.learners().next().is_none()
        && voters.len() == view.target(range)
        && voters.iter().all(|s| {
            range.is_healthy(&view.stores, *s)
                && !view.is_draining(*s)
                && view.belongs(range.range.id, *s)
        })
}
