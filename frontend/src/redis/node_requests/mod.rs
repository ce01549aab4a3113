//! Commands of Redis clients that take other stores: `CLUSTER METARAFT`, `MEET`, `FORGET`, `FAILOVER`, `FUNCTION`,
//! `MIGRATE`, `SHUTDOWN`, `WAIT` and changes of users and settings.
//! The client's connection waits for the node request, which has a time limit.

mod cluster_meet;
mod functions;
mod migrate;

use bytes::Bytes;
use rangekv_model_redis::reply;
use rangekv_node::admin::ClusterAdmin;
use rangekv_node::admin::failure::AdminError;
use rangekv_node::admin::stores::store_name;
use rangekv_node::backups::flush_points;
use rangekv_node::redis::{metaraft, wait};
use rangekv_proto::{PLACEMENT_RANGE, ReplicaRole, ReplySink, Route, StoreId};
use rangekv_router::retry::RouterError;
use rangekv_router_redis::session::LocalNodeTask;
use rangekv_runtime::running_node::RunningNode;
use rustix::process::Signal;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// As long as any command may take.
const TIME_MAX: Duration = Duration::from_secs(5);

/// The one response to a token; given when dropped at the latest.
pub struct ResponseGuard(pub Option<(Arc<dyn ReplySink>, u64)>);

impl ResponseGuard {
    /// Gives the response, unless that is done.
    pub fn complete(&mut self, reply: Bytes) {
        if let Some((sink, token)) = self.0.take() {
            sink.complete(token, Ok(reply));
        }
    }
}

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        self.complete(error(&AdminError::Unknown("the node stops".into())));
    }
}

/// Runs a node request, and returns its reply.
pub async fn run(node: Arc<RunningNode>, node_request: LocalNodeTask) -> Bytes {
    let done = match node_request {
        LocalNodeTask::Wait {
            key,
            replicas,
            local,
            timeout_ms,
            waiter,
            protocol,
        } => {
            let time_max = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms));
            let wanted = wait::RequiredAcks { replicas, local };
            let held = wait::wait(&node, key, wanted, time_max, &waiter).await;
            return held.reply(local.is_some(), protocol);
        }
        LocalNodeTask::Metaraft(what, protocol) => {
            within(metaraft::run(&node, what, protocol)).await
        }
        LocalNodeTask::Meet {
            host,
            port,
            bus_port,
        } => within(cluster_meet::meet(&node, &host, port, bus_port)).await,
        LocalNodeTask::Forget(store) => within(forget(&node, store)).await,
        LocalNodeTask::Functions { command, changes } => {
            within(functions::run(&node, command, changes)).await
        }
        LocalNodeTask::Users(change) => {
            let edit = |records: &mut _| change.apply(records).map_err(AdminError::Invalid);
            ClusterAdmin::of(&node).change_metadata(edit).await
        }
        LocalNodeTask::Settings(change) => {
            let edit = |records: &mut _| change.apply(records).map_err(AdminError::Invalid);
            ClusterAdmin::of(&node).change_metadata(edit).await
        }
        LocalNodeTask::Search(command, user, reader) => {
            return rangekv_runtime::search::answer(&node, &command, user, reader).await;
        }
        LocalNodeTask::Migrate(job) => return migrate::run(&node, &job).await,
        LocalNodeTask::FlushPoint(name) => {
            return reply::int(flush_points::take(&node.node, name).await as i64);
        }
        LocalNodeTask::Save => save(&node).await,
        LocalNodeTask::Sleep(ms) => {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            return reply::ok();
        }
        LocalNodeTask::Shutdown { now } => return end(now),
        LocalNodeTask::Failover => within(take_over(&node)).await,
    };
    done.unwrap_or_else(|failure| error(&failure))
}

async fn within(
    work: impl Future<Output = Result<Bytes, AdminError>>,
) -> Result<Bytes, AdminError> {
    let late = |_| AdminError::Unknown(format!("it is not done after {TIME_MAX:?}"));
    timeout(TIME_MAX, work).await.map_err(late)?
}

/// What a Redis client is told.
fn error(failure: &AdminError) -> Bytes {
    reply::error(&match failure {
        AdminError::Unavailable(why) => format!("CLUSTERDOWN The cluster is down: {why}"),
        AdminError::Unknown(why) => format!("UNKNOWN outcome unknown: {why}"),
        failure => format!("ERR {failure}"),
    })
}

/// Ends this process as a signal does. A second signal tells it not to wait for other leaders.
fn end(now: bool) -> Bytes {
    let me = rustix::process::getpid();
    let signals = [Signal::TERM, Signal::INT];
    for signal in &signals[..1 + usize::from(now)] {
        if let Err(why) = rustix::process::kill_process(me, *signal) {
            tracing::error!(error = %why, "SHUTDOWN can't end this process");
        }
    }
    reply::ok()
}

/// Waits for a new restore point. Without a backup there is nothing to do, since all answered writes are on disk.
async fn save(node: &RunningNode) -> Result<Bytes, AdminError> {
    let error = match rangekv_node::backups::restore_point(node).await {
        Ok(None) if node.has_backup_target => RouterError::Unavailable(
            "no restore point: the backup has not begun. It begins within seconds".into(),
        ),
        Ok(_) => return Ok(reply::ok()),
        Err(error) => error,
    };
    Err(AdminError::Refused(error.to_string()))
}

/// Takes `store` out of the cluster, if that hurts nobody.
async fn forget(node: &RunningNode, store: StoreId) -> Result<Bytes, AdminError> {
    let name = store_name(node, store);
    ClusterAdmin::of(node).remove(&name, false).await?;
    Ok(reply::ok())
}

/// Makes this store the leader of all data ranges of which it has a voter.
async fn take_over(node: &Arc<RunningNode>) -> Result<Bytes, AdminError> {
    let me = node.identity.store_id();
    let mut transfers = JoinSet::new();
    for Route { range, leader } in node.shared.routes() {
        let votes = range.replica_on(me).map(|r| r.role) == Some(ReplicaRole::Voter);
        let leads = leader.is_some_and(|hint| hint.store == me);
        if votes && !leads && range.id != PLACEMENT_RANGE {
            let node = node.clone();
            transfers
                .spawn(async move { ClusterAdmin::of(&node).transfer_leader(range.id, me).await });
        }
    }
    if transfers.is_empty() {
        let why = "this store leads all ranges of which it has a voter; send CLUSTER FAILOVER to \
                   another one";
        return Err(AdminError::Refused(why.into()));
    }
    let (mut done, mut failed) = (0, None);
    while let Some(transfer) = transfers.join_next().await {
        match transfer {
            Ok(Ok(_)) => done += 1,
            Ok(Err(failure)) => failed = Some(failure.to_string()),
            Err(panicked) => failed = Some(panicked.to_string()),
        }
    }
    match failed {
        None => Ok(reply::ok()),
        Some(why) => Err(AdminError::Refused(format!(
            "{done} ranges were taken over, not all: {why}"
        ))),
    }
}
