//! The clients of the table, and what they check.
//!
//! Writers use every request that writes, half of them through a stale gateway. An owner adds and removes indexes. The nodes'
//! background jobs do the table maintenance. Up to two keepers do it at the same time, and are cut off at random moments.
//!
//! Each write has a number, which it puts into the attribute `w`. One that gives its item a group `g` puts the number
//! into `n` as well. Indexes have the keys `g` and `n`. The checks:
//! - An index never shows an entry that no write has made, or whose write was refused.
//! - After a write is acknowledged, each index shows it.
//! - At the end, each index holds exactly what the table implies.

use super::consumer::Consumer;
use super::gateway::TaskGateway;
use crate::world::schedule::{MS, SEC};
use futures::future::{join_all, select};
use futures::join;
use rangekv_model_dynamo::keys;
use rangekv_node::admin::jobs;
use rangekv_proto::internal::IndexRecord;
use rangekv_proto::internal::TableRecord;
use rangekv_router::client::each_range;
use rangekv_router_dynamo::backend::Backend;
use rangekv_router_dynamo::error::{DynamoError, Exception};
use rangekv_router_dynamo::{streams, table, table_maintenance};
use serde_json::{Value as Json, json};
use std::cell::{Cell, RefCell};
use std::pin::pin;

pub(super) const TABLE: &str = "things";
const GROUPS: u64 = 3;

/// What the tasks share with each other, and with the run.
#[derive(Default)]
pub(super) struct Notes {
    /// The run asks the clients to stop.
    pub stop: Cell<bool>,
    /// All checks have passed.
    pub done: Cell<bool>,
    /// Entries of indexes that were checked.
    pub entries: Cell<u64>,
    /// Items that complete backfills have looked at.
    pub backfilled: Cell<u64>,
    /// Writes that were found in the stream.
    pub changes: Cell<u64>,
    /// Shards that were read to their end.
    pub shards: Cell<u64>,
    /// The last change of the metadata that was acknowledged.
    pub metadata_changes: Cell<u64>,
    /// Restores that were taken up.
    pub resumed: Cell<u64>,
    /// By their numbers.
    pub writes: RefCell<Vec<Write>>,
}

/// A write that makes or changes an item.
#[derive(Debug, Default)]
pub(super) struct Write {
    key: Json,
    /// Whether it has taken effect, if its client knows.
    pub outcome: Option<bool>,
    /// Whether a reader has seen it.
    pub is_seen: bool,
}

impl Notes {
    /// The number of a new write, and the item that it would put.
    fn begin(&self, key: &Json) -> (usize, Json) {
        let mut writes = self.writes.borrow_mut();
        let (at, mut item) = (writes.len(), key.clone());
        writes.push(Write {
            key: key.clone(),
            ..Write::default()
        });
        (item["w"], item["n"]) = (number(at as u64), number(at as u64));
        item["g"] = number(at as u64 % GROUPS);
        (at, item)
    }

    fn saw(&self, entry: &Json) {
        let n = integer(&entry["n"]);
        let write = &mut self.writes.borrow_mut()[n as usize];
        assert!(
            write.key == key_of(entry) && entry["g"] == number(n % GROUPS),
            "nobody has written {entry}"
        );
        write.is_seen = true;
        self.entries.set(self.entries.get() + 1);
    }
}

fn number(n: u64) -> Json {
    json!({ "N": n.to_string() })
}

pub(super) fn integer(value: &Json) -> u64 {
    value["N"]
        .as_str()
        .and_then(|n| n.parse().ok())
        .expect("a number")
}

pub(super) fn key_of(item: &Json) -> Json {
    json!({ "pk": item["pk"], "sk": item["sk"] })
}

pub(super) fn schema(partition: &str, sort: &str) -> Json {
    json!([{ "AttributeName": partition, "KeyType": "HASH" }, { "AttributeName": sort, "KeyType": "RANGE" }])
}

pub(super) fn definitions(names: &[&str]) -> Json {
    names
        .iter()
        .map(|name| json!({ "AttributeName": name, "AttributeType": "N" }))
        .collect()
}

fn index(gateway: &TaskGateway, name: &str) -> Json {
    let projection = match gateway.draw(3) {
        0 => json!({ "ProjectionType": "ALL" }),
        1 => json!({ "ProjectionType": "KEYS_ONLY" }),
        _ => json!({ "ProjectionType": "INCLUDE", "NonKeyAttributes": ["over"] }),
    };
    json!({ "IndexName": name, "KeySchema": schema("g", "n"), "Projection": projection })
}

/// All tasks, from the table's creation to the last check.
pub(super) async fn run(gateway: &TaskGateway, notes: &Notes) {
    let mut create = json!({
        "TableName": TABLE, "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": schema("pk", "sk"), "AttributeDefinitions": definitions(&["pk", "sk"]),
    });
    if gateway.draw(2) == 0 {
        create["AttributeDefinitions"] = definitions(&["pk", "sk", "g", "n"]);
        create["GlobalSecondaryIndexes"] = json!([index(gateway, "first")]);
    }
    gateway.skip_first_table_id().await;
    change(gateway, "CreateTable", &create, |_| true).await;
    set_ttl(gateway, true).await;
    settle(gateway).await;
    let gateways = [
        gateway.clone(),
        gateway.stale(),
        gateway.of_nodes(),
        gateway.stale(),
    ];
    let writers = gateways.iter().map(|gateway| writer(gateway, notes));
    let keepers = (0..gateway.draw(3)).map(|_| keeper(gateway, notes));
    let mut consumer = Consumer::default();
    join!(
        consumer.run(gateway, notes),
        join_all(writers),
        reader(gateway, &gateways[1], notes),
        owner(gateway, notes),
        join_all(keepers)
    );
    // No item may expire between the last scans.
    set_ttl(gateway, false).await;
    gateway.wait_for_late_writes().await;
    settle(gateway).await;
    let items = scan(gateway, None).await;
    for index in gateway.record().indexes {
        compare(
            &items,
            &index,
            &scan(gateway, Some(&index.name)).await,
            notes,
        );
    }
    consumer.end(gateway, notes, &items).await;
    let writes = notes.writes.borrow();
    let phantom = writes
        .iter()
        .position(|w| w.is_seen && w.outcome == Some(false));
    assert_eq!(phantom, None, "a write was refused, and seen");
}

async fn writer(gateway: &TaskGateway, notes: &Notes) {
    while !notes.stop.get() {
        gateway.rest(80 * MS).await;
        // Some items are written all the time. Most are written rarely, so that a wrong entry stays.
        let pk = number(gateway.draw([2, 60][gateway.draw(3).min(1) as usize]));
        let key = json!({ "pk": pk, "sk": number(gateway.draw(2)) });
        let other = json!({ "pk": number(gateway.draw(60)), "sk": number(2) });
        let (at, mut item) = notes.begin(&key);
        if gateway.draw(10) == 0 {
            item["over"] = number(gateway.now_ms() / 1000);
        }
        let mut put = json!({ "TableName": TABLE, "Item": item });
        let mut update = json!({
            "TableName": TABLE, "Key": key, "ExpressionAttributeValues": { ":w": item["w"] },
            "UpdateExpression": if gateway.draw(3) == 0 { "SET w = :w REMOVE g" } else { "SET w = :w" },
        });
        if gateway.draw(4) == 0 {
            put["ConditionExpression"] = json!("attribute_exists(g)");
            update["ConditionExpression"] = json!("attribute_exists(g)");
        }
        let mut numbers = vec![at];
        let (operation, request) = match gateway.draw(8) {
            0..3 => ("PutItem", put),
            3..5 => ("UpdateItem", update),
            5 => {
                numbers.clear();
                ("DeleteItem", json!({ "TableName": TABLE, "Key": key }))
            }
            6 => {
                let all = json!([{ "PutRequest": { "Item": item } }, { "DeleteRequest": { "Key": other } }]);
                ("BatchWriteItem", json!({ "RequestItems": { TABLE: all } }))
            }
            _ => {
                let (second, item) = notes.begin(&other);
                numbers.push(second);
                let all =
                    json!([{ "Update": update }, { "Put": { "TableName": TABLE, "Item": item } }]);
                (
                    "TransactWriteItems",
                    json!({ "TransactItems": all, "ClientRequestToken": gateway.uuid() }),
                )
            }
        };
        let outcome = outcome(gateway.ask(operation, &request).await);
        numbers
            .into_iter()
            .for_each(|at| notes.writes.borrow_mut()[at].outcome = outcome);
    }
}

fn outcome(answer: Result<Json, DynamoError>) -> Option<bool> {
    match answer {
        Ok(answer) => answer["UnprocessedItems"][TABLE].is_null().then_some(true),
        Err(error) => match error.kind {
            Exception::Internal => None,
            Exception::Validation | Exception::ResourceNotFound => {
                panic!("a write fails: {error:?}")
            }
            _ => Some(false),
        },
    }
}

/// Writes a new item through the stale gateway, and looks for it in an index.
async fn reader(gateway: &TaskGateway, stale: &TaskGateway, notes: &Notes) {
    let is_active = |index: &IndexRecord| index.backfill.is_none() && !index.deleting;
    for pk in (1_000..).take_while(|_| !notes.stop.get()) {
        gateway.rest(400 * MS).await;
        let (at, item) = notes.begin(&json!({ "pk": number(pk), "sk": number(0) }));
        let outcome = outcome(
            stale
                .ask("PutItem", &json!({ "TableName": TABLE, "Item": item }))
                .await,
        );
        notes.writes.borrow_mut()[at].outcome = outcome;
        let Some(index) = gateway.record().indexes.into_iter().rfind(is_active) else {
            continue;
        };
        let query = json!({
            "TableName": TABLE, "IndexName": index.name, "ScanIndexForward": pk % 2 == 0,
            "KeyConditionExpression": "g = :g", "ExpressionAttributeValues": { ":g": item["g"] },
        });
        let Ok(page) = gateway.ask("Query", &query).await else {
            continue;
        };
        let entries = page["Items"].as_array().expect("a page");
        entries.iter().for_each(|entry| notes.saw(entry));
        if outcome == Some(true) && gateway.record().indexes.contains(&index) {
            assert!(
                entries.iter().any(|entry| entry["n"] == item["n"]),
                "index {} is behind: it lacks {item}",
                index.name
            );
        }
    }
}

async fn owner(gateway: &TaskGateway, notes: &Notes) {
    for n in (0..).take_while(|_| !notes.stop.get()) {
        gateway.rest(3 * SEC).await;
        let indexes = gateway.record().indexes;
        let change = match indexes.get(gateway.draw(8) as usize) {
            Some(index) => json!({ "Delete": { "IndexName": index.name } }),
            None => json!({ "Create": index(gateway, &format!("late-{n}")) }),
        };
        let update = json!({
            "TableName": TABLE, "AttributeDefinitions": definitions(&["g", "n"]),
            "GlobalSecondaryIndexUpdates": [change],
        });
        if let Err(error) = gateway.ask("UpdateTable", &update).await {
            // Another change is under way.
            assert_ne!(error.kind, Exception::Validation, "{error:?}");
        }
        if let Some(index) = gateway
            .record()
            .indexes
            .pop()
            .filter(|_| gateway.draw(4) == 0)
        {
            cancel_backfill(gateway, index.id).await;
        }
    }
}

/// cancel-or-finish: a cancellation races with the backfill, and never takes an index that clients could use.
async fn cancel_backfill(gateway: &TaskGateway, id: u32) {
    gateway.rest(SEC).await;
    let is_usable = || {
        gateway
            .record()
            .indexes
            .iter()
            .any(|it| it.id == id && it.backfill.is_none() && !it.deleting)
    };
    let (was_usable, job) = (is_usable(), format!("backfill-{id}"));
    let cancel = gateway.on_node(None, |ranges| async move {
        jobs::cancel(&ranges.node, &job).await
    });
    if let Some(Ok(_)) = cancel.await {
        assert!(
            !was_usable && !is_usable(),
            "index {id} was cancelled, and usable"
        );
    }
}

async fn keeper(gateway: &TaskGateway, notes: &Notes) {
    while !notes.stop.get() {
        gateway.rest(600 * MS).await;
        select(pin!(keep(gateway, notes)), pin!(gateway.rest(6 * SEC))).await;
    }
}

async fn keep(gateway: &TaskGateway, notes: &Notes) -> Result<(), DynamoError> {
    let record = gateway.record();
    gateway.rest(200 * MS).await;
    if streams::is_due(gateway, &record) {
        streams::tend(gateway, &record).await?;
    }
    let filled = table_maintenance::fill(gateway, &record, 2 + gateway.draw(20) as u32).await?;
    notes.backfilled.set(notes.backfilled.get() + filled);
    for index in record.indexes.iter().filter(|index| index.deleting) {
        table_maintenance::drop_index(gateway, &record, index.id).await?;
    }
    let mut ranges = each_range(keys::table_span(record.id));
    while !ranges.is_done() {
        table_maintenance::expire(gateway, &record, &mut ranges, 50).await?;
        gateway.pause().await;
    }
    Ok(())
}

/// Waits until the nodes' background jobs have done all table maintenance.
async fn settle(gateway: &TaskGateway) {
    let is_settled = |record: TableRecord| {
        table::is_published(&record)
            && record
                .indexes
                .iter()
                .all(|it| it.backfill.is_none() && !it.deleting)
    };
    while !is_settled(gateway.record()) {
        gateway.trace(format_args!(
            "table maintenance is left: {:?}",
            gateway.record()
        ));
        gateway.rest(200 * MS).await;
    }
}

async fn set_ttl(gateway: &TaskGateway, is_on: bool) {
    let ttl = json!({ "TableName": TABLE, "TimeToLiveSpecification": { "Enabled": is_on, "AttributeName": "over" } });
    change(gateway, "UpdateTimeToLive", &ttl, |it| {
        it.ttl_attribute.is_empty() != is_on
    })
    .await;
}

/// Sends a change of the table until the catalog shows it.
pub(super) async fn change(
    gateway: &TaskGateway,
    operation: &str,
    request: &Json,
    is_done: impl Fn(&TableRecord) -> bool,
) {
    while !gateway.records().iter().any(&is_done) {
        if gateway.ask(operation, request).await.is_err() {
            gateway.rest(100 * MS).await;
        }
    }
}

/// Sends a request that only reads, until it is answered.
pub(super) async fn insist(gateway: &TaskGateway, operation: &str, request: &Json) -> Json {
    loop {
        match gateway.ask(operation, request).await {
            Ok(answer) => return answer,
            Err(error) => assert!(error.kind.status() >= 500, "{operation}: {error:?}"),
        }
        gateway.rest(100 * MS).await;
    }
}

async fn scan(gateway: &TaskGateway, index: Option<&str>) -> Vec<Json> {
    let mut request = json!({ "TableName": TABLE, "IndexName": index, "Limit": 40 });
    let mut all = Vec::new();
    loop {
        let mut page = insist(gateway, "Scan", &request).await;
        all.append(page["Items"].as_array_mut().expect("a page"));
        match page["LastEvaluatedKey"].take() {
            Json::Null => return all,
            last => request["ExclusiveStartKey"] = last,
        }
    }
}

fn compare(items: &[Json], index: &IndexRecord, entries: &[Json], notes: &Notes) {
    let is_kept = |name: &String| {
        index.projection == "ALL"
            || index.included.contains(name)
            || ["pk", "sk", "g", "n"].contains(&name.as_str())
    };
    let mut left = entries.to_vec();
    for mut entry in items.iter().filter(|item| !item["g"].is_null()).cloned() {
        entry
            .as_object_mut()
            .expect("an item")
            .retain(|name, _| is_kept(name));
        let at = left.iter().position(|other| *other == entry);
        left.swap_remove(at.unwrap_or_else(|| panic!("index {} lacks {entry}", index.name)));
        notes.saw(&entry);
    }
    assert!(
        left.is_empty(),
        "index {} has phantoms: {left:?}",
        index.name
    );
}
