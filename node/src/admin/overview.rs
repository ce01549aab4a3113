//! The whole cluster at once, and one range in detail.
//!
//! The placement driver's leader sees most. Without a leader, a store shows what it knows itself: what it last
//! heard of the placement driver, and its own connections.

use super::ClusterAdmin;
use super::backups::{backup_info, restore_infos};
use super::failure::AdminError;
use super::forward::{AGAIN, QUESTION_TIME_MAX};
use super::placement::{info, schedulers};
use super::raft_state::{leader_status, replica_status};
use super::ranges::known_route;
use super::settings::settings;
use super::stores::{role_name, role_named};
use super::upgrade::UpgradeProgress;
use super::wire::{
    ClusterOverview, ClusterStatus, CtlCommand, DebtInfo, RaftState, RangeDetail, RangeInfo,
    ReplicaDetail, ReplicaInfo, ReplicaState, StoreInfo,
};
use crate::Node;
use crate::health::facts;
use crate::identity::address_book::AddressBookEntry;
use rangekv_pd::config::Config;
use rangekv_pd::leader::{DriverLeaderState, StoreStatus};
use rangekv_pd::schedule::split_ranges::SplitVeto;
use rangekv_pd::state::{StoreRole, StoreState};
use rangekv_pd::version;
use rangekv_pd::view::ClusterView;
use rangekv_proto::hex::{hex, unhex};
use rangekv_proto::internal::{DebtReport, Heartbeat, PlacementState, ReplicaStatus, StoreRecord};
use rangekv_proto::{
    Epoch, LeaderHint, PLACEMENT_RANGE, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole,
    Route, StoreId,
};
use rangekv_store::event::ClockReading;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;

/// A range without a leader is shown as it was last heard of, after this long.
const LEADER_TIME_BUDGET: Duration = Duration::from_millis(500);

/// The placement driver's leader is looked for so long, since a change of leaders is no fault.
const SUCCESSION_TIME_MAX: Duration = Duration::from_millis(500);

/// A removed store stays in the status for this long.
const REMOVED_SHOWN_MS: u64 = 10 * 60_000;

impl ClusterAdmin<'_> {
    /// All that there is to see.
    pub async fn overview(self) -> Result<ClusterOverview, AdminError> {
        let overview = self.overview_part(CtlCommand::Overview, without_old_stores);
        let mut overview = overview.await?;
        facts::complete(self.node, &mut overview.status);
        overview.status.upgrade = Some(UpgradeProgress::at(self.node, &overview.status));
        Ok(overview)
    }

    /// The cluster at a glance.
    pub async fn status(self) -> Result<ClusterStatus, AdminError> {
        let status = |overview| without_old_stores(overview).status;
        let mut status = self.overview_part(CtlCommand::Status, status).await?;
        facts::complete(self.node, &mut status);
        status.upgrade = Some(UpgradeProgress::at(self.node, &status));
        Ok(status)
    }

    /// All stores, by id, also those that were removed long ago.
    pub async fn stores(self) -> Result<Vec<StoreInfo>, AdminError> {
        self.overview_part(CtlCommand::StoreList, |overview| overview.status.stores)
            .await
    }

    /// All ranges, in key order.
    pub async fn ranges(self) -> Result<Vec<RangeInfo>, AdminError> {
        self.overview_part(CtlCommand::RangeList, |overview| overview.ranges)
            .await
    }

    /// A part of what the placement driver's leader sees; without a leader, of what this store sees.
    async fn overview_part<T: DeserializeOwned>(
        self,
        command: CtlCommand,
        part: fn(ClusterOverview) -> T,
    ) -> Result<T, AdminError> {
        let node = self.node;
        let began = node.world.uptime();
        loop {
            let seen = self.inspect(command.clone(), |leader, state| {
                Ok(part(of_leader(node, leader, state)))
            });
            // The leader's worker may be stuck, also if this store is the leader.
            let seen = node.world.timeout_at(began + QUESTION_TIME_MAX, seen).await;
            let late =
                || AdminError::Unavailable(format!("no answer within {QUESTION_TIME_MAX:?}"));
            match seen.unwrap_or_else(|| Err(late())) {
                // The store that was asked first shows its own view.
                Err(AdminError::Unavailable(why)) if !self.passed_on => {
                    if node.world.since(began) >= SUCCESSION_TIME_MAX {
                        tracing::debug!(why, "the placement driver's leader does not answer");
                        return Ok(part(of_node(node)));
                    }
                }
                answer => return answer,
            }
            node.world.sleep(AGAIN).await;
        }
    }

    /// A range, with what each of its replicas says of itself.
    pub async fn range(self, range: RangeId) -> Result<RangeDetail, AdminError> {
        let node = self.node;
        let route = known_route(node, range)?;
        // What the leader says is newer than what was last heard.
        let descriptor = match leader_status(node, range, LEADER_TIME_BUDGET).await {
            Ok((_, descriptor)) => descriptor,
            Err(_) => route.range.clone(),
        };
        let ask = |replica: &Replica| {
            let (id, store) = (replica.id.0, replica.store);
            async move {
                let state = match replica_status(node, range, store).await {
                    Ok(status) => ReplicaState::Raft(raft_state(&status)),
                    Err(error) => ReplicaState::Error(error.to_string()),
                };
                let store = store.0;
                ReplicaDetail { id, store, state }
            }
        };
        let replicas = futures::future::join_all(descriptor.replicas.iter().map(ask)).await;
        let mut info = range_info(&descriptor, route.leader, |_| false);
        let led = replicas.iter().find_map(|r| match &r.state {
            ReplicaState::Raft(raft) if raft.role == "leader" => Some((r.store, raft)),
            _ => None,
        });
        if let Some((store, raft)) = led {
            (info.leader, info.term, info.size_bytes) = (Some(store), raft.term, raft.size_bytes);
        }
        Ok(RangeDetail {
            range: info,
            replicas,
        })
    }
}

/// Leaves out the stores that were removed a while ago, unless a range still names them.
fn without_old_stores(mut overview: ClusterOverview) -> ClusterOverview {
    let is_old = |store: &StoreInfo| store.removed_ms_ago > Some(REMOVED_SHOWN_MS);
    let stores = &mut overview.status.stores;
    stores.retain(|store| store.replicas > 0 || !is_old(store));
    overview
}

/// As the placement driver's leader sees it.
pub(super) fn of_leader(
    node: &Node,
    leader: &DriverLeaderState,
    state: &PlacementState,
) -> ClusterOverview {
    let (now, config) = (node.world.now_ms(), Config::of(state));
    let behind = leader.voters_behind();
    let range = |route: &Route| {
        let status = leader.range(route.range.id).cloned().unwrap_or_default();
        let lags = |replica: &Replica| status.lagging.contains(&replica.id);
        RangeInfo {
            size_bytes: status.size_bytes,
            keys: status.keys,
            reads: status.reads,
            writes: status.writes,
            ..range_info(&route.range, leader.leader_of(route), lags)
        }
    };
    let ranges = Vec::from_iter(leader.routes().iter().map(range));
    let store = |record: &StoreRecord| {
        let id = StoreId(record.store);
        let live = leader.is_live(now, id, &config);
        StoreInfo {
            replicas_behind: behind.get(&id).copied().filter(|_| live).unwrap_or(0),
            catching_up: leader.catching_up(id),
            ..store_info(record, live, leader.store(id), &ranges, node.world.now())
        }
    };
    let stores = state.stores.iter().map(store).collect();
    let mut overview = assemble(node, stores, ranges, |id| leader.is_live(now, id, &config));
    overview.status.cluster = format!("{:016x}", state.cluster);
    overview.status.cluster_version = version::of(state).0;
    overview.status.version_held_back = leader.held_back(now, state);
    overview.status.sealed_version = Some(leader.highest_seal(state).0);
    overview.status.catalog_version = state.catalog_version;
    overview.status.findings = node.consistency.findings();
    let view = leader.view(now, state);
    // The leaders have said which replicas lag.
    overview.status.ranges_under_replicated = view.under_replicated() as u64;
    overview.status.placement_leader = Some(node.identity.store);
    overview.status.moves = leader.moves();
    add_transactions(&mut overview, &view);
    overview.status.zone_warnings = view.zone_warnings();
    facts::judge_as_leader(node, (leader, state), &view, &mut overview.status);
    overview.settings = settings(state, &node.metadata.latest());
    overview.schedulers = schedulers(leader);
    let operators = leader.history().chain(leader.operators());
    overview.operators = operators.map(|it| info(it, now)).collect();
    overview
}

/// Adds the requests on several keys, and what follows from them. Both have the ranges in key order.
fn add_transactions(overview: &mut ClusterOverview, view: &ClusterView) {
    let share = view.cross_range_share();
    overview.status.cross_range_per_10_000 = (share * 10_000.0).ceil() as u64;
    for (info, range) in overview.ranges.iter_mut().zip(&view.ranges) {
        (info.multi_key, info.cross_range) = (range.multi_key_qps(), range.transactions.parts);
        info.not_split = SplitVeto::of(range).map(|why| why.text(range));
    }
}

/// As this store sees it: what it last heard of the placement driver, and its own connections.
fn of_node(node: &Node) -> ClusterOverview {
    let heard = node.heartbeats.state.lock();
    let mut records = heard.stores().to_vec();
    // No heartbeat has been answered since the start.
    if records.is_empty() {
        let record = |(store, entry): (StoreId, AddressBookEntry)| StoreRecord {
            store: store.0,
            name: entry.name,
            grpc_address: entry.grpc,
            redis_address: entry.redis,
            http_address: entry.http,
            ..StoreRecord::default()
        };
        records.extend(node.book.all().into_iter().map(record));
    }
    let range = |route: &Arc<Route>| {
        let leader = route.leader.filter(|hint| hint.term > 0);
        range_info(&route.range, leader, |_| false)
    };
    let ranges = Vec::from_iter(node.client.routes().iter().map(range));
    let is_live = |id: StoreId| records.iter().any(|it| it.store == id.0) && node.reaches(id);
    let store = |record: &StoreRecord| {
        let live = is_live(StoreId(record.store));
        store_info(record, live, None, &ranges, node.world.now())
    };
    let stores = records.iter().map(store).collect();
    let mut overview = assemble(node, stores, ranges, is_live);
    let holds_data = |it: &&StoreInfo| it.role == StoreRole::Store.name();
    let data_stores = overview.status.present_stores().filter(holds_data).count();
    let wanted = heard.config().replication_factor.replicas(data_stores);
    let is_healthy =
        |it: &&ReplicaInfo| it.role == role_name(ReplicaRole::Voter) && is_live(StoreId(it.store));
    let is_data = |it: &&RangeInfo| it.id != PLACEMENT_RANGE.0;
    let data = overview.ranges.iter().filter(is_data);
    let short = data.filter(|it| it.replicas.iter().filter(is_healthy).count() < wanted);
    overview.status.ranges_under_replicated = short.count() as u64;
    overview.status.cluster = format!("{:016x}", node.identity.cluster);
    overview.status.cluster_version = node.shared.cluster_version().0;
    overview.status.catalog_version = heard.catalog_version();
    overview
}

fn assemble(
    node: &Node,
    stores: Vec<StoreInfo>,
    ranges: Vec<RangeInfo>,
    is_live: impl Fn(StoreId) -> bool,
) -> ClusterOverview {
    let leaderless = |it: &&RangeInfo| !it.leader.map(StoreId).is_some_and(&is_live);
    ClusterOverview {
        status: ClusterStatus {
            ranges: ranges.len() as u64,
            ranges_without_leader: ranges.iter().filter(leaderless).count() as u64,
            backup: backup_info(node),
            restores: restore_infos(node),
            stores,
            ..ClusterStatus::default()
        },
        ranges,
        ..ClusterOverview::default()
    }
}

fn store_info(
    record: &StoreRecord,
    live: bool,
    status: Option<&StoreStatus>,
    ranges: &[RangeInfo],
    now: ClockReading,
) -> StoreInfo {
    let id = record.store;
    let state = match (StoreState::of(record), live) {
        (StoreState::Removed, _) => "removed",
        (_, false) => "down",
        (StoreState::Draining, true) => "draining",
        (StoreState::Up, true) => "up",
    };
    let leads = |range: &&RangeInfo| range.leader == Some(id);
    let holds = |range: &&RangeInfo| range.replicas.iter().any(|it| it.store == id);
    let unheard = Heartbeat::default();
    let metrics = status.map_or(&unheard, |it| &it.report);
    let debt = |it: &DebtReport| DebtInfo {
        kind: it.kind.clone(),
        tenant: it.tenant.clone(),
        unit: it.unit.clone(),
        size: it.size,
        bound: it.bound,
        delay_ns: it.delay_ns,
    };
    StoreInfo {
        id,
        name: record.name.clone(),
        state: state.into(),
        role: StoreRole::of(record).name().into(),
        zone: record.zone.clone(),
        grpc_address: record.grpc_address.clone(),
        redis_address: record.redis_address.clone(),
        http_address: record.http_address.clone(),
        leaders: ranges.iter().filter(leads).count() as u64,
        replicas: ranges.iter().filter(holds).count() as u64,
        disk_used_bytes: metrics.disk_used_bytes,
        disk_free_bytes: metrics.disk_free_bytes,
        uptime_ms: metrics.uptime_ms,
        reads: if live { metrics.reads } else { 0 },
        clock_ahead_ms: metrics.clock_ahead_ms,
        failed_checks: metrics.failed_checks.clone(),
        debts: metrics.debts.iter().filter(|_| live).map(debt).collect(),
        resources: metrics.resources.clone().filter(|_| live),
        replicas_behind: 0,
        catching_up: None,
        removed_ms_ago: (StoreState::of(record) == StoreState::Removed)
            .then(|| now.wall_ms.saturating_sub(record.removed_ms)),
        heard_for_ms: status.map(|s| s.heard_ms.saturating_sub(s.heard_since_ms)),
        heartbeat_age_ms: status.map(|s| (now.mono_ms() as u64).saturating_sub(s.heard_ms)),
    }
}

/// A range without metrics.
pub fn range_info(
    descriptor: &RangeDescriptor,
    leader: Option<LeaderHint>,
    lagging: impl Fn(&Replica) -> bool,
) -> RangeInfo {
    let replica = |r: &Replica| ReplicaInfo {
        id: r.id.0,
        store: r.store.0,
        role: role_name(r.role).into(),
        lagging: lagging(r),
    };
    RangeInfo {
        id: descriptor.id.0,
        start: hex(&descriptor.start),
        end: hex(&descriptor.end),
        conf_version: descriptor.epoch.conf_version,
        version: descriptor.epoch.version,
        leader: leader.map(|hint| hint.store.0),
        term: leader.map_or(0, |hint| hint.term),
        replicas: descriptor.replicas.iter().map(replica).collect(),
        ..RangeInfo::default()
    }
}

/// The reverse of [`range_info`]: the range's bounds and members, and its leader if that is known. `None` = it
/// comes from a store of another version.
pub(super) fn route_of(info: &RangeInfo) -> Option<Route> {
    let replica = |r: &ReplicaInfo| {
        Some(Replica {
            id: ReplicaId(r.id),
            store: StoreId(r.store),
            role: role_named(&r.role)?,
        })
    };
    let range = RangeDescriptor {
        id: RangeId(info.id),
        start: unhex(&info.start)?.into(),
        end: unhex(&info.end)?.into(),
        epoch: Epoch {
            conf_version: info.conf_version,
            version: info.version,
        },
        replicas: info.replicas.iter().map(replica).collect::<Option<_>>()?,
    };
    let leader = info.leader.map(|store| LeaderHint {
        store: StoreId(store),
        term: info.term,
    });
    Some(Route { range, leader })
}

fn raft_state(status: &ReplicaStatus) -> RaftState {
    RaftState {
        role: match status.role.as_str() {
            "Leader" => "leader",
            "Follower" => "follower",
            "Candidate" => "candidate",
            "PreCandidate" => "pre-candidate",
            other => other,
        }
        .into(),
        term: status.term,
        committed: status.committed,
        applied: status.applied,
        last_index: status.last_index,
        truncated: status.truncated,
        pending_conf_change: status.pending_conf_change,
        lease_remaining_ms: status.lease_remaining_ms,
        size_bytes: status.size_bytes,
        locked: status.locked_keys,
        oldest_lock_ms: status.oldest_lock_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_store_leaves_the_status_after_a_while() {
        let now = ClockReading {
            mono_ns: 0,
            wall_ms: 1 << 40,
        };
        let store = |store, state: StoreState, removed_ms| {
            let record = StoreRecord {
                store,
                state: state as u32,
                removed_ms,
                ..StoreRecord::default()
            };
            store_info(&record, false, None, &[], now)
        };
        let stores = vec![
            store(1, StoreState::Up, 0),
            store(2, StoreState::Removed, now.wall_ms),
            store(3, StoreState::Removed, now.wall_ms - 2 * REMOVED_SHOWN_MS),
        ];
        let mut overview = ClusterOverview::default();
        overview.status.stores = stores;
        let shown = without_old_stores(overview);
        let shown: Vec<u64> = shown.status.stores.iter().map(|store| store.id).collect();
        assert_eq!(shown, [1, 2]);
    }

    #[test]
    fn a_range_survives_its_way_through_an_answer() {
        let roles = ["voter", "learner", "incoming-voter", "demoting-voter"];
        let replicas = (1..).zip(roles).map(|(n, role)| Replica {
            id: ReplicaId(10 + n),
            store: StoreId(n),
            role: role_named(role).unwrap(),
        });
        let range = RangeDescriptor {
            id: RangeId(7),
            start: vec![0x20, 0xff].into(),
            end: bytes::Bytes::new(),
            epoch: Epoch {
                conf_version: 3,
                version: 4,
            },
            replicas: replicas.collect(),
        };
        let hint = LeaderHint {
            store: StoreId(2),
            term: 6,
        };
        for leader in [None, Some(hint)] {
            let info = range_info(&range, leader, |_| false);
            assert_eq!(
                route_of(&info),
                Some(Route {
                    range: range.clone(),
                    leader
                })
            );
        }
        let mut newer = range_info(&range, None, |_| false);
        newer.replicas[0].role = "witness".into();
        assert_eq!(route_of(&newer), None);
    }
}
