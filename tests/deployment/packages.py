"""The files that the drills install, made from the binary of the tests."""

import shutil
from pathlib import Path

from ansible_hosts import run

HERE = Path(__file__).resolve().parent


class Packages:
    """`current` and `tarball` are what deploy/dist.sh makes. `newer` has a higher version, and `older` has the unit of release 0.2.0."""

    def __init__(self, scratch, binary):
        run(HERE / "../../deploy/dist.sh", "--allow-rpath", binary, scratch)
        [self.current], [self.tarball], self.sums = scratch.glob("*.deb"), scratch.glob("*.tar.gz"), scratch / "SHA256SUMS"
        self.newer, self.older, tree = scratch / "newer.deb", scratch / "older.deb", scratch / "tree"
        run("dpkg-deb", "--raw-extract", self.current, tree)
        run("sed", "-i", "/^Version:/s/$/+1/", tree / "DEBIAN/control")
        run("dpkg-deb", "-Znone", "--build", tree, self.newer)
        run("sed", "-i", "s/^Version:.*/Version: 0.2.0/", tree / "DEBIAN/control")
        run("sed", "-i", "/^systemd-sysusers/d", tree / "DEBIAN/postinst")
        shutil.rmtree(tree / "usr/lib/sysusers.d")
        shutil.copy(HERE / "rangekv-0.2.0.service", tree / "usr/lib/systemd/system/rangekv.service")
        run("dpkg-deb", "-Znone", "--build", tree, self.older)
