"""A step of restores.py: flushes, dropped tables and bursts of deletions are listed, and `restore --before` undoes them."""

import redis
from clusters import create_table, items, put, rangekv, refused, until

KEYS = [f"key-{n}" for n in range(300)]


def events(cluster):
    def listed():
        cluster.wait_for_point()
        return cluster.ask("backup list --from archive")["events"]

    def one_by_one(client, keys):
        pipeline = client.pipeline(transaction=False)
        for key in keys:
            pipeline.unlink(key)
        pipeline.execute()

    def ada(db, n=1):
        node = cluster.nodes[n]
        return redis.Redis(node.host, node.ports["Redis"], db, username="ada", password="secret")

    cluster.redis().execute_command("ACL", "SETUSER", "ada", "on", ">secret", "~*", "+@all")
    dynamo, databases = cluster.dynamo(2), range(10, 15)
    create_table(dynamo, "doomed")
    put(dynamo, "doomed", 1, 1)
    for db in databases:
        cluster.redis(db=db).mset(dict.fromkeys(KEYS, db))
    until("all nodes know the user", lambda: ada(0).ping() and ada(0, 2).ping())
    # A node may hear of a point a little after it is stored.
    cluster.wait_for_point()
    old = {it["id"] for it in listed()}

    refused("syntax", ada(15).execute_command, "FLUSHALL", "NOW")
    assert ada(15).delete(*KEYS) == 0
    watcher = ada(15).pipeline()
    watcher.watch("watched")
    ada(15).set("watched", 1, px=60_000)
    watcher.multi()
    refused("WatchError", watcher.flushall().execute)
    ada(10).flushdb()
    ada(15).pipeline().delete("watched").select(11).flushdb().execute()
    ada(15).eval("redis.call('select', 12) redis.call('flushdb')", 0)
    ada(13).eval("for _, key in ipairs(redis.call('keys', '*')) do redis.call('del', key) end", 0)
    one_by_one(ada(14, 2), KEYS)
    for first in range(0, 100, 25):
        dynamo.batch_write_item(RequestItems={"doomed": [{"DeleteRequest": {"Key": {"id": {"N": str(-n)}}}} for n in range(first, first + 25)]})
    dynamo.execute_statement(Statement='delete from "doomed" where id = 7')
    dynamo.transact_write_items(TransactItems=[{"Delete": {"TableName": "doomed", "Key": {"id": {"N": "8"}}}}])
    dynamo.delete_table(TableName="doomed")

    new = until("all are listed", lambda: len(found := [it for it in listed() if it["id"] not in old]) >= 7 and found)
    assert [(it["kind"], it["object"], it["user"], it["count"]) for it in new] == [
        ("flushdb", "10", "ada", 0), ("flushdb", "11", "ada", 0), ("flushdb", "12", "ada", 0), ("keys", "13", "ada", 300),
        ("keys", "14", "ada", 300), ("items", "doomed", "", 102), ("table", "doomed", "", 0)], new
    for db, event in zip(databases, new):
        assert cluster.ask(f"restore --from archive --before {event['id']} --database {db}")["keys"] == len(KEYS)
    cluster.ask(f"restore --from archive --before {new[-1]['id']} --table doomed --as saved")
    assert items(cluster.dynamo(), "saved") == {1: 1}
    assert "no event 00000000" in cluster.ask("restore --from archive --before 0 --database 15", 1)
    assert "FLUSHDB of database 12 by ada" in rangekv("backup list --from archive")
    until("another node's timeline has it", lambda: f"by ada at {new[0]['time']} (event {new[0]['id']})" in cluster.nodes[0].ctl("timeline"))
    cluster.dynamo().delete_table(TableName="saved")
    for db in databases:
        cluster.redis(db=db).flushdb()
