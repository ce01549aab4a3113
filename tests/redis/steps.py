"""Helpers for both scripts: waiting, and requests to the test that runs them and controls the cluster."""

import faulthandler
import sys
import time

# If a client hangs, fail and print where.
faulthandler.dump_traceback_later(240, exit=True, file=sys.__stdout__)
sys.stderr = sys.stdout

PATIENCE = 120


def order(*words):
    """Asks the test to do something, and waits until it is done."""
    print("DO", *words, flush=True)
    answer = sys.stdin.readline().strip()
    assert answer == "done", answer


def until(what, attempt):
    """Repeats `attempt` until it returns a true value. Fails with the last result or error."""
    deadline = time.monotonic() + PATIENCE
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
