"""Measures data far beyond memory, on three stores of 1.5 GiB with default settings.

  values      loads random values. Then: DBSIZE, INFO, cold keys, a change of leader, `kill -9`, a fourth store, FLUSHALL
  idle        the processor time of idle stores with many ranges that hold keys, and with one range
  expiry      small keys expire within a minute
  collection  one large hash is loaded and deleted
  away        a store is down while writes go on, and catches up under load

Control groups bound each store's memory, and with it the page cache. That needs root. The disk needs six times --gib.
Sizes are those of the store that has the most. A p99 is that of 1,000 GETs and SETs a second: the median over
windows of 2 s, with the worst window in brackets.
"""
import concurrent.futures
import contextlib
import math
import os
import pathlib
import random
import statistics
import threading
import time
import urllib.request

import parts
import resp
from lab import Failure, Lab

GIB = 1 << 30
MEMORY_BYTES, CONNECTIONS, PIPELINE = 3 * GIB // 2, 12, 32
# The keys of `rangekv bench`, so that it can read them.
KEY, KEY_BYTES = b"$16\r\nkey:%012d\r\n", 16
SMALL_BYTES, IDLE_KEYS = 32, 40_000
# Values are slices of this. It is far larger than the window of any compression.
POOL = os.urandom(64 << 20)
# The disk of a store counts as empty below the first size, and its state engine below the second.
FLUSHED_BYTES, EMPTY_STATE_BYTES = 500e6, 16e6
PROGRESS_SECONDS = 10


def values(results, flags):
    results.begin(f"values of {flags.value_size}", f"{flags.gib:g} GiB in random values of {flags.value_size:,} bytes, in pipelines of {PIPELINE}.")
    with Lab() as lab:
        data = Values(lab, results, flags, flags.gib)
        data.load()
        for step in data.count, data.compact, data.read, data.change_leader, data.overwrite, data.crash, data.join, data.flush:
            with results.step(step.__name__):
                step()


def idle(results, flags):
    results.begin("idle", f"Idle stores with {IDLE_KEYS:,} keys.")
    shares = []
    for ranges in 1, flags.ranges:
        with Lab() as lab:
            cluster = start(lab, "--initial-ranges", ranges)
            cluster.ctl("config", "set", "range-merge", "off")
            Load(cluster, IDLE_KEYS, sets(SMALL_BYTES))
            cluster.wait_until_at_rest(quiet_seconds=0)
            time.sleep(flags.seconds)
            shares.append(work(cluster, flags.seconds)[1] / flags.seconds)
            results.row(f"share of a core for all three; ranges: {len(cluster.ranges()):,}", f"{100 * shares[-1]:.1f} %")
    results.row("many ranges ÷ one range", f"{shares[1] / shares[0]:.2f}")


def expiry(results, flags):
    span_ms = round(3000 * flags.seconds)
    results.begin("expiry", f"Keys with values of {SMALL_BYTES} bytes expire within {span_ms / 1000:g} s. Times count from the first expiry.")

    def expiring(at):
        template, first_ms = b"*5\r\n$3\r\nSET\r\n" + KEY + b"$%d\r\n%%b\r\n$4\r\nPXAT\r\n$13\r\n%%d\r\n" % SMALL_BYTES, int(at * 1000)
        return lambda numbers: (b"".join([template % (n, value, first_ms + n * 7919 % span_ms) for n, value in with_values(numbers, SMALL_BYTES)]), len(numbers))

    def removed():
        return sum(int(ask(store, "INFO", "stats")[0].split(b"\nexpired_keys:")[1].split()[0]) for store in cluster.running)

    with Lab() as lab:
        cluster, light = start(lab), ["--keys", 1000, "--key-prefix", "other:"]
        # The time of expiry must be chosen before the load. So the load has a time budget: twice what a sample predicts.
        budget = flags.load_seconds or 2 * 25 * Load(cluster, flags.count // 25, expiring(time.time() + 86_400), 250).seconds
        first = time.time() + budget + flags.seconds
        parts.say(f"the first key expires in {first - time.time():.0f} s")
        load = Load(cluster, flags.count, expiring(first), 250, budget)
        results.row("keys", f"{load}{'' if load.count == flags.count else '; **the time for the load ran out**'}")
        time.sleep(max(first - 0.75 * flags.seconds - time.time(), 0))
        before, full = Watch(cluster, light).until(lambda: time.time() > first - 2, math.inf), state_bytes(cluster)
        time.sleep(max(first - time.time(), 0))
        watch = Watch(cluster, light)
        results.row("all keys are removed", watch.until(lambda: removed() >= load.count, flags.wait).outcome)
        results.row("p99 before; meanwhile", f"{before}; {watch}")
        results.row("p99 meanwhile ÷ before", f"{watch.p99 / before.p99:.1f}")
        space_back(results, watch, full, flags.wait)


def collection(results, flags):
    results.begin("collection", f"One hash with values of {SMALL_BYTES} bytes.")
    field = KEY + b"$%d\r\n%%b\r\n" % SMALL_BYTES

    def hset(numbers):
        return b"*%d\r\n$4\r\nHSET\r\n$4\r\nhash\r\n" % (2 + 2 * len(numbers)) + b"".join([field % it for it in with_values(numbers, SMALL_BYTES)]), 1

    with Lab() as lab:
        cluster = start(lab)
        results.row("fields", str(Load(cluster, flags.count, hset, 250)))
        full = state_bytes(cluster)
        for expected, *words in (flags.count, "HLEN", "hash"), (1, "DBSIZE"), (1, "DEL", "hash"):
            with results.step(words[0]):
                results.row(f"`{words[0]}`", f"{ask(cluster.nodes[0], *words, expected=expected)[1]:,.1f} ms")
        space_back(results, Watch(cluster, ["--keys", 1000]), full, flags.wait)


def away(results, flags):
    results.begin("away", f"A store misses {flags.away_gib:g} GiB in random values of {flags.value_size:,} bytes.")
    with Lab() as lab:
        data = Values(lab, results, flags, flags.away_gib)
        cluster, store = data.cluster, data.cluster.nodes[2]
        # A snapshot over a stale replica costs more than one into an empty store.
        Load(cluster, data.keys // 25, sets(flags.value_size))
        store.kill()
        results.row("keys", str(Load(cluster, data.keys, sets(flags.value_size))))
        before, watch = data.at_rest(), Watch(cluster, data.flags_of_keys)
        cluster.start(store)
        watch.until(lambda: is_ready(store) and not seen(cluster, store)["replicas_behind"] and cluster.is_healthy(), flags.wait)
        results.row("the store has caught up", watch.outcome)
        results.row("p99 before; meanwhile", f"{before}; {watch}")
        results.row("snapshots that it has received", size(store.metric("rangekv_snapshot_bytes_total", direction="received")))
        results.row("its snapshots are compacted", watch.until(lambda: store.metric("rangekv_rocksdb_level0_files") < 8, flags.wait).outcome)
        for one in cluster.ranges():
            cluster.ctl("range", "transfer-leader", one["id"], seen(cluster, store)["id"])
        results.row("`DBSIZE` when it leads", data.dbsize(store))


class Values:
    """A cluster for random values, and the steps of the part `values`."""

    def __init__(self, lab, results, flags, gib):
        self.cluster, self.row, self.flags = start(lab), results.row, flags
        self.bytes, self.keys = gib * GIB, int(gib * GIB / (KEY_BYTES + flags.value_size))
        self.flags_of_keys = ["--keys", self.keys, "--value-size", flags.value_size]

    def load(self):
        self.device_before = device_written(self.cluster)
        self.loaded = load = Load(self.cluster, self.keys, sets(self.flags.value_size))
        first, last = load.rate(0, 0.1), load.rate(0.9, 1)
        self.row("keys", str(load))
        self.row("rate of the load in its last tenth ÷ in its first", f"{last / first:.2f} ({last:,.0f} ÷ {first:,.0f})")

    def count(self):
        self.row("ranges", len(self.cluster.ranges()))
        for command, expected in ("INFO", None), ("DBSIZE", self.keys):
            times = [ask(self.cluster.nodes[0], command, expected=expected)[1]]
            while len(times) < 9 and sum(times) < 3000:
                times.append(ask(self.cluster.nodes[len(times) % 3], command, expected=expected)[1])
            self.row(f"`{command}`{', exact' if expected else ''}: the first after the load; median", f"{times[0]:,.1f} ms; {statistics.median(times):,.1f} ms")

    def compact(self):
        """The compactions that the load has left behind are a part of its cost."""
        def debt():
            self.loaded.disks.append(disk(self.cluster))
            return max(store.metric("rangekv_rocksdb_pending_compaction_bytes") for store in self.cluster.running)

        self.row(f"the compaction debt of {size(debt())} is paid", Watch(self.cluster).until(lambda: not debt(), self.flags.wait / 5).outcome)
        on_device = (device_written(self.cluster) - self.device_before) / len(self.cluster.running)
        self.row("bytes that a store writes ÷ data: to the disk; to files and sockets", f"{on_device / self.bytes:.2f}; {written(self.cluster) / self.bytes:.2f}")
        self.row("most disk ÷ data: without the log's history; with it", "; ".join(f"{max(sizes) / self.bytes:.2f}" for sizes in zip(*self.loaded.disks)))

    def read(self):
        for clients in 1, 64:
            report = bench(self.cluster, self.flags.seconds / 4, "--command", "get", "--clients", clients, *self.flags_of_keys)
            if report["nulls"]:
                raise Failure(f"{report['nulls']} GETs have found no key")
            self.row(f"GET of cold keys, {clients} at a time",
                     f"{report['throughput']:,.0f} a second, median {report['latency_ms']['p50']:.2f} ms; {report['failed']:,} failed")

    def change_leader(self):
        cluster, seconds = self.cluster, self.flags.seconds / 2
        ask(cluster.nodes[0], "CONFIG", "SET", "maxmemory", int(10 * self.bytes), "maxmemory-policy", "allkeys-lru")
        try:
            before, one = work(cluster, seconds), max(cluster.ranges(), key=lambda one: one["size_bytes"])
            follower = min({replica["store"] for replica in one["replicas"]} - {one["leader"]})
            after = work(cluster, seconds, lambda: cluster.ctl("range", "transfer-leader", one["id"], follower))
            for what, (read, cpu) in ("`maxmemory` is set", before), ("a change of leader, with `maxmemory`", after):
                self.row(f"work of all stores in {seconds:g} s after {what}", f"{size(read)} read, {cpu:.2f} s of processor time")
        finally:
            ask(cluster.nodes[0], "CONFIG", "SET", "maxmemory", 0, "maxmemory-policy", "noeviction")

    def overwrite(self):
        """The first keys of the load are the coldest, and their hashes scatter them."""
        self.row("overwrites of cold keys", str(Load(self.cluster, self.keys, sets(self.flags.value_size), seconds=self.flags.seconds)))
        self.row("`DBSIZE` right after them", self.dbsize(self.cluster.nodes[0]))

    def crash(self):
        address = self.cluster.leader_address()
        store = next(store for store in self.cluster.nodes if store.redis == address)
        store.kill()
        self.cluster.start(store)
        self.row("`kill -9` of a leader: from its start until it is ready", f"{self.cluster.wait('it is ready', lambda: is_ready(store)):.1f} s")
        self.row("`DBSIZE` right afterwards", self.dbsize(store))

    def join(self):
        cluster, before = self.cluster, self.at_rest()
        watch, store = Watch(cluster, self.flags_of_keys), cluster.add_store()
        cluster.wait("the store has joined", lambda: len(cluster.ctl("store", "list")) == 4)
        new = seen(cluster, store)["id"]
        # The cluster may look healthy for a moment between two moves.
        watch.until(lambda: new in cluster.placement().values() and cluster.is_healthy(), self.flags.wait, lasting=self.flags.seconds)
        self.row("a fourth store leads, and no replica moves", watch.outcome)
        self.row("p99 before; meanwhile", f"{before}; {watch}")
        ranges = cluster.ranges()
        replicas = [(replica["store"], one["size_bytes"]) for one in ranges for replica in one["replicas"]]
        held, total = sum(count for holder, count in replicas if holder == new), sum(count for _, count in replicas)
        self.row("its share of all replicas' bytes; of the leaders",
                 f"{100 * held / max(total, 1):.0f} % ({size(held)}); {sum(one['leader'] == new for one in ranges)} of {len(ranges)}")
        self.row("`DBSIZE` afterwards", self.dbsize(store))

    def flush(self):
        watch, seconds = Watch(self.cluster), min(self.flags.wait, 120)
        self.row("`FLUSHALL`", f"{ask(self.cluster.nodes[0], 'FLUSHALL')[1]:,.0f} ms")
        for index, what in enumerate(["without the log's history", "with the history"]):
            watch.until(lambda: disk(self.cluster)[index] <= FLUSHED_BYTES, seconds)
            self.row(f"disk {what} is below {size(FLUSHED_BYTES)}", f"{watch.outcome}: {size(disk(self.cluster)[index])}")

    def at_rest(self):
        return Watch(self.cluster, self.flags_of_keys).until(lambda: False, self.flags.seconds / 2)

    def dbsize(self, store):
        return f"exact, {ask(store, 'DBSIZE', expected=self.keys)[1]:,.1f} ms"


class Load:
    """Writes the numbers below `count` in batches, for `seconds` at most. A batch that gets an error is repeated.

    `encode` maps a range of numbers to the bytes of commands and their count. Each reply must be one line.
    """

    def __init__(self, cluster, count, encode, batch=PIPELINE, seconds=math.inf):
        # The start and the time of each batch's reply, the samples of `disk`, and the first error of each repeated batch.
        self.times, self.disks, self.errors = [time.monotonic()], [], []
        self.batch, self.until, self.stop = batch, self.times[0] + seconds, threading.Event()
        firsts, addresses, said = iter(range(0, count, batch)), cluster.addresses, (self.times[0], 0)
        with concurrent.futures.ThreadPoolExecutor(CONNECTIONS) as pool:
            writers = [pool.submit(self._write, addresses[n % len(addresses)], firsts, count, encode) for n in range(CONNECTIONS)]
            try:
                while not concurrent.futures.wait(writers, 1, concurrent.futures.FIRST_COMPLETED).done:
                    self.disks.append(disk(cluster))
                    if (now := time.monotonic()) >= said[0] + PROGRESS_SECONDS:
                        done = (len(self.times) - 1) * batch
                        parts.say(f"{100 * done // count} %, {(done - said[1]) / (now - said[0]):,.0f} a second; {size(written(cluster))} written; {describe(cluster)}")
                        said = now, done
            finally:
                self.stop.set()
        self.count, self.seconds = sum(writer.result() for writer in writers), self.times[-1] - self.times[0]
        if self.errors:
            parts.say(f"the first error was {self.errors[0]}")

    def __str__(self):
        return f"{self.count:,} in {self.seconds:,.0f} s, {self.count / self.seconds:,.0f} a second; {len(self.errors):,} batches repeated"

    def rate(self, *shares):
        """The rate between two shares of the load."""
        first, last = (round(share * (len(self.times) - 1)) for share in shares)
        return (last - first) * self.batch / (self.times[last] - self.times[first])

    def _write(self, address, firsts, count, encode):
        done = 0
        with resp.connect(address) as connection:
            while not self.stop.is_set() and time.monotonic() < self.until and (first := next(firsts, None)) is not None:
                numbers = range(first, min(first + self.batch, count))
                self._send(connection, *encode(numbers))
                self.times.append(time.monotonic())
                done += len(numbers)
        return done

    def _send(self, connection, request, lines):
        until = time.monotonic() + resp.TIMEOUT
        while time.monotonic() < until:
            connection.sendall(request)
            replies = b""
            while replies.count(b"\n") < lines:
                if not (more := connection.recv(1 << 16)):
                    raise Failure("a store has closed a connection of the load")
                replies += more
            if b"-" not in replies:
                return
            self.errors.append(replies.partition(b"-")[2].splitlines()[0].decode())
            time.sleep(0.1)
        raise Failure(f"a batch keeps failing: {self.errors[-1]}")


class Watch:
    """Waits for states of a cluster. With `flags` of `rangekv bench`, it measures a light load on the stores that run now."""

    def __init__(self, cluster, flags=None):
        self.cluster, self.flags, self.addresses, self.began, self.windows = cluster, flags, cluster.addresses, time.monotonic(), []

    def until(self, is_so, seconds, lasting=0):
        """Waits until `is_so()` has been true for `lasting` seconds, or until the watch is `seconds` old. Sets `outcome`."""
        since, said = None, 0
        while True:
            if self.flags:
                self.windows.append(bench(self.cluster, 2, "--command", "mixed", "--rate", 1000, "--clients", 16, *self.flags, addresses=self.addresses))
            else:
                time.sleep(1)
            now = time.monotonic() - self.began
            since = (since or (now, len(self.windows))) if is_so() else None
            if since and now >= since[0] + lasting:
                self.outcome, self.windows = f"after {since[0]:.0f} s", self.windows[:since[1]]
                return self
            if not since and now >= seconds:
                self.outcome = f"**not within {now:.0f} s**"
                return self
            if now >= said + PROGRESS_SECONDS:
                said, p99 = now, f"; p99 {self.windows[-1]['latency_ms']['p99']:.1f} ms" if self.windows else ""
                parts.say(f"{describe(self.cluster)}{p99}")

    @property
    def p99(self):
        return statistics.median(window["latency_ms"]["p99"] for window in self.windows)

    def __str__(self):
        worst, failed = max(window["latency_ms"]["p99"] for window in self.windows), sum(window["failed"] for window in self.windows)
        return f"{self.p99:.1f} ms ({worst:,.0f})" + (f", **{failed:,} failed**" if failed else "")


def start(lab, *flags):
    return lab.cluster("large", 3, flags, divides_cores=False, limits={"memory_bytes": MEMORY_BYTES})


def with_values(numbers, value_bytes):
    first = random.randrange(len(POOL) - len(numbers) * value_bytes)
    return zip(numbers, [POOL[at:at + value_bytes] for at in range(first, first + len(numbers) * value_bytes, value_bytes)])


def sets(value_bytes):
    """An `encode` for Load."""
    template = b"*3\r\n$3\r\nSET\r\n" + KEY + b"$%d\r\n%%b\r\n" % value_bytes
    return lambda numbers: (b"".join([template % it for it in with_values(numbers, value_bytes)]), len(numbers))


def bench(cluster, seconds, *flags, addresses=None):
    """Each run has a new seed, so that its keys are in no cache."""
    return cluster.bench(*flags, "--seed", time.time_ns(), "--warmup", "0s", "--duration", f"{seconds}s", addresses=addresses)


def ask(store, *words, expected=None):
    """The reply to a command, and its time in ms."""
    with resp.Connection(store.redis) as connection:
        connection.ask("PING")
        connection.socket.settimeout(10 * resp.TIMEOUT)
        began = time.monotonic()
        reply = connection.ask(*words)
        if expected not in (None, reply):
            raise Failure(f"{words[0]} has answered {reply}: expected {expected}")
        return reply, (time.monotonic() - began) * 1000


def space_back(results, watch, full, seconds):
    watch.until(lambda: state_bytes(watch.cluster) <= max(full / 10, EMPTY_STATE_BYTES), seconds)
    results.row("nine tenths of the state engine's space are back", f"{watch.outcome}: from {size(full)} to {size(state_bytes(watch.cluster))}")
    results.row("p99 until then", str(watch))


def work(cluster, seconds, change=lambda: None):
    """The bytes that all stores read from files, cached or not, and their processor time: from a change until `seconds` after it."""
    def counts():
        return sum(store.io("rchar") for store in cluster.running), cluster.cpu_seconds()

    before = counts()
    change()
    time.sleep(seconds)
    return [now - then for now, then in zip(counts(), before)]


def written(cluster):
    """The bytes that a follower has written to files and sockets. A leader also sends each entry twice.

    The counter `write_bytes` is far too high for a log: the kernel adds a whole folio for each small, synced write.
    """
    return min(store.io("wchar") for store in cluster.running)


def device_written(cluster):
    """The bytes that all processes have written to the stores' block device; NaN if the file system names none."""
    device = cluster.lab.work.stat().st_dev
    stat = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(stat.read_text().split()[6]) * 512 if stat.exists() else math.nan


def state_bytes(cluster):
    return max(store.disk_bytes("state")[1] for store in cluster.running)


def disk(cluster):
    """The most bytes of a store without its log's history, and with it."""
    return [max(sizes) for sizes in zip(*(store.disk_bytes() for store in cluster.running))]


def describe(cluster):
    needed, whole = zip(*(store.disk_bytes() for store in cluster.running))
    return f"disks without history: {', '.join(map(size, needed))}; the largest with it: {size(max(whole))}"


def seen(cluster, store):
    return cluster.ctl("store", "show", store.name)["store"]


def is_ready(store):
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{store.http}/ready", timeout=resp.TIMEOUT):
        return True
    return False


def size(count):
    return f"{count / 1e6:,.0f} MB"


def add_flags(add):
    add("--gib", float, 10, "GiB of keys and values in `values`")
    add("--away-gib", float, 5, "GiB that the store misses in `away`; the default is more than the log keeps")
    add("--value-size", int, 2048, "bytes of a value in `values` and `away`; each size of `values` has its own table")
    add("--count", int, 10_000_000, "keys of `expiry`, and fields of `collection`")
    add("--load-seconds", float, 0, "time budget for the load of `expiry`; 0 estimates it")
    add("--ranges", int, 1024, "ranges of `idle`")
    add("--seconds", float, 20, "length of the overwrites and of an idle period; other measurements scale with it")
    add("--wait", float, 600, "most seconds to wait for a store to join or catch up, or for space to come back")


if __name__ == "__main__":
    parts.run("large", __doc__, [values, idle, expiry, collection, away], add_flags)
