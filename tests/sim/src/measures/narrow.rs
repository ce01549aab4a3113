//! Drains a store while snapshots have so little bandwidth that each takes longer than an election timeout, and longer
//! than a store may be silent. Nothing fails.
//!
//! Meanwhile clients must be served as ever, and no store may count as silent or slow.

use crate::cluster::Cluster;
use crate::faults::{Class, Faults};
use crate::workloads::workload::Workload;
use crate::world::schedule::{MS, SEC, Time};

/// A store sends one chunk of a snapshot in this time, of all its snapshots together.
const CHUNK: Time = 2 * SEC;
/// Time limit for the drain.
const DRAIN_MAX: Time = 600 * SEC;
/// Half an election timeout. No command waits so long, and no store is unheard for three times as long.
const WAIT_MAX: Time = 500 * MS;

/// Returns how long the drain took. An error is a bug that was found.
pub fn drain_slowly(seed: u64) -> Result<Time, String> {
    let mut faults = Faults::none();
    faults.classes.push(Class::Placement);
    faults.stores = 4;
    faults.idle = 3_600 * SEC;
    let workload = Workload::even(12, 4, 100 * MS);
    let mut cluster = Cluster::with_workload(seed, faults, workload, false)?;
    // Every error fails the run, and a GET of a large string may get one if writes are pipelined behind it.
    for connection in &mut cluster.connections {
        connection.pipeline(1);
    }
    cluster.run_until(12 * SEC)?;
    cluster.transfers.chunk_time = Some(CHUNK);
    (cluster.waits, cluster.keeps_pace) = (Some(Vec::new()), true);
    cluster.drain();
    let store = cluster.draining.expect("one of four stores");
    let began = cluster.schedule.now();
    while cluster
        .led()
        .iter()
        .any(|(d, _)| d.replica_on(store).is_some())
    {
        cluster.run_until(cluster.schedule.now() + 100 * MS)?;
        let slow = cluster.slow_stores();
        if !slow.is_empty() || cluster.longest_silence() > 3 * WAIT_MAX {
            return Err(format!(
                "a busy store counts as silent, or as slow: {slow:?}"
            ));
        }
        if cluster.schedule.now() > began + DRAIN_MAX {
            return Err(format!(
                "store {store} is not emptied{}",
                cluster.placement_reasons()
            ));
        }
    }
    let ended = cluster.schedule.now();
    match cluster.longest_wait(began, ended) {
        1..=WAIT_MAX => Ok(ended - began),
        wait => Err(format!(
            "the longest wait of a command was {} ms",
            wait / MS
        )),
    }
}

impl Cluster {
    /// The time between the oldest and the newest of the stores' last heartbeats, at the placement driver's leader.
    fn longest_silence(&self) -> Time {
        let leader = self.placement_leader();
        let leader = leader.as_deref();
        let heard = self
            .nodes
            .iter()
            .filter_map(|n| Some(leader?.store(n.store)?.heard_ms));
        (heard.clone().max().unwrap_or(0) - heard.min().unwrap_or(0)) * MS
    }
}
