"""What administrators do with a directory of backups: the drill of the guides, restores beside clients, refusals, and a standby."""

import json
import os
import pty
import shutil
import subprocess
import sys
import time
from pathlib import Path

from clusters import BINARY, TIME_BUDGET, ROOT, Clients, Cluster, create_table, items, put, refused, run, until
from events import events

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
    """Types the lines of the guides. Only the place and the event are others."""
    typed, client, first = block("docs/guides/restore.md", "--before 5f0c21d7"), cluster.redis(), cluster.nodes[0]
    before = dump(client)
    cluster.wait_for_point()
    cluster.wait_for_point()
    client.flushall()
    client.set("written", "since")
    [event] = until("the flush is listed", lambda: cluster.ask("backup list --from archive")["events"])
    script = "\n".join(typed).replace("/backups/kv", "archive").replace("5f0c21d7", event["id"])
    script = script.replace("rangekv", BINARY).replace("-h 10.0.0.11", f"-h {first.host} -p {first.ports['Redis']}")
    said = subprocess.run(["bash", "-ec", script], env=os.environ | {"RANGEKV_ENDPOINTS": cluster.endpoints}, text=True,
                          stdout=subprocess.PIPE, timeout=TIME_BUDGET, check=True).stdout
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
    assert metrics["rangekv_backup_age_seconds"]["samples"] and metrics["rangekv_backup_barrier_seconds"]["samples"][0]["count"]


def half_loaded_points_are_named(cluster):
    """Databases 4 and 5 are closed."""
    cluster.wait_for_point()
    deep = cluster.ask("backup verify --deep --scratch . --from archive")["deep"]
    assert deep["excluded"] == "database 4, database 5" and deep["keys"] > KEYS, deep
    for command in "restore", "restore --database 4 --as 6", "export --rdb half.rdb":
        assert "still loading database 4" in cluster.ask(f"{command} --from archive", 1)
    assert cluster.ask("restore --from archive --database 4 --as 6 --force")["keys"] == 0


def one_store_down(cluster):
    down = cluster.nodes[2]
    down.kill()
    keys = cluster.ask("restore --from single --database 0 --as 6")["keys"]
    cluster.ask("restore --from single --table orders --as orders-two")
    cluster.start(down)
    until("the store has the keys", lambda: cluster.redis(2, db=6).dbsize() == keys > KEYS)
    cluster.redis(db=6).flushdb()


def interrupted_beside_clients(cluster):
    """A damaged object stops the restore in the middle."""
    source, busy = cluster.redis(db=2), cluster.redis(2, db=3)
    # Three objects. They are full by their size before compression.
    for n in range(24):
        source.set(n, os.urandom(4096) * 256)
    create_table(cluster.dynamo(), "orders")
    for n in range(50):
        put(cluster.dynamo(), "orders", n, n)
    with Clients(lambda: (busy.incr("count"), time.sleep(0.02))) as clients:
        until("a single backup is made", lambda: cluster.ask("backup create --to single"))
        assert cluster.ask("backup verify --deep --scratch . --from single")["deep"]["index_entries"] == 50
        assert "database 3 is not empty" in cluster.ask("restore --from single --database 2 --as 3", 1)
        assert "CONFIG SET databases 201" in cluster.ask("restore --from single --database 2 --as 200", 1)
        assert "the cluster is not empty" in cluster.ask("restore --from single", 1)
        assert "the table orders exists" in cluster.ask("restore --from single --table orders", 1)
        assert "It has orders" in cluster.ask("restore --from single --table absent", 1)

        objects = sorted(Path("single").glob("0*"))
        damaged, whole = objects[-3], objects[-3].read_bytes()
        damaged.write_bytes(whole[:1000] + bytes([whole[1000] ^ 1]) + whole[1001:])
        assert f"object {damaged.name}" in cluster.ask("restore --from single --database 2 --as 4", 1) and not cluster.ask("ctl status")["restores"]
        for number in 4, 5:
            assert f"object {damaged.name}" in cluster.ask(f"restore --from single --database 2 --as {number} --force", 1)
            refused("Loading", cluster.redis(1, db=number).get, 0)
        refused("Loading", cluster.redis().flushall)
        # These errors fail `client-errors` for a moment.
        assert [it["into"] for it in until("no check is critical", lambda: cluster.ask("ctl status"))["restores"]] == ["database 4", "database 5"]
        damaged.write_bytes(whole)
        half_loaded_points_are_named(cluster)
        assert "`rangekv restore --abort --database 5`" in cluster.ask("ctl jobs cancel restore-database-5", 1)
        cluster.ask("restore --abort --database 5")
        assert cluster.ask("restore --from single --database 2 --as 4")["keys"] == 24
        assert dump(cluster.redis(1, db=4)) == dump(source) and cluster.redis(db=5).dbsize() == 0

        cluster.ask("restore --from single --table orders --as orders-old")
        put(cluster.dynamo(), "orders-old", 50, 50)
        assert items(cluster.dynamo(1), "orders-old", IndexName="by-a") == {n: n for n in range(51)}
        assert len(items(cluster.dynamo(), "orders")) == 50
    assert all("UNKNOWN" in str(error) for error in clients.failed), clients.failed
    assert 0 <= int(busy.get("count")) - clients.done[0] <= len(clients.failed)
    for db in 2, 4:
        cluster.redis(db=db).flushdb()


def some_keys(cluster):
    client, other = cluster.redis(db=7), cluster.redis(1, db=8)
    fill(client)
    client.sadd("set", *range(KEYS))
    client.mset({"large": os.urandom(3 << 20), b"\0\xff": "", "": "no name"})
    client.setrange("edited", 20_000, "x")
    client.execute_command("JSON.SET", "document", "$", '{"a":[1]}')
    client.hset("user:42", "name", "ada")
    client.rpush("user:42:jobs", "job")
    cluster.wait_for_point()
    at_ms = cluster.ask("backup list --from archive")["windows"][-1]["last_ms"]
    restore = f"restore --from archive --at @{at_ms / 1000:.3f} --scratch . --database 7"
    before = dump(client)
    assert cluster.ask(f"{restore} --as 8 --keys *")["restored"] == len(before[0]) and dump(other) == before
    assert cluster.ask(f"{restore} --as 8 --keys *")["same"] == len(before[0])
    [typed] = block("docs/guides/restore.md", "--keys 'user:42*'")
    typed = typed.replace("/backups/kv", "archive").replace("10m ago", f"@{at_ms / 1000:.3f}").replace("'", "").removeprefix("rangekv")
    other.delete("user:42", "hash")
    assert cluster.ask(f"{typed} --scratch . --database 7 --as 8")["restored"] == 1 and other.exists("user:42", "hash") == 1
    assert "no key" in cluster.ask(f"{restore} --keys absent*", 1)

    def answer(typed, meanwhile=lambda: None):
        keyboard, terminal = pty.openpty()
        words = [BINARY, *restore.split(), "--keys", "*", "--json", "--endpoints", cluster.endpoints]
        with open("question", "w") as screen:
            process = subprocess.Popen(words, stdin=terminal if typed else subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=screen)
        until("it asks", lambda: ("Overwrite these 3?" if typed else "give --overwrite") in Path("question").read_text())
        meanwhile()
        os.write(keyboard, typed)
        return json.loads(process.communicate(timeout=TIME_BUDGET)[0] or "null"), process.returncode

    client.delete("list", "string-1")
    client.hset("hash", 1, "wrong")
    client.set("sorted", "of another type")
    client.persist("lasting")
    assert answer(b"") == answer(b"\n") == (None, 1) and not client.exists("list")
    done, status = answer(b"y\n", lambda: (client.hset("hash", 1, "later"), client.set("string-1", "later")))
    assert (done["restored"], done["changed"], status) == (3, 2, 0), done
    assert cluster.ask(f"{restore} --keys * --only-missing")["restored"] == 0
    assert client.hget("hash", 1) == client.get("string-1") == b"later"
    assert cluster.ask(f"{restore} --keys h?sh --keys string-1* --overwrite")["restored"] == 2 and dump(client) == before

    first, worker = cluster.redis(), cluster.redis(2).connection_pool.get_connection()
    first.execute_command(*"FT.CREATE users PREFIX 1 user: SCHEMA name TAG".split())
    assert first.ft("users").search("@name:{ada}").total == 0
    worker.send_command("BLPOP", "user:42:jobs", 0)
    until("the worker waits", lambda: cluster.redis(2).info("clients")["blocked_clients"])
    assert cluster.ask(f"{restore} --as 0 --keys user:42*")["restored"] == 2
    assert worker.read_response()[1] == b"job" and first.ft("users").search("@name:{ada}").total == 1
    assert not list(Path().glob("rangekv-transfer-*"))
    first.execute_command("FT.DROPINDEX", "users", "DD")
    client.flushdb()
    other.flushdb()


def emptied_target(cluster):
    # The last step has restarted a store.
    cluster.wait_for_point()
    os.rename("archive", "removed")
    until("the loss is a failure", lambda: "has lost the archive" in (cluster.backup()["trouble"] or ""))
    assert not list(Path("archive").glob("*"))
    cluster.ask("backup reset")
    until("a new archive begins", lambda: list(Path("archive").glob("0*")))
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
    other.ask("restore --from archive --follow --users")
    refused("Loading", other.redis().set, "a", "b")
    refused("ServiceUnavailable", other.dynamo(attempts=1).list_tables)
    # The job keeps nothing in memory only.
    other.nodes[0].kill()
    other.start(other.nodes[0])
    until("the standby runs", lambda: other.ask("ctl status")["placement_leader"])
    refused("Loading", other.redis().get, "a")
    cluster.redis().set("last", "words")
    cluster.wait_for_point()
    expected = dump(cluster.redis())
    # The site is lost with its archive.
    for node in cluster.nodes:
        node.kill()
    [window] = other.ask("backup list --from archive")["windows"][-1:]
    until("the standby has loaded all", lambda: other.ask("ctl status")["restores"][0]["point_ms"] == window["last_ms"])
    assert json.loads(other.nodes[0].http("status", "GET /metrics")[1])["rangekv_standby_lag_seconds"]["samples"]
    assert "standby-cluster" in other.nodes[0].ctl("jobs")
    shutil.rmtree("archive")
    until("a check fails", lambda: "standby-behind" in other.nodes[0].ctl("status"))
    assert window["last"] in other.ask("ctl promote")["loss"]
    assert dump(other.redis()) == expected and other.redis().fcall("one", 0) == 1 and "shop" in other.redis().acl_users()
    assert len(items(other.dynamo(), "orders-old", IndexName="by-a")) == 51


def check():
    cluster = Cluster("a", 3, "--backup-to archive")
    fill(cluster.redis())
    for step in drill, status_tells_the_truth, events, some_keys, interrupted_beside_clients, one_store_down, emptied_target, standby:
        began = time.monotonic()
        step(cluster)
        print(f"{step.__name__}: {time.monotonic() - began:.1f} s")


run(check)
