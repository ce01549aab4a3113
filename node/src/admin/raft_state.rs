//! One range as its replicas see it: their Raft state, and the leader that they name.

use super::failure::AdminError;
use super::stores::store_name;
use super::{CALL_TIME_MAX, POLL_INTERVAL};
use crate::Node;
use crate::client::{RouteTarget, request};
use prost::Message;
use rangekv_proto::internal::{AdminCommand, AdminReply, ReplicaStatus, admin_command};
use rangekv_proto::{
    LeaderHint, PLACEMENT_RANGE, RangeDescriptor, RangeId, ReplicaRole, RequestBody, RequestError,
    StoreId,
};
use std::time::Duration;

/// What the replica on `store` says of itself.
pub async fn replica_status(
    node: &Node,
    range: RangeId,
    store: StoreId,
) -> Result<ReplicaStatus, RequestError> {
    let status = admin_command::Kind::Status(true);
    let reply = ask(node, range, 0, store, status).await?;
    ReplicaStatus::decode(reply).map_err(|e| RequestError::Unavailable(e.to_string()))
}

/// Asks one replica, once. `version` is that of the range's epoch, for what is the leader's.
pub async fn ask(
    node: &Node,
    range: RangeId,
    version: u64,
    store: StoreId,
    kind: admin_command::Kind,
) -> Result<bytes::Bytes, RequestError> {
    let command = AdminCommand { kind: Some(kind) };
    let body = RequestBody::Admin(command.encode_to_vec().into());
    let request = request(range, version, 0, body);
    node.client.ask(store, request.into()).await
}

/// What this store's own replica says of itself, with its descriptor.
pub async fn own_status(
    node: &Node,
    range: RangeId,
) -> Result<(ReplicaStatus, RangeDescriptor), AdminError> {
    let me = node.identity.store_id();
    match replica_status(node, range, me).await {
        Ok(mut status) => match status.range.take() {
            Some(descriptor) => Ok((status, (&descriptor).into())),
            // It has heard of the range, and waits for a snapshot of it.
            None => Err(not_here(node, range)),
        },
        Err(RequestError::RangeNotFound { .. }) => Err(not_here(node, range)),
        Err(error) => Err(error.into()),
    }
}

/// Whether this store has a replica of `range`.
pub fn is_here(node: &Node, range: RangeId) -> bool {
    let cell = node.shared.cell(range);
    cell.and_then(|cell| cell.route()).is_some()
}

/// Whether `store` has a voter of `range` that no membership change is adding or demoting.
pub fn has_voter(range: &RangeDescriptor, store: StoreId) -> bool {
    let replica = range.replica_on(store);
    replica.is_some_and(|it| it.role == ReplicaRole::Voter)
}

/// Says where a range is that has no replica on this store.
pub fn not_here(node: &Node, range: RangeId) -> AdminError {
    AdminError::NotFound(match node.client.route(RouteTarget::Range(range)) {
        Some(route) => {
            let holders = route.range.replicas.iter();
            let holders: Vec<String> = holders.map(|r| store_name(node, r.store)).collect();
            format!(
                "group {range} has no replica on {}; it is held by {}",
                node.identity.name,
                holders.join(", ")
            )
        }
        None => format!("there is no group {range}"),
    })
}

/// What the leader of `range` says of itself, and its descriptor. Asks around until one
/// replica says that it leads, or the time is up.
pub async fn leader_status(
    node: &Node,
    range: RangeId,
    within: Duration,
) -> Result<(ReplicaStatus, RangeDescriptor), AdminError> {
    let until = node.world.uptime() + within;
    let mut told: Option<StoreId> = None;
    let mut problem = "nobody was asked".to_string();
    for turn in 0.. {
        let Some(store) = told.take().or_else(|| whom_to_ask(node, range, turn)) else {
            return Err(AdminError::NotFound(format!("there is no range {range}")));
        };
        match replica_status(node, range, store).await {
            Ok(mut status) if status.role == "Leader" => {
                if let Some(descriptor) = status.range.take() {
                    return Ok((status, (&descriptor).into()));
                }
            }
            Ok(status) => {
                let hint = status.leader.map(|hint| StoreId(hint.store));
                told = hint.filter(|leader| *leader != store);
                problem = format!("{} does not lead it", store_name(node, store));
            }
            Err(error) => problem = format!("{}: {error}", store_name(node, store)),
        }
        if node.world.uptime() >= until {
            break;
        }
        if told.is_none() || turn > 4 {
            node.world.sleep(POLL_INTERVAL).await;
        }
    }
    Err(AdminError::Unavailable(format!(
        "no leader of range {range} answers: {problem}"
    )))
}

/// The leader as last heard of, then all members in turn; for the placement driver's range, of
/// which also a store must find the members that knows of no range yet, then everybody.
fn whom_to_ask(node: &Node, range: RangeId, turn: usize) -> Option<StoreId> {
    let route = node.client.route(RouteTarget::Range(range));
    let mut all: Vec<StoreId> = Vec::new();
    if let Some(route) = &route {
        all.extend(known_leader(node, range).map(|hint| hint.store));
        all.extend(route.range.replicas.iter().map(|r| r.store));
    }
    if range == PLACEMENT_RANGE {
        all.extend(node.book.all().into_keys());
    }
    all.get(turn % all.len().max(1)).copied()
}

/// Who leads `range`, as far as this store's replica or else its route cache knows.
pub fn known_leader(node: &Node, range: RangeId) -> Option<LeaderHint> {
    let cell = node.shared.cell(range).filter(|_| !node.machine.is_stuck());
    match cell.and_then(|cell| cell.route()) {
        Some(route) => route.leader,
        None => node.client.route(RouteTarget::Range(range))?.leader,
    }
}

/// Where the leader of `range` is reached. A store without a replica of it asks the one that it
/// takes for the leader.
pub async fn leader_address(node: &Node, range: RangeId) -> Result<Option<String>, AdminError> {
    if is_here(node, range) {
        let leader = known_leader(node, range);
        return Ok(leader.and_then(|hint| node.book.grpc(hint.store)));
    }
    if range != PLACEMENT_RANGE {
        return Err(not_here(node, range));
    }
    match leader_status(node, range, Duration::from_secs(1)).await {
        Ok((status, _)) => Ok(status
            .leader
            .and_then(|hint| node.book.grpc(StoreId(hint.store)))),
        Err(AdminError::Unavailable(_) | AdminError::NotFound(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// What to tell somebody who asked a replica for what only the leader can do.
pub fn not_leader(node: &Node, range: RangeId, leader: Option<LeaderHint>) -> AdminError {
    let me = &node.identity.name;
    match leader.filter(|hint| hint.store != node.identity.store_id()) {
        Some(hint) => {
            let address = node.book.grpc(hint.store).unwrap_or_default();
            AdminError::Refused(format!(
                "{me} does not lead group {range}; the leader is {} at {address}",
                store_name(node, hint.store)
            ))
        }
        None => AdminError::Unavailable(format!(
            "{me} does not lead group {range}, and no leader is known"
        )),
    }
}

/// Asks this store's replica for what the leader alone can do.
pub async fn ask_leader_here(
    node: &Node,
    range: RangeId,
    kind: admin_command::Kind,
) -> Result<u64, AdminError> {
    let (_, descriptor) = own_status(node, range).await?;
    let me = node.identity.store_id();
    let version = descriptor.epoch.version;
    match ask(node, range, version, me, kind).await {
        Ok(reply) => AdminReply::decode(reply)
            .map(|reply| reply.index)
            .map_err(|e| AdminError::Unavailable(e.to_string())),
        Err(RequestError::NotLeader { leader, .. }) => Err(not_leader(node, range, leader)),
        Err(RequestError::OutcomeUnknown(why)) => Err(AdminError::Unavailable(why)),
        Err(error) => Err(error.into()),
    }
}

/// Makes the state of this store's replica durable, and has its log truncated; the last index that is gone.
pub async fn truncate_log(node: &Node, range: RangeId) -> Result<u64, AdminError> {
    let engine = node.engine.clone();
    let flushed = node.world.blocking(move || engine.flush()).await;
    flushed.map_err(|e| AdminError::Unknown(format!("the flush failed: {e}")))?;
    let me = node.identity.store_id();
    ask(node, range, 0, me, admin_command::Kind::Compact(true)).await?;
    let (before, _) = own_status(node, range).await?;
    let until = node.world.uptime() + CALL_TIME_MAX;
    loop {
        let (now, _) = own_status(node, range).await?;
        // A member that is behind keeps the log from being truncated: what is there is needed.
        if now.truncated > before.truncated || node.world.uptime() >= until {
            return Ok(now.truncated);
        }
        node.world.sleep(POLL_INTERVAL).await;
    }
}

/// The voter that has most of the leader's log, among those that it hears from.
pub fn best_successor(
    leader: &ReplicaStatus,
    range: &RangeDescriptor,
) -> Result<StoreId, AdminError> {
    let others = leader.peers.iter().filter(|p| p.replica != leader.replica);
    let able = others.filter(|p| p.active && p.caught_up && has_voter(range, StoreId(p.store)));
    let best = able.max_by_key(|p| (p.matched, std::cmp::Reverse(p.store)));
    best.map(|p| StoreId(p.store)).ok_or_else(|| {
        AdminError::Refused(format!(
            "group {} has no other voter that could lead now",
            range.id
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_proto::internal::PeerProgress;
    use rangekv_proto::{Epoch, Replica, ReplicaId};

    fn range() -> RangeDescriptor {
        let replica = |store: u64, role| Replica {
            id: ReplicaId(10 + store),
            store: StoreId(store),
            role,
        };
        RangeDescriptor {
            id: RangeId(7),
            start: bytes::Bytes::new(),
            end: bytes::Bytes::new(),
            epoch: Epoch {
                conf_version: 3,
                version: 1,
            },
            replicas: vec![
                replica(1, ReplicaRole::Voter),
                replica(2, ReplicaRole::Voter),
                replica(3, ReplicaRole::Voter),
                replica(4, ReplicaRole::Learner),
            ],
        }
    }

    #[test]
    fn a_leader_hands_over_to_a_voter_that_keeps_up() {
        let peer = |store: u64, matched, active| PeerProgress {
            replica: 10 + store,
            store,
            matched,
            active,
            caught_up: matched > 80,
            ..PeerProgress::default()
        };
        for (peers, expected) in [
            (vec![peer(2, 90, true), peer(3, 95, true)], Some(3)),
            (vec![peer(2, 95, true), peer(3, 95, true)], Some(2)),
            (vec![peer(2, 90, true), peer(3, 95, false)], Some(2)),
            (vec![peer(2, 90, true), peer(4, 100, true)], Some(2)),
            (vec![peer(1, 100, true), peer(2, 10, true)], None),
        ] {
            let leader = ReplicaStatus {
                replica: 11,
                peers,
                ..ReplicaStatus::default()
            };
            let best = best_successor(&leader, &range());
            assert_eq!(best.ok().map(|store| store.0), expected);
        }
    }
}
