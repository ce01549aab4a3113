"""Loads that are no job queue: pipelines of Redis, and a hot item of DynamoDB.

`LOADS[name].run(system, seconds)` returns a Tally, in which each command or request is a job.
"""
import concurrent.futures
import dataclasses
import hashlib
import itertools
import json
import re
import time
import typing

import resp
from lab import Failure
from workloads import Tally

# Commands in a pipeline of the single client.
DEPTH = 100
ONE_KEY = "return redis.call('INCR', KEYS[1])"
TWO_KEYS = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])"
DYNAMO_CLIENTS = 16
# In `sixteen`, the table of the transactions is cut into this many ranges.
TABLE_RANGES = 8


@dataclasses.dataclass
class Load:
    title: str
    run: typing.Callable
    # Whether it needs the tables of `create_tables`.
    is_dynamo: bool = False


def pipeline_of_one_client(script=None, keys=1):
    """INCRs, or calls of a script. No two commands of a pipeline share a key."""
    def run(system, seconds):
        start = ("EVALSHA", hashlib.sha1(script.encode()).hexdigest(), keys) if script else ("INCR",)
        request = b"".join(resp.encode(*start, *(f"counter:{n}:{k}" for k in range(keys))) for n in range(DEPTH))
        with resp.Connection(system.remote_address()) as connection:
            if script:
                connection.ask("SCRIPT", "LOAD", script)
            tally, began = Tally(), time.monotonic()
            while tally.seconds < seconds:
                replies, _ = connection.exchange(request, DEPTH)
                errors = [str(reply)[:60] for reply in replies if isinstance(reply, resp.Error)]
                tally.errors.update(errors)
                tally.jobs += DEPTH - len(errors)
                tally.seconds = time.monotonic() - began
        return tally
    return run


def pipelines_of_bench(command):
    def run(system, seconds):
        found = system.bench("--command", command, "--keys", 5000, "--value-size", 128, "--clients", 20, "--pipeline", 16,
                             *["--preload"] * (command == "get"), "--warmup", "100ms", "--duration", f"{seconds}s")
        tally = Tally(round(found["throughput"] * seconds), seconds)
        tally.errors.update({kind: error["count"] for kind, error in found["errors"].items()})
        return tally
    return run


class Dynamo:
    """A client of the DynamoDB frontend. `http.client` would take more processor time than the store."""

    def __init__(self, address):
        self.socket = resp.connect(address)
        self.replies = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.replies.close()
        self.socket.close()

    def call(self, operation, **request):
        """Returns the kind of error, or None, and the body of the reply."""
        body = json.dumps(request)
        head = f"POST / HTTP/1.1\r\nHost: bench\r\nX-Amz-Target: DynamoDB_20120810.{operation}\r\nContent-Length: {len(body)}"
        self.socket.sendall(f"{head}\r\n\r\n{body}".encode())
        head = b"".join(itertools.takewhile(bytes.strip, self.replies))
        if not (length := re.search(rb"(?i)\ncontent-length: *(\d+)", head)):
            raise Failure(f"{operation}: a reply without a length: {head}")
        reply = json.loads(self.replies.read(int(length[1])))
        return None if head.split()[1] == b"200" else reply["__type"].split("#")[-1], reply

    def ask(self, operation, **request):
        """The body of the reply. Raises an error reply."""
        error, reply = self.call(operation, **request)
        if error:
            raise Failure(f"{operation}: {reply}")
        return reply


def create_tables(cluster, is_split):
    """Creates `ledger`, and `indexed` with its index. The cuts divide `ledger`, and separate `indexed` from its index."""
    def schema(name):
        return [{"AttributeName": name, "KeyType": "HASH"}]

    def create(name, *attributes, **more):
        definitions = [{"AttributeName": one, "AttributeType": "S"} for one in attributes]
        dynamo.ask("CreateTable", TableName=name, KeySchema=schema("pk"), AttributeDefinitions=definitions,
                   BillingMode="PAY_PER_REQUEST", **more)

    def split(key):
        """Returns the ids that the new range and its replicas got."""
        right = cluster.ctl("range", "split", "--raw-key", key)["right"]
        return [right["id"], *(replica["id"] for replica in right["replicas"])]

    # Tables, indexes, ranges and replicas take their ids from one counter. So two splits show the ids of the tables.
    first_id = max(split("4000000001")) + 1 if is_split else None
    with Dynamo(cluster.nodes[0].dynamo) as dynamo:
        create("ledger", "pk")
        index = {"IndexName": "by_label", "KeySchema": schema("label"), "Projection": {"ProjectionType": "ALL"}}
        create("indexed", "pk", "label", GlobalSecondaryIndexes=[index])
    if is_split:
        # model/dynamo/src/keys.rs has the layout: 0x40, the id of the table or index, a hash of two bytes.
        if (next_id := min(split(f"40{first_id + 2:08x}"))) != first_id + 3:
            raise Failure(f"{cluster.name}: the tables' ids are unknown: three of {first_id} to {next_id - 1}")
        for n in range(1, TABLE_RANGES):
            split(f"40{first_id:08x}{(n << 16) // TABLE_RANGES:04x}")


def increment(table, key, label=None):
    """The update that adds 1 to the item's `n`."""
    return {
        "TableName": table, "Key": {"pk": {"S": key}},
        "UpdateExpression": "ADD n :one" + " SET label = :label" * bool(label),
        "ExpressionAttributeValues": {":one": {"N": "1"}} | ({":label": {"S": label}} if label else {}),
    }


def hot_and_cold(dynamo, name):
    return dynamo.call("TransactWriteItems", TransactItems=[{"Update": increment("ledger", key)} for key in ("hot", name)])


def hot_with_index(dynamo, name):
    """Each update moves the item's entry in the index."""
    return dynamo.call("UpdateItem", **increment("indexed", "hot", label=name))


def hot_item(table, request):
    """Clients at all frontends repeat `request`, each time with a new name. The hot item must have counted each success."""
    numbers = itertools.count()

    def client(address, until):
        tally = Tally()
        with Dynamo(address) as dynamo:
            while time.monotonic() < until:
                error, _ = request(dynamo, f"cold{next(numbers)}")
                tally.extend(Tally(jobs=1)) if error is None else tally.errors.update([error])
        return tally

    def count(address):
        with Dynamo(address) as dynamo:
            reply = dynamo.ask("GetItem", TableName=table, Key={"pk": {"S": "hot"}}, ConsistentRead=True)
        return int(reply["Item"]["n"]["N"]) if "Item" in reply else 0

    def run(cluster, seconds):
        addresses = list(itertools.islice(itertools.cycle(store.dynamo for store in cluster.running), DYNAMO_CLIENTS))
        before, tally, began = count(addresses[0]), Tally(), time.monotonic()
        with concurrent.futures.ThreadPoolExecutor(len(addresses)) as pool:
            for one in pool.map(client, addresses, itertools.repeat(began + seconds)):
                tally.extend(one)
        tally.seconds = time.monotonic() - began
        if not tally.jobs <= (counted := count(addresses[0]) - before) <= tally.jobs + tally.errors.total():
            raise Failure(f"{cluster.name}: {tally.jobs} updates of `{table}` succeeded, but the item has counted {counted}")
        return tally
    return run


LOADS = {
    "incrs": Load(f"INCR, one client, pipeline {DEPTH}", pipeline_of_one_client()),
    "scripts": Load(f"a script on one key, one client, pipeline {DEPTH}", pipeline_of_one_client(ONE_KEY)),
    "scripts2": Load(f"a script on two keys, one client, pipeline {DEPTH}", pipeline_of_one_client(TWO_KEYS, keys=2)),
    "sets": Load("SET, 20 clients, pipeline 16", pipelines_of_bench("set")),
    "gets": Load("GET, 20 clients, pipeline 16", pipelines_of_bench("get")),
    "transact": Load("TransactWriteItems, a hot and a cold item", hot_item("ledger", hot_and_cold), is_dynamo=True),
    "indexed": Load("UpdateItem, a hot item with an index", hot_item("indexed", hot_with_index), is_dynamo=True),
}
