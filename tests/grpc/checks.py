"""Helpers for the checks: waiting, and expected errors."""

import time

from reflection import Refused

TIME_BUDGET = 120


def refused(code, call, *args, **kwargs):
    """Expects `call` to fail, and returns the error's details."""
    try:
        reply = call(*args, **kwargs)
    except Refused as error:
        assert error.code == code, f"{args}: {error}, not {code}"
        return error.details
    raise AssertionError(f"{args} is answered with {reply}, not with {code}")


def until(what, check):
    """Repeats `check` until it returns a true value. Fails with the last result or error."""
    deadline = time.monotonic() + TIME_BUDGET
    while True:
        try:
            last = check()
            if last:
                return last
        except (Refused, AssertionError) as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"{what}: {last!r} after {TIME_BUDGET} s")
        time.sleep(0.05)
