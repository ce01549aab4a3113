//! Makes one attempt of an [external job](super::external). It has a thread of its own, so it holds up neither clients nor the log shipper.

use super::external::{ExternalJob, ProgressCell};
use super::transfers;
use crate::Node;
use crate::admin::wire::JobProgress;
use crate::backups::storage::{BackupEnvAdapter, ExternalStorage};
use crate::backups::{replace_table_backup, table_backups};
use anyhow::Result;
use futures::channel::oneshot::{Sender, channel};
use futures::{FutureExt, select_biased};
use rangekv_backup::restore::{
    BulkLoader, RestoreObserver, RestoreTarget, everything, find, standby, table,
};
use rangekv_backup::time_text;
use rangekv_proto::backup::TableBackup;
use rangekv_proto::backup::table_backup::State;
use rangekv_proto::internal::TableRecord;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Takes the result of an attempt. It is cancelled when the attempt is to stop.
type Reply = Sender<Result<()>>;

/// Whether this store has the archive or the bucket that `job` needs.
pub(super) fn can_run(node: &Node, job: &ExternalJob) -> bool {
    let backups = &node.backups;
    match job {
        ExternalJob::Import(job) => {
            transfers::input(job).is_ok_and(|it| backups.buckets.contains_key(&it.bucket))
        }
        ExternalJob::Standby => true,
        // Only the node that writes the archive is known to reach it.
        _ => backups.has_lease.load(Ordering::Relaxed),
    }
}

/// One attempt of an [external job](super::external), on a thread of its own.
pub(super) struct JobAttempt {
    pub node: Arc<Node>,
    pub storage: Arc<dyn ExternalStorage>,
    pub progress: ProgressCell,
}

impl JobAttempt {
    /// Does the work, and updates the job's record. Dropping the future asks the work to stop.
    pub async fn run(self, job: ExternalJob) -> Result<()> {
        let (world, executions) = (self.node.world.clone(), &self.node.jobs.executions);
        let turn = match job {
            ExternalJob::Import(_) | ExternalJob::Export(_) => executions.transfer_turn.clone(),
            _ => executions.archive_turn.clone(),
        };
        let (turn, (mut reply, result)) = (turn.lock_owned().await, channel());
        let task = || async move {
            let done = self.execute(&job, &mut reply).await;
            if let Err(Err(error)) = reply.send(done) {
                tracing::warn!(%error, "a job has failed while it was being stopped");
            }
            drop(turn);
        };
        world.spawn_thread("job", Box::new(|| Box::pin(task())))?;
        result.await?
    }

    async fn execute(&self, job: &ExternalJob, reply: &mut Reply) -> Result<()> {
        let site = RestoreTarget {
            destination: &*self.storage.connect(),
            world: &BackupEnvAdapter(self.node.world.clone()),
        };
        match job {
            ExternalJob::Backup(record) => self.copy(record, reply).await,
            ExternalJob::Remove(record) => {
                self.storage.archive(&record.id)?.remove().await?;
                self.storage.remove_partial_objects(&record.id)?;
                replace_table_backup(&self.node.client, Some(record), None).await?;
                Ok(())
            }
            ExternalJob::Restore(table) => self.restore(site, table, reply).await,
            ExternalJob::Standby => self.follow(site, reply).await,
            ExternalJob::Import(job) => self.import(site, job).await,
            ExternalJob::Export(job) => self.export(job, &|| !reply.is_canceled()).await,
        }
    }

    async fn follow(&self, site: RestoreTarget<'_>, reply: &mut Reply) -> Result<()> {
        let gave_up_at = &self.node.jobs.executions.standby_gave_up_at;
        let opened = select_biased! {
            () = reply.cancellation().fuse() => None,
            opened = standby::follow(site, |it| self.storage.followed(it), gave_up_at, self).fuse() => opened?,
        };
        if let Some(point) = opened.map(time_text) {
            tracing::info!(point, "the standby is promoted");
        }
        Ok(())
    }

    async fn copy(&self, record: &TableBackup, reply: &mut Reply) -> Result<()> {
        let (from, to) = (self.storage.archive("")?, self.storage.archive(&record.id)?);
        let wanted = (&record.table.clone().unwrap_or_default(), record.created_ms);
        let world = Rc::new(BackupEnvAdapter(self.node.world.clone()));
        select_biased! {
            () = reply.cancellation().fuse() => return Ok(()),
            copied = table::copy(&from, wanted, Rc::new(to), world).fuse() => copied?,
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
        site: RestoreTarget<'_>,
        record: &TableRecord,
        reply: &mut Reply,
    ) -> Result<()> {
        let from = record.restore.clone().unwrap_or_default();
        let mut archive = self.storage.archive(&from.backup)?;
        let mut backups = table_backups(&self.node).await?.into_iter();
        // A backup that was deleted while this restore began may never have been copied. The cluster's archive has the same point.
        if backups.any(|it| it.id == from.backup && it.state() == State::Deleted) {
            match find(site, &archive, None).await {
                Err(error) if !error.is_passing() => archive = self.storage.archive("")?,
                found => drop(found?),
            }
        }
        select_biased! {
            () = reply.cancellation().fuse() => {}
            restored = table::restore_job(site, &archive, record, self).fuse() => return Ok(restored?),
        }
        // If the table is deleted, loads may have come after its records were removed. Otherwise another attempt goes on.
        let name = table::record_name(record.id);
        let is_deleted = table::current(site, record.id).await?.is_none();
        if let Some(left) = site.record(&name).await?.filter(|_| is_deleted) {
            let scope = left.scope.clone().unwrap_or_default();
            let mut loader = BulkLoader::take_over(site, &name, left).await?;
            if !loader.record.is_loaded {
                loader.clear(&scope, [everything()]).await?;
            }
            loader.open().await?;
        }
        Ok(())
    }
}

impl RestoreObserver for JobAttempt {
    fn chosen(&self, time_ms: u64, resumes: bool) {
        let point = time_text(time_ms);
        tracing::info!(point, resumes, "a table is being restored");
    }

    fn warning(&self, text: &str) {
        tracing::warn!(failure = text, "a restore goes on in spite of a failure");
    }

    fn progress(&self, done_bytes: u64, total_bytes: u64) {
        *self.progress.lock() = Some(JobProgress::new(done_bytes, total_bytes, "bytes"));
    }
}
