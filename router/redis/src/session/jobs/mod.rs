//! The ways in which a command is carried out. A command runs as one job at a time.
//!
//! | kind | for | starts after | holds back |
//! |---|---|---|---|
//! | [`one_range`] | `SET`, `HGET`, a script, … | calls to other ranges | nothing |
//! | | the last `GET` received | the same | writes to its key |
//! | | a script in an `EXEC`, of a client that tracks keys, or behind one that has needed other ranges | the same | all commands |
//! | | a try of a blocking command | the same | all commands |
//! | [`cross_range`] | keys in several ranges | all calls | all commands |
//! | [`batch`] | pipelined commands for several ranges | all calls | all commands |
//! | [`independent`] | either of these, if no sub-request needs the reply to another | all calls | all commands |
//! | [`keyspace_scan`], [`flush`] | `KEYS`, `SCAN`, `FLUSHALL`, … | all calls | all commands |
//! | [`download`] | a `GET` that has found a large string | all earlier replies | later commands |
//! | [`blocking`] | a `BLPOP` that has found nothing | its try | later commands |
//! | [`local_node_task`] | `WAIT`, `CONFIG SET`, … | all calls | all commands |
//! | | `PUBLISH` and other questions to all nodes | all calls | nothing; `MONITOR` and `CLIENT TRACKING` all |
//! | [`rdb_sync`] | `SYNC` | all calls | all commands |
//!
//! If pipelines are not ordered, a command on keys waits only for the calls that may have the same keys, and a script holds back all
//! commands.
//!
//! Each kind has a function `start`, which asks the [pipeline](super::pipeline) whether it may start and returns the
//! command's stage. [`Session::start`](super::Session::start) chooses the kind. From then on the session knows the job only
//! as a [`CommandJob`]. A job sees its own command and nothing else of the pipeline.
//!
//! An [`upload`] is no job: it precedes its command.

pub(crate) mod batch;
pub(crate) mod blocking;
pub(crate) mod blocking_read;
pub(crate) mod cross_range;
pub(crate) mod download;
pub(crate) mod flush;
pub(crate) mod gather;
pub(crate) mod independent;
pub(crate) mod info_keyspace;
pub(crate) mod keyspace_scan;
pub(crate) mod local_node_task;
pub(crate) mod one_range;
pub(crate) mod rdb_sync;
pub(crate) mod scan;
pub(crate) mod scan_cursor;
pub(crate) mod upload;
pub(crate) mod wait_queue;

use super::close::CloseState;
use super::pipeline::{KeysUsed, PendingCommand, PipelineBarrier};
use super::{ClientHandle, RedisFrontend};
use bytes::{Bytes, BytesMut};
use download::StreamedReply;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_proto::{EvaluatorId, ReplySink, Response};
use rangekv_router::dispatch::{CallId, CallOutcome, Dispatcher, RangeCall};
use rangekv_router::retry::RouterError;
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::run::TxnIo;
use std::sync::Arc;

/// A command that has started.
pub(crate) trait CommandJob: Send {
    /// Which commands may not start meanwhile. This does not change while the job runs. Most jobs are barriers.
    fn holds(&self) -> PipelineBarrier {
        PipelineBarrier::AllCommands
    }

    /// The keys that the job may read or write, as far as an earlier `GET` can be in flight beside it.
    fn uses(&self) -> KeysUsed {
        KeysUsed::AnyKey
    }

    /// Takes in a response. A job ignores responses to requests that it has not sent.
    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> JobStep;

    /// When [`on_timer`](Self::on_timer) has something to do. `_is_first`: all earlier commands are answered. A job that holds
    /// nothing back is asked once, when it starts. Some jobs leave their deadlines to the dispatcher or the process.
    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        None
    }

    /// Does what is due. It may be called at any time. A job that holds something back gets a call in each turn.
    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep;

    /// Whether the job has read nothing that will be part of the reply.
    fn only_waits(&self) -> bool {
        false
    }

    /// What the slow log shows in the place of the command's arguments.
    fn logged_as(&self) -> Option<&'static str> {
        None
    }
}

/// A response for a job.
pub(crate) enum JobInput {
    /// A call through the dispatcher has ended.
    Call(CallOutcome),
    /// The response with this token, to a request of some transaction across ranges.
    Transaction(u64, Response),
    /// This process has carried out a request. In an `EXEC`, `place` is the position of the command that has asked.
    OwnNode { place: usize, reply: Bytes },
    /// Another node has answered a question.
    OtherNode { place: usize, response: Response },
}

/// The next step of a job. All steps but the first end it.
pub(crate) enum JobStep {
    Running,
    /// Ranges have answered the whole command. The session decides whether that is the reply.
    Evaluated(RangeAnswer),
    Reply(Bytes),
    /// The reply, made from the answers of nodes. The slow log and the estimate of reply sizes leave it out.
    NodeReply(Bytes),
    /// The reply is a large string.
    Stream(Box<StreamedReply>),
    /// The command has had no effect. It waits for its turn again, and keeps its deadline.
    StartAgain,
    /// As `StartAgain`, but the deadlines of all waiting commands start anew.
    Woken,
    /// As `StartAgain`. Up to so many commands from this one on, as far as they have arrived, are not
    /// [grouped](super::pipeline::Pipeline::may_be_grouped).
    OneByOne(usize),
    /// So many commands from this one on are answered: by the elements of an array, or by an error that leaves their effect open.
    Members(usize, Result<RangeAnswer, RouterError>),
    /// The same, with a reply or such an error for each command.
    Replies(Vec<Result<Bytes, RouterError>>),
}

/// The parts of a session that a job may use.
pub(crate) struct JobContext<'a> {
    pub command: &'a mut PendingCommand,
    /// All earlier commands are answered.
    pub is_first: bool,
    pub frontend: &'a RedisFrontend,
    pub client: &'a ClientHandle,
    pub sink: &'a Arc<dyn ReplySink>,
    pub calls: &'a mut Dispatcher,
    pub ending: &'a mut CloseState,
    /// The replies that are ready. Only the job of the first command may add to them.
    pub replies: &'a mut BytesMut,
    pub now_ms: u64,
    pub stores: &'a dyn StoreSender,
}

/// A call for one page or chunk of a command. It waits for a busy range, so that the earlier ones were not in vain.
fn page_call(
    command: u64,
    part: u32,
    key: Bytes,
    read_only: bool,
    page: Bytes,
    deadline_ms: u64,
) -> RangeCall {
    let id = CallId { command, part };
    let mut call = RangeCall::new(id, key, EvaluatorId::REDIS, read_only, page, deadline_ms);
    call.waits_if_busy = true;
    call
}

impl<'a> JobContext<'a> {
    /// Asks the range of `key` for the command's next page. Returns the outcome if the page was read on this thread.
    fn read_page(&mut self, key: Bytes, page: Bytes, deadline_ms: u64) -> Option<CallOutcome> {
        self.calls.refresh();
        let route = self.calls.lookup(&key);
        let call = page_call(self.command.number, 0, key, true, page, deadline_ms);
        self.calls
            .start_for_outcome(call, route, self.now_ms, self.stores)
    }

    /// What a transaction across ranges may use.
    fn io(&self) -> TxnIo<'a> {
        TxnIo {
            now_ms: self.now_ms,
            stores: self.stores,
            sink: self.sink,
        }
    }
}
