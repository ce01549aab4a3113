//! The link between two stores drops all packets, and stays dead. Nothing else fails.
//!
//! The product's links and relays are sockets, so this is a model of them, with their times. It checks what the stores make of it: after
//! [`SERVED_WITHIN`], no command may fail or wait for long, and all sentinels must name a master.

use crate::cluster::Cluster;
use crate::faults::{Class, Faults};
use crate::placement::masters;
use crate::workloads::workload::Workload;
use crate::world::schedule::{MS, SEC, Time};
use rangekv_store::shared::PeerLiveness;

const SERVED_WITHIN: Time = 3 * SEC;
const WATCHED: Time = 4 * SEC;
const WAIT_MAX: Time = SEC;

// As in net/src/link.rs: when a store gives up a silent link.
const POLL_INTERVAL: Time = 250 * MS;
const SUSPECTED_SILENCE_MAX: Time = 750 * MS;
const SILENCE_MAX: Time = 2_500 * MS;
/// The pause before the next attempt to connect, and the head start of the direct way (net/src/relay.rs).
const RELAYED_AFTER: Time = 150 * MS;

/// Returns how long the two stores could not talk. Without `is_relayed` they never can again, and the run must fail. An error is a bug
/// that was found.
pub fn kill_link(seed: u64, is_relayed: bool) -> Result<Time, String> {
    let mut faults = Faults::none();
    faults.classes.push(Class::Placement);
    (faults.stores, faults.sync_mean) = ([5, 3][(seed % 2) as usize], MS / 2);
    let mut workload = Workload::even(16, 6, 100 * MS);
    workload.clients = 1;
    let mut cluster = Cluster::with_usual_limits(seed, faults, workload)?;
    cluster.keeps_pace = true;
    cluster.run_until(8 * SEC)?;

    // Clients of `a` need the leaders on `b`.
    let leaders = cluster.leaders();
    let busiest = *leaders.keys().max_by_key(|s| leaders[s]).expect("stores");
    let b = cluster.node_of(busiest).expect("a store of the cluster");
    let mut gateways = cluster.connections.iter().map(|it| it.node);
    let a = gateways
        .find(|it| *it != b)
        .ok_or("one node has all clients")?;
    let relay = (0..3).find(|it| ![a, b].contains(it)).expect("3 stores");

    let began = cluster.schedule.now();
    cluster.end_silent_link(a, b)?;
    cluster.run_until(cluster.schedule.now() + RELAYED_AFTER)?;
    if is_relayed {
        cluster.net.relay(a, b, relay);
    }
    let took = cluster.schedule.now() - began;

    let (from, to) = (began + SERVED_WITHIN, began + SERVED_WITHIN + WATCHED);
    cluster.run_until(from)?;
    // From now on, an error reply ends the run.
    cluster.waits = Some(Vec::new());
    cluster.run_until(to)?;
    let mut connections = cluster.connections.iter();
    if let Some(waiting) = connections.find(|it| it.is_waiting_since(to - WAIT_MAX)) {
        return Err(format!("n{a} has no link to n{b}: {}", waiting.show()));
    }
    let longest = cluster.longest_wait(from, to);
    if longest == 0 || longest > WAIT_MAX {
        return Err(format!("the longest wait was {} ms", longest / MS));
    }
    let mut processes = cluster.nodes.iter().filter_map(|it| it.process.as_ref());
    if processes.any(|it| masters(&it.node).is_empty()) {
        return Err("a sentinel names no master".into());
    }
    cluster.faults.duration = cluster.schedule.now();
    cluster.run().map(|()| took)
}

impl Cluster {
    /// Lets nothing pass between `a` and `b`, and runs until both have given up their links. These are then cut.
    fn end_silent_link(&mut self, a: usize, b: usize) -> Result<(), String> {
        let (began, mut open) = (self.schedule.now(), vec![(a, b), (b, a)]);
        open.iter().for_each(|(from, to)| self.net.clog(*from, *to));
        while !open.is_empty() {
            self.run_until(self.schedule.now() + POLL_INTERVAL)?;
            let now = self.schedule.now();
            for (from, to) in std::mem::take(&mut open) {
                let other = self.nodes[to].store;
                let presence = self.nodes[from].process().node.shared.presence(other);
                let silence_max = match presence {
                    Some(PeerLiveness::Silent) => SUSPECTED_SILENCE_MAX,
                    _ => SILENCE_MAX,
                };
                if now < began + silence_max {
                    open.push((from, to));
                    continue;
                }
                // What has waited in the socket is lost with it.
                self.net.unclog(now, from, to);
                self.net.cut(from, to);
                self.break_stream(from, to);
                self.disconnect(from, to);
            }
        }
        Ok(())
    }
}
