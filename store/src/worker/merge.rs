//! The worker's part in merges: everything that concerns two ranges of this store, or two stores. [`crate::admin`],
//! `merge.rs`, describes the protocol.
//!
//! - [`drive_merges`](Worker::drive_merges): in each round, for the few ranges in a merge, the leader of an absorbing
//!   range takes the next step, and each leader of a source ends an aborted freeze.
//! - [`absorb_waiting`](Worker::absorb_waiting): between rounds, applies commits of merges. A crash may have undone
//!   what this store's replica of the source had applied. Then that replica first replays up to the index at which it
//!   froze. The commit says that this index is committed, and the replica's own log has the entries, since the store
//!   has reported them.
//! - [`make_way`](Worker::make_way): a snapshot removes the ranges that it has absorbed.
//!
//! One record in the state engine remains of an absorbed range. Its log stays until that record is durable, since a
//! crash before would bring the range back. Then the log gets its tombstone (destroyed-in-order, I12). A store that
//! still sends messages for the range is told that it was merged.

use super::{Worker, ctx};
use crate::admin::merge::stores;
use crate::bugs::{self, Bug};
use crate::engine::WriteBatch;
use crate::event::{ClockReading, OffloadedWork};
use crate::log::ReplicaTombstone;
use crate::meta::{self, MergeRole, MergeTombstone};
use crate::replica::{ReceivedRequest, ReplicaContext};
use crate::wire::{EnvelopePayload, RaftEnvelope};
use rangekv_proto::internal::admin_command::Merge;
use rangekv_proto::internal::merge_entry::{Abort, Step, Unfreeze};
use rangekv_proto::{Epoch, RangeDescriptor, RangeId, ReplicaId, RequestError, StoreId};

impl Worker {
    /// Takes the next step of each merge in which this store takes part. `tick`: also repeats
    /// questions that may have been lost.
    pub(super) fn drive_merges(&mut self, now: ClockReading, tick: bool) {
        self.poked = false;
        let attending: Vec<RangeId> = self.attending.iter().copied().collect();
        for target in attending {
            let asked = match self.replicas.get_mut(&target) {
                Some(t) => std::mem::take(&mut t.merges.asked),
                None => {
                    self.attending.remove(&target);
                    continue;
                }
            };
            for (waiter, merge) in asked {
                self.begin_merge(now, target, waiter, merge);
            }
            let t = &self.replicas[&target];
            match t.merging() {
                Some(MergeRole::Absorbing {
                    begun,
                    source,
                    source_epoch,
                    aborted,
                    ..
                }) => {
                    let (begun, source, epoch) = (*begun, *source, *source_epoch);
                    if *aborted {
                        self.give_up(now, target, begun, source, epoch);
                    } else {
                        self.press_on(now, target, begun, source, epoch, tick);
                    }
                }
                Some(MergeRole::Frozen { begun, .. }) if bugs::active(Bug::MergeDecidedTwice) => {
                    self.thaw_alone(now, target, *begun);
                }
                _ if t.unapplied().is_empty() && t.merges.asked.is_empty() => {
                    self.attending.remove(&target);
                }
                _ => {}
            }
        }
    }

    fn begin_merge(
        &mut self,
        now: ClockReading,
        target: RangeId,
        waiter: ReceivedRequest,
        merge: Merge,
    ) {
        let source = RangeId(merge.source);
        if source == target {
            let why = format!("range {target} can't absorb itself");
            return waiter.complete(Err(RequestError::Invalid(why)));
        }
        if self.merged.get(&source).is_some_and(|m| m.target == target) {
            return self.replicas[&target].merged_already(waiter);
        }
        let Some(mut s) = self.replicas.remove(&source) else {
            let error = RequestError::RangeNotFound {
                range: source,
                store: self.config.store,
            };
            return waiter.complete(Err(error));
        };
        let t = self.replicas.get_mut(&target);
        let t = t.expect("it was asked, and is another range than the source");
        if t.is_leader() {
            let waits = t.propose_begin(&mut ctx!(self, now), waiter, &merge, &s);
            // The source is to freeze soon. Slow commands would delay that.
            s.hold_back_slow_writes(now, &self.config);
            match waits {
                Some(waiter) => t.merges.asked.push((waiter, merge)),
                None => drop(self.dirty.insert(target)),
            }
        } else {
            waiter.complete(Err(RequestError::NotLeader {
                range: target,
                leader: t.leader_hint(),
            }));
        }
        self.replicas.insert(source, s);
    }

    /// Whether the epoch of `source` is beyond `epoch`. Then the merge that began with `epoch` has
    /// not frozen it, and never will.
    fn has_moved_on(&self, source: RangeId, epoch: Epoch) -> bool {
        match self.replicas.get(&source) {
            Some(s) if s.descriptor.is_some() => {
                let is = s.epoch();
                is.version > epoch.version || is.conf_version > epoch.conf_version
            }
            // The replica was destroyed here, so the range's members have changed.
            _ => self.tombstones.contains_key(&source),
        }
    }

    /// `target` has aborted its merge with `source`: unfreezes `source`.
    fn give_up(
        &mut self,
        now: ClockReading,
        target: RangeId,
        begun: u64,
        source: RangeId,
        epoch: Epoch,
    ) {
        let careless = bugs::active(Bug::AbortOfAnotherMerge);
        let frozen = self.replicas.get(&source).is_some_and(|s| s.is_frozen());
        // The target's epoch can't change while it is pinned. If it has changed, a leader has seen
        // the source move on.
        let was_released = self.is_replica(target, |t| t.has_changed_since_merge());
        if (was_released || self.has_moved_on(source, epoch)) && !(careless && frozen) {
            if let Some(t) = self.replicas.get_mut(&target) {
                t.merges.released = true;
            }
            if !careless {
                self.attending.remove(&target);
            }
            return;
        }
        let Some(s) = self.replicas.get_mut(&source) else {
            return;
        };
        // Also if the source was never frozen: a lost proposal of `Freeze` can then no longer take effect.
        if (s.epoch() == epoch || careless && frozen) && s.may_propose_admin() {
            let target = target.0;
            s.propose_step(
                &mut ctx!(self, now),
                Step::Unfreeze(Unfreeze { target, begun }),
            );
            self.dirty.insert(source);
        }
    }

    /// Advances the merge of `source` into `target`: freezes `source`, asks which stores have
    /// frozen it, and commits or aborts.
    fn press_on(
        &mut self,
        now: ClockReading,
        target: RangeId,
        begun: u64,
        source: RangeId,
        epoch: Epoch,
        tick: bool,
    ) {
        let moved_on = self.has_moved_on(source, epoch);
        let found = self.replicas.get_mut(&target);
        let Some(t) = found.filter(|t| t.may_propose_admin()) else {
            return;
        };
        let members = stores(t.expect_descriptor());
        let everyone_knows = t.all_know(begun);
        let others = t.others();
        let me = t.id;
        let drive = t.drive(now, &self.config);
        let late = now.mono_ns >= drive.until_ns;
        let frozen = drive.frozen.clone();
        if moved_on || late {
            t.propose_step(&mut ctx!(self, now), Step::Abort(Abort { begun }));
            self.dirty.insert(target);
            return;
        }
        let s = self.replicas.get(&source);
        let seen = s.and_then(|s| s.frozen_on_all(target, begun));
        let mut all = seen.is_some() || members.iter().all(|store| frozen.contains_key(store));
        if bugs::active(Bug::AbsorbBeforeAllFrozen) {
            all = frozen.contains_key(&self.config.store);
        }
        let index = seen.or(frozen.values().next().copied());
        if let (true, true, Some(index)) = (all, everyone_knows, index) {
            assert!(
                frozen.values().all(|i| *i == index),
                "range {source} froze for one merge at several indexes: {frozen:?}"
            );
            if let Some(s) = self.replicas.remove(&source) {
                if let Some(t) = self.replicas.get_mut(&target) {
                    t.propose_commit(&mut ctx!(self, now), begun, &s, index);
                    self.dirty.insert(target);
                }
                self.replicas.insert(source, s);
            }
            return;
        }
        if let Some(s) = self.replicas.get_mut(&source) {
            s.hold_back_slow_writes(now, &self.config);
            if s.epoch() == epoch && !s.is_pinned() && s.may_propose_admin() {
                s.propose_freeze(&mut ctx!(self, now), target, begun);
                self.dirty.insert(source);
            }
        }
        if !tick {
            return;
        }
        if !frozen.contains_key(&self.config.store) {
            self.report_frozen(source, target, begun, (self.config.store, me), me);
        }
        for (to, store) in others {
            if !frozen.contains_key(&store) {
                let ask = EnvelopePayload::AskFrozen { source, begun };
                self.outbox
                    .push((store, self.replicas[&target].say(to, ask)));
            }
        }
    }

    /// A planted bug: the source decides as well.
    fn thaw_alone(&mut self, now: ClockReading, source: RangeId, begun: u64) {
        let Some(s) = self.replicas.get_mut(&source) else {
            return;
        };
        if let (true, Some(MergeRole::Frozen { target, .. })) =
            (s.may_propose_admin(), s.merging().cloned())
        {
            let until = s.drive(now, &self.config).until_ns;
            if now.mono_ns >= until {
                let target = target.0;
                s.propose_step(
                    &mut ctx!(self, now),
                    Step::Unfreeze(Unfreeze { target, begun }),
                );
                self.dirty.insert(source);
            }
        }
    }

    /// Handles the changes in merges that replicas have noted in a round.
    pub(super) fn attend(&mut self, noted: Vec<RangeId>) {
        for range in noted {
            let Some(r) = self.replicas.get(&range) else {
                continue;
            };
            self.poked = true;
            match r.merging().cloned() {
                Some(MergeRole::Frozen { target, begun, .. }) => {
                    if bugs::active(Bug::MergeDecidedTwice) {
                        self.attending.insert(range);
                    }
                    let leader = self.replicas.get(&target).and_then(|t| {
                        let leader = ReplicaId(t.raw.raft.leader_id);
                        Some((t.leader_hint()?.store, leader, t.id))
                    });
                    // If the other range has no leader now, its next leader will ask.
                    if let Some((store, leader, me)) = leader {
                        self.report_frozen(range, target, begun, (store, leader), me);
                    }
                }
                _ => {
                    self.attending.insert(range);
                }
            }
        }
    }

    /// Tells the leader of `target` that `source` is frozen here, if it is. The message leaves
    /// after the next sync, so that a restarted store finds the freeze committed.
    pub(super) fn report_frozen(
        &mut self,
        source: RangeId,
        target: RangeId,
        begun: u64,
        (store, to): (StoreId, ReplicaId),
        from: ReplicaId,
    ) {
        let s = self.replicas.get(&source);
        let Some(index) = s.and_then(|s| s.frozen_at(target, begun)) else {
            return;
        };
        let report = RaftEnvelope {
            range: target,
            from,
            to,
            epoch: Epoch::default(),
            bounds: None,
            payload: EnvelopePayload::Frozen { begun, index },
        };
        self.after_sync.push((store, report));
    }

    pub(super) fn heard_frozen(
        &mut self,
        now: ClockReading,
        from: StoreId,
        e: &RaftEnvelope,
        begun: u64,
        index: u64,
    ) {
        let Some(t) = self.replicas.get_mut(&e.range) else {
            return;
        };
        let current = matches!(t.merging(), Some(MergeRole::Absorbing { begun: b, aborted: false, .. })
            if *b == begun);
        if current && t.id == e.to && t.is_leader() {
            t.drive(now, &self.config).frozen.insert(from, index);
            self.poked = true;
        }
    }

    /// Handles the notice that a range was merged into `target`. If this store's replica was a member, this store's
    /// replica of `target` still needs it, unless that one was removed.
    ///
    /// A member has the freeze of that merge in its log, since the merge waited for that. Only this message can tell
    /// the replica that the entry is committed, as the range has no leader any more.
    pub(super) fn was_merged(
        &mut self,
        now: ClockReading,
        e: &RaftEnvelope,
        target: RangeId,
        member: bool,
    ) {
        let Some(r) = self.replicas.get_mut(&e.range).filter(|r| r.id == e.to) else {
            return;
        };
        let frozen_at = r.unapplied_freeze(target).filter(|_| member);
        if let Some(index) = frozen_at {
            r.raw.raft.raft_log.commit_to(index);
            self.dirty.insert(e.range);
            return;
        }
        let needless = match r.merging().cloned() {
            Some(MergeRole::Frozen {
                target: t, begun, ..
            }) if t == target => !self.will_absorb(target, begun),
            // It may be frozen for an earlier merge, which was given up after this replica was removed.
            _ => !member,
        };
        if needless {
            self.destroy(now, e.range);
        }
    }

    /// Whether this store's replica of `target` has yet to apply the commit of the merge `begun`. It has not if it was
    /// removed, or if a snapshot has brought it past the commit, even one with smaller bounds again.
    fn will_absorb(&self, target: RangeId, begun: u64) -> bool {
        match self.replicas.get(&target) {
            Some(t) if t.descriptor.is_some() => {
                let absorbing = matches!(t.merging(), Some(MergeRole::Absorbing { begun: b, .. })
                    if *b == begun);
                absorbing || t.applied.index < begun
            }
            Some(_) => true,
            None => !self.merged.contains_key(&target) && !self.tombstones.contains_key(&target),
        }
    }

    /// Answers a message for a range that was merged here.
    pub(super) fn reply_merged(&mut self, to: StoreId, e: &RaftEnvelope, merged: &MergeTombstone) {
        if to == StoreId(0) {
            return;
        }
        let answer = RaftEnvelope {
            range: e.range,
            from: merged.replica,
            to: e.from,
            epoch: merged.source.epoch,
            bounds: None,
            payload: EnvelopePayload::Merged {
                target: merged.target,
                member: merged.source.replicas.iter().any(|r| r.id == e.from),
            },
        };
        self.outbox.push((to, answer));
    }

    /// The error for a request to a range that this store has no replica of.
    pub(super) fn not_here(&self, range: RangeId) -> RequestError {
        let union = self.merged.get(&range).and_then(|m| {
            let mut here = self.replicas.values().filter_map(|r| r.descriptor.as_ref());
            here.find(|d| d.contains(&m.source.start)).cloned()
        });
        match union {
            Some(union) => RequestError::EpochNotMatch {
                current: vec![union],
            },
            None => RequestError::RangeNotFound {
                range,
                store: self.config.store,
            },
        }
    }

    /// Applies commits of merges whose source has caught up on this store.
    pub(super) fn absorb_waiting(&mut self, now: ClockReading) {
        let attending: Vec<RangeId> = self.attending.iter().copied().collect();
        for target in attending {
            while self.absorb_next(now, target) {}
        }
    }

    /// Absorbs a range if the next entry of `target` is the commit of a merge. Returns whether it did.
    fn absorb_next(&mut self, now: ClockReading, target: RangeId) -> bool {
        let Some(commit) = self.replicas.get(&target).and_then(|t| t.next_commit()) else {
            return false;
        };
        let source = commit.source.as_ref().map_or(RangeId(0), |s| RangeId(s.id));
        let Some(s) = self.replicas.get_mut(&source) else {
            panic!("range {target} absorbs range {source}, which has left this store before");
        };
        if s.is_installing() {
            return false;
        }
        if s.applied.index < commit.frozen_at {
            let log = &mut s.raw.raft.raft_log;
            assert!(
                log.persisted >= commit.frozen_at,
                "range {source} is frozen at {}, but its log ends at {}",
                commit.frozen_at,
                log.persisted
            );
            log.commit_to(commit.frozen_at);
            self.dirty.insert(source);
            return false;
        }
        assert!(
            s.frozen_at(target, commit.begun) == Some(commit.frozen_at),
            "range {target} absorbs range {source} by {commit:?}, which is {:?}",
            s.merging()
        );
        let merged = self.take_out(target, source);
        let (mut batch, mut replies) = (WriteBatch::default(), Vec::new());
        merged.bury(&mut batch);
        let mut ctx = ctx!(self, now);
        let t = self.replicas.get_mut(&target).expect("seen above");
        t.absorb(&mut ctx, &commit, &merged.source, &mut batch, &mut replies);
        self.engine.write(&batch);
        t.applied_between_rounds(&ctx);
        let union = t.descriptor.clone().expect("it has a descriptor");
        let (group, node) = (target.0, self.config.store);
        tracing::info!(group, source = source.0, %node, "absorbed a range");
        self.dirty.insert(target);
        self.shared.metrics.merges.increment();
        for (sink, token, response) in replies {
            sink.complete(token, response);
        }
        self.release_merged(merged, &union);
        true
    }

    /// Cuts off the readers of a replica that is about to be absorbed.
    fn take_out(&mut self, target: RangeId, source: RangeId) -> MergeTombstone {
        let s = self.replicas.get(&source).expect("the caller has seen it");
        let merged = MergeTombstone {
            target,
            replica: s.id,
            source: s.descriptor.clone().expect("a frozen range has bounds"),
        };
        self.shared.remove(source);
        merged
    }

    /// Removes an absorbed replica. Its log is kept until the merge is durable.
    fn release_merged(&mut self, merged: MergeTombstone, union: &RangeDescriptor) {
        let source = merged.source.id;
        let mut s = self.replicas.remove(&source).expect("it was taken out");
        s.refuse_waiting(&RequestError::EpochNotMatch {
            current: vec![union.clone()],
        });
        s.abandon();
        self.dirty.remove(&source);
        self.awake.remove(&source);
        self.attending.remove(&source);
        self.dormant.insert(source, s.raw.store().to_group_log());
        self.merged.insert(source, merged);
        self.unburied.insert(source);
    }

    /// Whether `snapshot` may remove this store's replica of `range`, because that range was absorbed before the
    /// snapshot was taken. Three conditions together show it. The replica is frozen for this merge, so it has nothing
    /// left to do. The snapshot contains the range's first key, which a live range always contains itself. The
    /// snapshot's version is higher, and versions grow along each key.
    pub(super) fn is_absorbed_by(&self, range: RangeId, snapshot: &RangeDescriptor) -> bool {
        let Some(r) = self.replicas.get(&range) else {
            return true;
        };
        let Some(d) = &r.descriptor else { return true };
        matches!(r.merging(), Some(MergeRole::Frozen { target, .. }) if *target == snapshot.id)
            && snapshot.contains(&d.start)
            && snapshot.epoch.version > d.epoch.version
    }

    /// Removes the ranges absorbed by the snapshots that were accepted (ranges-never-overlap, I2), and gives
    /// the other snapshots to another thread.
    pub(super) fn make_way(&mut self) {
        for target in std::mem::take(&mut self.installing) {
            let snapshot = self.replicas.get(&target).and_then(|t| {
                let data = &t.raw.snap()?.data;
                crate::raft_storage::SnapshotRangeInfo::decode(data)
            });
            let Some(snapshot) = snapshot else { continue };
            for source in self.overlapping(&snapshot.descriptor) {
                assert!(
                    self.is_absorbed_by(source, &snapshot.descriptor),
                    "range {source} became an obstacle to a snapshot of range {target}"
                );
                let merged = self.take_out(target, source);
                self.release_merged(merged.clone(), &snapshot.descriptor);
                let t = self.replicas.get_mut(&target).expect("seen above");
                t.merges.absorbed_by_snapshot.push(merged);
            }
            let t = self.replicas.get_mut(&target).expect("seen above");
            let installation = t.offload_install(&self.engine);
            self.offloaded
                .extend(installation.map(OffloadedWork::Install));
            if t.is_installing() {
                self.installing.insert(target);
            }
        }
    }

    /// Gives the logs of absorbed ranges their tombstones, once the merge is durable
    /// (destroyed-in-order, I12).
    pub(super) fn bury_merged(&mut self) {
        let is_durable = |range: &&RangeId| self.is_merge_durable(**range);
        for range in Vec::from_iter(self.unburied.iter().filter(is_durable).copied()) {
            self.unburied.remove(&range);
            self.bury_one(range);
        }
    }

    /// Whether a crash would leave `source` absorbed.
    pub(super) fn is_merge_durable(&self, source: RangeId) -> bool {
        self.engine.get_durable(&meta::merged_key(source)).is_some()
    }

    /// Restores the merged ranges after a restart. What the state engine has of them then is durable.
    pub(super) fn recover_merged(&mut self, merged: Vec<MergeTombstone>) {
        self.merged = merged.iter().map(|m| (m.source.id, m.clone())).collect();
        for m in merged {
            let range = m.source.id;
            // A tombstone may be that of an earlier replica.
            let tombstone = self.tombstones.get(&range);
            if tombstone.is_none_or(|t| t.replica < m.replica) {
                self.bury_one(range);
            }
        }
    }

    fn bury_one(&mut self, range: RangeId) {
        let m = &self.merged[&range];
        let tombstone = ReplicaTombstone {
            replica: m.replica,
            conf_version: m.source.epoch.conf_version,
        };
        self.dormant.remove(&range);
        self.bury(range, tombstone);
    }
}
