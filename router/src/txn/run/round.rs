//! The requests that a transaction waits for at a time, and their replies.
//!
//! Invariant: each round has tokens of its own, so a late response to an earlier one never counts.

use super::TxnIo;
use crate::cache::{LOST_AFTER_MS, RequestTarget};
use crate::trace::TracedCalls;
use crate::txn::SharedTxnState;
use crate::txn::work::Vote;
use bytes::Bytes;
use rangekv_proto::{RequestBody, TraceMark};

/// The requests that a transaction waits for at one time, and their replies.
#[derive(Default)]
pub(super) struct RequestRound {
    pub calls: Vec<ParticipantCall>,
    pub first_token: u64,
    /// How many calls have no response yet.
    pub open: usize,
    /// When to look whether one of those is lost.
    pub check_ms: u64,
    /// One for each command.
    pub replies: Vec<Vote>,
    /// Of the transaction's trace, which also hears what all rounds have asked.
    pub mark: TraceMark,
    pub asked: TracedCalls,
}

pub(super) struct ParticipantCall {
    /// Index of the participant; none of a question about a leader.
    pub participant: usize,
    pub place: RequestTarget,
    /// Indexes of the commands.
    pub of: Vec<usize>,
    pub is_open: bool,
}

impl RequestRound {
    /// Begins a round of up to `count` requests. Returns the first of their tokens.
    pub fn begin(&mut self, count: usize, shared: &SharedTxnState) -> u64 {
        self.forget();
        self.first_token = shared.take_tokens(count as u64);
        self.first_token
    }

    /// Late responses no longer count.
    pub fn forget(&mut self) {
        self.calls.clear();
        self.open = 0;
    }

    /// Sends the next request.
    pub fn call(
        &mut self,
        participant: usize,
        place: RequestTarget,
        of: Vec<usize>,
        body: RequestBody,
        io: TxnIo<'_>,
    ) {
        let token = self.first_token + self.calls.len() as u64;
        self.calls.push(ParticipantCall {
            participant,
            place,
            of,
            is_open: true,
        });
        self.open += 1;
        self.check_ms = io.now_ms + LOST_AFTER_MS;
        self.asked.note(place.range, place.store);
        place.send(body, self.mark, io.stores, io.sink, token);
    }

    /// The index of the unanswered call with this token.
    pub fn find(&self, token: u64) -> Option<usize> {
        let index = usize::try_from(token.checked_sub(self.first_token)?).ok()?;
        self.calls.get(index)?.is_open.then_some(index)
    }

    /// A call has its response.
    pub fn close(&mut self, call: usize) {
        self.calls[call].is_open = false;
        self.open -= 1;
    }

    /// Stops waiting. Returns the target of each call that has no response.
    pub fn close_all(&mut self) -> Vec<RequestTarget> {
        self.open = 0;
        let close =
            |call: &mut ParticipantCall| std::mem::take(&mut call.is_open).then_some(call.place);
        self.calls.iter_mut().filter_map(close).collect()
    }

    /// Notes the replies to the commands of a call. After a refusal there may be fewer.
    pub fn note(&mut self, call: usize, replies: Vec<Bytes>, vote: fn(Bytes) -> Vote) {
        for (index, reply) in self.calls[call].of.iter().zip(replies) {
            self.replies[*index] = vote(reply);
        }
    }

    /// The replies, if all commands were carried out.
    pub fn take_replies(&mut self) -> Option<Vec<Bytes>> {
        let votes = std::mem::take(&mut self.replies);
        votes.into_iter().map(Vote::reply).collect()
    }
}
