//! One store's share of the data and of the load. Splits, merges and the balancers all measure by it, so the number of ranges
//! follows the number of stores.
//!
//! Invariant two-ranges-a-store: the schedulers split no range if there are two for each store, and merge ranges while there are more.
//! Boundaries that a person has made don't count, and `range-split-size` overrides the limit.

use crate::operator::Goal;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::StoreId;
use std::collections::BTreeMap;

/// Unless a store is busy, so many requests per second are never too many for one.
const LIGHT_QPS_MAX: u64 = 1_000;

/// See the module's documentation. Running splits count as finished.
#[derive(Clone, Copy, Debug)]
pub struct Shares {
    /// Stores that can hold data; at least 1.
    pub stores: usize,
    /// Data ranges.
    pub ranges: usize,
    /// How many more ranges there may be (two-ranges-a-store); negative = there are too many.
    pub ranges_left: isize,
    /// The size of all data divided by the stores, but at least a sixteenth of `range-spread-size`.
    pub bytes: u64,
    /// All requests per second divided by the stores.
    pub qps: u64,
    /// Ranges are split for their size: there are more stores than replicas, and `range-spread-size` of data.
    pub splits_data: bool,
    /// Such splits stay. That takes only half as much data.
    pub keeps_data_split: bool,
}

impl Shares {
    /// The shares in `view`.
    pub fn of(view: &ClusterView) -> Shares {
        let staying = || view.data_stores().filter(|s| !s.draining);
        let stores = staying().filter(|s| !s.lost).count().max(1);
        let ranges = view.sum(|r| 1 + u64::from(matches!(r.goal, Some(Goal::Split(_))))) as usize;
        let manual = view
            .data_ranges()
            .skip(1)
            .filter(|r| r.split_by_hand)
            .count();
        let replicas = view.config.replication_factor.replicas(stores).max(2);
        let (all_bytes, spread_bytes) =
            (view.sum(|r| r.size_bytes), view.config.range_spread_bytes);
        Shares {
            stores,
            ranges,
            // Lost stores count until they are removed, so that an outage causes no merges.
            ranges_left: (2 * staying().count() + manual) as isize - ranges as isize,
            bytes: (all_bytes / stores as u64).max(spread_bytes / 16),
            qps: view.sum(RangeView::qps) / stores as u64,
            splits_data: stores > replicas && all_bytes >= spread_bytes,
            keeps_data_split: staying().count() > replicas && all_bytes >= spread_bytes / 2,
        }
    }

    /// Whether `range` holds too much of the data. The bound is lower while some store has no range to lead.
    pub fn is_too_large(&self, range: &RangeView) -> bool {
        let tenths = if self.ranges < self.stores { 10 } else { 14 };
        self.splits_data && range.size_bytes > self.bytes / 10 * tenths
    }

    /// Counts `more` ranges, or fewer.
    pub fn add_ranges(&mut self, more: isize) {
        self.ranges = self.ranges.saturating_add_signed(more);
        self.ranges_left -= more;
    }
}

/// The requests per second that each store leads, among the stores that can lead data.
#[derive(Debug)]
pub struct LeaderLoads {
    /// Running transfers count as finished.
    pub qps: BTreeMap<StoreId, u64>,
    /// A store with no more than this has its share.
    pub fair_qps: u64,
}

impl LeaderLoads {
    /// The loads in `view`.
    pub fn of(view: &ClusterView) -> LeaderLoads {
        let mut qps = BTreeMap::from_iter(view.can_lead_data().map(|store| (store, 0)));
        for range in view.data_ranges() {
            if let Some(sum) = range.expected_leader().and_then(|s| qps.get_mut(&s)) {
                *sum += range.qps();
            }
        }
        let mean = qps.values().sum::<u64>() / qps.len().max(1) as u64;
        let is_any_busy = view.data_stores().any(|s| s.live && s.is_busy);
        let least = if is_any_busy {
            super::split_ranges::BURDEN_QPS_MIN
        } else {
            LIGHT_QPS_MAX
        };
        LeaderLoads {
            qps,
            fair_qps: (mean * 11 / 10).max(least),
        }
    }
}
