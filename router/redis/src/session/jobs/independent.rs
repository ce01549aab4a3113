//! The job of commands over several ranges that need no replies of each other: `MGET`, `MSET`, `DEL`, most `EXEC`s, and most pipelines.
//!
//! If they only read, they make a [snapshot read](SnapshotRead). Otherwise they join the process's
//! [group commit](rangekv_router::txn::group_commit). Neither waits for an unknown leader or for long. So after a failure without effect
//! the commands start again, as a [transaction](super::cross_range) or a [batch](super::batch) of their own.

use super::cross_range::{is_exec, origin};
use super::{CommandJob, JobContext, JobInput, JobStep};
use crate::cross_range::execution::{CommandExecution, ExecutionStep, unreadable};
use crate::cross_range::member;
use crate::session::commands::array_of;
use crate::session::pipeline::{CommandStage, PendingCommand};
use crate::session::{Session, router_error};
use bytes::Bytes;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::exec;
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::table::action::RouterAction;
use rangekv_model_redis::table::cross_range_plan::CrossRangePlan;
use rangekv_model_redis::table::spec::{self, CommandFlags, CommandSpec};
use rangekv_proto::EvaluatorId;
use rangekv_router::retry::RouterError;
use rangekv_router::stores::StoreSender;
use rangekv_router::trace::TracedCalls;
use rangekv_router::txn::TxnFailure;
use rangekv_router::txn::group_commit::{self, GroupTicket, LOCK_KEYS_MAX};
use rangekv_router::txn::path_choice::{TxnPath, TxnPathInputs};
use rangekv_router::txn::snapshot_read::{SnapshotRead, SnapshotReplies};
use rangekv_router::txn::work::SubRequest;

/// The job of commands over several ranges that need no replies of each other, such as `MGET` and `MSET`.
pub(crate) struct IndependentTxnJob {
    access: IndependentMode,
    commands: Vec<CommandDivision>,
    is_pipeline: bool,
}

enum IndependentMode {
    Read(SnapshotRead),
    Write(GroupTicket),
}

/// The division of a command among ranges.
enum CommandDivision {
    Whole,
    /// Into so many sub-requests.
    SubRequests(Box<CommandExecution>, usize),
}

/// The facts about a request that begins with this command, before its keys are looked at. It counts as independent until
/// [`SubRequests::add`] finds a command that is not.
pub(super) fn facts(session: &Session, first: &PendingCommand) -> TxnPathInputs {
    TxnPathInputs {
        // A leader knows one author for a whole attempt.
        is_independent: session.tracking.author().is_none(),
        has_failed: first.state.is_some(),
        ..TxnPathInputs::default()
    }
}

/// Commands on their way to becoming a job.
#[derive(Default)]
pub(crate) struct SubRequests {
    facts: TxnPathInputs,
    sub_requests: Vec<SubRequest>,
    commands: Vec<CommandDivision>,
    lock_keys: usize,
    bytes: usize,
}

impl SubRequests {
    /// Without commands; `None` if even independent commands take another way with these facts.
    pub fn new(facts: TxnPathInputs) -> Option<SubRequests> {
        let may = matches!(facts.way(), TxnPath::SnapshotRead | TxnPath::GroupCommit);
        may.then(|| SubRequests {
            facts,
            ..SubRequests::default()
        })
    }

    /// The sub-requests of one command with these record keys, which may be an `EXEC`; `None` if they are not independent.
    pub fn of(
        session: &Session,
        command: &PendingCommand,
        keys: &[Bytes],
        now_ms: u64,
    ) -> Option<SubRequests> {
        let (spec, args, context) = (command.spec, &command.args, command.context);
        if keys.len() > LOCK_KEYS_MAX || args.len() > 3 * LOCK_KEYS_MAX {
            return None;
        }
        let is_contended = |key: &Bytes| session.frontend.transactions.conflicts.has(key, now_ms);
        let mut all = SubRequests::new(TxnPathInputs {
            is_contended: !spec.is_readonly() && keys.iter().any(is_contended),
            ..facts(session, command)
        })?;
        if !is_exec(spec) {
            all.add(session, (context.protocol, context.db), spec, args, keys)?;
            return Some(all);
        }
        exec::watched(args).filter(Vec::is_empty)?;
        for one in exec::commands(args)? {
            let spec =
                spec::lookup(&one.args[0]).filter(|spec| !exec::is_for_router(spec, &one.args))?;
            let keys = spec::record_keys(spec, one.db, &one.args);
            all.add(session, (one.protocol, one.db), spec, &one.args, &keys)?;
        }
        Some(all)
    }

    /// Adds a command with these record keys; `None` if it does not fit.
    pub fn add(
        &mut self,
        session: &Session,
        (protocol, db): (RespVersion, Database),
        spec: &'static CommandSpec,
        args: &[Bytes],
        keys: &[Bytes],
    ) -> Option<()> {
        self.lock_keys += keys.len();
        self.bytes += args.iter().map(Bytes::len).sum::<usize>();
        let fits = self.lock_keys <= LOCK_KEYS_MAX
            && self.bytes <= member::BYTES_MAX
            && matches!(spec.action, RouterAction::Forward | RouterAction::Get)
            && !spec.flags.contains(CommandFlags::BLOCKING)
            // Its value was uploaded ahead.
            && !InternalCommand::is_reserved(&args[0]);
        let routes = session.calls.routes();
        let (first, others) = keys.split_first().filter(|_| fits)?;
        let is_whole = others.is_empty()
            || routes
                .lookup(first)
                .is_some_and(|it| others.iter().all(|key| it.range.contains(key)));
        match spec.plan {
            // These may use keys that they don't name.
            CrossRangePlan::Script
            | CrossRangePlan::UnknownScript
            | CrossRangePlan::Sort
            | CrossRangePlan::BySession => return None,
            _ if is_whole => {
                let (write, command) = (!spec.is_readonly(), encode_command(protocol, db, args));
                let sub_request = SubRequest::new(keys.iter().cloned(), write, command);
                self.sub_requests.push(sub_request);
                self.commands.push(CommandDivision::Whole);
            }
            CrossRangePlan::JoinArrays | CrossRangePlan::AddIntegers | CrossRangePlan::SetPairs => {
                let (args, origin) = (args.to_vec(), origin(session, 0));
                let mut execution = Box::new(CommandExecution::new(
                    protocol, db, spec, args, false, origin,
                ));
                let ExecutionStep::Last(sub_requests) = execution.next(Vec::new(), routes) else {
                    return None;
                };
                self.commands
                    .push(CommandDivision::SubRequests(execution, sub_requests.len()));
                self.sub_requests.extend(sub_requests);
            }
            _ => return None,
        }
        Some(())
    }

    /// The job of the command with this number, and in a pipeline of those behind it. It begins with its first timer.
    pub fn start(
        self,
        session: &mut Session,
        number: u64,
        is_pipeline: bool,
        stores: &dyn StoreSender,
    ) -> Option<CommandStage> {
        let (mut facts, sub_requests) = (self.facts, self.sub_requests);
        let mark = session.calls.mark(number);
        if mark.is_some() {
            let mut asked = TracedCalls::default();
            let route = |it: &SubRequest| session.calls.lookup(&it.lock_keys[0].0);
            for route in sub_requests.iter().filter_map(route) {
                asked.note(route.range.id, route.leader?.store);
            }
            session.calls.note_asked(number, &asked);
        }
        sub_requests.first()?;
        facts.is_read_only = !sub_requests.iter().any(SubRequest::writes);
        let (evaluator, routes) = (EvaluatorId::REDIS, session.calls.routes());
        let access = match facts.way() {
            TxnPath::SnapshotRead => {
                IndependentMode::Read(SnapshotRead::new(evaluator, sub_requests, routes, stores)?)
            }
            TxnPath::GroupCommit => {
                let member = group_commit::IndependentTxn {
                    evaluator,
                    sub_requests,
                    may_be_forwarded: !is_pipeline,
                    timeout_ms: session.frontend.config.deadline_ms,
                    mark,
                };
                IndependentMode::Write(member.join(&session.frontend.transactions, &session.sink)?)
            }
            TxnPath::Sequencer | TxnPath::OwnAttempt(_) => return None,
        };
        Some(CommandStage::running(IndependentTxnJob {
            access,
            commands: self.commands,
            is_pipeline,
        }))
    }
}

impl IndependentTxnJob {
    fn step(&mut self, ended: Option<SnapshotReplies>, cx: &mut JobContext<'_>) -> JobStep {
        let replies = match ended {
            None => return JobStep::Running,
            Some(Ok(replies)) => self.merge(replies, cx),
            Some(Err(TxnFailure::Router(error))) => vec![Err(error); self.commands.len()],
            Some(Err(TxnFailure::Conflict(lock_key))) => {
                // Otherwise the frontend knows the lock key as contended, and the next start heeds that.
                if lock_key.is_empty() {
                    cx.command.state().needs_own_transaction = true;
                }
                return match self.access {
                    IndependentMode::Read(_) => JobStep::StartAgain,
                    IndependentMode::Write(_) => JobStep::Woken,
                };
            }
        };
        if self.is_pipeline {
            return JobStep::Replies(replies);
        }
        let reply = match replies.into_iter().collect::<Result<Vec<Bytes>, _>>() {
            Err(error) => router_error(&error),
            Ok(all) if is_exec(cx.command.spec) => array_of(cx.command.context.protocol, &all),
            Ok(mut all) => all.swap_remove(0),
        };
        JobStep::Evaluated(RangeAnswer::Done(reply))
    }

    /// The reply to each command, given those to all sub-requests.
    fn merge(&mut self, replies: Vec<Bytes>, cx: &JobContext) -> Vec<Result<Bytes, RouterError>> {
        let mut replies = replies.into_iter();
        let merge = |division: CommandDivision| match division {
            CommandDivision::Whole => replies.next().filter(|it| !it.is_empty()),
            CommandDivision::SubRequests(mut execution, count) => {
                let sub_replies: Vec<Bytes> = replies.by_ref().take(count).collect();
                if sub_replies.iter().any(Bytes::is_empty) {
                    return execution.certain();
                }
                match execution.next(sub_replies, cx.calls.routes()) {
                    ExecutionStep::Reply(reply) => Some(reply),
                    _ => Some(unreadable()),
                }
            }
        };
        let lost = || RouterError::ReplyLost("a leader was lost".into());
        let replies = self.commands.drain(..).map(merge);
        replies.map(|it| it.ok_or_else(lost)).collect()
    }
}

impl CommandJob for IndependentTxnJob {
    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> JobStep {
        let JobInput::Transaction(token, response) = heard else {
            return JobStep::Running;
        };
        let ended = match &mut self.access {
            IndependentMode::Read(read) => {
                read.on_response(token, response, &cx.frontend.transactions, cx.io())
            }
            IndependentMode::Write(ticket) => ticket.take(token),
        };
        self.step(ended, cx)
    }

    /// The group commit keeps the timers of its members.
    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        match &self.access {
            IndependentMode::Read(read) => Some(read.next_timer()),
            IndependentMode::Write(_) => None,
        }
    }

    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        let IndependentMode::Read(read) = &mut self.access else {
            return JobStep::Running;
        };
        let ended = read.on_timer(&cx.frontend.transactions, cx.io());
        self.step(ended, cx)
    }
}
