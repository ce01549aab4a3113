"""Servers on this machine that are a network apart: clusters of RangeKV and etcd behind a relay, and one Redis.

Servers reach each other through the relay (bench/src/bin/relay.rs). Clients reach the servers directly. This module
needs only Python's standard library, so other experiments can import it:

    with Lab(rtt_ms=1) as lab:
        cluster = lab.cluster("big")
        cluster.fill(1 << 30)
        cluster.add_store()
        cluster.wait_until_at_rest()
        print(cluster.ranges())

The binaries are $RANGEKV and $RANGEKV_RELAY; by default those of the release profile in the target directory.
"""
import collections
import concurrent.futures
import json
import os
import pathlib
import resource
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

import resp

ROOT = pathlib.Path(__file__).resolve().parents[3]
TARGET = os.environ.get("CARGO_TARGET_DIR") or os.environ.get("RANGEKV_TARGET_DIR") or ROOT / "target"
RANGEKV = os.environ.get("RANGEKV") or f"{TARGET}/release/rangekv"
RELAY = os.environ.get("RANGEKV_RELAY") or f"{TARGET}/release/rangekv-relay"
# The range of the placement driver. All other ranges hold data.
PLACEMENT_RANGE = 1


class Failure(Exception):
    """A server has ended, has refused a command, or has not reached a state in time."""


def cpu_seconds(*processes):
    """The processor time that running processes have used."""
    ticks = 0
    for process in processes:
        fields = pathlib.Path(f"/proc/{process.pid}/stat").read_text().rsplit(") ", 1)[1].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


class Lab:
    """Owns a work directory, the relay and all servers. The end of its `with` block removes them."""

    def __init__(self, rtt_ms=1.0):
        self.rtt_ms, self.processes, self.ports = rtt_ms, [], []

    def __enter__(self):
        if not os.access(RELAY, os.X_OK):
            raise Failure(f"no relay at {RELAY}: './x compare --rtt 1ms' builds it, or set RANGEKV_RELAY")
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        self.work = pathlib.Path(tempfile.mkdtemp(prefix="rangekv-distance-"))
        self.relay = Relay(self.rtt_ms)
        self.processes.append(self.relay.process)
        return self

    def __exit__(self, kind, *_):
        if kind and issubclass(kind, Exception):
            for log in sorted(self.work.glob("*.log")):
                print(f"==> {log.name}", *log.read_text(errors="replace").splitlines()[-3:], sep="\n", file=sys.stderr)
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.wait()
        for port in self.ports:
            port.close()
        shutil.rmtree(self.work)

    def cluster(self, name, stores=5, flags=(), binary=RANGEKV):
        """Starts a cluster of RangeKV, and waits until it is healthy. Each store gets `flags`."""
        return Cluster(self, name, stores, flags, binary)

    def redis(self, name="redis"):
        return Redis(self, name)

    def etcd(self, name="etcd", members=5):
        return Etcd(self, name, members)

    def address(self):
        """A free address. A socket that is bound and does not listen keeps it from other programs."""
        port = socket.socket()
        port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        port.bind(("127.0.0.1", 0))
        self.ports.append(port)
        return f"127.0.0.1:{port.getsockname()[1]}"

    def spawn(self, name, command):
        """Starts a process, with its output in NAME.log of the work directory."""
        with open(self.work / f"{name}.log", "ab") as log:
            process = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.processes.append(process)
        return process


class Relay:
    """The process that delays the traffic between servers."""

    def __init__(self, rtt_ms):
        command = [RELAY, str(round(rtt_ms * 1000))]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def add(self, target):
        """Returns an address that leads to `target`, with the delay."""
        return self._ask(f"add {target}")

    def cut(self, target):
        """Closes all connections to `target`, and returns their number. New connections are accepted."""
        return int(self._ask(f"cut {target}"))

    def round_trips_ms(self, count=300):
        """Measures round trips through the relay to an echo server. Returns the median and the 99th percentile."""
        def echo():
            with server.accept()[0] as connection:
                while byte := connection.recv(1):
                    connection.sendall(byte)

        times = []
        with socket.create_server(("127.0.0.1", 0)) as server:
            threading.Thread(target=echo, daemon=True).start()
            with resp.connect(self.add(f"127.0.0.1:{server.getsockname()[1]}")) as connection:
                for _ in range(count):
                    began = time.monotonic()
                    connection.sendall(b".")
                    connection.recv(1)
                    times.append((time.monotonic() - began) * 1000)
        return {"p50": statistics.median(times), "p99": sorted(times)[count * 99 // 100]}

    def _ask(self, line):
        print(line, file=self.process.stdin, flush=True)
        if not (reply := self.process.stdout.readline().strip()):
            raise Failure("the relay has ended")
        return reply


class System:
    """Servers with a `name`, the addresses for clients in `doors`, and their running `processes`."""

    binary, protocol = RANGEKV, "resp"

    def wait(self, what, is_so, seconds=120):
        """Waits until `is_so()` is true, and returns the seconds that it took."""
        began = time.monotonic()
        while not is_so():
            for process in self.processes:
                if process.poll() is not None:
                    raise Failure(f"{self.name}: a server has ended with status {process.returncode}")
            if time.monotonic() > began + seconds:
                raise Failure(f"{self.name}: not within {seconds} s: {what}")
            time.sleep(0.25)
        return time.monotonic() - began

    def bench_command(self, *flags, doors=None):
        endpoints = ",".join(doors or self.doors)
        return [self.binary, "bench", "--json", "--protocol", self.protocol, "--endpoints", endpoints, *map(str, flags)]

    def bench(self, *flags, doors=None):
        """Runs `rangekv bench` against all doors, or those given. Returns its report."""
        done = subprocess.run(self.bench_command(*flags, doors=doors), capture_output=True, text=True)
        if not done.stdout:
            raise Failure(f"{self.name}: rangekv bench: {done.stderr.strip()}")
        return json.loads(done.stdout)

    def remote_door(self):
        """The door for a single client."""
        return self.doors[0]

    def serves(self):
        """Whether every door answers a read."""
        try:
            for door in self.doors:
                with resp.Connection(door) as connection:
                    connection.ask("EXISTS", "probe")
        except (OSError, resp.Error):
            return False
        return True


class Store:
    """One store. It listens on `grpc`, and the other stores reach it at `advertised`."""

    def __init__(self, cluster, name):
        lab = cluster.lab
        self.cluster, self.name, self.process = cluster, name, None
        self.dir, self.log = lab.work / f"{cluster.name}-{name}", lab.work / f"{cluster.name}-{name}.log"
        self.grpc, self.redis, self.dynamo, self.http = (lab.address() for _ in range(4))
        self.advertised = lab.relay.add(self.grpc)

    def start(self, *flags):
        """Starts the store, or restarts it on its data. Does not wait."""
        self.process = self.cluster.lab.spawn(self.dir.name, [
            self.cluster.binary, "start", "--id", self.name, "--data-dir", self.dir,
            "--address", self.grpc, "--advertise-address", self.advertised, "--redis-address", self.redis,
            "--http-address", self.http, "--dynamo-address", self.dynamo, "--kv-http-address", "127.0.0.1:0",
            "--redis-threads", self.cluster.threads, *self.cluster.flags, *flags,
        ])

    def stop(self, how=signal.SIGKILL):
        process, self.process = self.process, None
        process.send_signal(how)
        process.wait()

    def cut(self):
        """Breaks the connections that other stores have opened to this one. Returns their number."""
        return self.cluster.lab.relay.cut(self.grpc)

    def metric(self, name, **labels):
        """The sum of the samples of a metric that have these labels."""
        with urllib.request.urlopen(f"http://{self.http}/metrics", timeout=resp.TIMEOUT) as page:
            samples = json.load(page).get(name, {}).get("samples", [])
        return sum(sample["value"] for sample in samples if labels.items() <= sample["labels"].items())


class Cluster(System):
    """A cluster of RangeKV. Its stores are named n1, n2 and so on."""

    def __init__(self, lab, name, stores, flags, binary):
        if not os.access(binary, os.X_OK):
            raise Failure(f"no binary at {binary}: build it with './x cargo build --release', or set RANGEKV")
        self.lab, self.name, self.flags, self.binary = lab, name, flags, binary
        # The stores divide the machine's cores among them.
        self.threads = max(len(os.sched_getaffinity(0)) // stores, 1)
        self.stores = [Store(self, f"n{number + 1}") for number in range(stores)]
        members = ",".join(f"{store.name}={store.advertised}" for store in self.stores)
        for store in self.stores[1:]:
            store.start()
        self.stores[0].start("--bootstrap", "--bootstrap-members", members)
        self.wait("the cluster is healthy", lambda: self.is_healthy() and self.serves())

    @property
    def running(self):
        return [store for store in self.stores if store.process]

    @property
    def doors(self):
        return [store.redis for store in self.running]

    @property
    def processes(self):
        return [store.process for store in self.running]

    def add_store(self, *flags):
        """Starts a store that joins the cluster, and returns it. Does not wait."""
        store = Store(self, f"n{len(self.stores) + 1}")
        store.start("--join", ",".join(other.advertised for other in self.running), *flags)
        self.stores.append(store)
        return store

    def ctl(self, *words):
        """Runs `rangekv ctl --json`, and returns its answer."""
        endpoints = ",".join(store.grpc for store in self.running)
        command = [self.binary, "ctl", "--json", "--endpoints", endpoints, *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode:
            raise Failure(f"{self.name}: ctl {' '.join(map(str, words))}: {(done.stderr or done.stdout).strip()}")
        return json.loads(done.stdout or "null")

    def ranges(self):
        """The data ranges, as `ctl range list` has them."""
        return [one for one in self.ctl("range", "list") if one["id"] != PLACEMENT_RANGE]

    def placement(self):
        """The id of the leader's store, by the id of the data range."""
        return {one["id"]: one["leader"] for one in self.ranges()}

    def leader_door(self):
        """The door of the store that leads the first data range."""
        leader = self.ranges()[0]["leader"]
        return next(store["redis_address"] for store in self.ctl("store", "list") if store["id"] == leader)

    def remote_door(self):
        """The door of a store that leads the fewest data ranges, so that no layout saves a single client a round trip."""
        led = collections.Counter(self.placement().values())
        return min(self.ctl("store", "list"), key=lambda store: led[store["id"]])["redis_address"]

    def is_healthy(self):
        """Whether all ranges have a leader and all their replicas, and no replica moves."""
        try:
            status = self.ctl("status")
        except Failure:
            return False
        troubles = ("ranges_under_replicated", "ranges_without_leader", "moves")
        return bool(status["placement_leader"]) and status["ranges"] > 1 and not any(map(status.get, troubles))

    def wait_until_at_rest(self, quiet_seconds=10, seconds=600):
        """Waits until the cluster is healthy, has no compaction debt, and has kept its placement for a while."""
        last, since = None, time.monotonic()

        def is_at_rest():
            nonlocal last, since
            if (placement := self.placement()) != last:
                last, since = placement, time.monotonic()
            debts = (store.metric("rangekv_rocksdb_pending_compaction_bytes") for store in self.running)
            return time.monotonic() - since >= quiet_seconds and self.is_healthy() and not any(debts)

        return self.wait("the cluster is at rest", is_at_rest, seconds)

    def fill(self, total_bytes, value_bytes=4096, prefix="other:"):
        """Writes random values by plain, pipelined SETs. Repeats those that fail, and returns their errors by kind."""
        doors, keys, batch = self.doors, total_bytes // value_bytes, max((256 << 10) // value_bytes, 1)

        def write(share):
            errors = collections.Counter()
            with resp.Connection(doors[share]) as connection:
                for first in range(share * batch, keys, len(doors) * batch):
                    left, until = range(first, min(first + batch, keys)), time.monotonic() + resp.TIMEOUT
                    while left:
                        sets = (resp.encode("SET", f"{prefix}{n:012}", os.urandom(value_bytes)) for n in left)
                        replies, _ = connection.exchange(b"".join(sets), len(left))
                        failed = {n: reply for n, reply in zip(left, replies) if isinstance(reply, resp.Error)}
                        errors.update(str(error).split()[0] for error in failed.values())
                        if left := list(failed):
                            if time.monotonic() > until:
                                raise Failure(f"{self.name}: SET keeps failing: {failed[left[0]]}")
                            time.sleep(0.1)
            return errors

        with concurrent.futures.ThreadPoolExecutor(len(doors)) as pool:
            return sum(pool.map(write, range(len(doors))), collections.Counter())


class Redis(System):
    """One Redis that syncs every write."""

    def __init__(self, lab, name):
        self.name, self.doors = name, [lab.address()]
        (lab.work / name).mkdir()
        self.processes = [lab.spawn(name, [
            "redis-server", "--bind", "127.0.0.1", "--port", self.doors[0].split(":")[1], "--dir", lab.work / name,
            "--save", "", "--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", 0,
        ])]
        self.wait("Redis serves", self.serves)


class Etcd(System):
    """A cluster of etcd."""

    protocol = "etcd"

    def __init__(self, lab, name, members):
        self.name, self.doors = name, [lab.address() for _ in range(members)]
        peers = [lab.address() for _ in range(members)]
        advertised = [lab.relay.add(peer) for peer in peers]
        everyone = ",".join(f"e{n}=http://{address}" for n, address in enumerate(advertised))
        self.processes = [
            lab.spawn(f"{name}-e{n}", [
                "etcd", "--name", f"e{n}", "--data-dir", lab.work / f"{name}-e{n}", "--initial-cluster", everyone,
                "--listen-client-urls", f"http://{door}", "--advertise-client-urls", f"http://{door}",
                "--listen-peer-urls", f"http://{peers[n]}", "--initial-advertise-peer-urls", f"http://{advertised[n]}",
            ])
            for n, door in enumerate(self.doors)
        ]
        self.wait("etcd has a leader", self.leader_door)

    def leader_door(self):
        """The leader's address for clients; None if a member does not answer, or none leads."""
        command = ["etcdctl", "--endpoints", ",".join(self.doors), "endpoint", "status", "--write-out", "json"]
        done = subprocess.run(command, capture_output=True, text=True, env={**os.environ, "ETCDCTL_API": "3"})
        for member in [] if done.returncode else json.loads(done.stdout):
            if member["Status"].get("leader") == member["Status"]["header"]["member_id"]:
                return member["Endpoint"]
        return None
