//! What one try has left at the leaders of its ranges.
//!
//! Invariant: an attempt that does not commit hands all of that to the [lock resolver](crate::txn::lock_resolver).

use super::TxnIo;
use super::speculative_runs::TriedCommand;
use crate::cache::{RequestTarget, Routes};
use crate::txn::SharedTxnState;
use crate::txn::wire::{ParticipantAddress, TxnAttemptId};
use bytes::Bytes;
use rangekv_proto::Route;
use std::sync::Arc;

/// One try of a transaction: its id, and its state in each participating range.
#[derive(Default)]
pub(super) struct TxnAttempt {
    /// `None` while the try holds nothing.
    pub id: Option<TxnAttemptId>,
    pub participants: Vec<Participant>,
    /// When the leaders are told to keep what they have reserved.
    pub stay_ms: u64,
}

/// What the transaction does in one range.
pub(super) struct Participant {
    pub place: RequestTarget,
    /// The first of its lock keys, or the one that has the idempotency records.
    pub anchor: Bytes,
    pub steps: u32,
    /// Its commands after the last speculative run.
    pub tried: Vec<TriedCommand>,
    pub state: ParticipantState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ParticipantState {
    /// Nothing but steps was sent.
    Begun,
    /// `Prepare` was sent, and its vote is not known.
    Asked,
    Yes,
    /// The leader has refused the `Prepare`, and has dropped the reservations of the steps.
    No,
    /// The `Prepare` came back with an error. It will never be prepared, but its leader may still have the reservations.
    Undelivered,
}

impl ParticipantState {
    /// Whether the participant will never be prepared, so that the attempt can't commit.
    pub fn has_failed(self) -> bool {
        matches!(self, ParticipantState::No | ParticipantState::Undelivered)
    }
}

impl TxnAttempt {
    /// The index of the participant that holds this lock key. If its leader is unknown, its route as far as that is known.
    pub fn participant(
        &mut self,
        lock_key: &Bytes,
        routes: &Routes,
    ) -> Result<usize, Option<Arc<Route>>> {
        let route = routes.lookup(lock_key).ok_or(None)?;
        let is_there = |it: &Participant| it.place.range == route.range.id;
        if let Some(at) = self.participants.iter().position(is_there) {
            if *lock_key < self.participants[at].anchor {
                self.participants[at].anchor = lock_key.clone();
            }
            return Ok(at);
        }
        self.participants.push(Participant {
            place: RequestTarget::leader_of(route).ok_or_else(|| Some(route.clone()))?,
            anchor: lock_key.clone(),
            steps: 0,
            tried: Vec::new(),
            state: ParticipantState::Begun,
        });
        Ok(self.participants.len() - 1)
    }

    pub fn has(&self, which: impl Fn(ParticipantState) -> bool) -> bool {
        self.participants.iter().any(|it| which(it.state))
    }

    pub fn addresses(&self, which: impl Fn(ParticipantState) -> bool) -> Vec<ParticipantAddress> {
        let some = self.participants.iter().filter(|it| which(it.state));
        some.map(|it| it.place.address(it.anchor.clone())).collect()
    }

    /// The leaders that may have reservations, and nothing else.
    pub fn stepped(&self) -> Vec<RequestTarget> {
        use ParticipantState::{Begun, Undelivered};
        let has = |it: &&Participant| matches!(it.state, Begun | Undelivered) && it.steps > 0;
        let stepped = self.participants.iter().filter(has);
        stepped.map(|it| it.place).collect()
    }

    /// Ends an attempt that will not commit, since nothing is prepared, or a participant has refused for good.
    pub fn abort(&mut self, shared: &SharedTxnState, io: TxnIo<'_>) {
        if let Some(id) = self.id.take() {
            use ParticipantState::{Asked, Yes};
            let resolver = &shared.lock_resolver;
            let prepared = self.addresses(|it| matches!(it, Asked | Yes));
            if !prepared.is_empty() {
                resolver.abort(id, prepared, io);
            }
            let places = self.stepped();
            if !places.is_empty() {
                resolver.release(id, places, io.now_ms, io.stores);
            }
        }
        self.participants.clear();
    }
}
