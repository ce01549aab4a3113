"""The commands of a rolling upgrade in docs/guides/upgrade.md, under a load that checks its history. It begins with the
binary of `--previous`. Without that it is a rolling restart: tests/upgrade tests the upgrade from the last release.
"""

import json
import pathlib
import re
import struct
import zlib

from drill import Drill as Base
from drill import Skip, only_with
from lab import TIME_BUDGET
from load import Load
from typed import grpc, http, settle, type_, until


# Leaders move before a node stops, so these errors should not occur either. But on a shared machine, which may lose
# its processors for seconds, elections happen by themselves.
RETRYABLE = ("connect", "no reply", "UNKNOWN", "CLUSTERDOWN", "TRYAGAIN")


def only_retryable(load):
    strange = {kind: n for kind, n in load.errors.items() if not kind.startswith(RETRYABLE)}
    assert not strange, f"errors that no client expects: {strange}"


def newer_file(text):
    """A small file (a line naming its format, JSON, a checksum) as a later version might write it."""
    body = text[:text.rindex(b"crc32 ")]
    head, rest = body.split(b"\n", 1)
    body = head.rsplit(b" ", 1)[0] + b" 99\n" + rest
    return body + b"crc32 %08x\n" % zlib.crc32(body)


def older_identity(text):
    """The file IDENTITY as a node of cluster version 7 wrote it."""
    head, rest = text[:text.rindex(b"crc32 ")].split(b"\n", 1)
    rest, count = re.subn(rb'"cluster_version":\d+', b'"cluster_version":7', rest)
    assert count == 1, text
    body = head.rsplit(b" ", 1)[0] + b" 7\n" + rest
    return body + b"crc32 %08x\n" % zlib.crc32(body)


def newer_segment(log):
    """A segment of the raft log whose header says version 2."""
    head = log[:7] + b"\x02" + log[8:24]
    return head + struct.pack("<I", zlib.crc32(head)) + log[28:]


class Drill(Base):
    def setup(self):
        for n in range(1, 4):
            self.host(f"u{n}", 150 + n)
        self.members = ",".join(f"{host.name}={host.grpc}" for host in self.hosts)
        previous = self.options.previous
        self.old = self.lab.prepare(pathlib.Path(previous).resolve(), "previous") if previous else None
        self.first_version = None
        for host in self.hosts:
            host.run(self.argv(host), image=self.old)

    def argv(self, host):
        first = ["--bootstrap", "--bootstrap-members", self.members] if host is self.hosts[0] else []
        return ["/app", "--id", host.name, "--address", host.grpc, "--data-dir", host.data, *first]

    def test_U1_one_node_after_the_other_under_load(self):
        settle(self.hosts)
        until("the cluster has its version", lambda: self.version()[0] > 0)
        before = self.first_version = self.version()[0]
        with Load(self.hosts) as load:
            load.wait_for()
            for host in self.hosts:
                assert self.version()[0] == before, "an old node is left"
                type_(f"rangekv ctl --endpoints {host.grpc} store can-stop {host.name} --wait={TIME_BUDGET}s", timeout=2 * TIME_BUDGET)
                status, seconds = host.stop()
                assert status == 0, (host, status)
                host.replace(self.argv(host))
                type_(f"until curl -fsS http://{host.ip}:8080/ready; do sleep 0.2; done")
                until("nothing lags", lambda: type_(
                    f"rangekv ctl --endpoints {host.grpc} --json status | jq .ranges_under_replicated") == "0")
                settle([host], keys=8)
            until("nothing holds the cluster's version back", lambda: self.version()[1] == 0)
            assert self.version()[0] == before, "the upgrade has finalized itself"
            type_(f"rangekv ctl --endpoints {self.hosts[0].grpc} upgrade finalize --wait={TIME_BUDGET}s", timeout=2 * TIME_BUDGET)
            assert self.version()[0] >= 13
            load.wait_for()
            gap = load.mark()
        print(f"    cluster version {before}, then {self.version()[0]}; "
              f"longest without a success {gap:.2f} s; {load.verdict()}")
        only_retryable(load)
        assert all(grpc(host, "RaftAdmin/Leader") for host in self.hosts)

    def test_U2_a_node_is_added_emptied_and_removed_under_load(self):
        one = self.hosts[0]
        ctl = f"rangekv ctl --endpoints {one.grpc},{self.hosts[1].grpc}"
        with Load(self.hosts) as load:
            four = self.host("u4", 154)
            four.run(["/app", "--id", "u4", "--address", four.grpc, "--data-dir", four.data, "--join",
                      f"{one.grpc},{self.hosts[1].grpc}"])
            until("it holds replicas", lambda: self.held("u4") > 0)
            type_(f"{ctl} store drain u4 --wait && {ctl} store remove u4", timeout=2 * TIME_BUDGET)
            assert self.held("u4") == 0
        print(f"    longest without a success {load.mark():.2f} s; {load.verdict()}")
        only_retryable(load)
        assert "u4" not in [node["name"] for node in http(one, "/cluster")[1]["nodes"]]

    def test_U3_a_newer_or_older_format_is_refused(self):
        host = self.hosts[2]
        segment = max((host.disk / "log").glob("*.log"))
        for path, change, said in ((host.disk / "IDENTITY", newer_file, "is closed to programs that don't support cluster version 99"),
                                   (host.disk / "IDENTITY", older_identity, "has cluster version 7, and this program needs version"),
                                   (segment, newer_segment, "has format 2, which this version does not know")):
            host.stop()
            # The node is stopped. Everything that it writes from here on is lost when `kept` is written back.
            kept = path.read_bytes()
            path.write_bytes(change(kept))
            host.start()
            until(f"{path.name} is refused", lambda said=said: said in host.logs())
            # The node has exited. A container would be restarted until it is stopped.
            host.stop()
            path.write_bytes(kept)
            host.start()
            settle([host], keys=8)

    @only_with("previous")
    def test_U4_the_version_before_does_not_start_on_an_upgraded_directory(self):
        if self.first_version == self.version()[0]:
            raise Skip("the previous binary has the same cluster version, and may go on using the directory")
        host = self.hosts[2]
        host.stop()
        host.replace(self.argv(host), image=self.old)
        until("it is refused", lambda: "is closed to programs that don't support cluster version" in host.logs())
        host.stop()
        host.replace(self.argv(host))
        settle([host], keys=8)

    def version(self):
        """The cluster's version, and the number of stores that hold it back."""
        status = json.loads(type_(f"rangekv ctl --endpoints {self.hosts[0].grpc},{self.hosts[1].grpc} --json status"))
        return status["cluster_version"], len(status["version_held_back"])

    def held(self, name):
        """Number of replicas on a store."""
        stats = http(self.hosts[0], "/partitions/stats")[1]["nodes"]
        return sum(node["partitions"] for node in stats if node["name"] == name)
