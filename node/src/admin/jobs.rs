//! Lists and cancels [background jobs](crate::jobs).

use super::failure::AdminError;
use super::forward::inspect;
use super::wire::{CtlCommand, JobControlRequest, JobInfo};
use super::{CALL_TIME_MAX, ClusterAdmin};
use crate::Node;
use crate::backups::{replace_table_backup, replace_transfer};
use crate::jobs::external::{self, ExternalJob};
use crate::jobs::specs::{self, JobKind, JobSpec};
use crate::jobs::table_jobs::TableMaintenanceJob;
use crate::tables::DynamoBackend;
use futures::StreamExt;
use rangekv_proto::backup::table_backup::State;
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::{Kind, ReadTables, UpdateTable};
use rangekv_router_dynamo::needs_backup;
use rangekv_router_dynamo::transfers::CANCELLED;
use std::sync::Arc;

/// A cancellation is tried so often while the job keeps changing its record.
const ATTEMPTS_MAX: usize = 10;

/// All jobs, as their owner sees them.
pub async fn list(node: &Arc<Node>, cluster: ClusterAdmin<'_>) -> Result<Vec<JobInfo>, AdminError> {
    let here = || async {
        inspect(node, |_, _| Ok(())).await?;
        let jobs = specs::all(&DynamoBackend::new(node.clone())).await;
        let jobs = jobs.map_err(AdminError::from)?.into_iter();
        Ok(jobs.map(|job| node.jobs.describe(job)).collect())
    };
    cluster.of_leader(CtlCommand::JobList, here).await
}

/// Cancels a job. Other jobs then remove what it has written to the cluster.
pub async fn cancel(node: &Arc<Node>, id: &str) -> Result<JobInfo, AdminError> {
    for _ in 0..ATTEMPTS_MAX {
        let mut jobs = specs::all(&DynamoBackend::new(node.clone()))
            .await?
            .into_iter();
        let job = jobs.find(|job| job.id == id).ok_or_else(|| {
            AdminError::NotFound(format!(
                "there is no job {id:?}; it may have ended. `rangekv ctl jobs` lists them"
            ))
        })?;
        if withdraw(node, &job).await? {
            if let JobKind::External(_) = job.work {
                // A store that misses this order stops when the owner no longer asks about the job.
                external::ask_all(node, id, JobControlRequest::Stop)
                    .count()
                    .await;
            }
            let mut info = node.jobs.describe(job);
            (info.state, info.store) = ("cancelled".into(), None);
            return Ok(info);
        }
    }
    let why = format!("the record of the job {id} keeps changing");
    Err(AdminError::Unavailable(why))
}

/// Replaces the record that asks for `job`. Returns false if the record has changed since it was read (cancel-or-finish).
async fn withdraw(node: &Node, job: &JobSpec) -> Result<bool, AdminError> {
    let refuse = |why: &str| {
        let why = format!("the job {} can't be cancelled: {why}", job.id);
        Err(AdminError::Refused(why))
    };
    match &job.work {
        JobKind::Maintenance(TableMaintenanceJob::Fill(table, id)) => {
            let mut table = table.clone();
            for index in table.indexes.iter_mut().filter(|index| index.id == *id) {
                if index.local {
                    return refuse("a local index is deleted only with its table");
                }
                (index.deleting, index.backfill) = (true, None);
            }
            table.plan_version += 1;
            replace_table(node, table).await
        }
        JobKind::External(ExternalJob::Restore(table)) => {
            let mut table = table.clone();
            table.deleting = true;
            replace_table(node, table).await
        }
        JobKind::External(ExternalJob::Backup(old)) => {
            let read = Kind::ReadTables(ReadTables {});
            let tables = node.client.placement(read, CALL_TIME_MAX).await?.tables;
            if let Some(table) = tables.iter().find(|it| needs_backup(it, old)) {
                let first = format!("rangekv ctl jobs cancel restore-{}", table.id);
                return refuse(&format!("a restore needs the backup. Run `{first}` first"));
            }
            let mut new = old.clone();
            new.set_state(State::Deleted);
            Ok(replace_table_backup(&node.client, Some(old), Some(&new)).await?)
        }
        JobKind::External(ExternalJob::Import(old) | ExternalJob::Export(old)) => {
            // An import notes its result before it opens its table.
            if old.items > 0 || !old.failure_code.is_empty() {
                let delete = format!("aws dynamodb delete-table --table-name {}", old.table_name);
                return refuse(&format!("it is nearly done. `{delete}` removes its table"));
            }
            let mut new = old.clone();
            new.failure_code = CANCELLED.into();
            new.failure = "An administrator has cancelled it".into();
            if new.is_export {
                new.ended_ms = node.time_ms();
            }
            Ok(replace_transfer(&node.client, Some(old), Some(&new)).await?)
        }
        JobKind::External(ExternalJob::Standby) => refuse("`rangekv restore --abort` gives it up"),
        JobKind::Command { abort, .. } => refuse(&format!("no node runs it. Run `{abort}`")),
        JobKind::Maintenance(TableMaintenanceJob::Expire(_)) => {
            refuse("`aws dynamodb update-time-to-live` ends it")
        }
        JobKind::Maintenance(_) | JobKind::External(ExternalJob::Remove(_)) => {
            refuse("it is maintenance that the cluster needs")
        }
    }
}

/// The catalog refuses a record whose revision is out of date.
async fn replace_table(node: &Node, table: TableRecord) -> Result<bool, AdminError> {
    let record = Some(table);
    let update = Kind::UpdateTable(UpdateTable { record });
    let reply = node.client.placement_once(update, CALL_TIME_MAX).await?;
    Ok(reply.error.is_empty())
}
