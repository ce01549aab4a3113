//! `Commit`, `Abort`, `Probe` and `Forget`. They find their range by a key, may come late or twice, and wait for no lock.
//!
//! Invariants:
//! - `Commit` is taken at its word: its sender has seen that all participants are prepared (committed-means-all).
//! - `Commit` writes the new values, unlocks their lock keys, and leaves a mark at the anchor, in one entry or one write in
//!   participants (mark-until-resolved).
//! - A group is never aborted. Its `Commit` has the votes, ends the locks that these decide, and leaves the others (members-decided-alone).
//! - `Abort` removes locks, and nothing else (abort-after-refusal).
//! - A `Probe` that finds nothing makes sure that there never will be anything (refusal-is-final).
//! - Answers show applied state, and come from a proven leader. While a participant is written in several entries, the answer
//!   is to ask again.

use super::super::large_write::{LargeWritePurpose, WriteChunks};
use super::super::lock_table::LockHolder;
use super::super::{ReceivedRequest, Replica, ReplicaContext};
use super::{Answer, ParticipantId, TxnLock, done, encode};
use crate::bugs::{self, Bug};
use crate::metrics::Ending;
use crate::notices::NOTES;
use crate::payload::{WriteLimits, Writes};
use crate::txn_records::{self, Attempt};
use crate::watch;
use bytes::Bytes;
use rangekv_model::eval::View;
use rangekv_proto::ParticipantVotes;
use rangekv_proto::internal::txn_reply::state::Kind as Known;
use rangekv_proto::internal::txn_reply::{Replies, State};
use rangekv_proto::internal::{LockRecord, ParticipantAddress};
use std::cmp::Ordering;

/// The resolution of a participant's locks.
#[derive(Clone, Debug)]
pub(in crate::replica) struct LockResolution {
    pub id: ParticipantId,
    /// The lock keys that are unlocked, ascending.
    locked: Vec<(Bytes, TxnLock)>,
    /// The anchor's record changes as well, not only locks in other ranges.
    with_anchor: bool,
    /// Those of the `Commit`; `None` for an `Abort`.
    votes: Option<ParticipantVotes>,
}

/// What has become of a participant, and nothing else.
fn known(kind: Known) -> Answer {
    Answer::State(State {
        kind: kind.into(),
        ..State::default()
    })
}

impl Replica {
    /// Ends the locks of a participant: all of them, or, if `lock_keys` are named, those lock keys, which lie in another range
    /// than their anchor.
    /// Answers which lock keys lie in other ranges.
    pub(super) fn resolve(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        id: ParticipantId,
        lock_keys: Vec<Bytes>,
        votes: Option<ParticipantVotes>,
    ) {
        let descriptor = self.descriptor.as_ref().expect("a leader is initialised");
        let lead = self.lead.as_mut().expect("only a leader resolves");
        let with_anchor = lock_keys.is_empty();
        // A split-off lock key may outlive the record at its anchor, if the transaction is aborted.
        let knows =
            |it: &&super::Participant| !(with_anchor && votes.is_some()) || it.anchor.is_some();
        let elsewhere = lock_keys.iter().filter(|it| !descriptor.contains(it));
        let elsewhere: Vec<Bytes> = elsewhere.cloned().collect();
        let Some(participant) = lead.txns.participants.get(&id).filter(knows) else {
            return self.answer(ctx, waiter, done(elsewhere));
        };
        if participant.is_busy {
            return self.answer_now(ctx, waiter, known(Known::Later));
        }
        let remote_lock_keys: Vec<Bytes> = match &participant.anchor {
            Some(anchor) if with_anchor => anchor.remote_lock_keys.clone(),
            _ => elsewhere,
        };
        let named = std::collections::BTreeSet::from_iter(&lock_keys);
        let all = participant
            .locked
            .iter()
            .map(|(lock_key, locked)| (lock_key.clone(), *locked));
        let (locked, kept): (Vec<_>, Vec<_>) = all.partition(|(lock_key, locked)| {
            (with_anchor || named.contains(lock_key) && !locked.is_packed)
                && locked.ends_with(votes)
        });
        let is_told = |(needs, _): &(u64, _)| with_anchor && decide(votes, *needs) == Some(true);
        if locked.is_empty() && !participant.notes.iter().any(is_told) {
            return self.answer(ctx, waiter, done(remote_lock_keys));
        }
        let reply = encode(done(remote_lock_keys.clone()));
        let limit = ctx.config.chunk_records_max;
        let is_large = !participant.locked.values().any(|locked| locked.is_packed)
            && (locked.len() > limit / 2
                || participant.bytes > ctx.config.chunk_bytes_max
                || locked.iter().any(|(_, locked)| locked.more > 0));
        let author = participant.author;
        let resolving = LockResolution {
            id,
            locked,
            with_anchor,
            votes,
        };
        let view = self.pending_writes.over(&**ctx.engine);
        let kept = kept.into_iter();
        let kept = kept.filter(|(key, it)| !it.is_packed && *key != resolving.id.1);
        let left = remote_lock_keys.into_iter().chain(kept.map(|(key, _)| key));
        let (mut writes, values) = resolving.changes(&view, left.collect(), is_large);
        if is_large {
            let limits = WriteLimits::of(ctx.config);
            let chunks = WriteChunks::of_locks(&writes, values, limits);
            let participant = lead.txns.participants.get_mut(&resolving.id);
            participant.expect("just seen").is_busy = true;
            let purpose = LargeWritePurpose::Resolve(resolving);
            return self.write_in_chunks(waiter, reply, chunks, purpose);
        }
        for key in values {
            writes.extend(txn_records::writes(&txn_records::read(&view, &key).writes));
        }
        if ctx.wants_lock_keys() {
            self.note_author(resolving.written().cloned(), author);
        }
        self.pending_writes.add(writes);
        let index = self.raw.raft.raft_log.last_index() + 1;
        self.resolved(ctx, resolving, Some(index));
        self.reply_with_batch(ctx, waiter, reply, true);
    }

    /// Locks have ended: other requests go on. Readers on other threads follow when the entry at `index` is visible;
    /// `None`: it is.
    pub(in crate::replica) fn resolved(
        &mut self,
        ctx: &ReplicaContext<'_>,
        resolving: LockResolution,
        index: Option<u64>,
    ) {
        let lead = self.lead.as_mut().expect("only a leader resolves");
        let commits = resolving.votes.is_some();
        let ending = if commits {
            Ending::Committed
        } else {
            Ending::Aborted
        };
        ctx.metrics.participants_ended.of(ending).increment();
        if commits {
            let written: Vec<u64> = resolving.written().map(|it| watch::hash(it)).collect();
            lead.memory.begin();
            lead.memory.end(written.iter().copied(), Vec::new());
            lead.wake(written.iter().copied());
            lead.slow.wrote(written.into_iter());
        }
        let LockResolution {
            id,
            locked,
            with_anchor,
            votes,
        } = resolving;
        let lock_keys = locked.iter().map(|(lock_key, _)| lock_key);
        lead.table.release(LockHolder::Attempt(id.0), lock_keys);
        let Some(participant) = lead.txns.participants.get_mut(&id) else {
            return;
        };
        participant.is_busy = false;
        let notes = participant.notes.extract_if(.., |(needs, _)| {
            with_anchor && decide(votes, *needs) == Some(true)
        });
        let notes: Vec<u8> = notes.flat_map(|(_, notes)| notes).collect();

        let mut ended = locked.iter().peekable();
        participant
            .locked
            .retain(|lock_key, _| ended.next_if(|it| it.0 == lock_key).is_none());
        if participant.locked.is_empty() {
            participant.closed.clear();
            lead.table.open(id.0);
            // Otherwise some lock keys stay locked, and readers stay away from all.
            let hold = participant.hold.take();
            lead.txns.ending.extend(index.zip(hold));
        }
        match &mut participant.anchor {
            Some(anchor) if commits && !participant.locked.is_empty() => {
                anchor.is_committed = !participant.locked.contains_key(&id.1)
            }
            Some(anchor) if with_anchor && commits => {
                anchor.is_committed = true;
                participant.replies = None;
                participant.since_ns = ctx.now.mono_ns;
                participant.ask_ns = 0;
            }
            Some(_) if with_anchor => participant.anchor = None,
            _ => {}
        }
        if participant.anchor.is_none() && participant.locked.is_empty() {
            lead.txns.participants.remove(&id);
        }
        match (ctx.notices.filter(|_| !notes.is_empty()), index) {
            (Some(notices), Some(index)) => {
                self.tell_at(index, notices.sink(), NOTES, notes.into())
            }
            (Some(notices), None) => notices.sink().complete(NOTES, Ok(notes.into())),
            (None, _) => {}
        }
    }

    /// Handles an `Abort`.
    pub(super) fn abort(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        attempt: Attempt,
        address: ParticipantAddress,
        lock_keys: Vec<Bytes>,
    ) {
        let id = (attempt, address.anchor.clone());
        let lead = self.lead.as_mut().expect("only a leader aborts");
        let participant = lead.txns.participants.get(&id);
        let is_mark = |participant: &super::Participant| {
            participant.anchor.as_ref().is_some_and(|a| a.is_committed)
        };
        if lock_keys.is_empty() && participant.is_some_and(is_mark) {
            // It comes late.
            return self.answer(ctx, waiter, done(Vec::new()));
        }
        if participant.is_some() || !lock_keys.is_empty() {
            // Should its `Prepare` come a second time, it must not lock the lock keys again.
            lead.txns.fences.add(attempt);
            return self.resolve(ctx, waiter, id, lock_keys, None);
        }
        if self.refuse_for_good(attempt, &address) {
            self.answer(ctx, waiter, done(Vec::new()))
        } else {
            self.answer(ctx, waiter, known(Known::Later))
        }
    }

    /// Nothing is known of a participant. Makes sure that it stays so. Returns false if the leader that it was sent to may be
    /// a later one than this.
    fn refuse_for_good(&mut self, attempt: Attempt, address: &ParticipantAddress) -> bool {
        let order = self.compare(address);
        if order == Ordering::Less {
            return false;
        }
        if order != Ordering::Greater && !bugs::active(Bug::ProbeWithoutFence) {
            let lead = self.lead.as_mut().expect("only a leader refuses");
            lead.txns.fences.add(attempt);
        }
        self.drop_steps(attempt);
        true
    }

    /// Handles a `Probe`.
    pub(super) fn probe(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        attempt: Attempt,
        address: ParticipantAddress,
    ) {
        let id = (attempt, address.anchor.clone());
        let lead = self.lead.as_ref().expect("only a leader is asked");
        let participant = lead.txns.participants.get(&id);
        let Some((participant, anchor)) =
            participant.and_then(|participant| Some((participant, participant.anchor.as_ref()?)))
        else {
            let answer = if !self.refuse_for_good(attempt, &address) {
                known(Known::Later)
            } else {
                self.state_of_member(ctx, attempt)
                    .map_or(known(Known::Refused), Answer::State)
            };
            self.end_waits(ctx, attempt);
            return self.answer(ctx, waiter, answer);
        };
        if participant.is_busy {
            return self.answer_now(ctx, waiter, known(Known::Later));
        }
        let key = txn_records::key(&id.1, attempt, 0);
        if bugs::active(Bug::ProbeOfUnapplied) && ctx.engine.get(&key).is_none() {
            return self.answer_now(ctx, waiter, known(Known::Refused));
        }
        let record = txn_records::read(&self.pending_writes.over(&**ctx.engine), &key);
        let state = record.participant.unwrap_or_default();
        let participants = txn_records::participants(&state).expect("the lock record is damaged");
        let replies = participant.replies.clone();
        let replies = replies.or(Some(state.replies).filter(|logged| !logged.is_empty()));
        let state = State {
            kind: if anchor.is_committed {
                Known::Committed.into()
            } else {
                Known::Prepared.into()
            },
            head: state.head,
            participants,
            replies: replies.map(|replies| Replies {
                replies,
                ..Replies::default()
            }),
        };
        self.answer(ctx, waiter, Answer::State(state));
    }

    /// Handles a `Forget`: removes a mark, with the next entry that is written anyway.
    pub(super) fn forget(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        id: ParticipantId,
    ) {
        let lead = self.lead.as_mut().expect("only a leader has marks");
        let txns = &mut lead.txns;
        if let Some(participant) = txns.participants.get_mut(&id) {
            if participant.is_prepared() || !participant.locked.is_empty() {
                // mark-until-resolved
                tracing::error!(
                    range = self.range.0,
                    ?id,
                    "a transaction is forgotten while it holds locks"
                );
                return self.answer_now(ctx, waiter, known(Known::Later));
            }
            if participant.members.is_empty() {
                txns.remove_mark(&id, ctx.now.mono_ns);
            } else {
                participant.is_forgotten = true;
            }
        }
        self.answer_now(ctx, waiter, done(Vec::new()));
    }

    /// Adds the removal of marks to this round's writes, if there are some, or if the marks have waited long enough.
    pub(in crate::replica) fn remove_marks(&mut self, now_ns: u64) {
        let has_batch = self.pending_writes.has_batch();
        let due = |lead: &super::super::LeaderState| {
            let txns = &lead.txns;
            !txns.forgotten.is_empty() && (has_batch || now_ns >= txns.forgotten_ns + MARKS_WAIT_NS)
        };
        if self.lead.as_ref().is_some_and(due) && !self.blocked() {
            let lead = self.lead.as_mut().expect("just seen");
            let forgotten = std::mem::take(&mut lead.txns.forgotten);
            let removed = forgotten.into_iter().map(|key| (key, None));
            self.pending_writes.add(removed.collect());
        }
    }
}

/// How long marks may wait for an entry that is written anyway.
const MARKS_WAIT_NS: u64 = 1_000_000_000;

/// Whether a lock that `needs` these participants commits; `None` = it stays. No votes stand for an `Abort`.
fn decide(votes: Option<ParticipantVotes>, needs: u64) -> Option<bool> {
    votes.map_or(Some(false), |votes| {
        Some(votes.decide(needs)? || bugs::active(Bug::GroupCommitsAll))
    })
}

impl TxnLock {
    /// Whether these votes end the lock. Members with different outcomes may have read its lock key, and each needs it until all its
    /// participants have voted.
    fn ends_with(self, votes: Option<ParticipantVotes>) -> bool {
        let have_voted = votes.is_none_or(|it| self.needs & !(it.prepared | it.refused) == 0);
        have_voted || self.is_written && decide(votes, self.needs).is_some()
    }
}

impl LockResolution {
    /// The lock keys that get new values.
    fn written(&self) -> impl Iterator<Item = &Bytes> {
        let written = self.locked.iter().filter(|(_, locked)| self.writes(locked));
        written.map(|(lock_key, _)| lock_key)
    }

    fn writes(&self, locked: &TxnLock) -> bool {
        locked.is_written && decide(self.votes, locked.needs) == Some(true)
    }

    /// The changes of the lock records, and the keys of the records with the new values. Unless the participant `is_large`, the changes
    /// include the values in the anchor's record. `left` are the lock keys whose metadata records stay.
    fn changes(&self, view: &dyn View, left: Vec<Bytes>, is_large: bool) -> (Writes, Vec<Bytes>) {
        let (attempt, anchor) = (self.id.0, &self.id.1);
        let (mut writes, mut values) = (Vec::with_capacity(self.locked.len() + 2), Vec::new());
        for (lock_key, locked) in self.locked.iter().filter(|(_, it)| !it.is_packed) {
            let keys = (0..=locked.more).map(|n| txn_records::key(lock_key, attempt, n));
            writes.extend(keys.clone().map(|key| (key, None)));
            if self.writes(locked) && (is_large || lock_key != anchor) {
                values.extend(keys);
            }
        }
        if !self.with_anchor || self.votes.is_none() {
            return (writes.into_iter().collect(), values);
        }
        let key = txn_records::key(anchor, attempt, 0);
        let mut record = txn_records::read(view, &key);
        // Whether the lock of a lock key ends. If it commits, its values are taken.
        let mut ends = |lock_key: &Bytes, encoded: &Bytes| {
            let at = self
                .locked
                .binary_search_by(|(other, _)| other.cmp(lock_key));
            if !is_large && at.is_ok_and(|at| self.writes(&self.locked[at].1)) {
                writes.extend(txn_records::writes(encoded));
            }
            at.is_ok()
        };
        if ends(anchor, &record.writes) {
            record = LockRecord {
                participant: record.participant,
                packed: record.packed,
                ..LockRecord::default()
            };
        }
        record.packed.retain(|it| !ends(&it.lock_key, &it.writes));
        if let Some(state) = &mut record.participant {
            let is_mark = !record.is_locked && record.packed.is_empty() && left.is_empty();
            if is_mark && self.votes.is_some_and(|it| it.prepared & 1 != 0) {
                // The head is prepared, and has the same list.
                state.group.clear();
            }
            (state.committed, state.lock_keys, state.closed) =
                (!record.is_locked, left, Vec::new());
        }
        let mut writes: Writes = writes.into_iter().collect();
        if !bugs::active(Bug::CommitWithoutMark) {
            writes.insert(key, Some(txn_records::encode(&record)));
        }
        (writes, values)
    }
}
