//! The sequencer: runs transactions that use the same units in [batches](super::batch), for all doors of the cluster.
//!
//! A transaction holds its units for several round trips. One after the other, a few hundred pass a hot key in a second. So doors
//! forward the transactions that conflict to one store, as SLOG orders only conflicting work centrally. There they queue while a
//! batch has their units, and then form the next one: group commit. Nobody waits for more members.
//!
//! Each process has a sequencer. A door takes that of the store which the transaction [chooses](super::work::SequencerChoice).
//! That is a hint: batches are ordinary transactions, so two sequencers are safe, only slower.
//!
//! Invariants:
//! - Each request is answered once.
//! - A member is returned only if it has had no effect (forwarded-once).
//! - Members that share a key start in the order of their arrival.

use super::batch::{Batch, Fate};
use super::expiring_set::ExpiringSet;
use super::run::{Ended, Io};
use super::work::Member;
use super::{count, Failure, Transactions, TxnRun};
use crate::dispatch::IdHasher;
use bytes::Bytes;
use prost::Message;
use rangekv_proto::internal::{sequencer_reply, SequencerReply, SequencerRequest};
use rangekv_proto::{EvaluatorId, ReplySink, RequestError, Response};
use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::atomic::Ordering;
use std::sync::Arc;

/// The most members of a batch, and the most bytes of their requests.
const MEMBERS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 4 << 20;
/// After a batch that had to postpone members, the next one may have so many at least.
const MEMBERS_MIN: usize = 8;
/// The most members that a sequencer has at a time, and the most bytes of their requests. It returns further ones.
const QUEUE_MAX: usize = 4096;
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// A member that has not started after so many milliseconds is returned.
const QUEUED_MS_MAX: u64 = 2_500;
/// A batch tries for so many milliseconds. Then each member's door tries by itself, and needs only its own ranges.
const BATCH_MS: u64 = 2_000;
/// So often the doors of all members hear that the sequencer is at work, in milliseconds.
const AT_WORK_MS: u64 = 400;
/// A unit is contended if members that have met here write it within so many milliseconds.
const CONTENDED_MS: u64 = 100;
/// A door hears of so many contended units of a member.
const CONTENDED_MAX: usize = 8;

/// Makes a member of what [`Work::for_sequencer`](super::work::Work::for_sequencer) has encoded; `None` if that is malformed. It gets the
/// microseconds since the Unix epoch as well.
pub type Decoder = fn(&Bytes, u64) -> Option<Box<dyn Member>>;

type Hasher = BuildHasherDefault<IdHasher>;

/// A member that is not answered yet.
struct Waiter {
    request: SequencerRequest,
    sink: Arc<dyn ReplySink>,
    token: u64,
    since_ms: u64,
    /// Another member had one of its keys when it came.
    has_met: bool,
}

struct Running {
    run: TxnRun,
    waiters: Vec<Waiter>,
}

/// See the module's documentation.
pub struct Sequencer {
    shared: Arc<Transactions>,
    decoders: Vec<(EvaluatorId, Decoder)>,
    unix_micros: Box<dyn Fn() -> u64 + Send>,
    queue: VecDeque<Waiter>,
    running: Vec<Running>,
    /// How many waiters have each key.
    keys: HashMap<u64, usize, Hasher>,
    /// The number and the bytes of all waiters.
    load: (usize, usize),
    /// A queued member may be free to start.
    may_start: bool,
    /// Of the next batch. Members whose commands each depend on the member before them settle one by one, and the others run in
    /// vain. So this shrinks when members are postponed, and doubles otherwise.
    members_max: usize,
    written: ExpiringSet,
    at_work_ms: u64,
    /// The time of the last member, in microseconds since the Unix epoch.
    last_us: u64,
}

impl Sequencer {
    /// A sequencer for the members of these models. `unix_micros` tells the time, for their scripts.
    pub fn new(
        shared: Arc<Transactions>,
        decoders: Vec<(EvaluatorId, Decoder)>,
        unix_micros: Box<dyn Fn() -> u64 + Send>,
    ) -> Self {
        Sequencer {
            shared,
            decoders,
            unix_micros,
            queue: VecDeque::new(),
            running: Vec::new(),
            keys: HashMap::default(),
            load: (0, 0),
            may_start: false,
            members_max: MEMBERS_MAX,
            written: ExpiringSet::new(CONTENDED_MS),
            at_work_ms: 0,
            last_us: 0,
        }
    }

    /// Takes in a [`PeerCall::Sequencer`](rangekv_proto::PeerCall::Sequencer). [`on_timer`](Self::on_timer) starts it.
    pub fn on_request(
        &mut self,
        request: Bytes,
        sink: Arc<dyn ReplySink>,
        token: u64,
        now_ms: u64,
    ) {
        let has_room = self.load.0 < QUEUE_MAX && self.load.1 + request.len() <= QUEUE_BYTES_MAX;
        let request = SequencerRequest::decode(request).ok();
        let Some(request) = request.filter(|it| has_room && it.idempotency_record.is_some()) else {
            return sink.complete(token, returned(0));
        };
        if self.load.0 == 0 {
            self.at_work_ms = now_ms + AT_WORK_MS;
        }
        let has_met = request.keys.iter().any(|key| self.keys.contains_key(key));
        for key in &request.keys {
            *self.keys.entry(*key).or_default() += 1;
        }
        self.may_start |= !has_met;
        self.load = (self.load.0 + 1, self.load.1 + request.member.len());
        self.queue.push_back(Waiter {
            request,
            sink,
            token,
            since_ms: now_ms,
            has_met,
        });
    }

    /// Takes in the response to a request of a batch. [`on_timer`](Self::on_timer) starts the next batch.
    pub fn on_response(&mut self, token: u64, response: &Response, io: Io<'_>) {
        self.drive(io, |run| run.on_response(token, response.clone(), io));
    }

    /// When [`on_timer`](Self::on_timer) has something to do, apart from what the last inputs have brought.
    pub fn next_timer(&self) -> Option<u64> {
        let timers = self.running.iter().map(|it| it.run.next_timer());
        timers
            .chain((self.load.0 > 0).then_some(self.at_work_ms))
            .min()
    }

    /// Does what is due, and starts the members whose keys are free.
    pub fn on_timer(&mut self, io: Io<'_>) {
        self.drive(io, |run| run.on_timer(io));
        if io.now_ms >= self.at_work_ms {
            self.at_work_ms = io.now_ms + AT_WORK_MS;
            let is_old = |waiter: &mut Waiter| io.now_ms >= waiter.since_ms + QUEUED_MS_MAX;
            while self.queue.front_mut().is_some_and(is_old) {
                let waiter = self.queue.pop_front().expect("just seen");
                self.answer(waiter, returned(0));
            }
            let running = self.running.iter().flat_map(|it| &it.waiters);
            running
                .chain(&self.queue)
                .for_each(|it| it.sink.at_work(it.token));
        }
        while std::mem::take(&mut self.may_start) {
            let waiters = self.take_free();
            self.may_start = !waiters.is_empty() && !self.queue.is_empty();
            self.start(waiters, io);
        }
    }

    fn drive(&mut self, io: Io<'_>, input: impl Fn(&mut TxnRun) -> Option<Ended>) {
        for at in (0..self.running.len()).rev() {
            if let Some(ended) = input(&mut self.running[at].run) {
                let running = self.running.swap_remove(at);
                self.end(running, ended, io.now_ms);
            }
        }
    }

    /// Takes the members of the next batch: those whose keys no running batch has, nor an earlier member that stays behind. Each
    /// shares a key with an earlier one, so that no queue waits for another queue's ranges and locks.
    fn take_free(&mut self) -> Vec<Waiter> {
        let running = self.running.iter().flat_map(|it| &it.waiters);
        let mut held: HashSet<u64, Hasher> =
            running.flat_map(|it| &it.request.keys).copied().collect();
        let (mut free, mut bytes) = (Vec::<Waiter>::new(), 0);
        let mut own = HashSet::<u64, Hasher>::default();
        for waiter in std::mem::take(&mut self.queue) {
            let request = &waiter.request;
            let fits = free.first().is_none_or(|first| {
                first.request.evaluator == request.evaluator
                    && request.keys.iter().any(|key| own.contains(key))
                    && free.len() < self.members_max
                    && bytes + request.member.len() <= BATCH_BYTES_MAX
            });
            if fits && !request.keys.iter().any(|key| held.contains(key)) {
                bytes += request.member.len();
                own.extend(&request.keys);
                free.push(waiter);
            } else {
                held.extend(&request.keys);
                self.queue.push_back(waiter);
            }
        }
        free
    }

    fn start(&mut self, free: Vec<Waiter>, io: Io<'_>) {
        let (mut members, mut waiters) = (Vec::new(), Vec::new());
        for waiter in free {
            let request = &waiter.request;
            let is_its = |(id, _): &&(EvaluatorId, Decoder)| u32::from(id.0) == request.evaluator;
            self.last_us = (self.unix_micros)().max(self.last_us + 1);
            let decoder = self.decoders.iter().find(is_its);
            match decoder.and_then(|(_, decode)| decode(&request.member, self.last_us)) {
                Some(member) => {
                    members.push((member, request.idempotency_record.clone()));
                    waiters.push(waiter);
                }
                None => self.answer(waiter, returned(0)),
            }
        }
        if members.is_empty() {
            return;
        }
        let metrics = &self.shared.metrics;
        count(&metrics.batches);
        metrics
            .members
            .fetch_add(members.len() as u64, Ordering::Relaxed);
        let queued_ms = waiters
            .iter()
            .map(|it| io.now_ms.saturating_sub(it.since_ms))
            .sum();
        let batch = Box::new(Batch::new(self.shared.clone(), members));
        let run = TxnRun::new(self.shared.clone(), batch, io.now_ms + BATCH_MS);
        let mut running = Running {
            run: run.for_others(queued_ms),
            waiters,
        };
        match running.run.begin(io) {
            Some(ended) => self.end(running, ended, io.now_ms),
            None => self.running.push(running),
        }
    }

    /// Answers the members of a batch that has ended, or lets them queue again.
    fn end(&mut self, Running { run, waiters }: Running, ended: Ended, now_ms: u64) {
        let batch: &Batch = run.work().expect("a sequencer runs batches");
        let unknown = |why: String| Err(RequestError::OutcomeUnknown(why));
        let kept = (0..waiters.len())
            .filter(|at| batch.fate(*at).0 != Fate::Postponed)
            .count();
        let wanted = if kept < waiters.len() {
            kept
        } else {
            2 * self.members_max
        };
        self.members_max = wanted.clamp(MEMBERS_MIN, MEMBERS_MAX);
        let (is_shared, mut again) = (waiters.len() > 1, Vec::new());
        for (at, waiter) in waiters.into_iter().enumerate() {
            let response = match (batch.fate(at), &ended) {
                ((Fate::Returned(number), _), _) => returned(number),
                ((Fate::Duplicate, _), _) => unknown("it was forwarded before".into()),
                ((Fate::Included, Some(reply)), Ok(_)) => {
                    let has_met = is_shared || waiter.has_met;
                    let mut contended = self.contended(batch.written(at), now_ms);
                    contended.truncate(if has_met { CONTENDED_MAX } else { 0 });
                    let fate = Some(sequencer_reply::Fate::Done(reply));
                    Ok(SequencerReply { fate, contended }.encode_to_vec().into())
                }
                ((Fate::Included, None), Ok(_)) => unreachable!("a member has not settled"),
                ((Fate::Included, _), Err(Failure::Door(error))) if error.may_have_effect() => {
                    unknown(error.to_string())
                }
                ((Fate::Included, _), Err(Failure::Conflict(unit))) if batch.holds_up(at, unit) => {
                    returned(0)
                }
                // At their doors they would wait for the same unit, one by one.
                ((Fate::Postponed, _), _) | ((Fate::Included, _), Err(Failure::Conflict(_)))
                    if now_ms < waiter.since_ms + QUEUED_MS_MAX =>
                {
                    again.push(waiter);
                    continue;
                }
                _ => returned(0),
            };
            self.answer(waiter, response);
        }
        again
            .into_iter()
            .rev()
            .for_each(|waiter| self.queue.push_front(waiter));
        self.may_start = true;
    }

    /// Those of a member's written units that an earlier member has just written.
    fn contended<'a>(&self, written: impl Iterator<Item = &'a Bytes>, now_ms: u64) -> Vec<Bytes> {
        let mut units: Vec<&Bytes> = written.collect();
        units.sort_unstable();
        units.dedup();
        let was_written = |unit: &&Bytes| {
            let was = self.written.has(unit, now_ms);
            self.written.note(unit, now_ms);
            was
        };
        units.into_iter().filter(was_written).cloned().collect()
    }

    fn answer(&mut self, waiter: Waiter, response: Response) {
        for key in &waiter.request.keys {
            let waiters = self.keys.get_mut(key).expect("it was counted");
            *waiters -= 1;
            if *waiters == 0 {
                self.keys.remove(key);
            }
        }
        self.load = (self.load.0 - 1, self.load.1 - waiter.request.member.len());
        self.may_start = true;
        waiter.sink.complete(waiter.token, response);
    }
}

/// Says that a member has had no effect, and that its door's idempotency records need numbers above `number`.
fn returned(number: u64) -> Response {
    let reply = SequencerReply {
        fate: Some(sequencer_reply::Fate::Returned(number)),
        contended: Vec::new(),
    };
    Ok(reply.encode_to_vec().into())
}
