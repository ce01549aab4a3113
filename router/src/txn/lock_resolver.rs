//! Makes the outcome of transactions known to all their ranges, and finds out outcomes that nobody knows.
//!
//! An attempt comes here when its outcome is decided, or when its [`TxnRun`](super::TxnRun) ends before that. Each process has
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
//! Each message goes to the leader of the range that holds a key, wherever that is now. It is sent again until it is
//! answered, which changes nothing the second time.
//!
//! Invariants:
//! - `Commit` is sent only if all participants are prepared, or one is committed. `Abort` is sent only if one has refused.
//! - The marks of an attempt go when all its lock keys are free, and only through its own gateway, unless that process has
//!   ended. Otherwise a gateway that asks what has become of its attempt could find nothing, conclude that it was refused,
//!   and do everything again.

use super::run::{candidate, TxnIo};
use super::wire::{self, Answer, AttemptId, ParticipantAddress};
use crate::cache::{RequestTarget, RouteSnapshot, SharedRouteCache};
use crate::dispatch::IdHasher;
use crate::retry::{FailedAttempt, RetryAction, RetryPolicy};
use crate::stores::Stores;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_proto::internal::txn_reply::{state, State};
use rangekv_proto::internal::txn_request::{Abort, Commit, Forget, Kind, Probe, Release};
use rangekv_proto::{
    OrphanedAttempt, ReplySink, RequestBody, RequestError, Response, StoreId, TraceMark, Votes,
};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::BuildHasherDefault;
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

/// A `Release` is repeated for so many milliseconds. Afterwards the leader has dropped the reservations by itself.
const RELEASE_MS: u64 = 6_000;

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
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    routes: RouteSnapshot,
    endings: BTreeMap<AttemptId, AttemptResolution>,
    requests: HashMap<u64, PendingRequest, BuildHasherDefault<IdHasher>>,
    /// When requests are to be sent, or count as lost.
    due: BTreeSet<(u64, u64)>,
    last_token: u64,
    rounds: u64,
    /// Attempts whose marks may go.
    resolved: Vec<AttemptId>,
    forget_at_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ResolutionStage {
    Asking,
    Committing,
    Aborting,
    Forgetting,
    Over,
}

struct AttemptResolution {
    stage: ResolutionStage,
    participants: Vec<ResolutionParticipant>,
    /// Whether `participants` is the complete list for the attempt.
    is_complete: bool,
    /// Whether its marks may be removed.
    forgets: bool,
    /// A run waits for the outcome.
    is_awaited: bool,
    outcome: Option<AttemptOutcome>,
    /// The votes of a group that its prepared participants have been sent.
    announced: Votes,
    /// Requests of an earlier round no longer count. No two rounds have the same number, as an attempt may come here
    /// more than once.
    round: u64,
    open: usize,
}

struct ResolutionParticipant {
    address: ParticipantAddress,
    /// Lock keys that lie elsewhere.
    lock_keys: Vec<Bytes>,
    known: Option<state::Kind>,
    replies: Option<Vec<Bytes>>,
}

impl ResolutionParticipant {
    fn at(address: ParticipantAddress) -> ResolutionParticipant {
        ResolutionParticipant {
            address,
            lock_keys: Vec::new(),
            known: None,
            replies: None,
        }
    }
}

/// A message until it is answered.
struct PendingRequest {
    id: AttemptId,
    round: u64,
    participant: usize,
    /// Lock keys in another range than their anchor; empty = the message is for the anchor.
    lock_keys: Vec<Bytes>,
    /// It is a `Release`, for the leader that has the reservations.
    release: Option<RequestTarget>,
    /// When a `Release` was first sent.
    first_ms: Option<u64>,
    tries: u32,
    at_once: u32,
    asked: Option<RequestTarget>,
    due_ms: u64,
}

/// The requests to send once the lock is free.
type OutgoingRequests = Vec<(RequestTarget, RequestBody, u64)>;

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
    pub fn commit(
        &self,
        id: AttemptId,
        participants: Vec<ParticipantAddress>,
        now_ms: u64,
        stores: &dyn Stores,
    ) {
        self.with(now_ms, stores, |to| {
            let ending = AttemptResolution::new(participants, true);
            to.inner.endings.insert(id, ending);
            to.enter(id, ResolutionStage::Committing);
            to.forget();
        });
    }

    /// A participant has refused. `participants` are all others.
    pub fn abort(
        &self,
        id: AttemptId,
        participants: Vec<ParticipantAddress>,
        now_ms: u64,
        stores: &dyn Stores,
    ) {
        self.with(now_ms, stores, |to| {
            let ending = AttemptResolution::new(participants, true);
            to.inner.endings.insert(id, ending);
            to.enter(id, ResolutionStage::Aborting);
        });
    }

    /// Not all participants have answered. [`take_outcome`](Self::take_outcome) says what has become of them.
    pub fn settle(
        &self,
        id: AttemptId,
        participants: Vec<ParticipantAddress>,
        now_ms: u64,
        stores: &dyn Stores,
    ) {
        self.with(now_ms, stores, |to| {
            let ending = AttemptResolution {
                is_awaited: true,
                ..AttemptResolution::new(participants, true)
            };
            to.inner.endings.insert(id, ending);
            to.enter(id, ResolutionStage::Asking);
        });
    }

    /// Ends the locks of a group that these votes decide. It may be called again with more votes. With `asks`, the missing ones are
    /// asked for, which refuses the `Prepare`s that still wait. [`take_votes`](Self::take_votes) tells them, until the caller
    /// [loses its interest](Self::lose_interest).
    pub(super) fn end_group(
        &self,
        id: AttemptId,
        participants: Vec<ParticipantAddress>,
        votes: Votes,
        asks: bool,
        io: TxnIo<'_>,
    ) {
        self.with(io.now_ms, io.stores, |to| {
            let mut ending = AttemptResolution {
                is_awaited: true,
                ..AttemptResolution::new(participants, true)
            };
            for (at, participant) in ending.participants.iter_mut().enumerate() {
                let kind = |is_prepared| {
                    if is_prepared {
                        state::Kind::Prepared
                    } else {
                        state::Kind::Refused
                    }
                };
                participant.known = votes.decide(1 << at).map(kind);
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
    pub(super) fn take_votes(&self, id: AttemptId) -> (Votes, Vec<(usize, Vec<Bytes>)>) {
        let mut inner = self.inner.lock();
        let ending = inner
            .endings
            .get_mut(&id)
            .expect("it stays while it is awaited");
        let (votes, all) = (ending.votes(id), ending.participants.iter_mut().enumerate());
        (
            votes,
            all.filter_map(|(at, it)| Some((at, it.replies.take()?)))
                .collect(),
        )
    }

    /// The outcome of an attempt that was given to [`settle`](Self::settle), once.
    pub fn take_outcome(&self, id: AttemptId) -> Option<AttemptOutcome> {
        let mut inner = self.inner.lock();
        let ending = inner.endings.get_mut(&id)?;
        let outcome = ending.outcome.take()?;
        ending.is_awaited = false;
        if ending.stage == ResolutionStage::Over {
            inner.endings.remove(&id);
        }
        Some(outcome)
    }

    /// Nobody will ask for the outcome.
    pub fn lose_interest(&self, id: AttemptId) {
        let mut inner = self.inner.lock();
        if let Some(ending) = inner.endings.get_mut(&id) {
            ending.is_awaited = false;
            if ending.stage == ResolutionStage::Over {
                inner.endings.remove(&id);
            }
        }
    }

    /// The connection of an attempt has ended before all participants had answered. The next [`on_timer`](Self::on_timer)
    /// begins to find out what has become of it.
    pub fn adopt(&self, id: AttemptId, participants: Vec<ParticipantAddress>, is_refused: bool) {
        let stage = if is_refused {
            ResolutionStage::Aborting
        } else {
            ResolutionStage::Asking
        };
        self.change(|inner| {
            inner
                .endings
                .insert(id, AttemptResolution::new(participants, true));
            inner.enter(id, stage);
        });
    }

    /// An attempt has ended after steps at these leaders, and was prepared nowhere.
    pub fn release(
        &self,
        id: AttemptId,
        places: Vec<RequestTarget>,
        now_ms: u64,
        stores: &dyn Stores,
    ) {
        self.with(now_ms, stores, |to| {
            let first = to.inner.last_token + 1;
            to.inner.release(id, places);
            to.send_from(first);
        });
    }

    /// The same, for an attempt whose connection has ended. The next [`on_timer`](Self::on_timer) sends the messages.
    pub fn release_soon(&self, id: AttemptId, places: Vec<RequestTarget>) {
        self.change(|inner| inner.release(id, places));
    }

    /// Ends an attempt for a leader. If that is under way already, the participant joins the others whose answers count.
    pub fn recover(&self, orphan: OrphanedAttempt, now_ms: u64, stores: &dyn Stores) {
        let OrphanedAttempt {
            id,
            anchor,
            lock_keys,
            is_gateway_gone,
        } = orphan;
        self.with(now_ms, stores, |to| {
            // The address of a participant is known to the head. The anchor's range has it, or the participant was ended there.
            let address = ParticipantAddress {
                anchor,
                ..ParticipantAddress::default()
            };
            let participant = ResolutionParticipant {
                lock_keys,
                ..ResolutionParticipant::at(address)
            };
            if let Some(ending) = to.inner.endings.get_mut(&id) {
                let is_new = |other: &ResolutionParticipant| {
                    other.address.anchor != participant.address.anchor
                };
                if ending.stage == ResolutionStage::Asking
                    && !ending.is_complete
                    && ending.participants.iter().all(is_new)
                {
                    ending.participants.push(participant);
                    ending.open += 1;
                    let pending = PendingRequest::new(
                        id,
                        ending.round,
                        ending.participants.len() - 1,
                        Vec::new(),
                    );
                    let first = to.inner.last_token + 1;
                    to.inner.post(pending);
                    to.send_from(first);
                }
                return;
            }
            let ending = AttemptResolution {
                participants: vec![participant],
                forgets: is_gateway_gone,
                ..AttemptResolution::new(Vec::new(), false)
            };
            to.inner.endings.insert(id, ending);
            to.enter(id, ResolutionStage::Asking);
        });
    }

    /// Takes in the response to a message whose token [`is_for_lock_resolver`].
    pub fn on_response(&self, token: u64, response: Response, now_ms: u64, stores: &dyn Stores) {
        self.with(now_ms, stores, |to| to.heard(token, response));
    }

    /// Sends what is due.
    pub fn on_timer(&self, now_ms: u64, stores: &dyn Stores) {
        self.with(now_ms, stores, |to| {
            while let Some((due_ms, token)) = to.inner.due.first().copied() {
                if due_ms > now_ms {
                    break;
                }
                to.inner.due.pop_first();
                to.is_due(token);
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
        inner.endings.is_empty() && inner.requests.is_empty()
    }

    /// Changes what is to be done. Tells the sink if there is something to do earlier than before.
    fn change(&self, change: impl FnOnce(&mut Inner)) {
        let mut inner = self.inner.lock();
        let before = inner.next_timer().unwrap_or(u64::MAX);
        change(&mut inner);
        let after = inner.next_timer().unwrap_or(u64::MAX);
        drop(inner);
        if after < before {
            self.sink.nudge();
        }
    }

    fn with(&self, now_ms: u64, stores: &dyn Stores, change: impl FnOnce(&mut ResolverTurn<'_>)) {
        let mut out = Vec::new();
        self.change(|inner| {
            self.cache.refresh(&mut inner.routes);
            change(&mut ResolverTurn {
                lock_resolver: self,
                inner,
                now_ms,
                local: stores.local(),
                missed: &|key| stores.want_route(key),
                out: &mut out,
            });
        });
        for (place, body, token) in out {
            place.send(body, TraceMark::NONE, stores, &self.sink, token);
        }
    }
}

impl AttemptResolution {
    fn new(participants: Vec<ParticipantAddress>, is_complete: bool) -> Self {
        AttemptResolution {
            stage: ResolutionStage::Asking,
            participants: participants
                .into_iter()
                .map(ResolutionParticipant::at)
                .collect(),
            is_complete,
            forgets: true,
            is_awaited: false,
            outcome: None,
            announced: Votes::default(),
            round: 0,
            open: 0,
        }
    }

    fn is(&self, kind: state::Kind) -> bool {
        self.participants
            .iter()
            .any(|participant| participant.known == Some(kind))
    }

    /// The known votes, if the attempt is a group.
    fn votes(&self, id: AttemptId) -> Votes {
        let mut votes = Votes::default();
        for (at, participant) in self
            .participants
            .iter()
            .enumerate()
            .take_while(|_| id.is_group() && self.is_complete)
        {
            match participant.known {
                Some(state::Kind::Prepared | state::Kind::Committed) => votes.prepared |= 1 << at,
                Some(state::Kind::Refused) => votes.refused |= 1 << at,
                Some(state::Kind::Later) | None => {}
            }
        }
        votes
    }

    /// What follows from the answers so far: the next stage, or nothing yet.
    fn decide(&self, id: AttemptId) -> Option<ResolutionStage> {
        if id.is_group() {
            // The refusal of one participant says nothing of the others. A mark without the list names a head that was prepared, and
            // that has the list until all is resolved.
            let next = match (self.is_complete, self.is(state::Kind::Committed)) {
                (true, _) => ResolutionStage::Committing,
                (false, true) => ResolutionStage::Forgetting,
                (false, false) => ResolutionStage::Aborting,
            };
            return self
                .participants
                .iter()
                .all(|it| it.known.is_some())
                .then_some(next);
        }
        let prepared =
            |participant: &ResolutionParticipant| participant.known == Some(state::Kind::Prepared);
        if self.is(state::Kind::Committed) {
            // Without a list, the head has been asked for it. If the head has nothing left, all was resolved.
            return match (self.is_complete, self.is(state::Kind::Refused)) {
                (true, _) => Some(ResolutionStage::Committing),
                (false, true) => Some(ResolutionStage::Forgetting),
                (false, false) => None,
            };
        }
        if self.is(state::Kind::Refused) {
            return Some(ResolutionStage::Aborting);
        }
        let all = self.is_complete && self.participants.iter().all(prepared);
        all.then_some(ResolutionStage::Committing)
    }
}

impl PendingRequest {
    fn new(id: AttemptId, round: u64, participant: usize, lock_keys: Vec<Bytes>) -> Self {
        PendingRequest {
            id,
            round,
            participant,
            lock_keys,
            release: None,
            first_ms: None,
            tries: 0,
            at_once: 0,
            asked: None,
            due_ms: 0,
        }
    }
}

impl Inner {
    fn next_timer(&self) -> Option<u64> {
        let due = self.due.first().map(|(due_ms, _)| *due_ms);
        let forget = (!self.resolved.is_empty()).then_some(self.forget_at_ms);
        due.into_iter().chain(forget).min()
    }

    /// A request that is due.
    fn post(&mut self, pending: PendingRequest) {
        self.last_token += 1;
        let token = LOCK_RESOLVER_TOKENS | self.last_token;
        self.due.insert((pending.due_ms, token));
        self.requests.insert(token, pending);
    }

    fn release(&mut self, id: AttemptId, places: Vec<RequestTarget>) {
        for place in places {
            self.post(PendingRequest {
                release: Some(place),
                ..PendingRequest::new(id, 0, 0, Vec::new())
            });
        }
    }

    /// Begins a stage with a request to each participant, which are due at once.
    fn enter(&mut self, id: AttemptId, stage: ResolutionStage) {
        let Some(ending) = self.endings.get_mut(&id) else {
            return;
        };
        self.rounds += 1;
        ending.stage = stage;
        ending.round = self.rounds;
        let wants = |participant: &&(usize, &ResolutionParticipant)| match stage {
            ResolutionStage::Asking => participant.1.known.is_none(),
            ResolutionStage::Aborting => {
                participant.1.known != Some(state::Kind::Refused)
                    || !participant.1.lock_keys.is_empty()
            }
            _ => !id.is_group() || participant.1.known != Some(state::Kind::Refused),
        };
        let participants = ending.participants.iter().enumerate();
        let participants: Vec<usize> = participants
            .filter(|p| wants(&p))
            .map(|(at, _)| at)
            .collect();
        ending.open = participants.len();
        let round = ending.round;
        for participant in participants {
            self.post(PendingRequest::new(id, round, participant, Vec::new()));
        }
    }
}

/// One call of the lock resolver, with the lock held.
struct ResolverTurn<'a> {
    lock_resolver: &'a LockResolver,
    inner: &'a mut Inner,
    now_ms: u64,
    local: StoreId,
    missed: &'a dyn Fn(&[u8]),
    out: &'a mut OutgoingRequests,
}

impl ResolverTurn<'_> {
    /// Begins a stage and sends its requests.
    fn enter(&mut self, id: AttemptId, stage: ResolutionStage) {
        let first = self.inner.last_token + 1;
        self.inner.enter(id, stage);
        self.send_from(first);
        self.end_if_done(id);
    }

    /// Sends the requests from this number on, except for those that are due later.
    fn send_from(&mut self, first: u64) {
        for number in first..=self.inner.last_token {
            let token = LOCK_RESOLVER_TOKENS | number;
            if self.inner.due.remove(&(0, token)) {
                self.is_due(token);
            }
        }
    }

    /// Sends a `Commit` to the prepared participants of a group that still misses votes, if they have not heard of all the others.
    fn announce_votes(&mut self, id: AttemptId) {
        let has_new_votes = |it: &&mut AttemptResolution| {
            it.stage == ResolutionStage::Asking && it.votes(id) != it.announced
        };
        let Some(ending) = self.inner.endings.get_mut(&id).filter(has_new_votes) else {
            return;
        };
        ending.announced = ending.votes(id);
        let (prepared, round) = (ending.announced.prepared, ending.round);
        ending.open += prepared.count_ones() as usize;
        let first = self.inner.last_token + 1;
        for participant in (0..u64::BITS as usize).filter(|at| prepared & 1 << at != 0) {
            self.inner
                .post(PendingRequest::new(id, round, participant, Vec::new()));
        }
        self.send_from(first);
    }

    /// Removes the marks of attempts that are resolved everywhere.
    fn forget(&mut self) {
        for id in std::mem::take(&mut self.inner.resolved) {
            self.enter(id, ResolutionStage::Forgetting);
        }
    }

    /// Sends a request that is not in `due`: for the first time, or again because it was not answered.
    fn is_due(&mut self, token: u64) {
        let Some(mut pending) = self.inner.requests.remove(&token) else {
            return;
        };
        if let Some(place) = pending.release {
            if self.now_ms >= *pending.first_ms.get_or_insert(self.now_ms) + RELEASE_MS {
                return;
            }
            pending.tries += 1;
            let body = wire::body(pending.id, Kind::Release(Release {}));
            self.out.push((place, body, token));
            return self.keep(token, pending, self.lock_resolver.policy.read_try_ms);
        }
        if pending.tries > 0 {
            self.announce_votes(pending.id);
        }
        let ending = self.inner.endings.get(&pending.id);
        let Some(ending) = ending.filter(|ending| ending.round == pending.round) else {
            return;
        };
        let participant = &ending.participants[pending.participant];
        let Votes { prepared, refused } = ending.votes(pending.id);
        let body = match ending.stage {
            ResolutionStage::Asking if prepared == 0 || participant.known.is_none() => {
                Kind::Probe(Probe {
                    address: Some(participant.address.clone()),
                })
            }
            ResolutionStage::Asking | ResolutionStage::Committing => Kind::Commit(Commit {
                prepared,
                refused,
                anchor: participant.address.anchor.clone(),
                lock_keys: pending.lock_keys.clone(),
            }),
            ResolutionStage::Aborting => Kind::Abort(Abort {
                address: Some(participant.address.clone()),
                lock_keys: pending.lock_keys.clone(),
            }),
            ResolutionStage::Forgetting => Kind::Forget(Forget {
                anchor: participant.address.anchor.clone(),
            }),
            ResolutionStage::Over => return,
        };
        if let Some(asked) = &pending.asked {
            // It was not answered in time.
            self.lock_resolver.cache.suspect(asked);
            self.lock_resolver.cache.refresh(&mut self.inner.routes);
        }
        let key = pending
            .lock_keys
            .first()
            .unwrap_or(&participant.address.anchor);
        pending.tries += 1;
        pending.asked = None;
        let after_ms = match self.inner.routes.cache.lookup(key) {
            None => {
                (self.missed)(key);
                self.lock_resolver.policy.backoff_ms(pending.tries)
            }
            Some(route) => {
                let leader = route.leader.map(|hint| hint.store);
                let store = leader.unwrap_or_else(|| candidate(route, pending.tries, self.local));
                let place = RequestTarget {
                    range: route.range.id,
                    version: route.range.epoch.version,
                    store,
                    // Whoever leads can answer.
                    term: 0,
                };
                let term = route.leader.map_or(0, |hint| hint.term);
                pending.asked = Some(RequestTarget { term, ..place });
                self.out.push((place, wire::body(pending.id, body), token));
                self.lock_resolver.policy.read_try_ms
            }
        };
        self.keep(token, pending, after_ms);
    }

    /// Keeps a request, to be looked at again after so many milliseconds.
    fn keep(&mut self, token: u64, mut pending: PendingRequest, after_ms: u64) {
        pending.due_ms = self.now_ms + after_ms;
        self.inner.due.insert((pending.due_ms, token));
        self.inner.requests.insert(token, pending);
    }

    fn heard(&mut self, token: u64, response: Response) {
        let Some(mut pending) = self.inner.requests.remove(&token) else {
            return;
        };
        self.inner.due.remove(&(pending.due_ms, token));
        if pending.release.is_some() {
            use RequestError::{AtWork, Busy, OutcomeUnknown, Unavailable};
            // Any other answer says that the reservations are gone.
            if let Err(Busy { .. } | OutcomeUnknown(_) | Unavailable(_) | AtWork) = response {
                let pause_ms = self.lock_resolver.policy.backoff_ms(pending.tries);
                self.keep(token, pending, pause_ms);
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
                if state.kind() != state::Kind::Later =>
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
                let pause_ms = self.lock_resolver.policy.backoff_ms(pending.tries);
                self.keep(token, pending, pause_ms);
            }
            (_, Err(error)) => self.try_again(token, pending, &error),
        }
    }

    fn try_again(&mut self, token: u64, mut pending: PendingRequest, error: &RequestError) {
        let policy = &self.lock_resolver.policy;
        let mut when_ms = self.now_ms + policy.backoff_ms(pending.tries);
        if *error == RequestError::AtWork {
            when_ms = self.now_ms + policy.at_work_ms;
        } else if let Some(asked) = pending.asked.take() {
            let routes_changed = self.lock_resolver.cache.on_error(&asked, error);
            self.lock_resolver.cache.refresh(&mut self.inner.routes);
            let attempt = FailedAttempt {
                now_ms: self.now_ms,
                deadline_ms: u64::MAX,
                tries: 1,
                read_only: true,
                asked,
                routes_changed,
            };
            if let RetryAction::RetryAt { when_ms: at_ms, .. } =
                policy.next(error, &attempt, &mut pending.at_once)
            {
                if at_ms == self.now_ms {
                    when_ms = at_ms;
                }
            }
            if matches!(
                error,
                RequestError::RangeNotFound { .. } | RequestError::EpochNotMatch { .. }
            ) && !routes_changed
            {
                let ending = &self.inner.endings[&pending.id];
                let anchor = &ending.participants[pending.participant].address.anchor;
                (self.missed)(pending.lock_keys.first().unwrap_or(anchor));
            }
        }
        if when_ms > self.now_ms {
            pending.at_once = 0;
        }
        let at_once = when_ms == self.now_ms;
        pending.due_ms = when_ms;
        self.inner.requests.insert(token, pending);
        if at_once {
            self.is_due(token);
        } else {
            self.inner.due.insert((when_ms, token));
        }
    }

    /// Takes in what a range knows of a participant.
    fn told(&mut self, id: AttemptId, participant: usize, state: State) {
        let ending = self.inner.endings.get_mut(&id).expect("just seen");
        if id.is_group() && !ending.is_complete && !state.participants.is_empty() {
            // Votes count by the order of this list.
            ending.participants = state
                .participants
                .into_iter()
                .map(ResolutionParticipant::at)
                .collect();
            ending.is_complete = true;
            return self.enter(id, ResolutionStage::Asking);
        }
        let kind = state.kind();
        ending.participants[participant].known = Some(kind);
        ending.participants[participant].replies = state.replies.map(|replies| replies.replies);
        let mut learned: Vec<ParticipantAddress> = Vec::new();
        if !ending.is_complete {
            ending.is_complete = !state.participants.is_empty();
            learned.extend(state.participants);
            learned.extend(state.head);
        }
        let mut requests = Vec::new();
        for address in learned {
            let anchor = &address.anchor;
            let known = |participant: &ResolutionParticipant| participant.address.anchor == anchor;
            if let Some(participant) = ending
                .participants
                .iter_mut()
                .find(|participant| known(participant))
            {
                participant.address = address;
                continue;
            }
            ending.participants.push(ResolutionParticipant::at(address));
            ending.open += 1;
            let participant = ending.participants.len() - 1;
            requests.push(PendingRequest::new(
                id,
                ending.round,
                participant,
                Vec::new(),
            ));
        }
        let next = ending.decide(id);
        let first = self.inner.last_token + 1;
        requests.into_iter().for_each(|l| self.inner.post(l));
        let Some(stage) = next else {
            return self.send_from(first);
        };
        let ending = self.inner.endings.get_mut(&id).expect("just seen");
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
        ending.open += groups.len();
        let first = self.inner.last_token + 1;
        for lock_keys in groups {
            // The same lock keys again: the routes lag behind.
            let is_repeated = lock_keys == pending.lock_keys;
            let tries = if is_repeated { pending.tries } else { 0 };
            let pause_ms = self.lock_resolver.policy.backoff_ms(tries);
            self.inner.post(PendingRequest {
                tries,
                due_ms: if is_repeated {
                    self.now_ms + pause_ms
                } else {
                    0
                },
                ..PendingRequest::new(pending.id, pending.round, pending.participant, lock_keys)
            });
        }
        self.send_from(first);
    }

    /// Goes on when all requests of a stage are answered.
    fn end_if_done(&mut self, id: AttemptId) {
        let Some(ending) = self.inner.endings.get_mut(&id) else {
            return;
        };
        if ending.open > 0 {
            return;
        }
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
