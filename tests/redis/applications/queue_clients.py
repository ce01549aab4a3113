"""Producers and consumers of BullMQ and Celery that record what they were told, and compare the queue with that.

A job's data is a number that no other job has. For both libraries:
- A job whose add was acknowledged is in the queue once, a refused one never, and one of unknown outcome at most once.
- No job is given to a consumer twice.
- A job is left unfinished only if a consumer got an error reply for it.

After such an error, both libraries deliver a job again when its lock or its visibility timeout has expired. These times
are longer than the test, so a second delivery is always the store's fault.
"""

import asyncio
import collections
import itertools
import json
import threading
import time
from queue import Empty

import bullmq
import celery
import redis
from redis.exceptions import ClusterDownError, TryAgainError

# Seconds for anything that must happen eventually. Generous, because nothing here measures speed.
TIME_BUDGET = 120
# Seconds for the libraries' locks and timeouts. A client whose socket times out may send its command again.
NEVER = 86_400
# Producers pause while this many jobs wait.
BACKLOG_MAX = 12
# Seconds between two checks of a condition, and after an error.
PAUSE = 0.02
PRODUCERS, CONSUMERS = 4, 4
ACKNOWLEDGED, REFUSED, UNKNOWN = "acknowledged", "refused", "unknown"


def outcome_of(error):
    """REFUSED or UNKNOWN, for the error replies that faults may cause. Raises any other error."""
    cause = error
    while cause:
        if isinstance(cause, (ClusterDownError, TryAgainError)):
            return REFUSED
        if isinstance(cause, redis.ResponseError) and "UNKNOWN" in str(cause):
            return UNKNOWN
        cause = cause.__cause__ or cause.__context__
    raise error


def url(address):
    return f"redis://{address}?socket_timeout={NEVER}&socket_connect_timeout={NEVER}"


class Queue:
    """What the clients of both libraries share. They start at once, in threads."""

    def __init__(self, addresses):
        self.addresses, self.name = addresses, type(self).__name__
        self.redis = redis.from_url(url(addresses[0]), decode_responses=True)
        self.numbers = itertools.count()
        # The outcome of each add, by the job's number.
        self.added = {}
        # The numbers of the jobs that consumers were given.
        self.done = []
        # The outcomes of failed requests for a job. A request of unknown outcome may have taken one.
        self.failed_takes = []
        # The numbers of the jobs for which a later command of their consumer has failed.
        self.jobs_with_errors = set()
        self.is_adding = self.is_consuming = True
        self.producers, self.consumers, self.crashes = [], [], []
        self.start()

    def wait(self, what, is_so):
        deadline = time.monotonic() + TIME_BUDGET
        while True:
            if self.crashes:
                raise self.crashes[0]
            if is_so():
                return
            assert time.monotonic() < deadline, f"{self.name}: not within {TIME_BUDGET} s: {what}; {self.summary()}"
            time.sleep(PAUSE)

    def stop_adding(self):
        self.is_adding = False

    def finish(self):
        """Lets the consumers empty the queue, ends them, and checks the queue's keys."""
        self.wait("the producers end", lambda: not any(thread.is_alive() for thread in self.producers))
        self.wait("the queue is empty", lambda: self.read("LLEN", self.WAITING) == 0)
        self.is_consuming = False
        self.wait("the consumers end", lambda: not any(thread.is_alive() for thread in self.consumers))
        print(f"{self.name}: {self.summary()}", flush=True)
        assert not repeated(self.done), f"{self.name}: jobs were done twice: {repeated(self.done)}"
        self.check()

    def summary(self):
        adds, takes = (dict(collections.Counter(list(all))) for all in (self.added.values(), self.failed_takes))
        return f"adds {adds}, {len(self.done)} jobs done, failed takes {takes}, {len(self.jobs_with_errors)} jobs with other errors"

    def spawn(self, threads, work, *arguments):
        def run():
            try:
                work(*arguments)
            except BaseException as error:
                self.crashes.append(error)

        threads.append(threading.Thread(target=run, daemon=True))
        threads[-1].start()

    def spread(self, count):
        return itertools.islice(itertools.cycle(self.addresses), count)

    def is_full(self):
        lost_max = self.failed_takes.count(UNKNOWN)
        return len(self.with_outcome(ACKNOWLEDGED)) - len(self.done) - lost_max >= BACKLOG_MAX

    def with_outcome(self, outcome):
        return {number for number, its in self.added.copy().items() if its == outcome}

    def read(self, *command):
        return self.retry(lambda: self.redis.execute_command(*command))

    def retry(self, attempt):
        """Repeats a request that is safe to repeat, until it succeeds."""
        deadline = time.monotonic() + TIME_BUDGET
        while True:
            try:
                return attempt()
            except Exception as error:
                outcome_of(error)
                if time.monotonic() > deadline:
                    raise
                time.sleep(PAUSE)

    def check_adds(self, found, missing_max):
        """`found` has the numbers of all jobs that have been in the queue, but for `missing_max` of them."""
        assert not repeated(found), f"{self.name}: jobs were added twice: {repeated(found)}"
        unwanted = set(found) - self.with_outcome(ACKNOWLEDGED) - self.with_outcome(UNKNOWN)
        assert not unwanted, f"{self.name}: jobs were refused, and are there: {unwanted}"
        missing = self.with_outcome(ACKNOWLEDGED) - set(found)
        assert len(missing) <= missing_max, f"{self.name}: jobs are lost: {missing}"


class Bullmq(Queue):
    """BullMQ's own queues and workers. A counter in the store names each job, so an add that runs twice makes two jobs."""

    WAITING = "bull:faults:wait"

    def start(self):
        for address, size in zip(self.spread(PRODUCERS), itertools.cycle([1, 1, 1, 3])):
            self.spawn(self.producers, asyncio.run, self.produce(address, size))
        for address in self.spread(CONSUMERS):
            self.spawn(self.consumers, asyncio.run, self.consume(address))

    async def produce(self, address, size):
        queue = bullmq.Queue("faults", {"connection": url(address)})
        while self.is_adding:
            if self.is_full():
                await asyncio.sleep(PAUSE)
                continue
            numbers, outcome = [next(self.numbers) for _ in range(size)], ACKNOWLEDGED
            try:
                if size == 1:
                    await queue.add("work", {"n": numbers[0]})
                else:
                    await queue.addBulk([{"name": "work", "data": {"n": number}} for number in numbers])
            except Exception as error:
                outcome = outcome_of(error)
                await asyncio.sleep(PAUSE)
            self.added.update(dict.fromkeys(numbers, outcome))
        await queue.close()

    async def consume(self, address):
        async def work(job, token):
            self.done.append(job.data["n"])

        # If the worker can't complete a job, it tries to mark the job as failed. Either event then names the job.
        def on_error(error, job=None):
            # `close` cuts the connection of a check for stalled jobs that is still under way.
            if running.done() and not job:
                return
            try:
                outcome = outcome_of(error)
                self.jobs_with_errors.add(job.data["n"]) if job else self.failed_takes.append(outcome)
            except Exception:
                self.crashes.append(error)

        options = {"connection": url(address), "lockDuration": NEVER * 1000, "stalledInterval": 1000, "drainDelay": 1}
        worker = bullmq.Worker("faults", work, options | {"autorun": False})
        worker.on("error", on_error)
        worker.on("failed", lambda job, error: on_error(error, job))
        running = asyncio.create_task(worker.run())
        while self.is_consuming:
            assert not running.done(), f"a worker has ended: {running}"
            await asyncio.sleep(0.1)
        # `close` alone may disconnect the worker between the arrival of a job and its completion.
        worker.closing = True
        await running
        await worker.close()

    def check(self):
        last = int(self.read("GET", "bull:faults:id"))
        jobs = {str(id): self.read("HGETALL", f"bull:faults:{id}") for id in range(1, last + 1)}
        assert all(jobs.values()), f"ids without a job: {[id for id, job in jobs.items() if not job]}"
        numbers = {id: json.loads(job["data"])["n"] for id, job in jobs.items()}
        self.check_adds(list(numbers.values()), missing_max=0)

        # An add of unknown outcome may arrive after the workers have ended.
        states = {state: self.read("LRANGE", f"bull:faults:{state}", 0, -1) for state in ("wait", "active")}
        states |= {state: self.read("ZRANGE", f"bull:faults:{state}", 0, -1) for state in ("completed", "failed")}
        assert sorted(itertools.chain(*states.values())) == sorted(jobs), f"not every job has one state: {states}"
        wait, active, completed, failed = ({numbers[id] for id in ids} for ids in states.values())
        done = set(self.done)
        assert wait <= self.with_outcome(UNKNOWN) - done, f"jobs still wait: {wait}"
        assert completed | failed <= done, f"jobs have ended without a worker: {(completed | failed) - done}"
        assert done - completed <= self.jobs_with_errors, f"jobs were done, and are not completed: {done - completed - self.jobs_with_errors}"
        assert len(active - done) <= self.failed_takes.count(UNKNOWN), f"no worker was given {active - done}"
        # The scripts count a job's starts in `ats`, and its ends in `atm`.
        again = [job for job in jobs.values() if int(job.get("ats", 0)) > 1 or int(job.get("atm", 0)) > 1]
        assert not again, f"jobs were started or ended twice: {again}"


class Celery(Queue):
    """Celery sends the tasks, and its transport receives and acknowledges them, as in a worker.

    Celery's whole worker is not used: after an error reply it restarts, and delivers its unacknowledged tasks again.
    The transport pops a task by BRPOP, and only then notes it in `unacked`. So a pop of unknown outcome may lose one.
    """

    WAITING = "celery"

    def start(self):
        # By its tag, the number of each task that was popped.
        self.tags = {}
        for address in self.spread(PRODUCERS):
            self.spawn(self.producers, self.produce, address)
        for address in self.spread(CONSUMERS):
            self.spawn(self.consumers, self.consume, address)

    def connect(self, address):
        app = celery.Celery("faults", broker=f"redis://{address}", set_as_current=False)
        options = dict.fromkeys(("socket_timeout", "socket_connect_timeout", "visibility_timeout"), NEVER)
        return app, app.connection_for_write(transport_options=options)

    def produce(self, address):
        app, connection = self.connect(address)
        producer = app.amqp.Producer(connection.default_channel, auto_declare=False)
        while self.is_adding:
            if self.is_full():
                time.sleep(PAUSE)
                continue
            number, outcome = next(self.numbers), ACKNOWLEDGED
            try:
                app.send_task("work", (number,), producer=producer, ignore_result=True, retry=False)
            except Exception as error:
                outcome = outcome_of(error)
                time.sleep(PAUSE)
            self.added[number] = outcome

    def consume(self, address):
        app, connection = self.connect(address)
        channel, popped = connection.default_channel, []
        note_unacknowledged = channel.qos.append
        channel.qos.restore_at_shutdown = False

        # The transport drops a task if this call fails, on Redis too. So the task counts as delivered before the call.
        def on_pop(message, tag):
            self.tags[tag] = number = message.decode()[0][0]
            popped.append(number)
            self.done.append(number)
            note_unacknowledged(message, tag)

        channel.qos.append = on_pop
        consumer = self.retry(lambda: app.amqp.TaskConsumer(channel, callbacks=[lambda _, message: message.ack()]))
        consumer.consume()
        # A timeout of `drain_events` leaves its BRPOP unanswered. The reply may still bring a task.
        while self.is_consuming or channel._in_poll:
            popped.clear()
            try:
                connection.drain_events(timeout=0.2) if self.is_consuming else channel._brpop_read()
            except (TimeoutError, Empty):
                pass
            except Exception as error:
                outcome = outcome_of(error)
                self.jobs_with_errors.update(popped) if popped else self.failed_takes.append(outcome)
                time.sleep(PAUSE)

    def check(self):
        self.check_adds(self.done, missing_max=self.failed_takes.count(UNKNOWN))
        # Each MULTI changes both keys.
        tags, indexed = self.retry(lambda: self.redis.pipeline().hkeys("unacked").zrange("unacked_index", 0, -1).execute())
        assert sorted(tags) == sorted(indexed), f"`unacked` has {tags}, and its index {indexed}"
        left = {self.tags[tag] for tag in tags} - self.jobs_with_errors
        assert not left, f"tasks were acknowledged, and are still there: {left}"


def repeated(numbers):
    return [number for number, count in collections.Counter(numbers).items() if count > 1]
