"""Fills a cluster with every kind of data that a cluster version has, and reads all of it back.

`read` returns plain JSON. Tests compare what a release has read with what today's program reads. A new format gets some
data in the function of its cluster version, and a new type or section a line in `read`.
"""

import base64
import json
import sys
from pathlib import Path

import boto3
import botocore.config
from redis.backoff import NoBackoff
from redis.retry import Retry

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import TIME_BUDGET, RetryingClient, index, refused, until, wait_for_table  # noqa: E402
from lab import CA, access_key, secret  # noqa: E402

# `read` leaves these databases out, and all tables and users whose names begin so.
SCRATCH_DB, CACHE_DB, SCRATCH = 9, 10, "scratch"
# These get each type.
FILLED = 0, 1, 15
# The year 2100.
FAR_MS = 4_102_444_800_000
STREAM = {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}


def is_secured():
    """The cluster of a fixture has no TLS, and so no authority."""
    return Path(CA).exists()


def commands(node, db=0, kind=RetryingClient, **login):
    """A function that sends a Redis command to a node, and returns the reply as it came."""
    if is_secured():
        login = {"ssl": True, "ssl_ca_certs": CA, "password": secret("redis-password")} | login
    client = kind(node.host, node.ports["Redis"], db, protocol=2, socket_timeout=TIME_BUDGET, retry=Retry(NoBackoff(), 0), **login)
    client.response_callbacks.clear()
    return client.execute_command


def tables(node):
    return node.dynamo(tls=is_secured(), attempts=8)


def cluster_version(node):
    return json.loads(node.ctl("--json status"))["cluster_version"]


def upgrade(node):
    return json.loads(node.ctl("--json upgrade status"))


def check_unfinalized(node, version):
    """All nodes run today's program, and the cluster still has the version of the release."""
    until("the upgrade can be finalized", lambda: upgrade(node)["state"] == "ready")
    assert cluster_version(node) == version


def finalize(node):
    # A new leader of the placement driver refuses until it has heard all stores.
    done = json.loads(until("the upgrade is finalized", lambda: node.ctl(f"--json upgrade finalize --wait={TIME_BUDGET}s")))
    assert (done["state"], done["cluster_version"], done["waiting_features"]) == ("finalized", max(FILLS), []), done


def fill(node, after=0):
    """Writes the data of each cluster version above `after`, up to the cluster's."""
    until("the cluster has a version", lambda: cluster_version(node))
    newest = cluster_version(node)
    assert newest in FILLS, f"cluster version {newest} has no data"
    for version in (it for it in FILLS if after < it <= newest):
        FILLS[version](node)


def fill_13(node):
    fill_users(node)
    fill_databases(node)
    fill_tables(tables(node))
    fill_modules(node)


def fill_users(node):
    Path("certs").mkdir(exist_ok=True)
    Path("certs/dynamo-credentials").write_text(node.ctl("key create default --allow all:*"))
    node.ctl("key create reader --allow read:orders")
    node.ctl("config set max-store-down-time 47m")
    call = commands(node)
    call("ACL", "SETUSER", "shop", "on", ">hunter2", "~cart:*", "%R~plain", "&news", "+@all", "-@dangerous")
    call("FUNCTION", "LOAD", "#!lua name=shop\nredis.register_function('length', function(keys) return redis.call('STRLEN', keys[1]) end)")


def fill_databases(node):
    for db in FILLED:
        fill_redis(commands(node, db))
        commands(node, db)("SET", "database", db)
    commands(node, 3)("MSET", "plain", "of database 3", "only here", 3)


def fill_redis(call):
    """Each type in each of its layouts: in one record, and in many."""
    def many(command, key, words):
        call(command, key, *(word for group in words for word in group))

    call("MSET", "plain", "text", "empty", "", "number", 41, bytes(range(256)), bytes(range(256)), "{tag}a", 1, "{tag}b", 2)
    call("SET", "expires", "later", "PXAT", FAR_MS)
    call("SET", "string:large", b"0123456789abcdef" * 4500)
    call("SETBIT", "string:sparse", 200_000, 1)
    call("PFADD", "visitors", *range(100))
    call("GEOADD", "places", 13.361389, 38.115556, "Palermo", 15.087269, 37.502669, "Catania")
    for size, count in ("small", 3), ("large", 600):
        many("HSET", f"hash:{size}", ((f"f{n}", n) for n in range(count)))
        many("SADD", f"set:{size}", ([f"m{n}"] for n in range(count)))
        many("ZADD", f"zset:{size}", ((n % 50 - 9.5, f"m{n}") for n in range(count)))
        many("RPUSH", f"list:{size}", ([n] for n in range(count)))
    call("SADD", "set:integers", 3, -1, 2)
    call("ZADD", "zset:long member", "-inf", "m" * 5000)
    call("LINSERT", "list:large", "BEFORE", 300, "between")
    call("LTRIM", "list:large", 5, -6)
    call("PEXPIREAT", "set:large", FAR_MS + 1)
    call("HSET", "hash:expiring", "stays", 1, "goes", 2)
    call("HPEXPIREAT", "hash:expiring", FAR_MS + 2, "FIELDS", 1, "goes")
    # The elements of the first value are garbage, which must stay invisible.
    call("SADD", "replaced", "short", "m" * 5000)
    call("DEL", "replaced")
    call("RPUSH", "replaced", "second value")
    for n in range(1, 21):
        call("XADD", "stream", f"{n}-1", "n", n)
    call("XDEL", "stream", "7-1")
    call("XGROUP", "CREATE", "stream", "workers", 0)
    call("XREADGROUP", "GROUP", "workers", "ann", "COUNT", 5, "STREAMS", "stream", ">")
    call("XACK", "stream", "workers", "2-1")


def fill_tables(client):
    def key(name, kind):
        return {"AttributeName": name, "KeyType": kind}

    def attributes(**types):
        return [{"AttributeName": name, "AttributeType": kind} for name, kind in types.items()]

    local = {"IndexName": "by-total", "KeySchema": [key("customer", "HASH"), key("total", "RANGE")], "Projection": {"ProjectionType": "KEYS_ONLY"}}
    client.create_table(TableName="orders", KeySchema=[key("customer", "HASH"), key("number", "RANGE")], BillingMode="PAY_PER_REQUEST",
                        AttributeDefinitions=attributes(customer="S", number="N", total="N", state="S"), StreamSpecification=STREAM,
                        LocalSecondaryIndexes=[local], GlobalSecondaryIndexes=[index("by-state", "state")], Tags=[{"Key": "team", "Value": "shop"}])
    client.create_table(TableName="blobs", KeySchema=[key("id", "HASH")], AttributeDefinitions=attributes(id="B"),
                        ProvisionedThroughput={"ReadCapacityUnits": 5, "WriteCapacityUnits": 7})
    for name in "orders", "blobs":
        wait_for_table(client, name)
    client.update_time_to_live(TableName="blobs", TimeToLiveSpecification={"Enabled": True, "AttributeName": "until"})
    client.put_item(TableName="blobs", Item={
        "id": {"B": b"\x00\xff"}, "until": {"N": str(FAR_MS // 1000)}, "text": {"S": "žluť"}, "tiny": {"N": "-1.5E-100"}, "yes": {"BOOL": True},
        "nothing": {"NULL": True}, "texts": {"SS": ["a", "b"]}, "numbers": {"NS": ["1", "2.5"]}, "blobs": {"BS": [b"\x00", b"\x01"]},
        "nested": {"M": {"list": {"L": [{"N": "1"}, {"M": {}}]}}}})
    for n in range(12):
        client.put_item(TableName="orders", Item=order(n) | {"total": {"N": str(100 - n)}, "state": {"S": ("open", "paid")[n % 2]}})
    client.delete_item(TableName="orders", Key=order(11))
    client.update_item(TableName="orders", Key=order(10), UpdateExpression="REMOVE #s", ExpressionAttributeNames={"#s": "state"})
    transact_once(client)


def order(n):
    return {"customer": {"S": f"c{n % 4}"}, "number": {"N": str(n)}}


def transact_once(client):
    """A transaction with a token. It has no effect if it is repeated within ten minutes."""
    add = {"TableName": "orders", "UpdateExpression": "ADD visits :one", "ExpressionAttributeValues": {":one": {"N": "1"}}}
    client.transact_write_items(TransactItems=[{"Update": add | {"Key": order(n)}} for n in (0, 1)], ClientRequestToken="once")


def fill_modules(node):
    call = commands(node)
    call("JSON.SET", "document", "$", '{"z":[1,2.5,null],"a":{"text":"žluť"}}')
    call("FT.CREATE", "numbers", "ON", "HASH", "PREFIX", 1, "hash:", "SCHEMA", "f1", "NUMERIC")
    call("XADD", "stream:idempotent", "IDMP", "producer", "first", "*", "n", 1)
    call("XGROUP", "CREATE", "stream:idempotent", "workers", 0)
    [[_, [[entry, _]]]] = call("XREADGROUP", "GROUP", "workers", "ann", "STREAMS", "stream:idempotent", ">")
    assert call("XNACK", "stream:idempotent", "workers", "FAIL", "IDS", 1, entry) == 1
    assert call("XADD", "stream:idempotent", "IDMP", "producer", "first", "*", "n", 1) == entry
    assert call("JSON.GET", "document", "$.z[1]") == b"[2.5]"
    commands(node, FILLED[-1])("FT.CREATE", "numbers", "ON", "HASH", "PREFIX", 1, "hash:", "SCHEMA", "f1", "NUMERIC")
    for db in 0, FILLED[-1]:
        until("the index is built", lambda: commands(node, db)("FT.SEARCH", "numbers", "@f1:[1 1]", "NOCONTENT")[0] == 2)


def fill_14(node):
    for bit in 5, 9_000, 300_000:
        commands(node)("SETBIT", "string:bitmap", bit, 1)
    # A bitmap of version 13 has larger chunks.
    call, ones = commands(node), commands(node)("BITCOUNT", "string:sparse")
    assert call("SETBIT", "string:sparse", 9_000, 1) == 0 and call("GETBIT", "string:sparse", 200_000) == 1
    assert call("BITCOUNT", "string:sparse") == ones + 1


FILLS = {13: fill_13, 14: fill_14}


def read(node):
    """All that clients can see, as a map from names to JSON."""
    call, client, found = commands(node), tables(node), {}
    for db in set(range(16)) - {SCRATCH_DB, CACHE_DB}:
        in_db = commands(node, db)
        found |= {f"database {db}, key {key!r}": read_key(in_db, key) for key in in_db("KEYS", "*")}
    found["functions"] = call("FUNCTION", "LIST", "WITHCODE"), call("FCALL", "length", 1, "plain")
    found["users"] = sorted(user for user in call("ACL", "LIST") if not user.startswith(f"user {SCRATCH}".encode()))
    shop = commands(node, username="shop", password="hunter2")
    found["a user's read"] = shop("GET", "plain")
    refused("NoPermission", shop, "SET", "plain", "")
    found["access keys"] = json.loads(node.ctl("--json key list"))
    found["settings"] = node.ctl("config get max-store-down-time")
    for db in 0, FILLED[-1]:
        found[f"search in database {db}"] = until("the index is built", lambda: sorted(commands(node, db)("FT.SEARCH", "numbers", "@f1:[1 1]", "NOCONTENT")[1:]))
    for name in client.list_tables()["TableNames"]:
        if not name.startswith(SCRATCH):
            found |= read_table(node, client, name)
    return json.loads(json.dumps(found, default=lambda binary: binary.decode("latin-1")))


def read_filled(node):
    """As `read`, right after `fill`. Waits until the table's stream shows all writes."""
    def complete():
        found = read(node)
        return sum(map(len, found["stream of orders"].values())) == 16 and found
    return until("the stream has all changes", complete)


def read_key(call, key):
    kind = call("TYPE", key).decode()
    if kind == "string":
        value = call("GET", key)
    elif kind == "hash":
        fields = sorted(call("HKEYS", key))
        value = call("HLEN", key), fields, call("HMGET", key, *fields), call("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)
    elif kind == "set":
        value = call("SCARD", key), sorted(call("SMEMBERS", key))
    elif kind == "list":
        value = call("LLEN", key), call("LRANGE", key, 0, -1), call("LINDEX", key, call("LLEN", key) * 2 // 3)
    elif kind == "zset":
        members = call("ZRANGE", key, 0, -1, "WITHSCORES")
        # Ranks come from records of their own.
        value = call("ZCARD", key), members, [call("ZRANK", key, member) for member in members[::120]]
    elif kind == "stream":
        groups = [group[:8] for group in call("XINFO", "GROUPS", key)]
        # The third field of a pending entry is its age.
        pending = [entry[:2] + entry[3:] for group in groups for entry in call("XPENDING", key, group[1], "-", "+", 100)]
        value = call("XLEN", key), call("XRANGE", key, "-", "+"), groups, pending
    else:
        assert kind == "ReJSON-RL", kind
        value = call("JSON.GET", key)
    return kind, call("PEXPIRETIME", key), value


def read_table(node, client, name):
    table = wait_for_table(client, name)
    indexes = table.get("LocalSecondaryIndexes", []) + table.get("GlobalSecondaryIndexes", [])
    found = {
        f"table {name}": [table["KeySchema"], table["AttributeDefinitions"], table["ProvisionedThroughput"]["WriteCapacityUnits"]],
        f"tags of {name}": client.list_tags_of_resource(ResourceArn=table["TableArn"])["Tags"],
        f"expiry of {name}": client.describe_time_to_live(TableName=name)["TimeToLiveDescription"],
        f"items of {name}": scan(client, name),
    }
    for it in indexes:
        found[f"index {it['IndexName']} of {name}"] = it["KeySchema"], it["Projection"], scan(client, name, IndexName=it["IndexName"])
    if "LatestStreamArn" in table:
        found[f"stream of {name}"] = changes(node, table["LatestStreamArn"])
    return found


def scan(client, table, **more):
    pages = client.get_paginator("scan").paginate(TableName=table, **more)
    return sorted((item for page in pages for item in page["Items"]), key=text_of)


def text_of(value):
    return json.dumps(value, sort_keys=True, default=lambda binary: base64.b64encode(binary).decode())


def changes(node, arn):
    """The records of a table's stream: for each item's key, its changes in order."""
    client = boto3.client("dynamodbstreams", "local", endpoint_url=f"{'https' if is_secured() else 'http'}://{node.address('DynamoDB')}", verify=CA,
                          config=botocore.config.Config(retries={"total_max_attempts": 8}), **access_key())
    records = []
    for shard in client.describe_stream(StreamArn=arn)["StreamDescription"]["Shards"]:
        position = client.get_shard_iterator(StreamArn=arn, ShardId=shard["ShardId"], ShardIteratorType="TRIM_HORIZON")["ShardIterator"]
        while position and (page := client.get_records(ShardIterator=position))["Records"]:
            records += [record["dynamodb"] for record in page["Records"]]
            position = page.get("NextShardIterator")
    by_key = {}
    for record in sorted(records, key=lambda record: int(record["SequenceNumber"])):
        by_key.setdefault(text_of(record["Keys"]), []).append([record["SequenceNumber"], record.get("OldImage"), record.get("NewImage")])
    return by_key


def compare(found, expected):
    wrong = [name for name in sorted(found.keys() | expected.keys()) if found.get(name) != expected.get(name)]
    assert not wrong, "\n".join(f"{name}: {found.get(name)!s:.600} instead of {expected.get(name)!s:.600}" for name in wrong)


def compare_restored(found, expected):
    """A restore brings back neither settings nor the records of streams."""
    compare(*({name: value for name, value in it.items() if not name.startswith(("settings", "stream of"))} for it in (found, expected)))


def change_redis(call):
    assert call("INCR", "number") == 42
    assert call("APPEND", "string:large", "!") == 72_001 and call("GETRANGE", "string:large", -3, -1) == b"ef!"
    for size, count in ("small", 3), ("large", 600):
        assert call("HINCRBY", f"hash:{size}", "f2", 5) == 7
        assert call("SADD", f"set:{size}", "m1", "new") == 1
        assert call("ZADD", f"zset:{size}", -100, "first", 100, "last") == 2 and call("ZREM", f"zset:{size}", "m1") == 1
        assert call("ZRANK", f"zset:{size}", "last") == count
    assert call("LMOVE", "list:large", "list:small", "LEFT", "RIGHT") == b"5"
    assert call("XREADGROUP", "GROUP", "workers", "bob", "COUNT", 1, "STREAMS", "stream", ">") == [[b"stream", [[b"6-1", [b"n", b"6"]]]]]


def change(node):
    """Writes to the values of `fill_13`, in the layouts that they have."""
    for db in FILLED:
        change_redis(commands(node, db))
    assert commands(node, 3)("INCR", "only here") == 4
    client = tables(node)
    client.put_item(TableName="orders", Item=order(0) | {"state": {"S": "sent"}})
    states = [item["state"]["S"] for item in scan(client, "orders", IndexName="by-state")]
    assert sorted(states) == ["open"] * 4 + ["paid"] * 5 + ["sent"], states
    arn = client.describe_table(TableName="orders")["Table"]["LatestStreamArn"]
    until("the stream has the change", lambda: changes(node, arn)[text_of(order(0))][-1][2]["state"] == {"S": "sent"})
