//! Raft's Ready, in numbered steps, on the synchronous path.
//!
//! A worker round handles the Ready of all its groups together:
//!
//! 1. take the Ready; raft is not stepped, ticked or proposed to until step 8;
//! 2. take on its snapshot; the state must be [there](super::install) before the log forgets the entries that led to
//!    it;
//! 3. note confirmed ReadIndex rounds;
//! 4. apply its committed entries, which earlier rounds made durable, into the round's one batch;
//! 5. write the batch; applied state becomes visible, and the replies that waited for it leave;
//! 6. send the leader's messages, so that followers write while this store syncs. Step 4 comes
//!    first, so no message advertises a commit index that this replica has not applied
//!    (applied-before-advertised, I1). The messages wait for the sync if the term or vote changed,
//!    since a single voter elects itself in one step. They also wait after an admin entry, whose
//!    commit must be durable first (admin-commit-durable);
//! 7. stage entries and hard state in the log. A changed commit index is always written, even if nothing else in the
//!    hard state changed: no second membership change is then durable without the commit of the first. The worker
//!    writes and syncs once for all groups;
//! 8. `advance_append`: durable entries may now be acknowledged and counted;
//! 9. send the messages that waited for the sync;
//! 10. apply entries committed meanwhile, as in steps 4 and 5, then send the resulting messages;
//! 11. tell raft the applied index.
//!
//! Where syncs are slow, the driver gives them to another thread, and the round ends without the
//! sync. Steps 8 to 10 of a plain Ready ([`Replica::is_plain`]) follow when its sync has succeeded
//! ([`Replica::persisted`]). Later Readys are handled meanwhile. Then
//!
//! - the messages of step 9 leave only when their own Ready and all before it are durable. They
//!   leave in order: a Ready that needs no sync queues behind those that do;
//! - raft applies only entries that are durable here, but a leader may know of a commit earlier.
//!   `emit` caps the advertised commit index at the applied one (applied-before-advertised, I1);
//! - a Ready that is not plain waits for the disk as above, together with all syncs under way. So
//!   terms, votes, roles, snapshots and admin entries never overtake a sync.

use super::{Completions, InflightProposal, Replica, ReplicaContext};
use crate::bugs::{self, Bug};
use crate::engine::WriteBatch;
use crate::event::{ClockReading, Outbox, SnapshotToSend};
use crate::log::{ReplicaTombstone, SharedLog};
use crate::meta::MergeTombstone;
use crate::metrics::MessageDrop;
use crate::notices::WrittenKeys;
use crate::raft_storage::SnapshotRangeInfo;
use crate::wire::{EnvelopePayload, RaftEnvelope};
use raft::eraftpb::{Message, MessageType};
use raft::{LightReady, Ready};
use rangekv_proto::{RangeDescriptor, RangeId, ReplicaId};
use std::collections::{BTreeMap, VecDeque};

/// State that a replica keeps between the halves of a round.
pub struct ReadyInProgress {
    ready: Option<Ready>,
    light: Option<LightReady>,
    hold: bool,
    plain: bool,
    must_sync: bool,
}

/// A Ready that is handled except for the sync that it waits for.
pub(super) struct UnsyncedReady {
    /// Sequence of the log's sync job that makes it durable.
    sequence: u64,
    /// Number of the Ready.
    number: u64,
    /// Last index of its entries; 0 = it has none.
    last_index: u64,
    /// Sent when the sync has succeeded.
    messages: Vec<Message>,
}

/// The messages and Readys that wait for syncs of the raft log, and the messages that syncs have released.
#[derive(Default)]
pub(super) struct SyncWaiters {
    /// Messages that wait for the next sync.
    pub held: Vec<Message>,
    /// Readys that wait for a sync on another thread, oldest first.
    pub unsynced: VecDeque<UnsyncedReady>,
    /// Messages whose sync has succeeded. They leave in the next round, and are dropped if the
    /// replica is destroyed first.
    pub released: Vec<Message>,
    /// An admin entry was applied between rounds. Its commit must be durable before it is advertised
    /// (admin-commit-durable, I11). Or the log has begun anew at a start.
    pub first: bool,
}

/// The writes, replies and messages that one round collects from all groups.
pub struct RoundOutput<'a> {
    /// Writes to the state engine, applied indexes included.
    pub batch: WriteBatch,
    /// Marks of the lock keys that the batch writes to.
    pub marks: Vec<u16>,
    /// These lock keys, if somebody wants to know them.
    pub written: WrittenKeys,
    /// Replies to send after the batch is written.
    pub completions: Completions,
    /// The store's raft log.
    pub log: &'a SharedLog,
    /// Messages for other stores.
    pub out: &'a mut Outbox,
    /// Whether the log must be synced.
    pub must_sync: bool,
    /// Ranges split off in this round. Their replicas start when the round is over.
    pub born: Vec<RangeDescriptor>,
    /// Ranges whose role in a merge has changed, or whose next entry is the commit of one.
    pub noted: Vec<RangeId>,
    /// Destroyed replicas of this store.
    pub tombstones: &'a BTreeMap<RangeId, ReplicaTombstone>,
    /// Ranges that were absorbed on this store. They get their tombstones only when that is durable.
    pub merged: &'a BTreeMap<RangeId, MergeTombstone>,
}

impl Replica {
    /// Whether a round has something to do for this replica.
    pub fn has_work(&self) -> bool {
        if self.is_installing() {
            return false;
        }
        self.raw.has_ready()
            || !self.syncing.held.is_empty()
            || !self.syncing.released.is_empty()
            || self.pending_writes.has_batch()
            || self.has_reads()
            || self.has_unblocked()
            || self.has_ended()
            || self.may_change()
            || self.has_turns()
            || self.syncing.first
            || self.has_chunks_to_propose()
            || self.has_chunks_to_write()
            || self.can_apply()
    }

    /// Has the next round sync the log before any message of this replica leaves.
    pub(crate) fn sync_before_speaking(&mut self) {
        self.syncing.first = true;
    }

    /// The worker has applied an admin entry between rounds, and has written its batch.
    pub(crate) fn applied_between_rounds(&mut self, ctx: &ReplicaContext<'_>) {
        self.state_written(ctx);
        self.syncing.first = true;
        self.raw.advance_apply_to(self.applied.index);
        // The messages sent when this entry was committed did not advertise its index, since it was not yet applied
        // (applied-before-advertised, I1).
        self.raw.ping();
    }

    /// Steps 1 to 4. Returns whether this replica takes part in the round.
    pub fn begin_ready(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        round: &mut RoundOutput<'_>,
    ) -> bool {
        if self.is_installing() {
            return false;
        }
        let sync_first = std::mem::take(&mut self.syncing.first);
        let can_apply = self.can_apply() || self.has_chunks_to_write();
        if !self.raw.has_ready() && self.syncing.held.is_empty() && !sync_first && !can_apply {
            return false;
        }
        // 1.
        let mut ready = self.raw.ready();
        let mut hold = !self.syncing.held.is_empty() || sync_first;
        self.raw.mut_store().snapshots_allowed = false;
        // 2.
        if !ready.snapshot().is_empty() {
            self.take_snapshot(ctx, &ready, round);
            hold = true;
        }
        // 3.
        self.confirm_rounds(ready.take_read_states());
        // 4.
        let committed = ready.take_committed_entries();
        if self.apply(ctx, committed, round) {
            hold = true;
        }
        let stored = self.raw.store().hard_state();
        if ready
            .hs()
            .is_some_and(|hs| hs.term != stored.term || hs.vote != stored.vote)
        {
            hold = true;
        }
        self.in_ready = Some(ReadyInProgress {
            light: None,
            hold,
            plain: !hold && ready.ss().is_none(),
            must_sync: ready.must_sync(),
            ready: Some(ready),
        });
        true
    }

    /// Whether this round's Ready needs no sync that the round waits for: it has only entries, acknowledgements and a
    /// commit index.
    pub fn is_plain(&self) -> bool {
        self.in_ready.as_ref().is_none_or(|r| r.plain)
    }

    /// Whether earlier Readys wait for a sync.
    pub fn has_unsynced(&self) -> bool {
        !self.syncing.unsynced.is_empty()
    }

    /// Replaces step 8 if this round's Ready must wait for a sync that the round does not wait for:
    /// the job `sequence`, or, if the Ready needs no sync itself, the job that the previous Ready
    /// waits for. Returns whether it must.
    pub fn defer(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        round: &mut RoundOutput<'_>,
        sequence: Option<u64>,
    ) -> bool {
        let Some(in_ready) = self.in_ready.as_mut() else {
            return false;
        };
        let before = self.syncing.unsynced.back().map(|it| it.sequence);
        let wanted = if in_ready.must_sync { sequence } else { before };
        let Some(sequence) = wanted else {
            return false;
        };
        assert!(
            in_ready.plain && before.is_none_or(|before| before <= sequence),
            "range {}: a Ready overtakes a sync",
            self.range
        );
        let mut ready = in_ready.ready.take().expect("begin_ready put it there");
        let mut messages = ready.take_persisted_messages();
        if bugs::active(Bug::AckBeforeSync) {
            self.emit(std::mem::take(&mut messages), round.out);
        }
        self.syncing.unsynced.push_back(UnsyncedReady {
            sequence,
            number: ready.number(),
            last_index: self.raw.store().last(),
            messages,
        });
        self.raw.mut_store().snapshots_allowed = true;
        self.raw.advance_append_async(ready);
        self.in_ready = None;
        // 11.
        self.raw.advance_apply_to(self.applied.index);
        self.serve_rounds(ctx);
        true
    }

    /// Step 8 of the Readys that waited for the sync job `sequence`. Their remaining steps come in
    /// the next round.
    pub fn persisted(&mut self, now: ClockReading, sequence: u64) {
        let (number, messages) = self.take_persisted(now, sequence);
        if let Some(number) = number {
            self.raw.on_persist_ready(number);
            self.syncing.released.extend(messages);
        }
    }

    /// Like [`persisted`](Self::persisted), in a round that has waited for the disk. Step 8 of the
    /// round's own Ready follows, and acknowledges all earlier Readys too.
    pub fn persisted_in_round(&mut self, now: ClockReading) {
        if self.in_ready.is_none() {
            return self.persisted(now, u64::MAX);
        }
        let (_, messages) = self.take_persisted(now, u64::MAX);
        self.syncing.held.splice(0..0, messages);
    }

    /// Step 9 of the Readys that became durable.
    pub fn send_unheld(&mut self, out: &mut Outbox) {
        let unheld = std::mem::take(&mut self.syncing.released);
        self.emit(unheld, out);
    }

    /// The number of the last Ready that is durable once job `sequence` has succeeded, and the
    /// messages that waited for it.
    fn take_persisted(&mut self, now: ClockReading, sequence: u64) -> (Option<u64>, Vec<Message>) {
        let (mut number, mut messages) = (None, Vec::new());
        let enough = |unsynced: &UnsyncedReady| unsynced.sequence <= sequence;
        while let Some(unsynced) = self.syncing.unsynced.pop_front_if(|it| enough(it)) {
            number = Some(unsynced.number);
            messages.extend(unsynced.messages);
            let sends = self.lead.iter_mut().flat_map(|lead| &mut lead.sends);
            sends
                .take_while(|sent| sent.index <= unsynced.last_index)
                .filter(|sent| sent.durable_ns.is_none())
                .for_each(|sent| sent.durable_ns = Some(now.mono_ns));
        }
        (number, messages)
    }

    /// Steps 6 and 7, after the worker has written the round's batch.
    pub fn send_and_log(&mut self, ctx: &mut ReplicaContext<'_>, round: &mut RoundOutput<'_>) {
        self.end_chunks(ctx);
        self.state_written(ctx);
        let Some(mut in_ready) = self.in_ready.take() else {
            return;
        };
        let ready = in_ready.ready.as_mut().expect("begin_ready put it there");
        // 6.
        let messages = ready.take_messages();
        if in_ready.hold {
            self.syncing.held.extend(messages);
            round.must_sync = true;
        } else {
            self.emit(messages, round.out);
        }
        // 7.
        let entries = ready.take_entries();
        if !entries.is_empty() {
            ctx.metrics.log_entries.add(entries.len() as u64);
            round.log.lock().append(self.range, &entries);
            self.raw.mut_store().append(&entries);
        }
        if let Some(hs) = ready.hs().cloned() {
            let stored = self.raw.store().hard_state();
            let vote_changed = hs.vote != stored.vote || hs.term != stored.term;
            if !(bugs::active(Bug::VoteNotSynced) && vote_changed) {
                round.log.lock().set_hard_state(self.range, &hs);
            }
            self.raw.mut_store().set_hard_state(hs);
        }
        round.must_sync |= ready.must_sync();
        self.in_ready = Some(in_ready);
        self.serve_rounds(ctx);
    }

    /// Steps 8 to 10 up to the batch, after the worker has synced the log.
    pub fn advance(&mut self, ctx: &mut ReplicaContext<'_>, round: &mut RoundOutput<'_>) {
        let Some(in_ready) = self.in_ready.as_mut() else {
            return;
        };
        assert!(
            self.syncing.unsynced.is_empty(),
            "range {}: step 8 while Readys before it wait for a sync",
            self.range
        );
        let mut ready = in_ready.ready.take().expect("begin_ready put it there");
        if let Some(lead) = self.lead.as_mut() {
            let fresh = |sent: &&mut InflightProposal| sent.durable_ns.is_none();
            for sent in lead.sends.iter_mut().rev().take_while(fresh) {
                sent.durable_ns = Some(ctx.now.mono_ns);
            }
        }
        // 8.
        let persisted = ready.take_persisted_messages();
        self.raw.mut_store().snapshots_allowed = true;
        let mut light = self.raw.advance_append(ready);
        self.raw.mut_store().snapshots_allowed = false;
        // 9.
        let held = std::mem::take(&mut self.syncing.held);
        self.emit(held, round.out);
        self.emit(persisted, round.out);
        // 10.
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().set_commit(commit);
            let hs = self.raw.store().hard_state().clone();
            round.log.lock().set_hard_state(self.range, &hs);
        }
        let committed = light.take_committed_entries();
        let hold = self.apply(ctx, committed, round);
        let in_ready = self.in_ready.as_mut().expect("seen above");
        in_ready.hold = hold;
        in_ready.light = Some(light);
    }

    /// The rest of step 10, and step 11, after the worker has written the second batch.
    pub fn finish_ready(&mut self, ctx: &mut ReplicaContext<'_>, round: &mut RoundOutput<'_>) {
        self.end_chunks(ctx);
        self.state_written(ctx);
        let Some(mut in_ready) = self.in_ready.take() else {
            return;
        };
        let mut light = in_ready.light.take().expect("advance put it there");
        let messages = light.take_messages();
        if in_ready.hold {
            // The next round syncs the commit index, and then sends these messages
            // (admin-commit-durable).
            self.syncing.held.extend(messages);
        } else {
            self.emit(messages, round.out);
        }
        // 11.
        self.raw.advance_apply_to(self.applied.index);
        self.serve_rounds(ctx);
    }

    /// The applied state is visible.
    fn state_written(&mut self, ctx: &ReplicaContext<'_>) {
        self.pin_state(ctx);
        let before_chunks = self.before_chunks();
        let store = self.raw.mut_store();
        store.applied = self.applied;
        store.before_chunks = before_chunks;
        store.snapshots_allowed = true;
        self.begin_to_serve(ctx);
        self.open_window();
    }

    /// Wraps raft messages in envelopes.
    pub(super) fn emit(&mut self, messages: Vec<Message>, out: &mut Outbox) {
        for mut m in messages {
            let to = ReplicaId(m.to);
            let Some(store) = self.peers.get(&to).copied() else {
                let drops = &self.metrics.messages_dropped;
                drops.of(MessageDrop::Unsendable).increment();
                tracing::debug!(
                    range = self.range.0,
                    %to,
                    "no store known for a replica"
                );
                continue;
            };
            let kind = m.get_msg_type();
            self.promises.ask_in(&mut m);
            // Lowers a commit index that is not applied yet (applied-before-advertised, I1).
            // Committed entries may wait because `max_committed_size_per_ready` limits a Ready,
            // because another thread still syncs them, or for a merge.
            if m.commit > self.applied.index {
                m.commit = self.applied.index;
                if m.commit_term != 0 {
                    m.commit = 0;
                    m.commit_term = 0;
                }
            }
            let vote = crate::wire::asks_for_vote(&m);
            let newcomer =
                self.is_leader() && self.progress_of(m.to).is_some_and(|p| p.matched == 0);
            let bounds = match &self.descriptor {
                Some(d) if vote || newcomer => Some((d.start.clone(), d.end.clone())),
                _ => None,
            };
            // fenced-gets-no-data
            let is_fenced = self.range != rangekv_proto::PLACEMENT_RANGE
                && self.cell.fenced.read().contains(&store);
            let prepared = match kind {
                MessageType::MsgSnapshot => {
                    let index = m.get_snapshot().get_metadata().index;
                    match self.raw.store().take_prepared(to, index) {
                        Some(state) if !is_fenced => Some(state),
                        _ => {
                            self.raw
                                .report_snapshot(m.to, raft::SnapshotStatus::Failure);
                            continue;
                        }
                    }
                }
                _ if is_fenced => continue,
                _ => None,
            };
            // The bounds that the prepared state has. A split or a merge may have been applied since.
            let range = prepared.is_some().then(|| {
                let data = SnapshotRangeInfo::decode(&m.get_snapshot().data);
                data.expect("this replica made it").descriptor
            });
            let envelope = RaftEnvelope {
                bounds,
                ..self.say(to, EnvelopePayload::Raft(m))
            };
            match prepared.zip(range) {
                Some(((state, wanted), range)) => {
                    out.snapshots.push(SnapshotToSend {
                        to: store,
                        envelope,
                        range,
                        state,
                        is_urgent: self.is_at_risk(),
                        wanted,
                    });
                }
                None => out.envelopes.push((store, envelope)),
            }
        }
    }
}
