"""Opens more idle connections to each port than a node may have files. Storage, other stores and administrators go on."""

import contextlib
import os
import resource
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "security"))

from lab import BINARY, Node, launcher, run, until  # noqa: E402

FILES, IDLE = 1024, 1100
PLAIN = {"tls": False, "password": False}
# What a connection says before it falls silent. Every second one says nothing.
OPENINGS = {"gRPC": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0", "status": b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n"}


def crowd(node, port):
    held = []
    for n in range(IDLE):
        held.append(node.connect(port))
        with contextlib.suppress(ConnectionError):
            held[-1].sendall(OPENINGS.get(port, b"") * (n % 2))
    return held


def check():
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    first, second = Node("n1"), Node("n2")
    first.prepare = lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, FILES))
    cluster = launcher.Cluster([first, second, Node("n3")])
    cluster.bootstrap("--initial-ranges 1")
    first.wait(**PLAIN)

    held = crowd(first, "DynamoDB")
    # Another port keeps a few connections.
    client = first.redis(**PLAIN)
    until("the log begins new segments", lambda: all(client.set("large", os.urandom(1 << 20)) for _ in range(35)) or first.process.poll())
    assert first.process.poll() is None
    assert held[-1].recv(100).startswith(b"HTTP/1.1 503 ")
    until("a check says so", lambda: "connections for clients are in use" in status(second))

    with ThreadPoolExecutor() as threads:
        others = dict(zip(ports := ("Redis", "key-value", "status", "gRPC"), threads.map(lambda port: crowd(first, port), ports)))
    assert others["Redis"][-1].recv(100) == b"-ERR max number of clients reached\r\n"
    assert others["key-value"][-1].recv(100).startswith(b"HTTP/1.1 503 ")
    assert first.http("status", "GET /health")[0] == 200
    until("an administrator gets in", lambda: "too-many-clients" in status(first))
    descriptors = len(os.listdir(f"/proc/{first.process.pid}/fd"))
    assert descriptors < 0.75 * FILES, descriptors

    # Now every write needs the new links between the first two.
    second.kill()
    cluster.start(second)
    cluster.nodes[2].kill()
    second.wait(**PLAIN)
    until("the crowded node serves its client", lambda: client.set("k", "v"))

    for connection in sum(others.values(), held):
        connection.close()
    until("the check passes", lambda: "too-many-clients" not in status(first).partition("last incident")[0])
    until("DynamoDB is served", lambda: first.dynamo(tls=False, key=False).list_tables())
    assert "Too many open files" not in first.log()


def status(node):
    """The output of `rangekv ctl status`, whatever its exit status."""
    return subprocess.run([BINARY, "ctl", "--endpoints", node.address(), "status"], capture_output=True, text=True, env={}).stdout


run(check)
