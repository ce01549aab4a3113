"""Follows docs/guides/tls.md under load: from plain to TLS, then to a new authority. No request may fail."""

import json
import shutil
import ssl
import threading
import time
from pathlib import Path

from lab import CA, TIME_BUDGET, Node, context, launcher, rangekv, run, secret, until

nodes = [Node(f"n{n}") for n in (1, 2, 3)]


class Load(threading.Thread):
    """Counts up keys of all ranges through one node. It repeats nothing, and ends at the first wrong answer."""

    def __init__(self, node):
        super().__init__(daemon=True)
        self.node, self.tls, self.count, self.ending = node, False, 0, False
        # Held while the node is down, as a load balancer would take it out.
        self.away = threading.Lock()
        self.client = None
        self.start()

    def run(self):
        while not self.ending:
            with self.away:
                # New connections try the certificates of the moment.
                if not self.client or self.count % 100 == 0:
                    self.client = self.node.redis(self.tls, self.tls)
                key, expected = f"{self.node.name}-{self.count % 16}", self.count // 16 + 1
                assert self.client.incr(key) == expected and int(self.client.get(key)) == expected
                self.count += 1
            time.sleep(0.005)


def go_on(loads):
    for load in loads:
        enough = load.count + 16
        until("the load goes on", lambda: load.count >= enough or not load.is_alive())
        assert load.is_alive(), f"a request to {load.node.name} has failed"


def restart_each(loads, flags, login):
    for node, load in zip(nodes, loads):
        node.ctl(f"store can-stop {node.name} --wait={TIME_BUDGET}s {login}")
        with load.away:
            node.stop()
            node.start(f"--id {node.name} --secure certs-{node.name} {flags}")
            until("ready", lambda: node.http("status", "GET /ready", context(), secret("token.reader.monitor"))[0] == 200)
            load.client = None
        go_on(loads)


def issue(node):
    rangekv(f"cert create-node certs {node.name} {node.host} --out certs-{node.name}")
    assert not Path(f"certs-{node.name}/ca.key").exists()


def change_each(loads, change):
    for node in nodes:
        before = node.log().count("new certificates are in use")
        change(node)
        until("the node reads its files", lambda: node.log().count("new certificates are in use") > before)
        go_on(loads)


def check():
    launcher.Cluster(nodes).bootstrap()
    for node in nodes:
        node.wait(tls=False, password=False)
        assert f"at {node.address()} any user of this machine can control the cluster" in node.log()
    loads = [Load(node) for node in nodes]

    rangekv("cert create-ca certs")
    for node in nodes:
        issue(node)
    restart_each(loads, "--allow-plain", "")
    for load in loads:
        assert "this node is open" in load.node.log()
        load.node.dynamo().list_tables()
        with load.away:
            load.tls, load.client = True, None
    restart_each(loads, "", "--secure certs")
    for node in nodes:
        assert "needs TLS" in node.ctl("status", 1)
        assert "tls=true" in node.log() and "tls=false" not in node.log()

    rangekv("cert create-client certs old --role operator --out old")
    rangekv("cert rotate-ca certs")
    change_each(loads, lambda node: shutil.copy(CA, f"certs-{node.name}"))
    change_each(loads, issue)
    shutil.copy(CA, "old")
    nodes[0].ctl("status --secure old")
    rangekv("cert create-client certs admin --role operator")
    rangekv("cert retire-ca certs")
    change_each(loads, lambda node: shutil.copy(CA, f"certs-{node.name}"))
    for node in nodes:
        issued = ssl.PEM_cert_to_DER_cert(Path(f"certs-{node.name}/node.{node.name}.crt").read_text())
        assert all(node.connect(frontend, context()).getpeercert(True) == issued for frontend in node.ports)
        try:
            raise AssertionError(node.http("status", "GET /health", context("old/client.old")))
        except OSError:
            pass

    # A store that knows the new authority alone joins, and gets a snapshot.
    new = Node("n4")
    issue(new)
    for switch in "replica-balance", "leader-balance":
        nodes[0].ctl(f"--secure certs config set {switch} off")
    new.start(f"--id n4 --secure certs-n4 --join {nodes[0].address()}")
    new.wait()
    moved = json.loads(new.ctl("--secure certs --json range list"))[-1]["id"]
    until("a range moves", lambda: new.ctl(f"--secure certs range move {moved} n1 n4 --wait={TIME_BUDGET}s"))
    long = bytes(range(256)) * 20_000
    assert new.redis().set("long", long) and all(node.redis().get("long") == long for node in nodes)
    go_on(loads)
    for load in loads:
        load.ending = True
        load.join()
    print(f"{2 * sum(load.count for load in loads)} requests, none failed")

    Path("certs-n1/revoked").write_text("store/n4\n")
    until("a revoked store loses its links", lambda: "store/n4 is revoked" in new.log())
    until("in both directions", lambda: "store/n4 is revoked" in nodes[0].log())


run(check)
