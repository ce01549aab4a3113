//! Power cuts: a node is killed, and all data that its system had not yet written to the disk is
//! lost.

use crate::cluster::{Cluster, TIME_BUDGET, until};
use crate::disk::{Disk, own_mounts};
use crate::ledger::{Ledger, Outcome};
use crate::resp::{Reply, describe};
use crate::writers::Writers;
use std::path::Path;
use std::time::Duration;

/// Library that makes fsync do nothing, from the package `eatmydata`.
const EATMYDATA: &str = "/usr/lib/x86_64-linux-gnu/libeatmydata.so";

/// A cluster in which each node has its own disk.
struct Machines {
    /// Declared first, and so dropped first: disks must be unmounted before the cluster's directory
    /// is removed.
    disks: Vec<Disk>,
    cluster: Cluster,
}

impl Machines {
    /// `None` = this machine can't mount disks; the skip is recorded.
    fn new(size: usize) -> Option<Machines> {
        let mut machines = Machines {
            disks: Vec::new(),
            cluster: Cluster::new(size),
        };
        if let Err(why) = machines.add_disks() {
            rangekv_testing::record_skip(why);
            return None;
        }
        Some(machines)
    }

    fn add_disks(&mut self) -> Result<(), String> {
        own_mounts()?;
        let root = self.cluster.root().to_path_buf();
        for node in &mut self.cluster.nodes {
            let disk = Disk::new(&root.join(&node.name))?;
            node.data_dir = disk.mount_point().join("data");
            self.disks.push(disk);
        }
        Ok(())
    }

    /// Cuts the power of one node.
    fn cut(&mut self, n: usize) {
        self.cluster.nodes[n].kill();
        self.disks[n].cut();
    }

    /// Cuts the power of all nodes at the same moment.
    fn cut_all(&mut self) {
        for node in &mut self.cluster.nodes {
            node.pause();
        }
        for node in &mut self.cluster.nodes {
            node.kill();
        }
        for disk in &self.disks {
            disk.copy();
        }
        for disk in &mut self.disks {
            disk.switch_to_copy();
        }
    }
}

/// With a single node, no other node remembers the acknowledged writes.
#[test]
fn a_single_node_survives_power_cuts() {
    let Some(mut machines) = Machines::new(1) else {
        return;
    };
    let addresses = machines.cluster.redis_addresses();
    let mut ledger = Ledger::default();
    for cut in 0..8 {
        machines.cluster.start_all();
        ledger.verify(&addresses);
        let writers = Writers::start(&format!("cut{cut}-"), 3, &addresses);
        writers.wait_for(20 + 60 * cut, TIME_BUDGET);
        machines.cut_all();
        ledger.merge(writers.finish());
    }
    machines.cluster.start_all();
    ledger.verify(&addresses);
}

#[test]
fn a_cluster_survives_a_power_cut_of_all_its_nodes() {
    let Some(mut machines) = Machines::new(3) else {
        return;
    };
    let addresses = machines.cluster.redis_addresses();
    let mut ledger = Ledger::default();
    for cut in 0..4 {
        machines.cluster.start_all();
        ledger.verify(&addresses);
        let writers = Writers::start(&format!("cuts{cut}-"), 4, &addresses);
        writers.wait_for(100, TIME_BUDGET);
        machines.cut_all();
        ledger.merge(writers.finish());
    }
    machines.cluster.start_all();
    ledger.verify(&addresses);
}

/// Nodes lose power in turn. After the restart each must know all acknowledged writes from its own
/// disk, because the only other node that took part in them is down.
#[test]
fn a_node_remembers_through_a_power_cut_what_it_acknowledged() {
    let Some(mut machines) = Machines::new(3) else {
        return;
    };
    machines.cluster.start_all();
    let addresses = machines.cluster.redis_addresses();
    let mut ledger = Ledger::default();
    for round in 0..3 {
        let [cut, witness, absent] = [round % 3, (round + 1) % 3, (round + 2) % 3];
        machines.cluster.wait_until_serving();
        machines.cluster.nodes[absent].kill();
        // Both remaining nodes have all writes that are acknowledged from here on.
        let two = [addresses[cut], addresses[witness]];
        let writers = Writers::start(&format!("lonely{round}-"), 3, &two);
        writers.wait_for(100, TIME_BUDGET);
        machines.cut(cut);
        machines.cluster.nodes[witness].kill();
        ledger.merge(writers.finish());
        machines.cluster.nodes[cut].start();
        machines.cluster.nodes[absent].start();
        ledger.verify(&[addresses[cut], addresses[absent]]);
        machines.cluster.nodes[witness].start();
    }
    machines.cluster.wait_until_serving();
    ledger.verify(&addresses);
}

/// The control: on a disk that ignores fsync, the same test must find lost writes. Otherwise the
/// tests above prove nothing.
#[test]
fn without_fsync_a_power_cut_loses_acknowledged_writes() {
    if !Path::new(EATMYDATA).exists() {
        rangekv_testing::skip!("{EATMYDATA} is not installed");
    }
    let Some(mut machines) = Machines::new(1) else {
        return;
    };
    let addresses = machines.cluster.redis_addresses();
    // Begin with real syncs, so that the node has a valid state to return to.
    machines.cluster.start_all();
    let writers = Writers::start("honest-", 3, &addresses);
    writers.wait_for(100, TIME_BUDGET);
    machines.cluster.nodes[0].stop();
    let honest = writers.finish();
    machines.disks[0].cut();

    machines.cluster.nodes[0].environment = vec![("LD_PRELOAD", EATMYDATA.into())];
    // The system may write data back at any time, and so save data that was not synced.
    for attempt in 0..5 {
        machines.cluster.start_all();
        honest.verify(&addresses);
        let writers = Writers::start(&format!("lie{attempt}-"), 3, &addresses);
        writers.wait_for(100, TIME_BUDGET);
        machines.cut_all();
        let ledger = writers.finish();
        machines.cluster.start_all();
        let lost = lost_writes(&mut machines, &ledger);
        println!(
            "{lost} violations, {} writes acknowledged",
            ledger.count(Outcome::Acknowledged)
        );
        if lost > 0 {
            return;
        }
        machines.cluster.nodes[0].stop();
    }
    panic!("power cuts lose nothing even without fsync: they are no power cuts");
}

/// Number of violations after the cut. A node that finds its directory damaged has lost all writes.
fn lost_writes(machines: &mut Machines, ledger: &Ledger) -> usize {
    let addresses = machines.cluster.redis_addresses();
    let node = &mut machines.cluster.nodes[0];
    let mut client = node.client();
    let serves = until("the node answers or gives up", || {
        if node.process().wait(Duration::ZERO).is_some() {
            return Ok(false);
        }
        match client.call(&[b"GET", b"k"]) {
            Ok(Reply::Bulk(_)) => Ok(true),
            other => Err(describe(&other)),
        }
    });
    if serves {
        ledger.violations(&addresses).len()
    } else {
        println!("{}", node.output());
        drop(node.take_process());
        ledger.count(Outcome::Acknowledged)
    }
}
