"""Runs a long scenario that consists of independent parts, and keeps each figure as soon as it is known.

The results go to a file in the format of `./x figures`, so `./x figures --render FILE` puts them into docs/PERFORMANCE.md.
A run replaces the tables that it measures, and keeps the others.
"""
import argparse
import contextlib
import json
import pathlib
import sys
import time
import traceback

from lab import TARGET, Failure, describe_run, require_disk

BEGAN = time.monotonic()


class Results:
    """Tables of figures by name. Each has a `caption`, a `stamp` and `rows`."""

    def __init__(self, scenario, path):
        self.scenario, self.path, self.stamp, self.failed = scenario, path, describe_run(), []
        self.tables = json.loads(path.read_text())[scenario]["raw"] if path.exists() else {}
        path.parent.mkdir(parents=True, exist_ok=True)

    def begin(self, name, caption):
        """Begins the table that takes the next rows."""
        self.rows = []
        self.tables[name] = {"caption": caption, "stamp": self.stamp, "rows": self.rows}
        print(f"\n{caption}\n\n| figure | measured |\n| --- | --- |", flush=True)

    def row(self, figure, measured):
        self.rows.append([figure, measured])
        print(f"| {figure} | {measured} |", flush=True)
        stamp = " and ".join(dict.fromkeys(table["stamp"] for table in self.tables.values()))
        self.path.write_text(json.dumps({self.scenario: {"stamp": stamp, "raw": self.tables}}, indent=1) + "\n")

    @contextlib.contextmanager
    def step(self, name):
        """A failure in the `with` block becomes a row, and fails the run only at its end."""
        try:
            yield
        except Exception:
            traceback.print_exc()
            self.failed.append(name)
            self.row(name, "**failed**")


def run(scenario, description, parts, add_flags):
    """Runs the parts that the command line names, or all. A part is a function of the results and the flags, and begins a table first."""
    parts = {part.__name__: part for part in parts}
    parser = argparse.ArgumentParser(
        f"./x compare {scenario}", description=description, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(parts)} [all]")
    parser.add_argument("--results", type=pathlib.Path, default=results_file(scenario), metavar="FILE",
                        help=f"file for `./x figures --render` [bench-results/{scenario}.json in the target directory]")
    add_flags(lambda flag, kind, default, text: parser.add_argument(flag, type=kind, default=default, metavar="N", help=f"{text} [{default}]"))
    flags = parser.parse_intermixed_args()
    if unknown := [name for name in flags.parts if name not in parts]:
        parser.error(f"'{unknown[0]}': expected some of {', '.join(parts)}")
    require_disk()
    results = Results(scenario, flags.results)
    for name in flags.parts or parts:
        with results.step(name):
            parts[name](results, flags)
    say(f"./x figures --render {flags.results} puts the results into docs/PERFORMANCE.md")
    if results.failed:
        raise Failure(f"these steps have failed: {', '.join(results.failed)}")


def results_file(scenario):
    return pathlib.Path(TARGET, f"bench-results/{scenario}.json")


def say(text):
    """Prints a line of progress."""
    print(f"  {time.monotonic() - BEGAN:5.0f} s  {text}", file=sys.stderr, flush=True)
