"""Measures a cache under `allkeys-lru`, beside Redis.

    ./x compare cache [MIB]

The keys are ten times as many as MIB (default 16) hold, with values of 1 KiB. Clients read them by Zipf's law, and write what they miss.
Both systems get the same requests, and the second half counts. RangeKV has five stores that are 1 ms apart, and five ranges.
"""
import concurrent.futures
import itertools
import random
import sys
import time

import resp
from lab import Lab
from report import table

VALUE, CLIENTS, PIPELINE = "x" * 1024, 4, 100


def client(address, keys):
    """The hits, and the writes that were refused."""
    hits = refused = 0
    with resp.Connection(address) as connection:
        for first in range(0, len(keys), PIPELINE):
            batch = keys[first:first + PIPELINE]
            missed = [key for key, value in zip(batch, connection.ask("MGET", *batch)) if value is None]
            replies, _ = connection.exchange(b"".join(resp.encode("SET", key, VALUE) for key in missed), len(missed))
            hits, refused = hits + len(batch) - len(missed), refused + sum(isinstance(it, resp.Error) for it in replies)
    return hits, refused


def measure(name, system, limit, requests):
    with resp.Connection(system.addresses[0]) as admin, concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
        admin.ask("CONFIG", "SET", "maxmemory", limit, "maxmemory-policy", "allkeys-lru", *["appendonly", "no"] * (name == "Redis"))
        most = refused = 0
        for half in requests[:len(requests) // 2], requests[len(requests) // 2:]:
            began = time.monotonic()
            clients = [pool.submit(client, system.addresses[n % len(system.addresses)], half[n::CLIENTS]) for n in range(CLIENTS)]
            while concurrent.futures.wait(clients, timeout=0.25).not_done:
                # Counted from outside: neither system's own figure is trusted.
                most = max(most, admin.ask("DBSIZE") * (len(VALUE) + len("key:100000")))
            hits, more = (sum(counts) for counts in zip(*(it.result() for it in clients)))
            refused += more
        return [name, f"{100 * hits / len(half):.1f} %", f"{most / limit:.2f}", str(refused), f"{len(half) / (time.monotonic() - began):,.0f}"]


if __name__ == "__main__":
    limit = (int(sys.argv[1]) if len(sys.argv) > 1 else 16) << 20
    count = 10 * limit // len(VALUE)
    weights = list(itertools.accumulate(1 / rank ** 0.99 for rank in range(1, count + 1)))
    requests = [f"key:{n}" for n in random.Random(1).choices(range(count), cum_weights=weights, k=4 * count)]
    with Lab(rtt_ms=1) as lab:
        rows = [measure("Redis", lab.redis(), limit, requests), measure("RangeKV", lab.cluster("cache", flags=["--initial-ranges", 5]), limit, requests)]
    print(table(["system", "hits", "most data ÷ maxmemory", "refused", "reads a second"], rows))
