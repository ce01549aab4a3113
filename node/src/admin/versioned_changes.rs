//! Changes of ranges that a client has decided by a version of the catalog. A change uses its version up. If several
//! clients decide by the same version, the first change is made, and the other clients are told that the version has
//! passed.
//!
//! These functions run on the placement driver's leader. They return a table of ranges that shows the change.

use super::ClusterAdmin;
use super::catalog::{CatalogRange, CatalogSnapshot, RangeCatalog};
use super::failure::AdminError;
use super::forward::NotPdLeader;
use super::members::MemberChangePhase;
use super::ranges::cut_at;
use super::wire::ManualConfChange;
use crate::Node;
use rangekv_proto::hex::hex;
use rangekv_proto::{PLACEMENT_RANGE, RangeId};
use std::time::Duration;

/// A call waits so long for a replica to move, and then says that the move goes on.
const MOVE_TIME_BUDGET: Duration = Duration::from_secs(60);

/// Cuts range `id` in two before `key`; the table, and the ids of the left and the right range.
pub async fn split(
    node: &Node,
    catalog: &RangeCatalog,
    version: u64,
    id: RangeId,
    key: &[u8],
) -> Result<(CatalogSnapshot, RangeId, RangeId), NotPdLeader> {
    let key = cut_at(key);
    let check = |table: &CatalogSnapshot| {
        let range = &table.range(id)?.range;
        if range.contains(&key) && key != range.start {
            return Ok(());
        }
        Err(AdminError::Invalid(format!(
            "the key 0x{} does not lie strictly inside route {id}",
            hex(&key)
        )))
    };
    catalog.claim(node, version, check).await?;
    let done = ClusterAdmin::of(node).split(Some(id), &key).await?;
    let (left, right) = (RangeId(done.left.id), RangeId(done.right.id));
    let done = |table: &CatalogSnapshot| {
        let end = table.range(left).map(|left| left.range.end.clone());
        let start = table.range(right).map(|right| right.range.start.clone());
        end.is_ok_and(|end| start == Ok(end))
    };
    let table = catalog.table_that(node, done).await?;
    Ok((table, left, right))
}

/// Merges range `id` with its right neighbour.
pub async fn merge(
    node: &Node,
    catalog: &RangeCatalog,
    version: u64,
    id: RangeId,
) -> Result<CatalogSnapshot, NotPdLeader> {
    let check = |table: &CatalogSnapshot| {
        let left = &table.range(id)?.range;
        match table.entries.iter().find(|e| e.range.start == left.end) {
            Some(right) if !left.end.is_empty() => Ok(right.range.clone()),
            _ => Err(AdminError::Invalid(format!(
                "route {id} ends where the keyspace ends"
            ))),
        }
    };
    let right = catalog.claim(node, version, check).await?;
    ClusterAdmin::of(node).merge(id).await?;
    let done = |table: &CatalogSnapshot| {
        let merged = table.range(id).map(|merged| merged.range.end.clone());
        table.range(right.id).is_err() && merged.is_ok_and(|end| end == right.end)
    };
    catalog.table_that(node, done).await
}

/// Replaces the replica of range `id` on the store `from` by one on `to`; both are names or numbers.
pub async fn move_replica(
    node: &Node,
    catalog: &RangeCatalog,
    version: u64,
    id: RangeId,
    (from, to): (&str, &str),
) -> Result<CatalogSnapshot, NotPdLeader> {
    let cluster = ClusterAdmin::of(node);
    catalog.table(node).await?.range(id)?;
    let from = cluster.find(from, "").await?.0;
    let to = cluster.find(to, "").await?.0;
    let check = |table: &CatalogSnapshot| table.range(id).map(drop);
    catalog.claim(node, version, check).await?;
    let change = ManualConfChange::Move { from, to };
    let moved = match cluster.pursue(id, change, MOVE_TIME_BUDGET).await? {
        MemberChangePhase::Met(moved) => moved,
        MemberChangePhase::UnderWay(what) => {
            let why = format!("the move goes on: {what}; ListRoutes shows when it is done");
            return Err(AdminError::Unknown(why).into());
        }
    };
    let done = |table: &CatalogSnapshot| {
        let known = table.range(id).map(|entry| entry.range.epoch.conf_version);
        known.is_ok_and(|known| known >= moved.epoch.conf_version)
    };
    catalog.table_that(node, done).await
}

/// Makes the store `to`, a name or number, the leader of range `id`; the range as it is then. A leader says
/// nothing of bounds and members, so no version is used up. `None` = range 1 has a new leader, which tells of
/// the ranges from now on.
pub async fn transfer_leader(
    node: &Node,
    catalog: &RangeCatalog,
    id: RangeId,
    to: &str,
) -> Result<Option<CatalogRange>, NotPdLeader> {
    catalog.table(node).await?.range(id)?;
    let store = ClusterAdmin::of(node).find(to, "").await?;
    ClusterAdmin::of(node).transfer_leader(id, store).await?;
    if id == PLACEMENT_RANGE {
        let table = catalog.table(node).await;
        return Ok(table.ok().and_then(|t| t.range(id).ok().cloned()));
    }
    let leads = |table: &CatalogSnapshot| {
        let leader = table.range(id).map(|entry| entry.leader);
        leader.is_ok_and(|leader| leader.is_some_and(|hint| hint.store == store))
    };
    let table = catalog.table_that(node, leads).await?;
    Ok(Some(table.range(id)?.clone()))
}
