"""Records what a library sends for one job, so that replay.py can send it again.

The library talks to a Redis through a proxy. So the fast clients follow the installed version of each library, and this
repository holds no copy of a library's commands or scripts.
"""
import dataclasses
import re
import select
import socket
import threading

import resp
from lab import Failure

# UUIDs, and Sidekiq's ids of 24 hexadecimal digits.
ID = re.compile(rb"(?<![0-9a-f])(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{24})(?![0-9a-f])")
# Milliseconds since 1970.
TIMESTAMP = re.compile(rb"(?<![\d.])[12]\d{12}(?![\d.])")
# A client that has sent nothing for this many seconds is waiting for replies: its pipeline is complete.
SILENCE = 0.03


@dataclasses.dataclass
class Step:
    """Commands that a client sends at once. It then waits for all their replies."""

    request: bytes
    commands: list
    reply: bytes
    # The id of the job that the reply delivers to a consumer.
    delivered: bytes = None


@dataclasses.dataclass
class Recording:
    """One job of a workload."""

    # The commands that a new connection needs: the protocol's version, scripts, and declarations of queues.
    setup: list
    steps: list
    # Ids that differ from job to job.
    job_ids: set
    # Ids that name the client.
    client_ids: set
    timestamps: set


def record(workload, libraries, redis_address):
    """Records three jobs of one client. The first shows the setup. The other two show which ids change."""
    steps, jobs = [], []
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=accept, args=(server, redis_address, steps), daemon=True).start()
        for _ in range(3):
            tally = libraries.run(workload, [f"127.0.0.1:{server.getsockname()[1]}"], resp.TIMEOUT, 1, clients=1)
            if tally.jobs != 1:
                raise Failure(f"{workload.name} could not be recorded: {tally}")
            jobs.append(steps[:])
            steps.clear()
        server.shutdown(socket.SHUT_RDWR)
    first, second, third = jobs
    if names(second) != names(third):
        raise Failure(f"{workload.name} sends different commands for each job: {names(second)}, {names(third)}")
    for step in third:
        if workload.delivery and (found := workload.delivery.search(step.reply)):
            step.delivered = found[1]
    setup = [words for step in first for words in step.commands if words[0].upper() in (b"HELLO", b"SCRIPT", b"SADD")]
    ids, earlier_ids = find(ID, third), find(ID, second)
    return Recording(setup, third, ids - earlier_ids, ids & earlier_ids, find(TIMESTAMP, third))


def names(steps):
    """The names of the commands, step by step."""
    return [[words[0].decode().upper() for words in step.commands] for step in steps]


def find(pattern, steps):
    return {found for step in steps for found in pattern.findall(step.request)}


def accept(server, redis_address, steps):
    while True:
        try:
            client, _ = server.accept()
        except OSError:
            return  # The recording is over.
        threading.Thread(target=forward, args=(client, redis_address, steps), daemon=True).start()


def forward(client, redis_address, steps):
    """Passes one connection's requests on to Redis, and appends them to `steps`."""
    with client, resp.Connection(redis_address) as redis:
        while request := receive(client):
            commands, at = [], 0
            while at < len(request):
                words, at = resp.parse(request, at)
                commands.append(words)
            _, reply = redis.exchange(request, len(commands))
            steps.append(Step(request, commands, reply))
            client.sendall(reply)


def receive(client):
    """The bytes up to the client's next pause; empty if it has closed the connection."""
    try:
        request = more = client.recv(1 << 20)
        while more and select.select([client], [], [], SILENCE)[0]:
            request += (more := client.recv(1 << 20))
    except ConnectionError:
        return b""
    return request
