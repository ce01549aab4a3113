"""Measures backups and restores on five stores that are 1 ms apart.

    ./x compare backup [MIB]

  barriers two clusters take turns under SETs, one of them with a continuous backup: at full load, and at half of that rate
  age      the newest stored restore point, under load, and after the node that runs the backup is killed
  restore  MIB of values (default 256) are loaded by pipelined SETs, backed up, and restored into an equal cluster

    ./x compare backup large [MB]

Only backs up, verifies and restores MB of random values of 2,000 bytes (default 5000), on three stores. It needs ten times that much disk.
"""
import concurrent.futures
import json
import os
import shutil
import statistics
import subprocess
import sys
import time
import urllib.request

import resp
from lab import RANGEKV, Failure, Lab
from report import table

ROUNDS, SECONDS = 5, 5
LOAD = ["--command", "set", "--clients", 64, "--warmup", "500ms"]


def spread(values, digits=2):
    return f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f}–{max(values):.{digits}f})"


def barriers(cluster):
    """The number of all stores' barriers that were no longer than each bound, by the bound in seconds."""
    counts = {}
    for store in cluster.running:
        with urllib.request.urlopen(f"http://{store.http}/metrics") as page:
            [sample] = json.load(page)["rangekv_backup_barrier_seconds"]["samples"]
        for bound, count in [*sample["at_most"], (float("inf"), sample["count"])]:
            counts[bound] = counts.get(bound, 0) + count
    return counts


def compare(plain, backed, flags):
    """A row of the table, and the median rate without a backup."""
    pairs, counts = [], dict.fromkeys(barriers(backed), 0)
    for _ in range(ROUNDS):
        without = plain.bench(*LOAD, *flags, "--duration", f"{SECONDS}s")
        before = barriers(backed)
        pairs.append((backed.bench(*LOAD, *flags, "--duration", f"{SECONDS}s"), without))
        counts = {bound: counts[bound] + count - before[bound] for bound, count in barriers(backed).items()}
    total = counts[float("inf")]
    quantiles = [f"≤ {next(bound for bound, count in counts.items() if count >= share * total) * 1000:g} ms" for share in (0.5, 0.9)]
    rate = statistics.median(without["throughput"] for _, without in pairs)
    ratios = [spread([figure(one) / figure(other) for one, other in pairs])
              for figure in (lambda it: it["throughput"], lambda it: it["latency_ms"]["p99"])]
    return [f"{rate:,.0f}", *ratios, *quantiles, f"{total / len(backed.nodes) / ROUNDS / (SECONDS + 0.5):.1f}"], rate


def oldest_age(cluster, seconds):
    """The greatest age of the newest stored point during a load, in seconds."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        load, ages = pool.submit(cluster.bench, *LOAD, "--duration", f"{seconds}s"), []
        while not load.done():
            ages.append(cluster.running[0].metric("rangekv_backup_age_seconds"))
            time.sleep(0.2)
    return max(ages)


def continuous():
    with Lab(rtt_ms=1) as lab:
        plain, backed = lab.cluster("plain"), lab.cluster("backed", flags=["--backup-to", lab.work / "archive"])
        for cluster in plain, backed:
            cluster.bench(*LOAD, "--duration", "10s")
        full, rate = compare(plain, backed, [])
        half, _ = compare(plain, backed, ["--rate", round(rate / 2)])
        header = ["load", "SETs a second", "with ÷ without", "p99, with ÷ without", "median barrier", "90 % of barriers", "barriers a second"]
        print(table(header, [["full", *full], ["half", *half]]))
        usual, log_shipper = oldest_age(backed, 20), backed.ctl("status")["backup"]["store"]
        name = next(store["name"] for store in backed.ctl("store", "list") if store["id"] == log_shipper)
        next(store for store in backed.nodes if store.name == name).kill()
        print(f"\nThe newest stored point was at most {usual:.1f} s old, and {oldest_age(backed, 30):.1f} s after the log shipper's node was killed.\n")


def timed(cluster, *words):
    """Runs a command. Returns its seconds, and its peak memory in MiB."""
    began, endpoints = time.monotonic(), ",".join(store.grpc for store in cluster.running)
    process = subprocess.Popen([RANGEKV, *map(str, words)], stdout=sys.stderr, env=os.environ | {"RANGEKV_ENDPOINTS": endpoints})
    _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise Failure(f"{words[0]} has failed")
    return time.monotonic() - began, usage.ru_maxrss >> 10


def restore(total_bytes, value_bytes):
    """A row of the table."""
    keys = total_bytes // value_bytes
    with Lab(rtt_ms=1) as lab:
        source, began = lab.cluster("source"), time.monotonic()
        source.bench("--preload", "--command", "get", "--keys", keys, "--value-size", value_bytes, "--pipeline", 32, "--clients", 16,
                     "--warmup", "0s", "--requests", 1)
        loading = time.monotonic() - began
        backing, backing_mib = timed(source, "backup", "create", "--to", lab.work / "archive")
        for store in source.running:
            store.kill()
        restoring, restoring_mib = timed(lab.cluster("destination"), "restore", "--from", lab.work / "archive")
        return [f"{keys:,} × {value_bytes:,} B", f"{loading:.1f} s", f"{backing:.1f} s, {backing_mib} MiB", f"{restoring:.1f} s, {restoring_mib} MiB",
                f"{loading / restoring:.1f}"]


def processor_seconds(cluster):
    """The processor time so far of the stores, and of the commands that have ended."""
    fields = [open(f"/proc/{process.pid}/stat").read().rsplit(")", 1)[1].split() for process in cluster.processes]
    return sum(int(it[11]) + int(it[12]) for it in fields) / os.sysconf("SC_CLK_TCK"), sum(os.times()[2:4])


def large(megabytes):
    def load(megabyte):
        with resp.Connection(source.addresses[megabyte % 3]) as connection:
            request = b"".join(resp.encode("SET", f"key:{megabyte}:{n}", os.urandom(2000)) for n in range(500))
            for _ in range(30):
                if not (errors := [it for it in connection.exchange(request, 500)[0] if isinstance(it, resp.Error)]):
                    return
                time.sleep(1)
            raise Failure(f"the load has failed: {errors[0]}")

    def row(cluster, words):
        before = processor_seconds(cluster)
        seconds, mib = timed(cluster, *words.split(), lab.work / "archive")
        used = [f"{now - then:.0f} s" for now, then in zip(processor_seconds(cluster), before)]
        return [words.rsplit(" ", 1)[0], f"{seconds:.0f} s", f"{megabytes / seconds:.0f}", f"{seconds / loading:.2f}", *used, f"{mib} MiB"]

    with Lab() as lab, concurrent.futures.ThreadPoolExecutor(6) as pool:
        source, began = lab.cluster("source", stores=3), time.monotonic()
        list(pool.map(load, range(megabytes)))
        loading = time.monotonic() - began
        print(f"Pipelined SETs have loaded {megabytes} MB in {loading:.0f} s.", flush=True)
        rows = [row(source, "backup create --to"), row(source, "backup verify --from")]
        for store in source.running:
            store.kill()
            shutil.rmtree(store.dir)
        rows.append(row(lab.cluster("destination", stores=3), "restore --from"))
        print(table(["command", "time", "MB/s", "÷ the SETs' time", "processor time of the stores", "of the command", "its memory"], rows))


if __name__ == "__main__" and sys.argv[1:2] == ["large"]:
    large(int(sys.argv[2]) if len(sys.argv) > 2 else 5000)
elif __name__ == "__main__":
    continuous()
    mib = int(sys.argv[1]) if len(sys.argv) > 1 else 256
    print(table(["values", "pipelined SETs", "backup create", "restore", "SETs ÷ restore"], [restore(mib << 20, size) for size in (128, 4096)]))
