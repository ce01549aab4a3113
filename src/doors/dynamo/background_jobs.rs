//! Runs the [`upkeep`] of tables in the background, and removes records of transactions that are too old to be
//! repeated. Each job of a table is a task of its own, so that a slow one holds up no other.
//!
//! The node that leads range 1 does this. Every step may be done twice without harm, so a change of leader
//! needs no handover.
//!
//! The records of a deleted table or index are left alone for [`LEAVE_ALONE`]. After that no node takes it for
//! alive, and nothing is written behind the scan that removes its records.
//!
//! Transactions with tokens leave records where table 0 would lie.

use crate::node::running::Running;
use rangekv_backup::restore::table::is_left_over;
use rangekv_model_dynamo::command::Command;
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::token::WINDOW_MS;
use rangekv_node::operator::Cluster;
use rangekv_node::tables::catalog::FRESH;
use rangekv_node::tables::Ranges;
use rangekv_proto::backup::{order, Restore, SetRestore};
use rangekv_proto::internal::placement_command::{Kind, ReadTables};
use rangekv_proto::internal::TableRecord;
use rangekv_router_dynamo::backend::Backend;
use rangekv_router_dynamo::error::{DynamoError, Exception};
use rangekv_router_dynamo::{streams, table, upkeep};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinError, JoinSet};

/// Between two looks at the catalog.
const EVERY: Duration = Duration::from_secs(1);
/// Between two scans over the tables whose items expire.
const EXPIRE_EVERY: Duration = Duration::from_secs(10);
/// Longest pause after such a scan.
const EXPIRE_REST_MAX: Duration = Duration::from_secs(3600);
/// See the module's documentation.
const LEAVE_ALONE: Duration = Duration::from_secs(3);
/// Items that one step of a backfill looks at. Their writers wait for the step.
const FILL_MAX: u32 = 200;
/// Items that one step of expiry looks at.
const EXPIRE_MAX: u32 = 500;
/// Tables that are scanned for expired items at the same time.
const EXPIRING_MAX: usize = 1;
/// Between two scans over the records of tokens.
const SWEEP_EVERY: Duration = Duration::from_millis(WINDOW_MS);
/// Records of tokens that one command looks at.
const SWEEP_MAX: u32 = 2_000;

/// What may be due for a table.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum BackgroundJob {
    Publish,
    Fill,
    DropIndex(u32),
    DropTable,
    Expire,
    Streams,
}

impl BackgroundJob {
    /// What the record of a table asks for, and how long after that is first seen.
    fn of(ranges: &Ranges, record: &TableRecord) -> Vec<(BackgroundJob, Duration)> {
        let mut all = Vec::new();
        if !table::is_published(record) {
            all.push((BackgroundJob::Publish, Duration::ZERO));
        }
        if streams::is_due(ranges, record) {
            all.push((BackgroundJob::Streams, Duration::ZERO));
        }
        if record.deleting {
            all.extend((!record.gone).then_some((BackgroundJob::DropTable, LEAVE_ALONE)));
            return all;
        }
        for index in &record.indexes {
            all.extend(
                index
                    .backfill
                    .as_ref()
                    .map(|_| (BackgroundJob::Fill, Duration::ZERO)),
            );
            all.extend(
                index
                    .deleting
                    .then_some((BackgroundJob::DropIndex(index.id), LEAVE_ALONE)),
            );
        }
        if !record.ttl_attribute.is_empty() {
            all.push((BackgroundJob::Expire, EXPIRE_EVERY));
        }
        all
    }

    async fn run(self, ranges: Ranges, record: TableRecord, turns: Arc<Semaphore>) {
        let turn = match self {
            BackgroundJob::Expire => Some(turns.acquire().await),
            _ => None,
        };
        let (ranges, record, began) = (&ranges, &record, Instant::now());
        let (what, done) = match self {
            BackgroundJob::Publish => (
                "publishing a plan",
                upkeep::publish(ranges, record).await.map(|_| 0),
            ),
            BackgroundJob::Streams => ("tending streams", streams::tend(ranges, record).await),
            BackgroundJob::Fill => (
                "filling an index",
                upkeep::fill(ranges, record, FILL_MAX).await,
            ),
            BackgroundJob::DropIndex(id) => (
                "removing a deleted index",
                upkeep::drop_index(ranges, record, id).await,
            ),
            BackgroundJob::DropTable => (
                "removing a deleted table",
                upkeep::drop_table(ranges, record).await,
            ),
            BackgroundJob::Expire => (
                "removing expired items",
                upkeep::expire(ranges, record, EXPIRE_MAX).await,
            ),
        };
        let rest = match done {
            Ok(removed) if self == BackgroundJob::Expire => {
                rest_after_expiry(began.elapsed(), removed)
            }
            _ => Duration::ZERO,
        };
        report(&record.name, what, done);
        drop(turn);
        tokio::time::sleep(rest).await;
    }
}

/// The pause after a scan for expired items. A large table in which little expires is scanned for a tenth of the time.
/// Each removed item shortens the pause, so that expiry keeps up where much expires.
fn rest_after_expiry(took: Duration, removed: u64) -> Duration {
    let earned = Duration::from_millis(removed.saturating_mul(10));
    (took * 9).saturating_sub(earned).min(EXPIRE_REST_MAX)
}

/// The jobs that are asked for, by table id. Dropping this ends them.
#[derive(Default)]
struct BackgroundJobs {
    /// Since when a job has waited, and its last task.
    known: HashMap<(u32, BackgroundJob), (Instant, Option<AbortHandle>)>,
    tasks: JoinSet<()>,
}

impl BackgroundJobs {
    /// Begins the jobs that are due and do not run. One that has failed begins again.
    fn look(&mut self, ranges: &Ranges, tables: &[TableRecord], turns: &Arc<Semaphore>) {
        while let Some(ended) = self.tasks.try_join_next() {
            if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
                std::panic::resume_unwind(panic);
            }
        }
        let mut before = std::mem::take(&mut self.known);
        for record in tables {
            for (background_job, wait) in BackgroundJob::of(ranges, record) {
                let key = (record.id, background_job);
                let (mut since, mut task) = before.remove(&key).unwrap_or((Instant::now(), None));
                if since.elapsed() >= wait && task.as_ref().is_none_or(AbortHandle::is_finished) {
                    since = Instant::now();
                    task = Some(self.tasks.spawn(background_job.run(
                        ranges.clone(),
                        record.clone(),
                        turns.clone(),
                    )));
                }
                self.known.insert(key, (since, task));
            }
        }
        // Nothing asks for these any more.
        before
            .into_values()
            .filter_map(|(_, task)| task)
            .for_each(|task| task.abort());
    }
}

/// Runs for as long as the process lives.
pub async fn run(node: Arc<Running>) {
    assert!(
        LEAVE_ALONE > 2 * FRESH,
        "a table is forgotten before it goes"
    );
    let ranges = Ranges::new(node.node.clone());
    let mut background_jobs = BackgroundJobs::default();
    let turns = Arc::new(Semaphore::new(EXPIRING_MAX));
    let mut swept = Instant::now();
    loop {
        tokio::time::sleep(EVERY).await;
        if ranges.node.placement.inspect(|_, _, _| ()).await.is_err() {
            background_jobs = BackgroundJobs::default();
            continue;
        }
        let read = Kind::ReadTables(ReadTables {});
        let tables = match ranges.node.client.placement(read, EVERY).await {
            Ok(reply) => reply.tables,
            Err(error) => {
                tracing::debug!(%error, "the tables could not be read");
                continue;
            }
        };
        background_jobs.look(&ranges, &tables, &turns);
        for (name, restore) in ranges.node.backups.closed.restores() {
            if is_left_over(&restore, &tables, ranges.now_ms()) {
                report(
                    &name,
                    "ending an abandoned restore",
                    end_restore(&ranges, &name, restore, &tables).await,
                );
            }
        }
        if swept.elapsed() >= SWEEP_EVERY {
            swept = Instant::now();
            let what = "forgetting old transactions";
            report("all tables", what, forget(&ranges).await);
        }
    }
}

/// It is tried again at the next look.
fn report(table: &str, what: &str, done: Result<u64, DynamoError>) {
    match done {
        Ok(0) => {}
        Ok(records) => tracing::info!(table, records, "{what}"),
        Err(error) => tracing::warn!(table, error = error.message, "{what} failed"),
    }
}

/// Removes the record of a table's restore. If the table is deleted, it first removes what was loaded behind the deletion.
async fn end_restore(
    ranges: &Ranges,
    name: &str,
    restore: Restore,
    tables: &[TableRecord],
) -> Result<u64, DynamoError> {
    let (ids, mut removed) = (restore.scope.unwrap_or_default().tables, 0);
    if !tables
        .iter()
        .any(|table| ids.contains(&table.id) && !table.deleting)
    {
        for id in ids {
            removed += upkeep::drop_records(ranges, id).await?;
        }
    }
    let end = order::Kind::SetRestore(SetRestore {
        name: name.to_owned(),
        expected: restore.owner,
        restore: None,
    });
    let ended = Cluster::of(&ranges.node).restore(end).await;
    ended.map_err(|failure| DynamoError::new(Exception::Internal, failure.to_string()))?;
    Ok(removed)
}

/// Removes the records of tokens that no longer count.
async fn forget(ranges: &Ranges) -> Result<u64, DynamoError> {
    let span = keys::table_start(keys::TOKENS)..keys::table_end(keys::TOKENS);
    // As a read: it becomes a write where something is over.
    upkeep::remove(ranges, span, true, |start| Command::Sweep {
        start,
        max: SWEEP_MAX,
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_rests_unless_it_has_much_to_do() {
        let rest =
            |seconds, removed| rest_after_expiry(Duration::from_secs(seconds), removed).as_secs();
        assert_eq!(
            [rest(20, 0), rest(20, 100), rest(20, 50_000), rest(9_000, 0)],
            [180, 179, 0, 3600]
        );
    }
}
