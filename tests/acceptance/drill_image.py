"""Rows D: the image by itself, and the pods of deploy/kubernetes/rangekv.yaml."""

import json
import os
import pathlib
import re
import shutil
import subprocess

import yaml

from drill import Drill as Base
from drill import Skip, apart
from lab import DEPLOY, PATIENCE, run
from typed import http, redis, settle, type_, until


class Drill(Base):
    def image_only(self):
        if self.lab.kind != "containers":
            raise Skip("needs containers")

    @apart
    def test_D1_small_labelled_without_a_shell(self):
        self.image_only()
        about = json.loads(run("docker", "image", "inspect", self.lab.image))[0]
        # A release has what it needs of RocksDB inside the binary. A test's binary may load all of it from elsewhere.
        libraries = [pathlib.Path(path) for path in re.findall(r"=> (/\S+)", run("ldd", self.lab.binary))]
        homes = {library.parent for library in libraries if library.name.startswith("librocksdb")}
        borrowed = sum(library.stat().st_size for library in libraries if library.parent in homes)
        # The binary's own size depends on its profile. The image adds little to it, and has none of its debug information.
        stripped = self.lab.directory / "stripped"
        run("strip", "--strip-debug", "-o", stripped, self.lab.binary)
        own = stripped.stat().st_size
        stripped.unlink()
        assert about["Size"] - borrowed - own < 8 << 20 and own < 96 << 20, (about["Size"], borrowed, own)
        labels = about["Config"]["Labels"]
        assert labels["org.opencontainers.image.title"] == "RangeKV" and labels["org.opencontainers.image.licenses"], labels
        assert about["Config"]["Healthcheck"]["Test"] == ["CMD", "/app", "probe"], about["Config"]["Healthcheck"]
        version = type_("rangekv version").split()[1]
        assert labels["org.opencontainers.image.version"] == version, (labels, version)
        assert type_(f"docker run --rm {self.lab.image} /app version") == f"rangekv {version}"
        shell = type_(f"docker run --rm {self.lab.image} /bin/sh -c true", ok=False)
        assert shell.status != 0, shell

    @apart
    def test_D2_not_root_or_a_message(self):
        self.image_only()
        host = self.host("d2", 240)
        # The engine creates the volume with root as its owner.
        backups = self.lab.directory / "backups"
        host.run(["/app", "--address", f"{host.ip}:50051", "--data-dir", host.data, "--backup-to", "/backups/kv"],
                 flags=["-v", f"{backups}:/backups/kv"])
        settle([host], keys=2)
        assert {(host.disk / "LOCK").stat().st_uid, host.disk.stat().st_uid} == {65532}
        status = open(f"/proc/{host.state()['Pid']}/status").read()
        assert re.search(r"^Uid:\t65532\t65532\t65532\t65532$", status, re.M), status
        assert re.search(r"^Groups:\s*$", status, re.M), status
        until("healthy", lambda: host.state()["Health"]["Status"] == "healthy")
        for command in ["probe"], ["ctl", "store", "list"]:
            status, out = host.exec(*command)
            assert status == 0 and host.grpc in out, out
        until("a restore point", lambda: json.loads(type_(f"rangekv backup list --json --from {backups}"))["windows"])
        # A recovery runs as root, and leaves no file that the store can't write.
        host.stop()
        type_(f"rangekv ctl recover survey --data-dir {host.disk}")
        assert {path.lstat().st_uid for path in host.disk.rglob("*")} == {65532}
        self.lab.retire([host])
        self.hosts.remove(host)
        # Refused directories: one of another program, one that is read-only, and one of another user.
        foreign = self.lab.directory / "foreign"
        foreign.mkdir()
        (foreign / "letters").write_text("dear")
        for flags, words in [(f"-v {foreign}:/data/x", ["letters", "/data/x"]), (f"-v {foreign}:/data/x:ro", ["/data/x"]),
                             (f"--user 12345 -v {foreign}:/data/x", ["uid 12345", "/data/x"])]:
            refused = type_(f"docker run --rm {flags} {self.lab.image} /app start --data-dir /data/x", ok=False)
            assert refused.status != 0 and all(word in refused.err for word in words), refused
        assert foreign.stat().st_uid == 0

    @apart
    def test_D3_the_same_files_again_and_a_list_of_them(self):
        lists = []
        for name in ("one", "two"):
            root = self.lab.directory / name
            run(DEPLOY / "rootfs.sh", self.lab.binary, root)
            lists.append(type_(f"cd {root} && find . -printf '%p %m %T@ ' -exec sh -c 'test ! -f $1 || sha256sum < $1' - {{}} \\; | sort"))
            bill = json.loads((root / "sbom.spdx.json").read_text())
            listed = {file["fileName"]: file["checksums"][0]["checksumValue"] for file in bill["files"]}
            assert listed["./app"] == type_(f"sha256sum < {root}/app").split()[0]
            crates = {package["name"] for package in bill["packages"]}
            assert {"raft", "rocksdb", "tokio"} <= crates, sorted(crates)
            shutil.rmtree(root)
        assert lists[0] == lists[1]

    @apart
    def test_D4_pods_of_the_manifest(self):
        manifest = (DEPLOY / "kubernetes/rangekv.yaml").read_text()
        [stores] = [document for document in yaml.safe_load_all(manifest) if document["kind"] == "StatefulSet"]
        [container] = stores["spec"]["template"]["spec"]["containers"]
        pods = [f"{stores['metadata']['name']}-{n}" for n in range(stores["spec"]["replicas"])]
        assert pods == ["rangekv-0", "rangekv-1", "rangekv-2"], pods
        hosts = {pod: self.host(f"{pod}.rangekv", 230 + n) for n, pod in enumerate(pods)}
        for pod, host in hosts.items():
            # As in Kubernetes, the volume belongs to the pod's group and is mounted at the manifest's path.
            os.chown(host.disk, 65532, 65532)
            arguments = [word.replace("$(POD_NAME)", pod).replace("/data/rangekv", f"{host.data}/rangekv") for word in container["args"]]
            host.run(["/app", "start", *arguments], {"POD_NAME": pod},
                     ["--user", "65532:65532", "--read-only", "--cap-drop", "ALL", "--tmpfs", "/run/rangekv:mode=1777"])
        hosts = list(hosts.values())
        settle(hosts, keys=4)
        until("three voters of each range", lambda: all(
            [replica["role"] for replica in r["replicas"]] == ["voter"] * 3
            for r in http(hosts[0], "/partitions")[1]["partitions"]))
        for host in hosts:
            type_(f"until curl -fsS http://{host.ip}:8080/ready; do sleep 0.2; done")
        # The cluster serves without the node that bootstrapped it.
        hosts[0].kill()
        until("served without it", lambda: redis(hosts[1], "SET", "k", "8s") == "OK")

    @apart
    def test_D5_a_unit_that_systemd_reads(self):
        unit = DEPLOY / "systemd/rangekv.service"
        variables = dict(line.split("=", 1) for line in (DEPLOY / "systemd/rangekv.env").read_text().splitlines()
                         if line and not line.startswith("#"))
        # The binary accepts the unit's variables and flags: it fails only because the address is not on this machine.
        data = self.lab.directory / "systemd"
        flags = variables.pop("RANGEKV_FLAGS").split()
        done = subprocess.run(["timeout", str(PATIENCE), self.lab.binary, "start", *flags], text=True, capture_output=True,
                              env={**variables, "DATA_DIR": str(data)})
        assert done.returncode == 1 and "10.0.0.11" in done.stderr, done
        if not shutil.which("systemd-analyze"):
            raise Skip("systemd is not installed; the unit's flags and variables are understood")
        copy = self.lab.directory / "rangekv.service"
        copy.write_text(unit.read_text().replace("/usr/local/bin/rangekv", "/bin/true"))
        out = run("systemd-analyze", "verify", copy, check=False)
        assert "rangekv.service" not in out, out
