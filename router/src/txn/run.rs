//! Tries a transaction until it has an answer.
//!
//! A try is one attempt of the protocol. The first one waits for nothing: a unit that another transaction holds refuses
//! it. The next one reserves all units first, range by range in the order of their keys, and waits in their queues. So no
//! two transactions wait for each other (ordered-waiting).
//!
//! Invariants:
//! - A try begins after the one before it has ended: a range has refused it for good, or it has not been prepared
//!   anywhere. So it takes effect at most once.
//! - Each run ends in exactly one answer. If it is dropped before, the [`lock_resolver`](super::lock_resolver) takes over what it has begun.
//! - Progress gives a try more time. A try that fails passes this time on only if it got further than all tries before it, or if it
//!   is among the first to end in a conflict. So a range without a leader ends the run at its deadline, however often the other ranges answer.
//!
//! This file has the course of a try, [`participants`] what it sends to each range, [`setbacks`] what follows when it fails,
//! [`voting`] how it is decided, [`speculative_runs`] what a batch sends, [`forwarding`] how it is left to a sequencer,
//! [`offload`] what another thread computes for it, [`nodes`] what it asks other nodes, and [`reply_memory`] the memory that it needs.

mod forwarding;
mod nodes;
mod offload;
mod participants;
mod reply_memory;
mod setbacks;
mod speculative_runs;
mod voting;

use self::offload::{Computed, Held};
use self::reply_memory::ReplyMemory;
use self::speculative_runs::TriedCommand;
use super::idempotency_records::Slot;
use super::lock_resolver::LOCK_RESOLVER_TOKENS;
use super::wire::{self, Answer, AttemptId, ParticipantAddress, Place};
use super::work::{Next, Vote, Work};
use super::{count, Transactions};
use crate::cache::{SentTo, Snapshot};
use crate::retry::DoorError;
use crate::stores::{Reservation, Stores};
use crate::trace;
use bytes::Bytes;
use rangekv_proto::internal::txn_request::{Kind, Prepare, Reserve, Step};
use rangekv_proto::{Body, Mark, ReplySink, RequestError, Response, Route, StoreId};
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::Arc;

/// The highest bits of the tokens of a run's requests. Other requests of a session have others.
pub const TOKENS: u64 = 0b110 << 61;

/// A leader drops the reservations of an attempt that has been silent for 6 seconds. So it hears of it after this time,
/// in milliseconds.
const STAY_MS: u64 = 2_000;

/// The answer to a transaction: the client's reply, or why there is none.
pub type Ended = Result<Bytes, Failure>;

/// Why a transaction has no reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// Another transaction held this unit until the deadline; empty = one of them. Nothing was written.
    Conflict(Bytes),
    /// As for a command of one range.
    Door(DoorError),
}

/// Where effects go, and the time.
#[derive(Clone, Copy)]
pub struct Io<'a> {
    /// Milliseconds of any monotonic clock.
    pub now_ms: u64,
    /// The way to the stores.
    pub stores: &'a dyn Stores,
    /// Receives their responses, for [`TxnRun::on_response`].
    pub sink: &'a Arc<dyn ReplySink>,
}

/// See the module's documentation.
pub struct TxnRun {
    shared: Arc<Transactions>,
    work: Held,
    routes: Snapshot,
    /// The deadline of the current try.
    deadline_ms: u64,
    /// The deadline with which each try begins. None begins after it.
    tries_until_ms: u64,
    /// How often the current try has [made progress](Self::note_progress), and the most of any earlier try.
    progress: u32,
    progress_max: u32,
    mark: Mark,
    asked: trace::Asked,
    /// It has not been to a sequencer yet.
    may_forward: bool,
    role: Role,
    /// Tries that ended with an error, in all and since the last pause.
    disturbed: u32,
    at_once: u32,
    /// Tries that ended because a range was busy.
    busy: u32,
    /// Tries that ended at a held unit.
    conflicts: u32,
    /// Tries that the work wanted to be repeated.
    repeats: u32,
    /// The units that the work has named in any try, and whether it may write them. Of speculative runs only the contended ones count.
    units: BTreeMap<Bytes, bool>,
    keys_reservation: Option<Reservation>,
    why: Failure,
    /// The first unit of those that are being reserved.
    waits_for: Bytes,
    // Of the current try:
    id: Option<AttemptId>,
    participants: Vec<Participant>,
    stage: Stage,
    /// What the current stage has asked.
    calls: Vec<Call>,
    first_token: u64,
    open: usize,
    /// The replies to the commands of the current stage.
    replies: Vec<Vote>,
    reply_memory: ReplyMemory,
    /// When the current stage has lasted too long, or a pause is over.
    timer_ms: u64,
    /// When the leaders are told to keep what they have reserved.
    stay_ms: u64,
    /// When the client is told that the outcome is unknown.
    votes_until_ms: u64,
    /// When the `Prepare`s were sent.
    asked_ms: u64,
}

/// Whose transaction a run serves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// That of a client of this process.
    Own,
    /// [Forwarded ones](TxnRun::for_others), which have queued for so long in all.
    ForOthers { queued_ms: u64 },
}

/// What the transaction does in one range.
struct Participant {
    place: Place,
    /// The first of its units. An idempotency record counts only if there is no other.
    anchor: Bytes,
    steps: u32,
    /// Its commands after the last speculative run.
    tried: Vec<TriedCommand>,
    state: ParticipantState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ParticipantState {
    /// Nothing but steps was sent.
    Begun,
    /// `Prepare` was sent.
    Asked,
    Yes,
    /// The leader has refused the `Prepare`, and has dropped the reservations of the steps.
    No,
    /// The `Prepare` came back with an error. It will never be prepared, but its leader may still have the reservations.
    Undelivered,
    /// There will be no answer.
    Lost,
}

impl ParticipantState {
    /// Whether the participant will never be prepared, so that the attempt can't commit.
    fn has_failed(self) -> bool {
        matches!(self, ParticipantState::No | ParticipantState::Undelivered)
    }
}

struct Call {
    /// Index of the participant; none of a question about a leader.
    participant: usize,
    asked: SentTo,
    /// Indexes of the commands.
    of: Vec<usize>,
    is_open: bool,
}

enum Stage {
    Paused,
    /// Asks for the leaders of ranges.
    Seeking {
        news: bool,
    },
    /// Reserves units range by range; the last element comes next. Then the commands follow.
    Reserving {
        groups: Vec<Vec<Reserve>>,
        then: Box<Next>,
    },
    ReadingOptimistically,
    Stepping,
    Trying,
    Voting,
    /// This sequencer has the transaction.
    Forwarded(Slot, SentTo),
    /// The sequencer is lost, and this run reads the idempotency record.
    Fencing(Slot, Box<TxnRun>),
    /// The lock resolver asks what has become of the participants.
    Settling,
    /// Another thread has the work.
    Computing(Computed),
    /// Other nodes are asked. These have answered.
    Inquiring(Vec<Bytes>),
    Ended,
}

/// A participant, and the indexes of its commands.
type Share = (usize, Vec<usize>);
/// The same, with its message.
type PendingRequest = (usize, Vec<usize>, Body);
/// A unit in a range whose leader is not known, and the range's route if that is known.
type Unknown = (Bytes, Option<Arc<Route>>);

enum Flow {
    Wait,
    /// Begin another try, after a pause of so many milliseconds.
    Again(u64),
    End(Ended),
}

impl TxnRun {
    /// A transaction that has not begun. It is answered soon after `deadline_ms` at the latest, unless it has many steps
    /// and makes progress.
    pub fn new(shared: Arc<Transactions>, work: Box<dyn Work>, deadline_ms: u64) -> Self {
        let why = "the ranges that hold the keys are not known";
        TxnRun {
            routes: shared.cache.snapshot(),
            shared,
            work: Held(Some(work)),
            deadline_ms,
            tries_until_ms: deadline_ms,
            progress: 0,
            progress_max: 0,
            mark: Mark::NONE,
            asked: trace::Asked::default(),
            may_forward: true,
            role: Role::Own,
            disturbed: 0,
            at_once: 0,
            busy: 0,
            conflicts: 0,
            repeats: 0,
            units: BTreeMap::new(),
            keys_reservation: None,
            why: Failure::Door(DoorError::Unavailable(why.into())),
            waits_for: Bytes::new(),
            id: None,
            participants: Vec::new(),
            stage: Stage::Paused,
            calls: Vec::new(),
            first_token: 0,
            open: 0,
            replies: Vec::new(),
            reply_memory: ReplyMemory::default(),
            timer_ms: 0,
            stay_ms: 0,
            votes_until_ms: 0,
            asked_ms: 0,
        }
    }

    /// Says that the run serves transactions which their doors have forwarded, and which have queued for `queued_ms` in all. The doors
    /// count them. It expects its units to be free.
    pub(super) fn for_others(mut self, queued_ms: u64) -> Self {
        (self.may_forward, self.role) = (false, Role::ForOthers { queued_ms });
        self
    }

    /// The work, if it is of this type.
    pub(super) fn work<W: Work>(&self) -> Option<&W> {
        (&*self.work as &dyn Any).downcast_ref()
    }

    /// The requests carry this mark from now on.
    pub fn trace(&mut self, mark: Mark) {
        self.mark = mark;
    }

    /// The ranges and stores that were asked so far.
    pub fn asked(&self) -> &trace::Asked {
        &self.asked
    }

    /// Begins a try. The first [timer](Self::on_timer) does the same. Returns the answer if it is known at once.
    pub fn begin(&mut self, io: Io<'_>) -> Option<Ended> {
        self.stay_ms = io.now_ms + STAY_MS;
        self.follow(Flow::Again(0), io)
    }

    /// Takes in the response to a request with one of the run's [`TOKENS`].
    pub fn on_response(&mut self, token: u64, response: Response, io: Io<'_>) -> Option<Ended> {
        match &mut self.stage {
            Stage::Computing(_) => return self.on_computed(token, io),
            Stage::Forwarded(..) if token == self.first_token => {
                let flow = self.sequencer_answered(response, io);
                return self.follow(flow, io);
            }
            Stage::Fencing(_, fence) => {
                let ended = fence.on_response(token, response, io);
                let flow = self.fenced(ended);
                return self.follow(flow, io);
            }
            _ => {}
        }
        let index = usize::try_from(token.checked_sub(self.first_token)?).ok()?;
        if matches!(self.stage, Stage::Inquiring(_)) {
            let flow = self.on_answer(index, response, io);
            return self.follow(flow, io);
        }
        let call = self.calls.get_mut(index).filter(|call| call.is_open)?;
        if response == Err(RequestError::AtWork) {
            // Others queue behind a batch. Its members can wait for slow work at their doors.
            if self.role != Role::Own && matches!(self.stage, Stage::Reserving { .. }) {
                return None;
            }
            let until_ms = self.note_progress(io);
            self.timer_ms = self.timer_ms.max(until_ms);
            self.votes_until_ms = self.votes_until_ms.max(until_ms);
            return None;
        }
        call.is_open = false;
        self.open -= 1;
        let bytes = response.as_ref().map_or(0, Bytes::len);
        self.reply_memory.add(bytes, io.stores);
        // Once `Prepare` is sent, the ranges decide.
        let flow = if self.reply_memory.is_exceeded() && !matches!(self.stage, Stage::Voting) {
            Flow::End(Err(reply_memory::no_memory()))
        } else {
            self.heard(index, response, io)
        };
        self.follow(flow, io)
    }

    /// When [`on_timer`](Self::on_timer) has something to do.
    pub fn next_timer(&self) -> u64 {
        match (&self.stage, self.id) {
            (Stage::Fencing(_, fence), _) => fence.next_timer(),
            (_, Some(_)) => self.timer_ms.min(self.stay_ms),
            (_, None) => self.timer_ms,
        }
    }

    /// Handles what is due.
    pub fn on_timer(&mut self, io: Io<'_>) -> Option<Ended> {
        if self.id.is_some() && io.now_ms >= self.stay_ms {
            self.stay_ms = io.now_ms + STAY_MS;
            self.stay(io);
        }
        if io.now_ms < self.next_timer() {
            return None;
        }
        let flow = match &mut self.stage {
            Stage::Paused => return self.begin(io),
            Stage::Seeking { .. }
            | Stage::ReadingOptimistically
            | Stage::Stepping
            | Stage::Trying => self.silent(io),
            Stage::Forwarded(..) => self.fence(io),
            Stage::Fencing(_, fence) => {
                let ended = fence.on_timer(io);
                self.fenced(ended)
            }
            Stage::Reserving { .. } => {
                let waits = self.waits_for.clone();
                Flow::End(Err(Failure::Conflict(waits)))
            }
            Stage::Voting => self.votes_are_late(io),
            Stage::Settling => self.settled(io),
            Stage::Inquiring(_) => self.end_inquiry(io),
            Stage::Computing(_) | Stage::Ended => Flow::Wait,
        };
        self.follow(flow, io)
    }

    fn follow(&mut self, mut flow: Flow, io: Io<'_>) -> Option<Ended> {
        loop {
            let pause_ms = match flow {
                Flow::Wait => return None,
                Flow::End(ended) if self.fall_back(&ended, io) => 0,
                Flow::End(ended) => {
                    self.abandon(io);
                    return Some(ended);
                }
                Flow::Again(pause_ms) => pause_ms,
            };
            self.let_go(io);
            self.reply_memory = ReplyMemory::default();
            if self.progress > self.progress_max {
                (self.progress_max, self.tries_until_ms) = (self.progress, self.deadline_ms);
            }
            (self.progress, self.deadline_ms) = (0, self.tries_until_ms);
            if io.now_ms + pause_ms >= self.tries_until_ms {
                flow = Flow::End(Err(self.why.clone()));
                continue;
            }
            if pause_ms > 0 {
                self.stage = Stage::Paused;
                self.timer_ms = io.now_ms + pause_ms;
                return None;
            }
            self.shared.cache.refresh(&mut self.routes);
            self.work.begin(self.repeats);
            let is_contended = self
                .work
                .name()
                .is_some_and(|it| self.is_contended(&it, io));
            let forwarded = is_contended.then(|| self.forward(io)).flatten();
            flow = forwarded.unwrap_or_else(|| self.compute(Vec::new(), io));
        }
    }

    fn carry_out(&mut self, next: Next, io: Io<'_>) -> Flow {
        let holds = match &next {
            Next::Reply(reply) => {
                debug_assert!(self
                    .participants
                    .iter()
                    .all(|participant| participant.steps == 0));
                return Flow::End(Ok(reply.clone()));
            }
            Next::GiveUp(reply) => return Flow::End(Ok(reply.clone())),
            Next::GiveWay => return Flow::End(Err(Failure::Conflict(Bytes::new()))),
            Next::Again => {
                self.repeats += 1;
                self.why = Failure::Conflict(Bytes::new());
                count(&self.shared.metrics.reads_repeated);
                return self.retry_after_conflict(self.repeats);
            }
            Next::Offload => return self.offload_work(Vec::new(), io),
            Next::Inquire(ask) => return self.inquire(ask.as_ref(), io),
            Next::OptimisticRead(_) => false,
            Next::Step(asks) | Next::Commit(asks) => {
                for (unit, write) in asks.iter().flat_map(|ask| &ask.units) {
                    *self.units.entry(unit.clone()).or_default() |= write;
                }
                true
            }
            // Each range that is reserved first costs a round trip, and most of these units follow from predictions.
            Next::SpeculativeRun { asks, .. } if self.id.is_none() => {
                for (unit, write) in asks.iter().flat_map(|ask| &ask.units) {
                    if self.is_contended(unit, io) && self.work.waits_for(unit) {
                        *self.units.entry(unit.clone()).or_default() |= write;
                    }
                }
                true
            }
            Next::SpeculativeRun { .. } | Next::CommitSpeculativeRun(_) => true,
        };
        let contended = |unit: &Bytes| self.is_contended(unit, io);
        let may_wait = holds && self.id.is_none() && !self.work.gives_way();
        if may_wait && (self.conflicts > 0 || self.units.keys().any(contended)) {
            return self
                .forward(io)
                .unwrap_or_else(|| self.begin_reserving(next, io));
        }
        self.ask(next, io)
    }

    /// Whether a try that waits for nothing would probably be refused this unit, or because of this name.
    fn is_contended(&self, unit: &[u8], io: Io<'_>) -> bool {
        self.role == Role::Own && self.shared.conflicts.has(unit, io.now_ms)
    }

    /// Counts a transaction of this process's clients.
    fn count_own(&self, counter: &AtomicU64) {
        if self.role == Role::Own {
            count(counter);
        }
    }

    /// Sends the commands of the next stage.
    fn ask(&mut self, next: Next, io: Io<'_>) -> Flow {
        let (asks, stage) = match next {
            Next::OptimisticRead(asks) => (asks, Stage::ReadingOptimistically),
            Next::Step(asks) => (asks, Stage::Stepping),
            Next::Commit(asks) => {
                let fill = |run: &TxnRun, of: &[usize], prepare: &mut Prepare| {
                    prepare.commands = run.commands(&asks, of);
                };
                return self.vote(&asks, io, fill);
            }
            Next::SpeculativeRun { asks, dry } => return self.speculative_run(&asks, &dry, io),
            Next::CommitSpeculativeRun(idempotency_records) => {
                return self.commit_speculative_run(&idempotency_records, io)
            }
            Next::Reply(_)
            | Next::GiveUp(_)
            | Next::GiveWay
            | Next::Again
            | Next::Offload
            | Next::Inquire(_) => return self.carry_out(next, io),
        };
        let shares = match self.share(&asks, matches!(stage, Stage::ReadingOptimistically)) {
            Ok(shares) => shares,
            Err(unknown) => return self.seek(unknown, io),
        };
        self.replies = vec![Vote::Missing; asks.len()];
        let sends = match stage {
            Stage::ReadingOptimistically => self.optimistic_reads(&asks, shares),
            _ => self.steps(&asks, shares),
        };
        self.enter(stage, sends, self.deadline_ms, io)
    }

    /// Sends the messages of a stage, which may last until this time.
    fn enter(
        &mut self,
        stage: Stage,
        sends: Vec<PendingRequest>,
        until_ms: u64,
        io: Io<'_>,
    ) -> Flow {
        self.stage = stage;
        self.timer_ms = until_ms.min(io.now_ms + self.shared.policy.read_try_ms);
        if sends.is_empty() {
            return self.committed(io);
        }
        self.send(sends, io);
        Flow::Wait
    }

    fn id(&mut self) -> AttemptId {
        *self.id.get_or_insert_with(|| self.shared.next_id())
    }

    fn addresses(&self, which: impl Fn(ParticipantState) -> bool) -> Vec<ParticipantAddress> {
        let participants = self
            .participants
            .iter()
            .filter(|participant| which(participant.state));
        participants
            .map(|participant| participant.place.address(participant.anchor.clone()))
            .collect()
    }

    fn send(&mut self, sends: Vec<PendingRequest>, io: Io<'_>) {
        self.expect(sends.len());
        for (participant, of, body) in sends {
            self.call(
                participant,
                self.participants[participant].place,
                of,
                body,
                io,
            );
        }
    }

    /// Sends the next of the requests that are [expected](Self::expect).
    fn call(&mut self, participant: usize, place: Place, of: Vec<usize>, body: Body, io: Io<'_>) {
        let token = self.first_token + self.calls.len() as u64;
        self.calls.push(Call {
            participant,
            asked: asked(place),
            of,
            is_open: true,
        });
        self.asked.note(place.range, place.store);
        place.send(body, self.mark, io.stores, io.sink, token);
    }

    /// From now on, only responses to the next `count` requests count.
    fn expect(&mut self, count: usize) {
        self.calls.clear();
        self.open = count;
        self.first_token = TOKENS | self.shared.take_tokens(count as u64);
    }

    /// Reserves all units in the order of their keys, before the commands of `then` are sent.
    fn begin_reserving(&mut self, then: Next, io: Io<'_>) -> Flow {
        let mut groups: Vec<(Option<Arc<Route>>, Vec<Reserve>)> = Vec::new();
        for (unit, write) in &self.units {
            let one = Reserve {
                unit: unit.clone(),
                write: *write,
            };
            match groups.last_mut() {
                Some((Some(route), group)) if route.range.contains(unit) => group.push(one),
                _ => groups.push((self.routes.cache.lookup(unit).cloned(), vec![one])),
            }
        }
        // All leaders are found before the first unit is held.
        let mut unknown = Vec::new();
        for (_, group) in &groups {
            if let Err(route) = self.participant(&[(group[0].unit.clone(), true)]) {
                unknown.push((group[0].unit.clone(), route));
            }
        }
        if !unknown.is_empty() {
            return self.seek(unknown, io);
        }
        let groups = groups.into_iter().rev().map(|(_, group)| group).collect();
        let then = Box::new(then);
        self.stage = Stage::Reserving { groups, then };
        self.reserve_next(io)
    }

    fn reserve_next(&mut self, io: Io<'_>) -> Flow {
        let Stage::Reserving { groups, then } = &mut self.stage else {
            return Flow::Wait;
        };
        let Some(group) = groups.pop() else {
            let next = std::mem::replace(&mut **then, Next::Again);
            return self.ask(next, io);
        };
        self.waits_for = group[0].unit.clone();
        let participant = self.participant(&[(self.waits_for.clone(), true)]);
        let participant =
            participant.expect("all leaders were known, and routes do not change during a try");
        let step = Step {
            commands: None,
            number: self.participants[participant].steps,
            reserve: group,
            wait: true,
            speculative_run: None,
        };
        self.participants[participant].steps += 1;
        let id = self.id();
        let wait_budget_ms = self.work.wait_budget_ms(&self.waits_for);
        self.timer_ms =
            wait_budget_ms.map_or(self.deadline_ms, |ms| self.deadline_ms.min(io.now_ms + ms));
        let body = wire::body(id, Kind::Step(step));
        self.send(vec![(participant, Vec::new(), body)], io);
        Flow::Wait
    }

    fn heard(&mut self, index: usize, response: Response, io: Io<'_>) -> Flow {
        let call = &mut self.calls[index];
        let (participant, asked, of) = (call.participant, call.asked, std::mem::take(&mut call.of));
        match &mut self.stage {
            Stage::Seeking { news } => {
                if let Err(error) = response {
                    *news |= self.shared.cache.on_error(&asked, &error);
                    self.why = Failure::Door(DoorError::Unavailable(error.to_string()));
                }
                let news = *news;
                match self.open {
                    0 => Flow::Again(self.pause(news)),
                    _ => Flow::Wait,
                }
            }
            Stage::ReadingOptimistically => match response {
                Ok(reply) => {
                    let is_enough = self.work.is_enough(&reply);
                    self.replies[of[0]] = Vote::Yes(reply);
                    if is_enough {
                        self.forget_calls(io);
                        let missing = self.replies.iter_mut().filter(|v| **v == Vote::Missing);
                        missing.for_each(|vote| *vote = Vote::Yes(Bytes::new()));
                    }
                    self.go_on(io)
                }
                Err(error) => self.failed(asked, error, io),
            },
            Stage::Reserving { .. } => match wire::answer(response) {
                Ok(Answer::Yes(_)) => self.reserve_next(io),
                answer => self.not_taken(asked, answer, io),
            },
            Stage::Stepping => match wire::answer(response) {
                Ok(Answer::Yes(answer)) => {
                    self.note(&of, answer.replies, Vote::Yes);
                    if self.open == 0 {
                        self.note_progress(io);
                    }
                    self.go_on(io)
                }
                Ok(Answer::No(answer)) => {
                    self.note(&of, answer.replies, Vote::No);
                    self.let_go(io);
                    self.refused(io)
                }
                answer => self.not_taken(asked, answer, io),
            },
            Stage::Trying => match wire::answer(response) {
                Ok(Answer::Tried(answer)) if answer.replies.len() == of.len() => {
                    self.note_speculative_run(participant, &of, answer);
                    self.go_on_after_speculative_run(io)
                }
                answer => self.not_taken(asked, answer, io),
            },
            Stage::Voting => self.voted(participant, asked, &of, response, io),
            Stage::Paused
            | Stage::Forwarded(..)
            | Stage::Fencing(..)
            | Stage::Settling
            | Stage::Computing(_)
            | Stage::Inquiring(_)
            | Stage::Ended => Flow::Wait,
        }
    }

    /// Puts the try's deadline off, because all ranges have answered a step, or because one is at work. Returns the least new deadline.
    ///
    /// A script may need thousands of steps. The deadline is for ranges that don't answer, and for units that others hold.
    fn note_progress(&mut self, io: Io<'_>) -> u64 {
        let until_ms = io.now_ms + self.shared.policy.at_work_ms;
        self.deadline_ms = self.deadline_ms.max(until_ms);
        self.progress += 1;
        until_ms
    }

    /// Notes the replies to some of the commands. After a refusal there may be fewer.
    fn note(&mut self, of: &[usize], replies: Vec<Bytes>, vote: fn(Bytes) -> Vote) {
        for (index, reply) in of.iter().zip(replies) {
            self.replies[*index] = vote(reply);
        }
    }

    /// Goes on when all commands of an optimistic read or a step are answered.
    fn go_on(&mut self, io: Io<'_>) -> Flow {
        if self.open > 0 {
            return Flow::Wait;
        }
        match self.take_replies() {
            Some(replies) => self.compute(replies, io),
            None => Flow::End(Err(Failure::Door(DoorError::Invalid(
                "a range has answered some of its commands only".into(),
            )))),
        }
    }

    fn take_replies(&mut self) -> Option<Vec<Bytes>> {
        let replies = std::mem::take(&mut self.replies).into_iter();
        let reply = |vote| match vote {
            Vote::Yes(reply) => Some(reply),
            Vote::No(_) | Vote::Missing => None,
        };
        replies.map(reply).collect()
    }

    /// The leaders that may have reservations, and nothing else, of the attempt.
    fn stepped(&self) -> Vec<Place> {
        let has = |participant: &&Participant| {
            matches!(
                participant.state,
                ParticipantState::Begun | ParticipantState::Undelivered
            ) && participant.steps > 0
        };
        self.participants
            .iter()
            .filter(has)
            .map(|participant| participant.place)
            .collect()
    }

    /// Late responses no longer count.
    fn forget_calls(&mut self, io: Io<'_>) {
        self.say_farewell(io);
        self.calls.clear();
        self.open = 0;
    }

    /// Tells the leaders of unanswered optimistic reads that their answers are not needed.
    fn say_farewell(&self, io: Io<'_>) {
        let is_optimistic = matches!(self.stage, Stage::ReadingOptimistically);
        let farewell = if is_optimistic {
            self.work.farewell()
        } else {
            None
        };
        for call in &self.calls {
            let Some(command) = farewell.clone().filter(|_| call.is_open) else {
                continue;
            };
            let body = Body::Command {
                evaluator: self.work.evaluator(),
                read_only: true,
                command,
            };
            // Nobody waits for the response.
            let token = TOKENS | self.shared.take_tokens(1);
            let place = self.participants[call.participant].place;
            place.send(body, self.mark, io.stores, io.sink, token);
        }
    }

    /// Ends without an answer. Whoever keeps a request of the run hears of it.
    pub fn abandon(&mut self, io: Io<'_>) {
        self.let_go(io);
        self.stage = Stage::Ended;
        self.timer_ms = u64::MAX;
    }

    /// Ends an attempt that will not commit, since nothing is prepared, or a participant has refused for good.
    fn let_go(&mut self, io: Io<'_>) {
        self.forget_calls(io);
        let Some(id) = self.id.take() else {
            return self.participants.clear();
        };
        let is_prepared = |state| {
            matches!(
                state,
                ParticipantState::Asked | ParticipantState::Yes | ParticipantState::Lost
            )
        };
        let prepared = self.addresses(is_prepared);
        if !prepared.is_empty() {
            let lock_resolver = &self.shared.lock_resolver;
            lock_resolver.abort(id, prepared, io.now_ms, io.stores);
        }
        let places = self.stepped();
        self.participants.clear();
        if !places.is_empty() {
            let lock_resolver = &self.shared.lock_resolver;
            lock_resolver.release(id, places, io.now_ms, io.stores);
        }
    }
}

impl Drop for TxnRun {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        match self.stage {
            Stage::Voting => {
                let refused = self
                    .participants
                    .iter()
                    .any(|participant| participant.state.has_failed());
                let participants = self.addresses(|state| !state.has_failed());
                self.shared.lock_resolver.adopt(id, participants, refused);
            }
            Stage::Settling => self.shared.lock_resolver.lose_interest(id),
            _ => self.shared.lock_resolver.release_soon(id, self.stepped()),
        }
    }
}

fn asked(place: Place) -> SentTo {
    SentTo {
        range: place.range,
        version: place.version,
        store: place.store,
        term: place.term,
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
