"""Searches on five stores see each acknowledged write, while ranges split, merge and move, a store is killed, and a backup is restored."""

import itertools
import json
import random
import struct
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import Clients, Cluster, refused, run, until  # noqa: E402

OLD, ACCOUNTS, VECTORS = 3_000, 4, 2_500


def search(client, index, query, *options):
    """The number of matches, and their fields by key."""
    reply = client.execute_command("ft.search", index, query, *options)
    if isinstance(reply, dict):
        return reply[b"total_results"], {it[b"id"].decode(): it[b"extra_attributes"] for it in reply[b"results"]}
    return reply[0], {key.decode(): dict(zip(row[::2], row[1::2])) for key, row in zip(reply[1::2], reply[2::2])}


def info(client, index, name):
    reply = client.execute_command("ft.info", index)
    return (reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2])))[name.encode()]


class Load:
    """Each function writes through one node, and searches through another."""

    def __init__(self, cluster):
        self.writer, self.reader, self.numbers = cluster.redis(0), cluster.redis(1), itertools.count()

    def document(self):
        n = next(self.numbers)
        self.writer.execute_command("JSON.SET", f"doc:{n}", "$", json.dumps({"n": n, "words": "running"}))
        assert list(search(self.reader, "docs", f"run @n:[{n}]")[1]) == [f"doc:{n}"], n
        self.writer.delete(f"doc:{n}")
        assert search(self.reader, "docs", f"@n:[{n}]")[0] == 0, n

    def transaction(self):
        n, transaction = next(self.numbers), self.writer.pipeline()
        for account in range(ACCOUNTS):
            transaction.hset(f"item:account{account}", "tag", f"t{n}")
        transaction.execute()
        assert search(self.reader, "items", f"@tag:{{t{n}}}")[0] == ACCOUNTS, n

    def large(self):
        """It travels in chunks."""
        self.writer.hset("item:large", mapping={"tag": "large"} | dict.fromkeys(range(1_500), next(self.numbers)))

    def look(self):
        assert search(self.reader, "items", "@tag:{old}", "LIMIT", 0, 0)[0] == OLD
        for fields in search(self.reader, "items", "@tag:{large}")[1].values():
            assert len(fields) == 1_501 and len(set(fields.values())) == 2, set(fields.values())


def under_changes(cluster):
    client, load = cluster.redis(), Load(cluster)
    # It would merge away the ranges that are named below.
    cluster.ask("ctl config set range-gather off")
    with client.pipeline(transaction=False) as batch:
        for n in range(OLD):
            batch.hset(f"item:{n}", "tag", "old")
        batch.execute()
    client.execute_command(*"FT.CREATE items PREFIX 1 item: SCHEMA tag TAG".split())
    client.execute_command(*"FT.CREATE docs ON JSON PREFIX 1 doc: SCHEMA $.n AS n NUMERIC $.words AS words TEXT".split())
    with Clients(load.document, load.transaction, load.large, load.look) as clients:
        for slot in 1, 2_000, 9_000:
            clients.wait()
            halves = until("a split", lambda: cluster.ask(f"ctl range split --slot {slot}"))
            until("a new leader", lambda: cluster.ask(f"ctl range transfer-leader {halves['right']['id']} n{slot % 3 + 3}"))
        clients.wait()
        until("a merge", lambda: cluster.ask(f"ctl range merge {halves['left']['id']}"))
        clients.wait()
        cluster.nodes[3].kill()
        clients.wait()
        cluster.start(cluster.nodes[3])
        until("it leads again", lambda: cluster.ask(f"ctl range transfer-leader {halves['left']['id']} n4"))
        clients.wait()


def skipped(cluster):
    """SKIPINITIALSCAN hides the older keys, and no write that began after its reply."""
    client, numbers, is_created = cluster.redis(), itertools.count(), False
    with client.pipeline(transaction=False) as batch:
        for n in range(OLD):
            # Some have a record for each field.
            batch.hset(f"skip:{n}", mapping={"tag": "old", "other": "x" * (1 if n % 10 else 5_000)})
        batch.execute()
    writer, rewritten = cluster.redis(1), set()

    def rewrite():
        key, is_later = f"skip:{next(numbers) % (OLD // 2)}", is_created
        writer.hset(key, "tag", "new")
        if is_later:
            rewritten.add(key)
            assert search(client, "late", "*", "INKEYS", 1, key)[0] == 1, key

    def check():
        clients.wait()
        expected = set(rewritten)
        found = until("an answer", lambda: search(client, "late", "*", "RETURN", 1, "tag", "LIMIT", 0, OLD))[1]
        assert expected <= set(found), expected - set(found)
        assert {it[b"tag"] for it in found.values()} == {b"new"}

    with Clients(rewrite, rewrite) as clients:
        clients.wait()
        client.execute_command(*"FT.CREATE late PREFIX 1 skip: SKIPINITIALSCAN SCHEMA tag TAG".split())
        is_created = True
        check()
        right = until("a split", lambda: cluster.ask("ctl range split --slot 11000"))["right"]["id"]
        until("a new leader", lambda: cluster.ask(f"ctl range transfer-leader {right} n5"))
        check()
        cluster.nodes[4].kill()
        check()
        cluster.start(cluster.nodes[4])
        until("it leads again", lambda: cluster.ask(f"ctl range transfer-leader {right} n5"))
        check()


def at_the_coordinator(cluster):
    client = cluster.redis(2)
    client.execute_command("JSON.SET", "doc:long", "$", json.dumps({"n": -1, "other": "x" * 5_000_000}))
    for name in "doc:a", "doc:b", "doc:c":
        client.copy("doc:long", name)
    assert search(client, "docs", "@n:[-1]", "RETURN", 1, "n")[0] == 4
    client.pexpire("doc:a", 1)
    until("the key has expired", lambda: not client.exists("doc:a"))
    assert search(client, "docs", "@n:[-1]", "RETURN", 1, "n")[0] == 3

    # Rows come in the same order each time, so pages repeat none.
    def page(first):
        return client.execute_command(*f"ft.aggregate items * LOAD 1 @__key LIMIT {first} 100".split())
    assert all(page(first) == page(first) for first in range(0, OLD, 500))

    count = ("ft.search", "items", "@tag:{queued}", "LIMIT", 0, 0)
    assert client.pipeline().hset("item:q", "tag", "queued").execute_command(*count).execute()[1] == client.execute_command(*count)
    refused("can't follow a search", client.pipeline().execute_command(*count).delete("item:q").execute)

    client.execute_command(*"ACL SETUSER some on nopass +@search +@connection ~item:1?".split())
    some = cluster.redis(2).client()
    some.auth("any", "some")
    refused("required permissions", lambda: search(some, "items", "*"))
    # A selector that does not allow searches opens no keys to them.
    client.execute_command("ACL", "SETUSER", "some", "(~* +exists)")
    refused("required permissions", lambda: search(some, "items", "*"))
    client.execute_command("ACL", "SETUSER", "some", "~item:*", "-@dangerous")
    assert search(some, "items", "*")[0] == search(client, "items", "*")[0]
    refused("ft.dropindex", lambda: some.execute_command("FT.DROPINDEX", "items"))


def graphs(cluster):
    client, draw = cluster.redis(), random.Random(1)
    client.execute_command(*"FT.CREATE near PREFIX 1 {v}: SCHEMA v VECTOR HNSW 6 TYPE FLOAT32 DIM 8 DISTANCE_METRIC L2".split())
    blobs = [struct.pack("8f", *(draw.random() for _ in range(8))) for _ in range(VECTORS)]
    with client.pipeline(transaction=False) as batch:
        for n, blob in enumerate(blobs):
            batch.hset(f"{{v}}:{n}", "v", blob)
        batch.execute()
    until("a graph is built", lambda: info(client, "near", "docs_in_graphs") >= 2_000)
    for n in range(0, VECTORS, 100):
        assert search(client, "near", "*=>[KNN 1 @v $q AS d]", "PARAMS", 2, "q", blobs[n], "RETURN", 1, "d") == (1, {f"{{v}}:{n}": {b"d": b"0"}})
    client.execute_command("FT.DROPINDEX", "near", "DD")
    assert client.keys("{v}*") == []


def restored(cluster):
    until("a backup", lambda: cluster.ask("backup create --to archive"))
    cluster.ask("backup verify --deep --scratch . --from archive")
    cluster.redis().flushall()
    refused("no such index", search, cluster.redis(), "items", "*")
    cluster.ask("restore --from archive --database 0 --as 3")
    assert search(cluster.redis(1, db=3), "items", "@tag:{old}")[0] == OLD
    assert search(cluster.redis(1, db=3), "docs", "@n:[-1]", "RETURN", 1, "n")[0] == 3
    assert search(cluster.redis(1, db=3), "late", "@tag:{old}")[0] == 0 < search(cluster.redis(1, db=3), "late", "@tag:{new}")[0]
    cluster.redis(db=3).flushdb()

    def memory(node):
        return json.loads(node.http("status", "GET /metrics")[1])["rangekv_search_memory_bytes"]["samples"][0]["value"]

    until("the shards are freed", lambda: not any(map(memory, cluster.nodes)))


def main():
    cluster = Cluster("n", 5)
    for part in under_changes, skipped, at_the_coordinator, graphs, restored:
        print(part.__name__)
        part(cluster)


run(main)
