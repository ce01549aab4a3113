"""Brings a cluster's ranges into a layout, and watches what the placement driver does when a queue starts."""
import concurrent.futures
import time

# A settling phase ends when the placement has been unchanged for a while, and after this many seconds at the latest.
SETTLE_MAX = 60
# The rate at the start of a settling phase is taken over this many seconds.
START = 3
# A load gets this many seconds to cause the next split.
SPLIT_MAX = 30
LOAD = ["--keys", 10_000, "--key-prefix", "small:", "--clients", 20, "--warmup", "0s"]
# The default of `range-split-qps`.
SPLIT_QPS = 50_000


def grow(cluster, total_bytes):
    """Loads other keys, and waits until they are split into ranges of the size that release 0.1.0 made.

    The setting is taken back at the end, so that a queue can merge them. Ranges beyond two for each store then merge without any queue.
    """
    began = time.monotonic()
    cluster.ctl("config", "set", "range-split-size", "256MiB")
    errors = cluster.fill(total_bytes)
    cluster.wait_until_at_rest()
    ranges = cluster.ranges()
    cluster.ctl("config", "set", "range-split-size", "default")
    return {
        "system": cluster.name, "seconds": time.monotonic() - began, "ranges": len(ranges),
        "bytes": sum(one["size_bytes"] for one in ranges), "errors": dict(errors),
    }


def split_by_load(cluster, ranges):
    """Sends plain SETs until the cluster has this many data ranges, or until it stops splitting.

    Load makes two ranges for each store at most.

    Some versions sample only keys that a command reads, so SETs alone never split a range. Then GETs are added.
    """
    ranges = min(ranges, 2 * len(cluster.addresses))
    began, command, qps = time.monotonic(), None, None
    for attempt in ("set", "mixed"):
        if len(cluster.ranges()) < ranges:
            command, qps = attempt, load_until_split(cluster, attempt, ranges)
    # The leaders of the last split spread first.
    cluster.wait_until_at_rest(quiet_seconds=3)
    return {
        "system": cluster.name, "seconds": time.monotonic() - began, "ranges": len(cluster.ranges()),
        "command": command, "split_qps": qps,
    }


def load_until_split(cluster, command, ranges):
    """Lowers `range-split-qps` meanwhile if this machine can't reach its default. Returns the lower value, or None."""
    flags = [*LOAD, "--command", command]
    # A range with twice the final share of the load must still split, also if the rate drops to a quarter.
    reachable = int(cluster.bench(*flags, "--duration", "1s")["throughput"] * 2 / ranges / 4)
    qps = max(reachable, 10) if reachable < SPLIT_QPS else None
    cluster.ctl("config", "set", "range-split-qps", qps or "default")
    load = cluster.lab.spawn(f"{cluster.name}-load", cluster.bench_command(*flags, "--duration", "1h"))
    most, since = 0, time.monotonic()
    while most < ranges and time.monotonic() < since + SPLIT_MAX:
        time.sleep(0.5)
        if (count := len(cluster.ranges())) > most:
            most, since = count, time.monotonic()
    cluster.ctl("config", "set", "range-split-qps", "default")
    load.kill()
    load.wait()
    return qps


def settle(runner, cluster, workload, kind, stock, quiet_seconds):
    """Runs a workload until the cluster has one data range, or its placement rests. `stock` is from Runner.prepare."""
    clients, began = runner.clients[kind], time.monotonic()
    before = cluster.placement()
    # A thread watches the placement, so that the load has no gaps.
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        watcher = pool.submit(watch, cluster, before, began, quiet_seconds)
        tally = clients.run(workload, cluster.addresses, START)
        first_rate = last_rate = tally.rate
        while not watcher.done() and not tally.ran_dry:
            tally.extend(last := clients.run(workload, cluster.addresses, 1))
            last_rate = last.rate
        outcome, after, seconds, changes = watcher.result()
    wrong = runner.finish(cluster, workload, kind, tally, stock)
    return {
        "system": cluster.name, "workload": workload.name, "kind": kind, "outcome": outcome, "seconds": seconds,
        "ranges": [len(before), len(after)], "leader_stores": [len(set(one.values())) for one in (before, after)],
        "first_rate": first_rate, "last_rate": last_rate, "ran_dry": tally.ran_dry, "errors": dict(tally.errors),
        "wrong": wrong, "changes": changes,
    }


def settle_with_load(cluster, load, quiet_seconds):
    """Runs a load of loads.py until the placement rests. Returns its errors."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        watcher = pool.submit(watch, cluster, cluster.placement(), time.monotonic(), quiet_seconds)
        tally = load.run(cluster, 0.2)
        while not watcher.done():
            tally.extend(load.run(cluster, 1))
        watcher.result()
    return tally.errors


def watch(cluster, placement, began, quiet_seconds):
    """Returns the outcome, the last placement, the seconds until the last change, and all changes."""
    changed, changes = 0, []
    while True:
        now = time.monotonic() - began
        if len(placement) == 1:
            return "one range" if changes else "was not split", placement, changed, changes
        if now - changed >= quiet_seconds:
            return "at rest" if changes else "unchanged", placement, changed, changes
        if now >= SETTLE_MAX:
            return "still changing", placement, now, changes
        time.sleep(0.5)
        if (found := cluster.placement()) != placement:
            placement, changed = found, time.monotonic() - began
            changes.append({"seconds": changed, "leaders": placement})
