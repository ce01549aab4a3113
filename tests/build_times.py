#!/usr/bin/env python3
"""Measures how long builds and tests take, in a new clone of HEAD with an empty build directory: ./x build-times [STEP ...]

The steps run in the given order, so each one finds what those before it have built. The default is `demo test edits`.

  demo   ./x demo, until it serves
  test   ./x test
  ci     .ci/run
  edits  after a first incremental build, one line changes in each of four crates, until a unit test has run; then another, until a cluster of processes has run it

Prints a table in Markdown. The output of the commands goes to standard error.
"""
import argparse
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

REPOSITORY = pathlib.Path(__file__).resolve().parents[1]

# A part of `./x test -p`, the first line of a function that clusters run, its file, and the name of some unit tests.
EDITS = [
    ("store", "pub fn add(&mut self, entry", "store/src/backlog.rs", "backlog::"),
    ("model-redis", "pub fn matches(pattern", "model/redis/src/glob.rs", "glob::"),
    ("router", "fn backoff_ms(", "router/src/retry.rs", "retry::"),
    ("node", "pub fn bytes(", "node/src/units.rs", "units::"),
]
CLUSTER_TEST = "a_terminated_node_hands_over_and_exits"


def run(clone, *command):
    """The seconds that a command takes. It must succeed."""
    began = time.monotonic()
    subprocess.run(command, cwd=clone, stdout=sys.stderr, check=True)
    return time.monotonic() - began


def demo(clone):
    ports = [f"--{name}-port=0" for name in ("redis", "grpc", "http", "dynamo", "kv-http")]
    began = time.monotonic()
    with subprocess.Popen(["./x", "demo", *ports], cwd=clone, stdout=subprocess.PIPE, text=True) as process:
        serves = any("Ctrl-C" in line for line in process.stdout)
        seconds = time.monotonic() - began
        process.terminate()
        process.communicate()
    if not serves:
        sys.exit("build_times.py: the demo has ended before it served")
    yield "`./x demo`, until it serves", seconds


def test(clone):
    yield "`./x test`", run(clone, "./x", "test")


def ci(clone):
    yield "`.ci/run`", run(clone, ".ci/run")


def add_line(file, function):
    """Adds a statement that changes the function's machine code, and moves all lines below it."""
    lines = file.read_text().splitlines(keepends=True)
    [at] = [number for number, line in enumerate(lines) if function in line and line.endswith("{\n")]
    lines.insert(at + 1, f"std::hint::black_box({len(lines)});\n")
    file.write_text("".join(lines))


def edits(clone):
    cluster = ["./x", "test", "-p", "process", CLUSTER_TEST]
    yield "the first incremental build, until a cluster has run", run(clone, *cluster)
    for part, _, _, tests in EDITS:
        run(clone, "./x", "test", "-p", part, tests)
    # From the top crate down, so that no edit pays for an earlier one.
    for part, function, file, tests in reversed(EDITS):
        add_line(clone / file, function)
        yield f"an edit of `{file}`, until its unit tests have run", run(clone, "./x", "test", "-p", part, tests)
        add_line(clone / file, function)
        yield f"an edit of `{file}`, until a cluster has run it", run(clone, *cluster)


def main():
    steps = {step.__name__: step for step in (demo, test, ci, edits)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, usage=argparse.SUPPRESS)
    parser.add_argument("steps", nargs="*", default=["demo", "test", "edits"], help=argparse.SUPPRESS)
    names = parser.parse_args().steps
    if unknown := [name for name in names if name not in steps]:
        parser.error(f"there is no step {unknown[0]!r}; there are {', '.join(steps)}")
    clone = pathlib.Path(tempfile.mkdtemp(prefix="rangekv-"))
    # Some tests run the binary as another user.
    clone.chmod(0o755)
    print(f"build_times.py: the clone is {clone}; it stays if a step fails", file=sys.stderr)
    run(REPOSITORY, "git", "clone", "--quiet", ".", clone)
    os.environ["CARGO_TARGET_DIR"] = str(clone / "target")
    print("| step | seconds |\n|---|---|", flush=True)
    for name in names:
        for title, seconds in steps[name](clone):
            print(f"| {title} | {seconds:.0f} |", flush=True)
    shutil.rmtree(clone)


if __name__ == "__main__":
    main()
