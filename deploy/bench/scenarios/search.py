"""Measures search on five stores that are 1 ms apart.

    ./x compare search [writes] [tags] [vectors]

  writes   pipelined HSET and JSON.SET, with an index of three fields and without. The time with it ends when a search has all documents
  tags     a query that finds 10 of 10,000 documents, and 10 of a million; then the first one after all leaders have changed
  vectors  100,000 vectors of 384 dimensions, around 1,000 centres in a space of 32 dimensions with some noise, as embeddings are.
           It needs NumPy

Each part has a cluster of its own, with five ranges at first, or as many as the variable RANGES says.
"""
import concurrent.futures
import json
import os
import statistics
import sys
import time

import resp
from lab import Lab, cpu_seconds
from report import table

PIPELINE = 500


def load(cluster, commands):
    """Sends the commands through all frontends. Returns the seconds."""
    def send(address, batches):
        with resp.Connection(address) as connection:
            for batch in batches:
                while batch:
                    replies, _ = connection.exchange(b"".join(batch), len(batch))
                    batch = [it for it, reply in zip(batch, replies) if isinstance(reply, resp.Error)]

    encoded = [resp.encode(*words) for words in commands]
    batches, addresses, began = [encoded[n:n + PIPELINE] for n in range(0, len(encoded), PIPELINE)], cluster.addresses, time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(len(addresses)) as pool:
        list(pool.map(send, addresses, [batches[n::len(addresses)] for n in range(len(addresses))]))
    return time.monotonic() - began


def timed(call):
    began = time.monotonic()
    return call(), (time.monotonic() - began) * 1000


def fields(n):
    return {"tag": f"t{n // 10}", "n": n, "text": f"running shoes number {n} for the long road"}


def hset(prefix, n):
    return ["HSET", f"{prefix}:{n}", *(it for pair in fields(n).items() for it in pair)]


def json_set(prefix, n):
    return ["JSON.SET", f"{prefix}:{n}", "$", json.dumps(fields(n))]


def info(client, index, name):
    reply = client.ask("FT.INFO", index)
    return reply[reply.index(name.encode()) + 1]


def writes(cluster, client, count=50_000):
    for name, command, on, schema in (("HSET", hset, "HASH", "tag TAG n NUMERIC text TEXT"),
                                      ("JSON.SET", json_set, "JSON", "$.tag AS tag TAG $.n AS n NUMERIC $.text AS text TEXT")):
        ratios = []
        for turn in range(3):
            without = load(cluster, [command(f"plain{on}{turn}", n) for n in range(count)])
            index = f"{on}{turn}"
            client.ask("FT.CREATE", index, "ON", on, "PREFIX", 1, f"{index}:", "SCHEMA", *schema.split())
            client.ask("FT.SEARCH", index, "*")
            seconds = load(cluster, [command(index, n) for n in range(count)])
            [found], search_ms = timed(lambda: client.ask("FT.SEARCH", index, "*", "LIMIT", 0, 0))
            assert found == count, found
            ratios.append(without / (seconds + search_ms / 1000))
            client.ask("FT.DROPINDEX", index)
        yield [f"{name}: rate with the index ÷ without", f"{statistics.median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})"]


def tags(cluster, client):
    sizes = {"few": 10_000, "many": 1_000_000}
    for index, count in sizes.items():
        client.ask("FT.CREATE", index, "PREFIX", 1, f"{index}:", "SCHEMA", "tag", "TAG", "n", "NUMERIC")
        load(cluster, [hset(index, n) for n in range(count)])
    cluster.wait_until_at_rest()
    times = {index: [] for index in sizes}
    for n in range(500):
        for index, count in sizes.items():
            reply, ms = timed(lambda: client.ask("FT.SEARCH", index, f"@tag:{{t{n * 197 % (count // 10)}}}"))
            assert reply[0] == 10, reply
            times[index].append(ms)
    few, many = map(statistics.median, times.values())
    yield [f"10 of a million ÷ 10 of 10,000, in {len(cluster.ranges())} ranges", f"{many / few:.2f} ({many:.1f} ms ÷ {few:.1f} ms)"]
    yield ["memory for a million documents", f"{float(info(client, 'many', 'total_index_memory_sz_mb')):.0f} MiB"]
    for one, leader in cluster.placement().items():
        cluster.ctl("range", "transfer-leader", one, leader % 5 + 1)
    yield ["the first search after all leaders have changed", f"{timed(lambda: client.ask('FT.SEARCH', 'many', '@tag:{t1}'))[1]:.0f} ms"]


def vectors(cluster, client, count=100_000, dimensions=384):
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    import numpy

    draw = numpy.random.default_rng(1)
    points = draw.normal(size=(1_000, 32))[draw.integers(1_000, size=count + 200)] + 0.7 * draw.normal(size=(count + 200, 32))
    points = (points @ draw.normal(size=(32, dimensions)) + 2 * draw.normal(size=(count + 200, dimensions))).astype("float32")
    points /= numpy.linalg.norm(points, axis=1, keepdims=True)
    stored, queries = points[:count], points[count:]
    load(cluster, [["HSET", n, "v", it.tobytes()] for n, it in enumerate(stored)])
    cluster.wait_until_at_rest()
    for kind in "FLAT", "HNSW":
        client.ask("FT.CREATE", kind, "SCHEMA", "v", "VECTOR", kind, 6, "TYPE", "FLOAT32", "DIM", dimensions, "DISTANCE_METRIC", "COSINE")
    built = cluster.wait("the graphs are built", lambda: time.sleep(2) or info(client, "HNSW", "docs_in_graphs") == count, 900)

    def nearest(kind, query):
        return set(map(int, client.ask("FT.SEARCH", kind, "*=>[KNN 10 @v $q]", "NOCONTENT", "PARAMS", 2, "q", query.tobytes())[1:]))

    ways = {"NumPy": lambda query: set(numpy.argpartition(stored @ query, -10)[-10:].tolist()),
            "FLAT": lambda query: nearest("FLAT", query), "HNSW": lambda query: nearest("HNSW", query)}
    found, ms, busy_ms = {}, {}, {}
    for name, way in ways.items():
        before = cpu_seconds(*cluster.processes)
        found[name], times = zip(*(timed(lambda: way(query)) for query in queries))
        ms[name], busy_ms[name] = statistics.median(times), (cpu_seconds(*cluster.processes) - before) * 1000 / len(queries)
    for kind in "FLAT", "HNSW":
        yield [f"{kind}: recall@10", f"{sum(len(a & b) for a, b in zip(found[kind], found['NumPy'])) / 10 / len(queries):.3f}"]
    yield [f"time of FLAT ÷ HNSW, in {len(cluster.ranges())} ranges", f"{ms['FLAT'] / ms['HNSW']:.1f} ({ms['FLAT']:.1f} ms ÷ {ms['HNSW']:.1f} ms)"]
    yield ["the same in the stores' processor time", f"{busy_ms['FLAT'] / busy_ms['HNSW']:.1f}"]
    yield ["the stores' processor time for FLAT ÷ NumPy's time on one core", f"{busy_ms['FLAT'] / ms['NumPy']:.2f} ({busy_ms['FLAT']:.1f} ms ÷ {ms['NumPy']:.1f} ms)"]
    yield ["building the graphs", f"{built:.0f} s"]


if __name__ == "__main__":
    parts, rows = {it.__name__: it for it in (writes, tags, vectors)}, []
    for name in sys.argv[1:] or parts:
        with Lab(rtt_ms=1) as lab:
            cluster = lab.cluster(name, flags=["--initial-ranges", os.environ.get("RANGES", 5)])
            with resp.Connection(cluster.addresses[0]) as client:
                rows += parts[name](cluster, client)
    print(table(["figure", "measured"], rows))
