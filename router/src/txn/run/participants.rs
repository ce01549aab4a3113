//! The requests that one try of a transaction sends to each range.

use super::round::ParticipantCall;
use super::{
    ParticipantCommands, ParticipantState, PendingRequest, TxnCoordinator, TxnIo, TxnStage,
    UnroutedKey,
};
use crate::txn::wire;
use crate::txn::work::{SubRequest, Vote};
use bytes::Bytes;
use rangekv_proto::RequestBody;
use rangekv_proto::internal::txn_request::{
    Commands, Kind, Prepare, Reserve, SpeculativeRun, Step,
};
use std::collections::BTreeMap;

impl TxnCoordinator {
    /// Begins a round, and returns the commands of each participant. Commands of an optimistic read are evaluated one by one. `Err`: ranges whose leaders are not
    /// known.
    pub(super) fn share(
        &mut self,
        sub_requests: &[SubRequest],
        is_optimistic: bool,
    ) -> Result<Vec<ParticipantCommands>, Vec<UnroutedKey>> {
        let mut shares: Vec<ParticipantCommands> = Vec::with_capacity(sub_requests.len());
        let mut unknown = Vec::new();
        for (index, sub_request) in sub_requests.iter().enumerate() {
            let first = sub_request.lock_keys.iter().map(|it| &it.0).min();
            let first = first.expect("a command names a lock key");
            match self.attempt.participant(first, &self.routes.cache) {
                Ok(participant) => match shares.iter_mut().find(|it| it.0 == participant) {
                    Some((_, of)) if !is_optimistic => of.push(index),
                    _ => shares.push((participant, vec![index])),
                },
                Err(route) => unknown.push((sub_request.lock_keys[0].0.clone(), route)),
            }
        }
        if !unknown.is_empty() {
            return Err(unknown);
        }
        self.round.replies = vec![Vote::Missing; sub_requests.len()];
        Ok(shares)
    }

    pub(super) fn commands(&self, sub_requests: &[SubRequest], of: &[usize]) -> Option<Commands> {
        let commands = of.iter().map(|index| sub_requests[*index].command.clone());
        Some(Commands {
            evaluator: u32::from(self.profile.evaluator.0),
            commands: commands.collect(),
        })
    }

    /// Makes this the next step of a participant.
    pub(super) fn step(&mut self, participant: usize, mut step: Step) -> RequestBody {
        step.sequencer = self.hint().cloned();
        step.number = self.attempt.participants[participant].steps;
        self.attempt.participants[participant].steps += 1;
        wire::body(self.id(), Kind::Step(step))
    }

    /// The next step of a participant, with the commands `of`. It reserves their lock keys, in key order and each once.
    pub(super) fn step_with(
        &mut self,
        participant: usize,
        sub_requests: &[SubRequest],
        of: &[usize],
        speculative_run: Option<SpeculativeRun>,
    ) -> RequestBody {
        let mut lock_keys: BTreeMap<&Bytes, bool> = BTreeMap::new();
        for (lock_key, write) in of.iter().flat_map(|at| &sub_requests[*at].lock_keys) {
            *lock_keys.entry(lock_key).or_default() |= write;
        }
        let reserve = |(lock_key, write): (&Bytes, bool)| Reserve {
            lock_key: lock_key.clone(),
            write,
        };
        let step = Step {
            commands: self.commands(sub_requests, of),
            reserve: lock_keys.into_iter().map(reserve).collect(),
            speculative_run,
            ..Step::default()
        };
        self.step(participant, step)
    }

    /// Lets the leaders keep what they have reserved, while the transaction waits for something else. `wait`: that is a lock key.
    pub(super) fn stay(&mut self, wait: bool, io: TxnIo<'_>) {
        use TxnStage::{Computing, Reserving, Stepping};
        if !matches!(self.stage, Stepping | Reserving { .. } | Computing(_)) {
            return;
        }
        for index in 0..self.attempt.participants.len() {
            let is_asked = |call: &ParticipantCall| call.is_open && call.participant == index;
            if self.attempt.participants[index].steps > 0 && !self.round.calls.iter().any(is_asked)
            {
                // Nobody waits for the response: if the reservations are lost, `Prepare` hears of it.
                let step = Step {
                    wait,
                    ..Step::default()
                };
                let body = self.step(index, step);
                self.notify(self.attempt.participants[index].place, body, io);
            }
        }
    }

    /// A `Prepare` for each participant, also for those without further commands. `fill` adds a participant's share to it.
    pub(super) fn prepares(
        &mut self,
        mut shares: Vec<ParticipantCommands>,
        fill: impl Fn(&TxnCoordinator, &[usize], &mut Prepare),
    ) -> Vec<PendingRequest> {
        let id = self.id();
        if let (Some(batch), [(participant, _)]) = (&self.sequenced, &shares[..]) {
            // This participant gets the idempotency records.
            self.attempt.participants[*participant].anchor = batch.anchor.clone();
        }
        // The head is the participant whose anchor is the first of all.
        let mut addresses = self.attempt.addresses(|_| true);
        addresses.sort_by(|a, b| a.anchor.cmp(&b.anchor));
        let head = addresses.first().cloned();
        let mut sends = Vec::with_capacity(self.attempt.participants.len());
        for participant in 0..self.attempt.participants.len() {
            let at = shares.iter().position(|(other, _)| *other == participant);
            let of = at.map_or_default(|at| shares.swap_remove(at).1);
            let own = &self.attempt.participants[participant];
            let mut prepare = Prepare {
                commands: self.commands(&[], &[]),
                anchor: own.anchor.clone(),
                head: head.clone(),
                steps: own.steps,
                ..Prepare::default()
            };
            if head.as_ref().is_some_and(|head| head.anchor == own.anchor) {
                prepare.participants = addresses.clone();
                prepare.queued_ms = self.sequenced.as_ref().map_or(0, |it| it.queued_ms);
            }
            fill(self, &of, &mut prepare);
            self.attempt.participants[participant].state = ParticipantState::Asked;
            sends.push((participant, of, wire::body(id, Kind::Prepare(prepare))));
        }
        sends
    }
}
