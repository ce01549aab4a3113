//! Handles a failed try of a transaction.

use super::forwarding::FORWARDS_MAX;
use super::offload::TxnWorkSlot;
use super::round::ParticipantCall;
use super::{
    TxnControlFlow, TxnCoordinator, TxnFailure, TxnIo, TxnResult, TxnStage, UnroutedKey, candidate,
};
use crate::cache::{LOST_CHECK_MS, RequestTarget};
use crate::dispatch::PROBE_TERM;
use crate::retry::RouterError;
use crate::txn::batch::TxnBatch;
use crate::txn::expiring_set::hash;
use crate::txn::wire::{self, Answer};
use crate::txn::{count, sequencer_hints};
use bytes::Bytes;
use rangekv_proto::internal::SequencerHint;
use rangekv_proto::{RequestError, Route};
use std::sync::Arc;

/// After so many failed tries, a batch goes on without the members that need a range without a leader.
const DISTURBED_MAX: u32 = 4;

impl TxnCoordinator {
    /// Asks who leads ranges, and for ranges that are not known at all.
    pub(super) fn seek(&mut self, unknown: Vec<UnroutedKey>, io: TxnIo<'_>) -> TxnControlFlow {
        // Nothing is prepared, and all begins anew when the leaders are known.
        self.release_attempt(io);
        let yields = self.holds_up_others() && self.retries.disturbed >= DISTURBED_MAX;
        if let Some((lock_key, _)) = unknown.first().filter(|_| yields) {
            return TxnControlFlow::End(Err(TxnFailure::Conflict(lock_key.clone())));
        }
        let mut routes: Vec<Arc<Route>> = Vec::new();
        for (lock_key, route) in unknown {
            match route {
                Some(route) if routes.iter().any(|r| r.range.id == route.range.id) => {}
                Some(route) => routes.push(route),
                None => io.stores.want_route(&lock_key),
            }
        }
        let shared = self.shared.clone();
        let routes_changed = shared.cache.apply_routes(io.stores.local_routes());
        self.retries.disturbed += 1;
        if routes_changed || routes.is_empty() {
            return TxnControlFlow::Again(self.retries.pause(routes_changed));
        }
        self.stage = TxnStage::Seeking {
            routes_changed: false,
        };
        self.timer_ms = (io.now_ms + shared.policy.read_try_ms).min(self.retries.deadline_ms);
        self.round.begin(routes.len(), &self.shared);
        for route in &routes {
            let store = candidate(route, self.retries.disturbed, io.stores.local());
            let place = RequestTarget::new(route, store, PROBE_TERM);
            let body = self.read(Bytes::new());
            self.round.call(usize::MAX, place, Vec::new(), body, io);
        }
        TxnControlFlow::Wait
    }

    /// A leader has not carried out a step or prepared a participant, and never will.
    pub(super) fn not_taken(
        &mut self,
        asked: RequestTarget,
        answer: Result<Answer, RequestError>,
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        match answer {
            Ok(Answer::Locked(lock_key)) => self.met(lock_key, None, io),
            Ok(Answer::Sequenced(it)) => self.met(it.lock_key, it.sequencer, io),
            Ok(Answer::Gone(why)) => {
                count(&self.shared.metrics.disturbed);
                self.shared.cache.suspect(&asked);
                self.retries.after_loss(&why)
            }
            Ok(_) => TxnControlFlow::fail(RouterError::Invalid(
                "a leader has given the answer to another question".into(),
            )),
            Err(error) => self.failed(asked, error, io),
        }
    }

    /// Another transaction holds a lock key. If that is a batch, `hint` names its sequencer.
    fn met(
        &mut self,
        lock_key: Bytes,
        hint: Option<SequencerHint>,
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        count(&self.shared.metrics.conflicts);
        self.note_conflicts(std::slice::from_ref(&lock_key), hint.as_ref(), io.now_ms);
        if let Some(batch) = &mut self.sequenced {
            batch.hint = sequencer_hints::oldest(batch.hint.iter().chain(&hint));
        }
        // A leader refuses to let it wait only if the holder is stuck.
        let is_stuck = matches!(self.stage, TxnStage::Reserving { .. });
        if self.profile.yields || is_stuck && self.sequenced.is_some() {
            return TxnControlFlow::End(Err(TxnFailure::Conflict(lock_key)));
        }
        if is_stuck {
            return self.retries.after_stuck_holder(lock_key, io.now_ms);
        }
        if self.decide_to_wait(&lock_key) {
            let writes = !self.work.only_reads(&lock_key);
            self.lock_keys.entry(lock_key.clone()).or_insert(writes);
        }
        self.retries.after_conflict(Some(lock_key))
    }

    /// Remembers that the transaction has met others at these lock keys, and where those run.
    pub(super) fn note_conflicts(
        &self,
        lock_keys: &[Bytes],
        hint: Option<&SequencerHint>,
        now_ms: u64,
    ) {
        let name = self.profile.name;
        let all = lock_keys.iter().map(|it| &it[..]);
        let all = all.chain(name.as_ref().map(|it| &it[..]));
        all.clone()
            .for_each(|it| self.shared.conflicts.note(it, now_ms));
        if let (Some(hint), None) = (hint, &self.sequenced) {
            let hashes = all.map(|it| hash(0, it));
            self.shared.sequencers.set(hashes, hint, now_ms);
        }
    }

    /// Goes on [step by step](TxnBatch::fallback) if a script on predicted replies has failed without an effect.
    pub(super) fn fall_back(&mut self, ended: &TxnResult, io: TxnIo<'_>) -> bool {
        let failure = match ended {
            Err(TxnFailure::Router(error)) if error.may_have_effect() => return false,
            // It would wait for the same range, or lock key.
            Err(TxnFailure::Router(RouterError::Unavailable(_)))
                if io.now_ms >= self.retries.first_deadline_ms =>
            {
                return false;
            }
            Err(TxnFailure::Conflict(lock_key)) if !lock_key.is_empty() => return false,
            Err(failure) if io.now_ms < self.retries.deadline_ms => failure,
            _ => return false,
        };
        let Some(slower) = self.batch_mut().and_then(TxnBatch::fallback) else {
            return false;
        };
        if let Some(name) = self.profile.name {
            self.shared.unpredictable.note(&name, io.now_ms);
        }
        (self.profile, self.work) = (slower.profile(), TxnWorkSlot(Some(slower)));
        (self.retries.may_forward, self.retries.forwards) = (false, FORWARDS_MAX);
        self.retries.why = failure.clone();
        true
    }

    /// A request came back with an error, and nothing of it was done.
    pub(super) fn failed(
        &mut self,
        asked: RequestTarget,
        error: RequestError,
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        count(&self.shared.metrics.disturbed);
        let routes_changed = self.shared.cache.on_error(&asked, &error);
        let is_lost = wire::has_moved(&error);
        if is_lost && !routes_changed {
            let mut all = self.attempt.participants.iter();
            if let Some(participant) = all.find(|it| it.place.range == asked.range) {
                io.stores.want_route(&participant.anchor);
            }
        }
        // Another connection may have learned it first.
        let routes_changed = routes_changed
            || is_lost && self.routes.generation != self.shared.cache.snapshot().generation;
        self.retries
            .after_error(asked, &error, routes_changed, io.now_ms)
    }

    /// The attempt has committed, or may have, and its replies are missing. A write ends with `error`. A read is tried again.
    pub(super) fn without_answer(
        &mut self,
        error: fn(String) -> RouterError,
        why: &str,
    ) -> TxnControlFlow {
        if !self.profile.is_read_only {
            return TxnControlFlow::fail(error(why.into()));
        }
        self.retries.after_loss(why)
    }

    /// Goes on as if the connection had broken, if a call's store is silent or [deposed](RequestTarget::is_deposed). The stage's timer does not
    /// do for that: any leader that is at work puts it off.
    pub(super) fn give_up_lost_call(&mut self, io: TxnIo<'_>) -> Option<TxnControlFlow> {
        if self.round.open == 0 || io.now_ms < self.round.check_ms {
            return None;
        }
        // The run's own routes do not change during a try.
        let routes = self.shared.cache.snapshot().cache;
        let is_voting = matches!(self.stage, TxnStage::Voting(_));
        let is_lost = |call: &ParticipantCall| {
            let participant = self.attempt.participants.get(call.participant);
            // A vote is worth waiting for as long as its store leads, because only it has long replies.
            participant.is_some_and(|it| call.place.is_deposed(&routes, &it.anchor))
                || !is_voting && io.stores.is_silent(call.place.store)
        };
        let mut calls = self.round.calls.iter();
        let Some(call) = calls.position(|it| it.is_open && is_lost(it)) else {
            self.round.check_ms = io.now_ms + LOST_CHECK_MS;
            return None;
        };
        let (asked, why) = (self.round.calls[call].place, "no answer in time".into());
        Some(if is_voting {
            // The participant may be prepared.
            self.on_range_response(call, Err(RequestError::OutcomeUnknown(why)), io)
        } else {
            self.failed(asked, RequestError::Unavailable(why), io)
        })
    }

    /// Some stores have not answered in time.
    pub(super) fn silent(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        self.send_cancellations(io);
        let mut flow = TxnControlFlow::Wait;
        for place in self.round.close_all() {
            let error = RequestError::Unavailable("no answer in time".into());
            flow = self.failed(place, error, io);
        }
        flow
    }
}
