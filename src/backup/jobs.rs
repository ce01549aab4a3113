//! The work behind DynamoDB's operations on backups. The door only writes records. The node that runs the continuous backup
//! finds them, and does one job after the other. Each job may run twice, and may be cut off at any point.

use super::continuous::{remote, Continuous};
use super::remote::Remote;
use super::world::Process;
use crate::node::running::Running;
use rangekv_backup::restore::{table, Observer, Site};
use rangekv_backup::{time_text, Error};
use rangekv_node::backups::{replace_table_backup, table_backups};
use rangekv_proto::backup::table_backup::State;
use rangekv_proto::backup::TableBackup;
use rangekv_proto::internal::placement_command::{Kind, ReadTables};
use rangekv_proto::internal::{TableRecord, TableRestore};
use rangekv_router::retry::DoorError;
use rangekv_router_dynamo::needs_backup;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Between two looks for jobs.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// A job that has failed is tried again after this time.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Range 1 has this long to answer.
const CALL_TIME_MAX: Duration = Duration::from_secs(3);

enum Job {
    /// Copies a table from the cluster's archive to one of its own.
    Copy(TableBackup),
    /// Removes that archive.
    Remove(TableBackup),
    /// Loads a table.
    Restore(TableRecord, TableRestore),
}

/// Runs until the process ends.
pub(super) async fn run(backup: &Continuous, node: &Running) {
    let remote = remote(node);
    // When each job has failed last, and why.
    let mut failed: BTreeMap<String, (Instant, Error)> = BTreeMap::new();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if !backup.is_chosen.load(Ordering::Relaxed) {
            continue;
        }
        // The tailer reports a range 1 that does not answer.
        let Ok(jobs) = find(node).await else { continue };
        failed.retain(|name, _| jobs.iter().any(|job| job.name() == *name));
        let is_due = |job: &&Job| {
            failed
                .get(&job.name())
                .is_none_or(|(at, _)| at.elapsed() >= RETRY_AFTER)
        };
        for job in jobs.iter().filter(is_due).collect::<Vec<_>>() {
            let name = job.name();
            match job.run(backup, node, &remote).await {
                Ok(()) => {
                    tracing::info!("{name} is done");
                    failed.remove(&name);
                }
                Err(error) => {
                    tracing::warn!(%error, "{name} has failed");
                    failed.insert(name, (Instant::now(), error));
                }
            }
        }
        let trouble = failed
            .first_key_value()
            .map(|(name, (_, error))| format!("{name} has failed: {error}"));
        *backup.job_trouble.lock() = trouble.unwrap_or_default();
    }
}

async fn find(node: &Running) -> Result<Vec<Job>, DoorError> {
    let backups = table_backups(node).await?;
    let tables = node
        .client
        .placement(Kind::ReadTables(ReadTables {}), CALL_TIME_MAX)
        .await?
        .tables;
    let of_backup = |backup: TableBackup| match backup.state() {
        State::Creating => Some(Job::Copy(backup)),
        State::Deleted if tables.iter().any(|table| needs_backup(table, &backup)) => None,
        State::Deleted => Some(Job::Remove(backup)),
        State::Available => None,
    };
    let of_table = |table: TableRecord| {
        let restore = table
            .restore
            .clone()
            .filter(|it| it.in_progress && it.is_job && it.import.is_empty() && !table.deleting)?;
        Some(Job::Restore(table, restore))
    };
    // Copies first: a restore may need one.
    Ok(backups
        .into_iter()
        .filter_map(of_backup)
        .chain(tables.iter().cloned().filter_map(of_table))
        .collect())
}

impl Job {
    fn name(&self) -> String {
        match self {
            Job::Copy(backup) => format!("creating the backup {} ({})", backup.name, backup.id),
            Job::Remove(backup) => format!("deleting the backup {} ({})", backup.name, backup.id),
            Job::Restore(table, _) => format!("restoring the table {}", table.name),
        }
    }

    async fn run(&self, backup: &Continuous, node: &Running, remote: &Remote) -> Result<(), Error> {
        let archive = |id: &str| match id {
            "" => backup.archive(&backup.location),
            id => backup.archive(&backup.location.of_table_backup(id)),
        };
        let (old, new) = match self {
            Job::Copy(record) => {
                let wanted = (&record.table.clone().unwrap_or_default(), record.created_ms);
                table::copy(
                    &archive("")?,
                    wanted,
                    Rc::new(archive(&record.id)?),
                    Rc::new(Process),
                )
                .await?;
                let state = State::Available.into();
                (
                    record,
                    Some(TableBackup {
                        state,
                        ..record.clone()
                    }),
                )
            }
            Job::Remove(record) => {
                archive(&record.id)?.remove().await?;
                (record, None)
            }
            Job::Restore(record, restore) => {
                let site = Site {
                    destination: remote,
                    world: &Process,
                };
                return table::restore_job(site, &archive(&restore.backup)?, record, &Logged).await;
            }
        };
        // If the record has changed meanwhile, the next look finds what follows from that.
        let replaced = replace_table_backup(&node.client, Some(old), new.as_ref()).await;
        replaced
            .map(drop)
            .map_err(|error| Error::Cluster(error.to_string()))
    }
}

/// Nobody watches a job.
struct Logged;

impl Observer for Logged {
    fn chosen(&self, time_ms: u64, resumes: bool) {
        tracing::info!(
            point = time_text(time_ms),
            resumes,
            "a table is being restored"
        );
    }
}
