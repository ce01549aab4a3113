//! An administrator who types commands of `rangekv ctl` at any node while the faults last. The product's node carries them out, and passes them on.
//!
//! Checked: each command is answered in time, and the run's other checks hold whatever the commands do to ranges.

use crate::cluster::{Cluster, trace};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use rangekv_node::Node;
use rangekv_node::admin::commands::carry_out;
use rangekv_node::admin::failure::AdminError;
use rangekv_node::admin::wire::CtlCommand;
use rangekv_proto::hex::hex;
use std::sync::Arc;
use std::time::Duration;

/// No command takes longer, even in a process that is paused meanwhile.
const ANSWERED_WITHIN: Duration = Duration::from_secs(45);

/// The node's answer, in JSON.
pub(crate) async fn answer(
    node: Arc<Node>,
    passed_on: bool,
    command: CtlCommand,
) -> Result<String, AdminError> {
    let report = async { unreachable!("nobody asks for a report") };
    let answer = Box::pin(carry_out(&node, passed_on, true, report, command.clone()));
    let answer = node.world.timeout(ANSWERED_WITHIN, answer).await;
    answer.unwrap_or_else(|| panic!("{command:?} gets no answer"))
}

impl Cluster {
    /// Gives a random command to a random node. Returns `None` if no node runs, or no range has a leader.
    pub(crate) fn type_command(&mut self) -> Option<()> {
        let led = self.led();
        let (descriptor, _) = led.choose(&mut self.rng)?;
        let range = descriptor.id.0;
        let member = descriptor
            .replicas
            .choose(&mut self.rng)?
            .store
            .0
            .to_string();
        let command = match self.rng.random_range(0..8) {
            0 if led.len() < self.admin.ranges_max => CtlCommand::RangeSplit {
                range: None,
                key: hex(self.workload.records().choose(&mut self.rng)?),
            },
            1 => CtlCommand::RangeMerge { range },
            2 => CtlCommand::RangeTransferLeader {
                range,
                store: member,
            },
            3 => CtlCommand::RangeWhy { range },
            4 => CtlCommand::RangeShow { range },
            5 => CtlCommand::StoreCanStop { store: None },
            6 => CtlCommand::JobList,
            _ => CtlCommand::Overview,
        };
        let process = self
            .nodes
            .iter()
            .filter_map(|it| it.process.as_ref())
            .choose(&mut self.rng)?;
        trace!(self, "store {} is told {command:?}", process.machine.me);
        let (answer, busy) = (
            answer(process.node.clone(), false, command),
            process.frontends.busy.clone(),
        );
        process
            .machine
            .world
            .spawn(async { drop((answer.await, busy)) });
        self.counts.commands += 1;
        Some(())
    }
}
