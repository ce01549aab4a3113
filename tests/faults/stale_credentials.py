"""Stores miss a change of the password and of an access key. The old ones let nobody in, and no login outlasts them.

The placement driver has a node of its own. A frozen node stands for one behind a partition.
"""

import contextlib
import signal
import sys
import threading
import time
from pathlib import Path

import boto3
import botocore.config
import botocore.exceptions

sys.path.append(str(Path(__file__).resolve().parents[1] / "security"))

from lab import Node, launcher, run, until  # noqa: E402


class Connection:
    """One Redis connection, which is never opened again."""

    def __init__(self, node):
        self.socket = node.connect("Redis")
        self.file = self.socket.makefile("rb")

    def ask(self, command):
        """The first line of the reply; empty if the node has hung up."""
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(f"{command}\r\n".encode())
            return self.file.readline().decode().strip()
        return ""


def log_in(node, password):
    """A connection that has logged in and has read."""
    def attempt():
        client = Connection(node)
        assert (said := client.ask(f"AUTH {password}")) == "+OK", said
        assert (said := client.ask("EXISTS secret")).startswith(":"), said
        return client
    return until(f"{node.name} serves", attempt)


def change_password(client, password):
    until("the password is changed", lambda: client.ask(f"CONFIG SET requirepass {password}") == "+OK")


def list_tables(node, key):
    """The code of the error, or None."""
    config = botocore.config.Config(retries={"total_max_attempts": 1})
    try:
        boto3.client("dynamodb", "local", endpoint_url=f"http://{node.address('DynamoDB')}", config=config, **key).list_tables()
    except botocore.exceptions.ClientError as error:
        return error.response["Error"]["Code"]


@contextlib.contextmanager
def frozen(*nodes):
    for node in nodes:
        node.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for node in nodes:
            node.process.send_signal(signal.SIGCONT)


def check():
    pd, n1, n2, n3, n4, n5 = map(Node, "pd n1 n2 n3 n4 n5".split())

    def start(*stores):
        for node in stores:
            node.start(f"--id {node.name} --pd {pd.address()} --memory 512MiB", RANGEKV_REQUIREPASS="first")

    def start_pd():
        pd.run(f"pd --id pd --addr {pd.address()} --http-port {pd.ports['status']} --data-dir pd")

    link_is_up = threading.Event()
    link_is_up.set()
    launcher.Relay(n3, lambda sent: link_is_up.wait() and sent)
    start_pd()
    start(n1, n2, n3)
    admin, early, _ = [log_in(node, "first") for node in (n1, n2, n3)]
    created = until("a key", lambda: pd.ctl("key create app --allow all:*"))
    key = dict(map(str.strip, line.split("=", 1)) for line in created.splitlines() if line.startswith("aws_"))

    print("a login on a healthy node outlasts its password, as in Redis")
    change_password(admin, "second")
    assert early.ask("PING") == "+PONG"

    print("a node that hardly runs for longer than a lease lets everybody in")
    for _ in range(8):
        with frozen(n3):
            time.sleep(2)
        assert (said := Connection(n3).ask("AUTH second")) == "+OK", said

    print("a node that is cut off soon lets nobody in")
    with frozen(pd, n1, n2):
        until("the lease ends", lambda: Connection(n3).ask("AUTH second").startswith("-CLUSTERDOWN"))
        assert list_tables(n3, key) == "ServiceUnavailableException"
    log_in(n3, "second")

    print("a login that a node allows while it has not heard of a change ends")
    link_is_up.clear()
    n3.process.send_signal(signal.SIGSTOP)
    change_password(admin, "old")
    with frozen(pd, n1, n2):
        n3.process.send_signal(signal.SIGCONT)
        late = Connection(n3)
        print("the late login is answered", late.ask("AUTH second"))
    link_is_up.set()
    log_in(n3, "old")
    assert not late.ask("EXISTS secret").startswith(":")

    print("the stores restart while only the placement driver is down")
    for node in pd, n1, n2, n3:
        node.kill()
    start(n1, n2, n3)
    for node in n1, n2, n3:
        until(f"{node.name} lets clients in", lambda: Connection(node).ask("AUTH old") == "+OK")
    start_pd()
    admin = log_in(n1, "old")

    print("two stores are down while the cluster grows, and start behind a partition")
    n2.kill()
    n3.kill()
    start(n4, n5)
    for node in n4, n5:
        until(f"{node.name} has joined", lambda: Connection(node).ask("AUTH old") == "+OK")
    change_password(admin, "new")
    until("another key", lambda: pd.ctl("key create other --allow all:*"))
    pd.ctl("key delete app")
    with frozen(pd, n1, n4, n5):
        start(n2, n3)
        for node in n2, n3, n2:
            said = until("it answers", lambda: Connection(node).ask("AUTH old"))
            assert said.startswith("-CLUSTERDOWN"), said
        assert list_tables(n2, key) == "ServiceUnavailableException"
    for node in n2, n3:
        log_in(node, "new")
        assert Connection(node).ask("AUTH old").startswith("-WRONGPASS")
        assert list_tables(node, key) == "UnrecognizedClientException"


run(check)
