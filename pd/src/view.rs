//! The cluster at one instant, as the schedulers and the planner see it.
//!
//! Running operators count as finished: a range with an operator has the leader and the replicas
//! that are the operator's goal. So a later decision never repeats an earlier one.

use crate::config::{Config, ReplicationMode};
use crate::operator::{OperatorGoal, OperatorProposal, SchedulerKind};
use bytes::Bytes;
use rangekv_proto::PLACEMENT_RANGE;
use rangekv_proto::internal::TransactionLoad;
use rangekv_proto::{RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The cluster at one instant, as the schedulers and the planner see it.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// Stores that are registered and not removed, and stores that hold replicas but have not
    /// registered yet.
    pub stores: Vec<StoreView>,
    /// All known ranges, in key order.
    pub ranges: Vec<RangeView>,
    /// The current configuration: limits, tolerances and switches.
    pub config: Config,
    /// Some keys lie in no known range, as after a split or an election. Sums over all ranges are then too low.
    pub is_partial: bool,
}

/// A store as a scheduler sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoreView {
    /// Never given again, also when the store is removed.
    pub id: StoreId,
    /// The store's name, for the schedulers' reasons.
    pub name: String,
    /// Its [zone](crate::zones); empty = none.
    pub zone: String,
    /// The store has sent a heartbeat within `store-silent-after`, and is not about to stop.
    pub live: bool,
    /// The store has been silent for `max-store-down-time`: its replicas are replaced.
    pub lost: bool,
    /// The store has been told that it may stop, and has not come back yet.
    pub has_stop_lease: bool,
    /// The store is being emptied.
    pub draining: bool,
    /// The name of the store that is to get its replicas, and may not have joined yet; empty = any store.
    pub successor: String,
    /// How many bytes of further replicas the store's disk can take; 0 = it is too full for any.
    pub spare_bytes: u64,
    /// Whether its disk has the space that a leader needs.
    pub disk: FreeSpaceLevel,
    /// The store uses most of the processor time that it may use, or one of its workers most of a core.
    pub is_busy: bool,
    /// For how long it has been busy without a break.
    pub busy_ms: u64,
    /// A large snapshot is arriving, and takes a part of its usual `spare_bytes`.
    pub is_staging: bool,
    /// The store is a placement node: it may hold range 1 and nothing else.
    pub placement: bool,
    /// Why the store counts as slow, and is to lead no data; `None` = it doesn't.
    pub slow: Option<String>,
    /// The store is slow as well. It gets no more leaders.
    pub is_slow_too: bool,
}

/// The level of free space on a store's disk, from best to worst. `leader/disks.rs` has the thresholds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum FreeSpaceLevel {
    /// The store may lead.
    #[default]
    Enough,
    /// The store still takes all writes, but may soon be full.
    Low,
    /// Where the store leads, writes that may add data are refused.
    Full,
}

impl StoreView {
    /// Whether leaders may move to the store.
    pub fn can_lead(&self) -> bool {
        self.can_lead_but_for_disk() && self.disk == FreeSpaceLevel::Enough
    }

    /// As [`can_lead`](Self::can_lead), whatever space its disk has.
    pub fn can_lead_but_for_disk(&self) -> bool {
        self.live && !self.draining && self.slow.is_none() && !self.is_slow_too
    }
}

/// A range as a scheduler sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeView {
    /// Bounds, epoch and members.
    pub range: RangeDescriptor,
    /// The store that leads the range; `None` = no store reports that it does.
    pub leader: Option<StoreId>,
    /// The goal of the running operator.
    pub goal: Option<OperatorGoal>,
    /// The source of the running operator.
    pub goal_of: Option<SchedulerKind>,
    /// The leader was moved not long ago, and should stay unless a move is necessary.
    pub cooling: bool,
    /// That was because a person wanted it.
    pub led_by_hand: bool,
    /// An operator on the range failed not long ago. The range is left alone.
    pub backing_off: bool,
    /// A split for its size failed not long ago.
    pub is_unsplittable: bool,
    /// A person changed the range not long ago. It is only repaired.
    pub held: bool,
    /// The range's bounds have just changed, and its load has not been measured since.
    pub reshaped: bool,
    /// Twice its load might be too much for its leader.
    pub is_loaded: bool,
    /// It was split or loaded less than `range-merge-after` ago.
    pub was_needed: bool,
    /// A person wanted the range to begin where it does, and that [still counts](crate::boundary_hints).
    pub split_by_hand: bool,
    /// Replicas that lag or are down, according to the leader.
    pub lagging: BTreeSet<ReplicaId>,
    /// For how long one of them has lagged.
    pub lag_ms: u64,
    /// Its stores that build search indexes. They get its leader only if the move is necessary.
    pub indexing: BTreeSet<StoreId>,
    /// Approximate size.
    pub size_bytes: u64,
    /// Reads per second, averaged.
    pub reads: u64,
    /// Writes per second, averaged.
    pub writes: u64,
    /// A key that divides the load; empty = none is known.
    pub load_key: Bytes,
    /// The part of the range's work that a split at `load_key` would leave to transactions across ranges.
    pub divided_percent: u64,
    /// For some time, the load has been a burden to the leader or at or above `range-split-qps`, and a split would have
    /// divided little of it.
    pub hot: bool,
    /// The requests that use several keys.
    pub transactions: TransactionLoad,
    /// Splits by load have just been [undone](crate::split_undo), and are not tried again yet.
    pub is_kept_whole: bool,
    /// The boundary at the range's start [slows the load down](crate::split_undo).
    pub is_split_harmful: bool,
    /// Ranges were merged for the sake of a load that may come back.
    pub was_merged_for_load: bool,
    /// A trial has made that boundary, and has failed.
    pub is_split_failed: bool,
    /// Its leader belongs on [one store with others](crate::affinity).
    pub is_colocated: bool,
    /// [`may_send_large_snapshot`](Self::may_send_large_snapshot), at the start of the round.
    pub is_copying: bool,
    /// It has a learner, and an operator on it has ended in this term. So the learner is no move of an earlier term.
    pub has_abandoned_learner: bool,
}

impl ClusterView {
    /// All ranges but range 1, in key order.
    pub fn data_ranges(&self) -> impl Iterator<Item = &RangeView> {
        self.ranges.iter().filter(|r| r.range.id != PLACEMENT_RANGE)
    }

    /// The ranges that have a replica on `store`.
    pub fn ranges_on(&self, store: StoreId) -> impl Iterator<Item = &RangeView> {
        let is_there = move |r: &&RangeView| r.range.replica_on(store).is_some();
        self.ranges.iter().filter(is_there)
    }

    /// The sum of a metric over the data ranges.
    pub fn sum(&self, metric: impl Fn(&RangeView) -> u64) -> u64 {
        self.data_ranges().map(metric).sum()
    }

    /// The part of all requests that are transactions across ranges, from 0 to 1.
    pub fn cross_range_share(&self) -> f64 {
        let crossing = self.sum(|r| r.transactions.cross_range_per_minute);
        crossing as f64 / (self.sum(RangeView::local_qps) * 60 + crossing).max(1) as f64
    }

    /// The number of ranges with fewer healthy voters than their target.
    pub fn under_replicated(&self) -> usize {
        let is_short = |range: &&RangeView| {
            let voters = range.voters().filter(|r| r.role == ReplicaRole::Voter);
            let healthy = voters.filter(|r| range.is_healthy(&self.stores, r.store));
            healthy.count() < self.target(range)
        };
        self.ranges.iter().filter(is_short).count()
    }

    /// Adds `proposals` to the view as running operators.
    pub fn assume(&mut self, proposals: &[OperatorProposal]) {
        for proposal in proposals {
            let mut ranges = self.ranges.iter_mut();
            if let Some(range) = ranges.find(|r| r.range.id == proposal.range) {
                range.goal = Some(proposal.goal.clone());
                range.goal_of = Some(proposal.scheduler);
            }
        }
    }

    /// The store with this id, unless it was removed.
    pub fn store(&self, id: StoreId) -> Option<&StoreView> {
        find(&self.stores, id)
    }

    /// The store with this name, unless it was removed.
    pub fn store_named(&self, name: &str) -> Option<&StoreView> {
        self.stores.iter().find(|s| s.name == name)
    }

    /// The range with this id.
    pub fn range(&self, id: RangeId) -> Option<&RangeView> {
        self.ranges.iter().find(|r| r.range.id == id)
    }

    /// The name of a store.
    pub fn name(&self, id: StoreId) -> String {
        name(&self.stores, id)
    }

    /// Whether the replicas on `store` must be replaced.
    pub fn is_lost(&self, store: StoreId) -> bool {
        self.store(store).is_none_or(|s| s.lost)
    }

    /// Whether `store` is being emptied.
    pub fn is_draining(&self, store: StoreId) -> bool {
        self.store(store).is_some_and(|s| s.draining)
    }

    /// The disk space of `store`. A removed store has none.
    pub fn disk(&self, store: StoreId) -> FreeSpaceLevel {
        self.store(store).map_or(FreeSpaceLevel::Full, |s| s.disk)
    }

    /// Stores to which leaders may move.
    pub fn can_lead(&self) -> impl Iterator<Item = StoreId> {
        let able = self.stores.iter().filter(|s| s.can_lead());
        able.map(|s| s.id)
    }

    /// Stores that hold data: all except placement nodes.
    pub fn data_stores(&self) -> impl Iterator<Item = &StoreView> {
        self.stores.iter().filter(|s| !s.placement)
    }

    /// Stores to which leaders of data ranges may move: those of `leader-zone`, if one of them can lead.
    pub fn can_lead_data(&self) -> impl Iterator<Item = StoreId> {
        let is_anywhere = self.can_lead_in_zone().next().is_none();
        let able = self
            .data_stores()
            .filter(move |s| s.can_lead() && (is_anywhere || self.is_in_leader_zone(s)));
        able.map(|s| s.id)
    }

    /// Whether range 1 belongs on placement nodes: there are some, and not all of them are
    /// draining. Silent and lost placement nodes count too.
    pub fn has_placement_nodes(&self) -> bool {
        self.stores.iter().any(|s| s.placement && !s.draining)
    }

    /// Whether the role of `store` allows it to hold a replica of `range`. A placement node holds
    /// no data, and range 1 lies on placement nodes as soon as there are any.
    pub fn belongs(&self, range: RangeId, store: StoreId) -> bool {
        // A removed store counts as suitable: its replicas are replaced for another reason.
        self.store(store).is_none_or(|it| self.suits(range, it))
    }

    fn suits(&self, range: RangeId, store: &StoreView) -> bool {
        if range == PLACEMENT_RANGE {
            store.placement || !self.has_placement_nodes()
        } else {
            !store.placement
        }
    }

    /// The stores that determine how many voters `range` can have: those on which it belongs. While
    /// range 1 is moving to placement nodes, all stores count.
    fn eligible_stores(&self, range: &RangeView) -> impl Iterator<Item = &StoreView> {
        let id = range.range.id;
        let all = id == PLACEMENT_RANGE && !range.voters().all(|r| self.belongs(id, r.store));
        let stores = self.stores.iter();
        stores.filter(move |s| all || self.suits(id, s))
    }

    /// Leaders per store, counting running operators as finished. A store without leaders has 0.
    pub fn leaders(&self) -> BTreeMap<StoreId, u64> {
        self.count(|range| range.expected_leader().into_iter().collect())
    }

    /// Replicas per store, counting running operators as finished.
    pub fn replicas(&self) -> BTreeMap<StoreId, u64> {
        self.count(|range| range.expected_replicas().into_iter().collect())
    }

    /// Number of replicas that each store is receiving.
    pub fn arriving(&self) -> BTreeMap<StoreId, u64> {
        self.count(RangeView::arriving)
    }

    /// Number of leader transfers that may start, beside the running ones.
    pub fn transfers_left(&self) -> u64 {
        let moving = |r: &&RangeView| matches!(r.goal, Some(OperatorGoal::Lead(_)));
        let moving = self.ranges.iter().filter(moving).count() as u64;
        self.config.leader_transfers_max.saturating_sub(moving)
    }

    fn count(&self, on: impl Fn(&RangeView) -> Vec<StoreId>) -> BTreeMap<StoreId, u64> {
        let mut counts: BTreeMap<StoreId, u64> = self.stores.iter().map(|s| (s.id, 0)).collect();
        for store in self.ranges.iter().flat_map(on) {
            if let Some(count) = counts.get_mut(&store) {
                *count += 1;
            }
        }
        counts
    }

    /// The number of voters that `range` should have. It is odd, unless people choose the members.
    ///
    /// It grows with the stores on which the range belongs. Stores that are down count, and draining ones only if their
    /// successor has yet to join. It does not fall with them (copies-stay): see `kept_voters`. Moving
    /// range 1 to placement nodes never reduces it below three voters.
    pub fn target(&self, range: &RangeView) -> usize {
        let Some(factor) = self.factor(range) else {
            return range.voters().count().max(1);
        };
        let id = range.range.id;
        // A store and its successor count as one.
        let is_replaced = |s: &&StoreView| {
            s.draining && self.suits(id, s) && self.store_named(&s.successor).is_some()
        };
        let replaced = self.stores.iter().filter(is_replaced).count();
        let all = self.eligible_stores(range).count().saturating_sub(replaced);
        let is_awaited = |name: &str| !name.is_empty() && self.store_named(name).is_none();
        let stays = |s: &&StoreView| !s.draining || is_awaited(&s.successor);
        let staying = self.stores.iter().filter(stays);
        let staying = staying.filter(|s| self.suits(id, s)).count();
        let least = factor.replicas(all).min(3);
        let kept = self.kept_voters(range).min(factor.replicas_max());
        factor.replicas(staying).max(least).max(kept)
    }

    /// The setting for the voters of `range`; `None` = its members are chosen by hand.
    fn factor(&self, range: &RangeView) -> Option<ReplicationMode> {
        if range.range.id == PLACEMENT_RANGE {
            self.config.placement_replicas
        } else {
            Some(self.config.replication_factor)
        }
    }

    /// The number of voters below which `range` falls only if a person lowers its factor.
    ///
    /// Invariant copies-stay: a store that leaves never costs a range a copy on another store. The range remembers its own
    /// factor, because the voter of a draining or removed store stays a member until it is replaced. Two removed voters
    /// are dropped together: that costs no copy, and the smaller majority survives one more failure.
    fn kept_voters(&self, range: &RangeView) -> usize {
        let (id, voters) = (range.range.id, range.voters().count());
        // An even number was made by hand, or in the middle of a move.
        if voters.is_multiple_of(2) {
            return 0;
        }
        let is_copy = |r: &&Replica| self.store(r.store).is_some() && self.belongs(id, r.store);
        let kept = range.voters().filter(is_copy).count() | 1;
        // On the stores of the data, range 1 need not survive more than the data does.
        let follows_data = id == PLACEMENT_RANGE
            && !self.has_placement_nodes()
            && self.factor(range) == Some(ReplicationMode::Auto);
        if follows_data {
            kept.min(self.config.replication_factor.replicas_max())
        } else {
            kept
        }
    }

    /// Whether a range with more voters than its target may lose some. It keeps at least three,
    /// unless a factor is 1 or there is only one store.
    pub fn may_shrink_to(&self, range: &RangeView, target: usize) -> bool {
        let factors = [self.factor(range), Some(self.config.replication_factor)];
        let one = factors.contains(&Some(ReplicationMode::Fixed(1)));
        target >= 3 || one || self.eligible_stores(range).count() == 1
    }
}

/// The store with this id.
pub fn find(stores: &[StoreView], id: StoreId) -> Option<&StoreView> {
    // Only stores that have not registered are out of order.
    match stores.binary_search_by_key(&id, |s| s.id) {
        Ok(at) => Some(&stores[at]),
        Err(_) => stores.iter().find(|s| s.id == id),
    }
}

/// The name of store `id`. A removed store is named by its number.
pub fn name(stores: &[StoreView], id: StoreId) -> String {
    match find(stores, id) {
        Some(store) => store.name.clone(),
        None => format!("store {id} (removed)"),
    }
}

/// The disk space that a store needs for a snapshot of this size. A compaction rewrites the snapshot before it frees anything. For a small
/// one, the disk's reserve covers that.
pub fn snapshot_disk_bytes(size_bytes: u64) -> u64 {
    size_bytes.saturating_add(size_bytes.saturating_sub(256 << 20))
}

impl RangeView {
    /// Whether a copy of the range takes long enough to matter.
    pub fn is_large(&self) -> bool {
        self.size_bytes > 64 << 20
    }

    /// Whether the range is large, and lags on a live store. A store with too little space for a snapshot needs a split instead.
    pub fn may_send_large_snapshot(&self, stores: &[StoreView]) -> bool {
        let takes =
            |s: &StoreView| s.is_staging || s.spare_bytes > snapshot_disk_bytes(self.size_bytes);
        let lags = |r: &&Replica| self.lagging.contains(&r.id);
        let lagging = self.range.replicas.iter().filter(lags);
        let mut receivers = lagging.filter_map(|r| find(stores, r.store));
        self.is_large() && receivers.any(|s| s.live && takes(s))
    }

    /// Requests per second.
    pub fn qps(&self) -> u64 {
        self.reads + self.writes
    }

    /// Requests per second that use several keys, here or in other ranges too.
    pub fn multi_key_qps(&self) -> u64 {
        let load = &self.transactions;
        load.local_reads + load.local_writes + load.parts
    }

    /// Requests per second that use no other range.
    pub fn local_qps(&self) -> u64 {
        self.qps().saturating_sub(self.transactions.parts)
    }

    /// Whether the running operator may be interrupted for a more urgent one.
    pub fn goal_can_wait(&self) -> bool {
        self.goal_of.is_some_and(SchedulerKind::can_wait)
    }

    /// The leader after the running operator has finished.
    pub fn expected_leader(&self) -> Option<StoreId> {
        match &self.goal {
            Some(OperatorGoal::Lead(to)) => Some(*to),
            _ => self.leader,
        }
    }

    /// The voters' stores after the running operator has finished.
    pub fn expected_voters(&self) -> BTreeSet<StoreId> {
        match &self.goal {
            Some(OperatorGoal::Place { voters, .. }) => voters.clone(),
            _ => self.voter_stores(),
        }
    }

    /// The stores of all replicas after the running operator has finished.
    pub fn expected_replicas(&self) -> BTreeSet<StoreId> {
        match &self.goal {
            Some(OperatorGoal::Place { voters, learners }) => voters | learners,
            _ => self.stores(),
        }
    }

    /// Stores that are receiving a new replica.
    pub fn arriving(&self) -> Vec<StoreId> {
        let Some(OperatorGoal::Place { voters, learners }) = &self.goal else {
            return Vec::new();
        };
        let there = |s: &StoreId| {
            let replica = self.range.replica_on(*s);
            replica.is_some_and(|r| r.role != ReplicaRole::Learner || !self.lagging.contains(&r.id))
        };
        Vec::from_iter(voters.union(learners).filter(|s| !there(s)).copied())
    }

    /// The voters. In a joint configuration: those of the incoming configuration.
    pub fn voters(&self) -> impl Iterator<Item = &Replica> {
        let votes =
            |r: &&Replica| matches!(r.role, ReplicaRole::Voter | ReplicaRole::IncomingVoter);
        self.range.replicas.iter().filter(votes)
    }

    /// The stores of the [`voters`](Self::voters).
    pub fn voter_stores(&self) -> BTreeSet<StoreId> {
        self.voters().map(|r| r.store).collect()
    }

    /// The stores of all replicas.
    pub fn stores(&self) -> BTreeSet<StoreId> {
        self.range.replicas.iter().map(|r| r.store).collect()
    }

    /// Replicas that receive the log and have no vote.
    pub fn learners(&self) -> impl Iterator<Item = &Replica> {
        let all = self.range.replicas.iter();
        all.filter(|r| r.role == ReplicaRole::Learner)
    }

    /// Whether `store` is live and its replica keeps up (healthy-means-caught-up).
    pub fn is_healthy(&self, stores: &[StoreView], store: StoreId) -> bool {
        let keeps_up = |r: &Replica| !self.lagging.contains(&r.id);
        find(stores, store).is_some_and(|s| s.live)
            && self.range.replica_on(store).is_some_and(keeps_up)
    }
}
