"""As points.py, with more faults and points."""

from clusters import run
from points import check

run(lambda: check(rounds=8, points=20))
