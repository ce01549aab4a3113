"""Restores random points of a run under faults into a cluster of another size, and checks that each is one moment."""

import bisect
import itertools
import os
import random
import signal
import time

from clusters import Clients, Cluster, create_table, index, items, put, run, until, wait_for_table

ACCOUNTS = [f"account-{n}" for n in range(12)]
TRANSFER = "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])"
LINKS = [f"link-{n}" for n in range(7)]
ELEMENTS = 3_000
# The clock of restore points is the median of the nodes' clocks, which they measure over the network.
CLOCKS_MS = 100
SEED = int(os.environ.get("RANGEKV_FIRST_SEED", 1))
# The clients' threads share one generator in any order, so faults and points have their own.
CLIENTS, DRAW = random.Random(SEED), random.Random(SEED + 1)


class Load:
    """Clients of a cluster. Each request goes through another node."""

    def __init__(self, cluster):
        self.redis = [cluster.redis(n) for n in range(len(cluster.nodes))]
        self.dynamo = [cluster.dynamo(n, attempts=1) for n in range(len(cluster.nodes))]
        self.turn, self.numbers = itertools.count(), itertools.count(1)
        # When each number of the chain was first sent, and when it was acknowledged.
        self.sent_ms, self.acknowledged_ms = [], []

    def transfer(self):
        CLIENTS.choice(self.redis).eval(TRANSFER, 2, *CLIENTS.sample(ACCOUNTS, 2), CLIENTS.randrange(1, 50))

    def chain(self):
        """Writes n, and only then n + 1, to another key through another node. A late copy of a write changes nothing."""
        n = len(self.acknowledged_ms)
        self.sent_ms += [time.time() * 1000] * (len(self.sent_ms) == n)
        self.redis[next(self.turn) % len(self.redis)].zadd(LINKS[n % len(LINKS)], {"n": n}, gt=True)
        self.acknowledged_ms.append(time.time() * 1000)

    def large(self):
        """Both take several entries of a log."""
        n, client = next(self.numbers), CLIENTS.choice(self.redis)
        client.set("large", b"%08d" % n * 100_000)
        client.hset("wide", mapping=dict.fromkeys(range(ELEMENTS), n))
        time.sleep(0.3)

    def item(self):
        put(CLIENTS.choice(self.dynamo), "things", CLIENTS.randrange(300), next(self.numbers))


def holders_of(one):
    return {replica["store"] for replica in one["replicas"]}


def disturb(cluster, clients, rounds):
    """Kills the log shipper's node, pauses others, and splits, merges and moves ranges."""
    stores = {it["id"]: it["name"] for it in cluster.ask("ctl store list")}
    for n in range(rounds):
        tried = [cluster.begin(f"ctl range split --slot {DRAW.randrange(1, 16_000)}")]
        clients.wait(3)
        if n % 2 == 0:
            store = until("a node runs the backup", lambda: cluster.backup().get("store"))
            victim = next(node for node in cluster.nodes if node.name == stores[store])
            victim.kill()
            clients.wait(3)
            cluster.start(victim)
        else:
            victim = DRAW.choice(cluster.nodes)
            victim.process.send_signal(signal.SIGSTOP)
            time.sleep(2)
            victim.process.send_signal(signal.SIGCONT)
        tried[0].wait()
        ranges = until("all ranges are known", lambda: (found := cluster.ask("ctl range list")[1:])[2:] and found)
        lefts = [left["id"] for left, right in zip(ranges, ranges[1:]) if holders_of(left) == holders_of(right)]
        tried += [cluster.begin(f"ctl range merge {left}") for left in lefts[:1]]
        moved = DRAW.choice(ranges)
        holders = holders_of(moved)
        for spare in stores.keys() - holders:
            tried.append(cluster.begin(f"ctl range move {moved['id']} {min(holders)} {spare}"))
        print("split, merge, move:", [process.wait() for process in tried])
        clients.wait(3)
        cluster.wait_for_point()


def check_point(cluster, load, point_ms):
    client, tables = cluster.redis(DRAW.randrange(len(cluster.nodes))), cluster.dynamo()
    assert sum(int(value or 0) for value in client.mget(ACCOUNTS)) == 0
    links = sorted(int(client.zscore(link, "n")) for link in LINKS)
    assert links == list(range(links[0], links[0] + len(LINKS))), links
    least = bisect.bisect(load.acknowledged_ms, point_ms - CLOCKS_MS) - 1
    assert least <= links[-1] < bisect.bisect(load.sent_ms, point_ms + CLOCKS_MS), (least, links)
    large, wide = client.get("large"), client.hvals("wide")
    assert large == large[:8] * 100_000 and wide == wide[:1] * ELEMENTS
    names = [it["IndexName"] for it in wait_for_table(tables, "things")["GlobalSecondaryIndexes"]]
    # Writes after the restore reach the indexes too.
    for key in range(290, 310):
        put(tables, "things", key, -key)
    expected = items(tables, "things")
    for name in names:
        assert items(tables, "things", IndexName=name) == expected, name
    return f"link {links[-1]}, {len(expected)} items, indexes {names}"


def empty(cluster):
    cluster.redis().flushall()
    cluster.dynamo().delete_table(TableName="things")
    until("the table is gone", lambda: not cluster.dynamo().list_tables()["TableNames"])


def check(rounds, points):
    source = Cluster("a", 4, "--backup-to archive")
    until("transactions may cross ranges", lambda: source.ask("ctl config set range-gather off"))
    create_table(source.dynamo(), "things")
    load = Load(source)
    with Clients(load.transfer, load.transfer, load.chain, load.large, load.item) as clients:
        clients.wait(len(LINKS))
        source.wait_for_point()
        began_ms = time.time() * 1000
        source.dynamo().update_table(TableName="things", AttributeDefinitions=[{"AttributeName": "b", "AttributeType": "N"}],
                                     GlobalSecondaryIndexUpdates=[{"Create": index("by-b", "b")}])
        disturb(source, clients, rounds)
        ended_ms = time.time() * 1000
    source.wait_for_point()
    print(f"{clients.done} requests, {len(clients.failed)} failed")
    for node in source.nodes:
        node.kill()
    print(source.ask("backup verify --deep --scratch . --from archive"))
    destination = Cluster("b", 3)
    for _ in range(points):
        at_ms = DRAW.uniform(began_ms, ended_ms)
        point_ms = destination.ask(f"restore --from archive --at @{at_ms / 1000:.3f}")["point_ms"]
        assert point_ms <= at_ms + 1
        print(f"{(point_ms - began_ms) / 1000:5.1f} s, {at_ms - point_ms:.0f} ms early: {check_point(destination, load, point_ms)}")
        empty(destination)


if __name__ == "__main__":
    run(lambda: check(rounds=2, points=3))
