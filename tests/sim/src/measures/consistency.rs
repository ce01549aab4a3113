//! Replicas are compared: beside the faults of each run, and in a scenario in which records are changed behind Raft's back.
//!
//! In each run somebody asks for checks, and orders sound replicas to be replaced. No check may find anything, and all other checks of the
//! run hold whatever the replacements do.

use crate::cluster::{Cluster, Event, trace};
use crate::nemesis::NemesisEvent;
use crate::world::schedule::{SEC, Time};
use bytes::Bytes;
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use rangekv_node::admin::raft_state::ask;
use rangekv_node::consistency::check;
use rangekv_node::consistency::record::{
    ConsistencyCheck, ReplicaFault, ReplicaFaultKind, ReplicaFaultState,
};
use rangekv_proto::internal::admin_command::{Kind, Rebuild};
use rangekv_proto::internal::placement_command::{self, SetConfig};
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor, RangeId, StoreId};
use rangekv_store::engine::WriteBatch;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Records that no client reads or writes, so that a difference lasts. They fill several spans.
const RECORDS: usize = 30;
const VALUE: Bytes = Bytes::from_static(b"as all replicas should have it");

/// Changes, removes or adds a record on a minority of a range's replicas, and then changes it on all. The range is range 1 in some seeds, and
/// its leader is among the minority in half of them. Returns how long the first took to mend. An error is a bug that was found.
pub fn change_records(seed: u64) -> Result<Time, String> {
    let stores = if seed % 4 == 3 { 5 } else { 3 };
    let mut cluster = Cluster::at_rest(seed, stores)?;
    cluster.configure("replication-factor", &stores.to_string());
    cluster.configure("placement-replicas", &stores.to_string());
    cluster.wait_for("a replica on each store", |it| {
        let is_everywhere = it
            .led()
            .iter()
            .all(|(range, _)| range.replicas.len() == stores);
        is_everywhere && it.placement_unrest().is_none()
    })?;
    let tag = if seed % 5 == 2 { 0x02 } else { 0xf0 };
    let key = |n: usize| Bytes::from(vec![tag, n as u8]);
    for node in 0..stores {
        (0..RECORDS).for_each(|n| cluster.tamper(node, &key(2 * n), Some(VALUE)));
    }

    // Replicas that came as snapshots are no witnesses before this.
    cluster.check(None, None)?;
    (0..stores).for_each(|node| cluster.nodes[node].process().node.engine.flush());

    let n = 2 * cluster.rng.random_range(0..RECORDS);
    let (record, wrong) = match seed % 3 {
        0 => (key(n), None),
        1 => (key(n + 1), Some(VALUE)),
        _ => (key(n), Some(VALUE.to_ascii_uppercase().into())),
    };
    let (right, (_, leader)) = (cluster.record(0, &record), cluster.holder(&record)?);
    let mut victims = Vec::from_iter(0..stores);
    victims.shuffle(&mut cluster.rng);
    victims.sort_by_key(|node| (cluster.nodes[*node].store == leader) != seed.is_multiple_of(2));
    victims.truncate(stores / 2);
    victims
        .iter()
        .for_each(|node| cluster.tamper(*node, &record, wrong.clone()));
    let victims = BTreeSet::from_iter(victims.iter().map(|node| cluster.nodes[*node].store.0));

    let began = cluster.schedule.now();
    let is_mended = |all: &[ReplicaFault]| {
        let is_closed =
            |it: &ReplicaFault| it.kind == ReplicaFaultKind::Differs && it.closed_ms.is_some();
        all.iter().all(is_closed) && BTreeSet::from_iter(all.iter().map(|it| it.store)) == victims
    };
    // A crash between two replacements may leave the second one to a person (suspects-last).
    if cluster.rng.random() || victims.len() > 1 {
        let check = cluster.check(None, None)?;
        if !is_mended(&check.findings) {
            return Err(format!("{victims:?} differ, and the check says {check:?}"));
        }
    } else {
        cluster.configure("replica-check-interval", "1000");
        cluster.wait_for("a finding", |it| !it.findings().is_empty())?;
        let node = cluster.rng.random_range(0..stores);
        cluster.crash_node(node, true);
        cluster.run_until(cluster.schedule.now() + SEC)?;
        cluster.start_node(node)?;
        cluster.wait_for("the replacement", |it| is_mended(&it.findings()))?;
        cluster.configure("replica-check-rate", "0");
        cluster.run_until(cluster.schedule.now() + 2 * SEC)?;
    }
    let took = cluster.schedule.now() - began;
    if (0..stores).any(|node| cluster.record(node, &record) != right) {
        return Err(format!("{record:?} is not as it was"));
    }
    cluster.lose_the_majority(&key(0))?;
    cluster.faults.duration = cluster.schedule.now();
    cluster.run().map(|()| took)
}

impl Cluster {
    /// Has replicas compared and replaced until the faults end.
    pub(crate) fn begin_comparing(&mut self) {
        self.schedule.after(
            self.faults.calm + SEC,
            Event::Nemesis(NemesisEvent::Compare),
        );
    }

    /// Asks any node for a check, or orders any replica to be replaced. Fails if a check has found something.
    pub(crate) fn compare(&mut self) -> Result<(), String> {
        let led = self.led();
        let process = self
            .nodes
            .iter()
            .filter_map(|it| it.process.as_ref())
            .choose(&mut self.rng);
        if let Some((process, (range, leader))) = process.zip(led.choose(&mut self.rng)) {
            let (node, id, range_id) = (
                process.node.clone(),
                self.rng.random_range(1..u64::MAX),
                range.id,
            );
            let store = range.replicas.choose(&mut self.rng).expect("members").store;
            let (order, choice) = (
                Kind::Rebuild(Rebuild {
                    id,
                    term: leader.term,
                }),
                self.rng.random_range(0..4),
            );
            trace!(
                self,
                "store {} compares replicas, choice {choice} for range {range_id} on store {store}",
                process.machine.me
            );
            process.machine.world.spawn(async move {
                match choice {
                    0 => drop(ask(&node, range_id, 0, store, order).await),
                    _ => drop(check(&node, (choice > 1).then_some(range_id), None, id).await),
                }
            });
        }
        self.judge_comparisons()
    }

    /// Fails if a check has found a difference, although nothing was changed behind Raft's back.
    pub(crate) fn judge_comparisons(&mut self) -> Result<(), String> {
        let processes = || self.nodes.iter().filter_map(|it| it.process.as_ref());
        self.counts.checked_bytes = processes()
            .map(|it| it.shared().metrics.checked_bytes.get())
            .sum();
        match processes().find_map(|it| it.node.consistency.findings().pop()) {
            Some(finding) => Err(format!("a check reports {finding:?}")),
            None => Ok(()),
        }
    }

    fn configure(&mut self, name: &str, value: &str) {
        let (name, value) = (name.into(), value.into());
        self.administrate(placement_command::Kind::SetConfig(SetConfig {
            name,
            value,
        }));
    }

    /// As `rangekv ctl range check`, at the first node.
    fn check(
        &mut self,
        range: Option<RangeId>,
        trust: Option<&'static str>,
    ) -> Result<ConsistencyCheck, String> {
        let (id, done) = (
            self.rng.random_range(1..u64::MAX),
            Arc::new(OnceLock::new()),
        );
        let (node, result) = (self.nodes[0].process().node.clone(), done.clone());
        node.world.clone().spawn(async move {
            while result.get().is_none() {
                match check(&node, range, trust, id).await {
                    Ok(check) if check.done => drop(result.set(check)),
                    _ => node.world.sleep(Duration::from_millis(500)).await,
                }
            }
        });
        self.wait_for("the check ends", |_| done.get().is_some())?;
        Ok(done.get().expect("it has ended").clone())
    }

    /// What the status shows.
    fn findings(&self) -> Vec<ReplicaFault> {
        let leader = self
            .led()
            .into_iter()
            .find(|(range, _)| range.id == PLACEMENT_RANGE);
        let process =
            leader.and_then(|(_, hint)| self.nodes[self.node_of(hint.store)?].process.as_ref());
        process.map_or(Vec::new(), |it| it.node.consistency.findings())
    }

    fn holder(&self, record: &[u8]) -> Result<(RangeDescriptor, StoreId), String> {
        let found = self
            .led()
            .into_iter()
            .find(|(range, _)| range.contains(record));
        found
            .map(|(range, hint)| (range, hint.store))
            .ok_or_else(|| format!("nobody leads {record:?}"))
    }

    fn record(&self, node: usize, record: &[u8]) -> Option<Bytes> {
        self.nodes[node].process.as_ref()?.node.engine.get(record)
    }

    fn tamper(&mut self, node: usize, record: &Bytes, value: Option<Bytes>) {
        let (engine, mut batch) = (
            &self.nodes[node].process().node.engine,
            WriteBatch::default(),
        );
        batch.puts.push((record.clone(), value));
        engine.write(&batch);
        engine.flush();
    }

    /// Gives each replica its own value of `record`, which it must keep, also against a later majority. The findings must close when a person trusts one.
    fn lose_the_majority(&mut self, record: &Bytes) -> Result<(), String> {
        let (all, (range, _)) = (0..self.nodes.len(), self.holder(record)?);
        let own = |node: usize| Some(Bytes::from(vec![node as u8]));
        all.clone()
            .for_each(|node| self.tamper(node, record, own(node)));
        let check = self.check(Some(range.id), None)?;
        let is_open = |it: &&ReplicaFault| {
            (it.kind, it.state) == (ReplicaFaultKind::NoMajority, ReplicaFaultState::Open)
        };
        let are_kept = all
            .clone()
            .all(|node| self.record(node, record) == own(node));
        if check.findings.iter().filter(is_open).count() != all.len() || !are_kept {
            return Err(format!("all replicas differ, and the check says {check:?}"));
        }
        // As if the first node had sent snapshots to all but the second.
        (2..all.end).for_each(|node| self.tamper(node, record, own(0)));
        for trust in [None, Some("n1")] {
            let check = self.check(Some(range.id), trust)?;
            let right = all.clone().filter(|it| self.record(*it, record) == own(1));
            if right.count() != trust.map_or(1, |_| all.len()) {
                return Err(format!(
                    "{trust:?} is trusted, and the check says {check:?}"
                ));
            }
        }
        let (check, findings) = (self.check(None, None)?, self.findings());
        let are_closed = findings
            .iter()
            .all(|it| it.state != ReplicaFaultState::Open);
        if !check.findings.is_empty() || !check.skipped.is_empty() || !are_closed {
            return Err(format!("all replicas are equal: {check:?}, {findings:?}"));
        }
        Ok(())
    }
}
