"""One bit of the leader's replica is wrong, and a new machine gets a copy of it. The two don't overrule the right replica."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import BINARY, Cluster, Node, run, until  # noqa: E402


def flip_bit(node, value):
    """Flips the last bit of `value` everywhere in the node's memory. A file that is written later has right checksums of the wrong value."""
    pid = node.process.pid
    node.process.send_signal(signal.SIGSTOP)
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
        for start, end in re.findall(r"^(\w+)-(\w+) rw-p", Path(f"/proc/{pid}/maps").read_text(), re.M):
            start, end = int(start, 16), int(end, 16)
            for at in range(start, end, 1 << 24):
                memory.seek(at)
                for found in re.finditer(value, memory.read(min(end - at, (1 << 24) + len(value)))):
                    memory.seek(at + found.end() - 1)
                    memory.write(bytes([value[-1] ^ 1]))
    node.process.send_signal(signal.SIGCONT)


def check_ranges(cluster, words=""):
    """The kinds and states of the findings of a check that has compared all replicas."""
    def attempt():
        done = subprocess.run([BINARY, *f"ctl --json --endpoints {cluster.endpoints} range check {words}".split()], capture_output=True, env={})
        assert done.stdout and not json.loads(done.stdout)["left_out"], done
        return json.loads(done.stdout)
    return {(it["kind"], it["state"]) for it in until("a check", attempt)["findings"]}


def data_ranges(cluster):
    return [it["id"] for it in until("the ranges", lambda: cluster.ask("ctl range list")) if it["id"] != 1]


def lead_all(cluster, node):
    for id in data_ranges(cluster):
        until(f"{node.name} leads", lambda: [cluster.ask(f"ctl range transfer-leader {id} {node.name}")])


def values(cluster, nodes, key):
    """The value of `key` in the replica of each node."""
    found = []
    for node in nodes:
        lead_all(cluster, node)
        found.append(cluster.redis(cluster.nodes.index(node)).get(key))
    return found


def check():
    cluster = Cluster("n", 3, "--memory 512MiB", ranges=1)
    n1, n2, n3 = cluster.nodes
    cluster.keep_placement()
    right, wrong = b"the balance of the account is 1000", b"the balance of the account is 1001"
    lead_all(cluster, n1)
    cluster.redis().set("a", right)
    assert check_ranges(cluster) == set()
    flip_bit(n1, right)
    assert values(cluster, [n1], "a") == [wrong]

    n4 = Node("n4")
    cluster.join(n4)
    until("n4 serves", lambda: cluster.redis(3).exists("a"))
    lead_all(cluster, n1)
    until("n4 replaces n3", lambda: [cluster.ask("ctl store replace n3 n4 --wait")])
    n3.kill()
    nodes = n1, n2, n4
    assert (found := values(cluster, nodes, "a")) == [wrong, right, wrong], found

    # The halves of a copy are copies, and a restart does not forget that.
    until("a split", lambda: [cluster.ask(f"ctl range split {data_ranges(cluster)[0]} --slot 100")])
    n4.stop()
    cluster.start(n4)
    lead_all(cluster, n4)
    findings = check_ranges(cluster)
    assert values(cluster, nodes, "a") == [wrong, right, wrong], findings
    assert findings == {("no-majority", "open")}, findings

    for id in data_ranges(cluster):
        check_ranges(cluster, f"{id} --trust n2")
    assert values(cluster, nodes, "a") == [right] * 3

    # All replicas were equal since, so the copies are witnesses again.
    other = b"the balance of another account is 2000"
    cluster.redis().set("a", other)
    assert check_ranges(cluster) == set()
    flip_bit(n2, other)
    assert check_ranges(cluster) == {("differs", "replaced")}
    assert values(cluster, nodes, "a") == [other] * 3


run(check)
