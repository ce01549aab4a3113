//! Tries a transaction until it has an answer.
//!
//! A try is one attempt of the protocol. The first one waits for nothing: a lock key that another transaction holds refuses
//! it. The next one reserves all lock keys first, range by range in the order of their keys, and waits in their queues. So no
//! two transactions wait for each other (ordered-waiting).
//!
//! Invariants:
//! - A try begins after the one before it has ended: a range has refused it for good, or it has not been prepared
//!   anywhere. So it takes effect at most once.
//! - Each run ends in exactly one answer. If it is dropped before, the [`lock_resolver`](super::lock_resolver) takes over what it has begun.
//!
//! A run has three parts with a state of their own: its [`retries`], its current [`attempt`], and the [`round`] of requests that it waits for.
//!
//! This file has the course of a try, [`participants`] what it sends to each range, [`failures`] what follows when it fails,
//! [`voting`] how it is decided, [`speculative_runs`] what a batch sends, [`forwarding`] how it is left to a sequencer,
//! [`offload`] what another thread computes for it, [`node_queries`] what it asks other nodes, and [`reply_memory`] the memory that it needs.

mod attempt;
mod failures;
mod forwarding;
mod node_queries;
mod offload;
mod participants;
mod reply_memory;
mod retries;
mod round;
mod speculative_runs;
mod voting;

use self::attempt::{ParticipantState, TxnAttempt};
use self::forwarding::ForwardingGuard;
use self::offload::{OffloadResult, TxnWorkSlot};
use self::reply_memory::ReplyMemory;
use self::retries::RetryBudget;
use self::round::RequestRound;
use self::voting::VoteDeadline;
use super::batch::TxnBatch;
use super::lock_resolver::LOCK_RESOLVER_TOKENS;
use super::path_choice::{AttemptStrategy, TxnPath, TxnPathInputs};
use super::wire::{self, Answer, TxnAttemptId};
use super::work::{TxnNextStep, TxnProperties, TxnWork, Vote, lock_keys_of};
use super::{SharedTxnState, count};
use crate::cache::{RequestTarget, RouteSnapshot};
use crate::retry::RouterError;
use crate::stores::{Reservation, StoreSender};
use crate::trace;
use bytes::Bytes;
use rangekv_proto::internal::SequencerHint;
use rangekv_proto::internal::txn_request::{Prepare, Reserve, Step};
use rangekv_proto::{
    ReplySink, RequestBody, RequestError, Response, Route, StoreId, TraceMark, UserNameHash,
};
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The highest bits of the tokens of a run's requests. Other requests of a session have others.
pub const TOKENS: u64 = 0b110 << 61;

/// A leader drops the reservations of an attempt that has been silent for 6 seconds. So it hears of it after this time,
/// in milliseconds.
const STAY_MS: u64 = 2_000;

/// A batch waits for so many milliseconds for a lock key that some of its members can do without.
const WAIT_BUDGET_MS: u64 = 200;
/// On slow disks it waits for the time of so many votes. Otherwise batches would fall apart, and their parts wait for each other.
const WAIT_BUDGET_VOTES: u64 = 16;
/// After so many conflicts, a batch reserves all lock keys that its members share. It would meet them one by one, each in a try of its own.
const CONFLICTS_MAX: u32 = 2;

/// Each round copies, hashes and compares its lock keys dozens of times, also on the leaders' workers, and a lock puts them into the log. With
/// keys of many megabytes that would cause elections. A wait has only one round, and so no limit.
const LOCK_KEY_BYTES_MAX: usize = 1 << 20;

/// The answer to a transaction: the client's reply, or why there is none.
pub type TxnResult = Result<Bytes, TxnFailure>;

/// The reason why a transaction has no reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnFailure {
    /// Another transaction held this lock key until the deadline; empty = one of them. Nothing was written.
    Conflict(Bytes),
    /// As for a command of one range.
    Router(RouterError),
}

impl TxnFailure {
    /// The transaction has had no effect, and its caller goes on in another way.
    pub const YIELDED: TxnFailure = TxnFailure::Conflict(Bytes::new());
}

/// The time, and the receivers of a transaction's effects.
#[derive(Clone, Copy)]
pub struct TxnIo<'a> {
    /// Milliseconds of any monotonic clock.
    pub now_ms: u64,
    /// The way to the stores.
    pub stores: &'a dyn StoreSender,
    /// Receives their responses, for [`TxnCoordinator::on_response`].
    pub sink: &'a Arc<dyn ReplySink>,
}

/// Runs one transaction across ranges, and retries it until it has an answer.
pub struct TxnCoordinator {
    shared: Arc<SharedTxnState>,
    work: TxnWorkSlot,
    profile: TxnProperties,
    user: UserNameHash,
    routes: RouteSnapshot,
    /// `None`: it serves a client of this process.
    sequenced: Option<BatchContext>,
    retries: RetryBudget,
    /// The lock keys that the work has named in any try, and whether it may write them. Of speculative runs only the contended ones count.
    lock_keys: BTreeMap<Bytes, bool>,
    keys_reservation: Option<Reservation>,
    // Of the current try:
    attempt: TxnAttempt,
    reply_memory: ReplyMemory,
    stage: TxnStage,
    round: RequestRound,
    /// When the current stage has lasted too long, or a pause is over.
    timer_ms: u64,
}

/// A sequencer's facts about a batch of forwarded transactions.
pub(super) struct BatchContext {
    /// The lock key at which their gateways look for their idempotency records.
    pub anchor: Bytes,
    /// The oldest hint of the members, and of the batches that they have met.
    pub hint: Option<SequencerHint>,
    /// For so long they have queued in all.
    pub queued_ms: u64,
    /// They wait for this lock key first, and nobody queues behind them.
    pub waits_for: Option<Bytes>,
}

enum TxnStage {
    /// Before a try, or after the last one.
    Paused,
    /// Asks for the leaders of ranges.
    Seeking {
        routes_changed: bool,
    },
    /// Reserves lock keys range by range; the last element is being reserved. Then the commands follow.
    Reserving {
        groups: Vec<Vec<Reserve>>,
        then: Box<TxnNextStep>,
        since_ms: u64,
    },
    ReadingOptimistically,
    Stepping,
    Voting(VoteDeadline),
    /// A sequencer has the transaction.
    Forwarded(ForwardingGuard),
    /// The lock resolver asks what has become of the participants, or of the transaction whose sequencer is lost.
    Settling(VoteDeadline, Option<ForwardingGuard>),
    /// Another thread has the work.
    Computing(OffloadResult),
    /// Other nodes are asked. These have answered.
    Inquiring(Vec<Bytes>),
}

/// A participant, and the indexes of its commands.
type ParticipantCommands = (usize, Vec<usize>);
/// The same, with its message.
type PendingRequest = (usize, Vec<usize>, RequestBody);
/// A lock key in a range whose leader is not known, and the range's route if that is known.
type UnroutedKey = (Bytes, Option<Arc<Route>>);

enum TxnControlFlow {
    Wait,
    /// Begin another try, after a pause of so many milliseconds.
    Again(u64),
    End(TxnResult),
}

impl TxnControlFlow {
    fn fail(error: RouterError) -> TxnControlFlow {
        TxnControlFlow::End(Err(TxnFailure::Router(error)))
    }
}

impl TxnCoordinator {
    /// A transaction that has not begun. It is answered soon after `deadline_ms` at the latest, unless it has many steps
    /// and makes progress.
    pub fn new(shared: Arc<SharedTxnState>, work: Box<dyn TxnWork>, deadline_ms: u64) -> Self {
        TxnCoordinator {
            routes: shared.cache.snapshot(),
            retries: RetryBudget::new(shared.policy, deadline_ms),
            shared,
            profile: work.profile(),
            work: TxnWorkSlot(Some(work)),
            user: UserNameHash::default(),
            sequenced: None,
            lock_keys: BTreeMap::new(),
            keys_reservation: None,
            attempt: TxnAttempt::default(),
            reply_memory: ReplyMemory::default(),
            stage: TxnStage::Paused,
            round: RequestRound::default(),
            timer_ms: 0,
        }
    }

    /// Says that the run serves transactions which their gateways have forwarded. The gateways count them.
    pub(super) fn for_others(mut self, batch: BatchContext) -> Self {
        self.lock_keys
            .extend(batch.waits_for.clone().map(|lock_key| (lock_key, true)));
        self.retries.conflicts = self.lock_keys.len() as u32;
        (self.sequenced, self.retries.may_forward) = (Some(batch), false);
        self
    }

    /// Whether others queue behind it at a sequencer. Then it does not wait for long.
    fn holds_up_others(&self) -> bool {
        matches!(&self.sequenced, Some(batch) if batch.waits_for.is_none())
    }

    /// See [`BatchContext::hint`].
    pub(super) fn hint(&self) -> Option<&SequencerHint> {
        self.sequenced.as_ref()?.hint.as_ref()
    }

    /// Whether a try has ended at a held lock key.
    pub(super) fn has_met_others(&self) -> bool {
        self.retries.conflicts > 0
    }

    /// The work, if it is a batch.
    pub(super) fn batch(&self) -> Option<&TxnBatch> {
        (&*self.work as &dyn Any).downcast_ref()
    }

    fn batch_mut(&mut self) -> Option<&mut TxnBatch> {
        (&mut *self.work as &mut dyn Any).downcast_mut()
    }

    /// Whether to wait for a lock key that another transaction holds. Only a batch may [do without it](TxnBatch::decide_to_wait).
    fn decide_to_wait(&mut self, lock_key: &Bytes) -> bool {
        self.batch_mut()
            .is_none_or(|it| it.decide_to_wait(lock_key))
    }

    /// The requests carry this mark from now on.
    pub fn trace(&mut self, mark: TraceMark) {
        self.round.mark = mark;
    }

    /// The ranges and stores that were asked so far.
    pub fn asked(&self) -> &trace::TracedCalls {
        &self.round.asked
    }

    /// Begins a try. The first [timer](Self::on_timer) does the same. Returns the answer if it is known at once.
    pub fn begin(&mut self, io: TxnIo<'_>) -> Option<TxnResult> {
        self.attempt.stay_ms = io.now_ms + STAY_MS;
        self.follow(TxnControlFlow::Again(0), io)
    }

    /// Takes in the response to a request with one of the run's [`TOKENS`].
    pub fn on_response(
        &mut self,
        token: u64,
        response: Response,
        io: TxnIo<'_>,
    ) -> Option<TxnResult> {
        let is_only_token = token == self.round.first_token;
        let flow = match &self.stage {
            TxnStage::Computing(_) if is_only_token => self.on_computed(io),
            TxnStage::Forwarded(sent) if is_only_token => {
                self.sequencer_answered(sent.place, response, io)
            }
            TxnStage::Inquiring(_) if is_only_token => self.on_answer(response, io),
            _ => self.on_range_response(self.round.find(token)?, response, io),
        };
        self.follow(flow, io)
    }

    fn on_range_response(
        &mut self,
        call: usize,
        response: Response,
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        if response == Err(RequestError::AtWork) {
            return self.on_at_work(io);
        }
        self.round.close(call);
        self.reply_memory
            .add(response.as_ref().map_or(0, Bytes::len), io.stores);
        match self.stage {
            // Once `Prepare` is sent, the ranges decide.
            TxnStage::Voting(times) => self.voted(times, call, response, io),
            _ if self.reply_memory.is_exceeded => {
                TxnControlFlow::End(Err(reply_memory::no_memory()))
            }
            _ => self.heard(call, response, io),
        }
    }

    /// A leader works on a request, or lets it wait for a lock key.
    fn on_at_work(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        let until_ms = self.retries.note_progress(io.now_ms);
        if let Some(lock_key) = self.awaited().cloned() {
            if let Some(flow) = self.rejoin_sequencer(lock_key, io) {
                return flow;
            }
            self.stay(true, io);
            if self.holds_up_others() {
                return TxnControlFlow::Wait;
            }
        }
        self.timer_ms = self.timer_ms.max(until_ms);
        TxnControlFlow::Wait
    }

    /// When [`on_timer`](Self::on_timer) has something to do.
    pub fn next_timer(&self) -> u64 {
        let stay_ms = self.attempt.id.map(|_| self.attempt.stay_ms);
        let check_ms = (self.round.open > 0).then_some(self.round.check_ms);
        let others = stay_ms.into_iter().chain(check_ms);
        others.fold(self.timer_ms, u64::min)
    }

    /// Handles what is due.
    pub fn on_timer(&mut self, io: TxnIo<'_>) -> Option<TxnResult> {
        if self.attempt.id.is_some() && io.now_ms >= self.attempt.stay_ms {
            self.attempt.stay_ms = io.now_ms + STAY_MS;
            self.stay(false, io);
        }
        if let Some(flow) = self.give_up_lost_call(io) {
            return self.follow(flow, io);
        }
        if io.now_ms < self.timer_ms {
            return None;
        }
        let flow = match &self.stage {
            TxnStage::Paused => return self.begin(io),
            TxnStage::Seeking { .. } | TxnStage::ReadingOptimistically | TxnStage::Stepping => {
                self.silent(io)
            }
            TxnStage::Forwarded(_) => self.fence(io),
            TxnStage::Reserving { .. } => TxnControlFlow::End(Err(TxnFailure::Conflict(
                self.awaited().cloned().unwrap_or_default(),
            ))),
            &TxnStage::Voting(times) => {
                self.round.close_all();
                self.count_votes(times, io)
            }
            TxnStage::Settling(times, _) => self.settled(*times, io),
            TxnStage::Inquiring(_) => self.end_inquiry(io),
            TxnStage::Computing(_) => TxnControlFlow::Wait,
        };
        self.follow(flow, io)
    }

    fn follow(&mut self, mut flow: TxnControlFlow, io: TxnIo<'_>) -> Option<TxnResult> {
        loop {
            let pause_ms = match flow {
                TxnControlFlow::Wait => return None,
                TxnControlFlow::End(ended) if self.fall_back(&ended, io) => 0,
                TxnControlFlow::End(ended) => {
                    self.abandon(io);
                    return Some(ended);
                }
                TxnControlFlow::Again(pause_ms) => pause_ms,
            };
            self.release_attempt(io);
            self.reply_memory = ReplyMemory::default();
            self.stage = TxnStage::Paused;
            if !self.retries.may_begin(io.now_ms + pause_ms) {
                flow = TxnControlFlow::End(Err(self.retries.why.clone()));
                continue;
            }
            if pause_ms > 0 {
                self.timer_ms = io.now_ms + pause_ms;
                return None;
            }
            self.shared.cache.refresh(&mut self.routes);
            self.work.begin(self.retries.repeats);
            // A script that is contended goes to the sequencer before it runs here.
            let name = self.profile.name;
            let is_contended = name.is_some_and(|it| self.is_contended(&it, io));
            let forwarded = self.forward(self.way(is_contended, io), io);
            flow = forwarded.unwrap_or_else(|| self.compute(Vec::new(), io));
        }
    }

    /// Notes the lock keys of the work's next step, and takes that step.
    fn carry_out(&mut self, next: TxnNextStep, io: TxnIo<'_>) -> TxnControlFlow {
        let (sub_requests, holds) = match &next {
            TxnNextStep::OptimisticRead(all) => (&all[..], false),
            TxnNextStep::Step(all) | TxnNextStep::Commit(all) => (&all[..], true),
            TxnNextStep::SpeculativeRun { sub_requests, .. } => (&sub_requests[..], true),
            TxnNextStep::CommitSpeculativeRun(_) => (&[][..], true),
            _ => return self.ask(next, io),
        };
        let named = || lock_keys_of(sub_requests);
        if self.profile.wait.is_none() && named().any(|it| it.0.len() > LOCK_KEY_BYTES_MAX) {
            let why = "a key whose name has 1 MiB or more can't be used together with keys of other ranges";
            return TxnControlFlow::fail(RouterError::Invalid(why.into()));
        }
        let is_speculative = matches!(next, TxnNextStep::SpeculativeRun { .. });
        // A read that is disturbed would otherwise find its busy lock keys one by one, each in a try of its own.
        if self.profile.is_read_only && (is_speculative || !holds && self.retries.repeats > 0) {
            named().for_each(|(lock_key, _)| self.note_lock_key(lock_key, false));
        }
        if holds && !is_speculative {
            named().for_each(|(lock_key, write)| self.note_lock_key(lock_key, *write));
        } else if is_speculative && self.attempt.id.is_none() {
            // Each range that is reserved first costs a round trip, and most of these lock keys follow from predictions.
            let takes_all = self.sequenced.is_some() && self.retries.conflicts >= CONFLICTS_MAX;
            let mut seen = BTreeSet::new();
            for (lock_key, write) in named() {
                if takes_all && !seen.insert(lock_key)
                    || self.is_contended(lock_key, io) && self.decide_to_wait(lock_key)
                {
                    self.note_lock_key(lock_key, *write);
                }
            }
        }
        if !holds || self.attempt.id.is_some() || self.profile.yields {
            return self.ask(next, io);
        }
        let is_contended =
            self.retries.conflicts > 0 || self.lock_keys.keys().any(|it| self.is_contended(it, io));
        match self.way(is_contended, io) {
            TxnPath::OwnAttempt(AttemptStrategy::Direct) => self.ask(next, io),
            way => self
                .forward(way, io)
                .unwrap_or_else(|| self.begin_reserving(next, io)),
        }
    }

    /// The way of a try that holds nothing yet. Its frontend has ruled out the ways of independent commands, and has decided on predictions.
    fn way(&self, is_contended: bool, io: TxnIo<'_>) -> TxnPath {
        let facts = TxnPathInputs {
            is_contended,
            may_be_forwarded: is_contended && self.may_be_forwarded(io),
            ..TxnPathInputs::default()
        };
        facts.way()
    }

    fn note_lock_key(&mut self, lock_key: &Bytes, write: bool) {
        *self.lock_keys.entry(lock_key.clone()).or_default() |= write;
    }

    /// Whether a try that waits for nothing would probably be refused this lock key, or because of this name.
    fn is_contended(&self, lock_key: &[u8], io: TxnIo<'_>) -> bool {
        self.sequenced.is_none() && self.shared.conflicts.has(lock_key, io.now_ms)
    }

    /// Counts a transaction of this process's clients.
    fn count_own(&self, counter: &AtomicU64) {
        if self.sequenced.is_none() {
            count(counter);
        }
    }

    /// Sends the commands of the next stage, or ends the try.
    fn ask(&mut self, next: TxnNextStep, io: TxnIo<'_>) -> TxnControlFlow {
        let (sub_requests, stage) = match next {
            TxnNextStep::OptimisticRead(sub_requests) => {
                (sub_requests, TxnStage::ReadingOptimistically)
            }
            TxnNextStep::Step(sub_requests) => (sub_requests, TxnStage::Stepping),
            TxnNextStep::Commit(sub_requests) => {
                let fill = |run: &TxnCoordinator, of: &[usize], prepare: &mut Prepare| {
                    prepare.commands = run.commands(&sub_requests, of);
                };
                return self.vote(&sub_requests, io, fill);
            }
            TxnNextStep::SpeculativeRun { sub_requests, dry } => {
                return self.speculative_run(&sub_requests, &dry, io);
            }
            TxnNextStep::CommitSpeculativeRun(idempotency_records) => {
                return self.commit_speculative_run(&idempotency_records, io);
            }
            TxnNextStep::Reply(reply) => {
                debug_assert!(self.attempt.participants.iter().all(|it| it.steps == 0));
                return TxnControlFlow::End(Ok(reply));
            }
            TxnNextStep::GiveUp(reply) => return TxnControlFlow::End(Ok(reply)),
            TxnNextStep::Yield => return TxnControlFlow::End(Err(TxnFailure::YIELDED)),
            TxnNextStep::Again => {
                count(&self.shared.metrics.reads_repeated);
                return self.retries.after_conflict(None);
            }
            TxnNextStep::Offload => return self.offload_work(Vec::new(), io),
            TxnNextStep::Inquire(ask) => return self.inquire(ask.as_ref(), io),
        };
        let is_optimistic = matches!(stage, TxnStage::ReadingOptimistically);
        let shares = match self.share(&sub_requests, is_optimistic) {
            Ok(shares) => shares,
            Err(unknown) => return self.seek(unknown, io),
        };
        let request = |(participant, of): ParticipantCommands| {
            let body = if is_optimistic {
                self.read(sub_requests[of[0]].command.clone())
            } else {
                self.step_with(participant, &sub_requests, &of, None)
            };
            (participant, of, body)
        };
        let sends = shares.into_iter().map(request).collect();
        self.enter(stage, sends, self.retries.deadline_ms, io)
    }

    /// Sends the messages of a stage, which may last until this time.
    fn enter(
        &mut self,
        stage: TxnStage,
        sends: Vec<PendingRequest>,
        until_ms: u64,
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        self.stage = stage;
        self.timer_ms = until_ms.min(io.now_ms + self.shared.policy.read_try_ms);
        if sends.is_empty() {
            return self.committed(io);
        }
        self.send(sends, io);
        TxnControlFlow::Wait
    }

    fn id(&mut self) -> TxnAttemptId {
        *self.attempt.id.get_or_insert_with(|| self.shared.next_id())
    }

    fn send(&mut self, sends: Vec<PendingRequest>, io: TxnIo<'_>) {
        self.round.begin(sends.len(), &self.shared);
        for (participant, of, body) in sends {
            let place = self.attempt.participants[participant].place;
            self.round.call(participant, place, of, body, io);
        }
    }

    /// Reserves all lock keys in the order of their keys, before the commands of `then` are sent.
    fn begin_reserving(&mut self, then: TxnNextStep, io: TxnIo<'_>) -> TxnControlFlow {
        let mut groups: Vec<(Option<Arc<Route>>, Vec<Reserve>)> = Vec::new();
        for (lock_key, write) in &self.lock_keys {
            let one = Reserve {
                lock_key: lock_key.clone(),
                write: *write,
            };
            match groups.last_mut() {
                Some((Some(route), group)) if route.range.contains(lock_key) => group.push(one),
                _ => groups.push((self.routes.cache.lookup(lock_key).cloned(), vec![one])),
            }
        }
        // All leaders are found before the first lock key is held.
        let mut unknown = Vec::new();
        for (_, group) in &groups {
            let first = &group[0].lock_key;
            if let Err(route) = self.attempt.participant(first, &self.routes.cache) {
                unknown.push((first.clone(), route));
            }
        }
        if !unknown.is_empty() {
            return self.seek(unknown, io);
        }
        let groups = groups.into_iter().rev().map(|(_, group)| group).collect();
        let then = Box::new(then);
        self.stage = TxnStage::Reserving {
            groups,
            then,
            since_ms: io.now_ms,
        };
        self.reserve_next(io)
    }

    /// Whether members of a batch wait for this lock key only because others need it.
    fn is_optional(&self, lock_key: &Bytes) -> bool {
        self.holds_up_others() && self.batch().is_some_and(|it| it.is_optional(lock_key))
    }

    /// The lock key that is taken to be held while lock keys are being reserved: an optional one, or else the first.
    fn awaited(&self) -> Option<&Bytes> {
        let TxnStage::Reserving { groups, .. } = &self.stage else {
            return None;
        };
        let mut lock_keys = groups.last()?.iter().map(|it| &it.lock_key);
        let optional = lock_keys.clone().find(|it| self.is_optional(it));
        optional.or(lock_keys.next())
    }

    fn reserve_next(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        let TxnStage::Reserving { groups, then, .. } = &mut self.stage else {
            return TxnControlFlow::Wait;
        };
        let Some(group) = groups.last().cloned() else {
            let next = std::mem::replace(&mut **then, TxnNextStep::Again);
            return self.ask(next, io);
        };
        let first = &group[0].lock_key;
        let participant = self.attempt.participant(first, &self.routes.cache);
        let participant =
            participant.expect("all leaders were known, and routes do not change during a try");
        // The leader's first word that the request waits must be able to come in time.
        self.timer_ms = self.retries.deadline_ms.max(io.now_ms + STAY_MS);
        if self.holds_up_others() {
            let is_optional = group.iter().any(|it| self.is_optional(&it.lock_key));
            let least_ms = if is_optional { WAIT_BUDGET_MS } else { STAY_MS };
            self.timer_ms =
                io.now_ms + least_ms.max(WAIT_BUDGET_VOTES * self.shared.votes_ms.load(Relaxed));
        }
        let step = Step {
            reserve: group,
            wait: true,
            ..Step::default()
        };
        let body = self.step(participant, step);
        self.send(vec![(participant, Vec::new(), body)], io);
        TxnControlFlow::Wait
    }

    fn heard(&mut self, call: usize, response: Response, io: TxnIo<'_>) -> TxnControlFlow {
        let asked = self.round.calls[call].place;
        match &mut self.stage {
            TxnStage::Seeking { routes_changed } => {
                if let Err(error) = response {
                    *routes_changed |= self.shared.cache.on_error(&asked, &error);
                    self.retries.why =
                        TxnFailure::Router(RouterError::Unavailable(error.to_string()));
                }
                let routes_changed = *routes_changed;
                match self.round.open {
                    0 => TxnControlFlow::Again(self.retries.pause(routes_changed)),
                    _ => TxnControlFlow::Wait,
                }
            }
            TxnStage::ReadingOptimistically => match response {
                Ok(reply) => {
                    let wait = self.profile.wait.as_ref();
                    let is_enough = wait.is_some_and(|it| (it.is_enough)(&reply));
                    self.round.note(call, vec![reply], Vote::Yes);
                    if is_enough {
                        self.forget_calls(io);
                        let votes = self.round.replies.iter_mut();
                        let missing = votes.filter(|vote| **vote == Vote::Missing);
                        missing.for_each(|vote| *vote = Vote::Yes(Bytes::new()));
                    }
                    self.go_on(io)
                }
                Err(error) => self.failed(asked, error, io),
            },
            TxnStage::Reserving { groups, .. } => match wire::answer(response) {
                Ok(Answer::Yes(_)) => {
                    groups.pop();
                    self.reserve_next(io)
                }
                answer => self.not_taken(asked, answer, io),
            },
            TxnStage::Stepping => match wire::answer(response) {
                Ok(Answer::Yes(answer)) => {
                    self.round.note(call, answer.replies, Vote::Yes);
                    if self.round.open == 0 {
                        self.retries.note_progress(io.now_ms);
                    }
                    self.go_on(io)
                }
                Ok(Answer::No(answer)) => {
                    self.round.note(call, answer.replies, Vote::No);
                    self.release_attempt(io);
                    self.refused(io)
                }
                Ok(Answer::Tried(answer))
                    if answer.replies.len() == self.round.calls[call].of.len() =>
                {
                    self.note_speculative_run(call, answer);
                    self.go_on_after_speculative_run(io)
                }
                answer => self.not_taken(asked, answer, io),
            },
            // No other stage has calls to ranges, apart from votes.
            _ => TxnControlFlow::Wait,
        }
    }

    /// Goes on when all commands of an optimistic read or a step are answered.
    fn go_on(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        if self.round.open > 0 {
            return TxnControlFlow::Wait;
        }
        match self.round.take_replies() {
            Some(replies) => self.compute(replies, io),
            None => TxnControlFlow::fail(RouterError::Invalid(
                "a range has answered some of its commands only".into(),
            )),
        }
    }

    /// Late responses no longer count.
    fn forget_calls(&mut self, io: TxnIo<'_>) {
        self.send_cancellations(io);
        self.round.forget();
    }

    /// Tells the leaders of unanswered optimistic reads that their answers are not needed.
    fn send_cancellations(&self, io: TxnIo<'_>) {
        let is_optimistic = matches!(self.stage, TxnStage::ReadingOptimistically);
        let Some(wait) = self.profile.wait.as_ref().filter(|_| is_optimistic) else {
            return;
        };
        for call in self.round.calls.iter().filter(|call| call.is_open) {
            let body = self.read(wait.cancellation.clone());
            self.notify(call.place, body, io);
        }
    }

    /// The body of a read that holds nothing.
    fn read(&self, command: Bytes) -> RequestBody {
        RequestBody::Command {
            evaluator: self.profile.evaluator,
            read_only: true,
            command,
        }
    }

    /// Sends a request for whose response nobody waits.
    fn notify(&self, place: RequestTarget, body: RequestBody, io: TxnIo<'_>) {
        let token = self.shared.take_tokens(1);
        place.send(body, self.round.mark, io.stores, io.sink, token);
    }

    /// Ends without an answer. Whoever keeps a request of the run hears of it.
    pub fn abandon(&mut self, io: TxnIo<'_>) {
        self.release_attempt(io);
        self.stage = TxnStage::Paused;
        self.timer_ms = u64::MAX;
    }

    /// Ends an attempt that will not commit, since nothing is prepared, or a participant has refused for good.
    fn release_attempt(&mut self, io: TxnIo<'_>) {
        self.forget_calls(io);
        self.attempt.abort(&self.shared, io);
    }
}

impl Drop for TxnCoordinator {
    fn drop(&mut self) {
        let Some(id) = self.attempt.id else { return };
        let resolver = &self.shared.lock_resolver;
        match self.stage {
            TxnStage::Voting(_) => {
                let refused = self.attempt.has(ParticipantState::has_failed);
                let participants = self.attempt.addresses(|state| !state.has_failed());
                resolver.adopt(id, participants, refused);
            }
            TxnStage::Settling(..) => resolver.lose_interest(id),
            _ => resolver.release_soon(id, self.attempt.stepped()),
        }
    }
}

/// A store that may know the leader: the presumed one, then all replicas in turn.
pub(super) fn candidate(route: &Route, tries: u32, local: StoreId) -> StoreId {
    let replicas = &route.range.replicas;
    match route.leader {
        Some(hint) if tries <= 1 => hint.store,
        _ => {
            let own = replicas.iter().position(|r| r.store == local).unwrap_or(0);
            let turn = (own + tries as usize) % replicas.len().max(1);
            replicas.get(turn).map_or(local, |r| r.store)
        }
    }
}

const _: () = assert!(TOKENS & LOCK_RESOLVER_TOKENS == TOKENS && TOKENS != LOCK_RESOLVER_TOKENS);
