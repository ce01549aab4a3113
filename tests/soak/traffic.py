"""The soak's heavy loads. They take the cluster near its limit, which the exact models of applications.py are too slow for.

Each load has a database or a table of its own, and `rangekv bench` sends its requests, in *pieces* of some seconds. A load
knows only how many requests have succeeded and how many have failed. `check` compares sums and sizes of the data with these counts.

At first all loads run together as fast as they can. The rates that they then reach are the cluster's *limit* for this mix.
From then on each load offers a fixed share of its limit, also while a fault lasts.
"""
import collections
import json
import subprocess
import time

from applications import Workload, expect
from clients import Ambiguous, Dynamo, Redis, Refused
from lab import RANGEKV, Failure

PIECE_SECONDS, MIB = 10, 1 << 20
# The effects of a fault end within so many checks.
CHECKS_OF_GRACE = 3
# The kinds of errors that `rangekv bench` itself reports.
BENCH_OUTCOMES = {"CONNECT": Refused, "CONNECTION": Ambiguous, "TIMEOUT": Ambiguous}


class Traffic(Workload):
    """`flags` are those of `rangekv bench`. Without `is_atomic`, a request may take effect although one of its commands is refused."""

    share, clients, is_atomic = None, 20, True

    def __init__(self, *arguments):
        super().__init__(*arguments)
        # In requests a second. A rate of None means as fast as the cluster answers.
        self.limit = self.rate = None
        # `unknown` counts the failed requests that may take effect, and `unacknowledged` those that are known to have done so.
        self.succeeded = self.unknown = self.unacknowledged = 0
        self.unknown_at_checks = collections.deque([0], maxlen=CHECKS_OF_GRACE)
        self.checks_missed, self.obstacle, self.is_restored = 0, "", False

    def step(self):
        addresses = [self.client.address(store) for store in self.client.cluster.running]
        addresses = [it for it in addresses if it not in self.obstacle]
        command = [RANGEKV, "bench", "--json", "--endpoints", ",".join(self.random.sample(addresses, len(addresses))),
                   "--database", self.database, "--clients", self.clients, "--seed", self.random.randrange(1 << 60), "--warmup", "0s",
                   "--duration", f"{PIECE_SECONDS}s", "--timeout", "5s", *(["--rate", self.rate] if self.rate else []), *self.flags.split()]
        done = subprocess.run(list(map(str, command)), capture_output=True, text=True)
        if not done.stdout:
            # A store has not answered, so no request was sent. The next piece leaves it out. A load that never starts fails by its low rate.
            self.obstacle = self.obstacle + done.stderr if len(addresses) > 1 else ""
            self.client.errors["no connection"] += 1
            time.sleep(0.2)
            return
        report, self.obstacle = json.loads(done.stdout), ""
        self.succeeded += report["succeeded"]
        for kind, error in report["errors"].items():
            self.client.errors[kind] += error["count"]
            if not (outcome := BENCH_OUTCOMES.get(kind.upper()) or self.client.outcome(kind, error["example"])):
                raise Failure(f"{error['count']} requests have got {kind}: {error['example']}")
            if outcome is Ambiguous or not self.is_atomic:
                self.unknown += error["count"]

    def expect_counted(self, what, count):
        """`count` must have risen by one with each request. A recent request of unknown outcome may have taken effect, too."""
        least, self.unacknowledged = self.succeeded + self.unacknowledged, count - self.succeeded
        most = least + self.unknown - self.unknown_at_checks[0]
        self.unknown_at_checks.append(self.unknown)
        if not least <= count <= most:
            raise Failure(f"{what} is {count}, expected {least} to {most}")

    def expect_size(self, keys, least, most):
        """A fault may hold expiry and eviction up, but not for several checks in a row. A restored cluster is checked only once."""
        self.checks_missed = 0 if least <= keys <= most else self.checks_missed + 1
        if self.checks_missed >= (1 if self.is_restored else CHECKS_OF_GRACE):
            raise Failure(f"{keys} keys are held, expected {least:.0f} to {most:.0f}")

    def check_restored(self):
        self.is_restored = True
        self.check()


class Sessions(Traffic):
    """New keys that expire. The expired ones don't pile up."""

    database, TTL_SECONDS = 1, 20
    flags = f"--keys {10 ** 12} --pipeline 4 -- SET session:__key__ __value__ EX {TTL_SECONDS}"

    def check(self):
        # `INFO` counts an expired key until it is removed.
        keys = int(self.client.ask("INFO", "keyspace").decode().partition(f"db{self.database}:keys=")[2].partition(",")[0] or 0)
        # All of them may expire before a restore has ended.
        self.expect_size(keys, 0 if self.is_restored else 1, 2 * self.TTL_SECONDS * self.limit)


class Pages(Traffic):
    """A cache whose keys would take a hundred times its limit. Eviction keeps up."""

    database, MAXMEMORY_BYTES = 2, 16 * MIB
    flags = "--keys 1600000 --distribution zipf --zipf-exponent 0.8 --value-size 1000 -- SET page:__key__ __value__" + " ; GET page:__other__" * 4

    def create(self):
        self.client.cluster.ctl("database", "set", self.database, f"maxmemory={self.MAXMEMORY_BYTES}", "policy=allkeys-lru")

    def check(self):
        self.expect_size(self.client.ask("DBSIZE"), 0.25 * self.MAXMEMORY_BYTES / 1000, 1.5 * self.MAXMEMORY_BYTES / 1000)


class Jobs(Traffic):
    """A queue with a backlog. Each request takes a job, adds one, and counts that. The light queue is the one that spans ranges."""

    database, BACKLOG, flags = 3, 5000, "-- MULTI ; RPOP {q}jobs ; LPUSH {q}jobs __value__ ; INCR {q}added ; EXEC"

    def create(self):
        self.client.ask("LPUSH", "{q}jobs", *range(self.BACKLOG))

    def check(self):
        expect("the backlog", len(self.client.ask("LRANGE", "{q}jobs", 0, -1)), self.BACKLOG)
        self.expect_counted("the number of added jobs", int(self.client.ask("GET", "{q}added") or 0))


class Leaderboard(Traffic):
    """Each request gives a player a point, and reads the player's rank and the top ten."""

    database, is_atomic = 4, False
    flags = "--keys 5000 -- ZREVRANGE board 0 9 WITHSCORES ; ZREVRANK board player:__key__ ; ZINCRBY board 1 player:__key__"

    def check(self):
        scores = [int(it) for it in self.client.ask("ZRANGE", "board", 0, -1, "WITHSCORES")[1::2]]
        expect("the order of the scores", scores, sorted(scores))
        self.expect_counted("the sum of the scores", sum(scores))


class Articles(Traffic):
    """Indexed hashes are overwritten and searched. The index has each hash once."""

    database, hashes = 5, 1
    flags = ("--keys 5000 --value-size 32 -- HSET article:__key__ author __other__ rank __number__ text __value__ ; "
             "FT.SEARCH articles @author:{__key__} LIMIT 0 3")

    def create(self):
        self.client.ask(*"FT.CREATE articles PREFIX 1 article: SCHEMA author TAG rank NUMERIC text TEXT".split())

    def check(self):
        # A request that has timed out may still add a hash.
        least = self.client.ask("DBSIZE")
        found = self.client.ask("FT.SEARCH", "articles", "@rank:[0 +inf]", "LIMIT", 0, 0)[0]
        if not self.hashes <= least <= found <= self.client.ask("DBSIZE"):
            raise Failure(f"the index has {found} of {least} hashes. The last check has seen {self.hashes}")
        self.hashes = least


class Orders(Traffic):
    """A table with a stream. Each request adds one to an item's number, and the stream has each change once and in order."""

    protocol, clients, TABLE = Dynamo, 5, {"TableName": "orders"}
    flags = "--protocol dynamodb --table orders --keys 1000 --command incr"

    def create(self):
        table = self.client.create_table(self.TABLE | {
            "KeySchema": [{"AttributeName": "pk", "KeyType": "HASH"}], "AttributeDefinitions": [{"AttributeName": "pk", "AttributeType": "S"}],
            "StreamSpecification": {"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"},
        })
        # The last sequence number that was read, by shard. And the number of each item, as the stream has told it.
        self.stream, self.read_to, self.streamed = {"StreamArn": table["LatestStreamArn"]}, {}, collections.Counter()

    def check(self):
        stored = self.check_restored()
        for item in self.new_images():
            key = item["pk"]["S"]
            self.streamed[key] += 1
            expect(f"the next change of {key} in the stream", int(item["n"]["N"]), self.streamed[key])
        expect("the changes that the stream lacks", dict(stored - self.streamed), {})

    def check_restored(self):
        """A backup has no records of streams. Returns the number of each item."""
        stored = collections.Counter({it["pk"]["S"]: int(it["n"]["N"]) for it in self.client.items("Scan", self.TABLE | {"ConsistentRead": True})})
        self.expect_counted("the sum of the items", stored.total())
        return stored

    def new_images(self):
        """The changes since the last call. Parents are listed before their children."""
        for shard in (it["ShardId"] for it in self.client.ask("DescribeStream", self.stream)["StreamDescription"]["Shards"]):
            start = {"ShardIteratorType": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": self.read_to[shard]} if shard in self.read_to else {}
            position = self.client.ask("GetShardIterator", self.stream | {"ShardId": shard, "ShardIteratorType": "TRIM_HORIZON"} | start)["ShardIterator"]
            while position and (page := self.client.ask("GetRecords", {"ShardIterator": position}))["Records"]:
                position, self.read_to[shard] = page.get("NextShardIterator"), page["Records"][-1]["dynamodb"]["SequenceNumber"]
                yield from (it["dynamodb"]["NewImage"] for it in page["Records"])


LOADS = Sessions, Pages, Jobs, Leaderboard, Articles, Orders
