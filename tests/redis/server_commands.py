"""Commands that reach beyond one connection: MIGRATE, CLIENT PAUSE for all nodes, SHUTDOWN.
`server_commands.py HOST:PORT HOST:PORT HOST:PORT` are the nodes of a cluster whose leaders stay."""

import sys
import threading
import time

import redis

from steps import connect, order, until

NODES = [(host, int(port)) for host, port in (a.rsplit(":", 1) for a in sys.argv[1:4])]

first, second, third = map(connect, NODES)
there = connect(NODES[1], db=5)


def migrate(*keys, options=()):
    # The cluster itself is the other server: the keys move to another database.
    host, port = NODES[1]
    return first.execute_command("MIGRATE", host, port, "", 5, 30000, *options, "KEYS", *keys)


# Values of all types arrive with their expiry, and are gone here.
first.set("text", "x" * 200_000, ex=1000)
# The list is so long that another thread dumps it.
first.rpush("list", *range(20_000))
first.zadd("sorted", {str(n): n / 2 for n in range(300)})
first.xadd("stream", {"a": "b"}, id="5-1")
first.xgroup_create("stream", "group", 0)
assert migrate("text", "list", "sorted", "stream", "missing") in ("OK", True)
assert first.exists("text", "list", "sorted", "stream") == 0
assert there.get("text") == "x" * 200_000 and 900 < there.ttl("text") <= 1000
assert there.lrange("list", 0, -1) == [str(n) for n in range(20_000)]
assert there.zscore("sorted", "299") == 149.5
assert there.xinfo_groups("stream")[0]["name"] == "group"
assert migrate("missing") == "NOKEY"

# COPY leaves the key, and a name that is taken is refused unless REPLACE is given.
first.set("text", "new")
try:
    migrate("text")
    raise AssertionError("the name is taken")
except redis.ResponseError as error:
    assert "BUSYKEY" in str(error), error
assert first.get("text") == "new" and len(there.get("text")) == 200_000
migrate("text", options=("COPY", "REPLACE"))
assert first.get("text") == there.get("text") == "new"

# Nothing is lost if nobody listens there.
try:
    first.execute_command("MIGRATE", "127.0.0.1", 1, "text", 0, 1000)
    raise AssertionError("nobody listens")
except redis.RedisError as error:
    assert "IOERR" in str(error), error
assert first.get("text") == "new"

# Each increment of a counter that is moved all the time is found somewhere.
COUNT = 2000


def count():
    for _ in range(COUNT):
        third.incr("counter")


counting = threading.Thread(target=count)
counting.start()
moved = 0
while counting.is_alive():
    try:
        migrate("counter")
    except redis.ResponseError as error:
        # Then it stays, and the target keeps no outdated copy.
        assert "changed all the time" in str(error), error
        assert not there.exists("counter")
    moved += int(there.getdel("counter") or 0)
counting.join()
assert moved + int(first.get("counter") or 0) == COUNT, (moved, first.get("counter"))

# A pause holds the clients of all nodes, until any node ends it.
assert first.client_pause(3_600_000, all=False)
written = threading.Thread(target=lambda: second.set("paused", 1))
written.start()
assert third.get("paused") is None
time.sleep(0.2)
assert written.is_alive() and third.get("paused") is None
assert third.client_unpause()
written.join()
assert third.get("paused") == "1"

# SHUTDOWN ends one node, and the others go on.
third.shutdown()
order("ENDED", 2)
until("the others serve", lambda: first.set("after", 1) and second.get("after") == "1")
