//! Many stores and much data, in the [model of a loaded cluster](crate::loaded). `docs/design/scale.md` quotes what these tests print.

use crate::loaded::{Cluster, Demand, Machine};
use rangekv_proto::StoreId;

const GIB: u64 = 1 << 30;

impl Cluster {
    /// Checks the number of ranges, the fullest store against the mean, and the bytes copied since the last check against those of all replicas.
    #[track_caller]
    fn check(&mut self, what: &str, ranges_max: usize, fullest_max: f64, copied_max: f64) {
        let (held, ranges) = (self.held_bytes(), self.data().len());
        let all = held.iter().sum::<u64>() as f64;
        let [emptiest, fullest] = [held.iter().min(), held.iter().max()]
            .map(|it| *it.unwrap() as f64 * held.len() as f64 / all);
        let copied = std::mem::take(&mut self.copied_bytes) as f64 / all;
        let (second, leading) = (self.second, self.leading().len());
        println!(
            "{what}, second {second}: {ranges} ranges, {leading} stores lead, {emptiest:.2} to {fullest:.2} of the mean, {copied:.3} copied"
        );
        assert!(
            (all / self.size_bytes as f64 - 3.0).abs() < 0.001,
            "three live replicas"
        );
        assert!(
            ranges <= ranges_max
                && fullest <= fullest_max
                && emptiest >= 0.7
                && copied <= copied_max
        );
    }
}

#[test]
fn a_store_that_joins_gets_its_share_of_one_range_however_long_the_copies_take() {
    for (gib, copy_rate) in [(3, GIB), (200, 16 << 20)] {
        let mut cluster = Cluster::new(
            3,
            1,
            Machine {
                copy_rate,
                ..Machine::default()
            },
        );
        cluster.size_bytes = gib * GIB;
        cluster.set("range-merge-after", "10s");
        cluster.settle(10);
        cluster.add_store();
        cluster.settle(7_000);
        cluster.check("a fourth store", 4, 1.01, 0.251);
        assert!(cluster.leading().contains(&StoreId(4)));
    }
}

#[test]
fn a_new_placement_leader_finishes_the_moves_of_large_ranges() {
    let mut cluster = Cluster::new(3, 1, Machine::default());
    cluster.size_bytes = 400 * GIB;
    cluster.add_store();
    cluster.run(50);
    let learners = Vec::from_iter(
        cluster
            .data()
            .iter()
            .flat_map(|r| r.learners())
            .map(|r| r.id),
    );
    cluster.elect();
    cluster.settle(600);
    let voters = Vec::from_iter(cluster.data().iter().flat_map(|r| r.voters()).map(|r| r.id));
    assert!(!learners.is_empty() && learners.iter().all(|it| voters.contains(it)));
    cluster.check("a new leader", 4, 1.01, 0.34);
}

#[test]
fn only_lasting_load_copies_a_large_range() {
    let mut cluster = Cluster::of_three_replicas(7, 1, Machine::default());
    cluster.set("range-spread-size", "1000GiB");
    cluster.set("replica-balance-tolerance", "1000");
    (cluster.size_bytes, cluster.demand.gets) = (100 * GIB, 1e6);
    cluster.run(55);
    assert_eq!(cluster.copied_bytes, 0);
    cluster.run(60);
    assert!(cluster.copied_bytes > 0);
}

#[test]
fn ranges_stay_small_enough_for_a_snapshot() {
    let mut cluster = Cluster::new(3, 1, Machine::default());
    cluster.set("range-merge-after", "10s");
    for (gib, free_gib, ranges) in [
        (10, 30, 1),
        (60, 100, 2),
        (60, 200, 2),
        (60, 1, 4),
        (60, 400, 1),
    ] {
        (cluster.size_bytes, cluster.disk_free_bytes) = (gib * GIB, free_gib * GIB);
        cluster.settle(200);
        assert_eq!(cluster.data().len(), ranges, "{free_gib} GiB free");
    }
}

#[test]
fn a_lagging_range_is_split_for_space_unless_its_snapshot_has_taken_that_space() {
    for (is_staging, is_split) in [(true, false), (false, true)] {
        let mut cluster = Cluster::new(3, 1, Machine::default());
        (cluster.size_bytes, cluster.disk_free_bytes) = (100 * GIB, 60 * GIB);
        cluster.is_staging = is_staging;
        cluster.lag(1_000);
        cluster.run(60);
        assert_eq!(cluster.data().len() > 1, is_split);
    }
}

#[test]
fn a_large_move_outlasts_a_minute_of_silence() {
    let mut cluster = Cluster::new(3, 1, Machine::default());
    cluster.size_bytes = 400 * GIB;
    cluster.add_store();
    cluster.run(30);
    cluster.down.insert(StoreId(4));
    cluster.run(60);
    cluster.down.clear();
    cluster.settle(600);
    cluster.check("a silent receiver", 4, 1.01, 0.251);
}

#[test]
fn a_range_that_no_key_divides_is_repaired_at_once() {
    let mut cluster = Cluster::new(4, 1, Machine::default());
    (cluster.size_bytes, cluster.is_one_key) = (5 * GIB, true);
    cluster.set("max-store-down-time", "10s");
    cluster.run(500);
    let range = &cluster.data()[0];
    let lost = range
        .voters()
        .map(|it| it.store)
        .filter(|it| Some(*it) != range.leader)
        .max()
        .unwrap();
    cluster.down.insert(lost);
    cluster.run(50);
    assert!(cluster.data()[0].range.replica_on(lost).is_none());
}

#[test]
fn stores_that_join_with_default_settings_all_get_leaders() {
    for (gib, joins) in [(2, [1, 1, 1]), (50, [1, 1, 1]), (50, [2, 0, 2])] {
        let (mut cluster, mut stores) = (Cluster::new(3, 1, Machine::default()), 3);
        cluster.size_bytes = gib * GIB;
        cluster.set("range-merge-after", "10s");
        for count in joins {
            (0..count).for_each(|_| cluster.add_store());
            cluster.settle(600);
            stores += count;
            assert!(
                (4..=stores).all(|it| cluster.leading().contains(&StoreId(it))),
                "{gib} GiB on {stores}"
            );
            assert!(cluster.data().len() as u64 <= 2 * stores);
        }
    }
}

#[test]
fn each_store_of_a_growing_cluster_gets_its_share() {
    let mut cluster = Cluster::of_three_replicas(3, 1, Machine::default());
    cluster.size_bytes = 40 * GIB;
    cluster.set("range-merge-after", "10s");
    for stores in 4..=20 {
        cluster.add_store();
        cluster.settle(300);
        cluster.check("one more", 2 * stores, 1.25, 2.0 / stores as f64);
        assert!(cluster.leading().contains(&StoreId(stores as u64)));
    }
}

#[test]
fn the_small_ranges_of_an_earlier_release_are_merged() {
    for (stores, ranges_max, copied_max) in [(3, 1, 0.0), (8, 16, 1.2)] {
        let mut cluster = Cluster::of_three_replicas(stores, 200, Machine::default());
        cluster.inherit_ranges();
        cluster.size_bytes = 50 * GIB;
        cluster.set("range-merge-after", "10s");
        cluster.settle(1_000);
        cluster.check("upgraded", ranges_max, 1.2, copied_max);
    }
}

#[test]
fn twelve_small_machines_share_one_range_within_two_minutes() {
    let machine = Machine {
        sets_max: 1_500.0,
        exponent: 1.0,
        ..Machine::default()
    };
    let shares = [(1e5, 0.0), (0.0, 1e5)].map(|(sets, gets)| {
        let [own, manual] = [1, 24].map(|ranges| {
            let mut cluster = Cluster::of_three_replicas(12, ranges, machine);
            cluster.set("range-split", if ranges == 1 { "on" } else { "off" });
            cluster.demand = Demand {
                sets,
                gets,
                ..Demand::default()
            };
            cluster.run(120);
            let rate = cluster.rate();
            cluster.settle(120);
            println!(
                "from {ranges} ranges: {rate:.0}/s, {} ranges, last step at {:?}",
                cluster.data().len(),
                cluster.steps.last().map(|it| it.0)
            );
            assert!(cluster.data().len() <= 24);
            rate
        });
        own / manual
    });
    assert!(shares.iter().all(|it| *it >= 0.8), "{shares:?}");
}

/// A replica arrives within seconds here, so the test says nothing about time.
#[test]
fn a_hundred_stores_with_fifty_terabytes() {
    let machine = Machine {
        copy_rate: 200 * GIB,
        zones: 5,
        ..Machine::default()
    };
    let mut cluster = Cluster::of_three_replicas(90, 90, machine);
    cluster.inherit_ranges();
    cluster.size_bytes = 50_000_000_000_000;
    cluster.set("max-store-down-time", "10s");
    cluster.settle(100);
    cluster.check("90 stores", 180, 1.2, 0.01);
    cluster.second += 3_600;

    (0..10).for_each(|_| cluster.add_store());
    cluster.settle(600);
    cluster.check("ten join", 200, 1.2, 0.15);

    cluster.demand = Demand {
        gets: 4e6,
        sets: 1e5,
        skew: 0.5,
        ..Demand::default()
    };
    let before = cluster.rate();
    cluster.run(60);
    cluster.settle(900);
    println!("skewed load: {before:.0}/s, then {:.0}/s", cluster.rate());
    cluster.check("skewed load", 200, 1.25, 0.15);
    assert!(cluster.rate() >= 3.0 * before);

    cluster.lose_zone(0);
    cluster.settle(900);
    cluster.check("a zone is lost", 200, 1.25, 0.35);
}
