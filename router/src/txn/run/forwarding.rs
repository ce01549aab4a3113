//! Forwards a transaction to a [sequencer](crate::txn::sequencer) when others want its lock keys as well.
//!
//! The transaction gets an id and an address, as if it were an attempt with one participant. The batch that runs it leaves an
//! idempotency record there. So a gateway that has lost its sequencer asks for the outcome like one that has lost a vote.
//!
//! Invariant (forwarded-once): each id is sent once. A run goes on only if the sequencer has given the transaction back, or
//! the leader of the address has refused it for good.

use super::{TxnControlFlow, TxnCoordinator, TxnFailure, TxnIo, TxnStage};
use crate::bugs::{self, Bug};
use crate::cache::RequestTarget;
use crate::retry::RouterError;
use crate::txn::expiring_set::hash;
use crate::txn::path_choice::TxnPath;
use crate::txn::wire::TxnAttemptId;
use crate::txn::work::WorkName;
use crate::txn::{SharedTxnState, count, sequencer_hints};
use bytes::Bytes;
use prost::Message;
use rangekv_proto::internal::{IdempotencyRecord, SequencerReply, SequencerRequest};
use rangekv_proto::{PeerCall, RequestError, Response};
use std::sync::Arc;

/// A sequencer counts as lost after so many milliseconds without a word.
const SILENCE_MS: u64 = 1_500;

/// A transaction goes to so many sequencers at most, and has so many milliseconds to find the next one, or to run by itself.
pub(super) const FORWARDS_MAX: u32 = 5;
const LEFT_MS: u64 = 2 * SILENCE_MS;

/// A transaction waits for its lock keys by itself for so many milliseconds, before it goes back to a sequencer.
const ALONE_MS: u64 = 400;

/// The sequencer hears of so many lock keys of a transaction. The contended ones come first.
const KEYS_MAX: usize = 128;

/// A transaction at a sequencer. Leaders keep its idempotency record until this is dropped.
pub(super) struct ForwardingGuard {
    shared: Arc<SharedTxnState>,
    id: TxnAttemptId,
    pub place: RequestTarget,
    anchor: Bytes,
    /// The hashes under which its hint was looked up.
    keys: Vec<u64>,
    sent_ms: u64,
}

impl Drop for ForwardingGuard {
    fn drop(&mut self) {
        self.shared.forwarded.lock().remove(&self.id.number);
    }
}

impl TxnCoordinator {
    /// Whether a sequencer may get the transaction, as far as that is known without encoding it.
    pub(super) fn may_be_forwarded(&self, io: TxnIo<'_>) -> bool {
        let is_unpredictable = |name: WorkName| self.shared.unpredictable.has(&name, io.now_ms);
        self.retries.may_forward
            && io.now_ms + SILENCE_MS < self.retries.deadline_ms
            && !self.profile.name.is_some_and(is_unpredictable)
    }

    /// Sends the transaction to its sequencer if that is its way, before the try holds anything. `None`: it has to run here.
    pub(super) fn forward(&mut self, way: TxnPath, io: TxnIo<'_>) -> Option<TxnControlFlow> {
        let forwarded = (way == TxnPath::Sequencer).then(|| self.work.for_sequencer())??;
        let (shared, name) = (self.shared.clone(), self.profile.name);
        let is_calm = |lock_key: &Bytes| !shared.conflicts.has(lock_key, io.now_ms);
        let mut lock_keys: Vec<&Bytes> =
            self.lock_keys.keys().chain(&forwarded.lock_keys).collect();
        // By hash, so that no range is preferred.
        lock_keys.sort_by_cached_key(|lock_key| (is_calm(lock_key), hash(0, lock_key)));
        let keys = name.iter().map(|it| hash(0, it));
        let keys = keys.chain(lock_keys.iter().map(|it| hash(0, it)));
        let keys: Vec<u64> = keys.take(KEYS_MAX).collect();
        let hint = shared.sequencers.get(&keys, io.now_ms);
        let hint = hint.or_else(|| Some(sequencer_hints::new(Bytes::clone(lock_keys.first()?))))?;
        let route = self.routes.cache.lookup(&hint.lock_key);
        let place = route.and_then(|it| RequestTarget::leader_of(it));
        let Some(place) = place.filter(|it| !io.stores.is_silent(it.store)) else {
            io.stores.want_route(&hint.lock_key);
            return None;
        };
        let mut open = shared.forwarded.lock();
        let (id, anchor) = (shared.next_id(), hint.lock_key.clone());
        open.insert(id.number);
        let record = IdempotencyRecord {
            member: Some(id.into()),
            address: Some(place.address(anchor.clone())),
            answered_below: open.first().copied().unwrap_or(0),
            reply: None,
        };
        drop(open);
        let request = SequencerRequest {
            evaluator: self.profile.evaluator.0.into(),
            member: forwarded.encoded,
            idempotency_record: Some(record),
            // Each batch locks its anchor. So all members with this one share a batch, whichever other lock keys they have.
            keys: [&keys[..], &[hash(0, &anchor)]].concat(),
            hint: Some(hint),
        };
        count(&shared.metrics.forwarded);
        // A script that has begun here holds an interpreter.
        self.work.begin(self.retries.repeats);
        let token = self.round.begin(1, &shared);
        self.round.asked.note(place.range, place.store);
        self.retries.may_forward = false;
        self.stage = TxnStage::Forwarded(ForwardingGuard {
            shared,
            id,
            place,
            anchor,
            keys,
            sent_ms: io.now_ms,
        });
        self.timer_ms = io.now_ms + SILENCE_MS;
        let call = PeerCall::Sequencer(request.encode_to_vec().into());
        io.stores.call(place.store, call, io.sink, token);
        Some(TxnControlFlow::Wait)
    }

    /// Takes in the sequencer's response.
    pub(super) fn sequencer_answered(
        &mut self,
        asked: RequestTarget,
        response: Response,
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        let answer = match response.map(SequencerReply::decode) {
            Ok(Ok(answer)) => answer,
            Err(RequestError::AtWork) => {
                self.timer_ms = io.now_ms + SILENCE_MS;
                self.retries.extend(io.now_ms + SILENCE_MS);
                return TxnControlFlow::Wait;
            }
            Err(error) if error.is_backpressure() => {
                self.retries.may_forward = true;
                return self.retries.after_error(asked, &error, false, io.now_ms);
            }
            // It was not sent, or its address is out of date.
            Err(RequestError::Unavailable(_) | RequestError::Busy { .. }) => {
                self.suspect_sequencer(io);
                return self.returned();
            }
            Ok(Err(_)) | Err(_) => return self.fence(io),
        };
        if let (None, Some(hint), TxnStage::Forwarded(sent)) =
            (&answer.reply, &answer.hint, &self.stage)
        {
            let keys = sent.keys.iter().copied();
            self.shared.sequencers.set(keys, hint, io.now_ms);
            self.forward_again(io);
            let way = self.way(true, io);
            return self.forward(way, io).unwrap_or_else(|| self.returned());
        }
        if let Some(lock_key) = answer.contended.iter().min_by_key(|it| hash(0, it)) {
            let fresh = || sequencer_hints::new(lock_key.clone());
            let hint = answer.hint.unwrap_or_else(fresh);
            self.note_conflicts(&answer.contended, Some(&hint), io.now_ms);
        }
        match answer.reply {
            Some(_) => self.done_at_sequencer(answer.reply),
            None => {
                self.retries.extend(io.now_ms + LEFT_MS);
                self.returned()
            }
        }
    }

    /// The sequencer is lost, or does not know the outcome: asks for the idempotency record.
    pub(super) fn fence(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        self.suspect_sequencer(io);
        let TxnStage::Forwarded(sent) = std::mem::replace(&mut self.stage, TxnStage::Paused) else {
            return TxnControlFlow::Wait;
        };
        if bugs::active(Bug::ForwardedTwice) {
            return self.returned();
        }
        count(&self.shared.metrics.fenced);
        self.attempt.id = Some(sent.id);
        let address = sent.place.address(sent.anchor.clone());
        self.settle(vec![address], sent.sent_ms, Some(sent), io)
    }

    fn suspect_sequencer(&mut self, io: TxnIo<'_>) {
        if let TxnStage::Forwarded(sent) = &self.stage {
            self.shared.cache.suspect(&sent.place);
        }
        self.forward_again(io);
    }

    /// Leaves the queue of a lock key for the sequencer, if it can. The queue passes only one transaction at a time.
    pub(super) fn rejoin_sequencer(
        &mut self,
        lock_key: Bytes,
        io: TxnIo<'_>,
    ) -> Option<TxnControlFlow> {
        let may = matches!(self.stage, TxnStage::Reserving { since_ms, .. } if io.now_ms >= since_ms + ALONE_MS)
            && self.retries.forwards + 1 < FORWARDS_MAX;
        may.then(|| self.work.for_sequencer())??;
        self.forward_again(io);
        self.note_conflicts(std::slice::from_ref(&lock_key), None, io.now_ms);
        Some(self.retries.after_conflict(Some(lock_key)))
    }

    /// Lets the transaction go to another sequencer. Hundreds that went on by themselves would pass their lock keys one by one.
    fn forward_again(&mut self, io: TxnIo<'_>) {
        self.retries.forwards += 1;
        if self.retries.forwards < FORWARDS_MAX {
            self.retries.may_forward = true;
            self.retries.extend(io.now_ms + LEFT_MS);
        }
    }

    /// The transaction has taken effect. Its idempotency record has no long reply.
    pub(super) fn done_at_sequencer(&mut self, reply: Option<Bytes>) -> TxnControlFlow {
        count(&self.shared.metrics.committed);
        let why = "the store that ran the transaction was lost";
        match reply {
            Some(reply) => TxnControlFlow::End(Ok(reply)),
            None => self.without_answer(RouterError::ReplyLost, why),
        }
    }

    fn returned(&mut self) -> TxnControlFlow {
        count(&self.shared.metrics.returned);
        if !matches!(self.retries.why, TxnFailure::Conflict(_)) {
            self.retries.why = TxnFailure::YIELDED;
        }
        TxnControlFlow::Again(0)
    }
}
