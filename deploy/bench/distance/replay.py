"""Fast clients: they send a recorded job again and again, with fresh ids, from one thread.

The libraries need more processor time for a job than the stores do. These clients leave the machine to the stores.
Each id is replaced by one of the same length, so a request needs no new encoding.
"""
import itertools
import random
import select
import time

import resp
from lab import Failure
from workloads import Tally


def fresh(old):
    """A random id of the same form."""
    new = b"%032x" % random.getrandbits(128)
    if len(old) == 36:
        return b"-".join((new[:8], new[8:12], new[12:16], new[16:20], new[20:]))
    return new[:len(old)]


def failure(replies):
    """The kind of the first error, also within the reply of an EXEC. BullMQ's scripts fail with negative numbers."""
    for reply in replies:
        kind = type(reply)
        if kind is resp.Error:
            return str(reply)[:60]
        if kind is int and reply < 0:
            return f"the reply {reply}"
        if kind is list and (found := failure(reply)):
            return found
    return None


class Client:
    """One connection, and the job that it is doing."""

    def __init__(self, workload, recording, address):
        self.workload, self.recording = workload, recording
        connection = resp.Connection(address)
        connection.pipeline(recording.setup)
        self.socket = connection.socket
        # With a timeout, Python would poll before each call. Replay.run has the timeout instead.
        self.socket.settimeout(None)
        self.own_ids = {old: fresh(old) for old in recording.client_ids}

    def begin(self):
        """Starts a job."""
        now = b"%d" % (time.time() * 1000)
        self.replacements = self.own_ids | dict.fromkeys(self.recording.timestamps, now)
        for old in self.recording.job_ids:
            self.replacements[old] = fresh(old)
        self.steps, self.taken = iter(self.recording.steps), None
        self._send_next()

    def receive(self, tally):
        """Reads replies, and goes on with the job. Returns "waiting", "ended" or "empty"."""
        if not (more := self.socket.recv(65536)):
            raise Failure(f"{self.workload.name}: the server has closed a connection")
        self.data += more
        try:
            while len(self.replies) < len(self.step.commands):
                reply, self.parsed = resp.parse(self.data, self.parsed)
                self.replies.append(reply)
        except resp.Incomplete:
            return "waiting"
        if kind := failure(self.replies):
            tally.errors[kind] += 1
            return "ended"
        if self.step.delivered:
            if not (found := self.workload.delivery.search(self.data)):
                return "empty"
            self.taken = self.replacements[self.step.delivered] = found[1]
        if self._send_next():
            return "waiting"
        tally.jobs += 1
        if self.taken:
            tally.taken.append(self.taken)
        return "ended"

    def _send_next(self):
        self.step = next(self.steps, None)
        if self.step:
            request = self.step.request
            for old, new in self.replacements.items():
                request = request.replace(old, new)
            self.socket.sendall(request)
            self.data, self.parsed, self.replies = b"", 0, []
        return self.step


class Replay:
    """`count` fast clients. They keep their connections from run to run."""

    def __init__(self, count):
        self.count = count
        # By the name of the workload.
        self.recordings = {}
        self.clients = {}

    def run(self, workload, addresses, seconds, jobs_max=None):
        """Lets the clients, spread over the frontends, start jobs for `seconds`. Each does at most `jobs_max`."""
        key = workload.name, *addresses
        if key not in self.clients:
            spread = itertools.islice(itertools.cycle(addresses), self.count)
            self.clients[key] = [Client(workload, self.recordings[workload.name], address) for address in spread]
        busy = {client.socket.fileno(): client for client in self.clients[key]}
        tally, started, began = Tally(), dict.fromkeys(busy, 1), time.monotonic()
        with select.epoll() as poll:
            for number, client in busy.items():
                poll.register(number, select.EPOLLIN)
                client.begin()
            while busy:
                if not (events := poll.poll(resp.TIMEOUT)):
                    raise Failure(f"{workload.name}: no reply within {resp.TIMEOUT} s")
                for number, _ in events:
                    state = busy[number].receive(tally)
                    if state == "ended" and time.monotonic() < began + seconds and started[number] != jobs_max:
                        started[number] += 1
                        busy[number].begin()
                    elif state != "waiting":
                        tally.ran_dry |= state == "empty"
                        poll.unregister(number)
                        del busy[number]
        tally.seconds = time.monotonic() - began
        return tally
