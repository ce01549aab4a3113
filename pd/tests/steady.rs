//! Splits and merges under steady loads, in the [model of a loaded cluster](crate::loaded): what each kind of
//! load leads to, and that every load leads to rest.

use crate::loaded::{Cluster, Demand, Machine};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rangekv_model::slots::slot_start;
use rangekv_pd::operator::{ManualOperator, PlannedStep};

const GIB: u64 = 1 << 30;
const HOUR: u64 = 3_600;

/// A queue on hot keys, whose clients would add 1,500 jobs a second. Fifty can cross ranges.
const QUEUE: Demand = Demand {
    sets: 0.0,
    gets: 0.0,
    jobs: 1_500.0,
    crossing_max: Some(50.0),
    is_coupled: false,
    skew: 0.0,
    split_penalty: 0.0,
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
    for (demand, size_bytes) in [(sets(60_000.0), GIB), (gets, 0)] {
        let cluster = after(demand, size_bytes);
        assert!(cluster.leading().len() >= 3, "{:?}", cluster.steps);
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
fn five_stores_share_the_leaders_of_large_data_unless_a_queue_would_suffer() {
    let mut cluster = after(sets(10.0), 500 * GIB);
    // The fifth store may lead only range 1.
    assert!(cluster.data().len() == 5 && cluster.leading().len() >= 4);
    let light = Demand {
        jobs: 60.0,
        crossing_max: Some(20.0),
        ..QUEUE
    };
    assert_eq!(cluster.shape_after(light, 60), (1, 1));
    let steps = cluster.steps.len();
    cluster.run(HOUR + 60);
    cluster.shape_after(sets(10.0), HOUR - 60);
    assert_eq!(cluster.steps.len(), steps);
    assert_eq!(cluster.shape_after(sets(10.0), 180).0, 5);
    assert_eq!(cluster.copied_bytes, 0);
    assert_eq!(after(QUEUE, 500 * GIB).data().len(), 1);
}

#[test]
fn a_queue_on_four_stores_stays_whole_until_the_space_is_needed() {
    let mut cluster = Cluster::new(4, 1, Machine::default());
    for (gib, ranges) in [(3, 1), (5, 4)] {
        cluster.size_bytes = gib * GIB;
        assert_eq!(cluster.shape_after(QUEUE, 120).0, ranges);
    }
}

#[test]
fn ranges_are_merged_an_hour_after_their_load() {
    let mut cluster = after(sets(60_000.0), GIB / 3);
    assert!(cluster.shape_after(sets(10.0), HOUR - 60).0 >= 5);
    assert_eq!(cluster.shape_after(sets(10.0), 120), (1, 1));
    assert_eq!(cluster.copied_bytes, 0);
}

#[test]
fn what_sets_have_split_is_merged_for_a_queue_and_split_again_for_sets() {
    for size_bytes in [0, GIB] {
        let mut cluster = after(sets(60_000.0), size_bytes);
        for _ in 0..4 {
            assert_eq!(cluster.shape_after(QUEUE, 40), (1, 1), "{}", cluster.why());
            assert!(cluster.shape_after(sets(60_000.0), 90).1 >= 3);
        }
        cluster.elect();
        assert_eq!(cluster.shape_after(QUEUE, 40), (1, 1));
    }
}

#[test]
fn replicas_move_for_a_merge_where_stores_are_many() {
    let mut cluster = Cluster::new(7, 1, Machine::default());
    cluster.set("replication-factor", "3");
    cluster.size_bytes = GIB / 3;
    assert!(cluster.shape_after(sets(90_000.0), 300).1 >= 6);
    assert_eq!(cluster.shape_after(QUEUE, 60), (1, 1));
}

#[test]
fn a_queue_beside_many_sets_merges_nothing() {
    let mut cluster = after(sets(60_000.0), 0);
    let ranges = cluster.data().len();
    let both = Demand {
        sets: 60_000.0,
        ..QUEUE
    };
    let shape = cluster.shape_after(both, 300);
    assert!(shape.0 >= ranges && shape.1 == 5, "{shape:?}");
}

#[test]
fn a_split_that_slows_its_clients_down_is_undone_and_then_skipped() {
    let coupled = Demand {
        sets: 38_000.0,
        jobs: 300.0,
        crossing_max: Some(25.0),
        is_coupled: true,
        ..QUEUE
    };
    let pipelined = Demand {
        split_penalty: 2.0,
        ..sets(60_000.0)
    };
    for demand in [coupled, pipelined] {
        let mut cluster = after(demand, 0);
        let steps = cluster.steps.len();
        assert!(
            cluster
                .steps
                .iter()
                .any(|it| matches!(it.1, PlannedStep::Split(_)))
        );
        assert_eq!(cluster.shape_after(demand, 600), (1, 1));
        assert_eq!(cluster.steps.len(), steps);
        cluster.assert_why("splits have slowed this load down");
        cluster.shape_after(sets(10.0), 70);
        assert!(cluster.shape_after(sets(38_000.0), 30).0 > 1);
    }
}

#[test]
fn one_store_leads_a_queue_that_may_not_merge_unless_it_is_overloaded() {
    let mut cluster = Cluster::new(5, 16, Machine::default());
    let both = Demand {
        sets: 30_000.0,
        crossing_max: Some(20.0),
        ..QUEUE
    };
    for (demand, leading) in [(QUEUE, 1), (both, 5), (QUEUE, 1), (sets(10.0), 5)] {
        assert_eq!(cluster.shape_after(demand, 80), (16, leading));
        let steps = cluster.steps.len();
        cluster.run(100);
        assert_eq!(cluster.steps.len(), steps);
    }
}

#[test]
fn a_queue_beside_reads_that_one_store_can_serve_is_merged() {
    let mut cluster = after(sets(60_000.0), 0);
    let both = Demand {
        gets: 20_000.0,
        jobs: 100.0,
        ..QUEUE
    };
    assert_eq!(cluster.shape_after(both, 60), (1, 1));
}

#[test]
fn transactions_merge_only_the_ranges_that_they_use() {
    let mut cluster = after(sets(60_000.0), 0);
    cluster.job_slots = 8_000;
    let others = cluster
        .data()
        .iter()
        .filter(|r| r.range.start >= slot_start(8_000))
        .count();
    assert_eq!(cluster.shape_after(QUEUE, 60).0, 1 + others);
}

#[test]
fn a_failed_trial_is_undone_although_large_halves_have_moved() {
    let mut cluster = Cluster::of_three_replicas(7, 1, Machine::default());
    cluster.size_bytes = 900 << 20;
    let pipelined = Demand {
        split_penalty: 5.0,
        ..sets(60_000.0)
    };
    assert_eq!(cluster.shape_after(pipelined, 300), (1, 1));
    assert!(cluster.copied_bytes > 0);
}

#[test]
fn load_splits_a_range_among_many_that_must_stay() {
    for (name, value) in [("range-split-size", "100MiB"), ("range-merge", "off")] {
        let mut cluster = Cluster::new(3, 16, Machine::default());
        cluster.inherit_ranges();
        cluster.set(name, value);
        (cluster.size_bytes, cluster.second) = (GIB, HOUR);
        let skewed = Demand {
            skew: 0.9,
            ..sets(60_000.0)
        };
        assert!(cluster.shape_after(skewed, 60).0 > 16, "{name}");
    }
}

#[test]
fn boundaries_that_a_person_has_made_stay_while_they_are_loaded_or_large() {
    let mut cluster = Cluster::new(3, 32, Machine::default());
    cluster.set("range-merge-after", "10s");
    for (qps, gib, ranges) in [(30_000.0, 0, 32), (0.0, 10, 32), (0.0, 0, 1)] {
        cluster.size_bytes = gib * GIB;
        assert_eq!(cluster.shape_after(sets(qps), 120).0, ranges);
    }
}

#[test]
fn few_transactions_merge_nothing() {
    let mut cluster = after(sets(60_000.0), GIB);
    let (ranges, few) = (cluster.data().len(), Demand { jobs: 8.0, ..QUEUE });
    assert_eq!(cluster.shape_after(few, 120).0, ranges);
}

#[test]
fn boundaries_that_a_person_has_made_stay_for_their_time_under_any_leader() {
    let mut cluster = Cluster::new(5, 2, Machine::default());
    cluster.size_bytes = GIB / 2;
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
    assert_eq!(starts(&mut cluster, HOUR / 2), [slot_start(1_000)]);
    assert!(starts(&mut cluster, HOUR / 2).is_empty());
}

#[test]
fn settings_are_obeyed() {
    for (name, value, ranges) in [
        ("range-gather", "off", 5..=10),
        ("range-merge", "off", 5..=10),
        ("range-split-size", "64MiB", 17..=64),
        ("range-split-size", "1200MiB", 2..=3),
    ] {
        let mut cluster = after(sets(60_000.0), GIB);
        cluster.set(name, value);
        let count = cluster.shape_after(QUEUE, 120).0;
        assert!(ranges.contains(&count), "{name} {value}: {count}");
    }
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
            ..Demand::default()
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
        size_mib in prop::sample::select(vec![0, 300, 3_000, 20_000]),
    ) {
        let mut cluster = Cluster::new(stores, ranges, machine);
        cluster.size_bytes = size_mib << 20;
        cluster.shape_after(before, 120);
        cluster.shape_after(demand, 600);
        let settled = cluster.steps.len();
        cluster.shape_after(demand, 400);
        prop_assert!(cluster.data().len() < 2 * stores as usize + ranges);
        let why = cluster.why();
        prop_assert!(cluster.steps.len() == settled, "{:?}\n{why}", &cluster.steps[settled..]);
    }
}
