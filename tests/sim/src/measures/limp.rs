//! Measures how soon a store that limps leads no data any more: one with a slow disk, with too little CPU, or whose
//! messages take long. Nothing else fails.
//!
//! Afterwards the store must lead no data for as long as it limps, and may lead again when it has been well. No other
//! store is emptied meanwhile. If all stores limp, as on a shared disk, no leader moves. In a third of the runs the slow
//! store leads range 1, too, which moves last.

use crate::cluster::Cluster;
use crate::faults::{Class, Faults};
use crate::node::Node;
use crate::workloads::workload::Workload;
use crate::world::random::stream;
use crate::world::schedule::{MS, SEC, Time};
use rand::RngExt;
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use std::collections::BTreeMap;

/// Why a store limps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limp {
    /// A sync takes hundreds of milliseconds.
    Disk,
    /// The worker waits for a core most of the time.
    Core,
    /// Its messages take long to all others, but theirs don't.
    Network,
}

/// A store that limps leads no data after this time, or after twice the time if it leads range 1.
pub const RELIEF_MAX: Time = 10 * SEC;
/// It leads range 1 no longer than this afterwards.
const PLACEMENT_MAX: Time = 10 * SEC;
/// A store that is well again may lead after this time.
const RETURN_MAX: Time = 10 * SEC;
/// For how long the store limps after it has lost its leaders.
const AFTER: Time = 10 * SEC;
const STEP: Time = 10 * MS;

/// Makes one store limp, and lets it be well again. Returns how long it limped until it led no data. An error is a bug
/// that was found.
pub fn limp(seed: u64, limp: Limp) -> Result<Time, String> {
    let (mut cluster, mut rng) = calm(seed)?;
    let leader_of_1 = cluster.leader_of_range_1()?;
    let leaders = cluster.leaders();
    // A store that writes nothing does not notice a slow disk, and neither does anybody else.
    let led = cluster.led();
    let data = || led.iter().filter(|(d, _)| d.id != PLACEMENT_RANGE);
    let writes = |store: StoreId| data().any(|(d, _)| d.replica_on(store).is_some());
    let others = leaders.keys().filter(|s| **s != leader_of_1 && writes(**s));
    let busiest = *others.max_by_key(|s| leaders[s]).expect("several stores");
    let victim = if rng.random_bool(0.33) && writes(leader_of_1) {
        leader_of_1
    } else {
        busiest
    };
    let node = cluster.node_of(victim).expect("a store of the cluster");
    let well = (cluster.nodes[node].sync_mean, 0);
    let began = cluster.schedule.now();
    match limp {
        Limp::Disk => cluster.nodes[node].sync_mean = rng.random_range(200 * MS..400 * MS),
        // Half of the waits are below 0.7 of this mean. Nearer to the floor of 30 ms, the store is well now and then.
        Limp::Core => cluster.nodes[node].core_wait = rng.random_range(100 * MS..160 * MS),
        Limp::Network => cluster
            .net
            .detour(node, rng.random_range(250 * MS..400 * MS)),
    }
    // Who leads range 1 may have to be replaced first, and its successor begins to judge anew.
    let time_budget = if victim == leader_of_1 {
        2 * RELIEF_MAX
    } else {
        RELIEF_MAX
    };
    // If syncs take very long, the followers elect other leaders before the store is found to be slow.
    while cluster.leaders()[&victim] > 0 || cluster.slow_stores() != [victim] {
        cluster.run_until(cluster.schedule.now() + STEP)?;
        if cluster.schedule.now() > began + time_budget {
            return Err(format!(
                "store {victim} limps for {} s, and still leads or doesn't count as slow{}{}{}",
                time_budget / SEC,
                cluster.paces(),
                cluster.placement_history(),
                cluster.placement_reasons()
            ));
        }
    }
    let relieved = cluster.schedule.now();
    while cluster
        .leader_of_range_1()
        .is_ok_and(|leader| leader == victim)
    {
        cluster.run_until(cluster.schedule.now() + STEP)?;
        if cluster.schedule.now() > relieved + PLACEMENT_MAX {
            let why = cluster.placement_history() + &cluster.placement_reasons();
            return Err(format!("store {victim} limps, and keeps range 1{why}"));
        }
    }
    // A leader may have been on its way to the store when that was found slow. It arrives slowly, and leaves again.
    cluster.run_until(relieved + AFTER / 2)?;
    while cluster.schedule.now() < relieved + AFTER {
        cluster.run_until(cluster.schedule.now() + STEP)?;
        let leaders = cluster.leaders();
        if leaders[&victim] > 0 {
            let why = cluster.placement_history() + &cluster.placement_reasons();
            return Err(format!(
                "store {victim} limps and leads again: {leaders:?}{why}"
            ));
        }
        let slow = cluster.slow_stores();
        if slow != [victim] {
            let why = cluster.placement_reasons();
            return Err(format!("{slow:?} count as slow, and {victim} limps{why}"));
        }
    }
    (cluster.nodes[node].sync_mean, cluster.nodes[node].core_wait) = well;
    cluster.net.detour(node, 0);
    let healed = cluster.schedule.now();
    // Whether leaders come back at once is up to the balance of their numbers.
    while !cluster.slow_stores().is_empty() {
        cluster.run_until(cluster.schedule.now() + STEP)?;
        if cluster.schedule.now() > healed + RETURN_MAX {
            let why = cluster.placement_reasons();
            return Err(format!(
                "store {victim} is well and still counts as slow{why}"
            ));
        }
    }
    Ok(relieved - began)
}

/// Makes all stores limp alike. An error is a bug that was found, for example a store that counts as slow.
pub fn all_limp(seed: u64) -> Result<(), String> {
    let (mut cluster, mut rng) = calm(seed)?;
    let sync_mean = rng.random_range(100 * MS..300 * MS);
    for node in &mut cluster.nodes {
        node.sync_mean = sync_mean;
    }
    let until = cluster.schedule.now() + 2 * RELIEF_MAX;
    while cluster.schedule.now() < until {
        cluster.run_until(cluster.schedule.now() + 10 * STEP)?;
        if let Some(store) = cluster.slow_stores().first() {
            return Err(format!("store {store} counts as slow, like all others"));
        }
    }
    Ok(())
}

/// A cluster without faults whose leaders are spread, and draws for what comes.
fn calm(seed: u64) -> Result<(Cluster, rand::rngs::SmallRng), String> {
    let mut rng = stream(seed, "limp");
    let mut faults = Faults::none();
    faults.classes.push(Class::Placement);
    faults.stores = [3, 5][rng.random_range(0..2)];
    faults.clock_rate = rng.random_range(0..100);
    faults.sync_mean = rng.random_range(MS / 20..5 * MS);
    faults.idle = 3_600 * SEC;
    let workload = Workload::even(60, 16, MS);
    let mut cluster = Cluster::with_workload(seed, faults, workload, false)?;
    cluster.run_until(rng.random_range(11 * SEC..12 * SEC))?;
    Ok((cluster, rng))
}

impl Cluster {
    /// Numbers of leaders by store, without range 1.
    pub(super) fn leaders(&self) -> BTreeMap<StoreId, usize> {
        let mut leaders: BTreeMap<StoreId, usize> =
            self.nodes.iter().map(|node| (node.store, 0)).collect();
        let led = self.led().into_iter();
        for (_, hint) in led.filter(|(d, _)| d.id != PLACEMENT_RANGE) {
            *leaders.get_mut(&hint.store).expect("a store") += 1;
        }
        leaders
    }

    /// Stores that know that they count as slow.
    pub(crate) fn slow_stores(&self) -> Vec<StoreId> {
        let is_slow = |node: &&Node| {
            let process = node.process.as_ref();
            process.is_some_and(|p| p.node.heartbeats.is_slow())
        };
        self.nodes.iter().filter(is_slow).map(|n| n.store).collect()
    }

    /// What the stores have measured.
    fn paces(&self) -> String {
        let pace = |node: &Node| {
            let now_us = node.now(self.schedule.now()).mono_ns / 1_000;
            let pace = node
                .process
                .as_ref()?
                .machine
                .gauges
                .lock()
                .pacer
                .pace(now_us);
            Some(format!("\n  store {}: {pace:?}", node.store))
        };
        self.nodes.iter().filter_map(pace).collect()
    }

    pub(super) fn leader_of_range_1(&self) -> Result<StoreId, String> {
        let led = self.led();
        let range_1 = led.iter().find(|(d, _)| d.id == PLACEMENT_RANGE);
        let leader = range_1.map(|(_, hint)| hint.store);
        leader.ok_or_else(|| "nobody leads range 1".into())
    }
}
