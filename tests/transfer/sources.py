"""Sentinel, Redis Cluster, TLS with a user, a server that refuses PSYNC, and files. And all that must stop an import."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import redis
from commands import Writer
from servers import BINARY, PROGRAMS, Clients, Cluster, Import, Raw, Server, check_same, empty, rangekv, refused, run, until


def fails(cluster, words, *parts, status=1):
    """The command fails with an error that has these parts, and RangeKV is as it was."""
    before = cluster.redis().dbsize()
    error = cluster.ask(f"import {words} --scratch .", status)
    assert all(part in error for part in parts), error
    assert cluster.redis().dbsize() == before and not list(Path().glob("rangekv-transfer-*"))


def status(cluster):
    return [it["import"] for it in cluster.ask("ctl status")["restores"]]


def metric(cluster, name):
    return [it["value"] for it in json.loads(cluster.nodes[1].http("status", "GET /metrics")[1]).get(name, {}).get("samples", [])]


class Relay:
    """Passes connections on to a port of a server. `answer(from, to)` passes on what the server sends."""

    def __init__(self, host, port, answer):
        self.listener = socket.create_server((host, 0))
        self.address = "%s:%d" % self.listener.getsockname()
        threading.Thread(target=self.accept, args=((host, port), answer), daemon=True).start()

    def accept(self, target, answer):
        while True:
            client, server = self.listener.accept()[0], socket.socket()
            server.connect_ex(target)
            for args in (self.copy, client, server), (answer, server, client):
                threading.Thread(target=self.run, args=args, daemon=True).start()

    @staticmethod
    def copy(one, other):
        while data := one.recv(1 << 16):
            other.sendall(data)

    @staticmethod
    def run(copy, one, other):
        with contextlib.suppress(OSError):
            copy(one, other)
        with contextlib.suppress(OSError):
            other.shutdown(socket.SHUT_WR)


def files(cluster):
    source = Server("redis-8.8", "databases 20")
    with Clients(Writer(source, 1)) as clients:
        clients.wait(100)
    source.digest()
    source.ask("SAVE")
    whole = (source.directory / "dump.rdb").read_bytes()
    for name, content, why in [("short", whole[:len(whole) // 2], "cut short"), ("unsigned", whole[:-1], "cut short"), ("empty", b"", "no RDB file"),
                               ("flipped", whole[:-1] + bytes([whole[-1] ^ 1]), "checksum"), ("long", whole + b"*1\r\n", "append-only")]:
        Path(name).write_bytes(content)
        fails(cluster, name, why, name)
    fails(cluster, "nowhere.rdb", "nowhere.rdb")
    fails(cluster, "short --follow", "is a file", status=2)
    fails(cluster, "redis://:hush@nowhere:port", "'port' is no port", status=2)
    fails(cluster, f"redis://{source.host}:{source.other_port}", "refused", status=3)

    piped = subprocess.run([BINARY, "import", "-", "--endpoints", cluster.endpoints, "--json"], input=whole, capture_output=True, check=True)
    assert json.loads(piped.stdout)["differences"] == 0
    check_same(cluster, source)
    fails(cluster, f"{source.directory}/dump.rdb", "not empty")

    # A comparison finds each kind of difference, in both directions.
    ours, theirs = cluster.redis(db=3), source.connect(db=3)
    for key in "type", "value", "expiry", "theirs":
        theirs("SET", key, 1)
    ours.mset({"value": 2, "ours": 1})
    ours.rpush("type", 1)
    ours.set("expiry", 1, ex=1000)
    for flag in "", "--scan":
        listed = [it["differs"] + " " + it["how"] for it in Import(cluster, f"{source.url} --compare {flag}").end(1)["listed"]]
        expected = ['"type" of database 3 is a string in the source, and a list', '"value" of database 3 has another', '"ours" of database 3 is only in RangeKV',
                    '"theirs" of database 3 is only in the source', '"expiry" of database 3 expires never']
        assert len(listed) == 5 and all(any(part in line for line in listed) for part in expected), listed

    # One database goes beside what is there, which serves meanwhile.
    importer = Import(cluster, f"{source.url}/3 --as 9 --follow").wait_until_ready()
    theirs("SET", "moved", "in")
    source.ask("SET", "elsewhere", 1)
    source.ask("MOVE", "elsewhere", 3)
    # What goes on in other databases does not matter.
    source.ask("SWAPDB", 12, 13)
    source.connect(db=14)("VADD", "vectors", "VALUES", 2, 1, 2, "a")
    source.connect(db=14)("RENAME", "vectors", "renamed")
    source.connect(db=14)("DEL", "renamed")
    for _ in range(2):
        theirs("SET", "leaves", 1)
        theirs("MOVE", "leaves", 14)
        source.connect(db=14)("DEL", "leaves")
    assert ours.get("value") == b"2"
    refused("BusyLoadingError", cluster.redis(db=9).get, "moved")
    assert importer.cut_over("--database 9 --pause 0")["excluded"] > 0
    assert sorted(cluster.redis(db=9).keys()) == sorted(theirs("KEYS", "*"))

    # Scripts for Redis's backups, and an export from a backup.
    cli, node = PROGRAMS["redis-8.8"].with_name("redis-cli"), cluster.nodes[2]
    for flag, name in ("--rdb", "all.rdb"), ("--functions-rdb", "functions.rdb"):
        subprocess.run([cli, "-u", f"redis://{node.address('Redis')}", flag, name], check=True, capture_output=True)
    refused("no single stream", Raw(node.host, node.ports["Redis"]), "SYNC")
    cluster.ask("backup create --to archive")
    rangekv("export --rdb archived.rdb --for redis-8.8 --from archive --scratch .")
    assert Path("all.rdb").read_bytes() == Path("archived.rdb").read_bytes() != Path("functions.rdb").read_bytes()
    assert Server(rdb="functions.rdb").ask("FUNCTION", "LIST") and not list(Path(node.name).glob("export*"))
    ours.hsetex("fields", "f", "v", ex=1000)
    assert "--for" in cluster.ask("export --rdb all.rdb --database 3 --scratch .", 1) and Path("all.rdb").read_bytes() == Path("archived.rdb").read_bytes()
    empty(cluster)

    # Nothing is skipped in silence.
    source.ask("VADD", "vectors", "VALUES", 2, 1, 2, "a")
    source.connect(db=1)("ARINSERT", "array", "a", 1, 1.5, "a longer text")
    source.connect(db=17)("SET", "high", 1)
    source.ask("SWAPDB", 10, 11)
    fails(cluster, source.url, 'key "vectors" of database 0', "module vectorset")
    listed = str(Import(cluster, f"{source.url} --check").end(1)["listed"])
    assert all(part in listed for part in ['"vectors"', "is an array", '"high" of database 17', "SWAPDB", "VADD"]), listed
    importer = Import(cluster, f"{source.url} --follow --skip-unsupported").wait_until_ready()
    source.ask("VADD", "vectors", "VALUES", 2, 3, 4, "b")
    source.ask("RESTORE", "twin", 0, source.ask("DUMP", "vectors"))
    source.ask("RENAME", "vectors", "renamed")
    source.ask("SWAPDB", 10, 11)
    assert "SWAPDB" in importer.end(1) and len(importer.events("unsupported")) == 6, importer.log.read_text()
    assert "it has stopped" in cluster.ask("import cutover --wait", 1)
    cluster.ask("import abort")
    assert cluster.redis().dbsize() == 0 and "no import" in cluster.ask("import abort", 1)


def failures(cluster):
    source = Server("redis-7.0", "repl-backlog-size 16kb")
    source.ask("MSET", "a", 1, "b", 2)
    importer = Import(cluster, f"{source.url} --follow").wait_until_ready()
    assert "another process" in cluster.ask(f"import {source.url} --follow --scratch .", 1)
    assert "import from" in cluster.ask(f"import {source.url}/2 --scratch .", 1)
    until("the metrics show it", lambda: metric(cluster, "rangekv_import_ready") == [1] and metric(cluster, "rangekv_import_lag_bytes") == [0])
    assert source.ask("INCR", "a") == 2 and source.ask("WAIT", 1, 60_000) == 1

    # The backlog overflows while the link is down.
    importer.process.send_signal(signal.SIGSTOP)
    # On a busy machine, its other threads run on for a moment, and would reconnect in time.
    os.waitid(os.P_PID, importer.process.pid, os.WSTOPPED)
    source.ask("CLIENT", "KILL", "TYPE", "replica")
    for _ in range(100):
        source.ask("APPEND", "long", "x" * 10_000)
    importer.process.send_signal(signal.SIGCONT)
    importer.wait_until_ready(2)
    assert "repl-backlog-size" in str(importer.events("warning"))

    # The importer dies, and the same command begins anew.
    importer.process.kill()
    assert "no copy that can be opened" in cluster.ask("import cutover --source-lost", 1)
    source.ask("DEL", "b")
    importer = Import(cluster, f"{source.url} --follow").wait_until_ready()

    # An empty source must not replace the copy.
    source.kill()
    source.start()
    assert "restarted or failed over" in importer.end(1)
    assert "complete copy" in cluster.ask(f"import {source.url} --follow --scratch .", 1)
    assert status(cluster)[0]["keys"] == 2
    refused("BusyLoadingError", cluster.redis().get, "a")
    cluster.ask("import cutover --source-lost")
    assert cluster.redis().mget("a", "b") == [b"2", None]
    empty(cluster)

    # The cut-over of one database leaves the pause of another one alone.
    source.ask("SET", "a", 3)
    one, other = (Import(cluster, f"{source.url}/{db} --follow").wait_until_ready() for db in range(2))
    one.cut_over("--database 0")
    other.cut_over("--database 1 --pause 0")
    short_timeout = source.connect()
    short_timeout.connection_pool.connection_kwargs["socket_timeout"] = 2
    refused("TimeoutError", short_timeout, "SET", "a", 4)
    source.kill()
    empty(cluster)


def transactions(cluster):
    """No copy opens with half a script."""
    source, is_cut = Server(), threading.Event()

    def cut(server, client):
        sent = 0
        while sent < 7_000_000 and (data := server.recv(1 << 16)):
            client.sendall(data)
            sent += len(data)
        if data:
            source.kill()
            is_cut.set()

    importer = Import(cluster, f"redis://{Relay(source.host, source.port, cut).address} --follow").wait_until_ready()
    # The first script is larger than a batch.
    script = "for n = 1, 500 do redis.call('set', ARGV[1] .. n, string.rep('x', 10000)) end"
    source.ask("EVAL", script, 0, "whole")
    with contextlib.suppress(redis.ConnectionError):
        source.ask("EVAL", script, 0, "half")
    until("the source dies", is_cut.is_set)
    source.start()
    assert "restarted or failed over" in importer.end(1)
    cluster.ask("import cutover --source-lost")
    assert [len(cluster.redis().keys(it)) for it in ("whole*", "half*")] == [500, 0]
    empty(cluster)

    importer = Import(cluster, f"{source.url} --follow").wait_until_ready()
    source.ask("EVAL", "redis.call('set', 'a', 1) redis.call('swapdb', 1, 2) redis.call('set', 'b', 1)", 0)
    assert "Nothing was imported" in importer.end(1) and cluster.redis().dbsize() == 0
    source.kill()


def changed_keys(cluster):
    """A command has another result than at the source, after the comparison."""
    source = Server()
    source.ask("SADD", "tied", *(f"member {n}" for n in range(1000)))
    source.ask("ACL", "SETUSER", "default", "-dump")
    importer = Import(cluster, f"{source.url} --follow").wait_until_ready()
    assert "Allow DUMP" in str(importer.events("warning"))
    source.ask("ACL", "SETUSER", "default", "+dump")
    for line in "SORT tied BY no:* ALPHA LIMIT 5 20 STORE sorted", "COPY sorted copied DB 2", "RENAME sorted renamed", "SET same 1 EX 1000":
        source.ask(*line.split())
    with Clients(lambda: (source.ask("INCR", "busy"), source.ask("WAIT", 1, 1000))):
        until("the cut-over finds them", lambda: "2 keys differ" in cluster.ask("import cutover --pause 0", 1))
    assert {it["differs"] for it in importer.events("differs")} == {'the key "renamed" of database 0', 'the key "copied" of database 2'}
    # A key that has differed still counts when it is too large and too busy for the last round.
    source.ask("RPUSH", "renamed", *[b"x" * 100_000] * 12)
    with Clients(lambda: source.ask("LSET", "renamed", -1, os.urandom(8))):
        until("the cut-over remembers it", lambda: "2 keys differ" in cluster.ask("import cutover --pause 0", 1))
    source.ask("SORT", "tied", "ALPHA", "STORE", "renamed")
    source.connect(db=2)("FLUSHDB")
    importer.cut_over(then=lambda: [cluster.redis(n).mget(*range(16)) for n in range(3)])
    check_same(cluster, source)
    source.kill()
    empty(cluster)


def sentinel(cluster):
    secret = "requirepass hush; masterauth hush"
    master = Server("redis-7.4", secret, password="hush")
    replicas = [Server("redis-7.4", f"{secret}; replicaof {master.host} {master.port}", password="hush") for _ in range(2)]
    until("the replicas follow", lambda: all(it.ask.lines("replication")["master_link_status"] == "up" for it in replicas))
    watcher = Server("redis-7.4", f"sentinel monitor main {master.host} {master.port} 1; sentinel auth-pass main hush", is_sentinel=True)
    until("the sentinel knows them", lambda: sum(b"ok" in it for it in watcher.ask("SENTINEL", "REPLICAS", "main")) == 2)
    fails(cluster, watcher.url, "redis+sentinel://", "/main")
    fails(cluster, master.url, "NOAUTH", "RANGEKV_SOURCE_PASSWORD")

    # A replica's stream does not name its database again.
    fifth = master.connect(db=5)
    fifth("SET", "before", 1)
    fifth("WAIT", 2, 0)
    importer = Import(cluster, f"redis+sentinel://{watcher.host}:{watcher.other_port},{watcher.host}:{watcher.port}/main --follow", RANGEKV_SOURCE_PASSWORD="hush")
    importer.wait_until_ready()
    fifth("SET", "after", 2)
    assert master.ask.lines("replication")["connected_slaves"] == "2"
    fifth("WAIT", 2, 0)
    master.kill()
    watcher.ask("SENTINEL", "FAILOVER", "main")
    master = until("one is promoted", lambda: next((it for it in replicas if it.host.encode() in watcher.ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main")), None))
    with Clients(Writer(master, 2)) as clients:
        clients.wait(30)
    importer.cut_over()
    assert cluster.redis(db=5).mget("before", "after") == [b"1", b"2"]
    check_same(cluster, master)
    for server in [watcher, *replicas]:
        server.kill()
    empty(cluster)


def redis_cluster(cluster):
    shards = [Server("valkey-9", "cluster-enabled yes; cluster-port {server.other_port}") for _ in range(2)]
    for shard, slots in zip(shards, [(0, 5000, 12000, 16383), (5001, 11999)]):
        shard.ask("CLUSTER", "ADDSLOTSRANGE", *slots)
    shards[0].ask("CLUSTER", "MEET", shards[1].host, shards[1].port, shards[1].other_port)
    until("the cluster is whole", lambda: all(b"cluster_state:ok" in it.ask("CLUSTER", "INFO") for it in shards))
    ids = [it.ask("CLUSTER", "MYID") for it in shards]
    shards[0].ask("SET", "{a}stays", 1)

    importer = Import(cluster, f"{shards[1].url} --follow").wait_until_ready()
    shards[1].ask("CLUSTER", "SETSLOT", 15495, "IMPORTING", ids[0])
    shards[0].ask("MIGRATE", shards[1].host, shards[1].port, "{a}stays", 0, 60_000, "COPY")
    assert "slots move" in importer.end(1)
    cluster.ask("import abort")
    shards[1].ask("CLUSTER", "SETSLOT", 15495, "STABLE")
    shards[1].ask("FLUSHALL")

    with Clients(Writer(shards[0], 3, "{b}"), Writer(shards[1], 4, "{c}")) as clients:
        clients.wait(20)
        importer = Import(cluster, f"{shards[1].url} --follow")
        until("the import is ready", lambda: importer.events("ready") or importer.process.poll())
        # The writers load other libraries into each shard.
        assert all("library" in it["differs"] for it in importer.events("differs")), importer.log.read_text()
        shards[1].ask("FLUSHALL")
        clients.wait(20)
    for shard in shards:
        shard.ask("FUNCTION", "FLUSH")
        shard.digest()
    importer.cut_over("--pause 0 --force")
    assert cluster.redis().get("{a}stays") == b"1" and cluster.redis().dbsize() > 30
    for flag in "", "--scan":
        assert cluster.ask(f"import {shards[0].url} --compare {flag} --scratch .")["differences"] == 0
    for shard in shards:
        shard.kill()
    empty(cluster)


def managed(cluster):
    """It has TLS, asks for a certificate and a user, and refuses PSYNC and pauses."""
    for words in "create-ca certs", "create-node certs old some.other.name", "create-client certs mover --role reader":
        rangekv(f"cert {words}")
    certs = Path("certs").absolute()
    source = Server("redis-8.8", f"tls-port {{server.other_port}}; tls-cert-file {certs}/node.old.crt; tls-key-file {certs}/node.old.key; "
                                 f"tls-ca-cert-file {certs}/ca.crt; user mover on >hush ~* +@all -psync -sync -client")
    url, own = f"rediss://mover@{source.host}:{source.other_port}", "--source-cert certs/client.mover.crt --source-key certs/client.mover.key"
    fails(cluster, f"{url} {own}", "TLS", "--source-ca")
    fails(cluster, f"{url} {own} --source-ca certs/ca.crt", "AUTH")
    with Clients(Writer(source, 5)) as clients:
        clients.wait(30)
        importer = Import(cluster, f"{url} {own} --source-ca certs/ca.crt --follow", RANGEKV_SOURCE_PASSWORD="hush").wait_until_ready()
        assert "PSYNC" in str(importer.events("warning")) and "may be missed" in str(importer.events("warning"))
        assert "--writes-stopped" in cluster.ask("import cutover --wait", 1)
        assert "still write" in cluster.ask("import cutover --writes-stopped", 1)
        clients.wait(30)
    importer.cut_over("--writes-stopped")
    check_same(cluster, source)
    empty(cluster)

    source.ask("ACL", "SETUSER", "mover", "+@all")
    Import(cluster, f"{url} {own} --source-ca certs/ca.crt --follow", RANGEKV_SOURCE_PASSWORD="hush").wait_until_ready().cut_over()
    check_same(cluster, source)
    empty(cluster)

    def end_at_once(server, client):
        """Redis 8 ends a snapshot with a TLS record that nobody can decrypt. Here it arrives together with the last data."""
        sent = 0
        while data := server.recv(1 << 16):
            sent += len(data)
            client.sendall(data + (server.makefile("rb").read() if sent > 500_000 else b""))

    source.ask("SET", "noise", os.urandom(1_000_000))
    relay = Relay(source.host, source.other_port, end_at_once)
    assert Import(cluster, f"rediss://mover@{relay.address} {own} --source-ca certs/ca.crt", RANGEKV_SOURCE_PASSWORD="hush").end()["differences"] == 0
    empty(cluster)

    # Redis's own instructions make certificates of version 1.
    for words in ["req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.crt -subj /CN=authority", "req -newkey rsa:2048 -nodes -keyout old.key -out old.csr -subj /CN=old",
                  "x509 -req -in old.csr -CA ca.crt -CAkey ca.key -out old.crt"]:
        subprocess.run(["/usr/bin/openssl", *words.split()], check=True, capture_output=True)
    here = Path().absolute()
    source = Server("redis-8.8", f"tls-port {{server.other_port}}; tls-cert-file {here}/old.crt; tls-key-file {here}/old.key; tls-ca-cert-file {here}/ca.crt")
    words = f"rediss://{source.host}:{source.other_port} --source-cert old.crt --source-key old.key --check"
    fails(cluster, f"{words} --source-ca certs/ca.crt", "UnknownIssuer")
    assert cluster.ask(f"import {words} --source-ca ca.crt --scratch .")["problems"] == 0


def main():
    cluster = Cluster("n", 3)
    for part in files, failures, transactions, changed_keys, sentinel, redis_cluster, managed:
        if part.__name__ in (sys.argv[2:] or [part.__name__]):
            print(part.__name__)
            part(cluster)


run(main)
