//! The way from tasks to the nodes. It is also a backend of DynamoDB's frontend that behaves worse than the product's.
//!
//! Each of its commands goes through another node. It may stand still for seconds before any call, and a stale gateway never reads the
//! catalog again.

use crate::admin::Led;
use crate::frontend::GatewayRequest;
use crate::world::random::stream;
use crate::world::schedule::{MS, SEC, Time};
use bytes::Bytes;
use futures::channel::oneshot::{Sender, channel};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_backup::restore::{RestoreTarget, everything};
use rangekv_model_dynamo::command::{DynamoCommand, DynamoReply};
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_node::admin::CALL_TIME_MAX;
use rangekv_node::tables::DynamoBackend;
use rangekv_proto::backup::{Scope, load};
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::{AllocateIds, Kind};
use rangekv_proto::{ClusterVersion, StoreId};
use rangekv_proto::{EvaluatorId, RangeId, RequestError, Response};
use rangekv_router::cache::Routes;
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::retry::RouterError;
use rangekv_router::txn::TxnFailure;
use rangekv_router::txn::work::{SubRequest, TxnNextStep, Vote};
use rangekv_router::txn::work::{TxnProperties, TxnWork};
use rangekv_router_dynamo::backend::{Backend, CrossRangeHints, RangeSelector};
use rangekv_router_dynamo::error::DynamoError;
use rangekv_router_dynamo::{CallerContext, answer, target_of};
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a task waits for.
pub(super) enum Call {
    Sleep(Time),
    Ask(GatewayRequest),
}

/// What all gateways share with the cluster.
pub(super) struct World {
    pub now: Time,
    pub calls: Vec<(Call, Sender<Response>)>,
    pub led: Vec<Led>,
    /// The shards of each running store, in a run with searches.
    pub indexes: Vec<(StoreId, std::sync::Weak<rangekv_model_search::StoreIndexes>)>,
    pub is_healed: bool,
    pub loads_under_faults: u64,
    pub archives: Arc<Mutex<crate::backups::storage::Archives>>,
    /// Lines for the trace; `None` = there is none.
    pub trace: Option<Vec<String>>,
    /// The catalog, as range 1 has last applied it.
    pub tables: Vec<TableRecord>,
    rng: SmallRng,
}

#[derive(Clone)]
pub(super) struct TaskGateway {
    world: Arc<Mutex<World>>,
    /// The only record that a stale gateway knows.
    stale: Option<TableRecord>,
    /// A node answers each whole request, with the product's backend.
    is_of_node: bool,
    cross_range_items: Arc<CrossRangeHints>,
}

impl TaskGateway {
    pub fn new(seed: u64) -> TaskGateway {
        let world = World {
            now: 0,
            calls: Vec::new(),
            led: Vec::new(),
            indexes: Vec::new(),
            is_healed: false,
            loads_under_faults: 0,
            archives: Arc::default(),
            trace: None,
            tables: Vec::new(),
            rng: stream(seed, "tables"),
        };
        TaskGateway {
            world: Arc::new(Mutex::new(world)),
            stale: None,
            is_of_node: false,
            cross_range_items: Arc::default(),
        }
    }

    pub fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    /// A gateway that keeps the table's present record for ever.
    pub fn stale(&self) -> TaskGateway {
        TaskGateway {
            stale: Some(self.record()),
            ..self.clone()
        }
    }

    /// A gateway that leaves whole requests to nodes.
    pub fn of_nodes(&self) -> TaskGateway {
        TaskGateway {
            is_of_node: true,
            ..self.clone()
        }
    }

    /// The table's record as it is now.
    pub fn record(&self) -> TableRecord {
        self.records().remove(0)
    }

    /// All records of the catalog.
    pub fn records(&self) -> Vec<TableRecord> {
        self.world().tables.clone()
    }

    /// Adds a line to the trace, if there is one.
    pub fn trace(&self, line: std::fmt::Arguments<'_>) {
        if let Some(lines) = &mut self.world().trace {
            lines.push(line.to_string());
        }
    }

    /// A random number below `bound`.
    pub fn draw(&self, bound: u64) -> u64 {
        self.world().rng.random_range(0..bound)
    }

    /// Waits for a random time below `bound`.
    pub async fn rest(&self, bound: Time) {
        self.call(Call::Sleep(self.draw(bound)))
            .await
            .expect("sleep does not fail");
    }

    /// Sends a request as a client does.
    pub async fn ask(&self, operation: &str, request: &Json) -> Result<Json, DynamoError> {
        let caller = CallerContext {
            region: "sim".into(),
            host: "sim".into(),
            access: None,
        };
        let target = format!("{}{operation}", target_of(operation));
        let request = request.to_string();
        let body = if self.is_of_node {
            let serve =
                |ranges| async move { answer(&ranges, &caller, &target, request.as_bytes()).await };
            self.on_node(None, serve).await.ok_or_else(no_answer)??
        } else {
            answer(self, &caller, &target, request.as_bytes()).await?
        };
        Ok(serde_json::from_str(&body).expect("the frontend answers JSON"))
    }

    /// The result of `work` in the process of `store`, or in any. `None` = no answer has come, and the work may go on.
    pub async fn on_node<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        store: Option<StoreId>,
        work: impl FnOnce(DynamoBackend) -> F + Send + 'static,
    ) -> Option<T> {
        let (sender, mut result) = channel();
        let request = GatewayRequest::Work(
            store,
            Box::new(|ranges| {
                Box::pin(async {
                    // The caller may have stopped waiting.
                    drop(sender.send(work(ranges).await));
                    Ok(Bytes::new())
                })
            }),
        );
        self.call(Call::Ask(request)).await.ok()?;
        result.try_recv().ok()?
    }

    /// Gives `work` to one node after the other, until it succeeds.
    pub async fn insist<
        T: Send + 'static,
        E: Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    >(
        &self,
        work: impl FnOnce(DynamoBackend) -> F + Clone + Send + 'static,
    ) -> T {
        loop {
            if let Some(Ok(done)) = self.on_node(None, work.clone()).await {
                return done;
            }
            self.rest(200 * MS).await;
        }
    }

    /// That id belongs to the table of `crate::workloads::items`.
    pub async fn skip_first_table_id(&self) {
        let first = Kind::AllocateIds(AllocateIds {
            count: 1,
            ..AllocateIds::default()
        });
        self.insist(|it| async move { it.node.client.placement(first, CALL_TIME_MAX).await })
            .await;
    }

    /// Sends a Redis command on one key of database 0.
    pub async fn redis(&self, line: &str) -> Response {
        self.redis_in(0, line).await
    }

    /// The same in any database.
    pub async fn redis_in(&self, db: u8, line: &str) -> Response {
        let db = Database::new(db);
        let args = words(line);
        let command = RangeCommand {
            to: RangeSelector::At(keys::record_key(db, &args[1])),
            evaluator: EvaluatorId::REDIS,
            read_only: args[0] == "GET" || args[0] == "HKEYS",
            command: encode_command(RespVersion::Resp2, db, &args),
        };
        self.call(Call::Ask(GatewayRequest::Command(command))).await
    }

    /// All records of database 0, garbage included.
    pub async fn redis_records(&self) -> BTreeMap<Bytes, Bytes> {
        let site = RestoreTarget {
            destination: self,
            world: self,
        };
        let read = load::Kind::Read(Scope {
            databases: 1,
            ..Scope::default()
        });
        let all = site.read_all(everything(), read).await;
        let all = all.expect("a healthy cluster").into_iter();
        all.filter_map(|(key, value)| Some((key, value?))).collect()
    }

    /// Waits until the writes that their clients have given up have come to an end.
    pub async fn wait_for_late_writes(&self) {
        self.call(Call::Sleep(6 * SEC))
            .await
            .expect("sleep does not fail");
    }

    /// Waits for the answer to a call.
    pub async fn call(&self, call: Call) -> Response {
        let (sender, response) = channel();
        self.world().calls.push((call, sender));
        response.await.expect("each call is answered")
    }

    async fn stumble(&self) {
        if self.draw(100) == 0 {
            self.rest(2 * SEC).await;
        }
    }
}

fn no_answer() -> DynamoError {
    RouterError::OutcomeUnknown("no answer".into()).into()
}

fn router_error(error: RequestError) -> RouterError {
    match error {
        RequestError::Invalid(why) => panic!("a store calls a request invalid: {why}"),
        RequestError::OutcomeUnknown(why) => RouterError::OutcomeUnknown(why),
        other => RouterError::Unavailable(other.to_string()),
    }
}

impl ClusterClient for TaskGateway {
    async fn command(&self, sent: RangeCommand) -> Result<Bytes, RouterError> {
        self.stumble().await;
        let reply = self.call(Call::Ask(GatewayRequest::Command(sent.clone())));
        let reply = reply.await.map_err(router_error)?;
        if sent.evaluator == EvaluatorId::DYNAMO
            && let DynamoReply::Failed(why) =
                DynamoReply::decode(&reply).expect("a reply of this version")
        {
            panic!(
                "{:?} has failed: {why}",
                DynamoCommand::decode(&sent.command)
            );
        }
        Ok(reply)
    }

    async fn transact(&self, work: Box<dyn TxnWork>) -> Result<Bytes, TxnFailure> {
        self.stumble().await;
        let reply = self
            .call(Call::Ask(GatewayRequest::Transaction(work)))
            .await;
        reply.map_err(|error| TxnFailure::Router(router_error(error)))
    }

    fn range_of(&self, key: &[u8]) -> Option<RangeId> {
        let world = self.world();
        world
            .led
            .iter()
            .find_map(|(range, _)| range.contains(key).then_some(range.id))
    }

    fn range_starts(&self) -> Vec<Bytes> {
        let mut starts = Vec::from_iter(self.world().led.iter().map(|it| it.0.start.clone()));
        starts.sort();
        starts
    }
}

impl Backend for TaskGateway {
    fn client(&self) -> &impl ClusterClient {
        self
    }

    fn cross_range_items(&self) -> &CrossRangeHints {
        &self.cross_range_items
    }

    async fn table(&self, _: &str) -> Result<Option<Arc<TableRecord>>, DynamoError> {
        Ok(self
            .stale
            .clone()
            .or_else(|| self.records().pop())
            .map(Arc::new))
    }

    async fn tables(&self) -> Result<Vec<TableRecord>, DynamoError> {
        Ok(self.records())
    }

    async fn change(&self, kind: Kind) -> Result<Result<TableRecord, String>, DynamoError> {
        self.pause().await;
        let changed = self.on_node(None, |ranges| async move { ranges.change(kind).await });
        changed.await.ok_or_else(no_answer)?
    }

    fn table_size(&self, _: &TableRecord, _: u32) -> (u64, u64) {
        (0, 0)
    }

    async fn pause(&self) {
        self.rest(10 * MS).await;
    }

    fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion::CURRENT
    }

    fn now_ms(&self) -> u64 {
        1_700_000_000_000 + self.world().now / MS
    }

    fn uuid(&self) -> String {
        self.draw(u64::MAX).to_string()
    }
}

pub(super) fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

/// Commands that take effect together. The reply is their replies in a row.
pub(super) struct AtomicCommands(pub Vec<SubRequest>);

impl TxnWork for AtomicCommands {
    fn profile(&self) -> TxnProperties {
        TxnProperties::of(EvaluatorId::REDIS)
    }

    fn next(&mut self, replies: Vec<Bytes>, _: &Routes) -> TxnNextStep {
        if replies.is_empty() {
            return TxnNextStep::Commit(self.0.clone());
        }
        TxnNextStep::Reply(replies.concat().into())
    }

    fn refused(&mut self, votes: Vec<Vote>) -> TxnNextStep {
        panic!("a transaction is refused: {votes:?}")
    }
}
