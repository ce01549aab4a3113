//! Evens out the replicas on the stores, by their bytes.
//!
//! A replica weighs its size plus `REPLICA_BYTES`, so small ones are spread by number.
//! One replica at a time moves from the store with the greatest
//! weight to the one with the least that can take it. The difference between the two must be
//! greater than the tolerance, and at least five quarters of the replica's weight. So each move
//! reduces the sum of squares, and an unbalanced cluster becomes balanced. Moving a replica back
//! would require the weights to change by half of its weight first, so a balanced cluster is quiet.
//!
//! If two stores differ by a fifth of the mean and only half of a range would fit, that range is split.
//!
//! A store that is short of disk space outweighs all others, so it gives its replicas to stores that have ample space.
//!
//! Load doesn't matter here. It is spread by splits, and by moving leaders (spread_hot_leaders.rs),
//! which costs nothing. Range 1 counts but stays, because its members are not chosen for balance.
//! Placement nodes take no part. A range that has much load or is co-located keeps the replica of its leader.

use super::fair_share::FairStoreShares;
use super::spread_zones::moved;
use super::store_chooser::StoreChooser;
use super::{SchedulerOutput, ranked};
use crate::config::ReplicationMode;
use crate::operator::{OperatorGoal, SchedulerKind};
use crate::view::{ClusterView, FreeSpaceLevel, RangeView, StoreView};
use bytes::Bytes;
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use std::collections::BTreeMap;

/// Weight of an empty replica.
const REPLICA_BYTES: u64 = 128 << 20;

/// Additional weight of a store that is short of disk space.
const SHORT_OF_DISK: u64 = u64::MAX / 2;

/// Keeps at most `replica-moves-max` moves running. Proposes none while a range needs repair.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    if let Some(range) = view.ranges.iter().find(|r| needs_repair(view, r)) {
        let text = format!("range {} is to be repaired first", range.range.id);
        return output.because(text);
    }
    let is_short = |store: StoreId| view.disk(store) != FreeSpaceLevel::Enough;
    let is_merged = |r: &RangeView| r.goal_of == Some(SchedulerKind::MergeRanges);
    if (view.is_partial || view.ranges.iter().any(is_merged))
        && !view.stores.iter().any(|s| is_short(s.id))
    {
        return output.because("ranges are being merged, or have not been reported");
    }
    let mut held = weights(view);
    if held.len() < 2 {
        let count = held.len();
        return output.because(format!(
            "stores that can hold more: {count}; balance takes two"
        ));
    }
    if view.data_stores().count() < 3 && view.config.replication_factor == ReplicationMode::Auto {
        // Ranges have a single replica here. A third store would undo any move.
        return output.because("two stores: nothing moves until there is a third");
    }
    let mean = held.values().sum::<u64>() / held.len() as u64;
    let tolerance = (view.config.replica_balance_tolerance * REPLICA_BYTES).max(mean / 20);
    for (_, weight) in held.iter_mut().filter(|(store, _)| is_short(**store)) {
        *weight += SHORT_OF_DISK;
    }
    let proposals_max = moves_left(view);

    let mut view = view.clone();
    let text = loop {
        let (sources, targets) = ranked(&held);
        let (most, least) = (sources[0], targets[0]);
        let shown = show(&view);
        if held[&most] - held[&least] <= tolerance {
            break format!("replicas are balanced: {shown}");
        }
        if output.proposals.len() as u64 >= proposals_max {
            break format!("no more moves at a time: {shown}");
        }
        let best = best_move(&view, &held, tolerance, |r| Some(r.size_bytes));
        let Some((range, from, to)) = best else {
            split(&view, &held, tolerance.max(mean / 5), output);
            break if view.arriving()[&least] >= view.config.store_snapshots_max {
                format!("{} receives as many as it may: {shown}", view.name(least))
            } else {
                format!("no replica that could move would make it more even: {shown}")
            };
        };
        let weight = weight(range.size_bytes);
        let voters = moved(&range.expected_voters(), from, to);
        let reason = if is_short(from) {
            format!("{} is short of disk space", view.name(from))
        } else {
            format!("{} holds more than {}", view.name(from), view.name(to))
        };
        output.propose(range.range.id, OperatorGoal::only_voters(voters), reason);
        *held.get_mut(&from).expect("a source") -= weight;
        *held.get_mut(&to).expect("a target") += weight;
        view.assume(&output.proposals[output.proposals.len() - 1..]);
    };
    output.because(text);
}

/// Number of moves that may start to even out, beside the running ones.
pub(super) fn moves_left(view: &ClusterView) -> u64 {
    let moving =
        |r: &&RangeView| matches!(r.goal, Some(OperatorGoal::Place { .. })) && r.goal_can_wait();
    let moving = view.ranges.iter().filter(moving).count() as u64;
    view.config.replica_moves_max.saturating_sub(moving)
}

/// Proposes the split of a range of which one half could move. It waits until all else is done, and leaves some splits for load.
fn split(
    view: &ClusterView,
    held: &BTreeMap<StoreId, u64>,
    tolerance: u64,
    output: &mut SchedulerOutput,
) {
    let shares = FairStoreShares::of(view);
    let is_quiet = |r: &RangeView| r.goal.is_none() && r.lagging.is_empty();
    let may_split = shares.ranges_left > shares.stores as isize / 3
        && view.config.is_on("range-split")
        && view.ranges.iter().all(is_quiet);
    let half = |r: &RangeView| {
        (r.size_bytes >= shares.bytes * 2 / 3 && !r.is_unsplittable && shares.splits_data.covers(r))
            .then_some(r.size_bytes / 2)
    };
    let best = may_split.then(|| best_move(view, held, tolerance, half));
    if let Some((range, from, to)) = best.flatten() {
        let (from, to) = (view.name(from), view.name(to));
        let reason = format!("{from} has no range that fits {to}");
        output.propose(range.range.id, OperatorGoal::Split(Bytes::new()), reason);
    }
}

/// Whether `range` is being repaired, or lacks voters that can be added.
fn needs_repair(view: &ClusterView, range: &RangeView) -> bool {
    matches!(range.goal, Some(OperatorGoal::Place { .. })) && !range.goal_can_wait()
        || range.voters().count() < view.target(range) && range.leader.is_some() && is_whole(view)
}

/// Whether all stores are live and have disk space. Otherwise a range may lack voters for a long time.
fn is_whole(view: &ClusterView) -> bool {
    view.stores.iter().all(|s| s.live && s.spare_bytes > 0)
}

/// The weight of a replica of this size. Less than a MiB must not decide anything.
pub(super) fn weight(size_bytes: u64) -> u64 {
    REPLICA_BYTES + (size_bytes >> 20 << 20)
}

/// The weight of the replicas on each store that can give or take one. A successor first gets those of the store that it replaces.
fn weights(view: &ClusterView) -> BTreeMap<StoreId, u64> {
    let replicas = view.replicas();
    let is_replaced = |s: &&StoreView| !s.successor.is_empty() && replicas[&s.id] > 0;
    let replaced = || view.stores.iter().filter(is_replaced);
    let is_successor = |name: &str| replaced().any(|s| s.successor == name);
    let able = view.data_stores().filter(|s| s.live && !s.draining);
    let able = able.filter(|s| !is_successor(&s.name));
    let chooser = StoreChooser::new(view);
    able.map(|s| (s.id, chooser.weight(s.id))).collect()
}

fn show(view: &ClusterView) -> String {
    let counts = view.replicas();
    let able = view.data_stores().filter(|s| s.live && !s.draining);
    Vec::from_iter(able.map(|s| format!("{} {}", s.name, counts[&s.id]))).join(", ")
}

/// The next replica to move: from the store with the greatest weight to the one with the least, if
/// possible. Takes the replica that makes the two most equal, and prefers one that isn't the
/// leader. `moved_bytes` says how much of a range would move; `None` = nothing.
fn best_move<'a>(
    view: &'a ClusterView,
    held: &BTreeMap<StoreId, u64>,
    tolerance: u64,
    moved_bytes: impl Fn(&RangeView) -> Option<u64>,
) -> Option<(&'a RangeView, StoreId, StoreId)> {
    let chooser = StoreChooser::new(view);
    let (sources, targets) = ranked(held);
    for &from in &sources {
        let may_leave = |r: &&RangeView| {
            let leads_load =
                (r.is_loaded || r.is_colocated) && r.leader == Some(from) && r.voters().count() > 1;
            r.voters().any(|it| it.store == from) && !leads_load && is_movable(view, r)
        };
        let own = view.ranges.iter().filter(may_leave);
        let own = Vec::from_iter(own.filter_map(|r| Some((r, weight(moved_bytes(r)?)))));
        let holds_less = |to: &&StoreId| held[&from] > held[to] + tolerance;
        for &to in targets.iter().filter(holds_less) {
            let gap = held[&from] - held[&to];
            let small = own.iter().filter(|(_, weight)| gap >= weight * 5 / 4);
            let fits = |(r, _): &&(&RangeView, u64)| {
                let voters = r.expected_voters();
                chooser.refusal(r, &voters, to).is_none()
                    && chooser.has_ample_space(r, to)
                    && view.fits_as_well(r, &moved(&voters, from, to))
            };
            let best = small.filter(fits).min_by_key(|(r, weight)| {
                let leads = r.expected_leader() == Some(from);
                (leads, gap.abs_diff(2 * weight), r.range.id)
            });
            if let Some(&(range, _)) = best {
                return Some((range, from, to));
            }
        }
    }
    None
}

pub(super) fn is_movable(view: &ClusterView, range: &RangeView) -> bool {
    // A move could take the place to which the replica of a draining store is about to go.
    let is_drained =
        view.config.is_on("store-drain") && range.voters().any(|r| view.is_draining(r.store));
    range.range.id != PLACEMENT_RANGE
        && !is_drained
        && range.leader.is_some()
        && range.goal.is_none()
        && !range.range.is_joint()
        && !range.backing_off
        && !range.held
        && range.lagging.is_empty()
}
