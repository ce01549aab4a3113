//! Tests who counts as slow, and for how long.

use super::*;

const MS: u64 = 1_000;

/// Stores whose metrics a test changes, and a judgement every second.
struct Cluster {
    slow: SlowStoreDetector,
    paces: BTreeMap<StoreId, Pace>,
    silent: Vec<u64>,
    config: Config,
    now_ms: u64,
}

impl Cluster {
    /// `n` stores with a quick disk and an idle worker.
    fn new(n: u64) -> Cluster {
        Cluster {
            slow: SlowStoreDetector::default(),
            paces: (1..=n).map(|s| (StoreId(s), pace(2 * MS, 80))).collect(),
            silent: Vec::new(),
            config: Config::default(),
            now_ms: 5_000,
        }
    }

    fn set(&mut self, store: u64, sync_us: u64, wait_us: u64) {
        self.paces.insert(StoreId(store), pace(sync_us, wait_us));
    }

    fn views(&self) -> Vec<StoreView> {
        let view = |id: &StoreId| StoreView {
            id: *id,
            name: format!("n{id}"),
            live: !self.silent.contains(&id.0),
            spare_bytes: u64::MAX,
            ..StoreView::default()
        };
        self.paces.keys().map(view).collect()
    }

    /// The slow store after each of the next `seconds` seconds.
    fn run(&mut self, seconds: u64) -> Vec<u64> {
        (0..seconds).map(|_| self.second()).collect()
    }

    fn second(&mut self) -> u64 {
        self.now_ms += 1_000;
        let (views, paces) = (self.views(), &self.paces);
        let pace = |store| paces.get(&store);
        self.slow.judge(self.now_ms, &views, &self.config, pace);
        let slow: Vec<u64> = (1..=9)
            .filter(|s| self.slow.of(StoreId(*s)).is_some())
            .collect();
        assert!(slow.len() <= 1, "one-slow-store: {slow:?}");
        slow.first().copied().unwrap_or(0)
    }
}

fn pace(sync_us: u64, wait_us: u64) -> Pace {
    Pace {
        sync_us,
        wait_us,
        trip_us: 500,
    }
}

#[test]
fn a_store_is_slow_after_a_while_and_leads_again_when_it_has_been_well() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.run(5), [0; 5]);
    cluster.set(2, 300 * MS, 80);
    assert_eq!(cluster.run(5), [0, 0, 0, 2, 2]);
    let said = cluster.slow.of(StoreId(2)).unwrap();
    assert_eq!(said.why, "syncs of its disk take 300 ms, elsewhere 2 ms");
    // Neither slow nor well, then well, but not for long enough.
    cluster.set(2, 15 * MS, 80);
    assert_eq!(cluster.run(60), [2; 60]);
    cluster.set(2, 3 * MS, 80);
    assert_eq!(cluster.run(29), [2; 29]);
    cluster.set(2, 300 * MS, 80);
    cluster.run(1);
    cluster.set(2, 3 * MS, 80);
    assert_eq!(cluster.run(32)[29..], [2, 0, 0]);
}

#[test]
fn who_has_a_relapse_must_be_well_for_longer() {
    let mut cluster = Cluster::new(3);
    let mut must_be_well_for = || {
        // It has too little CPU, which shows only while it leads.
        cluster.set(3, 2 * MS, 70 * MS);
        assert_eq!(cluster.run(4), [0, 0, 0, 3]);
        cluster.set(3, 2 * MS, 80);
        let mut seconds = 0;
        while cluster.second() == 3 {
            seconds += 1;
        }
        seconds
    };
    assert_eq!(
        [must_be_well_for(), must_be_well_for(), must_be_well_for()],
        [30, 60, 120]
    );
    cluster.run(RELAPSE_MS / 1_000);
    cluster.set(3, 2 * MS, 70 * MS);
    cluster.run(4);
    assert_eq!(cluster.slow.of(StoreId(3)).unwrap().well_for_ms, 30_000);
}

#[test]
fn a_disk_that_stores_share_makes_none_of_them_slow() {
    let mut cluster = Cluster::new(3);
    for store in 1..=3 {
        cluster.set(store, (250 + 100 * store) * MS, 80);
    }
    assert_eq!(cluster.run(20), [0; 20]);
    // Two of three.
    cluster.set(3, 2 * MS, 80);
    assert_eq!(cluster.run(20), [0; 20]);
}

#[test]
fn noise_in_an_idle_cluster_makes_none_slow() {
    let mut cluster = Cluster::new(3);
    // Many times slower, but quick.
    cluster.set(1, 18 * MS, 25 * MS);
    assert_eq!(cluster.run(20), [0; 20]);
    // A moment.
    cluster.set(1, 400 * MS, 200 * MS);
    assert_eq!(cluster.run(3), [0; 3]);
    cluster.set(1, 2 * MS, 80);
    assert_eq!(cluster.run(20), [0; 20]);
    // Nothing to compare with: the others have not synced of late.
    cluster.set(1, 400 * MS, 80);
    cluster.set(2, 0, 80);
    cluster.set(3, 0, 80);
    assert_eq!(cluster.run(20), [0; 20]);
}

#[test]
fn the_second_slow_store_waits_for_the_first() {
    let mut cluster = Cluster::new(5);
    cluster.set(2, 300 * MS, 80);
    cluster.set(4, 500 * MS, 80);
    assert_eq!(cluster.run(5)[3..], [4, 4], "the slower one");
    assert_eq!(cluster.run(60), [4; 60]);
    cluster.set(4, 2 * MS, 80);
    assert_eq!(cluster.run(32)[29..], [4, 2, 2]);
}

#[test]
fn the_next_leader_of_range_1_goes_on_with_what_was_found() {
    let mut cluster = Cluster::new(3);
    cluster.set(1, 300 * MS, 80);
    cluster.run(4);
    let said = cluster.slow.of(StoreId(1)).cloned().unwrap();
    cluster.slow = SlowStoreDetector::default();
    cluster.slow.adopt(StoreId(1), &said);
    assert_eq!(cluster.run(2), [1; 2]);
    cluster.set(1, 2 * MS, 80);
    assert_eq!(cluster.run(31)[29..], [1, 0]);
    // A heartbeat that was sent before the store heard of that.
    cluster.slow.adopt(StoreId(1), &said);
    assert_eq!(cluster.run(1), [0]);
}

#[test]
fn switched_off_no_store_is_slow() {
    let mut cluster = Cluster::new(3);
    cluster.set(1, 300 * MS, 80);
    assert_eq!(cluster.run(4)[3], 1);
    cluster.config.off.insert("slow-store-relief");
    assert_eq!(cluster.run(10), [0; 10]);
}

#[test]
fn a_slow_store_that_falls_silent_makes_way_for_another_one() {
    let mut cluster = Cluster::new(5);
    cluster.set(2, 300 * MS, 80);
    assert_eq!(cluster.run(5).last(), Some(&2));
    cluster.silent.push(2);
    assert_eq!(cluster.run(60), [2; 60], "silence is no sign of being well");
    cluster.set(4, 200 * MS, 80);
    assert_eq!(cluster.run(5).last(), Some(&4));
}

#[test]
fn a_slow_store_that_is_stuck_now_and_then_is_found() {
    let mut cluster = Cluster::new(3);
    cluster.set(2, 300 * MS, 80);
    assert_eq!(cluster.run(2), [0, 0]);
    cluster.silent.push(2);
    assert_eq!(cluster.run(2), [0, 0]);
    cluster.silent.clear();
    assert_eq!(cluster.run(1), [2]);
}

#[test]
fn a_slow_store_is_not_well_while_it_is_stuck() {
    let mut cluster = Cluster::new(3);
    cluster.set(2, 300 * MS, 80);
    cluster.run(4);
    cluster.set(2, 2 * MS, 80);
    cluster.run(1);
    cluster.silent.push(2);
    cluster.run(60);
    cluster.silent.clear();
    assert_eq!(cluster.run(31)[29..], [2, 0]);
}

#[test]
fn a_suspect_that_comes_back_well_begins_anew() {
    let mut cluster = Cluster::new(3);
    cluster.set(2, 300 * MS, 80);
    cluster.run(2);
    cluster.silent.push(2);
    cluster.run(60);
    cluster.silent.clear();
    cluster.set(2, 2 * MS, 80);
    assert_eq!(cluster.run(1), [0]);
    cluster.set(2, 300 * MS, 80);
    assert_eq!(cluster.run(4), [0, 0, 0, 2]);
}

#[test]
fn a_second_slow_store_is_next() {
    let mut cluster = Cluster::new(5);
    cluster.set(2, 300 * MS, 80);
    cluster.set(4, 45 * MS, 80);
    assert_eq!(cluster.run(4), [0, 0, 0, 2]);
    let is_next = |store| cluster.slow.is_next(StoreId(store), cluster.now_ms);
    assert_eq!([1, 3, 4, 5].map(is_next), [false, false, true, false]);
}
