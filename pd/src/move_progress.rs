//! How much data is being copied between stores, and how long that will take.
//!
//! The schedulers order a few moves at a time, so the running operators say little about the whole. What is left is
//! estimated from the cluster's shape instead: the replicas that ranges lack on stores that stay, or the bytes that
//! stores hold below the mean. The time follows from the pace so far.

use crate::operator::SchedulerKind;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::{RangeId, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Moves with a shorter pause between them count together, ms.
const PAUSE_MAX_MS: u64 = 10_000;

/// The moves since the cluster was last at rest, as far as this leader has seen them. The fields are part of `ctl --json`.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MoveProgress {
    /// Size of the replicas that have arrived.
    pub copied_bytes: u64,
    /// Estimated size of the replicas that will follow, those under way included.
    pub left_bytes: u64,
    /// The time that they take at the pace so far; `None` until the first replica has arrived.
    pub left_ms: Option<u64>,
}

/// Follows the moves from one round of the schedulers to the next.
#[derive(Debug, Default)]
pub struct MoveTracker {
    /// Sizes of the replicas under way, bytes.
    arriving: BTreeMap<(RangeId, StoreId), u64>,
    /// When replicas were first and last seen under way.
    busy_ms: Option<(u64, u64)>,
    copied_bytes: u64,
    progress: Option<MoveProgress>,
}

impl MoveTracker {
    /// `None` if no replica moves.
    pub fn progress(&self) -> Option<MoveProgress> {
        self.progress
    }

    /// Takes in the cluster as it is now.
    pub fn observe(&mut self, now_ms: u64, view: &ClusterView) {
        let before = std::mem::take(&mut self.arriving);
        for range in &view.ranges {
            let entry = |store| ((range.range.id, store), range.size_bytes);
            self.arriving
                .extend(range.arriving().into_iter().map(entry));
        }
        for ((range, store), bytes) in before {
            let is_there = |range: &RangeView| range.is_healthy(&view.stores, store);
            if view.range(range).is_some_and(is_there) {
                self.copied_bytes += bytes;
            }
        }
        if self.arriving.is_empty() {
            let is_over = |(_, last_ms)| now_ms.saturating_sub(last_ms) > PAUSE_MAX_MS;
            if self.busy_ms.is_none_or(is_over) {
                *self = MoveTracker::default();
                return;
            }
        }
        let (first_ms, last_ms) = self.busy_ms.get_or_insert((now_ms, now_ms));
        if !self.arriving.is_empty() {
            *last_ms = now_ms;
        }
        let under_way: u64 = self.arriving.values().sum();
        let left_bytes = under_way + missing_bytes(view).max(uneven_bytes(view));
        let work = u128::from(now_ms.saturating_sub(*first_ms)) * u128::from(left_bytes);
        let left_ms = work.checked_div(self.copied_bytes.into());
        self.progress = (left_bytes > 0).then_some(MoveProgress {
            copied_bytes: self.copied_bytes,
            left_bytes,
            left_ms: left_ms.and_then(|ms| ms.try_into().ok()),
        });
    }
}

/// Size of the replicas that ranges lack on stores that stay, as far as there are stores for them.
fn missing_bytes(view: &ClusterView) -> u64 {
    let stays = |store: &StoreId| !view.is_lost(*store) && !view.is_draining(*store);
    let stores = view.data_stores().filter(|s| stays(&s.id)).count();
    let missing = |range: &RangeView| {
        let voters = range.expected_voters().into_iter().filter(stays).count();
        view.target(range).min(stores).saturating_sub(voters) as u64 * range.size_bytes
    };
    view.ranges.iter().map(missing).sum()
}

/// What stores hold below the mean, while replicas are being balanced.
fn uneven_bytes(view: &ClusterView) -> u64 {
    let balances = |range: &RangeView| range.goal_of == Some(SchedulerKind::BalanceReplicas);
    if !view.ranges.iter().any(balances) {
        return 0;
    }
    let able = view.data_stores().filter(|s| s.live && !s.draining);
    let mut held: BTreeMap<StoreId, u64> = able.map(|s| (s.id, 0)).collect();
    for range in &view.ranges {
        for store in range.expected_replicas() {
            held.entry(store).and_modify(|sum| *sum += range.size_bytes);
        }
    }
    let mean = held.values().sum::<u64>() / held.len().max(1) as u64;
    held.values().map(|sum| mean.saturating_sub(*sum)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::OperatorGoal;
    use crate::view::StoreView;
    use rangekv_proto::{Replica, ReplicaId, ReplicaRole};

    /// Eight ranges of 100 bytes on stores 1 to 3, and an empty fourth store.
    fn cluster() -> ClusterView {
        let store = |id| StoreView {
            id: StoreId(id),
            name: format!("n{id}"),
            live: true,
            spare_bytes: u64::MAX,
            ..StoreView::default()
        };
        let range = |id| {
            let mut range = RangeView {
                size_bytes: 100,
                ..RangeView::default()
            };
            range.range.id = RangeId(id);
            place(&mut range, [1, 2, 3]);
            range
        };
        ClusterView {
            stores: (1..=4).map(store).collect(),
            ranges: (2..10).map(range).collect(),
            ..ClusterView::default()
        }
    }

    fn place(range: &mut RangeView, stores: [u64; 3]) {
        let replica = |store| Replica {
            id: ReplicaId(store),
            store: StoreId(store),
            role: ReplicaRole::Voter,
        };
        range.range.replicas = stores.map(replica).into();
        (range.goal, range.goal_of) = (None, None);
    }

    fn order(range: &mut RangeView, by: SchedulerKind) {
        let (voters, learners) = ([1, 2, 4].map(StoreId).into(), [].into());
        (range.goal, range.goal_of) = (Some(OperatorGoal::Place { voters, learners }), Some(by));
    }

    fn seen(
        moves: &mut MoveTracker,
        now_ms: u64,
        view: &ClusterView,
    ) -> Option<(u64, u64, Option<u64>)> {
        moves.observe(now_ms, view);
        let progress = moves.progress()?;
        Some((progress.copied_bytes, progress.left_bytes, progress.left_ms))
    }

    #[test]
    fn a_drain_counts_the_replicas_that_are_not_ordered_yet() {
        let (mut moves, mut view) = (MoveTracker::default(), cluster());
        view.stores[2].draining = true;
        assert_eq!(seen(&mut moves, 0, &view), None);
        for done in 0..8 {
            order(
                &mut view.ranges[done as usize],
                SchedulerKind::DrainReplicas,
            );
            let left_ms = (done > 0).then_some((8 - done) * 2_000);
            let expected = (done * 100, (8 - done) * 100, left_ms);
            assert_eq!(seen(&mut moves, done * 2_000, &view), Some(expected));
            place(&mut view.ranges[done as usize], [1, 2, 4]);
        }
        assert_eq!(seen(&mut moves, 16_000, &view), None);
    }

    #[test]
    fn a_new_store_is_expected_to_get_its_share_and_a_cancelled_move_has_copied_nothing() {
        let (mut moves, mut view) = (MoveTracker::default(), cluster());
        order(&mut view.ranges[0], SchedulerKind::BalanceReplicas);
        assert_eq!(seen(&mut moves, 0, &view), Some((0, 600, None)));
        place(&mut view.ranges[0], [1, 2, 3]);
        order(&mut view.ranges[1], SchedulerKind::BalanceReplicas);
        assert_eq!(seen(&mut moves, 1_000, &view), Some((0, 600, None)));
        place(&mut view.ranges[1], [1, 2, 4]);
        assert_eq!(seen(&mut moves, 60_000, &view), None);
        order(&mut view.ranges[2], SchedulerKind::BalanceReplicas);
        assert_eq!(seen(&mut moves, 61_000, &view), Some((0, 500, None)));
    }
}
