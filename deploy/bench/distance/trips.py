"""Counts the round trips between stores that each kind of request takes.

The stores are so far apart here that nothing else takes a noticeable time. So a request's time, divided by that of a
round trip, is their number. The client is at a store that leads nothing. At the leader's own store it is one less.
"""
import statistics
import time

import resp
from lab import Lab

RTT_MS = 20
REPEATS = 7
# With two ranges, the keys with these tags lie in the first and in the second.
TAGS = ("{b}", "{a}")
CALLS = "for i = 1, ARGV[1] do redis.call('INCR', KEYS[1 + i % 2]) end"
# Each gets two keys, and returns the commands to send at once.
KINDS = {
    "GET": lambda a, _: [("GET", a)],
    "SET, INCR, LPUSH": lambda a, _: [("INCR", a)],
    "MGET": lambda a, b: [("MGET", a, b)],
    "MSET": lambda a, b: [("MSET", a, 1, b, 1)],
    "MULTI of two writes": lambda a, b: [("MULTI",), ("INCR", a), ("INCR", b), ("EXEC",)],
    "COPY": lambda a, b: [("COPY", a, b, "REPLACE")],
    "a script of 3 calls": lambda a, b: [("EVAL", CALLS, 2, a, b, 3)],
    "a script of 8 calls": lambda a, b: [("EVAL", CALLS, 2, a, b, 8)],
    "a script of 100 calls": lambda a, b: [("EVAL", CALLS, 2, a, b, 100)],
}
SINGLE_KEY = ("GET", "SET, INCR, LPUSH")


def measure():
    """A row for each kind, with its round trips in one range and across two. A kind with one key has no second figure."""
    with Lab(RTT_MS) as lab:
        cluster = lab.cluster("trips", flags=["--initial-ranges", 2])
        cluster.wait_until_at_rest(quiet_seconds=2)
        leading = set(cluster.placement().values())
        address = next(store["redis_address"] for store in cluster.ctl("store", "list") if store["id"] not in leading)
        with resp.Connection(address) as connection:
            def trips(kind, tags):
                times = []
                # New keys, so that no request waits for the locks of the one before.
                for number in range(REPEATS):
                    a, b = (f"{tag}{kind}:{tags}:{number}:{side}" for side, tag in enumerate(tags))
                    connection.ask("SET", a, 1)
                    began = time.monotonic()
                    connection.pipeline(KINDS[kind](a, b))
                    times.append((time.monotonic() - began) * 1000)
                return statistics.median(times) / RTT_MS

            return [
                {"kind": kind, "one_range": trips(kind, TAGS[:1] * 2), "across": None if kind in SINGLE_KEY else trips(kind, TAGS)}
                for kind in KINDS
            ]
