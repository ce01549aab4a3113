"""A green backup can be restored: after a rollback of all disks, damage, a dropped key, a jump of all clocks, and a lost flag."""

import json
import os
import shutil
import subprocess
import time
from pathlib import Path

from clusters import BINARY, TIME_BUDGET, Cluster, run, until

ARCHIVE = "--from archive --backup-key keys"
OLD_KEY, NEW_KEY = "1" * 32, "2" * 32


class Backed(Cluster):
    """Only the last node has a target. All clocks follow the file `clock`."""

    def start(self, node, flags="", has_target=True):
        [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
        self.environment = {"LD_PRELOAD": str(library), "FAKETIME_TIMESTAMP_FILE": str(Path("clock").resolve()), "FAKETIME_CACHE_DURATION": "1",
                            "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        super().start(node, flags + " --backup-to archive --backup-key keys" * (has_target and node is self.nodes[-1]))

    def restart_last(self, **how):
        self.nodes[-1].kill()
        self.start(self.nodes[-1], **how)

    def windows(self):
        return self.ask(f"backup list {ARCHIVE}")["windows"]

    def checks(self):
        return {check["name"] for check in self.ask("ctl status")["checks"]}

    def restored(self, flags=""):
        self.ask(f"restore {ARCHIVE} --database 0 --as 9 {flags}")
        keys = set(self.redis(db=9).keys())
        self.redis(db=9).flushdb()
        return keys

    def recovers_from(self, words):
        until(f"the status says '{words}'", lambda: words in (self.backup()["incident"] or "") and "backup-incident" in self.checks())
        # Another node may answer next, with a status from before the incident.
        until("a new full backup is verified", lambda: words in ((it := self.backup())["incident"] or "") and not it["trouble"] and it["proven_percent"] == 100)
        self.wait_for_point()
        assert self.restored() == set(self.redis().keys())
        assert self.ask(f"backup verify --deep --scratch . {ARCHIVE}")["deep"]["checksums"]


def write(cluster, name, count):
    for n in range(count):
        until("a key is written", lambda: cluster.redis().set(f"{name}-{n}", n))


def set_clocks(offset):
    Path("next").write_text(offset)
    os.rename("next", "clock")


def rollback(cluster):
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        subprocess.run(["cp", "-a", "--sparse=always", node.dir, f"{node.dir}.copy"], check=True)
        cluster.start(node)
    write(cluster, "undone", 40)
    cluster.wait_for_point()
    before, last = set(cluster.redis().keys()), cluster.windows()[-1]["last"]
    assert not cluster.backup()["incident"], "a restart is no fork"
    for node in cluster.nodes:
        node.kill()
        shutil.rmtree(node.dir)
        os.rename(f"{node.dir}.copy", node.dir)
    for node in cluster.nodes[:2]:
        cluster.start(node)
    write(cluster, "kept", 400)
    cluster.start(cluster.nodes[2])
    cluster.recovers_from("another timeline")
    assert {it["history"] for it in cluster.windows()} == {1, 2} and cluster.restored(f"--at {last}") == before


def damage(cluster):
    cluster.wait_for_point()
    damaged = sorted(Path("archive").glob("0*"))[-2]
    damaged.write_bytes(b"")
    cluster.recovers_from(f"object {damaged.name}")
    for window in cluster.windows():
        assert cluster.restored(f"--at {window['last']}")


def dropped_key(cluster):
    Path("keys").write_text(f"{NEW_KEY}\n{OLD_KEY}\n")
    cluster.restart_last()
    cluster.wait_for_point()
    assert len(cluster.windows()[-1]["keys"]) == 2
    Path("keys").write_text(NEW_KEY)
    assert "is encrypted with the key" in cluster.ask(f"backup list {ARCHIVE}", 1)
    cluster.restart_last()
    cluster.recovers_from("is encrypted")
    assert [len(it["keys"]) for it in cluster.windows()] == [1]


def clock_jump(cluster):
    set_clocks("+30d")
    until("points are dated ahead", lambda: cluster.redis().save() and cluster.windows()[-1]["last_ms"] > 1000 * (time.time() + 86_400))
    time.sleep(4)
    in_gap = time.time()
    set_clocks("+0")
    until("points have true dates", lambda: cluster.redis().save() and cluster.backup()["newest_ms"] < 1000 * time.time())
    write(cluster, "later", 1)
    cluster.wait_for_point()
    assert b"later-0" in cluster.restored(f"--at {cluster.windows()[-1]['last']}") and Path("archive/000000000001").exists()
    words = f"restore {ARCHIVE} --database 0 --as 8 --at @{in_gap:.3f} --endpoints {cluster.endpoints}".split()
    assert "lies in a gap" in subprocess.run([BINARY, *words], capture_output=True, text=True, timeout=TIME_BUDGET, check=True).stderr


def prune(cluster):
    point_ms = cluster.ask("backup create")["point_ms"]
    assert not cluster.ask(f"backup prune --keep 1d {ARCHIVE}")["removed"]["objects"]
    until("the old points are removed", lambda: len(cluster.ask(f"backup prune --keep 1s {ARCHIVE}")["windows"]) == 1)
    assert cluster.windows()[0]["first_ms"] <= point_ms and cluster.restored() == set(cluster.redis().keys())


def lost_flag(cluster):
    cluster.restart_last(has_target=False)
    until("the cluster misses its backup", lambda: "without --backup-to" in (cluster.backup()["trouble"] or "") and "backup-failing" in cluster.checks())
    assert json.loads(cluster.nodes[0].http("status", "GET /metrics")[1])["rangekv_backup_age_seconds"]["samples"]
    cluster.ask("backup reset")
    until("the backup has ended", lambda: "no-backup" in cluster.checks())


def check():
    Path("keys").write_text(OLD_KEY)
    set_clocks("+0")
    cluster = Backed("a", 3)
    write(cluster, "first", 10)
    cluster.wait_for_point()
    for step in rollback, damage, dropped_key, clock_jump, prune, lost_flag:
        began = time.monotonic()
        step(cluster)
        print(f"{step.__name__}: {time.monotonic() - began:.1f} s")


run(check)
