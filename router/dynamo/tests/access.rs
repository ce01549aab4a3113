//! Permissions of access keys.

use super::cluster::{Cluster, create};
use rangekv_proto::ClusterVersion;
use rangekv_router_dynamo::OPERATIONS;
use rangekv_router_dynamo::access::{Grant, RequestPermissions};
use serde_json::{Value as Json, json};

const ARN: &str = "arn:aws:dynamodb:eu-north-1:000000000000:table/tab";

fn allow(c: &Cluster, grants: &str) {
    let grants = grants
        .split_whitespace()
        .map(|grant| grant.parse().unwrap());
    *c.access.lock() = Some(RequestPermissions::new("app".into(), grants.collect()));
}

fn is_denied(c: &Cluster, grants: &str, operation: &str, request: &Json) -> bool {
    allow(c, grants);
    match c.ask(operation, request.clone()) {
        Ok(answer) => answer["Responses"][0]["Error"]["Code"] == "AccessDenied",
        Err((name, _)) => name == "AccessDeniedException",
    }
}

#[test]
fn every_operation_needs_a_grant_for_its_own_table() {
    let select = json!({ "Statement": "SELECT * FROM tab" });
    for operation in OPERATIONS {
        let c = Cluster::with_table();
        // Parameters that the operation ignores name a table that is allowed.
        let mut request =
            json!({ "TableName": "other", "IndexName": "other", "ResourceArn": "other" });
        let (parameter, value) = match operation {
            "DescribeEndpoints" | "DescribeLimits" => continue,
            "BatchGetItem" | "BatchWriteItem" => ("RequestItems", json!({ ARN: [] })),
            "TransactGetItems" => ("TransactItems", json!([{ "Get": { "TableName": "tab" } }])),
            "TransactWriteItems" => ("TransactItems", json!([{ "Delete": { "TableName": ARN } }])),
            "ExecuteStatement" => ("Statement", select["Statement"].clone()),
            "BatchExecuteStatement" => ("Statements", json!([select])),
            "ExecuteTransaction" => ("TransactStatements", json!([select])),
            "TagResource" | "UntagResource" | "ListTagsOfResource" => ("ResourceArn", json!(ARN)),
            "DescribeStream" | "GetShardIterator" => {
                ("StreamArn", json!(format!("{ARN}/stream/1")))
            }
            "DescribeBackup" | "DeleteBackup" | "RestoreTableFromBackup" => {
                ("BackupArn", json!(format!("{ARN}/backup/1")))
            }
            "RestoreTableToPointInTime" => ("SourceTableArn", json!(ARN)),
            "ExportTableToPointInTime" | "ListExports" | "ListImports" => ("TableArn", json!(ARN)),
            "DescribeExport" => ("ExportArn", json!(format!("{ARN}/export/1"))),
            "DescribeImport" => ("ImportArn", json!(format!("{ARN}/import/1"))),
            "ImportTable" => ("TableCreationParameters", json!({ "TableName": "tab" })),
            "GetRecords" => ("ShardIterator", json!("tab/1/0/0/0")),
            _ => ("TableName", json!(ARN)),
        };
        request[parameter] = value;
        request["TargetTableName"] = "tab2".into();
        let denied = |grants| is_denied(&c, grants, operation, &request);
        assert!(
            denied("") && denied("all:other all:tab2 all:ar* all:tab/index/one"),
            "{operation}"
        );
        let reads = ["Get", "Describe", "List", "Query", "Scan", "Execute"]
            .iter()
            .any(|word| operation.contains(word));
        assert_eq!(denied("read:*"), !reads, "{operation}");
        assert_eq!(denied("all:ta*"), operation == "ListTables", "{operation}");
    }
}

#[test]
fn one_denied_operation_stops_a_batch_or_transaction() {
    let c = Cluster::with_table();
    c.ok("CreateTable", create("top", "pk", Some("sk")));
    let item = json!({ "pk": { "S": "a" }, "sk": { "N": "1" } });
    let put = |table: &str| json!({ "Put": { "TableName": table, "Item": item } });
    let puts = json!([{ "PutRequest": { "Item": item } }]);
    let insert = |table: &str| json!({ "Statement": format!("INSERT INTO {table} VALUE {{'pk': 'a', 'sk': 1}}") });
    for (operation, request) in [
        (
            "BatchWriteItem",
            json!({ "RequestItems": { "tab": puts, "top": puts } }),
        ),
        (
            "TransactWriteItems",
            json!({ "TransactItems": [put("tab"), put("top")] }),
        ),
        (
            "ExecuteTransaction",
            json!({ "TransactStatements": [insert("tab"), insert("top")] }),
        ),
    ] {
        assert!(is_denied(
            &c,
            "all:tab read,UpdateItem,PartiQLDelete:top",
            operation,
            &request
        ));
        assert_eq!(c.ok("Scan", json!({ "TableName": "tab" }))["Count"], 0);
    }
}

#[test]
fn a_grant_may_name_one_index() {
    let c = Cluster::with_table();
    for (operation, request) in [
        ("Query", json!({ "TableName": "tab", "IndexName": "one" })),
        (
            "ExecuteStatement",
            json!({ "Statement": "SELECT * FROM tab.one" }),
        ),
    ] {
        for (grants, denied) in [
            ("read:tab", false),
            ("read:tab/index/one", false),
            ("read:tab/index/two", true),
        ] {
            assert_eq!(is_denied(&c, grants, operation, &request), denied);
        }
    }
    assert!(is_denied(
        &c,
        "all:*/index/*",
        "Scan",
        &json!({ "TableName": "tab" })
    ));
    assert!(is_denied(
        &c,
        "all:*/index/*",
        "GetItem",
        &json!({ "TableName": "tab", "IndexName": "one" })
    ));
}

#[test]
fn a_mistyped_grant_is_refused() {
    for text in [
        "read",
        "read:",
        ":tab",
        "reed:tab",
        "read,:tab",
        "read:*tab",
        "read:a,b",
        "read:tab/one",
        "read:tab/index/",
    ] {
        assert!(text.parse::<Grant>().is_err(), "{text}");
    }
}

/// Release 0.2.0 compares a record with its own encoding of it, so it can never change one that has an unknown field.
#[test]
fn an_import_records_its_rights_only_after_the_upgrade_is_finalized() {
    for (version, expected) in [(13, &[][..]), (14, &["new"])] {
        let c = Cluster::with_table();
        *c.version.lock() = Some(ClusterVersion(version));
        allow(&c, "all:new");
        let request = json!({
            "S3BucketSource": { "S3Bucket": "bucket" }, "InputFormat": "DYNAMODB_JSON",
            "TableCreationParameters": create("new", "pk", None),
        });
        c.ok("ImportTable", request);
        assert_eq!(c.transfers.lock()[0].readable_tables, expected);
    }
}
