//! DynamoDB's backend: the cluster's ranges and its catalog of tables, as this node reaches them.

pub mod catalog;
mod count;
pub mod memory_budget;

use crate::{Node, backups, request_memory as request};
use bytes::Bytes;
use catalog::TableCatalogCache;
use count::TableItemCounts;
use rangekv_model_dynamo::command::{DynamoReply, OperationResult};
use rangekv_pd::config::Config;
use rangekv_proto::backup::{StoredPoints, TableBackup, TableTransfer};
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::{Kind, ReadState};
use rangekv_proto::settings::ENCRYPTED_VOLUMES;
use rangekv_proto::{ClusterVersion, EvaluatorId};
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::{RangeCommand, RangeSelector};
use rangekv_router::retry::RouterError;
use rangekv_router::txn::TxnFailure;
use rangekv_router::txn::work::TxnWork;
use rangekv_router_dynamo::backend::{self, Backend, CrossRangeHints};
use rangekv_router_dynamo::error::DynamoError;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Between two steps of work in the background, so that it takes nobody's place.
const PAUSE: Duration = Duration::from_millis(5);

tokio::task_local! {
    static USED_TABLES: RefCell<UsedTables>;
}

/// The tables that a request has looked up.
#[derive(Default)]
pub struct UsedTables {
    pub by_id: BTreeMap<u32, Arc<TableRecord>>,
    /// The request has sent a write to a range.
    has_written: bool,
}

impl UsedTables {
    /// The longest delay that [flow control](crate::flow_control) asks of these tables' writers; 0 if the request has written no item.
    pub fn delay_ns(&self, node: &Node, operation: &str) -> u64 {
        // Readers of streams and changes of tables write to ranges, too.
        if !self.has_written || !(operation.contains("Item") || operation.contains("Execute")) {
            return 0;
        }
        let tables = self.by_id.values();
        let delays = tables.map(|it| node.flow_control.table_delay_ns(&it.name));
        delays.max().unwrap_or(0)
    }

    /// Background work is no request, and is not counted.
    fn note(change: impl FnOnce(&mut UsedTables)) {
        USED_TABLES.try_with(|it| change(&mut it.borrow_mut())).ok();
    }
}

/// The result of a request, and the tables that it has looked up.
pub async fn with_used_tables<F: Future>(request: F) -> (F::Output, UsedTables) {
    let work = async move { (request.await, USED_TABLES.with(RefCell::take)) };
    USED_TABLES.scope(RefCell::default(), work).await
}

/// DynamoDB's backend: the cluster's ranges and its catalog of tables, as this node reaches them.
#[derive(Clone)]
pub struct DynamoBackend {
    pub node: Arc<Node>,
    catalog: Arc<TableCatalogCache>,
    pub(super) counts: Arc<TableItemCounts>,
    cross_range_items: Arc<CrossRangeHints>,
}

impl DynamoBackend {
    /// The cluster, as this node reaches it.
    pub fn new(node: Arc<Node>) -> DynamoBackend {
        DynamoBackend {
            node,
            catalog: Arc::default(),
            counts: Arc::default(),
            cross_range_items: Arc::default(),
        }
    }
}

impl Backend for DynamoBackend {
    fn client(&self) -> &impl ClusterClient {
        &self.node.client
    }

    fn encoded_command(
        &self,
        to: RangeSelector,
        read_only: bool,
        command: Bytes,
    ) -> impl Future<Output = Result<Bytes, RouterError>> + Send {
        UsedTables::note(|it| it.has_written |= !read_only);
        self.node.client.command(RangeCommand {
            to,
            evaluator: EvaluatorId::DYNAMO,
            read_only,
            command,
        })
    }

    fn decode(&self, reply: &[u8], read_only: bool) -> Result<DynamoReply, DynamoError> {
        let decoded = backend::decode(reply)?;
        if !memory_budget::reserve_for_items(&decoded, reply.len()) {
            return Err(no_memory_for(&decoded, read_only).into());
        }
        Ok(decoded)
    }

    fn reserve(&self, bytes: usize) -> Result<(), DynamoError> {
        let fits = bytes < request::FREE_BYTES || request::reserve(bytes);
        fits.ok_or_else(memory_budget::no_memory)
    }

    async fn transact(&self, work: Box<dyn TxnWork>) -> Result<Bytes, TxnFailure> {
        let read_only = work.profile().is_read_only;
        UsedTables::note(|it| it.has_written |= !read_only);
        let reply = self.node.client.transact(work).await?;
        let long = Some(&reply).filter(|reply| reply.len() >= request::FREE_BYTES);
        let decoded = long.and_then(|reply| DynamoReply::decode(reply));
        match decoded.filter(|decoded| !memory_budget::reserve_for_items(decoded, reply.len())) {
            Some(decoded) => Err(TxnFailure::Router(no_memory_for(&decoded, read_only))),
            None => Ok(reply),
        }
    }

    fn cross_range_items(&self) -> &CrossRangeHints {
        &self.cross_range_items
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<TableRecord>>, DynamoError> {
        let found = self.catalog.table(&self.node.client, name).await?;
        if let Some(table) = &found {
            UsedTables::note(|it| drop(it.by_id.insert(table.id, table.clone())));
        }
        Ok(found)
    }

    async fn tables(&self) -> Result<Vec<TableRecord>, DynamoError> {
        self.catalog.read(&self.node.client).await
    }

    async fn change(&self, kind: Kind) -> Result<Result<TableRecord, String>, DynamoError> {
        // closed-while-loading: a gateway that has missed the closing would give a new table the id of a half-loaded one.
        if let (Kind::CreateTable(_), node) = (&kind, &self.node) {
            node.metadata.read(node, node.client.time_budget).await?;
            if node.backups.closed.has_cluster() {
                return Err(
                    RouterError::Unavailable("the cluster is being restored".into()).into(),
                );
            }
        }
        self.catalog.change(&self.node.client, kind).await
    }

    fn table_size(&self, table: &TableRecord, id: u32) -> (u64, u64) {
        self.counts.of(self, table, id)
    }

    async fn stored_points(&self) -> Result<Option<StoredPoints>, DynamoError> {
        let status = backups::read_status(&self.node).await?;
        Ok(status.continuous.and_then(|backup| backup.points))
    }

    async fn restore_point(&self) -> Result<Option<u64>, DynamoError> {
        Ok(backups::restore_point(&self.node).await?)
    }

    async fn table_backups(&self) -> Result<Vec<TableBackup>, DynamoError> {
        Ok(backups::table_backups(&self.node).await?)
    }

    async fn replace_table_backup(
        &self,
        old: Option<&TableBackup>,
        new: &TableBackup,
    ) -> Result<bool, DynamoError> {
        Ok(backups::replace_table_backup(&self.node.client, old, Some(new)).await?)
    }

    async fn has_encrypted_volumes(&self) -> Result<bool, DynamoError> {
        // The copy from the last heartbeat would miss a declaration that a script has just made.
        let (client, read) = (&self.node.client, Kind::ReadState(ReadState {}));
        let reply = client.placement(read, client.time_budget).await?;
        match reply.state {
            Some(state) => Ok(Config::of(&state).is_on(ENCRYPTED_VOLUMES.name)),
            None => Err(RouterError::Unavailable(reply.error).into()),
        }
    }

    fn has_bucket(&self, name: &str) -> bool {
        self.node.backups.buckets.contains_key(name)
    }

    async fn transfers(&self) -> Result<Vec<TableTransfer>, DynamoError> {
        Ok(backups::transfers(&self.node).await?)
    }

    async fn replace_transfer(
        &self,
        old: Option<&TableTransfer>,
        new: Option<&TableTransfer>,
    ) -> Result<bool, DynamoError> {
        Ok(backups::replace_transfer(&self.node.client, old, new).await?)
    }

    async fn pause(&self) {
        self.node.world.sleep(PAUSE).await;
    }

    fn cluster_version(&self) -> ClusterVersion {
        self.node.shared.cluster_version()
    }

    fn now_ms(&self) -> u64 {
        self.node.time_ms()
    }

    fn uuid(&self) -> String {
        uuid(u128::from(self.node.world.random()) << 64 | u128::from(self.node.world.random()))
    }
}

/// The error for a reply that has arrived, but whose items find no memory. The reply says whether anything was written.
fn no_memory_for(reply: &DynamoReply, read_only: bool) -> RouterError {
    let has_written = match reply {
        _ if read_only => false,
        DynamoReply::Ended(all) => all
            .iter()
            .any(|one| matches!(one, OperationResult::Done(_))),
        DynamoReply::Cancelled(_) | DynamoReply::Failed(_) => false,
        _ => true,
    };
    let why = request::NO_MEMORY.into();
    if has_written {
        RouterError::ReplyLost(why)
    } else {
        RouterError::Busy(why.into())
    }
}

/// Version 4 of RFC 9562.
pub fn uuid(random: u128) -> String {
    let bits = uuid::Builder::from_random_bytes(random.to_le_bytes());
    let mut text = uuid::Uuid::encode_buffer();
    bits.as_uuid().hyphenated().encode_lower(&mut text).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_without_memory_says_whether_the_write_has_taken_effect() {
        let (done, failed) = (
            OperationResult::Done(Default::default()),
            OperationResult::ConditionFailed(None),
        );
        let lost = RouterError::ReplyLost(request::NO_MEMORY.into());
        let busy = RouterError::Busy(request::NO_MEMORY.into());
        for (reply, read_only, expected) in [
            (DynamoReply::Ended(vec![done.clone()]), false, &lost),
            (DynamoReply::Ended(vec![done.clone()]), true, &busy),
            (DynamoReply::Ended(vec![failed.clone()]), false, &busy),
            (DynamoReply::Cancelled(vec![done, failed]), false, &busy),
        ] {
            assert_eq!(no_memory_for(&reply, read_only), *expected, "{reply:?}");
        }
    }
}
