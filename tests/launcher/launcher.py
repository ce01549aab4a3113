"""Starts and ends nodes of RangeKV on this machine, for the tests and benchmarks in Python. It needs only the standard library.

    with supervised("example"):
        cluster = Cluster([Node(f"n{n}", binary) for n in (1, 2, 3)], "--memory 512MiB")
        cluster.bootstrap("--initial-ranges 8")
        cluster.nodes[1].kill()
        cluster.start(cluster.nodes[1])

Several scripts can run at once: the kernel chooses all ports, and processes are ended by their ids. Flags are a list, or a
string that is split at its spaces.

Nothing here waits until a node serves, because that takes a client. tests/security/lab.py adds the clients of the tests, and
deploy/bench/lab.py those of the benchmarks. The launcher for tests in Rust is tests/process/cluster.rs.
"""

import contextlib
import itertools
import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import diagnostics

# Timeout for anything that must happen eventually, in seconds. Generous, because no test measures speed.
TIME_BUDGET = 120
ADDRESS_FLAGS = {"gRPC": "--address", "Redis": "--redis-address", "DynamoDB": "--dynamo-address", "status": "--http-address",
                 "key-value": "--kv-http-address"}
# How much of the end of each log is shown after a failure.
LOG_CHARACTERS_SHOWN = 2000

# What has been started, oldest first. A node is listed once for each start.
_processes, _nodes = [], []
_hosts = itertools.cycle(range(1, 251))


class Failure(Exception):
    """A server has ended, has refused a command, or has not reached a state in time."""


class Node:
    """One node: its addresses, its data directory, its log and its latest process."""

    def __init__(self, name, binary, directory=None):
        self.name, self.binary, self.host = name, binary, draw_host()
        self.ports = draw_ports(self.host, ADDRESS_FLAGS)
        self.dir = Path(directory or name)
        # The file has the output of all runs.
        self.log_file, self._log_offset = Path(f"{self.dir}.log"), 0
        # The address by which other nodes know this one. It differs if a relay is between them.
        self.advertised = self.address()
        # A command that runs the binary, such as slowsync.py. And a function that the new process calls first.
        self.wrapper, self.prepare = [], None
        # `is_started` is true from `start` to `stop` or `kill`, even if the process has ended by itself.
        self.process, self.is_started = None, False

    def address(self, frontend="gRPC"):
        return f"{self.host}:{self.ports[frontend]}"

    def start(self, flags="", **environment):
        """Runs `rangekv start` with the node's addresses and data directory."""
        addresses = [word for frontend, flag in ADDRESS_FLAGS.items() for word in (flag, self.address(frontend))]
        if self.advertised != self.address():
            addresses += ["--advertise-address", self.advertised]
        self.run(["start", *addresses, "--data-dir", self.dir, *_words(flags)], **environment)

    def run(self, arguments, **environment):
        """Runs the binary with any arguments. It inherits no variables, because they can stand for flags."""
        self._log_offset = self.log_file.stat().st_size if self.log_file.exists() else 0
        self.process = spawn([*self.wrapper, self.binary, *_words(arguments)], self.log_file, env=environment, preexec_fn=self.prepare)
        self.is_started = True
        _nodes.append(self)

    def stop(self, seconds=TIME_BUDGET):
        """Sends SIGTERM. Fails unless the node exits in time, with status 0 and without a panic."""
        self.process.terminate()
        status, self.is_started = self.process.wait(seconds), False
        if status:
            raise Failure(f"{self.name} has ended with status {status} after SIGTERM")
        self.check_log()

    def kill(self):
        """Sends SIGKILL, and waits until the process has ended."""
        self.is_started = False
        _kill(self.process)

    def log(self):
        """The output since the latest start."""
        return self.log_file.read_bytes()[self._log_offset:].decode(errors="replace")

    def check_log(self):
        """Fails if the node has panicked since its latest start."""
        if panics := [line for line in self.log().splitlines() if "panicked" in line]:
            raise Failure(f"{self.name}: {panics[0]}")

    def describe(self):
        """The node as `diagnostics.keep` takes it."""
        pid = self.process.pid if self.process and self.process.poll() is None else 0
        return diagnostics.Node(self.dir.name, diagnostics.read(self.log_file), pid, self.address("status"), self.address("Redis"))


class Relay:
    """Stands before the gRPC port of a node that has not started yet. All bytes pass through `convey`, which may change them, wait, or
    end the connection with an `OSError`."""

    def __init__(self, node, convey=bytes):
        self.convey, listener = convey, socket.create_server((node.host, 0))
        node.advertised = "%s:%d" % listener.getsockname()
        threading.Thread(target=self._accept, args=(listener, node), daemon=True).start()

    def _accept(self, listener, node):
        while True:
            near, far = listener.accept()[0], socket.socket()
            if far.connect_ex((node.host, node.ports["gRPC"])):
                near.close()
                continue
            for source, target in (near, far), (far, near):
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._copy, args=(source, target), daemon=True).start()

    def _copy(self, source, target):
        with contextlib.suppress(OSError):
            while sent := source.recv(1 << 16):
                target.sendall(self.convey(sent))
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Cluster:
    """The nodes of one cluster. Each gets `flags` and `environment` at every start."""

    def __init__(self, nodes, flags="", environment=()):
        self.nodes, self.flags, self.environment = list(nodes), _words(flags), dict(environment)
        self._founders = list(nodes)

    @property
    def running(self):
        return [node for node in self.nodes if node.is_started]

    def bootstrap(self, flags=""):
        """Starts all nodes. The first one founds the cluster, and gets `flags`, which are a string."""
        for node in self.nodes[1:]:
            self.start(node)
        self.start(self.nodes[0], f"--bootstrap {flags}")

    def start(self, node, flags=""):
        """Starts a node, or restarts it on its data."""
        members = ",".join(f"{founder.name}={founder.advertised}" for founder in self._founders)
        founding = ["--bootstrap-members", members] if node in self._founders else []
        node.start(["--id", node.name, *founding, *self.flags, *_words(flags)], **self.environment)

    def join(self, node):
        """Starts a new node that joins through the running ones."""
        self.start(node, ["--join", ",".join(other.advertised for other in self.running)])
        self.nodes.append(node)


@contextlib.contextmanager
def supervised(title, directory="."):
    """Kills all processes that the `with` block has started, at its end or at SIGTERM. Fails if a node has panicked.

    After a failure, it first shows the ends of the logs in `directory`, and keeps diagnostics under `title`. Blocks may be nested.
    """
    first_process, first_node = len(_processes), len(_nodes)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        yield
        for node in _nodes[first_node:]:
            node.check_log()
    except (Exception, SystemExit):
        for log in sorted(Path(directory).glob("*.log")):
            print(f"──── {log.name}\n{diagnostics.read(log)[-LOG_CHARACTERS_SHOWN:]}", file=sys.stderr)
        diagnostics.keep(title, [node.describe() for node in dict.fromkeys(_nodes[first_node:])])
        raise
    finally:
        for process in _processes[first_process:]:
            _kill(process)
        del _processes[first_process:], _nodes[first_node:]


def spawn(command, log, **options):
    """Starts any program within `supervised`, and appends its output to the file `log`. `options` are those of `Popen`."""
    with open(log, "ab") as file:
        process = subprocess.Popen(_words(command), **{"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file} | options)
    _processes.append(process)
    return process


def draw_host():
    """A loopback address for one server. Its ports stay free while it is down, since outgoing connections take theirs at 127.0.0.1."""
    return f"127.{200 + (os.getpid() >> 8) % 50}.{os.getpid() % 256}.{next(_hosts)}"


def draw_ports(host, names):
    """A free port for each name. All sockets are closed together, so that the ports differ."""
    with contextlib.ExitStack() as held:
        return {name: held.enter_context(socket.create_server((host, 0))).getsockname()[1] for name in names}


def _kill(process):
    if process.poll() is None:
        # A wrapper can't pass SIGKILL on to its child.
        with contextlib.suppress(ProcessLookupError):
            os.kill(diagnostics.innermost(process.pid), signal.SIGKILL)
        process.kill()
    process.wait()


def _words(flags):
    return flags.split() if isinstance(flags, str) else [str(flag) for flag in flags]
