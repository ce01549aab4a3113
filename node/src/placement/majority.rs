//! Proves that a range has a majority without the voters that it is about to lose.
//!
//! The placement driver decides by heartbeats, which are seconds old. A store that died a moment ago still looks healthy in them.
//!
//! Invariant majority-is-proven: a range's voters are changed, and a store with voters is removed or allowed to stop, only after a
//! majority of the remaining voters has acknowledged a log entry that was proposed for this purpose. Only `store remove --force` is
//! exempt. A store that fails after its acknowledgement is an ordinary failure.

use crate::Node;
use crate::admin::POLL_INTERVAL;
use crate::admin::raft_state::{ask, leader_status, replica_status};
use crate::admin::stores::store_name;
use crate::bugs::is_planted;
use prost::Message;
use rangekv_pd::leader::StoreStopVerdict;
use rangekv_pd::operator::MemberChange;
use rangekv_proto::internal::{AdminReply, admin_command::Kind};
use rangekv_proto::{RangeDescriptor, RangeId, ReplicaRole, StoreId};
use rangekv_store::unsafe_recovery::has_quorum;
use std::collections::BTreeSet;
use std::time::Duration;

/// The voters have this long to acknowledge the entry.
const PROOF_TIME_MAX: Duration = Duration::from_secs(3);
/// Between two attempts at a proof. The last one has as much time again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Proves that `range` has a majority after `changes`. The error says why that is not known.
pub(super) async fn prove_change(
    node: &Node,
    range: RangeId,
    changes: &[MemberChange],
) -> Result<(), String> {
    let new_role = |change: &MemberChange| match change {
        MemberChange::Promote(replica) => Some((replica.id, ReplicaRole::Voter)),
        MemberChange::Demote(replica) => Some((replica.id, ReplicaRole::Learner)),
        MemberChange::AddLearner(_) | MemberChange::RemoveLearner(_) => None,
    };
    let roles = Vec::from_iter(changes.iter().filter_map(new_role));
    if roles.is_empty() {
        return Ok(());
    }
    let is_enough = |range: &RangeDescriptor, acknowledged: &BTreeSet<StoreId>| {
        let mut after = range.clone();
        for replica in &mut after.replicas {
            let changed = roles.iter().find(|(id, _)| *id == replica.id);
            replica.role = changed.map_or(replica.role, |(_, role)| *role);
        }
        has_quorum(&after, acknowledged)
    };
    prove(node, range, is_enough, node.world.uptime() + PROOF_TIME_MAX).await
}

/// Why the store of `check` is needed, a sentence for each reason; empty = all its ranges have a majority without it.
pub(crate) async fn obstacles(node: &Node, check: StoreStopVerdict) -> Vec<String> {
    if !check.obstacles.is_empty() || is_planted("majority_not_proven") {
        return check.obstacles;
    }
    let is_enough = |range: &RangeDescriptor, acknowledged: &BTreeSet<StoreId>| {
        has_quorum(range, &(acknowledged & &check.staying))
    };
    let proofs = check
        .ranges
        .iter()
        .map(|id| prove_with_retries(node, *id, is_enough));
    let proofs = futures::future::join_all(proofs).await;
    proofs.into_iter().filter_map(Result::err).collect()
}

/// As [`prove`], and begins again while time is left. A change of the leader or the members spoils a proof, but is no obstacle.
async fn prove_with_retries(
    node: &Node,
    id: RangeId,
    is_enough: impl Fn(&RangeDescriptor, &BTreeSet<StoreId>) -> bool,
) -> Result<(), String> {
    let until = node.world.uptime() + PROOF_TIME_MAX;
    loop {
        match prove(node, id, &is_enough, until).await {
            Err(_) if node.world.uptime() + 2 * RETRY_PAUSE < until => {
                node.world.sleep(RETRY_PAUSE).await
            }
            proof => return proof,
        }
    }
}

/// Has the leader of `id` propose an empty entry, and waits until the stores that have acknowledged it are enough, or the uptime is `until`.
async fn prove(
    node: &Node,
    id: RangeId,
    is_enough: impl Fn(&RangeDescriptor, &BTreeSet<StoreId>) -> bool,
    until: Duration,
) -> Result<(), String> {
    let unproven = |why: String| format!("range {id} may be left without a majority: {why}");
    let barrier = node.world.timeout_at(until, commit_barrier(node, id)).await;
    let barrier = barrier.unwrap_or_else(|| Err("it commits nothing".into()));
    let (leader, barrier) = barrier.map_err(unproven)?;
    loop {
        let status = replica_status(node, id, leader).await;
        let status = status.map_err(|e| unproven(e.to_string()))?;
        let leads = status.term == barrier.term && !status.peers.is_empty();
        let range = status.range.as_ref().filter(|_| leads);
        let range = range.ok_or_else(|| unproven("its leader has changed".into()))?;
        let peers = status.peers.iter();
        let (has_it, lacks_it): (Vec<_>, Vec<_>) =
            peers.partition(|it| it.matched >= barrier.index);
        let acknowledged = has_it.iter().map(|it| StoreId(it.store)).collect();
        if is_enough(&range.into(), &acknowledged) {
            return Ok(());
        }
        if lacks_it.is_empty() {
            return Err(unproven("its members have just changed".into()));
        }
        if node.world.uptime() >= until {
            let names = lacks_it
                .iter()
                .map(|it| store_name(node, StoreId(it.store)));
            let names = Vec::from_iter(names).join(" and ");
            return Err(unproven(format!("no acknowledgement from {names}")));
        }
        node.world.sleep(POLL_INTERVAL).await;
    }
}

/// Commits an empty entry. Returns the leader's store, and the entry's index and term.
async fn commit_barrier(node: &Node, id: RangeId) -> Result<(StoreId, AdminReply), String> {
    let found = leader_status(node, id, PROOF_TIME_MAX).await;
    let (status, range) = found.map_err(|e| e.to_string())?;
    let leader = status.leader.ok_or("it has no leader")?;
    let leader = StoreId(leader.store);
    let reply = ask(node, id, range.epoch.version, leader, Kind::Barrier(true)).await;
    let reply = AdminReply::decode(reply.map_err(|e| e.to_string())?);
    Ok((leader, reply.map_err(|e| e.to_string())?))
}
