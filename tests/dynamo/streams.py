"""Follows a table's stream with boto3 while clients count, ranges split and a node is killed.

The consumer follows shards as the Kinesis adapter does: it lists them in pages, reads a child when its parent has ended,
and goes on from checkpoints.
"""

import collections
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import boto3
from client import CLIENT, Anywhere
from stage import cluster, definitions, schema, split, until

STREAMS = Anywhere(lambda _, **options: boto3.client("dynamodbstreams", **options))
ARN = CLIENT.create_table(
    TableName="counters",
    BillingMode="PAY_PER_REQUEST",
    KeySchema=schema("pk"),
    AttributeDefinitions=definitions(pk="N"),
    StreamSpecification={"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"},
)["TableDescription"]["LatestStreamArn"]
STOP = threading.Event()
CHECKPOINTS, ENDED, COUNTS, EXPIRED = {}, set(), collections.Counter(), []


def shards():
    request = {"StreamArn": ARN, "Limit": 2}
    while True:
        page = STREAMS.describe_stream(**request)["StreamDescription"]
        yield from page["Shards"]
        if "LastEvaluatedShardId" not in page:
            return
        request["ExclusiveStartShardId"] = page["LastEvaluatedShardId"]


def poll():
    """Reads from each shard whose turn it is. Returns how many shards have ended."""
    for shard in shards():
        name = shard["ShardId"]
        if name in ENDED or shard.get("ParentShardId") not in ENDED | {None}:
            continue
        start = {"ShardIteratorType": "TRIM_HORIZON"}
        if name in CHECKPOINTS:
            start = {"ShardIteratorType": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": CHECKPOINTS[name]}
        iterator = STREAMS.get_shard_iterator(StreamArn=ARN, ShardId=name, **start)["ShardIterator"]
        page = STREAMS.get_records(ShardIterator=iterator)
        for record in page["Records"]:
            change = record["dynamodb"]
            key = change["Keys"]["pk"]["N"]
            assert int(change["SequenceNumber"]) > int(CHECKPOINTS.get(name, 0)), record
            CHECKPOINTS[name] = change["SequenceNumber"]
            if record["eventName"] == "REMOVE":
                EXPIRED.append(record["userIdentity"])
                del COUNTS[key]
            else:
                COUNTS[key] += 1
                assert change["NewImage"]["n"] == {"N": str(COUNTS[key])}, record
        if "NextShardIterator" not in page:
            ENDED.add(name)
    return len(ENDED)


def add(key):
    one = {":one": {"N": "1"}}
    return dict(TableName="counters", Key={"pk": {"N": str(key)}}, UpdateExpression="ADD n :one", ExpressionAttributeValues=one)


def count(step):
    key = 0
    while not STOP.wait(0.02):
        key = (key + step) % 11
        CLIENT.update_item(**add(key))
        CLIENT.transact_write_items(TransactItems=[{"Update": add(key + 100 * step + n)} for n in range(2)])


assert [stream["StreamArn"] for stream in STREAMS.list_streams()["Streams"]] == [ARN]
CLIENT.update_time_to_live(TableName="counters", TimeToLiveSpecification={"Enabled": True, "AttributeName": "over"})
CLIENT.put_item(TableName="counters", Item={"pk": {"N": "-1"}, "n": {"N": "1"}, "over": {"N": str(int(time.time()))}})
with ThreadPoolExecutor() as pool:
    writers = [pool.submit(count, step) for step in (1, 2, 3)]
    try:
        split(0, 0x8000)
        until("the first shard has ended", lambda: poll() == 1)
        split(0, 0x4000)
        split(0, 0xC000)
        cluster("kill")
        until("its children have ended, and an item has expired", lambda: poll() == 3 and EXPIRED)
    finally:
        STOP.set()
    for writer in writers:
        writer.result()
ITEMS = CLIENT.scan(TableName="counters")["Items"]
CLIENT.delete_table(TableName="counters")
until("the table is gone", lambda: not CLIENT.list_tables()["TableNames"])
until("all shards have ended", lambda: poll() == 7)
assert COUNTS == {item["pk"]["N"]: int(item["n"]["N"]) for item in ITEMS}, (COUNTS, ITEMS)
assert EXPIRED == [{"Type": "Service", "PrincipalId": "dynamodb.amazonaws.com"}], EXPIRED
