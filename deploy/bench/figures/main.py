"""Makes all figures of docs/PERFORMANCE.md. `./x figures` runs this.

First it measures. Each section is one run of compare.py, and all raw results go to one JSON file. Then it renders that
file: charts into docs/figures/, and tables between the marker comments of docs/PERFORMANCE.md.

A whole run takes about 10 minutes on two cores. Keep other work off the machine meanwhile. The binaries are $RANGEKV
and $RANGEKV_RELAY; by default those of the release profile in the target directory.

The sections `applications`, `steady`, `followers`, `large`, `machines` and `sharding` are long, and the last four need root. So only --only measures them.
`./x compare SECTION` keeps the results of such a section in a file that --render takes.
"""
import argparse
import json
import pathlib
import shlex
import subprocess
import sys
import tempfile
import time

BENCH = pathlib.Path(__file__).resolve().parents[1]
sys.path += [str(BENCH), str(BENCH / "distance")]

import page
import parts
from lab import ROOT, TARGET, Failure, describe_run
from sections import SECTIONS, Long


def main():
    flags = parse_flags()
    path = flags.render or flags.results
    # --only adds to the results of earlier runs. A whole run replaces them.
    results = json.loads(path.read_text()) if flags.render or (flags.only and path.exists()) else {}
    names = flags.only or list(results if flags.render else (name for name in SECTIONS if not isinstance(SECTIONS[name], Long)))
    if not flags.render:
        path.parent.mkdir(parents=True, exist_ok=True)
        stamp = describe_run(etcd="etcd", Redis="redis-server")
        for name in names:
            results[name] = {"stamp": stamp, **measure(name, flags)}
            # A run that fails later keeps the sections that it has finished.
            path.write_text(json.dumps(results, indent=1) + "\n")
        say(f"the raw results are in {path}")
    if missing := [name for name in names if name not in results]:
        raise Failure(f"{path} has no section '{missing[0]}'")
    page.update(ROOT / "docs", {name: results[name] for name in names})
    say(f"rendered into docs/PERFORMANCE.md and docs/figures/: {', '.join(names)}")


def measure(name, flags):
    """Runs one section, and returns what compare.py has written."""
    section, began = SECTIONS[name], time.monotonic()
    if isinstance(section, Long):
        if status := subprocess.run([BENCH / "compare.py", name]).returncode:
            raise Failure(f"{name}: compare.py has ended with status {status}. Repeat the failed part with './x compare {name} PART'")
        return json.loads(parts.results_file(name).read_text())[name]
    words = [*section.flags, "--rounds", str(flags.rounds), "--seconds", f"{flags.seconds or section.seconds:g}"]
    if flags.keys and "--rtt" not in words:
        words += ["--keys", str(flags.keys)]
    say(f"{name}: compare.py {shlex.join(words)}")
    with tempfile.TemporaryDirectory(prefix="rangekv-figures-") as out:
        if status := subprocess.run([BENCH / "compare.py", *words, "--out", out]).returncode:
            raise Failure(f"{name}: compare.py has ended with status {status}. Go on with --only")
        raw = json.loads(pathlib.Path(out, "compare.json").read_text())
    # This path would name the machine.
    raw.pop("binary", None)
    say(f"{name} took {time.monotonic() - began:.0f} s")
    return {"flags": words, "raw": raw}


def say(text):
    print(f"figures: {text}", file=sys.stderr, flush=True)


def parse_flags():
    parser = argparse.ArgumentParser(
        "./x figures", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False)
    add = parser.add_argument
    add("--only", action="append", choices=SECTIONS, metavar="SECTION",
        help=f"only this section, and keep the others; may be repeated: {', '.join(SECTIONS)}")
    add("--render", type=pathlib.Path, metavar="FILE", help="measure nothing, and render the results in FILE")
    add("--results", type=pathlib.Path, default=pathlib.Path(TARGET, "bench-results/figures.json"), metavar="FILE",
        help="file for the raw results [bench-results/figures.json in the target directory]")
    add("--rounds", type=int, default=3, metavar="N", help="measurements of each load on each system [%(default)s]")
    add("--seconds", type=float, metavar="S", help="length of one measurement [each section has its own]")
    add("--keys", type=int, metavar="N", help="keys of the sections on loopback; fewer make a trial start sooner")
    flags = parser.parse_args()
    if flags.rounds < 1:
        parser.error("--rounds: expected at least 1")
    return flags


if __name__ == "__main__":
    try:
        main()
    except (Failure, OSError) as failure:
        sys.exit(f"figures: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
