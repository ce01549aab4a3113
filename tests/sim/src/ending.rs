//! The second half of a run. All faults end, and the cluster must recover within a bounded time: every range
//! serves requests, every operation ends, and all replicas agree. Then the final state and the history are
//! checked.

#[path = "../../../store/tests/statistics/oracle.rs"]
mod statistics;

use crate::checker;
use crate::cluster::{Cluster, Event};
use crate::history::Outcome;
use crate::nemesis::NemesisEvent;
use crate::world::schedule::{MS, SEC, Time};
use rangekv_model::eval::View;
use rangekv_proto::{RangeDescriptor, RangeId, ReplicaRole};
use rangekv_store::engine::StateEngine;
use rangekv_store::worker::ReplicaSummary;
use rangekv_store::{meta, txn_records};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Time limit for recovery: until all ranges serve requests and all replicas are equal. It counts from the last command,
/// because any command may leave the mark of a batch. A leader keeps that for 30 s, and each new leader does so again.
const WELL_WITHIN: Time = 90 * SEC;
/// If the placement driver has no operator for this long, it has finished. Its schedulers run every second, and
/// a leader may be moved again one second after a transfer.
const QUIET: Time = 5 * SEC;
/// Clients continue for this long after the faults have ended.
const CLIENTS_GO_ON: Time = 1_500 * MS;
/// How often the cluster is checked and repaired.
const POLL_INTERVAL: Time = 200 * MS;

impl Cluster {
    /// Runs the whole simulation. An error is a bug that was found.
    pub fn run(&mut self) -> Result<(), String> {
        self.run_until(self.faults.duration)?;
        self.heal()?;
        self.set_all_again();
        let healed_at = self.schedule.now();
        self.schedule.after(POLL_INTERVAL, Event::Ending);
        // A paused process may still hold an older command that would undo the settings.
        let processes = self.nodes.iter().filter_map(|n| n.process.as_ref());
        let awake_at = processes.map(|p| p.paused_until).max().unwrap_or(0);
        self.run_until(healed_at.max(awake_at) + CLIENTS_GO_ON)?;
        // Commands need a store that sends them, and the first members may still be founding the cluster.
        while self.nodes.iter().all(|it| it.process.is_none()) {
            if self.schedule.now() >= healed_at + WELL_WITHIN {
                return Err("all was healed, and no node becomes a member".into());
            }
            self.run_until(self.schedule.now() + POLL_INTERVAL)?;
        }
        self.set_all_again();
        self.clients_stopped = true;
        self.end_tasks()?;
        self.run_until_well("all was healed")?;
        self.end_backups()?;
        self.read_everything()?;
        let through_gateways = self.schedule.now() + 30 * SEC;
        self.read_through_gateways(through_gateways)?;
        // The reads may have added log entries that followers must apply, and marks of transactions.
        self.run_until_well("the last reads")?;
        for node in &self.nodes {
            self.counts.absorbed += node.process.as_ref().map_or(0, |p| p.absorbed());
        }
        (0..self.nodes.len()).for_each(|node| self.count_outcomes(node));
        let clients: Vec<_> = self.clients.iter().map(|c| c.names.clone()).collect();
        clients.iter().for_each(|names| self.count_found(names));
        self.judge_states()?;
        self.judge_backups()?;
        if let Some(cross_range) = &self.workload.cross_range {
            cross_range.judge()?;
        }
        if let Some(queues) = &self.workload.queues {
            queues.judge()?;
        }
        if let Some(groups) = &self.workload.groups {
            groups.judge()?;
        }
        self.judge_history()?;
        self.judge_health()
    }

    pub(crate) fn heal(&mut self) -> Result<(), String> {
        self.healed = true;
        self.archives
            .iter()
            .for_each(|it| it.lock().is_healed = true);
        let now = self.schedule.now();
        for (from, to, time, bytes) in self.net.heal(now) {
            self.schedule.at(time, Event::Frame { from, to, bytes });
        }
        for node in 0..self.nodes.len() {
            self.nodes[node].sync_mean = self.faults.sync_mean;
            self.disk_free(node);
            self.announce_timeout(node);
            // A paused process continues at its planned time, because its events were postponed until then.
            if self.nodes[node].program.is_none() && !self.nodes[node].wiped {
                self.start_node(node)?;
            }
        }
        Ok(())
    }

    /// Repairs ranges in place of the placement driver, if the run has none.
    pub(crate) fn repair(&mut self) {
        self.schedule.after(POLL_INTERVAL, Event::Ending);
        if self.has_placement() {
            return;
        }
        let (led, stores) = (self.led(), self.lasting_stores());
        for command in self.admin.repair(&led, &stores) {
            self.ask(Some(command), NemesisEvent::Repair);
        }
    }

    /// Runs until the cluster has recovered, for at most [`WELL_WITHIN`] from now. The error names the event that it came `after`.
    pub(crate) fn run_until_well(&mut self, after: &str) -> Result<(), String> {
        let deadline = self.schedule.now() + WELL_WITHIN;
        let mut well_since = None;
        loop {
            let (next, last_token) = (self.schedule.now() + POLL_INTERVAL, self.next_token);
            self.run_until(next)?;
            match self.ailment(last_token) {
                // With a placement driver, the cluster must also stay in this state.
                None if self.has_placement() => {
                    let since = *well_since.get_or_insert(next);
                    if next >= since + QUIET {
                        return Ok(());
                    }
                }
                None => return Ok(()),
                Some(ailment) if next >= deadline => {
                    return Err(format!(
                        "not well {} s after {after}: {ailment}{}",
                        WELL_WITHIN / SEC,
                        self.placement_reasons()
                    ));
                }
                Some(_) => well_since = None,
            }
        }
    }

    pub(crate) fn views(&self) -> Vec<BTreeMap<RangeId, ReplicaSummary>> {
        let now = self.schedule.now();
        self.nodes
            .iter()
            .map(|n| match &n.process {
                Some(process) => process
                    .groups(n.now(now))
                    .into_iter()
                    .map(|g| (g.range, g))
                    .collect(),
                None => BTreeMap::new(),
            })
            .collect()
    }

    /// The first reason why the cluster has not recovered; `None` = it has. Requests after `last_token` may still be open.
    fn ailment(&self, last_token: u64) -> Option<String> {
        if let Some(client) = self.clients.iter().find(|c| c.busy.is_some()) {
            return Some(format!("client {} waits: {:?}", client.number, client.busy));
        }
        if let Some(connection) = self.connections.iter().find(|c| c.is_waiting()) {
            return Some(connection.show());
        }
        if let Some(node) = self
            .nodes
            .iter()
            .position(|it| !it.wiped && it.process.is_none())
        {
            return Some(format!("n{node} is no member"));
        }
        // Stores make calls as long as they run.
        let open = self
            .open_requests
            .iter()
            .flat_map(|it| it.range(..=last_token))
            .count();
        if open > 0 {
            return Some(format!("{open} requests were never answered"));
        }
        self.ailment_of_ranges()
    }

    fn ailment_of_ranges(&self) -> Option<String> {
        let views = self.views();
        let mut leaders: BTreeMap<RangeId, &ReplicaSummary> = BTreeMap::new();
        for group in views
            .iter()
            .flat_map(BTreeMap::values)
            .filter(|g| g.is_leader)
        {
            if let Some(other) = leaders.insert(group.range, group) {
                return Some(format!(
                    "range {} has two leaders, {} and {}",
                    group.range, other.replica, group.replica
                ));
            }
        }
        let mut ranges: Vec<&RangeDescriptor> = Vec::new();
        for leader in leaders.values() {
            let d = leader.descriptor.as_ref().expect("a leader is initialised");
            if d.is_joint()
                || d.replicas
                    .iter()
                    .any(|r| self.node_of(r.store).is_none_or(|n| self.nodes[n].wiped))
            {
                return Some(format!("range {} is not repaired: {:?}", d.id, d.replicas));
            }
            if let Some(ailment) = self.misplaced(d) {
                return Some(ailment);
            }
            ranges.push(d);
        }
        if let Some(gap) = tiling_gap(&mut ranges) {
            return Some(gap);
        }
        for (n, view) in views.iter().enumerate() {
            for group in view.values() {
                let Some(leader) = leaders.get(&group.range) else {
                    return Some(format!(
                        "node {n} has range {}, which nobody leads",
                        group.range
                    ));
                };
                let d = leader.descriptor.as_ref().expect("a leader is initialised");
                if d.replicas.iter().all(|r| r.id != group.replica) {
                    return Some(format!(
                        "node {n} has {} of range {}, no longer a member",
                        group.replica, d.id
                    ));
                }
            }
        }
        for d in ranges {
            let leader = leaders[&d.id];
            if leader.pinned {
                return Some(format!(
                    "range {} is part of a merge: {:?}",
                    d.id, leader.merging
                ));
            }
            if leader.applied.0 != leader.last_index {
                return Some(format!(
                    "range {}: applied {} of {}",
                    d.id, leader.applied.0, leader.last_index
                ));
            }
            for replica in &d.replicas {
                let node = self.node_of(replica.store).expect("looked up before");
                let Some(group) = views[node].get(&d.id) else {
                    return Some(format!(
                        "node {node} lacks {} of range {}",
                        replica.id, d.id
                    ));
                };
                if group.descriptor != leader.descriptor || group.applied != leader.applied {
                    return Some(format!(
                        "node {node} lags in range {}: {:?} of {:?}, {:?} instead of {:?}",
                        d.id, group.applied, leader.applied, group.descriptor, leader.descriptor
                    ));
                }
            }
        }

        if let Some(left) = self.transactions_left() {
            return Some(left);
        }
        self.placement_unrest()
    }

    /// What is left of transactions across ranges, if anything.
    fn transactions_left(&self) -> Option<String> {
        for (n, node) in self.nodes.iter().enumerate() {
            let Some(process) = &node.process else {
                continue;
            };
            let open =
                process.node.transactions.lock_resolver.len() + process.frontends.open_requests();
            if open > 0 {
                return Some(format!("node {n} still ends {open} transactions"));
            }
            let mut left = None;
            let (start, end) = (meta::LOCKS_START, meta::USER_START);
            node.settled().scan(start, end, &mut |key, record| {
                // Nobody knows for certain that a lost store will not ask for its transactions, so their marks stay.
                let gateway =
                    txn_records::parse(key).and_then(|(_, attempt, _)| self.node_of(attempt.store));
                let is_lost = gateway.is_some_and(|gateway| self.nodes[gateway].wiped);
                let is_mark = txn_records::decode(record)
                    .is_ok_and(|it| !it.is_locked && it.packed.is_empty());
                if is_lost && is_mark {
                    return ControlFlow::Continue(());
                }
                let kind = if is_mark { "mark" } else { "lock" };
                left = Some(format!("node {n} has a {kind}: {}", key.escape_ascii()));
                ControlFlow::Break(())
            });
            if left.is_some() {
                return left;
            }
        }
        None
    }

    /// How the replicas of a range differ from what the placement driver should have made of them.
    fn misplaced(&self, d: &RangeDescriptor) -> Option<String> {
        if !self.has_placement() {
            return None;
        }
        let usable = self.lasting_stores();
        let usable = usable.iter().filter(|s| Some(**s) != self.draining);
        let wanted = usable.count().min(3);
        let voters = d.replicas.iter().filter(|r| r.role == ReplicaRole::Voter);
        if voters.count() != d.replicas.len() || d.replicas.len() != wanted {
            return Some(format!(
                "range {} has {:?}, not {wanted} voters",
                d.id, d.replicas
            ));
        }
        let drained = self.draining.filter(|s| d.replica_on(*s).is_some());
        drained.map(|store| format!("range {} is still on store {store}", d.id))
    }

    /// Reads each key once, with a client that does nothing else.
    fn read_everything(&mut self) -> Result<(), String> {
        let deadline = self.schedule.now() + WELL_WITHIN;
        for key in 0..self.workload.keys.len() {
            self.clients[0].time_budget = 10 * SEC;
            let read = self.workload.keys[key].read();
            self.begin_operation(0, key, read);
            self.wake(0, self.schedule.now());
            while self.clients[0].busy.is_some() {
                let next = self.schedule.now() + MS;
                self.run_until(next)?;
            }
            let (_, records) = self
                .history
                .keys()
                .find(|(name, _)| **name == self.workload.keys[key].name)
                .expect("just begun");
            let last = records.last().expect("just begun");
            if !matches!(last.outcome, Outcome::Replied { .. }) || self.schedule.now() > deadline {
                return Err(format!("a read of a healthy cluster fails: {last:?}"));
            }
        }
        Ok(())
    }

    /// Checks that all replicas of a range are equal, and that no store holds records outside its ranges.
    fn judge_states(&mut self) -> Result<(), String> {
        let views = self.views();
        let mut hashes: BTreeMap<RangeId, (usize, Option<u64>)> = BTreeMap::new();
        for (n, view) in views.iter().enumerate() {
            let Some(process) = &self.nodes[n].process else {
                continue;
            };
            let mut bounds = Vec::new();
            for (range, group) in view {
                let hash = process.state_hash(*range);
                let (first, expected) = *hashes.entry(*range).or_insert((n, hash));
                if hash != expected {
                    return Err(format!(
                        "replicas of range {range} differ on nodes {first} and {n}"
                    ));
                }
                let spans = group.descriptor.iter().map(meta::spans);
                bounds.extend(spans.flat_map(meta::RangeSpans::all));
            }
            let engine = self.nodes[n].settled();
            if engine.damage().is_none() {
                statistics::check(&process.node.statistics);
            }
            let mut stray = None;
            engine.scan(meta::LOCKS_START, &[], &mut |key, _| {
                if bounds
                    .iter()
                    .any(|(start, end)| key >= &start[..] && key < &end[..])
                {
                    return ControlFlow::Continue(());
                }
                stray = Some(key.escape_ascii().to_string());
                ControlFlow::Break(())
            });
            if let Some(key) = stray {
                return Err(format!(
                    "node {n} holds a record of no range of its own: {key}"
                ));
            }
        }
        Ok(())
    }

    fn judge_history(&self) -> Result<(), String> {
        match checker::check(&self.history, checker::BUDGET).first() {
            None => Ok(()),
            Some(failure) => Err(format!(
                "key {}: {}",
                failure.key.escape_ascii(),
                failure.description
            )),
        }
    }

    /// Numbers of operations with a reply, with an unknown outcome, and not executed.
    pub fn operations(&self) -> (usize, usize, usize) {
        self.history.counts()
    }
}

/// The first gap or overlap, if the ranges don't tile the keyspace.
fn tiling_gap(ranges: &mut [&RangeDescriptor]) -> Option<String> {
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    let first = ranges.first()?;
    if !first.start.is_empty() {
        return Some("no leader of the first range".into());
    }
    for pair in ranges.windows(2) {
        if pair[0].end != pair[1].start {
            return Some(format!(
                "led ranges do not tile: {:?} and then {:?}",
                pair[0], pair[1]
            ));
        }
    }
    let last = ranges.last()?;
    (!last.end.is_empty()).then(|| format!("no leader of what follows {last:?}"))
}
