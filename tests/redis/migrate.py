"""MIGRATE never removes the last copy of a value. `migrate.py HOST:PORT HOST:PORT HOST:PORT` are the nodes of a cluster.

The cluster is its own target: keys move from database 0 to database 5. A relay lets other commands run at chosen moments.
"""

import socket
import sys
import threading

import redis

from steps import connect

NODES = [(host, int(port)) for host, port in (a.rsplit(":", 1) for a in sys.argv[1:4])]
here, other, there = connect(NODES[0]), connect(NODES[2]), connect(NODES[1], db=5)


def migrate(*keys, options=(), source=here, to=NODES[1], db=5):
    """The reply, or the text of the error."""
    try:
        reply = source.execute_command("MIGRATE", *to, "", db, 60000, *options, "KEYS", *keys)
        return "OK" if reply is True else reply
    except redis.RedisError as error:
        return str(error)


def read(stream):
    """The bytes of one command or reply; none at the end."""
    line = stream.readline()
    count = int(line[1:]) if line[:1] in (b"*", b"$") else -1
    if line[:1] == b"$" and count >= 0:
        return line + stream.read(count + 2)
    return line + b"".join(read(stream) for _ in range(count))


def relay(before=(), after=(), answers=()):
    """The address of a relay to a node. Each of `before` and `after` is a command's name and a function. They run once and
    in order: before the node gets that command, or before its reply is passed on. `answers` has the relay's own replies."""
    listener = socket.create_server(("127.0.0.1", 0))
    before, after, answers = list(before), list(after), dict(answers)

    def run(hooks, name):
        if hooks and hooks[0][0] == name:
            hooks.pop(0)[1]()

    def serve():
        while True:
            client, _ = listener.accept()
            with client, socket.create_connection(NODES[1]) as node:
                with client.makefile("rb") as commands, node.makefile("rb") as replies:
                    try:
                        while command := read(commands):
                            name = command.split(b"\r\n")[2].decode()
                            run(before, name)
                            if name not in answers:
                                node.sendall(command)
                            reply = answers.get(name) or read(replies)
                            run(after, name)
                            client.sendall(reply)
                    except ConnectionError:
                        pass  # MIGRATE hangs up after an error, with replies unread.

    threading.Thread(target=serve, daemon=True).start()
    return listener.getsockname()


def both(key):
    return here.get(key), there.get(key)


REPLACE = ("REPLACE",)

# A key that is named twice moves once.
for n, options in enumerate([(), REPLACE]):
    key = f"twice{n}"
    here.set(key, "v")
    assert migrate(key, key, *(f"none{n}" for n in range(20)), key, options=options) == "OK"
    assert both(key) == (None, "v")

# The cluster is recognised under any address. If it can't be asked, the key stays nevertheless.
here.set("own", "v")
for to in [*NODES, relay()]:
    assert "target is this cluster" in migrate("own", options=REPLACE, to=to, db=0)
silent = relay(answers={"INFO": b"-NOPERM no\r\n"})
assert "BUSYKEY" in migrate("own", to=silent, db=0)
assert "stays here" in migrate("own", options=REPLACE, to=silent, db=0)
assert here.get("own") == "v"

# Only Redis's reply confirms.
assert "does not answer as Redis" in migrate("own", to=relay(answers={"RESTORE": b"HTTP/1.1 400 Bad Request\r\n"}))
assert both("own") == ("v", None)

# A second MIGRATE moves the key while the first waits for its reply.
here.set("second", "v")
to = relay(after=[("RESTORE", lambda: migrate("second", options=REPLACE, source=other))])
assert migrate("second", to=to) == "OK"
assert both("second") == (None, "v")

# The key is then made again. The moved value is the second MIGRATE's, so only REPLACE may overwrite it.
for n, (options, reply, left) in enumerate([((), "another MIGRATE", ("new", "v")), (REPLACE, "OK", (None, "new"))]):
    key = f"again{n}"
    here.set(key, "v")
    to = relay(after=[("RESTORE", lambda: migrate(key, options=REPLACE, source=other) and other.set(key, "new"))])
    assert reply in migrate(key, options=options, to=to)
    assert both(key) == left

# A second MIGRATE moves a newer value while the older one is on its way.
for n, name in enumerate(["RESTORE", "EXEC"]):
    key = f"overtaken{n}"
    here.set(key, "old")
    there.set(key, "replaced")
    to = relay(before=[(name, lambda: other.set(key, "new") and migrate(key, options=REPLACE, source=other))])
    assert migrate(key, options=REPLACE, to=to) == "NOKEY"
    assert both(key) == (None, "new")

# A second MIGRATE moves the key back.
here.set("back", "v")
to = relay(after=[("RESTORE", lambda: migrate("back", options=REPLACE, source=there, db=0))])
assert "changed on both servers" in migrate("back", to=to)
assert both("back") == ("v", None)

# A key that changes here is sent again, with its expiry and the TTLs of its fields.
here.hset("changed", mapping={"a": 1, "b": 2})
here.execute_command("HPEXPIREAT", "changed", 4 * 10**12, "FIELDS", 1, "a")
here.expire("changed", 1000)
assert migrate("changed", to=relay(after=[("RESTORE", lambda: other.hset("changed", "b", 3))])) == "OK"
assert not here.exists("changed") and there.hgetall("changed") == {"a": "1", "b": "3"}
assert there.execute_command("HPEXPIRETIME", "changed", "FIELDS", 2, "a", "b") == [4 * 10**12, -1]
assert 0 < there.ttl("changed") <= 1000

# It does not overwrite what was written there meanwhile, and the keys behind it move.
for n, (name, write, left) in enumerate([
    ("RESTORE", lambda key: there.set(key, "theirs"), "theirs"),
    ("MULTI", lambda key: there.set(key, "theirs"), "theirs"),
    ("RESTORE", lambda key: there.expire(key, 1000), "old"),
]):
    key, behind = f"both{n}", [f"behind{n}-{m}" for m in range(17)]
    here.mset({name: "old" for name in [key, *behind]})
    to = relay(before=[("RESTORE", lambda: other.set(key, "ours"))], after=[(name, lambda: write(key))])
    assert "changed on both servers" in migrate(key, *behind, options=REPLACE, to=to)
    assert both(key) == ("ours", left)
    assert (here.exists(*behind), there.exists(*behind)) == (0, len(behind))

# A key that changes all the time stays, and leaves no outdated copy.
here.mset({"hot": 0, "cold": "v"})
count = lambda: other.incr("hot")  # noqa: E731
assert "changed all the time" in migrate("hot", "cold", to=relay(after=[("RESTORE", count)] * 99))
assert there.get("hot") is None and int(here.get("hot")) > 10
assert both("cold") == (None, "v")

# Nothing is overwritten without a transaction, and a name that is taken does not stop other keys.
behind = [f"free{n}" for n in range(17)]
here.mset({name: "ours" for name in ["taken", *behind]})
there.set("taken", "theirs")
assert "BUSYKEY" in migrate("taken", *behind)
assert there.exists(*behind) == len(behind)
for name in ["WATCH", "MULTI"]:
    assert "NOPERM" in migrate("taken", options=REPLACE, to=relay(answers={name: b"-NOPERM no\r\n"}))
assert both("taken") == ("ours", "theirs")
assert migrate("taken", options=REPLACE) == "OK"
assert both("taken") == (None, "ours")

# Nor does a key that can't be read here.
here.setrange("large", 65 << 20, "x")
here.set("small", "v")
assert "64 MiB" in migrate("large", "small")
assert here.exists("large") and both("small") == (None, "v")
