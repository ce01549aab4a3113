"""Restore points are taken on bad days: with starved or distant nodes, with a slow target or none, and beside a clone.

    bad_days.py BINARY [PART ...]
"""

import contextlib
import ctypes
import http.server
import itertools
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.parse
from pathlib import Path

from clusters import BINARY, ROOT, Clients, Cluster, Node, launcher, rangekv, run, until

KEYS = [f"key-{n}" for n in range(300)]
# Seconds of a load, and the most that may lie between two restore points in that time.
LOAD_SECONDS, RPO_SECONDS = 45, 15
CLONE_NEWNS = 0x20000


def backed(name, ranges=None, flags="", size=3):
    """A cluster whose archive is the directory `name`."""
    cluster = Cluster(name, size, f"--backup-to {name} {flags}", ranges)
    cluster.archive = f"--from {name}"
    cluster.wait_for_point()
    return cluster


def check_restore(cluster, flags="", keys=KEYS):
    cluster.ask(f"restore {cluster.archive} --database 0 --as 9 {flags}")
    assert set(cluster.redis(db=9).keys()) == {key.encode() for key in keys}
    cluster.redis(db=9).flushdb()


def flush(cluster):
    """Writes keys and flushes them at once."""
    cluster.redis().flushdb()
    cluster.redis().mset(dict.fromkeys(KEYS, 1))
    cluster.redis(1).flushall()


def undo_flush(cluster):
    def event():
        cluster.wait_for_point()
        return [it for it in cluster.ask(f"backup list {cluster.archive}")["events"] if it["kind"] == "flushall"]
    check_restore(cluster, f"--before {until('the flush is listed', event)[-1]['id']}")


def watch_points(cluster):
    """Writes 20 keys a second, and checks the age of the newest stored point meanwhile."""
    client, numbers, ages, latencies = cluster.redis(1), itertools.count(), [], []

    def write():
        began = time.monotonic()
        client.set(f"load-{next(numbers)}", 1)
        latencies.append(time.monotonic() - began)
        time.sleep(max(0, 0.05 - latencies[-1]))

    with Clients(write):
        end = time.monotonic() + LOAD_SECONDS
        while time.monotonic() < end:
            ages.append(time.time() - cluster.ask(f"backup list {cluster.archive}")["windows"][-1]["last_ms"] / 1000)
            time.sleep(1)
    latencies.sort()
    print(f"  the newest point was up to {max(ages):.1f} s old; SET: median {latencies[len(latencies) // 2]:.3f} s, worst {latencies[-1]:.3f} s")
    assert max(ages) < RPO_SECONDS or latencies[-1] > 1


@contextlib.contextmanager
def starving(nodes):
    """Stops each node for 50 to 100 ms, then lets it run for 20 ms, and so on."""
    is_over = threading.Event()

    def starve(pid):
        while not is_over.wait(0.02):
            os.kill(pid, signal.SIGSTOP)
            time.sleep(random.uniform(0.05, 0.1))
            os.kill(pid, signal.SIGCONT)

    threads = [threading.Thread(target=starve, args=(node.process.pid,)) for node in nodes]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()


def starved():
    for ranges in 1, 6:
        cluster = backed(f"starved{ranges}-", ranges)
        with starving(cluster.nodes):
            watch_points(cluster)
            flush(cluster)
        undo_flush(cluster)
        yield cluster


class DistantCluster(Cluster):
    """Each message between two nodes takes 100 ms."""

    def bootstrap(self, flags=""):
        for node in self.nodes:
            port = launcher.draw_ports(node.host, ["relay"])["relay"]
            launcher.spawn([sys.executable, ROOT / "tests/acceptance/slow.py", str(port), "0.1", "0.002", "0", node.address()], "relays.log")
            node.advertised = f"{node.host}:{port}"
        super().bootstrap(flags)


def distant():
    for ranges in 1, 6:
        cluster = DistantCluster(f"distant{ranges}-", 3, f"--backup-to distant{ranges}", ranges)
        cluster.archive = f"--from distant{ranges}"
        cluster.wait_for_point()
        watch_points(cluster)
        flush(cluster)
        undo_flush(cluster)
        yield cluster


def outage():
    """The target is away while keys are written and flushed."""
    cluster = backed("outage")
    os.rename("outage", "away")
    Path("outage").touch()
    until("the backup fails", lambda: cluster.backup()["trouble"])
    flush(cluster)
    time.sleep(12)
    os.remove("outage")
    os.rename("away", "outage")
    undo_flush(cluster)
    until("the gap is shown", lambda: cluster.backup()["gaps_ms"] and "no restore point between" in cluster.nodes[0].ctl("status"))
    assert cluster.ask(f"backup list {cluster.archive}")["gaps_ms"] and "There is a gap" in rangekv(f"backup list {cluster.archive}")
    yield cluster


class SlowBucket(http.server.BaseHTTPRequestHandler):
    """As much of S3 as a backup needs. It takes about two full objects a second."""

    protocol_version, objects = "HTTP/1.1", {}

    def answer(self, status, body=b""):
        self.send_response_only(status)
        for header in ("Content-Length", len(body)), ("ETag", '"any"'), ("Last-Modified", self.date_time_string()):
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)

    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        time.sleep(len(body) / 1.5e6)
        self.answer(200 if self.objects.setdefault(self.path, body) is body else 412)

    def do_GET(self):
        query = urllib.parse.parse_qs(urllib.parse.urlparse(self.path).query)
        if "list-type" not in query:
            return self.answer(200 if self.path in self.objects else 404, self.objects.get(self.path, b""))
        sizes = sorted((path.removeprefix("/bucket/"), len(it)) for path, it in self.objects.items())
        listed = (f"<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
                  for key, size in sizes if key > query.get("start-after", [""])[0])
        self.answer(200, f"<ListBucketResult>{''.join(listed)}</ListBucketResult>".encode())


def slow_target():
    """Clients overwrite little data faster than the target takes it. They are delayed, and points go on."""
    bucket = http.server.ThreadingHTTPServer(("127.0.0.1", 0), SlowBucket)
    threading.Thread(target=bucket.serve_forever, daemon=True).start()

    class Backed(Cluster):
        def start(self, node, flags=""):
            self.environment = {"AWS_ACCESS_KEY_ID": "any", "AWS_SECRET_ACCESS_KEY": "any"}
            super().start(node, flags)

    cluster = Backed("slow", 1, f"--backup-to s3://bucket/kv?endpoint=http://127.0.0.1:{bucket.server_port}")
    cluster.wait_for_point()
    [node] = cluster.nodes
    load = launcher.spawn([BINARY, *f"bench --endpoints {node.address('Redis')} --duration 10m --value-size 4000 --keys 5000".split()], "load.log")
    metrics = lambda: node.http("status", "GET /metrics?format=prometheus")[1].decode()  # noqa: E731
    until("writes are delayed", lambda: re.search(r'debt_delay_seconds{kind="backup".*} 0\.\d*[1-9]', metrics()))
    began = time.time()
    until("a later point is stored", lambda: cluster.backup()["newest_ms"] > 1000 * (began + 10))
    assert load.poll() is None
    load.kill()
    yield cluster


def clone():
    """Needs root. The clone has the same addresses, in a network of its own."""
    cluster = backed("clone", size=1)
    [node], twin = cluster.nodes, Node("twin")
    node.kill()
    subprocess.run(["cp", "-a", "--sparse=always", node.dir, twin.dir], check=True)
    cluster.start(node)
    cluster.wait_until_whole()
    cluster.redis().mset(dict.fromkeys(KEYS, 1))
    cluster.wait_for_point()
    twin.host, twin.ports, twin.advertised = node.host, node.ports, node.advertised
    twin.wrapper = ["unshare", "--net", "sh", "-c", f'{shutil.which("ip")} link set lo up && exec "$@"', "sh"]

    def ask_twin(words):
        return subprocess.run(["nsenter", "--net", "--target", str(twin.process.pid), BINARY, *words.split()], capture_output=True, text=True).stdout

    for _ in range(2):
        twin.start(["--id", node.name, *cluster.flags])
        until("the clone has its own network", lambda: not os.path.samefile(f"/proc/{twin.process.pid}/ns/net", "/proc/self/ns/net"))
        until("the clone takes writes", lambda: ask_twin(f"bench --endpoints {twin.address('Redis')} --requests 100"))
        until("the clone is shut out", lambda: "is a clone" in ask_twin(f"ctl --endpoints {twin.address()} status"))
        twin.kill()
    cluster.wait_for_point()
    assert {it["history"] for it in cluster.ask(f"backup list {cluster.archive}")["windows"]} == {1} and not cluster.backup()["trouble"]
    check_restore(cluster)
    yield cluster


def killed_after_damage():
    cluster = backed("damage", size=1)
    cluster.redis().mset(dict.fromkeys(KEYS, 1))
    cluster.wait_for_point()
    sorted(Path("damage").glob("0*"))[-2].write_bytes(b"")
    until("the damage is found", lambda: cluster.backup()["trouble"])
    cluster.nodes[0].kill()
    cluster.start(cluster.nodes[0])
    until("the backup is green", lambda: cluster.redis().save() and not cluster.backup()["trouble"])
    check_restore(cluster)
    yield cluster


def full_target():
    """Needs root."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    Path("full").mkdir()
    subprocess.run("mount --make-rprivate /".split(), check=True)
    subprocess.run("mount -t tmpfs -o size=24m tmpfs full".split(), check=True)
    cluster = backed("full", size=1)

    def write(mib):
        for _ in range(mib):
            cluster.redis().set("value", os.urandom(1 << 20))
    write(14)
    cluster.wait_for_point()
    cluster.ask("backup create")
    # These writes fit only when the first ones are gone. The backup stores all of them, however late.
    write(12)
    until("the target is full", lambda: "space" in (cluster.backup()["trouble"] or ""))
    cluster.nodes[0].kill()
    cluster.start(cluster.nodes[0], "--backup-keep 1s")
    began = time.monotonic()
    until("the backup goes on", lambda: cluster.redis().save() and not cluster.backup()["trouble"])
    print(f"  it has room after {time.monotonic() - began:.1f} s")
    check_restore(cluster, keys=["value"])
    yield cluster


def check():
    for name in sys.argv[2:]:
        print(name)
        for cluster in globals()[name]():
            for node in cluster.running:
                node.kill()
                node.check_log()


run(check)
