//! Which stores have yet to catch up, and whether one may be stopped.
//!
//! Invariants:
//! - healthy-means-caught-up: a voter counts as healthy only if its range's leader says that it could take the next
//!   commit in time. While a voter can't, its store is *catching up*.
//! - stop-keeps-majorities: a store may be stopped only if the healthy voters on the other stores are a majority in
//!   each range. In a joint configuration that holds for both majorities. A store that builds search indexes does not count.
//! - stop-is-a-lease: a store that was told that it may stop counts as gone, although it still runs. The lease is replicated
//!   (`state/stop_leases.rs`). It ends when the store has restarted and caught up, or after `stop-lease-time`. A store
//!   that is down by then counts as gone anyway.

use super::DriverLeaderState;
use crate::config::Config;
use crate::view::{ClusterView, RangeView, StoreView};
use rangekv_proto::internal::placement_command::GrantStopLease;
use rangekv_proto::internal::{PlacementState, StoreRecord};
use rangekv_proto::{RangeId, ReplicaRole, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// Most ranges that an obstacle names.
const NAMED_MAX: usize = 5;

/// Who votes in the new configuration, and who in the old one. Outside of a change that is the same.
const CONFIGURATIONS: [[ReplicaRole; 2]; 2] = [
    [ReplicaRole::Voter, ReplicaRole::IncomingVoter],
    [ReplicaRole::Voter, ReplicaRole::DemotingVoter],
];

/// Whether a store can be spared, as far as heartbeats tell. The ranges must confirm a yes (`node/src/placement/majority.rs`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreStopVerdict {
    /// The [obstacles](DriverLeaderState::obstacles_to_stop).
    pub obstacles: Vec<String>,
    /// The store's ranges. One stands for all that have the same leader and members, so their number does not grow with the data.
    pub ranges: Vec<RangeId>,
    /// The other stores that are live and have no stop lease.
    pub staying: BTreeSet<StoreId>,
}

impl DriverLeaderState {
    /// Decides whether `store` can be spared, for a while or for good.
    pub fn stop_check(
        &self,
        now_ms: u64,
        store: StoreId,
        state: &PlacementState,
    ) -> StoreStopVerdict {
        let view = self.view(now_ms, state);
        let mut seen = BTreeSet::new();
        let is_new = |r: &&RangeView| seen.insert((r.leader, r.voter_stores(), r.stores()));
        let ranges = view.ranges_on(store).filter(is_new);
        let stays = |s: &&StoreView| s.id != store && s.live && !s.has_stop_lease;
        StoreStopVerdict {
            obstacles: self.obstacles_to_stop(now_ms, store, state),
            ranges: ranges.map(|r| r.range.id).collect(),
            staying: view.stores.iter().filter(stays).map(|s| s.id).collect(),
        }
    }

    /// Voters by store that lag behind their leaders. Stores without any are left out.
    pub fn voters_behind(&self) -> BTreeMap<StoreId, u64> {
        let behind = self.entries_behind().into_iter();
        behind
            .map(|(store, voters)| (store, voters.len() as u64))
            .collect()
    }

    /// The log entries that each of those voters misses, by store; `None` = its leader does not know.
    pub(super) fn entries_behind(&self) -> BTreeMap<StoreId, Vec<Option<u64>>> {
        let mut behind = BTreeMap::<_, Vec<_>>::new();
        let ranges = self.ranges.iter();
        for (id, status) in ranges.filter(|(_, s)| s.led && !s.lagging.is_empty()) {
            let Some(route) = self.routes.get(*id) else {
                continue;
            };
            let voters = route.range.replicas.iter();
            let voters = voters.filter(|r| r.role != ReplicaRole::Learner);
            for replica in voters.filter(|r| status.lagging.contains(&r.id)) {
                let missed = status.missed.get(&replica.id).copied();
                behind.entry(replica.store).or_default().push(missed);
            }
        }
        behind
    }

    /// Whether the lease of a store, if it has one, still holds (stop-is-a-lease).
    pub(super) fn has_stop_lease(
        &self,
        store: &StoreRecord,
        is_live: bool,
        state: &PlacementState,
    ) -> bool {
        let mut leases = state.stop_leases.iter().flat_map(|all| &all.leases);
        let own = leases.find(|it| it.store == store.store);
        own.is_some_and(|lease| {
            let is_back = is_live && store.starts > lease.starts;
            let id = StoreId(store.store);
            !is_back || self.is_indexing(id) || self.voters_behind().contains_key(&id)
        })
    }

    /// The command that range 1 must accept before `store` is told that it may stop. The error has the
    /// [obstacles](Self::obstacles_to_stop).
    pub fn stop_lease(
        &self,
        now_ms: u64,
        store: StoreId,
        state: &PlacementState,
    ) -> Result<GrantStopLease, Vec<String>> {
        let obstacles = self.obstacles_to_stop(now_ms, store, state);
        if !obstacles.is_empty() {
            return Err(obstacles);
        }
        Ok(GrantStopLease {
            store: store.0,
            expected: state.stop_leases.as_ref().map_or(0, |all| all.revision),
            is_down: !self.is_live(now_ms, store, &Config::of(state)),
        })
    }

    /// Why `store` must not be stopped now, a sentence for each reason; empty = it may be (stop-keeps-majorities).
    pub fn obstacles_to_stop(
        &self,
        now_ms: u64,
        store: StoreId,
        state: &PlacementState,
    ) -> Vec<String> {
        if !self.is_ready(state) {
            return vec![self.not_ready(state)];
        }
        if !self.knows_all_ranges(state) {
            return vec![
                "some ranges have not been reported since the placement driver's leader took over"
                    .into(),
            ];
        }
        let view = self.view(now_ms, state);
        let is_held = |r: &&RangeView| is_voter(r, store) || r.expected_voters().contains(&store);
        let held = view.ranges.iter().filter(is_held);
        let (mut leaderless, mut alone, mut at_risk) = (Vec::new(), Vec::new(), Vec::new());
        for range in held {
            let leads = |s: StoreId| view.store(s).is_some_and(|s| s.live);
            if range.voters().all(|r| r.store == store) {
                alone.push(range.range.id);
            } else if !range.leader.is_some_and(leads) {
                leaderless.push(range.range.id);
            } else if !survives(&view, range, store) {
                at_risk.push(range.range.id);
            }
        }
        let mut obstacles: Vec<String> = [
            (leaderless, "without a leader"),
            (alone, "with no other replica"),
            (at_risk, "without a majority of healthy replicas elsewhere"),
        ]
        .into_iter()
        .filter(|(ranges, _)| !ranges.is_empty())
        .map(|(ranges, what)| format!("it has a replica of {} {what}", listed(&ranges)))
        .collect();
        if !obstacles.is_empty() {
            obstacles.extend(self.others_behind(&view, store));
        }
        // The replicas of these stores may be healthy only because this one passes their messages on.
        let relays_for = |other: &&StoreView| {
            let status = self.store(other.id);
            let mut relays = status.into_iter().flat_map(|it| &it.report.relays);
            other.live && relays.any(|name| view.store(store).is_some_and(|it| it.name == *name))
        };
        let relayed = view.stores.iter().filter(relays_for);
        obstacles.extend(
            relayed.map(|it| format!("it is a relay for {}, which has a dead link", it.name)),
        );
        obstacles
    }

    /// What the other stores are busy with.
    fn others_behind(&self, view: &ClusterView, store: StoreId) -> impl Iterator<Item = String> {
        let behind = self.voters_behind();
        let others = view.stores.iter().filter(move |s| s.id != store);
        others.filter_map(move |s| match behind.get(&s.id) {
            _ if !s.live => Some(format!("{} is down", s.name)),
            Some(1) => Some(format!("{} is catching up: a replica lags", s.name)),
            Some(count) => Some(format!("{} is catching up: {count} replicas lag", s.name)),
            None if self.is_indexing(s.id) => Some(format!("{} builds search indexes", s.name)),
            None if s.has_stop_lease => Some(format!("{} has been allowed to stop", s.name)),
            None => None,
        })
    }
}

fn is_voter(range: &RangeView, store: StoreId) -> bool {
    let replica = range.range.replica_on(store);
    replica.is_some_and(|r| r.role != ReplicaRole::Learner)
}

/// Whether the healthy voters of `range` are a majority without `store` and the stores with leases. That must also hold when
/// the running operator has finished.
fn survives(view: &ClusterView, range: &RangeView, store: StoreId) -> bool {
    let stays = |s: &StoreId| *s != store && view.store(*s).is_none_or(|s| !s.has_stop_lease);
    let expected = range.expected_voters();
    let will_survive = expected.iter().filter(|s| stays(s)).count() > expected.len() / 2;
    will_survive
        && CONFIGURATIONS.iter().all(|roles| {
            let all = range.range.replicas.iter();
            let voters = Vec::from_iter(all.filter(|r| roles.contains(&r.role)).map(|r| r.store));
            let counts = |s: &&StoreId| stays(s) && !range.indexing.contains(s);
            let left = voters.iter().filter(counts);
            let healthy = left.filter(|s| range.is_healthy(&view.stores, **s));
            healthy.count() > voters.len() / 2
        })
}

/// For example "range 7" or "9 ranges (2, 3, 4, 5, 6, …)".
fn listed(ranges: &[RangeId]) -> String {
    if let [range] = ranges {
        return format!("range {range}");
    }
    let named = ranges.iter().take(NAMED_MAX).map(RangeId::to_string);
    let mut named: Vec<String> = named.collect();
    if ranges.len() > NAMED_MAX {
        named.push("…".into());
    }
    format!("{} ranges ({})", ranges.len(), named.join(", "))
}
