//! How replicas come and go: admission of messages, creation, initialisation, destruction.
//!
//! There is one creation path. A replica is created uninitialised, with the term and vote that the
//! log has kept for its range. It is then initialised at (5, 5) by bootstrap or by a split, or by a
//! snapshot. A message never creates a replica whose bounds overlap an initialised range: a split
//! that has not been applied here yet will create it (ranges-never-overlap, I2). The bounds of an
//! accepted snapshot count as well, until it is installed.
//!
//! Destruction has a fixed order (destroyed-in-order, I12): readers are cut off, the tombstone is
//! synced in the log, the state is deleted. Only a message destroys a replica: one from a member
//! whose applied configuration lacks the replica, one meant for its successor on this store, or the
//! notice that its range was merged and this store need not absorb it. Such messages are repeated, so
//! one that comes too early is dropped.

use super::quiesce::ASK_EVERY_CHECKS;
use super::{Worker, ctx};
use crate::bugs::{self, Bug};
use crate::engine::{StagedSnapshot, WriteBatch};
use crate::event::ClockReading;
use crate::log::{RecoveredGroupLog, ReplicaTombstone};
use crate::meta::{self, ApplyState, MergeRole};
use crate::metrics::{MessageDrop, Wake};
use crate::raft_storage::{RaftStorage, SnapshotRangeInfo};
use crate::replica::{CAMPAIGN_TRANSFER, Replica, ReplicaContext};
use crate::wire::{EnvelopePayload, RaftEnvelope};
use raft::eraftpb::{Message, MessageType};
use rangekv_proto::{INITIAL_INDEX, INITIAL_TERM, RangeDescriptor, RangeId, ReplicaId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// A replica asks whether it is still a member after so long without a leader, ns. Asking disturbs no leader, and a removed replica
/// holds its disk space and its bounds until it asks. So this time does not grow with the election timeout.
const ASK_AFTER_NS: u64 = 5_000_000_000;

impl Worker {
    /// Admits a message or drops it. Raft recovers from any loss.
    pub(super) fn envelope(
        &mut self,
        now: ClockReading,
        from_store: StoreId,
        e: RaftEnvelope,
        staged: Option<Box<dyn StagedSnapshot>>,
    ) {
        if self.installing.contains(&e.range) && self.is_replica(e.range, Replica::is_installing) {
            return self.drop_message(MessageDrop::NoReplica);
        }
        if self.has_lost_entries(from_store, &e) {
            return self.drop_message(MessageDrop::Raft);
        }
        match e.payload {
            EnvelopePayload::Gone => return self.gone(now, &e),
            EnvelopePayload::AskFrozen { source, begun } => {
                return self.report_frozen(source, e.range, begun, (from_store, e.from), e.to);
            }
            EnvelopePayload::Frozen { begun, index } => {
                return self.heard_frozen(now, from_store, &e, begun, index);
            }
            EnvelopePayload::Merged { target, member } => {
                return self.was_merged(now, &e, target, member);
            }
            EnvelopePayload::Quiesce(at) => return self.told_to_quiesce(now, &e, at),
            EnvelopePayload::Wake => return self.asked_to_wake(now, &e),
            EnvelopePayload::Keepalive { .. } => {
                return self.keepalive_from(now, from_store, &e.payload);
            }
            EnvelopePayload::AmIMember | EnvelopePayload::Raft(_) => {}
        }
        if let Some(merged) = self.merged.get(&e.range).cloned() {
            return self.reply_merged(from_store, &e, &merged);
        }
        if e.payload == EnvelopePayload::AmIMember {
            return self.am_i_member(from_store, &e);
        }
        let EnvelopePayload::Raft(message) = &e.payload else {
            return;
        };
        if message.from != e.from.0 || message.to != e.to.0 || e.from.0 == 0 || e.to.0 == 0 {
            self.drop_message(MessageDrop::Malformed);
            let range = e.range.0;
            return tracing::error!(range, "dropped a message whose envelope differs");
        }
        let kind = message.get_msg_type();
        let vote = crate::wire::asks_for_vote(message);
        if !is_sent_by_stores(kind, staged.is_some()) {
            return self.drop_message(MessageDrop::Malformed);
        }
        // damaged-leads-last
        let is_damaged = |r: &mut Replica| r.heed_damage(self.engine.damage().as_ref());
        if kind == MessageType::MsgTimeoutNow
            && self.replicas.get_mut(&e.range).is_some_and(is_damaged)
        {
            return self.drop_message(MessageDrop::Raft);
        }
        // ids-never-reused (I5)
        let destroyed = self.tombstones.get(&e.range);
        if destroyed.is_some_and(|t| t.replica >= e.to) && !bugs::active(Bug::RemovedReplicaVotes) {
            return self.drop_message(MessageDrop::Stale);
        }
        if vote {
            self.candidates.insert(from_store);
            if self.has_promised_not_to_vote(now, e.range, message) {
                self.wake_for(now, e.range, message);
                return self.drop_message(MessageDrop::VotePromised);
            }
        }
        if let Some(mine) = self.replicas.get(&e.range).map(|r| r.id) {
            if e.to < mine {
                return self.drop_message(MessageDrop::Stale);
            }
            if e.to > mine {
                // The replica on this store was removed, and another one was added since.
                return self.destroy(now, e.range);
            }
        } else if !self.create(now, from_store, &e) {
            return self.drop_message(MessageDrop::NoReplica);
        }
        if let Some(staged) = staged {
            return self.step_snapshot(now, e, staged);
        }
        let replica = self.replicas.get_mut(&e.range).expect("found or created");
        if let Some(d) = &replica.descriptor {
            let member = d.replicas.iter().any(|r| r.id == e.from);
            // The sender was a member at its `conf_version`, and ids are never reused: it has been removed.
            let known = e.epoch.conf_version > 0;
            if !member && known && e.epoch.conf_version < d.epoch.conf_version {
                let gone = replica.say(e.from, EnvelopePayload::Gone);
                self.outbox.push((from_store, gone));
                return self.drop_message(MessageDrop::Stale);
            }
        } else {
            replica.seen_as_member(e.epoch.conf_version);
        }
        replica.learn_peer(e.from, from_store);
        let EnvelopePayload::Raft(message) = e.payload else {
            return;
        };
        self.wake_for(now, e.range, &message);
        let replica = self.replicas.get_mut(&e.range).expect("seen above");
        replica.step(now, message);
        self.after_event(now, e.range, Wake::Message);
    }

    /// Whether this message or an earlier one shows that the log has lost acknowledged entries: a heartbeat commits only what its receiver
    /// has acknowledged. Raft would panic at such a heartbeat, after each restart again.
    fn has_lost_entries(&self, from_store: StoreId, e: &RaftEnvelope) -> bool {
        let heartbeat = match &e.payload {
            EnvelopePayload::Raft(it) if it.get_msg_type() == MessageType::MsgHeartbeat => Some(it),
            _ => None,
        };
        let replica = heartbeat.and_then(|_| self.replicas.get(&e.range));
        if let Some((heartbeat, replica)) = heartbeat.zip(replica.filter(|it| it.id == e.to)) {
            let (range, commit, raft) = (e.range, heartbeat.commit, &replica.raw.raft);
            let last = raft.raft_log.last_index();
            if heartbeat.term >= raft.term && commit > last {
                self.shared.lost_entries.get_or_init(|| {
                    format!(
                        "store {from_store} says that it has acknowledged entry {commit} of range {range}, \
                         but its log ends at entry {last}"
                    )
                });
            }
        }
        self.shared.lost_entries.get().is_some()
    }

    /// Whether a leader may rely on it that this store does not vote for the sender of `request`.
    fn has_promised_not_to_vote(
        &self,
        now: ClockReading,
        range: RangeId,
        request: &Message,
    ) -> bool {
        // The promise may have been made before this store's restart.
        if now.mono_ns < self.vote_ban_until_ns {
            return true;
        }
        // A transfer is an exception: the leader gives up its lease before it asks a follower to campaign.
        let transfer = request.context[..] == *CAMPAIGN_TRANSFER;
        !transfer && self.is_replica(range, |r| r.has_promised(now))
    }

    /// Creates an uninitialised replica for a message. Returns false if it may not be created (yet).
    fn create(&mut self, now: ClockReading, from_store: StoreId, e: &RaftEnvelope) -> bool {
        let Some((start, end)) = &e.bounds else {
            return false;
        };
        let wanted = RangeDescriptor {
            id: e.range,
            start: start.clone(),
            end: end.clone(),
            epoch: e.epoch,
            replicas: Vec::new(),
        };
        if !self.overlapping(&wanted).is_empty() || self.arriving_over(&wanted).is_some() {
            // A split that is not yet applied here will create the replica. Its first vote request
            // is kept, or the new range would wait a whole election timeout for its leader.
            self.parked.insert(e.range, (from_store, e.clone()));
            return false;
        }
        let (group, replica, node) = (e.range.0, e.to.0, self.config.store);
        tracing::info!(group, replica, %node, "replica created by message");
        let log = self.dormant.remove(&e.range).unwrap_or_default();
        assert!(
            log.entries.is_empty(),
            "range {}: a log without a descriptor, and nothing overlaps",
            e.range
        );
        self.insert(now, e.range, e.to, log, ApplyState::default(), None);
        true
    }

    pub(super) fn insert(
        &mut self,
        now: ClockReading,
        range: RangeId,
        id: ReplicaId,
        log: RecoveredGroupLog,
        applied: ApplyState,
        descriptor: Option<RangeDescriptor>,
    ) {
        let initialised = descriptor.is_some();
        let storage = RaftStorage::new(log, applied, descriptor.clone(), self.engine.clone());
        let cell = self.shared.cell_or_insert(range);
        let ticks = self.config.scaled((self.draw)(range));
        let mut replica = Replica::new(
            range,
            id,
            storage,
            descriptor,
            cell,
            self.shared.metrics.clone(),
            &self.config,
            ticks,
            now,
        );
        if let (true, Some(record)) = (initialised, self.engine.get(&meta::merging_key(range))) {
            let merging = MergeRole::decode(record)
                .unwrap_or_else(|e| panic!("range {range}: {e}: the state engine is damaged"));
            replica.set_merging(Some(merging));
            self.attending.insert(range);
        }
        assert!(
            // one-replica-per-range (I14)
            self.replicas.insert(range, replica).is_none(),
            "two replicas of range {range}"
        );
        self.awake.insert(range);
        self.dirty.insert(range);
    }

    /// Initialised ranges, other than `d`, that share a key with it.
    pub(super) fn overlapping(&self, d: &RangeDescriptor) -> Vec<RangeId> {
        self.replicas
            .values()
            .filter(|r| r.range != d.id)
            .filter(|r| r.descriptor.as_ref().is_some_and(|other| other.overlaps(d)))
            .map(|r| r.range)
            .collect()
    }

    /// A range, other than `d`, that shares a key with it by an accepted snapshot that is yet to be installed.
    fn arriving_over(&self, d: &RangeDescriptor) -> Option<RangeId> {
        let accepted = |range: &RangeId| {
            let snapshot = self.replicas.get(range)?.raw.snap()?;
            Some(SnapshotRangeInfo::decode(&snapshot.data)?.descriptor)
        };
        let mut arriving = self.installing.iter().filter_map(accepted);
        let over = arriving.find(|other| other.id != d.id && other.overlaps(d));
        over.map(|other| other.id)
    }

    /// Starts a replica at the initial index, for bootstrap or for the right side of a split. Its
    /// descriptor is in the state engine already. Keeps the term and vote of an uninitialised
    /// replica, which may have voted (votes-never-forgotten, I7).
    pub(super) fn start_at_initial(
        &mut self,
        now: ClockReading,
        id: ReplicaId,
        descriptor: RangeDescriptor,
        applied: ApplyState,
    ) {
        let range = descriptor.id;
        let mut log = match self.replicas.remove(&range) {
            Some(mut uninitialised) => {
                assert!(
                    uninitialised.descriptor.is_none(),
                    "range {range} is initialised twice"
                );
                // It may be the successor of `id`, if the parent's snapshot came late. A successor without state is a learner,
                // and has promised nothing. The next message for it destroys `id`.
                uninitialised.abandon();
                uninitialised.raw.store().to_group_log()
            }
            None => self.dormant.remove(&range).unwrap_or_default(),
        };
        if log.truncated_index < INITIAL_INDEX {
            assert!(
                log.entries.is_empty(),
                "range {range}: entries before its beginning"
            );
            log.truncated_index = INITIAL_INDEX;
            log.truncated_term = INITIAL_TERM;
            log.hard_state.term = log.hard_state.term.max(INITIAL_TERM);
            log.hard_state.commit = INITIAL_INDEX;
            self.log
                .lock()
                .reset(range, INITIAL_INDEX, INITIAL_TERM, &log.hard_state);
        }
        self.insert(now, range, id, log, applied, Some(descriptor));
    }

    /// Starts this store's replica of a range that a split in this round created.
    pub(super) fn start_split_off(&mut self, now: ClockReading, descriptor: RangeDescriptor) {
        let range = descriptor.id;
        let store = self.config.store;
        let Some(id) = descriptor.replica_on(store).map(|r| r.id) else {
            return;
        };
        assert!(
            !self.is_replica(range, |r| r.descriptor.is_some()),
            "range {range} existed before the split that makes it"
        );
        let applied = meta::applied(&*self.engine, range);
        let applied = applied.expect("the split wrote the new range's applied state");
        let parent_leads = self.replicas.values().any(|r| {
            r.is_leader()
                && r.descriptor
                    .as_ref()
                    .is_some_and(|d| d.end == descriptor.start)
        });
        self.start_at_initial(now, id, descriptor, applied);
        if parent_leads {
            let replica = self.replicas.get_mut(&range).expect("just started");
            replica.campaign(now);
        }
        if let Some((from, vote)) = self.parked.remove(&range) {
            self.envelope(now, from, vote, None);
        }
    }

    /// Creates the ranges of a new cluster. They are durable before this returns, so the caller may promise them.
    pub(super) fn initialise(&mut self, now: ClockReading, descriptors: Vec<RangeDescriptor>) {
        let mut batch = WriteBatch::default();
        let applied = ApplyState {
            index: INITIAL_INDEX,
            term: INITIAL_TERM,
            ..ApplyState::default()
        };
        let mut new = Vec::new();
        for d in descriptors {
            let Some(id) = d.replica_on(self.config.store).map(|r| r.id) else {
                continue;
            };
            if self.is_replica(d.id, |r| r.descriptor.is_some()) {
                continue;
            }
            meta::put_descriptor(&mut batch, id, &d);
            batch.put(meta::applied_key(d.id), applied.encode());
            new.push((id, d));
        }
        self.engine.write(&batch);
        // A start takes a log without its descriptor, and without a split, for damage.
        self.engine.flush();
        for (id, d) in new {
            self.start_at_initial(now, id, d, applied);
        }
        self.write_and_sync();
    }

    fn step_snapshot(
        &mut self,
        now: ClockReading,
        e: RaftEnvelope,
        staged: Box<dyn StagedSnapshot>,
    ) {
        let EnvelopePayload::Raft(message) = e.payload else {
            return;
        };
        let (range, snapshot) = (e.range.0, message.get_snapshot());
        let Some(SnapshotRangeInfo { descriptor, .. }) = SnapshotRangeInfo::decode(&snapshot.data)
        else {
            return tracing::error!(range, "dropped a snapshot without a descriptor");
        };
        if descriptor.id != e.range || descriptor.replicas.iter().all(|r| r.id != e.to) {
            return tracing::error!(range, "dropped a snapshot that is not for this replica");
        }
        let overlapping = self.overlapping(&descriptor);
        let alive = |range: &&RangeId| !self.is_absorbed_by(**range, &descriptor);
        let obstacle = overlapping.iter().find(alive).copied();
        if let Some(RangeId(other)) = obstacle.or_else(|| self.arriving_over(&descriptor)) {
            return tracing::info!(
                range,
                other,
                "dropped a snapshot that overlaps another range"
            );
        }
        let index = snapshot.get_metadata().index;
        let replica = self.replicas.get_mut(&e.range).expect("admitted");
        if replica.has_to_replay() {
            return tracing::info!(range, "dropped a snapshot that came too early");
        }
        if let Some(store) = descriptor.store_of(e.from) {
            replica.learn_peer(e.from, store);
        }
        if replica.raw.snap().is_some() {
            // One snapshot at a time: the one that raft holds is installed first.
            return;
        }
        self.wake_for(now, e.range, &message);
        let replica = self.replicas.get_mut(&e.range).expect("admitted");
        replica.stage(index, staged);
        replica.step(now, message);
        replica.drop_unaccepted_snapshot();
        if replica.raw.snap().is_some() {
            self.installing.insert(e.range);
        }
        self.dirty.insert(e.range);
    }

    fn gone(&mut self, now: ClockReading, e: &RaftEnvelope) {
        let Some(r) = self.replicas.get(&e.range) else {
            return;
        };
        // A replica that has applied its own removal may have the same `conf_version` as the sender.
        let newer = r.descriptor.as_ref().is_none_or(|d| {
            let removed = d.replicas.iter().all(|m| m.id != r.id);
            d.epoch.conf_version < e.epoch.conf_version + u64::from(removed)
        });
        if r.id == e.to && newer {
            self.destroy(now, e.range);
        }
    }

    fn am_i_member(&mut self, from_store: StoreId, e: &RaftEnvelope) {
        let Some(r) = self.replicas.get(&e.range) else {
            return;
        };
        let Some(d) = &r.descriptor else { return };
        if d.epoch.conf_version >= e.epoch.conf_version && d.replicas.iter().all(|m| m.id != e.from)
        {
            let gone = r.say(e.from, EnvelopePayload::Gone);
            self.outbox.push((from_store, gone));
        }
    }

    /// Has replicas ask whether they are still members if they have heard no leader for long: they
    /// may have been removed while they were away.
    pub(super) fn ask_whether_members(&mut self, now: ClockReading) {
        let mut known: Option<BTreeSet<StoreId>> = None;
        let checks = self.ticks / 20;
        for r in self.replicas.values() {
            // A quiesced replica is told nothing, so it asks now and then. Replicas take turns. Leaders ask too: if a store stands
            // still, its leaders can be deposed and removed without noticing it. Only an awake leader misses its quorum.
            let ask = if r.is_quiesced() {
                (checks + r.range.0).is_multiple_of(ASK_EVERY_CHECKS)
            } else {
                !r.is_leader() && now.mono_ns >= r.last_contact_ns + ASK_AFTER_NS
            };
            if !ask {
                continue;
            }
            // A leader asks only those who get its heartbeats. Others may remember a timeline that `ctl recover` has given up.
            if r.is_leader() {
                let ask = |(id, store)| (store, r.say(id, EnvelopePayload::AmIMember));
                self.outbox.extend(r.others().into_iter().map(ask));
                continue;
            }
            // The members that the replica knows may have been removed as well, so every known
            // store is asked.
            let known = known.get_or_insert_with(|| self.sharing());
            let members = r.others().into_iter().map(|(id, store)| (store, id));
            let members: BTreeMap<StoreId, ReplicaId> = members.collect();
            for store in known.iter().copied().filter(|s| *s != self.config.store) {
                let member = members.get(&store).copied().unwrap_or_default();
                let question = r.say(member, EnvelopePayload::AmIMember);
                self.outbox.push((store, question));
                // A replica without a vote that missed its group's quiescence can't wake the group
                // by a campaign.
                if !r.is_quiesced() && member != ReplicaId::default() {
                    self.outbox
                        .push((store, r.say(member, EnvelopePayload::Wake)));
                }
            }
        }
    }

    /// Removes a replica from this store for ever (destroyed-in-order, I12). Does nothing if the
    /// replica has to replay entries first.
    pub(super) fn destroy(&mut self, now: ClockReading, range: RangeId) {
        if self.is_replica(range, Replica::has_to_replay) {
            return tracing::info!(range = range.0, "a replica is asked to go too early");
        }
        let Some(mut replica) = self.replicas.remove(&range) else {
            return;
        };
        let conf_version = replica
            .descriptor
            .as_ref()
            .map_or(0, |d| d.epoch.conf_version);
        let (group, node, at) = (range.0, self.config.store, now.mono_ns);
        tracing::info!(group, replica = replica.id.0, %node, at, "replica removed");
        replica.abandon();
        self.shared.remove(range);
        // A range that this one split off here exists in no log but this one: its descriptor must
        // survive the loss of this log.
        if replica
            .descriptor
            .as_ref()
            .is_some_and(|d| !self.has_durable_bounds(d))
        {
            self.engine.flush();
        }
        let tombstone = ReplicaTombstone {
            replica: replica.id,
            conf_version,
        };
        self.bury(range, tombstone);
        self.write_and_sync();
        if let Some(d) = &replica.descriptor {
            self.delete_state(d);
        }
        self.dirty.remove(&range);
        self.attending.remove(&range);
        self.awake.remove(&range);
    }

    /// Whether all splits and merges that led to these bounds would survive a crash of the state engine.
    fn has_durable_bounds(&self, d: &RangeDescriptor) -> bool {
        let durable = self.engine.get_durable(&meta::descriptor_key(d.id));
        let durable = durable.and_then(|record| meta::decode_descriptor(&record));
        durable.is_some_and(|(_, durable)| durable.epoch.version == d.epoch.version)
    }

    /// Stages a tombstone, which is kept for ever (ids-never-reused). The caller syncs it.
    pub(super) fn bury(&mut self, range: RangeId, tombstone: ReplicaTombstone) {
        self.log_durable_bounds_changes();
        self.log.lock().destroy(range, tombstone);
        self.tombstones.insert(range, tombstone);
    }

    /// Deletes a buried range's records and descriptor.
    pub(super) fn delete_state(&self, d: &RangeDescriptor) {
        let mut batch = WriteBatch::default();
        if bugs::active(Bug::LocksNotDeleted) {
            batch.delete_ranges.push(meta::spans(d).data)
        } else {
            batch.delete_ranges.extend(meta::spans(d).all())
        }
        batch.delete(meta::descriptor_key(d.id));
        batch.delete(meta::applied_key(d.id));
        batch.delete(meta::merging_key(d.id));
        batch.delete(meta::copy_mark_key(d.id));
        let write = || self.engine.write(&batch);
        self.shared.journals.during(&batch, &self.evaluators, write);
    }

    /// Writes and syncs the log outside of rounds, when the next step needs it durable.
    pub(super) fn write_and_sync(&mut self) {
        self.write_log();
        self.sync_log();
    }

    /// Bans votes for an election timeout after a restart, unless no replica can have promised anything.
    pub(super) fn ban_votes(&mut self, now: ClockReading) {
        let promised = self
            .replicas
            .values()
            .any(|r| r.descriptor.as_ref().is_some_and(|d| d.replicas.len() > 1));
        if promised && !bugs::active(Bug::NoVoteBan) {
            self.vote_ban_until_ns = now.mono_ns + self.config.election_ns();
            self.replicas
                .values_mut()
                .for_each(|r| r.assume_promise(now));
        }
    }

    /// Runs `f` on one replica, for tests and drivers.
    pub fn with_replica<T>(
        &mut self,
        now: ClockReading,
        range: RangeId,
        f: impl FnOnce(&mut Replica, &mut ReplicaContext<'_>) -> T,
    ) -> Option<T> {
        self.wake(now, range, Wake::Admin);
        let mut ctx = ctx!(self, now);
        self.replicas.get_mut(&range).map(|r| f(r, &mut ctx))
    }
}

/// Whether stores send raft messages of this kind. Only a snapshot comes `with_records`, by its own event. Proposals and
/// reads that raft forwards are dropped (failed-proposal-leaves-nothing, E4).
fn is_sent_by_stores(kind: MessageType, with_records: bool) -> bool {
    match kind {
        MessageType::MsgSnapshot => with_records,
        MessageType::MsgAppend
        | MessageType::MsgAppendResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgTimeoutNow => !with_records,
        _ => false,
    }
}
