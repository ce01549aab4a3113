"""Measures failovers on five stores that are 1 ms apart.

    ./x compare failover [ROUNDS [CALM_SECONDS]]

  kill     the store that leads most of 10 ranges gets `kill -9`, under a light load or when all ranges are idle
  silence  it is stopped instead, as a machine that has lost its power
  calm     elections during CALM_SECONDS (default 0) at full load, without any fault

A failover lasts until a write to each range has been answered, through a store that is left. Each kind has ROUNDS (default 10).
"""
import collections
import concurrent.futures
import contextlib
import signal
import statistics
import sys
import time

import resp
from lab import Lab
from report import table

RANGES = 10
IDLE_SECONDS = 4


def keys_of_all_ranges(cluster):
    with resp.Connection(cluster.addresses[0]) as client:
        return {client.ask("CLUSTER", "KEYSLOT", f"key{n}") * RANGES // 16384: f"key{n}" for n in range(500)}.values()


def write(address, key):
    """Returns when a write has been answered with OK."""
    while True:
        with contextlib.suppress(resp.Error, OSError), resp.Connection(address) as client:
            client.ask("SET", key, 1)
            return time.monotonic()


def fail_over(cluster, keys, how, is_loaded):
    cluster.wait("all ranges are healthy", lambda: cluster.is_healthy() and cluster.serves())
    (leader, _), = collections.Counter(cluster.placement().values()).most_common(1)
    victim = cluster.nodes[leader - 1]
    addresses = [address for address in cluster.addresses if address != victim.redis]
    flags = ["--command", "set", "--clients", 8, "--rate", 1000, "--duration", "1m"]
    load = is_loaded and cluster.lab.spawn("load", cluster.bench_command(*flags, addresses=addresses))
    time.sleep(2 if is_loaded else IDLE_SECONDS)
    with concurrent.futures.ThreadPoolExecutor(RANGES) as pool:
        began = time.monotonic()
        victim.process.send_signal(how)
        ended = max(pool.map(lambda key: write(addresses[0], key), keys))
    if load:
        load.kill()
        load.wait()
    victim.kill()
    cluster.start(victim)
    return 1000 * (ended - began)


def calm(cluster, seconds):
    def elections():
        return sum(store.metric("rangekv_elections_started_total") for store in cluster.running)

    # A transfer counts as an election, too.
    for scheduler in "leader-balance", "hot-leader-spread", "slow-store-relief", "range-split", "range-gather":
        cluster.ctl("config", "set", scheduler, "off")
    cluster.wait_until_at_rest(3)
    before = elections()
    report = cluster.bench("--command", "set", "--clients", 64, "--pipeline", 8, "--duration", f"{seconds}s")
    print(f"\n{elections() - before:.0f} elections began in {seconds} s of {report['throughput']:,.0f} SETs a second.")


if __name__ == "__main__":
    rounds, calm_seconds = (int(it) for it in [*sys.argv[1:], *[10, 0][len(sys.argv) - 1:]])
    with Lab(rtt_ms=1) as lab:
        cluster = lab.cluster("failover", flags=["--initial-ranges", RANGES])
        keys, rows = keys_of_all_ranges(cluster), []
        for name, how, is_loaded in [("kill -9, under load", signal.SIGKILL, True), ("kill -9, idle", signal.SIGKILL, False),
                                     ("silence, under load", signal.SIGSTOP, True)] * (rounds > 0):
            times = [fail_over(cluster, keys, how, is_loaded) for _ in range(rounds)]
            rows.append([name, f"{statistics.median(times):,.0f} ms", f"{max(times):,.0f} ms"])
        print(table(["fault", "median", "longest"], rows))
        if calm_seconds:
            calm(cluster, calm_seconds)
