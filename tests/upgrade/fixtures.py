"""Opens the data of each release with today's program, and checks every value: fixtures.py BINARY [FILE.tar.xz ...]

`make_fixture.py` has made the files in releases/. They are never made anew. The nodes' clocks are set back to the time
of a fixture, because the records of streams last a day, and the tokens of transactions ten minutes.
"""

import datetime
import json
import shutil
import sys
import tarfile
import time
from pathlib import Path

import botocore.auth

import contents
from clusters import Node, rangekv, run, until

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
    # A fixture without an archive is of a release without backups.
    gets_backup = directory.name == "stopped" and not (directory.parent / "archive").exists()
    start(node, f"--backup-to {Path('backup').resolve()}" if gets_backup else "", clock)
    version = until("the cluster has a version", lambda: contents.cluster_version(node))
    if version < max(contents.FILLS):
        contents.check_unfinalized(node, version)
    if gets_backup:
        contents.refused("the backup has not begun", contents.commands(node), "SAVE")
    if directory.name == "killed":
        contents.finalize(node)
    else:
        node.ctl("config set auto-finalize on")
    until("the cluster version rises", lambda: contents.cluster_version(node) >= max(contents.FILLS))
    contents.transact_once(contents.tables(node))
    contents.compare(contents.read(node), fixture["contents"])
    contents.change(node)
    if gets_backup:
        until("SAVE stores a restore point", lambda: contents.commands(node)("SAVE"))
        assert contents.commands(node)("LASTSAVE") > 0
    node.stop()
    shutil.rmtree(node.name)
    if gets_backup:
        shutil.rmtree("backup")


def check_archive(archive, fixture):
    node, clock = Node("restored"), clock_at(fixture["made_at"])
    rangekv(f"backup verify --deep --from {archive}", **clock)
    start(node, f"--bootstrap --bootstrap-members {node.name}={node.address()}", clock)
    rangekv(f"restore --users --from {archive} --endpoints {node.address()}", **clock)

    def restored(values):
        return {name: value for name, value in values.items() if not name.startswith(("settings", "stream of"))}

    contents.compare(restored(contents.read(node)), restored(fixture["contents"]))
    node.stop()
    shutil.rmtree(node.name)


def check():
    versions = [line.split()[0] for line in (RELEASES / "commits.txt").read_text().splitlines()]
    changelog = (RELEASES.parents[2] / "CHANGELOG.md").read_text().splitlines()
    released = [line.split()[1] for line in changelog if line.startswith("## ") and line != "## Unreleased"]
    # The commit that makes a release can't name itself, so the newest release gets its fixture in the next commit.
    wanted = released if "## Unreleased" in changelog else released[1:]
    assert set(wanted) <= set(versions), f"CHANGELOG.md has the releases {released}, and releases/commits.txt has {versions}"
    for file in sys.argv[2:] or [RELEASES / f"{version}.tar.xz" for version in versions]:
        unpacked = Path("unpacked").resolve()
        with tarfile.open(file) as packed:
            packed.extractall(unpacked)
        shutil.copytree(unpacked / "certs", "certs", dirs_exist_ok=True)
        fixture = json.loads((unpacked / "fixture.json").read_text())
        for name in "killed", "stopped":
            check_directory(unpacked / name, fixture)
        if (unpacked / "archive").exists():
            check_archive(unpacked / "archive", fixture)
        shutil.rmtree(unpacked)
        print(f"{Path(file).name}: {len(fixture['contents'])} values are as the release has read them")


run(check)
