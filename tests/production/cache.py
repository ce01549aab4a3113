"""`maxmemory` and its policies, on a cluster whose three stores each lead a range."""

import subprocess
import sys
import time
from pathlib import Path

import redis

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import BINARY, Cluster, create_table, items, put, refused, run, until  # noqa: E402

LIMIT, VALUE = 2 << 20, "x" * 1000


def fill(client, prefix, count, **options):
    for first in range(0, count, 100):
        with client.pipeline(transaction=False) as batch:
            for n in range(first, min(first + 100, count)):
                batch.set(f"{prefix}{n}", VALUE, **options)
            batch.execute()


def left(client, prefix, count):
    return client.exists(*(f"{prefix}{n}" for n in range(count)))


def used(client):
    return client.info("memory").get("used_memory_dataset")


def settled(cluster, limit=LIMIT):
    """Waits until all stores have heard the same sum, within the limit."""
    def agreed():
        sums = {used(cluster.redis(n)) for n in range(3)}
        return len(sums) == 1 and None not in sums and max(sums) <= limit and sums
    return max(until("the data is within the limit", agreed))


def is_full(client, key="one more"):
    try:
        client.set(key, 1)
    except redis.OutOfMemoryError:
        return True
    return False


def begin(cluster, policy):
    client = cluster.redis()
    client.flushall()
    client.config_set("maxmemory-policy", policy)
    settled(cluster, 0)
    return client


def settings(cluster):
    client = cluster.redis()
    assert client.config_get("maxmemory*") | {"maxmemory": "0", "maxmemory-policy": "noeviction"} == client.config_get("maxmemory*")
    refused("memory value", client.config_set, "maxmemory", "1 ton")
    refused("allkeys-lru", client.config_set, "maxmemory", "1gb", "maxmemory-policy", "lru")
    assert '"1tb"' in cluster.ask("ctl config set maxmemory 1tb", 1)
    assert client.config_get("maxmemory") == {"maxmemory": "0"} and used(client) is None
    assert cluster.ask("ctl config set maxmemory 2mb")["value"] == str(LIMIT)
    assert cluster.redis(1).info("memory")["maxmemory"] == LIMIT


def counting(cluster):
    """The count is exact, whatever replaces what, and a new leader arrives at the same."""
    client = begin(cluster, "noeviction")
    for _ in range(3):
        fill(client, "k", 500)
    client.delete(*(f"k{n}" for n in range(100, 500)))
    expected = sum(len(f"k{n}") + len(VALUE) + 8 for n in range(100))
    until("all is counted", lambda: settled(cluster) == expected)
    for it in cluster.ask("ctl range list")[1:]:
        until("the transfer", lambda: cluster.ask(f"ctl range transfer-leader {it['id']} {it['leader'] % 3 + 1}"))
    client.delete("k0")
    until("all is counted again", lambda: settled(cluster) == expected - len("k0") - len(VALUE) - 8)


def noeviction(cluster):
    client = begin(cluster, "noeviction")
    client.rpush("{jobs}waiting", "job")
    client.function_load("#!lua name=full\nredis.register_function{function_name='add', flags={'allow-oom'}, "
                         "callback=function(keys) return redis.call('rpush', keys[1], 'last') end}")
    refused("OutOfMemoryError", fill, client, "k", 100_000)
    until("all ranges refuse", lambda: all(used(cluster.redis(n)) > LIMIT for n in range(3)))
    refused("OutOfMemoryError", client.eval, "redis.call('set', KEYS[1], 1)", 1, "new")
    refused("OutOfMemoryError", client.mset, {f"new{n}": 1 for n in range(20)})
    refused("OutOfMemoryError", client.set, "new", "x" * 1_000_000)
    assert client.eval("return redis.call('strlen', KEYS[1])", 1, "k0") == len(VALUE)
    assert left(client, "k", 2000) == 2000 and not client.keys("new*") and client.info("stats")["evicted_keys"] == 0
    # A script that has written goes on, or it would lose the job.
    assert client.eval("return redis.call('rpush', KEYS[2], redis.call('lpop', KEYS[1]))", 2, "{jobs}waiting", "{jobs}active") == 1
    assert client.eval("redis.call('zrem', KEYS[1], 'none') return redis.call('zadd', KEYS[1], 1, 'a')", 1, "{jobs}limit") == 1
    assert client.eval("#!lua flags=allow-oom\nreturn redis.call('rpush', KEYS[1], 'more')", 1, "{jobs}active") == 2
    assert client.fcall("add", 1, "{jobs}active") == 3 and client.rename("{jobs}active", "{jobs}aside")
    client.delete(*client.keys("k*"))
    # Each store has its own estimate.
    until("there is room", lambda: not is_full(client) and not is_full(client, "large"))
    # A value that has begun to arrive is taken whole.
    client.set("large", "x" * 4 * LIMIT)
    until("it counts", lambda: is_full(client))


def lru(cluster):
    client, dynamo = begin(cluster, "allkeys-lru"), cluster.dynamo()
    create_table(dynamo, "orders")
    for n in range(20):
        put(dynamo, "orders", n, n)
    client.config_set("notify-keyspace-events", "Ee")
    events = cluster.redis(2).pubsub(ignore_subscribe_messages=True)
    events.subscribe("__keyevent@0__:evicted")
    client.rpush("list", *[VALUE] * 300)
    client.set("large", "x" * 300_000)
    fill(client, "hot", 50)
    for turn in range(20):
        fill(client, f"cold{turn}:", 300)
        # Longer than a tick of the clock of access statistics.
        time.sleep(0.15)
        client.mget([f"hot{n}" for n in range(50)])
        settled(cluster, LIMIT * 1.1)
    assert settled(cluster) > LIMIT * 0.7
    assert left(client, "hot", 50) == 50 and left(client, "cold0:", 300) < 30 and not client.exists("list", "large")
    assert client.object("idletime", "hot0") < 3600 and len(items(dynamo, "orders")) == 20
    until("evicted_keys says so", lambda: all(cluster.redis(n).info("stats")["evicted_keys"] == 6052 - client.dbsize() for n in range(3)))
    gone = until("an event comes", lambda: events.get_message(timeout=1))["data"]
    assert not client.exists(gone)
    client.config_set("notify-keyspace-events", "")

    # A lower limit takes effect without writes, also when a store has gone.
    cluster.nodes[2].kill()
    client.config_set("maxmemory", LIMIT // 4)
    until("the data shrinks", lambda: client.dbsize() < LIMIT // 4 // len(VALUE) and used(client) <= LIMIT // 4)
    cluster.start(cluster.nodes[2])
    client.config_set("maxmemory", LIMIT)


def lfu(cluster):
    client = begin(cluster, "allkeys-lfu")
    fill(client, "often", 50)
    for _ in range(200):
        client.mget([f"often{n}" for n in range(50)])
    fill(client, "once", 5000)
    settled(cluster)
    assert left(client, "often", 50) == 50 and client.object("freq", "often0") > 7


def queue_beside_cache(cluster):
    """A store that has nothing to evict takes writes, since another one makes room."""
    client = begin(cluster, "volatile-lru")
    # These tags lie in the first range and in the last.
    ranges = cluster.ask("ctl range list")[1:]
    for store, it in enumerate([ranges[0], ranges[-1]], 1):
        until("the transfer", lambda: cluster.ask(f"ctl range transfer-leader {it['id']} {store}"))
    fill(client, "{b}job", 100)
    fill(client, "{a}cached", 2200, ex=1_000)
    settled(cluster)
    client.set("{b}large", "x" * (LIMIT - settled(cluster) + 10_000))
    assert not is_full(client, "{b}next")
    settled(cluster)
    assert left(client, "{b}job", 100) == 100


def volatile(cluster):
    client = begin(cluster, "volatile-ttl")
    fill(client, "kept", 1000)
    fill(client, "late", 100, ex=100_000)
    fill(client, "soon", 1500, ex=1_000)
    settled(cluster)
    assert left(client, "kept", 1000) == 1000 and left(client, "late", 100) == 100
    # Then nothing is left to evict.
    refused("OutOfMemoryError", fill, client, "more", 100_000)
    assert left(client, "kept", 1000) == 1000
    client.config_set("maxmemory", 0)
    until("there is no limit", lambda: not is_full(client))


def own_bounds(cluster):
    """A cache evicts, a small database refuses, and the third one notices neither."""
    cache, small, queue = (cluster.redis(db, db) for db in range(3))
    cache.flushall()
    for settings in "0 maxmemory=1mb policy=allkeys-lru", "1 maxmemory=100kb policy=noeviction", "2 policy=noeviction":
        cluster.ask(f"ctl database set {settings}")
    shown = [(it["maxmemory"], it["maxmemory_policy"]) for it in (client.info("memory") for client in (cache, small, queue))]
    assert shown == [(1 << 20, "allkeys-lru"), (100 << 10, "noeviction"), (0, "noeviction")], shown
    refused("OutOfMemoryError", fill, small, "k", 100_000)
    kept = small.dbsize()
    fill(queue, "lock", 2000, ex=1_000)
    fill(cache, "k", 4000)
    assert settled(cluster, 1 << 20) > 0.7 * (1 << 20)
    assert small.dbsize() == kept and queue.dbsize() == 2000
    status = subprocess.run([BINARY, "ctl", "status", "--endpoints", cluster.endpoints], capture_output=True, text=True)
    assert "database 1 takes more" in status.stdout, status


def main():
    cluster = Cluster("n", 3)
    # The leaders stay where the test puts them.
    for scheduler in "leader-balance", "hot-leader-spread", "slow-store-relief", "range-split", "range-gather", "range-merge":
        cluster.ask(f"ctl config set {scheduler} off")
    cluster.ask("ctl config set election-timeout 5s")
    for part in settings, counting, noeviction, lru, lfu, queue_beside_cache, volatile, own_bounds:
        print(part.__name__)
        part(cluster)


run(main)
