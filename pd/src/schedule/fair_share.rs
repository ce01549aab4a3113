//! One store's share of the data and of the load. Splits, merges and the balancers all measure by it, so the number of ranges
//! follows the number of stores.
//!
//! Invariant two-ranges-a-store: the schedulers split no range if there are two for each store, and merge ranges while there are more.
//! Boundaries that [must stay](FairStoreShares::must_stay) don't count. `range-split-size` and a lack of disk space for a snapshot override the limit.

use super::split_ranges::DIVIDED_PERCENT_MAX;
use crate::affinity::CROSSING_QPS_MIN;
use crate::operator::OperatorGoal;
use crate::view::{ClusterView, RangeView};
use rangekv_model::database::{Database, DatabaseSet, all_databases};
use rangekv_proto::StoreId;
use std::collections::BTreeMap;

/// Unless a store is busy, so many requests per second are never too many for one.
const LIGHT_QPS_MAX: u64 = 1_000;

/// From so many times `range-spread-size` on, further stores must add space, even if that slows the load down.
const SPACE_FIRST_FACTOR: u64 = 4;

/// A replica that has lagged for less time probably needs only the log.
const LASTING_LAG_MS: u64 = 300_000;

/// One store's fair share of the data and of the load. Running splits count as finished.
#[derive(Clone, Copy, Debug)]
pub struct FairStoreShares {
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
    /// Ranges are split for their size: there is `range-spread-size` of data, and there are more stores than replicas, or than three.
    /// Stores that hold all data then share the leaders, and so their caches and disks. Unless the data needs the space, the load has a veto.
    pub splits_data: SizeSplitScope,
    /// Such splits stay. That takes only half as much data.
    pub keeps_data_split: SizeSplitScope,
}

/// The part of the keyspace in which data is spread for its size: everywhere but in these databases.
#[derive(Clone, Copy, Debug)]
pub struct SizeSplitScope(DatabaseSet);

impl SizeSplitScope {
    /// Whether `range` has only data that is spread.
    pub fn covers(self, range: &RangeView) -> bool {
        !databases(&range.range.start, &range.range.end).overlaps(self.0)
    }
}

/// The databases that the veto of a range's load extends to. Tables count as database 0, and as the last one, which they follow.
fn databases(start: &[u8], end: &[u8]) -> DatabaseSet {
    if *start >= all_databases().end[..] {
        return DatabaseSet::from_iter([0, u8::MAX]);
    }
    let bounds = || (1..=u8::MAX).map(|number| Database::new(number).header(0));
    let first = bounds().take_while(|it| it[..] <= *start).count();
    let reached = bounds().take_while(|it| end.is_empty() || it[..] < *end);
    (first as u8..=reached.count() as u8).collect()
}

impl FairStoreShares {
    /// The shares in `view`.
    pub fn of(view: &ClusterView) -> FairStoreShares {
        let staying = || view.data_stores().filter(|s| !s.draining);
        let stores = staying().filter(|s| !s.lost).count().max(1);
        let ranges =
            view.sum(|r| 1 + u64::from(matches!(r.goal, Some(OperatorGoal::Split(_))))) as usize;
        let largest = view.data_ranges().max_by_key(|r| r.size_bytes);
        let replicas = largest.map_or(0, |r| view.target(r)).max(2);
        let (all_bytes, spread_bytes) =
            (view.sum(|r| r.size_bytes), view.config.range_spread_bytes);
        let spread = |stores: usize, least_bytes: u64, is_vetoed: fn(&RangeView) -> bool| {
            if stores > replicas && all_bytes >= SPACE_FIRST_FACTOR * least_bytes {
                return SizeSplitScope(DatabaseSet::NONE);
            }
            if stores <= replicas.min(3) || all_bytes < least_bytes {
                return SizeSplitScope(DatabaseSet::ALL);
            }
            let vetoes = view.data_ranges().filter(|r| is_vetoed(r));
            let vetoed = vetoes.map(|r| databases(&r.range.start, &r.range.end));
            SizeSplitScope(vetoed.fold(DatabaseSet::NONE, DatabaseSet::union))
        };
        let mut shares = FairStoreShares {
            stores,
            ranges,
            // Lost stores count until they are removed, so that an outage causes no merges.
            ranges_left: (2 * staying().count()) as isize - ranges as isize,
            bytes: (all_bytes / stores as u64).max(spread_bytes / 16),
            qps: view.sum(RangeView::qps) / stores as u64,
            splits_data: spread(stores, spread_bytes, would_suffer),
            keeps_data_split: spread(staying().count(), spread_bytes / 2, |r| {
                r.is_split_harmful && !r.is_split_failed
            }),
        };
        let pairs = view.data_ranges().zip(view.data_ranges().skip(1));
        // While merges are off, the light neighbours that would make way for a split don't count either.
        let is_kept = |qps: u64| !view.config.is_on("range-merge") && qps <= shares.qps / 4;
        shares.ranges_left += pairs
            .filter(|(left, right)| {
                shares.must_stay(view, left, right) || is_kept(left.qps() + right.qps())
            })
            .count() as isize;
        shares
    }

    /// Whether a range made of `parts` holds too much of the data. The bound is lower while some store has no range to lead.
    pub fn is_too_large(&self, parts: &[&RangeView]) -> bool {
        let size_bytes: u64 = parts.iter().map(|r| r.size_bytes).sum();
        let tenths = if self.ranges < self.stores { 10 } else { 14 };
        size_bytes > self.bytes / 10 * tenths && parts.iter().all(|r| self.splits_data.covers(r))
    }

    /// The size up to which each store of `range` has ample [space for a snapshot](crate::view::snapshot_disk_bytes). The lower bounds keep
    /// a full disk from causing splits without end.
    fn copy_bytes_max(&self, view: &ClusterView, range: &RangeView) -> u64 {
        let stores = range.voters().filter_map(|r| view.store(r.store));
        let spare = stores.filter(|s| !s.lost).map(|s| s.spare_bytes).min();
        (spare.unwrap_or(u64::MAX) / 5 * 2)
            .max(view.config.range_spread_bytes)
            .max(self.bytes / 8)
    }

    /// Whether `range` should be split so that its snapshots fit on the disks. One of at most a share waits until it may need a snapshot.
    pub fn is_too_large_to_copy(&self, view: &ClusterView, range: &RangeView) -> bool {
        let staying = range
            .voters()
            .filter_map(|r| view.store(r.store))
            .filter(|s| !s.lost && !s.draining);
        let may_need_copy = range.lag_ms >= LASTING_LAG_MS
            || staying.count() < view.target(range).max(range.voters().count());
        range.size_bytes > self.copy_bytes_max(view, range)
            && (range.size_bytes > self.bytes || may_need_copy)
    }

    /// Whether two neighbours stay apart however many ranges there are: a person wants it, or their union might soon be split again.
    pub fn must_stay(&self, view: &ClusterView, left: &RangeView, right: &RangeView) -> bool {
        let split_bytes = view.config.range_split_bytes;
        let copy_bytes = self
            .copy_bytes_max(view, left)
            .min(self.copy_bytes_max(view, right));
        let tenths = if right.is_split_harmful { 9 } else { 5 };
        right.split_by_hand
            || left.size_bytes + right.size_bytes >= (split_bytes / 2).min(copy_bytes / 10 * tenths)
    }

    /// Counts `more` ranges, or fewer.
    pub fn add_ranges(&mut self, more: isize) {
        self.ranges = self.ranges.saturating_add_signed(more);
        self.ranges_left -= more;
    }
}

/// Whether a split of `range` is likely to slow its load down.
fn would_suffer(range: &RangeView) -> bool {
    range.is_kept_whole
        || range.was_merged_for_load
        || range.divided_percent > DIVIDED_PERCENT_MAX
        || range.load_key.is_empty() && range.multi_key_qps() >= CROSSING_QPS_MIN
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_veto_stays_in_its_databases() {
        let bound = Database::new(1).span().start;
        let (cache, queue) = (databases(b"", &bound), databases(&bound, b""));
        let tables = databases(&all_databases().end, b"");
        assert!(!queue.overlaps(cache));
        assert!(tables.overlaps(cache) && tables.overlaps(queue));
    }
}
