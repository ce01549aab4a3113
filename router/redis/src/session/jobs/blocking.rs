//! The job of a `BLPOP`, or one of its kin, that has found nothing.
//!
//! A blocking command is sent like any other. If there is nothing, the leaders of its keys are asked to answer when one of
//! them has been written ([`Wait`]). Then the command wakes up ([`Blocked::step`]), and is sent again. So an element is only
//! taken for a client that can still get it, and whoever comes first gets it.
//!
//! A command that follows its own connection's write to one of its keys [waits first](Blocked::waits_first). Otherwise it would be
//! faster than the clients that this write has woken.
//!
//! A leader keeps its waiters in memory only. If it stops leading, it refuses their requests. If it dies, they time out.
//! In both cases the wait's [`Run`] asks the new leader, which answers at once if there is something to take. So a write
//! during a leader change is not missed.
//!
//! As in Redis, a command that waits does not mind a key of another type. It gets `WRONGTYPE` only if there is something to
//! take as well, as when the destination of a `BLMOVE` is a string.

use super::{follow, Job, JobContext, JobInput, Step};
use crate::cross_range::Wait;
use crate::session::commands::clients::{Client, Interruption, Waits};
use crate::session::pipeline::{Holds, KeysUsed, Pending, Stage};
use crate::session::{LastWrite, Session};
use bytes::Bytes;
use rangekv_model::eval::WOKEN;
use rangekv_model_redis::answer::Verdict;
use rangekv_model_redis::internal::records;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::layout::value::Kind;
use rangekv_model_redis::table::plan::Plan;
use rangekv_model_redis::table::spec::{self, Flags, Group, Spec};
use rangekv_model_redis::types::stream::follow::Follow;
use rangekv_model_redis::{blocking, reply};
use rangekv_proto::ClusterVersion;
use rangekv_router::txn::run::Ended;
use rangekv_router::txn::Run;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A command without a timeout waits so long, in milliseconds.
const FOR_EVER_MS: u64 = u64::MAX / 4;

/// The error of `CLIENT UNBLOCK … ERROR`.
pub(crate) const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

/// `WRONGTYPE` ends a wait if so many tries in a row have met it, although the leader had just seen something to take. One
/// is no proof, as the key may have changed in between.
const WRONG_TYPES_MAX: u8 = 3;

/// What a blocking command remembers from its first wait to its reply.
pub(crate) struct Blocking {
    since_ms: u64,
    until_ms: u64,
    /// The tries in a row, a running one included, that [count](WRONG_TYPES_MAX) if they meet `WRONGTYPE`.
    wrong_types: u8,
    _waits: Waits,
}

/// One wait, between two tries.
pub(crate) struct Blocked {
    since_ms: u64,
    until_ms: u64,
    /// A try has found nothing. Only then may the wait end with that reply.
    has_tried: bool,
    /// `None` until the leaders are asked.
    run: Option<Run>,
}

/// Whether the command waits if there is nothing.
#[inline]
pub(crate) fn may_block(spec: &Spec, args: &[Bytes]) -> bool {
    // `WAIT` and `WAITAOF` wait for replicas, not for keys.
    let never_waits = spec.group == Group::Generic
        || spec.group == Group::Stream && Follow::parse(args).is_none();
    spec.flags.contains(Flags::BLOCKING) && !never_waits
}

/// The record keys whose writes may give a blocking command something.
fn sources(spec: &Spec, db: u8, args: &[Bytes]) -> Vec<Bytes> {
    let moves = matches!(spec.plan, Plan::MoveElement | Plan::MoveLastElement);
    let keys = spec::keys(spec, args).take(if moves { 1 } else { usize::MAX });
    keys.map(|index| keys::record_key(db, &args[index]))
        .collect()
}

fn blocking_of(command: &mut Pending) -> Option<&mut Blocking> {
    command.state.as_mut()?.blocking.as_mut()
}

impl Blocked {
    /// Takes in the reply to a try. Returns whether a wait follows it.
    #[inline]
    pub(crate) fn follows(command: &mut Pending, reply: &[u8]) -> bool {
        if !may_block(command.spec, &command.args) {
            return false;
        }
        let verdict = Verdict::of(reply);
        match blocking_of(command) {
            Some(blocking) if verdict == Verdict::WrongType => {
                blocking.wrong_types < WRONG_TYPES_MAX
            }
            Some(blocking) => {
                blocking.wrong_types = 0;
                verdict == Verdict::Nothing
            }
            None => verdict == Verdict::Nothing,
        }
    }

    /// Whether a command waits before its first try: it is a valid pop, and its connection has last written one of its keys by
    /// another kind of command.
    #[inline]
    pub(crate) fn waits_first(session: &Session, command: &Pending) -> bool {
        let Pending {
            spec,
            args,
            context,
            ..
        } = command;
        let pushed = session
            .last_write
            .as_ref()
            .filter(|_| spec.flags.contains(Flags::BLOCKING));
        let Some(LastWrite {
            key,
            may_block: false,
        }) = pushed
        else {
            return false;
        };
        let over_nothing =
            || records::evaluate_over(&BTreeMap::new(), context.protocol, context.db, args);
        matches!(spec.group, Group::List | Group::SortedSet)
            && command.state.is_none()
            && session.ending.may_wait()
            && session.door.node.cluster_version() >= ClusterVersion::BATCHES
            && sources(spec, context.db, args).contains(key)
            && Verdict::of(&over_nothing()) == Verdict::Nothing
    }

    /// Lets a command wait, after a try that has found nothing or before its first. Its timeout runs from its first wait.
    pub(crate) fn start(
        command: &mut Pending,
        client: &Arc<Client>,
        has_tried: bool,
        now_ms: u64,
    ) -> Stage {
        let timeout_ms = match blocking::timeout_ms(&command.args) {
            Ok(0) | Err(_) => FOR_EVER_MS,
            Ok(timeout_ms) => timeout_ms.min(FOR_EVER_MS),
        };
        let blocking = command.state().blocking.get_or_insert_with(|| Blocking {
            since_ms: now_ms,
            until_ms: now_ms.saturating_add(timeout_ms),
            wrong_types: 0,
            _waits: client.begin_wait(),
        });
        Stage::running(Blocked {
            since_ms: blocking.since_ms,
            until_ms: blocking.until_ms,
            has_tried,
            run: None,
        })
    }

    /// Asks the leaders of the command's keys to answer when there is something to take.
    fn ask_leaders(&mut self, cx: &JobContext<'_>) -> Option<Ended> {
        let (spec, args) = (cx.command.spec, &cx.command.args);
        let keys = sources(spec, cx.command.context.db, args);
        let kind = match spec.group {
            Group::List => Kind::List,
            Group::SortedSet => Kind::SortedSet,
            _ => Kind::Stream,
        };
        let transactions = cx.door.transactions.clone();
        let wait = Wait::new(
            keys,
            kind,
            transactions.next_id(),
            self.has_tried.then_some(cx.now_ms - self.since_ms),
        );
        let wait = follow::for_entries(wait, spec, args);
        let run = Run::new(transactions, Box::new(wait), self.until_ms);
        self.run.insert(run).begin(cx.io())
    }

    /// Wakes the command up if the wait has ended, for whatever reason. The next try shows whether there is something.
    fn step(&self, ended: Option<Ended>, cx: &mut JobContext<'_>) -> Step {
        let Some(ended) = ended else {
            return Step::Running;
        };
        if !self.has_tried {
            // The first try counts whatever it meets.
            if let Some(blocking) = blocking_of(cx.command) {
                blocking.wrong_types = WRONG_TYPES_MAX;
            }
            return Step::Woken;
        }
        if cx.now_ms >= self.until_ms {
            return Step::Reply(nothing(cx));
        }
        let leader_has_seen_something = ended.is_ok_and(|reply| reply != WOKEN);
        if let Some(blocking) = blocking_of(cx.command) {
            blocking.wrong_types = if leader_has_seen_something {
                blocking.wrong_types + 1
            } else {
                0
            };
        }
        Step::Woken
    }
}

impl Job for Blocked {
    /// The wait may last for ever and has no effect. So an earlier command that has to start again does not wait for it.
    fn holds(&self) -> Holds {
        Holds::LaterCommands
    }

    fn uses(&self) -> KeysUsed {
        KeysUsed::ItsKeys
    }

    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> Step {
        let (JobInput::Transaction(token, response), Some(run)) = (heard, &mut self.run) else {
            return Step::Running;
        };
        let ended = run.on_response(token, response, cx.io());
        self.step(ended, cx)
    }

    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        Some(self.run.as_ref().map_or(0, Run::next_timer))
    }

    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> Step {
        if let Some(reply) = interruption(cx) {
            if let Some(run) = &mut self.run {
                run.abandon(cx.io());
            }
            // A client that has only stopped sending gets its one try.
            let is_due = !self.has_tried && cx.client.interruption().is_none();
            return if is_due {
                Step::Woken
            } else {
                Step::Reply(reply)
            };
        }
        let ended = match &mut self.run {
            Some(run) => run.on_timer(cx.io()),
            None if cx.now_ms >= self.until_ms => Some(Ok(WOKEN)),
            None => self.ask_leaders(cx),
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
        Some(Interruption::Error) => Some(reply::error(UNBLOCKED)),
        how => (how.is_some() || !cx.ending.may_wait()).then(|| nothing(cx)),
    }
}
