//! Planned work on a cluster in which nothing else fails.

use crate::cluster::Cluster;
use crate::ctl::answer;
use crate::startup::member;
use crate::world::schedule::{SEC, Time};
use parking_lot::Mutex;
use rangekv_node::admin::wire::CtlCommand;
use rangekv_proto::internal::placement_command::{Kind, SetConfig};
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor, ReplicaId, StoreId};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Replaces one of five stores; in odd seeds the one that leads range 1. Nothing may be copied or given up until the new store has
/// joined, and then each range of the old one must be copied once. Returns how long that took. An error is a bug that was found.
pub fn replace_store(seed: u64) -> Result<Time, String> {
    let mut cluster = Cluster::at_rest(seed, 5)?;
    // Balance would move replicas when the replacement is over.
    cluster.set("replica-balance", "off");
    if seed % 4 < 2 {
        cluster.set("replication-factor", "auto");
        cluster.set("placement-replicas", "auto");
        cluster.wait_for("five voters", |it| {
            it.led().iter().all(|(d, _)| d.replicas.len() == 5)
        })?;
    }
    cluster.run_until(cluster.schedule.now() + 2 * SEC)?;
    cluster.wait_for("rest", |it| it.placement_unrest().is_none())?;
    let before = cluster.replicas();
    let old = if seed.is_multiple_of(2) {
        before.last().expect("there are ranges").0
    } else {
        cluster.leader_of_range_1()?
    };
    let (store, successor) = (old.to_string(), member(5).name);
    let said = cluster.type_at_once(vec![(0, CtlCommand::StoreReplace { store, successor })])?;
    if !said[0].as_ref().is_ok_and(|it| it.contains("--join")) {
        return Err(format!("nobody is told to start the new store: {said:?}"));
    }
    cluster.watch("replicas change before the new store has joined", |it| {
        it.replicas() != before
    })?;

    cluster.add_machine()?;
    let seen = RefCell::new(BTreeSet::new());
    let took = cluster.wait_for("the old store is empty", |it| {
        let now = it.replicas();
        seen.borrow_mut().extend(now.difference(&before).copied());
        now.iter().all(|(store, _)| *store != old) && it.placement_unrest().is_none()
    })?;
    let (copies, new) = (seen.into_inner(), cluster.nodes[5].store);
    let needed = before.iter().filter(|(store, _)| *store == old).count();
    let is_exact = copies.len() == needed && copies.iter().all(|(store, _)| *store == new);
    if !is_exact || cluster.replicas().len() != before.len() {
        let why = cluster.placement_history();
        return Err(format!(
            "{needed} copies were needed, and {copies:?} were made{why}"
        ));
    }
    cluster.serve_everything()?;
    Ok(took)
}

/// All of three or five stores ask at once whether they may stop, again and again, while range 1 changes its leader. Those that get a
/// yes then stop together, and every key must still be written. When they are back, another store must get a yes. Returns how long that
/// took. An error is a bug that was found.
pub fn stop_together(seed: u64) -> Result<Time, String> {
    let stores = if seed.is_multiple_of(2) { 5 } else { 3 };
    let mut cluster = Cluster::at_rest(seed, stores)?;
    cluster.set("max-store-down-time", "1h");
    cluster.set("stop-lease-time", "1h");
    cluster.run_until(cluster.schedule.now() + SEC)?;
    let mut allowed = BTreeSet::new();
    for round in 0..12 {
        let led = cluster.led();
        let range_1 = led.iter().find(|(d, _)| d.id == PLACEMENT_RANGE);
        if let Some(led) = range_1.filter(|_| round % 4 == seed % 4) {
            let to = led.0.replicas.iter().find(|it| it.store != led.1.store);
            let store = to.expect("three voters").store.to_string();
            let range = PLACEMENT_RANGE.0;
            cluster.type_at_once(vec![(0, CtlCommand::RangeTransferLeader { range, store })])?;
        }
        allowed.extend(cluster.ask_to_stop((0..stores).collect())?);
        cluster.run_until(cluster.schedule.now() + SEC / 4)?;
    }
    if allowed.is_empty() {
        return Err("no store may stop".into());
    }
    allowed
        .iter()
        .for_each(|node| cluster.crash_node(*node, false));
    let served = cluster.serve_everything();
    served.map_err(|why| format!("the nodes {allowed:?} were allowed to stop: {why}"))?;
    allowed
        .iter()
        .try_for_each(|node| cluster.start_node(*node))?;
    let (began, next) = (
        cluster.schedule.now(),
        (0..stores).find(|it| !allowed.contains(it)),
    );
    while cluster.ask_to_stop(Vec::from_iter(next))?.is_empty() {
        if cluster.schedule.now() > began + 20 * SEC {
            return Err(format!(
                "the nodes {allowed:?} are back, and hold {next:?} back"
            ));
        }
    }
    Ok(cluster.schedule.now() - began)
}

impl Cluster {
    /// Those of `nodes` that get a yes when all ask at once.
    fn ask_to_stop(&mut self, nodes: Vec<usize>) -> Result<Vec<usize>, String> {
        let ask = |node: &usize| (*node, CtlCommand::StoreCanStop { store: None });
        let answers = self.type_at_once(nodes.iter().map(ask).collect())?;
        let is_yes = |json: &String| json.contains(r#""done":true"#);
        let answers = nodes.into_iter().zip(answers);
        Ok(answers
            .filter(|it| it.1.as_ref().is_ok_and(is_yes))
            .map(|it| it.0)
            .collect())
    }

    fn set(&mut self, name: &str, value: &str) {
        let (name, value) = (name.into(), value.into());
        self.administrate(Kind::SetConfig(SetConfig { name, value }));
    }

    /// The members of all ranges, by the newest descriptor of each.
    fn replicas(&self) -> BTreeSet<(StoreId, ReplicaId)> {
        let all = self.newest_descriptors();
        let members = all.iter().flat_map(|d| &d.replicas);
        members.map(|it| (it.store, it.id)).collect()
    }

    /// For each range, the descriptor with its newest members among the stores that run.
    pub(super) fn newest_descriptors(&self) -> Vec<RangeDescriptor> {
        let groups = self.views().into_iter().flat_map(|view| view.into_values());
        let mut all = Vec::from_iter(groups.filter_map(|group| group.descriptor));
        all.sort_by_key(|d| (d.id, std::cmp::Reverse(d.epoch.conf_version)));
        all.dedup_by_key(|d| d.id);
        all
    }

    /// Gives commands to these nodes in the same instant, and runs until all are answered. The answers are JSON, in the same order.
    pub(super) fn type_at_once(
        &mut self,
        commands: Vec<(usize, CtlCommand)>,
    ) -> Result<Vec<Result<String, String>>, String> {
        let answers = Arc::new(Mutex::new(vec![None; commands.len()]));
        for (at, (node, command)) in commands.into_iter().enumerate() {
            let (process, answers) = (self.nodes[node].process(), answers.clone());
            let answer = answer(process.node.clone(), false, command);
            process.machine.world.spawn(async move {
                let answer = answer.await.map_err(|it| it.to_string());
                answers.lock()[at] = Some(answer);
            });
        }
        self.wait_for("the answers", |_| {
            answers.lock().iter().all(Option::is_some)
        })?;
        let answers = answers.lock();
        Ok(answers.iter().flatten().cloned().collect())
    }
}
