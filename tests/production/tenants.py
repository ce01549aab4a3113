"""The settings and the load of databases, tables and users, and the limits of users, on three stores."""

import json
import sys
import time
from pathlib import Path

import redis

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import TIME_BUDGET, Cluster, create_table, put, rangekv, refused, run, until  # noqa: E402

sys.path.append(str(Path(__file__).resolve().parents[1] / "acceptance"))

from pages import block  # noqa: E402


def listed(cluster):
    return until("all stores answer", lambda: not (answer := cluster.ask("ctl database list"))["missing"] and answer)


def get(cluster, path):
    return cluster.nodes[0].http("status", f"GET {path}")[1].decode()


def settings(cluster):
    until("the cluster has its version", lambda: cluster.ask("ctl database set 3 maxmemory=20gb name=cache") is None)
    cluster.ask("ctl database set cache policy=allkeys-lru")
    assert "newest" in cluster.ask("ctl database set cache maxmemory=1gb policy=newest", 1)
    assert '"queue"' in cluster.ask("ctl database set queue maxmemory=1gb", 1)
    cache = listed(cluster)["databases"]["3"]
    assert (cache["name"], cache["maxmemory"], cache["policy"]) == ("cache", 20 << 30, "allkeys-lru"), cache


def load(cluster):
    for n in range(3):
        cluster.redis(n, 3).mset({f"{n}:{key}": "x" * 100 for key in range(20)})
        refused("WRONGTYPE", cluster.redis(n, 3).lpop, "0:0")
    dynamo = cluster.dynamo()
    create_table(dynamo, "orders")
    for n in range(10):
        put(dynamo, "orders", n, n)
    until("the keys are counted", lambda: listed(cluster)["databases"]["3"]["keys"] == 60)
    until("the items are counted", lambda: any(it["keys"] >= 10 and it["answered"]["requests"] >= 10 for it in listed(cluster)["tables"].values()))
    cache = listed(cluster)["databases"]["3"]
    assert cache["bytes"] > 6000 and cache["answered"]["requests"] >= 6 and cache["answered"]["errors"] >= 3 and cache["p99_us"], cache
    for key in "0:0", "1:1", "2:2", "absent":
        cluster.redis(0, 3).get(key)
    cache = listed(cluster)["databases"]["3"]
    assert cache["hits"] >= 3 and cache["misses"] >= 1, cache
    assert json.loads(get(cluster, "/databases"))["databases"]["3"]["name"] == "cache"
    assert "allkeys-lru" in rangekv("ctl database list", RANGEKV_ENDPOINTS=cluster.endpoints)
    for label in 'database="3"', 'table="orders"':
        until("the metric is there", lambda: f"rangekv_tenant_requests_total{{{label}}}" in get(cluster, "/metrics?format=prometheus"))


def limits(cluster):
    admin, node = cluster.redis(), cluster.nodes[0]
    create = "ACL SETUSER batch reset on >word ~* +@all".split()
    assert '"batch"' in cluster.ask("ctl user set batch requests=1", 1)
    admin.execute_command(*create)
    assert '"many"' in cluster.ask("ctl user set batch requests=many", 1)
    client = redis.Redis(node.host, node.ports["Redis"], username="batch", password="word", socket_timeout=TIME_BUDGET)
    connection = client.client_id()
    admin.set("value", "x" * 1000)
    for limit in "requests=400", "requests=0 bytes=400k":
        cluster.ask(f"ctl user set batch {limit}")
        admin.execute_command(*create)
        began = time.monotonic()
        with client.pipeline(transaction=False) as batch:
            for _ in range(300):
                batch.get("value")
            assert batch.execute() == [b"x" * 1000] * 300
        # This command waits for the debt of the last replies.
        assert client.client_id() == connection and time.monotonic() - began > 0.7
    user = listed(cluster)["users"]["batch"]
    assert user["requests"] >= 600 and user["bytes"] > 600_000 and user["bytes_max"] == 400_000, user
    assert 'rangekv_user_throttled_seconds_total{user="batch"}' in get(cluster, "/metrics?format=prometheus")
    admin.acl_deluser("batch")
    admin.execute_command(*create)
    assert not listed(cluster)["users"].get("batch", {}).get("bytes_max")


def lost_store(cluster):
    cluster.nodes[2].kill()
    until("the store is named", lambda: cluster.ask("ctl database list")["missing"] == ["n3"])


def documents(cluster):
    cluster.ask("ctl database set 3 name=default")
    cluster.redis().execute_command("ACL", "SETUSER", "reports")
    for command in *block("docs/guides/cache.md", "ctl database set"), *block("docs/guides/load.md", "ctl user set"):
        cluster.ask(command.partition("#")[0].removeprefix("rangekv "))


def main():
    cluster = Cluster("n", 3)
    for part in settings, load, limits, documents, lost_store:
        print(part.__name__)
        part(cluster)


run(main)
