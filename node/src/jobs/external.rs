//! The jobs that need an archive, a bucket or a thread. Not every store can run each job.
//!
//! The owner asks all stores about such a job, chooses one, and keeps asking that store until the execution has ended. A new owner
//! finds the execution by the same question, so it survives a change of leader. A store stops an execution about which no owner
//! has asked for 20 seconds.
//!
//! Invariant (failed-job-moves-on): a job returns to a store on which it has failed only after all other stores that offer have tried it.
//! A standby relies on that. The store remembers its failure, too, since the owner may change.

use super::execute::{JobAttempt, can_run};
use super::specs::{self, JobKind};
use crate::Node;
use crate::admin::ClusterAdmin;
use crate::admin::failure::AdminError;
use crate::admin::stores::store_name;
use crate::admin::wire::{CtlCommand, JobControlRequest, JobProgress};
use crate::backups::storage::ExternalStorage;
use crate::tables::DynamoBackend;
use JobControlRequest::{Offer, Start, Stop, Watch};
use JobExecutionState::{Absent, Ended, Offered, Running};
use futures::future::{BoxFuture, RemoteHandle, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use parking_lot::Mutex;
use rangekv_proto::StoreId;
use rangekv_proto::backup::{TableBackup, TableTransfer};
use rangekv_proto::internal::TableRecord;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// An execution stops if no owner asks about it for this long.
/// It also gives a job time to clean up after it has replaced its record.
const LEASE: Duration = Duration::from_secs(20);
/// A store waits so long for the end of an execution before it answers with the progress.
const WATCH_TIME: Duration = Duration::from_secs(1);
/// Once a store has offered to run a job that has not failed there, each further store has this long to answer.
const STRAGGLER_WAIT: Duration = Duration::from_millis(500);

/// A background job that needs an archive, a bucket or a thread.
#[derive(Clone)]
pub enum ExternalJob {
    /// Copies a table from the cluster's archive to an archive of its own.
    Backup(TableBackup),
    /// Removes that archive.
    Remove(TableBackup),
    Restore(TableRecord),
    Import(TableTransfer),
    Export(TableTransfer),
    /// Follows the archive of another cluster, until this one is promoted.
    Standby,
}

/// The cell in which an execution notes its progress.
pub type ProgressCell = Arc<Mutex<Option<JobProgress>>>;

/// The executions of one store.
#[derive(Default)]
pub struct JobExecutions {
    /// A store without one runs no external jobs.
    pub(crate) storage: OnceLock<Arc<dyn ExternalStorage>>,
    /// One backup or restore runs at a time, and one import or export. This bounds their memory.
    pub(super) archive_turn: Arc<tokio::sync::Mutex<()>>,
    pub(super) transfer_turn: Arc<tokio::sync::Mutex<()>>,
    /// See [`rangekv_backup::restore::standby::follow`].
    pub(super) standby_gave_up_at: AtomicU64,
    /// The job that has last failed here, and the uptime of that.
    last_failure: Mutex<Option<(String, Duration)>>,
    /// By the ids of their jobs. Held for a moment, never while waiting.
    all: Mutex<BTreeMap<String, JobExecution>>,
}

#[derive(Clone)]
struct JobExecution {
    job: ExternalJob,
    /// The uptime at which it is stopped, unless an owner asks about it.
    expires: Duration,
    result: Shared<RemoteHandle<Result<(), String>>>,
    progress: ProgressCell,
}

/// A store's answer to a [`JobControlRequest`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobExecutionState {
    /// The store does not run the job, and does not offer to.
    Absent,
    /// The store can run the job.
    Offered(JobHostOffer),
    Running(Option<JobProgress>),
    Ended(Result<(), String>),
}

/// The facts by which an owner chooses a store.
#[derive(Serialize, Deserialize, Clone, Copy)]
pub struct JobHostOffer {
    /// How long ago the job has failed on the store; `Duration::MAX` = it has not.
    since_failure: Duration,
    /// The number of its other executions.
    executions: usize,
}

impl JobExecutions {
    pub(super) fn expire(&self, node: &Node) {
        self.all.lock().retain(|job, execution| {
            // A store whose mount hangs loses the continuous backup, and with it these jobs.
            if node.world.uptime() < execution.expires && can_run(node, &execution.job) {
                return true;
            }
            if let Some(Err(error)) = execution.result.clone().now_or_never() {
                tracing::warn!(job, error, "a job has failed after its owner has left it");
            }
            false
        });
    }
}

/// The owner's side: has a store execute the job `id`, unless one does, and waits for the result.
pub(super) async fn supervise(node: &Arc<Node>, id: &str) -> Result<(), String> {
    let store = choose(node, id).await.ok_or(
        "no store that answers has the archive or the bucket: see --backup-to and --dynamo-bucket",
    )?;
    let result = run_on(node, store, id).await;
    if let (Err(_), Some(owned)) = (&result, node.jobs.owned.lock().get_mut(id)) {
        owned.failed_on.insert(store, node.world.uptime());
    }
    result
}

async fn run_on(node: &Arc<Node>, store: StoreId, id: &str) -> Result<(), String> {
    let on_store = |why: String| format!("on {}: {why}", store_name(node, store));
    let mut order = Start;
    loop {
        let state = ask(node, store, id, order).await;
        match state.map_err(|failure| on_store(failure.to_string()))? {
            Running(progress) => node.jobs.report(id, store, progress),
            Ended(result) => return result.map_err(on_store),
            // The store has restarted, or the job was cancelled. The records say whether another attempt follows.
            Absent | Offered(_) => return Ok(()),
        }
        order = Watch;
    }
}

/// The store that executes the job already, or else the best one that offers to.
async fn choose(node: &Arc<Node>, id: &str) -> Option<StoreId> {
    let (mut answers, mut offers) = (ask_all(node, id, Offer), Vec::new());
    loop {
        let is_untried = |(_, it): &(_, JobHostOffer)| it.since_failure == Duration::MAX;
        let wait = if offers.iter().any(is_untried) {
            STRAGGLER_WAIT
        } else {
            LEASE
        };
        match node.world.timeout(wait, answers.next()).await.flatten() {
            Some((store, Running(_) | Ended(_))) => return Some(store),
            Some((store, Offered(mut offer))) => {
                // A store that has crashed remembers no failure.
                let owned = node.jobs.owned.lock();
                if let Some(failed) = owned.get(id).and_then(|it| it.failed_on.get(&store)) {
                    offer.since_failure = offer.since_failure.min(node.world.since(*failed));
                }
                offers.push((store, offer));
            }
            Some((_, Absent)) => {}
            None => return best(&offers),
        }
    }
}

/// The store on which the job has failed longest ago or never, since the fault may be a store's own. Among equals, the least busy one.
fn best(offers: &[(StoreId, JobHostOffer)]) -> Option<StoreId> {
    let rank =
        |(store, it): &&(StoreId, JobHostOffer)| (Reverse(it.since_failure), it.executions, *store);
    Some(offers.iter().min_by_key(rank)?.0)
}

/// The answers of all stores, as they arrive. A store that fails to answer counts as absent.
pub(crate) fn ask_all<'a>(
    node: &'a Arc<Node>,
    id: &'a str,
    order: JobControlRequest,
) -> FuturesUnordered<BoxFuture<'a, (StoreId, JobExecutionState)>> {
    let of_store = |store: StoreId| async move {
        let state = ask(node, store, id, order).await.unwrap_or_else(|error| {
            tracing::debug!(job = id, %store, %error, "a store does not answer about a job");
            Absent
        });
        (store, state)
    };
    let stores = node.book.all().into_iter();
    stores.map(|it| of_store(it.0).boxed()).collect()
}

async fn ask(
    node: &Arc<Node>,
    store: StoreId,
    id: &str,
    order: JobControlRequest,
) -> Result<JobExecutionState, AdminError> {
    if store == node.identity.store_id() {
        return answer(node, id, order).await;
    }
    let job = id.to_owned();
    let command = CtlCommand::NodeJob { job, order };
    ClusterAdmin::of(node).ask_store(store, command).await
}

/// The store's side: carries out an order about the job `id`.
pub async fn answer(
    node: &Arc<Node>,
    id: &str,
    order: JobControlRequest,
) -> Result<JobExecutionState, AdminError> {
    let (all, expires) = (&node.jobs.executions.all, node.world.uptime() + LEASE);
    let known = all.lock().get_mut(id).map(|execution| {
        execution.expires = expires;
        execution.clone()
    });
    match (order, known) {
        (Offer | Start, None) => offer_or_start(node, id, order).await,
        (Watch, None) | (Stop, _) => {
            all.lock().remove(id);
            Ok(Absent)
        }
        (_, Some(execution)) => {
            if order == Watch
                && let Some(result) = node.world.timeout(WATCH_TIME, execution.result).await
            {
                all.lock().remove(id);
                return Ok(Ended(result));
            }
            let progress = execution.progress.lock().clone();
            Ok(Running(progress))
        }
    }
}

async fn offer_or_start(
    node: &Arc<Node>,
    id: &str,
    order: JobControlRequest,
) -> Result<JobExecutionState, AdminError> {
    let Some(storage) = node.jobs.executions.storage.get() else {
        return Ok(Absent);
    };
    // The store reads the records itself, so a late order starts nothing that has ended.
    let mut jobs = specs::all(&DynamoBackend::new(node.clone()))
        .await?
        .into_iter();
    let found = jobs.find(|job| job.id == id && job.is_ready);
    let job = match found.map(|job| job.work) {
        Some(JobKind::External(job)) if can_run(node, &job) => job,
        _ => return Ok(Absent),
    };
    let mut all = node.jobs.executions.all.lock();
    if order == Offer {
        let failure = node.jobs.executions.last_failure.lock();
        let failure = failure.as_ref().filter(|(job, _)| job == id);
        return Ok(Offered(JobHostOffer {
            since_failure: failure.map_or(Duration::MAX, |(_, at)| node.world.since(*at)),
            executions: all.len(),
        }));
    }
    let progress = ProgressCell::default();
    let attempt = JobAttempt {
        node: node.clone(),
        storage: storage.clone(),
        progress: progress.clone(),
    };
    let (here, failed) = (node.clone(), id.to_owned());
    let note_failure = move |error: anyhow::Error| {
        *here.jobs.executions.last_failure.lock() = Some((failed, here.world.uptime()));
        format!("{error:#}")
    };
    all.entry(id.to_owned()).or_insert_with(|| JobExecution {
        job: job.clone(),
        expires: node.world.uptime() + LEASE,
        result: super::spawn(node, attempt.run(job).map_err(note_failure)).shared(),
        progress,
    });
    Ok(Running(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// failed-job-moves-on
    #[test]
    fn the_store_whose_failure_is_oldest_gets_the_job() {
        const NEVER: u64 = u64::MAX;
        // For stores 1, 2 and so on: seconds since the failure, and other executions.
        let cases: [(&[(u64, usize)], u64); 4] = [
            (&[(NEVER, 1), (NEVER, 0), (NEVER, 0)], 2),
            (&[(NEVER, 0), (1, 0), (NEVER, 0)], 1),
            (&[(1, 0), (7, 0), (NEVER, 3)], 3),
            (&[(7, 0), (13, 0), (1, 0)], 2),
        ];
        for (stores, expected) in cases {
            let offer = |&(seconds, executions): &(u64, usize)| JobHostOffer {
                since_failure: Duration::from_secs(seconds),
                executions,
            };
            let offers = Vec::from_iter((1..).map(StoreId).zip(stores.iter().map(offer)));
            assert_eq!(best(&offers), Some(StoreId(expected)), "{stores:?}");
        }
    }
}
