//! The way from the door to the cluster's ranges and its catalog.

use super::catalog::Catalog;
use super::count::Counts;
use super::room;
use crate::clock;
use crate::node::calls::Target;
use crate::node::memory::request;
use crate::node::running::Running;
use crate::node::transactions;
use bytes::Bytes;
use rand::Rng;
use rangekv_model::dynamo::command::Reply;
use rangekv_proto::internal::placement_command::Kind;
use rangekv_proto::internal::TableRecord;
use rangekv_proto::{ClusterVersion, EvaluatorId, RangeId};
use rangekv_router::dynamo::backend::{self, Backend, Destination};
use rangekv_router::dynamo::error::DynamoError;
use rangekv_router::retry::DoorError;
use rangekv_router::txn::work::Work;
use rangekv_router::txn::Failure;
use std::sync::Arc;
use std::time::Duration;

/// A request has its answer within this time.
pub const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
/// Between two steps of work in the background, so that it takes nobody's place.
const PAUSE: Duration = Duration::from_millis(5);

/// See the module's documentation.
#[derive(Clone)]
pub struct Ranges {
    pub node: Arc<Running>,
    catalog: Arc<Catalog>,
    pub(super) counts: Arc<Counts>,
}

impl Ranges {
    /// The cluster, as this node reaches it.
    pub fn new(node: Arc<Running>) -> Ranges {
        Ranges {
            node,
            catalog: Arc::default(),
            counts: Arc::default(),
        }
    }
}

impl Backend for Ranges {
    async fn encoded_command(
        &self,
        place: Destination,
        read_only: bool,
        command: Bytes,
    ) -> Result<Bytes, DynamoError> {
        let target = match &place {
            Destination::At(key) => Target::Key(key),
            Destination::Before(key) => Target::Before(key),
        };
        let evaluator = EvaluatorId::DYNAMO;
        let call =
            self.node
                .calls
                .evaluate(target, evaluator, read_only, command, REQUEST_TIME_MAX);
        Ok(call.await?)
    }

    fn decode(&self, reply: &[u8], read_only: bool) -> Result<Reply, DynamoError> {
        let decoded = backend::decode(reply)?;
        match room::claim_items(&decoded, reply.len()) {
            true => Ok(decoded),
            false if read_only => Err(room::no_memory()),
            false => Err(DoorError::OutcomeUnknown(request::NO_MEMORY.into()).into()),
        }
    }

    fn claim(&self, bytes: usize) -> Result<(), DynamoError> {
        let fits = bytes < request::FREE_BYTES || request::claim(bytes);
        fits.then_some(()).ok_or_else(room::no_memory)
    }

    async fn transact(&self, work: Box<dyn Work>) -> Result<Bytes, Failure> {
        let read_only = work.is_read_only();
        let reply = transactions::run(&self.node, work, REQUEST_TIME_MAX).await?;
        let long = Some(&reply).filter(|reply| reply.len() >= request::FREE_BYTES);
        let decoded = long.and_then(|reply| Reply::decode(reply));
        if decoded.is_some_and(|decoded| !room::claim_items(&decoded, reply.len())) {
            let why = request::NO_MEMORY.into();
            let error = if read_only {
                DoorError::Busy
            } else {
                DoorError::OutcomeUnknown
            };
            return Err(Failure::Door(error(why)));
        }
        Ok(reply)
    }

    fn range_of(&self, key: &[u8]) -> Option<RangeId> {
        let route = self.node.calls.route(Target::Key(key))?;
        Some(route.range.id)
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<TableRecord>>, DynamoError> {
        self.catalog.table(&self.node.calls, name).await
    }

    async fn tables(&self) -> Result<Vec<TableRecord>, DynamoError> {
        self.catalog.read(&self.node.calls).await
    }

    async fn change(&self, kind: Kind) -> Result<Result<TableRecord, String>, DynamoError> {
        self.catalog.change(&self.node.calls, kind).await
    }

    fn table_size(&self, table: &TableRecord, id: u32) -> (u64, u64) {
        self.counts.of(self, table, id)
    }

    async fn pause(&self) {
        tokio::time::sleep(PAUSE).await;
    }

    fn cluster_version(&self) -> ClusterVersion {
        self.node.shared.cluster_version()
    }

    fn now_ms(&self) -> u64 {
        self.node.shared.time_ms(clock::now())
    }

    fn uuid(&self) -> String {
        uuid()
    }
}

/// Version 4 of RFC 9562.
pub fn uuid() -> String {
    let bits = uuid::Builder::from_random_bytes(rand::rng().random());
    let mut text = uuid::Uuid::encode_buffer();
    bits.as_uuid().hyphenated().encode_lower(&mut text).into()
}
