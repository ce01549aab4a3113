//! Splits, co-locating and merges under steady loads, in the [model of a loaded cluster](crate::loaded): what each kind of
//! load leads to, and that every load leads to rest.

use crate::loaded::{Cluster, Demand, Machine};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rangekv_model::slots::slot_start;
use rangekv_pd::operator::{ManualOperator, Step};
use rangekv_proto::StoreId;

const GIB: u64 = 1 << 30;
const HOUR: u64 = 3_600;

/// A queue on hot keys, whose clients would add 1,500 jobs a second. Fifty can cross ranges.
const QUEUE: Demand = Demand {
    sets: 0.0,
    gets: 0.0,
    jobs: 1_500.0,
    crossing_max: Some(50.0),
    is_coupled: false,
};

fn sets(sets: f64) -> Demand {
    Demand {
        sets,
        ..Demand::default()
    }
}

/// Five stores after `demand` has run on so many bytes for two minutes.
fn after(demand: Demand, size_bytes: u64) -> Cluster {
    let mut cluster = Cluster::new(5, 1, Machine::default());
    (cluster.demand, cluster.size_bytes) = (demand, size_bytes);
    cluster.run(120);
    cluster
}

impl Cluster {
    /// The numbers of data ranges, and of stores that lead them, after `demand` has run for so many seconds.
    fn shape_after(&mut self, demand: Demand, seconds: u64) -> (usize, usize) {
        self.demand = demand;
        self.run(seconds);
        (self.data().len(), self.leading().len())
    }

    #[track_caller]
    fn assert_why(&mut self, text: &str) {
        let why = self.why();
        assert!(why.contains(text), "{why}");
    }
}

#[test]
fn single_keys_split_their_range_and_spread() {
    let gets = Demand {
        gets: 120_000.0,
        ..Demand::default()
    };
    for (demand, size_bytes) in [(sets(60_000.0), 0), (gets, 0), (sets(10.0), GIB)] {
        let cluster = after(demand, size_bytes);
        assert!(cluster.leading().len() >= 4, "{:?}", cluster.steps);
    }
}

#[test]
fn a_queue_is_not_split_by_its_own_load() {
    let mut cluster = after(QUEUE, 0);
    assert_eq!(cluster.data().len(), 1);
    cluster.assert_why("not split: 50 % of its work would cross ranges");
    cluster.assert_why("100.0 % use several keys, and 0.0 % write across ranges");
}

#[test]
fn a_queue_is_split_at_four_gib_for_a_day_and_under_any_leader() {
    let mut cluster = after(QUEUE, 0);
    cluster.size_bytes = 3 * GIB;
    cluster.elect();
    assert_eq!(cluster.shape_after(sets(10.0), 60), (1, 1));
    cluster.assert_why("3072 MiB, and split only at 4096 MiB");
    cluster.second += 23 * HOUR;
    assert_eq!(cluster.shape_after(sets(10.0), 60), (1, 1));
    cluster.size_bytes = 5 * GIB;
    assert_eq!(cluster.shape_after(sets(10.0), 60).0, 2);
    cluster.second += HOUR;
    assert_eq!(cluster.shape_after(sets(10.0), 60).0, 32);
}

#[test]
fn what_sets_have_split_is_merged_for_a_queue_and_split_again_for_sets() {
    for size_bytes in [0, GIB] {
        let mut cluster = after(sets(60_000.0), size_bytes);
        for _ in 0..4 {
            assert_eq!(cluster.shape_after(QUEUE, 25), (1, 1), "{}", cluster.why());
            assert!(cluster.shape_after(sets(60_000.0), 60).1 >= 3);
        }
        cluster.elect();
        assert_eq!(cluster.shape_after(QUEUE, 25), (1, 1));
    }
}

#[test]
fn replicas_move_for_a_merge_where_stores_are_many() {
    let mut cluster = Cluster::new(7, 1, Machine::default());
    cluster.set("replication-factor", "3");
    cluster.size_bytes = 3 * GIB / 2;
    assert!(cluster.shape_after(sets(10.0), 300).1 >= 6);
    assert_eq!(cluster.shape_after(QUEUE, 60), (1, 1));
}

#[test]
fn a_large_keyspace_is_merged_up_to_two_gib_and_a_new_store_gets_its_share() {
    let mut cluster = after(sets(10.0), 15 * GIB);
    let (ranges, leading) = cluster.shape_after(QUEUE, 60);
    assert!(
        (8..=12).contains(&ranges) && leading == 1,
        "{ranges} on {leading}"
    );
    cluster.assert_why("of their requests; co-located on");
    cluster.add_store();
    assert_eq!(cluster.shape_after(QUEUE, 120), (ranges, 1));
    let held = cluster
        .data()
        .iter()
        .filter_map(|r| r.range.replica_on(StoreId(6)));
    assert!(held.count() > ranges / 2);
}

#[test]
fn leaders_spread_when_the_queue_stops_or_single_keys_need_them() {
    let beside_sets = Demand {
        sets: 60_000.0,
        ..QUEUE
    };
    for demand in [sets(10.0), beside_sets] {
        let mut cluster = Cluster::new(5, 16, Machine::default());
        assert_eq!(cluster.shape_after(QUEUE, 60), (16, 1));
        assert_eq!(cluster.shape_after(demand, 60).1, 5);
    }
}

#[test]
fn a_queue_beside_many_sets_is_not_colocated() {
    let mut cluster = after(sets(60_000.0), 0);
    let ranges = cluster.data().len();
    let both = Demand {
        sets: 60_000.0,
        ..QUEUE
    };
    let shape = cluster.shape_after(both, 300);
    assert!(shape.0 >= ranges && shape.1 == 5, "{shape:?}");
    cluster.assert_why("not co-located: single keys would keep one store");
}

#[test]
fn a_split_that_slows_its_clients_down_is_undone_and_then_left_out() {
    let coupled = Demand {
        sets: 38_000.0,
        jobs: 300.0,
        crossing_max: Some(25.0),
        is_coupled: true,
        ..QUEUE
    };
    let mut cluster = after(coupled, 0);
    assert_eq!(cluster.shape_after(coupled, 600), (1, 1));
    let splits = cluster
        .steps
        .iter()
        .filter(|(_, step, _)| matches!(step, Step::Split(_)));
    assert_eq!(splits.count(), 2);
    cluster.assert_why("two splits have slowed it down");
    assert!(cluster.shape_after(sets(38_000.0), 30).0 > 1);
}

#[test]
fn few_transactions_colocate_nothing() {
    let mut cluster = after(sets(10.0), GIB);
    let few = Demand {
        jobs: 15.0,
        ..QUEUE
    };
    assert_eq!(cluster.shape_after(few, 120).0, 8);
    cluster.assert_why("not co-located: that begins at 20 a second");
}

#[test]
fn transactions_without_hot_keys_are_colocated_only_into_one_range() {
    let scattered = Demand {
        jobs: 100.0,
        crossing_max: None,
        ..QUEUE
    };
    assert_eq!(after(sets(10.0), GIB).shape_after(scattered, 60), (1, 1));
    let mut cluster = after(sets(10.0), 3 * GIB);
    assert_eq!(cluster.shape_after(scattered, 120), (16, 5));
    cluster.assert_why("not co-located: they can't become one range");
}

#[test]
fn boundaries_that_a_person_has_made_stay_for_their_time_under_any_leader() {
    let mut cluster = Cluster::new(5, 2, Machine::default());
    cluster.size_bytes = GIB;
    cluster.run(HOUR / 2);
    let (range, key) = (cluster.data()[0].range.id, slot_start(1_000));
    cluster.order(ManualOperator::Split { range, key });
    cluster.elect();
    let starts = |cluster: &mut Cluster, later: u64| {
        cluster.second += later;
        cluster.shape_after(QUEUE, 60);
        let starts = cluster.data()[1..].iter().map(|r| r.range.start.clone());
        starts.collect::<Vec<_>>()
    };
    assert_eq!(
        starts(&mut cluster, 0),
        [slot_start(1_000), slot_start(8_192)]
    );
    cluster.assert_why("co-located on");
    assert_eq!(starts(&mut cluster, HOUR / 2), [slot_start(1_000)]);
    assert!(starts(&mut cluster, HOUR / 2).is_empty());
}

#[test]
fn settings_are_obeyed() {
    for (name, value, shape) in [
        ("range-gather", "off", (8, 5)),
        ("range-merge", "off", (8, 1)),
        ("range-merge-size", "300MiB", (4, 1)),
        ("range-split-size", "256MiB", (8, 1)),
        ("range-split-size", "1200MiB", (2, 1)),
    ] {
        let mut cluster = after(sets(10.0), GIB);
        cluster.set(name, value);
        assert_eq!(cluster.shape_after(QUEUE, 120), shape, "{name} {value}");
    }
}

#[test]
fn without_leader_balance_leaders_move_only_for_a_merge() {
    let mut cluster = Cluster::new(5, 4, Machine::default());
    cluster.set("leader-balance", "off");
    assert_eq!(cluster.shape_after(QUEUE, 60), (4, 4));
    cluster.second += HOUR;
    assert_eq!(cluster.shape_after(QUEUE, 60), (1, 1));
}

#[test]
fn a_leader_that_a_person_has_chosen_stays_for_the_cooldown() {
    let mut cluster = Cluster::new(5, 4, Machine::default());
    assert_eq!(cluster.shape_after(QUEUE, 60), (4, 1));
    let (range, preferred_store) = (
        cluster.data()[0].range.id,
        cluster.data()[0].leader.unwrap(),
    );
    let to = StoreId(preferred_store.0 % 5 + 1);
    cluster.order(ManualOperator::TransferLeader { range, to });
    assert_eq!(cluster.shape_after(QUEUE, 25), (4, 2));
    assert_eq!(cluster.shape_after(QUEUE, 10), (4, 1));
}

/// Nothing, or a rate between two powers of ten.
fn rate(least: f64, most: f64) -> impl Strategy<Value = f64> {
    prop_oneof![1 => Just(0.0), 4 => (least..most).prop_map(|power| 10f64.powf(power))]
}

fn any_demand() -> impl Strategy<Value = Demand> {
    let crossing_max = prop::option::weighted(0.7, 10.0..200.0);
    (
        rate(3.0, 5.2),
        rate(2.0, 5.3),
        rate(0.7, 3.5),
        crossing_max,
        any::<bool>(),
    )
        .prop_map(|(sets, gets, jobs, crossing_max, is_coupled)| Demand {
            sets,
            gets,
            jobs,
            crossing_max,
            is_coupled,
        })
}

fn any_machine() -> impl Strategy<Value = Machine> {
    (5_000.0..80_000.0, 0.1..0.9, 0.5..1.0).prop_map(|(sets_max, follower_share, exponent)| {
        Machine {
            sets_max,
            follower_share,
            exponent,
            ..Machine::default()
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 20, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(40) })]

    /// `PROPTEST_CASES` and `PROPTEST_RNG_SEED` choose other loads.
    #[test]
    fn every_steady_load_leads_to_rest(
        (before, demand) in (any_demand(), any_demand()),
        machine in any_machine(),
        stores in 3u64..8,
        ranges in prop::sample::select(vec![1, 1, 1, 8]),
        size_mib in prop::sample::select(vec![0, 300, 1_500, 5_000]),
    ) {
        let mut cluster = Cluster::new(stores, ranges, machine);
        cluster.size_bytes = size_mib << 20;
        cluster.shape_after(before, 120);
        cluster.shape_after(demand, 600);
        let settled = cluster.steps.len();
        cluster.shape_after(demand, 400);
        let why = cluster.why();
        prop_assert!(cluster.steps.len() == settled, "{:?}\n{why}", &cluster.steps[settled..]);
    }
}
