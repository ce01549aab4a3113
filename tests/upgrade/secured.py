"""Secured clusters whose nodes run either program, and their continuous backup."""

import json
import os
import secrets
import shutil
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import BINARY, TIME_BUDGET, Node, launcher, rangekv, refused, until  # noqa: E402
from lab import CA, context  # noqa: E402

RELEASE = sys.argv[2]
NAMES = {RELEASE: "the release", BINARY: "this program"}
ADMIN = {"RANGEKV_SECURE": "certs", "RANGEKV_BACKUP_KEY": "backup.key"}


def create_secrets():
    """The release makes the authority. Clients use a copy in certs/, where `contents.fill` replaces the access key."""
    rangekv("cert create-ca authority", binary=RELEASE)
    shutil.copytree("authority", "certs")
    Path("backup.key").write_text(secrets.token_hex(32))
    # Otherwise each connection to Redis first loads all authorities of the system.
    os.environ["SSL_CERT_FILE"] = CA


class SecuredNode(Node):
    """Its first program also makes its certificate."""

    def __init__(self, name, binary, flags=""):
        super().__init__(name)
        self.binary, self.flags = binary, f"--secure certs-{name} {flags}".split()
        rangekv(f"cert create-node authority {name} {self.host} --out certs-{name}", binary=binary)

    def start(self, flags):
        super().start([*flags, *self.flags])

    def ctl(self, words, status=0, binary=BINARY):
        return super().ctl(words, status, binary=binary, **ADMIN)

    def get(self, path):
        status, body = self.http("status", f"GET {path}", context(f"certs-{self.name}/node.{self.name}"))
        assert status == 200, (path, status, body)
        return body

    def wait(self):
        until(f"{self.name} is ready", lambda: [self.get("/ready")])
        refused("Authentication", self.redis(password=False).get, "plain")


class SecuredCluster(launcher.Cluster):
    """Running nodes, with a range for each."""

    def __init__(self, nodes):
        super().__init__(nodes)
        self.bootstrap(f"--initial-ranges {len(nodes)}")
        for node in nodes:
            until("the cluster serves", lambda: node.redis().exists(*range(16)) == 0)

    def ask(self, words, binary=BINARY):
        """Runs a command against this cluster, and returns its JSON."""
        endpoints = ",".join(node.address() for node in self.running)
        return json.loads(rangekv(f"{words} --json", binary=binary, RANGEKV_ENDPOINTS=endpoints, **ADMIN) or "null")

    def order(self, words, binary=BINARY):
        """Every command of `ctl` may be repeated."""
        until(words, lambda: self.ask(f"ctl {words}", binary) or True)


class Upgraded(SecuredCluster):
    """Four nodes that begin with the release. Only two have the backup's target, so it is certain which one takes the backup over."""

    def __init__(self):
        target = "--backup-to archive --backup-key backup.key"
        super().__init__([SecuredNode(f"n{n}", RELEASE, target if n % 2 else "") for n in (1, 2, 3, 4)])
        self.shippers = self.nodes[::2]

    def replace(self, node, binary):
        # The release has no --check.
        if binary == BINARY:
            rangekv(" ".join([*node.process.args[1:], "--check"]))
        node.ctl(f"store can-stop {node.name} --wait={TIME_BUDGET}s", binary=binary)
        node.stop()
        if node in self.shippers:
            [other] = set(self.shippers) - {node}
            self.wait_for_backup(other)
        self.restart(node, binary)

    def restart(self, node, binary):
        node.binary = binary
        self.start(node)
        node.wait()
        print(f"{node.name} runs {NAMES[binary]}")

    def wait_for_backup(self, node):
        """Waits until this node has stored a new restore point, for which nobody has asked."""
        names, now_ms = self.names(), time.time() * 1000

        def is_stored():
            backup = self.ask("ctl status")["backup"]
            assert names[backup["store"]] == node.name and backup["newest_ms"] > now_ms and not backup["trouble"], backup
            return True

        until(f"{node.name} makes restore points", is_stored)
        print(f"{node.name} makes restore points with {NAMES[node.binary]}")

    def check_health(self):
        def is_healthy(node):
            status = json.loads(node.ctl("--json status", binary=node.binary))
            assert status["health"] not in ("urgent", "critical") and not status["backup"]["incident"], (status["checks"], status["backup"])
            return True

        until("no check is urgent", lambda: all(map(is_healthy, self.nodes)))

    def names(self):
        return {store["id"]: store["name"] for store in until("the stores are listed", lambda: self.ask("ctl store list"))}

    def ranges(self):
        return until("the ranges are listed", lambda: self.ask("ctl range list"))

    def drop_followers(self, node):
        """Moves the followers of data ranges away from one store, so that `lead` sends it snapshots."""
        names = self.names()
        for it in self.ranges():
            holders = {names[replica["store"]] for replica in it["replicas"]}
            if it["id"] != 1 and node.name in holders - {names.get(it["leader"])}:
                self.order(f"range move {it['id']} {node.name} {min(set(names.values()) - holders)} --wait={TIME_BUDGET}s")

    def lead(self, node, only=None):
        """Makes one store the leader of all ranges, or of one. If it lacks a replica, it gets a snapshot from the previous leader."""
        names = self.names()
        for it in (it for it in self.ranges() if only in (None, it["id"])):
            holders = [names[replica["store"]] for replica in it["replicas"]]
            if node.name not in holders:
                follower = next(name for name in holders if name != names.get(it["leader"]))
                if it["id"] == 1:
                    self.order(f"placement members add {node.name} --wait={TIME_BUDGET}s")
                    self.order(f"placement members remove {follower} --wait={TIME_BUDGET}s")
                else:
                    self.order(f"range move {it['id']} {follower} {node.name} --wait={TIME_BUDGET}s")
            self.order(f"range transfer-leader {it['id']} {node.name}")
