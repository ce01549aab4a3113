"""A small Debian system in a chroot, made of copies of this machine's dpkg and the programs that dpkg needs.

The chroot is a tmpfs in private mount, network and PID namespaces. No directory of this machine is mounted in it, so a
package can't change the machine. Its files and processes vanish when the test ends, however it ends.
"""

import fcntl
import os
import re
import shutil
import socket
import stat
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

# Only a test that hangs waits this long.
TIMEOUT_SECONDS = 300
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# The package's scripts take /run/systemd/system as the sign that systemd runs.
DIRECTORIES = ["/dev", "/etc", "/proc", "/run/systemd/system", "/tmp", "/usr/bin", "/usr/local", "/var/lib/dpkg/info",
               "/var/lib/dpkg/updates"]
PROGRAMS = ["cp", "diff", "dpkg", "dpkg-deb", "dpkg-split", "gzip", "mkdir", "rm", "sed", "sh", "sha256sum", "systemd-sysusers",
            "tar"]
# These only record their arguments. dpkg refuses to run without the last two, but does not call them.
STAND_INS = ["deb-systemd-invoke", "systemctl", "ldconfig", "start-stop-daemon"]
UNSHARE = ["unshare", "--mount", "--propagation", "private", "--net", "--pid", "--fork", "--kill-child"]
# Tells the process in the namespaces where to mount the chroot.
MOUNT_POINT = "RANGEKV_SANDBOX"


def enter():
    """Runs this program again in new namespaces, and exits with its status. In that second run, returns the Root."""
    if os.getpid() == 1 and MOUNT_POINT in os.environ:
        return Root(Path(os.environ[MOUNT_POINT]))
    os.environ.update(PATH=f"{PATH}:{os.environ.get('PATH', '')}", LC_ALL="C")
    with tempfile.TemporaryDirectory(prefix="rangekv-package-") as directory:
        if why := obstacle(directory):
            print(f"SKIPPED: {why}")
            sys.exit(77)
        # With --pdeathsig, the namespaces end even if this process is killed.
        command = ["setpriv", "--pdeathsig", "KILL", *UNSHARE, sys.executable, *sys.argv]
        sys.exit(subprocess.run(command, env=os.environ | {MOUNT_POINT: directory}).returncode)


def obstacle(directory):
    """Returns the reason why this machine can't make the chroot, or None."""
    if os.geteuid() != 0:
        return "installing a package needs root"
    for program in [*PROGRAMS, "chroot", "ldd", "mount", "readelf", "setpriv", "unshare"]:
        if not shutil.which(program):
            return f"{program} is not installed"
    probe = subprocess.run([*UNSHARE, "mount", "-t", "proc", "proc", directory], capture_output=True, text=True)
    return f"no private namespaces: {' '.join(probe.stderr.split())}" if probe.returncode else None


class Root:
    """The chroot. All names of files are absolute, as a program in the chroot sees them."""

    def __init__(self, directory):
        self.directory = directory
        os.umask(0o022)
        output("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", directory)
        for name in DIRECTORIES:
            self.path(name).mkdir(parents=True)
        self.path("/tmp").chmod(0o1777)
        self.path("/bin").symlink_to("usr/bin")
        self.path("/etc/passwd").write_text("root:x:0:0::/:/bin/sh\n")
        self.path("/etc/group").write_text("root:x:0:\n")
        output("mount", "-t", "proc", "-o", "ro", "proc", self.path("/proc"))
        for name in "/dev/null", "/dev/urandom":
            os.mknod(self.path(name), stat.S_IFCHR, os.stat(name).st_rdev)
            self.path(name).chmod(0o666)
        for name in PROGRAMS:
            self.add_libraries(shutil.copy(shutil.which(name), self.path(f"/usr/bin/{name}")))
        for name in STAND_INS:
            self.path(f"/usr/bin/{name}").write_text(f'#!/bin/sh\necho {name} "$@" >> /run/calls\n')
            self.path(f"/usr/bin/{name}").chmod(0o755)
        start_loopback()

    def path(self, name):
        return self.directory / name.lstrip("/")

    def add_libraries(self, program):
        """Copies the shared libraries of a program to the same places as on this machine."""
        for library in re.findall(r"(/.*) \(0x", output("ldd", program)):
            # The loader follows `..` in a name, so each directory on the way must exist.
            for directory in reversed(Path(library).parents):
                self.path(os.path.normpath(directory)).mkdir(exist_ok=True)
            shutil.copy(library, self.path(os.path.normpath(library)))

    def declare_installed(self, packages):
        """Tells dpkg in the chroot that these packages are installed, in the versions of this machine."""
        entry = ("Package: ${Package}\nStatus: install ok installed\nVersion: ${Version}\nArchitecture: all\n"
                 "Maintainer: none\nDescription: none\n\n")
        entries = [output("dpkg-query", "--show", "--showformat", entry, name).split("\n\n")[0] for name in packages]
        self.path("/var/lib/dpkg/status").write_text("\n\n".join(entries) + "\n")
        for name in packages:
            self.path(f"/var/lib/dpkg/info/{name}.list").touch()

    def systemd_calls(self):
        """Returns the command lines that the stand-ins have received since the last call."""
        calls = self.path("/run/calls")
        calls.touch()
        lines = calls.read_text().splitlines()
        calls.unlink()
        return lines

    def run(self, *command):
        """Runs a command as root, and returns its output."""
        return output(shutil.which("chroot"), self.directory, *command, env={"PATH": PATH})

    def type(self, *commands):
        """Types lines into a shell of root in /tmp, and returns their output."""
        return self.run("sh", "-ec", "\n".join(["cd /tmp", *commands]))

    def start(self, command, environment, user, log):
        """Starts a command as `user`. chroot executes it directly, so the returned process is the command's."""
        chroot = [shutil.which("chroot"), f"--userspec={user}:{user}", "--groups=", self.directory]
        return subprocess.Popen([*chroot, *command], env={"PATH": PATH} | environment, stdin=subprocess.DEVNULL,
                                stdout=log, stderr=log)


def start_loopback():
    """Does `ip link set lo up`."""
    SIOCSIFFLAGS, IFF_UP = 0x8914, 1
    with socket.socket() as handle:
        fcntl.ioctl(handle, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))


def output(*command, env=None):
    done = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, encoding="utf-8",
                          timeout=TIMEOUT_SECONDS)
    assert done.returncode == 0, f"{command} exited with status {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout
