#!/usr/bin/env python3
"""Keeps the state of a cluster's nodes, to explain a failed or slow test afterwards. Run it before the nodes are killed.

The files go to a new directory in $RANGEKV_TEST_RESULTS, or else in rangekv-test-results in the temporary directory:

  summary.txt        the time, the machine's load, and for each node whether it answers
  NODE.log           the whole log
  NODE.threads.txt   the kernel's view of each thread: state, wait channel, system call and kernel stack
  NODE.PAGE.json     each status page that the node delivers, such as its metrics
  NODE.stacks.txt    the stacks of all threads, from gdb, if the node runs and does not answer

A node answers if it says that it is healthy, and serves a read. gdb stops a node for some seconds, so nodes that
answer are left alone. Every step has a timeout, and a step that fails writes its error in place of its result.
"""

import argparse
import concurrent.futures
import contextlib
import dataclasses
import http.client
import os
import pathlib
import re
import socket
import subprocess
import tempfile
import threading
import time

PAGES = ["health", "ready", "health/detailed", "metrics", "cluster", "partitions"]
ANSWER_MAX = 7  # seconds; a store answers or refuses within five
GDB_MAX = 60  # seconds; gdb can't attach to a process in a frozen control group, or in a system call that never ends
MACHINE = ["loadavg", "pressure/cpu", "pressure/io", "pressure/memory", "meminfo"]


@dataclasses.dataclass
class Node:
    """A node to look at. Addresses are `host:port`. An empty field means that the node has no such thing now."""

    name: str
    log: str
    pid: int = 0
    http: str = ""
    redis: str = ""


def keep(title, nodes):
    """Writes the files to a directory that is named after `title`. Prints its path, and returns it."""
    results = pathlib.Path(os.environ.get("RANGEKV_TEST_RESULTS") or f"{tempfile.gettempdir()}/rangekv-test-results")
    results.mkdir(parents=True, exist_ok=True)
    name = re.sub(r"\W+", "-", title).strip("-")
    directory = pathlib.Path(tempfile.mkdtemp(prefix=f"{name}-{time.strftime('%H%M%S')}-", dir=results))
    began = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    machine = [f"\n/proc/{file}:\n{read(f'/proc/{file}')}" for file in MACHINE]
    for node in nodes:
        (directory / f"{node.name}.log").write_text(node.log)
    with concurrent.futures.ThreadPoolExecutor(len(nodes) or 1) as pool:
        # All nodes are asked before gdb stops any of them, which would change the answers of the others.
        failures = list(pool.map(lambda node: examine(node, directory), nodes))
        silent = [node for node, failure in zip(nodes, failures) if node.pid and failure]
        lines = [f"{node.name}: {failure or 'answers'}" for node, failure in zip(nodes, failures)]
        (directory / "summary.txt").write_text("\n".join([f"{title}, {began}", *lines, *machine]))
        list(pool.map(lambda node: (directory / f"{node.name}.stacks.txt").write_text(stacks(node.pid)), silent))
    print(f"logs and stacks are kept in {directory}", *lines, sep="\n    ", flush=True)
    return directory


@contextlib.contextmanager
def keep_if_slow(seconds, title, nodes):
    """Calls `keep` with the result of `nodes()` while the `with` block still runs, if it takes longer than `seconds`."""
    timer = threading.Timer(seconds, lambda: keep(f"slow {title}", nodes()))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def read(path):
    """The text of a file, or the reason why it can't be read."""
    try:
        return pathlib.Path(path).read_text(errors="replace")
    except OSError as error:
        return f"({error.strerror})\n"


def examine(node, directory):
    """Keeps a node's threads and pages. Returns why the node does not count as answering; None if it does."""
    if not node.pid:
        return "does not run"
    (directory / f"{node.name}.threads.txt").write_text(threads(node.pid))
    if not node.http:
        return "has no known address"
    failure = None
    for page in PAGES:
        try:
            status, body = get(node.http, page)
        except (OSError, http.client.HTTPException) as error:
            if page == "health":
                return f"does not answer /health: {error!r}"
            failure = failure or f"does not answer /{page}: {error!r}"
            continue
        (directory / f"{node.name}.{page.replace('/', '-')}.json").write_bytes(body)
        if page == "health" and status != 200:
            failure = f"answers /health with {status}"
    return failure or (try_read(node.redis) if node.redis else None)


def get(address, page):
    with contextlib.closing(http.client.HTTPConnection(address, timeout=ANSWER_MAX)) as connection:
        connection.request("GET", f"/{page}")
        answer = connection.getresponse()
        return answer.status, answer.read()


def try_read(address):
    """Returns why a read through the Redis port fails; None if it succeeds."""
    host, port = address.rsplit(":", 1)
    try:
        with socket.create_connection((host, port), ANSWER_MAX) as connection:
            connection.sendall(b"EXISTS diagnostics\r\n")
            reply = connection.makefile(errors="replace").readline().strip()
    except OSError as error:
        reply = repr(error)
    return None if reply.startswith(":") else f"serves no read: {reply}"


def innermost(pid):
    """The process itself, or its child if it is a wrapper such as slowsync.py. A store has no children."""
    for stat in pathlib.Path("/proc").glob("[0-9]*/stat"):
        # "pid (name) state ppid …", where the name may contain any character.
        if read(stat).rpartition(")")[2].split()[1:2] == [str(pid)]:
            return innermost(int(stat.parent.name))
    return pid


def threads(pid):
    """What /proc says. It needs nothing of the process, so it works for a stopped or frozen one, too."""
    process = pathlib.Path(f"/proc/{innermost(pid)}")
    parts = [read(process / "status"), read(process / "cgroup")]
    for task in sorted(process.glob("task/*"), key=lambda task: int(task.name)):
        state = re.search(r"^State:\s*(.*)", read(task / "status"), re.M)
        parts.append(f"thread {task.name} {read(task / 'comm').strip()}: {state[1] if state else 'ended'}")
        parts += [f"  {file}: {read(task / file).strip()}" for file in ("wchan", "syscall", "schedstat")]
        parts.append(read(task / "stack"))
    return "\n".join(parts)


def stacks(pid):
    """The output of gdb. The process goes on afterwards, or stays stopped if it was."""
    pid = innermost(pid)
    # The files of a process in a container are found through its own root.
    settings = ["set auto-load off", "set debuginfod enabled off", f"set sysroot /proc/{pid}/root"]
    command = ["gdb", "-batch", "-nx", *(word for setting in settings for word in ("-iex", setting)),
               "-ex", "thread apply all -c bt", f"/proc/{pid}/exe", "-p", str(pid)]
    try:
        output = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                                timeout=GDB_MAX).stdout
    except subprocess.TimeoutExpired as error:
        output = (error.stdout or b"") + b"\ngdb has not ended after %d s\n" % GDB_MAX
    except OSError as error:
        return f"gdb can't be started: {error}\n"
    return output.decode(errors="replace")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("title", help="what has failed")
    parser.add_argument("--node", nargs=5, action="append", default=[], metavar=("NAME", "LOG_FILE", "PID", "HTTP", "REDIS"),
                        help="PID is 0 if the node does not run; an address that the node lacks is ''")
    args = parser.parse_args()
    keep(args.title, [Node(name, read(log), int(pid), *addresses) for name, log, pid, *addresses in args.node])


if __name__ == "__main__":
    main()
