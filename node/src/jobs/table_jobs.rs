//! Maintenance jobs. They need nothing but the cluster, so their owner runs them itself. Most of their steps are in [`table_maintenance`].

use super::item_expiry::{self, EXPIRE_EVERY};
use crate::admin::ClusterAdmin;
use crate::flow_control::Tenant;
use crate::flow_control::kinds::{DebtKind, TABLE_REMOVAL, TOKENS};
use crate::tables::DynamoBackend;
use crate::tables::catalog::FRESH;
use futures::{StreamExt, stream};
use rangekv_model_dynamo::command::DynamoCommand;
use rangekv_model_dynamo::idempotency::WINDOW_MS;
use rangekv_model_dynamo::keys;
use rangekv_proto::backup::{Restore, SetRestore, TableTransfer, order};
use rangekv_proto::internal::TableRecord;
use rangekv_router::client::each_range;
use rangekv_router_dynamo::backend::Backend;
use rangekv_router_dynamo::error::{DynamoError, Exception};
use rangekv_router_dynamo::{streams, table_maintenance};
use std::time::Duration;

/// Longest pause after a scan over a table whose items expire.
const EXPIRE_REST_MAX: Duration = Duration::from_secs(3600);
/// The records of a deleted table or index are left alone for this time. After that no node takes it for alive, and nothing is
/// written behind the scan that removes them.
const LEAVE_ALONE: Duration = FRESH.saturating_mul(3);
/// `ImportTable` has long given up writing its record after this time.
const ABANDON_AFTER: Duration = Duration::from_secs(15);
/// Items that one step of a backfill looks at. Their writers wait for the step.
const FILL_MAX: u32 = 200;
/// The spans of one job that are worked on at a time.
const SPANS_MAX: usize = 8;
/// A new owner scans the records of tokens after this time. It is also the least pause after a scan.
const GC_AFTER: Duration = Duration::from_secs(60);
/// Records of tokens that one command looks at.
const GC_MAX: u32 = 2_000;

/// A background job that needs only the cluster, so that its owner runs it. A number is the id of an index.
pub enum TableMaintenanceJob {
    Publish(TableRecord),
    Fill(TableRecord, u32),
    DropIndex(TableRecord, u32),
    DropTable(TableRecord),
    Expire(TableRecord),
    Streams(TableRecord),
    /// Removes the records of transactions that are too old to be repeated.
    TokenGc,
    /// Removes the record of this name, which the restore or import of a table has left behind.
    EndRestore(String, Restore),
    /// Deletes the table of a cancelled import.
    EndImport(TableTransfer),
    /// Deletes a table that nothing can load.
    Abandon(TableRecord),
}

impl TableMaintenanceJob {
    /// The least time until the first attempt, and from the start of one attempt to the next.
    pub(super) fn delay(&self) -> Duration {
        match self {
            Self::DropIndex(..) | Self::DropTable(_) => LEAVE_ALONE,
            Self::Abandon(_) => ABANDON_AFTER,
            Self::Expire(_) => EXPIRE_EVERY,
            Self::TokenGc => GC_AFTER,
            Self::Publish(_)
            | Self::Fill(..)
            | Self::Streams(_)
            | Self::EndRestore(..)
            | Self::EndImport(_) => Duration::ZERO,
        }
    }

    /// Returns how many records it has handled.
    pub(super) async fn run(&self, ranges: &DynamoBackend) -> Result<u64, DynamoError> {
        match self {
            Self::Publish(table) => table_maintenance::publish(ranges, table).await.map(|_| 0),
            Self::Fill(table, _) => table_maintenance::fill(ranges, table, FILL_MAX).await,
            Self::DropIndex(table, id) => table_maintenance::drop_index(ranges, table, *id).await,
            Self::DropTable(table) => table_maintenance::drop_table(ranges, table).await,
            Self::Expire(table) => item_expiry::run(ranges, table).await,
            Self::Streams(table) => streams::tend(ranges, table).await,
            Self::TokenGc => {
                let spans = each_range(keys::table_span(keys::TOKENS)).split(ranges.client());
                let gc = |start| DynamoCommand::Gc { start, max: GC_MAX };
                let mut removals = Vec::new();
                for span in spans {
                    // As a read: it becomes a write where something is over.
                    removals.push(table_maintenance::remove(ranges, span.rest, true, gc));
                }
                each_span(removals).await
            }
            Self::EndRestore(name, restore) => end_restore(ranges, name, restore).await,
            Self::Abandon(table) => table_maintenance::delete_if_loading(ranges, table)
                .await
                .map(|_| 0),
            Self::EndImport(import) => end_import(ranges, import).await.map(|()| 0),
        }
    }

    /// The debt whose size is the time for which this job has been tried without success.
    pub(super) fn debt(&self) -> Option<(&'static DebtKind, Tenant)> {
        match self {
            Self::DropIndex(table, _) | Self::DropTable(table) | Self::Streams(table) => {
                Some((&TABLE_REMOVAL, Tenant::Table(table.name.clone())))
            }
            Self::TokenGc => Some((&TOKENS, Tenant::All)),
            // Expiry reports its items. The work of the others does not grow with the writes.
            Self::Expire(_)
            | Self::Publish(_)
            | Self::Fill(..)
            | Self::EndRestore(..)
            | Self::EndImport(_)
            | Self::Abandon(_) => None,
        }
    }

    /// The pause after a successful attempt.
    pub(super) fn rest(&self, took: Duration, records: u64) -> Duration {
        // A large table in which little expires is scanned for a tenth of the time. Each removed item shortens the pause, so that
        // expiry keeps up where much expires.
        let earned = Duration::from_millis(records.saturating_mul(10));
        let window = Duration::from_millis(WINDOW_MS);
        match self {
            Self::Expire(_) => (took * 9).saturating_sub(earned).min(EXPIRE_REST_MAX),
            Self::TokenGc if records > 0 => (took * 9).clamp(GC_AFTER, window),
            Self::TokenGc => window,
            _ => Duration::ZERO,
        }
    }
}

/// Runs the work on several spans at a time, and sums up their records. A span that fails stops no other one.
pub(super) async fn each_span(
    work: Vec<impl Future<Output = Result<u64, DynamoError>>>,
) -> Result<u64, DynamoError> {
    let results: Vec<_> = stream::iter(work)
        .buffer_unordered(SPANS_MAX)
        .collect()
        .await;
    results.into_iter().sum()
}

/// If the table is deleted, this first removes what was loaded behind the deletion.
async fn end_restore(
    ranges: &DynamoBackend,
    name: &str,
    restore: &Restore,
) -> Result<u64, DynamoError> {
    let (ids, mut removed) = (restore.scope.clone().unwrap_or_default().tables, 0);
    let tables = ranges.tables().await?;
    if !tables.iter().any(|it| ids.contains(&it.id) && !it.deleting) {
        for id in ids {
            removed += table_maintenance::drop_records(ranges, id).await?;
        }
    }
    let end = order::Kind::SetRestore(SetRestore {
        name: name.to_owned(),
        expected: restore.owner,
        ..SetRestore::default()
    });
    let ended = ClusterAdmin::of(&ranges.node).restore(end).await;
    ended.map_err(|failure| DynamoError::new(Exception::Internal, failure.to_string()))?;
    Ok(removed)
}

async fn end_import(ranges: &DynamoBackend, import: &TableTransfer) -> Result<(), DynamoError> {
    let (tables, mut ended) = (ranges.tables().await?, import.clone());
    if let Some(table) = tables.iter().find(|it| it.id == import.table_id) {
        let table = table_maintenance::delete_if_loading(ranges, table).await?;
        // cancel-or-finish: an import without items notes no result, so it may have opened its table.
        if !table.deleting {
            (ended.failure_code, ended.failure) = Default::default();
        }
    }
    ended.ended_ms = ranges.now_ms();
    // If the record has changed, another attempt has ended the import.
    ranges.replace_transfer(Some(import), Some(&ended)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_rests_unless_it_has_much_to_do() {
        let expiry = TableMaintenanceJob::Expire(TableRecord::default());
        let rest = |seconds, removed| expiry.rest(Duration::from_secs(seconds), removed).as_secs();
        assert_eq!(
            [rest(20, 0), rest(20, 100), rest(20, 50_000), rest(9_000, 0)],
            [180, 179, 0, 3600]
        );
    }
}
