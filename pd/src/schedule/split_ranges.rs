//! Splits ranges that hold at least `range-split-size` bytes, in the middle of their bytes. Also
//! splits ranges whose load has been at least `range-split-qps` for a while, or a [burden](is_burden) to their leader, at
//! a key that divides the load. Other stores and other cores can then take one half.
//!
//! The range's leader finds the middle, and samples the load. A single hot key is no reason for a
//! split: if no key divides the load, nothing is done.
//!
//! Keys lie in hash order, so a cut divides most requests on several keys, and each of them then takes many round trips.
//! A range with such requests is therefore split at a [larger size](ClusterView::split_bytes), and not split by load if
//! they are much of that load.

use super::Verdict;
use crate::operator::{Goal, Scheduler};
use crate::view::{ClusterView, RangeView};
use bytes::Bytes;
use rangekv_proto::PLACEMENT_RANGE;

const ME: Scheduler = Scheduler::SplitRanges;

/// Maximum number of splits running at the same time.
const AT_ONCE_MAX: usize = 4;

/// A worker that takes this part of a core is busy, percent.
pub const BUSY_PERCENT: u64 = 60;
/// A range with fewer requests per second is no burden. Its commands are dear, and few samples tell their keys.
pub const BURDEN_QPS_MIN: u64 = 1_000;
/// No split by load leaves more of a range's work to transactions across ranges, percent.
pub const DIVIDED_PERCENT_MAX: u64 = 10;

/// Whether a range with `qps` requests per second should be split for the sake of its leader. That store leads `led_qps`
/// in all, and its busiest worker takes `busy_percent` of a core.
///
/// Only a range with a third of the load counts. So a cluster that is too small for its load ends with a few ranges for
/// each store. More would only cost time.
pub fn is_burden(qps: u64, led_qps: u64, busy_percent: u64) -> bool {
    busy_percent >= BUSY_PERCENT && qps >= BURDEN_QPS_MIN && 3 * qps > led_qps
}

/// Why a range stays whole although it is large or busy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitVeto {
    /// It holds more than `range-split-size`, but has transactions.
    Transacts,
    /// A split by load would divide the requests that make the load.
    WouldDivide,
    /// Splits by load have slowed it down, and were undone.
    KeptWhole,
    /// No key divides the load.
    HotKey,
}

impl SplitVeto {
    /// All reasons.
    pub const ALL: [SplitVeto; 4] = [
        Self::Transacts,
        Self::WouldDivide,
        Self::KeptWhole,
        Self::HotKey,
    ];

    /// The reason for `range`; `None` = it is to be split, or is neither large nor busy.
    pub fn of(view: &ClusterView, range: &RangeView) -> Option<SplitVeto> {
        match range {
            _ if range.range.id == PLACEMENT_RANGE => None,
            _ if range.size_bytes >= view.split_bytes(range) => None,
            _ if range.divided_percent > DIVIDED_PERCENT_MAX => Some(Self::WouldDivide),
            _ if range.hot && range.load_key.is_empty() => Some(Self::HotKey),
            _ if range.hot => range.is_kept_whole.then_some(Self::KeptWhole),
            _ => (range.size_bytes >= view.config.range_split_bytes).then_some(Self::Transacts),
        }
    }

    /// The label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Transacts => "transactions",
            Self::WouldDivide => "would_divide",
            Self::KeptWhole => "splits_undone",
            Self::HotKey => "hot_key",
        }
    }

    /// The reason with the metrics of `range`, for people.
    pub fn text(self, view: &ClusterView, range: &RangeView) -> String {
        let qps = range.qps();
        match self {
            Self::Transacts => format!(
                "{} MiB, and split only at {} MiB: it has had requests on several keys within a day",
                range.size_bytes >> 20,
                view.split_bytes(range) >> 20
            ),
            Self::WouldDivide => format!(
                "{qps} requests/s, and not split: {} % of its work would cross ranges",
                range.divided_percent
            ),
            Self::KeptWhole => format!("{qps} requests/s, and not split: two splits have slowed it down just now"),
            Self::HotKey => format!("{qps} requests/s, and no key that would divide them is known"),
        }
    }
}

/// Proposes the first suitable ranges in key order.
pub fn schedule(view: &ClusterView) -> Verdict {
    let mut verdict = Verdict::default();
    let under_way = view.ranges.iter();
    let under_way = under_way.filter(|r| matches!(r.goal, Some(Goal::Split(_))));
    let proposals_max = AT_ONCE_MAX.saturating_sub(under_way.count());
    let mut waiting = 0;
    for range in &view.ranges {
        let id = range.range.id;
        if let Some(split_veto) = SplitVeto::of(view, range) {
            verdict.because_of(ME, id, split_veto.text(view, range));
            continue;
        }
        let large = range.size_bytes >= view.split_bytes(range);
        if id == PLACEMENT_RANGE || !(large || range.hot) {
            continue;
        }
        let free = range.leader.is_some() && range.goal.is_none() && !range.range.is_joint();
        if !free || range.backing_off || range.held || verdict.proposals.len() >= proposals_max {
            waiting += 1;
            continue;
        }
        let (key, reason) = if large {
            (Bytes::new(), format!("it holds {} bytes", range.size_bytes))
        } else {
            (
                range.load_key.clone(),
                format!("{} requests/s", range.qps()),
            )
        };
        verdict.propose(ME, id, Goal::Split(key), reason);
    }
    match (waiting, verdict.proposals.len()) {
        (0, 0) => verdict.because(ME, "no range is too large, or too busy and divisible"),
        (0, _) => {}
        (n, _) => verdict.because(ME, format!("{n} more ranges have to wait")),
    }
    verdict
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
