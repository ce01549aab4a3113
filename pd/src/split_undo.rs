//! Finds the splits that slow the load down, so that they are merged without waiting for `range-merge-after`. There are three signs:
//!
//! - Splits by load are a *trial*. It fails if the cluster serves clearly fewer requests once they have settled. No range is then split by
//!   load while that load goes on, for `range-merge-after` at most.
//! - Most of the cluster's work is for transactions across ranges, as when a job queue starts in a keyspace that is split.
//! - Such transactions wait for each other, and [one store can lead their ranges](crate::affinity).
//!
//! The last two concern only the ranges that the transactions use. All of this is soft state of one term.

use crate::affinity::{CROSSING_MS, CROSSING_QPS_MIN, RangeAffinity, are_many};
use crate::operator::{OperatorGoal, SchedulerKind};
use crate::view::{ClusterView, RangeView};
use rangekv_proto::RangeId;

/// A trial is judged by the best rate within this time after its last split or move.
const TRIAL_MS: u64 = 15_000;
/// Rates are too high or too low for so long after a split or move.
const UNSETTLED_MS: u64 = 5_000;
/// The load of a failed trial is over when it has not been seen for so long. The merges that bring it back take a part of that.
const LOAD_OVER_MS: u64 = 60_000;

/// A detector for splits that have reduced throughput and should be merged again.
#[derive(Debug, Default)]
pub struct HarmfulSplitDetector {
    trial: Option<MonitoredSplit>,
    affinity: RangeAffinity,
    /// Since when transactions across ranges have been most of the work.
    crossing_since_ms: Option<u64>,
    /// Until when merges for such transactions are remembered: for `range-merge-after` beyond the last requests on several keys.
    colocated_until_ms: u64,
}

#[derive(Debug)]
struct MonitoredSplit {
    /// Its splits have made the ranges with greater ids, up to `newest`.
    newest_before: RangeId,
    newest: RangeId,
    before_qps: u64,
    after_qps: u64,
    /// When it last split or moved a range. After a failure: when its load was last seen.
    active_ms: u64,
    failed_ms: Option<u64>,
}

impl HarmfulSplitDetector {
    /// Takes in the cluster with the proposals of a round.
    pub fn observe(&mut self, now_ms: u64, view: &ClusterView) {
        if !view.config.is_on("range-gather") {
            return *self = HarmfulSplitDetector::default();
        }
        // Each merge leaves fewer transactions to cross, so less is enough to go on.
        let percent_min = if self.is_crossing(now_ms) { 10 } else { 50 };
        let since_ms = self.crossing_since_ms.unwrap_or(now_ms);
        if !view.ranges.iter().any(|r| r.reshaped) {
            self.crossing_since_ms = (crossing_percent(view) >= percent_min).then_some(since_ms);
        }
        self.affinity
            .observe(now_ms, view, self.is_crossing(now_ms));
        let is_colocating = view
            .data_ranges()
            .any(|r| self.is_crossed(now_ms, r) && r.goal_of == Some(SchedulerKind::MergeRanges));
        if is_colocating
            || now_ms < self.colocated_until_ms
                && view.sum(RangeView::multi_key_qps) >= CROSSING_QPS_MIN
        {
            self.colocated_until_ms = now_ms + view.config.range_merge_after_ms;
        }
        let qps = view.sum(RangeView::local_qps)
            + view.sum(|r| r.transactions.cross_range_per_minute) / 60;
        if self.trial.is_none() && view.ranges.iter().any(is_split_by_load) {
            self.affinity.note_overload(now_ms, qps);
            self.trial = newest_range(view).map(|newest_before| MonitoredSplit {
                newest_before,
                newest: newest_before,
                before_qps: qps,
                after_qps: 0,
                active_ms: now_ms,
                failed_ms: None,
            });
        }
        let is_new = |r: &&RangeView| self.trial.as_ref().is_some_and(|it| it.has_made(r));
        let is_crossing = view
            .data_ranges()
            .filter(is_new)
            .any(|r| self.is_crossed(now_ms, r));
        self.trial
            .take_if(|trial| !trial.goes_on(now_ms, view, qps, is_crossing));
    }

    /// Whether splits by load are being tried. Further ones then need not wait for their load to last.
    pub fn is_trying(&self) -> bool {
        self.trial.as_ref().is_some_and(|it| it.failed_ms.is_none())
    }

    /// Adds the findings to `ranges`, which are in key order.
    pub fn inform(&self, now_ms: u64, ranges: &mut [RangeView]) {
        let failed = self.trial.as_ref().filter(|it| it.failed_ms.is_some());
        let mut is_left_crossed = false;
        for range in ranges {
            let is_crossed = self.is_crossed(now_ms, range);
            range.is_colocated = is_crossed && self.affinity.is_colocated(now_ms);
            range.is_kept_whole = is_crossed || failed.is_some();
            range.is_split_failed = failed.is_some_and(|it| it.has_made(range));
            range.is_split_harmful = range.is_split_failed || is_left_crossed && is_crossed;
            range.was_merged_for_load = now_ms < self.colocated_until_ms;
            is_left_crossed = is_crossed;
        }
    }

    /// Whether `range` has transactions across ranges that are a reason to merge.
    fn is_crossed(&self, now_ms: u64, range: &RangeView) -> bool {
        self.affinity.has(range) && (self.is_crossing(now_ms) || self.affinity.is_colocated(now_ms))
    }

    fn is_crossing(&self, now_ms: u64) -> bool {
        self.crossing_since_ms
            .is_some_and(|ms| now_ms >= ms + CROSSING_MS)
    }
}

impl MonitoredSplit {
    fn has_made(&self, range: &RangeView) -> bool {
        self.newest_before < range.range.id && range.range.id <= self.newest
    }

    /// Takes in that the cluster serves `qps`. Returns whether the trial must still be remembered.
    fn goes_on(&mut self, now_ms: u64, view: &ClusterView, qps: u64, is_crossing: bool) -> bool {
        let before = self.before_qps;
        let is_new = |r: &&RangeView| r.range.id > self.newest_before;
        let mut goals = view.ranges.iter().filter(is_new).flat_map(|r| &r.goal);
        let is_moving = goals.any(|it| !matches!(it, OperatorGoal::Lead(_)));
        if let Some(failed_ms) = self.failed_ms {
            let is_merging = |r: &RangeView| r.goal_of == Some(SchedulerKind::MergeRanges);
            if is_moving
                || view.ranges.iter().any(is_merging)
                || (before * 3 / 4..before * 3 / 2).contains(&qps)
            {
                self.active_ms = now_ms;
            }
            return now_ms
                < (self.active_ms + LOAD_OVER_MS)
                    .min(failed_ms + view.config.range_merge_after_ms);
        }
        self.newest = self.newest.max(newest_range(view).unwrap_or_default());
        if is_moving || view.ranges.iter().any(is_split_by_load) {
            (self.active_ms, self.after_qps) = (now_ms, 0);
        } else if now_ms >= self.active_ms + UNSETTLED_MS {
            self.after_qps = self.after_qps.max(qps);
        }
        let is_over = now_ms >= self.active_ms + TRIAL_MS;
        // If next to nothing is left, the load has ended.
        if is_crossing || is_over && (before / 100..before * 95 / 100).contains(&self.after_qps) {
            (self.failed_ms, self.active_ms) = (Some(now_ms), now_ms);
        }
        !is_over || self.failed_ms.is_some()
    }
}

/// A split by size leaves the key to the range's leader, and a person's split is no trial.
fn is_split_by_load(range: &RangeView) -> bool {
    matches!(&range.goal, Some(OperatorGoal::Split(key)) if !key.is_empty())
        && range.goal_of == Some(SchedulerKind::SplitRanges)
}

fn newest_range(view: &ClusterView) -> Option<RangeId> {
    view.ranges.iter().map(|r| r.range.id).max()
}

/// The part of the cluster's work that is for transactions across ranges; 0 if they are few.
fn crossing_percent(view: &ClusterView) -> u64 {
    let crossing = view.sum(|r| {
        let load = &r.transactions;
        load.write_work * load.parts / (load.parts + load.local_writes).max(1)
    });
    let all = view.sum(|r| {
        r.local_qps().saturating_sub(r.transactions.local_writes) + r.transactions.write_work
    });
    if are_many(view) {
        crossing * 100 / all.max(1)
    } else {
        0
    }
}
