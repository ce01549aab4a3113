#!/usr/bin/env python3
"""Measures the processor time for each SET with 1, 2 and 4 workers in each store, in µs of all three stores.

    workers.py [FLAG OF `rangekv bench` ...]

Three clusters of 12 ranges run side by side, and get the load of 256 clients in turns. Figures and ratios are medians
of the rounds. The binary is $RANGEKV; by default `rangekv` from the release profile in the target directory.
"""
import collections
import json
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
from statistics import median

from drill import RANGEKV, Store

WORKERS, ROUNDS = (1, 2, 4), 15


class Cluster:
    def __init__(self, work, *flags):
        work = pathlib.Path(tempfile.mkdtemp(dir=work))
        self.stores = [Store(work, number) for number in (1, 2, 3)]
        members = ",".join(f"{store.name}={store.grpc}" for store in self.stores)
        for store in self.stores:
            store.start("--bootstrap-members", members, f"--bootstrap={str(store.name == 'n1').lower()}", *flags)

    def wait(self):
        for _ in range(150):
            try:
                if all(store.ask("SET ready 1") == "+OK" for store in self.stores):
                    return
            except OSError:
                pass
            time.sleep(0.2)
        sys.exit("a cluster does not serve")

    def used_ns(self):
        """By the names of threads."""
        used = collections.Counter()
        for store in self.stores:
            for thread in pathlib.Path(f"/proc/{store.process.pid}/task").iterdir():
                try:
                    used[(thread / "comm").read_text().strip()] += int((thread / "schedstat").read_text().split()[0])
                except OSError:
                    pass  # The thread has ended.
        return used

    def measure(self, flags):
        """µs for each request, requests per second, and the µs by thread."""
        doors = ",".join(store.redis for store in self.stores)
        command = [RANGEKV, "bench", "--json", "--endpoints", doors, "--warmup", "0s", "--duration", "1500ms", *flags]
        # After a pause, a store needs a second to deal its ranges out.
        subprocess.run(command, check=True, capture_output=True)
        before = self.used_ns()
        report = json.loads(subprocess.check_output(command, stderr=subprocess.DEVNULL))
        us = {name: ns / report["succeeded"] / 1000 for name, ns in (self.used_ns() - before).items()}
        return sum(us.values()), report["throughput"], us


def measure_in_turns(clusters, flags):
    """Returns the rounds, and stops the clusters."""
    try:
        for cluster in clusters:
            cluster.wait()
        return [[cluster.measure(flags) for cluster in clusters] for _ in range(ROUNDS)]
    finally:
        for store in (store for cluster in clusters for store in cluster.stores):
            store.stop(signal.SIGKILL)


def main():
    if {"-h", "--help"} & set(sys.argv):
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="rangekv-workers-") as work:
        clusters = [Cluster(work, "--initial-ranges=12", f"--workers={n}", f"--workers-min={n}") for n in WORKERS]
        rounds = measure_in_turns(clusters, ["--command", "set", "--clients", "256", *sys.argv[1:]])
    print("workers     SET/s       CPU     ratio  each worker")
    for workers, figures in zip(WORKERS, zip(*rounds)):
        us, rates, threads = zip(*figures)
        ratio = median(own / one[0][0] for own, one in zip(us, rounds))
        names = ["worker", *(f"worker-{number}" for number in range(2, workers + 1))]
        each = ", ".join(f"{median(one.get(name, 0) for one in threads):.1f}" for name in names)
        print(f"{workers:7}{median(rates):10.0f}{median(us):10.1f}{ratio:10.2f}  {each}")


if __name__ == "__main__":
    main()
