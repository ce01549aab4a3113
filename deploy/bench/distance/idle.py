"""Consumers that wait for many queues, as Sidekiq's workers do: what they cost while idle, and how soon they get jobs."""
import collections
import concurrent.futures
import contextlib
import itertools
import select
import time

import resp
from lab import Failure, cpu_seconds
from workloads import delete

CONSUMERS, JOBS = 500, 200
QUEUES = [f"q{n}" for n in range(100)]
# The timeout of BRPOP. The consumers start spread over it. Then the processor time is taken over the same length.
BLOCK_SECONDS = 2
# The jobs get this many seconds to be pushed and served.
SERVE_MAX = 8


def measure(system):
    """A row with the servers' share of a core without and with idle consumers, and the time from the first push to the last delivery."""
    with contextlib.ExitStack() as stack, concurrent.futures.ThreadPoolExecutor(1) as pool:
        before = cpu_seconds(*system.processes)
        time.sleep(BLOCK_SECONDS)
        base_cores = (cpu_seconds(*system.processes) - before) / BLOCK_SECONDS
        consumers = Consumers(stack.enter_context(select.epoll()))
        began = time.monotonic()
        for number, address in zip(range(CONSUMERS), itertools.cycle(system.addresses)):
            consumers.add(stack.enter_context(resp.connect(address)))
            consumers.run(until=began + BLOCK_SECONDS * (number + 1) / CONSUMERS)

        before, began = cpu_seconds(*system.processes), time.monotonic()
        consumers.run(until=began + BLOCK_SECONDS)
        idle_cores = (cpu_seconds(*system.processes) - before) / (time.monotonic() - began)

        began = time.monotonic()
        pushes = pool.submit(push, system.addresses[0], began + SERVE_MAX)
        consumers.run(until=began + SERVE_MAX)
        seconds = time.monotonic() - began
        errors = consumers.errors + pushes.result()
    with resp.Connection(system.addresses[0]) as connection:
        delete(connection, QUEUES)
    if len(set(consumers.jobs)) != len(consumers.jobs):
        raise Failure(f"{system.name}: a job was given to two consumers")
    return {
        "system": system.name, "base_cores": base_cores, "idle_cores": idle_cores, "served": len(consumers.jobs), "seconds": seconds,
        "errors": dict(errors),
    }


def push(address, until):
    """Pushes the jobs one by one, to all queues in turn. Returns the errors."""
    errors = collections.Counter()
    with resp.Connection(address) as connection:
        for job, queue in zip(range(JOBS), itertools.cycle(QUEUES)):
            if time.monotonic() < until:
                try:
                    connection.ask("LPUSH", queue, job)
                except resp.Error as error:
                    errors[str(error)[:60]] += 1
    return errors


class Consumers:
    """Connections that repeat BRPOP, served by one thread."""

    REQUEST = resp.encode("BRPOP", *QUEUES, BLOCK_SECONDS)

    def __init__(self, poll):
        self.poll, self.jobs, self.errors = poll, [], collections.Counter()
        # Both by file descriptor.
        self.sockets, self.received = {}, collections.defaultdict(bytes)

    def add(self, socket):
        self.sockets[socket.fileno()] = socket
        self.poll.register(socket, select.EPOLLIN)
        socket.sendall(self.REQUEST)

    def run(self, until):
        """Goes on until that time, or until all jobs are served."""
        while len(self.jobs) < JOBS and (left := until - time.monotonic()) > 0:
            for number, _ in self.poll.poll(left):
                self._receive(number)

    def _receive(self, number):
        if not (more := self.sockets[number].recv(65536)):
            raise Failure("the server has closed the connection of a consumer")
        self.received[number] += more
        try:
            reply, _ = resp.parse(self.received[number])
        except resp.Incomplete:
            return
        del self.received[number]
        if isinstance(reply, resp.Error):
            self.errors[str(reply)[:60]] += 1
        elif reply:
            self.jobs.append(reply[1])
        self.sockets[number].sendall(self.REQUEST)
