//! Merges neighbours that have no reason to be apart. Two ranges are merged if together they hold about one store's [share](FairStoreShares)
//! of the data at most, or the data is not spread at all, and if one of these holds:
//!
//! - Neither was split or had much load for `range-merge-after`, and little must be copied.
//! - Their boundary [slows the load down](crate::split_undo), and little must be copied.
//! - There are too many ranges, or another one needs a split and there may be no more. Then they must not have more than a share of the load.
//!
//! Splits begin well above these bounds, so a merge causes none. The splits of a failed trial are undone whatever must be copied,
//! unless the data needs them. Some boundaries [stay in any case](FairStoreShares::must_stay).
//!
//! The left range absorbs the right one. Before that, the smaller range moves to the stores of the larger one: first its replicas,
//! then its leader. Each of these is a separate operator, and each round decides anew which is next.

use super::SchedulerOutput;
use super::fair_share::FairStoreShares;
use super::split_ranges::is_too_busy;
use super::store_chooser::StoreChooser;
use crate::operator::{OperatorGoal, OperatorProposal, SchedulerKind};
use crate::view::{ClusterView, RangeView};
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use std::collections::BTreeSet;

const ME: SchedulerKind = SchedulerKind::MergeRanges;

/// Proposes the next operators of at most `replica-moves-max` merges. Those that copy the least part of their result come first. So a
/// large range absorbs its small neighbours one by one, and no byte is copied again and again.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    if view.is_partial {
        return output.because("not all ranges have been reported");
    }
    let under_way = view.sum(|r| u64::from(r.goal_of == Some(ME)));
    let mut rules = MergeLimits::of(view);
    let all = (1..view.ranges.len()).filter_map(|at| MergeCandidate::at(view, &rules.shares, at));
    let mut pairs = Vec::from_iter(all);
    if rules.shares.ranges_left < 0 && pairs.iter().all(|it| rules.reason(it).is_none()) {
        // Among more than two ranges for each store, some pair has at most two shares of both data and load.
        rules.tenths_max = 20;
    }
    rules.shares.add_ranges(-(under_way as isize));
    pairs.retain(|it| rules.reason(it).is_some());
    pairs.sort_by_cached_key(|it| {
        let copied = it.new_stores().len() as u64 * (it.moves.size_bytes + 1);
        let percent = copied * 100 / (it.size_bytes() + 1);
        (percent, it.left.leader != it.right.leader)
    });
    let mut chooser = StoreChooser::new(view);
    let mut taken = BTreeSet::from_iter(near_merges(view));
    for pair in &pairs {
        let (left, right) = (pair.left.range.id, pair.right.range.id);
        if under_way + output.proposals.len() as u64 >= view.config.replica_moves_max {
            break;
        }
        let is_free = !taken.contains(&(pair.at - 1)) && !taken.contains(&pair.at);
        let Some(why) = rules.reason(pair).filter(|_| is_free) else {
            continue;
        };
        if !pair.can_meet(view, &chooser) {
            let text = format!(
                "ranges {left} and {right} are not merged yet: one is changing, or a store is not fit for it"
            );
            output.because_of(right, text);
            continue;
        }
        for store in pair.new_stores() {
            chooser.take(pair.moves, store);
        }
        taken.extend([pair.at - 1, pair.at]);
        rules.shares.add_ranges(-1);
        let reason = format!("ranges {left} and {right} become one: {why}");
        output
            .proposals
            .extend(step(pair.stays, pair.moves, ME, reason));
    }
    match pairs.len() - output.proposals.len() {
        0 => output.because("all other boundaries are recent, or needed for size or load"),
        n => output.because(format!("{n} more merges have to wait")),
    }
}

/// Keeps the balancers away from the ranges that a running merge may need.
pub(super) fn hold_neighbours(view: &mut ClusterView) {
    for at in near_merges(view) {
        view.ranges[at].held = true;
    }
}

/// The indexes of the ranges that have an operator of this scheduler, and of their neighbours.
fn near_merges(view: &ClusterView) -> Vec<usize> {
    let count = view.ranges.len();
    let merging = (0..count).filter(|at| view.ranges[*at].goal_of == Some(ME));
    merging
        .flat_map(|at| at.saturating_sub(1)..count.min(at + 2))
        .collect()
}

/// Two neighbours whose boundary may go.
struct MergeCandidate<'a> {
    /// The index of `right` in the view.
    at: usize,
    left: &'a RangeView,
    right: &'a RangeView,
    /// The larger of the two, and the smaller.
    stays: &'a RangeView,
    moves: &'a RangeView,
}

impl<'a> MergeCandidate<'a> {
    fn at(view: &'a ClusterView, shares: &FairStoreShares, at: usize) -> Option<Self> {
        let (left, right) = (&view.ranges[at - 1], &view.ranges[at]);
        let is_left_smaller = left.size_bytes >> 20 < right.size_bytes >> 20;
        let (stays, moves) = if is_left_smaller {
            (right, left)
        } else {
            (left, right)
        };
        let pair = MergeCandidate {
            at,
            left,
            right,
            stays,
            moves,
        };
        let is_wanted = shares.must_stay(view, left, right);
        (left.range.id != PLACEMENT_RANGE && left.range.end == right.range.start && !is_wanted)
            .then_some(pair)
    }

    fn size_bytes(&self) -> u64 {
        self.left.size_bytes + self.right.size_bytes
    }

    /// The stores to which the smaller range must be copied.
    fn new_stores(&self) -> BTreeSet<StoreId> {
        &self.stays.expected_voters() - &self.moves.expected_voters()
    }

    /// Whether the smaller range can get the stores and the leader of the larger one now.
    fn can_meet(&self, view: &ClusterView, chooser: &StoreChooser<'_>) -> bool {
        let MergeCandidate { stays, moves, .. } = self;
        let takes = |store| {
            chooser.refusal(moves, &BTreeSet::new(), store).is_none()
                && chooser.has_ample_space(moves, store)
        };
        let may_lead =
            || !moves.led_by_hand && view.can_lead_data().any(|it| Some(it) == stays.leader);
        is_ready(view, stays)
            && is_ready(view, moves)
            && view.fits_as_well(moves, &stays.expected_voters())
            && (stays.leader == moves.leader || may_lead())
            && self.new_stores().into_iter().all(takes)
    }
}

/// The limits that decide which ranges may merge in one round.
struct MergeLimits {
    shares: FairStoreShares,
    /// The most that a merged range has of one share.
    tenths_max: u64,
    /// Some range has much more than a share, and can be split.
    is_split_due: bool,
}

impl MergeLimits {
    fn of(view: &ClusterView) -> MergeLimits {
        let shares = FairStoreShares::of(view);
        let is_due = |r: &RangeView| {
            r.goal.is_none()
                && !r.is_unsplittable
                && (shares.is_too_large(&[r]) || is_too_busy(r, shares.qps * 3 / 2))
        };
        MergeLimits {
            shares,
            tenths_max: 11,
            is_split_due: view.config.is_on("range-split") && view.data_ranges().any(is_due),
        }
    }

    /// Why `pair` should be merged; `None` = it should not.
    fn reason(&self, pair: &MergeCandidate<'_>) -> Option<&'static str> {
        let (shares, both) = (&self.shares, [pair.left, pair.right]);
        let fits = |sum: u64, share: u64| sum * 10 <= share * self.tenths_max;
        let mut after = *shares;
        after.add_ranges(-1);
        if pair.right.is_split_failed && !after.is_too_large(&both) {
            return Some("their split has slowed the load down");
        }
        let is_spare = shares.ranges > shares.stores || pair.size_bytes() <= shares.bytes / 2;
        let keeps_split = shares.keeps_data_split.covers(pair.right)
            || !pair.right.is_split_harmful && shares.keeps_data_split.covers(pair.left);
        if keeps_split && !(is_spare && fits(pair.size_bytes(), shares.bytes)) {
            return None;
        }
        let is_cheap = || !keeps_split || !pair.moves.is_large() || pair.new_stores().is_empty();
        if pair.right.is_split_harmful && is_cheap() {
            return Some("their boundary slows the load down");
        }
        if both.iter().all(|r| !r.was_needed) && is_cheap() {
            return Some("one store can serve both");
        }
        let is_light = both.iter().all(|r| !r.is_loaded)
            || fits(pair.left.qps() + pair.right.qps(), shares.qps);
        let are_too_many = shares.ranges_left < isize::from(self.is_split_due);
        (are_too_many && is_light).then_some("two ranges for each store are the limit")
    }
}

/// The next operator on the way to merging two neighbours on the stores of `stays`; `None` = a range has no leader, or `stays` has a learner. Tries to merge
/// would fail, and keep that learner from being removed.
pub fn step(
    stays: &RangeView,
    moves: &RangeView,
    scheduler: SchedulerKind,
    reason: String,
) -> Option<OperatorProposal> {
    let leader = stays.leader.filter(|_| stays.learners().next().is_none())?;
    let absorb = |right: &RangeView| OperatorGoal::Merge(right.range.id, right.range.epoch);
    let (range, goal) = if stays.stores() != moves.stores() {
        (moves, OperatorGoal::only_voters(stays.stores()))
    } else if moves.leader? != leader {
        (moves, OperatorGoal::Lead(leader))
    } else if stays.range.start < moves.range.start {
        (stays, absorb(moves))
    } else {
        (moves, absorb(stays))
    };
    Some(OperatorProposal {
        range: range.range.id,
        goal,
        scheduler,
        reason,
    })
}

fn is_ready(view: &ClusterView, range: &RangeView) -> bool {
    let voters = range.voter_stores();
    range.leader.is_some()
        && range.goal.is_none()
        && !range.range.is_joint()
        && !(range.reshaped && !range.is_kept_whole || range.held || range.backing_off)
        && range.learners().next().is_none()
        && voters.len() == view.target(range)
        && voters.iter().all(|s| {
            range.is_healthy(&view.stores, *s)
                && !view.is_draining(*s)
                && view.belongs(range.range.id, *s)
        })
}
