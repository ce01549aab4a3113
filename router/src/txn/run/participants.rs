//! The requests that one try of a transaction sends to each range.

use super::round::ParticipantCall;
use super::{
    ParticipantCommands, ParticipantState, PendingRequest, TxnIo, TxnRun, TxnStage, UnroutedKey,
};
use crate::txn::wire;
use crate::txn::work::SubRequest;
use bytes::Bytes;
use rangekv_proto::internal::txn_request::{Commands, Kind, Prepare, Reserve, Step};
use rangekv_proto::RequestBody;
use std::collections::BTreeMap;

impl TxnRun {
    /// The commands of each participant. Commands of an optimistic read are evaluated one by one. `Err`: ranges whose leaders are not
    /// known.
    pub(super) fn share(
        &mut self,
        sub_requests: &[SubRequest],
        is_optimistic: bool,
    ) -> Result<Vec<ParticipantCommands>, Vec<UnroutedKey>> {
        let mut shares: Vec<ParticipantCommands> = Vec::with_capacity(sub_requests.len());
        let mut unknown = Vec::new();
        for (index, sub_request) in sub_requests.iter().enumerate() {
            let first = sub_request
                .lock_keys
                .iter()
                .map(|(lock_key, _)| lock_key)
                .min();
            match self.attempt.participant(
                first.expect("a command names a lock key"),
                &self.routes.cache,
            ) {
                Ok(participant) => match shares.iter_mut().find(|(other, _)| *other == participant)
                {
                    Some((_, of)) if !is_optimistic => of.push(index),
                    _ => shares.push((participant, vec![index])),
                },
                Err(route) => unknown.push((sub_request.lock_keys[0].0.clone(), route)),
            }
        }
        if unknown.is_empty() {
            Ok(shares)
        } else {
            Err(unknown)
        }
    }

    pub(super) fn commands(&self, sub_requests: &[SubRequest], of: &[usize]) -> Option<Commands> {
        let commands = of.iter().map(|index| sub_requests[*index].command.clone());
        Some(Commands {
            evaluator: u32::from(self.work.evaluator().0),
            commands: commands.collect(),
        })
    }

    pub(super) fn optimistic_reads(
        &self,
        sub_requests: &[SubRequest],
        shares: Vec<ParticipantCommands>,
    ) -> Vec<PendingRequest> {
        let optimistic_read = |(participant, of): ParticipantCommands| {
            let body = RequestBody::Command {
                evaluator: self.work.evaluator(),
                read_only: true,
                command: sub_requests[of[0]].command.clone(),
            };
            (participant, of, body)
        };
        shares.into_iter().map(optimistic_read).collect()
    }

    /// Makes this the next step of a participant.
    pub(super) fn step(&mut self, participant: usize, step: Step) -> RequestBody {
        let (number, sequencer) = (
            self.attempt.participants[participant].steps,
            self.hint().cloned(),
        );
        self.attempt.participants[participant].steps += 1;
        wire::body(
            self.id(),
            Kind::Step(Step {
                number,
                sequencer,
                ..step
            }),
        )
    }

    pub(super) fn steps(
        &mut self,
        sub_requests: &[SubRequest],
        shares: Vec<ParticipantCommands>,
    ) -> Vec<PendingRequest> {
        let mut sends = Vec::with_capacity(shares.len());
        for (participant, of) in shares {
            let lock_keys = of.iter().flat_map(|index| &sub_requests[*index].lock_keys);
            let step = Step {
                commands: self.commands(sub_requests, &of),
                reserve: reserve(lock_keys.map(|(lock_key, write)| (lock_key, *write))),
                ..Step::default()
            };
            sends.push((participant, of, self.step(participant, step)));
        }
        sends
    }

    /// Lets the leaders keep what they have reserved, while the transaction waits for something else. `wait`: that is a lock key.
    pub(super) fn stay(&mut self, wait: bool, io: TxnIo<'_>) {
        if !matches!(
            self.stage,
            TxnStage::Stepping | TxnStage::Reserving { .. } | TxnStage::Computing(_)
        ) {
            return;
        }
        for index in 0..self.attempt.participants.len() {
            let is_asked = |call: &ParticipantCall| call.is_open && call.participant == index;
            if self.attempt.participants[index].steps > 0 && !self.round.calls.iter().any(is_asked)
            {
                // Nobody waits for the response: if the reservations are lost, `Prepare` hears of it.
                let (body, token) = (
                    self.step(
                        index,
                        Step {
                            wait,
                            ..Step::default()
                        },
                    ),
                    self.shared.take_tokens(1),
                );
                self.attempt.participants[index].place.send(
                    body,
                    self.round.mark,
                    io.stores,
                    io.sink,
                    token,
                );
            }
        }
    }

    /// A `Prepare` for each participant, also for those without further commands. `fill` adds a participant's share to it.
    pub(super) fn prepares(
        &mut self,
        mut shares: Vec<ParticipantCommands>,
        fill: impl Fn(&TxnRun, &[usize], &mut Prepare),
    ) -> Vec<PendingRequest> {
        let id = self.id();
        if let (Some(batch), [(participant, _)]) = (self.sequenced(), &shares[..]) {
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
            let of = at.map_or(Vec::new(), |at| shares.swap_remove(at).1);
            let participant_of = &self.attempt.participants[participant];
            let is_head = head
                .as_ref()
                .is_some_and(|h| h.anchor == participant_of.anchor);
            let mut prepare = Prepare {
                commands: self.commands(&[], &[]),
                anchor: participant_of.anchor.clone(),
                head: head.clone(),
                participants: if is_head {
                    addresses.clone()
                } else {
                    Vec::new()
                },
                steps: participant_of.steps,
                queued_ms: self
                    .sequenced()
                    .filter(|_| is_head)
                    .map_or(0, |it| it.queued_ms),
                ..Prepare::default()
            };
            fill(self, &of, &mut prepare);
            self.attempt.participants[participant].state = ParticipantState::Asked;
            sends.push((participant, of, wire::body(id, Kind::Prepare(prepare))));
        }
        sends
    }
}

/// What a step reserves, in key order and each lock key once.
pub(super) fn reserve<'a>(lock_keys: impl Iterator<Item = (&'a Bytes, bool)>) -> Vec<Reserve> {
    let mut all: BTreeMap<&Bytes, bool> = BTreeMap::new();
    for (lock_key, write) in lock_keys {
        *all.entry(lock_key).or_default() |= write;
    }
    let one = |(lock_key, write): (&Bytes, bool)| Reserve {
        lock_key: lock_key.clone(),
        write,
    };
    all.into_iter().map(one).collect()
}
