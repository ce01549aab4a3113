//! Removes a store that is down, just after a second one has failed: the runs of `--removals`. Ranges have three replicas on five stores.
//!
//! In even seeds an administrator types `store remove`. In odd seeds the store has found its files damaged, and runs the product's
//! [`replacement::leave`]. The second store may have failed too recently for any heartbeat to show it.
//!
//! Checked, besides all checks of a run:
//! - The store is not removed while one of its ranges has no running majority (majority-is-proven, replaced-only-if-spared).
//! - It is removed when all faults are healed, and the cluster recovers with a new one.

use super::harmed_disks;
use crate::cluster::Cluster;
use crate::faults::{Class, Faults};
use crate::world::random::{log_uniform, stream};
use crate::world::schedule::{MS, SEC, Time};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::SliceRandom;
use rangekv_node::admin::wire::CtlCommand;
use rangekv_node::identity::replacement;
use rangekv_proto::{Replica, ReplicaRole};
use rangekv_store::unsafe_recovery::has_quorum;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A damaged store asks for so long while the second store is down. A proof of a majority has three seconds.
const REFUSED_FOR: Time = 4 * SEC;
/// The store is removed within this time when all others run.
const REMOVED_WITHIN: Time = 40 * SEC;

/// Takes the result of [`replacement::leave`].
type LeaveResult = Arc<Mutex<Option<Result<(), String>>>>;

/// The faults beside the two failures. For a merge, the nemesis would change members without any proof.
pub(crate) fn faults(seed: u64, without: &[Class]) -> Faults {
    let mut faults = harmed_disks::faults(seed, &[without, &[Class::Merge]].concat());
    faults.classes.push(Class::Placement);
    (faults.stores, faults.withholds_metadata) = (5, false);
    faults
}

impl Cluster {
    /// Runs until the store is removed. An error is a bug that was found.
    pub(crate) fn remove_store(&mut self) -> Result<(), String> {
        let mut rng = stream(self.seed, "removals");
        let mut nodes = [0, 1, 2, 3, 4];
        nodes.shuffle(&mut rng);
        let [leaving, second, gateway, ..] = nodes;
        self.run_for(rng.random_range(3 * SEC..5 * SEC))?;
        self.wait_for("all stores register", |it| {
            it.nodes.iter().all(|node| node.has_registered)
        })?;
        self.crash_node(leaving, rng.random());
        // It counts as down after 1.5 s, and its replicas are replaced after 4 s.
        self.run_for(rng.random_range(2 * SEC..4 * SEC))?;
        self.crash_node(second, rng.random());
        self.run_for(log_uniform(&mut rng, MS, 2 * SEC))?;

        let is_damaged = !self.seed.is_multiple_of(2);
        let left = is_damaged
            .then(|| self.start_damaged(leaving))
            .transpose()?;
        let is_removed = |cluster: &mut Cluster, wait: Time| match &left {
            Some(left) => cluster.has_left(left, wait),
            None => cluster.type_removal(gateway, leaving),
        };
        if is_removed(self, REFUSED_FOR)? {
            self.check_spared(leaving)?;
            self.start_node(second)?;
        } else {
            self.counts.refused_removals += 1;
            // Hung disks and stalled links may keep any store from being spared. This starts the second store, but not the lost one.
            self.nodes[leaving].wiped = true;
            self.heal()?;
            let deadline = self.schedule.now() + REMOVED_WITHIN;
            while !is_removed(self, SEC)? {
                if self.schedule.now() > deadline {
                    return Err(format!("all others run, and n{leaving} is not removed"));
                }
                self.run_for(SEC / 2)?;
            }
        }
        self.replace_machine(leaving)?;
        self.faults.duration = self.schedule.now();
        Ok(())
    }

    /// Starts a process that does not open its store, as after damage was found.
    fn start_damaged(&mut self, node: usize) -> Result<LeaveResult, String> {
        // It compares its uptime with the age of the store's last heartbeat.
        self.nodes[node].clock.reboot(self.schedule.now(), 0);
        self.start_program(node).map_err(|e| e.to_string())?;
        let (membership, world) = self.nodes[node].program().handles();
        let result = LeaveResult::default();
        let slot = result.clone();
        world.clone().spawn(async move {
            let left = replacement::leave(&world, &membership, &[], "a bit has flipped").await;
            *slot.lock() = Some(left);
        });
        Ok(result)
    }

    /// Whether the damaged store has itself removed within `wait`. It may not give up.
    fn has_left(&mut self, result: &LeaveResult, wait: Time) -> Result<bool, String> {
        let until = self.schedule.now() + wait;
        self.wait_for("its answer", |it| {
            result.lock().is_some() || it.schedule.now() >= until
        })?;
        let left = result.lock().clone().transpose();
        let left = left.map_err(|why| format!("the damaged store gives up: {why}"))?;
        Ok(left.is_some())
    }

    /// Whether `store remove` succeeds for the store of `node`.
    fn type_removal(&mut self, gateway: usize, node: usize) -> Result<bool, String> {
        let (store, force) = (self.nodes[node].store.to_string(), false);
        let command = CtlCommand::StoreRemove { store, force };
        Ok(self.type_at_once(vec![(gateway, command)])?[0].is_ok())
    }

    /// Checks that each range of a removed store has a majority on the stores that run.
    fn check_spared(&self, node: usize) -> Result<(), String> {
        let running = self.nodes.iter().filter(|it| it.process.is_some());
        let running = BTreeSet::from_iter(running.map(|it| it.store));
        let mut ranges = self.newest_descriptors();
        let is_voter = |it: &Replica| it.role != ReplicaRole::Learner;
        ranges.retain(|it| it.replica_on(self.nodes[node].store).is_some_and(is_voter));
        match ranges.iter().find(|it| !has_quorum(it, &running)) {
            Some(range) => Err(format!(
                "n{node} is removed, and only {running:?} run of {range:?}"
            )),
            None => Ok(()),
        }
    }
}
