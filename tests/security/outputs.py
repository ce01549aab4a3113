"""Outputs that hang, are closed or are full harm neither a node nor a command. The level of the log changes without a restart."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

from lab import BINARY, TIME_BUDGET, Node, run, until


def logs_that_hang():
    """A full pipe stands for a frozen disk: each write to it waits."""
    node = Node("n1")
    pipes, seen = {}, {"log": b"", "audit": b""}
    for name in seen:
        os.mkfifo(name)
        pipes[name] = os.open(name, os.O_RDWR | os.O_NONBLOCK)

    def text(name):
        with contextlib.suppress(BlockingIOError):
            seen[name] += os.read(pipes[name], 1 << 20)
        return seen[name].decode()

    node.wrapper = ["sh", "-c", 'exec "$@" 2>log', "sh"]
    node.start("--audit-log audit", RANGEKV_LOG="warn")
    node.wait(tls=False, password=False)
    assert " INFO " not in text("log")
    for pipe in pipes.values():
        with contextlib.suppress(BlockingIOError):
            while os.write(pipe, b"\n"):
                pass
    client = node.redis(tls=False, password=False)
    # More changes than the node has threads for its clients.
    for count in range(1, 2 * os.cpu_count() + 3):
        node.ctl(f"config set slowlog-max-len {count}")
        assert client.config_set("loglevel", ["debug", "verbose"][count % 2])
    assert json.loads(node.ctl("--json status"))["stores"] and node.http("status", "GET /health")[0] == 200
    until("no line of the audit log is lost", lambda: text("audit").count('"config|set"') == count)

    assert "debug" in node.ctl("config get log-level")
    client.eval("redis.log(redis.LOG_DEBUG, 'first')", 0)
    until("the level has changed", lambda: "first" in text("log"))
    assert '"loud"' in node.ctl("config set log-level loud", 1)
    node.ctl("config set log-level default")
    client.eval("redis.log(redis.LOG_NOTICE, 'second'); redis.log(redis.LOG_WARNING, 'third')", 0)
    until("RANGEKV_LOG decides again", lambda: "third" in text("log"))
    assert "second" not in text("log")
    node.stop()


def closed_and_full_outputs():
    reader, closed = os.pipe()
    os.close(reader)
    full = os.open("/dev/full", os.O_WRONLY)
    ports = " ".join(f"--{name}-port 0" for name in ("redis", "grpc", "http", "dynamo", "kv-http"))
    os.mkdir("temporary")
    for words, statuses in [
        ("version", (0, 1)),
        ("start --bootstrap-members wrong", (2, 2)),
        ("cert create-node nowhere n1", (1, 1)),
        ("ctl --endpoints 127.0.0.1:1 --timeout 100ms status", (3, 3)),
        (f"demo --nodes 1 {ports}", (0, 1)),
    ]:
        for output, status in zip((closed, full), statuses):
            done = subprocess.run([BINARY, *words.split()], stdout=output, stderr=output, env={"TMPDIR": "temporary"}, timeout=TIME_BUDGET)
            assert done.returncode == status, done
    # Only the demo that has failed keeps its logs.
    [log] = Path("temporary").glob("*/n1.log")
    assert "stopped" in log.read_text()


run(lambda: (logs_that_hang(), closed_and_full_outputs()))
