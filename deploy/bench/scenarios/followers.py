"""Measures how reads grow with the stores that have the data. Each store is a control group with a share of a core, so this needs root.

  spread   five stores against one, with default settings and clients at all stores
  alone    one client at a follower, and SETs, on stores without limits. With $RANGEKV_BEFORE, against that binary
"""
import concurrent.futures
import os
import statistics

import parts
import resp
from lab import RANGEKV, Failure, Lab, rotated

PAGE, BOARD = "-d 20000 -- SET page __value__", "--keys 1000 -- ZADD board __other__ player:__key__"
VALUES = "--keys 20000 -- SET value:__key__ __value__"
TOP = "-- ZREVRANGE board 0 99 WITHSCORES"
ITEMS = "--keys 1 -d 20000 --command"
# The flags of `rangekv bench`: for the reads, to write their keys beforehand, and for writes beside them.
LOADS = {
    "`GET` of one value of 20 KB": ("-- GET page", PAGE, None),
    "the top 100 of one sorted set": (TOP, BOARD, None),
    "`GET` of one small key": ("-- GET small", "-- SET small __value__", None),
    "`GET` of 20,000 keys": ("--keys 20000 -- GET value:__key__", VALUES, None),
    "the value of 20 KB, beside 100 writes a second": ("-- GET page", PAGE, PAGE),
    "the top 100, beside 100 writes a second": (TOP, BOARD, BOARD),
    "`FT.SEARCH` that finds ten of 1,000 hashes": ("-- FT.SEARCH items @number:[500\u00a0509]", "--keys 1000 -- HSET item:__key__ number __number__", None),
    "`GetItem` of one item of 20 KB": (f"{ITEMS} get", f"{ITEMS} set", None),
}


def bench(cluster, words, *more, **options):
    cluster.protocol = "dynamodb" if words.startswith(ITEMS) else "resp"
    if cluster.protocol == "dynamodb":
        options["addresses"] = [it.dynamo for it in cluster.nodes]
    # A no-break space lies inside an argument.
    report = cluster.bench(*more, *(it.replace("\u00a0", " ") for it in words.split(" ")), **options)
    if report["failed"]:
        raise Failure(f"{words}: {report['errors']}")
    return report["throughput"]


def rate(cluster, flags, words, writes, *more, **options):
    """Requests a second, beside `writes` if there are any."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        beside = writes and pool.submit(bench, cluster, writes, "--warmup", "0s", "--duration", f"{1.5 * flags.seconds}s")
        found = bench(cluster, words, *more, "--warmup", f"{flags.seconds / 2}s", "--duration", f"{flags.seconds}s", **options)
        if beside:
            beside.result()
        return found


def medians(clusters, flags, measure):
    runs = {it.name: [] for it in clusters}
    for cluster in (it for number in range(flags.rounds) for it in rotated(clusters, number)):
        runs[cluster.name].append(measure(cluster))
    return [statistics.median(its) for its in runs.values()]


def spread(results, flags):
    results.begin("spread", f"Reads a second. Each store has {flags.cores:g} of a core and {flags.clients} clients. "
                            f"The median of {flags.rounds} rounds of {flags.seconds:g} s.")
    with Lab() as lab:
        clusters = [lab.cluster(f"of{it}", it, divides_cores=False, limits={"cores": flags.cores}) for it in (1, 5)]
        for cluster in clusters:
            with resp.Connection(cluster.addresses[0]) as connection:
                connection.ask(*"FT.CREATE items PREFIX 1 item: SCHEMA number NUMERIC".split())
        for title, (reads, preparation, writes) in LOADS.items():
            if flags.only and not any(it in title for it in flags.only.split(",")):
                continue
            count = preparation.partition("--keys ")[2].split(" ")[0] or 1
            for cluster in clusters:
                bench(cluster, preparation, "--distribution", "sequential", "--warmup", "0s", "--requests", count)
            writes = writes and f"--clients 10 --rate 100 {writes}"
            one, five = medians(clusters, flags, lambda it: rate(it, flags, reads, writes, "--clients", flags.clients * len(it.nodes)))
            results.row(title, f"one store {one:,.0f}; five {five:,.0f} (**{five / one:.1f}**)")


def alone(results, flags):
    results.begin("alone", f"Requests a second on five stores without limits. The median of {flags.rounds} rounds of {flags.seconds:g} s.")
    binaries = {"now": RANGEKV, "before": os.environ.get("RANGEKV_BEFORE")}
    one, stream = "--clients 1 --keys 20000 -- GET value:__key__", f"--clients 4 --rate 1000 {VALUES}"
    with Lab() as lab:
        clusters = [lab.cluster(name, binary=binary) for name, binary in binaries.items() if binary]
        for title, (words, writes) in {
            "SETs of 64 clients": (VALUES, None),
            "GETs of one client": (one, None),
            "the same, beside 1,000 SETs a second": (one, stream),
            "one client that sets a key and gets it": (f"--clients 1 {VALUES} ; GET value:__key__", None),
            "64 clients, nine GETs to one SET": ("--keys 20000 --command mixed --reads 0.9", None),
        }.items():
            now, *before = medians(clusters, flags, lambda it: rate(it, flags, words, writes, addresses=[it.remote_address()]))
            results.row(title, f"{now:,.0f}" + "".join(f"; ÷ before **{now / it:.2f}**" for it in before))


def add_flags(add):
    add("--cores", float, 0.2, "the share of a core that each store of `spread` may use")
    add("--clients", int, 64, "clients of each store")
    add("--rounds", int, 3, "measurements of each load on each cluster")
    add("--seconds", float, 2, "length of one measurement")
    add("--only", str, "", "only the loads of `spread` whose titles have one of these words, with commas between")


if __name__ == "__main__":
    parts.run("followers", __doc__, [spread, alone], add_flags)
