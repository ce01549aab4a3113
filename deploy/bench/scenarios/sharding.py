"""Measures what more ranges cost, and what more machines gain.

  ranges    32 ranges against one, on three stores
  machines  12 small stores against 3, each a control group with a share of a core. It needs root
  overload  more than the queues hold, on three stores with fast and with slow disks. No request should fail

Ranges neither split nor merge, and their leaders are spread evenly. One cluster runs at a time, and takes all its loads.
A rate counts each command of a pipeline, and a MULTI as one request. $RANGEKV generates the load.
"""
import collections
import concurrent.futures
import contextlib
import os
import selectors
import time

import parts
import resp
from lab import RANGEKV, Lab, some_of
from machines import CLIENTS_PER_STORE, layout, replicate, spread_leaders

KEYS, CORES = 40_000, 0.12
# Seconds after which a request counts as failed.
TIMEOUT = 60
READ_ALL = "for _, key in ipairs(KEYS) do redis.call('get', key) end return 1"
RATE_LIMIT = "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 600) end return n"
# Adds a job, takes it, and records it as finished.
JOB = """local id = redis.call('incr', KEYS[1]) redis.call('lpush', KEYS[2], id)
return redis.call('zadd', KEYS[3], id, redis.call('rpop', KEYS[2]))"""

Setup = collections.namedtuple("Setup", "name stores ranges clients cores flags", defaults=[None, ()])
ONE, MANY = Setup("1 range", 3, 1, 64), Setup("32 ranges", 3, 32, 64)
UNORDERED = MANY._replace(name="32 ranges, unordered", flags=("--redis-unordered-pipelines",))
THREE, TWELVE = (Setup(f"{n} stores", n, 2 * n, CLIENTS_PER_STORE * n, CORES) for n in (3, 12))
# A load is a function of the cluster, the number of clients and the seconds. It returns this, with `errors` counted by kind.
Rate = collections.namedtuple("Rate", "per_second errors note", defaults=[""])


def ranges(results, flags):
    results.begin("ranges", f"Requests a second on 32 ranges ÷ on one. Three stores, {KEYS:,} keys, {ONE.clients} clients.")
    names = "set get set-16 get-16 mixed-16 script-16 zipf-16 mset mget multi eval-ro search brpop".split()
    rows = [(name, LOADS[name][0], (MANY, name), (ONE, name)) for name in names]
    rows += [(name, f"32 ranges, {LOADS[name][0]}: between ranges ÷ with a hash tag", (MANY, name), (MANY, f"{name}-tagged"))
             for name in ("copy", "lmove", "lmove-pair")]
    rows += [("unordered", f"32 ranges, {LOADS[name][0]}: in order ÷ unordered", (MANY, name), (UNORDERED, name))
             for name in ("set-16", "get-16", "mixed-16")]
    compare(results, flags, rows, flags.seconds or 4)


def machines(results, flags):
    results.begin("machines", f"Requests a second on 12 stores ÷ on 3. Each has {CORES} of a core, two ranges and "
                              f"{CLIENTS_PER_STORE} clients. Three replicas, {KEYS:,} keys.")
    rows = [(name, LOADS[name][0], (TWELVE, name), (THREE, name)) for name in "set get script set-16 multi queues-tagged queues sentinel".split()]
    rows += [("set-16", "12 stores, SET: in pipelines of 16 ÷ without", (TWELVE, "set-16"), (TWELVE, "set")),
             ("queues", "12 stores, 48 queues: without hash tags ÷ with", (TWELVE, "queues"), (TWELVE, "queues-tagged"))]
    compare(results, flags, rows, flags.seconds or 8)


def overload(results, flags):
    results.begin("overload", "Requests a second under overload. Three stores.")
    pair, incr = ("hot:__key__", "hot:__other__"), "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])"
    hot = [bench("--", "EVAL", incr, 2, *pair, keys=6), bench("--", *"MULTI ; INCR {} ; INCR {} ; EXEC".format(*pair).split(), keys=6),
           bench("--pipeline", 4, "--", "INCR", pair[0], keys=6)]
    loads = [("300 clients each send scripts, `MULTI`s and pipelines on six keys", 300, hot),
             ("100 clients, SET in pipelines of 1,000", 100, [bench("--command", "set", "--pipeline", 1000)]),
             ("100 clients, SET of 64 KiB in pipelines of 32", 100, [bench("--command", "set", "--pipeline", 32, "--value-size", 65536, keys=1000)])]
    for setup, sync_ms in (ONE, 0), (ONE, 60), (MANY, 0), (MANY, 60):
        name = f"{setup.name}, syncs {sync_ms} ms late"
        with results.step(name), Lab(sync_ms=sync_ms) as lab, concurrent.futures.ThreadPoolExecutor() as pool:
            cluster = start(lab, setup, os.path.abspath(flags.binary))
            for title, clients, together in loads:
                rates = list(pool.map(lambda load: load(cluster, clients, flags.seconds or 8), together))
                results.row(f"{name}: {title}", "; ".join(map(describe, rates)) + ("" if any(it.errors for it in rates) else "; 0 failed"))


def compare(results, flags, rows, seconds):
    """A row has a name for --loads, a title, and two runs to divide. A run is a setup and the name of a load."""
    rows = [row for name, *row in rows if name in flags.loads]
    runs, rates = [run for _, *pair in rows for run in pair], {}
    for setup in dict.fromkeys(setup for setup, _ in runs):
        with results.step(setup.name), Lab() as lab:
            cluster = start(lab, setup, os.path.abspath(flags.binary))
            for name in (name for name in LOADS if (setup, name) in runs):
                with results.step(f"{setup.name}: {name}"):
                    rates[setup, name] = LOADS[name][1](cluster, setup.clients, seconds)
                    parts.say(f"{setup.name}: {name}: {describe(rates[setup, name])}")
            parts.say(f"at the end: {layout(cluster)[1]}")
    for title, *pair in rows:
        above, below = map(rates.get, pair)
        if above and below:
            ratio = f"{above.per_second / below.per_second:.2f}" if below.per_second else "undefined"
            results.row(title, f"{describe(above)} ÷ {describe(below)} = **{ratio}**{'' if above.errors or below.errors else '; 0 failed'}")


def describe(rate):
    notes = ", ".join(filter(None, [rate.note, *(f"{count:,} failed with {kind}" for kind, count in rate.errors.items())]))
    return f"{rate.per_second:,.{0 if rate.per_second >= 100 else 1}f}" + (f" ({notes})" if notes else "")


def start(lab, setup, binary):
    """Small stores start with their limit, from which they size their threads. It is lifted while they get their layout and keys."""
    def limit(cores):
        for store in cluster.nodes if setup.cores else ():
            lab.control_group(store.dir.name, cores=cores)

    cluster = lab.cluster("sharding", setup.stores, ["--initial-ranges", setup.ranges, *setup.flags], binary,
                          divides_cores=not setup.cores, limits=setup.cores and {"cores": setup.cores})
    limit(1)
    for scheduler in "range-merge", "range-split", "range-gather", "leader-balance", "hot-leader-spread":
        cluster.ctl("config", "set", scheduler, "off")
    replicate(cluster, 3)
    cluster.wait_until_at_rest(quiet_seconds=0 if setup.stores == 3 else 2)
    spread_leaders(cluster)
    cluster.bench("--keys", KEYS, "--requests", KEYS, "--distribution", "sequential", "--clients", setup.stores, "--pipeline", 1000, "--warmup", 0)
    limit(setup.cores)
    parts.say(f"{setup.name}: {layout(cluster)[1]}")
    return cluster


def bench(*flags, keys=KEYS, addresses=None):
    """A load of `rangekv bench`. It has no warm-up, whose slow requests would take measured time without being counted."""
    def load(cluster, clients, seconds):
        report = cluster.bench("--keys", keys, "--clients", clients, "--warmup", 0, "--duration", seconds, "--timeout", TIMEOUT, *flags, addresses=addresses)
        return Rate(report["throughput"], {kind: error["count"] for kind, error in report["errors"].items()})
    return load


def queues(name):
    return bench("--", "EVAL", JOB, 3, f"{name}:id", f"{name}:waiting", f"{name}:finished", keys=48)


def sentinel(cluster, clients, seconds):
    names = [f"app{n}" for n in range(48)]
    with resp.Connection(cluster.addresses[0]) as client:
        client.ask("CONFIG", "SET", "sentinel-master-name", ",".join(names))
        addresses = [b":".join(client.ask("SENTINEL", "get-master-addr-by-name", name)).decode() for name in names]
    return bench(addresses=addresses)(cluster, clients, seconds)._replace(note=f"masters: {len(set(addresses))}")


def eval_ro(cluster, clients, seconds):
    """A quarter of the clients read, and the others write."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        writes = pool.submit(bench(keys=50), cluster, clients - clients // 4, seconds)
        reads = bench("--", "EVAL_RO", READ_ALL, 50, *(f"key:{n:012}" for n in range(50)))(cluster, clients // 4, seconds)
    return reads._replace(note=f"beside {describe(writes.result())} SETs")


def search(cluster, clients, seconds):
    with resp.Connection(cluster.addresses[0]) as client:
        for copy in range(10):
            client.pipeline([("HSET", f"doc:{n}:{copy}", "tag", f"t{n:012}") for n in range(1000)])
        client.ask("FT.CREATE", "docs", "PREFIX", 1, "doc:", "SCHEMA", "tag", "TAG")
        cluster.wait("the index is complete", lambda: client.ask("FT.SEARCH", "docs", "*", "LIMIT", 0, 0) == [10_000])
        rate = bench("--", "FT.SEARCH", "docs", "@tag:{t__key__}", keys=1000)(cluster, clients, seconds)
        client.ask("FT.DROPINDEX", "docs")
    return rate


def large_multi(command, pairs, tag=""):
    """One client sends MULTIs of 1,000 commands. The direction alternates, so that no source is empty."""
    def load(cluster, _, seconds):
        # Without a tag, these names put the two keys of every pair into different ranges.
        keys = [[f"{tag}{command}:{pairs}:{n % pairs}:{side}" for side in "ab"] for n in range(1000)]
        fill, *options = ("SET", "REPLACE") if command == "COPY" else ("RPUSH", "LEFT", "RIGHT")
        bodies = [b"".join(resp.encode(command, *pair[::step], *options) for pair in keys) for step in (1, -1)]
        with resp.Connection(cluster.addresses[0]) as client:
            client.pipeline([(fill, source, "value") for source, _ in keys])
            done, errors, began = 0, collections.Counter(), time.monotonic()
            while time.monotonic() < began + seconds:
                reply = client.exchange(resp.encode("MULTI") + bodies[done % 2] + resp.encode("EXEC"), len(keys) + 2)[0][-1]
                failed = error_kinds(reply if isinstance(reply, list) else [reply])
                errors.update(failed[:1])
                done += not failed
            return Rate(done / (time.monotonic() - began), errors)
    return load


def brpop(cluster, *_):
    """Each worker waits on all queues, and takes at most one job. The time runs from the first push to the last pop."""
    names, jobs = [f"jobs:{n}" for n in range(100)], 200
    with contextlib.ExitStack() as owned, selectors.DefaultSelector() as workers:
        clients = [owned.enter_context(resp.Connection(address)) for address in cluster.addresses]
        for n in range(500):
            worker = owned.enter_context(resp.Connection(cluster.addresses[n % len(clients)]))
            worker.socket.sendall(resp.encode("BRPOP", *names, 0))
            workers.register(worker.socket, selectors.EVENT_READ, worker)
        cluster.wait("all workers are blocked", lambda: len(workers.get_map()) == sum(
            int(client.ask("INFO", "clients").split(b"blocked_clients:")[1].split()[0]) for client in clients), TIMEOUT)
        taken, errors, began = 0, collections.Counter(), time.monotonic()
        clients[0].pipeline([("LPUSH", names[n % len(names)], n) for n in range(jobs)])
        while taken < jobs and (ready := workers.select(TIMEOUT)):
            for key, _ in ready:
                errors.update(failed := error_kinds(key.data.exchange(b"", 1)[0]))
                taken += not failed
        seconds = time.monotonic() - began
    return Rate(taken / seconds, errors + collections.Counter(TIMEOUT=jobs - taken), f"{seconds:.2f} s")


def error_kinds(replies):
    return [str(reply).split()[0] if reply else "NULL" for reply in replies if isinstance(reply, resp.Error) or not reply]


# Titles and loads, in the order in which they run. Those that may leave a backlog come last.
LOADS = {
    "get": ("GET", bench("--command", "get")),
    "get-16": ("GET in pipelines of 16", bench("--command", "get", "--pipeline", 16)),
    "mget": ("MGET of 100", bench("--", "MGET", *["key:__other__"] * 100)),
    "set": ("SET", bench("--command", "set")),
    "sentinel": ("SET through the masters of 48 Sentinel names", sentinel),
    "script": ("a script on one key", bench("--", "EVAL", "return redis.call('incr', KEYS[1])", 1, "counter:__key__")),
    "set-16": ("SET in pipelines of 16", bench("--command", "set", "--pipeline", 16)),
    "mixed-16": ("half GET, half SET in pipelines of 16", bench("--command", "mixed", "--pipeline", 16)),
    "script-16": ("scripts on one key each, in pipelines of 16", bench("--pipeline", 16, "--", "EVAL", RATE_LIMIT, 1, "rate:__key__")),
    "mset": ("MSET of 10", bench("--command", "mset10")),
    "multi": ("`MULTI` of two SETs", bench("--", *"MULTI ; SET key:__key__ __value__ ; SET key:__other__ __value__ ; EXEC".split())),
    "search": ("`FT.SEARCH` by a tag, which finds 10 of 10,000", search),
    **{name + suffix: (f"`MULTI` of 1,000 `{command}`s on {'one pair' if pairs == 1 else 'distinct pairs'}", large_multi(command, pairs, tag))
       for name, command, pairs in [("copy", "COPY", 1000), ("lmove", "LMOVE", 1000), ("lmove-pair", "LMOVE", 1)]
       for suffix, tag in [("-tagged", "{tag}"), ("", "")]},
    "zipf-16": ("SET of Zipfian keys in pipelines of 16", bench("--command", "set", "--pipeline", 16, "--distribution", "zipf")),
    "eval-ro": ("`EVAL_RO` of 50 keys that others write", eval_ro),
    "queues-tagged": ("48 queues with hash tags", queues("{queue:__key__}")),
    "queues": ("48 queues without hash tags", queues("queue:__key__")),
    "brpop": ("500 workers in `BRPOP` of 100 queues take 200 jobs", brpop),
}


def add_flags(add):
    names = [*(name for name in LOADS if not name.endswith("-tagged")), "queues-tagged", "unordered"]
    add("--loads", some_of(names), ",".join(names), "the rows to measure")
    add("--seconds", float, 0, "length of a load; 0 means 4 in `ranges`, and 8 otherwise")
    add("--binary", str, RANGEKV, "the binary of the servers")


if __name__ == "__main__":
    parts.run("sharding", __doc__, [ranges, machines, overload], add_flags)
