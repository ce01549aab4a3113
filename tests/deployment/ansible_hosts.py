"""Containers that stand in for VMs: Debian with systemd and SSH, on a network without a way out."""

import os
import re
import subprocess
import time
import zlib
from pathlib import Path

PACKAGES = "systemd,libnss-systemd,dbus,python3,openssh-server,curl,openssl,e2fsprogs"
# systemd gets the container's own control group and network settings. The other kernel settings stay read-only.
BOOT = ("umount -R /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && mount --make-rshared / && "
        "mount --bind /proc/sys/net /proc/sys/net && mount -o remount,bind,rw /proc/sys/net && exec /lib/systemd/systemd")


def run(*command, **options):
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=1200, **options)
    assert done.returncode == 0, f"{command}: status {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def until(what, condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.3)


def image(scratch):
    """Makes the image once, and keeps it. It has this machine's distribution, whose libraries the package depends on."""
    suite = run("sh", "-c", ". /etc/os-release && echo $VERSION_CODENAME")
    tag = f"rangekv-ansible-host:{suite}-{zlib.crc32(PACKAGES.encode()):x}"
    if not run("docker", "images", "--quiet", tag):
        run("eatmydata", "/usr/sbin/debootstrap", "--variant=minbase", f"--include={PACKAGES}", suite, scratch / "image")
        run("tar", "-C", scratch / "image", "--exclude=*.deb", "--exclude=*_Packages", "-cf", scratch / "image.tar", ".")
        run("docker", "import", scratch / "image.tar", tag)
    return tag


class Hosts:
    def __init__(self, scratch, binary):
        self.image = image(scratch)
        self.network = f"rangekv-ansible-{os.getpid()}"
        self.key = scratch / "ssh-key"
        run("ssh-keygen", "-t", "ed25519", "-N", "", "-f", self.key)
        # The tests' binary loads RocksDB from the build directory.
        rpaths = re.findall(r"\((?:RPATH|RUNPATH)\).*\[(.*)\]", run("readelf", "--dynamic", binary))
        self.libraries = [directory for rpath in rpaths for directory in rpath.split(":")]
        # All hosts have this directory at /share, as if from a file server.
        self.share = scratch / "share"
        self.share.mkdir()
        self.addresses = {}
        self.running = set()

    def __enter__(self):
        run("docker", "network", "create", "--internal", self.network)
        return self

    def __exit__(self, failure, *_):
        for name in sorted(self.running):
            if failure:
                subprocess.run(["docker", "exec", f"{self.network}-{name}", "journalctl", "--unit=rangekv", "--lines=15"])
            self.destroy(name)
        run("docker", "network", "rm", self.network)

    def create(self, name):
        container = f"{self.network}-{name}"
        self.running.add(name)
        run("docker", "run", "--detach", "--name", container, "--hostname", name, "--network", self.network, "--cgroupns=private",
            "--cap-add=SYS_ADMIN", "--cap-add=NET_ADMIN", "--cap-add=SYS_PTRACE", "--security-opt=apparmor=unconfined",
            *(f"--device={it}" for it in Path("/dev").glob("loop*")), "--device-cgroup-rule=b 7:* rmw", f"--volume={self.share}:/share",
            "--tmpfs=/run", "--env=container=docker", *(f"--volume={it}:/opt/lib/{n}:ro" for n, it in enumerate(self.libraries)),
            self.image, "sh", "-c", BOOT)
        self.addresses[name] = run("docker", "inspect", "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container)
        self.shell(name, f"mkdir -p ~/.ssh && echo '{self.key.with_suffix('.pub').read_text()}' > ~/.ssh/authorized_keys")
        until(f"{name} has booted", lambda: self.shell(name, "systemctl is-active multi-user.target || true") == "active")
        # The unit hides home directories, where the build directory may be. So the libraries can't keep their path.
        self.shell(name, "find /opt -mindepth 2 -maxdepth 2 > /etc/ld.so.conf.d/00-build.conf && ldconfig -X")

    def add_disk(self, name, directory):
        """Mounts a new ext4 file system, with the line that people write into /etc/fstab."""
        file = "/disk" + directory.replace("/", "-")
        self.shell(name, f"truncate -s 8G {file} && mkfs.ext4 -q {file} && mkdir -p {directory} && "
                         f"echo '{file} {directory} ext4 loop,nofail 0 0' >> /etc/fstab && systemctl daemon-reload && mount {directory}")

    def destroy(self, name):
        run("docker", "rm", "--force", f"{self.network}-{name}")
        self.running.remove(name)

    def shell(self, name, command):
        return run("docker", "exec", f"{self.network}-{name}", "sh", "-c", command)
