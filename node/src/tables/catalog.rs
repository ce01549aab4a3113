//! The tables, as last read from the placement driver.
//!
//! A catalog older than [`FRESH`] is read again before it is used, and so is one that has no usable table of the name asked
//! for. While the placement driver has no leader, known tables are served for another [`STALE_MAX`]. A
//! deleted table keeps its name until no node that hears the placement driver can take the table for alive
//! (`jobs/table_jobs.rs`).

use crate::client::{Client, REQUEST_TIME_MAX};
use parking_lot::Mutex;
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::{Kind, ReadTables};
use rangekv_router_dynamo::error::{DynamoError, Exception};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A catalog of this age is as good as new.
pub const FRESH: Duration = Duration::from_secs(1);
/// A catalog serves so long without the placement driver.
const STALE_MAX: Duration = Duration::from_secs(30);
/// Reading the catalog takes no longer.
const READ_TIME_MAX: Duration = Duration::from_secs(3);

type Tables = Arc<BTreeMap<String, Arc<TableRecord>>>;

/// A cache of the DynamoDB tables, as last read from the placement driver.
#[derive(Default)]
pub struct TableCatalogCache {
    /// When the read began that brought them. Held for a moment, never while waiting.
    known: Mutex<Option<(Duration, Tables)>>,
    /// One reader at a time; the others find what it brought.
    reading: tokio::sync::Mutex<()>,
    /// When the last read ended, and why, if it has failed.
    failed: Mutex<Option<(Duration, DynamoError)>>,
}

impl TableCatalogCache {
    /// The table of this name.
    pub async fn table(
        &self,
        client: &Client,
        name: &str,
    ) -> Result<Option<Arc<TableRecord>>, DynamoError> {
        let is_usable = |table: &Arc<TableRecord>| !table.creating && !table.deleting;
        let known = self.known.lock().clone();
        if let Some((at, tables)) = &known {
            // While the placement driver is away, one request at a time waits for it.
            let is_away = || self.failed.lock().is_some() && self.reading.try_lock().is_err();
            let age = client.world.since(*at);
            let serves = age < FRESH || age < STALE_MAX && is_away();
            match tables.get(name) {
                Some(table) if serves && is_usable(table) => return Ok(Some(table.clone())),
                _ => {}
            }
        }
        match Box::pin(self.refresh(client)).await {
            Ok(tables) => Ok(tables.get(name).cloned()),
            Err(error) => match known {
                Some((at, tables))
                    if client.world.since(at) < STALE_MAX
                        && tables.get(name).is_some_and(is_usable) =>
                {
                    Ok(tables.get(name).cloned())
                }
                _ => Err(error),
            },
        }
    }

    /// All tables, by name, as they are now.
    pub async fn read(&self, client: &Client) -> Result<Vec<TableRecord>, DynamoError> {
        let tables = self.refresh(client).await?;
        Ok(tables.values().map(|t| TableRecord::clone(t)).collect())
    }

    /// Changes the catalog, and forgets what was known of it.
    pub async fn change(
        &self,
        client: &Client,
        kind: Kind,
    ) -> Result<Result<TableRecord, String>, DynamoError> {
        let reply = client.placement_once(kind, REQUEST_TIME_MAX).await;
        *self.known.lock() = None;
        let mut reply = reply?;
        if !reply.error.is_empty() {
            return Ok(Err(reply.error));
        }
        match reply.tables.pop() {
            Some(table) => Ok(Ok(table)),
            None => Err(DynamoError::new(
                Exception::Internal,
                "the placement driver has answered without the table",
            )),
        }
    }

    async fn refresh(&self, client: &Client) -> Result<Tables, DynamoError> {
        let asked = client.world.uptime();
        let _alone = self.reading.lock().await;
        // Read by somebody else since we asked.
        if let Some((at, tables)) = &*self.known.lock()
            && *at >= asked
        {
            return Ok(tables.clone());
        }
        if let Some((_, error)) = self.failed.lock().as_ref().filter(|(at, _)| *at >= asked) {
            return Err(error.clone());
        }
        let began = client.world.uptime();
        let read = Kind::ReadTables(ReadTables {});
        let reply = client.placement(read, READ_TIME_MAX).await;
        let reply = reply.map_err(DynamoError::from);
        let error = reply.as_ref().err().cloned();
        *self.failed.lock() = error.map(|error| (client.world.uptime(), error));
        let reply = reply?;
        if !reply.error.is_empty() {
            return Err(DynamoError::new(Exception::Internal, reply.error));
        }
        let tables = reply.tables.into_iter().map(|t| (t.name.clone(), t.into()));
        let tables: Tables = Arc::new(tables.collect());
        *self.known.lock() = Some((began, tables.clone()));
        Ok(tables)
    }
}
