"""Runs loads that make debts, for minutes and at full speed, and checks whether the cluster stays within its bounds.

Each part starts three stores with default settings, and loads them with 64 clients. Beside them, other clients read and write in
database 1, 100 times a second each. `plain` and `below` make no debt: they are the references of `expiring` and `evicting`.
"""
import concurrent.futures
import json
import statistics
import subprocess
import time

import parts
import resp
from lab import Failure, Lab

MIB, TTL_SECONDS, MAXMEMORY = 1 << 20, 10, 30 << 20
NEW_KEYS = ["--keys", 10 ** 12, "--value-size", 100]
SET = [*NEW_KEYS, "--pipeline", 8, "--", "SET", "key:__key__", "__value__"]


class Run:
    """One load on a new cluster. It is sampled while the `with` block begins, and the cluster stays until the block ends."""

    def __init__(self, results, flags, name, caption, load, prepare=(), each_second=None):
        self.results, self.flags, self.name, self.load, self.prepare, self.each_second = results, flags, name, load, prepare, each_second
        self.lab, self.samples = Lab(), []
        results.begin(name, caption)

    def __enter__(self):
        self.lab.__enter__()
        try:
            self.cluster = self.lab.cluster("steady", stores=3)
            self.admin = resp.Connection(self.cluster.addresses[0])
            self.admin.pipeline(self.prepare)
            if self.load:
                self.measure()
        except BaseException as error:
            self.lab.__exit__(type(error), error, error.__traceback__)
            raise
        return self

    def __exit__(self, *exception):
        return self.lab.__exit__(*exception)

    def start(self, *flags):
        command = self.cluster.bench_command("--warmup", "0s", "--duration", self.flags.seconds, *flags)
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    def measure(self):
        other = ["--database", 1, "--clients", 16, "--keys", 100, "--rate", 100, "--command"]
        clients = [self.start(*self.load), self.start(*other, "get"), self.start(*other, "set")]
        began = time.monotonic()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            outputs = [pool.submit(it.communicate) for it in clients]
            beside = pool.submit(self.repeat, outputs)
            while concurrent.futures.wait(outputs, timeout=self.flags.every).not_done and time.monotonic() - began < self.flags.seconds:
                self.samples.append(self.sample(time.monotonic() - began))
            beside.result()
            load, reads, writes = (json.loads(it.result()[0]) for it in outputs)
        self.rates = [it["succeeded"] for it in load["timeline"]][:self.flags.seconds]
        for sample in self.samples:
            sample["rate"] = self.written(sample, self.flags.every) / min(self.flags.every, sample["seconds"])
            parts.say(" ".join(f"{name} {value:,.1f}" for name, value in sample.items()))
        self.results.tables[self.name]["samples"] = self.samples
        fifths = [statistics.mean(self.rates[len(self.rates) * n // 5:len(self.rates) * (n + 1) // 5]) for n in range(5)]
        self.results.row("requests a second, in each fifth of the run", ", ".join(f"{it:,.0f}" for it in fifths))
        first, last = self.samples[(len(self.samples) - 1) // 2], self.samples[-1]
        micros = 1e6 * (last["cpu_seconds"] - first["cpu_seconds"]) / self.written(last, last["seconds"] - first["seconds"])
        self.results.row("the stores' processor time for a request, in the second half", f"{micros:,.1f} µs")
        self.results.row("the requests' p99, and errors", f"{p99(load)}, {load['failed']}")
        self.results.row("p99 of reads and of writes in another database", f"{p99(reads)}, {p99(writes)}")
        self.results.row("the slowest `DBSIZE`", f"{max(it['dbsize_ms'] for it in self.samples):,.0f} ms")

    def repeat(self, until):
        redis = resp.Connection(self.cluster.addresses[0])
        while self.each_second and concurrent.futures.wait(until, timeout=1).not_done:
            self.each_second(redis)

    def sample(self, seconds):
        keys, took = timed(lambda: self.admin.ask("DBSIZE"))
        disk = sum(store.disk_bytes("state")[0] for store in self.cluster.nodes) / len(self.cluster.nodes)
        return {"seconds": seconds, "keys": keys, "dbsize_ms": 1000 * took, "held_keys": self.held_keys(), "cpu_seconds": self.cluster.cpu_seconds(),
                "used_mib": self.info("memory", "used_memory") / MIB, "disk_mib": disk / MIB}

    def info(self, section, name):
        return int(next(line for line in self.admin.ask("INFO", section).decode().split() if line.startswith(f"{name}:")).split(":")[1])

    def held_keys(self):
        """The keys of database 0 by `INFO`, which counts an expired key until it is removed."""
        return int(self.admin.ask("INFO", "keyspace").decode().partition("db0:keys=")[2].partition(",")[0] or 0)

    def written(self, sample, seconds):
        """The requests in the seconds before a sample."""
        end = sample["seconds"]
        return sum(rate * max(0, min(end, second + 1) - max(end - seconds, second)) for second, rate in enumerate(self.rates))

    def compare_rate(self, reference):
        """Both rates are those after the first fifth of the run."""
        tables = self.results.tables
        if samples := tables.get(reference, {}).get("samples"):
            own, other = (statistics.mean(it["rate"] for it in all[len(all) // 5:]) for all in (self.samples, samples))
            self.results.row(f"the rate ÷ that of `{reference}`", f"{own / other:.2f}")

    def disk_mib(self):
        return max(store.disk_bytes("state")[0] for store in self.cluster.nodes) / MIB


def p99(report):
    return f"{report['latency_ms']['p99']:,.1f} ms"


def timed(work):
    began = time.monotonic()
    return work(), time.monotonic() - began


def limit(maxmemory):
    return [("CONFIG", "SET", "maxmemory", maxmemory, "maxmemory-policy", "allkeys-lru")]


def plain(results, flags):
    with Run(results, flags, "plain", "New keys without a TTL, of 100 bytes, in pipelines of 8", SET):
        pass


def expiring(results, flags):
    with Run(results, flags, "expiring", f"The same with `EX {TTL_SECONDS}`", [*SET, "EX", TTL_SECONDS]) as run:
        results.row("the most keys held ÷ living keys", f"{max(it['held_keys'] / run.written(it, TTL_SECONDS) for it in run.samples):.2f}")
        run.compare_rate("plain")


def below(results, flags):
    with Run(results, flags, "below", "New keys under `allkeys-lru`, below the limit", SET, limit(1 << 40)):
        pass


def evicting(results, flags):
    hot, hits = [f"hot:{n}" for n in range(1_000)], []

    def read_hot_keys(redis):
        """Reads them as a cache's client does, and sets the missing ones again."""
        missing = [key for key, value in zip(hot, redis.ask("MGET", *hot)) if value is None]
        redis.pipeline([("SET", key, "x" * 100) for key in missing])
        hits.append(1 - len(missing) / len(hot))

    with Run(results, flags, "evicting", f"The same with a `maxmemory` of {MAXMEMORY // MIB} MiB", SET, limit(MAXMEMORY), read_hot_keys) as run:
        results.row("the hit rate of 1,000 keys that are read every second", f"{statistics.mean(hits[1:]):.3f}")
        results.row("the most data ÷ `maxmemory`", f"{max(it['used_mib'] for it in run.samples) * MIB / MAXMEMORY:.2f}")
        run.compare_rate("below")


def lists(results, flags):
    load = [*NEW_KEYS, "--", "RPUSH", "list:__key__", *["__value__"] * 100, ";", "DEL", "list:__key__"]
    with Run(results, flags, "lists", "Lists of 100 elements are made and deleted", load) as run:
        results.row("the stores are busy afterwards for", f"{run.cluster.wait_until_idle(600):.0f} s")


def indexed(results, flags):
    index = [("FT.CREATE", "items", "PREFIX", 1, "item:", "SCHEMA", "title", "TEXT", "price", "NUMERIC")]
    load = ["--keys", 100_000, "--value-size", 100, "--pipeline", 8, "--", "HSET", "item:__key__", "title", "__value__", "price", "__other__"]
    with Run(results, flags, "indexed", "100,000 indexed hashes are overwritten, in pipelines of 8", load, index) as run:
        _, took = timed(lambda: run.admin.ask("FT.SEARCH", "items", "@price:[0 10]", "NOCONTENT"))
        results.row("the first search afterwards takes", f"{took:.2f} s")


def together(results, flags):
    with Run(results, flags, "together", f"{flags.keys:,} keys expire together", None) as run:
        # The keys must all be written before that time.
        at = int(time.time() + 10 + flags.keys / 25_000)
        run.cluster.bench("--warmup", "0s", "--requests", flags.keys, *SET, "EXAT", at)
        if (keys := run.held_keys()) < 0.99 * flags.keys or time.time() >= at:
            raise Failure("the keys began to expire while they were written")
        time.sleep(at - time.time())
        took = run.cluster.wait("the keys are gone", lambda: not run.held_keys(), 600)
        results.row("keys removed in a second", f"{keys / took:,.0f}")


def huge(results, flags):
    with Run(results, flags, "huge", f"`DEL` of a hash of {flags.fields:,} fields", None, limit(1 << 40)) as run:
        pairs = [word for n in range(50) for word in (f"{n}:__key__", "__value__")]
        run.cluster.bench("--warmup", "0s", "--requests", flags.fields // 50, "--keys", 10 ** 12, "--value-size", 16, "--clients", 8, "--",
                          "HSET", "huge", *pairs)
        before, began = run.disk_mib(), time.monotonic()
        run.admin.ask("DEL", "huge")
        run.cluster.wait("it counts no more", lambda: run.info("memory", "used_memory") < MIB, 600)
        results.row("it stops counting for `maxmemory` after", f"{time.monotonic() - began:.1f} s")
        run.cluster.wait("its space is back", lambda: run.disk_mib() < before / 5, 600)
        results.row(f"four fifths of its {before:,.0f} MiB are back on all stores after", f"{time.monotonic() - began:.0f} s")


def add_flags(add):
    add("--seconds", int, 300, "length of each load")
    add("--every", int, 5, "seconds between two samples")
    add("--keys", int, 1_500_000, "keys of the part `together`")
    add("--fields", int, 10_000_000, "fields of the part `huge`")


if __name__ == "__main__":
    parts.run("steady", __doc__, [plain, expiring, below, evicting, lists, indexed, together, huge], add_flags)
