"""A user of database 3 learns nothing about database 0, which is written through another node."""

import socket
import sys
import urllib.error
import urllib.request
from pathlib import Path

import redis

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import TIME_BUDGET, Cluster, refused, run, until  # noqa: E402


class Tenant:
    """A raw connection to the second node. It shows every byte that the user gets."""

    def __init__(self, cluster):
        node = cluster.nodes[1]
        self.socket = socket.create_connection((node.host, node.ports["Redis"]), TIME_BUDGET)
        until("the node knows the user", lambda: "proto" in self.ask("HELLO 3 AUTH shop word"))
        assert self.ask("SELECT 3").startswith("+OK")

    def read_until(self, word):
        text = ""
        while word not in text:
            more = self.socket.recv(1 << 16)
            assert more, text
            text += more.decode()
        return text

    def send(self, *commands):
        self.socket.sendall("".join(f"{it}\r\n" for it in commands).encode())

    def ask(self, command):
        self.send(command, "PING")
        return self.read_until("+PONG\r\n")


def messages(cluster):
    for command in "MONITOR", "PSUBSCRIBE *", "CLIENT TRACKING ON BCAST":
        tenant = Tenant(cluster)
        assert "NOPERM" not in tenant.ask(command)
        # One range has both keys, so their messages keep this order.
        cluster.redis().set("{a}secret", 1)
        cluster.redis().eval("redis.call('del', KEYS[1])", 1, "{a}secret")
        cluster.redis(db=3).set("{a}mine", 1)
        heard = tenant.read_until("mine")
        assert "secret" not in heard, (command, heard)
        tenant.socket.close()


def search(cluster):
    admin, tenant = cluster.redis(1), Tenant(cluster)
    admin.execute_command("FT.CREATE", "hidden", "SCHEMA", "n", "NUMERIC")
    admin.execute_command("FT.ALIASADD", "alias", "hidden")
    for n in range(3):
        admin.hset(f"secret{n}", "n", n)
    cursor = admin.execute_command(*"FT.AGGREGATE hidden * LOAD 1 @n WITHCURSOR COUNT 1".split())[1]
    assert "hidden" not in tenant.ask("FT._LIST")
    for command in "FT.SEARCH hidden *", "FT.SEARCH alias *", "FT.DROPINDEX hidden DD", f"FT.CURSOR READ hidden {cursor}":
        assert tenant.ask(command).startswith("-"), command
    tenant.ask("FT.CREATE own SCHEMA n NUMERIC")
    tenant.ask("HSET mine n 1")
    found = tenant.ask("FT.SEARCH own *")
    assert "mine" in found and "secret" not in found, found
    assert tenant.ask("FLUSHDB").startswith("+OK")
    assert admin.exists("secret0") and "hidden" in str(admin.execute_command("FT._LIST"))


def library(cluster):
    node = cluster.nodes[1]
    client = redis.Redis.from_url(f"redis://shop:word@{node.host}:{node.ports['Redis']}/3?client_name=worker")
    client.set("mine", 1)
    assert list(client.info("keyspace")) == ["db3"]
    assert b"db0" not in client.eval("return redis.call('info', 'keyspace')", 0)
    assert "worker" in [it["name"] for it in client.client_list()]
    refused("NoPermissionError", client.flushall)


def default_user(cluster):
    def is_closed():
        try:
            urllib.request.urlopen(f"http://{cluster.nodes[1].address('key-value')}/kv/list", timeout=TIME_BUDGET).close()
        except urllib.error.HTTPError as error:
            return error.code == 403
        return False

    admin, tenant = cluster.redis(1), Tenant(cluster)
    admin.execute_command("ACL", "SETUSER", "default", "db=0")
    until("the HTTP port is closed", is_closed)
    tenant.ask("RESET")
    assert tenant.ask("SELECT 3").startswith("-NOPERM")


def reset_behind_info(cluster):
    admin, tenant = cluster.redis(1), Tenant(cluster)
    admin.config_set("requirepass", "other")
    tenant.send("BLPOP nothing 0.1", "INFO keyspace", "RESET")
    assert "db0" not in tenant.read_until("+RESET")
    admin.config_set("requirepass", "")


def main():
    cluster = Cluster("n", 3)
    cluster.redis().config_set("notify-keyspace-events", "KEA")
    cluster.redis().execute_command(*"ACL SETUSER shop on >word ~* &* +@all db=3".split())
    for part in messages, search, library, reset_behind_info, default_user:
        print(part.__name__)
        part(cluster)


run(main)
