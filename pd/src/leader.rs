//! The leader of the placement driver: builds soft state from heartbeats, and replies to them.
//!
//! It lives on the store that leads range 1, and starts empty in each term. State from an earlier
//! term could be long out of date.
//!
//! - A store that is not registered, was removed, or runs on another data directory than the
//!   registered one gets an error. Its heartbeat changes nothing.
//! - A heartbeat may be overtaken by later ones of its store. What they have said of a range then stands.
//! - Nothing is scheduled until a majority of the registered stores has reported every range that
//!   it leads. Before that, ranges would seem to have no leader although they have one.
//! - A scheduler's proposal becomes an operator. Its steps are sent one at a time to the store that
//!   leads the range, in the replies to that store's heartbeats. A lost step is sent again.
//!
//! **To drive it** (`node/src/placement/leader.rs` does): keep one [`DriverLeaderState`] per
//! store. For each `PeerCall::Heartbeat` that reaches the store:
//! 1. Read the placement state through range 1 *in the term in which the store believes that it
//!    leads range 1*. The reply proves that it does.
//! 2. Call [`DriverLeaderState::heartbeat`] with the monotonic time in ms, and send back the result.
//! 3. Send [`DriverLeaderState::version_to_raise`] to range 1.
//!
//! At the other end, [`HeartbeatClient::reply`](crate::heartbeat::HeartbeatClient::reply) returns the
//! orders. For each order:
//! 1. Send [`StepCommand::ids_needed`] to range 1.
//! 2. Send [`StepCommand::request`] to this store's own replica.
//! 3. Pass the outcome to [`HeartbeatClient::outcome`](crate::heartbeat::HeartbeatClient::outcome).
//!
//! The leader has no thread and no timer.

mod can_stop;
mod disks;
mod manual_operators;
mod status;

pub use can_stop::StoreStopVerdict;
pub use disks::{BALANCE_SPARE_BYTES, DISK_FREE_BYTES_MIN, LOW_BYTES as DISK_LOW_BYTES};
pub use manual_operators::STOPPED_BY_HAND;
pub use status::{DrainProgress, SchedulerStatus};

use crate::catch_up::{CatchUpProgress, CatchUpTracker};
use crate::config::Config;
use crate::move_progress::{MoveProgress, MoveTracker};
use crate::operator::{
    Operator, OperatorGoal, OperatorId, OperatorProposal, OperatorState, SchedulerKind, StepCommand,
};
use crate::operator_table::{BackoffScope, OperatorTable};
use crate::routes::ReportedRoutes;
use crate::schedule::split_ranges::{BURDEN_QPS_MIN, BUSY_PERCENT, DIVIDED_PERCENT_MAX, is_loaded};
use crate::schedule::{self, SkipReason};
use crate::sentinel_master::SentinelMasters;
use crate::slow_store::SlowStoreDetector;
use crate::split_undo::HarmfulSplitDetector;
use crate::state::{StoreRole, StoreState, check_incarnation};
use crate::view::{ClusterView, FreeSpaceLevel, RangeView, StoreView};
use crate::{boundary_hints, version};
use bytes::Bytes;
use rangekv_proto::internal::{
    Heartbeat, HeartbeatReply, PlacementState, RangeReport, ReplicaReport, Slowness, StoreRecord,
    TransactionLoad,
};
use rangekv_proto::{
    ClusterVersion, LeaderHint, PLACEMENT_RANGE, RangeDescriptor, RangeId, Replica, ReplicaId,
    ReplicaRole, Route, StoreId,
};
use std::collections::{BTreeMap, BTreeSet};

/// Minimum time between two rounds of the schedulers. A round starts when a heartbeat arrives.
pub const ROUND_MS: u64 = 1_000;

/// Time between two rounds while the cluster is idle and nothing changes.
const IDLE_ROUND_MS: u64 = 10_000;

/// A leader averages the load of a range over this time. Its report takes up to two heartbeats more.
const MEASURED_MS: u64 = 2_000;

/// A heartbeat that is older than a store's last report by this much is taken for one of a new process.
const OVERTAKEN_MS_MAX: u64 = 10_000;

/// For this long after a manual change of a range, the schedulers only repair it.
pub const HELD_MS: u64 = 10 * 60_000;

/// A range is split because of its load only after the load has lasted this long.
pub const HOT_MS: u64 = 10_000;

/// A store's state according to its heartbeats.
#[derive(Clone, Debug, Default)]
pub struct StoreStatus {
    /// When the last heartbeat arrived, in ms of the leader's monotonic clock. Those of a stuck store don't count: it is down.
    pub heard_ms: u64,
    /// Since when they have arrived without a gap of three seconds.
    pub heard_since_ms: u64,
    /// The last heartbeat.
    pub report: Heartbeat,
    /// Whether its disk has enough free space. That depends on the earlier reports, too.
    pub disk: FreeSpaceLevel,
    /// Since when each heartbeat has said that the store is busy.
    pub busy_since_ms: Option<u64>,
}

/// A range's state according to the last report of its leader.
#[derive(Clone, Debug, Default)]
pub struct RangeStatus {
    /// Whether the known leader still reports that it leads the range.
    pub led: bool,
    /// The uptime of the leader's process when it sent this report.
    pub sent_ms: u64,
    /// When it last ceased to report that it leads; 0 = it has not.
    pub unled_ms: u64,
    /// Approximate size.
    pub size_bytes: u64,
    /// Approximate number of records.
    pub keys: u64,
    /// Reads per second.
    pub reads: u64,
    /// Writes per second.
    pub writes: u64,
    /// Replicas that lag or are down.
    pub lagging: BTreeSet<ReplicaId>,
    /// Since when there have been any.
    pub lagging_since_ms: Option<u64>,
    /// Log entries that they miss, as far as that is known.
    pub missed: BTreeMap<ReplicaId, u64>,
    /// A key that divides the load; empty = none is known.
    pub load_key: Bytes,
    /// The part of the range's work that a split at `load_key` would leave to transactions across ranges.
    pub divided_percent: u64,
    /// The requests that use several keys.
    pub transactions: TransactionLoad,
    /// When the range's bounds last changed, as far as this leader knows.
    pub reshaped_ms: u64,
    /// When it was last split or had much load, or else when this leader first heard of it.
    pub needed_ms: u64,
    /// When its leader last changed, and the reads and writes per second before that. They count until the new leader has measured.
    pub handed_over: Option<(u64, (u64, u64))>,
    /// Since when the load has been a burden to the leader, or at or above `range-split-qps`, and a split would have
    /// divided little of it; `None` = that is not so.
    pub hot_since_ms: Option<u64>,
}

/// The soft state of one term.
#[derive(Debug, Default)]
pub struct DriverLeaderState {
    term: u64,
    /// Start of the time for which an unheard store counts as silent.
    began_ms: u64,
    /// When a heartbeat last arrived from any store.
    heard_ms: Option<u64>,
    /// For each store in the registry, the last time at which it was not yet there; 0 = it was there when the term began.
    joined_ms: BTreeMap<StoreId, u64>,
    routes: ReportedRoutes,
    stores: BTreeMap<StoreId, StoreStatus>,
    /// Stores that have reported every range that they lead. After that a store only reports
    /// changes, even after a silence. So one heartbeat is then enough to count it as heard again.
    complete: BTreeSet<StoreId>,
    ranges: BTreeMap<RangeId, RangeStatus>,
    slow: SlowStoreDetector,
    undo: HarmfulSplitDetector,
    sentinel_masters: SentinelMasters,
    /// Some store has said that clients use the nodes as sentinels.
    has_sentinel_clients: bool,
    /// The last round, if it found the cluster idle and no range has been reported since: its time, stores and settings.
    idle: Option<(u64, Vec<StoreView>, Config)>,
    operators: OperatorTable,
    /// Until when the schedulers leave a range as a person arranged it.
    held: BTreeMap<RangeId, u64>,
    /// Two ranges that a person wants to merge, and until when this is tried.
    merge_wanted: Option<(RangeId, RangeId, u64)>,
    /// Largest number of replicas seen on each draining store since it began to drain.
    drains: BTreeMap<StoreId, u64>,
    moves: MoveTracker,
    catching_up: CatchUpTracker,
    rounds: BTreeMap<SchedulerKind, SchedulerStatus>,
    reasons: Vec<SkipReason>,
    round_ms: Option<u64>,
}

impl DriverLeaderState {
    /// Processes a heartbeat and returns the reply. `term` is the term in which this store leads
    /// range 1. `state` is the replicated state that this leader has applied.
    pub fn heartbeat(
        &mut self,
        now_ms: u64,
        term: u64,
        heartbeat: &Heartbeat,
        state: &PlacementState,
    ) -> HeartbeatReply {
        self.enter(now_ms, term);
        let refusal = |error, routes_term| HeartbeatReply {
            error,
            routes_term,
            ..HeartbeatReply::default()
        };
        if term < self.term {
            let why = format!("the placement driver's term is {}, not {term}", self.term);
            return refusal(why, 0);
        }
        if let Err(why) = check_sender(heartbeat, state) {
            return refusal(why, term);
        }
        let config = Config::of(state);
        let silent_ms = now_ms.saturating_sub(self.heard_ms.unwrap_or(now_ms));
        if silent_ms >= config.store_silent_after_ms {
            // Even this process's own store was not heard in this time. So the process itself was
            // paused, and the other stores may not have been silent.
            self.began_ms = now_ms;
            self.stores.clear();
        }
        for record in &state.stores {
            let joined_ms = self.joined_ms.entry(StoreId(record.store));
            joined_ms.or_insert(self.heard_ms.unwrap_or(0));
        }
        self.heard_ms = Some(now_ms);
        self.receive(now_ms, heartbeat, &config);
        let is_old = |last_ms| now_ms.saturating_sub(last_ms) >= ROUND_MS;
        if self.round_ms.is_none_or(is_old) {
            self.round_ms = Some(now_ms);
            self.schedule(now_ms, state, &config);
        }
        self.reply(now_ms, heartbeat, state, &config)
    }

    /// Starts `term`, in which this store leads range 1. The state of an earlier term is dropped.
    pub fn enter(&mut self, now_ms: u64, term: u64) {
        if term > self.term {
            *self = DriverLeaderState {
                term,
                began_ms: now_ms,
                // Operator ids of different terms must differ.
                operators: OperatorTable::above(term << 32),
                ..DriverLeaderState::default()
            };
        }
    }

    /// The term of this soft state; 0 = none yet.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Since when this leader has listened for heartbeats, in ms of its monotonic clock.
    pub fn began_ms(&self) -> u64 {
        self.began_ms
    }

    /// The known routes.
    pub fn routes(&self) -> &ReportedRoutes {
        &self.routes
    }

    /// The last report of `store`.
    pub fn store(&self, store: StoreId) -> Option<&StoreStatus> {
        self.stores.get(&store)
    }

    /// The last report of the leader of `range`.
    pub fn range(&self, range: RangeId) -> Option<&RangeStatus> {
        self.ranges.get(&range)
    }

    /// The leader of `route`, if it still reports that it leads.
    pub fn leader_of(&self, route: &Route) -> Option<LeaderHint> {
        let status = self.ranges.get(&route.range.id)?;
        route.leader.filter(|_| status.led)
    }

    /// Why `store` leads no data, if it is much slower than the others.
    pub fn slowness(&self, store: StoreId) -> Option<&Slowness> {
        self.slow.of(store)
    }

    /// How far the copying of replicas is; `None` if no replica moves.
    pub fn moves(&self) -> Option<MoveProgress> {
        self.moves.progress()
    }

    /// How far `store` has caught up; `None` if it is down, or if its voters miss nothing that is known.
    pub fn catching_up(&self, store: StoreId) -> Option<CatchUpProgress> {
        self.catching_up.progress(store)
    }

    /// The running operators, by range.
    pub fn operators(&self) -> impl Iterator<Item = &Operator> {
        self.operators.running()
    }

    /// Operators that ended in this term, newest last. At most
    /// [`HISTORY_MAX`](crate::operator_table::HISTORY_MAX) are kept.
    pub fn history(&self) -> impl Iterator<Item = &Operator> {
        self.operators.history()
    }

    /// The schedulers' reasons in the last round.
    pub fn reasons(&self) -> &[SkipReason] {
        &self.reasons
    }

    /// Whether `store` has sent a heartbeat within `store-silent-after`.
    pub fn is_live(&self, now_ms: u64, store: StoreId, config: &Config) -> bool {
        self.stores
            .get(&store)
            .is_some_and(|s| now_ms.saturating_sub(s.heard_ms) < config.store_silent_after_ms)
    }

    /// Whether a majority of the registered stores has reported in full.
    pub fn is_ready(&self, state: &PlacementState) -> bool {
        let (complete, needed) = self.complete(state);
        complete >= needed
    }

    /// Whether each range has been reported in this term.
    fn knows_all_ranges(&self, state: &PlacementState) -> bool {
        // Placement nodes have no data ranges until the first store joins.
        let has_data = present(state).any(|s| StoreRole::of(s) == StoreRole::Store);
        !has_data || self.routes.cover_all_keys()
    }

    fn replicas_on(&self, store: StoreId) -> u64 {
        let holds = |route: &&Route| route.range.replica_on(store).is_some();
        self.routes.iter().filter(holds).count() as u64
    }

    /// Whether `store` may be removed from the registry. Refused while it may be up and may hold replicas.
    /// Whether its ranges can spare it is the question of [`stop_check`](Self::stop_check).
    pub fn check_removal(
        &self,
        now_ms: u64,
        store: StoreId,
        state: &PlacementState,
    ) -> Result<(), String> {
        self.is_ready(state).ok_or_else(|| self.not_ready(state))?;
        let holds = self.replicas_on(store);
        let config = Config::of(state);
        let is_live = self.is_live(now_ms, store, &config);
        if holds > 0 && is_live {
            let obstacle = schedule::drain_status::obstacle(&self.view(now_ms, state), store);
            return Err(format!(
                "store {store} is up and holds {holds} replicas; drain it first, or stop it when `rangekv ctl store can-stop` allows that{}",
                obstacle.map_or_default(|why| format!(". Note that {why}"))
            ));
        }
        // A store that this leader has not heard yet may only be late.
        let is_early = now_ms.saturating_sub(self.began_ms) < config.store_silent_after_ms;
        if (is_live || is_early) && (holds > 0 || !self.knows_all_ranges(state)) {
            return Err(format!(
                "store {store} may be up and hold replicas: not all stores and ranges have been reported since the \
                 placement driver's leader took over; try again in a few seconds"
            ));
        }
        Ok(())
    }

    /// The cluster as the schedulers see it.
    pub fn view(&self, now_ms: u64, state: &PlacementState) -> ClusterView {
        let config = Config::of(state);
        let range_view = |route| self.range_view(now_ms, route, &config);
        let mut view = ClusterView {
            stores: self.store_views(now_ms, state, &config),
            ranges: self.routes.iter().map(range_view).collect(),
            config,
            is_partial: !self.knows_all_ranges(state),
        };
        self.undo.inform(now_ms, &mut view.ranges);
        boundary_hints::inform(state.hints.as_ref(), &mut view);
        // A range that is about to be absorbed is as busy as the range that absorbs it.
        for operator in self.operators.running() {
            if let OperatorGoal::Merge(right, _) = operator.goal {
                let mut ranges = view.ranges.iter_mut();
                if let Some(range) = ranges.find(|r| r.range.id == right && r.goal.is_none()) {
                    range.goal = Some(operator.goal.clone());
                    range.goal_of = Some(operator.scheduler);
                }
            }
        }
        view
    }

    /// Since when `store` has been silent, in ms of the leader's monotonic clock. That is never before the term began, or
    /// before the store joined: one that has just joined is not lost.
    fn silent_since_ms(&self, store: StoreId) -> u64 {
        let joined_ms = self.joined_ms.get(&store).copied().or(self.heard_ms);
        let awaited_ms = self.began_ms.max(joined_ms.unwrap_or(0));
        self.stores.get(&store).map_or(awaited_ms, |s| s.heard_ms)
    }

    fn store_views(&self, now_ms: u64, state: &PlacementState, config: &Config) -> Vec<StoreView> {
        let view = |s: &StoreRecord| {
            let id = StoreId(s.store);
            let status = self.stores.get(&id);
            let heard_ms = self.silent_since_ms(id);
            // A store that says that it stops is gone before it is silent.
            let stopping = status.is_some_and(StoreStatus::is_stopping);
            let live = self.is_live(now_ms, id, config) && !stopping;
            StoreView {
                id,
                name: s.name.clone(),
                zone: s.zone.clone(),
                live,
                lost: !live && now_ms.saturating_sub(heard_ms) >= config.max_store_down_ms,
                has_stop_lease: self.has_stop_lease(s, live, state),
                draining: StoreState::of(s) == StoreState::Draining,
                successor: s.successor.clone(),
                spare_bytes: status.map_or(u64::MAX, StoreStatus::spare_bytes),
                disk: status.map_or(FreeSpaceLevel::Enough, |s| s.disk),
                is_busy: status.is_some_and(|s| s.report.busy_percent >= BUSY_PERCENT),
                busy_ms: status
                    .and_then(|s| s.busy_since_ms)
                    .map_or(0, |ms| heard_ms.saturating_sub(ms)),
                is_staging: status.is_some_and(|s| s.report.is_staging),
                placement: StoreRole::of(s) == StoreRole::Placement,
                slow: self.slow.of(id).map(|s| s.why.clone()),
                is_slow_too: self.slow.of(id).is_none() && self.slow.is_next(id, now_ms),
            }
        };
        let mut views: Vec<StoreView> = present(state).map(view).collect();
        // Stores that hold replicas but have not registered count too. If they don't register in
        // time, they are given up like stores that have fallen silent.
        let expected = self.unregistered(state);
        // In a cluster with placement nodes, their role shows in what they hold: a store without
        // data is a placement node.
        let any_placement = views.iter().any(|s| s.placement);
        let has_data = |id| {
            let mut data = self.routes.iter().filter(|r| r.range.id != PLACEMENT_RANGE);
            data.any(|r| r.range.replica_on(id).is_some())
        };
        views.extend(expected.map(|id| StoreView {
            id,
            name: format!("store {id}"),
            lost: now_ms.saturating_sub(self.began_ms) >= config.max_store_down_ms,
            spare_bytes: u64::MAX,
            placement: any_placement && !has_data(id),
            ..StoreView::default()
        }));
        disks::tolerate_low(&mut views);
        views
    }

    /// Members of a new cluster that hold replicas but have not registered yet.
    pub(crate) fn unregistered(&self, state: &PlacementState) -> impl Iterator<Item = StoreId> {
        let registered: BTreeSet<u64> = state.stores.iter().map(|s| s.store).collect();
        let replicas = self.routes.iter().flat_map(|route| &route.range.replicas);
        let unknown = replicas.filter(|r| !registered.contains(&r.store.0));
        BTreeSet::from_iter(unknown.map(|r| r.store)).into_iter()
    }

    fn is_indexing(&self, store: StoreId) -> bool {
        self.store(store).is_some_and(|it| it.report.is_indexing)
    }

    fn range_view(&self, now_ms: u64, route: &Route, config: &Config) -> RangeView {
        let id = route.range.id;
        let status = self.ranges.get(&id).cloned().unwrap_or_default();
        let operator = self.operators.of(id);
        let since = |ms: u64| now_ms.saturating_sub(ms);
        let moved = self.operators.leader_moved(id);
        let moved = moved.filter(|(ms, _)| since(*ms) < config.leader_transfer_cooldown_ms);
        let (reads, writes) = status.rates(now_ms, config);
        let leads_load = |l: LeaderHint| self.is_loaded(l.store, reads + writes, config);
        let is_loaded = route.leader.is_some_and(leads_load);
        let hot_ms = if self.undo.is_trying() { 0 } else { HOT_MS };
        let replicas = &route.range.replicas;
        let stores = replicas.iter().map(|r| r.store);
        RangeView {
            indexing: stores.filter(|it| self.is_indexing(*it)).collect(),
            range: route.range.clone(),
            leader: route.leader.filter(|_| status.led).map(|l| l.store),
            goal: operator.map(|o| o.goal.clone()),
            goal_of: operator.map(|o| o.scheduler),
            cooling: moved.is_some(),
            led_by_hand: moved.is_some_and(|(_, by)| by == SchedulerKind::Manual),
            backing_off: self.operators.back_off(now_ms, id) == Some(BackoffScope::All),
            is_unsplittable: self.operators.back_off(now_ms, id) == Some(BackoffScope::Splits),
            held: self.held.get(&id).is_some_and(|until| now_ms < *until)
                || self.awaits_neighbour(id),
            reshaped: !is_measured(since(status.reshaped_ms), config),
            is_loaded,
            was_needed: is_loaded || since(status.needed_ms) < config.range_merge_after_ms,
            has_abandoned_learner: replicas.iter().any(|r| r.role == ReplicaRole::Learner)
                && self.history().any(|o| o.range == id),
            lag_ms: status.lagging_since_ms.map_or(0, since),
            lagging: status.lagging,
            size_bytes: status.size_bytes,
            reads,
            writes,
            load_key: status.load_key,
            hot: status.hot_since_ms.is_some_and(|ms| since(ms) >= hot_ms),
            divided_percent: status.divided_percent,
            transactions: status.transactions,
            // The rest needs the replicated state or the other ranges, and no step of an operator depends on it.
            ..RangeView::default()
        }
    }

    fn is_loaded(&self, leader: StoreId, qps: u64, config: &Config) -> bool {
        let busy_percent = self.store(leader).map_or(0, |s| s.report.busy_percent);
        is_loaded(qps, busy_percent, config.range_split_qps)
    }

    fn receive(&mut self, now_ms: u64, heartbeat: &Heartbeat, config: &Config) {
        let store = StoreId(heartbeat.store);
        let before = self.stores.get(&store).map(|s| s.disk);
        let heard_ms = self.silent_since_ms(store);
        let is_steady = |s: &&StoreStatus| now_ms < s.heard_ms + 3_000;
        let steady = self.stores.get(&store).filter(is_steady);
        let busy_since_ms = self.stores.get(&store).and_then(|s| s.busy_since_ms);
        let status = StoreStatus {
            heard_since_ms: steady.map_or(now_ms, |s| s.heard_since_ms),
            disk: disks::judge(heartbeat.disk_used_bytes, heartbeat.disk_free_bytes, before),
            heard_ms: if heartbeat.stuck { heard_ms } else { now_ms },
            report: heartbeat.clone(),
            busy_since_ms: (heartbeat.busy_percent >= BUSY_PERCENT)
                .then(|| busy_since_ms.unwrap_or(now_ms)),
        };
        self.stores.insert(store, status);
        self.has_sentinel_clients |= heartbeat.has_sentinel_clients;
        self.sentinel_masters
            .hear(now_ms, &heartbeat.announced_masters);
        if let Some(said) = &heartbeat.slow {
            self.slow.adopt(store, said);
        }
        if heartbeat.full {
            self.complete.insert(store);
        }
        if heartbeat.full || !heartbeat.ranges.is_empty() {
            self.idle = None;
        }
        for report in &heartbeat.ranges {
            self.receive_report(now_ms, heartbeat, report, config);
        }
        for outcome in &heartbeat.outcomes {
            let id = OperatorId(outcome.operator);
            self.operators.outcome(now_ms, id, &outcome.error);
        }
        if heartbeat.full {
            let led = heartbeat.ranges.iter().flat_map(|r| &r.range);
            let led = BTreeSet::from_iter(led.map(|range| range.id));
            for (id, status) in &mut self.ranges {
                let leader = self.routes.get(*id).and_then(|r| r.leader);
                let was_led = status.led && leader.is_some_and(|l| l.store == store);
                if was_led && !led.contains(&id.0) && !status.is_newer_than(heartbeat) {
                    (status.led, status.unled_ms) = (false, now_ms);
                    status.sent_ms = heartbeat.uptime_ms;
                }
            }
        }
    }

    fn receive_report(
        &mut self,
        now_ms: u64,
        heartbeat: &Heartbeat,
        report: &RangeReport,
        config: &Config,
    ) {
        let Some(range) = report.range.as_ref().map(RangeDescriptor::from) else {
            return;
        };
        // Accept a report only from the leader itself, and only if its store has a replica of the range.
        let (store, term) = (StoreId(heartbeat.store), report.term);
        if StoreId(report.leader_store) != store || range.replica_on(store).is_none() {
            return;
        }
        let hint = LeaderHint { store, term };
        let version = |routes: &ReportedRoutes| routes.get(range.id).map(|r| r.range.epoch.version);
        let before = version(&self.routes);
        let led_before = self.routes.get(range.id).and_then(|r| r.leader);
        let superseded = self.routes.merge(&range, Some(hint));
        let mut absorbed_needed_ms = None;
        for gone in superseded {
            absorbed_needed_ms =
                absorbed_needed_ms.max(self.ranges.remove(&gone).map(|s| s.needed_ms));
            self.held.remove(&gone);
            self.operators.range_gone(now_ms, gone);
        }
        // Ignore load and lag from a leader that has been replaced, or that has sent a later report.
        let known = self.ranges.get(&range.id);
        let is_late = led_before == Some(hint) && known.is_some_and(|s| s.is_newer_than(heartbeat));
        if self.routes.get(range.id).and_then(|route| route.leader) == Some(hint) && !is_late {
            let busy = report.is_burden || report.reads + report.writes >= config.range_split_qps;
            let busy = busy && report.divided_percent <= DIVIDED_PERCENT_MAX;
            let hot_since_ms = known.and_then(|s| s.hot_since_ms).unwrap_or(now_ms);
            let lagging_since_ms = known.and_then(|s| s.lagging_since_ms).unwrap_or(now_ms);
            let same_bounds = known.filter(|_| before == version(&self.routes));
            let is_split = before != version(&self.routes) && absorbed_needed_ms.is_none();
            let is_needed = is_split || self.is_loaded(store, report.reads + report.writes, config);
            let needed_ms = known.filter(|_| !is_needed).map_or(now_ms, |s| s.needed_ms);
            let handed_over = if led_before.is_some_and(|l| l.store != store) {
                known.map(|s| (now_ms, s.rates(now_ms, config)))
            } else {
                known.and_then(|s| s.handed_over)
            };
            let missed = report.missed.iter();
            let status = RangeStatus {
                needed_ms: needed_ms.max(absorbed_needed_ms.unwrap_or(0)),
                handed_over,
                led: true,
                sent_ms: heartbeat.uptime_ms,
                unled_ms: 0,
                lagging_since_ms: (!report.lagging.is_empty()).then_some(lagging_since_ms),
                size_bytes: report.size_bytes,
                keys: report.keys,
                reads: report.reads,
                writes: report.writes,
                lagging: report.lagging.iter().copied().map(ReplicaId).collect(),
                missed: missed.map(|m| (ReplicaId(m.replica), m.entries)).collect(),
                load_key: report.load_key.clone(),
                divided_percent: report.divided_percent,
                transactions: report.transactions.unwrap_or_default(),
                reshaped_ms: same_bounds.map_or(now_ms, |s| s.reshaped_ms),
                hot_since_ms: busy.then_some(hot_since_ms),
            };
            self.ranges.insert(range.id, status);
        }
    }

    fn schedule(&mut self, now_ms: u64, state: &PlacementState, config: &Config) {
        let size_bytes = |range| self.ranges.get(&range).map_or(0, |r| r.size_bytes);
        self.operators.time_out(now_ms, size_bytes);
        self.held.retain(|_, until| now_ms < *until);
        self.note_drains(state);
        if !self.is_ready(state) {
            self.idle = None;
            self.reasons = vec![SkipReason {
                scheduler: SchedulerKind::Manual,
                range: None,
                text: self.not_ready(state),
            }];
            return;
        }
        self.continue_merge(now_ms, state);
        let mut stores = self.store_views(now_ms, state, config);
        let (reports, overloaded) = (&self.stores, self.overloaded(&stores));
        let pace = |store| {
            let status = reports.get(&store).filter(|_| !overloaded.contains(&store));
            status?.report.pace.as_ref()
        };
        self.slow.judge(now_ms, &stores, config, pace);
        self.keep_leaders_from_slow(now_ms);
        for store in &mut stores {
            // The free space of a disk never stands still.
            store.spare_bytes = store.spare_bytes.min(1);
            store.slow = self.slow.of(store.id).map(|s| s.why.clone());
        }
        let pause_ms = IDLE_ROUND_MS.min(config.range_merge_after_ms);
        let is_same = |it: &(u64, Vec<StoreView>, Config)| {
            now_ms < it.0 + pause_ms && stores == it.1 && *config == it.2
        };
        if !self.idle.as_ref().is_some_and(is_same) {
            let view = self.run_schedulers(now_ms, state, config);
            self.idle = self.is_idle(&view).then_some((now_ms, stores, view.config));
        }
    }

    /// The busy stores that lead clearly more than their share. They are slow for a reason that splits and the balancers remove.
    fn overloaded(&self, stores: &[StoreView]) -> BTreeSet<StoreId> {
        let mut led = BTreeMap::from_iter(stores.iter().filter(|s| s.is_busy).map(|s| (s.id, 0)));
        let mut all_qps = 0;
        for (id, status) in self.ranges.iter().filter(|(_, s)| s.reads + s.writes > 0) {
            all_qps += status.reads + status.writes;
            let route = self.routes.get(*id);
            if let Some(sum) = route.and_then(|r| led.get_mut(&r.leader?.store)) {
                *sum += status.reads + status.writes;
            }
        }
        led.retain(|_, qps| *qps >= BURDEN_QPS_MIN && *qps * stores.len() as u64 > all_qps * 5 / 4);
        led.into_keys().collect()
    }

    /// Whether the next seconds can bring no decision unless a store reports a change.
    fn is_idle(&self, view: &ClusterView) -> bool {
        let waits = |r: &RangeView| {
            r.goal.is_some() || r.cooling || r.backing_off || r.reshaped || !r.lagging.is_empty()
        };
        view.sum(RangeView::qps) == 0
            && !view.ranges.iter().any(waits)
            && !self.has_sentinel_clients
            && self.moves().is_none()
    }

    /// Returns the view with the new operators.
    fn run_schedulers(
        &mut self,
        now_ms: u64,
        state: &PlacementState,
        config: &Config,
    ) -> ClusterView {
        let mut view = self.view(now_ms, state);
        self.reasons.clear();
        for output in schedule::schedule(&view) {
            let scheduler = output.scheduler;
            let mut status = self.status_of(scheduler);
            status.enabled = scheduler.setting().is_none_or(|s| config.is_on(s));
            status.ran_ms = Some(now_ms);
            status.proposed_in_all += output.proposals.len() as u64;
            self.rounds.insert(scheduler, status);
            self.reasons.extend(output.reasons);
            view.assume(&output.proposals);
            for proposal in output.proposals {
                self.begin(now_ms, proposal);
            }
        }
        self.undo.observe(now_ms, &view);
        self.sentinel_masters.judge(now_ms, &view);
        self.moves.observe(now_ms, &view);
        let mut missed = self.entries_behind();
        missed.retain(|store, _| view.store(*store).is_some_and(|store| store.live));
        self.catching_up.observe(now_ms, missed);
        view
    }

    /// Leaders that are on their way to the slow store stay where they are, unless a person has sent them.
    fn keep_leaders_from_slow(&mut self, now_ms: u64) {
        let goes_there = |o: &&Operator| match o.goal {
            OperatorGoal::Lead(to) => {
                o.scheduler != SchedulerKind::Manual && self.slow.of(to).is_some()
            }
            _ => false,
        };
        let ranges = self.operators.running().filter(goes_there);
        for range in ranges.map(|o| o.range).collect::<Vec<_>>() {
            let why = "the new leader's store is slow".to_string();
            self.operators
                .end(now_ms, range, OperatorState::Cancelled(why));
        }
    }

    fn begin(&mut self, now_ms: u64, proposal: OperatorProposal) -> OperatorId {
        let route = self.routes.get(proposal.range);
        let epoch = route.expect("a range of the view").range.epoch;
        self.idle = None;
        self.operators.begin(now_ms, proposal, epoch)
    }

    fn reply(
        &mut self,
        now_ms: u64,
        heartbeat: &Heartbeat,
        state: &PlacementState,
        config: &Config,
    ) -> HeartbeatReply {
        let is_known =
            heartbeat.routes_term == self.term && heartbeat.routes_seen <= self.routes.seq();
        let seen = if is_known { heartbeat.routes_seen } else { 0 };
        let orders = self.orders_for(now_ms, StoreId(heartbeat.store), state, config);
        let behind = self.voters_behind();
        let voters_behind = behind.get(&StoreId(heartbeat.store)).copied().unwrap_or(0);
        HeartbeatReply {
            error: String::new(),
            orders: orders.iter().map(Into::into).collect(),
            routes_term: self.term,
            routes_seq: self.routes.seq(),
            routes: self.routes.changed_since(seen).map(Into::into).collect(),
            stores: state.stores.clone(),
            catalog_version: state.catalog_version,
            config: state.config.clone(),
            gone: self.gone(heartbeat),
            cluster_version: version::of(state).0,
            seal: self.version_to_seal(state, config).0,
            catching_up: voters_behind > 0 || !self.is_ready(state),
            voters_behind,
            slow: self.slow.of(StoreId(heartbeat.store)).cloned(),
            has_sentinel_clients: self.has_sentinel_clients,
            sentinel_masters: self.sentinel_masters.stores().collect(),
        }
    }

    /// The next steps of the running operators on ranges that `store` leads.
    fn orders_for(
        &mut self,
        now_ms: u64,
        store: StoreId,
        state: &PlacementState,
        config: &Config,
    ) -> Vec<StepCommand> {
        let routes = self.operators().filter_map(|o| self.routes.get(o.range));
        let ranges: Vec<RangeView> = routes
            .filter(|route| route.leader.is_some_and(|l| l.store == store))
            .map(|route| self.range_view(now_ms, route, config))
            .collect();
        if ranges.is_empty() {
            return Vec::new();
        }
        let stores = self.store_views(now_ms, state, config);
        let advance = |range: &RangeView| self.operators.advance(now_ms, range, &stores);
        ranges.iter().filter_map(advance).collect()
    }

    /// The reported replicas that are missing from a newer configuration of their range. That includes quiesced leaders that
    /// have missed their removal. A leader that is its range's only voter is left out: `ctl recover` may have made it of a removed replica.
    fn gone(&self, heartbeat: &Heartbeat) -> Vec<ReplicaReport> {
        let leader = |report: &RangeReport| {
            let range = RangeDescriptor::from(report.range.as_ref()?);
            let own = range.replica_on(StoreId(heartbeat.store))?.id;
            let is_other_voter = |m: &Replica| m.role != ReplicaRole::Learner && m.id != own;
            let has_other_voter = range.replicas.iter().any(is_other_voter);
            has_other_voter.then_some(ReplicaReport {
                range: range.id.0,
                replica: own.0,
                conf_version: range.epoch.conf_version,
            })
        };
        let newer = |r: ReplicaReport| {
            let range = &self.routes.get(RangeId(r.range))?.range;
            let conf_version = range.epoch.conf_version;
            let is_missing = range.replicas.iter().all(|m| m.id.0 != r.replica);
            let gone = is_missing && conf_version > r.conf_version;
            gone.then_some(ReplicaReport { conf_version, ..r })
        };
        let leaders = heartbeat.ranges.iter().filter_map(leader);
        let all = leaders.chain(heartbeat.replicas.iter().copied());
        all.filter_map(newer).collect()
    }

    /// The number of live stores that have reported in full, and the number required.
    fn complete(&self, state: &PlacementState) -> (usize, usize) {
        let complete = |s: &&StoreRecord| {
            let id = StoreId(s.store);
            self.complete.contains(&id) && self.stores.contains_key(&id)
        };
        let needed = present(state).count() / 2 + 1;
        (present(state).filter(complete).count(), needed)
    }

    fn not_ready(&self, state: &PlacementState) -> String {
        let (complete, needed) = self.complete(state);
        format!(
            "{complete} stores have reported in full since this leader took over; waiting for {needed}"
        )
    }
}

/// Stores that are registered and not removed.
pub(crate) fn present(state: &PlacementState) -> impl Iterator<Item = &StoreRecord> {
    let stores = state.stores.iter();
    stores.filter(|s| StoreState::of(s) != StoreState::Removed)
}

/// Whether the reports of a range show its load, so long after it got new bounds or a new leader.
fn is_measured(since_ms: u64, config: &Config) -> bool {
    since_ms >= MEASURED_MS + 2 * config.heartbeat_interval_ms
}

impl RangeStatus {
    /// Whether the store has sent this after `heartbeat`. A restart lowers the uptime too, but then no term is known at first.
    fn is_newer_than(&self, heartbeat: &Heartbeat) -> bool {
        let ahead_ms = self.sent_ms.saturating_sub(heartbeat.uptime_ms);
        heartbeat.routes_term != 0 && (1..OVERTAKEN_MS_MAX).contains(&ahead_ms)
    }

    /// Reads and writes per second.
    fn rates(&self, now_ms: u64, config: &Config) -> (u64, u64) {
        let is_early =
            |ms| self.reads + self.writes == 0 && !is_measured(now_ms.saturating_sub(ms), config);
        let earlier = self.handed_over.filter(|(ms, _)| is_early(*ms));
        earlier.map_or((self.reads, self.writes), |(_, rates)| rates)
    }
}

impl StoreStatus {
    /// Bytes that the disk can take before it is nearly full. With less free space, even compaction could fail.
    fn spare_bytes(&self) -> u64 {
        let free_bytes = self.report.disk_free_bytes;
        match self.report.disk_used_bytes + free_bytes {
            0 => u64::MAX,
            all => free_bytes.saturating_sub(DISK_FREE_BYTES_MIN.max(all / 20)),
        }
    }

    /// Whether the store's process is about to stop, or its worker is stuck.
    pub(crate) fn is_stopping(&self) -> bool {
        self.report.stopping || self.report.stuck
    }
}

fn check_sender(heartbeat: &Heartbeat, state: &PlacementState) -> Result<(), String> {
    // Only programs below the oldest version are refused. One that is merely below the cluster's version
    // has been replaced since it sent this heartbeat, because its directory is sealed.
    let (id, supports) = (heartbeat.store, ClusterVersion(heartbeat.supports));
    if supports < ClusterVersion::OLDEST {
        let store = format!("store {id}");
        return version::unsupported(&store, supports, version::of(state)).map_or(Ok(()), Err);
    }
    let record = state.stores.iter().find(|s| s.store == id);
    let unknown = || format!("store {id} is not registered; register it first");
    check_incarnation(record.ok_or_else(unknown)?, heartbeat.incarnation)
}

#[cfg(test)]
mod tests;
