//! Changes the cluster metadata through several nodes at once, as `ACL SETUSER` does. Each change adds one to a counter.
//!
//! The checks:
//! - No acknowledged change is lost.
//! - closed-until-confirmed: a process that starts never serves with a copy from before a change that was acknowledged by then, unless
//!   another process still did. So no revoked user returns by a restart.

use super::clients::Notes;
use super::gateway::TaskGateway;
use crate::cluster::Cluster;
use crate::run::Clients;
use crate::world::schedule::SEC;
use bytes::Buf;
use rangekv_backup::closed_scopes::MetadataEntries;
use rangekv_node::{Node, admin};
use rangekv_proto::PeerCall;
use rangekv_proto::internal::placement_command::Kind;

const COUNTER: &str = "counter";

fn count(records: &MetadataEntries) -> u64 {
    records.get(COUNTER).map_or(0, |it| it.clone().get_u64())
}

/// The counter with which `node` serves; `None` = its copy is not confirmed.
fn served(node: &Node) -> Option<u64> {
    node.metadata.current().map(|set| count(&set.records))
}

/// Runs until the clients stop.
pub(super) async fn keep_changing(gateway: &TaskGateway, notes: &Notes) {
    while !notes.stop.get() {
        gateway.rest(2 * SEC).await;
        let before = notes.metadata_changes.get();
        let changed = gateway.on_node(None, |ranges| async move {
            let add = |records: &mut MetadataEntries| {
                let new = count(records) + 1;
                records.insert(COUNTER.into(), new.to_be_bytes().to_vec().into());
                Ok(new)
            };
            admin::ClusterAdmin::of(&ranges.node)
                .change_metadata(add)
                .await
        });
        if let Some(Ok(new)) = changed.await {
            assert!(new > before, "change {before} of the metadata is lost");
            notes
                .metadata_changes
                .set(notes.metadata_changes.get().max(new));
        }
    }
}

impl Cluster {
    /// In one restore of five, this node gets no metadata and no orders for long, and so is fenced. That outlasts the faults, which hold many
    /// restores up.
    pub(crate) fn starved_node(&self) -> Option<usize> {
        let tasks = self
            .tasks
            .as_ref()
            .filter(|it| it.clients == Clients::Restore)?;
        let lasts =
            !tasks.notes.done.get() && self.schedule.now() < self.faults.duration + 10 * SEC;
        (lasts && self.seed % 5 == 1).then_some(2)
    }

    /// In one seed of three, one store after the other gets no metadata for seconds, while its replicas go on. That is so if its link to the
    /// leader of range 1 is dead, or its queue of messages is full.
    pub(crate) fn withholds_metadata(&self, [from, to]: [usize; 2], call: &PeerCall) -> bool {
        let turn = (self.schedule.now() / (4 * SEC) + self.seed / 3) as usize % self.nodes.len();
        let lasting = self.starved_node();
        let starved = lasting.unwrap_or(turn);
        (lasting.is_some() || self.faults.withholds_metadata && !self.healed)
            && match call {
                PeerCall::Metadata(_) => [from, to].contains(&starved),
                _ => {
                    from == starved
                        && matches!(
                            crate::placement::command_of(call),
                            Some(Kind::ReadMetadata(_))
                        )
                }
            }
    }

    /// The least counter with which a process that starts now may serve.
    pub(crate) fn metadata_floor(&self) -> u64 {
        let acknowledged = self
            .tasks
            .as_ref()
            .map_or(0, |it| it.notes.metadata_changes.get());
        let running = self.nodes.iter().filter_map(|it| it.process.as_ref());
        running
            .map(|it| served(&it.node).unwrap_or(it.metadata_floor))
            .fold(acknowledged, u64::min)
    }

    pub(crate) fn check_metadata(&mut self, node: usize) -> Result<(), String> {
        let process = self.nodes[node].process();
        match (served(&process.node), process.metadata_floor) {
            (Some(count), floor) if count < floor => Err(format!(
                "n{node} serves with change {count} of the metadata, and has started after change {floor}"
            )),
            _ => Ok(()),
        }
    }
}
