"""All nodes are down for an hour, and a minority returns with wrong clocks. No key may expire early, whichever nodes start first."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import Cluster, run, until  # noqa: E402

FAKETIME = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
HOUR = 3600
SESSION = 1800
NAMES = range(12)


class SkewedCluster(Cluster):
    """A cluster whose wall clocks are ahead by a number of seconds, which may change at each start."""

    def __init__(self, name, size):
        self.ahead = {}
        super().__init__(name, size, ranges=3)

    def start(self, node, flags=""):
        ahead = self.ahead.get(node.name, 0)
        self.environment = {"LD_PRELOAD": str(FAKETIME), "FAKETIME": f"{ahead:+}", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        super().start(node, flags)

    def restart(self, n, ahead):
        self.ahead[self.nodes[n].name] = ahead
        self.start(self.nodes[n])

    def wait_for_time(self, nodes, least, most):
        for n in nodes:
            until(f"node {n} has the majority's time", lambda: least <= self.redis(n).time()[0] <= most)


def write_sessions(client):
    """Gives a TTL in each way. Returns the keys."""
    for n in NAMES:
        client.set(f"set:{n}", "v", ex=SESSION)
        client.set(f"expire:{n}", "v")
        client.expire(f"expire:{n}", SESSION)
        client.restore(f"restore:{n}", SESSION * 1000, client.dump(f"set:{n}"), replace=True)
        client.hset(f"field:{n}", "f", "v")
        client.execute_command("HEXPIRE", f"field:{n}", SESSION, "FIELDS", 1, "f")
        client.eval("return redis.call('SETEX', KEYS[1], ARGV[1], 'v')", 1, f"script:{n}", SESSION)
    transaction = client.pipeline()
    for n in NAMES:
        transaction.set(f"multi:{n}", "v", ex=SESSION)
    transaction.execute()
    return [f"{way}:{n}" for way in ["set", "expire", "restore", "field", "script", "multi"] for n in NAMES]


def outage(name, first, last):
    """`first` are the errors of the clocks that return first, in seconds. Then `last` right ones follow."""
    cluster = SkewedCluster(name, len(first) + last)
    everybody, client = range(len(cluster.nodes)), cluster.redis()
    old = [f"old:{n}" for n in NAMES]
    for n, key in zip(NAMES, old):
        client.set(key, "v", ex=HOUR + SESSION)
        client.set(f"over:{n}", "v", ex=SESSION)
    began = client.time()[0]
    for node in cluster.nodes:
        node.kill()

    for n, error in enumerate(first):
        cluster.restart(n, HOUR + error)
    client = cluster.redis()
    until("a majority serves", lambda: client.exists(*range(32)) == 0)
    assert client.exists(*old) == len(old), f"{name}: keys from before the outage have expired early"
    keys = old + until("sessions are written", lambda: write_sessions(client))

    for n in everybody[len(first):]:
        cluster.restart(n, HOUR)
    cluster.wait_for_time(everybody, began + HOUR, began + HOUR + SESSION // 2)
    gone = [key for key in keys if not client.exists(key)]
    assert not gone, f"{name}: {len(gone)} of {len(keys)} keys have expired early: {gone[:5]}"
    assert client.exists(*[f"over:{n}" for n in NAMES]) == 0, f"{name}: keys outlive their TTL"
    # TIME is the start of the interval, so it may be right before the last clock has been heard.
    until(f"{name}: the time is certain", lambda: client.set("later", "v", ex=SESSION) and client.ttl("later") <= SESSION)
    for node in cluster.nodes:
        node.kill()
        node.check_log()


CASES = {"behind": ([-HOUR, 0], 1), "ahead": ([HOUR, 0], 1), "two-ahead": ([HOUR, HOUR, 0], 2), "two-behind": ([-HOUR, -HOUR, 0], 2)}


def check():
    for name in sys.argv[2:] or CASES:
        outage(name, *CASES[name])


run(check)
