"""Turns a cache in database 0 over ten times, under splits and kills, and checks that database 1 suffers nothing.

    ./x compare turnover [MIB]

Five stores are 1 ms apart. The cache has MIB (default 16) under `allkeys-lru`. Each turn splits a range, and each second one kills a leader.
Meanwhile database 1 gets locks with a TTL, and jobs. It fails if one that was acknowledged is lost, or if a write there is refused.
"""
import collections
import concurrent.futures
import itertools
import os
import sys
import threading
import time

import resp
from lab import Failure, Lab
from report import table

TURNS, VALUE_BYTES, PIPELINE = 10, 4096, 32


def send(connection, commands):
    """The replies, with errors among them."""
    return connection.exchange(b"".join(resp.encode(*it) for it in commands), len(commands))[0]


def fill(address, turn, limit):
    with resp.Connection(address) as cache:
        numbers, written = itertools.count(), 0
        while written < limit:
            sets = [("SET", f"cache:{turn}:{next(numbers)}", os.urandom(VALUE_BYTES)) for _ in range(PIPELINE)]
            written += VALUE_BYTES * send(cache, sets).count(b"OK")


def work(address, ended):
    """The numbers of the acknowledged locks and jobs, and the errors."""
    acknowledged, errors = [], collections.Counter()
    with resp.Connection(f"{address}/1") as queue:
        for number in itertools.takewhile(lambda _: not ended.wait(0.005), itertools.count()):
            replies = send(queue, [("SET", f"lock:{number}", 1, "EX", 3600), ("RPUSH", "jobs", number)])
            errors.update(failed := [str(it) for it in replies if isinstance(it, resp.Error)])
            acknowledged += [] if failed else [number]
    return acknowledged, errors


def disturb(cluster, turn):
    """Returns the number of kills. The first store has the clients, and is spared."""
    cluster.ctl("range", "split", "--slot", 1500 * turn + 700)
    names = {it["id"]: it["redis_address"] for it in cluster.ctl("store", "list")}
    # The last range has database 1.
    leaders = [names.get(it["leader"]) for it in cluster.ranges()][::-1 if turn % 4 else 1]
    victims = [store for address in leaders for store in cluster.nodes[1:] if store.redis == address][:turn % 2]
    for store in victims:
        store.kill()
        time.sleep(2)
        cluster.start(store)
    cluster.wait("the cluster is healthy", lambda: cluster.is_healthy() and cluster.serves())
    return len(victims)


def main(mib=16):
    with concurrent.futures.ThreadPoolExecutor(2) as pool, Lab(rtt_ms=1) as lab:
        cluster, ended, kills = lab.cluster("turnover"), threading.Event(), 0
        address = cluster.addresses[0]
        cluster.ctl("database", "set", 0, f"maxmemory={mib}mb", "policy=allkeys-lru")
        fill(address, "first", mib << 20)
        worker = pool.submit(work, address, ended)
        for turn in range(TURNS):
            filler = pool.submit(fill, address, turn, mib << 20)
            kills += disturb(cluster, turn)
            filler.result()
        ended.set()
        acknowledged, errors = worker.result()
        with resp.Connection(address) as cache, resp.Connection(f"{address}/1") as queue:
            size = cache.ask("DBSIZE") * VALUE_BYTES / (mib << 20)
            jobs, locks = set(queue.ask("LRANGE", "jobs", 0, -1)), set(queue.ask("KEYS", "lock:*"))
    lost = sum(b"%d" % it not in jobs or b"lock:%d" % it not in locks for it in acknowledged)
    row = [kills, f"{size:.2f}", len(acknowledged), lost, errors.total()]
    print(table(["kills", "cache ÷ maxmemory at the end", "locks and jobs", "lost", "errors"], [list(map(str, row))]))
    if lost or errors:
        raise Failure(f"{lost} are lost; errors: {dict(errors)}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:2]))
