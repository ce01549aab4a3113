"""What the scripts here share. Each is run as `SCRIPT HOST:PORT...`, against an empty database."""

import asyncio
import inspect
import itertools
import math
import re
import sys
import time
import traceback
import zlib
from pathlib import Path

DIMENSIONS = 256
URLS = itertools.cycle(f"redis://{node}" for node in sys.argv[1:])

# A title, a text, a genre and a year.
FILMS = [
    ("Alien", "a crew fights a creature aboard their spaceship", "sci-fi", 1979),
    ("Heat", "a detective hunts thieves who are robbing banks", "crime", 1995),
    ("Up", "an old man flies his house with balloons", "family", 2009),
    ("Inception", "thieves steal secrets from dreams", "sci-fi", 2010),
    ("Coco", "a boy plays guitar among the dead", "family", 2017),
    ("Dune", "noble houses fight over a desert planet", "sci-fi", 2021),
]


def url():
    """The next node, so that a client reads what was written through another node."""
    return next(URLS)


def embed(text, **_options):
    """In the place of a model. Texts are near each other if they share words."""
    vector = [0.001] * DIMENSIONS
    for word in re.findall(r"\w+", text.lower()):
        vector[zlib.crc32(word.encode()) % DIMENSIONS] += 1
    length = math.hypot(*vector)
    return [it / length for it in vector]


def same(found, expected):
    assert found == expected, f"{found!r} is not {expected!r}"


def eventually(check):
    deadline = time.monotonic() + 60
    while not check():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def run(*checks):
    """Runs all checks, also after one has failed."""
    failed = False
    for check in checks:
        name, began = f"{Path(sys.argv[0]).stem}.{check.__name__}", time.monotonic()
        try:
            asyncio.run(check()) if inspect.iscoroutinefunction(check) else check()
            print(f"{name} passed in {time.monotonic() - began:.1f} s")
        except Exception:
            failed = True
            print(f"{name} failed\n{traceback.format_exc()}")
    sys.exit(failed)
