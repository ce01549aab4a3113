#!/usr/bin/env python3
"""Measures whether collections get slower while their members change.

Usage: ages.py PORT PID [CHANGES]    (Redis port and process id of one store on this machine; needs redis-py)

Each case repeats a few commands until CHANGES elements (1,000,000) have gone through a collection. The result is the
store's processor time for each repetition, at first and at the end, which other processes hardly affect.
"""
import os
import sys

import redis

PORT, PID = int(sys.argv[1]), int(sys.argv[2])
CHANGES = int(sys.argv[3]) if len(sys.argv) > 3 else 1_000_000
MEASURED = 20_000
JOBS = 60_000


def window(pipe, n):
    """A rate limiter's sliding window of 50 hits."""
    pipe.zremrangebyscore("window", "-inf", n - 50)
    pipe.zadd("window", {f"hit{n}": n})
    pipe.zcard("window")


def online(pipe, n):
    """Twenty users who are online."""
    pipe.sadd("online", f"user{n}")
    pipe.srem("online", f"user{n - 20}")
    pipe.smembers("online")


def crowd(pipe, n):
    """600 users who are online, too many for one record."""
    pipe.sadd("crowd", f"user{n}")
    pipe.srem("crowd", f"user{n - 600}")
    if n % 20 == 0:
        pipe.smembers("crowd")


def fields(pipe, n):
    """A hash of 20 fields whose names change."""
    pipe.hset("fields", f"f{n}", n)
    pipe.hdel("fields", f"f{n - 20}")
    pipe.hgetall("fields")


def jobs(pipe, n):
    """A queue of 60,000 jobs in a sorted set."""
    pipe.zadd("jobs", {f"job{n}": n})
    pipe.zpopmin("jobs")


def scattered(pipe, n):
    """A hash of 60,000 fields, of which others are there each time; read in pages."""
    pipe.hset("scattered", f"f{n * 7919 % 1_000_003}", n)
    pipe.hdel("scattered", f"f{(n - JOBS) * 7919 % 1_000_003}")
    if n % 100 == 0:
        pipe.hscan("scattered", 0, count=1000)


def cpu_seconds():
    with open(f"/proc/{PID}/stat") as stat:
        times = stat.read().rsplit(") ", 1)[1].split()[11:13]
    return sum(map(int, times)) / os.sysconf("SC_CLK_TCK")


def run(client, case, first, last):
    """Server's processor time per repetition, µs."""
    before = cpu_seconds()
    for n in range(first, last, 200):
        pipe = client.pipeline(transaction=False)
        for one in range(n, min(n + 200, last)):
            case(pipe, one)
        pipe.execute()
    return (cpu_seconds() - before) / (last - first) * 1e6


def main():
    client = redis.Redis(port=PORT, socket_timeout=60)
    client.flushall()
    for first in range(0, JOBS, 10_000):
        client.zadd("jobs", {f"old{n}": n - JOBS for n in range(first, first + 10_000)})
        client.hset("scattered", mapping={f"f{n * 7919 % 1_000_003}": n for n in range(first, first + 10_000)})
    print(f"{'µs of processor time':50} {'at first':>8} {'at the end':>10} {'ratio':>6}")
    for case in (window, online, crowd, fields, jobs, scattered):
        begin = JOBS
        run(client, case, begin, begin + MEASURED // 10)
        begin += MEASURED // 10
        first = run(client, case, begin, begin + MEASURED)
        run(client, case, begin + MEASURED, begin + CHANGES)
        last = run(client, case, begin + CHANGES, begin + CHANGES + MEASURED)
        print(f"{case.__doc__:50} {first:8.0f} {last:10.0f} {last / first:6.2f}", flush=True)


if __name__ == "__main__":
    main()
