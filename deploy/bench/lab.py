"""The systems that benchmarks measure: clusters of RangeKV and etcd, Redis and Kvrocks. tests/launcher starts and ends them.

With `rtt_ms`, servers reach each other through a relay that delays their traffic (bench/src/bin/relay.rs). Clients always reach
the servers directly. This module needs only Python's standard library:

    with Lab(rtt_ms=1) as lab:
        cluster = lab.cluster("big")
        cluster.fill(1 << 30)
        cluster.add_store()
        cluster.wait_until_at_rest()
        print(cluster.ranges())

The binaries are $RANGEKV and $RANGEKV_RELAY; by default those of the release profile in the target directory.
"""
import argparse
import collections
import concurrent.futures
import contextlib
import datetime
import json
import os
import pathlib
import platform
import re
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

import resp

ROOT = pathlib.Path(__file__).resolve().parents[2]
TARGET = os.environ.get("CARGO_TARGET_DIR") or os.environ.get("RANGEKV_TARGET_DIR") or ROOT / "target"
RANGEKV = os.environ.get("RANGEKV") or f"{TARGET}/release/rangekv"
RELAY = os.environ.get("RANGEKV_RELAY") or f"{TARGET}/release/rangekv-relay"
# The range of the placement driver. All other ranges hold data.
PLACEMENT_RANGE = 1
CGROUPS = pathlib.Path("/sys/fs/cgroup")
# Stores that together use fewer cores have no work.
IDLE_CORES = 0.15

sys.path.append(str(ROOT / "tests/launcher"))

import diagnostics  # noqa: E402
import launcher  # noqa: E402
from launcher import Failure  # noqa: E402


class Lab:
    """Owns a work directory, the relay, all servers and their control groups. The end of its `with` block removes them.

    `rtt_ms` is the round trip between servers, and `sync_ms` delays their syncs. `title` names the diagnostics of a failure.
    """

    def __init__(self, rtt_ms=None, sync_ms=None, title="compare"):
        self.rtt_ms, self.title = rtt_ms, title
        self.wrapper = [sys.executable, ROOT / "tests/launcher/slowsync.py", sync_ms] if sync_ms else []

    def __enter__(self):
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        with contextlib.ExitStack() as owned:
            self.work = pathlib.Path(owned.enter_context(tempfile.TemporaryDirectory(prefix=f"rangekv-{self.title}-")))
            # A control group can be removed only after its processes have ended.
            self._groups = owned.enter_context(contextlib.ExitStack())
            owned.enter_context(launcher.supervised(self.title, self.work))
            self.relay = None if self.rtt_ms is None else Relay(self)
            self._owned = owned.pop_all()
        return self

    def __exit__(self, *exception):
        return self._owned.__exit__(*exception)

    def cluster(self, name, stores=5, flags=(), binary=RANGEKV, divides_cores=True, limits=None):
        """Starts a cluster of RangeKV, and waits until it is healthy. Each store gets `flags`, and by default its share of the cores.

        With `limits`, which are arguments of `control_group`, each store runs in a control group of its own.
        """
        if divides_cores:
            flags = ["--redis-threads", max(len(os.sched_getaffinity(0)) // stores, 1), *flags]
        return Cluster(self, name, stores, flags, binary, limits)

    def control_group(self, name, memory_bytes=None, cores=None, period_ms=100):
        """Makes a control group of version 1 or 2. Returns a command that runs its arguments in the group.

        The share of `cores` holds for each period. Its default is that of Docker and Kubernetes.
        """
        is_v2, controllers = (CGROUPS / "cgroup.controllers").exists(), {}
        if memory_bytes:
            controllers["memory"] = {"memory.max" if is_v2 else "memory.limit_in_bytes": memory_bytes}
        if cores and is_v2:
            controllers["cpu"] = {"cpu.max": f"{round(cores * period_ms * 1000)} {period_ms * 1000}"}
        elif cores:
            controllers["cpu"] = {"cpu.cfs_period_us": period_ms * 1000, "cpu.cfs_quota_us": round(cores * period_ms * 1000)}
            controllers["cpuacct"] = {}
        command = []
        for controller, files in controllers.items():
            group = (CGROUPS if is_v2 else CGROUPS / controller) / f"{self.work.name}-{name}"
            try:
                if is_v2:
                    (CGROUPS / "cgroup.subtree_control").write_text(f"+{controller}")
                # Controllers may share a hierarchy.
                if not group.exists():
                    group.mkdir()
                    self._groups.callback(group.rmdir)
                    command += ["sh", "-c", 'echo $$ > "$0" && exec "$@"', group / "cgroup.procs"]
                for file, value in files.items():
                    (group / file).write_text(str(value))
            except OSError as error:
                raise Failure(f"this benchmark needs root, and control groups with the controller '{controller}': {error}") from None
        return command

    def redis(self, name="redis"):
        return Redis(self, name)

    def etcd(self, name="etcd", members=5):
        return Etcd(self, name, members)

    def addresses(self, count):
        """Free addresses for servers other than RangeKV."""
        host = launcher.draw_host()
        return [f"{host}:{port}" for port in launcher.draw_ports(host, range(count)).values()]

    def advertise(self, address):
        """The address by which other servers reach `address`."""
        return self.relay.add(address) if self.relay else address

    def spawn(self, name, command, **options):
        """Starts a process, with its output in NAME.log of the work directory."""
        return launcher.spawn(command, self.work / f"{name}.log", **options)


class Relay:
    """The process that delays the traffic between servers."""

    def __init__(self, lab):
        if not os.access(RELAY, os.X_OK):
            raise Failure(f"no relay at {RELAY}: './x compare' builds it, or set RANGEKV_RELAY")
        self.process = lab.spawn("relay", [RELAY, round(lab.rtt_ms * 1000)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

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
    """Servers with a `name`, the addresses for clients in `addresses`, and their running `processes`."""

    protocol = "resp"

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

    def cpu_seconds(self):
        """The processor time that the servers have used, without that of their wrappers."""
        return sum(_cpu_seconds(diagnostics.innermost(process.pid)) for process in self.processes)

    def bench_command(self, *flags, addresses=None):
        endpoints = ",".join(addresses or self.addresses)
        return [RANGEKV, "bench", "--json", "--protocol", self.protocol, "--endpoints", endpoints, *map(str, flags)]

    def bench(self, *flags, addresses=None):
        """Runs `rangekv bench` against all addresses, or those given. Returns its report."""
        done = subprocess.run(self.bench_command(*flags, addresses=addresses), capture_output=True, text=True)
        if not done.stdout:
            raise Failure(f"{self.name}: rangekv bench: {done.stderr.strip()}")
        return json.loads(done.stdout)

    def remote_address(self):
        """The address for a single client."""
        return self.addresses[0]

    def serves(self):
        """Whether every frontend answers a read."""
        try:
            for address in self.addresses:
                with resp.Connection(address) as connection:
                    connection.ask("EXISTS", "probe")
        except (OSError, resp.Error):
            return False
        return True


class Store(launcher.Node):
    """One store. It listens on `grpc`, and the other stores reach it at `advertised`."""

    def __init__(self, cluster, number):
        self.lab = cluster.lab
        super().__init__(f"n{number}", cluster.binary, self.lab.work / f"{cluster.name}-n{number}")
        self.grpc, self.redis, self.dynamo, self.http = map(self.address, ("gRPC", "Redis", "DynamoDB", "status"))
        self.advertised, self.wrapper = self.lab.advertise(self.grpc), self.lab.wrapper
        if cluster.limits:
            self.wrapper = [*self.lab.control_group(self.dir.name, **cluster.limits), *self.wrapper]

    def io(self, counter):
        """A counter of /proc/PID/io."""
        text = pathlib.Path(f"/proc/{diagnostics.innermost(self.process.pid)}/io").read_text()
        return int(dict(line.split(": ") for line in text.splitlines())[counter])

    def memory_bytes(self, kind):
        """A size in /proc/PID/status, such as RssAnon."""
        text = pathlib.Path(f"/proc/{diagnostics.innermost(self.process.pid)}/status").read_text()
        return int(re.search(rf"{kind}:\s*(\d+) kB", text)[1]) << 10

    def disk_bytes(self, below=""):
        """The space that the data directory or one of its folders takes: without the log's history, and with it."""
        sizes = collections.Counter()
        for folder, _, files in os.walk(self.dir / below):
            for file in files:
                # The store removes files meanwhile.
                with contextlib.suppress(FileNotFoundError):
                    sizes[file.endswith(".old")] += os.stat(f"{folder}/{file}").st_blocks * 512
        return sizes[False], sizes.total()

    def cut(self):
        """Breaks the connections that other stores have opened to this one. Returns their number."""
        return self.lab.relay.cut(self.grpc)

    def metric(self, name, **labels):
        """The sum of the samples of a metric that have these labels."""
        with urllib.request.urlopen(f"http://{self.http}/metrics", timeout=resp.TIMEOUT) as page:
            samples = json.load(page).get(name, {}).get("samples", [])
        return sum(sample["value"] for sample in samples if labels.items() <= sample["labels"].items())


class Cluster(launcher.Cluster, System):
    """A cluster of RangeKV. Its stores are named n1, n2 and so on."""

    def __init__(self, lab, name, stores, flags, binary, limits=None):
        if not os.access(binary, os.X_OK):
            raise Failure(f"no binary at {binary}: build it with './x cargo build --release', or set RANGEKV")
        self.lab, self.name, self.binary, self.limits = lab, name, binary, limits
        super().__init__([Store(self, number + 1) for number in range(stores)], flags, os.environ)
        self.bootstrap()
        self.wait("the cluster is healthy", lambda: self.is_healthy() and self.serves())

    @property
    def addresses(self):
        return [store.redis for store in self.running]

    @property
    def processes(self):
        return [store.process for store in self.running]

    def add_store(self):
        """Starts a store that joins the cluster, and returns it. Does not wait."""
        self.join(store := Store(self, len(self.nodes) + 1))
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

    def keep_placement(self):
        """Switches off the schedulers that split ranges, merge them or move their leaders, and waits for the last move."""
        for scheduler in "range-merge", "range-split", "range-gather", "leader-balance", "hot-leader-spread", "slow-store-relief":
            self.ctl("config", "set", scheduler, "off")
        self.wait_until_at_rest(quiet_seconds=1)

    def busy_cores(self, seconds=1):
        """The cores that the stores use during the next seconds."""
        before, began = self.cpu_seconds(), time.monotonic()
        time.sleep(seconds)
        return (self.cpu_seconds() - before) / (time.monotonic() - began)

    def wait_until_idle(self, seconds=120):
        return self.wait("the stores are idle", lambda: self.busy_cores() < IDLE_CORES, seconds)

    def leader_address(self):
        """The address of the store that leads the first data range."""
        leader = self.ranges()[0]["leader"]
        return next(store["redis_address"] for store in self.ctl("store", "list") if store["id"] == leader)

    def remote_address(self):
        """The address of a store that leads the fewest data ranges, so that no layout saves a single client a round trip."""
        led = collections.Counter(self.placement().values())
        return min(self.ctl("store", "list"), key=lambda store: led[store["id"]])["redis_address"]

    def is_healthy(self):
        """Whether all ranges have a leader and all their replicas, and no replica moves."""
        try:
            status = self.ctl("status")
        except Failure:
            return False
        unsettled = ("ranges_under_replicated", "ranges_without_leader", "moves")
        return bool(status["placement_leader"]) and status["ranges"] > 1 and not any(map(status.get, unsettled))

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
        addresses, keys, batch = self.addresses, total_bytes // value_bytes, max((256 << 10) // value_bytes, 1)

        def write(share):
            errors = collections.Counter()
            with resp.Connection(addresses[share]) as connection:
                for first in range(share * batch, keys, len(addresses) * batch):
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

        with concurrent.futures.ThreadPoolExecutor(len(addresses)) as pool:
            return sum(pool.map(write, range(len(addresses))), collections.Counter())


class Redis(System):
    """One Redis that syncs every write."""

    def __init__(self, lab, name):
        self.name, self.addresses = name, lab.addresses(1)
        host, port = self.addresses[0].split(":")
        (lab.work / name).mkdir()
        self.processes = [lab.spawn(name, [
            *lab.wrapper, "redis-server", "--bind", host, "--port", port, "--dir", lab.work / name,
            "--save", "", "--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", 0,
        ])]
        self.wait("Redis serves", self.serves)


class Replicated(System):
    """A primary with two replicas, of `Redis` or `Kvrocks`. Each syncs every write. Clients use the primary."""

    FLAGS = {
        "Redis": ["redis-server", "--save", "", "--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", 0,
                  "--repl-diskless-sync-delay", 0, "--protected-mode", "no"],
        "Kvrocks": ["kvrocks", "--rocksdb.write_options.sync", "yes"],
    }

    def __init__(self, lab, name):
        if name not in self.FLAGS:
            raise Failure(f"no peer '{name}': expected some of {', '.join(self.FLAGS)}")
        self.name, self.addresses, self.processes = name, lab.addresses(3), []
        for n, (host, port) in enumerate(it.split(":") for it in self.addresses):
            (folder := lab.work / f"{name}{n}").mkdir()
            self.processes.append(lab.spawn(folder.name, [*lab.wrapper, *self.FLAGS[name], "--bind", host, "--port", port, "--dir", folder]))
        self.wait(f"{name} serves", self.serves)
        self.addresses, replicas = self.addresses[:1], self.addresses[1:]
        for address in replicas:
            with resp.Connection(address) as replica:
                replica.ask("SLAVEOF", *self.addresses[0].split(":"))
                self.wait("the replica follows", lambda: b"master_link_status:up" in replica.ask("INFO", "replication"))


class Etcd(System):
    """A cluster of etcd."""

    protocol = "etcd"

    def __init__(self, lab, name, members):
        self.name, self.addresses = name, lab.addresses(members)
        peers = lab.addresses(members)
        advertised = [lab.advertise(peer) for peer in peers]
        everyone = ",".join(f"e{n}=http://{address}" for n, address in enumerate(advertised))
        self.processes = [
            lab.spawn(f"{name}-e{n}", [
                *lab.wrapper, "etcd", "--name", f"e{n}", "--data-dir", lab.work / f"{name}-e{n}", "--initial-cluster", everyone,
                "--listen-client-urls", f"http://{address}", "--advertise-client-urls", f"http://{address}",
                "--listen-peer-urls", f"http://{peers[n]}", "--initial-advertise-peer-urls", f"http://{advertised[n]}",
            ])
            for n, address in enumerate(self.addresses)
        ]
        self.wait("etcd has a leader", self.leader_address)

    def leader_address(self):
        """The leader's address for clients; None if a member does not answer, or none leads."""
        command = ["etcdctl", "--endpoints", ",".join(self.addresses), "endpoint", "status", "--write-out", "json"]
        done = subprocess.run(command, capture_output=True, text=True, env={**os.environ, "ETCDCTL_API": "3"})
        for member in [] if done.returncode else json.loads(done.stdout):
            if member["Status"].get("leader") == member["Status"]["header"]["member_id"]:
                return member["Endpoint"]
        return None


def cpu_seconds(*processes):
    """The processor time that running processes have used."""
    return sum(_cpu_seconds(process.pid) for process in processes)


def describe_machine():
    model = re.search(r"model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text())
    return {"cpu": model[1] if model else "an unknown processor", "cores": len(os.sched_getaffinity(0))}


def describe_run(**peers):
    """The date, the commit, the machine, and the versions of the programs in `peers`, in words that name no host and no path."""
    def output(*command):
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip()

    def version(text):
        return found[0] if (found := re.search(r"\d+(\.\d+)+", text)) else "of an unknown version"

    commit = output("git", "rev-parse", "--short", "HEAD") or "unknown"
    if output("git", "status", "--porcelain", "--untracked-files=no", "--", ".", ":!docs"):
        commit += " with changes"
    return ", ".join([
        f"{datetime.date.today()}, commit {commit}, {len(os.sched_getaffinity(0))} cores, Linux {version(platform.release())}",
        *(f"{name} {version(output(program, '--version'))}" for name, program in peers.items()),
    ])


def require_disk():
    """Fails if work directories would be in memory."""
    kind = subprocess.run(["stat", "-f", "-c", "%T", tempfile.gettempdir()], capture_output=True, text=True).stdout
    if kind.strip() in ("tmpfs", "ramfs"):
        raise Failure(f"{tempfile.gettempdir()} is in memory, where fsync costs nothing: set TMPDIR to a disk")


def rotated(items, by):
    return [items[(by + n) % len(items)] for n in range(len(items))]


def some_of(known):
    """The argparse type of a list of names with commas."""
    def names(typed):
        chosen = list(dict.fromkeys(filter(None, typed.split(","))))
        if unknown := [name for name in chosen if name not in known]:
            raise argparse.ArgumentTypeError(f"'{unknown[0]}': expected some of {', '.join(known)}")
        return chosen
    return names


def _cpu_seconds(pid):
    """Reads the clock that clock_getcpuclockid(3) names on Linux. It counts nanoseconds, and /proc only hundredths of a second."""
    return time.clock_gettime(~pid << 3 | 2)
