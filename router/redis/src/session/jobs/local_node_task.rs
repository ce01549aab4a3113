//! The job of commands that the process carries out, such as `WAIT`, `CONFIG SET` and `CLUSTER MEET`.
//!
//! Two relatives ask other nodes: [`PeerQuery`](crate::session::commands::pubsub::PeerQuery) for `PUBLISH` and its kin, and
//! [`ExecReplyJob`](crate::session::commands::transaction::ExecReplyJob) for such commands in a transaction.

use super::blocking::UNBLOCKED;
use super::{CommandJob, JobContext, JobInput, JobStep};
use crate::session::commands::clients::{BlockedGuard, UnblockMode};
use crate::session::pipeline::{CommandStage, KeysUsed, PendingCommand, StartCondition};
use crate::session::{LocalNodeTask, Session, token};
use bytes::Bytes;
use rangekv_model_redis::reply;

/// A [`LocalNodeTask`] that the process has yet to answer.
pub(crate) struct LocalNodeTaskJob {
    /// It is a `WAIT`, which `CLIENT UNBLOCK` can end.
    waits: Option<BlockedGuard>,
}

impl LocalNodeTaskJob {
    /// Hands a request to the process.
    pub(crate) fn start(
        session: &mut Session,
        command: &PendingCommand,
        request: LocalNodeTask,
    ) -> CommandStage {
        if !session.may_start(command, StartCondition::AllCalls) {
            return CommandStage::Waiting;
        }
        let waits = matches!(request, LocalNodeTask::Wait { .. });
        let ends = matches!(request, LocalNodeTask::Shutdown { .. });
        match session.request(request, command.number, 0) {
            Some(reply) => CommandStage::Done(reply),
            None if ends => {
                session.ending.is_closing = true;
                CommandStage::Done(Bytes::new())
            }
            None => CommandStage::running(LocalNodeTaskJob {
                waits: waits.then(|| session.client.begin_wait()),
            }),
        }
    }

    fn interruption(&self, cx: &JobContext<'_>) -> Option<UnblockMode> {
        self.waits.as_ref().and(cx.client.interruption())
    }
}

impl CommandJob for LocalNodeTaskJob {
    fn uses(&self) -> KeysUsed {
        KeysUsed::NoKey
    }

    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> JobStep {
        let JobInput::OwnNode { reply, .. } = heard else {
            return JobStep::Running;
        };
        JobStep::NodeReply(match self.interruption(cx) {
            Some(UnblockMode::Error) => reply::error(UNBLOCKED),
            Some(UnblockMode::Timeout) | None => reply,
        })
    }

    /// Lets a `WAIT` answer with what it has counted, if `CLIENT UNBLOCK` says so.
    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        if self.interruption(cx).is_some() {
            cx.ending.end_current_wait();
        }
        JobStep::Running
    }
}

impl Session {
    /// Hands a request of command `number` to the process. Returns the reply, or `None` if it comes later, for `place`.
    pub(crate) fn request(
        &self,
        request: LocalNodeTask,
        number: u64,
        place: usize,
    ) -> Option<Bytes> {
        let token = token::new(token::NODE_REQUEST, number, place);
        self.frontend.node.run(request, self.sink.clone(), token)
    }
}
