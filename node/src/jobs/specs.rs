//! Derives the jobs from the records of range 1 (jobs-follow-records).

use super::external::ExternalJob;
use super::table_jobs::TableMaintenanceJob;
use crate::admin::CALL_TIME_MAX;
use crate::admin::wire::JobProgress;
use crate::backups;
use crate::tables::DynamoBackend;
use rangekv_backup::closed_scopes;
use rangekv_backup::restore::silent_ms;
use rangekv_backup::restore::table::{is_left_over, record_name};
use rangekv_model_dynamo::restore_record::is_loading;
use rangekv_proto::backup::table_backup::State;
use rangekv_proto::backup::{Restore, TableBackup, TableTransfer};
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::{Kind, ReadTables};
use rangekv_router::retry::RouterError;
use rangekv_router_dynamo::transfers::CANCELLED;
use rangekv_router_dynamo::{needs_backup, streams, table};
use std::fmt::Display;

/// A command that has not written its record for so long is shown as interrupted, ms.
const SILENT_MS: u64 = 30_000;

/// The id of the job of a standby.
pub(super) const STANDBY: &str = "standby-cluster";

/// Work that the records ask for.
pub struct JobSpec {
    /// Its kind and its subject, such as `backfill-7`. All nodes derive the same id.
    pub id: String,
    pub description: String,
    pub work: JobKind,
    /// Otherwise it is only listed, because something else must happen first.
    pub is_ready: bool,
    /// As far as the records tell.
    pub progress: Option<JobProgress>,
}

/// The kind of a job, which decides how it is carried out.
pub enum JobKind {
    Maintenance(TableMaintenanceJob),
    External(ExternalJob),
    /// By a process of `rangekv restore` or `rangekv import`. `abort` is the command that gives it up.
    Command {
        abort: String,
        is_silent: bool,
    },
}

/// All jobs, as the records are now.
pub async fn all(ranges: &DynamoBackend) -> Result<Vec<JobSpec>, RouterError> {
    let node = &ranges.node;
    // The tables are read last, so they are at least as new as the records that refer to them.
    let restores = node.backups.closed.restores();
    let backups = backups::table_backups(node).await?;
    let transfers = backups::transfers(node).await?;
    let read = Kind::ReadTables(ReadTables {});
    let reply = node.client.read_placement(read, CALL_TIME_MAX).await?;
    if !reply.error.is_empty() {
        return Err(RouterError::Invalid(reply.error));
    }

    let mut jobs = JobList(Vec::new());
    for table in &reply.tables {
        if is_abandoned(table, &backups, &transfers) {
            let what = format!("removing the table {}, which nothing can load", table.name);
            let work = JobKind::Maintenance(TableMaintenanceJob::Abandon(table.clone()));
            jobs.add("abandon", table.id, what, work);
        } else {
            jobs.of_table(ranges, table, &backups);
        }
    }
    for backup in backups {
        jobs.of_backup(backup, &reply.tables);
    }
    for transfer in transfers.into_iter().filter(|it| it.ended_ms == 0) {
        jobs.of_transfer(restores.get(&record_name(transfer.table_id)), transfer);
    }
    for (name, restore) in restores {
        jobs.of_restore(name, restore, &reply.tables, node.time_ms());
    }
    let what = "forgetting the tokens of old transactions".into();
    // The job's id must stay as 0.2.0 shows it.
    let work = JobKind::Maintenance(TableMaintenanceJob::TokenGc);
    jobs.add("sweep", "tokens", what, work);
    Ok(jobs.0)
}

/// Whether a table waits for an import or a backup that has no record. The request that has made it would delete it, but its node may fail.
fn is_abandoned(table: &TableRecord, backups: &[TableBackup], imports: &[TableTransfer]) -> bool {
    let restore = table.restore.iter();
    let mut loading = restore.filter(|it| it.in_progress && it.is_job);
    !table.deleting
        && loading.any(|from| {
            !from.import.is_empty() && imports.iter().all(|it| it.id != from.import)
                || !from.backup.is_empty() && backups.iter().all(|it| it.id != from.backup)
        })
}

struct JobList(Vec<JobSpec>);

impl JobList {
    fn add(
        &mut self,
        kind: &str,
        of: impl Display,
        description: String,
        work: JobKind,
    ) -> &mut JobSpec {
        self.0.push_mut(JobSpec {
            id: format!("{kind}-{of}"),
            description,
            work,
            is_ready: true,
            progress: None,
        })
    }

    fn of_table(&mut self, ranges: &DynamoBackend, table: &TableRecord, backups: &[TableBackup]) {
        let name = &table.name;
        let mut add = |kind, doing: &str, maintenance: fn(TableRecord) -> TableMaintenanceJob| {
            let work = JobKind::Maintenance(maintenance(table.clone()));
            self.add(kind, table.id, format!("{doing} the table {name}"), work);
        };
        if !table::is_published(table) {
            add(
                "publish",
                "publishing the plan of",
                TableMaintenanceJob::Publish,
            );
        }
        if streams::is_due(ranges, table) {
            let doing = "rotating the streams of";
            add("streams", doing, TableMaintenanceJob::Streams);
        }
        if table.deleting {
            if !table.gone {
                add("drop-table", "removing", TableMaintenanceJob::DropTable);
            }
            return;
        }
        if !table.ttl_attribute.is_empty() {
            let doing = "removing expired items of";
            add("expire", doing, TableMaintenanceJob::Expire);
        }
        // The indexes of a restored table are filled one after the other.
        let mut is_first = true;
        for index in &table.indexes {
            let what = |doing| format!("{doing} the index {} of the table {name}", index.name);
            if let Some(backfill) = &index.backfill {
                let work = JobKind::Maintenance(TableMaintenanceJob::Fill(table.clone(), index.id));
                let job = self.add("backfill", index.id, what("filling"), work);
                job.progress = Some(JobProgress::new(backfill.items, 0, "items"));
                job.is_ready = std::mem::take(&mut is_first);
            }
            if index.deleting {
                let work =
                    JobKind::Maintenance(TableMaintenanceJob::DropIndex(table.clone(), index.id));
                self.add("drop-index", index.id, what("removing"), work);
            }
        }
        let mut restore = table.restore.iter();
        if restore.any(|it| it.in_progress && it.is_job && it.import.is_empty()) {
            let work = JobKind::External(ExternalJob::Restore(table.clone()));
            let what = format!("restoring the table {name}");
            let mut needed = backups.iter().filter(|it| needs_backup(table, it));
            let job = self.add("restore", table.id, what, work);
            job.is_ready = needed.all(|it| it.state() != State::Creating);
        }
    }

    fn of_backup(&mut self, backup: TableBackup, tables: &[TableRecord]) {
        let (kind, doing, work): (_, _, fn(_) -> _) = match backup.state() {
            State::Available => return,
            State::Creating => ("backup", "creating", ExternalJob::Backup),
            State::Deleted => ("drop-backup", "removing", ExternalJob::Remove),
        };
        let work = work(backup.clone());
        let is_needed = tables.iter().any(|table| needs_backup(table, &backup));
        let what = format!("{doing} the backup {}", backup.name);
        let job = self.add(kind, &backup.id, what, JobKind::External(work));
        job.is_ready = backup.state() == State::Creating || !is_needed;
    }

    fn of_transfer(&mut self, loading: Option<&Restore>, transfer: TableTransfer) {
        let (id, name) = (transfer.id.clone(), transfer.table_name.clone());
        let (kind, doing, work) = if transfer.is_export {
            let work = JobKind::External(ExternalJob::Export(transfer));
            ("export", "exporting", work)
        } else if transfer.failure_code == CANCELLED {
            let work = JobKind::Maintenance(TableMaintenanceJob::EndImport(transfer));
            ("end-import", "cancelling the import of", work)
        } else {
            let work = JobKind::External(ExternalJob::Import(transfer));
            ("import", "importing", work)
        };
        let job = self.add(kind, id, format!("{doing} the table {name}"), work);
        job.progress = loading.and_then(|it| imported(it, "items"));
    }

    /// For the record by which a restore or an import has closed its destination.
    fn of_restore(&mut self, name: String, restore: Restore, tables: &[TableRecord], now_ms: u64) {
        let scope = restore.scope.clone().unwrap_or_default();
        let id = name.to_lowercase().replace(' ', "-");
        if restore.standby.is_some() && restore.is_checked {
            let what = "following an archive as a standby".into();
            self.add("standby", id, what, JobKind::External(ExternalJob::Standby));
            return;
        }
        let mut loading = tables.iter().filter(|it| is_loading(it) && !it.deleting);
        let table = loading.find(|it| scope.tables.contains(&it.id));
        if table.is_none() && !scope.tables.is_empty() {
            let is_ready = is_left_over(&restore, tables, now_ms);
            let what = format!("cleaning up after loading {}", restore.what);
            let work = JobKind::Maintenance(TableMaintenanceJob::EndRestore(name, restore));
            self.add("end-restore", id, what, work).is_ready = is_ready;
            return;
        }
        if table.iter().flat_map(|it| &it.restore).any(|it| it.is_job) {
            return;
        }
        let is_import = restore.import.is_some();
        let db = closed_scopes::databases(&scope).iter().next().unwrap_or(0);
        let abort = match table {
            Some(it) if is_import => format!("rangekv import abort --table {}", it.name),
            Some(it) => format!("aws dynamodb delete-table --table-name {}", it.name),
            None if is_import => format!("rangekv import abort --database {db}"),
            None if scope.is_cluster => "rangekv restore --abort".into(),
            None => format!("rangekv restore --abort --database {db}"),
        };
        let kind = if is_import { "import" } else { "restore" };
        let into = table.map_or(name, |it| format!("table {}", it.name));
        let what = format!("`rangekv {kind}` of {} into the {into}", restore.what);
        let is_silent = silent_ms(&restore, now_ms) > SILENT_MS;
        let job = self.add(kind, id, what, JobKind::Command { abort, is_silent });
        job.progress = imported(&restore, table.map_or("keys", |_| "items"));
    }
}

fn imported(restore: &Restore, unit: &str) -> Option<JobProgress> {
    Some(JobProgress::new(restore.import.as_ref()?.keys, 0, unit))
}
