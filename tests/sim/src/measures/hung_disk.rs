//! Lets the disk of one store hang while clients use all nodes. Nothing else fails.
//!
//! No command may wait for longer than [`WAIT_MAX`]. None may fail, except one that was lost while a later one of its pipeline took effect.
//! Sentinels must name another master, and the store must be of use again afterwards.

use crate::cluster::Cluster;
use crate::faults::{Class, Faults};
use crate::placement::masters;
use crate::workloads::workload::Workload;
use crate::world::schedule::{MS, SEC, Time};

const WAIT_MAX: Time = 3 * SEC;
const HANGS_FOR: Time = 8 * SEC;

/// Returns the longest wait of a command. The store leads a key that is used, or in one seed of four range 1. An error is a bug that was found.
pub fn hang_disk(seed: u64) -> Result<Time, String> {
    let mut faults = Faults::none();
    faults.classes.push(Class::Placement);
    (faults.stores, faults.sync_mean) = ([3, 5, 3][(seed % 3) as usize], MS / 2);
    let mut workload = Workload::even(30, 12, 80 * MS);
    workload.clients = 1;
    let mut cluster = Cluster::with_usual_limits(seed, faults, workload)?;
    cluster.keeps_pace = true;
    cluster.run_until(8 * SEC)?;
    let used = &cluster.workload.keys[0].record;
    let led = cluster.led().into_iter().find(|it| it.0.contains(used));
    let victim = match seed % 4 {
        3 => cluster.leader_of_range_1()?,
        _ => led.ok_or("a key is not led")?.1.store,
    };
    let node = cluster.node_of(victim).expect("a store of the cluster");
    let began = cluster.schedule.now();
    let end = began + HANGS_FOR;
    (cluster.waits, cluster.nodes[node].disk_hangs_until) = (Some(Vec::new()), end);
    cluster.run_until(end - MS)?;
    let mut connections = cluster.connections.iter();
    if let Some(waiting) = connections.find(|it| it.is_waiting_since(end - WAIT_MAX)) {
        return Err(format!("n{node} hangs, and {}", waiting.show()));
    }
    let mut processes = cluster.nodes.iter().filter_map(|it| it.process.as_ref());
    if processes.any(|it| masters(&it.node).contains(&victim)) {
        return Err(format!("n{node} hangs, and is the sentinels' master"));
    }
    cluster.run_until(end + WAIT_MAX)?;
    let longest = cluster.longest_wait(began, end + WAIT_MAX);
    if longest > WAIT_MAX {
        return Err(format!("a command has waited for {} ms", longest / MS));
    }
    cluster.faults.duration = cluster.schedule.now();
    cluster.run().map(|()| longest)
}
