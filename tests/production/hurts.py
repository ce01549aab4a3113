"""Who hurts? Hot keys, slow commands, busy clients and the names of stores, on one cluster of three stores."""

import json
import re
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import Clients, Cluster, rangekv, run, until, wait_for_table  # noqa: E402

HASH_BYTES = 1_300_000


def get(node, path):
    status, body = node.http("status", f"GET {path}")
    assert status == 200, body
    return json.loads(body)


def text(cluster, words, status=0):
    return rangekv(words, status, RANGEKV_ENDPOINTS=cluster.endpoints)


def listed(cluster, ranking):
    return {it["key"]: it for it in cluster.ask("ctl hot-keys")[ranking]}


def few_costly_commands(cluster):
    client = cluster.redis()
    for part in range(13):
        client.hset("catalog", mapping={f"{part}:{n}": "x" * 1000 for n in range(100)})
    for _ in range(30):
        client.hgetall("catalog")
    client.eval("for i = 1, 3e6 do end", 1, "spin")
    client.mset({f"cold:{n}": n for n in range(2000)})

    until("all HGETALLs are counted", lambda: listed(cluster, "most_bytes").get("catalog", {}).get("reads", 0) >= 30)
    until("the script is counted", lambda: "spin" in listed(cluster, "most_time"))
    keys = get(cluster.nodes[1], "/hot-keys")
    first = keys["most_bytes"][0]
    assert first["key"] == "catalog" and 30 * HASH_BYTES < first["bytes"] < 40 * HASH_BYTES, first
    assert {it["key"] for it in keys["most_time"]} == {"catalog", "spin"}, keys
    assert [it["key"] for it in keys["hottest"]] == ["catalog"], keys
    assert re.search(r"most traffic.*\n.*\n *catalog .* MiB", text(cluster, "ctl hot-keys"))


def keys_over_several_ranges(cluster):
    """Each kind of request has a hot key of its own, beside keys in other ranges."""
    client, dynamo = cluster.redis(), cluster.dynamo()
    dynamo.create_table(TableName="orders", BillingMode="PAY_PER_REQUEST",
                        KeySchema=[{"AttributeName": "p", "KeyType": "HASH"}, {"AttributeName": "s", "KeyType": "RANGE"}],
                        AttributeDefinitions=[{"AttributeName": it, "AttributeType": "S"} for it in "ps"])
    wait_for_table(dynamo, "orders")
    items = [{"p": {"S": "p"}, "s": {"S": sort}} for sort in "ab"]
    for item in items:
        dynamo.put_item(TableName="orders", Item={**item, "v": {"S": "x" * 300_000}})
    client.sadd("union", *[f"{n:0500}" for n in range(200)])

    def pipeline(key, transaction):
        with client.pipeline(transaction=transaction) as batch:
            for other in "abc":
                batch.incr(other)
            for _ in range(200):
                batch.incr(key)
            batch.execute()

    def shown():
        keys = cluster.ask("ctl hot-keys")
        return {"piped", "multi", "mget", "union", '{"p":{"S":"p"}}', '{"p":{"S":"p"},"s":{"S":"b"}}', "(scans of quarter 1)"} <= {
            it["key"] for it in keys["hottest"] + keys["most_bytes"]}

    def read_items():
        dynamo.query(TableName="orders", KeyConditionExpression="p = :p", ExpressionAttributeValues={":p": {"S": "p"}})
        dynamo.batch_get_item(RequestItems={"orders": {"Keys": items}})
        dynamo.scan(TableName="orders")

    with Clients(lambda: pipeline("piped", False), lambda: pipeline("multi", True), read_items,
                 lambda: client.mget(["a", "b", "c"] + ["mget"] * 200), lambda: client.sunion("union", "x", "y", "z")):
        until("all hot keys show", shown)


def clients(cluster):
    shop, idle = cluster.redis(1), cluster.redis(2)
    for _ in range(3):
        shop.client_setname("shop")
        for _ in range(10):
            shop.hgetall("catalog")
        shop.connection_pool.disconnect()
    assert idle.blpop("nothing", 1) is None

    cluster.redis().config_set("slowlog-log-slower-than", 0)
    until("all commands are logged", lambda: idle.config_get("slowlog*")["slowlog-log-slower-than"] == "0")
    assert "BLPOP" not in str(idle.slowlog_get(-1)), "a wait is not slow"
    for n in range(3):
        cluster.redis(n).slowlog_reset()
    idle.auth("a secret", "default")
    idle.set("\x1b[2J", "a value")

    load = cluster.ask("ctl clients")
    named = [it for it in load["most_bytes"] if it["name"] == "shop"]
    assert [(it["node"], it["user"], it["sent_bytes"] // HASH_BYTES) for it in named] == [("n2", "default", 30)], load
    slow = {it["command"]: it for it in load["slowest"]}
    assert (slow["SET"]["node"], slow["SET"]["args"]) == ("n3", ["\\x1b[2J", "a value"]), load
    assert "AUTH" in slow and "a secret" not in str(load) and not load["missing"], load
    idle.eval("return 'a script'", 1, "declared", "an argument")
    idle.eval("for i = 1, 1e5 do end", 0, "an argument")
    page = get(cluster.nodes[0], "/clients")
    shown = sorted((it["command"], it["args"]) for it in page["slowest"] if it["args"] or it["command"] == "EVAL")
    assert shown == [("EVAL", []), ("EVAL", ["declared"]), ("SET", ["\\x1b[2J"])], page


def names(cluster):
    def transfer():
        target = 1 + cluster.ask("ctl range list")[1]["leader"] % 3
        cluster.ask(f"ctl range transfer-leader 2 n{target}")
        return f"leader to store n{target}" in text(cluster, "ctl operators history")

    until("an operator names its store", transfer)
    until("an error names its store", lambda: "store n2 is up and holds" in text(cluster, "ctl store remove 2", 1))
    assert 'rangekv_stream_up{store="2"}' in cluster.nodes[0].http("status", "GET /metrics?format=prometheus")[1].decode()
    log = "".join(node.log() for node in cluster.nodes)
    assert re.search(r"becoming leader .*node=n\d", log) and re.search(r"link to store is up store=n\d", log), log

    cluster.nodes[2].kill()
    assert "without the clients of n3: no answer" in text(cluster, "ctl slowlog")


def main():
    cluster = Cluster("n", 3)
    for part in few_costly_commands, keys_over_several_ranges, clients, names:
        print(part.__name__)
        part(cluster)


run(main)
