//! The job of `SYNC`, as `redis-cli --rdb` sends it. The process makes an RDB file, and the job passes its bytes on as the client reads.
//!
//! No stream of writes follows the file. So a client must have said that it wants none: a replica would ask for files without end.

use super::{CommandJob, JobContext, JobInput, JobStep};
use crate::session::Session;
use crate::session::pipeline::{CommandStage, KeysUsed, PendingCommand, StartCondition};
use bytes::Bytes;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply;
use rangekv_net::audit::AuditOutcome;
use std::sync::mpsc::{Receiver, TryRecvError};

/// The job fills the buffer of replies up to so many bytes,
const BUFFERED_BYTES: usize = 4 << 20;
/// and looks for more after so many ms.
const POLL_INTERVAL_MS: u64 = 5;

pub(crate) const NO_STREAM: &str = "is not supported: a cluster has many ranges, and no single stream of writes that a replica of \
                                    Redis could follow. `redis-cli --rdb` and `rangekv export` write an RDB file";

/// The options that a client has set with `REPLCONF`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplconfOptions {
    /// `rdb-only 1`.
    is_only_file: bool,
    /// `rdb-filter-only functions`.
    is_only_functions: bool,
}

impl ReplconfOptions {
    /// Answers `REPLCONF`.
    pub fn configure(&mut self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let (pairs, []) = args[1..].as_chunks() else {
            return Err(CommandError::Syntax.to_reply());
        };
        for [name, value] in pairs {
            let [name, value] = [name, value].map(|it| it.to_ascii_lowercase());
            match (&name[..], &value[..]) {
                // A file with its length needs no capability.
                (b"capa", _) => {}
                (b"rdb-only", flag @ (b"0" | b"1")) => self.is_only_file = flag == b"1",
                (b"rdb-filter-only", b"functions") => self.is_only_functions = true,
                _ => return Err(reply::error(&format!("ERR REPLCONF {NO_STREAM}"))),
            }
        }
        Ok(reply::ok())
    }
}

/// The job of `SYNC`, which streams an RDB file to the client.
pub(crate) struct RdbSyncJob {
    chunks: Receiver<Bytes>,
    due_ms: u64,
}

impl RdbSyncJob {
    pub(crate) fn start(session: &mut Session, command: &PendingCommand) -> CommandStage {
        let wanted = session.state.snapshot;
        if !wanted.is_only_file {
            let failed = AuditOutcome::Failed("ERR");
            session.audit_now(&session.login.user.name, "sync", b"", failed);
            return CommandStage::Done(reply::error(&format!("ERR SYNC {NO_STREAM}")));
        }
        if !session.may_start(command, StartCondition::AllCalls) {
            return CommandStage::Waiting;
        }
        // Before the first byte leaves: a client can put off the end for as long as it likes.
        let object = ["all keys", "functions"][usize::from(wanted.is_only_functions)].as_bytes();
        session.audit_now(&session.login.user.name, "sync", object, AuditOutcome::Done);
        match session.frontend.node.snapshot(wanted.is_only_functions) {
            Some(chunks) => CommandStage::running(RdbSyncJob { chunks, due_ms: 0 }),
            None => CommandStage::Done(reply::error("ERR this process is no part of a cluster")),
        }
    }
}

impl CommandJob for RdbSyncJob {
    fn uses(&self) -> KeysUsed {
        KeysUsed::NoKey
    }

    fn on_response(&mut self, _: JobInput, _: &mut JobContext<'_>) -> JobStep {
        JobStep::Running
    }

    fn next_timer(&self, is_first: bool) -> Option<u64> {
        is_first.then_some(self.due_ms)
    }

    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        self.due_ms = cx.now_ms + POLL_INTERVAL_MS;
        while cx.is_first && cx.replies.len() < BUFFERED_BYTES {
            match self.chunks.try_recv() {
                Ok(chunk) => cx.replies.extend_from_slice(&chunk),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => {
                    // As in Redis. The client also notices a file that is cut short by that.
                    cx.ending.is_closing = true;
                    return JobStep::NodeReply(Bytes::new());
                }
            }
        }
        JobStep::Running
    }
}
