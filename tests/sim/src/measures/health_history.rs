//! Runs the recorder of the history of health through a night: an outage without a quorum, a quick crash, and the stop of all nodes.
//!
//! Nobody asks for the status meanwhile. Other runs leave the recorder out, because it decides nothing.

use crate::cluster::Cluster;
use crate::world::schedule::{SEC, Time};
use parking_lot::Mutex;
use rangekv_node::health::history::HealthEvent;
use rangekv_node::health::recorder;
use rangekv_node::world::DataDirFiles;
use std::sync::Arc;

/// Returns how long the run took. An error is a bug that was found.
pub fn record_a_night(seed: u64) -> Result<Time, String> {
    let mut cluster = Cluster::at_rest(seed, 3)?;
    for node in 0..3 {
        cluster.start_recorder(node, None);
    }
    cluster.pass(20 * SEC)?;
    cluster.expect_no_writes()?;

    let [survivor, first, second] = [0, 1, 2].map(|it| (seed as usize + it) % 3);
    cluster.crash_node(first, true);
    cluster.crash_node(second, true);
    cluster.pass(26 * SEC)?;
    let during = cluster.history_at(survivor)?;
    if !during
        .iter()
        .any(|it| it.check == "no-majority" && it.is_ongoing)
    {
        return Err(format!(
            "the survivor does not show the outage: {during:#?}"
        ));
    }
    cluster.restart(&[first, second])?;
    cluster.pass(20 * SEC)?;
    cluster.crash_node(survivor, false);
    cluster.restart(&[survivor])?;
    cluster.pass(20 * SEC)?;
    cluster.expect_events("cluster-stopped", &[])?;
    cluster.expect_events("node-crashed", &[(0, 0); 3])?;

    (0..3).for_each(|node| cluster.crash_node(node, true));
    cluster.pass(30 * SEC)?;
    // One node is started twice before the others return.
    cluster.restart(&[first])?;
    cluster.pass(2 * SEC)?;
    cluster.crash_node(first, true);
    cluster.restart(&[0, 1, 2])?;
    cluster.pass(30 * SEC)?;
    cluster.expect_events("no-majority", &[(18, 30)])?;
    cluster.expect_events("cluster-stopped", &[(28, 55)])?;
    cluster.expect_no_writes()?;
    Ok(cluster.schedule.now())
}

impl Cluster {
    fn pass(&mut self, time: Time) -> Result<(), String> {
        self.run_until(self.schedule.now() + time)
    }

    fn start_recorder(&mut self, node: usize, last_write_ms: Option<u64>) {
        let node = self.nodes[node].process().node.clone();
        node.world.spawn(recorder::run(node.clone(), last_write_ms));
    }

    fn restart(&mut self, nodes: &[usize]) -> Result<(), String> {
        nodes.iter().try_for_each(|node| self.start_node(*node))?;
        self.wait_for("they run", |it| {
            nodes.iter().all(|node| it.nodes[*node].process.is_some())
        })?;
        nodes
            .iter()
            .for_each(|node| self.start_recorder(*node, Some(0)));
        Ok(())
    }

    fn history_at(&mut self, node: usize) -> Result<Vec<HealthEvent>, String> {
        let (answer, node) = (
            Arc::new(Mutex::new(None)),
            self.nodes[node].process().node.clone(),
        );
        let (slot, world) = (answer.clone(), node.world.clone());
        world.spawn(async move {
            let events = recorder::events(&node).await;
            *slot.lock() = Some(events);
        });
        self.wait_for("the history", |_| answer.lock().is_some())?;
        let events = answer.lock().take();
        Ok(events.unwrap_or_default())
    }

    /// All nodes have the same ended events, and those of `check` have lasted so many seconds.
    fn expect_events(&mut self, check: &str, seconds: &[(u64, u64)]) -> Result<(), String> {
        let mut copies = [
            self.history_at(0)?,
            self.history_at(1)?,
            self.history_at(2)?,
        ];
        copies
            .iter_mut()
            .for_each(|it| it.retain(|event| !event.is_ongoing));
        let events = copies[0].iter().filter(|it| it.check == check);
        let lasted = Vec::from_iter(events.map(|it| (it.until_ms - it.began_ms) / 1_000));
        let are_right = lasted.len() == seconds.len()
            && lasted
                .iter()
                .zip(seconds)
                .all(|(it, (least, most))| (least..=most).contains(&it));
        if !are_right || copies.iter().any(|it| *it != copies[0]) {
            return Err(format!(
                "expected {check} for {seconds:?} s on all nodes: {copies:#?}"
            ));
        }
        Ok(())
    }

    /// saved-on-change. Each write has its time in the file.
    fn expect_no_writes(&mut self) -> Result<(), String> {
        let read = |it: &Cluster| {
            Vec::from_iter(
                it.nodes
                    .iter()
                    .map(|it| it.files.read("HEALTH").ok().flatten()),
            )
        };
        let before = read(self);
        self.pass(70 * SEC)?;
        if before.contains(&None) || read(self) != before {
            return Err(format!(
                "a healthy cluster writes its history: {:#?}",
                self.history_at(0)?
            ));
        }
        Ok(())
    }
}
