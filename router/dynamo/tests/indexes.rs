//! Secondary indexes: their definitions, what writes do to them, and how they are read.

use super::cluster::{Cluster, create};
use futures::executor::block_on;
use rangekv_model_dynamo::keys;
use rangekv_router::client::ClusterClient;
use rangekv_router_dynamo::backend::Backend;
use rangekv_router_dynamo::table_maintenance;
use serde_json::{Value as Json, json};

/// An item of strings and numbers, in DynamoDB's JSON.
pub fn typed(plain: Json) -> Json {
    let value = |value: &Json| match value {
        Json::Number(n) => json!({ "N": n.to_string() }),
        text => json!({ "S": text }),
    };
    let all = plain.as_object().unwrap().iter();
    all.map(|(name, v)| (name.clone(), value(v))).collect()
}

pub fn put(cluster: &Cluster, item: Json) {
    cluster.ok(
        "PutItem",
        json!({ "TableName": "tab", "Item": typed(item) }),
    );
}

pub fn index(name: &str, partition: &[&str], sort: &[&str], projection: &str) -> Json {
    let keys = partition
        .iter()
        .map(|name| (name, "HASH"))
        .chain(sort.iter().map(|name| (name, "RANGE")));
    let keys: Json = keys
        .map(|(name, role)| json!({ "AttributeName": name, "KeyType": role }))
        .collect();
    let included = (projection == "INCLUDE").then_some(["x"]);
    json!({ "IndexName": name, "KeySchema": keys, "Projection": { "ProjectionType": projection, "NonKeyAttributes": included } })
}

fn definitions() -> Json {
    let all = [("pk", "S"), ("sk", "N"), ("g", "S"), ("n", "N")].iter();
    all.map(|(name, kind)| json!({ "AttributeName": name, "AttributeType": kind }))
        .collect()
}

pub fn definition() -> Json {
    let mut table = create("tab", "pk", Some("sk"));
    table["AttributeDefinitions"] = definitions();
    table["GlobalSecondaryIndexes"] = json!([
        index("global", &["g"], &["n"], "INCLUDE"),
        index("many", &["g", "pk"], &["n", "sk"], "KEYS_ONLY")
    ]);
    table["LocalSecondaryIndexes"] = json!([index("local", &["pk"], &["n"], "KEYS_ONLY")]);
    table
}

/// A table with three indexes, each in a range of its own.
pub fn indexed() -> Cluster {
    let cluster = Cluster::default();
    cluster.ok("CreateTable", definition());
    cluster.split("tab", 3);
    for index in cluster.record("tab").indexes {
        cluster.cut(keys::table_start(index.id));
    }
    cluster
}

/// The items of all pages.
fn all(cluster: &Cluster, operation: &str, mut request: Json) -> Vec<Json> {
    let mut items = Vec::new();
    loop {
        let mut page = cluster.ok(operation, request.clone());
        items.append(page["Items"].as_array_mut().unwrap());
        match page["LastEvaluatedKey"].take() {
            Json::Null => return items,
            last => request["ExclusiveStartKey"] = last,
        }
    }
}

fn entries(cluster: &Cluster, index: &str) -> Vec<Json> {
    all(
        cluster,
        "Scan",
        json!({ "TableName": "tab", "IndexName": index, "Limit": 7 }),
    )
}

pub fn query(index: &str, condition: &str, values: Json) -> Json {
    json!({ "TableName": "tab", "IndexName": index, "KeyConditionExpression": condition, "ExpressionAttributeValues": typed(values) })
}

pub fn change(update: Json) -> Json {
    json!({ "TableName": "tab", "AttributeDefinitions": definitions(), "GlobalSecondaryIndexUpdates": [update] })
}

#[track_caller]
pub fn refuses(cluster: &Cluster, operation: &str, request: Json, words: &str) {
    let (name, message) = cluster.refused(operation, request);
    assert!(
        format!("{name}: {message}").contains(words),
        "{name}: {message}"
    );
}

#[test]
fn wrong_definitions_are_refused() {
    let cluster = Cluster::default();
    let many: Json = (0..21)
        .map(|n| index(&format!("ix{n}"), &["g"], &[], "ALL"))
        .collect();
    for (pointer, value, words) in [
        ("/GlobalSecondaryIndexes", json!([]), "is empty"),
        ("/GlobalSecondaryIndexes", many, "limit of 20"),
        ("/GlobalSecondaryIndexes", Json::Null, "are not used"),
        (
            "/GlobalSecondaryIndexes/0/IndexName",
            json!("local"),
            "Duplicate index name",
        ),
        (
            "/GlobalSecondaryIndexes/0/KeySchema/0/AttributeName",
            json!("z"),
            "not defined",
        ),
        (
            "/GlobalSecondaryIndexes/1/KeySchema/3/KeyType",
            json!("HASH"),
            "must precede",
        ),
        (
            "/GlobalSecondaryIndexes/0/Projection/ProjectionType",
            json!("ALL"),
            "is specified",
        ),
        (
            "/GlobalSecondaryIndexes/0/Projection/NonKeyAttributes",
            Json::Null,
            "is not specified",
        ),
        (
            "/LocalSecondaryIndexes/0/KeySchema/0/AttributeName",
            json!("g"),
            "same leading hash key",
        ),
    ] {
        let mut request = definition();
        *request.pointer_mut(pointer).unwrap() = value;
        refuses(&cluster, "CreateTable", request, words);
    }
}

#[test]
fn a_write_touches_only_the_indexes_that_it_changes() {
    let cluster = indexed();
    let update = |expression: &str, value: Json| {
        json!({
            "TableName": "tab", "Key": typed(json!({ "pk": "a", "sk": 1 })),
            "UpdateExpression": expression, "ExpressionAttributeValues": typed(json!({ ":v": value })),
            "ReturnConsumedCapacity": "INDEXES", "ReturnItemCollectionMetrics": "SIZE",
        })
    };
    // The units of the item and of all entries, and whether the write is a transaction.
    for (expression, value, units, transactions) in [
        ("SET g = :v", json!("red"), 1.0, 0),
        ("SET n = :v", json!(5), 4.0, 1),
        ("SET n = :v", json!(5), 1.0, 0),
        ("SET y = :v", json!(1), 1.0, 0),
        ("SET x = :v", json!(1), 2.0, 1),
        ("ADD n :v", json!(1), 7.0, 1),
    ] {
        // The gateway forgets the write before.
        *cluster.elapsed_ms.lock() += 1_000;
        let answer = cluster.ok("UpdateItem", update(expression, value));
        assert_eq!(
            answer["ConsumedCapacity"]["CapacityUnits"], units,
            "{expression}"
        );
        assert_eq!(
            std::mem::take(&mut *cluster.transactions.lock()),
            transactions,
            "{expression}"
        );
        assert_eq!(
            answer["ItemCollectionMetrics"]["ItemCollectionKey"],
            typed(json!({ "pk": "a" }))
        );
    }
    for (value, words) in [
        (json!(1), "Type mismatch for Index Key g"),
        (json!(""), "empty string"),
        (json!("x".repeat(2049)), "Size limit"),
    ] {
        refuses(&cluster, "UpdateItem", update("SET g = :v", value), words);
    }
    assert_eq!(
        entries(&cluster, "global"),
        [typed(
            json!({ "pk": "a", "sk": 1, "g": "red", "n": 6, "x": 1 })
        )]
    );
    cluster.ok("UpdateItem", update("REMOVE g SET y = :v", json!(2)));
    assert!(entries(&cluster, "global").is_empty());
    assert_eq!(entries(&cluster, "local").len(), 1);
}

#[test]
fn an_item_whose_update_has_moved_an_entry_is_updated_by_transactions_for_a_second() {
    let cluster = indexed();
    put(&cluster, json!({ "pk": "a", "sk": 1, "g": "red", "n": 0 }));
    // The commands to one range, and the transactions.
    let cost = |after_ms: u64, attribute: &str| {
        *cluster.elapsed_ms.lock() += after_ms;
        (*cluster.commands.lock(), *cluster.transactions.lock()) = (0, 0);
        let update = json!({
            "TableName": "tab", "Key": typed(json!({ "pk": "a", "sk": 1 })),
            "UpdateExpression": format!("ADD {attribute} :v"), "ExpressionAttributeValues": typed(json!({ ":v": 1 })),
        });
        cluster.ok("UpdateItem", update);
        (*cluster.commands.lock(), *cluster.transactions.lock())
    };
    assert_eq!(cost(1_000, "n"), (1, 1));
    assert_eq!(cost(500, "n"), (0, 1));
    assert_eq!(cost(499, "y"), (0, 1));
    assert_eq!(cost(1, "y"), (1, 0));
    let entry = typed(json!({ "pk": "a", "sk": 1, "g": "red", "n": 2 }));
    assert_eq!(entries(&cluster, "global"), [entry]);
}

#[test]
fn transactions_and_batches_write_entries_or_nothing() {
    let cluster = indexed();
    let item = |n: u32| typed(json!({ "pk": format!("p{n}"), "sk": 1, "g": "red", "n": n }));
    let transaction = |condition: &str, token: &str| {
        let put = |n| json!({ "Put": { "TableName": "tab", "Item": item(n), "ConditionExpression": condition } });
        json!({ "TransactItems": (0..8).map(put).collect::<Json>(), "ClientRequestToken": token })
    };
    let all_fail = ["ConditionalCheckFailed"; 8].join(", ");
    refuses(
        &cluster,
        "TransactWriteItems",
        transaction("attribute_exists(pk)", "a"),
        &all_fail,
    );
    let batch = |last| json!({ "RequestItems": { "tab": [{ "PutRequest": { "Item": item(9) } }, { "PutRequest": { "Item": last } }] } });
    refuses(
        &cluster,
        "BatchWriteItem",
        batch(typed(json!({ "pk": "a", "sk": 1, "g": 1 }))),
        "Type mismatch",
    );
    assert!(entries(&cluster, "global").is_empty());
    for _ in 0..2 {
        cluster.ok(
            "TransactWriteItems",
            transaction("attribute_not_exists(pk)", "b"),
        );
    }
    cluster.ok("BatchWriteItem", batch(item(8)));
    assert_eq!(
        entries(&cluster, "global"),
        (0..10).map(item).collect::<Vec<_>>()
    );
}

#[test]
fn pages_go_through_equal_keys_and_local_indexes_fetch() {
    let cluster = indexed();
    let item = |sk: i32| json!({ "pk": "a", "sk": sk, "g": "red", "n": sk / 10, "y": "far" });
    (0..60).for_each(|sk| put(&cluster, item(sk)));
    let sks = |request| -> Vec<i32> {
        let items = all(&cluster, "Query", request);
        items
            .iter()
            .map(|item| item["sk"]["N"].as_str().unwrap().parse().unwrap())
            .collect()
    };
    let mut global = query(
        "global",
        "g = :g AND n > :n",
        json!({ ":g": "red", ":n": 3 }),
    );
    (global["Limit"], global["ScanIndexForward"]) = (json!(3), json!(false));
    assert_eq!(
        cluster.ok("Query", global.clone())["LastEvaluatedKey"],
        typed(json!({ "pk": "a", "sk": 57, "g": "red", "n": 5 }))
    );
    assert_eq!(sks(global.clone()), (40..60).rev().collect::<Vec<_>>());
    for (parameter, value, words) in [
        (
            "ConsistentRead",
            json!(true),
            "Consistent reads are not supported",
        ),
        (
            "Select",
            json!("ALL_ATTRIBUTES"),
            "projection type is not ALL",
        ),
        (
            "ProjectionExpression",
            json!("x, y"),
            "does not project [y]",
        ),
        (
            "FilterExpression",
            json!("y = :g"),
            "filter attributes: [y]",
        ),
        (
            "FilterExpression",
            json!("n = :n"),
            "Primary key attribute: n",
        ),
        (
            "ExclusiveStartKey",
            typed(json!({ "pk": "a", "sk": 1 })),
            "starting key is invalid",
        ),
        (
            "IndexName",
            json!("other"),
            "does not have the specified index",
        ),
    ] {
        let mut request = global.clone();
        request[parameter] = value;
        refuses(&cluster, "Query", request, words);
    }
    let many = |condition| {
        query(
            "many",
            condition,
            json!({ ":g": "red", ":p": "a", ":n": 0 }),
        )
    };
    assert_eq!(
        sks(many("sk > :n AND pk = :p AND g = :g AND n = :n")),
        (1..10).collect::<Vec<_>>()
    );
    refuses(
        &cluster,
        "Query",
        many("g = :g AND pk = :p AND sk = :n"),
        "RANGE key attributes n must have equality conditions",
    );
    refuses(
        &cluster,
        "Query",
        many("g = :g AND pk = :p AND n > :n AND sk = :n"),
        "because a condition is present on key attribute sk",
    );
    let mut local = query("local", "pk = :p", json!({ ":p": "a" }));
    (local["Select"], local["ConsistentRead"], local["Limit"]) =
        (json!("ALL_ATTRIBUTES"), json!(true), json!(40));
    assert_eq!(cluster.ok("Query", local.clone())["Count"], 40);
    assert_eq!(
        all(&cluster, "Query", local),
        (0..60).map(item).map(typed).collect::<Vec<_>>()
    );
}

#[test]
fn an_index_is_added_and_removed() {
    let cluster = Cluster::with_table();
    (0..80).for_each(|n| {
        put(
            &cluster,
            json!({ "pk": format!("p{n}"), "sk": 1, "g": "red" }),
        )
    });
    put(&cluster, json!({ "pk": "misfit", "sk": 1, "g": 7 }));
    // The plan reaches some ranges only, and a gateway never hears of it.
    let old = cluster.record("tab");
    *cluster.away.lock() = cluster.range_of(&keys::hash_start(old.id, 0x8000));
    let add = |name| change(json!({ "Create": index(name, &["g"], &[], "ALL") }));
    let described = &cluster.ok("UpdateTable", add("late"))["TableDescription"];
    assert_eq!(described["TableStatus"], "UPDATING");
    assert_eq!(
        described["GlobalSecondaryIndexes"][0]["IndexStatus"],
        "CREATING"
    );
    refuses(
        &cluster,
        "UpdateTable",
        add("later"),
        "LimitExceededException",
    );
    refuses(
        &cluster,
        "Scan",
        json!({ "TableName": "tab", "IndexName": "late" }),
        "backfilling",
    );
    (*cluster.away.lock(), *cluster.stale.lock()) = (None, Some(old));
    let filling = cluster.record("tab");
    assert_eq!(
        block_on(table_maintenance::fill(&cluster, &filling, 2)),
        Ok(81)
    );
    cluster.split("tab", 7);
    (40..100).for_each(|n| {
        put(
            &cluster,
            json!({ "pk": format!("p{n}"), "sk": 1, "g": "blue" }),
        )
    });
    assert_eq!(entries(&cluster, "late").len(), 100);

    cluster.ok(
        "UpdateTable",
        change(json!({ "Delete": { "IndexName": "late" } })),
    );
    let id = filling.indexes[0].id;
    assert_eq!(
        block_on(table_maintenance::drop_index(
            &cluster,
            &cluster.record("tab"),
            id
        )),
        Ok(100)
    );
    // A backfill that has stood still brings nothing back.
    block_on(table_maintenance::fill(&cluster, &filling, 50)).unwrap();
    put(&cluster, json!({ "pk": "a", "sk": 1, "g": "red" }));
    assert!(
        cluster
            .records
            .lock()
            .keys()
            .all(|key| keys::table_of(key) != Some(id))
    );
}

#[test]
fn entries_go_with_expired_items_and_with_their_table() {
    let cluster = indexed();
    let ttl = json!({ "TableName": "tab", "TimeToLiveSpecification": { "Enabled": true, "AttributeName": "n" } });
    cluster.ok("UpdateTimeToLive", ttl);
    let now = cluster.now_ms() / 1000;
    // A number that is more than five years in the past is no time.
    for at in [now - 100, now - 1, now, now + 1, 17] {
        put(
            &cluster,
            json!({ "pk": at.to_string(), "sk": 1, "g": "red", "n": at }),
        );
    }
    assert_eq!(cluster.expire("tab", 2), 2);
    assert_eq!(entries(&cluster, "global").len(), 3);
    cluster.ok("DeleteTable", json!({ "TableName": "tab" }));
    block_on(table_maintenance::drop_table(
        &cluster,
        &cluster.record("tab"),
    ))
    .unwrap();
    assert!(cluster.records.lock().is_empty());
    assert_eq!(block_on(cluster.tables()), Ok(Vec::new()));
}
