#!/usr/bin/env python3
"""Runs one benchmark on this machine: ./x compare [SCENARIO] [ARGUMENT ...]

`./x compare SCENARIO --help` describes a scenario and its arguments. The default is `loopback`. The binaries are $RANGEKV
and $RANGEKV_RELAY; by default those of the release profile in the target directory. deploy/bench/compare.py takes the
same arguments, and builds nothing.
"""
import ast
import os
import pathlib
import runpy
import sys

HERE = pathlib.Path(__file__).resolve().parent
# A scenario is a script in scenarios/. The first line of its docstring is its summary.
SCENARIOS = {path.stem: path for path in sorted(HERE.glob("scenarios/*.py"))}
# These answer --help themselves. The others take no flags.
WITH_FLAGS = {"applications", "drill", "followers", "large", "loopback", "machines", "sharding", "steady"}

sys.dont_write_bytecode = True
sys.path += [str(HERE / "scenarios"), str(HERE / "distance")]

from lab import TARGET, Failure  # noqa: E402


def main(words):
    if any(word.split("=")[0] == "--rtt" for word in words):
        return run_in("applications", HERE / "distance/main.py", words)
    wants_help = {"-h", "--help"} & set(words)
    if words and not words[0].startswith("-"):
        name, *words = words
    elif wants_help:
        return print(usage())
    else:
        name = "loopback"
    if name not in SCENARIOS:
        raise Failure(f"no scenario '{name}': expected one of {', '.join(SCENARIOS)}")
    if wants_help and name not in WITH_FLAGS:
        return print(description(name))
    if name == "databases":
        return run_in("applications", SCENARIOS[name], words)
    if name == "ranking":
        return run_in("tantivy", SCENARIOS[name], words)
    sys.argv[1:] = words
    runpy.run_path(str(SCENARIOS[name]), run_name="__main__")


def run_in(environment, script, words):
    """Runs a script whose libraries are in a virtual environment of their own."""
    python = f"{TARGET}/{environment}/bin/python3"
    if not os.access(python, os.X_OK):
        raise Failure(f"no {python}: './x compare' with the same arguments installs it")
    os.execve(python, [python, "-B", script, *words], os.environ | {"PYTHONPATH": f"{HERE}:{HERE}/distance"})


def usage():
    lines = [f"  {name:13}{description(name).splitlines()[0]}" for name in SCENARIOS]
    return "\n".join([__doc__, *lines, "  --rtt 1ms    Measures job queues on five stores that are a network apart."])


def description(name):
    return ast.get_docstring(ast.parse(SCENARIOS[name].read_text()))


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except Failure as failure:
        sys.exit(f"compare: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
