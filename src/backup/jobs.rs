//! Executes the [external jobs](rangekv_node::jobs::external) of a node: backups and restores of tables here, imports and exports in
//! [`transfer::jobs`]. Each attempt has a thread and a runtime of its own, so it holds up neither clients nor the tailer.

use super::continuous::{remote, Continuous};
use super::transfer;
use super::world::Process;
use crate::node::running::Running;
use anyhow::Context;
use futures::future::BoxFuture;
use rangekv_backup::archive::Archive;
use rangekv_backup::restore::{everything, table, Loader, Observer, Site};
use rangekv_backup::time_text;
use rangekv_node::backups::replace_table_backup;
use rangekv_node::jobs::external::{Executor, ExternalJob, ProgressCell};
use rangekv_node::operator::wire::JobProgress;
use rangekv_proto::backup::table_backup::State;
use rangekv_proto::backup::TableBackup;
use rangekv_proto::internal::TableRecord;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::Arc;
use tokio::sync::{oneshot, Mutex};

/// Takes the result of an attempt. It is closed when the attempt is to stop.
type Reply = oneshot::Sender<anyhow::Result<()>>;

struct Threads {
    node: Arc<Running>,
    backup: Option<Arc<Continuous>>,
    /// One backup or restore runs at a time, and one import or export. This bounds their memory.
    archive_turn: Arc<Mutex<()>>,
    transfer_turn: Arc<Mutex<()>>,
}

/// Lets the node execute external jobs.
pub fn register(node: &Arc<Running>, backup: Option<Arc<Continuous>>) {
    let threads = Arc::new(Threads {
        node: node.clone(),
        backup,
        archive_turn: Arc::default(),
        transfer_turn: Arc::default(),
    });
    node.jobs.executions.executor.get_or_init(|| threads);
}

impl Executor for Threads {
    fn can_run(&self, job: &ExternalJob) -> bool {
        let mut backup = self.backup.iter();
        match job {
            ExternalJob::Import(job) => transfer::jobs::source(&self.node, job).is_ok(),
            // Only the node that writes the archive is known to reach it.
            _ => backup.any(|it| it.is_chosen.load(Ordering::Relaxed)),
        }
    }

    fn run(
        self: Arc<Self>,
        job: ExternalJob,
        progress: ProgressCell,
    ) -> BoxFuture<'static, Result<(), String>> {
        let attempt = async move {
            let turn = match job {
                ExternalJob::Import(_) | ExternalJob::Export(_) => self.transfer_turn.clone(),
                _ => self.archive_turn.clone(),
            };
            let (turn, (mut reply, result)) = (turn.lock_owned().await, oneshot::channel());
            crate::node::spawn_thread("job", move || {
                let done = self.execute(&job, &ProgressReporter(progress), &mut reply);
                if let Err(Err(error)) = reply.send(done) {
                    tracing::warn!(%error, "a job has failed while it was being stopped");
                }
                drop(turn);
            })?;
            result.await?
        };
        Box::pin(async { attempt.await.map_err(|error| format!("{error:#}")) })
    }
}

impl Threads {
    fn execute(
        &self,
        job: &ExternalJob,
        reporter: &ProgressReporter,
        reply: &mut Reply,
    ) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("job-io")
            .enable_all()
            .build()?;
        let (node, remote) = (&*self.node, remote(&self.node));
        let site = Site {
            destination: &remote,
            world: &Process,
        };
        match job {
            ExternalJob::Backup(record) => runtime.block_on(self.copy(record, reply)),
            ExternalJob::Remove(record) => runtime.block_on(async {
                self.archive(&record.id)?.remove().await?;
                replace_table_backup(&node.client, Some(record), None).await?;
                Ok(())
            }),
            ExternalJob::Restore(table) => {
                runtime.block_on(self.restore(site, table, reporter, reply))
            }
            ExternalJob::Import(job) => transfer::jobs::import(node, &runtime, site, job),
            ExternalJob::Export(job) => {
                let is_wanted = || !reply.is_closed();
                transfer::jobs::export(node, &runtime, self.backup()?, job, &reporter.0, is_wanted)
            }
        }
    }

    fn backup(&self) -> anyhow::Result<&Continuous> {
        self.backup.as_deref().context("the node lacks --backup-to")
    }

    /// The archive of the table's backup with this id; empty = that of the cluster.
    fn archive(&self, id: &str) -> anyhow::Result<Archive> {
        let backup = self.backup()?;
        Ok(match id {
            "" => backup.archive(&backup.location)?,
            id => backup.archive(&backup.location.of_table_backup(id))?,
        })
    }

    async fn copy(&self, record: &TableBackup, reply: &mut Reply) -> anyhow::Result<()> {
        let (from, to) = (self.archive("")?, Rc::new(self.archive(&record.id)?));
        let wanted = (&record.table.clone().unwrap_or_default(), record.created_ms);
        tokio::select! {
            copied = table::copy(&from, wanted, to, Rc::new(Process)) => copied?,
            () = reply.closed() => return Ok(()),
        }
        let mut done = record.clone();
        done.set_state(State::Available);
        // If the record has changed meanwhile, the owner finds what follows from that.
        replace_table_backup(&self.node.client, Some(record), Some(&done)).await?;
        tracing::info!(backup = record.name, "a table's backup is copied");
        Ok(())
    }

    async fn restore(
        &self,
        site: Site<'_>,
        record: &TableRecord,
        reporter: &ProgressReporter,
        reply: &mut Reply,
    ) -> anyhow::Result<()> {
        let archive = self.archive(record.restore.as_ref().map_or("", |it| &it.backup))?;
        tokio::select! {
            restored = table::restore_job(site, &archive, record, reporter) => return Ok(restored?),
            () = reply.closed() => {}
        }
        // If the table is deleted, loads may have come after its records were removed. Otherwise another attempt goes on.
        let name = table::record_name(record.id);
        let is_deleted = table::current(site, record.id).await?.is_none();
        if let Some(left) = site.record(&name).await?.filter(|_| is_deleted) {
            let scope = left.scope.clone().unwrap_or_default();
            let mut loader = Loader::take_over(site, &name, left).await?;
            if !loader.record.is_loaded {
                loader.clear(&scope, [everything()]).await?;
            }
            loader.open().await?;
        }
        Ok(())
    }
}

struct ProgressReporter(ProgressCell);

impl Observer for ProgressReporter {
    fn chosen(&self, time_ms: u64, resumes: bool) {
        let point = time_text(time_ms);
        tracing::info!(point, resumes, "a table is being restored");
    }

    fn progress(&self, done_bytes: u64, total_bytes: u64) {
        *self.0.lock() = Some(JobProgress::new(done_bytes, total_bytes, "bytes"));
    }
}
