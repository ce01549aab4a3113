//! Delivers the lock resolver's messages.
//!
//! Each message goes to the leader of the range that holds a key, wherever that is now. It is sent again until it is
//! answered, which changes nothing the second time.

use super::{LOCK_RESOLVER_TOKENS, LockedResolver};
use crate::cache::RequestTarget;
use crate::dispatch::IdHasher;
use crate::retry::{FailedAttempt, RetryAction, backoff_ms};
use crate::txn::run::candidate;
use crate::txn::wire::{self, TxnAttemptId};
use bytes::Bytes;
use rangekv_proto::RequestError;
use rangekv_proto::internal::txn_request::{Kind, Release};
use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasherDefault;

/// A `Release` is repeated for so many milliseconds. Afterwards the leader has dropped the reservations by itself.
const RELEASE_MS: u64 = 6_000;

/// A message until it is answered.
#[derive(Default)]
pub(super) struct PendingRequest {
    pub id: TxnAttemptId,
    pub round: u64,
    pub participant: usize,
    /// Lock keys in another range than their anchor; empty = the message is for the anchor.
    pub lock_keys: Vec<Bytes>,
    /// It is a `Release`, for the leader that has the reservations.
    pub release: Option<RequestTarget>,
    /// When a `Release` was first sent.
    pub first_ms: Option<u64>,
    pub tries: u32,
    pub at_once: u32,
    pub asked: Option<RequestTarget>,
    pub due_ms: u64,
}

impl PendingRequest {
    pub fn new(id: TxnAttemptId, round: u64, participant: usize) -> Self {
        PendingRequest {
            id,
            round,
            participant,
            ..Default::default()
        }
    }

    /// A `Release` for each of these leaders.
    pub fn releases(id: TxnAttemptId, leaders: Vec<RequestTarget>) -> impl Iterator<Item = Self> {
        leaders.into_iter().map(move |leader| PendingRequest {
            release: Some(leader),
            ..PendingRequest::new(id, 0, 0)
        })
    }
}

/// The requests that are not answered, by their tokens.
#[derive(Default)]
pub(super) struct RequestQueue {
    requests: HashMap<u64, PendingRequest, BuildHasherDefault<IdHasher>>,
    /// When requests are to be sent, or count as lost.
    due: BTreeSet<(u64, u64)>,
    last_token: u64,
}

impl RequestQueue {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub fn next_timer(&self) -> Option<u64> {
        self.due.first().map(|(due_ms, _)| *due_ms)
    }

    /// Adds new requests.
    pub fn post(&mut self, requests: impl IntoIterator<Item = PendingRequest>) {
        for pending in requests {
            self.last_token += 1;
            self.keep(LOCK_RESOLVER_TOKENS | self.last_token, pending);
        }
    }

    /// The token of a request that is due, once.
    pub fn pop_due(&mut self, now_ms: u64) -> Option<u64> {
        self.next_timer().filter(|due_ms| *due_ms <= now_ms)?;
        self.due.pop_first().map(|(_, token)| token)
    }

    /// Removes a request that has a response.
    pub fn take(&mut self, token: u64) -> Option<PendingRequest> {
        let pending = self.requests.remove(&token)?;
        self.due.remove(&(pending.due_ms, token));
        Some(pending)
    }

    fn keep(&mut self, token: u64, pending: PendingRequest) {
        self.due.insert((pending.due_ms, token));
        self.requests.insert(token, pending);
    }
}

impl LockedResolver<'_> {
    /// Sends new requests, except for those that are due later.
    pub(super) fn send(&mut self, requests: impl IntoIterator<Item = PendingRequest>) {
        let first = self.inner.queue.last_token + 1;
        self.inner.queue.post(requests);
        for number in first..=self.inner.queue.last_token {
            let token = LOCK_RESOLVER_TOKENS | number;
            if self.inner.queue.due.remove(&(0, token)) {
                self.send_now(token);
            }
        }
    }

    /// Sends a request that is no longer in `due`: for the first time, or again because it was not answered.
    pub(super) fn send_now(&mut self, token: u64) {
        let Some(mut pending) = self.inner.queue.requests.remove(&token) else {
            return;
        };
        if let Some(place) = pending.release {
            if self.now_ms >= *pending.first_ms.get_or_insert(self.now_ms) + RELEASE_MS {
                return;
            }
            pending.tries += 1;
            let body = wire::body(pending.id, Kind::Release(Release {}));
            self.out.push((place, body, token));
            return self.keep(token, pending, self.policy.read_try_ms);
        }
        if pending.tries > 0 {
            self.announce_votes(pending.id);
        }
        let ending = self.inner.endings.get(&pending.id);
        let ending = ending.filter(|ending| ending.round == pending.round);
        let Some((ending, message)) = ending.and_then(|it| Some((it, it.message(&pending)?)))
        else {
            return;
        };
        if let Some(asked) = pending.asked.take() {
            // It was not answered in time.
            self.cache.suspect(&asked);
            self.cache.refresh(&mut self.inner.routes);
        }
        pending.tries += 1;
        let anchor = &ending.participants[pending.participant].address.anchor;
        let key = pending.lock_keys.first().unwrap_or(anchor);
        let Some(route) = self.inner.routes.cache.lookup(key) else {
            self.stores.want_route(key);
            return self.back_off(token, pending);
        };
        let guess = || candidate(route, pending.tries, self.stores.local());
        // Whoever leads can answer.
        let place = RequestTarget::new(route, route.leader.map_or_else(guess, |it| it.store), 0);
        let term = route.leader.map_or(0, |hint| hint.term);
        pending.asked = Some(RequestTarget { term, ..place });
        let body = wire::body(pending.id, message);
        self.out.push((place, body, token));
        self.keep(token, pending, self.policy.read_try_ms);
    }

    /// Keeps a request, to be looked at again after so many milliseconds.
    fn keep(&mut self, token: u64, mut pending: PendingRequest, after_ms: u64) {
        pending.due_ms = self.now_ms + after_ms;
        self.inner.queue.keep(token, pending);
    }

    /// Sends a request again after a pause that grows with its tries.
    pub(super) fn back_off(&mut self, token: u64, pending: PendingRequest) {
        let pause_ms = backoff_ms(pending.tries);
        self.keep(token, pending, pause_ms);
    }

    /// Sends a request again that has come back with an error.
    pub fn try_again(&mut self, token: u64, mut pending: PendingRequest, error: &RequestError) {
        let mut pause_ms = backoff_ms(pending.tries);
        if *error == RequestError::AtWork {
            pause_ms = self.policy.at_work_ms;
        } else if let Some(asked) = pending.asked.take() {
            let routes_changed = self.cache.on_error(&asked, error);
            self.cache.refresh(&mut self.inner.routes);
            let attempt = FailedAttempt {
                now_ms: self.now_ms,
                deadline_ms: u64::MAX,
                tries: 1,
                read_only: true,
                asked,
                routes_changed,
            };
            let action = self.policy.next(error, &attempt, &mut pending.at_once);
            if matches!(action, RetryAction::RetryAt { when_ms, .. } if when_ms == self.now_ms) {
                pause_ms = 0;
            }
            if wire::has_moved(error) && !routes_changed {
                let ending = &self.inner.endings[&pending.id];
                let anchor = &ending.participants[pending.participant].address.anchor;
                let key = pending.lock_keys.first().unwrap_or(anchor);
                self.stores.want_route(key);
            }
        }
        if pause_ms > 0 {
            pending.at_once = 0;
            return self.keep(token, pending, pause_ms);
        }
        self.inner.queue.requests.insert(token, pending);
        self.send_now(token);
    }
}
