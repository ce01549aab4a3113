//! The job of a command whose keys lie in several ranges: it runs as a [transaction](rangekv_router::txn).
//!
//! [`crate::cross_range`] cuts the command into the ranges' shares, and runs its scripts. The requests go past the
//! [`Dispatcher`](rangekv_router::dispatch::Dispatcher), which would send some of them twice. So no request stream keeps their order,
//! and the job is a barrier.

use super::batch::PipelineBatch;
use super::independent::SubRequests;
use super::{CommandJob, JobContext, JobInput, JobStep, blocking_read};
use crate::cross_range::{
    CrossRangeCommands, KeyVersionKind, KeyVersionsRead, TxnEvalInputs, member,
};
use crate::session::pipeline::{CommandContext, CommandStage, PendingCommand, StartCondition};
use crate::session::{Session, router_error};
use bytes::Bytes;
use rangekv_model_redis::command_codec::DecodedCommand;
use rangekv_model_redis::events::EventClasses;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::table::action::{RouterAction, TransactionCommand};
use rangekv_model_redis::table::cross_range_plan::CrossRangePlan;
use rangekv_model_redis::table::spec::{self, CommandGroup, CommandScope, CommandSpec};
use rangekv_model_redis::{exec, reply};
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::batch::TxnBatch;
use rangekv_router::txn::path_choice::{AttemptStrategy, TxnPath, TxnPathInputs};
use rangekv_router::txn::run::{TxnIo, TxnResult};
use rangekv_router::txn::work::{TxnWork, WorkName};
use rangekv_router::txn::{TxnCoordinator, TxnFailure};

/// The job of a command, or of pipelined commands, with a transaction across ranges of their own.
pub(crate) struct CrossRangeJob {
    run: TxnCoordinator,
    pipeline: Option<PipelineBatch>,
}

impl CrossRangeJob {
    /// The job of the command with this number. It begins with its first timer.
    pub(super) fn new(
        session: &Session,
        number: u64,
        work: Box<dyn TxnWork>,
        deadline_ms: u64,
        pipeline: Option<PipelineBatch>,
    ) -> Self {
        let mut run = TxnCoordinator::new(session.frontend.transactions.clone(), work, deadline_ms);
        run.trace(session.calls.mark(number));
        run.charge_to(session.login.tag);
        CrossRangeJob { run, pipeline }
    }

    /// Begins the transaction of a command with these record keys.
    pub(crate) fn start(
        session: &mut Session,
        command: &PendingCommand,
        keys: Vec<Bytes>,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        let (spec, args) = (command.spec, &command.args);
        // A pattern, a script or a keyspace scan may use more keys.
        let is_open = args.iter().any(|arg| arg.contains(&b'*'))
            || runs_scripts(spec, args)
            || scans_keyspace(spec, args);
        let waits_for = if is_open {
            StartCondition::AllCalls
        } else {
            StartCondition::RangesOf(&keys)
        };
        if !session.may_start(command, waits_for) {
            return CommandStage::Waiting;
        }
        let sub_requests = SubRequests::of(session, command, &keys, now_ms);
        if let Some(stage) =
            sub_requests.and_then(|it| it.start(session, command.number, false, stores))
        {
            return stage;
        }
        let key_count = keys.len();
        let Some(work) = work(session, command, keys, now_ms) else {
            return CommandStage::Done(reply::error("ERR malformed transaction"));
        };
        let mut job = CrossRangeJob::new(session, command.number, work, command.deadline_ms, None);
        if let Err(failure) = job.run.reserve_for_keys(key_count, stores) {
            return CommandStage::Done(reply_of(Err(failure)));
        }
        let io = TxnIo {
            now_ms,
            stores,
            sink: &session.sink,
        };
        match job.run.begin(io) {
            Some(ended) => {
                CommandStage::Done(session.reply_in(RangeAnswer::decode(reply_of(ended))))
            }
            None => CommandStage::running(job),
        }
    }

    fn step(&self, ended: Option<TxnResult>, cx: &mut JobContext<'_>) -> JobStep {
        let Some(ended) = ended else {
            return JobStep::Running;
        };
        let command = &mut *cx.command;
        if self.pipeline.is_none() && blocking_read::has_open_end(command.spec, &command.args) {
            return blocking_read::ends_known(&mut command.args, reply_of(ended));
        }
        cx.calls.note_asked(command.number, self.run.asked());
        match &self.pipeline {
            Some(pipeline) => pipeline.end(ended, cx),
            None => JobStep::Evaluated(RangeAnswer::decode(reply_of(ended))),
        }
    }
}

impl CommandJob for CrossRangeJob {
    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> JobStep {
        let JobInput::Transaction(token, response) = heard else {
            return JobStep::Running;
        };
        let ended = self.run.on_response(token, response, cx.io());
        self.step(ended, cx)
    }

    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        Some(self.run.next_timer())
    }

    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        let ended = self.run.on_timer(cx.io());
        self.step(ended, cx)
    }
}

/// What the transaction of a command does; `None` if it is a malformed `EXEC`.
fn work(
    session: &Session,
    command: &PendingCommand,
    keys: Vec<Bytes>,
    now_ms: u64,
) -> Option<Box<dyn TxnWork>> {
    let (spec, args, frontend) = (command.spec, &command.args, session.frontend.clone());
    let CommandContext { db, protocol, .. } = command.context;
    let origin = origin(session, command.number);
    let commands = if is_exec(spec) {
        CrossRangeCommands::exec(frontend, protocol, args, origin)?
    } else if spec.action == RouterAction::Multi(TransactionCommand::Watch) {
        let read = KeyVersionsRead::new(KeyVersionKind::Stamp, db, keys);
        return Some(Box::new(read));
    } else if blocking_read::has_open_end(spec, args) {
        let ends = KeyVersionsRead::new(KeyVersionKind::StreamEnd, db, keys);
        return Some(Box::new(ends));
    } else {
        CrossRangeCommands::one(frontend, protocol, db, spec, args.clone(), origin)
    };
    let name = commands.profile().name;
    let is_predictable =
        name.is_some_and(|name| may_predict(session, &name, now_ms)) && commands.fit_batch();
    Some(own_work(session, commands, is_predictable))
}

/// The work of commands that are not independent. Its run finds out whether their keys are contended.
pub(super) fn own_work(
    session: &Session,
    commands: CrossRangeCommands,
    is_predictable: bool,
) -> Box<dyn TxnWork> {
    let facts = TxnPathInputs {
        is_predictable,
        ..TxnPathInputs::default()
    };
    if facts.way() != TxnPath::OwnAttempt(AttemptStrategy::Speculative) {
        return Box::new(commands);
    }
    let transactions = session.frontend.transactions.clone();
    Box::new(TxnBatch::of_one(transactions, Box::new(commands)))
}

/// Whether a script of this name runs on predicted replies, and not step by step.
pub(super) fn may_predict(session: &Session, name: &WorkName, now_ms: u64) -> bool {
    let unpredictable = &session.frontend.transactions.unpredictable;
    !unpredictable.has(name, now_ms)
}

/// Whether a command is a script that needs a coordinator, although its declared keys may lie in one range: its range has said so,
/// or the same script has just met others in a transaction.
#[inline]
pub(crate) fn reaches_out(session: &Session, command: &PendingCommand, now_ms: u64) -> bool {
    let is_contended = |name: WorkName| session.frontend.transactions.conflicts.has(&name, now_ms);
    let state = command.state.as_ref();
    state.is_some_and(|it| it.needs_other_ranges)
        || command.spec.plan == CrossRangePlan::Script
            && member::name(command.spec, &command.args).is_some_and(is_contended)
            && is_split(session, command.context.db)
}

/// Whether the keys of a database lie in several ranges.
fn is_split(session: &Session, db: Database) -> bool {
    let span = db.span();
    session.calls.routes().span(&span.start, &span.end).len() > 1
}

/// What the transaction of the command with this number is given.
pub(super) fn origin(session: &Session, number: u64) -> TxnEvalInputs {
    let subscriptions = &session.frontend.pubsub.peer_subscriptions;
    TxnEvalInputs {
        unix_us: session.frontend.node.unix_micros(),
        seed: session.seed.wrapping_mul(number | 1),
        author: session.tracking.author().unwrap_or(0),
        is_monitored: subscriptions.is_monitored(),
        reports_misses: subscriptions.classes().has(EventClasses::MISS),
    }
}

/// Whether a command may use keys of other ranges that it has not named: a `SORT`, a script, or a transaction.
pub(crate) fn may_reach_out(spec: &CommandSpec) -> bool {
    spec.is_sort() || spec.group == CommandGroup::Scripting || is_exec(spec)
}

/// Whether a command runs scripts, which may use keys that they don't name.
pub(crate) fn runs_scripts(spec: &CommandSpec, args: &[Bytes]) -> bool {
    is_or_has(spec, args, |spec, _| spec.group == CommandGroup::Scripting)
}

/// Whether a command is of a kind, or is a transaction with such a command. `kind` gets the command and its first argument.
pub(crate) fn is_or_has(
    spec: &CommandSpec,
    args: &[Bytes],
    kind: impl Fn(&CommandSpec, &[u8]) -> bool,
) -> bool {
    if is_exec(spec) {
        return exec::has(args, kind);
    }
    kind(spec, args.get(1).map_or(&[], |first| first))
}

/// Whether a command is a transaction with `KEYS`, `FLUSHDB` or the like.
pub(crate) fn scans_keyspace(spec: &CommandSpec, args: &[Bytes]) -> bool {
    is_exec(spec) && exec::has(args, |spec, _| spec.scope == CommandScope::Keyspace)
}

/// Whether this is a transaction on its way to ranges.
pub(crate) fn is_exec(spec: &CommandSpec) -> bool {
    std::ptr::eq(spec, &exec::READS) || std::ptr::eq(spec, &exec::WRITES)
}

/// Whether a transaction has a `SORT` with a pattern.
pub(crate) fn sorts(args: &[Bytes]) -> bool {
    let has_star = |arg: &Bytes| arg.contains(&b'*');
    let is_open = |command: &DecodedCommand| {
        let spec = spec::lookup(&command.args[0]);
        spec.is_some_and(CommandSpec::is_sort) && command.args.iter().any(has_star)
    };
    args.iter().any(has_star) && exec::commands(args).is_some_and(|all| all.iter().any(is_open))
}

/// The record keys that decide whether a command lies in one range.
pub(crate) fn record_keys(spec: &CommandSpec, db: Database, args: &[Bytes]) -> Vec<Bytes> {
    if spec.may_have_several_keys(args.len()) {
        spec::record_keys(spec, db, args)
    } else {
        Vec::new()
    }
}

fn reply_of(ended: TxnResult) -> Bytes {
    match ended {
        Ok(reply) => reply,
        Err(TxnFailure::Router(error)) => router_error(&error),
        Err(TxnFailure::Conflict(_)) => reply::error(
            "TRYAGAIN Another transaction holds a key of this command, nothing was written",
        ),
    }
}
