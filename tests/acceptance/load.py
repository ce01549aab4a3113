"""A small load that checks its own history: counters are incremented and read through all nodes.

`floor` is the greatest value of a key in any reply so far. By linearizability, a command sent after that reply returns
a greater value if it is INCR, and at least the same value if it is GET. No two INCRs return the same value. In the end
a counter is at least the number of acknowledged increments, and at most the number of sent ones. A command without a
reply may have been carried out or not, or may still be carried out later.
"""

import itertools
import random
import socket
import threading
import time
from collections import Counter

from lab import TIME_BUDGET

# The load gives up on a node after these seconds, and counts an error. Nodes answer or refuse within five.
CONNECT_MAX, REPLY_MAX = 2, 12


class Broken(Exception):
    """The connection was closed."""


class Connection:
    """A RESP client on one socket."""

    def __init__(self, ip, connect_max=TIME_BUDGET, reply_max=TIME_BUDGET):
        self.socket = socket.create_connection((ip, 6379), timeout=connect_max)
        self.socket.settimeout(reply_max)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")

    def ask(self, *words):
        request = b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words)
        self.socket.sendall(request)
        line = self.replies.readline()
        if not line.endswith(b"\r\n"):
            raise Broken("closed")
        kind, text = line[:1], line[1:-2]
        if kind == b"$":
            return None if text == b"-1" else self.replies.read(int(text) + 2)[:-2]
        return int(text) if kind == b":" else (kind + text).decode()

    def close(self):
        self.replies.close()
        self.socket.close()


class Load:
    """Runs within a `with` block. Afterwards `verdict` fails if `faults` holds any violations."""

    numbers = itertools.count()

    def __init__(self, hosts, threads=4, keys=40, pause=0.002, seed=1):
        self.ips = {host.name: host.ip for host in hosts}
        self.pause = pause
        self.lock = threading.Lock()
        # New keys, which no earlier load has used.
        self.keys = [b"counter:%d:%d" % (next(Load.numbers), n) for n in range(keys)]
        self.floor = dict.fromkeys(self.keys, 0)
        self.sent = Counter()
        self.acknowledged = Counter()
        self.given = {key: set() for key in self.keys}
        self.errors = Counter()
        self.faults = []
        self.replies = 0
        self.latest = time.monotonic()
        self.gap = 0.0
        self.ending = threading.Event()
        self.threads = [threading.Thread(target=self._run, args=(random.Random(seed * 1000 + n),)) for n in range(threads)]

    def __enter__(self):
        self.latest = time.monotonic()
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.ending.set()
        for thread in self.threads:
            thread.join()

    def wait_for(self, more=200):
        """Waits until `more` further commands have succeeded, at any rate."""
        enough = self.replies + more
        while self.replies < enough:
            assert time.monotonic() - self.latest < TIME_BUDGET, f"no success for {TIME_BUDGET} s: {self.errors}"
            time.sleep(0.01)

    def mark(self):
        """Returns the longest time without a success since the last call, and starts to measure anew."""
        with self.lock:
            gap = max(self.gap, time.monotonic() - self.latest)
            self.gap, self.latest = 0.0, time.monotonic()
            return gap

    def _run(self, draw):
        connections = {}
        while not self.ending.is_set():
            name = draw.choice(sorted(self.ips))
            key = draw.choice(self.keys)
            writes = draw.random() < 0.5
            try:
                if name not in connections:
                    connections[name] = Connection(self.ips[name], CONNECT_MAX, REPLY_MAX)
            except OSError as error:
                self._count(f"connect: {type(error).__name__}")
                self.ending.wait(0.05)
                continue
            with self.lock:
                floor = self.floor[key]
                self.sent[key] += writes
            try:
                reply = connections[name].ask(b"INCR" if writes else b"GET", key)
            except (OSError, Broken) as error:
                self._count(f"no reply: {type(error).__name__}")
                connections.pop(name).close()
                continue
            self._check(name, key, writes, floor, reply)
            self.ending.wait(self.pause)
        for connection in connections.values():
            connection.close()

    def _count(self, error):
        with self.lock:
            self.errors[error] += 1

    def _check(self, name, key, writes, floor, reply):
        if isinstance(reply, str) and reply.startswith("-"):
            self._count(reply.split()[0][1:])
            return
        value = int(reply or 0)
        with self.lock:
            now = time.monotonic()
            self.gap, self.latest = max(self.gap, now - self.latest), now
            self.replies += 1
            if writes:
                self.acknowledged[key] += 1
                if value <= floor:
                    self.faults.append(f"INCR of {key} through {name} gives {value} after {floor} was seen")
                if value in self.given[key]:
                    self.faults.append(f"INCR of {key} through {name} gives {value} for the second time")
                self.given[key].add(value)
            elif value < floor:
                self.faults.append(f"GET of {key} through {name} gives {value} after {floor} was seen: too old")
            self.floor[key] = max(self.floor[key], value)

    def settle(self):
        """Reads every counter through every node once all faults are healed. The nodes must agree."""
        for key in self.keys:
            values = set()
            for ip in self.ips.values():
                connection = Connection(ip)
                deadline = time.monotonic() + TIME_BUDGET
                while isinstance(value := connection.ask(b"GET", key), str):
                    if time.monotonic() > deadline:
                        raise AssertionError(f"GET {key} through {ip}: {value}")
                    time.sleep(0.05)
                connection.close()
                values.add(int(value or 0))
            least, most = self.acknowledged[key], self.sent[key]
            if len(values) > 1 or not all(least <= value <= most for value in values):
                self.faults.append(f"{key} is {values} in the end: {least} increments were acknowledged, {most} sent")
            if values and max(values) < self.floor[key]:
                self.faults.append(f"{key} is {values} in the end, but {self.floor[key]} was seen")

    def verdict(self):
        self.settle()
        assert not self.faults, "\n".join(self.faults[:20])
        assert self.replies > 0, self.errors
        return f"{self.replies} replies, errors {dict(self.errors)}"
