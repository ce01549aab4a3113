//! Planned work on a cluster in which nothing else fails.

use crate::cluster::Cluster;
use crate::ctl::answer;
use crate::startup::member;
use crate::world::schedule::{Time, SEC};
use parking_lot::Mutex;
use rangekv_node::operator::wire::CtlCommand;
use rangekv_proto::internal::placement_command::{Kind, SetConfig};
use rangekv_proto::{ReplicaId, StoreId};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Replaces one of five stores; in odd seeds the one that leads range 1. Nothing may be copied or given up until the new store has
/// joined, and then each range of the old one must be copied once. Returns how long that took. An error is a bug that was found.
pub fn replace_store(seed: u64) -> Result<Time, String> {
    let mut cluster = Cluster::at_rest(seed, 5)?;
    let old = if seed.is_multiple_of(2) {
        cluster.nodes[4].store
    } else {
        cluster.leader_of_range_1()?
    };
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

impl Cluster {
    fn set(&mut self, name: &str, value: &str) {
        let (name, value) = (name.into(), value.into());
        self.administrate(Kind::SetConfig(SetConfig { name, value }));
    }

    /// The members of all ranges, by the newest descriptor of each.
    fn replicas(&self) -> BTreeSet<(StoreId, ReplicaId)> {
        let groups = self.views().into_iter().flat_map(|view| view.into_values());
        let mut all = Vec::from_iter(groups.filter_map(|group| group.descriptor));
        all.sort_by_key(|d| (d.id, std::cmp::Reverse(d.epoch.conf_version)));
        all.dedup_by_key(|d| d.id);
        let members = all.iter().flat_map(|d| &d.replicas);
        members.map(|it| (it.store, it.id)).collect()
    }

    /// Gives commands to these nodes in the same instant, and runs until all are answered. The answers are JSON, in the same order.
    fn type_at_once(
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
