"""Opens the data of each supported release with today's program, and checks every value: fixtures.py BINARY [FILE.tar.xz ...]

`make_fixture.py` has made the files in releases/. They are never made anew. The nodes' clocks are set back to the time
of a fixture, because the records of streams last a day, and the tokens of transactions ten minutes.
"""

import datetime
import json
import re
import shutil
import sys
import tarfile
import time
import zlib
from pathlib import Path

import botocore.auth

import contents
from clusters import TIME_BUDGET, Node, rangekv, run, until

RELEASES = Path(__file__).resolve().parent / "releases"


def clock_at(seconds):
    """Dates this process's signatures from this Unix time on. Returns the environment that gives a program the same clock."""
    offset = round(seconds - time.time()) + 2
    botocore.auth.get_current_datetime = lambda: datetime.datetime.fromtimestamp(time.time() + offset, datetime.timezone.utc)
    libraries = list(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
    assert libraries, "Debian's package faketime is not installed"
    return {"LD_PRELOAD": str(libraries[0]), "FAKETIME": f"{offset:+}", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}


def start(node, flags, clock):
    node.start(f"--id {node.name} {flags}", **clock)
    until("the store serves", lambda: contents.commands(node)("DBSIZE") >= 0)


def check_directory(directory, fixture):
    node, clock = Node("n1"), clock_at(fixture["made_at"])
    directory.rename(node.name)
    start(node, "", clock)
    version = until("the cluster has a version", lambda: contents.cluster_version(node))
    if version < max(contents.FILLS):
        contents.check_unfinalized(node, version)
    if directory.name == "killed":
        contents.finalize(node)
    else:
        node.ctl("config set auto-finalize on")
    until("the cluster version rises", lambda: contents.cluster_version(node) >= max(contents.FILLS))
    contents.transact_once(contents.tables(node))
    contents.compare(contents.read(node), fixture["contents"])
    contents.change(node)
    node.stop()
    shutil.rmtree(node.name)


def files_of(directory):
    return {path: (path.stat().st_mtime_ns, path.stat().st_uid, path.is_file() and path.read_bytes()) for path in directory.rglob("*")}


def check_old_versions_are_refused(directory):
    """The directory as release 0.1.0 marks it, as a finalization has sealed it, and as it is while its databases migrate."""
    node = Node("n1")
    copy = Path(shutil.copytree(directory, node.name))
    (copy / "LOCK").unlink()
    text = (copy / "IDENTITY").read_bytes()
    head, rest = text[:text.rindex(b"crc32 ")].split(b"\n", 1)
    for version, sealed in (8, 8), (8, 13), (12, 13):
        body = head.rsplit(b" ", 1)[0] + b" %d\n" % sealed + re.sub(rb'"cluster_version":\d+', b'"cluster_version":%d' % version, rest)
        (copy / "IDENTITY").write_bytes(body + b"crc32 %08x\n" % zlib.crc32(body))
        before = files_of(copy)
        # Root gives a directory to the user of that variable.
        for environment in {}, {"RANGEKV_USER": "65532"}:
            node.start(f"--id {node.name}", **environment)
            assert node.process.wait(TIME_BUDGET) != 0
            assert f"has cluster version {version}," in node.log() and "under release 0.2.0 first" in node.log(), node.log()
            assert files_of(copy) == before
    shutil.rmtree(copy)


def check_archive(archive, fixture):
    node, clock = Node("restored"), clock_at(fixture["made_at"])
    rangekv(f"backup verify --deep --from {archive}", **clock)
    start(node, f"--bootstrap --bootstrap-members {node.name}={node.address()}", clock)
    if "old_point" in fixture:
        refusal = rangekv(f"restore --at {fixture['old_point']} --from {archive} --endpoints {node.address()}", 1, **clock)
        assert "is of cluster version 12" in refusal, refusal
    rangekv(f"restore --users --from {archive} --endpoints {node.address()}", **clock)
    contents.compare_restored(contents.read(node), fixture["contents"])
    node.stop()
    shutil.rmtree(node.name)


def check():
    versions = [line.split()[0] for line in (RELEASES / "commits.txt").read_text().splitlines()]
    changelog = (RELEASES.parents[2] / "CHANGELOG.md").read_text().splitlines()
    released = [line.split()[1] for line in changelog if line.startswith("## ") and line != "## Unreleased"]
    # The commit that makes a release can't name itself, so the newest release gets its fixture in the next commit.
    last = released[0 if "## Unreleased" in changelog else 1]
    assert last in versions and (RELEASES / f"{last}.tar.xz").exists(), f"release {last} has no fixture: see tests/upgrade/README.md"
    for file in sys.argv[2:] or sorted(RELEASES.glob("*.tar.xz")):
        unpacked = Path("unpacked").resolve()
        with tarfile.open(file) as packed:
            packed.extractall(unpacked)
        shutil.copytree(unpacked / "certs", "certs", dirs_exist_ok=True)
        fixture = json.loads((unpacked / "fixture.json").read_text())
        check_old_versions_are_refused(unpacked / "killed")
        for name in "killed", "stopped":
            check_directory(unpacked / name, fixture)
        check_archive(unpacked / "archive", fixture)
        shutil.rmtree(unpacked)
        print(f"{Path(file).name}: {len(fixture['contents'])} values are as the release has read them")


run(check)
