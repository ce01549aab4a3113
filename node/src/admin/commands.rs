//! Maps each command of `rangekv ctl` to the method that carries it out.

use super::failure::AdminError;
use super::tenants::TenantReport;
use super::wire::{CtlCommand, ManualConfChange, NodeDiagnostics};
use super::{ClusterAdmin, clients, hot_keys, jobs};
use crate::Node;
use crate::consistency::{self, compare};
use crate::health::recorder;
use crate::jobs::external;
use rangekv_proto::hex::unhex;
use rangekv_proto::internal::CtlReply;
use rangekv_proto::{PLACEMENT_RANGE, RangeId, StoreId};
use serde::Serialize;
use std::sync::Arc;

/// The answer to `command`, in JSON. The frontend has checked the caller's role. `report` runs only if this node's report is asked for.
pub async fn carry_out(
    node: &Arc<Node>,
    passed_on: bool,
    may_read_keys: bool,
    report: impl Future<Output = NodeDiagnostics>,
    command: CtlCommand,
) -> Result<String, AdminError> {
    use CtlCommand as Ctl;
    let cluster = ClusterAdmin::asked_by(node, passed_on);
    let id_of = |name: String| async move { cluster.find(&name, "").await.map(|it| it.0) };
    match command {
        Ctl::Status => encode(cluster.status().await),
        Ctl::Overview => encode(cluster.overview().await),

        Ctl::HealthHistory => encode(Ok(recorder::events(node).await)),
        Ctl::NodeHealthHistory { known } => encode(Ok(node.health.recorder.answer(Some(known)))),
        Ctl::Timeline => encode(Ok(cluster.timeline(0).await)),
        Ctl::HotKeys { largest } => {
            encode(Ok(hot_keys::of_cluster(node, largest, may_read_keys).await))
        }
        // The client must not ask another endpoint, which would fail as well.
        Ctl::NodeReport { store } if store == node.identity.store => encode(Ok(report.await)),
        Ctl::NodeReport { store } => {
            let report = cluster.ask_store::<NodeDiagnostics>(StoreId(store), command);
            encode((report.await).map_err(|it| AdminError::Refused(it.to_string())))
        }
        Ctl::NodeKeys { largest } => encode(Ok(hot_keys::of_node(node, largest).await)),
        Ctl::Clients => encode(Ok(clients::of_cluster(node, may_read_keys).await)),
        Ctl::NodeClients => encode(Ok(clients::of_node(node))),
        Ctl::NodeCursor { .. } => Err(AdminError::Invalid("only a process has cursors".into())),
        Ctl::NodeHistory => encode(Ok(&*node.activity.history.lock())),
        Ctl::NodeColumns { after_ms } => encode(Ok(node.activity.columns(after_ms))),
        Ctl::StoreList => encode(cluster.stores().await),
        Ctl::StoreShow { store } => encode(cluster.store(&store).await),
        Ctl::StoreDrain { store, undo } => encode(cluster.drain(&store, undo).await),
        Ctl::StoreReplace { store, successor } => encode(cluster.replace(&store, &successor).await),
        Ctl::StoreCanStop { store } => encode(cluster.can_stop(store.as_deref()).await),
        Ctl::StoreCheckStop { store } => encode(cluster.check_stop(store.as_deref()).await),
        Ctl::StoreRemove { store, force } => encode(cluster.remove(&store, force).await),

        Ctl::KeyList => encode(cluster.keys().await),
        Ctl::KeyCreate { id, name, allow } => encode(cluster.create_key(id, name, allow).await),
        Ctl::KeySet { key, allow } => encode(cluster.set_key(&key, &allow).await),
        Ctl::KeyDelete { key, open } => encode(cluster.delete_key(&key, open).await),

        Ctl::RangeList => encode(cluster.ranges().await),
        Ctl::RangeShow { range } => encode(cluster.range(RangeId(range)).await),
        Ctl::RangeWhy { range } => encode(cluster.why(RangeId(range)).await),
        Ctl::RangeSplit { range, key } => {
            let not_hex = || AdminError::Invalid(format!("{key:?} is not hex"));
            let key = cluster.in_layout(unhex(&key).ok_or_else(not_hex)?.into())?;
            encode(cluster.split(range.map(RangeId), &key).await)
        }
        Ctl::RangeCheck {
            id, again: true, ..
        } => encode(consistency::follow(node, id).await),
        Ctl::RangeCheck {
            range, id, trust, ..
        } => encode(consistency::check(node, range.map(RangeId), trust.as_deref(), id).await),
        Ctl::NodeChecksum {
            range,
            index,
            check_id,
        } => encode(Ok(
            compare::answer(node, RangeId(range), index, check_id).await
        )),
        Ctl::RangeMerge { range } => encode(cluster.merge(RangeId(range)).await),
        Ctl::RangeTransferLeader { range, store } => {
            let store = cluster.find(&store, "").await?;
            encode(cluster.transfer_leader(RangeId(range), store).await)
        }
        Ctl::RangeMove { range, from, to } => {
            let (from, to) = (id_of(from).await?, id_of(to).await?);
            let change = ManualConfChange::Move { from, to };
            encode(cluster.change(RangeId(range), change).await)
        }
        Ctl::RangeChange { range, change } => encode(cluster.order(RangeId(range), change).await),

        Ctl::PlacementAdd { store, learner } => {
            let (store, voter) = (id_of(store).await?, !learner);
            let change = ManualConfChange::Add { store, voter };
            encode(cluster.change(PLACEMENT_RANGE, change).await)
        }
        Ctl::PlacementRemove { store } => {
            let store = id_of(store).await?;
            let change = ManualConfChange::Remove { store };
            encode(cluster.change(PLACEMENT_RANGE, change).await)
        }

        Ctl::OperatorList => encode(cluster.operators().await),
        Ctl::OperatorHistory => encode(cluster.history().await),
        Ctl::OperatorShow { id } => encode(cluster.operator(id).await),
        Ctl::OperatorCancel { id } => encode(cluster.cancel(id).await),
        Ctl::SchedulerList => encode(cluster.schedulers().await),

        Ctl::JobList => encode(jobs::list(node, cluster).await),
        Ctl::JobCancel { job } => encode(jobs::cancel(node, &job).await),
        Ctl::NodeJob { job, order } => encode(external::answer(node, &job, order).await),

        Ctl::DatabaseList => encode(Ok(TenantReport::of_cluster(node, may_read_keys).await)),
        Ctl::NodeTenants => encode(Ok(TenantReport::of_node(node, false).await)),
        Ctl::DatabaseSet { database, settings } => {
            encode(cluster.set_database(&database, &settings).await)
        }
        Ctl::UserSet { user, settings } => encode(cluster.set_user(&user, &settings).await),
        Ctl::UserResetDefault => encode(cluster.reset_default_user().await),
        Ctl::Promote => encode(cluster.promote().await),
        Ctl::UpgradeStatus => encode(cluster.upgrade().await),
        Ctl::UpgradeFinalize => encode(cluster.finalize_upgrade().await),

        Ctl::ConfigList => encode(cluster.settings().await),
        Ctl::ConfigGet { name } => encode(cluster.setting(&name).await),
        Ctl::ConfigSet { name, value } => encode(cluster.set(&name, &value).await),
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
