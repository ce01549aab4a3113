//! Random clusters, driven only by the schedulers, reach their targets and then stay quiet.
//!
//! Each round carries out a random number of steps, so later rounds see half-finished changes. The
//! model checks every step as the engine would.

use crate::model;

use model::{apply, catch_up};
use proptest::prelude::*;
use rangekv_pd::config::ReplicationMode;
use rangekv_pd::operator::OperatorGoal;
use rangekv_pd::plan::{NextStep, next};
use rangekv_pd::schedule::schedule;
use rangekv_pd::view::{ClusterView, FreeSpaceLevel, RangeView, StoreView};
use rangekv_proto::{Epoch, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, StoreId};
use std::collections::{BTreeMap, BTreeSet};

const ROUNDS_MAX: usize = 3_000;
const SIZE_BYTES_MAX: u64 = 256 << 20;

/// Stores 1 to n, and ranges with one or more voters on random stores.
fn any_cluster() -> impl Strategy<Value = ClusterView> {
    let one = (any::<u64>(), 0usize..5, 0..SIZE_BYTES_MAX, 0u64..5_000);
    let stores = prop::collection::vec(0u8..10, 3..9);
    let factor = prop::sample::select(vec![
        ReplicationMode::Auto,
        ReplicationMode::Fixed(1),
        ReplicationMode::Fixed(3),
        ReplicationMode::Fixed(5),
    ]);
    let ranges = prop::collection::vec(one, 1..60);
    (stores, ranges, factor, 0u64..2).prop_map(|(kinds, ranges, factor, load)| {
        let mut view = ClusterView::default();
        view.config.replication_factor = factor;
        // This model changes no bounds. That of `loaded.rs` does.
        view.config.off.extend(["range-split", "range-merge"]);
        let n = kinds.len() as u64;
        // At most one store in three is lost or draining, so that others can take its replicas.
        let mut faults_left = n / 3;
        for (kind, id) in kinds.into_iter().zip(1..) {
            let is_faulty = kind < 3 && faults_left > 0;
            faults_left -= u64::from(is_faulty);
            view.stores.push(StoreView {
                id: StoreId(id),
                name: format!("n{id}"),
                live: !(is_faulty && kind < 2),
                lost: is_faulty && kind < 2,
                draining: is_faulty && kind == 2,
                spare_bytes: u64::MAX,
                ..StoreView::default()
            });
        }
        view.ranges = (1..)
            .zip(ranges)
            .map(|(id, (bits, leader, size, qps))| {
                range(&view.stores, id, bits, leader, size, qps * load)
            })
            .collect();
        view
    })
}

fn range(
    stores: &[StoreView],
    id: u64,
    bits: u64,
    leader: usize,
    size_bytes: u64,
    qps: u64,
) -> RangeView {
    let mut on: Vec<StoreId> = stores
        .iter()
        .filter(|s| bits >> s.id.0 & 1 == 1)
        .map(|s| s.id)
        .take(5)
        .collect();
    // A majority of voters is live. Without one the engine could do nothing.
    let live = |s: &StoreId| stores.iter().any(|v| v.id == *s && v.live);
    while on.iter().filter(|s| live(s)).count() * 2 <= on.len() {
        let all = stores.iter().map(|s| s.id);
        match on.iter().position(|s| !live(s)) {
            Some(dead) => drop(on.remove(dead)),
            None => on.extend(all.filter(live).take(1)),
        }
    }
    let leaders: Vec<StoreId> = on.iter().copied().filter(live).collect();
    RangeView {
        range: RangeDescriptor {
            id: RangeId(id),
            start: id.to_be_bytes().to_vec().into(),
            end: (id + 1).to_be_bytes().to_vec().into(),
            epoch: Epoch {
                conf_version: 1,
                version: 1,
            },
            replicas: on
                .iter()
                .map(|s| Replica {
                    id: ReplicaId(id * 1_000 + s.0),
                    store: *s,
                    role: ReplicaRole::Voter,
                })
                .collect(),
        },
        leader: Some(leaders[leader % leaders.len()]),
        size_bytes,
        reads: qps,
        ..RangeView::default()
    }
}

/// Runs one round, and `steps` steps of the running operators. Returns whether anything was
/// proposed or done.
fn round(view: &mut ClusterView, steps: usize) -> bool {
    let mut moved = false;
    for verdict in schedule(view) {
        moved |= !verdict.proposals.is_empty();
        view.assume(&verdict.proposals);
    }
    let stores = view.stores.clone();
    for range in &mut view.ranges {
        range.cooling = false;
        for _ in 0..steps {
            let Some(goal) = range.goal.clone() else {
                break;
            };
            moved = true;
            match next(&goal, range, &stores) {
                NextStep::Done | NextStep::Fail(_) => {
                    range.cooling = matches!(goal, OperatorGoal::Lead(_));
                    (range.goal, range.goal_of) = (None, None);
                }
                NextStep::Wait(_) => catch_up(range, &stores),
                NextStep::Step(step) => {
                    let newest = range.range.replicas.iter().map(|r| r.id.0).max();
                    apply(range, &step, newest.unwrap_or(0) + 1);
                }
            }
        }
    }
    moved
}

fn at_rest(view: &ClusterView) -> Result<(), TestCaseError> {
    let able: Vec<&StoreView> = view
        .stores
        .iter()
        .filter(|s| s.live && !s.draining)
        .collect();
    for range in &view.ranges {
        let voters: BTreeSet<StoreId> = range.voters().map(|r| r.store).collect();
        let target = view.target(range);
        prop_assert!(!range.range.is_joint() && range.learners().next().is_none());
        if able.len() >= target {
            prop_assert!(voters.len() == target, "{target} wanted: {range:?}");
            for store in &voters {
                prop_assert!(able.iter().any(|s| s.id == *store), "{store} of {range:?}");
            }
        }
    }
    let leaders = view.leaders();
    let counts = || able.iter().map(|s| leaders[&s.id]);
    let single = view.config.replication_factor == ReplicationMode::Fixed(1);
    if able.len() >= 3 && !single && view.sum(RangeView::qps) == 0 {
        let spread = counts().max().unwrap() - counts().min().unwrap();
        prop_assert!(
            spread <= 2.max(view.ranges.len() as u64 / 20),
            "{leaders:?}"
        );
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn every_cluster_comes_to_rest(view in any_cluster(), steps in prop::collection::vec(0usize..4, 16)) {
        let mut view = view;
        let mut quiet = 0;
        for i in 0..ROUNDS_MAX {
            let changed = round(&mut view, steps[i % steps.len()].max(usize::from(i % 3 == 0)));
            quiet = if changed { 0 } else { quiet + 1 };
            if quiet == 3 {
                return at_rest(&view);
            }
        }
        let busy: Vec<_> = view.ranges.iter().filter_map(|r| Some((r.range.id, r.goal_of?, r.goal.clone()?))).collect();
        prop_assert!(false, "never quiet: {busy:?} of {view:?}");
    }

    /// At rest, no data is led from a disk that is worse than that of another voter, whichever disks are low or full.
    #[test]
    fn disks_come_to_rest_with_the_leaders_on_the_best_ones(
        view in any_cluster(),
        disks in prop::collection::vec(prop::sample::select(vec![FreeSpaceLevel::Enough, FreeSpaceLevel::Low, FreeSpaceLevel::Full]), 9),
    ) {
        let mut view = view;
        for (store, disk) in view.stores.iter_mut().zip(disks) {
            store.disk = disk;
            if disk == FreeSpaceLevel::Full {
                store.spare_bytes = 0;
            }
        }
        let mut quiet = 0;
        for _ in 0..ROUNDS_MAX {
            quiet = if round(&mut view, 3) { 0 } else { quiet + 1 };
            if quiet == 3 {
                break;
            }
        }
        prop_assert!(quiet == 3, "never quiet: {view:?}");
        for range in view.ranges.iter().filter(|r| r.range.id.0 > 1) {
            let voters = range.voters().filter_map(|r| view.store(r.store));
            let best = voters.filter(|s| s.can_lead_but_for_disk()).map(|s| s.disk).min();
            let own = view.disk(range.leader.unwrap());
            prop_assert!(best.is_none_or(|best| own <= best), "{range:?} on {:?}", view.stores);
        }
    }

    /// copies-stay: whichever stores leave, a range keeps its number of voters up to the factor.
    #[test]
    fn no_range_shrinks_because_a_store_leaves(view in any_cluster()) {
        let mut view = view;
        let most = view.config.replication_factor.replicas_max();
        let voters = |view: &ClusterView| Vec::from_iter(view.ranges.iter().map(|r| r.voters().count()));
        let before = voters(&view);
        for _ in 0..30 {
            round(&mut view, 50);
        }
        for (before, after) in before.into_iter().zip(voters(&view)).filter(|it| it.0 % 2 == 1) {
            prop_assert!(after >= before.min(most), "{before} voters, then {after}: {view:?}");
        }
    }

    /// At rest, no other choice of stores would be better for any range.
    #[test]
    fn zones_come_to_rest_as_well_as_the_stores_allow(
        view in any_cluster(),
        zones in prop::collection::vec(prop::sample::select(vec!["a", "a", "b", "b", "c", "d", ""]), 9),
        has_leader_zone in any::<bool>(),
    ) {
        let mut view = view;
        view.stores.iter_mut().zip(&zones).for_each(|(store, zone)| store.zone = (*zone).into());
        view.config.leader_zone = if has_leader_zone { zones[0] } else { "" }.into();
        let mut quiet = 0;
        for _ in 0..ROUNDS_MAX {
            quiet = if round(&mut view, 3) { 0 } else { quiet + 1 };
            if quiet == 3 {
                break;
            }
        }
        prop_assert!(quiet == 3, "never quiet: {view:?}");
        let able = Vec::from_iter(view.stores.iter().filter(|s| s.live && !s.draining).map(|s| s.id));
        for range in view.ranges.iter().filter(|r| able.len() >= view.target(r)) {
            let choices = (0u32..1 << able.len()).filter(|bits| bits.count_ones() as usize == view.target(range));
            let stores = |bits: u32| (0..able.len()).filter(|n| bits >> n & 1 == 1).map(|n| able[n]).collect();
            let best = choices.map(|bits| view.zone_violations(range, &stores(bits))).min();
            let violations = view.zone_violations(range, &range.expected_voters());
            prop_assert_eq!(Some(violations), best, "{:?} on {:?}", range, view.stores);
            if range.range.id.0 > 1 && !view.config.leader_zone.is_empty() && !violations.lacks_leader_zone {
                prop_assert!(view.can_lead_data().any(|s| Some(s) == range.leader), "{range:?} on {:?}", view.stores);
            }
        }
    }

    /// Small changes of size and load move nothing back and forth in a balanced cluster. A store
    /// that was just within a margin may cross it, once.
    #[test]
    fn small_changes_move_nothing_twice(
        view in any_cluster(),
        noise in prop::collection::vec(0u64..100, 64),
    ) {
        let mut view = view;
        // One quiet round is not yet rest: ranges cool down between two moves.
        let mut quiet = 0;
        for _ in 0..ROUNDS_MAX {
            quiet = if round(&mut view, 3) { 0 } else { quiet + 1 };
            if quiet == 3 {
                break;
            }
        }
        let was: Vec<_> = view.ranges.iter().map(|r| (r.size_bytes, r.reads)).collect();
        let places = view.ranges.iter();
        let mut places: BTreeMap<RangeId, BTreeSet<StoreId>> = places
            .map(|r| (r.range.id, r.voters().map(|r| r.store).collect()))
            .collect();
        let mut moves: BTreeMap<RangeId, u32> = BTreeMap::new();
        for i in 0..60 {
            for (j, range) in view.ranges.iter_mut().enumerate() {
                let part = noise[(i * 7 + j) % noise.len()];
                range.size_bytes = was[j].0 + was[j].0 * part / 2_000;
                range.reads = was[j].1 + was[j].1 * part / 2_000;
            }
            round(&mut view, 50);
            for range in &view.ranges {
                let place: BTreeSet<StoreId> = range.voters().map(|r| r.store).collect();
                let last = places.entry(range.range.id).or_insert_with(|| place.clone());
                if *last != place {
                    *last = place;
                    *moves.entry(range.range.id).or_default() += 1;
                }
            }
        }
        prop_assert!(moves.values().all(|n| *n < 2), "{moves:?} of {} ranges", was.len());
    }
}
