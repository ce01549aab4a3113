"""Measures a throwaway node beside a Redis that keeps nothing: its start, the SETs of one client, and its idle memory.

    ./x compare throwaway [ROUNDS]

Both get the same arguments. They take turns in each of ROUNDS (default 9), and the table has the medians.
The start is the time until the first SET is answered. Memory is measured three seconds later. Its private part leaves out the
pages of the program's file, which all its processes share.
"""
import pathlib
import re
import statistics
import sys
import time

import resp
from lab import RANGEKV, Lab, System, rotated
from report import table

PROGRAMS = {"Redis": ["redis-server"], "RangeKV": [RANGEKV, "redis-server"]}
FIGURES = ["first SET, ms", "SETs a second of one client", "idle memory, MiB", "of which private, MiB"]


def measure(lab, name):
    system = System()
    system.name, system.addresses = name, lab.addresses(1)
    host, port = system.addresses[0].split(":")
    began = time.monotonic()
    process = lab.spawn(name, [*PROGRAMS[name], "--bind", host, "--port", port, "--save", "", "--protected-mode", "no"], cwd=lab.work)
    while True:
        try:
            with resp.Connection(system.addresses[0]) as connection:
                connection.ask("SET", "first", 1)
            break
        except ConnectionRefusedError:
            assert process.poll() is None, f"{name} has ended"
            time.sleep(0.0005)
    start_ms = 1000 * (time.monotonic() - began)
    time.sleep(3)
    status = pathlib.Path(f"/proc/{process.pid}/status").read_text()
    memory = [int(re.search(rf"{field}:\s*(\d+)", status)[1]) / 1024 for field in ("VmRSS", "RssAnon")]
    report = system.bench("--command", "set", "--clients", 1, "--duration", "2s", "--warmup", "0.2s")
    process.terminate()
    process.wait()
    return [start_ms, report["throughput"], *memory]


if __name__ == "__main__":
    with Lab() as lab:
        rounds = [{name: measure(lab, name) for name in rotated(list(PROGRAMS), n)} for n in range(int(sys.argv[1]) if len(sys.argv) > 1 else 9)]
    rows = []
    for n, figure in enumerate(FIGURES):
        medians = [statistics.median(it[name][n] for it in rounds) for name in PROGRAMS]
        ratio = statistics.median(it["RangeKV"][n] / it["Redis"][n] for it in rounds)
        rows.append([figure, *(f"{it:,.0f}" if it > 100 else f"{it:.1f}" for it in medians), f"{ratio:.2f}"])
    print(table(["", *PROGRAMS, "RangeKV ÷ Redis"], rows))
