"""Counts the instructions of GET and SET with callgrind, against another binary.

    ./x compare instructions BASELINE

One store serves one client, which waits for the replies to each pipeline. So each pipeline is one round of the worker, however busy the
machine is. The threads of the worker and of the Redis frontend count. The others work by the clock, as in flushes and garbage collection, so their
share would depend on the machine's speed. What the idle store executes in the same time is subtracted, and the median of three runs is shown.
It needs a recent Valgrind, such as 3.27 of conda-forge. Debian 12's lacks `epoll_pwait2`.
"""
import pathlib
import re
import shutil
import statistics
import subprocess
import sys
import time

import resp
from lab import RANGEKV, Failure, Lab
from report import table

KEYS, RUNS, IDLE_SECONDS = 1024, 3, 1
# The command, the length of its pipelines, and the requests of one run.
LOADS = [("GET", 1, 2048), ("GET", 16, 16384), ("SET", 1, 1024), ("SET", 16, 8192)]
# Only the threads that count call such a function.
SERVING = re.compile(r"fn=.*(rangekv_store::.*::finish_round|rangekv_router_redis::server::)")
PR_GET_AUXV = b"VXUA"


def for_valgrind(binary, copy):
    """Under Valgrind, prctl(PR_GET_AUXV) answers for Valgrind itself, and the program crashes. In this copy the call fails, as on an older Linux."""
    copy.write_bytes(pathlib.Path(binary).read_bytes().replace(PR_GET_AUXV, b"VXU@"))
    copy.chmod(0o755)
    return copy


def control(pid, flag):
    subprocess.run(["callgrind_control", flag, str(pid)], check=True, capture_output=True)


def count(pid, dumps, work):
    """The instructions of the serving threads while `work` runs, and the seconds that it takes."""
    control(pid, "--zero")
    began = time.monotonic()
    work()
    control(pid, "--dump")
    seconds = time.monotonic() - began
    instructions = 0
    for dump in dumps.glob("out.*-*"):
        if SERVING.search(text := dump.read_text(errors="replace")):
            instructions += int(re.search(r"^totals: (\d+)", text, re.M)[1])
        dump.unlink()
    return instructions, seconds


def measure(name, binary):
    """The instructions of a request, for each of LOADS."""
    with Lab() as lab:
        lab.wrapper = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--instr-atstart=no", "--separate-threads=yes",
                       f"--callgrind-out-file={lab.work}/out"]
        cluster = lab.cluster(name, stores=1, binary=for_valgrind(binary, lab.work / name), flags=["--workers", 1])
        [process], costs = cluster.processes, []
        control(process.pid, "--instr=on")
        with resp.Connection(cluster.addresses[0]) as connection:
            def send(command, length, requests):
                value = ["x" * 64] * (command == "SET")
                for first in range(0, requests, length):
                    pipeline = b"".join(resp.encode(command, f"key:{n % KEYS}", *value) for n in range(first, first + length))
                    if errors := [it for it in connection.exchange(pipeline, length)[0] if isinstance(it, resp.Error)]:
                        raise Failure(f"{name}: {errors[0]}")

            def cost(load):
                idle, idle_seconds = count(process.pid, lab.work, lambda: time.sleep(IDLE_SECONDS))
                busy, seconds = count(process.pid, lab.work, lambda: send(*load))
                return (busy - idle * seconds / idle_seconds) / load[2]

            send("SET", 16, KEYS)
            for load in LOADS:
                costs.append(sorted(cost(load) for _ in range(RUNS)))
        return costs


if __name__ == "__main__":
    if len(sys.argv) != 2 or not shutil.which("valgrind"):
        raise Failure("expected the path of a binary to compare with, and valgrind on the PATH")
    rows = []
    for (command, length, _), *both in zip(LOADS, measure("baseline", sys.argv[1]), measure("measured", RANGEKV)):
        shown = [f"{statistics.median(runs):,.0f} ({runs[0]:,.0f} to {runs[-1]:,.0f})" for runs in both]
        rows.append([command, str(length), *shown, f"{statistics.median(both[1]) / statistics.median(both[0]):.3f}"])
    print(table(["command", "pipeline", "baseline", "this binary", "ratio"], rows))
