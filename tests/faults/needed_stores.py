"""No command takes a store from a range that needs it for its majority, unless it is forced."""

import signal
import sys
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("backup", "grpc")]

from clusters import Cluster, rangekv, run, until  # noqa: E402
from reflection import Client  # noqa: E402

NOT_YET = 5


def whole_range(cluster):
    """The data range, once it has three voters that keep up."""
    def is_whole():
        data = cluster.ask("ctl range list")[-1]
        return data["leader"] and [(it["role"], it["lagging"]) for it in data["replicas"]] == [("voter", False)] * 3 and data
    return until("the range has three voters", is_whole)


def members(cluster):
    """The range's id, its leader and its followers. The last one does not lead the placement driver."""
    nodes = {store["id"]: node for store in cluster.ask("ctl store list") for node in cluster.nodes if node.name == store["name"]}
    data, driver = whole_range(cluster), cluster.ask("ctl range list")[0]["leader"]
    followers = sorted((it["store"] for it in data["replicas"] if it["store"] != data["leader"]), key=lambda store: store != driver)
    cluster.endpoints = nodes[data["leader"]].address()
    return data["id"], nodes[data["leader"]], *(nodes[store] for store in followers)


def a_store_has_just_failed(cluster):
    """The placement driver still takes it for healthy."""
    _, _, healthy, failing = members(cluster)
    failing.process.send_signal(signal.SIGSTOP)
    rangekv(f"ctl store can-stop {healthy.name}", NOT_YET, RANGEKV_ENDPOINTS=cluster.endpoints)
    failing.process.send_signal(signal.SIGCONT)

    group, leader, healthy, failing = members(cluster)
    admin = Client(leader.address())
    failing.process.send_signal(signal.SIGSTOP)
    admin.call("RaftAdmin/RemoveServer", {"groupId": group, "id": healthy.name})
    assert len(admin.call("RaftAdmin/GetConfiguration", {"groupId": group})["servers"]) == 3
    assert cluster.redis(cluster.nodes.index(leader)).set("key", "value")
    return leader, healthy, failing


def refusal(cluster, node):
    """Why a store that counts as down is not removed."""
    def is_down():
        return {it["name"]: it["state"] for it in cluster.ask("ctl store list")}[node.name] == "down"

    def is_decided():
        said = cluster.ask(f"ctl store remove {node.name}", 1)
        return "is not removed" in said and said
    until(f"{node.name} is down", is_down)
    cluster.ask(f"ctl store remove {node.name}", 1)
    return until(f"the removal of {node.name} is refused for the range's sake", is_decided)


def check():
    cluster = Cluster("n", 5, ranges=1)
    for setting in "replica-balance off", "leader-balance off", "range-split off", "replication-factor 3":
        until("a setting is changed", lambda: cluster.ask(f"ctl config set {setting}"))
    whole_range(cluster)
    cluster.ask("ctl config set replica-repair off")
    leader, second, third = a_store_has_just_failed(cluster)

    cluster.ask("ctl config set store-silent-after 2000")
    third.kill()
    second.kill()
    for node in second, third:
        said = refusal(cluster, node)
        assert "without a majority" in said and "--force" in said, said

    # With one of them back, the other one can be spared.
    cluster.start(second)
    assert cluster.redis(cluster.nodes.index(leader)).get("key") == b"value"

    def remove():
        # The operator of RemoveServer still counts on the store.
        for operator in cluster.ask("ctl operators list"):
            cluster.ask(f"ctl operators cancel {operator['id']}")
        return cluster.ask(f"ctl store remove {third.name}")
    removed = until("a store that no range needs is removed", remove)
    assert "are lost" not in str(removed), removed

    second.kill()
    refusal(cluster, second)
    removed = cluster.ask(f"ctl store remove {second.name} --force")
    assert removed["state"] == "removed" and "are lost" in removed["troubles"][-1], removed


run(check)
