"""Rows D: the image by itself, and the systemd unit."""

import json
import os
import pathlib
import re
import shutil
import subprocess

from drill import Drill as Base
from drill import Skip, apart
from lab import DEPLOY, TIME_BUDGET, run
from pages import block, replaced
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
        # The binary's own size depends on its profile, and `./x dist` bounds that of a release.
        # The image adds little to it, and has none of its debug information.
        stripped = self.lab.directory / "stripped"
        run("strip", "--strip-debug", "-o", stripped, self.lab.binary)
        own = stripped.stat().st_size
        stripped.unlink()
        assert about["Size"] - borrowed - own < 8 << 20, (about["Size"], borrowed, own)
        labels = about["Config"]["Labels"]
        assert labels["org.opencontainers.image.title"] == "RangeKV" and labels["org.opencontainers.image.licenses"], labels
        assert about["Config"]["Healthcheck"]["Test"] == ["CMD", "/app", "probe"], about["Config"]["Healthcheck"]
        version = f"rangekv {labels['org.opencontainers.image.version']} (commit {labels['org.opencontainers.image.revision']})"
        assert type_(f"docker run --rm {self.lab.image} /app version") == type_("rangekv --version") == version, labels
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
    def test_D5_a_unit_that_systemd_reads(self):
        unit = DEPLOY / "systemd/rangekv.service"
        config = self.lab.directory / "rangekv.toml"
        config.write_text(re.sub(r"(?m)^#(?=\w)", "", (DEPLOY / "systemd/rangekv.toml").read_text()))
        # The binary accepts the file's examples: it fails only because the address is not on this machine.
        done = subprocess.run(["timeout", str(TIME_BUDGET), self.lab.binary, "start", "--config", config], text=True, capture_output=True,
                              env={"DATA_DIR": str(self.lab.directory / "systemd")})
        assert done.returncode == 1 and "10.0.0.11" in done.stderr, done
        if not shutil.which("systemd-analyze"):
            raise Skip("systemd is not installed; the unit's flags and variables are understood")
        copy = self.lab.directory / "rangekv.service"
        copy.write_text(unit.read_text().replace("/usr/local/bin/rangekv", "/bin/true"))
        out = run("systemd-analyze", "verify", "--man=no", copy, check=False)
        assert "rangekv.service" not in out, out

    @apart
    def test_D6_a_published_port_without_flags(self):
        self.image_only()
        start, write = block("docs/guides/install.md", "docker run")

        def run_at(number, flags=""):
            """Types the guide's command, with this address for the container. Returns its host and its published port."""
            host = self.host(f"d6-{number}", number)
            command = replaced(start, "--name rangekv", f"--name {host.container} --network {self.lab.tag} --ip {host.ip} {flags}")
            command = replaced(command, "rangekv:/data rangekv", f"{self.lab.directory}/single:/data {self.lab.image}")
            type_(replaced(command, ":6379:6379", "::6379"))
            return host, type_(f"docker port {host.container} 6379").rpartition(":")[2]

        host, port = run_at(241)
        until("it serves", lambda: type_(replaced(write, "redis-cli", f"redis-cli -p {port}")) == "OK")
        assert http(host, "/health")[0] == 200
        assert "at 0.0.0.0:6379 anybody on the network can use Redis" in host.logs(), host.logs()
        assert "Connection refused" in redis(host, "PING", port=50051)
        host.stop()

        host, port = run_at(242, "-e RANGEKV_REQUIREPASS=secret")
        cli = f"REDISCLI_AUTH=secret redis-cli -p {port}"
        until("it serves at another address", lambda: type_(f"{cli} SET moved yes") == "OK")
        assert type_(f"{cli} GET greeting") == "hello"
        assert redis("127.0.0.1", "GET", "greeting", port=port).startswith("NOAUTH")
        assert host.exec("probe")[0] == 0
        for closed in 8000, 8080, 9080:
            assert "Connection refused" in redis(host, "PING", port=closed), closed

    @apart
    def test_D7_testcontainers_needs_only_another_image(self):
        self.image_only()
        # Its reaper is an image of a registry.
        os.environ["TESTCONTAINERS_RYUK_DISABLED"] = "true"
        from testcontainers.community.redis import RedisContainer

        for password in None, "secret":
            with RedisContainer(self.lab.image, password=password) as container:
                client, wrapped = container.get_client(), container.get_wrapped_container()
                assert client.set("greeting", "hello") and client.get("greeting") == b"hello"
                assert client.info()["rangekv_throwaway"] == int(bool(password))
                until("the line for which other languages wait", lambda: b"* Ready to accept connections" in wrapped.logs())
                until("the health check passes", lambda: container.exec(["/app", "probe"]).exit_code == 0)
                wrapped.reload()
                assert "Uid:\t65532" in pathlib.Path(f"/proc/{wrapped.attrs['State']['Pid']}/status").read_text()
