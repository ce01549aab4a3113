//! The backend of DynamoDB's door, and of search's, in the simulation.
//!
//! Commands and transactions go to the router of a simulated node. The catalog is the product's, over a map in memory.
//! A door may stand still for seconds before any call, and a stale door never reads the catalog again.

use crate::admin::Led;
use crate::door::DoorRequest;
use crate::world::random::stream;
use crate::world::schedule::{Time, MS, SEC};
use bytes::Bytes;
use futures::channel::oneshot::{channel, Sender};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use rand::rngs::SmallRng;
use rand::Rng;
use rangekv_model::eval::{Context, Evaluator, Txn};
use rangekv_model_dynamo::command::{Command, Reply};
use rangekv_pd::state::{encode, PlacementModel};
use rangekv_proto::internal::placement_command::{AllocateIds, Kind, ReadTables};
use rangekv_proto::internal::{PlacementReply, TableRecord};
use rangekv_proto::{ClusterVersion, EvaluatorId, RangeId, RequestError, Response};
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::retry::DoorError;
use rangekv_router::txn::work::Work;
use rangekv_router::txn::Failure;
use rangekv_router_dynamo::backend::{Backend, CrossRangeItems, Destination};
use rangekv_router_dynamo::error::DynamoError;
use rangekv_router_dynamo::{answer, target_of, Caller};
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a task waits for.
pub(super) enum Call {
    Sleep(Time),
    Ask(DoorRequest),
}

/// What all doors share with the cluster.
pub(super) struct World {
    pub now: Time,
    pub calls: Vec<(Call, Sender<Response>)>,
    pub led: Vec<Led>,
    catalog: BTreeMap<Bytes, Bytes>,
    rng: SmallRng,
}

#[derive(Clone)]
pub(super) struct Door {
    world: Arc<Mutex<World>>,
    /// The only record that a stale door knows.
    stale: Option<TableRecord>,
    cross_range_items: Arc<CrossRangeItems>,
}

impl Door {
    pub fn new(seed: u64) -> Door {
        let world = World {
            now: 0,
            calls: Vec::new(),
            led: Vec::new(),
            catalog: BTreeMap::new(),
            rng: stream(seed, "tables"),
        };
        let door = Door {
            world: Arc::new(Mutex::new(world)),
            stale: None,
            cross_range_items: Arc::default(),
        };
        // The first id is that of the table in `crate::workloads::items`.
        door.place(Kind::AllocateIds(AllocateIds {
            count: 1,
            ..AllocateIds::default()
        }));
        door
    }

    pub fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    /// A door that keeps the table's present record for ever.
    pub fn stale(&self) -> Door {
        Door {
            stale: Some(self.record()),
            ..self.clone()
        }
    }

    /// The table's record as it is now.
    pub fn record(&self) -> TableRecord {
        self.records().remove(0)
    }

    /// All records of the catalog.
    pub fn records(&self) -> Vec<TableRecord> {
        self.place(Kind::ReadTables(ReadTables {})).tables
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
        let caller = Caller {
            region: "sim".into(),
            host: "sim".into(),
            access: None,
        };
        let target = format!("{}{operation}", target_of(operation));
        let body = answer(self, &caller, &target, request.to_string().as_bytes()).await?;
        Ok(serde_json::from_str(&body).expect("the door answers JSON"))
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

    fn place(&self, kind: Kind) -> PlacementReply {
        let context = Context {
            now_ms: 1,
            latest_ms: 1,
            seed: 0,
            start: b"",
            end: &[0x10],
            cluster: ClusterVersion::CURRENT,
        };
        let catalog = &mut self.world().catalog;
        let mut txn = Txn::new(&*catalog);
        let reply = PlacementModel.evaluate(&context, &encode(kind), &mut txn);
        for (key, value) in txn.into_writes() {
            match value {
                Some(value) => catalog.insert(key, value),
                None => catalog.remove(&key),
            };
        }
        PlacementReply::decode(reply).expect("its own reply")
    }
}

fn door_error(error: RequestError) -> DoorError {
    match error {
        RequestError::Invalid(why) => panic!("a store calls a request invalid: {why}"),
        RequestError::OutcomeUnknown(why) => DoorError::OutcomeUnknown(why),
        other => DoorError::Unavailable(other.to_string()),
    }
}

impl Backend for Door {
    async fn encoded_command(
        &self,
        place: Destination,
        read_only: bool,
        command: Bytes,
    ) -> Result<Bytes, DynamoError> {
        self.stumble().await;
        let request = RangeCommand {
            to: place,
            evaluator: EvaluatorId::DYNAMO,
            read_only,
            command: command.clone(),
        };
        let reply = self
            .call(Call::Ask(DoorRequest::Command(request)))
            .await
            .map_err(door_error)?;
        match Reply::decode(&reply).expect("a reply of this version") {
            Reply::Failed(why) => panic!("{:?} has failed: {why}", Command::decode(&command)),
            _ => Ok(reply),
        }
    }

    async fn transact(&self, work: Box<dyn Work>) -> Result<Bytes, Failure> {
        self.stumble().await;
        let reply = self.call(Call::Ask(DoorRequest::Transaction(work))).await;
        reply.map_err(|error| Failure::Door(door_error(error)))
    }

    fn cross_range_items(&self) -> &CrossRangeItems {
        &self.cross_range_items
    }

    fn range_of(&self, key: &[u8]) -> Option<RangeId> {
        let world = self.world();
        world
            .led
            .iter()
            .find_map(|(range, _)| range.contains(key).then_some(range.id))
    }

    async fn table(&self, _: &str) -> Result<Option<Arc<TableRecord>>, DynamoError> {
        let record = self.stale.clone().unwrap_or_else(|| self.record());
        Ok(Some(record.into()))
    }

    async fn tables(&self) -> Result<Vec<TableRecord>, DynamoError> {
        Ok(vec![self.record()])
    }

    async fn change(&self, kind: Kind) -> Result<Result<TableRecord, String>, DynamoError> {
        self.pause().await;
        let mut reply = self.place(kind);
        Ok(reply.tables.pop().ok_or(reply.error))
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
