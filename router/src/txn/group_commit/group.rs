//! One attempt for several independent transactions. Each range gets one `Prepare`, with the commands of all members in their order.
//!
//! Members share messages, and not their outcome. Each *needs* a set of participants: its own, and those of the members with which it
//! shares a lock key that one of them writes. Each lock is logged with that set, so a recovery comes to the same result.
//!
//! Invariant (members-decided-alone): a member has committed if, and only if, all participants that it needs are prepared. So a range
//! that refuses, is slow or is lost holds up only the members that need it.

use super::{GroupCoordinator, GroupMember, LOCK_KEYS_MAX};
use crate::cache::{RequestTarget, Routes};
use crate::dispatch::IdHasher;
use crate::retry::RouterError;
use crate::stores::StoreSender;
use crate::txn::expiring_set::hash;
use crate::txn::lock_resolver::{MARKS_KEPT_MS, POLL_MS};
use crate::txn::run::TxnIo;
use crate::txn::wire::{self, Answer, ParticipantAddress, TxnAttemptId};
use crate::txn::work::lock_keys_of;
use crate::txn::{TxnFailure, count};
use bytes::Bytes;
use prost::Message;
use rangekv_proto::internal::Addresses;
use rangekv_proto::internal::txn_reply::Sequenced;
use rangekv_proto::internal::txn_request::{Commands, Kind, Prepare};
use rangekv_proto::{ParticipantVotes, RequestError, Response, TraceMark};
use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::sync::atomic::Ordering::Relaxed;

/// A set of participants has a bit for each.
const PARTICIPANTS_MAX: usize = u64::BITS as usize;
/// No further member joins a group that has so many bytes of commands.
const BYTES_MAX: usize = 1 << 20;
/// A member is given back to its gateway after so many groups.
const TRIES_MAX: u32 = 8;
/// A leader is asked for its vote if it has said nothing for so many milliseconds.
const SILENCE_MS: u64 = 1_000;
/// A vote straggles if it takes so many times as long as the first half of the votes, and at least so many milliseconds.
const STRAGGLES_FACTOR: u64 = 4;
const STRAGGLES_MS_MIN: u64 = 10;

/// One attempt to commit several independent transactions, with one `Prepare` for each range.
#[derive(Default)]
pub(super) struct CommitGroup {
    id: TxnAttemptId,
    participants: Vec<GroupParticipant>,
    /// Those that are not answered yet.
    entries: Vec<GroupEntry>,
    votes: ParticipantVotes,
    first_token: u64,
    /// How many `Prepare`s have no response yet.
    open: usize,
    stage: GroupStage,
    /// Votes that are missing at this time straggle; `None` until half of them have come.
    straggles_ms: Option<u64>,
    pub sent_ms: u64,
    /// When the lock resolver began to ask for the missing votes.
    asked_ms: Option<u64>,
    /// It had no place for the ranges of the next member.
    pub is_full: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum GroupStage {
    /// No vote straggles yet.
    #[default]
    Voting,
    /// So many members wait for them. The locks of the others are being ended, and the next group may start.
    Straggling(usize),
    /// The lock resolver has taken over.
    Resolving,
}

struct GroupParticipant {
    place: RequestTarget,
    anchor: Bytes,
    commands: Vec<Bytes>,
    replies: Vec<Bytes>,
    /// When its leader was asked, or has last said that it is at work.
    heard_ms: u64,
    /// Why it has refused.
    refusal: PrepareRefusal,
}

enum PrepareRefusal {
    /// The next group will probably get through.
    Passing,
    /// The same, if it does without this lock key.
    At(Bytes),
    /// Each member has to find out by itself whether it is the cause.
    Lasting,
}

struct GroupEntry {
    member: GroupMember,
    /// For each command: its participant, and its place among the commands of that.
    places: Vec<(usize, usize)>,
    needs: u64,
}

impl CommitGroup {
    /// Takes members from the front of the queue. Those that fit into no group are given back.
    pub fn form(coordinator: &mut GroupCoordinator, stores: &dyn StoreSender) -> Option<Self> {
        let mut group = Self::default();
        let routes = coordinator.shared.cache.snapshot().cache;
        let evaluator = coordinator.queue.front()?.transaction.evaluator;
        let (mut lock_keys, mut bytes) = (0, 0);
        while let Some(member) = coordinator.queue.pop_front() {
            let known = group.participants.len();
            let places = group.place(&member, &routes, stores);
            group.is_full = group.participants.len() > PARTICIPANTS_MAX;
            let fits = !group.is_full
                && lock_keys + member.lock_keys <= LOCK_KEYS_MAX
                && bytes < BYTES_MAX
                && member.transaction.evaluator == evaluator;
            let Some(mut places) = places.filter(|_| fits && member.is_awaited()) else {
                group.participants.truncate(known);
                if !fits && known > 0 {
                    coordinator.queue.push_front(member);
                    break;
                }
                coordinator.answer(member, Err(TxnFailure::YIELDED));
                continue;
            };
            let mut needs = 0;
            for ((participant, at), sub_request) in
                places.iter_mut().zip(&member.transaction.sub_requests)
            {
                let commands = &mut group.participants[*participant].commands;
                *at = commands.len();
                needs |= 1 << *participant;
                bytes += sub_request.command.len();
                commands.push(sub_request.command.clone());
            }
            lock_keys += member.lock_keys;
            group.entries.push(GroupEntry {
                member,
                places,
                needs,
            });
        }
        if group.entries.len() > 1 {
            join_needs(&mut group.entries, lock_keys);
        }
        (!group.entries.is_empty()).then_some(group)
    }

    /// Finds or adds the participant of each command. `None` if a leader is unknown or silent, or a split has divided a command.
    fn place(
        &mut self,
        member: &GroupMember,
        routes: &Routes,
        stores: &dyn StoreSender,
    ) -> Option<Vec<(usize, usize)>> {
        let mut places = Vec::with_capacity(member.transaction.sub_requests.len());
        for sub_request in &member.transaction.sub_requests {
            let ((anchor, _), others) = sub_request.lock_keys.split_first()?;
            let route = routes.lookup(anchor);
            let route =
                route.filter(|route| others.iter().all(|it| route.range.contains(&it.0)))?;
            let is_there = |it: &GroupParticipant| it.place.range == route.range.id;
            let known = self.participants.iter().position(is_there);
            places.push((known.unwrap_or(self.participants.len()), 0));
            if known.is_none() {
                self.participants.push(GroupParticipant {
                    place: RequestTarget::leader_of(route)
                        .filter(|it| !stores.is_silent(it.store))?,
                    anchor: anchor.clone(),
                    commands: Vec::new(),
                    replies: Vec::new(),
                    heard_ms: 0,
                    refusal: PrepareRefusal::Passing,
                });
            }
        }
        Some(places)
    }

    /// Sends the `Prepare`s. The group gets its timestamp as late as possible, so that it arrives before younger ones.
    pub fn send(
        &mut self,
        coordinator: &mut GroupCoordinator,
        mono_us: impl Fn() -> u64,
        io: TxnIo<'_>,
    ) {
        let mut addresses = Addresses {
            all: self.addresses(),
        };
        let group = Bytes::from(addresses.encode_to_vec());
        let head = addresses.all.first().cloned();
        let unset = |it: &GroupParticipant| vec![0; it.commands.len()];
        let mut needs: Vec<Vec<u64>> = self.participants.iter().map(unset).collect();
        for entry in &mut self.entries {
            let deadline_ms = io.now_ms + entry.member.transaction.timeout_ms;
            entry.member.deadline_ms.get_or_insert(deadline_ms);
            for (participant, at) in &entry.places {
                needs[*participant][*at] = entry.needs;
            }
        }
        let evaluator = self.entries[0].member.transaction.evaluator.0.into();
        let mut marks = self.entries.iter().map(|it| it.member.transaction.mark);
        let mark = marks.find(|it| it.is_some()).unwrap_or(TraceMark::NONE);
        let (metrics, members) = (&coordinator.shared.metrics, self.entries.len() as u64);
        count(&metrics.groups);
        metrics.group_members.fetch_add(members, Relaxed);
        self.first_token = coordinator.shared.take_tokens(needs.len() as u64);
        (self.id, self.open, self.sent_ms) =
            (coordinator.next_id(mono_us()), needs.len(), io.now_ms);
        let all = self.participants.iter_mut().zip(needs);
        for ((participant, needs), token) in all.zip(self.first_token..) {
            let prepare = Prepare {
                commands: Some(Commands {
                    evaluator,
                    commands: std::mem::take(&mut participant.commands),
                }),
                anchor: participant.anchor.clone(),
                head: head.clone(),
                participants: std::mem::take(&mut addresses.all),
                group: group.clone(),
                needs,
                ..Prepare::default()
            };
            participant.heard_ms = io.now_ms;
            let place = participant.place;
            let body = wire::body(self.id, Kind::Prepare(prepare));
            place.send(body, mark, io.stores, io.sink, token);
        }
    }

    fn addresses(&self) -> Vec<ParticipantAddress> {
        let address = |it: &GroupParticipant| it.place.address(it.anchor.clone());
        self.participants.iter().map(address).collect()
    }

    /// How many lock keys the unanswered members have, unless they wait for stragglers.
    pub fn busy_lock_keys(&self) -> usize {
        let is_voting = self.stage == GroupStage::Voting;
        let entries = self.entries.iter().filter(|_| is_voting);
        entries.map(|it| it.member.lock_keys).sum()
    }

    pub fn has_token(&self, token: u64) -> bool {
        token.wrapping_sub(self.first_token) < self.participants.len() as u64
    }

    /// Takes in the response to a `Prepare`.
    pub fn on_response(
        &mut self,
        token: u64,
        response: Response,
        coordinator: &mut GroupCoordinator,
        now_ms: u64,
    ) {
        let at = (token - self.first_token) as usize;
        let half = self.participants.len() / 2;
        let (participant, shared) = (&mut self.participants[at], &coordinator.shared);
        if response == Err(RequestError::AtWork) {
            let until_ms = Some(now_ms + shared.policy.at_work_ms);
            for entry in self.entries.iter_mut().filter(|it| it.needs & 1 << at != 0) {
                entry.member.deadline_ms = entry.member.deadline_ms.max(until_ms);
            }
            return participant.heard_ms = now_ms;
        }
        self.open -= 1;
        if self.open == half {
            let patience_ms = STRAGGLES_MS_MIN.max(STRAGGLES_FACTOR * (now_ms - self.sent_ms));
            self.straggles_ms = Some(self.sent_ms + patience_ms);
        }
        let (refusal, counter) = match wire::answer(response) {
            Ok(Answer::Yes(answer)) => {
                participant.replies = answer.replies;
                self.votes.prepared |= 1 << at;
                return self.note_wait(&answer.waited_for, coordinator, now_ms);
            }
            Err(RequestError::OutcomeUnknown(_))
            | Ok(Answer::Done(_) | Answer::State(_) | Answer::Tried(_)) => {
                return count(&shared.metrics.disturbed);
            }
            Ok(Answer::Overtaken(timestamp)) => {
                coordinator.latest_us = coordinator.latest_us.max(timestamp);
                (PrepareRefusal::Passing, &shared.metrics.conflicts)
            }
            Ok(Answer::Locked(lock_key) | Answer::Sequenced(Sequenced { lock_key, .. })) => {
                (PrepareRefusal::At(lock_key), &shared.metrics.conflicts)
            }
            Ok(Answer::Gone(_)) => (PrepareRefusal::Passing, &shared.metrics.disturbed),
            Err(error) if shared.cache.on_error(&participant.place, &error) => {
                (PrepareRefusal::Passing, &shared.metrics.disturbed)
            }
            Ok(Answer::No(_)) | Err(_) => (PrepareRefusal::Lasting, &shared.metrics.disturbed),
        };
        count(counter);
        participant.refusal = refusal;
        self.votes.refused |= 1 << at;
    }

    /// The groups of all gateways take a contended lock key in turn. A sequencer takes all their members at once, so later ones go there.
    fn note_wait(&self, lock_key: &Bytes, coordinator: &GroupCoordinator, now_ms: u64) {
        let wants =
            |it: &GroupEntry| it.member.transaction.may_be_forwarded && it.member.names(lock_key);
        if !lock_key.is_empty() && self.entries.iter().any(wants) {
            if coordinator.awaited.has(lock_key, now_ms) {
                coordinator.shared.conflicts.note(lock_key, now_ms);
            }
            coordinator.awaited.note(lock_key, now_ms);
        }
    }

    pub fn next_timer(&self, now_ms: u64) -> u64 {
        match self.stage {
            GroupStage::Voting => self.asks_at_ms().min(self.straggles_ms.unwrap_or(u64::MAX)),
            GroupStage::Straggling(_) => self.asks_at_ms(),
            GroupStage::Resolving => now_ms + POLL_MS,
        }
    }

    /// When the lock resolver takes over.
    fn asks_at_ms(&self) -> u64 {
        let all = (0..).zip(&self.participants);
        let missing = all.filter(|(at, _)| self.open > 0 && self.votes.decide(1 << at).is_none());
        let heard_ms = missing.map(|(_, it)| it.heard_ms).min();
        heard_ms.map_or(0, |it| it + SILENCE_MS)
    }

    /// Tells the lock resolver of the votes when that is due, and hears those that it has found. Returns whether anything is left to do.
    pub fn resolve(&mut self, coordinator: &GroupCoordinator, io: TxnIo<'_>) -> bool {
        let resolver = &coordinator.shared.lock_resolver;
        let stage = match self.stage {
            _ if io.now_ms >= self.asks_at_ms() => GroupStage::Resolving,
            GroupStage::Voting if self.straggles_ms.is_some_and(|it| io.now_ms >= it) => {
                GroupStage::Straggling(self.entries.len())
            }
            GroupStage::Straggling(_) => GroupStage::Straggling(self.entries.len()),
            stage => stage,
        };
        if std::mem::replace(&mut self.stage, stage) != stage {
            let asks = stage == GroupStage::Resolving;
            self.asked_ms = asks.then_some(io.now_ms);
            resolver.end_group(self.id, self.addresses(), self.votes, asks, io);
        } else if stage == GroupStage::Resolving {
            let (votes, replies) = resolver.take_votes(self.id);
            for (at, replies) in replies {
                if self.votes.prepared & 1 << at == 0 {
                    self.participants[at].replies = replies;
                }
            }
            self.votes.prepared |= votes.prepared;
            if io.now_ms < self.sent_ms + MARKS_KEPT_MS {
                self.votes.refused |= votes.refused & !self.votes.prepared;
            }
        }
        let is_done = stage == GroupStage::Resolving && self.entries.is_empty();
        if is_done {
            resolver.lose_interest(self.id);
        }
        !is_done
    }

    /// Answers the members that are decided.
    pub fn answer(&mut self, coordinator: &mut GroupCoordinator, io: TxnIo<'_>) {
        // Even after its deadline, a member waits until every range that can be reached has voted (unknown-is-over).
        let has_asked = self.asked_ms.is_some_and(|it| io.now_ms >= it + SILENCE_MS);
        let votes = self.votes;
        let is_over = |it: &mut GroupEntry| {
            votes.decide(it.needs).is_some()
                || has_asked && it.member.deadline_ms <= Some(io.now_ms)
        };
        for entry in self.entries.extract_if(.., is_over) {
            entry.end(votes, &mut self.participants, coordinator, io.now_ms);
        }
    }
}

impl GroupEntry {
    /// Answers the member, or lets it queue again.
    fn end(
        self,
        votes: ParticipantVotes,
        participants: &mut [GroupParticipant],
        coordinator: &mut GroupCoordinator,
        now_ms: u64,
    ) {
        let (mut member, places) = (self.member, self.places);
        let answer = match votes.decide(self.needs) {
            Some(true) => {
                count(&coordinator.shared.metrics.committed);
                let reply = |(participant, at): (usize, usize)| {
                    let reply = participants[participant].replies.get_mut(at);
                    reply.map_or_default(std::mem::take)
                };
                Ok(places.into_iter().map(reply).collect())
            }
            None => {
                count(&coordinator.shared.metrics.unknown);
                let why = "a range that has a part in the transaction does not answer";
                Err(TxnFailure::Router(RouterError::OutcomeUnknown(why.into())))
            }
            Some(false) => {
                member.tries += 1;
                let own = places.iter().find_map(|(participant, _)| {
                    match &participants[*participant].refusal {
                        PrepareRefusal::At(lock_key) if member.names(lock_key) => {
                            coordinator.shared.conflicts.note(lock_key, now_ms);
                            Some(TxnFailure::Conflict(lock_key.clone()))
                        }
                        PrepareRefusal::Lasting => Some(TxnFailure::YIELDED),
                        PrepareRefusal::At(_) | PrepareRefusal::Passing => None,
                    }
                });
                if own.is_none() && member.tries < TRIES_MAX {
                    return coordinator.queue.push_back(member);
                }
                Err(own.unwrap_or(TxnFailure::YIELDED))
            }
        };
        coordinator.answer(member, answer);
    }
}

/// Gives members that share a written lock key, directly or through others, the same set of participants, by union-find. Lock keys with the same
/// hash count as one.
fn join_needs(entries: &mut [GroupEntry], lock_keys: usize) {
    fn root(parents: &mut [usize], mut at: usize) -> usize {
        while parents[at] != at {
            parents[at] = parents[parents[at]];
            at = parents[at];
        }
        at
    }
    let mut parents: Vec<usize> = (0..entries.len()).collect();
    let mut needs: Vec<u64> = entries.iter().map(|it| it.needs).collect();
    let mut writers =
        HashMap::with_capacity_and_hasher(lock_keys, BuildHasherDefault::<IdHasher>::default());
    // The first pass finds a writer of each lock key, and the second one joins the readers to it.
    for writes in [true, false] {
        for (at, entry) in entries.iter().enumerate() {
            let named = lock_keys_of(&entry.member.transaction.sub_requests);
            for lock_key in named.filter(|it| it.1 == writes).map(|it| hash(0, &it.0)) {
                let writer = if writes {
                    writers.insert(lock_key, at)
                } else {
                    writers.get(&lock_key).copied()
                };
                if let Some(writer) = writer {
                    let (writer, own) = (root(&mut parents, writer), root(&mut parents, at));
                    parents[writer] = own;
                    needs[own] |= needs[writer];
                }
            }
        }
    }
    for (at, entry) in entries.iter_mut().enumerate() {
        entry.needs = needs[root(&mut parents, at)];
    }
}
