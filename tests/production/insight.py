"""Zones, the election timeout, the timeline, hot keys and the report, on one cluster of five stores."""

import json
import re
import signal
import subprocess
import sys
import tarfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import Clients, Cluster, create_table, rangekv, run, until  # noqa: E402

ZONES = {"n1": "a", "n2": "a", "n3": "a", "n4": "b", "n5": "c"}


class Zoned(Cluster):
    def start(self, node, flags=""):
        super().start(node, f"--zone {ZONES[node.name]} {flags}")

    def text(self, words):
        return rangekv(words, RANGEKV_ENDPOINTS=self.endpoints)

    def leader_zones(self):
        return {ZONES.get(f"n{it['leader']}") for it in self.ask("ctl range list")[1:]}


def get(node, path):
    status, body = node.http("status", f"GET {path}")
    assert status == 200, body
    return json.loads(body)


def zones(cluster):
    assert '"a/b"' in rangekv("start --zone a/b", 2)
    until("all zones are known", lambda: [it["zone"] for it in cluster.ask("ctl status")["stores"]] == list(ZONES.values()))
    assert '"d"' in cluster.ask("ctl config set leader-zone d", 1) and cluster.ask("ctl config get leader-zone")["value"] == ""
    until("the status warns", lambda: "the loss of zone a would stop 6 of 6 ranges: replication-factor" in cluster.text("ctl status"))
    assert "The loss of zone a would stop it" in cluster.text("ctl why 2")

    for setting in "replication-factor 3", "placement-replicas 3", "leader-zone b":
        cluster.ask(f"ctl config set {setting}")
    until("all ranges are spread", lambda: all(len(it["replicas"]) == 3 for it in cluster.ask("ctl range list")) and not cluster.ask("ctl status")["zone_warnings"])
    until("zone b leads", lambda: cluster.leader_zones() == {"b"})
    assert all(part in cluster.text("ctl why 2") for part in ["It survives the loss of any one zone", "its leader is n4 in b"])

    client = cluster.redis(3)
    client.mset({n: n for n in range(100)})
    for node in cluster.nodes[:3]:
        node.kill()
    until("two stores of five serve", lambda: client.incr("counter") and client.exists(*range(100)) == 100)
    until("and change settings", lambda: cluster.ask("ctl config set leader-zone default"))
    for node in cluster.nodes[:3]:
        cluster.start(node)
    for n in range(3):
        until("the zone is back", lambda: cluster.redis(n).exists(*range(100)) == 100)


def hot_keys(cluster):
    client, dynamo = cluster.redis(), cluster.dynamo()
    create_table(dynamo, "orders")
    client.rpush("backlog", *["x" * 1000] * 500)
    client.set("gone", "x" * 2_000_000)
    client.delete("gone")
    client.set("hot", "a secret value")

    def load():
        with client.pipeline(transaction=False) as batch:
            for _ in range(200):
                batch.get("hot").get("hot").get("hot").incr("warm")
            batch.execute()

    def transfer():
        cluster.redis(1).pipeline().incr("from").incr("to").incr("fee").incr("log").execute()

    def shown():
        # So large a write is always sampled. A slow machine would not make a thousand small ones in a minute.
        dynamo.put_item(TableName="orders", Item={"id": {"N": "7"}, "v": {"S": "x" * 300_000}})
        keys = cluster.ask("ctl hot-keys")
        hottest, heaviest = ([(it["place"], it["key"]) for it in keys[name]] for name in ("hottest", "most_bytes"))
        return hottest[:2] == [("database 0", "hot"), ("database 0", "warm")] and ("table orders", '{"id":{"N":"7"}}') in heaviest and keys["waited_for"]

    def is_found_by_redis_cli():
        """It asks the key's present leader, which may be new."""
        said = subprocess.check_output(["redis-cli", "-u", f"redis://{cluster.nodes[2].address('Redis')}", "--hotkeys"], text=True)
        return re.search(r'summary[^:]*: \d+\s+keyname: "?hot', said)

    def is_in_text_and_on_the_page():
        hottest = get(cluster.nodes[4], "/hot-keys")["hottest"]
        return "hot" in cluster.text("ctl hot-keys") and [it["key"] for it in hottest[:1]] == ["hot"]

    # Leaders still move, and a new one has samples only if the load goes on.
    with Clients(load, transfer, transfer):
        waited = until("the hot keys show", shown)
        until("redis-cli finds the hottest", is_found_by_redis_cli)
        until("the text and the page show the hottest", is_in_text_and_on_the_page)
    assert {it["key"] for it in waited} & {"from", "to", "fee", "log"}, waited
    largest = cluster.ask("ctl hot-keys --largest")["largest"][0]
    assert largest["key"] == "backlog" and 500_000 < largest["size_bytes"] < 600_000, largest


def timeline(cluster):
    """It has what all stores have done, also at a store that has restarted since."""
    for typed in "149ms", "11s", "soon":
        assert f'"{typed}"' in cluster.ask(f"ctl config set election-timeout {typed}", 1)
    # Only a leader notes a split, so it must stay for a second.
    for scheduler in "leader-balance", "hot-leader-spread", "range-gather", "slow-store-relief":
        cluster.ask(f"ctl config set {scheduler} off")
    until("the split", lambda: cluster.ask("ctl range split --key hot"))

    def has(*kinds, node=cluster.nodes[0]):
        periods = get(node, "/timeline")["periods"]
        reads = sum(heat[0] for it in periods for heat in it["heat"].values())
        return set(kinds) <= {kind for it in periods for kind in it["events"]} and reads > 0 and sum(it["requests"] for it in periods) > 0

    cluster.ask("ctl config set election-timeout 10s")
    until("the split shows", lambda: has("split", "move", "transfer") and all(has("split", node=it) for it in cluster.nodes))
    cluster.ask("ctl config set election-timeout 300ms")
    victim = next(node for node in cluster.nodes[1:] if any(f"n{it['leader']}" == node.name for it in cluster.ask("ctl range list")))
    victim.process.send_signal(signal.SIGSTOP)
    until("the others serve", lambda: cluster.redis().exists(*range(100)) == 100)
    victim.kill()
    until("the timeout is reset", lambda: cluster.ask("ctl config set election-timeout default"))

    cluster.redis().config_set("requirepass", "a secret password")

    def report():
        """Only the placement driver's leader has the settings, and the short timeout may have caused another election."""
        answer = cluster.ask("ctl report out.tar.gz")
        with tarfile.open("out.tar.gz") as archive:
            files = {it.name.split("/", 1)[1]: archive.extractfile(it).read().decode() for it in archive}
        return "no-placement-driver" not in files["status.txt"] and (answer, files)

    answer, files = until("a report with a leader", report)
    assert len(answer["missing"]) == 1 and f"{victim.name[1]}-{victim.name}/error.txt" in files, answer
    assert "zones" in files["status.txt"] and "election-timeout" in files["settings.txt"] and json.loads(files["timeline.json"])["periods"]
    assert "FACTS" in files["history.txt"] and json.loads(files["history.json"])
    assert "started" in files["1-n1/log.txt"] and "rangekv_evicted_keys_total" in files["1-n1/metrics.txt"]
    assert not any("a secret" in text for text in files.values())
    assert "nowhere/out" in cluster.ask("ctl report nowhere/out", 1)

    cluster.start(victim)
    until("the restarted store knows it all", lambda: has("split", "election", node=victim))
    assert "table orders, quarter" in str(get(victim, "/timeline")["bands"]) and "split {" in cluster.text("ctl timeline")


def main():
    cluster = Zoned("n", 5)
    for part in zones, hot_keys, timeline:
        print(part.__name__)
        part(cluster)


run(main)
