//! DynamoDB Streams: records, iterators, and the lives of shards.

use super::cluster::{Cluster, context, create};
use super::indexes::{put, refuses, typed};
use futures::executor::block_on;
use rangekv_model::eval::{Evaluator, Txn};
use rangekv_model_dynamo::DynamoModel;
use rangekv_model_dynamo::command::{DynamoCommand, DynamoReply};
use rangekv_model_dynamo::derived_writes::DerivedWrite;
use rangekv_model_dynamo::stream::{StreamShard, TAG, position_at};
use rangekv_router_dynamo::backend::{Backend, RangeSelector};
use rangekv_router_dynamo::{streams, table_maintenance};
use serde_json::{Value as Json, json};

const MINUTE_MS: u64 = 60_000;

/// A table whose stream lies in another range, and the stream's ARN.
fn streamed(view: &str) -> (Cluster, Json) {
    let (cluster, mut table) = (Cluster::default(), create("tab", "pk", None));
    cluster.cut(vec![TAG].into());
    table["StreamSpecification"] = json!({ "StreamEnabled": true, "StreamViewType": view });
    let arn = cluster.ok("CreateTable", table)["TableDescription"]["LatestStreamArn"].take();
    (cluster, arn)
}

fn described(cluster: &Cluster, arn: &Json) -> Json {
    cluster.ok("DescribeStream", json!({ "StreamArn": arn }))["StreamDescription"].take()
}

/// A request for the records of the shard at this index.
fn iterator(cluster: &Cluster, arn: &Json, shard: usize, kind: &str, at: &Json) -> Json {
    let id = &described(cluster, arn)["Shards"][shard]["ShardId"];
    let parameter = if at.is_number() {
        "Timestamp"
    } else {
        "SequenceNumber"
    };
    cluster.ok(
        "GetShardIterator",
        json!({ "StreamArn": arn, "ShardId": id, "ShardIteratorType": kind, parameter: at }),
    )
}

/// All records so far, and whether the shard has ended.
fn read(cluster: &Cluster, mut request: Json) -> (Vec<Json>, bool) {
    let mut all = Vec::new();
    request["Limit"] = json!(2);
    loop {
        let mut page = cluster.ok("GetRecords", request.clone());
        request["ShardIterator"] = page["NextShardIterator"].take();
        let (records, has_ended) = (
            page["Records"].as_array().unwrap(),
            request["ShardIterator"].is_null(),
        );
        all.extend_from_slice(records);
        if records.is_empty() || has_ended {
            return (all, has_ended);
        }
    }
}

fn whole(cluster: &Cluster, arn: &Json, shard: usize) -> (Vec<Json>, bool) {
    read(
        cluster,
        iterator(cluster, arn, shard, "TRIM_HORIZON", &Json::Null),
    )
}

fn later(cluster: &Cluster, minutes: u64) {
    *cluster.elapsed_ms.lock() += minutes * MINUTE_MS;
    for record in block_on(cluster.tables()).unwrap() {
        if streams::is_due(cluster, &record) {
            block_on(streams::tend(cluster, &record)).unwrap();
        }
    }
}

fn first_shard(cluster: &Cluster) -> StreamShard {
    StreamShard {
        generation: cluster.record("tab").streams[0].generations[0].id,
        number: 0,
    }
}

#[test]
fn each_view_type_has_its_images_and_only_changes_count() {
    for (view, has_old, has_new) in [
        ("KEYS_ONLY", false, false),
        ("OLD_IMAGE", true, false),
        ("NEW_IMAGE", false, true),
        ("NEW_AND_OLD_IMAGES", true, true),
    ] {
        let (cluster, arn) = streamed(view);
        assert!(
            arn.as_str()
                .unwrap()
                .ends_with("table/tab/stream/2023-11-14T22:13:20.000")
        );
        let (item, key) = (
            |n: u64| json!({ "pk": "a", "n": n }),
            typed(json!({ "pk": "a" })),
        );
        [1, 1, 2].into_iter().for_each(|n| put(&cluster, item(n)));
        for _ in 0..2 {
            cluster.ok("DeleteItem", json!({ "TableName": "tab", "Key": key }));
        }
        put(&cluster, item(cluster.now_ms() / 1000 - 1));
        let ttl = json!({ "TableName": "tab", "TimeToLiveSpecification": { "Enabled": true, "AttributeName": "n" } });
        cluster.ok("UpdateTimeToLive", ttl);
        cluster.expire("tab", 9);
        let (records, _) = whole(&cluster, &arn, 0);
        let names: Vec<_> = records.iter().map(|record| &record["eventName"]).collect();
        assert_eq!(names, ["INSERT", "MODIFY", "REMOVE", "INSERT", "REMOVE"]);
        let change = &records[1]["dynamodb"];
        assert_eq!(change["Keys"], key);
        assert_eq!(change["OldImage"], json!(has_old.then(|| typed(item(1)))));
        assert_eq!(change["NewImage"], json!(has_new.then(|| typed(item(2)))));
        assert!(records[2]["userIdentity"].is_null());
        assert_eq!(records[4]["userIdentity"]["Type"], "Service");
    }
}

#[test]
fn iterators_begin_where_they_say_in_a_shard_of_several_ranges() {
    let (cluster, arn) = streamed("NEW_IMAGE");
    let (shard, second) = (first_shard(&cluster), cluster.now_ms() + MINUTE_MS);
    for n in 0..4 {
        put(&cluster, json!({ "pk": "a", "n": n }));
        later(&cluster, u64::from(n < 3));
    }
    let cut = |ms| {
        DynamoModel
            .split_key(b"", b"", &shard.key(position_at(ms)))
            .unwrap()
    };
    cluster.cut(cut(second));
    cluster.cut(cut(cluster.now_ms()));
    for future in [cut(cluster.now_ms() + 1), shard.seal()] {
        let (context, records) = (context(b"", b"", cluster.now_ms()), cluster.records.lock());
        assert!(
            DynamoModel
                .before_split(&context, &future, &mut Txn::new(&*records))
                .is_err()
        );
    }
    let latest = iterator(&cluster, &arn, 0, "LATEST", &Json::Null);
    put(&cluster, json!({ "pk": "b" }));
    let (all, _) = whole(&cluster, &arn, 0);
    assert_eq!(all.len(), 5);
    assert_eq!(read(&cluster, latest.clone()).0, all[4..]);
    let third = &all[2]["dynamodb"]["SequenceNumber"];
    for (kind, at, first) in [
        ("AT_SEQUENCE_NUMBER", third, 2),
        ("AFTER_SEQUENCE_NUMBER", third, 3),
        ("AT_TIMESTAMP", &json!(second / 1000), 1),
    ] {
        assert_eq!(
            read(&cluster, iterator(&cluster, &arn, 0, kind, at)).0,
            all[first..],
            "{kind}"
        );
    }
    // Permissions go by the name in the iterator.
    cluster.ok("CreateTable", create("other", "pk", None));
    let forged = latest["ShardIterator"]
        .as_str()
        .unwrap()
        .replace("tab", "other");
    refuses(
        &cluster,
        "GetRecords",
        json!({ "ShardIterator": forged }),
        "ResourceNotFound",
    );
    refuses(
        &cluster,
        "GetRecords",
        json!({ "ShardIterator": "tab/1" }),
        "Invalid ShardIterator",
    );
    later(&cluster, 16);
    refuses(&cluster, "GetRecords", latest, "ExpiredIterator");
}

#[test]
fn shards_close_have_children_and_go_after_a_day() {
    let (cluster, arn) = streamed("KEYS_ONLY");
    let write = |n| (0..20).for_each(|pk| put(&cluster, json!({ "pk": pk.to_string(), "n": n })));
    write(0);
    cluster.split("tab", 2);
    later(&cluster, 0);
    write(1);
    later(&cluster, 4 * 60 + 1);
    write(2);
    let shards = &described(&cluster, &arn)["Shards"];
    for (child, parent) in [(1, 0), (2, 0), (3, 1), (4, 2)] {
        assert_eq!(shards[child]["ParentShardId"], shards[parent]["ShardId"]);
    }
    let found = [0, 1, 2, 3, 4]
        .map(|shard| whole(&cluster, &arn, shard))
        .map(|(all, has_ended)| (all.len(), has_ended));
    let left = found[1].0;
    assert_eq!(
        found,
        [
            (20, true),
            (left, true),
            (20 - left, true),
            (left, false),
            (20 - left, false)
        ]
    );
    let untyped = json!({ "StreamArn": arn, "ShardFilter": { "ShardId": shards[0]["ShardId"] } });
    refuses(
        &cluster,
        "DescribeStream",
        untyped,
        "null at 'shardFilter.type'",
    );
    let filter = json!({ "Type": "CHILD_SHARDS", "ShardId": shards[0]["ShardId"] });
    let page = json!({ "StreamArn": arn, "ShardFilter": filter, "ExclusiveStartShardId": shards[1]["ShardId"] });
    assert_eq!(
        cluster.ok("DescribeStream", page)["StreamDescription"]["Shards"],
        json!([shards[2]])
    );

    // A transaction that comes late can't append to a closed shard.
    let closed = first_shard(&cluster);
    let late = DynamoCommand::Apply(vec![DerivedWrite::Change(closed, 0, "change".into())]);
    assert_eq!(
        block_on(cluster.command(RangeSelector::At(closed.seal()), false, &late)),
        Ok(DynamoReply::OutsideRange)
    );

    later(&cluster, 20 * 60 - 2);
    let oldest = iterator(&cluster, &arn, 0, "TRIM_HORIZON", &Json::Null);
    assert_eq!(read(&cluster, oldest.clone()).0.len(), 20);
    later(&cluster, 1);
    refuses(&cluster, "GetRecords", oldest, "TrimmedDataAccess");
    later(&cluster, 15);
    assert!(
        cluster
            .records
            .lock()
            .keys()
            .all(|key| StreamShard::of(key) != Some(closed))
    );
}

#[test]
fn a_stream_outlives_its_end_and_its_table_by_a_day() {
    let (cluster, first) = streamed("KEYS_ONLY");
    let switch = |on: bool| json!({ "TableName": "tab", "StreamSpecification": { "StreamEnabled": on, "StreamViewType": on.then_some("NEW_IMAGE") } });
    refuses(&cluster, "UpdateTable", switch(true), "already has");
    put(&cluster, json!({ "pk": "first" }));
    cluster.ok("UpdateTable", switch(false));
    refuses(&cluster, "UpdateTable", switch(false), "no stream");
    put(&cluster, json!({ "pk": "in neither" }));
    let second =
        cluster.ok("UpdateTable", switch(true))["TableDescription"]["LatestStreamArn"].take();
    put(&cluster, json!({ "pk": "second" }));
    cluster.ok("DeleteTable", json!({ "TableName": "tab" }));
    block_on(table_maintenance::drop_table(
        &cluster,
        &cluster.record("tab"),
    ))
    .unwrap();
    assert_eq!(cluster.ok("ListTables", json!({}))["TableNames"], json!([]));
    cluster.ok("CreateTable", create("tab", "pk", None));
    let mut list = json!({ "TableName": "tab", "Limit": 1 });
    for arn in [second, first] {
        let mut page = cluster.ok("ListStreams", list.clone());
        assert_eq!(page["Streams"][0]["StreamArn"], arn);
        list["ExclusiveStartStreamArn"] = page["LastEvaluatedStreamArn"].take();
        assert_eq!(described(&cluster, &arn)["StreamStatus"], "DISABLED");
        let (records, has_ended) = whole(&cluster, &arn, 0);
        assert_eq!((records.len(), has_ended), (1, true));
    }
    later(&cluster, 25 * 60);
    assert_eq!(block_on(cluster.tables()).unwrap().len(), 1);
    assert!(cluster.records.lock().is_empty());
}
