"""The base class of all drills."""

import subprocess
import sys

from lab import ROOT, Skip  # noqa: F401
from terminal import Terminal

sys.path.append(str(ROOT / "tests/launcher"))

import diagnostics  # noqa: E402

LOG_LINES_SHOWN = 8


def apart(method):
    """Marks a row that no later row builds on."""
    method.apart = True
    return method


def only_with(option):
    """Marks a row that is left out unless run.py gets this option, such as "long"."""
    def mark(method):
        method.option = option
        return method
    return mark


class Drill:
    """One cluster, and the rows that run on it."""

    # "containers" or "namespaces", if the drill runs only on that kind of hosts.
    needs = None

    def __init__(self, lab, options):
        self.lab, self.options = lab, options
        self.hosts, self.terminals = [], []
        self.setup()

    @property
    def name(self):
        return type(self).__module__.removeprefix("drill_")

    def setup(self):
        """Runs before the first row."""

    def host(self, name, number):
        host = self.lab.host(self.name, name, number)
        self.hosts.append(host)
        return host

    def terminal(self, host):
        """Opens a shell on `host`, for the commands of a page."""
        self.terminals.append(Terminal(host))
        return self.terminals[-1]

    def machines(self, **numbers):
        """Replaces all hosts by empty ones with these names and numbers. Returns a shell on each."""
        Drill.close(self)
        return [self.terminal(self.host(name, number)) for name, number in numbers.items()]

    def show(self):
        """After a failure: prints the end of each log, and keeps the logs and the stacks of silent nodes."""
        nodes = self.describe()
        for node in nodes:
            print(f"──── {node.name}", *node.log.splitlines()[-LOG_LINES_SHOWN:], sep="\n    ", flush=True)
        diagnostics.keep(f"acceptance {self.name}", nodes)

    def describe(self):
        """The nodes, as `diagnostics.keep` takes them."""
        nodes = []
        for host in self.hosts:
            node = diagnostics.Node(host.name, "")
            try:
                node.log = host.logs()
                node.pid, node.http, node.redis = host.pid(), f"{host.ip}:8080", f"{host.ip}:6379"
            except (AssertionError, subprocess.TimeoutExpired) as error:
                node.log += f"\n{error}"
            nodes.append(node)
        return nodes

    def close(self):
        for terminal in self.terminals:
            terminal.close()
        self.lab.retire(self.hosts)
        self.hosts, self.terminals = [], []
