"""The load on a database under `maxmemory`, whose keys need several times that space."""

import collections
import math
import random
import re
import time

import redis

import contents
from clusters import until
from contents import CACHE_DB
from secured import RELEASE

LIMIT_BYTES, VALUE_BYTES, KEYS, BATCH = 2_000_000, 1_000, 8_000, 100
TTL_MS = 500
# Keys expire by the nodes' common clock, which they measure over the network.
CLOCKS_MS = 500


class Cache:
    """A client that knows which values each key may have. A miss is always right. A value holds its batch's number and its expiry."""

    def __init__(self, cluster):
        cluster.order(f"database set {CACHE_DB} name=cache maxmemory={LIMIT_BYTES} policy=allkeys-lru", RELEASE)
        cluster.order(f"range split --db {CACHE_DB} --slot 8000", RELEASE)
        self.second_range = max(it["id"] for it in cluster.ranges())
        self.random = random.Random(2)
        self.redis = [contents.commands(node, CACHE_DB, redis.Redis).__self__ for node in cluster.nodes]
        # A write without an answer may take effect at any later time.
        self.latest, self.unanswered = {}, collections.defaultdict(set)
        self.batch, self.written, self.hits, self.peak_bytes = 0, 0, 0, 0

    def use(self):
        time.sleep(0.1)
        self.write(self.random.choice(self.redis))
        self.read(self.random.choice(self.redis))

    def write(self, client):
        """Of ten writes, one deletes its key, and three set an expiry."""
        self.batch += 1
        pipeline, values = client.pipeline(transaction=False), {}
        for n, key in enumerate(self.random.sample(range(KEYS), BATCH)):
            expiry_ms = int(time.time() * 1000) + TTL_MS if n % 10 < 3 else None
            values[key] = f"{self.batch} {expiry_ms or math.inf}".encode()
            if n % 10 == 9:
                values[key] += b" deleted"
                pipeline.delete(key)
            else:
                pipeline.set(key, values[key].ljust(VALUE_BYTES), pxat=expiry_ms)
            self.unanswered[key].add(values[key])
        pipeline.execute()
        for key, value in values.items():
            self.unanswered[key].remove(value)
        self.latest |= values
        self.written += BATCH

    def read(self, client):
        pipeline, keys, now_ms = client.pipeline(transaction=False), self.random.sample(range(KEYS), BATCH), time.time() * 1000
        for key in keys:
            pipeline.get(key)
        for key, value in zip(keys, pipeline.execute()):
            if value := value and value.rstrip():
                assert value == self.latest.get(key) or value in self.unanswered[key], f"{key} is {value}, and not {self.latest.get(key)}"
                assert now_ms < float(value.split()[1]) + CLOCKS_MS, f"{key} is {value} at {now_ms}"
                self.hits += 1
        self.peak_bytes = max(self.peak_bytes, client.dbsize() * VALUE_BYTES)

    def check(self, clients, leader):
        """After writes of more than its limit, the cache has evicted and expired keys, has had hits, and is near that limit."""
        client = leader.redis()
        stats, hits, call = client.info("stats"), self.hits, contents.commands(leader, CACHE_DB)
        clients.wait(LIMIT_BYTES // VALUE_BYTES // BATCH * 3 // 2)
        assert self.hits > hits
        for name in "evicted_keys", "expired_keys":
            until(f"{name} rises", lambda: client.info("stats")[name] > stats[name])

        def is_near():
            reported = int(re.search(rb"used_memory:(\d+)", call("INFO", "memory"))[1])
            sizes = reported, call("DBSIZE") * VALUE_BYTES
            assert all(0.75 < size / LIMIT_BYTES < 1.15 for size in sizes), sizes
            return reported

        print(f"the cache has {until('the cache is near its limit', is_near)} bytes under {leader.name}")

    def check_restored(self, node, earlier):
        """A restored cache lacks the evicted keys, and has no value from before `earlier`, which is a copy of `latest`."""
        call = contents.commands(node, CACHE_DB)
        keys = call("KEYS", "*")
        assert 0.25 < len(keys) * VALUE_BYTES / LIMIT_BYTES < 2, len(keys)
        for key, value in zip(map(int, keys), map(bytes.rstrip, call("MGET", *keys))):
            then = earlier.get(key, b"0")
            assert value == then or int(value.split()[0]) > int(then.split()[0]) or value in self.unanswered[key], (key, value, then)
