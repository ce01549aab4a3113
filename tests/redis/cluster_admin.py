"""CLUSTER commands for administrators: MEET, FORGET, FAILOVER, METARAFT. Three nodes form a cluster, the fourth
waits to join it: `cluster_admin.py HOST:PORT HOST:PORT HOST:PORT HOST:PORT GRPC`. GRPC is the address at which
other stores reach the fourth node."""

import sys

import redis

from steps import order, until

NODES = [(host, int(port)) for host, port in (a.rsplit(":", 1) for a in sys.argv[1:5])]
GRPC = sys.argv[5]


def connect(n):
    host, port = NODES[n]
    return redis.Redis(host, port, decode_responses=True, protocol=3)


def refused(r, *command):
    try:
        reply = r.execute_command(*command)
    except redis.RedisError as error:
        return str(error)
    raise AssertionError(f"{command} was answered by {reply}")


def members(r):
    return {m["name"]: m for m in r.execute_command("CLUSTER METARAFT MEMBERS")}


first, second = connect(0), connect(1)
status = first.execute_command("CLUSTER METARAFT STATUS")
assert status["voters"] == 3 and status["learners"] == 0 and status["term"] > 0, status
group = members(second)
assert set(group) == {"n1", "n2", "n3"}
assert [m["name"] for m in group.values() if m["leader"]] == [status["leader-name"]]
assert all(m["role"] == "voter" and m["address"] for m in group.values())

# MEET adds a waiting store by its Redis address. Repeating it changes nothing.
until("n1 knows all", lambda: len(first.cluster("NODES")) == 3)
host, port = NODES[3]
assert "no RangeKV store answers" in refused(first, "CLUSTER", "MEET", host, 1)
assert "--join" in refused(first, "CLUSTER", "MEET", host, 1)
for _ in range(2):
    assert first.execute_command("CLUSTER", "MEET", host, port) == "OK"
for n in range(4):
    until(f"n{n + 1} knows all", lambda: len(connect(n).cluster("NODES")) == 4)
fourth = connect(3)
assert fourth.set("by-the-fourth", 1) and first.get("by-the-fourth") == "1"

# The store becomes a learner of the placement driver's group, then a voter. Each of its names works.
order("MANUAL")
node_id = fourth.execute_command("CLUSTER", "MYID")
assert "registered at" in refused(first, "CLUSTER METARAFT ADDLEARNER", "n4", "10.0.0.1:1")
until("learner", lambda: first.execute_command("CLUSTER METARAFT ADDLEARNER", "n4", GRPC) == "OK")
assert members(first)["n4"]["role"] == "learner"
until("voter", lambda: second.execute_command("CLUSTER METARAFT PROMOTE", node_id) == "OK")
assert members(first)["n4"]["role"] == "voter"
until("gone", lambda: second.execute_command("CLUSTER METARAFT REMOVE", "n4") == "OK")
assert set(members(first)) == {"n1", "n2", "n3"}

# FAILOVER takes every leadership that the store can have. Replicas still move to the new node meanwhile.
mine = second.execute_command("CLUSTER", "MYID")


def leads_what_it_holds():
    try:
        assert second.execute_command("CLUSTER", "FAILOVER") == "OK"
    except redis.ResponseError as error:
        # As in Redis, a master refuses. This one may lead all by chance, or since the last attempt.
        assert "this store leads all ranges" in str(error), str(error)
    return not [
        entry
        for entry in second.execute_command("CLUSTER", "SLOTS")
        if entry[2][2] != mine and mine in [replica[2] for replica in entry[3:]]
    ]


until("leading all that it holds", leads_what_it_holds)
assert "TAKEOVER" in refused(second, "CLUSTER FAILOVER TAKEOVER")

# FORGET refuses a store that is up, and removes one that is down.
until("refused", lambda: "drain it first" in refused(first, "CLUSTER", "FORGET", node_id))
assert "can't forget myself" in refused(fourth, "CLUSTER", "FORGET", node_id)
assert "Unknown node" in refused(first, "CLUSTER", "FORGET", "0" * 40)
order("KILL", 3)


def forgotten():
    try:
        return first.execute_command("CLUSTER", "FORGET", node_id) == "OK"
    except redis.ResponseError as error:
        # An earlier attempt may have succeeded although it reported an error.
        if "Unknown node" in str(error):
            return True
        raise


until("forgotten", forgotten)
until("three are left", lambda: len(second.cluster("NODES")) == 3)
until("ok", lambda: second.cluster("INFO")["cluster_state"] == "ok")
