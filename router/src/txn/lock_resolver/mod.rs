//! Makes the outcome of transactions known to all their ranges, and finds out outcomes that nobody knows.
//!
//! An attempt comes here when its outcome is decided, or when its [`TxnCoordinator`](super::TxnCoordinator) ends before that. Each process has
//! one lock resolver, which does not depend on connections. It sends from the thread that calls it.
//!
//! ```text
//! settle, adopt, recover → asking ──┬→ committing → forgetting → over
//! commit ───────────────────────────┘
//! abort, a refusal ────────────────────→ aborting → over
//! ```
//!
//! A [group](super::group_commit) is never aborted. Its `Commit` carries the votes. While some are missing, the others hear of those
//! that are known, so that they can end the locks which these decide.
//!
//! This file has these stages. [`resolution`] decides what follows from the answers, and [`delivery`] sends each message until it is answered.
//!
//! Invariants:
//! - `Commit` is sent only if all participants are prepared, or one is committed. `Abort` is sent only if one has refused.
//! - The marks of an attempt go when all its lock keys are free, and only through its own gateway, unless that process has
//!   ended. Otherwise a gateway that asks what has become of its attempt could find nothing, conclude that it was refused,
//!   and do everything again.

mod delivery;
mod resolution;

use super::run::TxnIo;
use super::wire::{self, Answer, ParticipantAddress, TxnAttemptId};
use crate::cache::{RequestTarget, RouteSnapshot, SharedRouteCache};
use crate::retry::{RetryPolicy, backoff_ms};
use crate::stores::StoreSender;
use bytes::Bytes;
use delivery::{PendingRequest, RequestQueue};
use parking_lot::Mutex;
use rangekv_proto::internal::txn_reply::{State, state::Kind as ParticipantState};
use rangekv_proto::{
    OrphanedTxnAttempt, ParticipantVotes, ReplySink, RequestBody, RequestError, Response, TraceMark,
};
use resolution::{AttemptResolution, ResolutionParticipant, ResolutionStage};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The highest bits of the tokens of the lock resolver's requests.
pub const LOCK_RESOLVER_TOKENS: u64 = 0b111 << 61;

/// How long marks may wait for other messages to go with, in milliseconds.
const FORGET_MS: u64 = 100;

/// So long after its `Prepare`s, in milliseconds, an attempt that nobody knows was refused. Later, it may have been
/// committed and forgotten.
pub(super) const MARKS_KEPT_MS: u64 = 20_000;
/// How often a coordinator asks the lock resolver for an outcome, in milliseconds.
pub(super) const POLL_MS: u64 = 5;

/// Whether a response with this token is for [`LockResolver::on_response`].
pub fn is_for_lock_resolver(token: u64) -> bool {
    token & LOCK_RESOLVER_TOKENS == LOCK_RESOLVER_TOKENS
}

/// The outcome of an attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttemptOutcome {
    /// It has taken effect. For some anchors, the replies to the participant's commands.
    Committed(Vec<(Bytes, Vec<Bytes>)>),
    /// It never will.
    Aborted,
}

/// Finds out the outcomes of attempts, and tells them to all ranges that hold their locks.
pub struct LockResolver {
    cache: Arc<SharedRouteCache>,
    policy: RetryPolicy,
    sink: Arc<dyn ReplySink>,
    // Held while messages are made, never while they are sent: a store that can't be reached answers at once.
    inner: Mutex<ResolverState>,
}

#[derive(Default)]
struct ResolverState {
    routes: RouteSnapshot,
    endings: BTreeMap<TxnAttemptId, AttemptResolution>,
    queue: RequestQueue,
    rounds: u64,
    /// Attempts whose marks may go.
    resolved: Vec<TxnAttemptId>,
    forget_at_ms: u64,
}

impl LockResolver {
    /// Without attempts. Answers come through `sink`.
    pub(super) fn new(
        cache: Arc<SharedRouteCache>,
        policy: RetryPolicy,
        sink: Arc<dyn ReplySink>,
    ) -> Self {
        LockResolver {
            cache,
            policy,
            sink,
            inner: Mutex::default(),
        }
    }

    /// All participants are prepared.
    pub(super) fn commit(&self, id: TxnAttemptId, all: Vec<ParticipantAddress>, io: TxnIo<'_>) {
        self.with(io.now_ms, io.stores, |to| {
            to.begin(id, AttemptResolution::of(all), ResolutionStage::Committing);
            to.forget();
        });
    }

    /// A participant has refused. These are all others.
    pub(super) fn abort(&self, id: TxnAttemptId, others: Vec<ParticipantAddress>, io: TxnIo<'_>) {
        let (ending, stage) = (AttemptResolution::of(others), ResolutionStage::Aborting);
        self.with(io.now_ms, io.stores, |to| to.begin(id, ending, stage));
    }

    /// Not all participants have answered. [`take_outcome`](Self::take_outcome) says what has become of them.
    pub(super) fn settle(&self, id: TxnAttemptId, all: Vec<ParticipantAddress>, io: TxnIo<'_>) {
        let (ending, stage) = (AttemptResolution::awaited(all), ResolutionStage::Asking);
        self.with(io.now_ms, io.stores, |to| to.begin(id, ending, stage));
    }

    /// Ends the locks of a group that these votes decide. It may be called again with more votes. With `asks`, the missing ones are
    /// asked for, which refuses the `Prepare`s that still wait. [`take_votes`](Self::take_votes) tells them, until the caller
    /// [loses its interest](Self::lose_interest).
    pub(super) fn end_group(
        &self,
        id: TxnAttemptId,
        participants: Vec<ParticipantAddress>,
        votes: ParticipantVotes,
        asks: bool,
        io: TxnIo<'_>,
    ) {
        self.with(io.now_ms, io.stores, |to| {
            let mut ending = AttemptResolution::awaited(participants);
            for (at, participant) in ending.participants.iter_mut().enumerate() {
                participant.known = match votes.decide(1 << at) {
                    Some(true) => Some(ParticipantState::Prepared),
                    Some(false) => Some(ParticipantState::Refused),
                    None => None,
                };
            }
            to.inner.rounds += 1;
            ending.round = to.inner.rounds;
            let stage = ending
                .decide(id)
                .or(asks.then_some(ResolutionStage::Asking));
            to.inner.endings.insert(id, ending);
            stage.into_iter().for_each(|stage| to.enter(id, stage));
            to.announce_votes(id);
            to.forget();
        });
    }

    /// The known votes of a group, and the replies that participants have told since the last call, by their positions.
    pub(super) fn take_votes(
        &self,
        id: TxnAttemptId,
    ) -> (ParticipantVotes, Vec<(usize, Vec<Bytes>)>) {
        let mut inner = self.inner.lock();
        let ending = inner.endings.get_mut(&id);
        let ending = ending.expect("it stays while it is awaited");
        let (votes, all) = (ending.votes(id), ending.participants.iter_mut().enumerate());
        let replies = all.filter_map(|(at, it)| Some((at, it.replies.take()?)));
        (votes, replies.collect())
    }

    /// The outcome of an attempt that was given to [`settle`](Self::settle), once.
    pub fn take_outcome(&self, id: TxnAttemptId) -> Option<AttemptOutcome> {
        let mut inner = self.inner.lock();
        let outcome = inner.endings.get_mut(&id)?.outcome.take()?;
        inner.lose_interest(id);
        Some(outcome)
    }

    /// Nobody will ask for the outcome.
    pub fn lose_interest(&self, id: TxnAttemptId) {
        self.inner.lock().lose_interest(id);
    }

    /// The connection of an attempt has ended before all participants had answered. The next [`on_timer`](Self::on_timer)
    /// begins to find out what has become of it.
    pub fn adopt(&self, id: TxnAttemptId, participants: Vec<ParticipantAddress>, is_refused: bool) {
        let stage = if is_refused {
            ResolutionStage::Aborting
        } else {
            ResolutionStage::Asking
        };
        self.change(|inner| {
            inner
                .endings
                .insert(id, AttemptResolution::of(participants));
            let requests = inner.enter(id, stage);
            inner.queue.post(requests);
        });
    }

    /// An attempt has ended after steps at these leaders, and was prepared nowhere.
    pub fn release(
        &self,
        id: TxnAttemptId,
        places: Vec<RequestTarget>,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) {
        let requests = PendingRequest::releases(id, places);
        self.with(now_ms, stores, |to| to.send(requests));
    }

    /// The same, for an attempt whose connection has ended. The next [`on_timer`](Self::on_timer) sends the messages.
    pub fn release_soon(&self, id: TxnAttemptId, places: Vec<RequestTarget>) {
        self.change(|inner| inner.queue.post(PendingRequest::releases(id, places)));
    }

    /// Ends an attempt for a leader. If that is under way already, the participant joins the others whose answers count.
    pub fn recover(&self, orphan: OrphanedTxnAttempt, now_ms: u64, stores: &dyn StoreSender) {
        // The address of a participant is known to the head. The anchor's range has it, or the participant was ended there.
        let mut participant = ResolutionParticipant::default();
        (participant.address.anchor, participant.lock_keys) = (orphan.anchor, orphan.lock_keys);
        self.with(now_ms, stores, |to| {
            let Some(ending) = to.inner.endings.get_mut(&orphan.id) else {
                let ending = AttemptResolution {
                    participants: vec![participant],
                    forgets: orphan.is_gateway_gone,
                    ..AttemptResolution::default()
                };
                return to.begin(orphan.id, ending, ResolutionStage::Asking);
            };
            let is_new = ending.participant_at(&participant.address.anchor).is_none();
            if ending.stage == ResolutionStage::Asking && !ending.is_complete && is_new {
                let request = ending.add(orphan.id, participant);
                to.send([request]);
            }
        });
    }

    /// Takes in the response to a message whose token [`is_for_lock_resolver`].
    pub fn on_response(
        &self,
        token: u64,
        response: Response,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) {
        self.with(now_ms, stores, |to| to.heard(token, response));
    }

    /// Sends what is due.
    pub fn on_timer(&self, now_ms: u64, stores: &dyn StoreSender) {
        self.with(now_ms, stores, |to| {
            while let Some(token) = to.inner.queue.pop_due(now_ms) {
                to.send_now(token);
            }
            if to.inner.forget_at_ms <= now_ms {
                to.forget();
            }
        });
    }

    /// When [`on_timer`](Self::on_timer) has something to do. Another thread may bring this forward.
    /// Then the sink is [nudged](ReplySink::nudge).
    pub fn next_timer(&self) -> Option<u64> {
        self.inner.lock().next_timer()
    }

    /// Number of attempts that are not over.
    pub fn len(&self) -> usize {
        self.inner.lock().endings.len()
    }

    /// Whether there is nothing left to do.
    pub fn is_empty(&self) -> bool {
        let inner = self.inner.lock();
        inner.endings.is_empty() && inner.queue.is_empty()
    }

    /// Changes what is to be done. Tells the sink if there is something to do earlier than before.
    fn change(&self, change: impl FnOnce(&mut ResolverState)) {
        let mut inner = self.inner.lock();
        let before = inner.next_timer().unwrap_or(u64::MAX);
        change(&mut inner);
        let after = inner.next_timer().unwrap_or(u64::MAX);
        drop(inner);
        if after < before {
            self.sink.nudge();
        }
    }

    fn with(
        &self,
        now_ms: u64,
        stores: &dyn StoreSender,
        change: impl FnOnce(&mut LockedResolver<'_>),
    ) {
        let mut out = Vec::new();
        self.change(|inner| {
            self.cache.refresh(&mut inner.routes);
            change(&mut LockedResolver {
                cache: &self.cache,
                policy: &self.policy,
                inner,
                now_ms,
                stores,
                out: &mut out,
            });
        });
        for (place, body, token) in out {
            place.send(body, TraceMark::NONE, stores, &self.sink, token);
        }
    }
}

impl ResolverState {
    fn next_timer(&self) -> Option<u64> {
        let forget = (!self.resolved.is_empty()).then_some(self.forget_at_ms);
        self.queue.next_timer().into_iter().chain(forget).min()
    }

    fn lose_interest(&mut self, id: TxnAttemptId) {
        if let Some(ending) = self.endings.get_mut(&id) {
            ending.is_awaited = false;
            if ending.stage == ResolutionStage::Over {
                self.endings.remove(&id);
            }
        }
    }

    /// Begins a stage. Returns its requests.
    fn enter(&mut self, id: TxnAttemptId, stage: ResolutionStage) -> Vec<PendingRequest> {
        let Some(ending) = self.endings.get_mut(&id) else {
            return Vec::new();
        };
        self.rounds += 1;
        (ending.stage, ending.round, ending.open) = (stage, self.rounds, 0);
        let mut requests = Vec::new();
        for at in 0..ending.participants.len() {
            if ending.is_told(id, at) {
                requests.push(ending.request(id, at));
            }
        }
        requests
    }
}

/// One call of the lock resolver, with the lock held.
struct LockedResolver<'a> {
    cache: &'a SharedRouteCache,
    policy: &'a RetryPolicy,
    inner: &'a mut ResolverState,
    now_ms: u64,
    stores: &'a dyn StoreSender,
    /// The requests to send once the lock is free.
    out: &'a mut Vec<(RequestTarget, RequestBody, u64)>,
}

impl LockedResolver<'_> {
    /// Takes an attempt over.
    fn begin(&mut self, id: TxnAttemptId, ending: AttemptResolution, stage: ResolutionStage) {
        self.inner.endings.insert(id, ending);
        self.enter(id, stage);
    }

    /// Begins a stage and sends its requests.
    fn enter(&mut self, id: TxnAttemptId, stage: ResolutionStage) {
        let requests = self.inner.enter(id, stage);
        self.send(requests);
        self.end_if_done(id);
    }

    /// Sends a `Commit` to the prepared participants of a group that still misses votes, if they have not heard of all the others.
    fn announce_votes(&mut self, id: TxnAttemptId) {
        let has_new_votes = |it: &&mut AttemptResolution| {
            it.stage == ResolutionStage::Asking && it.votes(id) != it.announced
        };
        let Some(ending) = self.inner.endings.get_mut(&id).filter(has_new_votes) else {
            return;
        };
        ending.announced = ending.votes(id);
        let prepared = ending.announced.prepared;
        let prepared = (0..u64::BITS as usize).filter(|at| prepared & 1 << at != 0);
        let requests = Vec::from_iter(prepared.map(|at| ending.request(id, at)));
        self.send(requests);
    }

    /// Removes the marks of attempts that are resolved everywhere.
    fn forget(&mut self) {
        for id in std::mem::take(&mut self.inner.resolved) {
            self.enter(id, ResolutionStage::Forgetting);
        }
    }

    fn heard(&mut self, token: u64, response: Response) {
        let Some(mut pending) = self.inner.queue.take(token) else {
            return;
        };
        if pending.release.is_some() {
            use RequestError::{AtWork, Busy, OutcomeUnknown, Unavailable};
            // Any other answer says that the reservations are gone.
            if let Err(Busy { .. } | OutcomeUnknown(_) | Unavailable(_) | AtWork) = response {
                self.back_off(token, pending);
            }
            return;
        }
        let id = pending.id;
        let ending = self.inner.endings.get_mut(&id);
        let Some(ending) = ending.filter(|ending| ending.round == pending.round) else {
            return;
        };
        match (ending.stage, wire::answer(response)) {
            (ResolutionStage::Asking, Ok(Answer::State(state)))
                if state.kind() != ParticipantState::Later =>
            {
                ending.open -= 1;
                self.told(id, pending.participant, state);
            }
            (
                ResolutionStage::Asking | ResolutionStage::Committing | ResolutionStage::Aborting,
                Ok(Answer::Done(remote)),
            ) => {
                ending.open -= 1;
                self.participant_done(&pending, remote.lock_keys);
                self.end_if_done(id);
            }
            (ResolutionStage::Forgetting, Ok(_)) => {
                ending.open -= 1;
                self.end_if_done(id);
            }
            // The leader is behind the address, or of another version.
            (_, Ok(_)) => {
                pending.asked = None;
                self.back_off(token, pending);
            }
            (_, Err(error)) => self.try_again(token, pending, &error),
        }
    }

    /// Takes in what a range knows of a participant.
    fn told(&mut self, id: TxnAttemptId, participant: usize, state: State) {
        let ending = self.inner.endings.get_mut(&id).expect("just seen");
        if id.is_group() && !ending.is_complete && !state.participants.is_empty() {
            // Votes count by the order of this list.
            ending.participants = ResolutionParticipant::all(state.participants);
            ending.is_complete = true;
            return self.enter(id, ResolutionStage::Asking);
        }
        let requests = ending.take_in(id, participant, state);
        let Some(stage) = ending.decide(id) else {
            return self.send(requests);
        };
        if ending.is_awaited && !id.is_group() {
            let replies = |participant: &mut ResolutionParticipant| {
                let replies = participant.replies.take()?;
                Some((participant.address.anchor.clone(), replies))
            };
            ending.outcome = Some(match stage {
                ResolutionStage::Aborting => AttemptOutcome::Aborted,
                _ => AttemptOutcome::Committed(
                    ending.participants.iter_mut().filter_map(replies).collect(),
                ),
            });
        }
        if stage == ResolutionStage::Forgetting && !ending.forgets {
            ending.stage = ResolutionStage::Over;
            ending.open = 0;
            return self.end_if_done(id);
        }
        self.enter(id, stage);
    }

    /// A range has committed or aborted its lock keys. Those that lie elsewhere come next.
    fn participant_done(&mut self, pending: &PendingRequest, remote: Vec<Bytes>) {
        let ending = self.inner.endings.get_mut(&pending.id).expect("just seen");
        let mut lock_keys = remote;
        if pending.lock_keys.is_empty() {
            lock_keys.append(&mut ending.participants[pending.participant].lock_keys);
        }
        lock_keys.sort_unstable();
        lock_keys.dedup();
        let mut groups: Vec<Vec<Bytes>> = Vec::new();
        for lock_key in lock_keys {
            let same = |group: &&mut Vec<Bytes>| {
                let route = self.inner.routes.cache.lookup(&group[0]);
                route.is_some_and(|route| route.range.contains(&lock_key))
            };
            match groups.last_mut().filter(same) {
                Some(group) => group.push(lock_key),
                None => groups.push(vec![lock_key]),
            }
        }
        let requests = groups.into_iter().map(|lock_keys| {
            let mut request = ending.request(pending.id, pending.participant);
            // The same lock keys again: the routes lag behind.
            if lock_keys == pending.lock_keys {
                request.tries = pending.tries;
                request.due_ms = self.now_ms + backoff_ms(pending.tries);
            }
            request.lock_keys = lock_keys;
            request
        });
        let requests = Vec::from_iter(requests);
        self.send(requests);
    }

    /// Goes on when all requests of a stage are answered.
    fn end_if_done(&mut self, id: TxnAttemptId) {
        let Some(ending) = self.inner.endings.get_mut(&id).filter(|it| it.open == 0) else {
            return;
        };
        match ending.stage {
            ResolutionStage::Asking => return,
            ResolutionStage::Committing if ending.forgets => {
                if self.inner.resolved.is_empty() {
                    self.inner.forget_at_ms = self.now_ms + FORGET_MS;
                }
                return self.inner.resolved.push(id);
            }
            _ => ending.stage = ResolutionStage::Over,
        }
        if !ending.is_awaited {
            self.inner.endings.remove(&id);
        }
    }
}
