"""Runs what applications send on three stores, three Redises and three Kvrocks.

The peers are a primary with two replicas, and sync every write. They don't wait for their replicas, so they do less. 64 clients go to the
primary, or to the store that leads. Each round runs each load on each system in turn. With $RANGEKV_BEFORE, that binary is a fourth system.

  loads    22 loads of caches, sessions, counters, rate limiters, timelines, leaderboards and queues
  ycsb     YCSB's workloads A, B and E, with Zipfian keys
  large    fills large collections, renames a set, and reads one member of a large JSON document
  beside   pipelined SETs beside a client that reads a leaderboard
"""
import concurrent.futures
import hashlib
import json
import os
import statistics
import time

import parts
import resp
from lab import Cluster, Failure, Lab, Replicated, rotated

WINDOW = """redis.call('zremrangebyscore', KEYS[1], 0, ARGV[1] - 1000) redis.call('zadd', KEYS[1], ARGV[1], ARGV[1])
redis.call('expire', KEYS[1], 60) return redis.call('zcard', KEYS[1])"""
FIELDS = " ".join(f"field{n} __value__" for n in range(20))
NEW, PIPELINED, ZIPF = "--keys 1000000000000", "--pipeline 16", "--distribution zipf"
VALUES, BOARD = "-- SET value:__key__ __value__", "-- ZADD board __other__ player:__key__"


def cache(name, reads):
    return f"-- SET {name}:__key__ __value__ EX 3600" + f" ; GET {name}:__other__" * reads


# The flags of `rangekv bench`: for the load, and to write each key beforehand.
LOADS = {
    "SET": (VALUES, None),
    "SET in pipelines of 16": (f"{PIPELINED} {VALUES}", None),
    "GET": ("-- GET value:__key__", VALUES),
    "GET in pipelines of 16": (f"{PIPELINED} -- GET value:__key__", VALUES),
    "new keys with a TTL": (f"{NEW} -- SET new:__key__ __value__ EX 3600", None),
    "new keys with a TTL in pipelines of 16": (f"{NEW} {PIPELINED} -- SET newer:__key__ __value__ EX 3600", None),
    "cache": (f"-d 273 {cache('cached', 9)}", f"-d 273 {cache('cached', 0)}"),
    "cache of pages": (f"-d 20000 --keys 2000 {cache('page', 4)}", f"-d 20000 --keys 2000 {cache('page', 0)}"),
    "sliding session": ("-- GETEX session:__key__ EX 3600", "-- SET session:__key__ __value__"),
    "counter": ("-- MULTI ; INCR count:__key__ ; EXPIRE count:__key__ 3600 ; EXEC", None),
    "sliding window": (f"-- EVALSHA {hashlib.sha1(WINDOW.encode()).hexdigest()} 1 window:__key__ __other__", None),
    "lock": ("-- SET lock:__key__ owner NX PX 30000 ; DEL lock:__key__", None),
    "`HGETALL`": ("-- HGETALL user:__key__", f"-d 16 -- HSET user:__key__ {FIELDS}"),
    "`HSET`": ("-d 16 -- HSET user:__key__ field7 __value__", f"-d 16 -- HSET user:__key__ {FIELDS}"),
    "leaderboard": ("-- ZINCRBY board 3 player:__key__ ; ZREVRANK board player:__key__ ; ZREVRANGE board 0 9 WITHSCORES", BOARD),
    "timeline": ("--keys 1000 -d 32 -- LPUSH feed:__key__ __value__ ; LTRIM feed:__key__ 0 499 ; LRANGE feed:__key__ 0 49",
                 "--keys 1000 -d 32 -- LPUSH feed:__key__" + " __value__" * 100),
    "list as a queue": ("-- LPUSH jobs __value__ ; RPOP jobs", None),
    "sorted set as a queue": ("-- ZADD due __other__ job:__key__ ; ZPOPMIN due", None),
    "capped stream": ("-- XADD events MAXLEN 10000 * body __value__", None),
    "`SISMEMBER`": ("-- SISMEMBER seen member:__key__", "-- SADD seen member:__key__"),
    "`PFADD`": (f"{NEW} -- PFADD visitors visitor:__key__", None),
    "`SETBIT`": ("--keys 10000000 -- SETBIT bits __number__ 1", None),
}
RECORDS = "-d 1000 --command get --key-prefix record: --preload"
YCSB = {
    "A: half reads, half updates": (f"{ZIPF} -d 1000 --command mixed --reads 0.5 --key-prefix record:", RECORDS),
    "B: 95 % reads": (f"{ZIPF} -d 1000 --command mixed --reads 0.95 --key-prefix record:", RECORDS),
    "E: 19 scans of 50 members, and an insertion": (
        f"{ZIPF} -- ZADD index __key__ __value__" + " ; ZRANGEBYSCORE index __other__ +inf LIMIT 0 50" * 19, "-- ZADD index __key__ __value__"),
}


def start(lab, flags):
    """All systems. The first is ours."""
    systems = [lab.cluster("RangeKV", stores=3), *(Replicated(lab, name) for name in flags.peers.split(",") if name)]
    if before := os.environ.get("RANGEKV_BEFORE"):
        systems.append(lab.cluster("before", stores=3, binary=before))
    for system in systems:
        with resp.Connection(address(system)) as connection:
            connection.ask("SCRIPT", "LOAD", WINDOW)
    return systems


def address(system):
    return system.leader_address() if isinstance(system, Cluster) else system.addresses[0]


def bench(system, flags, words, *more):
    keys = [] if "--keys" in words else ["--keys", flags.keys]
    report = system.bench(*keys, *more, *words.split(), addresses=[address(system)])
    if report["failed"]:
        raise Failure(f"{system.name}: {words:.60}: {report['errors']}")
    return report


def prepare(system, flags, words):
    count = words.partition("--keys ")[2].split(" ")[0] or flags.keys
    bench(system, flags, words, "--distribution", "sequential", "--pipeline", 4, "--warmup", "0s", "--requests", count)


def measure(system, flags, words):
    """Operations a second, and the servers' µs for each."""
    before, warmup = system.cpu_seconds(), flags.seconds / 4
    rate = bench(system, flags, words, "--warmup", f"{warmup}s", "--duration", f"{flags.seconds}s")["throughput"]
    return rate, 1e6 * (system.cpu_seconds() - before) / (warmup + flags.seconds) / rate


def compare(results, flags, name, loads):
    """Adds a row for each load. Returns the ratios of the rates to each peer's, by the peers' names."""
    results.begin(name, f"Operations a second, and the servers' processor time for each. {flags.keys:,} keys, "
                        f"the median of {flags.rounds} rounds of {flags.seconds:g} s.")
    with Lab() as lab:
        systems = start(lab, flags)
        ratios = {system.name: [] for system in systems[1:]}
        for title, (words, preparation) in loads.items():
            if flags.only and not any(it in title for it in flags.only.split(",")):
                continue
            runs = {system.name: [] for system in systems}
            for system in systems if preparation else ():
                prepare(system, flags, preparation)
            for system in (it for number in range(flags.rounds) for it in rotated(systems, number)):
                runs[system.name].append(measure(system, flags, words))
                time.sleep(0.3)
            (rate, micros), *others = medians = [[statistics.median(column) for column in zip(*its)] for its in runs.values()]
            results.tables[name].setdefault("rates", {})[title] = {system: its[0] for system, its in zip(runs, medians)}
            cells = [f"{rate:,.0f}, {micros:.0f} µs"]
            for (peer, its), (other_rate, other_micros) in zip(ratios.items(), others):
                its.append(rate / other_rate)
                cells.append(f"÷ {peer} **{its[-1]:.2f}** ({other_micros:.0f} µs)")
            results.row(title, "; ".join(cells))
    return ratios


def loads(results, flags):
    ratios = compare(results, flags, "loads", LOADS)
    results.row("geometric mean", "; ".join(f"÷ {peer} **{statistics.geometric_mean(its):.2f}**" for peer, its in ratios.items()))


def ycsb(results, flags):
    compare(results, flags, "ycsb", YCSB)


def timed(connection, commands):
    """The seconds that the commands take as one pipeline."""
    request, began = b"".join(resp.encode(*it) for it in commands), time.monotonic()
    if errors := [it for it in connection.exchange(request, len(commands))[0] if isinstance(it, resp.Error)]:
        raise Failure(f"{commands[0][0]}: {errors[0]}")
    return time.monotonic() - began


def large(results, flags):
    count = 5 * flags.keys
    results.begin("large", f"Collections of {count:,} elements, which one client fills with 100 in each command.")
    elements = {"HSET": lambda n: (f"field{n}", n), "SADD": lambda n: (f"member{n}",), "ZADD": lambda n: (n * 7919 % count, f"member{n}"),
                "RPUSH": lambda n: (f"element{n}",)}
    with Lab() as lab:
        connections = {system.name: resp.Connection(address(system)) for system in start(lab, flags)}

        def row(title, *commands):
            seconds = {name: timed(it, commands) for name, it in connections.items()}
            results.row(title, "; ".join(f"{name} {1000 * it:,.1f} ms" for name, it in seconds.items()))

        for name, element in elements.items():
            row(f"`{name}`", *((name, name, *(it for n in range(first, first + 100) for it in element(n))) for first in range(0, count, 100)))
        row("`RENAME` of the set", ("RENAME", "SADD", "renamed"))
        connections = {name: it for name, it in connections.items() if name in ("RangeKV", "before")}
        for members in 10, count:
            for connection in connections.values():
                connection.ask("JSON.SET", "document", "$", json.dumps({f"member{n}": n for n in range(members)}))
            row(f"20 × `JSON.GET` of the middle one of {members:,} members", *[("JSON.GET", "document", f"$.member{members // 2}")] * 20)


def beside(results, flags):
    results.begin("beside", "SETs in pipelines of 16, beside one client that reads the top 100 of a leaderboard 1,000 times a second.")
    with Lab() as lab, concurrent.futures.ThreadPoolExecutor() as pool:
        reads, writes = "--clients 1 --rate 1000 -- ZREVRANGE board 0 99 WITHSCORES", LOADS["SET in pipelines of 16"][0]
        for system in (it for it in start(lab, flags) if isinstance(it, Cluster)):
            prepare(system, flags, BOARD)
            (rate, micros), ratios = measure(system, flags, reads), []
            for _ in range(flags.rounds):
                alone, reader = measure(system, flags, writes), pool.submit(measure, system, flags, reads)
                ratios.append(measure(system, flags, writes)[0] / alone[0])
                reader.result()
            share = rate * micros / 1e4 / len(os.sched_getaffinity(0))
            results.row(f"{system.name}: their rate ÷ that without it; the processors' share of the reads alone", f"{statistics.median(ratios):.2f}; {share:.0f} %")


def add_flags(add):
    add("--keys", int, 20_000, "keys of most loads, and members of the leaderboard")
    add("--rounds", int, 3, "measurements of each load on each system")
    add("--seconds", float, 1.5, "length of one measurement")
    add("--peers", str, "Redis,Kvrocks", "the other systems")
    add("--only", str, "", "only the loads whose titles have one of these words, with commas between")


if __name__ == "__main__":
    parts.run("applications", __doc__, [loads, ycsb, large, beside], add_flags)
