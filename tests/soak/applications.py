"""The soak's workloads. Each keeps a bounded set of data, and a model of what the cluster must hold.

A workload has one thread, and is the only writer of its keys. `step` makes one operation and checks its replies. `check` compares
all of the workload's data with the model. Both raise a `Failure` for a wrong answer.

A write of unknown outcome may take effect much later. So most writes carry a version, have no effect unless it is new, and are
repeated until they are answered. The model is then exact. The counters and the cache use plain writes, and their models have bounds.
"""
import collections
import random
import struct
import time

from clients import Ambiguous, Dynamo, Redis, Refused, until
from lab import Failure

MAXMEMORY_BYTES = 8 << 20


def expect(what, found, expected):
    if found == expected:
        return
    if isinstance(found, dict):
        keys = sorted(key for key in found.keys() | expected.keys() if found.get(key) != expected.get(key))[:5]
        found, expected = ({key: side.get(key) for key in keys} for side in (found, expected))
    raise Failure(f"{what}: found {found!r:.500}, expected {expected!r:.500}")


class Workload:
    """`share` is its part of all operations. A share of None means that it runs as often as it finds work."""

    protocol, database = Redis, 0

    def __init__(self, cluster, seed):
        self.name = type(self).__name__.lower()
        self.random = random.Random(f"{seed} {self.name}")
        self.client = self.protocol(cluster, random.Random(f"{seed} {self.name} stores"), self.database)

    def create(self):
        """Prepares the cluster, before any fault."""

    def check_restored(self):
        """As `check`, but in a cluster that was restored from the backup."""
        self.check()

    def expect_applied(self, what, is_applied):
        """A versioned write may find its own version only if an earlier attempt may have written it."""
        if not is_applied and not self.client.was_ambiguous:
            raise Failure(f"{what} has taken effect twice, or after it was refused")


class Counters(Workload):
    """No acknowledged INCR is lost, and none counts twice."""

    share, KEYS = 0.1, [f"counter:{n}" for n in range(200)]

    def __init__(self, *arguments):
        super().__init__(*arguments)
        # By key: the last value that was seen, and the increments of unknown outcome that it does not include.
        self.seen, self.ambiguous = collections.Counter(), collections.Counter()

    def step(self):
        key = self.random.choice(self.KEYS)
        try:
            self.observe(key, self.client.once("INCR", key), added=1)
        except Ambiguous:
            self.ambiguous[key] += 1
        except Refused:
            pass

    def check(self):
        for key, value in zip(self.KEYS, self.client.ask("MGET", *self.KEYS), strict=True):
            self.observe(key, int(value or 0), added=0)

    def observe(self, key, value, added):
        least, self.seen[key] = self.seen[key] + added, value
        if not least <= value <= least + self.ambiguous[key]:
            raise Failure(f"{key} is {value}, expected {least} to {least + self.ambiguous[key]}")
        self.ambiguous[key] -= value - least


class Queue(Workload):
    """The producer of a reliable queue. A job is a hash, and its id is in a list. The keys lie in several ranges."""

    share, BACKLOG_MAX = 0.1, 200
    ADD = """if tonumber(redis.call('GET', KEYS[1]) or 0) >= tonumber(ARGV[1]) then return 0 end
             redis.call('SET', KEYS[1], ARGV[1])
             redis.call('HSET', KEYS[2], 'data', ARGV[2])
             return redis.call('LPUSH', KEYS[3], ARGV[1])"""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        # The data of the unfinished jobs, by id. Only this thread adds jobs, and each consumer removes those that it has finished.
        self.last, self.unfinished = 0, {}

    def step(self):
        until("the backlog shrinks", lambda: len(self.unfinished) < self.BACKLOG_MAX)
        self.last += 1
        self.unfinished[self.last] = data = self.random.randbytes(200)
        added = self.client.ask("EVAL", self.ADD, 3, "queue:last", f"job:{self.last}", "queue:waiting", self.last, data)
        self.expect_applied(f"adding job {self.last}", added)

    def check(self):
        until(f"no job is lost, of {sorted(self.unfinished.copy())}", lambda: not self.unfinished)
        expect("the last job's id", int(self.client.ask("GET", "queue:last") or 0), self.last)
        expect("the keys of an empty queue", (self.client.keys("job:*") | self.client.keys("queue:*")) - {"queue:last"}, set())


class Consumer(Workload):
    """Moves jobs to a list of its own, and finishes them there. Each job must reach one consumer once, with its data."""

    share = None
    FINISH = """if redis.call('LREM', KEYS[1], 1, ARGV[1]) == 0 then return false end
                local data = redis.call('HGET', KEYS[2], 'data')
                redis.call('DEL', KEYS[2])
                return data or 'no data'"""

    def __init__(self, cluster, seed, queue, number):
        super().__init__(cluster, f"{seed} {number}")
        self.queue, self.active = queue, f"queue:active:{number}"

    def step(self):
        try:
            taken = self.client.once("BLMOVE", "queue:waiting", self.active, "RIGHT", "LEFT", 1)
        except (Refused, Ambiguous):
            taken = None
            time.sleep(0.05)
        # The list also has the jobs that a BLMOVE of unknown outcome has taken.
        active = self.client.ask("LRANGE", self.active, 0, -1)
        if taken and taken not in active:
            raise Failure(f"job {taken} was moved to {self.active}, which has {active}")
        for job in map(int, active):
            data = self.client.ask("EVAL", self.FINISH, 2, self.active, f"job:{job}", job)
            if (expected := self.queue.unfinished.pop(job, None)) is None:
                raise Failure(f"job {job} was delivered twice")
            self.expect_applied(f"finishing job {job}", data)
            expect(f"the data of job {job}", data or expected, expected)

    def check(self):
        """The producer checks the queue."""


class Cache(Workload):
    """Reads keys, and writes those that it misses. A hit is never stale, and eviction keeps the data near `maxmemory`."""

    share, VALUE_BYTES = 0.6, 32 << 10
    KEYS = 10 * MAXMEMORY_BYTES // VALUE_BYTES

    def __init__(self, *arguments):
        super().__init__(*arguments)
        # By key: the version that was acknowledged last, and those of unknown outcome.
        self.acknowledged, self.ambiguous = {}, collections.defaultdict(set)
        self.version = self.written_bytes = 0

    def create(self):
        # Only the cache's keys have a TTL, so the other workloads lose nothing.
        self.client.cluster.ctl("database", "set", self.database, f"maxmemory={MAXMEMORY_BYTES}", "policy=volatile-lru")

    def step(self):
        key = f"cache:{int(self.KEYS * self.random.random() ** 3)}"
        if self.read(key) and self.random.random() < 0.7:
            return
        self.version += 1
        try:
            self.client.once("SET", key, self.value(self.version), "EX", self.random.choice([5, 3600, 3600]))
            self.acknowledged[key] = self.version
            self.written_bytes += self.VALUE_BYTES
        except Ambiguous:
            self.ambiguous[key].add(self.version)
        except Refused:
            pass

    def check(self):
        # The keys are counted from outside: the cluster's own figure is not trusted.
        until("the cache is evicted", lambda: len(self.client.keys("cache:*")) * self.VALUE_BYTES < 1.25 * MAXMEMORY_BYTES)
        keys = sorted(self.client.keys("cache:*"))
        if self.written_bytes > 4 * MAXMEMORY_BYTES and len(keys) * self.VALUE_BYTES < MAXMEMORY_BYTES / 4:
            raise Failure(f"eviction has left only {len(keys)} keys")
        for key in keys[::10]:
            self.read(key)

    def read(self, key):
        if value := self.client.ask("GET", key):
            version = int.from_bytes(value[:8], "big")
            if version != self.acknowledged.get(key) and version not in self.ambiguous[key]:
                raise Failure(f"{key} has version {version}, expected {self.acknowledged.get(key)}")
            expect(f"the value of {key}", value, self.value(version))
        return value

    def value(self, version):
        """Random bytes, so that compression does not shrink the load on disks."""
        return version.to_bytes(8, "big") + random.Random(version).randbytes(self.VALUE_BYTES - 8)


class Table(Workload):
    """Items enter, change and leave the groups of a global secondary index. The index always equals the table."""

    share, protocol, ITEMS, GROUPS = 0.1, Dynamo, 300, 30
    TABLE, INDEX = {"TableName": "items"}, {"TableName": "items", "IndexName": "by-group"}

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.version, self.items = 0, {}

    def create(self):
        def key(name):
            return [{"AttributeName": name, "KeyType": "HASH"}]

        self.client.create_table(self.TABLE | {
            "KeySchema": key("id"),
            "AttributeDefinitions": [{"AttributeName": name, "AttributeType": "N"} for name in ("id", "grp")],
            "GlobalSecondaryIndexes": [{"IndexName": "by-group", "KeySchema": key("grp"), "Projection": {"ProjectionType": "ALL"}}],
        })

    def step(self):
        self.version += 1
        key, group = str(self.random.randrange(self.ITEMS)), {"N": str(self.random.randrange(self.GROUPS))}
        item = {"id": {"N": key}, "version": {"N": str(self.version)}} | ({"grp": group} if self.random.random() < 0.8 else {})
        answer = self.client.ask("PutItem", self.TABLE | {
            "Item": item, "ConditionExpression": "attribute_not_exists(id) OR version < :new",
            "ExpressionAttributeValues": {":new": item["version"]}, "ReturnValues": "ALL_OLD",
        })
        old, self.items[key] = self.items.get(key), item
        self.expect_applied(f"the put of item {key}", answer is not None)
        if answer is not None:
            expect(f"item {key} before its put", [answer.get("Attributes")], [old])
        query = self.INDEX | {"KeyConditionExpression": "grp = :group", "ExpressionAttributeValues": {":group": group}}
        self.compare(f"group {group['N']} of the index", "Query", query, lambda item: item.get("grp") == group)

    def check(self):
        self.compare("the table", "Scan", self.TABLE, lambda item: True)
        self.compare("the index", "Scan", self.INDEX, lambda item: "grp" in item)

    def compare(self, what, operation, parameters, belongs):
        found = self.client.items(operation, parameters)
        expected = {key: item for key, item in self.items.items() if belongs(item)}
        expect(what, {item["id"]["N"]: item for item in found}, expected)
        expect(f"the number of items in {what}", len(found), len(expected))


class Search(Workload):
    """Documents are replaced and deleted. Each version has a new word and a new vector, so the index must forget the old ones."""

    share, DOCUMENTS, TAGS = 0.1, 300, 30
    WRITE = """if tonumber(redis.call('GET', KEYS[1]) or 0) >= tonumber(ARGV[1]) then return 0 end
               redis.call('SET', KEYS[1], ARGV[1])
               if #ARGV == 1 then redis.call('DEL', KEYS[2]) else redis.call('HSET', KEYS[2], 'version', unpack(ARGV)) end
               return 1"""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        # The tag and the version of each document, by its key.
        self.version, self.documents = 0, {}

    def create(self):
        self.client.ask(*"FT.CREATE documents PREFIX 1 document: SCHEMA version NUMERIC tag TAG text TEXT".split(),
                        *"vector VECTOR HNSW 6 TYPE FLOAT32 DIM 16 DISTANCE_METRIC L2".split())

    def step(self):
        self.version += 1
        number, tag = self.random.randrange(self.DOCUMENTS), f"t{self.random.randrange(self.TAGS)}"
        key, fields = f"document:{{{number}}}", []
        self.documents.pop(key, None)
        if self.random.random() < 0.8:
            vector = struct.pack("<16f", *(self.random.random() for _ in range(16)))
            fields = ["tag", tag, "text", f"common word{self.version}", "vector", vector]
            self.documents[key] = tag, self.version
        written = self.client.ask("EVAL", self.WRITE, 2, f"version:{{{number}}}", key, self.version, *fields)
        self.expect_applied(f"the write of {key}", written)
        self.compare(f"@tag:{{{tag}}}", {key: it for key, it in self.documents.items() if it[0] == tag})

    def check(self):
        stored = {key: self.client.ask("HMGET", key, "tag", "version") for key in self.client.keys("document:*")}
        expect("the documents", {key: (tag.decode(), int(version)) for key, (tag, version) in stored.items()}, self.documents)
        self.compare("common", self.documents)
        self.compare(f"*=>[KNN {self.DOCUMENTS} @vector $origin]", self.documents, "PARAMS", 2, "origin", bytes(64), "DIALECT", 2)

    def compare(self, query, expected, *options):
        count, *rows = self.client.ask("FT.SEARCH", "documents", query, "RETURN", 2, "tag", "version", "LIMIT", 0, self.DOCUMENTS, *options)
        found = {key.decode(): dict(zip(fields[::2], fields[1::2])) for key, fields in zip(rows[::2], rows[1::2])}
        expect(f"the search for {query}", {key: (it[b"tag"].decode(), int(it[b"version"])) for key, it in found.items()}, expected)
        expect(f"the count of {query}", count, len(expected))
