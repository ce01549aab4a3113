"""Packs the data that a program writes, for `fixtures.py`: make_fixture.py BINARY FILE.tar.xz

The file holds:
    killed/         the data directory of a store after SIGKILL. Its latest writes are only in the Raft log
    stopped/        the same store after SIGTERM. All writes are in the state engine
    archive/        a backup
    certs/          the access key for DynamoDB
    fixture.json    the time, and all contents as this program has read them
"""

import contextlib
import json
import os
import shutil
import sys
import tarfile
import tempfile
import time
from pathlib import Path

sys.argv[1:] = [os.path.abspath(path) for path in sys.argv[1:]]

import contents  # noqa: E402
from clusters import Cluster, run, until  # noqa: E402


def make():
    cluster = Cluster("n", 1)
    [node] = cluster.nodes
    until("a range splits", lambda: node.ctl("range split --slot 8000"))
    contents.fill(node)
    written = contents.read_filled(node)
    node.kill()
    shutil.copytree(node.name, "killed")
    cluster.start(node)
    contents.compare(until("the store is back", lambda: contents.read(node)), written)
    cluster.ask(f"backup create --to {Path('archive').resolve()}")
    node.stop()
    shutil.copytree(node.name, "stopped")
    Path("fixture.json").write_text(json.dumps({"made_at": time.time(), "contents": written}, sort_keys=True))
    with tarfile.open(sys.argv[2], "w:xz", preset=9) as packed:
        for name in "killed", "stopped", "archive", "certs", "fixture.json":
            packed.add(name, filter=only_data)
    print(f"{sys.argv[2]}: {len(written)} values in {os.path.getsize(sys.argv[2])} bytes")


def only_data(entry):
    """Leaves out the owners of files, RocksDB's messages, and the files that only reserve space."""
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return None if Path(entry.name).name.startswith(("LOG", "BALLAST", "spare-")) else entry


with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
    run(make)
