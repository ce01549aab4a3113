"""Celery: broker and results on different nodes; chains, chords, retries, delays, revoked tasks, events."""

import time

from celery import Celery, chain, chord, group
from celery.contrib.testing.worker import start_worker
from celery.exceptions import TaskRevokedError

app = Celery("shop")


@app.task
def add(x, y):
    return x + y


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True, max_retries=3)
def third_time_lucky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries


@app.task
def fails():
    raise KeyError("as it should")


def run(nodes, results_db=2):
    app.conf.update(
        broker_url=f"redis://{nodes[0]}/1",
        result_backend=f"redis://{nodes[1]}/{results_db}",
        result_expires=1000,
        broker_transport_options={"priority_steps": [0, 5], "visibility_timeout": 600},
        worker_send_task_events=True,
        worker_hijack_root_logger=False,
    )
    with start_worker(app, pool="threads", concurrency=4, perform_ping_check=False, loglevel="error"):
        result = add.delay(2, 3)
        assert result.get(timeout=60) == 5
        assert 0 < app.backend.client.ttl(app.backend.get_key_for_task(result.id)) <= 1000
        assert chain(add.s(1, 2), add.s(4), add.s(8))().get(timeout=60) == 15
        assert group(add.s(n, n) for n in range(20))().get(timeout=60) == [2 * n for n in range(20)]
        # The last task of the header starts the body: an atomic counter and a list decide which is the last.
        chords = [chord((add.s(n, n) for n in range(10)), total.s()) for _ in range(5)]
        assert [c().get(timeout=60) for c in chords] == [90] * 5
        assert third_time_lucky.delay().get(timeout=60) == 2
        began = time.monotonic()
        assert add.apply_async((1, 1), countdown=1).get(timeout=60) == 2
        assert time.monotonic() - began > 0.9
        assert add.apply_async((1, 2), priority=5).get(timeout=60) == 3
        failed = fails.delay()
        assert isinstance(failed.get(timeout=60, propagate=False), KeyError) and failed.failed()
        # Answers of workers travel by lists, questions by publish and subscribe.
        assert len(app.control.ping(timeout=60, limit=1)) == 1
        assert app.control.revoke("unwanted", reply=True, timeout=60, limit=1)
        later = add.apply_async((1, 1), task_id="unwanted")
        try:
            later.get(timeout=60)
            raise AssertionError("a revoked task gave a result")
        except TaskRevokedError:
            pass
    app.close()
