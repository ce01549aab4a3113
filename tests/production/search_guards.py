"""Hostile searches, schemas and JSON paths end no store, cause no election, and hold up no other user.

    search_guards.py BINARY [PART ...]

Each part has three new stores of 1.5 GiB. The kernel enforces that if control groups can be made. Otherwise the peak is checked afterwards.
"""

import concurrent.futures
import contextlib
import json
import os
import sys
import time
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[2] / "deploy/bench")]

import resp  # noqa: E402
from lab import Failure, Lab  # noqa: E402
from texts import VOCABULARY, texts_of  # noqa: E402

MEMORY_MIB = 1536
# The most that a cheap command may take, and that work may outlast its TIMEOUT or its client. It allows for a busy machine.
PROMPT_SECONDS = 5
SLOW_PATH = "$..[?$..[?$..[?@.x]]]"
SLOW_SEARCH = ["FT.SEARCH", "slow", "*", "RETURN", 300, *(word for n in range(100) for word in (SLOW_PATH, "AS", f"p{n}"))]
SLOW_AGGREGATION = ["FT.AGGREGATE", "slow", "*", "LOAD", *SLOW_SEARCH[4:]]
TENFOLD = "[0,0,0,0,0,0,0,0,0,0]"


def connect(cluster, user, n=0):
    client = resp.Connection(cluster.addresses[n % len(cluster.addresses)])
    cluster.wait("the node knows the user", lambda: client.exchange(resp.encode("AUTH", user, "word"), 1)[0] == [b"OK"])
    return client


def attack(cluster, *words, clients=1):
    """Sends a command on several connections at once. Each must get a reply, which may be an error. Returns the first."""
    def send(n):
        with connect(cluster, "hostile", n) as client:
            client.socket.settimeout(2 * resp.TIMEOUT)
            return client.exchange(resp.encode(*words), 1)[0][0]

    print(f"  {clients} × {' '.join(map(str, words)):.90}", end=": ", flush=True)
    began = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(clients) as pool:
        reply, *_ = pool.map(send, range(clients))
    print(f"{reply!r:.120} after {time.monotonic() - began:.1f} s")
    return reply


@contextlib.contextmanager
def flood(cluster, words, clients):
    """Keeps the stores busy with a command from each client. The clients leave at the end of the `with` block."""
    with contextlib.ExitStack() as connections:
        for n in range(clients):
            connections.enter_context(connect(cluster, "hostile", n)).socket.sendall(resp.encode(*words))
        time.sleep(1)
        assert cluster.busy_cores() > 0.2, f"{words[0]} is too cheap for this test"
        yield


@contextlib.contextmanager
def promptly(what):
    began = time.monotonic()
    yield
    seconds = time.monotonic() - began
    print(f"  {what}: {seconds:.2f} s")
    assert seconds < PROMPT_SECONDS, what


def count(client, index, query="*"):
    return client.ask("FT.SEARCH", index, query, "LIMIT", 0, 0)[0]


def elections(cluster):
    return [store.metric("rangekv_leaders_elected_total") for store in cluster.nodes]


def create_slow_index(client):
    client.ask(*"FT.CREATE slow ON JSON PREFIX 1 slow: SCHEMA $.n AS n NUMERIC".split())
    for n in range(10):
        client.ask("JSON.SET", f"slow:{n}", "$", json.dumps({"n": n, "list": [{"y": it} for it in range(200)]}))
    assert count(client, "slow") == 10


def stemmer(cluster, client):
    client.ask(*"FT.CREATE el LANGUAGE greek SCHEMA t TEXT".split())
    client.ask("HSET", "k", "t", "αντίθετε")
    client.ask("HSET", "plain", "t", "θάλασσα")
    assert count(client, "el", "θάλασσα") == 1
    attack(cluster, "FT.SEARCH", "el", "αντίθετε", "HIGHLIGHT", "SUMMARIZE", clients=3)
    attack(cluster, "FT.EXPLAIN", "el", "αντίθετε")


def aggregations(cluster, client):
    def aggregate(steps, clients=1):
        attack(cluster, *f"FT.AGGREGATE lists * TIMEOUT 10000 LOAD 2 @short @long {steps}".split(), clients=clients)

    client.ask(*"FT.CREATE lists SCHEMA n NUMERIC".split())
    client.ask("HSET", "k", "n", 1, "short", ",".join(map(str, range(100))), "long", ",".join(map(str, range(10_000))))
    lists = "APPLY split(@short) AS a APPLY split(@short) AS b APPLY split(@long) AS c APPLY split(@long) AS d"
    for clients in 1, 9:
        aggregate(f"{lists} GROUPBY 2 @a @b REDUCE FIRST_VALUE 1 @c AS e LIMIT 0 1", clients)
    for reducer in "TOLIST 1 @c", "COUNT_DISTINCT 1 @c", "RANDOM_SAMPLE 2 @c 1000":
        aggregate(f"{lists} GROUPBY 2 @a @b REDUCE {reducer} AS e LIMIT 0 1")
    aggregate(f"{lists} GROUPBY 2 @a @b REDUCE FIRST_VALUE 1 @c AS e WITHCURSOR COUNT 1")
    aggregate(f"{lists} GROUPBY 4 @a @b @c @d REDUCE COUNT 0 AS e LIMIT 0 1")
    aggregate("APPLY @long AS s0 " + " ".join(f'APPLY format("%s%s",@s{n},@s{n}) AS s{n + 1}' for n in range(30)))


def paths(cluster, client):
    for depth in 4, 9:
        index, path = f"deep{depth}", "$" + TENFOLD * depth
        for key, value in ("large", " ".join(VOCABULARY)[:12_000]), ("empty", ""):
            client.ask("JSON.SET", f"{index}:{key}", "$", "[" * depth + json.dumps(value) + "]" * depth)
        client.ask("JSON.SET", f"{index}:plain", "$", '{"n":1}')
        client.ask(*f"FT.CREATE {index} ON JSON PREFIX 1 {index}: SCHEMA {path} AS t TEXT {path} AS g TAG $.n AS n NUMERIC".split())
        assert count(client, index, "@n:[1 1]") == 1
    client.ask(*"FT.CREATE all ON JSON PREFIX 1 deep9: SCHEMA $.n AS n NUMERIC".split())
    for path in "$" + TENFOLD * 6, "$" + TENFOLD * 9:
        attack(cluster, "FT.SEARCH", "all", "*", "RETURN", 1, path, "DIALECT", 3, "TIMEOUT", 10_000, clients=3)
        attack(cluster, "JSON.GET", "deep9:large", path, clients=3)
    create_slow_index(client)
    client.ask(*f"FT.CREATE slower ON JSON PREFIX 1 slow: SCHEMA $..[?{SLOW_PATH}] AS g TAG".split())
    attack(cluster, "FT.SEARCH", "slower", "*", "NOCONTENT")


def english(cluster, client):
    commands = [("HSET", n, "t", text) for n, text in enumerate(texts_of(171 * 10**6))]
    client.ask(*"FT.CREATE texts SCHEMA t TEXT".split())
    for first in range(0, len(commands), 200):
        client.pipeline(commands[first:first + 200])
    cluster.wait_until_idle(300)
    assert count(client, "texts") == len(commands)
    for store in cluster.nodes:
        assert store.metric("rangekv_search_memory_bytes") <= 171 * 10**6 / 2
    for query in "w'*a*'", "|".join(f"%%%{it}%%%" for it in VOCABULARY[100:600]):
        attack(cluster, "FT.SEARCH", "texts", query, "NOCONTENT", "DIALECT", 2, "TIMEOUT", 3_000, clients=6)
    attack(cluster, *"FT.AGGREGATE texts * TIMEOUT 10000 LOAD 1 @t GROUPBY 1 @t REDUCE TOLIST 1 @t AS all LIMIT 0 1".split(), clients=6)


def parsers(cluster, client):
    client.ask(*"FT.CREATE i ON JSON SCHEMA $.t AS t TEXT".split())
    client.ask("JSON.SET", "k", "$", '{"t":"word"}')
    for piece in "[?(@", ".a", " a", "[", "[?@.a=~'(a{99}){99}']":
        path = "$" + piece * (16_000 // len(piece)) + "["
        attack(cluster, "FT.CREATE", "bad", "ON", "JSON", "SCHEMA", path, "AS", "bad", "TAG", clients=8)
        attack(cluster, "FT.ALTER", "i", "SCHEMA", "ADD", path, "AS", "bad", "TAG", clients=8)
        attack(cluster, "JSON.SET", "k", path, 1, clients=8)
    for text in "(" * 100_000, "-" * 100_000 + "1", "1+" * 100_000 + "1", "b|" * 100_000 + "b", f"%%%{'ab' * 50_000}%%%":
        attack(cluster, "FT.SEARCH", "i", text, "DIALECT", 2, "TIMEOUT", 3_000, clients=8)
        attack(cluster, "FT.AGGREGATE", "i", "*", "TIMEOUT", 3_000, "APPLY", text, "AS", "x", clients=8)
        attack(cluster, "FT.CREATE", "filtered", "ON", "JSON", "FILTER", text, "SCHEMA", "$.t", "TAG", clients=8)


def extremes(cluster, client):
    attack(cluster, "FT.CREATE", "name", b"\xff" * 150_000_000)
    attack(cluster, "FT.CREATE", "stop", "PREFIX", 1, "stop:", "STOPWORDS", 300_000, *[""] * 300_000, "SCHEMA", "t", "TEXT")
    attack(cluster, "FT.SEARCH", "stop", "word", clients=8)
    client.exchange(resp.encode("FT.DROPINDEX", "stop"), 1)
    client.ask("JSON.SET", "zeros", "$", json.dumps([[0] * 900_000]))
    client.ask(*f"FT.CREATE zeros ON JSON PREFIX 1 zeros SCHEMA $[{','.join('0' * 30)}] AS n NUMERIC".split())
    attack(cluster, "FT.SEARCH", "zeros", "*", "NOCONTENT")
    client.ask(*"FT.CREATE long PREFIX 1 long: SCHEMA t TEXT".split())
    client.ask("HSET", "long:plain", "t", "word")
    attack(cluster, *f"FT.AGGREGATE long * LOAD 1 @t {'GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @t 1 AS t ' * 999} APPLY 1 AS t".split())
    attack(cluster, "HSET", "long:distinct", "t", " ".join(map("{:x}".format, range(6_000_000))))
    attack(cluster, "FT.SEARCH", "long", "word", "NOCONTENT")
    client.ask("DEL", "long:distinct", "zeros")
    assert count(client, "long", "word") == 1


def timeout(cluster, client):
    create_slow_index(client)
    for words in SLOW_SEARCH, SLOW_AGGREGATION:
        with promptly("the reply to TIMEOUT 200"):
            reply = attack(cluster, *words[:3], "TIMEOUT", 200, *words[3:], clients=3)
        assert isinstance(reply, resp.Error) and "Timeout" in str(reply), reply
        cluster.wait_until_idle(PROMPT_SECONDS)


def leaving(cluster, client):
    create_slow_index(client)
    for words in SLOW_SEARCH, SLOW_AGGREGATION:
        with flood(cluster, words, 6):
            print(f"  the clients of {words[0]} leave")
        cluster.wait_until_idle(PROMPT_SECONDS)


def fairness(cluster, client):
    create_slow_index(client)
    with flood(cluster, SLOW_SEARCH, 20):
        for n in range(3):
            with connect(cluster, "other", n) as other:
                # It is too slow for the Raft worker, so it needs an evaluation thread.
                with promptly("another user's script"):
                    assert other.ask("EVAL", "for i = 1, 5e6 do end return redis.call('incr', KEYS[1])", 1, "counter") == n + 1
                with promptly("another user's search"):
                    assert count(other, "slow") == 10


def check(lab, part):
    limits = {"memory_bytes": MEMORY_MIB << 20}
    try:
        lab.control_group("probe", **limits)
    except Failure:
        limits = None
    cluster = lab.cluster("guards", 3, ["--initial-ranges", 1, "--memory", f"{MEMORY_MIB}MiB"], os.path.abspath(sys.argv[1]), limits=limits)
    cluster.keep_placement()
    before = elections(cluster)
    with resp.Connection(cluster.addresses[0]) as client:
        for user in "hostile", "other":
            client.ask("ACL", "SETUSER", user, "on", ">word", "~*", "+@all", "-@dangerous")
        part(cluster, client)
    cluster.wait_until_idle()
    cluster.wait("all stores serve", cluster.serves, PROMPT_SECONDS)
    assert elections(cluster) == before, (before, elections(cluster))
    peak_mib = max(store.memory_bytes("VmHWM") for store in cluster.nodes) >> 20
    print(f"  the largest store has had {peak_mib} MiB")
    assert limits or peak_mib <= MEMORY_MIB


def main():
    parts = {it.__name__: it for it in (stemmer, aggregations, paths, english, parsers, extremes, timeout, leaving, fairness)}
    for name in sys.argv[2:] or parts:
        print(name)
        with Lab(title="search-guards") as lab:
            check(lab, parts[name])


main()
