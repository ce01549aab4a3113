//! What the lock resolver knows of one attempt, and what follows from that.

use super::AttemptOutcome;
use super::delivery::PendingRequest;
use crate::txn::wire::{ParticipantAddress, TxnAttemptId};
use bytes::Bytes;
use rangekv_proto::ParticipantVotes;
use rangekv_proto::internal::txn_reply::{State, state::Kind as ParticipantState};
use rangekv_proto::internal::txn_request::{Abort, Commit, Forget, Kind, Probe};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ResolutionStage {
    #[default]
    Asking,
    Committing,
    Aborting,
    Forgetting,
    Over,
}

#[derive(Default)]
pub(super) struct AttemptResolution {
    pub stage: ResolutionStage,
    pub participants: Vec<ResolutionParticipant>,
    /// Whether `participants` is the complete list for the attempt.
    pub is_complete: bool,
    /// Whether its marks may be removed.
    pub forgets: bool,
    /// A run waits for the outcome.
    pub is_awaited: bool,
    pub outcome: Option<AttemptOutcome>,
    /// The votes of a group that its prepared participants have been sent.
    pub announced: ParticipantVotes,
    /// Requests of an earlier round no longer count. No two rounds have the same number, as an attempt may come here
    /// more than once.
    pub round: u64,
    pub open: usize,
}

#[derive(Default)]
pub(super) struct ResolutionParticipant {
    pub address: ParticipantAddress,
    /// Lock keys that lie elsewhere.
    pub lock_keys: Vec<Bytes>,
    pub known: Option<ParticipantState>,
    pub replies: Option<Vec<Bytes>>,
}

impl ResolutionParticipant {
    fn at(address: ParticipantAddress) -> Self {
        ResolutionParticipant {
            address,
            ..Self::default()
        }
    }

    pub fn all(addresses: Vec<ParticipantAddress>) -> Vec<Self> {
        addresses.into_iter().map(Self::at).collect()
    }
}

impl AttemptResolution {
    /// Of an attempt of this process, with all its participants.
    pub fn of(all: Vec<ParticipantAddress>) -> Self {
        AttemptResolution {
            participants: ResolutionParticipant::all(all),
            is_complete: true,
            forgets: true,
            ..Self::default()
        }
    }

    /// The same, if its coordinator waits for the outcome.
    pub fn awaited(all: Vec<ParticipantAddress>) -> Self {
        AttemptResolution {
            is_awaited: true,
            ..Self::of(all)
        }
    }

    pub fn participant_at(&mut self, anchor: &Bytes) -> Option<&mut ResolutionParticipant> {
        let mut all = self.participants.iter_mut();
        all.find(|it| it.address.anchor == anchor)
    }

    /// Adds a participant, and returns the request that asks it.
    pub fn add(&mut self, id: TxnAttemptId, participant: ResolutionParticipant) -> PendingRequest {
        self.participants.push(participant);
        self.request(id, self.participants.len() - 1)
    }

    /// A request to the participant at this position, which the current stage waits for.
    pub fn request(&mut self, id: TxnAttemptId, at: usize) -> PendingRequest {
        self.open += 1;
        PendingRequest::new(id, self.round, at)
    }

    /// Whether the current stage has a message for the participant at this position.
    pub fn is_told(&self, id: TxnAttemptId, at: usize) -> bool {
        let participant = &self.participants[at];
        let has_refused = participant.known == Some(ParticipantState::Refused);
        match self.stage {
            ResolutionStage::Asking => participant.known.is_none(),
            ResolutionStage::Aborting => !has_refused || !participant.lock_keys.is_empty(),
            _ => !id.is_group() || !has_refused,
        }
    }

    /// The message of a request in the current stage; `None` if all is over.
    pub fn message(&self, request: &PendingRequest) -> Option<Kind> {
        let participant = &self.participants[request.participant];
        let (address, lock_keys) = (participant.address.clone(), request.lock_keys.clone());
        let ParticipantVotes { prepared, refused } = self.votes(request.id);
        Some(match self.stage {
            ResolutionStage::Asking if prepared == 0 || participant.known.is_none() => {
                Kind::Probe(Probe {
                    address: Some(address),
                })
            }
            ResolutionStage::Asking | ResolutionStage::Committing => Kind::Commit(Commit {
                prepared,
                refused,
                anchor: address.anchor,
                lock_keys,
            }),
            ResolutionStage::Aborting => Kind::Abort(Abort {
                address: Some(address),
                lock_keys,
            }),
            ResolutionStage::Forgetting => Kind::Forget(Forget {
                anchor: address.anchor,
            }),
            ResolutionStage::Over => return None,
        })
    }

    /// Takes in the state of the participant at this position. Returns requests for the new participants that it names.
    pub fn take_in(&mut self, id: TxnAttemptId, at: usize, state: State) -> Vec<PendingRequest> {
        self.participants[at].known = Some(state.kind());
        self.participants[at].replies = state.replies.map(|it| it.replies);
        let mut requests = Vec::new();
        if !self.is_complete {
            self.is_complete = !state.participants.is_empty();
            for address in state.participants.into_iter().chain(state.head) {
                match self.participant_at(&address.anchor) {
                    Some(known) => known.address = address,
                    None => requests.push(self.add(id, ResolutionParticipant::at(address))),
                }
            }
        }
        requests
    }

    fn is(&self, state: ParticipantState) -> bool {
        self.participants.iter().any(|it| it.known == Some(state))
    }

    /// The known votes, if the attempt is a group.
    pub fn votes(&self, id: TxnAttemptId) -> ParticipantVotes {
        let mut votes = ParticipantVotes::default();
        let all = self.participants.iter().enumerate();
        for (at, participant) in all.take_while(|_| id.is_group() && self.is_complete) {
            match participant.known {
                Some(ParticipantState::Prepared | ParticipantState::Committed) => {
                    votes.prepared |= 1 << at
                }
                Some(ParticipantState::Refused) => votes.refused |= 1 << at,
                Some(ParticipantState::Later) | None => {}
            }
        }
        votes
    }

    /// What follows from the answers so far: the next stage, or nothing yet.
    pub fn decide(&self, id: TxnAttemptId) -> Option<ResolutionStage> {
        if id.is_group() {
            // The refusal of one participant says nothing of the others. A mark without the list names a head that was prepared, and
            // that has the list until all is resolved.
            let next = match (self.is_complete, self.is(ParticipantState::Committed)) {
                (true, _) => ResolutionStage::Committing,
                (false, true) => ResolutionStage::Forgetting,
                (false, false) => ResolutionStage::Aborting,
            };
            let have_voted = self.participants.iter().all(|it| it.known.is_some());
            return have_voted.then_some(next);
        }
        let prepared = |it: &ResolutionParticipant| it.known == Some(ParticipantState::Prepared);
        if self.is(ParticipantState::Committed) {
            // Without a list, the head has been asked for it. If the head has nothing left, all was resolved.
            return match (self.is_complete, self.is(ParticipantState::Refused)) {
                (true, _) => Some(ResolutionStage::Committing),
                (false, true) => Some(ResolutionStage::Forgetting),
                (false, false) => None,
            };
        }
        if self.is(ParticipantState::Refused) {
            return Some(ResolutionStage::Aborting);
        }
        let all = self.is_complete && self.participants.iter().all(prepared);
        all.then_some(ResolutionStage::Committing)
    }
}
