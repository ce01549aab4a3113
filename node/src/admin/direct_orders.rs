//! Merges ranges and transfers leaderships while the placement driver has no leader, by asking the leaders of the
//! ranges.
//!
//! Splits need ids from range 1, so they can't be done in this way.

use super::failure::AdminError;
use super::raft_state::{leader_status, replica_status};
use super::ranges::{check_same_stores, known_route, no_range, right_neighbour};
use super::stores::store_name;
use super::{CALL_TIME_MAX, POLL_INTERVAL};
use crate::Node;
use rangekv_proto::internal::ReplicaStatus;
use rangekv_proto::internal::admin_command::{self, Merge, TransferLeader};
use rangekv_proto::{LeaderHint, RangeDescriptor, RangeId, ReplicaId, Route, StoreId};
use rangekv_router::retry::RouterError;

/// Merges two neighbours, `left` and `right`; the range as it is then. The leader of the left range leads both
/// before they merge.
pub(super) async fn merge(
    node: &Node,
    left: &RangeDescriptor,
    right: &RangeDescriptor,
) -> Result<RangeDescriptor, AdminError> {
    let (leader, left) = leader_status(node, left.id, CALL_TIME_MAX).await?;
    if left.end == right.end {
        // The placement driver had begun it.
        return Ok(left);
    }
    check_same_stores(&left, right)?;
    let leader = store_of(&leader, &left)?;
    transfer_leader(node, right.id, leader).await?;
    let (_, right) = leader_status(node, right.id, CALL_TIME_MAX).await?;
    let merge = admin_command::Kind::Merge(Merge {
        source: right.id.0,
        source_conf_version: right.epoch.conf_version,
        source_version: right.epoch.version,
    });
    let merged = node.client.admin(left.id, merge, CALL_TIME_MAX).await;
    let unknown = match merged {
        Ok(_) => None,
        Err(RouterError::OutcomeUnknown(why)) => Some(why),
        Err(error) => return Err(error.into()),
    };
    let (_, now) = leader_status(node, left.id, CALL_TIME_MAX).await?;
    match unknown {
        Some(why) if now.end != right.end => Err(AdminError::Unknown(format!(
            "whether the ranges were merged is not known: {why}"
        ))),
        _ => Ok(now),
    }
}

/// Where the replica is that a status is of.
fn store_of(status: &ReplicaStatus, range: &RangeDescriptor) -> Result<StoreId, AdminError> {
    let store = range.store_of(ReplicaId(status.replica));
    store.ok_or_else(|| AdminError::Unavailable(format!("range {} is changing", range.id)))
}

/// Makes `store` the leader of `range`; returns its term.
pub(super) async fn transfer_leader(
    node: &Node,
    range: RangeId,
    store: StoreId,
) -> Result<u64, AdminError> {
    let route = known_route(node, range)?;
    let name = store_name(node, store);
    if route.range.replica_on(store).is_none() {
        return Err(AdminError::Refused(format!(
            "store {name} has no replica of range {range}"
        )));
    }
    let transfer = admin_command::Kind::TransferLeader(TransferLeader { store: store.0 });
    match node.client.admin(range, transfer, CALL_TIME_MAX).await {
        // A transfer may be asked for again: the check below says what came of it.
        Ok(_) | Err(RouterError::OutcomeUnknown(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let until = node.world.uptime() + CALL_TIME_MAX;
    let mut last = "it does not say so yet".to_string();
    while node.world.uptime() < until {
        match replica_status(node, range, store).await {
            Ok(status) if status.role == "Leader" => {
                let term = status.term;
                let leader = Some(LeaderHint { store, term });
                let range = route.range.clone();
                node.cache.apply_routes([Route { range, leader }]);
                return Ok(term);
            }
            Ok(_) => {}
            Err(error) => last = error.to_string(),
        }
        node.world.sleep(POLL_INTERVAL).await;
    }
    Err(AdminError::Unavailable(format!(
        "store {name} does not lead range {range} after {CALL_TIME_MAX:?}: {last}"
    )))
}

/// A range and the one to the right of it, as far as is known.
pub(super) fn neighbours(
    node: &Node,
    left: RangeId,
) -> Result<(RangeDescriptor, RangeDescriptor), AdminError> {
    let routes = node.client.routes();
    let at = routes.iter().position(|r| r.range.id == left);
    let at = at.ok_or_else(|| no_range(left))?;
    let left = &routes[at].range;
    let right = right_neighbour(left, routes.get(at + 1).map(|route| &route.range))?;
    Ok((left.clone(), right.clone()))
}
