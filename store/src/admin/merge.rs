//! Merges a range T with its right neighbour S: freeze, wait for all, absorb.
//!
//! Propose (at the leader of T, which leads S as well): both lie on the same stores, all replicas
//!   are voters, none lags, nothing else is under way. Then, entry by entry:
//!   1. `Begin` in T's log: T is to absorb S, which must still have the epoch that the entry names.
//!      The index of this entry, `begun`, identifies the merge for ever.
//!   2. `Freeze` in S's log: once it is applied, S serves no reads, writes, splits, membership changes
//!      or transfers. Its lease ends before any other store hears of the commit
//!      (applied-before-advertised, I1; lease-ends-first, I8).
//!   3. All replicas of S have that entry *durably* in their logs, and it is committed. The leader of
//!      T learns this from S's replication while its store also leads S. Otherwise each store reports
//!      it, once its replica of S has durably applied the entry.
//!   4. `Commit` in T's log, after all have it. Or `Abort`, at any time before, also by a later leader.
//!   5. After an applied `Abort`: `Unfreeze` in S's log.
//!
//! Apply of `Commit`: T takes over S's bounds. One batch holds these, T's applied index, and the record
//!   that remains of S: that it was merged into T. No data moves, since the store's replica of S has
//!   written it already. A crash may have undone those writes, and S may have no leader any more. So that
//!   replica is first brought to the frozen index from its own log ([`crate::worker`], `merge.rs`).
//!
//! Invariants:
//! - Only T's log decides. S unfreezes only after an applied `Abort` of *this* `begun`.
//! - No step ever matches another merge: `Commit` names T's version, S's epoch and the index of `Freeze`; `Freeze` and
//!   `Unfreeze` name `begun`. S's epoch stays the same while S is frozen, and `Unfreeze` raises it. So a late `Freeze`
//!   finds another epoch than `Begin` named, or is followed by `Unfreeze`.
//! - T does not split, freeze or change its members while it absorbs, nor after an `Abort` until S's epoch has moved
//!   on. So each leader of S finds T's decision on its own store.
//! - The union's version is above those of both ranges: along each key, versions only grow.
//! - Nothing is refused at apply (nothing-refused-at-apply, I9): proposals are checked against applied state, behind
//!   the barrier of a split (nothing-behind-a-split, E3).
//!
//! The placement driver brings replicas and leaders together beforehand; this module does not.

use super::ranges_reply;
use crate::bugs::{self, Bug};
use crate::config::Config;
use crate::engine::WriteBatch;
use crate::event::ClockReading;
use crate::meta::{self, MergeRole, MergeTombstone};
use crate::payload;
use crate::replica::ready::RoundOutput;
use crate::replica::{Completions, ReceivedRequest, Replica, ReplicaContext, copy_mark};
use rangekv_proto::internal::{self as pb, merge_entry as step, merge_entry::Step};
use rangekv_proto::{
    Epoch, INITIAL_INDEX, PLACEMENT_RANGE, RangeDescriptor, RangeId, ReplicaRole, RequestError,
    StoreId,
};
use std::collections::{BTreeMap, BTreeSet};

/// State that only the leader of an absorbing range has.
pub struct MergeDriver {
    waiter: Option<ReceivedRequest>,
    /// Monotonic ns at which the merge is given up, unless all replicas of the other range are frozen by then.
    pub(crate) until_ns: u64,
    /// Stores whose replica of the source is frozen, and the index of its `Freeze`.
    pub(crate) frozen: BTreeMap<StoreId, u64>,
}

/// A range's role in merges, as one of its replicas knows it.
#[derive(Default)]
pub(crate) struct MergeState {
    /// The merge that the range takes part in, as applied.
    pub current: Option<MergeRole>,
    /// The merge in `current` is over for the other range as well.
    pub released: bool,
    /// Requested merges, for the worker to begin.
    pub asked: Vec<(ReceivedRequest, pb::admin_command::Merge)>,
    /// Ranges absorbed by the snapshot that raft holds. Installing it removes this store's replicas of them.
    pub absorbed_by_snapshot: Vec<MergeTombstone>,
}

/// Why a merge can't begin now.
enum MergeObstacle {
    Refused(RequestError),
    /// Slow commands write in one of the ranges. The merge has its turn when they have ended.
    SlowWrites,
}

fn invalid(why: String) -> Result<(), MergeObstacle> {
    Err(MergeObstacle::Refused(RequestError::Invalid(why)))
}

fn busy(reason: String) -> Result<(), MergeObstacle> {
    Err(MergeObstacle::Refused(RequestError::busy(reason, 100)))
}

pub(crate) fn stores(d: &RangeDescriptor) -> BTreeSet<StoreId> {
    d.replicas.iter().map(|r| r.store).collect()
}

impl Replica {
    /// This range's role in a merge, as applied.
    pub fn merging(&self) -> Option<&MergeRole> {
        self.merges.current.as_ref()
    }

    /// Whether the range is frozen: it serves nothing, since its left neighbour may absorb it at any time.
    pub fn is_frozen(&self) -> bool {
        matches!(self.merges.current, Some(MergeRole::Frozen { .. }))
    }

    /// Whether bounds and members must stay as they are: for a merge, or while a large write is under way.
    pub fn is_pinned(&self) -> bool {
        match &self.merges.current {
            None => self.is_writing_chunks(),
            Some(MergeRole::Absorbing { aborted: true, .. }) => {
                !self.merges.released || self.is_writing_chunks()
            }
            Some(_) => true,
        }
    }

    /// Whether bounds or members have changed since an aborted merge began.
    pub(crate) fn has_changed_since_merge(&self) -> bool {
        match self.merges.current {
            Some(MergeRole::Absorbing { own_epoch, .. }) => self.epoch() != own_epoch,
            _ => false,
        }
    }

    /// Whether an admin entry may be proposed now.
    pub(crate) fn may_propose_admin(&self) -> bool {
        let raft = &self.raw.raft;
        self.lead().is_some_and(|l| l.ready)
            && !self.has_barrier()
            && !self.has_slow_writes()
            && !raft.has_pending_conf()
            && raft.lead_transferee.is_none()
    }

    /// Whether this range can be part of a merge now.
    fn check_mergeable(&self, ctx: &ReplicaContext<'_>) -> Result<(), MergeObstacle> {
        let Some(d) = &self.descriptor else {
            return invalid("a range without bounds can't be merged".into());
        };
        let range = self.range;
        if d.id == PLACEMENT_RANGE {
            return invalid("range 1 is the placement driver's own and is never merged".into());
        }
        if let Some(r) = d.replicas.iter().find(|r| r.role != ReplicaRole::Voter) {
            return invalid(format!(
                "replica {} of range {range} is a {:?}: all must be voters",
                r.id, r.role
            ));
        }
        if self.has_slow_writes() {
            return Err(MergeObstacle::SlowWrites);
        }
        if self.is_pinned() {
            return busy(format!("range {range} is part of another merge"));
        }
        if !self.may_propose_admin() {
            return busy(format!("range {range} is changing"));
        }
        let lags = |p: &raft::Progress| {
            let near = self.is_near(p.matched, ctx.config);
            !p.recent_active || !near || p.matched < INITIAL_INDEX
        };
        let prs = self.raw.raft.prs();
        match prs.iter().find(|(id, p)| **id != self.id.0 && lags(p)) {
            Some((id, _)) => busy(format!("replica p{id} of range {range} lags")),
            None => Ok(()),
        }
    }

    /// Whether this range can absorb `source` now.
    fn check_merge(
        &self,
        ctx: &ReplicaContext<'_>,
        asked: &pb::admin_command::Merge,
        source: &Replica,
    ) -> Result<(), MergeObstacle> {
        let (Some(t), Some(s)) = (&self.descriptor, &source.descriptor) else {
            return invalid("a range without bounds can't be merged".into());
        };
        let wanted = Epoch {
            conf_version: asked.source_conf_version,
            version: asked.source_version,
        };
        if s.epoch != wanted && !bugs::active(Bug::StaleEpoch) {
            let current = vec![s.clone(), t.clone()];
            return Err(MergeObstacle::Refused(RequestError::EpochNotMatch {
                current,
            }));
        }
        if t.end.is_empty() || t.end != s.start {
            return invalid(format!(
                "range {} [{:?}, {:?}) is not the right neighbour of range {}, which ends at {:?}",
                s.id, s.start, s.end, t.id, t.end
            ));
        }
        if stores(t) != stores(s) {
            return invalid(format!(
                "range {} lies on stores {:?} and range {} on {:?}: move replicas first",
                t.id,
                stores(t),
                s.id,
                stores(s)
            ));
        }
        if !source.is_leader() {
            let leader = source
                .leader_hint()
                .map_or("nobody".into(), |h| format!("store {}", h.store));
            return invalid(format!(
                "range {} is led by {leader}: transfer its leadership to the leader of range {} first",
                s.id, t.id
            ));
        }
        self.check_mergeable(ctx)?;
        source.check_mergeable(ctx)
    }

    /// Proposes to absorb `source`, which is led by the same store. Returns the request if it must wait, because slow
    /// commands write in one of the two ranges.
    pub(crate) fn propose_begin(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        asked: &pb::admin_command::Merge,
        source: &Replica,
    ) -> Option<ReceivedRequest> {
        match self.check_merge(ctx, asked, source) {
            Ok(()) => {}
            Err(MergeObstacle::SlowWrites) => return Some(waiter),
            Err(MergeObstacle::Refused(error)) => {
                waiter.complete(Err(error));
                return None;
            }
        }
        let epoch = source.epoch();
        let begin = Step::Begin(step::Begin {
            source: source.range.0,
            source_conf_version: epoch.conf_version,
            source_version: epoch.version,
        });
        if self.propose_step(ctx, begin) {
            self.drive(ctx.now, ctx.config).waiter = Some(waiter);
        } else {
            waiter.complete(Err(self.no_leader()));
        }
        None
    }

    /// Proposes one step. Nothing else is proposed until it is applied (nothing-behind-a-split,
    /// E3). Returns false if raft dropped it.
    pub(crate) fn propose_step(&mut self, ctx: &mut ReplicaContext<'_>, step: Step) -> bool {
        self.propose_batch(ctx);
        if !self.is_leader() {
            return false;
        }
        tracing::info!(group = self.range.0, ?step, "merge: proposing");
        let data = payload::encode_merge(step);
        let index = self.propose(ctx, |raw| raw.propose(Vec::new(), data));
        index.inspect(|index| self.raise_barrier(*index)).is_some()
    }

    /// The leader's state of the merge that this range drives. A new leader starts without any.
    pub(crate) fn drive(&mut self, now: ClockReading, config: &Config) -> &mut MergeDriver {
        let lead = self.lead_mut().expect("only a leader drives a merge");
        lead.merge.get_or_insert_with(|| MergeDriver {
            waiter: None,
            until_ns: now.mono_ns + config.election_ns(),
            frozen: BTreeMap::new(),
        })
    }

    /// Freezes this range for `target`'s merge.
    pub(crate) fn propose_freeze(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        target: RangeId,
        begun: u64,
    ) {
        assert!(!self.is_pinned(), "range {} is in a merge", self.range);
        let target = target.0;
        self.propose_step(ctx, Step::Freeze(step::Freeze { target, begun }));
    }

    /// Whether all replicas have the entry that began the merge, so that each store knows of this
    /// range's role.
    pub(crate) fn all_know(&self, begun: u64) -> bool {
        let mut progress = self.raw.raft.prs().iter();
        progress.all(|(_, p)| p.matched >= begun)
    }

    /// The index at which this replica froze, if it is frozen for the merge that `target` began at `begun`.
    pub(crate) fn frozen_at(&self, target: RangeId, begun: u64) -> Option<u64> {
        match *self.merging()? {
            MergeRole::Frozen {
                target: t,
                begun: b,
                index,
            } if (t, b) == (target, begun) => Some(index),
            _ => None,
        }
    }

    /// The index at which this range froze for the merge `begun` of `target`, if this replica leads
    /// it and knows that all replicas have that entry durably. The entry is committed, so none of
    /// them will ever have another one there.
    pub(crate) fn frozen_on_all(&self, target: RangeId, begun: u64) -> Option<u64> {
        let index = self.frozen_at(target, begun).filter(|_| self.is_leader())?;
        let raft = &self.raw.raft;
        let mut replicas = self.descriptor.as_ref()?.replicas.iter();
        let has = |id: u64| {
            if id == self.id.0 {
                raft.raft_log.persisted >= index
            } else {
                raft.prs().get(id).is_some_and(|p| p.matched >= index)
            }
        };
        replicas.all(|r| has(r.id.0)).then_some(index)
    }

    /// Index of the newest `Freeze` for a merge with `target` that is durable here and not yet applied.
    pub(crate) fn unapplied_freeze(&self, target: RangeId) -> Option<u64> {
        let log = &self.raw.raft.raft_log;
        let (from, to) = (self.applied.index + 1, log.persisted + 1);
        if from >= to {
            return None;
        }
        let context = raft::GetEntriesContext::empty(false);
        let entries = log.slice(from, to, None, context).ok()?;
        let freezes = |entry: &&raft::eraftpb::Entry| {
            let data = entry.get_entry_type() == raft::eraftpb::EntryType::EntryNormal;
            let step = payload::decode(entry.data.clone()).ok().filter(|_| data);
            matches!(step, Some(payload::EntryPayload::Merge(Step::Freeze(f))) if f.target == target.0)
        };
        entries.iter().rev().find(freezes).map(|entry| entry.index)
    }

    /// Proposes to absorb `source`, which is frozen on all its stores at `frozen_at`.
    pub(crate) fn propose_commit(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        begun: u64,
        source: &Replica,
        frozen_at: u64,
    ) {
        let (Some(t), Some(s)) = (&self.descriptor, &source.descriptor) else {
            panic!("range {} merges a range without bounds", self.range);
        };
        assert!(
            source.applied.index >= frozen_at && source.is_frozen(),
            "range {} absorbs {} frozen at {frozen_at}, applied {}",
            t.id,
            s.id,
            source.applied.index
        );
        let commit = Step::Commit(step::Commit {
            begun,
            target_version: t.epoch.version,
            source: Some(s.into()),
            frozen_at,
            clock_ms: source.applied.clock_ms,
        });
        self.propose_step(ctx, commit);
    }

    /// Applies all steps but `Commit`.
    pub(crate) fn apply_merge_step(
        &mut self,
        step: &Step,
        index: u64,
        round: &mut RoundOutput<'_>,
    ) {
        let (group, node) = (self.range.0, self.store());
        tracing::info!(group, ?step, index, %node, "merge");
        let current = self.merging();
        let is_free = matches!(
            current,
            None | Some(MergeRole::Absorbing { aborted: true, .. })
        );
        match step {
            Step::Begin(b) => {
                assert!(is_free, "range {group} begins a merge in {current:?}");
                let absorbing = MergeRole::Absorbing {
                    begun: index,
                    source: RangeId(b.source),
                    source_epoch: Epoch {
                        conf_version: b.source_conf_version,
                        version: b.source_version,
                    },
                    own_epoch: self.epoch(),
                    aborted: false,
                };
                self.persist_merging(Some(absorbing), round);
            }
            Step::Abort(a) => self.apply_abort(a.begun, round),
            Step::Freeze(f) => {
                assert!(is_free, "range {group} freezes in {current:?}");
                // Before any message advertises this commit (lease-ends-first, I8).
                self.cell().clear_lease();
                let frozen = MergeRole::Frozen {
                    target: RangeId(f.target),
                    begun: f.begun,
                    index,
                };
                self.persist_merging(Some(frozen), round);
            }
            Step::Unfreeze(u) => self.apply_unfreeze(u, round),
            Step::Commit(_) => panic!("a commit is applied by the worker"),
        }
        self.lower_barrier();
        round.noted.push(self.range);
    }

    /// Gives up the merge that entry `of` began, and tells the client that asked for it.
    fn apply_abort(&mut self, of: u64, round: &mut RoundOutput<'_>) {
        let mut merging = self.merges.current.clone();
        let Some(MergeRole::Absorbing {
            begun,
            source,
            aborted: aborted @ false,
            ..
        }) = &mut merging
        else {
            panic!("range {} aborts in {:?}", self.range, self.merges.current);
        };
        assert_eq!(*begun, of, "range {} aborts another merge", self.range);
        *aborted = true;
        let source = *source;
        self.persist_merging(merging, round);
        if let Some(waiter) = self.take_merge_waiter() {
            let why = format!(
                "the merge of range {source} into range {} was given up: a replica, or \
                 the leader of range {source}, was not there in time",
                self.range
            );
            let error = RequestError::busy(why, 500);
            round
                .completions
                .push((waiter.sink, waiter.token, Err(error)));
        }
    }

    /// Lets a range serve again whose merge was given up.
    fn apply_unfreeze(&mut self, u: &step::Unfreeze, round: &mut RoundOutput<'_>) {
        if let Some(MergeRole::Frozen { target, begun, .. }) = self.merges.current {
            assert!(
                (target.0, begun) == (u.target, u.begun) || bugs::active(Bug::AbortOfAnotherMerge),
                "range {}: frozen for {target} {begun}, unfrozen for {u:?}",
                self.range
            );
            self.persist_merging(None, round);
        }
        let mut d = self.expect_descriptor().clone();
        // This range was never frozen, because it absorbs another range itself. That merge
        // goes on: this new version must not look like its end.
        if let Some(MergeRole::Absorbing { own_epoch, .. }) = &mut self.merges.current
            && *own_epoch == d.epoch
        {
            own_epoch.version += 1;
            self.persist_merging(self.merges.current.clone(), round);
        }
        d.epoch.version += 1;
        meta::put_descriptor(&mut round.batch, self.id, &d);
        self.set_descriptor(d);
        self.read_locks_again();
    }

    /// Adopts the role in a merge that the state engine has stored.
    pub(crate) fn set_merging(&mut self, merging: Option<MergeRole>) {
        self.merges.released = false;
        self.raw.mut_store().set_merging(merging.clone());
        self.merges.current = merging;
    }

    fn persist_merging(&mut self, merging: Option<MergeRole>, round: &mut RoundOutput<'_>) {
        match &merging {
            Some(m) => round.batch.put(meta::merging_key(self.range), m.encode()),
            None => round.batch.delete(meta::merging_key(self.range)),
        }
        self.set_merging(merging);
    }

    /// The commit of a merge, if it is the next entry to apply.
    pub(crate) fn next_commit(&self) -> Option<step::Commit> {
        let entry = self
            .unapplied()
            .front()
            .filter(|_| !self.has_chunks_to_write())?;
        if !payload::is_merge_commit(entry) {
            return None;
        }
        match payload::decode(entry.data.clone()) {
            Ok(payload::EntryPayload::MergeCommit(commit)) => Some(commit),
            other => panic!(
                "range {} entry {}: {other:?}: the raft log is corrupt",
                self.range, entry.index
            ),
        }
    }

    /// Applies `commit`, the next entry, into `batch`. The store's replica of the source has
    /// applied its freeze, and has no readers any more.
    pub(crate) fn absorb(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        commit: &step::Commit,
        source: &RangeDescriptor,
        batch: &mut WriteBatch,
        completions: &mut Completions,
    ) {
        let entry = self.begin_next_entry().expect("the commit is next");
        let mut union = self.expect_descriptor().clone();
        assert!(
            matches!(self.merges.current, Some(MergeRole::Absorbing { begun, source: s, aborted: false, .. })
                if begun == commit.begun && s == source.id),
            "range {} commits {commit:?} in {:?}",
            self.range,
            self.merges.current
        );
        assert_eq!(
            (union.epoch.version, &union.end),
            (commit.target_version, &source.start),
            "range {}: version and end differ from those that the merge was decided by",
            self.range
        );
        // A reader of the old bounds must not validate (lease-ends-first, I8).
        self.cell().clear_lease();
        union.end = source.end.clone();
        union.epoch.version = union.epoch.version.max(source.epoch.version) + 1;
        self.raise_clock(commit.clock_ms);
        self.set_merging(None);
        batch.delete(meta::merging_key(self.range));
        meta::put_descriptor(batch, self.id, &union);
        let ranges = [source.id, self.range];
        copy_mark::inherit(&**ctx.engine, batch, ranges, self.applied.index);
        batch.put(meta::applied_key(self.range), self.applied.encode());
        if let Some(waiter) = self.take_merge_waiter() {
            completions.push((waiter.sink, waiter.token, Ok(ranges_reply(&[&union]))));
        }
        self.lower_barrier();
        self.set_descriptor(union);
        self.read_locks_again();
        self.end_entry(ctx, &entry, completions);
    }

    /// Answers a repeated request for a finished merge.
    pub(crate) fn merged_already(&self, waiter: ReceivedRequest) {
        let d = self.expect_descriptor();
        waiter.complete(Ok(ranges_reply(&[d])));
    }

    fn take_merge_waiter(&mut self) -> Option<ReceivedRequest> {
        self.lead_mut()?.merge.take()?.waiter
    }
}

impl MergeDriver {
    /// The leadership is lost. The next leader continues the merge or aborts it.
    pub(crate) fn abandon(self, range: RangeId) {
        if let Some(waiter) = self.waiter {
            waiter.complete(Err(RequestError::OutcomeUnknown(format!(
                "range {range} lost its leader during a merge"
            ))));
        }
    }
}
