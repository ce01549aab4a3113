"""Measures whether a cluster uses many small machines, each a control group with a share of a core.

  manual    the best layout that we know: two ranges for each store, which neither split nor merge
  pipelines on that layout, SETs in pipelines of 16 against single ones
  default   SET, then GET, each on a new cluster with one range. The placement driver finds the layout
  steady    three stores without limits take pipelined SETs. No split should make them slower

`default` is compared with the latest `manual` in the results that had the same flags. Both set `replication-factor`, since
it would otherwise depend on the number of stores. They need root. All parts together take about 8 minutes.
"""
import collections
import concurrent.futures
import math
import statistics
import time

import parts
from lab import Failure, Lab, some_of

KEYS, CLIENTS_PER_STORE = 10_000, 48
# A load is reported in so many intervals. The rate at its end is that of the last two.
INTERVALS = 12


def manual(results, flags):
    results.begin("manual", f"{describe(flags)} Two ranges for each store, made by hand.")
    with Lab() as lab:
        cluster = start(lab, flags, 2 * flags.stores)
        spread_leaders(cluster)
        for command in flags.commands:
            report = cluster.bench("--command", command, "--keys", KEYS, "--clients", CLIENTS_PER_STORE * flags.stores,
                                   "--warmup", f"{flags.seconds / 40}s", "--duration", f"{flags.seconds / 8}s")
            results.tables["manual"].setdefault(describe(flags), {})[command] = report["throughput"]
            results.row(f"{command.upper()}s a second", f"{report['throughput']:,.0f}; {report['failed']:,} failed")
        results.row("layout", layout(cluster)[1])


def pipelines(results, flags):
    results.begin("pipelines", f"{describe(flags)} Two ranges for each store, and periods of {flags.period} ms. SETs a second, the median of three rounds.")
    with Lab() as lab:
        cluster = start(lab, flags, 2 * flags.stores)
        spread_leaders(cluster)

        def rate(keys, depth):
            return cluster.bench("--command", "set", "--keys", keys, "--pipeline", depth, "--clients", CLIENTS_PER_STORE * flags.stores,
                                 "--warmup", f"{flags.seconds / 80}s", "--duration", f"{flags.seconds / 30}s")["throughput"]

        for keys in KEYS, 100 * KEYS:
            single, pipelined = map(statistics.median, zip(*([rate(keys, 1), rate(keys, 16)] for _ in range(3))))
            results.row(f"{keys:,} keys: single; in pipelines of 16", f"{single:,.0f}; {pipelined:,.0f} (**{pipelined / single:.2f}**)")


def default(results, flags):
    results.begin("default", f"{describe(flags)} One range at first, and default settings.")
    for command in flags.commands:
        with results.step(command.upper()), Lab() as lab:
            rates = over_time(results, start(lab, flags, 1), command, flags.seconds, "--clients", CLIENTS_PER_STORE * flags.stores)
            if best := results.tables.get("manual", {}).get(describe(flags), {}).get(command):
                results.row(f"{command.upper()}: rate at the end ÷ that of the manual layout", f"{statistics.mean(rates[-2:]) / best:.2f}")


def steady(results, flags):
    results.begin("steady", "Three stores without limits, default settings, and 64 clients with pipelines of 16.")
    with Lab() as lab:
        rates = over_time(results, lab.cluster("steady", stores=3), "set", flags.seconds // 2, "--clients", 64, "--pipeline", 16)
        results.row("lowest rate; rate at the end ÷ the first", f"{min(rates) / rates[0]:.2f}; {statistics.mean(rates[-2:]) / rates[0]:.2f}")


def describe(flags):
    return f"{flags.stores} stores with {flags.cores:g} of a core and {CLIENTS_PER_STORE} clients each, and {flags.replicas} replicas."


def start(lab, flags, ranges):
    """Returns a cluster that has all keys, and is at rest."""
    cluster = lab.cluster("machines", flags.stores, ["--initial-ranges", ranges], divides_cores=False, limits={"cores": flags.cores, "period_ms": flags.period})
    for scheduler in ("range-merge", "range-split") if ranges > 1 else ():
        cluster.ctl("config", "set", scheduler, "off")
    replicate(cluster, flags.replicas)
    cluster.bench("--preload", "--command", "get", "--keys", KEYS, "--warmup", "0s", "--requests", 1)
    cluster.wait_until_at_rest(quiet_seconds=5 if ranges > 1 else 0)
    parts.say(f"at rest: {layout(cluster)[1]}")
    return cluster


def replicate(cluster, replicas):
    cluster.ctl("config", "set", "replication-factor", replicas)
    cluster.wait("each range has its replicas", lambda: all(len(one["replicas"]) == replicas for one in cluster.ranges()), 300)


def spread_leaders(cluster):
    """Makes each store lead an equal share of the ranges, by a bipartite matching. The placement driver tolerates a difference."""
    for scheduler in "leader-balance", "hot-leader-spread", "replica-balance", "slow-store-relief":
        cluster.ctl("config", "set", scheduler, "off")
    ranges, matched = cluster.ranges(), {}
    share = math.ceil(len(ranges) / len(cluster.nodes))

    def match(one, tried):
        for place in ((replica["store"], n) for replica in one["replicas"] for n in range(share)):
            if place not in tried:
                tried.add(place)
                if place not in matched or match(matched[place], tried):
                    matched[place] = one
                    return True
        return False

    if not all(match(one, set()) for one in ranges):
        raise Failure(f"the replicas are too uneven: {layout(cluster)[1]}")
    for (store, _), one in matched.items():
        if store != one["leader"]:
            cluster.ctl("range", "transfer-leader", one["id"], store)


def layout(cluster):
    """The number of data ranges, and a description of where they are."""
    ranges, stores = cluster.ranges(), range(1, len(cluster.nodes) + 1)
    led = collections.Counter(one["leader"] for one in ranges)
    held = collections.Counter(replica["store"] for one in ranges for replica in one["replicas"])
    leaders, replicas = (" ".join(str(counts[store]) for store in stores) for counts in (led, held))
    return len(ranges), f"ranges: {len(ranges)}; leaders by store: {leaders}; replicas: {replicas}"


def over_time(results, cluster, command, seconds, *flags):
    """Runs one load without a pause, and returns the rate of each interval."""
    name, interval, counts, began = command.upper(), max(seconds // INTERVALS, 1), [], time.monotonic()
    ends = range(interval, seconds + 1, interval)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        load = pool.submit(cluster.bench, "--command", command, "--keys", KEYS, *flags, "--warmup", "0s", "--duration", f"{seconds}s")
        for end in ends:
            time.sleep(max(began + end - time.monotonic(), 0))
            count = where = "unknown"
            with results.step(f"{name}: layout after {end} s"):
                count, where = layout(cluster)
            counts.append(count)
            parts.say(f"{name} for {end} s: {where}")
    report = load.result()
    rates = [sum(second["succeeded"] for second in report["timeline"][end - interval:end]) / interval for end in ends]
    results.row(f"thousands of {name}s a second, every {interval} s", f"{', '.join(f'{rate / 1000:.1f}' for rate in rates)}; {report['failed']:,} failed")
    results.row(f"{name}: ranges, every {interval} s", ", ".join(map(str, counts)))
    results.row(f"{name}: layout at the end", where)
    return rates


def add_flags(add):
    add("--stores", int, 12, "stores")
    add("--cores", float, 0.12, "the share of a core that each store may use")
    add("--period", int, 100, "the milliseconds for which that share holds")
    add("--replicas", int, 3, "replicas of each range")
    add("--commands", some_of(["set", "get"]), "set,get", "the loads of `manual` and `default`")
    add("--seconds", int, 120, "length of a load of `default`; `steady` takes half of that, and `manual` an eighth")


if __name__ == "__main__":
    parts.run("machines", __doc__, [manual, pipelines, default, steady], add_flags)
