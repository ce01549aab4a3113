"""Runs acceptance tests: types commands as users do into a cluster of hosts, and checks the answers.

A drill (drill_….py) is one cluster and several rows, which run in the order of the source. The method
`test_E12_…` is row E12. A row listed in not_there_yet.txt must fail; once it passes, remove its line.
Exit status 0: all rows hold, or none could be run, in which case the reason is printed.
"""

import argparse
import importlib
import os
import pathlib
import signal
import sys
import time
import traceback

HERE = pathlib.Path(__file__).resolve().parent
sys.dont_write_bytecode = True

from lab import Skip, Unavailable, open_lab  # noqa: E402

# After this many failed rows, the rest of a drill is skipped: it would only fail for the same reasons.
FAILURES_MAX = 3

# Each has its test in tests/process/acceptance.rs.
DRILLS = sorted(path.stem.removeprefix("drill_") for path in HERE.glob("drill_*.py"))


def rows(drill):
    """(row, method) in the order of the source."""
    methods = [value for name, value in vars(drill).items() if name.startswith("test_")]
    return [(method.__name__.split("_")[1], method) for method in methods]


def chosen(drill, only, options):
    """The rows of a drill that are to run: those in `only` and the ones that they build on, or else all."""
    every = [(row, method) for row, method in rows(drill) if not hasattr(method, "option") or getattr(options, method.option)]
    if not only:
        return every
    last = max((n for n, (row, _) in enumerate(every) if row in only), default=-1)
    return [(row, method) for n, (row, method) in enumerate(every)
            if row in only or n <= last and not getattr(method, "apart", False)]


def not_there_yet():
    lines = (HERE / "not_there_yet.txt").read_text().splitlines()
    return dict(line.split(None, 1) for line in lines if line and not line.startswith("#"))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", help="the rangekv program to test")
    parser.add_argument("--drill", choices=DRILLS, help="only this drill")
    parser.add_argument("--only", default="", metavar="ROWS",
                        help="only these rows, such as E12,C4, and the earlier rows of their drill that they build on")
    parser.add_argument("--hosts", default="auto", choices=["auto", "containers", "namespaces"],
                        help="what stands for a host; auto = containers if this machine can run them, else namespaces")
    parser.add_argument("--long", type=int, default=0, metavar="SECONDS",
                        help="add random faults, for this time per kind of cluster")
    parser.add_argument("--previous", metavar="BINARY", help="the program with which the rolling upgrade begins")
    options = parser.parse_args()
    only = {row for row in options.only.split(",") if row}
    drills = [importlib.import_module(f"drill_{name}").Drill for name in ([options.drill] if options.drill else DRILLS)]
    plan = {drill: chosen(drill, only, options) for drill in drills}
    if missing := only - {row for wanted in plan.values() for row, _ in wanted}:
        parser.error(f"there is no row {', '.join(sorted(missing))}, or it needs --long or --previous")
    binary = pathlib.Path(options.binary).resolve()
    began = time.monotonic()
    # On SIGTERM exit normally, so that hosts and networks are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    outcomes, failures = {}, []
    kinds = {drill: drill.needs or options.hosts for drill, wanted in plan.items() if wanted}
    for kind in dict.fromkeys(kinds.values()):
        drills = {drill: plan[drill] for drill in kinds if kinds[drill] == kind}
        for row, outcome, why in run_drills(drills, binary, kind, options):
            outcomes.setdefault(row, []).append(outcome)
            if outcome == "FAILED":
                failures.append(f"{row}: {why}")
    failed = [row for row, all_ in outcomes.items() if "FAILED" in all_]
    skipped = [row for row, all_ in outcomes.items() if "SKIPPED" in all_]
    late = [row for row, all_ in outcomes.items() if "NOT YET" in all_]
    # Repeat the failures at the end, for readers who keep only the last lines of a long output.
    for failure in failures:
        print(f"FAILED   {failure}", flush=True)
    print(f"{len(outcomes) - len(failed) - len(skipped) - len(late)} hold, failed: {' '.join(failed) or 'none'}, "
          f"not there yet: {' '.join(late) or 'none'}, skipped: {' '.join(skipped) or 'none'}; "
          f"{time.monotonic() - began:.0f} s")
    return 1 if failed else 0


def run_drills(plan, binary, kind, options):
    """Runs drills in one lab of this kind of hosts. Yields (row, outcome, why) for each row."""
    try:
        lab, reasons = open_lab(binary, kind)
    except Unavailable as error:
        print(f"SKIPPED  all rows: needs {'hosts' if kind == 'auto' else kind} ({error})", flush=True)
        return
    path = os.environ["PATH"]
    try:
        print(f"hosts: {lab.kind} on {lab.prefix}.0/24" + "".join(f" (no {reason})" for reason in reasons), flush=True)
        programs = lab.directory / "bin"
        programs.mkdir()
        (programs / "rangekv").symlink_to(binary)
        # Programs that typed commands find: this Python, rangekv, and a substitute for grpcurl if that is not installed.
        os.environ["PATH"] = ":".join(map(str, [pathlib.Path(sys.executable).parent, programs, path, HERE / "bin"]))
        for drill, wanted in plan.items():
            yield from run_drill(drill, wanted, lab, options, not_there_yet())
    finally:
        os.environ["PATH"] = path
        lab.close()


def run_drill(drill, wanted, lab, options, awaited):
    """Runs the rows `wanted` on a new cluster. Yields (row, outcome, why) for each."""
    try:
        drill = drill(lab, options)
    except Exception:
        why = f"no hosts for it\n{traceback.format_exc()}"
        print(f"FAILED   {drill.__module__}: {why}", flush=True)
        yield from ((row, "FAILED", why) for row, _ in wanted)
        return
    failures = 0
    try:
        for row, method in wanted:
            began, why = time.monotonic(), ""
            try:
                method(drill)
                outcome = "ok"
                if row in awaited:
                    outcome, why = "FAILED", "it passes: take it off not_there_yet.txt"
            except Skip as skip:
                outcome, why = "SKIPPED", str(skip)
            except Exception as error:
                outcome = "NOT YET" if row in awaited else "FAILED"
                why = awaited.get(row) or "".join(traceback.format_exception(error))
            print(f"{outcome:8} {row:9} {method.__name__} ({time.monotonic() - began:.1f} s) {why}", flush=True)
            if outcome == "FAILED":
                drill.show()
                failures += 1
            yield row, outcome, why
            if failures >= FAILURES_MAX:
                print(f"the rest of {drill.name} is not tried after {failures} failures", flush=True)
                break
    finally:
        drill.close()


if __name__ == "__main__":
    sys.exit(main())
