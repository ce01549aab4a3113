"""The workloads: which keys each one leaves, how to check them, and how to remove them.

libraries.py runs a workload by its real library, and replay.py by fast clients. Checks and clean-ups use only commands
on single keys. So they add no cross-range transactions, which the placement driver would react to.
"""
import collections
import dataclasses
import re

# BullMQ numbers its jobs from here. All ids then have the same length, which replay.py relies on.
BULLMQ_IDS_FROM = 7_000_000_000
BULLMQ_KEYS = [f"bull:jobs:{name}" for name in "wait active completed failed events marker meta id stalled".split()]


@dataclasses.dataclass
class Tally:
    """What clients have done in one run."""

    # Jobs that have succeeded.
    jobs: int = 0
    # From the start until the last client has finished its last job.
    seconds: float = 0
    # Jobs that have failed, by the kind of error. Each may or may not have taken effect.
    errors: collections.Counter = dataclasses.field(default_factory=collections.Counter)
    # The ids of the jobs that consumers have finished.
    taken: list = dataclasses.field(default_factory=list)
    # Whether a consumer has found its queue empty, and has stopped early.
    ran_dry: bool = False

    @property
    def rate(self):
        return self.jobs / self.seconds if self.seconds else 0

    def extend(self, later):
        """Adds a run that followed this one."""
        self.jobs += later.jobs
        self.seconds += later.seconds
        self.errors += later.errors
        self.taken += later.taken
        self.ran_dry |= later.ran_dry


class Workload:
    """One kind of job."""

    # The keys to remove after a run, besides those of single jobs.
    keys = ()
    # For consumers: finds the id of the job in the reply that delivers it.
    delivery = None
    # The workload that must fill the queue first.
    producer = None

    def __init__(self, name, title):
        self.name, self.title = name, title

    def prepare(self, connection):
        """Writes what the jobs need."""

    def count(self, connection, jobs, stock):
        """Yields (what, found, expected) after `jobs` jobs, and removes the keys of single jobs."""
        raise NotImplementedError

    def finish(self, connection, tally, stock=0):
        """Checks a run and removes its keys. `stock` is the number of jobs of the producer. Returns what is wrong."""
        unknown = tally.errors.total()
        wrong = [
            f"{what}: {found}, expected {expected}"
            for what, found, expected in self.count(connection, tally.jobs, stock) if abs(found - expected) > unknown
        ]
        if self.delivery and len(set(tally.taken)) != tally.jobs:
            wrong.append(f"{tally.jobs} jobs were done, but {len(set(tally.taken))} different ones")
        if tally.ran_dry and not self.producer and not unknown:
            wrong.append("a client found the queue empty after it had added a job")
        delete(connection, self.keys)
        return wrong


class Sidekiq(Workload):
    keys = ("queues", "queue:default")

    def count(self, connection, jobs, stock):
        queued = elements(connection, "queue:default")
        yield "queued jobs", len(queued), jobs
        yield "different jobs", len(set(queued)), jobs


class Rq(Workload):
    keys = ("rq:queues", "rq:queue:default")

    def count(self, connection, jobs, stock):
        queued = elements(connection, "rq:queue:default")
        yield "queued jobs", len(queued), jobs
        yield "hashes of jobs", delete(connection, [b"rq:job:" + job for job in queued]), jobs


class Dramatiq(Workload):
    keys = ("dramatiq:default", "dramatiq:default.msgs", "dramatiq:__heartbeats__")

    def count(self, connection, jobs, stock):
        yield "queued jobs", connection.ask("LLEN", "dramatiq:default"), jobs
        yield "messages", connection.ask("HLEN", "dramatiq:default.msgs"), jobs


class Celery(Workload):
    # The queue's two small sets of bindings stay, because a client writes them only when it connects.
    keys = ("celery", "unacked", "unacked_index")
    delivery = re.compile(rb'"delivery_tag": ?"([0-9a-f-]{36})"')

    def count(self, connection, jobs, stock):
        yield "queued jobs", connection.ask("LLEN", "celery"), 0
        yield "unacknowledged jobs", connection.ask("HLEN", "unacked"), 0
        yield "the index of unacknowledged jobs", connection.ask("ZCARD", "unacked_index"), 0


class BullmqAdd(Workload):
    keys = BULLMQ_KEYS

    def prepare(self, connection):
        connection.ask("SET", "bull:jobs:id", BULLMQ_IDS_FROM)

    def count(self, connection, jobs, stock):
        yield "waiting jobs", connection.ask("LLEN", "bull:jobs:wait"), jobs
        yield "hashes of jobs", self.delete_jobs(connection), jobs

    def delete_jobs(self, connection):
        ids = range(BULLMQ_IDS_FROM + 1, int(connection.ask("GET", "bull:jobs:id")) + 1)
        delete(connection, [b"bull:jobs:%s:lock" % job for job in elements(connection, "bull:jobs:active")])
        return delete(connection, [f"bull:jobs:{job}" for job in ids])


class BullmqProcess(BullmqAdd):
    delivery = re.compile(rb"\r\n(7\d{9})\r\n")
    producer = "bullmq-add"

    def count(self, connection, jobs, stock):
        yield "completed jobs", connection.ask("ZCARD", "bull:jobs:completed"), jobs
        yield "active jobs", connection.ask("LLEN", "bull:jobs:active"), 0
        yield "waiting jobs", connection.ask("LLEN", "bull:jobs:wait"), stock - jobs
        yield "hashes of jobs", self.delete_jobs(connection), stock


WORKLOADS = {workload.name: workload for workload in [
    # Sidekiq 6.4.1 sends SADD and LPUSH as a pipeline, which is no transaction. So both forms are measured.
    Sidekiq("sidekiq", "Sidekiq, push"),
    Sidekiq("sidekiq-multi", "Sidekiq, push in MULTI"),
    Rq("rq", "RQ, enqueue"),
    Dramatiq("dramatiq", "Dramatiq, send"),
    Celery("celery", "Celery: publish, get, acknowledge"),
    BullmqAdd("bullmq-add", "BullMQ, add"),
    BullmqProcess("bullmq-process", "BullMQ, process"),
]}


def elements(connection, key):
    """All elements of a list."""
    firsts = range(0, connection.ask("LLEN", key), 1000)
    return [element for first in firsts for element in connection.ask("LRANGE", key, first, first + 999)]


def delete(connection, keys):
    """Removes keys, and returns how many existed."""
    batches = (keys[first:first + 500] for first in range(0, len(keys), 500))
    return sum(sum(connection.pipeline([("DEL", key) for key in batch])) for batch in batches)
