#!/usr/bin/env python3
"""Installs what deploy/dist.sh has packed, and runs a store from it: install.py DISTDIR

The package is installed, upgraded, removed and purged. Then the tarball is installed, and its store must find the data
of the first one. Both are installed by the commands of docs/guides/install.md.
All of this happens in a chroot (see sandbox.py). systemd does not run there: the test reads the unit
and starts its command, and stand-ins record what the package's scripts ask of systemd. tests/deployment/systemd_drill.py runs the unit itself.

Exits with status 77 and a line `SKIPPED: why` if this machine can't make the chroot.
"""

import contextlib
import hashlib
import platform
import re
import shlex
import shutil
import socket
import sys
import tarfile
import time
from pathlib import Path

sys.dont_write_bytecode = True
import sandbox
from sandbox import TIMEOUT_SECONDS, output

sys.path.append(str(Path(__file__).resolve().parents[1] / "acceptance"))
from pages import block, replaced

SETTINGS = "/etc/rangekv/rangekv.toml"
VARIABLES = "/etc/rangekv/rangekv.env"
# Not 127.0.0.1, where commands look for a store by default.
ADDRESS = "127.0.0.11"
DATA = "/var/lib/rangekv"
ENABLED = "/etc/systemd/system/multi-user.target.wants/rangekv.service"
RELOAD = "systemctl --system daemon-reload"
STOP = "deb-systemd-invoke stop rangekv.service"

# Relative to /usr/local for the tarball, and to /usr for the package.
COMMON_FILES = [
    "bin/rangekv",
    "lib/systemd/system/rangekv.service",
    "lib/sysusers.d/rangekv.conf",
    "share/bash-completion/completions/rangekv",
    "share/doc/rangekv/CHANGELOG.md",
    "share/doc/rangekv/THIRD-PARTY-LICENSES",
    "share/fish/vendor_completions.d/rangekv.fish",
    "share/man/man1/rangekv.1.gz",
    "share/man/man1/rangekv-ctl-status.1.gz",
]
TARBALL_FILES = ["share/doc/rangekv/LICENSE", "share/rangekv/rangekv.toml", "share/zsh/site-functions/_rangekv"]
PACKAGE_FILES = ["share/doc/rangekv/changelog.gz", "share/doc/rangekv/copyright",
                 "share/zsh/vendor-completions/_rangekv"]


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    dist = Path(sys.argv[1]).resolve()
    [tarball], [deb] = dist.glob("rangekv-*-linux.tar.gz"), dist.glob("rangekv_*.deb")
    root = sandbox.enter()
    check_sums(dist, [tarball, deb])
    for archive in tarball, deb, dist / "SHA256SUMS":
        shutil.copy(archive, root.path("/tmp"))

    install_package(root, deb)
    # Options may still stand in this file. The tarball's store uses rangekv.toml instead.
    root.path(VARIABLES).write_text(f"NODE_ID=n1\nRAFT_ADDR={ADDRESS}:50051\nRANGEKV_FLAGS=--bootstrap --bootstrap-members n1={ADDRESS}:50051\n")
    with running_store(root, "/usr") as store:
        expect(redis(store, "SET", "greeting", "hello"), "OK")
        expect(redis(store, "GET", "greeting"), "hello")
        edit_settings(root)
        upgrade_package(root, deb)
        expect(redis(store, "GET", "greeting"), "hello")
    root.path(VARIABLES).unlink()
    remove_package(root)

    # The tarball's commands must make the user, too.
    for name in "passwd", "group", "shadow", "gshadow":
        root.run("sed", "-i", "/^rangekv:/d", f"/etc/{name}")
    install_tarball(root, tarball)
    edit_settings(root)
    with running_store(root, "/usr/local") as store:
        expect(redis(store, "GET", "greeting"), "hello")
    print(f"ok: {deb.name} and {tarball.name}")


def check_sums(dist, archives):
    listed = {name: digest for digest, name in map(str.split, (dist / "SHA256SUMS").read_text().splitlines())}
    expect(listed, {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in archives})


def install_package(root, deb):
    depends = re.findall(r"(?:^|, )([^\s,]+)", output("dpkg-deb", "--field", deb, "Depends"))
    root.declare_installed(depends)
    check, install = block("docs/guides/install.md", "apt-get install")
    # The chroot has no apt-get, which would hand the file to dpkg.
    architecture = output("dpkg-deb", "--field", deb, "Architecture").strip()
    root.type(check, replaced(replaced(install, "apt-get install", "dpkg --install"), "amd64", architecture))
    expect(root.systemd_calls(), [RELOAD])
    expect(root.run("dpkg", "--verify", "rangekv"), "")
    check_files(root, "/usr", PACKAGE_FILES)

    binary = root.path("/usr/bin/rangekv")
    check_depends(binary, depends)
    root.add_libraries(binary)
    version = output("dpkg-deb", "--field", deb, "Version").strip().replace("~", "-")
    expect(root.run("rangekv", "version").split()[:2], ["rangekv", version])


def upgrade_package(root, deb):
    """Installs the same version again, for which dpkg runs the scripts as for an upgrade."""
    settings = root.path(SETTINGS).read_text()
    said = root.run("dpkg", "--install", f"/tmp/{deb.name}")
    expect(root.systemd_calls(), [RELOAD])
    expect(root.path(SETTINGS).read_text(), settings)
    # The package's hint finds the store. A store that is alone may never stop, which is exit status 5.
    [hint] = re.findall(r"'(rangekv ctl .*?)'", said)
    assert "n1" in root.type(replaced(hint, "--wait", "--wait=1ms") + " || [ $? = 5 ]")


def remove_package(root):
    root.path(ENABLED).parent.mkdir(parents=True)
    root.path(ENABLED).symlink_to("/usr/lib/systemd/system/rangekv.service")
    data = sorted(root.path(DATA).rglob("*"))
    assert data, f"the store wrote nothing to {DATA}"

    root.run("dpkg", "--remove", "rangekv")
    expect(root.systemd_calls(), [STOP, RELOAD])
    expect(list(root.path("/usr").rglob("*rangekv*")), [])
    assert root.path(SETTINGS).exists(), "the settings must stay until the package is purged"

    root.run("dpkg", "--purge", "rangekv")
    expect(list(root.path("/etc").rglob("*rangekv*")), [])
    expect(sorted(root.path(DATA).rglob("*")), data)


def install_tarball(root, tarball):
    with tarfile.open(tarball) as archive:
        expect({member.name.split("/")[0] for member in archive}, {tarball.name.removesuffix(".tar.gz")})
    root.type(*(it.replace("x86_64", platform.machine()) for it in block("docs/guides/install.md", "tar -xf")))
    check_files(root, "/usr/local", TARBALL_FILES)


def check_files(root, prefix, own_files):
    prefix = root.path(prefix)
    for name in COMMON_FILES + own_files:
        status = (prefix / name).stat()
        assert status.st_size > 0, f"{name} is empty"
        mode = 0o755 if name.startswith("bin/") else 0o644
        expect((name, status.st_uid, status.st_gid, oct(status.st_mode & 0o7777)), (name, 0, 0, oct(mode)))
    sections = output("readelf", "--section-headers", "--wide", prefix / "bin/rangekv")
    expect(re.findall(r"\.symtab|\.debug_(?!gdb_scripts)\w+", sections), [])
    licences = (prefix / "share/doc/rangekv/THIRD-PARTY-LICENSES").read_text(encoding="utf-8")
    for notice in "\ntokio ", "\nraft ", "\nRocksDB", "LevelDB Authors", "Yann Collet", "PUC-Rio", "Daan Leijen":
        assert notice in licences, f"THIRD-PARTY-LICENSES lacks {notice!r}"


def check_depends(binary, depends):
    """Each library that the binary names comes from a package in Depends or, in a test build, from its rpath."""
    dynamic = output("readelf", "--dynamic", binary)
    provided = {Path(path).name for path in output("dpkg-query", "--listfiles", *native(depends)).splitlines()}
    for rpath in re.findall(r"\((?:RPATH|RUNPATH)\).*\[(.*)\]", dynamic):
        provided |= {path.name for directory in rpath.split(":") for path in Path(directory).glob("*")}
    expect(set(re.findall(r"\(NEEDED\).*\[(.*)\]", dynamic)) - provided, set())


def native(packages):
    """Adds the architecture, since a machine may have a library for several."""
    architecture = output("dpkg", "--print-architecture").strip()
    return [f"{package}:{architecture}" for package in packages]


def edit_settings(root):
    """Turns the example of three machines into a cluster of one. The network is private, so all ports are free."""
    settings = root.path(SETTINGS)
    settings.write_text(re.sub(r'(?m)^#(?=\w)|, "n\d=[\d.:]+"', "", settings.read_text()).replace("10.0.0.11", ADDRESS))


@contextlib.contextmanager
def running_store(root, prefix):
    """Runs the command of the unit below `prefix` as systemd would, and stops it with SIGTERM."""
    text = root.path(f"{prefix}/lib/systemd/system/rangekv.service").read_text(encoding="utf-8")
    unit = assignments(text)
    variables = root.path(replaced(unit["EnvironmentFile"], "-/", "/"))
    environment = assignments(text, "Environment=") | assignments(variables.read_text() if variables.exists() else "")
    command = []
    for word in shlex.split(unit["ExecStart"]):
        command += shlex.split(environment.get(word[1:], "")) if word.startswith("$") else [word]
    expect(command[0], f"{prefix}/bin/rangekv")
    [user] = map(int, re.findall(rf"(?m)^{unit['User']}:x:(\d+):", root.path("/etc/passwd").read_text()))
    for directory in DATA, f"/run/{unit['RuntimeDirectory']}":
        root.path(directory).mkdir(exist_ok=True)
        shutil.chown(root.path(directory), user, user)

    log = root.path("/tmp/store.log")
    with log.open("wb") as file:
        store = root.start(command, environment, user, file)
    try:
        yield store
        store.terminate()
        expect(store.wait(TIMEOUT_SECONDS), 0)
    except BaseException:
        store.kill()
        print(f"The log of {shlex.join(command)}:\n{log.read_text(errors='replace')}", file=sys.stderr)
        raise


def assignments(text, prefix=""):
    return dict(re.findall(rf"^{prefix}(\w+)=(.*)$", text, re.MULTILINE))


def redis(store, *words):
    """Returns the reply to a command, which is sent again while the store does not serve yet."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            with socket.create_connection((ADDRESS, 6379), TIMEOUT_SECONDS) as connection:
                connection.sendall(" ".join(words).encode() + b"\r\n")
                with connection.makefile() as replies:
                    reply = replies.readline().strip()
                    if reply.startswith("+"):
                        return reply[1:]
                    if reply.startswith("$"):
                        return None if reply == "$-1" else replies.readline().strip()
        except ConnectionError as error:
            reply = error
        assert store.poll() is None, f"the store has exited with status {store.returncode}"
        assert time.monotonic() < deadline, f"{words}: {reply}"
        time.sleep(0.05)


def expect(actual, expected):
    assert actual == expected, f"expected {expected!r}, got {actual!r}"


if __name__ == "__main__":
    main()
