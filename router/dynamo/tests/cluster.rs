//! A cluster in memory: one keyspace, some ranges, a catalog.

use bytes::Bytes;
use futures::executor::block_on;
use parking_lot::Mutex;
use prost::Message;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model_dynamo::{DynamoModel, keys};
use rangekv_pd::state::{PlacementEvaluator, encode};
use rangekv_proto::backup::{StoredPoints, TableBackup, TableTransfer};
use rangekv_proto::internal::placement_command::{Kind, ReadTables};
use rangekv_proto::internal::{PlacementReply, TableRecord};
use rangekv_proto::*;
use rangekv_router::client::{ClusterClient, each_range};
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::retry::RouterError;
use rangekv_router::txn::TxnFailure;
use rangekv_router::txn::work::TxnWork;
use rangekv_router_dynamo::access::RequestPermissions;
use rangekv_router_dynamo::backend::{Backend, CrossRangeHints, RangeSelector};
use rangekv_router_dynamo::error::DynamoError;
use rangekv_router_dynamo::{CallerContext, answer, table_maintenance, target_of};
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;

type Records = BTreeMap<Bytes, Bytes>;

#[derive(Default)]
pub struct Cluster {
    pub records: Mutex<Records>,
    pub placement: Mutex<Records>,
    /// The keys at which ranges begin, except for the first range.
    pub cuts: Mutex<Vec<Bytes>>,
    /// The range that can't be reached.
    pub away: Mutex<Option<RangeId>>,
    /// Whether all disks are almost full.
    pub full: Mutex<bool>,
    pub encrypted_volumes: Mutex<bool>,
    /// Whether leaders say once that what was read has changed.
    pub changed: Mutex<bool>,
    /// What requests may do, if that is less than everything.
    pub access: Mutex<Option<RequestPermissions>>,
    /// Milliseconds since the cluster began.
    pub elapsed_ms: Mutex<u64>,
    /// The frontend's copy of a table's record, if it is out of date.
    pub stale: Mutex<Option<TableRecord>>,
    /// How many transactions across ranges were begun.
    pub transactions: Mutex<u32>,
    /// How many commands are under way, and the most that ever were.
    pub under_way: Mutex<(u32, u32)>,
    /// How many commands were sent to single ranges.
    pub commands: Mutex<u32>,
    pub cross_range_items: CrossRangeHints,
    /// The restore points of the continuous backup, if there is one.
    pub points: Mutex<Option<StoredPoints>>,
    pub backups: Mutex<BTreeMap<String, TableBackup>>,
    pub transfers: Mutex<Vec<TableTransfer>>,
    /// The cluster's version, if it is not the newest.
    pub version: Mutex<Option<ClusterVersion>>,
    /// What happens while the frontend is paused after its next change of the catalog.
    pub after_change: Mutex<Option<fn(&Cluster)>>,
}

/// When clusters begin, in milliseconds since the Unix epoch.
const BEGAN_MS: u64 = 1_700_000_000_000;

pub fn context<'a>(start: &'a [u8], end: &'a [u8], now_ms: u64) -> EvalContext<'a> {
    EvalContext {
        now_ms,
        uncertainty_ms: 0,
        latest_ms: now_ms,
        seed: 1,
        start,
        end,
        cluster: ClusterVersion::CURRENT,
        cache: None,
    }
}

fn evaluate(
    model: &dyn Evaluator,
    records: &mut Records,
    command: &Bytes,
    start: &[u8],
    end: &[u8],
    now_ms: u64,
) -> Bytes {
    let before = records.clone();
    let mut txn = Txn::new(&before);
    let context = context(start, end, now_ms);
    let reply = model.evaluate(&context, command, &mut txn);
    apply(records, txn.into_writes());
    reply
}

/// Applies the writes of an evaluation.
pub fn apply(records: &mut Records, writes: BTreeMap<Bytes, Option<Bytes>>) {
    for (key, value) in writes {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
}

impl Cluster {
    pub fn place(&self, kind: Kind) -> PlacementReply {
        let command = encode(kind);
        let records = &mut *self.placement.lock();
        let reply = evaluate(
            &PlacementEvaluator,
            records,
            &command,
            b"",
            &[0x10],
            self.now_ms(),
        );
        PlacementReply::decode(reply).unwrap()
    }

    /// Lets the frontend's other futures run once, as a command's way to its leader does.
    async fn travel(&self) {
        let mut has_left = false;
        std::future::poll_fn(|context| {
            let (now, most) = &mut *self.under_way.lock();
            if std::mem::replace(&mut has_left, true) {
                *now -= 1;
                return Poll::Ready(());
            }
            *now += 1;
            *most = (*most).max(*now);
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await
    }

    /// The ranges, led by store 1.
    pub fn routes(&self) -> Vec<Route> {
        let starts = [Bytes::new()].into_iter().chain(self.cuts.lock().clone());
        let route = |start: Bytes| {
            let (id, start, end) = self.range_at(&start);
            let range = RangeDescriptor {
                id,
                start,
                end,
                epoch: Epoch {
                    conf_version: 1,
                    version: 1,
                },
                replicas: vec![Replica {
                    id: ReplicaId(1),
                    store: StoreId(1),
                    role: ReplicaRole::Voter,
                }],
            };
            let leader = Some(LeaderHint {
                store: StoreId(1),
                term: 6,
            });
            Route { range, leader }
        };
        starts.collect::<Vec<_>>().into_iter().map(route).collect()
    }

    pub fn range_at(&self, key: &[u8]) -> (RangeId, Bytes, Bytes) {
        let cuts = self.cuts.lock();
        let at = cuts.iter().filter(|cut| &cut[..] <= key).count();
        let bound = |i: usize| cuts.get(i).cloned().unwrap_or_default();
        let start = at.checked_sub(1).map_or(Bytes::new(), bound);
        (RangeId(at as u64), start, bound(at))
    }

    /// Splits a table into `parts` ranges.
    pub fn split(&self, table: &str, parts: u32) {
        let id = self.record(table).id;
        (1..parts).for_each(|i| self.cut(keys::segment(id, i, parts).start));
    }

    /// The record of a table in the catalog.
    pub fn record(&self, table: &str) -> TableRecord {
        let tables = block_on(self.tables()).unwrap();
        tables.into_iter().find(|t| t.name == table).unwrap()
    }

    /// Splits a range at `key`.
    pub fn cut(&self, key: Bytes) {
        let (_, start, end) = self.range_at(&key);
        let before = self.records.lock().clone();
        let mut txn = Txn::new(&before);
        DynamoModel
            .before_split(&context(&start, &end, self.now_ms()), &key, &mut txn)
            .unwrap();
        apply(&mut self.records.lock(), txn.into_writes());
        let mut cuts = self.cuts.lock();
        cuts.push(key);
        cuts.sort();
    }

    /// The body of the answer to a request that must fail.
    pub fn failed(&self, operation: &str, request: Json) -> Json {
        let answer = self.answer(operation, request);
        answer.expect_err("the request must fail").to_json()
    }

    /// The answer to a request, or the exception's name and message.
    pub fn ask(&self, operation: &str, request: Json) -> Result<Json, (String, String)> {
        self.answer(operation, request).map_err(|error| {
            let json = error.to_json();
            let name = json["__type"].as_str().unwrap_or_default();
            let name = name.rsplit('#').next().unwrap_or_default();
            (name.to_owned(), error.message)
        })
    }

    fn answer(&self, operation: &str, request: Json) -> Result<Json, DynamoError> {
        self.answer_text(operation, &request.to_string())
    }

    pub fn answer_text(&self, operation: &str, body: &str) -> Result<Json, DynamoError> {
        let caller = CallerContext {
            region: "eu-north-1".into(),
            host: "localhost:8000".into(),
            access: self.access.lock().clone(),
        };
        let target = format!("{}{operation}", target_of(operation));
        let answered = block_on(answer(self, &caller, &target, body.as_bytes()));
        answered.map(|body| {
            if body.is_empty() {
                Json::Null
            } else {
                serde_json::from_str(&body).unwrap()
            }
        })
    }

    pub fn ok(&self, operation: &str, request: Json) -> Json {
        self.ask(operation, request.clone())
            .unwrap_or_else(|e| panic!("{operation} {request}: {e:?}"))
    }

    /// The exception's name and message for a request that must fail.
    pub fn refused(&self, operation: &str, request: Json) -> (String, String) {
        match self.ask(operation, request.clone()) {
            Err(error) => error,
            Ok(answer) => panic!("{operation} {request}: {answer}"),
        }
    }

    /// A cluster with table `tab`: partition key `pk` (S), sort key `sk` (N), in three ranges.
    pub fn with_table() -> Cluster {
        let cluster = Cluster::default();
        cluster.ok("CreateTable", create("tab", "pk", Some("sk")));
        cluster.split("tab", 3);
        cluster
    }
}

pub fn create(name: &str, partition: &str, sort: Option<&str>) -> Json {
    let mut definitions = vec![json!({ "AttributeName": partition, "AttributeType": "S" })];
    let mut schema = vec![json!({ "AttributeName": partition, "KeyType": "HASH" })];
    if let Some(sort) = sort {
        definitions.push(json!({ "AttributeName": sort, "AttributeType": "N" }));
        schema.push(json!({ "AttributeName": sort, "KeyType": "RANGE" }));
    }
    json!({
        "TableName": name,
        "AttributeDefinitions": definitions,
        "KeySchema": schema,
        "BillingMode": "PAY_PER_REQUEST",
    })
}

impl ClusterClient for Cluster {
    async fn command(&self, sent: RangeCommand) -> Result<Bytes, RouterError> {
        let (place, command) = (sent.to, sent.command);
        *self.commands.lock() += 1;
        self.travel().await;
        let (range, start, end) = match &place {
            RangeSelector::At(key) => self.range_at(key),
            RangeSelector::Before(key) => {
                let mut below = key.to_vec();
                // The greatest key that matters: nothing lies between it and `key`.
                match below.last_mut() {
                    Some(last) if *last > 0 => {
                        *last -= 1;
                        below.extend([0xff; 64]);
                    }
                    _ => drop(below.pop()),
                }
                self.range_at(&below)
            }
        };
        if *self.away.lock() == Some(range) {
            let why = "no leader".to_string();
            return Err(RouterError::Unavailable(why));
        }
        if *self.full.lock() && DynamoModel.may_grow(&command) {
            return Err(RouterError::Busy("full".into()));
        }
        let records = &mut *self.records.lock();
        let reply = evaluate(&DynamoModel, records, &command, &start, &end, self.now_ms());
        Ok(reply)
    }

    async fn transact(&self, work: Box<dyn TxnWork>) -> Result<Bytes, TxnFailure> {
        *self.transactions.lock() += 1;
        super::leaders::transact(self, work)
    }

    fn range_of(&self, key: &[u8]) -> Option<RangeId> {
        Some(self.range_at(key).0)
    }

    fn range_starts(&self) -> Vec<Bytes> {
        self.cuts.lock().clone()
    }
}

impl Cluster {
    /// Removes the expired items of a table, in steps of `step_items`. Returns their number.
    pub fn expire(&self, table: &str, step_items: u32) -> u64 {
        let record = self.record(table);
        let (mut ranges, mut removed) = (each_range(keys::table_span(record.id)), 0);
        while !ranges.is_done() {
            let step = table_maintenance::expire(self, &record, &mut ranges, step_items);
            removed += block_on(step).unwrap().done;
        }
        removed
    }
}

impl Backend for Cluster {
    fn client(&self) -> &impl ClusterClient {
        self
    }

    fn cross_range_items(&self) -> &CrossRangeHints {
        &self.cross_range_items
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<TableRecord>>, DynamoError> {
        let stale = self.stale.lock().clone();
        Ok(stale
            .into_iter()
            .chain(self.tables().await?)
            .find(|t| t.name == name)
            .map(Arc::new))
    }

    async fn tables(&self) -> Result<Vec<TableRecord>, DynamoError> {
        Ok(self.place(Kind::ReadTables(ReadTables {})).tables)
    }

    async fn change(&self, kind: Kind) -> Result<Result<TableRecord, String>, DynamoError> {
        let mut reply = self.place(kind);
        let meanwhile = self.after_change.lock().take();
        meanwhile.inspect(|it| it(self));
        Ok(if reply.error.is_empty() {
            Ok(reply.tables.remove(0))
        } else {
            Err(reply.error)
        })
    }

    async fn stored_points(&self) -> Result<Option<StoredPoints>, DynamoError> {
        Ok(self.points.lock().clone())
    }

    /// It takes a second.
    async fn restore_point(&self) -> Result<Option<u64>, DynamoError> {
        Ok(self.points.lock().as_mut().map(|points| {
            *self.elapsed_ms.lock() += 1_000;
            points.newest_ms = self.now_ms();
            points.newest_ms
        }))
    }

    async fn table_backups(&self) -> Result<Vec<TableBackup>, DynamoError> {
        Ok(self.backups.lock().values().cloned().collect())
    }

    async fn replace_table_backup(
        &self,
        old: Option<&TableBackup>,
        new: &TableBackup,
    ) -> Result<bool, DynamoError> {
        let mut all = self.backups.lock();
        if all.get(&new.id) == old {
            all.insert(new.id.clone(), new.clone());
        }
        Ok(all.get(&new.id) == Some(new))
    }

    async fn has_encrypted_volumes(&self) -> Result<bool, DynamoError> {
        Ok(*self.encrypted_volumes.lock())
    }

    fn has_bucket(&self, name: &str) -> bool {
        name == "bucket"
    }

    async fn transfers(&self) -> Result<Vec<TableTransfer>, DynamoError> {
        Ok(self.transfers.lock().clone())
    }

    async fn replace_transfer(
        &self,
        old: Option<&TableTransfer>,
        new: Option<&TableTransfer>,
    ) -> Result<bool, DynamoError> {
        let mut all = self.transfers.lock();
        all.retain(|it| Some(it) != old);
        all.extend(new.cloned());
        Ok(true)
    }

    async fn pause(&self) {}

    fn table_size(&self, _: &TableRecord, _: u32) -> (u64, u64) {
        (0, 0)
    }

    fn cluster_version(&self) -> ClusterVersion {
        self.version.lock().unwrap_or(ClusterVersion::CURRENT)
    }

    fn now_ms(&self) -> u64 {
        BEGAN_MS + *self.elapsed_ms.lock()
    }

    fn uuid(&self) -> String {
        "00000000-0000-4000-8000-000000000000".into()
    }
}
