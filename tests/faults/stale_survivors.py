"""`ctl recover` does not count a survivor as a member if its replica has been moved away."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import Cluster, Node, rangekv, run, until  # noqa: E402

KEYS = {f"key:{n}".encode(): str(n).encode() for n in range(100)}


def begin(name):
    """Three stores with a data range, and an empty fourth one."""
    cluster = Cluster(name, 3, ranges=1)
    for setting in "replica-balance off", "range-split off", "range-merge off":
        until("a setting is changed", lambda: cluster.ask(f"ctl config set {setting}"))
    cluster.join(Node(f"{name}4"))
    cluster.endpoints = cluster.nodes[0].address()
    return cluster


def move(cluster, old, new):
    """Moves the replicas of all data ranges."""
    for it in until("the ranges are known", lambda: cluster.ask("ctl range list")[1:]):
        until("a replica is moved", lambda: cluster.ask(f"ctl range move {it['id']} {old.name} {new.name}"))


def recover(cluster, survivors):
    """Recovers the cluster from stores that don't run, and checks its keys. Returns the plan's text."""
    for node in survivors:
        Path(f"{node.name}.json").write_text(rangekv(f"ctl recover survey --data-dir {node.dir}"))
    surveys = " ".join(f"{node.name}.json" for node in survivors)
    lost = ",".join(node.name for node in cluster.nodes if node not in survivors)
    plan = rangekv(f"ctl recover plan {surveys} --lost {lost} --out plan.json")
    print(plan)
    assert "LOST ITS MAJORITY" in plan and "can't be recovered" not in plan
    for node in survivors:
        rangekv(f"ctl recover apply --data-dir {node.dir} --plan plan.json --yes-i-accept-data-loss")
    for node in survivors:
        cluster.start(node)
    for node in survivors:
        client = cluster.redis(cluster.nodes.index(node))
        assert until("the keys are served", lambda: client.mget(KEYS)) == list(KEYS.values())
        assert client.mset(KEYS)
    for node in survivors:
        node.kill()


def away_during_a_split_and_a_move():
    cluster = begin("a")
    n1, n2, n3, n4 = cluster.nodes
    n3.kill()
    until("the range is split", lambda: cluster.ask("ctl range split --key key:7"))
    move(cluster, n3, n4)
    # Without n4, no write is acknowledged before n1 has it.
    n4.kill()
    cluster.redis().mset(KEYS)
    n2.kill()
    n1.stop()
    recover(cluster, [n1, n3])


def the_only_survivor_has_just_been_removed():
    # The kill must come before the store deletes its replica. Afterwards nobody holds the keys, and the plan says so.
    for name in "bcdefghijk":
        cluster = begin(name)
        n1, n2, n3, n4 = cluster.nodes
        cluster.redis().mset(KEYS)
        move(cluster, n3, n4)
        for node in n3, n1, n2, n4:
            node.kill()
        if "replica removed" not in n3.log():
            return recover(cluster, [n3])
    raise AssertionError("the kill was always too late")


def check():
    away_during_a_split_and_a_move()
    the_only_survivor_has_just_been_removed()


run(check)
