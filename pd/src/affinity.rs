//! Finds the ranges that transactions across ranges use, and decides whether one store should lead them all.
//!
//! That pays if the transactions wait for each other's keys, as those of a job queue do: each holds its keys for fewer round trips.
//! It ends when they no longer wait, or when a leader is overloaded. Each overload lowers the rate up to which it is tried again,
//! so a steady load comes to rest. All of this is soft state of one term.

use crate::leader::HOT_MS;
use crate::schedule::split_ranges::BURDEN_QPS_MIN;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::RangeId;
use std::collections::BTreeMap;

/// Transactions across ranges count when they have lasted so long.
pub const CROSSING_MS: u64 = 5_000;
/// Fewer of them per second don't count, unless it is their waiting that keeps them few.
pub const CROSSING_QPS_MIN: u64 = 10;
/// Leaders are co-located if transactions wait so long in each second, in sum. A quarter of it keeps them there.
const WAITING_MS_MIN: u64 = 200;
/// Findings outlast their transactions by so long. Reports have gaps while leaders move.
const QUIET_MS: u64 = 30_000;

/// The ranges that cross-range transactions use, and the decision whether to co-locate their leaders.
#[derive(Debug, Default)]
pub struct RangeAffinity {
    /// The participants and the quiet ranges between them, each with the time at which it last was one.
    members: BTreeMap<RangeId, u64>,
    colocated_until_ms: u64,
    /// Since when the members should be co-located if they are not, or spread if they are.
    due_since_ms: Option<u64>,
    /// The time of the last overload, and the requests per second from which on another one is expected.
    overload: Option<(u64, u64)>,
}

impl RangeAffinity {
    /// Takes in a round. If transactions are most of the work, other leaders would help little, so no store counts as overloaded.
    pub fn observe(&mut self, now_ms: u64, view: &ClusterView, are_most_work: bool) {
        self.find_members(now_ms, view);
        self.overload
            .take_if(|it| now_ms >= it.0 + view.config.range_merge_after_ms);
        let members = || view.data_ranges().filter(|r| self.has(r));
        let qps = members().map(RangeView::qps).sum();
        let is_overloaded = members()
            .filter_map(|r| view.store(r.leader?))
            .any(|s| s.is_busy && !are_most_work);
        let wait = |ms| are_many(view) && view.sum(|r| r.transactions.waiting_ms) >= ms;
        if self.is_colocated(now_ms) {
            if self.has_lasted(now_ms, is_overloaded, HOT_MS) {
                self.colocated_until_ms = 0;
                self.note_overload(now_ms, qps);
            } else if wait(WAITING_MS_MIN / 4) {
                self.colocated_until_ms = now_ms + QUIET_MS;
            }
        } else {
            let fits = qps < view.config.range_split_qps * 2 / 3
                && self.overload.is_none_or(|it| qps < it.1);
            let is_due = fits && !is_overloaded && wait(WAITING_MS_MIN);
            if self.has_lasted(now_ms, is_due, CROSSING_MS) {
                self.colocated_until_ms = now_ms + QUIET_MS;
            }
        }
    }

    /// Notes that `qps` requests per second were too many for one leader.
    pub fn note_overload(&mut self, now_ms: u64, qps: u64) {
        let least = self.overload.map_or(qps, |it| it.1.min(qps));
        self.overload = Some((now_ms, least * 2 / 3));
    }

    /// Whether `range` is a member.
    pub fn has(&self, range: &RangeView) -> bool {
        self.members.contains_key(&range.range.id)
    }

    /// Whether one store should lead all members.
    pub fn is_colocated(&self, now_ms: u64) -> bool {
        now_ms < self.colocated_until_ms
    }

    fn find_members(&mut self, now_ms: u64, view: &ClusterView) {
        self.members.retain(|_, ms| now_ms < *ms + QUIET_MS);
        let takes_part =
            |r: &RangeView| r.transactions.parts + r.transactions.cross_range_per_minute > 0;
        let last = view.ranges.iter().rposition(takes_part);
        let end = last.map_or(0, |at| at + 1);
        for range in view.ranges[..end].iter().skip_while(|r| !takes_part(r)) {
            if takes_part(range) || range.qps() < BURDEN_QPS_MIN && !range.reshaped {
                self.members.insert(range.range.id, now_ms);
            }
        }
    }

    /// Notes whether a change is due. Returns true, once, when it has been for `ms`.
    fn has_lasted(&mut self, now_ms: u64, is_due: bool, ms: u64) -> bool {
        self.due_since_ms = is_due.then(|| self.due_since_ms.unwrap_or(now_ms));
        self.due_since_ms
            .take_if(|since_ms| now_ms >= *since_ms + ms)
            .is_some()
    }
}

/// Whether there are enough transactions across ranges to count.
pub fn are_many(view: &ClusterView) -> bool {
    view.sum(|r| r.transactions.cross_range_per_minute) >= CROSSING_QPS_MIN * 60
        || view.sum(|r| r.transactions.waiting_ms) >= 1_000
}
