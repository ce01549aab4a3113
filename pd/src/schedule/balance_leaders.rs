//! Evens out the number of leaders per store.
//!
//! One leader at a time moves from the store that leads most to the store that leads least and can
//! take it, while the difference is greater than the tolerance. The tolerance is at least 1, so a
//! move never increases the difference. It is also at least a twentieth of the mean, so that a
//! large cluster isn't kept busy by a handful of ranges. A balanced cluster is quiet.
//!
//! Load comes first: no leader moves if spread_hot_leaders.rs might move it back.
//!
//! The leader of range 1 counts but stays where it is. Placement nodes take no part. Silent stores
//! can't receive orders, and draining stores are handled by evict_leaders.rs.

use super::fair_share::LeaderLoads;
use super::{SchedulerOutput, TransferObstacle, ranked, tally};
use crate::operator::OperatorGoal;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Keeps at most `leader-transfers-max` transfers running.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    let all = view.leaders();
    let mut leaders: BTreeMap<StoreId, u64> = view.can_lead_data().map(|s| (s, all[&s])).collect();
    if leaders.len() < 2 {
        let text = format!("stores that can lead: {}; balance takes two", leaders.len());
        return output.because(text);
    }
    let mean = leaders.values().sum::<u64>() / leaders.len() as u64;
    let tolerance = view.config.leader_balance_tolerance.max(mean / 20);

    let proposals_max = view.transfers_left();
    let mut view = view.clone();
    let text = loop {
        let count = |(store, n): (&StoreId, &u64)| format!("{} {n}", view.name(*store));
        let counts = Vec::from_iter(leaders.iter().map(count)).join(", ");
        let (sources, targets) = ranked(&leaders);
        let (most, least) = (sources[0], targets[0]);
        if leaders[&most] - leaders[&least] <= tolerance {
            break format!("leaders are balanced within {tolerance}: {counts}");
        }
        if output.proposals.len() as u64 >= proposals_max {
            break format!("no more transfers at a time: {counts}");
        }
        let loads = LeaderLoads::of(&view);
        let Some((range, from, to)) = best_move(&view, &loads, &leaders, tolerance) else {
            let stuck = tally(led_by(&view, most).filter_map(|r| obstacle(&loads, r, most, least)));
            let (most, least) = (view.name(most), view.name(least));
            break format!("no leader can move from {most} to {least} ({stuck}): {counts}");
        };
        let leads = |store| format!("{} leads {}", view.name(store), leaders[&store]);
        let reason = format!("{} ranges, {}", leads(from), leads(to));
        output.propose(range.range.id, OperatorGoal::Lead(to), reason);
        *leaders.get_mut(&from).expect("a source") -= 1;
        *leaders.get_mut(&to).expect("a target") += 1;
        view.assume(&output.proposals[output.proposals.len() - 1..]);
    };
    output.because(text);
}

/// The next leader to move: from the store with the most leaders to the one with the fewest, if
/// possible.
fn best_move<'a>(
    view: &'a ClusterView,
    loads: &LeaderLoads,
    leaders: &BTreeMap<StoreId, u64>,
    tolerance: u64,
) -> Option<(&'a RangeView, StoreId, StoreId)> {
    let (sources, targets) = ranked(leaders);
    for &from in &sources {
        let led = Vec::from_iter(led_by(view, from));
        let leads_less = |to: &&StoreId| leaders[&from] > leaders[to] + tolerance;
        for &to in targets.iter().filter(leads_less) {
            let is_free = |r: &&RangeView| obstacle(loads, r, from, to).is_none();
            // Take the least busy range, and rather one with data: spread_hot_leaders.rs balances load.
            let rank = |r: &&RangeView| (r.qps() / 100, r.size_bytes < 1 << 20, r.range.id);
            if let Some(range) = led.iter().copied().filter(is_free).min_by_key(rank) {
                return Some((range, from, to));
            }
        }
    }
    first_of_chain(view, loads, leaders, tolerance)
}

/// With few ranges, a store that leads least may share none with one that leads too many. It then takes a leader from a third store,
/// which takes one from the next. A breadth-first search finds the shortest such chain, so each move shortens it.
fn first_of_chain<'a>(
    view: &'a ClusterView,
    loads: &LeaderLoads,
    leaders: &BTreeMap<StoreId, u64>,
    tolerance: u64,
) -> Option<(&'a RangeView, StoreId, StoreId)> {
    // A range that is changing may allow a direct move soon.
    if view.ranges.iter().any(|r| r.goal.is_some()) {
        return None;
    }
    let least = *leaders.values().min()?;
    let mut seen = BTreeSet::from_iter(leaders.keys().copied().filter(|s| leaders[s] == least));
    let mut queue = VecDeque::from_iter(seen.iter().map(|store| (*store, None)));
    while let Some((to, first)) = queue.pop_front() {
        for range in view.ranges_on(to) {
            let can_give = |from: &StoreId| {
                leaders.contains_key(from) && obstacle(loads, range, *from, to).is_none()
            };
            let Some(from) = range.leader.filter(can_give) else {
                continue;
            };
            let first = first.or(Some((range, from, to)));
            if leaders[&from] > least + tolerance {
                return first;
            }
            if leaders[&from] == least + 1 && seen.insert(from) {
                queue.push_back((from, first));
            }
        }
    }
    None
}

/// Ranges that `store` leads, or will lead when the running operators have finished.
fn led_by(view: &ClusterView, store: StoreId) -> impl Iterator<Item = &RangeView> {
    view.ranges
        .iter()
        .filter(move |r| r.expected_leader() == Some(store))
}

fn obstacle(
    loads: &LeaderLoads,
    range: &RangeView,
    from: StoreId,
    to: StoreId,
) -> Option<TransferObstacle> {
    if range.range.id == PLACEMENT_RANGE {
        Some(TransferObstacle::Placement)
    } else {
        // The margin is that of spread_hot_leaders.rs. Without it, noise lets the two undo each other.
        let relieved_qps = loads.qps[&from].saturating_sub(range.qps() / 4);
        let qps_max = loads.fair_qps.max(relieved_qps).max(loads.qps[&to]);
        let load = (loads.qps[&to] + range.qps() > qps_max).then_some(TransferObstacle::Load);
        range.balance_obstacle(to).or(load)
    }
}
