"""Measures the stores from outside, and keeps the samples as lines of JSON.

  seconds         since the load began
  written_bytes   what the light cache has written so far
  served          the successful requests so far, by heavy load
  pid             by store. A store that is down is missing here, and in the next five fields
  memory          anonymous resident memory in MiB, by store. The pages of the program's own files don't count
  heap            MiB that are allocated and not freed, by store
  files, threads  by store
  cpu_seconds     by store, since its start
  runs_backup     by store: whether it runs the continuous backup
  disk            MiB, by store, and of the backup's archive
  latency         the median time of the operations since the last sample in ms, by workload
  slowest         the longest of these times
  load            the machine's load average. It is not judged, and may explain a rise of latencies
  gauges          the sum of each gauge of /metrics, by store. They are not judged, and help to find the cause of a leak
"""
import http.client
import json
import os
import pathlib
import re
import statistics
import urllib.request

import heap
from growth import MIB
from lab import cpu_seconds

FIELDS = ["pid", "memory", "heap", "files", "threads", "cpu_seconds", "runs_backup", "disk", "latency", "slowest", "gauges"]


def take(cluster, archive, times):
    """A sample, without its first three fields. `times` has the seconds of each operation since the last sample, by workload."""
    sample = {field: {} for field in FIELDS} | {"load": os.getloadavg()[0]}
    for store in cluster.nodes:
        sample["disk"][store.name] = disk_mib(store.dir)
        for field, value in of_process(store.process if store.is_started else None).items():
            sample[field][store.name] = value
        sample["runs_backup"][store.name] = runs_backup(store.log())
        sample["gauges"][store.name] = gauges(store)
    sample["disk"]["archive"] = disk_mib(archive)
    for name, seconds in times.items():
        if seconds:
            sample["latency"][name], sample["slowest"][name] = statistics.median(seconds) * 1000, max(seconds) * 1000
    return sample


def read(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def of_process(process):
    """Empty if the process has ended. Raises OSError if its memory may not be read."""
    if not process:
        return {}
    directory = pathlib.Path(f"/proc/{process.pid}")
    try:
        status = dict(re.findall(r"^(\w+):\s+(\d+)", (directory / "status").read_text(), re.M))
        files, seconds = len(os.listdir(directory / "fd")), cpu_seconds(process)
        allocated = heap.allocated_bytes(process.pid)
    except OSError:
        if has_memory(directory):
            raise
        return {}
    if "RssAnon" not in status:
        return {}
    return {"pid": process.pid, "memory": int(status["RssAnon"]) / 1024, "heap": allocated / MIB, "files": files,
            "threads": int(status["Threads"]), "cpu_seconds": seconds}


def has_memory(directory):
    """False from the moment at which a process begins to end. Its files in /proc then fail in several ways."""
    try:
        return "RssAnon" in (directory / "status").read_text()
    except OSError:
        return False


def runs_backup(log):
    """By the store's log, since a paused store answers nothing."""
    return re.findall("this node (runs|leaves) the continuous backup", log)[-1:] == ["runs"]


def disk_mib(directory):
    """The blocks in use. Files come and go meanwhile."""
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            try:
                blocks += os.stat(f"{parent}/{name}").st_blocks
            except FileNotFoundError:
                pass
    return blocks * 512 / MIB


def gauges(store):
    """Empty if the store does not answer, as when it is paused."""
    try:
        with urllib.request.urlopen(f"http://{store.http}/metrics", timeout=2) as page:
            metrics = json.load(page)
    except (OSError, http.client.HTTPException):
        return {}
    return {name: sum(it["value"] for it in metric["samples"]) for name, metric in metrics.items() if metric["kind"] == "gauge"}
