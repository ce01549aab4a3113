//! Holds one fault, until clients still fail after ten seconds. Each node whose clients fail must then name it by a critical check.
//!
//! Before the fault, the status shows only that there is no backup. [`Cluster::run`] checks the same after it.

use crate::cluster::Cluster;
use crate::faults::{Class, Faults};
use crate::workloads::workload::Workload;
use crate::world::schedule::{MS, SEC, Time};
use rangekv_node::health::Severity;

/// A fault that stops clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Two stores of three crash.
    MajorityDown,
    /// Two of the three voters of one range crash, of five stores.
    RangeDown,
    /// One store of three reaches no other.
    CutOff,
    /// All disks are full.
    FullDisks,
    /// No sync ends on two stores of three.
    HungDisks,
    /// All stores are short of memory.
    ShortMemory,
}

impl Outage {
    /// All of them, each with the check that names it.
    pub const ALL: [(Outage, &str); 6] = [
        (Outage::MajorityDown, "no-majority"),
        (Outage::RangeDown, "no-majority"),
        (Outage::CutOff, "no-majority"),
        (Outage::FullDisks, "disk-full"),
        (Outage::HungDisks, "worker-stuck"),
        (Outage::ShortMemory, "memory-short"),
    ];
}

/// Returns how long after the fault the status was judged. An error is a bug that was found.
pub fn hold(seed: u64, outage: Outage, cause: &str) -> Result<Time, String> {
    let stores = if outage == Outage::RangeDown { 5 } else { 3 };
    let mut cluster = with_clients(seed, stores)?;
    for node in 0..stores {
        cluster.expect_checks(node, &["no-backup"])?;
    }
    let (victims, began) = (cluster.cause(outage), cluster.schedule.now());
    let failing = |cluster: &Cluster| {
        let has_failed = |node: &usize| {
            let process = cluster.nodes[*node].process.as_ref();
            process.is_some_and(|it| it.replies.last_failure() >= Some(began + 10 * SEC))
        };
        Vec::from_iter((0..stores).filter(has_failed))
    };
    let took = cluster.wait_for("clients fail", |it| !failing(it).is_empty())?;
    for node in failing(&cluster) {
        let checks = cluster.checks_at(node)?;
        let mut critical = checks.iter().filter(|it| it.severity == Severity::Critical);
        // The store whose disk works can't know why the others are silent.
        let is_bystander = outage == Outage::HungDisks && !victims.contains(&node);
        let cause = if is_bystander { "no-majority" } else { cause };
        if !critical.any(|it| it.name == cause) {
            return Err(format!("n{node} does not show {cause}, but {checks:?}"));
        }
    }
    // A restart ends a hung sync, and frees memory.
    for node in victims {
        cluster.crash_node(node, false);
    }
    cluster.faults.duration = cluster.schedule.now();
    cluster.run().map(|()| took)
}

/// Crashes one store of three. Clients go on, and the status must say how little is left.
pub fn lose_one_of_three(seed: u64) -> Result<Time, String> {
    let mut cluster = with_clients(seed, 3)?;
    let (began, victim) = (cluster.schedule.now(), seed as usize % 3);
    cluster.crash_node(victim, true);
    cluster.run_until(began + 15 * SEC)?;
    let expected = [
        "store-down",
        "one-failure-left",
        "under-replicated",
        "no-backup",
    ];
    for node in (0..3).filter(|node| *node != victim) {
        cluster.expect_checks(node, &expected)?;
    }
    cluster.faults.duration = cluster.schedule.now();
    cluster.run().map(|()| cluster.schedule.now() - began)
}

/// Splits ranges and moves their leaders, and nothing fails. No check may fail at any moment.
pub fn reshape_in_health(seed: u64) -> Result<Time, String> {
    let mut faults = Faults::none();
    faults
        .classes
        .extend([Class::Placement, Class::Split, Class::Transfer]);
    (faults.split_every, faults.transfer_every) = (SEC, 300 * MS);
    faults.duration = 60 * SEC;
    (faults.stores, faults.sync_mean, faults.calm) = (3, MS / 2, 4 * SEC);
    let mut cluster = Cluster::with_workload(seed, faults, Workload::even(8, 2, 120 * MS), false)?;
    // The smallest limit that can be drawn allows no split.
    cluster.admin.ranges_max += 2;
    cluster.run_until(4 * SEC)?;
    for (checks, node) in (0..3).cycle().enumerate().take(1_000) {
        cluster.expect_checks(node, &["no-backup"])?;
        // The times of splits are random, so the first may be late.
        if checks >= 250 && cluster.counts.transfers > 0 && cluster.counts.splits > 0 {
            return Ok(cluster.schedule.now());
        }
    }
    Err(format!("too little has changed: {:?}", cluster.counts))
}

/// A cluster at rest, whose clients stay with their stores.
fn with_clients(seed: u64, stores: usize) -> Result<Cluster, String> {
    let mut workload = Workload::even(8, 4, 200 * MS);
    workload.clients = 1;
    let mut cluster = Cluster::at_rest_with(seed, stores, workload)?;
    // So that no client hangs up at random.
    cluster.healed = true;
    // Deep pipelines come with long pauses.
    cluster.connections.iter_mut().for_each(|it| it.pipeline(1));
    Ok(cluster)
}

impl Cluster {
    /// Begins `outage`, and returns the nodes that it has hit.
    fn cause(&mut self, outage: Outage) -> Vec<usize> {
        let used = self.connections[0].node;
        let (all, others) = (vec![0, 1, 2], vec![(used + 1) % 3, (used + 2) % 3]);
        let victims = match outage {
            Outage::MajorityDown => others.clone(),
            Outage::RangeDown => {
                let (led, record) = (self.led(), &self.workload.keys[0].record);
                let range = led.iter().find(|(range, _)| range.contains(record));
                let replicas = range.expect("all keys are led").0.replicas.iter();
                replicas
                    .filter_map(|it| self.node_of(it.store))
                    .take(2)
                    .collect()
            }
            Outage::CutOff => vec![used],
            Outage::HungDisks => vec![used, others[0]],
            Outage::FullDisks | Outage::ShortMemory => all,
        };
        for &node in &victims {
            match outage {
                Outage::MajorityDown | Outage::RangeDown => self.crash_node(node, true),
                Outage::CutOff => {
                    for &other in &others {
                        self.net.cut(node, other);
                        self.net.cut(other, node);
                    }
                }
                Outage::FullDisks => self.report_free_space(node, Some(100 << 20)),
                Outage::HungDisks => self.nodes[node].sync_mean = 100_000 * SEC,
                Outage::ShortMemory => {
                    let machine = &self.nodes[node].process().machine;
                    machine.gauges.lock().is_memory_short = true;
                }
            }
        }
        victims
    }

    fn expect_checks(&mut self, node: usize, expected: &[&str]) -> Result<(), String> {
        let checks = self.checks_at(node)?;
        let names = checks.iter().map(|it| &it.name[..]);
        if names.eq(expected.iter().copied()) {
            return Ok(());
        }
        Err(format!("n{node} shows {checks:?}; expected {expected:?}"))
    }
}
