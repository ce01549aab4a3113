//! The edges of the API: what is refused, and the bounds of expressions.

use super::cluster::{Cluster, create};
use serde_json::json;

#[test]
fn missing_features_are_refused_by_name() {
    let c = Cluster::with_table();
    let error = c.failed("SearchVectors", json!({ "TableName": "tab" }));
    assert_eq!(
        error["message"],
        "SearchVectors is not supported: RangeKV has no vector indexes"
    );
    for parameter in [
        "ResourcePolicy",
        "VectorIndexes",
        "ReplicaUpdates",
        "SSESpecification",
    ] {
        for (operation, table) in [("CreateTable", "new"), ("UpdateTable", "tab")] {
            let mut request = create(table, "pk", None);
            request[parameter] = json!({ "Enabled": true });
            assert!(c.refused(operation, request).1.contains(parameter));
        }
    }
}

#[test]
fn operators_are_counted_without_brackets() {
    let c = Cluster::with_table();
    let scan = |filter: String| {
        c.ask(
            "Scan",
            json!({ "TableName": "tab", "FilterExpression": filter }),
        )
    };
    for (open, close, most) in [
        ("(", " AND (a=b))", 149),
        ("(NOT ", ")", 299),
        ("", " OR a BETWEEN (b) AND c", 149),
        ("", " OR size(a) IN (b)", 99),
    ] {
        let filter = |n: usize| format!("{}(a=b){}", open.repeat(n), close.repeat(n));
        scan(filter(most)).unwrap();
        assert!(
            scan(filter(most + 1))
                .unwrap_err()
                .1
                .ends_with("operator count: 301")
        );
    }
    for deep in [
        "(".repeat(4000),
        "f((".repeat(300),
        "BETWEEN(".repeat(500),
        format!("a={}", "(".repeat(4000)),
    ] {
        assert!(scan(deep.clone()).is_err());
        c.refused(
            "UpdateItem",
            json!({ "TableName": "tab", "Key": {}, "UpdateExpression": format!("SET a={deep}") }),
        );
    }
}

#[test]
fn a_path_begins_with_a_letter_and_has_at_most_32_levels() {
    let c = Cluster::with_table();
    for (operation, parameter, text) in [
        ("GetItem", "ProjectionExpression", "$"),
        ("Scan", "FilterExpression", "$ = b"),
        (
            "DeleteItem",
            "ConditionExpression",
            "attribute_not_exists($)",
        ),
        (
            "UpdateItem",
            "UpdateExpression",
            "SET b = if_not_exists($, pk)",
        ),
    ] {
        let key = json!({ "pk": { "S": "a" }, "sk": { "N": "1" } });
        let ask = |path: &str| {
            c.ask(
                operation,
                json!({ "TableName": "tab", "Key": key, parameter: text.replace('$', path) }),
            )
        };
        let deepest = format!("a_{}", ".b".repeat(31));
        ask(&deepest).unwrap();
        assert!(
            ask(&(deepest + "[0]"))
                .unwrap_err()
                .1
                .ends_with("nesting levels: 33")
        );
        assert!(
            ask("_a")
                .unwrap_err()
                .1
                .contains("Syntax error; token: \"_\"")
        );
    }
}

#[test]
fn only_the_older_in_needs_operands_of_one_type() {
    let c = Cluster::with_table();
    let (s, n) = (json!({ "S": "a" }), json!({ "N": "1" }));
    let filter = json!({ "a": { "ComparisonOperator": "IN", "AttributeValueList": [s, n] } });
    let (_, why) = c.refused("Scan", json!({ "TableName": "tab", "ScanFilter": filter }));
    assert!(why.ends_with("must be of same type"));
    let values = json!({ ":s": s, ":n": n, ":l": { "L": [] } });
    c.ok("Scan", json!({ "TableName": "tab", "FilterExpression": "a IN (:s, :n, :l)", "ExpressionAttributeValues": values }));
}

#[test]
fn a_batch_asks_all_its_ranges_at_once() {
    let c = Cluster::with_table();
    let keys = (0..25).map(|n| json!({ "pk": { "S": format!("p{n}") }, "sk": { "N": "1" } }));
    let puts: Vec<_> = keys
        .clone()
        .map(|key| json!({ "PutRequest": { "Item": key } }))
        .collect();
    let gets = json!({ "Keys": keys.collect::<Vec<_>>() });
    for (operation, all) in [("BatchWriteItem", json!(puts)), ("BatchGetItem", gets)] {
        *c.under_way.lock() = (0, 0);
        c.ok(operation, json!({ "RequestItems": { "tab": all } }));
        assert_eq!(*c.under_way.lock(), (0, 3), "{operation}");
    }
}

#[test]
fn a_key_that_does_not_fit_cancels_a_transaction_in_its_place() {
    let c = Cluster::with_table();
    let good = json!({ "pk": { "S": "a" }, "sk": { "N": "1" } });
    for (operation, verb, member) in [
        ("TransactWriteItems", "Put", "Item"),
        ("TransactWriteItems", "Delete", "Key"),
        ("TransactGetItems", "Get", "Key"),
    ] {
        let request = |second| {
            let parts = [good.clone(), second]
                .map(|key| json!({ verb: { "TableName": "tab", member: key } }));
            json!({ "TransactItems": parts })
        };
        for bad in [
            json!({ "pk": { "S": "a" } }),
            json!({ "pk": { "N": "1" }, "sk": { "N": "1" } }),
        ] {
            let error = c.failed(operation, request(bad));
            assert!(
                error["Message"]
                    .as_str()
                    .unwrap()
                    .ends_with("[None, ValidationError]"),
                "{error}"
            );
        }
        let empty = json!({ "pk": { "S": "" }, "sk": { "N": "1" } });
        assert_eq!(
            c.refused(operation, request(empty)).0,
            "ValidationException"
        );
    }
    assert_eq!(c.ok("Scan", json!({ "TableName": "tab" }))["Count"], 0);
}

#[test]
fn the_capacity_of_a_transaction_names_its_kind_for_the_table_too() {
    let get =
        json!({ "Get": { "TableName": "tab", "Key": { "pk": { "S": "a" }, "sk": { "N": "1" } } } });
    let request = json!({ "TransactItems": [get], "ReturnConsumedCapacity": "INDEXES" });
    let answer = Cluster::with_table().ok("TransactGetItems", request);
    assert_eq!(
        answer["ConsumedCapacity"][0]["Table"]["ReadCapacityUnits"],
        2.0
    );
}
