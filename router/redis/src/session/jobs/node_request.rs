//! The job of commands that the process carries out, such as `WAIT`, `CONFIG SET` and `CLUSTER MEET`.
//!
//! Two relatives ask other nodes: [`Asking`](crate::session::commands::pubsub::Asking) for `PUBLISH` and its kin, and
//! [`Executed`](crate::session::commands::transaction::Executed) for such commands in a transaction.

use super::blocking::UNBLOCKED;
use super::{Job, JobContext, JobInput, Step};
use crate::session::commands::clients::{Interruption, Waits};
use crate::session::pipeline::{Holds, KeysUsed, Pending, Stage, WaitsFor};
use crate::session::{token, NodeRequest, Session};
use bytes::Bytes;
use rangekv_model_redis::reply;

/// A [`NodeRequest`] that the process has yet to answer.
pub(crate) struct NodeRequestJob {
    /// It is a `WAIT`, which `CLIENT UNBLOCK` can end.
    waits: Option<Waits>,
}

impl NodeRequestJob {
    /// Hands a request to the process.
    pub(crate) fn start(session: &mut Session, command: &Pending, request: NodeRequest) -> Stage {
        if !session.may_start(command, WaitsFor::AllCalls) {
            return Stage::Waiting;
        }
        let waits = matches!(request, NodeRequest::Wait { .. });
        let ends = matches!(request, NodeRequest::Shutdown { .. });
        match session.request(request, command.number, 0) {
            Some(reply) => Stage::Done(reply),
            None if ends => {
                session.ending.is_closing = true;
                Stage::Done(Bytes::new())
            }
            None => Stage::running(NodeRequestJob {
                waits: waits.then(|| session.client.begin_wait()),
            }),
        }
    }

    fn interruption(&self, cx: &JobContext<'_>) -> Option<Interruption> {
        self.waits.as_ref().and(cx.client.interruption())
    }
}

impl Job for NodeRequestJob {
    fn holds(&self) -> Holds {
        Holds::AllCommands
    }

    fn uses(&self) -> KeysUsed {
        KeysUsed::NoKey
    }

    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> Step {
        let JobInput::OwnNode { reply, .. } = heard else {
            return Step::Running;
        };
        Step::NodeReply(match self.interruption(cx) {
            Some(Interruption::Error) => reply::error(UNBLOCKED),
            Some(Interruption::Timeout) | None => reply,
        })
    }

    /// The process keeps the request's deadline.
    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        None
    }

    /// Lets a `WAIT` answer with what it has counted, if `CLIENT UNBLOCK` says so.
    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> Step {
        if self.interruption(cx).is_some() {
            cx.ending.end_current_wait();
        }
        Step::Running
    }
}

impl Session {
    /// Hands a request of command `number` to the process. Returns the reply, or `None` if it comes later, for `place`.
    pub(crate) fn request(&self, request: NodeRequest, number: u64, place: usize) -> Option<Bytes> {
        let token = token::new(token::NODE_REQUEST, number, place);
        self.frontend.node.run(request, self.sink.clone(), token)
    }
}
