"""Measures whether collections get slower while their members change.

    ./x compare ages [CHANGES]

Each case repeats a few commands on one store, until CHANGES elements (default 1,000,000) have gone through a collection. The
result is the store's processor time for each repetition, at first and at the end.
"""
import sys

import resp
from lab import Lab
from report import table

WARM_UP, MEASURED, LARGE, PIPELINE = 2_000, 20_000, 60_000, 200
# The commands of repetition n. The set of 600 is too large for one record.
CASES = {
    "a sliding window of 50 hits": lambda n: [f"ZREMRANGEBYSCORE window -inf {n - 50}", f"ZADD window {n} hit{n}", "ZCARD window"],
    "a set of 20": lambda n: [f"SADD online user{n}", f"SREM online user{n - 20}", "SMEMBERS online"],
    "a set of 600": lambda n: [f"SADD crowd user{n}", f"SREM crowd user{n - 600}"] + ["SMEMBERS crowd"] * (n % 20 == 0),
    "a hash of 20": lambda n: [f"HSET fields f{n} {n}", f"HDEL fields f{n - 20}", "HGETALL fields"],
    "a queue of 60,000 in a sorted set": lambda n: [f"ZADD jobs {n} job{n}", "ZPOPMIN jobs"],
    "a hash of 60,000, read in pages":
        lambda n: [f"HSET large {field(n)} {n}", f"HDEL large {field(n - LARGE)}"] + ["HSCAN large 0 COUNT 1000"] * (n % 100 == 0),
}


def field(n):
    return f"f{n * 7919 % 1_000_003}"


def repeat(cluster, case, numbers):
    """Returns the store's processor time for each repetition, in µs."""
    before = cluster.cpu_seconds()
    with resp.Connection(cluster.addresses[0]) as client:
        for first in range(0, len(numbers), PIPELINE):
            client.pipeline([command.split() for n in numbers[first:first + PIPELINE] for command in case(n)])
    return (cluster.cpu_seconds() - before) / max(len(numbers), 1) * 1e6


if __name__ == "__main__":
    changes, rows = max(int(sys.argv[1]), MEASURED) if len(sys.argv) > 1 else 1_000_000, []
    bounds = [LARGE + WARM_UP + n for n in (-WARM_UP, 0, MEASURED, changes, changes + MEASURED)]
    with Lab() as lab:
        cluster = lab.cluster("ages", stores=1)
        repeat(cluster, lambda n: [f"ZADD jobs {n} job{n}", f"HSET large {field(n)} {n}"], range(LARGE))
        for title, case in CASES.items():
            _, first, _, last = (repeat(cluster, case, range(*phase)) for phase in zip(bounds, bounds[1:]))
            rows.append([title, f"{first:.0f} µs", f"{last:.0f} µs", f"{last / first:.2f}"])
    print(table(["collection", "at first", "at the end", "ratio"], rows))
