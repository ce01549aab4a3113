"""Measures what search indexes cost on three stores: their memory, and the delay when a leader changes.

    ./x compare indexes [memory [MB]] [failover [DOCUMENTS]] [tiny [KEYS]]

  memory     builds a TEXT index over 171 MB of texts, on stores with --memory 1536MiB. Sizes are those of the store with the most.
             Another index has read the texts before, so the engine's caches are already full
  failover   the slowest search among a million small documents, beside the slowest GET: at a planned transfer, and after
             kill -9 of the leader. A request that fails is repeated, and all its tries count
  tiny       100 indexes of 10 documents, alone and beside 200,000 other keys: building them, and a search in each after a change of leader

Each part has a cluster of its own, with one range, or as many as the variable RANGES says.
"""
import concurrent.futures
import contextlib
import os
import sys
import threading
import time

import resp
from lab import Failure, Lab
from report import table
from search import hset, load, timed
from texts import texts_of

TINY_INDEXES = 100
# Seconds for which requests are measured after a change of leader.
WATCHED_SECONDS = 4


@contextlib.contextmanager
def started(*flags):
    with Lab() as lab:
        cluster = lab.cluster("indexes", 3, ["--initial-ranges", os.environ.get("RANGES", 1), *flags])
        cluster.keep_placement()
        yield cluster


def ask(address, *words, seconds=300):
    """Repeats a command until it succeeds."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            with resp.Connection(address) as client:
                return client.ask(*words)
        except (resp.Error, TimeoutError) as error:
            if time.monotonic() > deadline:
                raise Failure(f"{words[0]} keeps failing: {error}") from None
            time.sleep(0.01)


def expect(address, index, query, count):
    if (found := ask(address, "FT.SEARCH", index, query, "NOCONTENT")[0]) != count:
        raise Failure(f"{query} has {found} matches in {index}, not {count}")


def changes_of_leader(cluster):
    """Yields the name of each change, a function that makes it, and a frontend that outlasts it."""
    def transfer():
        for one, store in cluster.placement().items():
            cluster.ctl("range", "transfer-leader", one, store % 3 + 1)

    cluster.wait_until_idle(600)
    yield "a planned transfer", transfer, cluster.addresses[0]
    cluster.wait_until_idle(600)
    leader = cluster.running[cluster.addresses.index(cluster.leader_address())]
    yield "kill -9 of the leader", leader.kill, next(address for address in cluster.addresses if address != leader.redis)


def memory(megabytes=171):
    def anonymous():
        return [store.memory_bytes("RssAnon") for store in cluster.nodes]

    def growth():
        return max(now - then for now, then in zip(anonymous(), before))

    def build():
        ask(cluster.addresses[0], *"FT.CREATE texts PREFIX 1 text: SCHEMA body TEXT".split())
        _, ms = timed(lambda: expect(cluster.addresses[0], "texts", "*", len(documents)))
        return ms / 1000, ms / 1000 + cluster.wait_until_idle(600)

    documents = list(texts_of(megabytes * 10**6))
    with started("--memory", "1536MiB") as cluster, concurrent.futures.ThreadPoolExecutor() as pool:
        load(cluster, (["HSET", f"text:{n}", "body", text] for n, text in enumerate(documents)))
        ask(cluster.addresses[0], "FT.CREATE", "reader", "FILTER", "@body == ''", "SCHEMA", "body", "TEXT")
        expect(cluster.addresses[0], "reader", "*", 0)
        cluster.wait_until_idle()
        before, peak, building = anonymous(), 0, pool.submit(build)
        while not building.done():
            peak = max(peak, growth())
            time.sleep(0.05)
        yield [f"{megabytes} MB of texts: until the first answer; until the stores are idle", "{:.1f} s; {:.1f} s".format(*building.result())]
        counted = max(store.metric("rangekv_search_memory_bytes") for store in cluster.nodes)
        files = max(store.metric("rangekv_search_disk_bytes") for store in cluster.nodes)
        for name, size in ("files", files), ("rangekv_search_memory_bytes", counted), ("growth of anonymous memory", growth()), ("its peak", peak):
            yield [f"{name} ÷ size of the texts", f"{size / megabytes / 1e6:.2f} ({size / 2**20:.0f} MiB)"]


def slowest_ms(change, *requests):
    """Repeats each request in a thread of its own, during a change and for a while after it."""
    def watch(request):
        slowest = timed(request)[1]
        while not is_over.wait(0.005):
            slowest = max(slowest, timed(request)[1])
        return slowest

    is_over = threading.Event()
    with concurrent.futures.ThreadPoolExecutor(len(requests)) as pool:
        results = pool.map(watch, requests)
        try:
            change()
            time.sleep(WATCHED_SECONDS)
        finally:
            is_over.set()
        return list(results)


def failover(documents=1_000_000):
    def row(name, change, address):
        # The empty key has slot 0, so it lies in the range whose leader is killed.
        search, get = slowest_ms(change, lambda: expect(address, "small", "@tag:{t0}", 10), lambda: ask(address, "GET", ""))
        expect(address, "small", "*", documents)
        return [f"{documents:,} documents, {name}: slowest search; slowest GET", f"{search:.0f} ms; {get:.0f} ms"]

    with started() as cluster:
        ask(cluster.addresses[0], *"FT.CREATE small PREFIX 1 small: SCHEMA tag TAG n NUMERIC text TEXT".split())
        load(cluster, (hset("small", n) for n in range(documents)))
        expect(cluster.addresses[0], "small", "*", documents)
        cluster.wait_until_idle(600)
        yield row("no change", lambda: None, cluster.addresses[0])
        yield from (row(*it) for it in changes_of_leader(cluster))


def tiny(keys=200_000):
    def create():
        for index in indexes:
            ask(cluster.addresses[0], "FT.CREATE", index, "PREFIX", 1, f"{index}:", "SCHEMA", "tag", "TAG", "text", "TEXT")

    def row(name, change, address):
        began = time.monotonic()
        change()
        for index in indexes:
            expect(address, index, "@tag:{t0}", 10)
        return [f"{TINY_INDEXES} indexes beside {others:,} keys: {name}, then a search in each", f"{time.monotonic() - began:.2f} s"]

    indexes = [f"tiny{n}" for n in range(TINY_INDEXES)]
    for others in 0, keys:
        with started() as cluster:
            load(cluster, [hset(index, n) for index in indexes for n in range(10)] + [hset("other", n) for n in range(others)])
            cluster.wait_until_idle()
            before = cluster.cpu_seconds()
            yield row("FT.CREATE", create, cluster.addresses[0])
            cluster.wait_until_idle(600)
            yield ["the stores' processor time for that", f"{cluster.cpu_seconds() - before:.2f} s"]
            yield from (row(*it) for it in changes_of_leader(cluster))


def main():
    parts, chosen = {it.__name__: it for it in (memory, failover, tiny)}, []
    for word in sys.argv[1:] or parts:
        if word in parts:
            chosen.append([parts[word]])
        elif word.isdigit() and chosen and len(chosen[-1]) == 1:
            chosen[-1].append(int(word))
        else:
            raise Failure(f"'{word}': expected some of {', '.join(parts)}, each with one number at most")
    print(table(["figure", "measured"], [row for part, *size in chosen for row in part(*size)]))


if __name__ == "__main__":
    main()
