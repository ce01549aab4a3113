//! Has one replica replace its records by a snapshot from a leader that is known to be right. `store/src/replica/consistency_check.rs` has the
//! replica's end.

use super::compare::ReplicaComparison;
use crate::Node;
use crate::admin::CALL_TIME_MAX;
use crate::admin::failure::AdminError;
use crate::admin::raft_state::{ask, has_voter, leader_status};
use prost::Message;
use rangekv_pd::operator_table::{BRIEF_MS, LONG_MS};
use rangekv_proto::internal::admin_command::{Kind, Rebuild, TransferLeader};
use rangekv_proto::internal::{PeerProgress, ReplicaStatus};
use rangekv_proto::{ReplicaId, StoreId};
use std::time::Duration;

/// The order is repeated this often.
const REPEAT: Duration = Duration::from_millis(300);
/// A snapshot gets the time of a move, and one millisecond more for so many bytes.
const BYTES_PER_MS: u64 = 1 << 10;

/// Ends when the replica on `store` is replaced. The error says what the replacement has waited for in vain.
pub(super) async fn rebuild(
    node: &Node,
    comparison: &ReplicaComparison,
    store: StoreId,
) -> Result<(), AdminError> {
    let (range, id) = (comparison.range.id, node.world.random());
    let began_ms = node.world.now_ms();
    let mut allowed_ms = began_ms;
    while node.world.now_ms() < began_ms + LONG_MS + comparison.bytes / BYTES_PER_MS {
        // one-rebuild-at-a-time: a deposed leader of range 1 gives no orders.
        super::settings(node).await?;
        let allowed = allowing_term(node, comparison, store).await;
        let term = *allowed.as_ref().unwrap_or(&0);
        let reply = ask(node, range, 0, store, Kind::Rebuild(Rebuild { id, term })).await;
        if matches!(&reply, Ok(it) if bool::decode(&it[..]) == Ok(true)) {
            return Ok(());
        }
        match allowed.and(reply.map_err(AdminError::from)) {
            Ok(_) => allowed_ms = node.world.now_ms(),
            Err(why @ AdminError::Stale(_)) => return Err(why),
            Err(why) if node.world.now_ms() > allowed_ms + BRIEF_MS => return Err(why),
            Err(_) => {}
        }
        node.world.sleep(REPEAT).await;
    }
    Err(AdminError::Unavailable(
        "a snapshot; the log of the range's leader says why none arrives".into(),
    ))
}

/// Moves the leadership to a replica that is known to be right. Gives up after some seconds.
pub(super) async fn move_leader(
    node: &Node,
    comparison: &ReplicaComparison,
) -> Result<(), AdminError> {
    for _ in 0..10 {
        if right_leader(node, comparison).await.is_ok() {
            return Ok(());
        }
        node.world.sleep(REPEAT).await;
    }
    right_leader(node, comparison).await.map(drop)
}

/// The status of the range's leader, if that is known to be right. Any other one is told to hand over.
async fn right_leader(
    node: &Node,
    comparison: &ReplicaComparison,
) -> Result<ReplicaStatus, AdminError> {
    let id = comparison.range.id;
    // A quiesced leader does not know who answers.
    node.client
        .admin(id, Kind::VerifyLeader(true), CALL_TIME_MAX)
        .await?;
    let (status, range) = leader_status(node, id, CALL_TIME_MAX).await?;
    if range.epoch != comparison.range.epoch {
        return Err(AdminError::Stale(
            "another check, because the range has changed".into(),
        ));
    }
    let leader = range.store_of(ReplicaId(status.replica));
    if leader.is_some_and(|it| comparison.is_source(it)) {
        return Ok(status);
    }
    let is_fit =
        |it: &&PeerProgress| it.active && it.caught_up && comparison.is_source(StoreId(it.store));
    if let Some(&PeerProgress { store, .. }) = status.peers.iter().find(is_fit) {
        let transfer = Kind::TransferLeader(TransferLeader { store });
        node.client.admin(id, transfer, CALL_TIME_MAX).await?;
    }
    Err(AdminError::Unavailable(
        "a leader that is known to be right".into(),
    ))
}

/// The term of the range's leader, if that may send the snapshot now.
async fn allowing_term(
    node: &Node,
    comparison: &ReplicaComparison,
    store: StoreId,
) -> Result<u64, AdminError> {
    let status = right_leader(node, comparison).await?;
    let others = || status.peers.iter().filter(|it| it.store != store.0);
    let votes = |it: &&PeerProgress| has_voter(&comparison.range, StoreId(it.store));
    let healthy = others()
        .filter(votes)
        .filter(|it| it.active && it.caught_up);
    // one-rebuild-at-a-time
    let voters = status.peers.iter().filter(votes).count();
    if 2 * healthy.count() <= voters || others().any(|it| it.state == "snapshot") {
        return Err(AdminError::Unavailable(
            "a healthy majority among the other replicas".into(),
        ));
    }
    Ok(status.term)
}
