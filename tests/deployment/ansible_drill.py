"""Follows docs/guides/ansible.md against containers, while a client writes: ansible_drill.py BINARY

Needs root, Docker, debootstrap with a mirror, and the Ansible that ./x installs in the build directory.
"""

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from ansible_hosts import Hosts, run, until
from packages import Packages

sys.path.append(str(Path(__file__).resolve().parents[1] / "acceptance"))
from pages import ROOT, block, find, replaced

ANSIBLE = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "ansible/bin"
PLAY, STATUS = block("docs/guides/ansible.md", "50051 status")
SECRET = "s3cr3t-of-the-bucket $HOME \\ \"'"


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    binary = Path(sys.argv[1]).resolve()
    tools = ["docker", "ssh", "eatmydata", "/usr/sbin/debootstrap", ANSIBLE / "ansible-playbook"]
    if os.geteuid() or not all(map(shutil.which, tools)) or subprocess.run(["docker", "info"], capture_output=True).returncode:
        print("SKIPPED: needs root, a running Docker, ssh, eatmydata, debootstrap and Ansible")
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with tempfile.TemporaryDirectory() as scratch, Hosts(Path(scratch), binary) as hosts:
        site = Site(Path(scratch), binary, hosts)
        install(site)
        writer = Writer(site)
        for step in STEPS:
            step(site)
            writer.check()
            print(f"ok: {step.__name__}; all {writer.acknowledged} acknowledged writes are there")


def install(site):
    site.add("n1", "n2", "n3")
    site.hosts.add_disk("n2", "/var/lib/rangekv")
    # The guide of release 0.2.0 named this place.
    site.hosts.add_disk("n3", "/var/lib/private/rangekv")
    site.each("mkdir /etc/rangekv && echo DATA_DIR=/srv > /etc/rangekv/rangekv.env")
    site.play(refusal="was written by hand")
    site.each("rm -r /etc/rangekv")
    site.play(f"{PLAY} --limit n1,n2", refusal="a cluster may exist")
    site.interrupt(lambda said: "Wait until the node is ready" in said)
    site.play()
    assert "n3" in site.type(STATUS)
    assert site.each("grep -c bootstrap /etc/rangekv/rangekv.toml; ls /etc/rangekv/certs | grep key$") == [f"0\nnode.{it}.key" for it in site.nodes]
    assert set(site.each("find /etc/rangekv -type f -perm /o=r")) == {""}
    assert f"AWS_SECRET_ACCESS_KEY={SECRET}\0" in site.hosts.shell("n1", f"cat /proc/{site.processes()[0]}/environ")
    assert site.each("stat -c %m /var/lib/rangekv/IDENTITY")[1:] == ["/var/lib/rangekv", "/var/lib/private/rangekv"]
    assert site.play() == 0


def back_up(site):
    processes = site.processes()
    site.play(f"{PLAY} -e rangekv_backup_to=/backups/kv", refusal="do not share /backups/kv")
    site.lines["n2"] = "rangekv_backup_to=/home"
    site.play(refusal="keep files below /home")
    assert site.processes() == processes
    site.lines["n2"] = "rangekv_backup_to=/backups/kv"
    site.play()
    assert [old == new for old, new in zip(processes, site.processes())] == [True, False, True]
    site.hosts.shell("n2", "rangekv backup verify --from /backups/kv --backup-key /etc/rangekv/certs/backup.key")

    key = site.certs / "backup.key"
    key.rename(site.folder / "backup.key")
    site.play(refusal="lacks the key")
    (site.folder / "backup.key").rename(key)
    site.hosts.shell("n2", "mount -t tmpfs -o size=4k none /backups/kv && echo > /backups/kv/full")
    site.play(f"{PLAY} -e rangekv_wait_seconds=20", refusal="has stored no restore point")
    site.hosts.shell("n2", "umount /backups/kv")


def stop_and_start(site):
    site.type(*block("docs/guides/nodes.md", "state=stopped"))
    assert set(site.each("systemctl show -P ActiveState -P Result rangekv")) == {"success\ninactive"}
    site.type(*block("docs/guides/nodes.md", "state=started"))
    site.play()


def renew(site):
    def served():
        return [ssl.get_server_certificate((site.hosts.addresses[it], 6379)) for it in site.nodes]

    def issued():
        return [(site.certs / f"node.{it}.crt").read_text() for it in site.nodes]

    processes, first = site.processes(), served()
    (site.certs / "token.reader.monitor").unlink()
    site.play(*block("docs/guides/ansible.md", "rangekv_renew"))
    until("the new certificates are served", lambda: served() == issued())
    assert not set(first) & set(issued())
    assert set(site.each("cd /etc/rangekv/certs && ls token.*")) == {"token.operator.admin"}

    site.type("rangekv cert create-node certs n1 10.0.0.11 --days 59")
    expiring = issued()
    site.play()
    assert [old == new for old, new in zip(expiring, issued())] == [False, True, True]
    assert site.processes() == processes
    site.type("rangekv cert create-ca other")
    site.play(f"{PLAY} -e rangekv_certs=$PWD/other", refusal="not the directory of that cluster")
    site.play(f"{PLAY} -e ansible_host={site.hosts.addresses['n1']}", refusal="has the data of node n1")


def change_the_password(site):
    def accepting(password):
        def accepts(name):
            try:
                return redis.Redis(site.hosts.addresses[name], password=password, ssl=True, ssl_ca_certs=site.certs / "ca.crt").ping()
            except redis.AuthenticationError:
                return False
        return [accepts(name) for name in site.nodes]

    file = site.certs / "redis-password"
    first = file.read_text().strip()
    file.write_text("the-second-password\n")
    site.play()
    assert (accepting(first), accepting("the-second-password")) == ([False] * 3, [True] * 3)
    # After a command, the file no longer decides.
    redis.Redis(site.hosts.addresses["n1"], password="the-second-password", ssl=True, ssl_ca_certs=site.certs / "ca.crt").config_set("requirepass", "the-third-password")
    until("the check fails", lambda: "password-differs" in site.type(STATUS))
    site.play(refusal="password-differs")
    (site.folder / "password.json").write_text('{"rangekv_redis_password": "the-third-password"}')
    site.play(f"{PLAY} -e @password.json")
    assert file.read_text() == "the-third-password\n" and site.play() == 0


def wrong_flag(site):
    """The check finds most. Any other takes one node down, and `can-stop` protects the rest."""
    first, *others = site.processes()
    short_timeout = f"{PLAY} -e rangekv_wait_seconds=1"
    site.play(short_timeout + """ -e '{"rangekv_flags": {"no-such-flag": 1}}'""", refusal="unknown key 'no-such-flag'")
    assert site.processes()[0] == first and "such" not in site.hosts.shell("n1", "grep -rh '' /etc/rangekv/*.toml")
    site.play(short_timeout + """ -e '{"rangekv_flags": {"redis-address": "%s:22"}}' --limit n1""" % site.hosts.addresses["n1"], refusal="journalctl")
    site.play(short_timeout + """ -e '{"rangekv_flags": {"redis-threads": 2}}' --limit '!n1'""", refusal="without a majority")
    assert site.processes()[1:] == others
    site.play()
    assert set(site.each("grep -h 'threads\\|such' /etc/rangekv/rangekv.toml")) == {"redis-threads = 1"}


def upgrade_and_roll_back(site):
    for site.package in site.packages.newer, site.packages.older, site.packages.current:
        before = site.processes()
        if site.package == site.packages.newer:
            # n1 is done, and n2 has the package but still runs the old program.
            site.interrupt(lambda said: "Write the flags" in "".join(said.split("Install the package")[2:]))
        upgraded = site.processes()[0]
        site.play()
        assert all(old != new for old, new in zip(before, site.processes()))
        assert site.package != site.packages.newer or site.processes()[0] == upgraded
        assert set(site.each("dpkg-query --show --showformat='${Version}' rangekv")) == {run("dpkg-deb", "--field", site.package, "Version")}
        assert set(site.each("readlink /proc/$(systemctl show -P MainPID rangekv)/exe")) == {"/usr/bin/rangekv"}
    site.type(*block("docs/guides/ansible.md", "upgrade finalize"))


def wipe_the_founder(site):
    site.hosts.destroy("n1")
    site.hosts.create("n1")
    for name in "n2", "n3":
        site.hosts.shell(name, "systemctl stop 'ssh.*'")
    site.play(f"ANSIBLE_SSH_ARGS=-oControlPath=none {PLAY}", refusal="UNREACHABLE")
    site.each("systemctl start ssh")
    site.play(f"{PLAY} --limit n1", refusal="a cluster may exist")
    site.play(refusal="Mount its disk")
    assert site.processes()[0] == "0"
    site.play(*block("docs/guides/ansible.md", "rangekv_wiped"))


def grow(site):
    processes, members = site.processes(), site.nodes
    for name in "n4", "n5", "n6":
        site.hosts.create(name)
    site.nodes = ["n4", "n5", "n6"]
    site.play(refusal="a cluster may exist")
    site.nodes = ["n4", "n5", *members]
    site.play()
    assert site.processes()[2:] == processes


def replace_a_live_and_a_dead_machine(site):
    site.nodes = ["n1", "n4", "n5", "n6"]
    site.add("n7")
    site.hosts.destroy("n2")
    site.retired = replaced(find("docs/guides/ansible.md", "[rangekv_retired]").text, "10.0.0.13", site.hosts.addresses["n3"])
    site.retired += f"n2 ansible_host={site.hosts.addresses['n2']} rangekv_successor=n7\n"
    site.play()
    assert site.hosts.shell("n3", "systemctl is-active rangekv || systemctl is-enabled rangekv || true") == "inactive\ndisabled"
    assert site.play() == 0


def back_up_to_a_share(site):
    """The only backup was lost with n2."""
    site.type(replaced(replaced(STATUS, "ctl", "backup reset"), " status", ""))
    site.play(f"{PLAY} -e rangekv_backup_to=/share/kv")
    run(site.binary, "backup", "verify", "--from", site.hosts.share / "kv", "--backup-key", site.certs / "backup.key")


STEPS = [back_up, renew, change_the_password, stop_and_start, wrong_flag, upgrade_and_roll_back, wipe_the_founder, grow,
         replace_a_live_and_a_dead_machine, back_up_to_a_share]


class Site:
    """The administrator's copy of deploy/ansible."""

    def __init__(self, scratch, binary, hosts):
        self.hosts, self.binary, self.nodes, self.retired = hosts, binary, [], ""
        self.packages, self.lines = Packages(scratch, binary), {}
        self.package = self.packages.current
        self.folder = shutil.copytree(ROOT / "deploy/ansible", scratch / "site", ignore=shutil.ignore_patterns("certs", "*_vars"))
        self.certs, self.log = self.folder / "certs", scratch / "log"
        (self.folder / "group_vars").mkdir()
        (self.folder / "group_vars/all.json").write_text(json.dumps({
            "ansible_ssh_private_key_file": str(hosts.key),
            "ansible_ssh_common_args": "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null",
            "rangekv_flags": {"redis-threads": 1},
            "rangekv_environment": {"AWS_SECRET_ACCESS_KEY": SECRET},
            "rangekv_wait_seconds": 180,
            "rangekv_drain_seconds": 300,
        }))
        # At this verbosity, Ansible prints the arguments of modules.
        self.options = {"cwd": self.folder, "env": os.environ | {
            "PATH": f"{binary.parent}:{ANSIBLE}:{os.environ['PATH']}", "LC_ALL": "C.UTF-8", "ANSIBLE_VERBOSITY": "3",
            "ANSIBLE_HOME": str(scratch), "ANSIBLE_SSH_CONTROL_PATH_DIR": str(scratch)}}

    def add(self, *names):
        for name in names:
            self.hosts.create(name)
            self.nodes.append(name)

    def each(self, command):
        return [self.hosts.shell(name, command) for name in self.nodes]

    def processes(self):
        return self.each("systemctl show -P MainPID rangekv")

    def type(self, command):
        return run("sh", "-c", command.replace("10.0.0.11", self.hosts.addresses["n1"]), **self.options)

    def start(self, command):
        nodes = "".join(f"{name} ansible_host={self.hosts.addresses[name]} {self.lines.get(name, '')}\n" for name in self.nodes)
        inventory = re.sub(r"(n\d ansible_host.*\n)+", nodes, find("docs/guides/ansible.md", "[all:vars]").text)
        (self.folder / "inventory.ini").write_text(re.sub(r"[^/]+\.deb", f"../{self.package.name}", inventory) + self.retired)
        print(f"{time.strftime('%X')} {command}")
        with self.log.open("w") as log:
            return subprocess.Popen(f"exec env {command}", shell=True, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **self.options)

    def interrupt(self, is_due):
        process = self.start(PLAY)
        until("the run is to be interrupted", lambda: process.poll() is not None or is_due(self.log.read_text()))
        assert process.poll() is None, self.log.read_text()[-6000:]
        process.terminate()
        assert process.wait() != 0
        self.check_secrets()

    def play(self, command=PLAY, refusal=None):
        """Runs the playbook, and returns the number of changes. It must fail with `refusal`, or leave the inventory's cluster."""
        status = self.start(command).wait()
        said = self.log.read_text()
        self.check_secrets()
        if refusal:
            assert status != 0 and refusal in " ".join(said.partition("\nfatal: ")[2].split()), said[-6000:]
        else:
            assert status == 0, said[-6000:]
            stores = json.loads(self.type(replaced(STATUS, "status", "--json store list")))
            assert sorted(it["name"] for it in stores if it["state"] != "removed") == sorted(self.nodes), stores
        return sum(map(int, re.findall(r" changed=(\d+) ", said)))

    def check_secrets(self):
        logs = self.log.read_text() + "".join(self.each("journalctl --all --output=export | tr -cd '[:print:]'"))
        assert SECRET.split()[0] not in logs
        for pattern in "*.key", "token.*", "redis-password", "dynamo-credentials":
            for path in self.certs.glob(pattern):
                assert max(path.read_text().split(), key=len) not in logs, f"{path.name} is in a log"


class Writer(threading.Thread):
    """Writes numbered keys over TLS. It goes to the next node when one fails."""

    def __init__(self, site):
        super().__init__(daemon=True)
        self.site, self.acknowledged = site, 0
        self.start()

    def connect(self, name):
        certs = self.site.certs
        return redis.Redis(self.site.hosts.addresses[name], password=(certs / "redis-password").read_text().strip(),
                           ssl=True, ssl_ca_certs=certs / "ca.crt", socket_timeout=30, retry=Retry(NoBackoff(), 0))

    def run(self):
        while True:
            for name in list(self.site.nodes):
                try:
                    with self.connect(name) as client:
                        while client.set(self.acknowledged, self.acknowledged):
                            self.acknowledged += 1
                            time.sleep(0.05)
                except redis.RedisError as error:
                    print(f"the client leaves {name}: {error}")
                    time.sleep(0.5)

    def check(self):
        """Writes go on, and every node serves all of them, so there is one cluster."""
        count = self.acknowledged + 1
        until("a write is acknowledged", lambda: self.acknowledged >= count)
        for name in self.site.nodes:
            with self.connect(name) as client:
                assert client.mget(range(count)) == [b"%d" % it for it in range(count)], f"{name} lacks acknowledged writes"


if __name__ == "__main__":
    main()
