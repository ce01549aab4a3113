"""Follows docs/guides/install.md under a real systemd, in the combinations that people make: systemd_drill.py BINARY

Each machine is a cluster of one. Needs root, Docker, loop devices, debootstrap with a mirror, and Prometheus.
"""

import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.parse
import urllib.request
from pathlib import Path

import redis

from ansible_hosts import Hosts, run, until
from packages import Packages

sys.path.append(str(Path(__file__).resolve().parents[1] / "acceptance"))
from pages import ROOT, block

CONFIG = "/etc/rangekv/rangekv.toml"
KEY = "--backup-key /etc/rangekv/certs/backup.key"


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    binary = Path(sys.argv[1]).resolve()
    tools = ["docker", "ssh-keygen", "eatmydata", "/usr/sbin/debootstrap", "prometheus"]
    if (os.geteuid() or not all(map(shutil.which, tools)) or not Path("/dev/loop0").exists()
            or subprocess.run(["docker", "info"], capture_output=True).returncode):
        print("SKIPPED: needs root, a running Docker, loop devices, ssh, eatmydata, debootstrap, and Prometheus from conda-forge")
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with tempfile.TemporaryDirectory() as scratch, Hosts(Path(scratch), binary) as hosts:
        packages = Packages(Path(scratch), binary)
        cases = [(disk_and_backup, way, tls) for way, tls in itertools.product(["package", "tarball"], [True, False])]
        cases += [(other_directories,), (from_release_0_2_0, None), (from_release_0_2_0, "/var/lib/private/rangekv")]
        for n, (case, *arguments) in enumerate(cases):
            machine = Machine(f"m{n}", hosts, packages, binary, Path(scratch))
            case(machine, *arguments)
            hosts.destroy(machine.name)
            print(f"ok: {case.__name__} {arguments}")


def disk_and_backup(machine, way, tls):
    machine.add_disk("/var/lib/rangekv")
    machine.install(way)
    if tls:
        machine.secure()
    machine.type(*block("docs/guides/backup.md", "install -d"))
    machine.start()
    machine.client().set("kept", "yes")
    machine.client().save()
    machine.type(f"rangekv restore --from /backups/kv {KEY} --database 0 --as 1")
    assert machine.client(db=1).get("kept") == b"yes"
    assert machine.type("stat -c '%U %a %m' /var/lib/rangekv; ls /var/lib/rangekv/IDENTITY").startswith("rangekv 700 /var/lib/rangekv\n")
    if tls and way == "package":
        for step in scrape, wrong_configuration, missing_disk, roll_back_with_a_disk:
            step(machine)


def scrape(machine):
    folder = shutil.copytree(ROOT / "deploy/observability", machine.scratch / "prometheus")
    (folder / "rangekv").mkdir()
    for name in "ca.crt", "token.reader.monitor":
        shutil.copy(machine.certs / name, folder / "rangekv")
    config = folder / "prometheus.yml"
    config.write_text(re.sub(r"targets: .*", f'targets: ["{machine.address}:8080"]', config.read_text()))
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = "%s:%d" % free.getsockname()

    def ask(path):
        try:
            return json.load(urllib.request.urlopen(f"http://{address}/api/v1/{path}"))["data"]
        except OSError:
            assert server.poll() is None, "Prometheus refuses its configuration"
            return {}

    with subprocess.Popen(["prometheus", "--log.level=warn", f"--web.listen-address={address}"], cwd=folder) as server:
        try:
            query = urllib.parse.quote('rangekv_certificate_expiry_timestamp_seconds{job="rangekv"} > time()')
            until("Prometheus has metrics", lambda: ask(f"query?query={query}").get("result"))
            assert "RangeKVCertificateEnding" in str(ask("rules"))
        finally:
            server.terminate()


def wrong_configuration(machine):
    process = machine.type("systemctl show -P MainPID rangekv")
    check = block("docs/guides/upgrade.md", "systemctl restart")[0].split(" && ")[0]
    machine.type(check, f"cp {CONFIG} good.toml")
    for edit, complaint in ("s/backup-to/backup-too/", "backup-too"), ("s|/backups/kv|/home|", "/home can't be written"):
        machine.type("install -d -o rangekv /home", f"sed '{edit}' good.toml > {CONFIG}", f"if {check}; then exit 1; fi")
        until("the log says why", lambda: complaint in machine.type("journalctl -u rangekv"))
    assert machine.type("systemctl show -P MainPID rangekv") == process
    machine.type(f"sed /^secure/d good.toml > {CONFIG}", "if systemctl restart rangekv; then exit 1; fi")
    until("the log says why", lambda: "last ran with --secure" in machine.type("journalctl -u rangekv"))
    machine.type(f"cp good.toml {CONFIG}")
    machine.restart_and_read()


def missing_disk(machine):
    machine.type("systemctl stop rangekv var-lib-rangekv.mount", "mv /disk-var-lib-rangekv /away",
                 "if systemctl start rangekv; then exit 1; fi")
    assert machine.type("ls -A /var/lib/rangekv") == ""
    machine.type("mv /away /disk-var-lib-rangekv")
    machine.restart_and_read()


def roll_back_with_a_disk(machine):
    machine.type(*block("docs/guides/upgrade.md", "FragmentPath"))
    machine.install_package(machine.packages.older)
    machine.restart_and_read()
    machine.client().set("later", "yes")
    machine.client().save()


def other_directories(machine):
    """The data and the audit log lie elsewhere, and the backup's share is mounted after the start."""
    machine.install("package")
    machine.add_disk("/mnt/data")
    machine.add_disk("/mnt/share")
    machine.type("install -d -o rangekv /mnt/data/kv /mnt/share/kv /var/log/rangekv", "umount /mnt/share",
                 f"sed -i 's|^data-dir.*|data-dir = \"/mnt/data/kv\"|' {CONFIG}")
    machine.configure({"backup-to": "/mnt/share/kv", "audit-log": "/var/log/rangekv/audit.log", "redis-socket": "/run/rangekv/redis.sock"})
    machine.type("systemctl start rangekv")
    machine.client().set("kept", "yes")
    until("the backup fails", lambda: "backup-failing" in machine.type("rangekv ctl status"))
    machine.type("mount /mnt/share")
    until("a restore point", lambda: json.loads(machine.type("rangekv ctl --json status"))["backup"]["newest_ms"])
    machine.type("rangekv ctl config set replication-factor 1", "test -S /run/rangekv/redis.sock", "test -s /mnt/data/kv/IDENTITY")
    until("the audit log has the change", lambda: "replication-factor" in machine.type("cat /var/log/rangekv/audit.log"))


def from_release_0_2_0(machine, disk):
    """That unit has a temporary user, and keeps the data behind a link."""
    if disk:
        machine.add_disk(disk)
    machine.install_package(machine.packages.older)
    machine.configure({"address": f"{machine.address}:50051"})
    machine.type("systemctl enable --now rangekv")
    machine.client().set("kept", "yes")
    assert "rangekv" in machine.type("getent passwd rangekv") and "rangekv" not in machine.type("cat /etc/passwd")
    for package in machine.packages.current, machine.packages.older, machine.packages.current:
        machine.install_package(package)
        machine.restart_and_read()
    # A new system disk has no link.
    machine.type("systemctl stop rangekv", "rm /var/lib/rangekv")
    machine.restart_and_read()


class Machine:
    def __init__(self, name, hosts, packages, binary, scratch):
        self.name, self.hosts, self.packages, self.binary, self.scratch = name, hosts, packages, binary, scratch
        hosts.create(name)
        self.address, self.certs = hosts.addresses[name], None

    def type(self, *commands):
        return self.hosts.shell(self.name, "\n".join(["set -e", "cd /srv", *commands]))

    def copy(self, source, target="/srv/"):
        run("docker", "cp", source, f"{self.hosts.network}-{self.name}:{target}")

    def add_disk(self, directory):
        self.hosts.add_disk(self.name, directory)

    def configure(self, flags):
        self.type(*(f"echo '{flag} = {json.dumps(value)}' >> {CONFIG}" for flag, value in flags.items()))

    def install(self, way):
        self.copy(self.packages.sums)
        if way == "package":
            self.copy(self.packages.current)
            commands = block("docs/guides/install.md", "apt-get install")
        else:
            self.copy(self.packages.tarball)
            commands = block("docs/guides/install.md", "tar -xf")
        self.type(*(it.replace("_amd64", "_*").replace("x86_64", "*") for it in commands))
        self.configure({"id": "n1", "address": f"{self.address}:50051", "bootstrap": True})

    def install_package(self, package):
        self.copy(package)
        self.type(f"dpkg --install {package.name}")

    def secure(self):
        self.certs, own = self.scratch / f"{self.name}-ca", self.scratch / f"{self.name}-n1"
        run(self.binary, "cert", "create-ca", self.certs)
        run(self.binary, "cert", "create-node", self.certs, "n1", self.address, "--out", own)
        self.copy(own, "/etc/rangekv/certs")
        self.type(*block("docs/guides/install.md", "chown -R"))

    def start(self):
        # The probe does not wait, so it passes only if systemctl has.
        self.type(*block("docs/guides/install.md", "enable --now"), "rangekv probe")

    def restart_and_read(self):
        self.type("systemctl restart rangekv")
        assert self.client().get("kept") == b"yes"

    def client(self, db=0):
        """A connection, once the node serves."""
        login = {"password": (self.certs / "redis-password").read_text().strip(), "ssl": True, "ssl_ca_certs": self.certs / "ca.crt"} if self.certs else {}
        client = redis.Redis(self.address, db=db, socket_timeout=120, **login)

        def serves():
            try:
                return client.dbsize() >= 0
            except redis.RedisError:
                return False

        until("the node serves", serves)
        return client


if __name__ == "__main__":
    main()
