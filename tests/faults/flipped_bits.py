"""A network that flips bits between stores, unnoticed by TCP, changes no stored value and no reply. A metric and a check tell of it."""

import contextlib
import itertools
import json
import random
import re
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import FAILURES, Node, launcher, rangekv, run, until  # noqa: E402

RIGHT, WRONG = b"balance=1000", b"balance=9000"
KEYS = [f"account-{n}" for n in range(12)]


class Network:
    """The relays in front of the nodes. `harm` changes the bytes of each read."""

    def __init__(self):
        self.harm, self.flips = None, 0

    def convey(self, sent):
        harmed = (self.harm or bytes)(sent)
        self.flips += harmed != sent
        return harmed

    def during(self, flips, harm, work):
        """Repeats `work` until so many bits have flipped."""
        self.flips, self.harm = 0, lambda sent: harm(sent) if self.flips < flips else sent
        until("bits flip", lambda: [work()] and self.flips >= flips)
        self.harm = None


def in_values(every):
    seen = itertools.count()
    return lambda sent: sent.replace(RIGHT, WRONG, 1) if RIGHT in sent and next(seen) % every == 0 else sent


def anywhere(sent):
    """Lengths and greetings are hit too."""
    if random.random() > 0.03:
        return sent
    harmed = bytearray(sent)
    harmed[random.randrange(len(sent))] ^= 1 << random.randrange(8)
    return harmed


def check():
    network, nodes = Network(), [Node(f"n{n}") for n in (1, 2, 3)]
    for node in nodes:
        launcher.Relay(node, network.convey)
    launcher.Cluster(nodes).bootstrap("--initial-ranges 3")
    clients = [node.redis(tls=False, password=False) for node in nodes]
    for client in clients:
        until("the cluster serves", lambda: all(client.set(key, RIGHT) for key in KEYS))
    wrong, turns = [], itertools.cycle(itertools.product(KEYS, clients))

    def use(command):
        for key, client in itertools.islice(turns, 6):
            with contextlib.suppress(*FAILURES):
                wrong.extend({command(client, key)} - {RIGHT})

    def read():
        use(lambda client, key: client.get(key))

    def write():
        use(lambda client, key: client.set(key, RIGHT, get=True))

    for name, flips, harm, work in [("replies", 4, in_values(3), read), ("requests and entries", 8, in_values(5), write), ("any byte", 20, anywhere, write)]:
        network.during(flips, harm, work)
        for client in clients:
            wrong += set(until("all keys are read", lambda: client.mget(KEYS))) - {RIGHT}
        assert not wrong, f"{name}: {wrong}"
        print(f"{name}: no wrong value")

    def list_stores():
        stores = json.loads(rangekv(f"ctl --endpoints {nodes[0].advertised} store list --json"))
        assert [store["name"] for store in stores] == ["n1", "n2", "n3"] or wrong.append(stores)

    network.during(1, lambda sent: sent.replace(b'"name":"n2"', b'"name":"n6"', 1), list_stores)
    assert not wrong, f"a message of gRPC: {wrong}"

    def findings():
        checks = json.loads(nodes[0].ctl("status --json"))["checks"]
        return json.dumps([it for it in checks if it["name"] == "damaged-frames"])

    until("a check names a link", lambda: re.search(r"link with n\d has damaged frames", findings()))
    metrics = b"".join(node.http("status", "GET /metrics?format=prometheus")[1] for node in nodes).decode()
    counted = sum(map(int, re.findall(r'rangekv_network_checksum_failures_total{kind="frame"} (\d+)', metrics)))
    assert counted >= 8, counted


run(check)
