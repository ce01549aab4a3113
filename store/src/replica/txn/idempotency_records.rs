//! Idempotency records let a gateway find out what became of a transaction that it has forwarded to a sequencer.
//!
//! The gateway gives the transaction an id and an address, as if it were an attempt with one participant. The batch that runs it has
//! its anchor at that address, and lists the id there. A gateway that has lost the sequencer sends an ordinary `Probe`.
//!
//! Invariants (forwarded-once):
//! - Only the leader of the address accepts the record, and only before a `Probe` has fenced its id.
//! - The batch's mark stays until the gateways of all its members have their answers, or can no longer trust a refusal.

use super::super::{Replica, ReplicaContext};
use super::{LeaderTxnState, Participant};
use crate::bugs::{self, Bug};
use crate::txn_records::{self, Attempt};
use bytes::Bytes;
use rangekv_proto::internal::IdempotencyRecord;
use rangekv_proto::internal::txn_reply::state::Kind as Known;
use rangekv_proto::internal::txn_reply::{Replies, State};
use rangekv_proto::internal::txn_request::Prepare;

/// The ids of the transactions that have these records.
pub(super) fn members(records: &[IdempotencyRecord]) -> Vec<Attempt> {
    records.iter().filter_map(member).collect()
}

fn member(record: &IdempotencyRecord) -> Option<Attempt> {
    record.member.as_ref().map(Attempt::from)
}

impl LeaderTxnState {
    /// Whether a gateway may still ask for one of the participant's members.
    pub(super) fn may_be_asked_for(&self, participant: &Participant) -> bool {
        participant.members.iter().any(|member| {
            let below = self.answered_below.get(&(member.store, member.boot));
            below.is_none_or(|below| member.number >= *below)
        })
    }
}

impl Replica {
    /// A reply for each idempotency record of a `Prepare`. It is empty if the record is accepted.
    pub(super) fn vote_on_records(&mut self, prepare: &Prepare) -> Vec<Bytes> {
        let vote = |record: &IdempotencyRecord| {
            let address = record.address.as_ref();
            let is_here =
                address.is_some_and(|it| it.anchor == prepare.anchor && self.compare(it).is_eq());
            let txns = &mut self.lead.as_mut().expect("only a leader votes").txns;
            let is_open = |it: &Attempt| {
                is_here && !txns.fences.has(*it) || bugs::active(Bug::IdempotencyRecordNotCompared)
            };
            let Some(member) = member(record).filter(is_open) else {
                return Bytes::from_static(b"fenced");
            };
            let gateway = (member.store, member.boot);
            let below = txns.answered_below.entry(gateway).or_default();
            *below = record.answered_below.max(*below);
            Bytes::new()
        };
        prepare.idempotency_records.iter().map(vote).collect()
    }

    /// The answer to a `Probe` for `id`, if a batch has that among its members.
    pub(super) fn state_of_member(
        &mut self,
        ctx: &ReplicaContext<'_>,
        id: Attempt,
    ) -> Option<State> {
        let txns = &mut self.lead.as_mut().expect("only a leader is asked").txns;
        let batches = txns
            .participants
            .iter_mut()
            .filter(|(_, it)| it.members.contains(&id));
        // A batch that has failed may not be aborted yet.
        let ((attempt, anchor), batch) = batches.min_by_key(|(_, it)| it.is_prepared())?;
        if batch.is_prepared() || batch.is_busy {
            batch.is_asked_for = true;
            return Some(State {
                kind: Known::Later.into(),
                ..State::default()
            });
        }
        let key = txn_records::key(anchor, *attempt, 0);
        let mark = txn_records::read(&self.pending_writes.over(&**ctx.engine), &key);
        let records = mark
            .participant
            .into_iter()
            .flat_map(|it| it.idempotency_records);
        let replies = records
            .filter(|it| member(it) == Some(id))
            .filter_map(|it| it.reply);
        Some(State {
            kind: Known::Committed.into(),
            replies: Some(Replies {
                replies: replies.collect(),
                ..Replies::default()
            }),
            ..State::default()
        })
    }
}
