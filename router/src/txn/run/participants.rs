//! The requests that one try of a transaction sends to each range.

use super::{
    Call, Io, Participant, ParticipantState, PendingRequest, Role, Share, Stage, TxnRun, Unknown,
    TOKENS,
};
use crate::txn::wire::{self, Place};
use crate::txn::work::Ask;
use bytes::Bytes;
use rangekv_proto::internal::txn_request::{Commands, Kind, Prepare, Reserve, Step};
use rangekv_proto::{Body, Route, IDEMPOTENCY_RECORDS};
use std::collections::BTreeMap;
use std::sync::Arc;

impl TxnRun {
    /// The commands of each participant. Commands of an optimistic read are evaluated one by one. `Err`: ranges whose leaders are not
    /// known.
    pub(super) fn share(
        &mut self,
        asks: &[Ask],
        is_optimistic: bool,
    ) -> Result<Vec<Share>, Vec<Unknown>> {
        let mut shares: Vec<Share> = Vec::with_capacity(asks.len());
        let mut unknown = Vec::new();
        for (index, ask) in asks.iter().enumerate() {
            match self.participant(&ask.units) {
                Ok(participant) => match shares.iter_mut().find(|(other, _)| *other == participant)
                {
                    Some((_, of)) if !is_optimistic => of.push(index),
                    _ => shares.push((participant, vec![index])),
                },
                Err(route) => unknown.push((ask.units[0].0.clone(), route)),
            }
        }
        if unknown.is_empty() {
            Ok(shares)
        } else {
            Err(unknown)
        }
    }

    pub(super) fn commands(&self, asks: &[Ask], of: &[usize]) -> Option<Commands> {
        let commands = of.iter().map(|index| asks[*index].command.clone());
        Some(Commands {
            evaluator: u32::from(self.work.evaluator().0),
            commands: commands.collect(),
        })
    }

    pub(super) fn optimistic_reads(&self, asks: &[Ask], shares: Vec<Share>) -> Vec<PendingRequest> {
        let optimistic_read = |(participant, of): Share| {
            let body = Body::Command {
                evaluator: self.work.evaluator(),
                read_only: true,
                command: asks[of[0]].command.clone(),
            };
            (participant, of, body)
        };
        shares.into_iter().map(optimistic_read).collect()
    }

    pub(super) fn steps(&mut self, asks: &[Ask], shares: Vec<Share>) -> Vec<PendingRequest> {
        let id = self.id();
        let mut sends = Vec::with_capacity(shares.len());
        for (participant, of) in shares {
            let units = of.iter().flat_map(|index| &asks[*index].units);
            let step = Step {
                commands: self.commands(asks, &of),
                number: self.participants[participant].steps,
                reserve: reserve(units.map(|(unit, write)| (unit, *write))),
                ..Step::default()
            };
            self.participants[participant].steps += 1;
            sends.push((participant, of, wire::body(id, Kind::Step(step))));
        }
        sends
    }

    /// Lets the leaders keep what they have reserved, while the transaction waits for something else.
    pub(super) fn stay(&mut self, io: Io<'_>) {
        let (
            Some(id),
            Stage::Stepping | Stage::Trying | Stage::Reserving { .. } | Stage::Computing(_),
        ) = (self.id, &self.stage)
        else {
            return;
        };
        for index in 0..self.participants.len() {
            let is_asked = |call: &Call| call.is_open && call.participant == index;
            let participant = &mut self.participants[index];
            if participant.steps == 0 || self.calls.iter().any(is_asked) {
                continue;
            }
            let step = Step {
                number: participant.steps,
                ..Step::default()
            };
            participant.steps += 1;
            // Nobody waits for the response: if the reservations are lost, `Prepare` hears of it.
            let token = TOKENS | self.shared.take_tokens(1);
            let body = wire::body(id, Kind::Step(step));
            participant
                .place
                .send(body, self.mark, io.stores, io.sink, token);
        }
    }

    /// A `Prepare` for each participant, also for those without further commands. `fill` adds a participant's share to it.
    pub(super) fn prepares(
        &mut self,
        mut shares: Vec<Share>,
        fill: impl Fn(&TxnRun, &[usize], &mut Prepare),
    ) -> Vec<PendingRequest> {
        let id = self.id();
        // The head is the participant whose anchor is the first of all.
        let mut addresses = self.addresses(|_| true);
        addresses.sort_by(|a, b| rank(&a.anchor).cmp(&rank(&b.anchor)));
        let head = addresses.first().cloned();
        let mut sends = Vec::with_capacity(self.participants.len());
        for participant in 0..self.participants.len() {
            let at = shares.iter().position(|(other, _)| *other == participant);
            let of = at.map_or(Vec::new(), |at| shares.swap_remove(at).1);
            let participant_of = &self.participants[participant];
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
                idempotency_records: Vec::new(),
                queued_ms: match self.role {
                    Role::ForOthers { queued_ms } if is_head => queued_ms,
                    _ => 0,
                },
            };
            fill(self, &of, &mut prepare);
            self.participants[participant].state = ParticipantState::Asked;
            sends.push((participant, of, wire::body(id, Kind::Prepare(prepare))));
        }
        sends
    }

    /// The participant that holds these units. If its leader is unknown, its route as far as it is known.
    pub(super) fn participant(
        &mut self,
        units: &[(Bytes, bool)],
    ) -> Result<usize, Option<Arc<Route>>> {
        let first = units.iter().map(|(unit, _)| unit).min();
        let first = first.expect("a command names a unit");
        let route = self.routes.cache.lookup(first).ok_or(None)?;
        let range = route.range.id;
        if let Some(at) = self
            .participants
            .iter()
            .position(|participant| participant.place.range == range)
        {
            let anchor = &mut self.participants[at].anchor;
            if rank(first) < rank(anchor) {
                *anchor = first.clone();
            }
            return Ok(at);
        }
        let leader = route.leader.filter(|leader| leader.term > 0);
        let leader = leader.ok_or_else(|| Some(route.clone()))?;
        self.participants.push(Participant {
            place: Place {
                range,
                version: route.range.epoch.version,
                store: leader.store,
                term: leader.term,
            },
            anchor: first.clone(),
            steps: 0,
            tried: Vec::new(),
            state: ParticipantState::Begun,
        });
        Ok(self.participants.len() - 1)
    }
}

/// The order in which units become anchors: that of their keys, with idempotency records last. Anchors tell the placement driver which keyspaces
/// transact together, and the head's range reports them. So an idempotency record must not stand for a client's keys.
fn rank(unit: &[u8]) -> (bool, &[u8]) {
    (unit.starts_with(IDEMPOTENCY_RECORDS), unit)
}

/// What a step reserves, in key order and each unit once.
pub(super) fn reserve<'a>(units: impl Iterator<Item = (&'a Bytes, bool)>) -> Vec<Reserve> {
    let mut all: BTreeMap<&Bytes, bool> = BTreeMap::new();
    for (unit, write) in units {
        *all.entry(unit).or_default() |= write;
    }
    let one = |(unit, write): (&Bytes, bool)| Reserve {
        unit: unit.clone(),
        write,
    };
    all.into_iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise the placement driver would count a table's transactions at the range of the idempotency records.
    #[test]
    fn an_item_ranks_before_an_idempotency_record_although_its_key_is_greater() {
        let [redis, item]: [&[u8]; 2] = [b"\x20\x00a", b"\x40a"];
        let mut units = [item, IDEMPOTENCY_RECORDS, redis];
        units.sort_by_key(|unit| rank(unit));
        assert_eq!(units, [redis, item, IDEMPOTENCY_RECORDS]);
    }
}
