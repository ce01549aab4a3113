//! `CLUSTER METARAFT`: the placement driver's group.

use crate::Node;
use crate::admin::ClusterAdmin;
use crate::admin::failure::AdminError;
use crate::admin::members::MemberChangePhase;
use crate::admin::raft_state::leader_status;
use crate::admin::stores::{role_name, store_name};
use crate::admin::wire::ManualConfChange;
use crate::sentinel::cluster_view;
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_proto::{PLACEMENT_RANGE, ReplicaRole, StoreId};
use rangekv_router_redis::session::MetaraftCommand;
use std::time::Duration;

/// The group's leader has this long to say how it is.
const STATUS_TIME_MAX: Duration = Duration::from_secs(2);
/// A change of members is followed for so long; it goes on by itself.
const CHANGE_TIME_BUDGET: Duration = Duration::from_secs(4);

/// Does `what`; the reply.
pub async fn run(
    node: &Node,
    what: MetaraftCommand,
    protocol: RespVersion,
) -> Result<Bytes, AdminError> {
    match what {
        MetaraftCommand::Members => members(node, protocol).await,
        MetaraftCommand::Status => status(node, protocol).await,
        MetaraftCommand::AddLearner { store, address } => {
            let store = find(node, &store, &address).await?;
            let voter = false;
            change(node, ManualConfChange::Add { store, voter }).await
        }
        MetaraftCommand::Promote(store) => {
            let store = find(node, &store, "").await?;
            change(node, ManualConfChange::Promote { store }).await
        }
        MetaraftCommand::Remove(store) => {
            let store = find(node, &store, "").await?;
            change(node, ManualConfChange::Remove { store }).await
        }
    }
}

/// The id of a registered store, by its name, number, or node id.
async fn find(node: &Node, store: &str, address: &str) -> Result<u64, AdminError> {
    let by_node_id = cluster_view(node).find(store.as_bytes()).map(|s| s.id);
    let store = by_node_id.map_or(store.to_owned(), |id| id.0.to_string());
    Ok(ClusterAdmin::of(node).find(&store, address).await?.0)
}

async fn change(node: &Node, change: ManualConfChange) -> Result<Bytes, AdminError> {
    let progress = ClusterAdmin::of(node).pursue(PLACEMENT_RANGE, change, CHANGE_TIME_BUDGET);
    match progress.await? {
        MemberChangePhase::Met(_) => Ok(reply::ok()),
        MemberChangePhase::UnderWay(waits_for) => Ok(reply::error(&format!(
            "TRYAGAIN the change is under way: {waits_for}"
        ))),
    }
}

async fn members(node: &Node, protocol: RespVersion) -> Result<Bytes, AdminError> {
    let (leader, group) = leader_status(node, PLACEMENT_RANGE, STATUS_TIME_MAX).await?;
    let view = cluster_view(node);
    let mut reply = ReplyWriter::new(protocol);
    reply.array(group.replicas.len());
    for member in &group.replicas {
        let address = node.book.grpc(member.store).unwrap_or_default();
        let (node_id, name) = (view.node_id(member.store), store_name(node, member.store));
        reply.map(6);
        reply.bulk(b"id").int(member.store.0 as i64);
        reply.bulk(b"node").bulk(node_id.as_bytes());
        reply.bulk(b"name").bulk(name.as_bytes());
        reply.bulk(b"address").bulk(address.as_bytes());
        reply.bulk(b"role").bulk(role_name(member.role).as_bytes());
        reply.bulk(b"leader").boolean(member.id.0 == leader.replica);
    }
    Ok(reply.finish())
}

async fn status(node: &Node, protocol: RespVersion) -> Result<Bytes, AdminError> {
    let (status, group) = leader_status(node, PLACEMENT_RANGE, STATUS_TIME_MAX).await?;
    let leader = group.replicas.iter().find(|r| r.id.0 == status.replica);
    let leader = leader.map_or(StoreId(0), |r| r.store);
    let name = store_name(node, leader);
    let address = node.book.grpc(leader).unwrap_or_default();
    let is_learner = |role| role == ReplicaRole::Learner;
    let learners = group.replicas.iter().filter(|r| is_learner(r.role)).count();
    let number = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    let mut reply = ReplyWriter::new(protocol);
    reply.map(10);
    reply.bulk(b"leader-id").int(number(leader.0));
    reply.bulk(b"leader-name").bulk(name.as_bytes());
    reply.bulk(b"leader-address").bulk(address.as_bytes());
    reply.bulk(b"term").int(number(status.term));
    reply.bulk(b"committed").int(number(status.committed));
    reply.bulk(b"applied").int(number(status.applied));
    reply.bulk(b"last-index").int(number(status.last_index));
    reply
        .bulk(b"voters")
        .int((group.replicas.len() - learners) as i64);
    reply.bulk(b"learners").int(learners as i64);
    reply
        .bulk(b"membership-change")
        .boolean(status.pending_conf_change || group.is_joint());
    Ok(reply.finish())
}
