//! Splits a range so that stores can share it. There are four reasons:
//!
//! - It holds more than one store's [share](FairStoreShares) of the data. Its leader finds the middle of its bytes.
//! - Its load has been a [burden](is_burden) to its leader for a while, or at least `range-split-qps`, and is more than half of
//!   one store's share. The leader's samples give a key that divides the load. A single hot key is no reason.
//! - It has reached `range-split-size`, if a person has set that.
//! - One of its stores will soon lack the [disk space for a snapshot](FairStoreShares::is_too_large_to_copy) of it.
//!
//! Keys lie in hash order, so a cut divides most pipelines and requests on several keys, and each of them then takes more round trips.
//! A range is therefore not split by load if they are much of that load.

use super::SchedulerOutput;
use super::fair_share::FairStoreShares;
use crate::operator::OperatorGoal;
use crate::view::{ClusterView, RangeView};
use bytes::Bytes;
use rangekv_model::database::Database;
use rangekv_proto::PLACEMENT_RANGE;
use std::cmp::Reverse;

/// Maximum number of splits running at the same time.
const AT_ONCE_MAX: usize = 16;

/// A store is busy if it uses this part of its processor time, or a worker this part of a core, percent.
pub const BUSY_PERCENT: u64 = 60;
/// A range with fewer requests per second is no burden. Something else keeps its store busy, or few samples tell its keys.
pub const BURDEN_QPS_MIN: u64 = 100;
/// No split by load leaves more of a range's work to transactions across ranges, percent.
pub const DIVIDED_PERCENT_MAX: u64 = 10;

/// Whether a range with `qps` requests per second should be split for the sake of its leader. That store leads `led_qps`
/// in all, and reports `busy_percent`.
///
/// Only a range with a third of the load counts. A store with smaller ranges can give one of them away.
pub fn is_burden(qps: u64, led_qps: u64, busy_percent: u64) -> bool {
    busy_percent >= BUSY_PERCENT && qps >= BURDEN_QPS_MIN && 3 * qps > led_qps
}

/// Whether twice the load of a range with `qps` might be a reason to split it.
pub fn is_loaded(qps: u64, busy_percent: u64, split_qps: u64) -> bool {
    3 * busy_percent >= BUSY_PERCENT && 3 * qps >= BURDEN_QPS_MIN || 3 * qps >= split_qps
}

/// Why a range stays whole although it is busy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitVeto {
    /// A split by load would divide the requests that make the load.
    WouldDivide,
    /// Splits by load have slowed it down, and were undone.
    KeptWhole,
    /// No key divides the load.
    HotKey,
}

impl SplitVeto {
    /// All reasons.
    pub const ALL: [SplitVeto; 3] = [Self::WouldDivide, Self::KeptWhole, Self::HotKey];

    /// The reason for `range`; `None` = it is to be split, or is neither busy nor large.
    pub fn of(range: &RangeView) -> Option<SplitVeto> {
        match range {
            _ if range.range.id == PLACEMENT_RANGE => None,
            _ if range.divided_percent > DIVIDED_PERCENT_MAX => Some(Self::WouldDivide),
            _ if range.hot && range.load_key.is_empty() => Some(Self::HotKey),
            _ => (range.hot && range.is_kept_whole).then_some(Self::KeptWhole),
        }
    }

    /// The label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::WouldDivide => "would_divide",
            Self::KeptWhole => "splits_undone",
            Self::HotKey => "hot_key",
        }
    }

    /// The reason with the metrics of `range`, for people.
    pub fn text(self, range: &RangeView) -> String {
        let qps = range.qps();
        match self {
            Self::WouldDivide => format!(
                "{qps} requests/s, and not split: {} % of its work would cross ranges",
                range.divided_percent
            ),
            Self::KeptWhole => {
                format!("{qps} requests/s, and not split: splits have slowed this load down")
            }
            Self::HotKey => format!("{qps} requests/s, and no key that would divide them is known"),
        }
    }
}

/// Whether the load of `range` is a reason to split it, and more than `qps_min`.
pub(super) fn is_too_busy(range: &RangeView, qps_min: u64) -> bool {
    range.hot && !range.reshaped && range.qps() > qps_min && SplitVeto::of(range).is_none()
}

/// The bound between two loaded databases of `range`. Its leader has judged only the harm of this cut, so a split for size takes it first.
/// The load of each side then has its own veto.
fn bound_between_loads(range: &RangeView) -> Option<Bytes> {
    let bound = Database::of_key(&range.load_key)?.1.span().start;
    let is_inside = range.range.contains(&bound) && bound != range.range.start;
    (bound == range.load_key && is_inside).then_some(bound)
}

/// Proposes the busiest ranges first, then the largest.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    if view.is_partial {
        return output.because("not all ranges have been reported");
    }
    let mut shares = FairStoreShares::of(view);
    let mut ranges = Vec::from_iter(view.data_ranges());
    let proposals_max = AT_ONCE_MAX.saturating_sub(shares.ranges - ranges.len());
    ranges.sort_by_key(|r| Reverse((r.hot.then(|| r.qps()), r.size_bytes)));
    // The last splits are kept for the ranges that need them most, whose turn may come later.
    let loads = Vec::from_iter(ranges.iter().map(|r| r.qps()));
    let kept_for_busier = |qps: u64| loads.iter().map(|it| it * 3 / 4 / qps).sum::<u64>();
    let mut waiting = 0;
    for range in ranges {
        let id = range.range.id;
        let is_over_limit = range.size_bytes >= view.config.range_split_bytes
            || shares.is_too_large_to_copy(view, range);
        let (key, reason, kept) = if is_over_limit || shares.is_too_large(&[range]) {
            let key = bound_between_loads(range).filter(|_| !is_over_limit);
            let reason = format!("it holds {} bytes", range.size_bytes);
            (key.unwrap_or_default(), reason, 0)
        } else if is_too_busy(range, shares.qps / 2) {
            let kept = if range.qps() > shares.qps * 3 / 2 {
                0
            } else {
                kept_for_busier(range.qps())
            };
            let reason = format!("{} requests/s", range.qps());
            (range.load_key.clone(), reason, kept)
        } else {
            if let Some(veto) = SplitVeto::of(range) {
                output.because_of(id, veto.text(range));
            }
            continue;
        };
        let free = range.leader.is_some() && range.goal.is_none() && !range.range.is_joint();
        if shares.ranges_left <= kept as isize && !is_over_limit {
            let text = format!("{reason}, and not split: two ranges for each store are the limit");
            output.because_of(id, text);
        } else if free && range.is_copying {
            let text = format!("{reason}, and not split while a replica catches up");
            output.because_of(id, text);
            waiting += 1;
        } else if !free
            || range.backing_off
            || range.is_unsplittable
            || range.held
            || output.proposals.len() >= proposals_max
        {
            waiting += 1;
        } else {
            shares.add_ranges(1);
            output.propose(id, OperatorGoal::Split(key), reason);
        }
    }
    match (waiting, output.proposals.len()) {
        (0, 0) => output.because("no range is too large, or too busy and divisible"),
        (0, _) => {}
        (n, _) => output.because(format!("{n} more ranges have to wait")),
    }
}

#[cfg(test)]
mod tests {
    use super::is_burden;

    #[test]
    fn a_burden_is_much_of_the_load_of_a_busy_worker() {
        assert!(is_burden(20_000, 20_000, 60) && is_burden(10_000, 20_000, 95));
        assert!(!is_burden(40_000, 40_000, 40));
        assert!(!is_burden(5_000, 20_000, 95));
        assert!(!is_burden(50, 50, 95));
    }
}
