"""Each version of Redis and Valkey is followed under random commands, over a link that breaks, while a store dies.

Then RangeKV exports, real Redis loads that, and `DEBUG DIGEST` must be the source's. Further arguments: a seed, and versions.
"""

import signal
import sys
import time

from commands import Writer
from servers import PROGRAMS, Clients, Cluster, Import, Server, check_same, empty, refused, run, until

SEED = int(sys.argv[2]) if sys.argv[2:] else 1


def fill(source):
    """Values in many chunks, in each large encoding."""
    source.ask("EVAL", """
        for n = 1, 20000 do
            redis.call('rpush', 'big:list', n, 'element ' .. n)
            redis.call('sadd', 'big:set', 'member ' .. n)
            redis.call('zadd', 'big:zset', n / 7, 'member ' .. n)
            redis.call('hset', 'big:hash', 'field ' .. n, n)
            redis.call('xadd', 'big:stream', n .. '-1', 'n', n, 'text', 'entry ' .. n)
        end""", 0)
    source.ask("XGROUP", "CREATE", "big:stream", "readers", 0)
    source.ask("XREADGROUP", "GROUP", "readers", "ann", "COUNT", 12000, "STREAMS", "big:stream", ">")
    source.ask("SET", "big:text", "".join(f"line {n}\n" for n in range(200_000)))
    source.ask("SETRANGE", "big:zeros", 2_000_000, "end")
    if source.version >= "redis-7.4":
        source.ask("HEXPIRE", "big:hash", 3600, "FIELDS", 5000, *(f"field {n}" for n in range(1, 5001)))
    for key in source.ask("KEYS", "big:*"):
        # The random commands flush the first two.
        source.ask("MOVE", key, 15)


def follow(cluster, version, n):
    # A snapshot comes with its length, or with a mark at its end.
    source = Server(version, f"repl-diskless-sync {'yes' if n % 2 else 'no'}")
    fill(source)
    writers, own = [Writer(source, SEED * 100 + n * 10 + it) for it in range(2)], source.connect(db=7)

    def count():
        if own("INCR", "count") % 10 == 0:
            own("WAIT", 1, writers[0].wait_ms)
        time.sleep(0.002)

    with Clients(*writers, count) as clients:
        clients.wait(30)
        importer = Import(cluster, f"{source.url} --follow").wait_until_ready()
        refused("BusyLoadingError", cluster.redis(db=7).get, "count")
        for _ in range(3):
            until("the link is up", lambda: source.ask("CLIENT", "KILL", "TYPE", "replica"))
            clients.wait(20)
        # What a claim of a deleted entry does depends on the version.
        for line in "XADD lost 1-1 f v", "XGROUP CREATE lost g 0", "XREADGROUP GROUP g ann STREAMS lost >", "XDEL lost 1-1", "XCLAIM lost g bob 0 1-1":
            own(*line.split())
        # A renewal waits in the stream for longer than its key would live.
        own("SET", "session", "renewed", "PX", 3_600_000)
        importer.process.send_signal(signal.SIGSTOP)
        own("EVAL", "redis.call('pexpire', 'session', 50) redis.call('append', 'session', '!') redis.call('persist', 'session')", 0)
        time.sleep(0.2)
        importer.process.send_signal(signal.SIGCONT)
        if n == 1:
            cluster.nodes[1].kill()
            clients.wait(100)
            cluster.start(cluster.nodes[1])
        clients.wait(20)
        # An import that is slower than its source never cuts over. So from here on the clients keep to its pace, however slow the machine is.
        for writer in writers:
            writer.wait_ms = 10_000
        # Whatever is acknowledged from now on was before the pause. The clients hang in their last commands.
        result = importer.cut_over("")
        assert cluster.redis(db=7).get("count") == source.connect(db=7)("GET", "count")
        assert cluster.redis(db=7).get("session") == b"renewed!"
        assert cluster.redis(db=7).xpending("lost", "g")["pending"] == source.connect(db=7)("XPENDING", "lost", "g")[0] == (version == "redis-6.2")
        # Their commands must not run when the pause ends.
        clients.is_over = True
        source.ask("CLIENT", "KILL", "TYPE", "normal")
    source.ask("CLIENT", "KILL", "TYPE", "normal")
    source.ask("CLIENT", "UNPAUSE")
    assert len(importer.events("ready")) == 1 and source.ask.lines("stats")["sync_partial_ok"] >= "3", importer.log.read_text()
    assert not importer.events("differs"), importer.log.read_text()
    accepted = set().union(*(it.accepted for it in writers))
    assert len(accepted) > 70 and result["commands"] > 2000 and result["skipped"] == 0, (result, accepted)
    print(version, len(accepted), "kinds of commands:", result)
    check_same(cluster, source)
    source.kill()
    empty(cluster)


def main():
    cluster = Cluster("n", 3)
    for n, version in enumerate(PROGRAMS):
        if version in (sys.argv[3:] or PROGRAMS):
            follow(cluster, version, n)


run(main)
