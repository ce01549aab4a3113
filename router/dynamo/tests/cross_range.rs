//! Batches and transactions.

use super::cluster::{Cluster, create};
use bytes::Bytes;
use futures::executor::block_on;
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::number::Number;
use rangekv_model_dynamo::value::DynamoValue;
use rangekv_router::client::ClusterClient;
use rangekv_router_dynamo::backend::Backend;
use serde_json::{Value as Json, json};

fn key(pk: &str, sk: i64) -> Json {
    json!({ "pk": { "S": pk }, "sk": { "N": sk.to_string() } })
}

fn put(pk: &str, sk: i64) -> Json {
    json!({ "PutRequest": { "Item": key(pk, sk) } })
}

#[test]
fn batches_cross_ranges_and_tell_what_is_left() {
    let c = Cluster::with_table();
    let names: Vec<String> = (0..20).map(|i| format!("p{i}")).collect();
    let writes: Vec<Json> = names.iter().map(|pk| put(pk, 1)).collect();
    let request = json!({ "RequestItems": { "tab": writes }, "ReturnConsumedCapacity": "TOTAL" });
    let answer = c.ok("BatchWriteItem", request.clone());
    assert_eq!(answer["UnprocessedItems"], json!({}));
    assert_eq!(answer["ConsumedCapacity"][0]["CapacityUnits"], 20.0);
    let keys: Vec<Json> = names
        .iter()
        .map(|pk| key(pk, 1))
        .chain([key("absent", 1)])
        .collect();
    let gets = json!({ "RequestItems": { "tab": { "Keys": keys, "ConsistentRead": true } } });
    let answer = c.ok("BatchGetItem", gets.clone());
    assert_eq!(answer["Responses"]["tab"].as_array().unwrap().len(), 20);
    assert_eq!(answer["UnprocessedKeys"], json!({}));
    let first = answer["Responses"]["tab"][0].clone();
    assert_eq!(first, key("p0", 1));
    // One range can't be reached.
    let first_cut = c.cuts.lock()[0].clone();
    let lost = c.range_of(&first_cut);
    *c.away.lock() = lost;
    let answer = c.ok("BatchGetItem", gets);
    let there = answer["Responses"]["tab"].as_array().unwrap().len();
    let left = answer["UnprocessedKeys"]["tab"]["Keys"]
        .as_array()
        .unwrap()
        .len();
    assert!(
        there > 0 && left > 0 && (20..=21).contains(&(there + left)),
        "{there} {left}"
    );
    assert_eq!(answer["UnprocessedKeys"]["tab"]["ConsistentRead"], true);
    let answer = c.ok("BatchWriteItem", request);
    let again = answer["UnprocessedItems"]["tab"].as_array().unwrap();
    assert!(
        again
            .iter()
            .all(|one| one["PutRequest"]["Item"]["sk"]["N"] == "1")
    );
    *c.away.lock() = None;
    let rest = json!({ "RequestItems": answer["UnprocessedItems"] });
    assert_eq!(c.ok("BatchWriteItem", rest)["UnprocessedItems"], json!({}));
}

#[test]
fn a_full_disk_is_emptied_by_batches_that_also_put() {
    let c = Cluster::with_table();
    let puts: Vec<Json> = (0..9).map(|sk| put("a", sk)).collect();
    c.ok("BatchWriteItem", json!({ "RequestItems": { "tab": puts } }));
    *c.full.lock() = true;
    let delete = |sk| json!({ "DeleteRequest": { "Key": key("a", sk) } });
    let writes = [put("a", 10), delete(0), delete(1), put("b", 1), delete(2)];
    let answer = c.ok(
        "BatchWriteItem",
        json!({ "RequestItems": { "tab": writes } }),
    );
    let left = json!({ "tab": [put("a", 10), put("b", 1)] });
    assert_eq!(answer["UnprocessedItems"], left);
    let count = c.ok("Scan", json!({ "TableName": "tab", "Select": "COUNT" }));
    assert_eq!(count["Count"], 6);
}

#[test]
fn wrong_batches() {
    let c = Cluster::with_table();
    let write = |list: Json| {
        c.refused("BatchWriteItem", json!({ "RequestItems": { "tab": list } }))
            .1
    };
    assert_eq!(
        write(json!([put("a", 1), put("a", 1)])),
        "Provided list of item keys contains duplicates"
    );
    assert_eq!(
        write((0..26).map(|i| put("a", i)).collect()),
        "Too many items requested for the BatchWriteItem call"
    );
    assert!(write(json!([])).contains("cannot be null or empty"));
    let get = |keys: Json| {
        c.refused(
            "BatchGetItem",
            json!({ "RequestItems": { "tab": { "Keys": keys } } }),
        )
        .1
    };
    assert_eq!(
        get(json!([key("a", 1), key("a", 1)])),
        "Provided list of item keys contains duplicates"
    );
    assert_eq!(
        get((0..101).map(|i| key("a", i)).collect()),
        "Too many items requested for the BatchGetItem call"
    );
    let absent = json!({ "RequestItems": { "absent": [put("a", 1)] } });
    assert_eq!(
        c.refused("BatchWriteItem", absent).0,
        "ResourceNotFoundException"
    );
}

#[test]
fn a_transaction_in_one_range_is_all_or_nothing() {
    let c = Cluster::with_table();
    let add = |sk: i64, condition: &str| {
        json!({ "Update": {
            "TableName": "tab", "Key": key("a", sk), "UpdateExpression": "ADD n :one",
            "ConditionExpression": condition, "ExpressionAttributeValues": { ":one": { "N": "1" } },
            "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
        } })
    };
    let both = |condition: &str| json!({ "TransactItems": [add(1, "attribute_not_exists(gone)"), add(2, condition)] });
    assert_eq!(
        c.ok("TransactWriteItems", both("attribute_not_exists(n)")),
        json!({})
    );
    let (name, why) = c.refused("TransactWriteItems", both("attribute_not_exists(n)"));
    assert_eq!(name, "TransactionCanceledException");
    assert_eq!(
        why,
        "Transaction cancelled, please refer cancellation reasons for specific reasons [None, ConditionalCheckFailed]"
    );
    let gets = [1, 2, 3].map(|sk| json!({ "Get": { "TableName": "tab", "Key": key("a", sk), "ProjectionExpression": "n" } }));
    let get = json!({ "TransactItems": gets });
    let one = json!({ "Item": { "n": { "N": "1" } } });
    assert_eq!(
        c.ok("TransactGetItems", get)["Responses"],
        json!([one, one, {}])
    );
    let twice =
        json!({ "TransactItems": [add(1, "attribute_exists(n)"), add(1, "attribute_exists(n)")] });
    assert_eq!(
        c.refused("TransactWriteItems", twice).1,
        "Transaction request cannot include multiple operations on one item"
    );
}

/// Items `p0` to `p9` lie in all ranges of the table.
fn puts(condition: &str) -> Vec<Json> {
    let put = |i: i64| {
        let mut item = key(&format!("p{i}"), 1);
        item["n"] = json!({ "N": i.to_string() });
        json!({ "Put": {
            "TableName": "tab", "Item": item, "ConditionExpression": condition,
            "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
        } })
    };
    (0..10).map(put).collect()
}

#[test]
fn a_transaction_across_ranges_is_all_or_nothing() {
    let c = Cluster::with_table();
    let items = |list: Vec<Json>| json!({ "TransactItems": list });
    let absent = "attribute_not_exists(pk)";
    c.ok(
        "PutItem",
        json!({ "TableName": "tab", "Item": key("p7", 1) }),
    );
    let error = c.failed("TransactWriteItems", items(puts(absent)));
    // Each reason is in the place of its item.
    let codes: Vec<&Json> = error["CancellationReasons"]
        .as_array()
        .unwrap()
        .iter()
        .map(|reason| &reason["Code"])
        .collect();
    for (i, code) in codes.iter().enumerate() {
        let expected = if i == 7 {
            "ConditionalCheckFailed"
        } else {
            "None"
        };
        assert_eq!(*code, expected, "{i}: {codes:?}");
    }
    assert_eq!(error["CancellationReasons"][7]["Item"], key("p7", 1));
    assert_eq!(c.ok("Scan", json!({ "TableName": "tab" }))["Count"], 1);
    c.ok(
        "DeleteItem",
        json!({ "TableName": "tab", "Key": key("p7", 1) }),
    );
    c.ok("TransactWriteItems", items(puts(absent)));
    // A read is repeated if something has changed meanwhile.
    let get = |i: i64| json!({ "Get": { "TableName": "tab", "Key": key(&format!("p{i}"), 1), "ProjectionExpression": "n" } });
    for changed in [false, true] {
        *c.changed.lock() = changed;
        let found = c.ok("TransactGetItems", items((0..11).rev().map(get).collect()));
        let expected = (0..10)
            .rev()
            .map(|i| json!({ "Item": { "n": { "N": i.to_string() } } }));
        let expected: Vec<Json> = [json!({})].into_iter().chain(expected).collect();
        assert_eq!(found["Responses"], json!(expected));
        assert!(!*c.changed.lock());
    }
}

#[test]
fn a_transaction_across_ranges_is_done_once() {
    let c = Cluster::with_table();
    let add = |i: i64| {
        json!({ "Update": {
            "TableName": "tab", "Key": key(&format!("p{i}"), 1), "UpdateExpression": "ADD n :one",
            "ConditionExpression": "attribute_not_exists(n)",
            "ExpressionAttributeValues": { ":one": { "N": "1" } },
        } })
    };
    let all = once(&[add(1), add(2), add(3), add(4)], "t-1");
    c.ok("TransactWriteItems", all.clone());
    // The conditions no longer hold, but the transaction was carried out before.
    c.ok("TransactWriteItems", all);
    let other = once(&[add(1), add(9)], "t-1");
    let (name, _) = c.refused("TransactWriteItems", other.clone());
    assert_eq!(name, "IdempotentParameterMismatchException");
    assert_eq!(counts(&c), ["1", "1", "1", "1"]);
    // Ten minutes have passed, so the token is forgotten.
    *c.elapsed_ms.lock() += 600_000;
    let (name, _) = c.refused("TransactWriteItems", other);
    assert_eq!(name, "TransactionCanceledException");
}

fn count(sk: i64) -> Json {
    json!({ "Update": {
        "TableName": "tab", "Key": key("a", sk), "UpdateExpression": "ADD n :one",
        "ExpressionAttributeValues": { ":one": { "N": "1" } },
    } })
}

fn once(items: &[Json], token: &str) -> Json {
    json!({ "TransactItems": items, "ClientRequestToken": token, "ReturnConsumedCapacity": "TOTAL" })
}

fn counts(c: &Cluster) -> Vec<String> {
    let items = c.ok("Scan", json!({ "TableName": "tab" }))["Items"].clone();
    let count = |item: &Json| item["n"]["N"].as_str().unwrap().to_owned();
    items.as_array().unwrap().iter().map(count).collect()
}

/// The second of the items that [`count`] names.
fn second(c: &Cluster) -> Bytes {
    let table = block_on(c.table("tab")).unwrap().unwrap().id;
    let two = DynamoValue::N(Number::parse("2").unwrap());
    keys::item(table, &DynamoValue::S("a".into()), Some(&two))
}

#[test]
fn a_repeated_transaction_is_done_once() {
    let c = Cluster::with_table();
    let both = once(&[count(1), count(2)], "t-1");
    let wrote = json!([{ "TableName": "tab", "CapacityUnits": 4.0, "WriteCapacityUnits": 4.0 }]);
    assert_eq!(
        c.ok("TransactWriteItems", both.clone())["ConsumedCapacity"],
        wrote
    );
    // The transaction was done before, so it costs as much as reading.
    let read = json!([{ "TableName": "tab", "CapacityUnits": 4.0, "ReadCapacityUnits": 4.0 }]);
    *c.elapsed_ms.lock() += 599_999;
    assert_eq!(
        c.ok("TransactWriteItems", both.clone())["ConsumedCapacity"],
        read
    );
    assert_eq!(counts(&c), ["1", "1"]);
    // The items now lie in two ranges.
    c.cut(second(&c));
    assert_eq!(
        c.ok("TransactWriteItems", both.clone())["ConsumedCapacity"],
        read
    );
    assert_eq!(counts(&c), ["1", "1"]);
    // Ten minutes have passed, so the token is forgotten.
    *c.elapsed_ms.lock() += 1;
    let again = c.ok("TransactWriteItems", once(&[count(1)], "t-1"));
    assert_eq!(again["ConsumedCapacity"][0]["WriteCapacityUnits"], 2.0);
    assert_eq!(counts(&c), ["2", "1"]);
    // Without a token, a transaction is not remembered.
    for expected in ["3", "4"] {
        c.ok("TransactWriteItems", json!({ "TransactItems": [count(1)] }));
        assert_eq!(counts(&c)[0], expected);
    }
}

/// Whatever ranges the items lie in, and also if they are of another table.
#[test]
fn a_token_is_known_whatever_items_it_is_used_for() {
    let c = Cluster::with_table();
    c.ok("CreateTable", create("other", "pk", None));
    let in_table = |table: &str, i: i64| {
        let mut key = key(&format!("p{i}"), 1);
        if table == "other" {
            key.as_object_mut().unwrap().remove("sk");
        }
        json!({ "Update": {
            "TableName": table, "Key": key, "UpdateExpression": "ADD n :one",
            "ExpressionAttributeValues": { ":one": { "N": "1" } },
        } })
    };
    let add = |i| in_table("tab", i);
    for i in 0..10 {
        let token = format!("t-{i}");
        let first = once(&[add(i), add(i + 1)], &token);
        c.ok("TransactWriteItems", first.clone());
        let before = c.records.lock().clone();
        for others in [
            vec![add(i + 1), add(i)],
            vec![add(i + 1)],
            vec![add(i + 20)],
            vec![add(i), add(i + 1), add(i + 2)],
            vec![in_table("other", i)],
        ] {
            let (name, _) = c.refused("TransactWriteItems", once(&others, &token));
            assert_eq!(name, "IdempotentParameterMismatchException");
        }
        c.ok("TransactWriteItems", first);
        assert!(*c.records.lock() == before);
    }
}

/// The token's range may be the one that does not answer.
#[test]
fn a_failed_condition_is_no_answer_while_the_token_may_be_known() {
    let c = Cluster::with_table();
    let new = |i: i64| {
        json!({ "Put": {
            "TableName": "tab", "Item": key(&format!("p{i}"), 1),
            "ConditionExpression": "attribute_not_exists(pk)",
        } })
    };
    let all: Vec<Json> = (0..10).map(new).collect();
    let all = once(&all, "t-1");
    c.ok("TransactWriteItems", all.clone());
    *c.away.lock() = c.range_of(&keys::token("t-1"));
    let (name, _) = c.refused("TransactWriteItems", all.clone());
    assert_ne!(name, "TransactionCanceledException");
    *c.away.lock() = None;
    c.ok("TransactWriteItems", all);
}

#[test]
fn tokens_have_one_to_36_characters() {
    let c = Cluster::with_table();
    for (token, rule) in [
        (String::new(), "greater than or equal to 1"),
        ("x".repeat(37), "less than or equal to 36"),
    ] {
        let (name, why) = c.refused("TransactWriteItems", once(&[count(1)], &token));
        assert_eq!(name, "ValidationException");
        assert_eq!(
            why,
            format!(
                "1 validation error detected: Value '{token}' at 'clientRequestToken' failed to satisfy constraint: Member must have length {rule}"
            )
        );
    }
    let number = json!({ "TransactItems": [count(1)], "ClientRequestToken": 5 });
    assert_eq!(
        c.refused("TransactWriteItems", number).0,
        "SerializationException"
    );
    c.ok("TransactWriteItems", once(&[count(1)], &"é".repeat(36)));
}
