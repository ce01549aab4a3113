"""Measures what clients notice while stores come, go, limp and come back.

Three stores on loopback hold three replicas of each range. The steps, by default all of them in this order:

  away     a store is killed, and started again after each of the times in --away; "back" is the time until it has caught up
  limp     a store runs for a tenth of the time, until it leads no data; then it is well again
  rolling  all stores are restarted by the manual's own loop
  join     one more store starts, and gets its share
  drain    the newest store is emptied and removed; needs `join` before it
  replace  a store loses its disk, and an empty one takes its place
  flush    FLUSHALL, or the command in --flush

Requests come at a fixed rate through n1 and n2, in windows of a few seconds. The line "before" is taken once the
compactions of the bulk load are over. Each step has a line for the time until
all replicas are well again, and one for the time after it. A line has the median of its windows' p50 and p99, the p99
of the worst window, the slowest request (all in ms), error replies, and requests whose connection ended with its store.
Then follows what the stores sent each other: whole ranges (snapshots), or what was missed (reads of up to 1 MiB from
the log). The status is 1 if keys are missing after a step, or if the cluster does not become well.

A step that fails, or takes more than a quarter of --time-budget, leaves the stores' logs and stacks (tests/launcher/diagnostics.py).
"""
import argparse
import collections
import concurrent.futures
import contextlib
import math
import pathlib
import shutil
import signal
import statistics
import threading
import time
import urllib.request

import resp
from lab import Failure, Lab, diagnostics

STEPS = ["away", "limp", "rolling", "join", "drain", "replace", "flush"]
# Counters, and the label that is meant.
SENT = {
    "snapshots": ("rangekv_snapshots_total", {"event": "installed"}),
    "log reads": ("rangekv_log_backlog_reads_total", {}),
}
# What `rangekv bench` calls requests that no store has answered because it was not there.
CUT = ("CONNECT", "CONNECTION")
# Seconds after which a store that has not exited, or not replied, counts as hanging.
HANGS_AFTER = 600


class Drill:
    def __init__(self, args, lab):
        self.args = args
        self.cluster = lab.cluster("drill", stores=3, flags=["--initial-ranges", args.ranges], divides_cores=False)

    def describe(self):
        return [store.describe() for store in self.cluster.nodes]

    def ctl(self, *words):
        """The answer; None if the command has failed."""
        with contextlib.suppress(Failure):
            return self.cluster.ctl(*words)

    def bench(self, *flags):
        addresses = [store.redis for store in self.cluster.nodes[:2] if store.is_started]
        return self.cluster.bench("--keys", self.args.keys, "--value-size", self.args.value_size, "--warmup", "0s",
                                  "--seed", time.time_ns(), *flags, addresses=addresses)

    def seen(self, store):
        """What the cluster says of a store."""
        return (self.ctl("store", "show", store.name) or {}).get("store", {})

    def wait(self, what, is_so):
        """Waits until `is_so()` is true, and returns the seconds that it took. A store that does not answer is asked again."""
        def attempt():
            with contextlib.suppress(OSError, resp.Error):
                return is_so()
        return self.cluster.wait(what, attempt, self.args.time_budget)

    def sent(self):
        """What the stores have counted, by process id and the names in SENT."""
        counts = collections.Counter()
        for store in self.cluster.running:
            with contextlib.suppress(OSError):
                counts.update({(store.process.pid, name): store.metric(metric, **labels) for name, (metric, labels) in SENT.items()})
        return counts

    def load(self, over):
        """Sends requests until `over` is set, or for `--load-for`. Returns the reports of the windows."""
        flags = ["--command", "mixed", "--reads", str(self.args.reads), "--rate", str(self.args.rate)]
        windows, until = [], time.monotonic() + self.args.load_for
        while not over.is_set() and time.monotonic() < until:
            try:
                windows.append(self.bench(*flags, "--duration", f"{self.args.window}s"))
            except Failure:
                # The generator can't begin while one of its stores restarts.
                time.sleep(0.2)
        return windows

    def measure(self, name, change, ends_well=True):
        """Makes a change under load, and prints what clients noticed of it, and what `change` returns."""
        over, before, began = threading.Event(), self.sent(), time.monotonic()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            load = pool.submit(self.load, over)
            try:
                time.sleep(0.5)
                with diagnostics.keep_if_slow(self.args.time_budget / 4, f"drill {name}", self.describe):
                    note = change()
                    if ends_well:
                        self.wait("all replicas are well", self.cluster.is_healthy)
                    took = time.monotonic() - began
            finally:
                over.set()
        windows, errors, sent = load.result(), collections.Counter(), collections.Counter()
        for window in windows:
            errors.update({kind: error["count"] for kind, error in window["errors"].items()})
        for (_, what), count in (self.sent() - before).items():
            sent[what] += count
        cut = sum(errors.pop(kind, 0) for kind in CUT)
        p50, p99, most = ([window["latency_ms"][which] for window in windows] for which in ("p50", "p99", "max"))
        figures = [statistics.median(p50), statistics.median(p99), max(p99), max(most)] if windows else [math.nan] * 4
        row(name, f"{took:.0f}", *(f"{ms:.1f}" for ms in figures), errors.total(), cut, *(sent[what] for what in SENT))
        for line in filter(None, [note, dict(errors)]):
            print(f"    {line}", flush=True)

    def step(self, name, change):
        self.measure(name, change)
        self.measure("  after it", self.rest)
        if change != self.flush:
            read = self.bench("--command", "get", "--requests", "2000")
            if read["nulls"] or not read["succeeded"]:
                raise Failure(f"keys are missing: {read}")

    def rest(self):
        time.sleep(self.args.rest)

    def restart(self, store):
        """Starts a store again. Returns the seconds until it has answered a read."""
        self.cluster.start(store)
        took = self.wait(f"{store.name} serves", lambda: ask(store, "EXISTS", "drill") == 0)
        self.wait(f"{store.name} is ready", lambda: urllib.request.urlopen(f"http://{store.http}/ready", timeout=10).read())
        return took

    def away(self, seconds):
        store = self.cluster.running[2]
        def kill():
            store.kill()
            time.sleep(seconds)
        self.measure(f"away for {seconds} s", kill, ends_well=False)
        self.step("  back", lambda: f"it served {self.restart(store):.1f} s after its start")

    def limp(self):
        store, well = self.cluster.running[2], threading.Event()
        def hold():
            while not well.wait(0.1 * self.args.limp_period):
                store.process.send_signal(signal.SIGSTOP)
                time.sleep(0.9 * self.args.limp_period)
                store.process.send_signal(signal.SIGCONT)
        holder = threading.Thread(target=hold)
        holder.start()
        try:
            took = self.wait("the slow store leads no data", lambda: self.seen(store).get("leaders", 2) <= 1)
            self.rest()
        finally:
            well.set()
            holder.join()
        return f"its leaders had moved after {took:.1f} s"

    def rolling(self):
        stops = []
        for store in self.cluster.running:
            self.wait(f"{store.name} may stop", lambda: self.ctl("store", "can-stop", store.name))
            began = time.monotonic()
            store.stop(HANGS_AFTER)
            stops.append(time.monotonic() - began)
            self.restart(store)
        return f"the slowest store exited {max(stops):.1f} s after SIGTERM"

    def join(self):
        store = self.cluster.add_store()
        self.wait(f"{store.name} gets replicas", lambda: self.seen(store).get("replicas"))

    def remove(self, store):
        store.kill()
        self.wait(f"{store.name} is removed", lambda: self.ctl("store", "remove", store.name))
        shutil.rmtree(store.dir)

    def drain(self):
        store = self.cluster.running[-1]
        self.wait(f"{store.name} is empty", lambda: (self.ctl("store", "drain", store.name) or {}).get("done"))
        self.remove(store)

    def replace(self):
        self.remove(self.cluster.running[2])
        self.join()

    def flush(self):
        began = time.monotonic()
        return f"{ask(self.cluster.nodes[0], self.args.flush).decode()} after {time.monotonic() - began:.2f} s"

    def fill(self):
        began, before = time.monotonic(), written_bytes()
        self.bench("--preload", "--clients", "16", "--requests", "1")
        took, sent = time.monotonic() - began, self.args.keys * self.args.value_size
        print(
            f"{self.args.keys} values of {self.args.value_size} bytes in {took:.0f} s, {self.args.keys / took:.0f} SET/s;"
            f" a store wrote {(written_bytes() - before) / 3 / sent:.1f} bytes for each", flush=True,
        )

    def run(self):
        self.fill()
        took = self.wait("compactions are over", lambda: all(map(has_compacted, self.cluster.nodes)) and self.cluster.is_healthy())
        print(f"{self.ctl('status')['ranges']} ranges; compactions were over {took:.0f} s later", flush=True)
        if not self.args.rate:
            most = self.bench("--command", "mixed", "--reads", str(self.args.reads), "--duration", "15s")["succeeded"] // 15
            self.args.rate = most // 2
            print(f"the cluster answers {most} requests per second, and gets {self.args.rate}", flush=True)
        row("", "seconds", "p50", "p99", "worst p99", "slowest", "errors", "cut", *SENT)
        self.measure("before", self.rest)
        for step in self.args.steps or STEPS:
            if step == "away":
                for seconds in map(int, self.args.away.split(",")):
                    self.away(seconds)
            else:
                self.step(step, getattr(self, step))
        most_kib = max(figure(f"/proc/{store.process.pid}/status", "VmHWM") for store in self.cluster.running)
        print(f"most memory of a store: {most_kib >> 10} MiB")


def ask(store, *words):
    with resp.Connection(store.redis) as connection:
        connection.socket.settimeout(HANGS_AFTER)
        return connection.ask(*words)


def has_compacted(store):
    return not store.metric("rangekv_rocksdb_pending_compaction_bytes")


def figure(file, name):
    """A number that the kernel keeps."""
    return next(int(line.split()[1]) for line in pathlib.Path(file).read_text().splitlines() if line.startswith(name))


def written_bytes():
    """What the machine has written to its disks."""
    return figure("/proc/vmstat", "pgpgout") << 10


def row(name, *cells):
    print(f"{name:16}" + "".join(f"{cell:>10}" for cell in cells), flush=True)


def main():
    parser = argparse.ArgumentParser("./x compare drill", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("steps", nargs="*", metavar="STEP")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--value-size", type=int, default=1000, metavar="BYTES")
    parser.add_argument("--ranges", type=int, default=16, help="to begin with")
    parser.add_argument("--rate", type=int, default=2000, metavar="PER_SECOND", help="0 = half of what the cluster can do")
    parser.add_argument("--reads", type=float, default=0.8, metavar="SHARE")
    parser.add_argument("--away", default="10,60,600", metavar="SECONDS,...")
    parser.add_argument("--limp-period", type=float, default=0.1, metavar="SECONDS",
                        help="the limping store runs once in this time; on a busy machine only a longer one makes it stand out")
    parser.add_argument("--flush", choices=["FLUSHALL", "FLUSHDB"], default="FLUSHALL")
    parser.add_argument("--window", type=int, default=5, metavar="SECONDS")
    parser.add_argument("--rest", type=float, default=14, metavar="SECONDS", help="the time after each step")
    parser.add_argument("--load-for", type=int, default=3600, metavar="SECONDS", help="a longer step ends without requests")
    parser.add_argument("--time-budget", type=int, default=3600, metavar="SECONDS", help="how long a step may take")
    args = parser.parse_args()
    for step in set(args.steps) - set(STEPS):
        parser.error(f"no step '{step}': expected one of {', '.join(STEPS)}")
    with Lab(title="drill") as lab:
        Drill(args, lab).run()


if __name__ == "__main__":
    main()
