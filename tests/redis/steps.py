"""Helpers for the scripts: connecting, waiting, and requests to the test that runs them and controls the cluster."""

import faulthandler
import sys
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

# If a client hangs, fail and print where.
faulthandler.dump_traceback_later(240, exit=True, file=sys.__stdout__)
sys.stderr = sys.stdout

TIME_BUDGET = 120


def connect(node, db=0):
    """A client that sends each command once. By default, redis-py repeats one that has taken five seconds."""
    return redis.Redis(*node, db=db, decode_responses=True, socket_timeout=TIME_BUDGET, retry=Retry(NoBackoff(), 0))


def order(*words):
    """Asks the test to do something, and waits until it is done."""
    print("DO", *words, flush=True)
    answer = sys.stdin.readline().strip()
    assert answer == "done", answer


def until(what, attempt):
    """Repeats `attempt` until it returns a true value. Fails with the last result or error."""
    deadline = time.monotonic() + TIME_BUDGET
    while True:
        try:
            found = attempt()
            if found:
                return found
            last = found
        except Exception as error:
            last = f"{error!r} {error}"
        if time.monotonic() > deadline:
            raise AssertionError(f"{what}: {last!r}")
        time.sleep(0.05)
