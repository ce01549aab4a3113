//! The steps of DynamoDB's `ImportTable` and `ExportTableToPointInTime`.
//!
//! As in DynamoDB, an import with bad items ends as failed, and its table has all other items. After any other failure there is no
//! table. An import notes its result before its table opens or goes, so any later attempt can end it.

use super::execute::JobAttempt;
use crate::backups::replace_transfer;
use anyhow::{Result, anyhow};
use rangekv_backup::Error;
use rangekv_backup::restore::{RestoreTarget, imports, silent_ms, table};
use rangekv_model_dynamo::restore_record::is_loading;
use rangekv_proto::backup::TableTransfer;
use rangekv_proto::internal::TableRecord;
use rangekv_router_dynamo::request::RequestParams;
use rangekv_router_dynamo::transfers::{ExportOutput, ImportInput, request_of};

/// The files of an import.
pub(super) fn input(job: &TableTransfer) -> Result<ImportInput> {
    let input = RequestParams::of(&request_of(job)).and_then(|it| ImportInput::of(&it));
    input.map_err(|error| anyhow!(error.message))
}

fn failed(job: &TableTransfer, code: &str, failure: String) -> TableTransfer {
    TableTransfer {
        failure_code: code.into(),
        failure,
        ..job.clone()
    }
}

impl JobAttempt {
    /// Takes the next step of an import. It is never interrupted: it stops by itself within a second when its table is deleted, or when
    /// another attempt has taken the table's fencing token.
    pub(super) async fn import(&self, site: RestoreTarget<'_>, job: &TableTransfer) -> Result<()> {
        match table::current(site, job.table_id).await? {
            Some(table) if is_loading(&table) => self.load(site, job, &table).await,
            // Its plan is being published.
            Some(table) if table.creating => Ok(()),
            None if job.failure_code.is_empty() && job.items == 0 => {
                let why = "The table was deleted".into();
                self.end(job, failed(job, "TableDeleted", why)).await
            }
            _ => self.end(job, job.clone()).await,
        }
    }

    /// Loads the table and opens it, unless another attempt does.
    async fn load(
        &self,
        site: RestoreTarget<'_>,
        job: &TableTransfer,
        table: &TableRecord,
    ) -> Result<()> {
        let (input, now_ms) = (input(job)?, imports::time_ms(site).await?);
        let earlier = site.record(&table::record_name(table.id)).await?;
        if earlier.is_some_and(|it| silent_ms(&it, now_ms) < 3 * imports::SILENT_MS) {
            return Ok(());
        }
        let source = format!("s3://{}/{}", input.bucket, input.prefix);
        let mut loader = match imports::close_table(site, table, &source).await {
            // Another node was quicker.
            Err(Error::Refused(_)) => return Ok(()),
            closed => closed?,
        };
        if !loader.record.is_loaded {
            let mut empty = failed(job, "", String::new());
            (empty.items, empty.bad_items, empty.bytes) = (0, 0, 0);
            let into = (table, &mut loader);
            let loaded = match self.storage.import(site, into, &input, empty.clone()).await {
                Err(Error::Refused(_)) => return Ok(imports::discard(site, loader).await?),
                loaded => loaded?,
            };
            if table::current(site, table.id).await?.is_none() {
                return Ok(imports::discard(site, loader).await?);
            }
            let result = match &loaded {
                Ok(it) if it.bad_items > 0 => {
                    let why = format!(
                        "{} items failed validation checks and were not imported. The first: {}",
                        it.bad_items, it.failure
                    );
                    failed(it, "ItemValidationError", why)
                }
                Ok(it) => it.clone(),
                Err(why) => failed(&empty, "S3ReadError", why.clone()),
            };
            if !replace_transfer(&self.node.client, Some(job), Some(&result)).await? {
                return Ok(());
            }
            if loaded.is_err() {
                return Ok(imports::discard(site, loader).await?);
            }
        }
        Ok(imports::open_table(site, loader, table, table).await?)
    }

    /// Runs an export until it ends, or is no longer wanted.
    pub(super) async fn export(
        &self,
        job: &TableTransfer,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<()> {
        let bucket = ExportOutput::of(job)
            .map_err(|it| anyhow!(it.message))?
            .bucket;
        let Some(target) = self.node.backups.buckets.get(&bucket) else {
            let why = format!(
                "The node {} runs the continuous backup, and lacks --dynamo-bucket {bucket}",
                self.node.identity.name
            );
            return self.end(job, failed(job, "S3AccessDenied", why)).await;
        };
        let (storage, progress) = (&self.storage, &self.progress);
        let exported = storage.export(job.clone(), target, progress, is_wanted);
        match exported.await {
            Ok(done) => self.end(job, done).await,
            // It was stopped, and has not failed.
            Err(_) if !is_wanted() => Ok(()),
            Err(why) => self.end(job, failed(job, "ExportError", why)).await,
        }
    }

    /// Writes how a job has ended, unless its record has changed meanwhile.
    async fn end(&self, job: &TableTransfer, mut done: TableTransfer) -> Result<()> {
        done.ended_ms = self.node.time_ms();
        if replace_transfer(&self.node.client, Some(job), Some(&done)).await? {
            tracing::info!(
                table = job.table_name,
                id = job.id,
                items = done.items,
                // The message may quote an item.
                failure = done.failure_code,
                "an import or export has ended"
            );
        }
        Ok(())
    }
}
