//! Maps each command of `rangekv ctl` to the method that carries it out.

use super::failure::AdminError;
use super::tenants::Tenants;
use super::wire::{CtlCommand, ManualChange, NodeReport};
use super::{clients, hot_keys, jobs, ClusterAdmin};
use crate::consistency::{self, compare};
use crate::jobs::external;
use crate::Node;
use rangekv_proto::hex::unhex;
use rangekv_proto::internal::CtlReply;
use rangekv_proto::{RangeId, StoreId, PLACEMENT_RANGE};
use serde::Serialize;
use std::future::Future;
use std::sync::Arc;

/// The answer to `command`, in JSON. The frontend has checked the caller's role. `report` runs only if this node's report is asked for.
pub async fn carry_out(
    node: &Arc<Node>,
    passed_on: bool,
    may_read_keys: bool,
    report: impl Future<Output = NodeReport>,
    command: CtlCommand,
) -> Result<String, AdminError> {
    let cluster = ClusterAdmin::asked_by(node, passed_on);
    let id_of = |name: String| async move { cluster.find(&name, "").await.map(|it| it.0) };
    match command {
        CtlCommand::Status => encode(cluster.status().await),
        CtlCommand::Overview => encode(cluster.overview().await),

        CtlCommand::Timeline => encode(Ok(cluster.timeline(0).await)),
        CtlCommand::HotKeys { largest } => {
            encode(Ok(hot_keys::of_cluster(node, largest, may_read_keys).await))
        }
        // The client must not ask another endpoint, which would fail as well.
        CtlCommand::NodeReport { store } if store == node.identity.store => {
            encode(Ok(report.await))
        }
        CtlCommand::NodeReport { store } => {
            let report = cluster.ask_store::<NodeReport>(StoreId(store), command);
            encode(
                report
                    .await
                    .map_err(|it| AdminError::Refused(it.to_string())),
            )
        }
        CtlCommand::NodeKeys { largest } => encode(Ok(hot_keys::of_node(node, largest).await)),
        CtlCommand::Clients => encode(Ok(clients::of_cluster(node, may_read_keys).await)),
        CtlCommand::NodeClients => encode(Ok(clients::of_node(node))),
        CtlCommand::NodeHistory => encode(Ok(&*node.activity.history.lock())),
        CtlCommand::NodeColumns { after_ms } => encode(Ok(node.activity.columns(after_ms))),
        CtlCommand::StoreList => encode(cluster.stores().await),
        CtlCommand::StoreShow { store } => encode(cluster.store(&store).await),
        CtlCommand::StoreDrain { store, undo } => encode(cluster.drain(&store, undo).await),
        CtlCommand::StoreReplace { store, successor } => {
            encode(cluster.replace(&store, &successor).await)
        }
        CtlCommand::StoreCanStop { store } => encode(cluster.can_stop(store.as_deref()).await),
        CtlCommand::StoreCheckStop { store } => encode(cluster.check_stop(store.as_deref()).await),
        CtlCommand::StoreRemove { store } => encode(cluster.remove(&store).await),

        CtlCommand::KeyList => encode(cluster.keys().await),
        CtlCommand::KeyCreate { id, name, allow } => {
            encode(cluster.create_key(id, name, allow).await)
        }
        CtlCommand::KeySet { key, allow } => encode(cluster.set_key(&key, &allow).await),
        CtlCommand::KeyDelete { key, open } => encode(cluster.delete_key(&key, open).await),

        CtlCommand::RangeList => encode(cluster.ranges().await),
        CtlCommand::RangeShow { range } => encode(cluster.range(RangeId(range)).await),
        CtlCommand::RangeWhy { range } => encode(cluster.why(RangeId(range)).await),
        CtlCommand::RangeSplit { range, key } => {
            let not_hex = || AdminError::Invalid(format!("{key:?} is not hex"));
            let key = cluster.in_layout(unhex(&key).ok_or_else(not_hex)?.into())?;
            encode(cluster.split(range.map(RangeId), &key).await)
        }
        CtlCommand::RangeCheck {
            id, again: true, ..
        } => encode(consistency::follow(node, id).await),
        CtlCommand::RangeCheck {
            range, id, trust, ..
        } => encode(consistency::check(node, range.map(RangeId), trust.as_deref(), id).await),
        CtlCommand::NodeChecksum {
            range,
            index,
            check_id,
        } => encode(Ok(
            compare::answer(node, RangeId(range), index, check_id).await
        )),
        CtlCommand::RangeMerge { range } => encode(cluster.merge(RangeId(range)).await),
        CtlCommand::RangeTransferLeader { range, store } => {
            let store = cluster.find(&store, "").await?;
            encode(cluster.transfer_leader(RangeId(range), store).await)
        }
        CtlCommand::RangeMove { range, from, to } => {
            let (from, to) = (id_of(from).await?, id_of(to).await?);
            let change = ManualChange::Move { from, to };
            encode(cluster.change(RangeId(range), change).await)
        }
        CtlCommand::RangeChange { range, change } => {
            encode(cluster.order(RangeId(range), change).await)
        }

        CtlCommand::PlacementAdd { store, learner } => {
            let (store, voter) = (id_of(store).await?, !learner);
            let change = ManualChange::Add { store, voter };
            encode(cluster.change(PLACEMENT_RANGE, change).await)
        }
        CtlCommand::PlacementRemove { store } => {
            let store = id_of(store).await?;
            let change = ManualChange::Remove { store };
            encode(cluster.change(PLACEMENT_RANGE, change).await)
        }

        CtlCommand::OperatorList => encode(cluster.operators().await),
        CtlCommand::OperatorHistory => encode(cluster.history().await),
        CtlCommand::OperatorShow { id } => encode(cluster.operator(id).await),
        CtlCommand::OperatorCancel { id } => encode(cluster.cancel(id).await),
        CtlCommand::SchedulerList => encode(cluster.schedulers().await),

        CtlCommand::JobList => encode(jobs::list(node, cluster).await),
        CtlCommand::JobCancel { job } => encode(jobs::cancel(node, &job).await),
        CtlCommand::NodeJob { job, order } => encode(external::answer(node, &job, order).await),

        CtlCommand::DatabaseList => encode(Ok(Tenants::of_cluster(node, may_read_keys).await)),
        CtlCommand::NodeTenants => encode(Ok(Tenants::of_node(node, false).await)),
        CtlCommand::DatabaseSet { database, settings } => {
            encode(cluster.set_database(&database, &settings).await)
        }
        CtlCommand::UserSet { user, settings } => encode(cluster.set_user(&user, &settings).await),
        CtlCommand::UserResetDefault => encode(cluster.reset_default_user().await),
        CtlCommand::Promote => encode(cluster.promote().await),
        CtlCommand::UpgradeStatus => encode(cluster.upgrade().await),
        CtlCommand::UpgradeFinalize => encode(cluster.finalize_upgrade().await),

        CtlCommand::ConfigList => encode(cluster.settings().await),
        CtlCommand::ConfigGet { name } => encode(cluster.setting(&name).await),
        CtlCommand::ConfigSet { name, value } => encode(cluster.set(&name, &value).await),
    }
}

fn encode(answer: Result<impl Serialize, AdminError>) -> Result<String, AdminError> {
    serde_json::to_string(&answer?).map_err(|e| AdminError::Unavailable(e.to_string()))
}

/// An answer as it travels to the caller. The error says why another store, or a later moment, may do better.
pub fn reply(answer: Result<String, AdminError>) -> Result<CtlReply, String> {
    let (json, error, outcome_unknown) = match answer {
        Ok(json) => (json, String::new(), false),
        Err(AdminError::Unavailable(why)) => return Err(why),
        Err(AdminError::Unknown(why)) => (String::new(), why, true),
        Err(refused) => (String::new(), refused.to_string(), false),
    };
    Ok(CtlReply {
        json,
        error,
        outcome_unknown,
    })
}
