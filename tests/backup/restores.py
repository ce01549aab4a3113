"""What operators do with a directory of backups: the drill of the guides, restores beside clients, refusals, and a standby."""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

from clusters import BINARY, PATIENCE, ROOT, Clients, Cluster, create_table, items, put, refused, run, until

sys.path.append(str(ROOT / "tests/acceptance"))

from pages import block  # noqa: E402

KEYS = 2_000


def dump(client):
    def read():
        keys, pipeline = sorted(client.keys()), client.pipeline(transaction=False)
        for key in keys:
            pipeline.dump(key).pexpiretime(key)
        return keys, pipeline.execute()
    return until("all keys are read", read)


def fill(client):
    client.mset({f"string-{n}": n for n in range(KEYS)})
    client.set("lasting", "x", ex=3_600)
    client.hset("hash", mapping={n: n for n in range(KEYS)})
    client.hexpire("hash", 3_600, 7)
    client.rpush("list", *range(KEYS))
    client.zadd("sorted", {n: n for n in range(KEYS)})
    client.xadd("stream", {"a": "b"})
    client.xgroup_create("stream", "workers", 0)
    client.xreadgroup("workers", "one", {"stream": ">"})


def drill(cluster):
    """Types the lines of the guides. Only the place and the time are others."""
    typed, client, door = block("docs/OPERATIONS.md", "14:02:59"), cluster.redis(), cluster.nodes[0]
    before = dump(client)
    cluster.wait_for_point()
    time.sleep(1)
    moment = time.strftime("%H:%M:%S")
    time.sleep(0.2)
    client.flushall()
    client.set("written", "since")
    script = "\n".join(typed).replace("/backups/kv", "archive").replace("14:02:59", moment)
    script = script.replace("rangekv", BINARY).replace("-h 10.0.0.11", f"-h {door.host} -p {door.ports['Redis']}")
    said = subprocess.run(["bash", "-ec", script], env=os.environ | {"RANGEKV_ENDPOINTS": cluster.endpoints}, text=True,
                          stdout=subprocess.PIPE, timeout=PATIENCE, check=True).stdout
    print(said)
    assert dump(client) == dump(cluster.redis(1, db=1)) == before and f"\n{len(before[0])}\n" in said
    assert client.xpending("stream", "workers")["pending"] == 1 and client.httl("hash", 7)[0] > 0


def status_tells_the_truth(cluster):
    client, began = cluster.redis(1), time.time()
    assert client.bgsave()
    until("LASTSAVE goes on", lambda: client.execute_command("INFO", "persistence")["rdb_last_save_time"] >= int(began))
    backup, [window] = cluster.backup(), cluster.ask("backup list --from archive")["windows"]
    assert backup["oldest_ms"] == window["first_ms"] <= backup["newest_ms"] <= window["last_ms"]
    assert "the newest restore point is" in cluster.nodes[2].ctl("status")
    metrics = json.loads(cluster.nodes[2].http("status", "GET /metrics")[1])
    assert metrics["rangekv_backup_age_seconds"]["samples"] and metrics["rangekv_backup_hold_seconds"]["samples"][0]["count"]


def interrupted_beside_clients(cluster):
    """A damaged object stops the restore in the middle."""
    source, busy = cluster.redis(db=2), cluster.redis(2, db=3)
    for n in range(40):
        source.set(n, os.urandom(1 << 20))
    create_table(cluster.dynamo(), "orders")
    for n in range(50):
        put(cluster.dynamo(), "orders", n, n)
    with Clients(lambda: busy.incr("count")) as clients:
        until("a single backup is made", lambda: cluster.ask("backup create --to single"))
        assert cluster.ask("backup verify --deep --scratch . --from single")["deep"]["index_entries"] == 50
        assert "database 3 is not empty" in cluster.ask("restore --from single --database 2 --as 3", 1)
        assert "the cluster is not empty" in cluster.ask("restore --from single", 1)
        assert "the table orders exists" in cluster.ask("restore --from single --table orders", 1)
        assert "It has orders" in cluster.ask("restore --from single --table absent", 1)

        objects = sorted(Path("single").glob("0*"))
        damaged, whole = objects[-2], objects[-2].read_bytes()
        damaged.write_bytes(whole[:1000] + bytes([whole[1000] ^ 1]) + whole[1001:])
        for number in 4, 5:
            assert f"object {damaged.name}" in cluster.ask(f"restore --from single --database 2 --as {number}", 1)
            refused("Loading", cluster.redis(1, db=number).get, 0)
        refused("Loading", cluster.redis().flushall)
        assert [it["into"] for it in cluster.ask("ctl status")["restores"]] == ["database 4", "database 5"]
        damaged.write_bytes(whole)
        assert "`rangekv restore --abort --database 5`" in cluster.ask("ctl jobs cancel restore-database-5", 1)
        cluster.ask("restore --abort --database 5")
        assert cluster.ask("restore --from single --database 2 --as 4")["keys"] == 40
        assert dump(cluster.redis(1, db=4)) == dump(source) and cluster.redis(db=5).dbsize() == 0

        cluster.ask("restore --from single --table orders --as orders-old")
        put(cluster.dynamo(), "orders-old", 50, 50)
        assert items(cluster.dynamo(1), "orders-old", IndexName="by-a") == {n: n for n in range(51)}
        assert len(items(cluster.dynamo(), "orders")) == 50
    assert all("UNKNOWN" in str(error) for error in clients.failed), clients.failed
    assert 0 <= int(busy.get("count")) - clients.done[0] <= len(clients.failed)
    for db in 2, 4:
        cluster.redis(db=db).flushdb()


def emptied_target(cluster):
    os.rename("archive", "removed")
    cluster.wait_for_point()
    assert cluster.ask("backup verify --deep --scratch . --from archive")["deep"]["keys"] > KEYS


def standby(cluster):
    other = Cluster("b", 1)
    refused("--backup-to", other.redis().bgsave)
    assert "no standby" in other.ask("ctl promote", 1)
    assert "give each cluster a place of its own" in other.ask("backup create --to single", 1)
    shutil.rmtree("single")
    cluster.redis().function_load("#!lua name=library\nredis.register_function('one', function() return 1 end)")
    cluster.redis().execute_command("ACL", "SETUSER", "shop", "on", ">secret", "~*", "+@all")
    follower = other.begin("restore --from archive --follow --users")
    until("the standby is closed", lambda: other.ask("ctl status")["restores"])
    refused("Loading", other.redis().set, "a", "b")
    refused("ServiceUnavailable", other.dynamo(attempts=1).list_tables)
    # Neither the follower nor the standby keeps anything in memory only.
    for process in follower, other.nodes[0].process:
        process.kill()
        process.wait()
    other.start(other.nodes[0])
    until("the standby runs", lambda: other.ask("ctl status")["placement_leader"])
    refused("Loading", other.redis().get, "a")
    follower = other.begin("restore --from archive --follow --users")
    cluster.redis().set("last", "words")
    cluster.wait_for_point()
    expected = dump(cluster.redis())
    # The site is lost with its archive, and the follower starts again.
    for node in cluster.nodes:
        node.process.kill()
    [window] = other.ask("backup list --from archive")["windows"][-1:]
    last = f"the standby is at {window['last']}"
    until("the standby has loaded all", lambda: last in Path("commands.log").read_text())
    follower.kill()
    shutil.rmtree("archive")
    follower = other.begin("restore --from archive --follow --users")
    other.ask("ctl promote")
    assert follower.wait(PATIENCE) == 0
    assert dump(other.redis()) == expected and other.redis().fcall("one", 0) == 1 and "shop" in other.redis().acl_users()
    assert len(items(other.dynamo(), "orders-old", IndexName="by-a")) == 51


def check():
    cluster = Cluster("a", 3, "--backup-to archive")
    fill(cluster.redis())
    for step in drill, status_tells_the_truth, interrupted_beside_clients, emptied_target, standby:
        began = time.monotonic()
        step(cluster)
        print(f"{step.__name__}: {time.monotonic() - began:.1f} s")


run(check)
