"""What a tenant does in its database changes no answer in another one, and holds up no work for it. All databases share one range."""

import concurrent.futures
import sys
import time
from pathlib import Path

import redis

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import Clients, Cluster, launcher, refused, run, until  # noqa: E402

VALUE = "x" * 1000
# Takes several times as long as a neighbour needs between two flushes.
SLOW_SCRIPT = "local n = redis.call('incr', KEYS[1]) for _ = 1, 30000000 do end return n"


class RelayedCluster(Cluster):
    def bootstrap(self, flags=""):
        self.relay = launcher.Relay(self.nodes[2])
        super().bootstrap(flags)


def flusher(cluster):
    client = cluster.redis(1, 3)

    def flush():
        client.mset({f"key-{n}": n for n in range(1200)})
        client.flushdb()
    return Clients(flush)


def fill(client, prefix, count):
    for first in range(0, count, 100):
        with client.pipeline(transaction=False) as batch:
            for n in range(first, first + 100):
                batch.set(f"{prefix}{n}", VALUE)
            batch.execute()


def used(cluster, db):
    return cluster.ask("ctl database list")["databases"][str(db)]["bytes"]


def watches_and_scripts(cluster):
    client = cluster.redis()
    with flusher(cluster) as neighbour, client.pipeline() as transaction:
        transaction.watch("watched")
        neighbour.wait(3)
        transaction.multi()
        assert transaction.set("watched", 1).execute() == [True]
        assert client.eval(SLOW_SCRIPT, 1, "counter") == 1
    with client.pipeline() as transaction:
        transaction.watch("watched")
        fill(client, "own", 1200)
        client.flushdb()
        transaction.multi()
        refused("WatchError", transaction.ping().execute)


def garbage_is_no_write(cluster):
    client = cluster.redis()
    client.rpush("list", *range(2000))
    client.sadd("set", *(f"{n}{VALUE}" for n in range(900)))
    client.delete("list", "set")
    with client.pipeline() as transaction:
        transaction.watch("list", "set")
        time.sleep(3)
        transaction.multi()
        assert transaction.ping().execute() == [True]


def a_waiting_client_hears_of_a_wrong_type(cluster):
    client, pool = cluster.redis(), concurrent.futures.ThreadPoolExecutor(2)
    client.set("string", 1)
    moves = []
    for destination in "string", "taken":
        moves.append(pool.submit(cluster.redis(1).brpoplpush, "queue", destination))
        until("the client waits", lambda: cluster.redis(1).info("clients")["blocked_clients"] == len(moves))
    client.lpush("queue", "job")
    refused("WRONGTYPE", moves[0].result, 60)
    assert moves[1].result(60) == b"job"


def a_cache_keeps_its_bound(cluster):
    until("the cluster has its version", lambda: cluster.ask("ctl database set 1 maxmemory=4mb policy=allkeys-lru") is None)
    with flusher(cluster):
        fill(cluster.redis(db=1), "cached", 20_000)
        until("the cache is within its limit", lambda: used(cluster, 1) < 1.1 * (4 << 20))


def a_full_database_refuses_as_redis_does(cluster):
    client = cluster.redis(db=2)
    cluster.ask("ctl database set 2 maxmemory=1mb policy=noeviction")

    def is_full():
        try:
            fill(client, time.monotonic_ns(), 100)
        except redis.OutOfMemoryError:
            return True
    until("the database is full", is_full)
    with flusher(cluster) as neighbour:
        until("all nodes know", lambda: refused("OutOfMemory", client.set, "more", 1) is None)
        for _ in range(10):
            neighbour.wait(1)
            refused("OutOfMemory", client.set, "more", 1)
    connection = client.connection_pool.get_connection()
    for words, error in ("MULTI", None), ("SET more 1", "OutOfMemory"), ("EXEC", "ExecAbort"):
        connection.send_command(*words.split())
        refused(error, connection.read_response) if error else connection.read_response()


def a_rename_needs_no_room(cluster):
    client = cluster.redis(db=4)
    for first in range(0, 20_000, 500):
        client.hset("large", mapping=dict.fromkeys(range(first, first + 500), VALUE))
    size = until("the hash is counted", lambda: (it := used(cluster, 4)) > 20e6 and it)
    cluster.ask(f"ctl database set 4 maxmemory={size * 3 // 2} policy=noeviction")
    other = cluster.redis(1, 4)
    with Clients(lambda: other.set("small", 1)) as clients:
        client.rename("large", "renamed")
        time.sleep(2)
        until("the old elements are gone", lambda: used(cluster, 4) < 1.2 * size)
    assert not clients.failed, clients.failed[0]


def cursors_are_everywhere_and_each_user_has_a_share(cluster):
    admin = cluster.redis()
    admin.execute_command(*"FT.CREATE all PREFIX 1 doc SCHEMA n NUMERIC".split())
    for first in range(0, 2000, 100):
        with admin.pipeline(transaction=False) as batch:
            for n in range(first, first + 100):
                batch.hset(f"doc{n}", mapping={"n": n, "text": VALUE * 4})
            batch.execute()
    node, users = cluster.nodes[0], {}
    for name in "greedy", "modest":
        admin.execute_command("ACL", "SETUSER", name, "on", ">word", "~*", "+@all")
        users[name] = redis.Redis(node.host, node.ports["Redis"], username=name, password="word")
    aggregate = "FT.AGGREGATE all * LOAD 2 @n @text WITHCURSOR COUNT 1".split()
    cursor = until("the index is built", lambda: (it := admin.execute_command(*aggregate))[1] and it)[1]
    for n in 1, 2, 0:
        assert cluster.redis(n).execute_command("FT.CURSOR", "READ", "all", cursor)[1] == cursor
    cluster.redis(2).execute_command("FT.CURSOR", "DEL", "all", cursor)
    refused("Cursor not found", cluster.redis(1).execute_command, "FT.CURSOR", "READ", "all", cursor)
    refused("ursor", lambda: [users["greedy"].execute_command(*aggregate) for _ in range(1000)])
    assert users["modest"].execute_command(*aggregate)[1]


def a_lost_message_ends_its_subscribers(cluster):
    subscriber, bystander = cluster.redis(2).pubsub(), cluster.redis(2).pubsub()
    for client, channel in (subscriber, "news"), (bystander, "other"):
        client.subscribe(channel)
        assert client.get_message(timeout=60)["type"] == "subscribe"
    until("the subscriber is known", lambda: cluster.redis().publish("news", "first") == 1)
    connections = bystander.connection._sock, subscriber.connection._sock

    def lose(sent):
        if b"lost message" in sent:
            raise ConnectionResetError
        return sent
    cluster.relay.convey = lose
    cluster.redis().publish("news", "lost message")
    connections[1].settimeout(60)
    while data := connections[1].recv(1000):
        assert b"lost" not in data
    until("other subscribers stay", lambda: cluster.redis().publish("other", "kept") == 1)
    assert bystander.get_message(timeout=60)["data"] == b"kept" and bystander.connection._sock is connections[0]


def main():
    cluster = RelayedCluster("n", 3, "--memory 1GiB", ranges=1)
    cluster.keep_placement()
    for part in (watches_and_scripts, garbage_is_no_write, a_waiting_client_hears_of_a_wrong_type, a_cache_keeps_its_bound,
                 a_full_database_refuses_as_redis_does, a_rename_needs_no_room, cursors_are_everywhere_and_each_user_has_a_share,
                 a_lost_message_ends_its_subscribers):
        began = time.monotonic()
        part(cluster)
        print(f"{part.__name__}: {time.monotonic() - began:.1f} s")


run(main)
