//! Requests that DynamoDB refuses, and its words for them.

use super::cluster::{Cluster, create};
use super::indexes::{change, definition, index, indexed, put, query, refuses, typed};
use futures::executor::block_on;
use rangekv_model_dynamo::command::{DynamoCommand, ItemAction, ItemOperation};
use rangekv_model_dynamo::value::{DynamoValue, Item};
use rangekv_proto::internal::placement_command::{Kind, UpdateTable};
use rangekv_router_dynamo::backend::{Backend, RangeSelector};
use rangekv_router_dynamo::table;
use serde_json::{Value as Json, json};

const ARN: &str = "arn:aws:dynamodb:x:0:table/tab";

/// The members of `more`, in a request about the table `tab`.
fn of_table(mut more: Json) -> Json {
    more["TableName"] = "tab".into();
    more
}

/// A request for each place in which a name can stand.
fn requests_with(name: &str) -> Vec<(&'static str, Json)> {
    let key = json!({ "pk": { "S": "a" }, "sk": { "N": "1" } });
    let (one, names) = (json!({ "N": "1" }), json!({ "#n": name }));
    let nested = json!({ "L": [{ "M": { "m": { "M": { name: one } } } }] });
    let item = json!({ "pk": key["pk"], "sk": key["sk"], name: one });
    let deep = json!({ "pk": key["pk"], "sk": key["sk"], "l": nested });
    let equal = json!({ "l": { "ComparisonOperator": "EQ", "AttributeValueList": [nested] } });
    let mut all = vec![
        ("PutItem", json!({ "Item": item })),
        ("PutItem", json!({ "Item": deep })),
        ("PutItem", json!({ "Item": item, "ReturnValues": "NONE" })),
        ("GetItem", json!({ "Key": key, "AttributesToGet": [name] })),
        (
            "GetItem",
            json!({ "Key": key, "ProjectionExpression": "m.#n", "ExpressionAttributeNames": names }),
        ),
        (
            "UpdateItem",
            json!({ "Key": key, "UpdateExpression": "REMOVE #n", "ExpressionAttributeNames": names }),
        ),
        (
            "UpdateItem",
            json!({ "Key": key, "UpdateExpression": "SET l = :l", "ExpressionAttributeValues": { ":l": nested } }),
        ),
        (
            "UpdateItem",
            json!({ "Key": key, "AttributeUpdates": { name: { "Action": "DELETE" } } }),
        ),
        (
            "DeleteItem",
            json!({ "Key": key, "Expected": { name: { "Exists": false } } }),
        ),
        (
            "DeleteItem",
            json!({ "Key": key, "ConditionExpression": "attribute_not_exists(#n)", "ExpressionAttributeNames": names }),
        ),
        ("Scan", json!({ "ScanFilter": equal })),
    ];
    all.iter_mut()
        .for_each(|(_, one)| *one = of_table(one.take()));
    all.extend([
        ("BatchWriteItem", json!({ "RequestItems": { "tab": [{ "PutRequest": { "Item": item } }] } })),
        ("BatchGetItem", json!({ "RequestItems": { "tab": { "Keys": [key], "AttributesToGet": [name] } } })),
        ("TransactWriteItems", json!({ "TransactItems": [{ "Put": { "TableName": "tab", "Item": item } }] })),
        ("ExecuteStatement", json!({ "Statement": "INSERT INTO tab VALUE {'pk': 'b', 'sk': 1, 'l': ?}", "Parameters": [nested] })),
    ]);
    all
}

#[test]
fn a_name_has_1_to_65535_bytes() {
    let c = Cluster::with_table();
    let too_long = "é".repeat(32_768);
    for (name, words) in [
        ("", "Empty attribute name"),
        (&too_long, "Attribute name is too large"),
    ] {
        for (operation, request) in requests_with(name) {
            refuses(&c, operation, request, words);
        }
    }
    let insert = json!({ "Statement": "INSERT INTO tab VALUE {'pk': 'b', 'sk': 1, '': 1}" });
    refuses(&c, "ExecuteStatement", insert, "Empty attribute name");
    let filter =
        |name: &str| of_table(json!({ "ScanFilter": { name: { "ComparisonOperator": "NULL" } } }));
    refuses(&c, "Scan", filter(&too_long), "too large");
    assert_eq!(c.ok("Scan", filter(""))["Count"], 0);
    for (operation, request) in requests_with(&"x".repeat(65_535)) {
        c.ok(operation, request);
    }
    let projection = |bytes: usize| {
        let placeholder = format!("#{}", "n".repeat(bytes - 1));
        of_table(
            json!({ "ProjectionExpression": placeholder, "ExpressionAttributeNames": { &placeholder: "a" } }),
        )
    };
    c.ok("Scan", projection(255));
    refuses(&c, "Scan", projection(256), "size of key: 256");
}

#[test]
fn names_and_tags_of_an_earlier_release_can_be_read_and_removed() {
    let c = Cluster::default();
    c.ok("CreateTable", create("tab", "pk", None));
    let mut record = c.record("tab");
    let item = Item::from([
        ("pk".into(), DynamoValue::S("a".into())),
        (String::new(), DynamoValue::Null),
    ]);
    let operation = ItemOperation::plain(ItemAction::Put, table::model(&record).unwrap(), item);
    let place = RangeSelector::At(Default::default());
    block_on(c.command(place, false, &DynamoCommand::One(operation))).unwrap();
    let select = json!({ "Statement": "SELECT pk FROM tab WHERE pk = 'a'" });
    assert_eq!(
        c.ok("ExecuteStatement", select)["Items"],
        json!([{ "pk": { "S": "a" } }])
    );
    let select = json!({ "Statement": "SELECT * FROM tab WHERE pk = 'a'" });
    assert_eq!(
        c.ok("ExecuteStatement", select)["Items"][0][""],
        json!({ "NULL": true })
    );

    record.tags.insert("aws:#".into(), String::new());
    let record = Some(record);
    block_on(c.change(Kind::UpdateTable(UpdateTable { record })))
        .unwrap()
        .unwrap();
    let untag = json!({ "ResourceArn": ARN, "TagKeys": ["aws:#"] });
    c.ok("UntagResource", untag.clone());
    refuses(&c, "UntagResource", untag, "Tag Key provided is invalid");
}

#[test]
fn tags_have_an_alphabet_and_a_reserved_prefix() {
    let c = Cluster::with_table();
    let tag = |key: &str, value: &str| json!({ "Key": key, "Value": value });
    let many: Json = (0..51).map(|n| tag(&n.to_string(), "")).collect();
    for (tags, words) in [
        (
            json!([tag("a,b", "")]),
            "The Tag Key provided is invalid, Key: a,b",
        ),
        (json!([tag("", "")]), "Tag Key provided is invalid"),
        (json!([tag("a\n", "")]), "Tag Key provided is invalid"),
        (
            json!([tag(&"k".repeat(129), "")]),
            "Tag Key provided is invalid",
        ),
        (
            json!([tag("a", "5%")]),
            "The Tag Value provided is invalid, Value: 5%",
        ),
        (json!([tag("a", "🔑")]), "Tag Value provided is invalid"),
        (
            json!([tag("a", &"v".repeat(257))]),
            "Tag Value provided is invalid",
        ),
        (json!([tag("AWS:a", "")]), "cannot be prefixed with aws:"),
        (
            json!([tag("a", "1"), tag("a", "1")]),
            "Duplicate Tag Key found a",
        ),
        (many, "Number of Tags exceed"),
    ] {
        refuses(
            &c,
            "TagResource",
            json!({ "ResourceArn": ARN, "Tags": tags }),
            words,
        );
        let mut table = create("new", "pk", None);
        table["Tags"] = tags;
        refuses(&c, "CreateTable", table, words);
    }
    let tags = [
        tag("ключ 表", "+-=._:/@"),
        tag(&"é".repeat(128), ""),
        tag(" ", "aws:"),
    ];
    c.ok("TagResource", json!({ "ResourceArn": ARN, "Tags": tags }));
    assert_eq!(c.record("tab").tags.len(), 3);
}

#[test]
fn keys_of_several_attributes() {
    let c = indexed();
    let five = ["a", "b", "c", "d", "e"];
    for (partition, sort, words) in [
        (
            &five[..],
            &five[..0],
            "maximum allowed number of HASH key attributes",
        ),
        (
            &["g"],
            &five,
            "maximum allowed number of RANGE key attributes",
        ),
        (
            &["g", "g"],
            &[],
            "multiple key attributes with the same name",
        ),
        (&["g"], &["g"], "Both the Hash Key and the Range Key"),
    ] {
        let mut table = definition();
        table["GlobalSecondaryIndexes"][0] = index("wrong", partition, sort, "ALL");
        refuses(&c, "CreateTable", table, words);
    }
    let long = "x".repeat(1025);
    for (condition, value, words) in [
        (
            "g = :v",
            "a",
            "HASH key attributes pk must have equality conditions",
        ),
        ("g > :v", "a", "HASH key attributes g, pk must"),
        (
            "g = :v AND pk = :v AND x = :v",
            "a",
            "missed key schema element: n",
        ),
        (
            "g = :v AND pk = :v AND n = :v AND sk = :v AND x = :v",
            "a",
            "conditions (5) exceeds",
        ),
        (
            "g = :v AND pk = :v",
            &long,
            "Aggregated size of all hash keys",
        ),
        (
            "g = :v AND pk = :v",
            &long.repeat(2),
            "maximum size limit of2048 bytes",
        ),
    ] {
        refuses(
            &c,
            "Query",
            query("many", condition, json!({ ":v": value })),
            words,
        );
    }
    let item = json!({ "pk": long, "sk": 1, "g": long, "n": 1 });
    let too_large = of_table(json!({ "Item": typed(item) }));
    refuses(&c, "PutItem", too_large, "Aggregated size of all hash keys");
    // Without `n` the item has no entry.
    put(&c, json!({ "pk": long, "sk": 1, "g": long }));
    let update = of_table(
        json!({ "Key": typed(json!({ "pk": long, "sk": 1 })), "UpdateExpression": "SET n = sk" }),
    );
    refuses(&c, "UpdateItem", update, "beyond allowed size limits");
}

#[test]
fn an_empty_key_makes_a_transaction_invalid_and_other_wrong_keys_cancel_it() {
    let c = indexed();
    put(&c, json!({ "pk": "a", "sk": 1 }));
    let key = typed(json!({ "pk": "a", "sk": 1 }));
    let never = "attribute_exists(nothing)";
    let put = |item: Json| json!({ "Put": { "TableName": "tab", "Item": typed(item), "ConditionExpression": never } });
    let update = |expression: &str, value: Json, condition: Option<&str>| {
        json!({ "Update": {
            "TableName": "tab", "Key": key, "UpdateExpression": expression, "ConditionExpression": condition,
            "ExpressionAttributeValues": typed(json!({ ":v": value })),
        } })
    };
    let fine =
        json!({ "Put": { "TableName": "tab", "Item": typed(json!({ "pk": "fine", "sk": 1 })) } });
    let transaction = |wrong: Json| json!({ "TransactItems": [fine, wrong] });
    let before = c.records.lock().clone();
    for (wrong, words) in [
        (
            put(json!({ "pk": "", "sk": 1 })),
            "empty string value. Key: pk",
        ),
        (
            put(json!({ "pk": "a", "sk": 1, "g": "" })),
            "IndexName: global, IndexKey: g",
        ),
        (
            update("SET g = :v", json!(""), None),
            "attempted to update a secondary index key",
        ),
        (
            update("SET sk = :v", json!(1), None),
            "Cannot update attribute sk",
        ),
        (json!({}), "should contain Delete or Put or Update"),
        (
            json!({ "Update": { "TableName": "tab", "Key": key } }),
            "'transactItems.2.member.update.updateExpression'",
        ),
    ] {
        let (name, why) = c.refused("TransactWriteItems", transaction(wrong));
        assert!(
            name == "ValidationException" && why.contains(words),
            "{name}: {why}"
        );
    }
    let more = typed(json!({ "pk": "a", "sk": 1, "x": 1 }));
    for (wrong, words) in [
        (put(json!({ "pk": 1, "sk": 1 })), "Type mismatch for key pk"),
        (
            put(json!({ "pk": "x".repeat(2049), "sk": 1 })),
            "Size of hashkey",
        ),
        (
            json!({ "Delete": { "TableName": "tab", "Key": more } }),
            "does not match the schema",
        ),
        (
            put(json!({ "pk": "a", "sk": 1, "g": 1 })),
            "Type mismatch for Index Key g",
        ),
        (
            update("SET g = :v", json!(1), Some(never)),
            "Type mismatch for Index Key g",
        ),
        (
            update("SET g = sk + :v", json!(1), None),
            "secondary index key to unsupported type",
        ),
        (
            update("SET x = x + :v", json!(1), None),
            "does not exist in the item",
        ),
    ] {
        let reasons =
            c.failed("TransactWriteItems", transaction(wrong))["CancellationReasons"].take();
        assert_eq!(
            [&reasons[0]["Code"], &reasons[1]["Code"]],
            ["None", "ValidationError"],
            "{words}"
        );
        assert!(
            reasons[1]["Message"].as_str().unwrap().contains(words),
            "{reasons}"
        );
    }
    let twice = json!({ "TransactItems": [put(json!({ "pk": 1 })), put(json!({ "pk": 2 }))] });
    refuses(&c, "TransactWriteItems", twice, "[ValidationError, None]");
    assert!(*c.records.lock() == before);
}

#[test]
fn a_transaction_brings_and_answers_4_mb_at_most() {
    let c = Cluster::with_table();
    let large = "x".repeat(390_000);
    let key = |n: u32| typed(json!({ "pk": "a", "sk": n }));
    let updates = |all: std::ops::Range<u32>| {
        let update = |n| {
            json!({ "Update": {
            "TableName": "tab", "Key": key(n), "UpdateExpression": "SET v = :v", "ExpressionAttributeValues": { ":v": { "S": large } },
        } })
        };
        json!({ "TransactItems": all.map(update).collect::<Json>() })
    };
    let gets = |count: u32| {
        let get = |n| json!({ "Get": { "TableName": "tab", "Key": key(n) } });
        json!({ "TransactItems": (0..count).map(get).collect::<Json>() })
    };
    refuses(
        &c,
        "TransactWriteItems",
        updates(0..11),
        "payload size cannot exceed 4MB",
    );
    c.ok("TransactWriteItems", updates(0..10));
    c.ok("TransactGetItems", gets(11));
    c.ok("TransactWriteItems", updates(10..11));
    refuses(
        &c,
        "TransactGetItems",
        gets(11),
        "Payload in response is too large",
    );
}

#[test]
fn update_table_makes_one_kind_of_change() {
    let c = indexed();
    let units = json!({ "ReadCapacityUnits": 1, "WriteCapacityUnits": 1 });
    let stream = json!({ "StreamEnabled": true, "StreamViewType": "KEYS_ONLY" });
    let delete = json!([{ "Delete": { "IndexName": "many" } }]);
    let before = c.record("tab");
    for (request, words) in [
        (json!({ "WarmThroughput": {} }), "At least one of"),
        (
            json!({ "TableClass": "STANDARD", "DeletionProtectionEnabled": true }),
            "TableClass modification must be the only",
        ),
        (
            json!({ "DeletionProtectionEnabled": true, "StreamSpecification": stream }),
            "DeletionProtection modification",
        ),
        (
            json!({ "WarmThroughput": { "ReadUnitsPerSecond": 13_000 }, "StreamSpecification": stream }),
            "WarmThroughput must be the only",
        ),
        (
            json!({ "OnDemandThroughput": { "MaxReadRequestUnits": 1 }, "StreamSpecification": stream }),
            "only be combined with BillingMode",
        ),
        (
            json!({ "GlobalSecondaryIndexUpdates": delete, "StreamSpecification": stream }),
            "while changing stream status",
        ),
        (
            json!({ "BillingMode": "PROVISIONED", "ProvisionedThroughput": units, "StreamSpecification": stream }),
            "modify stream status while updating table IOPS",
        ),
        (
            json!({ "BillingMode": "PROVISIONED", "ProvisionedThroughput": units, "GlobalSecondaryIndexUpdates": delete }),
            "delete index while updating table IOPS",
        ),
        (
            json!({ "BillingMode": "PROVISIONED" }),
            "ProvisionedThroughput must be specified when",
        ),
        (
            json!({ "StreamSpecification": { "StreamEnabled": true } }),
            "UpdateViewType is required",
        ),
        (
            json!({ "StreamSpecification": { "StreamEnabled": false, "StreamViewType": "KEYS_ONLY" } }),
            "UpdateViewType must not be specified",
        ),
        (
            json!({ "GlobalSecondaryIndexUpdates": [{ "Create": index("new", &["g"], &[], "ALL") }] }),
            "AttributeDefinitions is not specified for index: new",
        ),
        (
            change(json!({ "Delete": { "IndexName": "local" } })),
            "ValidationException: Cannot delete an index that is not a Global",
        ),
        (
            change(json!({ "Delete": { "IndexName": "many" }, "Update": {} })),
            "Only one global secondary index action",
        ),
        (
            change(json!({ "Update": { "IndexName": "many", "ProvisionedThroughput": units } })),
            "can be specified for index: many",
        ),
    ] {
        refuses(&c, "UpdateTable", of_table(request), words);
    }
    assert_eq!(c.record("tab"), before);

    let update = |name| json!({ "Update": { "IndexName": name, "ProvisionedThroughput": units } });
    let updates = [update("global"), update("many")];
    let provisioned = json!({ "BillingMode": "PROVISIONED", "ProvisionedThroughput": units, "GlobalSecondaryIndexUpdates": updates });
    c.ok("UpdateTable", of_table(provisioned));
    refuses(
        &c,
        "UpdateTable",
        change(update("many")),
        "the index many will not change",
    );
    c.ok(
        "UpdateTable",
        of_table(json!({ "BillingMode": "PAY_PER_REQUEST", "StreamSpecification": stream })),
    );

    // Only the attributes of a new index must keep their types.
    let add = |key: &str| {
        let mut request = change(json!({ "Create": index("new", &[key], &[], "ALL") }));
        request["AttributeDefinitions"][0]["AttributeType"] = "N".into();
        request
    };
    refuses(&c, "UpdateTable", add("pk"), "cannot be redefined");
    c.ok("UpdateTable", add("g"));
    assert_eq!(c.record("tab").partition_type, "S");
}

#[test]
fn a_nested_path_needs_its_parent_unless_it_is_removed_from_a_missing_item() {
    let c = indexed();
    let key = typed(json!({ "pk": "a", "sk": 1 }));
    let update = |expression: &str| of_table(json!({ "Key": key, "UpdateExpression": expression }));
    let item = || c.ok("GetItem", of_table(json!({ "Key": key })))["Item"].take();
    for expression in ["REMOVE devices.phone", "REMOVE l[0], a.b[1].c"] {
        c.ok("UpdateItem", update(expression));
        c.ok(
            "TransactWriteItems",
            json!({ "TransactItems": [{ "Update": update(expression) }] }),
        );
        assert_eq!(item(), Json::Null, "{expression}");
    }
    refuses(&c, "UpdateItem", update("SET a.b = sk"), "document path");
    c.ok("UpdateItem", update("SET x = sk REMOVE devices.phone"));
    assert_eq!(item(), typed(json!({ "pk": "a", "sk": 1, "x": 1 })));
    refuses(
        &c,
        "UpdateItem",
        update("REMOVE devices.phone"),
        "document path",
    );
}

#[test]
fn only_a_transaction_leaves_out_an_item_whose_projection_is_empty() {
    let c = indexed();
    put(&c, json!({ "pk": "a", "sk": 1 }));
    let key = typed(json!({ "pk": "a", "sk": 1 }));
    let get = of_table(json!({ "Key": key, "ProjectionExpression": "nothing" }));
    assert_eq!(c.ok("GetItem", get.clone()), json!({ "Item": {} }));
    let got = c.ok(
        "TransactGetItems",
        json!({ "TransactItems": [{ "Get": get }] }),
    );
    assert_eq!(got, json!({ "Responses": [{}] }));
}

#[test]
fn the_tables_of_a_batch_project_in_one_dialect() {
    let c = indexed();
    c.ok("CreateTable", create("other", "pk", Some("sk")));
    let keys = [typed(json!({ "pk": "a", "sk": 1 }))];
    let newer = json!({ "Keys": keys, "ProjectionExpression": "pk" });
    let older = json!({ "Keys": keys, "AttributesToGet": ["pk"] });
    let batch = |a: &Json, b: &Json| json!({ "RequestItems": { "tab": a, "other": b } });
    c.ok("BatchGetItem", batch(&older, &older));
    c.ok("BatchGetItem", batch(&newer, &json!({ "Keys": keys })));
    for mixed in [batch(&newer, &older), batch(&older, &newer)] {
        let (name, why) = c.refused("BatchGetItem", mixed);
        assert!(
            name == "ValidationException" && why.contains("Can not use both"),
            "{why}"
        );
    }
}
