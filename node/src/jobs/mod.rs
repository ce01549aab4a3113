//! The registry of background jobs: backfills, removals, expiry, a standby, and the backups, restores, imports and exports of tables.
//!
//! **The leader of range 1 owns all jobs.** It derives their [`specs`], starts them, tries them again and reports on them. It carries out
//! the [`table_jobs`] itself. An [`external`] job needs an archive or a bucket, so the owner has a suitable store execute it.
//!
//! Invariants:
//! - jobs-follow-records: a job exists exactly while a record of range 1 asks for it. The registry stores nothing, so it writes nothing
//!   while the cluster is idle, and a new owner needs no handover.
//! - jobs-may-repeat: an attempt may be cut off at any point, and may run beside another attempt, such as that of a deposed owner or of
//!   an older release. Ownership only saves work.
//! - attempts-read-anew: an owner has one attempt of a job at a time. The next one uses records that were read after the last one ended.
//! - cancel-or-finish: cancelling replaces the record that the job must replace to finish, and only if that record is unchanged. So it
//!   never removes what a job has handed to clients ([`crate::admin::jobs`]).

mod execute;
pub mod external;
mod item_expiry;
pub mod specs;
pub mod table_jobs;
mod transfers;

use crate::Node;
use crate::admin::wire::{JobInfo, JobProgress};
use crate::flow_control::kinds::DebtKind;
use crate::flow_control::{DebtReading, Tenant};
use crate::tables::DynamoBackend;
use futures::FutureExt;
use futures::future::RemoteHandle;
use parking_lot::Mutex;
use rangekv_proto::StoreId;
use specs::{JobKind, JobSpec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The owner reads the records this long after it was woken. So a write is applied by then, and many writes cost one read.
const GAP: Duration = Duration::from_millis(100);
/// It also reads them after this time, because some ask for a job only when they are old, or when a store has begun to lead.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// The pause after a failed attempt.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// For an external job, that pause grows with each failure up to this time.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);
/// The bound of the [debts of jobs](table_jobs::TableMaintenanceJob::debt), ms. Tokens are valid for as long.
const DEBT_MS_MAX: u64 = 600_000;

/// The registry of background jobs: those that this store owns, and those that it executes.
#[derive(Default)]
pub struct JobRegistry {
    /// Range 1 was written, or an attempt has ended.
    wake: Arc<Notify>,
    /// By id; empty unless this store leads range 1. Held for a moment, never while waiting.
    owned: Mutex<BTreeMap<String, OwnedJob>>,
    /// The external jobs that this store executes for their owner.
    pub executions: external::JobExecutions,
}

/// The owner's state of a job.
#[derive(Default)]
struct OwnedJob {
    is_external: bool,
    /// No attempt begins before this uptime.
    due: Duration,
    /// Yields the pause before the next attempt. Dropping it stops the attempt.
    attempt: Option<RemoteHandle<Result<Duration, String>>>,
    /// Where the attempt runs, and how far it is.
    store: Option<StoreId>,
    progress: Option<JobProgress>,
    /// Attempts that have failed in a row, and the error of the last one.
    failures: u32,
    error: Option<String>,
    /// The uptime at which an external job has last failed on each store.
    failed_on: BTreeMap<StoreId, Duration>,
    /// The debt that it pays, and the uptime of its first attempt since the last successful one.
    debt: Option<((&'static DebtKind, Tenant), Duration)>,
}

impl OwnedJob {
    /// The uptime at which the next attempt may begin.
    fn next_attempt(&self) -> Duration {
        let backoff = RETRY_AFTER * self.failures * u32::from(self.is_external);
        self.due + backoff.min(RETRY_AFTER_MAX)
    }
}

/// Owns the jobs whenever this store leads range 1, until the process ends.
pub async fn run(node: Arc<Node>) {
    let (ranges, jobs) = (DynamoBackend::new(node.clone()), &node.jobs);
    loop {
        let wait = jobs.until_due(node.world.uptime());
        node.world.timeout(wait, jobs.wake.notified()).await;
        node.world.sleep(GAP).await;
        jobs.executions.expire(&node);
        // attempts-read-anew
        jobs.collect_ended(node.world.uptime());
        if node.placement.inspect(|_, _, _| ()).await.is_err() {
            jobs.owned.lock().clear();
            continue;
        }
        jobs.report_debts(&node);
        match specs::all(&ranges).await {
            Ok(found) => jobs.start_due(&ranges, found),
            Err(error) => tracing::debug!(%error, "the records of jobs could not be read"),
        }
    }
}

impl JobRegistry {
    /// `wake` is that of the store's [`NotifyingPlacementModel`](crate::placement::notifying_model::NotifyingPlacementModel).
    pub(crate) fn new(wake: Arc<Notify>) -> JobRegistry {
        JobRegistry {
            wake,
            ..JobRegistry::default()
        }
    }

    fn until_due(&self, now: Duration) -> Duration {
        let all = self.owned.lock();
        let waiting = all.values().filter(|it| it.attempt.is_none());
        let left = waiting.map(|it| it.next_attempt().saturating_sub(now));
        left.fold(IDLE_MAX, Duration::min)
    }

    /// A job as administrators see it. Only the owner knows of attempts.
    pub(crate) fn describe(&self, job: JobSpec) -> JobInfo {
        let (all, unknown) = (self.owned.lock(), OwnedJob::default());
        let owned = all.get(&job.id).unwrap_or(&unknown);
        let state = match job.work {
            JobKind::Command {
                is_silent: true, ..
            } => "interrupted",
            JobKind::Command { .. } => "running",
            _ if owned.store.is_some() => "running",
            _ if owned.error.is_some() => "retrying",
            _ => "waiting",
        };
        JobInfo {
            id: job.id,
            description: job.description,
            state: state.into(),
            store: owned.store.map(|store| store.0),
            progress: owned.progress.clone().or(job.progress),
            error: owned.error.clone(),
        }
    }

    fn report(&self, id: &str, store: StoreId, progress: Option<JobProgress>) {
        if let Some(owned) = self.owned.lock().get_mut(id) {
            // A standby never ends, so its progress must show that it has recovered.
            owned
                .error
                .take_if(|_| id == specs::STANDBY && progress.is_some());
            (owned.store, owned.progress) = (Some(store), progress);
        }
    }

    /// Reports the oldest job of each debt.
    fn report_debts(&self, node: &Node) {
        let mut oldest = BTreeMap::new();
        for (debt, since) in self.owned.lock().values().filter_map(|it| it.debt.clone()) {
            let known: &mut Duration = oldest.entry(debt).or_insert(since);
            *known = since.min(*known);
        }
        for ((kind, tenant), since) in oldest {
            let size = node.world.since(since).as_millis() as u64;
            // No write adds to its balance, so none is delayed.
            let reading = DebtReading {
                balance: 0,
                ..DebtReading::of_size(size, DEBT_MS_MAX)
            };
            node.report_debt(kind, tenant, reading);
        }
    }

    /// Takes the results of the attempts that have ended. It passes their panics on.
    fn collect_ended(&self, now: Duration) {
        for (id, owned) in self.owned.lock().iter_mut() {
            let Some(result) = owned.attempt.as_mut().and_then(FutureExt::now_or_never) else {
                continue;
            };
            (owned.attempt, owned.store, owned.progress) = (None, None, None);
            owned.due = owned
                .due
                .max(now + *result.as_ref().unwrap_or(&RETRY_AFTER));
            match result {
                Err(error) => {
                    tracing::warn!(job = id, error, "a job has failed, and is tried again");
                    (owned.failures, owned.error) = (owned.failures + 1, Some(error));
                }
                // An external job that has succeeded is gone. If it stays, the attempt has only waited.
                Ok(_) if owned.is_external => {}
                Ok(_) => (owned.failures, owned.error, owned.debt) = (0, None, None),
            }
        }
    }

    /// Why a backup, a restore, an import or an export of a table fails, if this store owns one that does.
    pub(crate) fn failure(&self) -> Option<String> {
        let all = self.owned.lock();
        let mut failing = all
            .iter()
            .filter(|(_, it)| it.is_external && it.failures > 1);
        failing
            .find_map(|(id, it)| Some(format!("the job {id} has failed: {}", it.error.as_ref()?)))
    }

    /// Starts the jobs of `found` that are due, and stops all that are not in `found`.
    fn start_due(&self, ranges: &DynamoBackend, found: Vec<JobSpec>) {
        let (now, mut all) = (ranges.node.world.uptime(), self.owned.lock());
        let mut before = std::mem::take(&mut *all);
        for job in found.into_iter().filter(|job| job.is_ready) {
            let earlier = before.remove(&job.id);
            let (delay, debt) = match &job.work {
                JobKind::Maintenance(maintenance) => (maintenance.delay(), maintenance.debt()),
                JobKind::External(_) => (Duration::ZERO, None),
                JobKind::Command { .. } => continue,
            };
            let owned = earlier.unwrap_or(OwnedJob {
                due: now + delay,
                is_external: matches!(job.work, JobKind::External(_)),
                ..OwnedJob::default()
            });
            let owned = all.entry(job.id.clone()).or_insert(owned);
            if owned.attempt.is_none() && now >= owned.next_attempt() {
                owned.due = now + delay;
                owned.debt = owned.debt.take().or(debt.map(|it| (it, now)));
                let wake = self.wake.clone();
                let attempt = attempt(ranges.clone(), job).inspect(move |_| wake.notify_one());
                owned.attempt = Some(spawn(&ranges.node, attempt));
            }
        }
    }
}

/// Returns the pause before the next attempt, which follows if the records still ask for the job.
async fn attempt(ranges: DynamoBackend, job: JobSpec) -> Result<Duration, String> {
    let node = &ranges.node;
    let JobKind::Maintenance(maintenance) = &job.work else {
        return external::supervise(node, &job.id)
            .await
            .map(|()| RETRY_AFTER);
    };
    node.jobs.report(&job.id, node.identity.store_id(), None);
    let began = node.world.uptime();
    let records = maintenance.run(&ranges).await.map_err(|it| it.message)?;
    if records > 0 {
        tracing::info!(job = job.id, records, "{}", job.description);
    }
    Ok(maintenance.rest(node.world.since(began), records))
}

/// Runs `work` as a task of its own, until it ends or the handle is dropped.
fn spawn<T: Send + 'static>(
    node: &Node,
    work: impl Future<Output = T> + Send + 'static,
) -> RemoteHandle<T> {
    let (task, handle) = work.remote_handle();
    node.world.spawn(task);
    handle
}
