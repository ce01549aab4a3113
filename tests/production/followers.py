"""Followers serve reads, which stay linearizable. Clients that read from replicas work, and spread over the nodes."""

import json
import os
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import redis
import redis.cluster

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import Clients, Cluster, run, until, wait_for_table  # noqa: E402

# It refuses a node whose ROLE is not the one that it wants.
RUBY = """require 'redis'
nodes = ARGV.map { |it| { host: it.split(':')[0], port: it.split(':')[1].to_i } }
Redis.new(url: 'redis://mymaster', sentinels: nodes).set('ruby', 'written')
print Redis.new(url: 'redis://mymaster', sentinels: nodes, role: :slave).get('ruby')"""


def served(node):
    with urllib.request.urlopen(f"http://{node.address('status')}/metrics") as answer:
        return json.load(answer)["rangekv_follower_reads_total"]["samples"][0]["value"]


def follower(cluster):
    """The number of a node that does not lead the data."""
    leader = until("the data has a leader", lambda: cluster.ask("ctl range list")[-1]["leader"])
    return leader % len(cluster.nodes)


def is_served_by_follower(cluster, what, read):
    """Repeats `read`, which takes the number of a node, until that node's follower has served it."""
    def attempt():
        n = follower(cluster)
        before = served(cluster.nodes[n])
        for _ in range(100):
            read(n)
        return served(cluster.nodes[n]) >= before + 90
    until(f"a follower serves {what}", attempt)


def all_apis_read_at_followers(cluster):
    clients, tables = [cluster.redis(n) for n in range(3)], [cluster.dynamo(n) for n in range(3)]
    clients[0].zadd("board", {f"player{n}": n for n in range(1000)})
    clients[0].execute_command(*"FT.CREATE all PREFIX 1 doc SCHEMA n NUMERIC".split())
    clients[0].hset("doc1", "n", 1)
    tables[0].create_table(TableName="items", KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}], BillingMode="PAY_PER_REQUEST",
                           AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}])
    wait_for_table(tables[0], "items")
    item = {"id": {"S": "hot"}}
    tables[0].put_item(TableName="items", Item=item)
    query = {"TableName": "items", "KeyConditionExpression": "id = :id", "ExpressionAttributeValues": {":id": item["id"]}}
    for what, read, expected in (
        ("a range", lambda n: clients[n].zrevrange("board", 0, 1), [b"player999", b"player998"]),
        ("a search", lambda n: clients[n].ft("all").search("@n:[1 1]").total, 1),
        ("GetItem", lambda n: tables[n].get_item(TableName="items", Key=item, ConsistentRead=True)["Item"], item),
        ("Query", lambda n: tables[n].query(**query)["Items"], [item]),
    ):
        def check(n):
            assert read(n) == expected, (what, read(n))
        is_served_by_follower(cluster, what, check)
    until("the status shows who reads", lambda: [clients[n].get("a") for n in range(3)] and
          all(it["reads"] for it in cluster.ask("ctl status")["stores"]))


def no_read_is_stale(cluster):
    """A counter rises slowly, while the leadership moves and a follower stalls. Each node's reads see the last acknowledged value."""
    writer, acknowledged = cluster.redis(), [0]

    def read_at(client):
        def read():
            least = acknowledged[0]
            with client.pipeline(transaction=False) as batch:
                found = [int(it or 0) for it in batch.get("counter").get("counter").get("counter").execute()]
            assert least <= found[0] and found == sorted(found), (least, found)
        return read

    with Clients(*(read_at(cluster.redis(n)) for n in range(3))) as clients:
        for turn in range(60):
            n = follower(cluster) if turn % 10 == 0 else n
            if turn % 20 == 0:
                cluster.ask(f"ctl range transfer-leader 2 {n + 1}")
            stalls = turn % 20 == 15 and n != 0
            if stalls:
                os.kill(cluster.nodes[n].process.pid, signal.SIGSTOP)
            acknowledged[0] = writer.incr("counter")
            if stalls:
                os.kill(cluster.nodes[n].process.pid, signal.SIGCONT)
            clients.wait(30)


def caches_see_these_reads(cluster):
    cluster.ask("ctl database set 0 maxmemory=1gb policy=allkeys-lfu")
    clients = [cluster.redis(n) for n in range(3)]
    clients[0].set("cached", "old")
    is_served_by_follower(cluster, "GET", lambda n: clients[n].get("cached"))
    until("all nodes count the reads", lambda: all(it.object("freq", "cached") > 6 for it in clients))
    node = cluster.nodes[follower(cluster)]
    tracking = redis.Connection(host=node.host, port=node.ports["Redis"], protocol=3)
    for words in ("CLIENT", "TRACKING", "ON"), ("GET", "cached"):
        tracking.send_command(*words)
        tracking.read_response()
    clients[0].set("cached", "new")
    tracking._sock.settimeout(60)
    assert b"invalidate" in tracking._sock.recv(1000)


def clients_of_replicas_spread(cluster):
    addresses = [(it.host, it.ports["Redis"]) for it in cluster.nodes]
    sentinel = redis.Sentinel(addresses)
    master = sentinel.discover_master("mymaster")
    expected = [b"master" if it == master else b"slave" for it in addresses]
    until("the nodes agree on their roles", lambda: [cluster.redis(n).role()[0] for n in range(3)] == expected)
    sentinel.master_for("mymaster").set("shared", 1)
    readers = [sentinel.slave_for("mymaster") for _ in range(4)]
    assert all(it.get("shared") == b"1" for it in readers)
    until("both replicas get clients", lambda: len({sentinel.slave_for("mymaster").info("server")["rangekv_store"] for _ in range(8)}) == 2)
    assert subprocess.check_output(["ruby", "-e", RUBY, *(it.address("Redis") for it in cluster.nodes)]) == b"written"
    by_slots = redis.RedisCluster(*addresses[0], load_balancing_strategy=redis.cluster.LoadBalancingStrategy.ROUND_ROBIN)
    before = [served(it) for it in cluster.nodes]
    until("two followers serve the cluster client", lambda: all(by_slots.get("shared") == b"1" for _ in range(100)) and
          sum(served(it) > count + 20 for it, count in zip(cluster.nodes, before)) >= 2)
    hello = cluster.redis().execute_command("HELLO", 3)
    assert hello[b"availability_zone"] == b"west" and cluster.redis(1).info("server")["availability_zone"] == "west"


def main():
    cluster = Cluster("n", 3, "--memory 1GiB --zone west", ranges=1)
    cluster.keep_placement()
    for part in all_apis_read_at_followers, no_read_is_stale, caches_see_these_reads, clients_of_replicas_spread:
        part(cluster)
        print(part.__name__)


run(main)
