"""Measures the slowest request while leaders change, and ranges split, merge and move.

    ./x compare reshape [CHANGES]

Four stores on loopback hold three replicas of each range, under the full load of 64 clients. Only this script changes ranges.
It makes CHANGES (default 6) of each kind, one every two seconds.
"""
import concurrent.futures
import sys
import time

from lab import Failure, Lab
from report import table

LOAD = ["--command", "mixed", "--clients", 64]
CALM_SECONDS = 4


def arguments(cluster, kind, number, count):
    """The arguments of `ctl range KIND` for one of `count` changes."""
    if kind == "split":
        # The offset avoids the bounds of the initial ranges.
        return ["--slot", 7 + 16384 * number // count]
    ranges = cluster.ranges()
    stores = [{replica["store"] for replica in one["replicas"]} for one in ranges]
    if kind == "merge":
        return [next((one for one, left, right in zip(ranges, stores, stores[1:]) if left == right), ranges[0])["id"]]
    one, holders = ranges[number % len(ranges)], stores[number % len(ranges)]
    follower = min(holders - {one["leader"]})
    return [one["id"], follower, *({1, 2, 3, 4} - holders if kind == "move" else [])]


def measure(cluster, kind, count):
    """A row of the table."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        load = pool.submit(cluster.bench, *LOAD, "--warmup", "1s", "--duration", f"{CALM_SECONDS + 2 * count}s")
        first, made = time.monotonic() + 1 + CALM_SECONDS, 0
        for number in range(count):
            time.sleep(max(first + 2 * number - time.monotonic(), 0))
            try:
                cluster.ctl("range", kind, *arguments(cluster, kind, number, count))
                made += 1
            except Failure as refusal:
                print(refusal, file=sys.stderr)
    report = load.result()
    ms = [second["max_micros"] / 1000 for second in report["timeline"]]
    return [kind, made, f"{report['throughput']:,.0f}", f"{max(ms[:CALM_SECONDS]):.0f} ms", f"{max(ms[CALM_SECONDS:]):.0f} ms", report["failed"]]


if __name__ == "__main__":
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 6
    with Lab() as lab:
        cluster = lab.cluster("reshape", stores=4, flags=["--initial-ranges", 4], divides_cores=False)
        cluster.bench(*LOAD, "--preload", "--warmup", "0s", "--requests", 1)
        cluster.ctl("config", "set", "replication-factor", 3)
        cluster.wait("each range has three replicas", lambda: all(len(one["replicas"]) == 3 for one in cluster.ranges()) and cluster.is_healthy())
        for scheduler in "leader-balance", "replica-balance", "hot-leader-spread", "range-split", "range-merge":
            cluster.ctl("config", "set", scheduler, "off")
        rows = [measure(cluster, kind, count) for kind in ("transfer-leader", "split", "merge", "move")]
    print(table(["change", "made", "requests a second", "slowest before", "slowest meanwhile", "failed"], rows))
