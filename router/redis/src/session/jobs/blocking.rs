//! The job of a `BLPOP`, or one of its kin, that has found nothing.
//!
//! A blocking command is sent like any other. If there is nothing, the leaders of its keys are asked to answer when one of
//! them has been written ([`CrossRangeWait`]). Then the command wakes up ([`BlockedWait::step`]), and is sent again. So an element is only
//! taken for a client that can still get it, and whoever comes first gets it.
//!
//! A command that follows its own connection's write to one of its keys [waits first](BlockedWait::before_try). Otherwise it would be
//! faster than the clients that this write has woken. Clients that wait for the same keys [share their requests](super::wait_queue).
//!
//! A leader keeps its waiters in memory only. If it stops leading, it refuses their requests. If it dies, they time out.
//! In both cases the wait's [`TxnCoordinator`] asks the new leader, which answers at once if there is something to take. So a write
//! during a leader change is not missed.
//!
//! As in Redis, a command that waits does not mind a key of another type. It gets `WRONGTYPE` only if there is something to
//! take as well, as when the destination of a `BLMOVE` is a string. The error does not say which key it means, so a move then asks
//! for the lengths of both.

use super::wait_queue::WaitTicket;
use super::{CommandJob, JobContext, JobInput, JobStep, blocking_read, gather};
use crate::cross_range::CrossRangeWait;
use crate::session::commands::clients::{BlockedGuard, ClientHandle, UnblockMode};
use crate::session::pipeline::{
    CommandContext, CommandStage, KeysUsed, PendingCommand, PipelineBarrier, StartCondition,
};
use crate::session::recent_pushes::PushLocation;
use crate::session::{LastWrite, Session};
use bytes::Bytes;
use rangekv_model::eval::WOKEN;
use rangekv_model_redis::blocking::{self, kind_of, may_block, sources};
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::internal::raw_reads;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::layout::value::ValueKind;
use rangekv_model_redis::range_answer::ReplyCategory;
use rangekv_model_redis::reply;
use rangekv_router::dispatch::CallOutcome;
use rangekv_router::txn::TxnCoordinator;
use rangekv_router::txn::run::TxnResult;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A command without a timeout waits so long, in milliseconds.
const FOR_EVER_MS: u64 = u64::MAX / 4;

/// The error of `CLIENT UNBLOCK … ERROR`.
pub(crate) const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

/// `WRONGTYPE` ends a wait if so many tries in a row have met it, although the leader had just seen something to take. One
/// is no proof, as the key may have changed in between.
const WRONG_TYPES_MAX: u8 = 3;

/// A command that stands by tries after so many milliseconds, unless another one has found its keys empty. So it hears of a key of
/// another type.
const UNTRIED_MS: u64 = 500;

/// A watcher that is woken while enough others of its wait queue try offers its turn again after so many milliseconds.
const PASS_AGAIN_MS: u64 = 10;

/// The state of a blocking command from its first wait to its reply.
pub(crate) struct BlockingState {
    since_ms: u64,
    until_ms: u64,
    /// The tries in a row, a running one included, that [count](WRONG_TYPES_MAX) if they meet `WRONGTYPE`.
    wrong_types: u8,
    /// As in [`BlockedWait`], at the end of the last wait.
    has_tried: bool,
    _waits: BlockedGuard,
}

/// One wait, between two tries.
pub(crate) struct BlockedWait {
    since_ms: u64,
    until_ms: u64,
    /// A try has found nothing. Only then may the wait end with that reply.
    has_tried: bool,
    /// `None` until the leaders are asked.
    run: Option<TxnCoordinator>,
    /// How a watcher's run has ended, while no client may try. The leaders are not asked again meanwhile.
    deferred: Option<TxnResult>,
    /// When there is something to do. It ends a run, even if leaders that are at work have given that more time.
    timer_ms: u64,
    /// After a move's `WRONGTYPE`: the positions of the keys whose types are still to be read, last first.
    unread_keys: &'static [usize],
    is_reading_type: bool,
}

/// The positions of a move's keys among its arguments.
const SOURCE: usize = 1;
const DESTINATION: usize = 2;

fn blocking_of(command: &mut PendingCommand) -> Option<&mut BlockingState> {
    command.state.as_mut()?.blocking.as_mut()
}

fn ticket_of(command: &mut PendingCommand) -> Option<&mut WaitTicket> {
    command.state.as_mut()?.ticket.as_mut()
}

/// No try begins before this time.
fn paused_until_ms(cx: &mut JobContext<'_>) -> u64 {
    ticket_of(cx.command).map_or(0, |ticket| ticket.paused_until_ms())
}

impl BlockedWait {
    /// Takes in the reply to a try. Returns whether a wait follows it.
    #[inline]
    pub(crate) fn follows(command: &mut PendingCommand, reply: &[u8]) -> bool {
        if !may_block(command.spec, &command.args) {
            return false;
        }
        let verdict = ReplyCategory::of(reply);
        match blocking_of(command) {
            Some(blocking) if verdict == ReplyCategory::WrongType => {
                blocking.wrong_types < WRONG_TYPES_MAX
            }
            Some(blocking) => {
                blocking.wrong_types = 0;
                verdict == ReplyCategory::Nothing
            }
            None => verdict == ReplyCategory::Nothing,
        }
    }

    /// The stage of a blocking command that is about to start, unless it begins with a try. It waits first behind its connection's
    /// own write, and behind those who stand by in its wait queue.
    pub(crate) fn before_try(
        session: &mut Session,
        command: &mut PendingCommand,
        now_ms: u64,
    ) -> Option<CommandStage> {
        let (spec, CommandContext { db, protocol, .. }) = (command.spec, command.context);
        let reads_streams = kind_of(spec) == ValueKind::Stream;
        if reads_streams || command.state.is_some() || !session.ending.may_wait() {
            return None;
        }
        let keys = sources(spec, db, &command.args);
        let is_valid = |args: &[Bytes]| {
            let reply = raw_reads::evaluate_over(&BTreeMap::new(), protocol, db, args);
            ReplyCategory::of(&reply) == ReplyCategory::Nothing
        };
        let is_own = |write: &LastWrite| match &write.pushed {
            PushLocation::Nowhere => false,
            PushLocation::At(key) => keys.contains(key),
            PushLocation::Anywhere => true,
        };
        if session.last_write.as_ref().is_some_and(is_own) && is_valid(&command.args) {
            if !session.may_start(command, StartCondition::AllCalls) {
                return Some(CommandStage::Waiting);
            }
            return Some(BlockedWait::start(command, &session.client, None, now_ms));
        }
        // Another client's try must not count for it while its earlier commands are under way.
        if keys.len() < 2 || !session.calls.is_idle() || !is_valid(&command.args) {
            return None;
        }
        let ranges = gather::group_all(session.calls.routes(), &keys).len();
        let queues = &session.frontend.wait_queues;
        let mut ticket = queues.join(kind_of(spec), keys, ranges);
        let skips = ticket.skip_try(&session.client, now_ms);
        command.state().ticket = Some(ticket);
        skips.then(|| BlockedWait::start(command, &session.client, None, now_ms))
    }

    /// Lets a command wait, after a try with this reply or before its first. Its timeout runs from its first wait.
    pub(crate) fn start(
        command: &mut PendingCommand,
        client: &Arc<ClientHandle>,
        reply: Option<&[u8]>,
        now_ms: u64,
    ) -> CommandStage {
        let timeout_ms = match blocking::timeout_ms(&command.args) {
            Ok(0) | Err(_) => FOR_EVER_MS,
            Ok(timeout_ms) => timeout_ms.min(FOR_EVER_MS),
        };
        let state = command.state();
        let blocking = state.blocking.get_or_insert_with(|| BlockingState {
            since_ms: now_ms,
            until_ms: now_ms.saturating_add(timeout_ms),
            wrong_types: 0,
            has_tried: false,
            _waits: client.begin_wait(),
        });
        let (since_ms, until_ms) = (blocking.since_ms, blocking.until_ms);
        if let (Some(ticket), Some(reply)) = (ticket_of(command), reply) {
            let is_empty = ReplyCategory::of(reply) == ReplyCategory::Nothing;
            ticket.wait(client, since_ms, is_empty, now_ms);
        }
        let is_wrong_move = blocking::moves(command.spec)
            && reply.is_some_and(|it| ReplyCategory::of(it) == ReplyCategory::WrongType);
        CommandStage::running(BlockedWait {
            since_ms,
            until_ms,
            has_tried: reply.is_some(),
            run: None,
            deferred: None,
            timer_ms: 0,
            unread_keys: if is_wrong_move {
                &[SOURCE, DESTINATION]
            } else {
                &[]
            },
            is_reading_type: false,
        })
    }

    /// Asks for the length of the list at an argument.
    fn read_type(&mut self, at: usize, cx: &mut JobContext<'_>) -> JobStep {
        let (db, key) = (cx.command.context.db, cx.command.args[at].clone());
        let record_key = keys::record_key(db, &key);
        let length = encode_command(RespVersion::Resp2, db, &["LLEN".into(), key]);
        let deadline_ms = cx.now_ms + cx.frontend.config.deadline_ms;
        (self.is_reading_type, self.timer_ms) = (true, u64::MAX);
        let outcome = cx.read_page(record_key, length, deadline_ms);
        outcome.map_or(JobStep::Running, |it| self.on_type(it))
    }

    /// Ends the wait if the destination has another type, and the source has not.
    fn on_type(&mut self, outcome: CallOutcome) -> JobStep {
        let is_wrong = |it: Bytes| ReplyCategory::of(&it) == ReplyCategory::WrongType;
        (self.is_reading_type, self.timer_ms) = (false, 0);
        self.unread_keys = match (self.unread_keys.last(), outcome.result.map(is_wrong)) {
            (Some(&DESTINATION), Ok(true)) => &[SOURCE],
            (Some(&SOURCE), Ok(false)) => {
                return JobStep::Reply(CommandError::WrongType.to_reply());
            }
            _ => &[],
        };
        JobStep::Running
    }

    /// Asks the leaders of the command's keys to answer when there is something to take.
    fn ask_leaders(&mut self, cx: &mut JobContext<'_>) -> Option<TxnResult> {
        let others_since_ms = ticket_of(cx.command).and_then(|ticket| ticket.others_since_ms());
        let since_ms = self.since_ms.min(others_since_ms.unwrap_or(u64::MAX));
        let (spec, args) = (cx.command.spec, &cx.command.args);
        let keys = sources(spec, cx.command.context.db, args);
        let transactions = cx.frontend.transactions.clone();
        let waited_ms = self.has_tried.then_some(cx.now_ms.saturating_sub(since_ms));
        let wait = CrossRangeWait::new(keys, kind_of(spec), transactions.next_id(), waited_ms);
        let wait = blocking_read::for_entries(wait, spec, args);
        self.timer_ms = blocking_read::next_try_ms(args, cx.now_ms).min(self.until_ms);
        let run = TxnCoordinator::new(transactions, Box::new(wait), self.timer_ms);
        self.run.insert(run).begin(cx.io())
    }

    /// Wakes the command up if the wait has ended, for whatever reason. The next try shows whether there is something.
    fn step(&mut self, ended: Option<TxnResult>, cx: &mut JobContext<'_>) -> JobStep {
        let Some(ended) = ended else {
            return JobStep::Running;
        };
        if self.has_tried && cx.now_ms >= self.until_ms {
            return JobStep::Reply(nothing(cx));
        }
        let paused_until_ms = paused_until_ms(cx);
        let (deferred, timer_ms) = if cx.now_ms < paused_until_ms {
            (Some(ended), paused_until_ms)
        } else {
            match ticket_of(cx.command).and_then(|ticket| ticket.pass_turn()) {
                Some(true) => (None, cx.now_ms),
                Some(false) => (Some(ended), cx.now_ms + PASS_AGAIN_MS),
                None => return self.wake(ended.is_ok_and(|reply| reply != WOKEN), cx),
            }
        };
        (self.run, self.deferred) = (None, deferred);
        self.timer_ms = timer_ms.min(self.until_ms);
        JobStep::Running
    }

    /// Ends the wait for another try. `has_seen_something`: a leader has seen something to take.
    fn wake(&self, has_seen_something: bool, cx: &mut JobContext<'_>) -> JobStep {
        if let Some(blocking) = blocking_of(cx.command) {
            blocking.has_tried = self.has_tried;
            blocking.wrong_types = match (self.has_tried, has_seen_something) {
                // The first try counts whatever it meets.
                (false, _) => WRONG_TYPES_MAX,
                (true, true) => blocking.wrong_types + 1,
                (true, false) => 0,
            };
        }
        ticket_of(cx.command)
            .into_iter()
            .for_each(WaitTicket::try_again);
        JobStep::Woken
    }

    /// Does what is due for a command that stands by in its wait queue.
    fn stand_by(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        let ticket = ticket_of(cx.command).expect("it stands by");
        let is_called = ticket.is_called();
        self.has_tried |= ticket.has_seen_empty();
        let paused_until_ms = paused_until_ms(cx);
        self.timer_ms = if self.has_tried {
            self.until_ms
        } else {
            self.until_ms.min(self.since_ms + UNTRIED_MS)
        };
        match cx.now_ms >= self.timer_ms {
            true if self.has_tried => JobStep::Reply(nothing(cx)),
            false if !is_called => JobStep::Running,
            false if cx.now_ms < paused_until_ms => {
                self.timer_ms = self.timer_ms.min(paused_until_ms);
                JobStep::Running
            }
            _ => self.wake(false, cx),
        }
    }
}

impl CommandJob for BlockedWait {
    /// The wait may last for ever and has no effect. So an earlier command that has to start again does not wait for it.
    fn holds(&self) -> PipelineBarrier {
        PipelineBarrier::LaterCommands
    }

    fn uses(&self) -> KeysUsed {
        KeysUsed::ItsKeys
    }

    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> JobStep {
        match (heard, &mut self.run) {
            (JobInput::Transaction(token, response), Some(run)) => {
                let ended = run.on_response(token, response, cx.io());
                self.step(ended, cx)
            }
            (JobInput::Call(outcome), _) if self.is_reading_type => self.on_type(outcome),
            _ => JobStep::Running,
        }
    }

    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        let of_run = self.run.as_ref().map_or(u64::MAX, |run| run.next_timer());
        Some(self.timer_ms.min(of_run))
    }

    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        match self.unread_keys.last() {
            Some(_) if self.is_reading_type => return JobStep::Running,
            Some(at) => return self.read_type(*at, cx),
            None => {}
        }
        if let Some(reply) = interruption(cx) {
            if let Some(run) = &mut self.run {
                run.abandon(cx.io());
            }
            // A client that has only stopped sending gets its one try.
            let is_due = !self.has_tried && cx.client.interruption().is_none();
            return if is_due {
                self.wake(false, cx)
            } else {
                JobStep::Reply(reply)
            };
        }
        if ticket_of(cx.command).is_some_and(|ticket| ticket.stands_by()) {
            return self.stand_by(cx);
        }
        let ended = match &mut self.run {
            Some(run) => match run.on_timer(cx.io()) {
                None if cx.now_ms >= self.timer_ms => {
                    run.abandon(cx.io());
                    Some(Ok(WOKEN))
                }
                ended => ended,
            },
            None if cx.now_ms < self.timer_ms => None,
            None if cx.now_ms >= self.until_ms => Some(Ok(WOKEN)),
            None => self.deferred.take().or_else(|| self.ask_leaders(cx)),
        };
        self.step(ended, cx)
    }

    fn only_waits(&self) -> bool {
        true
    }
}

/// The reply when the timeout is over.
fn nothing(cx: &JobContext<'_>) -> Bytes {
    reply::nil_array(cx.command.context.protocol)
}

/// The reply to a command that shall not wait any longer, because its client has gone, or `CLIENT UNBLOCK` says so.
fn interruption(cx: &JobContext<'_>) -> Option<Bytes> {
    match cx.client.interruption() {
        Some(UnblockMode::Error) => Some(reply::error(UNBLOCKED)),
        how => (how.is_some() || !cx.ending.may_wait()).then(|| nothing(cx)),
    }
}
