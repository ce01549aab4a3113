//! Fills the disk of one store, and then those of all. Nothing else fails.
//!
//! The store must lose its leaders, get none back until it has clearly more space, and not be the sentinels' master. Every key
//! must be written meanwhile. When all disks are full, the placement driver must begin nothing more.

use crate::cluster::Cluster;
use crate::faults::{Class, Faults};
use crate::placement::masters;
use crate::workloads::workload::Workload;
use crate::world::schedule::{MS, SEC, Time};
use rangekv_pd::view::FreeSpaceLevel;

const MIB: u64 = 1 << 20;
/// What a scenario waits for has happened after this time.
const WAIT_MAX: Time = 30 * SEC;
/// What must not happen is watched for so long.
const WATCHED: Time = 3 * SEC;
const STEP: Time = 50 * MS;

/// Returns how long the store led anything after its disk was filled. An error is a bug that was found.
pub fn fill_disks(seed: u64) -> Result<Time, String> {
    let mut cluster = Cluster::at_rest(seed, 5)?;
    let leaders = cluster.leaders();
    let busiest = *leaders.keys().max_by_key(|s| leaders[s]).expect("stores");
    let victim = match seed % 3 {
        0 => cluster.leader_of_range_1()?,
        _ => busiest,
    };
    let node = cluster.node_of(victim).expect("a store of the cluster");
    let is_in_use = |cluster: &Cluster| {
        let mut processes = cluster.nodes.iter().filter_map(|it| it.process.as_ref());
        processes.any(|it| masters(&it.node).contains(&victim))
            || cluster.led().iter().any(|(_, hint)| hint.store == victim)
    };
    // In even seeds the store still takes writes.
    let free_mib = if seed.is_multiple_of(2) { 400 } else { 200 };
    cluster.report_free_space(node, Some(free_mib * MIB));
    let took = cluster.wait_for("the store is relieved", |it| !is_in_use(it))?;
    cluster.serve_everything()?;

    // Its space swings, as with compactions.
    for free_mib in [700, 200, 600] {
        cluster.report_free_space(node, Some(free_mib * MIB));
        cluster.watch("the store is in use again", is_in_use)?;
    }
    cluster.report_free_space(node, None);
    cluster.wait_for("the store may lead again", |it| {
        let disk = it
            .placement_leader()
            .and_then(|it| Some(it.store(victim)?.disk));
        disk == Some(FreeSpaceLevel::Enough) && it.placement_unrest().is_none()
    })?;

    let all = 0..cluster.nodes.len();
    for node in all.clone() {
        cluster.report_free_space(node, Some(200 * MIB));
    }
    cluster.run_until(cluster.schedule.now() + WATCHED)?;
    let proposed = cluster.proposed(|_| true);
    cluster.watch("all disks are full, and something moves", |it| {
        it.proposed(|_| true) != proposed
    })?;
    all.for_each(|node| cluster.report_free_space(node, None));
    cluster.faults.duration = cluster.schedule.now();
    cluster.run().map(|()| took)
}

impl Cluster {
    /// A cluster without faults and with a light load, whose placement driver has nothing left to do.
    pub(super) fn at_rest(seed: u64, stores: usize) -> Result<Cluster, String> {
        let mut workload = Workload::even(8, 2, 120 * MS);
        workload.clients = 3;
        Cluster::at_rest_with(seed, stores, workload)
    }

    /// The same, with this load.
    pub(super) fn at_rest_with(
        seed: u64,
        stores: usize,
        workload: Workload,
    ) -> Result<Cluster, String> {
        let mut faults = Faults::none();
        faults.classes.push(Class::Placement);
        (faults.stores, faults.sync_mean) = (stores, MS / 2);
        let mut cluster = Cluster::with_workload(seed, faults, workload, false)?;
        cluster.keeps_pace = true;
        cluster.run_until(6 * SEC)?;
        cluster.wait_for("rest", |it| it.placement_unrest().is_none())?;
        Ok(cluster)
    }

    /// Runs until `is_so` holds, and returns how long that took.
    pub(super) fn wait_for(
        &mut self,
        what: &str,
        is_so: impl Fn(&Cluster) -> bool,
    ) -> Result<Time, String> {
        let began = self.schedule.now();
        while !is_so(self) {
            self.run_until(self.schedule.now() + STEP)?;
            if self.schedule.now() > began + WAIT_MAX {
                let why = self.placement_history() + &self.placement_reasons();
                return Err(format!("waited in vain for: {what}{why}"));
            }
        }
        Ok(self.schedule.now() - began)
    }

    /// Runs for a while, and fails with `what` as soon as `is_so` holds.
    pub(super) fn watch(
        &mut self,
        what: &str,
        is_so: impl Fn(&Cluster) -> bool,
    ) -> Result<(), String> {
        let until = self.schedule.now() + WATCHED;
        while self.schedule.now() < until {
            self.run_until(self.schedule.now() + STEP)?;
            if is_so(self) {
                return Err(format!("{what}{}", self.placement_history()));
            }
        }
        Ok(())
    }
}
