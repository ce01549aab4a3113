"""Measures small databases beside a large one, and on an empty cluster.

    ./x compare databases [MEGABYTES]

Two clusters of five stores, 1 ms apart, take turns. One has MEGABYTES in database 0 (default 5000), which each replica takes on disk.
Database 1 has the queues of BullMQ and Sidekiq, by clients that replay the libraries. Database 2 has 1,000 hashes.
"""
import collections
import statistics
import sys
import time
import types

import layouts
import resp
from lab import Failure, Lab, require_disk, rotated
from libraries import Libraries
from replay import Replay
from report import table
from runner import Runner
from workloads import WORKLOADS

ROUNDS, SECONDS, CLIENTS, KEYS = 8, 1.5, 16, 1000
QUEUES = [WORKLOADS[name] for name in ("bullmq-add", "bullmq-process", "sidekiq")]
# The spans of databases 0 to 2 (model/src/database.rs), in hexadecimal as `ctl range list` has its bounds.
SPANS = [("200000", "204000"), ("20404000", "20408000"), ("20408000", "2040c000")]


def scan(client):
    cursor, keys = client.ask("SCAN", 0, "COUNT", 100)
    while cursor != b"0":
        cursor, more = client.ask("SCAN", cursor, "COUNT", 100)
        keys += more
    return len(set(keys))


def index(client):
    client.ask("FT.CREATE", "numbers", "SCHEMA", "n", "NUMERIC")
    return client.ask("FT.SEARCH", "numbers", "*", "LIMIT", 0, 0)[0]


def time_commands(address):
    """Yields names and milliseconds."""
    with resp.Connection(f"{address}/2") as client:
        client.pipeline([("HSET", f"hash:{n}", "n", n) for n in range(KEYS)])
        for name, run, expected in [
            ("SCAN to the end", lambda: scan(client), KEYS),
            ("KEYS", lambda: len(client.ask("KEYS", "*")), KEYS),
            ("DBSIZE", lambda: client.ask("DBSIZE"), KEYS),
            ("FT.CREATE and a search", lambda: index(client), KEYS),
            ("FLUSHDB", lambda: client.ask("FLUSHDB"), b"OK"),
        ]:
            began = time.monotonic()
            if (found := run()) != expected:
                raise Failure(f"{name}: {found} instead of {expected}")
            yield name, 1000 * (time.monotonic() - began)


def ranges_in(cluster, start, end):
    return [one for one in cluster.ranges() if one["start"] < end and (not one["end"] or start < one["end"])]


def far_address(cluster):
    """A frontend that leads no part of database 2, so that both clusters take the same round trips."""
    leaders = {one["leader"] for one in ranges_in(cluster, *SPANS[2])}
    return next(store["redis_address"] for store in cluster.ctl("store", "list") if store["id"] not in leaders)


def measure(runner, cluster):
    """Yields the names and values of one round. The queues come last: meanwhile the stores forget the flushed index."""
    for name, ms in time_commands(far_address(cluster)):
        yield f"{name}, ms", ms
    queues = types.SimpleNamespace(name=cluster.name, processes=cluster.processes, addresses=[f"{address}/1" for address in cluster.addresses])
    for workload in QUEUES:
        row = runner.measure(queues, workload, "fast", SECONDS)
        runner.wrong += [f"{workload.name} on {cluster.name}: {count} times {error}" for error, count in row["errors"].items()]
        yield f"{workload.name}, jobs a second", row["rate"]


def main(megabytes=5000):
    require_disk()
    with Libraries(1, QUEUES) as libraries, Lab(rtt_ms=1) as lab:
        runner = Runner(lab, libraries, Replay(CLIENTS), QUEUES)
        full = lab.cluster("full")
        layouts.grow(full, megabytes * 10**6)
        clusters, values = [lab.cluster("empty"), full], collections.defaultdict(lambda: {"empty": [], "full": []})
        for cluster in clusters:
            # A round to warm up.
            list(measure(runner, cluster))
            cluster.wait_until_at_rest()
        for number in range(ROUNDS):
            for cluster in rotated(clusters, number):
                for name, value in measure(runner, cluster):
                    values[name][cluster.name].append(value)
        ranges = [[f"ranges of database {db}", *(str(len(ranges_in(it, *span))) for it in clusters), ""] for db, span in enumerate(SPANS)]
    medians = [(name, *map(statistics.median, both.values())) for name, both in values.items()]
    rows = [[name, f"{alone:,.1f}", f"{beside:,.1f}", f"{beside / alone:.2f}"] for name, alone, beside in medians]
    print(table(["median", "empty cluster", f"beside {megabytes:,} MB", "beside ÷ empty"], rows + ranges))
    if runner.wrong:
        raise Failure("\n".join(runner.wrong))


if __name__ == "__main__":
    try:
        main(*map(int, sys.argv[1:2]))
    except Failure as failure:
        sys.exit(f"compare: {failure}")
