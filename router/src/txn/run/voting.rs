//! The last stage of a try: it asks all participants to prepare, and finds out whether they have.
//!
//! Invariant: the client hears of a commit only if all participants are prepared (committed-means-all). If a vote is missing, the
//! [lock resolver](crate::txn::lock_resolver) asks for it.

use super::{
    ForwardingGuard, ParticipantState, TxnControlFlow, TxnCoordinator, TxnIo, TxnStage,
    reply_memory,
};
use crate::retry::RouterError;
use crate::txn::count;
use crate::txn::lock_resolver::{AttemptOutcome, MARKS_KEPT_MS, POLL_MS};
use crate::txn::wire::{self, Answer, ParticipantAddress};
use crate::txn::work::{SubRequest, TxnNextStep, Vote};
use rangekv_proto::internal::txn_request::Prepare;
use rangekv_proto::{RequestError, Response};

/// How long the ranges have for their votes at least, in milliseconds, also if the deadline is near. So every range that
/// can be reached has voted before the client is told that the outcome is unknown (unknown-is-over).
const VOTES_MS: u64 = 1_000;

/// The times of a vote.
#[derive(Clone, Copy)]
pub(super) struct VoteDeadline {
    /// When the transaction was sent.
    pub asked_ms: u64,
    /// When the client is told that the outcome is unknown.
    pub until_ms: u64,
}

impl TxnCoordinator {
    /// Prepares all participants. `fill` adds a participant's share of `sub_requests` to its `Prepare`.
    pub(super) fn vote(
        &mut self,
        sub_requests: &[SubRequest],
        io: TxnIo<'_>,
        fill: impl Fn(&TxnCoordinator, &[usize], &mut Prepare),
    ) -> TxnControlFlow {
        let shares = match self.share(sub_requests, false) {
            Ok(shares) => shares,
            Err(unknown) => return self.seek(unknown, io),
        };
        let times = VoteDeadline {
            asked_ms: io.now_ms,
            until_ms: self.retries.deadline_ms.max(io.now_ms + VOTES_MS),
        };
        let sends = self.prepares(shares, fill);
        self.enter(TxnStage::Voting(times), sends, times.until_ms, io)
    }

    /// Takes in a participant's response to its `Prepare`.
    pub(super) fn voted(
        &mut self,
        times: VoteDeadline,
        call: usize,
        response: Response,
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        let participant = &mut self.attempt.participants[self.round.calls[call].participant];
        match wire::answer(response) {
            Ok(Answer::Yes(answer)) => {
                participant.state = ParticipantState::Yes;
                if !self.reply_memory.is_exceeded {
                    self.round.note(call, answer.replies, Vote::Yes);
                }
            }
            Ok(Answer::No(answer)) => {
                participant.state = ParticipantState::No;
                self.round.note(call, answer.replies, Vote::No);
            }
            Err(RequestError::OutcomeUnknown(_)) | Ok(Answer::Done(_) | Answer::State(_)) => {}
            answer => {
                participant.state = match answer {
                    Ok(_) => ParticipantState::No,
                    Err(_) => ParticipantState::Undelivered,
                };
                let asked = participant.place;
                return self.not_taken(asked, answer, io);
            }
        }
        self.count_votes(times, io)
    }

    /// Decides the try, unless votes may still come.
    pub(super) fn count_votes(&mut self, times: VoteDeadline, io: TxnIo<'_>) -> TxnControlFlow {
        let is_refused = self.attempt.has(ParticipantState::has_failed);
        if self.round.open > 0 && (!is_refused || self.profile.wants_all_votes) {
            return TxnControlFlow::Wait;
        }
        if is_refused {
            self.release_attempt(io);
            return self.refused(io);
        }
        let (id, participants) = (self.id(), self.attempt.addresses(|_| true));
        if self.attempt.has(|state| state != ParticipantState::Yes) {
            count(&self.shared.metrics.disturbed);
            return self.settle(participants, times.asked_ms, None, io);
        }
        self.shared
            .note_votes(io.now_ms.saturating_sub(times.asked_ms));
        self.shared.lock_resolver.commit(id, participants, io);
        self.committed(io)
    }

    /// Lets the lock resolver ask what has become of a transaction that was sent at `asked_ms`.
    pub(super) fn settle(
        &mut self,
        addresses: Vec<ParticipantAddress>,
        asked_ms: u64,
        forwarding: Option<ForwardingGuard>,
        io: TxnIo<'_>,
    ) -> TxnControlFlow {
        let id = self.id();
        let until_ms = self.retries.deadline_ms.max(io.now_ms + VOTES_MS);
        self.shared.lock_resolver.settle(id, addresses, io);
        self.stage = TxnStage::Settling(VoteDeadline { asked_ms, until_ms }, forwarding);
        self.timer_ms = io.now_ms + POLL_MS;
        TxnControlFlow::Wait
    }

    /// Answers the client: the transaction has taken effect.
    pub(super) fn committed(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        self.count_own(&self.shared.metrics.committed);
        self.attempt.participants.clear();
        let replies = self.round.take_replies();
        let is_lost = replies.is_none() && !self.reply_memory.is_exceeded;
        match replies.and_then(|replies| self.compute_here(replies, io)) {
            Some(TxnNextStep::Reply(reply)) => TxnControlFlow::End(Ok(reply)),
            Some(next) => unreachable!("after its commit, a transaction goes on: {next:?}"),
            None => match self.work.without_replies() {
                Some(reply) => TxnControlFlow::End(Ok(reply)),
                None if is_lost => self.without_answer(RouterError::ReplyLost, "a leader was lost"),
                None if self.profile.is_read_only => {
                    TxnControlFlow::End(Err(reply_memory::no_memory()))
                }
                None => {
                    let why = "this node has too little memory for it";
                    TxnControlFlow::fail(RouterError::ReplyLost(why.into()))
                }
            },
        }
    }

    pub(super) fn refused(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        let votes = std::mem::take(&mut self.round.replies);
        let next = self.work.refused(votes);
        if matches!(next, TxnNextStep::Reply(_)) {
            self.count_own(&self.shared.metrics.refused);
        }
        self.carry_out(next, io)
    }

    /// Looks whether the lock resolver knows the outcome.
    pub(super) fn settled(&mut self, times: VoteDeadline, io: TxnIo<'_>) -> TxnControlFlow {
        let id = self.id();
        match self.shared.lock_resolver.take_outcome(id) {
            Some(AttemptOutcome::Committed(replies))
                if matches!(self.stage, TxnStage::Settling(_, Some(_))) =>
            {
                let reply = replies.into_iter().find_map(|(_, mut all)| all.pop());
                self.done_at_sequencer(reply)
            }
            Some(AttemptOutcome::Committed(replies)) => {
                for (anchor, replies) in replies {
                    let mut calls = self.round.calls.iter();
                    if let Some(call) = calls
                        .position(|it| self.attempt.participants[it.participant].anchor == anchor)
                    {
                        self.round.note(call, replies, Vote::Yes);
                    }
                }
                self.committed(io)
            }
            Some(AttemptOutcome::Aborted) if io.now_ms >= times.asked_ms + MARKS_KEPT_MS => {
                self.unknown("this process has stood still")
            }
            Some(AttemptOutcome::Aborted) => {
                self.attempt.participants.clear();
                self.retries.after_loss("a leader was lost")
            }
            // The ranges that have voted keep their locks until the lock resolver knows the outcome (unknown-is-over).
            None if io.now_ms >= times.until_ms => {
                self.shared.lock_resolver.lose_interest(id);
                self.unknown("a range that has a part in the transaction does not answer")
            }
            None => {
                self.timer_ms = io.now_ms + POLL_MS;
                TxnControlFlow::Wait
            }
        }
    }

    /// Ends a write whose outcome is unknown. A read is tried again instead.
    fn unknown(&mut self, why: &str) -> TxnControlFlow {
        if !self.profile.is_read_only {
            self.count_own(&self.shared.metrics.unknown);
        }
        self.attempt.participants.clear();
        self.without_answer(RouterError::OutcomeUnknown, why)
    }
}
