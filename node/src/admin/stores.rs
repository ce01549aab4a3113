//! Stores by the names that administrators gave them, or by their numbers; emptying them and taking them out.

use super::failure::AdminError::{self, Invalid, NotFound, Refused, Unavailable};
use super::forward::{NotPdLeader, inspect};
use super::overview::of_leader;
use super::wire::{
    CanStopReply, ClusterOverview, CtlCommand, DrainReply, ReplicaInfo, StoreDetail, StoreInfo,
};
use super::{ClusterAdmin, placement_state, read_state};
use crate::Node;
use crate::placement::majority;
use rangekv_pd::leader::DriverLeaderState;
use rangekv_pd::schedule::drain_status;
use rangekv_pd::state::{StoreState, removed_count, store_named};
use rangekv_proto::internal::placement_command::{Kind, SetStoreState};
use rangekv_proto::internal::{PlacementState, StoreRecord};
use rangekv_proto::{ReplicaRole, StoreId};

/// A request for a stop lease or a removal is decided so often, if other requests keep coming first. Then its caller repeats it.
const GRANT_ATTEMPTS_MAX: usize = 8;

impl ClusterAdmin<'_> {
    /// The registered store called `name`, or else the one with that number. It must be reached at `address`,
    /// unless that is empty.
    pub async fn find(self, name: &str, address: &str) -> Result<StoreId, AdminError> {
        if name.is_empty() {
            return Err(Invalid("which store? Its name is missing".into()));
        }
        let state = read_state(self.node).await?;
        let store = find_store(&state, name)?;
        if StoreState::of(store) == StoreState::Removed {
            return Err(NotFound(format!(
                "store {name} was removed from the cluster"
            )));
        }
        if !address.is_empty() && address != store.grpc_address {
            return Err(Invalid(format!(
                "store {} is registered at {}, not at {address}",
                store.name, store.grpc_address
            )));
        }
        Ok(StoreId(store.store))
    }

    /// A store by its name or number, and what it holds.
    pub async fn store(self, store: &str) -> Result<StoreDetail, AdminError> {
        let command = CtlCommand::StoreShow {
            store: store.into(),
        };
        self.inspect(command, |leader, state| {
            let record = find_store(state, store)?;
            let ClusterOverview { status, ranges, .. } = of_leader(self.node, leader, state);
            let holds = |replica: &ReplicaInfo| replica.store == record.store;
            let ranges = ranges.into_iter().filter(|r| r.replicas.iter().any(holds));
            let draining = StoreState::of(record) == StoreState::Draining;
            Ok(StoreDetail {
                store: of_status(status.stores, record)?,
                moves: status.moves,
                drain: draining.then(|| progress(self.node, leader, record, state)),
                ranges: ranges.collect(),
            })
        })
        .await
    }

    /// Has a store emptied, or used again; says how far that is.
    pub async fn drain(self, store: &str, undo: bool) -> Result<DrainReply, AdminError> {
        let command = CtlCommand::StoreDrain {
            store: store.into(),
            undo,
        };
        self.of_leader(command, || drain(self.node, store, undo, None))
            .await
    }

    /// Has a store emptied into `successor`, which need not have joined yet; says how far that is.
    pub async fn replace(self, store: &str, successor: &str) -> Result<DrainReply, AdminError> {
        if successor.is_empty() {
            return Err(Invalid("the name of the new store is missing".into()));
        }
        let command = CtlCommand::StoreReplace {
            store: store.into(),
            successor: successor.into(),
        };
        self.of_leader(command, || drain(self.node, store, false, Some(successor)))
            .await
    }

    /// Gives a store the lease to stop, if all ranges go on without it and the stores that have one; `None` = this store.
    pub async fn can_stop(self, store: Option<&str>) -> Result<CanStopReply, AdminError> {
        let me = self.node.identity.store.to_string();
        let store = store.unwrap_or(&me);
        let command = CtlCommand::StoreCanStop {
            store: Some(store.into()),
        };
        self.of_leader(command, || take_stop_lease(self.node, store))
            .await
    }

    /// As [`can_stop`](Self::can_stop), but without a lease: another store may get a yes, too.
    pub async fn check_stop(self, store: Option<&str>) -> Result<CanStopReply, AdminError> {
        let me = self.node.identity.store.to_string();
        let store = store.unwrap_or(&me);
        let command = CtlCommand::StoreCheckStop {
            store: Some(store.into()),
        };
        self.inspect(command, |leader, state| {
            let record = find_store(state, store)?;
            let id = StoreId(record.store);
            let obstacles = leader.obstacles_to_stop(self.node.world.now_ms(), id, state);
            Ok(stopping(record, &obstacles))
        })
        .await
    }

    /// Takes a store out of the cluster for ever. A store that is up and holds replicas is refused. So is one that a range needs for
    /// its majority, unless `force`: then the last of the reply's `failed_checks` says what that costs.
    pub async fn remove(self, store: &str, force: bool) -> Result<StoreInfo, AdminError> {
        let command = CtlCommand::StoreRemove {
            store: store.into(),
            force,
        };
        self.of_leader(command, || remove(self.node, store, force))
            .await
    }
}

/// What people call `store`.
pub fn store_name(node: &Node, store: StoreId) -> String {
    let entry = node.book.get(store).filter(|it| !it.name.is_empty());
    entry.map_or_else(|| store.to_string(), |it| it.name)
}

/// What a member is called, to people and in JSON.
pub fn role_name(role: ReplicaRole) -> &'static str {
    match role {
        ReplicaRole::Voter => "voter",
        ReplicaRole::Learner => "learner",
        ReplicaRole::IncomingVoter => "incoming-voter",
        ReplicaRole::DemotingVoter => "demoting-voter",
    }
}

/// The role that [`role_name`] calls `name`.
pub fn role_named(name: &str) -> Option<ReplicaRole> {
    use ReplicaRole::{DemotingVoter, IncomingVoter, Learner, Voter};
    let all = [Voter, Learner, IncomingVoter, DemotingVoter];
    all.into_iter().find(|role| role_name(*role) == name)
}

/// The store called `store`, or else the one with this number, be it removed.
pub fn find_store<'a>(
    state: &'a PlacementState,
    store: &str,
) -> Result<&'a StoreRecord, AdminError> {
    let by_id = || state.stores.iter().find(|s| s.store.to_string() == store);
    store_named(state, store).or_else(by_id).ok_or_else(|| {
        NotFound(format!(
            "there is no store {store:?}; `rangekv ctl store list` lists them"
        ))
    })
}

/// Without a `successor`, a drain keeps the one that it has.
async fn drain(
    node: &Node,
    store: &str,
    undo: bool,
    successor: Option<&str>,
) -> Result<DrainReply, NotPdLeader> {
    let (record, successor) = inspect(node, |_, state| {
        let record = find_store(state, store)?;
        let name_of = |typed| find_store(state, typed).map_or(typed, |it| it.name.as_str());
        let successor = successor.map_or(record.successor.as_str(), name_of);
        Ok((record.clone(), successor.to_owned()))
    })
    .await?;
    if undo {
        set_state(node, &record, StoreState::Up, "").await?;
    } else {
        set_state(node, &record, StoreState::Draining, &successor).await?;
    }
    inspect(node, |leader, state| {
        Ok(progress(node, leader, find_store(state, store)?, state))
    })
    .await
}

async fn take_stop_lease(node: &Node, store: &str) -> Result<CanStopReply, NotPdLeader> {
    let mut refusal = String::new();
    for _ in 0..GRANT_ATTEMPTS_MAX {
        let (record, grant, check) = inspect(node, |leader, state| {
            let record = find_store(state, store)?;
            let (now_ms, id) = (node.world.now_ms(), StoreId(record.store));
            let grant = leader.stop_lease(now_ms, id, state);
            Ok((record.clone(), grant, leader.stop_check(now_ms, id, state)))
        })
        .await?;
        let obstacles = majority::obstacles(node, check).await;
        let grant = match grant {
            Ok(grant) if obstacles.is_empty() => Kind::GrantStopLease(grant),
            _ => return Ok(stopping(&record, &obstacles)),
        };
        match placement_state(node, grant).await {
            Ok(_) => return Ok(stopping(&record, &[])),
            // Another grant came first, or an older program leads range 1 now. Decide anew.
            Err(Refused(why)) => refusal = why,
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(Unavailable(refusal).into())
}

fn stopping(record: &StoreRecord, obstacles: &[String]) -> CanStopReply {
    CanStopReply {
        store: record.store,
        name: record.name.clone(),
        done: obstacles.is_empty(),
        waits_for: obstacles.join("; "),
    }
}

async fn remove(node: &Node, store: &str, force: bool) -> Result<StoreInfo, NotPdLeader> {
    let mut refusal = String::new();
    for _ in 0..GRANT_ATTEMPTS_MAX {
        let (record, decision) = inspect(node, |leader, state| {
            let record = find_store(state, store)?;
            if StoreState::of(record) == StoreState::Removed {
                return Ok((record.clone(), None));
            }
            let (now_ms, id) = (node.world.now_ms(), StoreId(record.store));
            let is_idle = leader.check_removal(now_ms, id, state);
            is_idle.map_err(Refused)?;
            let check = leader.stop_check(now_ms, id, state);
            Ok((record.clone(), Some((check, removed_count(state)))))
        })
        .await?;
        let Some((check, removed)) = decision else {
            return removed_store(node, &record, None).await;
        };
        let obstacles = majority::obstacles(node, check).await;
        let cost = (!obstacles.is_empty()).then(|| removal_cost(&obstacles));
        if let Some(cost) = cost.as_ref().filter(|_| !force) {
            return Err(Refused(format!(
                "{} is not removed: {cost}. Start the stores that are down, or try again in a moment. If a majority is \
                 lost for good, run `rangekv ctl recover` first. --force removes the store anyway",
                record.name
            ))
            .into());
        }
        let set = SetStoreState {
            store: record.store,
            state: StoreState::Removed as u32,
            successor: String::new(),
            expected_removed: Some(removed),
        };
        match placement_state(node, Kind::SetStoreState(set)).await {
            Ok(_) => return removed_store(node, &record, cost).await,
            // Another removal came first. Decide anew.
            Err(Refused(why)) => refusal = why,
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(Unavailable(refusal).into())
}

/// Says what is lost if a store is removed in spite of `obstacles`.
fn removal_cost(obstacles: &[String]) -> String {
    format!(
        "{}. A removed store never returns, so such ranges may stay without a majority. Their keys are then not served, and \
         acknowledged writes that no other store has are lost",
        obstacles.join("; ")
    )
}

/// The reply to a removal. `cost` is that of a forced one.
async fn removed_store(
    node: &Node,
    record: &StoreRecord,
    cost: Option<String>,
) -> Result<StoreInfo, NotPdLeader> {
    if let Some(cost) = &cost {
        tracing::warn!(store = record.name, cost, "a store was removed by force");
    }
    let mut info = inspect(node, |leader, state| {
        of_status(of_leader(node, leader, state).status.stores, record)
    })
    .await?;
    info.failed_checks.extend(cost);
    Ok(info)
}

async fn set_state(
    node: &Node,
    store: &StoreRecord,
    state: StoreState,
    successor: &str,
) -> Result<(), AdminError> {
    if StoreState::of(store) != state || store.successor != successor {
        let set = SetStoreState {
            store: store.store,
            state: state as u32,
            successor: successor.into(),
            expected_removed: None,
        };
        placement_state(node, Kind::SetStoreState(set)).await?;
    }
    Ok(())
}

fn of_status(stores: Vec<StoreInfo>, record: &StoreRecord) -> Result<StoreInfo, AdminError> {
    let info = stores.into_iter().find(|info| info.id == record.store);
    info.ok_or_else(|| NotFound(format!("there is no store {}", record.store)))
}

fn progress(
    node: &Node,
    leader: &DriverLeaderState,
    record: &StoreRecord,
    state: &PlacementState,
) -> DrainReply {
    let drains = leader.drain_progress(state);
    let drain = drains.iter().find(|d| d.store.0 == record.store);
    let (leaders, replicas, at_first) =
        drain.map_or((0, 0, 0), |d| (d.leaders, d.replicas, d.replicas_at_first));
    let done = drain.is_none_or(|d| d.done);
    DrainReply {
        store: record.store,
        name: record.name.clone(),
        draining: drain.is_some(),
        leaders,
        replicas,
        replicas_at_first: at_first,
        done,
        waits_for: if done {
            String::new()
        } else {
            let view = leader.view(node.world.now_ms(), state);
            let obstacle = drain_status::obstacle(&view, StoreId(record.store));
            let obstacle = obstacle.map_or_default(|why| format!("; {why}"));
            format!("{replicas} of {at_first} replicas and {leaders} leaders are left{obstacle}")
        },
    }
}
