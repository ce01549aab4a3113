#!/usr/bin/env python3
"""Measures the slowest GET and SET of other keys while a long command runs.

Usage: beside.py PORT [PORT ...]    (Redis ports of one cluster on this machine; needs redis-py)

Long commands go to the first port. One client uses a key in the same range, through the first port. Another client
uses a key in another range, through the last port. Each client is a process of its own: threads of one Python process
wait for each other while one of them writes or reads a long pipeline.
"""
import multiprocessing
import sys
import threading
import time

import redis

PORTS = [int(port) for port in sys.argv[1:]] or sys.exit(__doc__)
CLIENT = redis.Redis(port=PORTS[0], socket_timeout=60)


def transaction():
    pipe = CLIENT.pipeline(transaction=True)
    for n in range(100_000):
        pipe.zadd("{t}transaction", {f"m{n}": n})
    return len(pipe.execute())


def pipelined_reads():
    pipe = CLIENT.pipeline(transaction=False)
    for _ in range(500):
        pipe.smembers("{t}some")
    return len(pipe.execute())


def long_values():
    """Eight clients each write five values of 1 MB per second."""
    def write(client):
        own = redis.Redis(port=PORTS[0], socket_timeout=60)
        for _ in range(15):
            own.set(f"{{t}}long{client}", b"x" * 1_000_000)
            time.sleep(0.2)
    threads = [threading.Thread(target=write, args=(client,)) for client in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


CASES = {
    "nothing": lambda: time.sleep(3),
    "SADD of 200,000": lambda: CLIENT.sadd("{t}new", *range(200_000)),
    "MULTI, 100,000 ZADD, EXEC": transaction,
    "SDIFFSTORE of 400,000": lambda: CLIENT.sdiffstore("{t}copy", ["{t}a", "{t}none"]),
    "ZRANGESTORE of 100,000": lambda: CLIENT.zrangestore("{t}range", "{t}transaction", 0, -1),
    "SINTERCARD of 400,000 and 400,000": lambda: CLIENT.sintercard(2, ["{t}a", "{t}b"]),
    "SORT of 400,000": lambda: len(CLIENT.sort("{t}a")),
    "500 SMEMBERS of 9,000": pipelined_reads,
    "SETBIT 4294967295": lambda: CLIENT.setbit("{t}bits", 4294967295, 1),
    "SETRANGE 100000000": lambda: CLIENT.setrange("{t}text", 100_000_000, "x"),
    "40 values of 1 MB a second": long_values,
}


def ask(port, key, stop, found):
    client = redis.Redis(port=port, socket_timeout=60)
    slowest = {}
    while not stop.is_set():
        for name, call in (("SET", lambda: client.set(key, "v")), ("GET", lambda: client.get(key))):
            began = time.perf_counter()
            call()
            slowest[name] = max(slowest.get(name, 0), time.perf_counter() - began)
        time.sleep(0.001)
    found.put(slowest)


def main():
    CLIENT.sadd("{t}some", *range(9_000))
    for name in ("{t}a", "{t}b"):
        for first in range(0, 400_000, 10_000):
            CLIENT.sadd(name, *range(first, first + 10_000))
    print(f"{'ms':35} {'took':>7} {'same range':>16} {'elsewhere':>16}")
    for name, case in CASES.items():
        stop, near, far = multiprocessing.Event(), multiprocessing.Queue(), multiprocessing.Queue()
        clients = [
            multiprocessing.Process(target=ask, args=(PORTS[0], "{t}other", stop, near)),
            multiprocessing.Process(target=ask, args=(PORTS[-1], "elsewhere", stop, far)),
        ]
        for client in clients:
            client.start()
        time.sleep(0.5)
        began = time.perf_counter()
        case()
        took = time.perf_counter() - began
        stop.set()
        shown = []
        for found in (near, far):
            slowest = found.get()
            shown.append(f"GET {slowest['GET'] * 1000:.0f} SET {slowest['SET'] * 1000:.0f}")
        for client in clients:
            client.join()
        print(f"{name:35} {took * 1000:7.0f} {shown[0]:>16} {shown[1]:>16}", flush=True)


if __name__ == "__main__":
    main()
