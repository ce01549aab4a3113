//! The load of some ranges together, and what it would be for a single store that led them all.

use crate::schedule::split_ranges::{BURDEN_QPS_MIN, BUSY_PERCENT, DIVIDED_PERCENT_MAX};
use crate::view::{ClusterView, RangeView};
use rangekv_proto::{StoreId, PLACEMENT_RANGE};

/// See the module's documentation. Rates are per second unless the name says otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Load {
    /// Transactions across ranges.
    pub cross_range_per_minute: u64,
    /// How long these wait for keys, in sum.
    pub waiting_ms: u64,
    /// Requests that stay within one range.
    pub local_qps: u64,
    /// Of these, the requests on one key.
    pub single_key_qps: u64,
    /// The part of a core that one worker would take for the writes on one key. An estimate.
    pub single_key_busy_percent: u64,
    /// Writes on one key. Each is one unit of work.
    single_key_writes: u64,
    /// The work for all other writes.
    transaction_work: u64,
}

impl Load {
    /// The load of `ranges`, which are among those of `view`.
    ///
    /// Every replica works for every write. So the estimate shares the time of all workers among all replicas by their
    /// work, and adds up one replica of each range. It is too low by what a leader does beyond a follower, and too high
    /// by what larger batches save. [`Overloads`](super::overloads::Overloads) makes up for both.
    pub fn of(view: &ClusterView, ranges: &[&RangeView]) -> Load {
        let sum = |metric: fn(&RangeView) -> u64| ranges.iter().map(|r| metric(r)).sum::<u64>();
        let work_of_replicas = |r: &RangeView| {
            (single_key_writes(r) + r.transactions.write_work) * r.range.replicas.len() as u64
        };
        let all_work: u64 = view.ranges.iter().map(work_of_replicas).sum();
        let live = view.data_stores().filter(|store| store.live);
        let all_busy_percent: u64 = live.map(|store| store.busy_percent).sum();
        Load {
            cross_range_per_minute: sum(|r| r.transactions.cross_range_per_minute),
            waiting_ms: sum(|r| r.transactions.waiting_ms),
            local_qps: sum(|r| r.qps().saturating_sub(r.transactions.parts)),
            single_key_qps: sum(|r| r.qps().saturating_sub(r.multi_key_qps())),
            single_key_busy_percent: all_busy_percent * sum(single_key_writes) / all_work.max(1),
            single_key_writes: sum(single_key_writes),
            transaction_work: sum(|r| r.transactions.write_work),
        }
    }

    /// The load of all ranges that hold clients' data.
    pub fn of_cluster(view: &ClusterView) -> Load {
        let data = view.ranges.iter().filter(|r| r.range.id != PLACEMENT_RANGE);
        Load::of(view, &data.collect::<Vec<_>>())
    }

    /// The part of all requests that cross ranges, from 0 to 1.
    pub fn cross_range_share(&self) -> f64 {
        let all_per_minute = self.local_qps * 60 + self.cross_range_per_minute;
        self.cross_range_per_minute as f64 / all_per_minute.max(1) as f64
    }

    /// Whether the requests that cross no ranges are too many for `preferred_store`, which leads all the ranges. The bounds are
    /// those at which a single range is split.
    pub(super) fn overloads(&self, view: &ClusterView, preferred_store: StoreId) -> bool {
        let busy_percent = view
            .store(preferred_store)
            .map_or(0, |store| store.busy_percent);
        let work = self.single_key_writes + self.transaction_work;
        let is_burden = busy_percent * self.single_key_writes >= BUSY_PERCENT * work
            && self.single_key_writes >= BURDEN_QPS_MIN;
        let are_many = self.local_qps >= view.config.range_split_qps
            && self.transaction_work * 100 <= self.local_qps * DIVIDED_PERCENT_MAX;
        is_burden || are_many
    }
}

fn single_key_writes(range: &RangeView) -> u64 {
    let load = &range.transactions;
    range.writes.saturating_sub(load.local_writes + load.parts)
}
