//! Sends the [speculative runs](crate::txn::work::TxnNextStep::SpeculativeRun) of a batch. Each range gets only its commands from the first one that has changed.
//!
//! Invariant: when a speculative run is answered, each participant holds exactly its share of that speculative run, also if that is nothing
//! (prepare-what-was-run).

use super::{PendingRequest, TxnControlFlow, TxnCoordinator, TxnIo, TxnStage};
use crate::txn::count;
use crate::txn::work::{SubRequest, Vote};
use bytes::Bytes;
use rangekv_proto::internal::IdempotencyRecord;
use rangekv_proto::internal::txn_reply::Tried;
use rangekv_proto::internal::txn_request::SpeculativeRun;

/// A command that a participant holds.
pub(super) struct TriedCommand {
    command: Bytes,
    is_dry: bool,
    vote: Vote,
}

impl TxnCoordinator {
    /// Sends each range what has changed of its commands.
    pub(super) fn speculative_run(
        &mut self,
        sub_requests: &[SubRequest],
        dry: &[bool],
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        let shares = match self.share(sub_requests, false) {
            Ok(shares) => shares,
            Err(unknown) => return self.seek(unknown, io),
        };
        let mut lists = vec![Vec::new(); self.attempt.participants.len()];
        for (participant, of) in shares {
            lists[participant] = of;
        }
        let lists = lists.into_iter().enumerate();
        let sends =
            lists.filter_map(|(participant, of)| self.redo(participant, of, sub_requests, dry));
        let sends: Vec<PendingRequest> = sends.collect();
        count(&self.shared.metrics.speculative_runs);
        self.stage = TxnStage::Stepping;
        let silent_ms = io.now_ms + self.shared.policy.read_try_ms;
        self.timer_ms = self.retries.deadline_ms.min(silent_ms);
        self.send(sends, io);
        self.go_on_after_speculative_run(io)
    }

    /// The step that gives a participant the commands `of`; `None` if it has them.
    fn redo(
        &mut self,
        participant: usize,
        mut of: Vec<usize>,
        sub_requests: &[SubRequest],
        dry: &[bool],
    ) -> Option<PendingRequest> {
        let tried = &mut self.attempt.participants[participant].tried;
        let mut keep = 0;
        for (at, old) in of.iter().zip(&*tried) {
            if sub_requests[*at].command != old.command || dry[*at] != old.is_dry {
                break;
            }
            self.round.replies[*at] = old.vote.clone();
            keep += 1;
        }
        if keep == of.len() && keep == tried.len() {
            return None;
        }
        of.drain(..keep);
        tried.truncate(keep);
        tried.extend(of.iter().map(|at| TriedCommand {
            command: sub_requests[*at].command.clone(),
            is_dry: dry[*at],
            vote: Vote::Missing,
        }));
        let dry = (0..).zip(&of).filter(|(_, at)| dry[**at]);
        let run = SpeculativeRun {
            keep: keep as u32,
            dry: dry.map(|(index, _)| index).collect(),
        };
        let body = self.step_with(participant, sub_requests, &of, Some(run));
        Some((participant, of, body))
    }

    /// Takes in the answer to a call, which has a reply for each of its commands.
    pub(super) fn note_speculative_run(&mut self, call: usize, answer: Tried) {
        let call = &self.round.calls[call];
        let (participant, of) = (call.participant, &call.of);
        let tried = &mut self.attempt.participants[participant].tried;
        let first = tried.len() - of.len();
        for (index, reply) in answer.replies.into_iter().enumerate() {
            let vote = match answer.refused.binary_search(&(index as u32)) {
                Ok(_) => Vote::No(reply),
                Err(_) => Vote::Yes(reply),
            };
            tried[first + index].vote = vote.clone();
            self.round.replies[of[index]] = vote;
        }
    }

    /// Goes on when all participants have answered.
    pub(super) fn go_on_after_speculative_run(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        if self.round.open > 0 {
            return TxnControlFlow::Wait;
        }
        self.retries.note_progress(io.now_ms);
        let votes = std::mem::take(&mut self.round.replies);
        let batch = self.batch_mut().expect("only a batch speculates");
        batch.tried(votes);
        self.compute(Vec::new(), io)
    }

    /// Prepares the last speculative run, with these idempotency records.
    pub(super) fn commit_speculative_run(
        &mut self,
        idempotency_records: &[IdempotencyRecord],
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        let anchor = self.sequenced.as_ref().map(|it| it.anchor.clone());
        let route = anchor.as_ref().and_then(|it| self.routes.cache.lookup(it));
        // Only wrong predictions have led there. Nothing depends on what was read.
        let idle = self.attempt.participants.extract_if(.., |participant| {
            participant.tried.is_empty()
                && route.is_none_or(|it| it.range.id != participant.place.range)
        });
        let places: Vec<_> = idle.filter(|it| it.steps > 0).map(|it| it.place).collect();
        if let (Some(id), false) = (self.attempt.id, places.is_empty()) {
            let resolver = &self.shared.lock_resolver;
            resolver.release(id, places, io.now_ms, io.stores);
        }
        let sub_request = |_| {
            let anchor = anchor.clone().expect("only a sequencer has such records");
            SubRequest::new([anchor], false, Bytes::new())
        };
        let sub_requests: Vec<SubRequest> = idempotency_records.iter().map(sub_request).collect();
        self.vote(&sub_requests, io, |_, of, prepare| {
            let own = of.iter().map(|at| idempotency_records[*at].clone());
            prepare.idempotency_records = own.collect();
        })
    }
}
