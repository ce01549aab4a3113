#!/usr/bin/env python3
"""Runs five stores that are 1 ms apart near their limit, with a fault every minute, and looks for wrong answers and leaks.

The heavy loads are new keys that expire, a cache that evicts, a queue, a leaderboard, a search index and a table with a stream,
beside a continuous backup. The run first measures how much of them the cluster can serve, and then offers a share of that.
Light workloads run beside them, and compare each reply with a model. All data is checked after each fault. At the end the newest
restore point is restored into another cluster, and checked in the same way.

A run of 40 minutes or more also fails if the cluster has served less than half of its limit, or if memory, disk, file descriptors,
threads or latency keep growing. tests/soak/growth.py has the rule.

The output directory gets samples.jsonl, soak.svg and the stores' logs. The binaries are $RANGEKV and $RANGEKV_RELAY, by default
those of the release profile.
"""
import argparse
import collections
import itertools
import json
import pathlib
import random
import shutil
import subprocess
import sys
import threading
import time
import traceback

BENCH = pathlib.Path(__file__).resolve().parents[2] / "deploy/bench"
sys.path += [str(BENCH), str(BENCH / "distance"), str(BENCH / "figures")]

import applications  # noqa: E402
import faults  # noqa: E402
import growth  # noqa: E402
import plot  # noqa: E402
import samples  # noqa: E402
import traffic  # noqa: E402
from clients import TIME_BUDGET, Redis  # noqa: E402
from lab import RANGEKV, TARGET, Failure, Lab, diagnostics  # noqa: E402
from report import table  # noqa: E402

# Caches, logs and the backup's retention are small, so that they are full after the warm-up. The defaults would take days.
FLAGS = ["--initial-ranges", 3, "--memory", "512MiB", "--cache", "32MiB", "--log-history", "32MiB", "--backup-keep", "2m"]
SAMPLE_SECONDS = 10
# The archive is verified after every so many faults.
FAULTS_PER_VERIFY = 10
# A run goes on after a wrong answer, since it may have more to show. It ends after this many.
PROBLEMS_MAX = 20
# A run of this length fails if it has no verdict on growth.
VERDICT_DUE_SECONDS = 40 * 60
# The limit is measured for this long, after as long a time in which the cache fills and keys begin to expire.
LIMIT_SECONDS = 60
# The least share of its limit that each heavy load must reach in a long run, the faults included.
SERVED_SHARE_MIN = 0.5


class Soak:
    """One run. Each workload has a thread, one more takes the samples, and the main thread makes the faults."""

    def __init__(self, lab, options):
        self.lab, self.options, self.archive = lab, options, lab.work / "archive"
        self.cluster = lab.cluster("soak", flags=[*FLAGS, "--backup-to", self.archive])
        given = self.cluster, options.seed
        self.cache, queue = applications.Cache(*given), applications.Queue(*given)
        self.traffic = [load(*given) for load in traffic.LOADS]
        self.workloads = [*self.traffic, applications.Counters(*given), queue, self.cache, applications.Table(*given), applications.Search(*given),
                          *(applications.Consumer(*given, queue, number) for number in range(2))]
        self.admin = Redis(self.cluster, random.Random(options.seed))
        # The main thread adds all workloads, and each removes itself when it has checked its data.
        self.to_check = set()
        self.times = {it.name: collections.deque() for it in self.workloads if it.share}
        self.operations, self.problems, self.faults = collections.Counter(), [], 0
        self.is_writing, self.is_over = True, threading.Event()
        self.begin()

    def run(self):
        try:
            for workload in self.workloads:
                workload.create()
            # The limit must hold for several leaders, since the faults will split these databases too.
            for load in self.traffic[1::2]:
                faults.split_at(self.cluster, load.database, 8192)
            threads = [self.spawn(self.work, workload) for workload in self.workloads]
            self.measure_limit()
            self.begin()
            threads.append(self.spawn(self.sample))
            self.disturb()
            self.judge_rates()
            self.is_writing = False
            faults.insist(lambda: self.cluster.ctl("range", "check"))
            self.check()
            self.is_over.set()
            for thread in threads:
                thread.join()
            self.check_restore()
        except (Failure, subprocess.TimeoutExpired) as failure:
            self.note(failure)
        finally:
            self.is_over.set()
            for log in self.lab.work.glob("*.log"):
                shutil.copy(log, self.options.out)
                self.problems += [f"{log.name}: {line}" for line in diagnostics.read(log).splitlines() if "panicked" in line]
        errors = sum((workload.client.errors for workload in self.workloads), self.admin.errors)
        self.say(f"{self.faults} faults; operations: {dict(self.operations)}; failed requests: {dict(errors)}")

    def measure_limit(self):
        self.is_over.wait(LIMIT_SECONDS)
        self.begin()
        self.is_over.wait(LIMIT_SECONDS)
        for load in self.traffic:
            if not (rate := self.served(load)):
                raise Failure(f"{load.name}: no request has succeeded: {dict(load.client.errors)}")
            load.limit, load.rate = rate, rate * self.options.load
        self.say("the limit, in requests a second: " + ", ".join(f"{it.name} {it.limit:,.0f}" for it in self.traffic))

    def begin(self):
        """Counts `seconds` and `served` from now."""
        self.began, self.succeeded_before = time.monotonic(), {load: load.succeeded for load in self.traffic}

    def served(self, load):
        """The successful requests a second of a heavy load."""
        return (load.succeeded - self.succeeded_before[load]) / self.seconds()

    def judge_rates(self):
        print(table(["load", "limit, a second", "served, a second", "share"],
                    [[it.name, f"{it.limit:,.0f}", f"{self.served(it):,.0f}", f"{self.served(it) / it.limit:.2f}"] for it in self.traffic]))
        for load in self.traffic:
            if self.seconds() >= VERDICT_DUE_SECONDS and (share := self.served(load) / load.limit) < SERVED_SHARE_MIN:
                self.note(f"{load.name} has reached only {share:.2f} of its limit")

    def disturb(self):
        # The kinds have a generator of their own, so that their order depends only on the seed.
        kinds, details = (random.Random(f"{self.options.seed} {name}") for name in ("kinds", "details"))
        period, seconds = self.options.fault_seconds, self.options.minutes * 60
        for due, fault in zip(itertools.count(period / 2, period), faults.draw(kinds)):
            self.cluster.wait("the next fault is due", lambda: self.seconds() >= min(due, seconds), period + TIME_BUDGET)
            if self.seconds() >= seconds:
                return
            done = fault(self.cluster, details)
            self.faults += 1
            self.cluster.wait(f"the cluster is healthy, after: {done}", lambda: self.cluster.is_healthy() and self.cluster.serves(), TIME_BUDGET)
            self.check()
            self.say(f"{done}; the least served share is {min(self.served(it) / it.limit for it in self.traffic):.2f}")
            if self.faults % FAULTS_PER_VERIFY == 0:
                self.attempt(self.verify)

    def check(self):
        """Has each workload check all its data, and waits for a new restore point."""
        self.to_check.update(self.workloads)
        self.cluster.wait("the data is checked", lambda: not self.to_check or self.is_over.is_set(), 5 * TIME_BUDGET)
        if self.is_over.is_set():
            raise Failure("the run is given up")
        self.attempt(lambda: self.admin.ask("SAVE"))
        # The cluster would replace a replica that differs, and no client might notice.
        if differing := [it for it in faults.insist(lambda: self.cluster.ctl("status"))["findings"] if it["kind"] in ("differs", "no-majority")]:
            raise Failure(f"replicas differ: {differing}")

    def verify(self):
        self.rangekv("backup", "verify", "--deep", "--scratch", self.lab.work, "--from", self.archive)

    def check_restore(self):
        self.verify()
        for store in self.cluster.running:
            store.kill()
        self.cluster = self.lab.cluster("restored", stores=1)
        self.rangekv("restore", "--from", self.archive, "--endpoints", self.cluster.nodes[0].grpc)
        for workload in self.workloads:
            workload.client.close()
            workload.client.cluster = self.cluster
            self.attempt(workload.check_restored, f"restored {workload.name}: ")
        self.say("restored the newest point, and checked it")

    def work(self, workload):
        due = time.monotonic()
        while not self.is_over.wait(max(due - time.monotonic(), 0)):
            began = time.monotonic()
            if workload.share:
                # A workload that was held up does not catch up, so the load has no bursts.
                due = max(due + 1 / (workload.share * self.options.rate), began)
            if workload in self.to_check:
                self.attempt(workload.check, f"{workload.name}: ")
                self.to_check.remove(workload)
            elif workload in self.traffic and not self.is_writing:
                self.is_over.wait(0.1)
            elif not workload.share:
                self.attempt(workload.step, f"{workload.name}: ")
            elif self.is_writing:
                self.attempt(workload.step, f"{workload.name}: ")
                self.times[workload.name].append(time.monotonic() - began)
                self.operations[workload.name] += 1

    def sample(self):
        with open(self.options.out / "samples.jsonl", "w") as file:
            while not self.is_over.wait(SAMPLE_SECONDS - self.seconds() % SAMPLE_SECONDS):
                times = {name: [kept.popleft() for _ in range(len(kept))] for name, kept in self.times.items()}
                head = {"seconds": self.seconds(), "written_bytes": self.cache.written_bytes,
                        "served": {load.name: load.succeeded for load in self.traffic}}
                print(json.dumps(head | samples.take(self.cluster, self.archive, times)), file=file, flush=True)

    def spawn(self, function, *arguments):
        """Starts a thread. A bug in it ends the run."""
        def run():
            try:
                function(*arguments)
            except Exception:
                self.note(traceback.format_exc())
                self.is_over.set()

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def attempt(self, function, prefix=""):
        try:
            function()
        except Failure as failure:
            self.note(f"{prefix}{failure}")
            # A problem that lasts a moment must not use up PROBLEMS_MAX.
            self.is_over.wait(1)

    def note(self, problem):
        """Records a problem. The first one keeps the state of all stores."""
        self.problems.append(str(problem))
        self.say(f"FAILED: {problem}")
        if len(self.problems) >= PROBLEMS_MAX:
            self.is_over.set()
        if self.problems[0] == str(problem) and self.problems.count(str(problem)) == 1:
            diagnostics.keep("soak", [store.describe() for store in self.cluster.nodes])

    def rangekv(self, *words):
        done = subprocess.run([RANGEKV, *map(str, words)], capture_output=True, text=True, timeout=5 * TIME_BUDGET)
        if done.returncode:
            raise Failure(f"rangekv {words[0]} {words[1]}: {done.stderr.strip()}")

    def seconds(self):
        return time.monotonic() - self.began

    def say(self, text):
        print(f"{int(self.seconds()) // 60:3}:{int(self.seconds()) % 60:02}  {text}", flush=True)


def report(directory):
    """Draws the plot and prints the levels. Returns a problem for each resource that keeps growing."""
    taken = samples.read(directory / "samples.jsonl")
    if taken:
        plot.draw(directory / "soak.svg", taken)
        print(f"The plot is {directory / 'soak.svg'}")
    try:
        verdicts = growth.judge(taken)
    except growth.TooShort as reason:
        print(f"GROWTH IS NOT JUDGED: {reason}")
        is_long = taken and taken[-1]["seconds"] >= VERDICT_DUE_SECONDS
        return ["the load was too low for a verdict on growth"] if is_long else []
    rows = [[growth.RESOURCES[it.resource].title, it.owner, *(f"{level:.1f}" for level in it.levels), "GROWS" if it.grows else "level"]
            for it in verdicts]
    print(table(["resource", "of", "first third", "second", "last", "verdict"], rows))
    return [f"{it.resource} of {it.owner} keeps growing" for it in verdicts if it.grows]


def positive(text):
    if not float(text) > 0:
        raise ValueError(text)
    return float(text)


def main():
    parser = argparse.ArgumentParser(prog="./x soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=positive, default=60, metavar="N", help="how long the load runs (default: 60)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="draws the faults and the operations (default: random)")
    parser.add_argument("--load", type=positive, default=0.75, metavar="SHARE", help="the share of the limit that the heavy loads offer (default: 0.75)")
    parser.add_argument("--rate", type=positive, default=20, metavar="N", help="operations a second of the light workloads (default: 20)")
    parser.add_argument("--fault-seconds", type=positive, default=60, metavar="N", help="time from one fault to the next (default: 60)")
    parser.add_argument("--out", type=pathlib.Path, default=pathlib.Path(TARGET) / "soak", metavar="DIR",
                        help="the output directory (default: soak in the target directory)")
    parser.add_argument("--report-only", action="store_true", help="run nothing: plot and judge the samples in the output directory")
    options, problems = parser.parse_args(), []
    if not options.report_only:
        print(f"./x soak --minutes {options.minutes:g} --seed {options.seed} --load {options.load:g} --rate {options.rate:g} --fault-seconds {options.fault_seconds:g}", flush=True)
        options.out.mkdir(parents=True, exist_ok=True)
        (options.out / "samples.jsonl").write_text("")
        try:
            with Lab(rtt_ms=1, title="soak") as lab:
                soak = Soak(lab, options)
                problems = soak.problems
                soak.run()
        except Failure as failure:
            problems.append(str(failure))
    problems += report(options.out)
    if problems:
        sys.exit("\n".join(["The soak has failed:", *problems]))
    print("The soak has found nothing.")


if __name__ == "__main__":
    main()
