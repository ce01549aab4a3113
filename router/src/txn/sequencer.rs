//! The sequencer: runs transactions that use the same lock keys in [batches](super::batch), for all gateways of the cluster.
//!
//! A transaction holds its lock keys for several round trips. One after the other, a few hundred pass a hot key in a second. So gateways
//! forward the transactions that conflict to one store, as SLOG orders only conflicting work centrally. There they queue while a
//! batch has their lock keys, and then form the next one: group commit. Nobody waits for more members.
//!
//! Each process has a sequencer. A gateway chooses one by its [hints](sequencer_hints).
//! Batches are ordinary transactions, so two sequencers are safe, only slower.
//!
//! Members that need a lock key which somebody holds for long, or whose range has no leader, wait for it together in a *waiting batch*. The others
//! go on meanwhile. A lock key has one waiting batch at a time, so batches don't fall apart when all locks are slow.
//!
//! Invariants:
//! - Each request is answered once.
//! - A member is returned only if it has had no effect (forwarded-once).
//! - Members that share a key start in the order of their arrival, unless they wait in a waiting batch.

use super::batch::{MemberOutcome, TxnBatch};
use super::expiring_set::ExpiringSet;
use super::run::{BatchContext, TxnIo, TxnResult};
use super::work::BatchMember;
use super::{SharedTxnState, TxnCoordinator, TxnFailure, count, sequencer_hints};
use crate::cache::RequestTarget;
use crate::dispatch::IdHasher;
use MemberOutcome::{Fenced, Included, Postponed};
use bytes::Bytes;
use prost::Message;
use rangekv_proto::internal::{SequencerHint, SequencerReply, SequencerRequest};
use rangekv_proto::{EvaluatorId, ReplySink, RequestError, Response};
use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The most members of a batch, and the most bytes of their requests.
const MEMBERS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 4 << 20;
/// After a batch that had to postpone members, the next one may have so many at least.
const MEMBERS_MIN: usize = 8;
/// The most members that a sequencer has at a time, and the most bytes of their requests.
const QUEUE_MAX: usize = 4096;
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// A member is returned if the batches before it have failed for so many milliseconds.
const QUEUED_MS_MAX: u64 = 2_500;
/// A batch tries for so many milliseconds. Then each member's gateway tries by itself, and needs only its own ranges.
const BATCH_MS: u64 = 2_000;
/// A waiting batch tries for so many, and for as long as a leader lets it wait.
const WAITING_BATCH_MS: u64 = 3_000;
/// So often the gateways of all members hear that the sequencer is at work, in milliseconds.
const AT_WORK_MS: u64 = 400;
/// A lock key is contended if members that have met here write it within so many milliseconds.
const CONTENDED_MS: u64 = 100;
/// A gateway hears of so many contended lock keys of a member.
const CONTENDED_MAX: usize = 8;

/// Makes a member of what [`for_sequencer`](super::work::TxnWork::for_sequencer) has encoded; `None` if that is malformed. It gets the
/// microseconds since the Unix epoch as well.
pub type MemberDecoder = fn(&Bytes, u64) -> Option<Box<dyn BatchMember>>;

type Hasher = BuildHasherDefault<IdHasher>;

/// A member that is not answered yet.
struct WaitingMember {
    request: SequencerRequest,
    sink: Arc<dyn ReplySink>,
    token: u64,
    since_ms: u64,
    /// When it came, or a batch with one of its keys has last made way.
    moved_ms: u64,
    /// The oldest hint that it has met; `None` = its own has expired.
    hint: Option<SequencerHint>,
    /// Another member had one of its keys when it came.
    has_met: bool,
    /// The lock key at which its last batch was held up. It belongs in a waiting batch, and other members pass it.
    waits_for: Option<Bytes>,
}

struct RunningBatch {
    run: TxnCoordinator,
    waiters: Vec<WaitingMember>,
}

impl RunningBatch {
    /// The lock key of a waiting batch.
    fn waits_for(&self) -> Option<&Bytes> {
        self.waiters[0].waits_for.as_ref()
    }
}

/// Runs conflicting transactions from all gateways in [batches](super::batch).
pub struct Sequencer {
    shared: Arc<SharedTxnState>,
    decoders: Vec<(EvaluatorId, MemberDecoder)>,
    unix_micros: Box<dyn Fn() -> u64 + Send>,
    queue: VecDeque<WaitingMember>,
    running: Vec<RunningBatch>,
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
        shared: Arc<SharedTxnState>,
        decoders: Vec<(EvaluatorId, MemberDecoder)>,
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
        if self.load.0 >= QUEUE_MAX || self.load.1 + request.len() > QUEUE_BYTES_MAX {
            let full = RequestError::backpressure("the sequencer's queue is full", 50);
            return sink.complete(token, Err(full));
        }
        let request = SequencerRequest::decode(request).ok();
        let Some(request) = request.filter(|it| anchor(it).is_some()) else {
            return sink.complete(token, returned());
        };
        if self.load.0 == 0 {
            self.at_work_ms = now_ms + AT_WORK_MS;
        }
        let has_met = request.keys.iter().any(|key| self.keys.contains_key(key));
        for key in &request.keys {
            *self.keys.entry(*key).or_default() += 1;
        }
        self.may_start |= !has_met || self.running.iter().any(|it| it.waits_for().is_some());
        self.load = (self.load.0 + 1, self.load.1 + request.member.len());
        let now_us = (self.unix_micros)();
        let hint = request.hint.clone().map(|it| SequencerHint {
            since_us: it.since_us.min(now_us),
            ..it
        });
        self.queue.push_back(WaitingMember {
            hint: hint.filter(|it| sequencer_hints::is_current(it, now_us)),
            moved_ms: now_ms,
            request,
            sink,
            token,
            since_ms: now_ms,
            has_met,
            waits_for: None,
        });
    }

    /// Takes in the response to a request of a batch. [`on_timer`](Self::on_timer) starts the next batch.
    pub fn on_response(&mut self, token: u64, response: &Response, io: TxnIo<'_>) {
        self.drive(io, |run| run.on_response(token, response.clone(), io));
    }

    /// When [`on_timer`](Self::on_timer) has something to do, apart from what the last inputs have brought.
    pub fn next_timer(&self) -> Option<u64> {
        let timers = self.running.iter().map(|it| it.run.next_timer());
        let at_work_ms = (self.load.0 > 0).then_some(self.at_work_ms);
        timers.chain(at_work_ms).min()
    }

    /// Does what is due, and starts the members whose keys are free.
    pub fn on_timer(&mut self, io: TxnIo<'_>) {
        self.drive(io, |run| run.on_timer(io));
        if io.now_ms >= self.at_work_ms {
            self.at_work_ms = io.now_ms + AT_WORK_MS;
            let running = self.running.iter().flat_map(|it| &it.waiters);
            let all = running.chain(&self.queue);
            all.for_each(|it| it.sink.at_work(it.token));
        }
        while std::mem::take(&mut self.may_start) {
            let waiters = self.take_free();
            self.may_start = !waiters.is_empty() && !self.queue.is_empty();
            self.start(waiters, io);
        }
    }

    fn drive(&mut self, io: TxnIo<'_>, input: impl Fn(&mut TxnCoordinator) -> Option<TxnResult>) {
        for at in (0..self.running.len()).rev() {
            if let Some(ended) = input(&mut self.running[at].run) {
                let running = self.running.swap_remove(at);
                self.end(running, ended, io);
            }
        }
    }

    /// Takes the members of the next batch, which all have one anchor. A member that waits for a lock key stays behind while a waiting batch
    /// does so. Any other stays behind if a running batch has one of its keys, or an earlier member that stays behind.
    fn take_free(&mut self) -> Vec<WaitingMember> {
        let running = self.running.iter().filter(|it| it.waits_for().is_none());
        let mut held = keys_of(running.flat_map(|it| &it.waiters));
        let (mut free, mut bytes) = (Vec::<WaitingMember>::new(), 0);
        for waiter in std::mem::take(&mut self.queue) {
            let request = &waiter.request;
            let fits = free.first().is_none_or(|first| {
                first.request.evaluator == request.evaluator
                    && anchor(&first.request) == anchor(request)
                    && first.waits_for == waiter.waits_for
                    && free.len() < self.members_max
                    && bytes + request.member.len() <= BATCH_BYTES_MAX
            });
            let is_behind = || match waiter.waits_for.as_ref() {
                awaited @ Some(_) => self.running.iter().any(|it| it.waits_for() == awaited),
                None => request.keys.iter().any(|key| held.contains(key)),
            };
            if fits && !is_behind() {
                bytes += request.member.len();
                free.push(waiter);
            } else {
                held.extend(request.keys.iter().filter(|_| waiter.waits_for.is_none()));
                self.queue.push_back(waiter);
            }
        }
        free
    }

    fn start(&mut self, free: Vec<WaitingMember>, io: TxnIo<'_>) {
        let (mut members, mut waiters) = (Vec::new(), Vec::new());
        for waiter in free {
            let request = &waiter.request;
            let is_its =
                |(id, _): &&(EvaluatorId, MemberDecoder)| u32::from(id.0) == request.evaluator;
            self.last_us = (self.unix_micros)().max(self.last_us + 1);
            let decoder = self.decoders.iter().find(is_its);
            match decoder.and_then(|(_, decode)| decode(&request.member, self.last_us)) {
                Some(member) => {
                    members.push((member, request.idempotency_record.clone()));
                    waiters.push(waiter);
                }
                None => self.answer(waiter, returned()),
            }
        }
        if members.is_empty() {
            return;
        }
        let (metrics, size) = (&self.shared.metrics, members.len() as u64);
        count(&metrics.batches);
        metrics.members.fetch_add(size, Ordering::Relaxed);
        let queued_ms = |it: &WaitingMember| io.now_ms.saturating_sub(it.since_ms);
        let waits_for = waiters[0].waits_for.clone();
        let batch = Box::new(TxnBatch::new(self.shared.clone(), members));
        let timeout_ms = waits_for.as_ref().map_or(BATCH_MS, |_| WAITING_BATCH_MS);
        let run = TxnCoordinator::new(self.shared.clone(), batch, io.now_ms + timeout_ms);
        let sequenced = BatchContext {
            anchor: anchor(&waiters[0].request).expect("it was checked").clone(),
            hint: sequencer_hints::oldest(waiters.iter().flat_map(|it| &it.hint)),
            queued_ms: waiters.iter().map(queued_ms).sum(),
            waits_for,
        };
        let mut running = RunningBatch {
            run: run.for_others(sequenced),
            waiters,
        };
        match running.run.begin(io) {
            Some(ended) => self.end(running, ended, io),
            None => self.running.push(running),
        }
    }

    /// Answers the members of a batch that has ended, or lets them queue again.
    fn end(&mut self, running: RunningBatch, ended: TxnResult, io: TxnIo<'_>) {
        let (waited_for, now_ms) = (running.waits_for().cloned(), io.now_ms);
        let RunningBatch { run, waiters } = running;
        let batch = run.batch().expect("a sequencer runs batches");
        let is_kept = |at: &usize| batch.member_outcome(*at).0 != Postponed;
        let wanted = match (0..waiters.len()).filter(is_kept).count() {
            kept if kept < waiters.len() => kept,
            _ => 2 * self.members_max,
        };
        self.members_max = wanted.clamp(MEMBERS_MIN, MEMBERS_MAX);
        let held = match &ended {
            Err(TxnFailure::Conflict(lock_key)) if !lock_key.is_empty() => Some(lock_key),
            _ => None,
        };
        let routes = self.shared.cache.snapshot().cache;
        let is_lost = |lock_key: &Bytes| {
            let route = routes.lookup(lock_key);
            route.is_none_or(|it| RequestTarget::leader_of(it).is_none())
        };
        let is_anchor_lost = held.is_some() && anchor(&waiters[0].request).is_some_and(is_lost);
        let all_need_it = held.is_some_and(|lock_key| !batch.is_optional(lock_key));
        let needs = |at, lock_key: &Bytes| {
            let is_it = |own: &Bytes| own == lock_key || is_lost(lock_key) && is_lost(own);
            all_need_it || batch.lock_keys(at).any(|(own, _)| is_it(own))
        };
        let moved_ms = (ended.is_ok() || held.is_some()).then_some(now_ms);
        let hint = self.pass_on(&waiters, run.hint(), moved_ms);
        match &waited_for {
            Some(lock_key) => self.end_wait(lock_key, ended.is_ok(), now_ms),
            None if moved_ms.is_none() => self.give_back(|it| {
                let is_behind =
                    it.waits_for.is_none() && anchor(&it.request) == anchor(&waiters[0].request);
                (is_behind && now_ms >= it.moved_ms + QUEUED_MS_MAX).then(SequencerReply::default)
            }),
            None => {}
        }
        let have_met = waiters.len() > 1 || run.has_met_others();
        let (mut again, mut others) = (Vec::new(), Vec::new());
        for (at, mut waiter) in waiters.into_iter().enumerate() {
            (waiter.hint, waiter.waits_for) = (hint.clone(), None);
            waiter.moved_ms = moved_ms.unwrap_or(waiter.moved_ms);
            let (mut outcome, reply) = batch.member_outcome(at);
            if is_anchor_lost {
                outcome = Fenced;
            }
            match (outcome, &ended, held) {
                (Included, Ok(_), _) => {
                    assert!(reply.is_some(), "a member has not settled");
                    let mut contended = self.contended(batch.lock_keys(at), now_ms);
                    let has_met = have_met || waiter.has_met;
                    contended.truncate(if has_met { CONTENDED_MAX } else { 0 });
                    let hint = hint.clone();
                    let reply = SequencerReply {
                        reply,
                        hint,
                        contended,
                    };
                    self.answer(waiter, Ok(reply.encode_to_vec().into()));
                }
                (Included, Err(TxnFailure::Router(error)), _) if error.may_have_effect() => {
                    self.answer(waiter, Err(RequestError::OutcomeUnknown(error.to_string())));
                }
                (Fenced, ..) => {
                    let why = "its address is out of date";
                    self.answer(waiter, Err(RequestError::Unavailable(why.into())));
                }
                (Included, _, Some(lock_key)) if !needs(at, lock_key) => others.push(waiter),
                (Included, _, Some(lock_key)) if waited_for.is_none() => {
                    waiter.waits_for = Some(lock_key.clone());
                    again.push(waiter);
                }
                // At their gateways they would wait for the same lock key, one by one.
                (Postponed, ..) | (Included, Err(TxnFailure::Conflict(_)), None)
                    if now_ms < waiter.moved_ms + QUEUED_MS_MAX =>
                {
                    again.push(waiter)
                }
                _ => self.answer(waiter, returned()),
            }
        }
        for waiter in again.into_iter().rev() {
            self.queue.push_front(waiter);
        }
        // Without newer members, of which one might need the same lock key again.
        self.start(others, io);
        self.redirect();
    }

    /// Gives back the members whose hint has changed, since different anchors share no batch. Their gateways send them to where the others are.
    fn redirect(&mut self) {
        self.give_back(|waiter| {
            let hint = waiter.hint.as_ref()?;
            (Some(&hint.lock_key) != anchor(&waiter.request)).then(|| SequencerReply {
                hint: Some(hint.clone()),
                ..SequencerReply::default()
            })
        });
        self.may_start = true;
    }

    /// The waiting batch of a lock key has ended. The members behind it queue like all others, or are returned if it has failed.
    fn end_wait(&mut self, lock_key: &Bytes, is_free: bool, now_ms: u64) {
        let waits = |it: &WaitingMember| it.waits_for.as_ref() == Some(lock_key);
        self.give_back(|it| (waits(it) && !is_free).then(SequencerReply::default));
        for waiter in self.queue.iter_mut().filter(|it| waits(it)) {
            (waiter.waits_for, waiter.moved_ms) = (None, now_ms);
        }
    }

    /// Tells the members that have waited for a batch when it has made way, and lets all agree on the oldest hint. Returns that.
    fn pass_on(
        &mut self,
        batch: &[WaitingMember],
        hint: Option<&SequencerHint>,
        moved_ms: Option<u64>,
    ) -> Option<SequencerHint> {
        let keys = keys_of(batch.iter());
        let is_behind = |it: &&mut WaitingMember| it.request.keys.iter().any(|k| keys.contains(k));
        let behind: Vec<_> = self.queue.iter_mut().filter(is_behind).collect();
        let hint = sequencer_hints::oldest(behind.iter().flat_map(|it| &it.hint).chain(hint));
        for waiter in behind {
            (waiter.hint, waiter.moved_ms) = (hint.clone(), moved_ms.unwrap_or(waiter.moved_ms));
        }
        hint
    }

    /// Those of a member's written lock keys that an earlier member has just written.
    fn contended<'a>(
        &self,
        lock_keys: impl Iterator<Item = &'a (Bytes, bool)>,
        now_ms: u64,
    ) -> Vec<Bytes> {
        let mut lock_keys: Vec<&Bytes> = lock_keys.filter(|it| it.1).map(|it| &it.0).collect();
        lock_keys.sort_unstable();
        lock_keys.dedup();
        let was_written = |lock_key: &&Bytes| {
            let was = self.written.has(lock_key, now_ms);
            self.written.note(lock_key, now_ms);
            was
        };
        lock_keys.into_iter().filter(was_written).cloned().collect()
    }

    /// Answers the queued members for which `reply` has one.
    fn give_back(&mut self, reply: impl Fn(&WaitingMember) -> Option<SequencerReply>) {
        for waiter in std::mem::take(&mut self.queue) {
            match reply(&waiter) {
                Some(reply) => self.answer(waiter, Ok(reply.encode_to_vec().into())),
                None => self.queue.push_back(waiter),
            }
        }
    }

    fn answer(&mut self, waiter: WaitingMember, response: Response) {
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

fn keys_of<'a>(members: impl Iterator<Item = &'a WaitingMember>) -> HashSet<u64, Hasher> {
    members.flat_map(|it| &it.request.keys).copied().collect()
}

/// Says that a member has had no effect.
fn returned() -> Response {
    Ok(SequencerReply::default().encode_to_vec().into())
}

/// The lock key at which a member's gateway looks for its idempotency record.
fn anchor(request: &SequencerRequest) -> Option<&Bytes> {
    let record = request.idempotency_record.as_ref()?;
    Some(&record.address.as_ref()?.anchor)
}
