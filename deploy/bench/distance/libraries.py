"""Clients that are the real libraries, each in a process of its own.

The processes start once and keep their connections, so a run contains no imports and no handshakes. A process reads
orders and writes results, as lines of JSON. sidekiq_client.rb does the same in Ruby.

  order:   {"workload": NAME, "address": ADDRESS, "until": TIME, "jobs_max": COUNT or null}
  result:  {"jobs": COUNT, "ended": TIME, "errors": {KIND: COUNT}, "taken": [ID, …], "ran_dry": BOOL}

Times are those of CLOCK_MONOTONIC, which all processes share.
"""
import asyncio
import collections
import functools
import gc
import itertools
import json
import os
import pathlib
import signal
import socket
import subprocess
import time
import traceback
import uuid

import bullmq
import celery
import dramatiq
import redis
import rq
from dramatiq.brokers.redis import RedisBroker

import resp
from lab import Failure
from workloads import Tally

# After an error a client pauses for this many seconds, so that a server that is down causes no busy loop.
ERROR_PAUSE = 0.01


class Empty(Exception):
    """A consumer has found no job."""


def url(address):
    return f"redis://{address}?socket_timeout={resp.TIMEOUT}"


# Each of the following functions connects to a frontend. It returns a function that does job number n. A consumer's
# function returns the id of the job.

def rq_enqueue(address):
    queue = rq.Queue("default", connection=redis.Redis.from_url(url(address)))

    def job(n):
        queue.enqueue("math.sqrt", n)
    return job


def dramatiq_send(address):
    # By default one call in a thousand also does maintenance. A recording must not catch that call.
    broker = RedisBroker(url=url(address), maintenance_chance=0)
    actor = dramatiq.actor(lambda n: n, actor_name="work", broker=broker)

    def job(n):
        actor.send(n)
    return job


def celery_round(address):
    app = celery.Celery("bench", broker=f"redis://{address}", set_as_current=False)
    connection = app.connection_for_write(transport_options={"socket_timeout": resp.TIMEOUT})
    queue = connection.SimpleQueue(app.amqp.queues["celery"])

    def job(n):
        app.send_task("work", (n,), producer=queue.producer, ignore_result=True, retry=False)
        try:
            message = queue.get_nowait()
        except queue.Empty:
            raise Empty from None
        message.ack()
        return message.delivery_tag
    return job


def bullmq_add(address):
    queue = bullmq.Queue("jobs", {"connection": url(address)})

    def job(n):
        event_loop().run_until_complete(queue.add("work", {"n": n}))
    return job


def bullmq_process(address):
    """Calls the two steps of the worker's own loop. That loop can't stop at a given time without leaving a job active."""
    async def work(job, token):
        return 1

    async def step(token):
        if not (job := await worker.moveToActive(token)):
            raise Empty
        errors.clear()
        await worker.processJob(job, token)
        if errors:
            raise errors[0]
        return job.id

    worker, errors = bullmq.Worker("jobs", work, {"connection": url(address), "autorun": False}), []
    worker.on("failed", lambda job, error: errors.append(error))
    worker.on("error", lambda error, *_: errors.append(error))
    return lambda n: event_loop().run_until_complete(step(str(uuid.uuid4())))


OPENERS = {
    "rq": rq_enqueue, "dramatiq": dramatiq_send, "celery": celery_round,
    "bullmq-add": bullmq_add, "bullmq-process": bullmq_process,
}


@functools.cache
def event_loop():
    return asyncio.new_event_loop()


def serve(channel):
    """The main loop of a client's process."""
    asyncio.set_event_loop(event_loop())
    opened, numbers = {}, itertools.count()
    for line in channel.makefile():
        order = json.loads(line)
        key = order["workload"], order["address"]
        jobs, errors, taken, ran_dry = 0, collections.Counter(), [], False
        while not ran_dry and time.monotonic() < order["until"] and jobs + errors.total() != order["jobs_max"]:
            try:
                if key not in opened:
                    opened[key] = OPENERS[order["workload"]](order["address"])
                if job_id := opened[key](next(numbers)):
                    taken.append(job_id)
                jobs += 1
            except Empty:
                ran_dry = True
            except Exception as error:
                errors[f"{type(error).__name__}: {str(error)[:60]}"] += 1
                time.sleep(ERROR_PAUSE)
        result = {"jobs": jobs, "ended": time.monotonic(), "errors": errors, "taken": taken, "ran_dry": ran_dry}
        channel.sendall(json.dumps(result).encode() + b"\n")


class Libraries:
    """The processes of `count` clients. Create them before any thread or server, because they are forked."""

    def __init__(self, count, workloads):
        self.count, self.pids, self.rubies = count, [], []
        self.channels = {"python": [], "ruby": []}
        # The collector would else write to the libraries' pages in each process, and so copy them.
        gc.freeze()
        for language in sorted({self._language(workload) for workload in workloads}):
            for _ in range(count):
                ours, theirs = socket.socketpair()
                self.channels[language].append((ours, ours.makefile()))
                with theirs:
                    self._fork(theirs) if language == "python" else self._start_ruby(theirs)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for pid in self.pids:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        for ruby in self.rubies:
            ruby.kill()
            ruby.wait()

    def run(self, workload, addresses, seconds, jobs_max=None, clients=None):
        """Lets the clients, spread over the frontends, start jobs for `seconds`. Each does at most `jobs_max`."""
        channels, began, tally = self.channels[self._language(workload)][:clients], time.monotonic(), Tally()
        for (channel, _), address in zip(channels, itertools.cycle(addresses)):
            order = {"workload": workload.name, "address": address, "until": began + seconds, "jobs_max": jobs_max}
            channel.sendall(json.dumps(order).encode() + b"\n")
        for _, lines in channels:
            if not (line := lines.readline()):
                raise Failure(f"a client of {workload.name} has ended")
            result = json.loads(line)
            tally.extend(Tally(result["jobs"], 0, collections.Counter(result["errors"]), result["taken"], result["ran_dry"]))
            tally.seconds = max(tally.seconds, result["ended"] - began)
        return tally

    @staticmethod
    def _language(workload):
        return "python" if workload.name in OPENERS else "ruby"

    def _fork(self, channel):
        if pid := os.fork():
            self.pids.append(pid)
            return
        try:
            # Without these copies of the parent's sockets, the input ends when the parent ends.
            for ours, lines in self.channels["python"]:
                lines.close()
                ours.close()
            serve(channel)
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)

    def _start_ruby(self, channel):
        script = pathlib.Path(__file__).with_name("sidekiq_client.rb")
        self.rubies.append(subprocess.Popen(["ruby", script], stdin=channel, stdout=channel))
