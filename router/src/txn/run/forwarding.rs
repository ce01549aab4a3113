//! Forwards a transaction to the [sequencer](crate::txn::sequencer) when others want its units as well.
//!
//! A run forwards once at most. If the sequencer gives the transaction back, or a [fence](crate::txn::idempotency_records) shows that it has not run
//! it, the run goes on by itself.

use super::voting::VOTES_MS;
use super::{Ended, Failure, Flow, Io, Stage, TxnRun};
use crate::bugs::{self, Bug};
use crate::cache::SentTo;
use crate::retry::DoorError;
use crate::txn::count;
use crate::txn::expiring_set::hash;
use crate::txn::idempotency_records::{ForwardedOutcome, Slot};
use crate::txn::work::SequencerChoice;
use bytes::Bytes;
use prost::Message;
use rangekv_proto::internal::sequencer_reply::Fate;
use rangekv_proto::internal::{SequencerReply, SequencerRequest};
use rangekv_proto::{ClusterVersion, PeerCall, RequestError, Response};

/// A sequencer counts as lost after so many milliseconds without a word.
const SILENCE_MS: u64 = 1_500;

/// The sequencer hears of so many units of a transaction. The contended ones come first.
const KEYS_MAX: usize = 128;

impl TxnRun {
    /// Sends the transaction to the sequencer, before the try holds anything. `None`: it has to run here.
    pub(super) fn forward(&mut self, io: Io<'_>) -> Option<Flow> {
        let may_forward = std::mem::take(&mut self.may_forward)
            && io.now_ms + SILENCE_MS < self.deadline_ms
            && io.stores.cluster_version() >= ClusterVersion::BATCHES
            && self
                .work
                .name()
                .is_none_or(|it| !self.shared.unpredictable.has(&it, io.now_ms));
        let forwarded = may_forward.then(|| self.work.for_sequencer())??;
        let slot = Slot::take(&self.shared)?;
        let is_calm = |unit: &Bytes| !self.shared.conflicts.has(unit, io.now_ms);
        let at = match forwarded.sequencer_choice {
            SequencerChoice::ContendedUnit => {
                forwarded.units.iter().min_by_key(|it| (is_calm(it), *it))?
            }
            SequencerChoice::IdempotencyRecords => &slot.idempotency_record.key,
        };
        let route = self.routes.cache.lookup(at);
        let Some((route, leader)) = route.and_then(|it| Some((it, it.leader?))) else {
            io.stores.want_route(at);
            return None;
        };
        let sequencer = SentTo {
            range: route.range.id,
            version: route.range.epoch.version,
            store: leader.store,
            term: leader.term,
        };
        let mut units: Vec<&Bytes> = self.units.keys().chain(&forwarded.units).collect();
        units.sort_by_cached_key(|unit| is_calm(unit));
        let name = self.work.name();
        let keys = name.iter().map(|name| hash(0, name));
        let keys = keys.chain(units.iter().map(|unit| hash(0, unit)));
        let request = SequencerRequest {
            evaluator: self.work.evaluator().0.into(),
            member: forwarded.encoded.clone(),
            idempotency_record: Some(slot.idempotency_record.clone()),
            keys: keys.take(KEYS_MAX).collect(),
        };
        count(&self.shared.metrics.forwarded);
        // A script that has begun here holds an interpreter.
        self.work.begin(self.repeats);
        self.expect(1);
        self.open = 0;
        self.asked.note(sequencer.range, sequencer.store);
        self.stage = Stage::Forwarded(slot, sequencer);
        self.timer_ms = io.now_ms + SILENCE_MS;
        let call = PeerCall::Sequencer(request.encode_to_vec().into());
        io.stores
            .call(sequencer.store, call, io.sink, self.first_token);
        Some(Flow::Wait)
    }

    /// Takes in the sequencer's response.
    pub(super) fn sequencer_answered(&mut self, response: Response, io: Io<'_>) -> Flow {
        let reply = match response.map(SequencerReply::decode) {
            Ok(Ok(reply)) => reply,
            Err(RequestError::AtWork) => {
                self.timer_ms = io.now_ms + SILENCE_MS;
                return Flow::Wait;
            }
            // It was not sent.
            Err(RequestError::Unavailable(_) | RequestError::Busy { .. }) => {
                self.suspect_sequencer();
                return self.returned();
            }
            Ok(Err(_)) | Err(_) => return self.fence(io),
        };
        for unit in &reply.contended {
            self.note_conflict(unit, io.now_ms);
        }
        match reply.fate {
            Some(Fate::Done(reply)) => self.done_at_sequencer(reply),
            Some(Fate::Returned(number)) => {
                self.shared.idempotency_records.met(number);
                self.returned()
            }
            None => self.fence(io),
        }
    }

    /// The sequencer is lost, or does not know the outcome: reads the idempotency record.
    pub(super) fn fence(&mut self, io: Io<'_>) -> Flow {
        self.suspect_sequencer();
        let Stage::Forwarded(slot, _) = std::mem::replace(&mut self.stage, Stage::Paused) else {
            return Flow::Wait;
        };
        if bugs::active(Bug::ForwardedTwice) {
            return self.returned();
        }
        count(&self.shared.metrics.fenced);
        let work = Box::new(slot.fence(self.work.evaluator()));
        let deadline_ms = self.deadline_ms.max(io.now_ms + VOTES_MS);
        let mut fence = Box::new(TxnRun::new(self.shared.clone(), work, deadline_ms).for_others(0));
        let ended = fence.begin(io);
        self.stage = Stage::Fencing(slot, fence);
        self.fenced(ended)
    }

    /// Goes on if the fence has ended.
    pub(super) fn fenced(&mut self, ended: Option<Ended>) -> Flow {
        let (Some(ended), Stage::Fencing(slot, _)) = (ended, &self.stage) else {
            return Flow::Wait;
        };
        let why = match ended.map(|reply| slot.found(reply)) {
            Ok(ForwardedOutcome::Done(Some(reply))) => return self.done_at_sequencer(reply),
            Ok(ForwardedOutcome::Absent) => {
                let why = "the store that was to run the transaction was lost";
                self.why = Failure::Door(DoorError::Unavailable(why.into()));
                self.stage = Stage::Paused;
                return Flow::Again(0);
            }
            Ok(ForwardedOutcome::Done(None)) => {
                "the store that ran the transaction was lost with its reply"
            }
            Ok(ForwardedOutcome::Overwritten) | Err(_) => {
                "the store that was to run the transaction was lost"
            }
        };
        self.stage = Stage::Paused;
        self.count_unknown();
        self.without_answer(DoorError::OutcomeUnknown, why)
    }

    fn suspect_sequencer(&self) {
        if let Stage::Forwarded(_, sequencer) = &self.stage {
            self.shared.cache.suspect(sequencer);
        }
    }

    fn done_at_sequencer(&self, reply: Bytes) -> Flow {
        count(&self.shared.metrics.committed);
        Flow::End(Ok(reply))
    }

    fn returned(&mut self) -> Flow {
        count(&self.shared.metrics.returned);
        if !matches!(self.why, Failure::Conflict(_)) {
            self.why = Failure::Conflict(Bytes::new());
        }
        self.stage = Stage::Paused;
        Flow::Again(0)
    }
}
