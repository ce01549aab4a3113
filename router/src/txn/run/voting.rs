//! The last stage of a try: it asks all participants to prepare, and finds out whether they have.
//!
//! Invariant: the client hears of a commit only if all participants are prepared (committed-means-all). If a vote is missing, the
//! [lock resolver](crate::txn::lock_resolver) asks for it.

use super::{reply_memory, Failure, Flow, Io, ParticipantState, Stage, TxnRun};
use crate::cache::SentTo;
use crate::retry::DoorError;
use crate::txn::count;
use crate::txn::lock_resolver::AttemptOutcome;
use crate::txn::wire::{self, Answer};
use crate::txn::work::{Ask, Next, Vote};
use rangekv_proto::internal::txn_request::Prepare;
use rangekv_proto::{RequestError, Response};

/// How long the ranges have for their votes at least, in milliseconds, also if the deadline is near. So every range that
/// can be reached has voted before the client is told that the outcome is unknown (unknown-is-over).
pub(super) const VOTES_MS: u64 = 1_000;
/// So long after its `Prepare`s, in milliseconds, an attempt that nobody knows was refused. Later, it may have been
/// committed and forgotten.
const MARKS_KEPT_MS: u64 = 20_000;
/// How often the lock resolver is asked for an outcome, in milliseconds.
const POLL_MS: u64 = 5;

impl TxnRun {
    /// Prepares all participants. `fill` adds a participant's share of `asks` to its `Prepare`.
    pub(super) fn vote(
        &mut self,
        asks: &[Ask],
        io: Io<'_>,
        fill: impl Fn(&TxnRun, &[usize], &mut Prepare),
    ) -> Flow {
        let shares = match self.share(asks, false) {
            Ok(shares) => shares,
            Err(unknown) => return self.seek(unknown, io),
        };
        self.replies = vec![Vote::Missing; asks.len()];
        self.votes_until_ms = self.deadline_ms.max(io.now_ms + VOTES_MS);
        self.asked_ms = io.now_ms;
        let sends = self.prepares(shares, fill);
        self.enter(Stage::Voting, sends, self.votes_until_ms, io)
    }

    /// Takes in a participant's response to its `Prepare`, which had the commands `of`.
    pub(super) fn voted(
        &mut self,
        participant: usize,
        asked: SentTo,
        of: &[usize],
        response: Response,
        io: Io<'_>,
    ) -> Flow {
        match wire::answer(response) {
            Ok(Answer::Yes(answer)) => {
                self.participants[participant].state = ParticipantState::Yes;
                if !self.reply_memory.is_exceeded() {
                    self.note(of, answer.replies, Vote::Yes);
                }
                self.count_votes(io)
            }
            Ok(Answer::No(answer)) => {
                self.participants[participant].state = ParticipantState::No;
                self.note(of, answer.replies, Vote::No);
                self.count_votes(io)
            }
            Err(RequestError::OutcomeUnknown(_)) | Ok(Answer::Done(_) | Answer::State(_)) => {
                self.participants[participant].state = ParticipantState::Lost;
                self.count_votes(io)
            }
            answer => {
                self.participants[participant].state = match answer {
                    Ok(_) => ParticipantState::No,
                    Err(_) => ParticipantState::Undelivered,
                };
                self.not_taken(asked, answer, io)
            }
        }
    }

    /// Stops waiting for the votes that are missing.
    pub(super) fn votes_are_late(&mut self, io: Io<'_>) -> Flow {
        for call in self.calls.iter_mut().filter(|call| call.is_open) {
            call.is_open = false;
            self.participants[call.participant].state = ParticipantState::Lost;
        }
        self.open = 0;
        self.count_votes(io)
    }

    fn count_votes(&mut self, io: Io<'_>) -> Flow {
        let has = |state| {
            self.participants
                .iter()
                .any(|participant| participant.state == state)
        };
        let is_refused = self
            .participants
            .iter()
            .any(|participant| participant.state.has_failed());
        if self.open > 0 && (!is_refused || self.work.wants_all_votes()) {
            return Flow::Wait;
        }
        if is_refused {
            self.let_go(io);
            return self.refused(io);
        }
        let is_lost = has(ParticipantState::Lost);
        let id = self.id();
        if is_lost {
            count(&self.shared.metrics.disturbed);
            let participants = self.addresses(|_| true);
            self.shared
                .lock_resolver
                .settle(id, participants, io.now_ms, io.stores);
            self.stage = Stage::Settling;
            self.votes_until_ms = self.votes_until_ms.max(io.now_ms + VOTES_MS);
            self.timer_ms = io.now_ms + POLL_MS;
            return Flow::Wait;
        }
        let participants = self.addresses(|_| true);
        self.shared
            .lock_resolver
            .commit(id, participants, io.now_ms, io.stores);
        self.committed(io)
    }

    /// Answers the client: the transaction has taken effect.
    pub(super) fn committed(&mut self, io: Io<'_>) -> Flow {
        self.count_own(&self.shared.metrics.committed);
        self.participants.clear();
        let replies = self.take_replies();
        let is_lost = replies.is_none() && !self.reply_memory.is_exceeded();
        match replies.and_then(|replies| self.compute_here(replies, io)) {
            Some(Next::Reply(reply)) => Flow::End(Ok(reply)),
            Some(next) => unreachable!("after its commit, a transaction goes on: {next:?}"),
            None => match self.work.without_replies() {
                Some(reply) => Flow::End(Ok(reply)),
                None if is_lost => self.without_answer(DoorError::ReplyLost, "a leader was lost"),
                None if self.work.is_read_only() => Flow::End(Err(reply_memory::no_memory())),
                None => {
                    let why = "this node has too little memory for it";
                    Flow::End(Err(Failure::Door(DoorError::ReplyLost(why.into()))))
                }
            },
        }
    }

    pub(super) fn refused(&mut self, io: Io<'_>) -> Flow {
        let votes = std::mem::take(&mut self.replies);
        let next = self.work.refused(votes);
        if matches!(next, Next::Reply(_)) {
            self.count_own(&self.shared.metrics.refused);
        }
        self.carry_out(next, io)
    }

    /// Looks whether the lock resolver knows the outcome.
    pub(super) fn settled(&mut self, io: Io<'_>) -> Flow {
        let id = self.id();
        match self.shared.lock_resolver.take_outcome(id) {
            Some(AttemptOutcome::Committed(replies)) => {
                for (anchor, replies) in replies {
                    let participant = self
                        .participants
                        .iter()
                        .position(|participant| participant.anchor == anchor);
                    let call = self
                        .calls
                        .iter()
                        .find(|call| Some(call.participant) == participant);
                    let of = call.map_or(Vec::new(), |call| call.of.clone());
                    self.note(&of, replies, Vote::Yes);
                }
                self.committed(io)
            }
            Some(AttemptOutcome::Aborted) if io.now_ms >= self.asked_ms + MARKS_KEPT_MS => {
                self.count_unknown();
                self.participants.clear();
                let why = "this process has stood still";
                self.without_answer(DoorError::OutcomeUnknown, why)
            }
            Some(AttemptOutcome::Aborted) => {
                self.participants.clear();
                self.why = Failure::Door(DoorError::Unavailable("a leader was lost".into()));
                self.disturbed += 1;
                Flow::Again(self.pause(true))
            }
            // The ranges that have voted keep their locks until the lock resolver knows the outcome (unknown-is-over).
            None if io.now_ms >= self.votes_until_ms => {
                self.count_unknown();
                self.shared.lock_resolver.lose_interest(id);
                self.participants.clear();
                let why = "a range that has a part in the transaction does not answer";
                self.without_answer(DoorError::OutcomeUnknown, why)
            }
            None => {
                self.timer_ms = io.now_ms + POLL_MS;
                Flow::Wait
            }
        }
    }

    /// Counts a write whose outcome is unknown. A read is tried again instead.
    pub(super) fn count_unknown(&self) {
        if !self.work.is_read_only() {
            self.count_own(&self.shared.metrics.unknown);
        }
    }
}
