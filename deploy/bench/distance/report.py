"""Turns the results into Markdown tables.

In deploy/bench, `PYTHONPATH=. python3 distance/report.py compare.json` prints those of an earlier run.
"""
import collections
import json
import statistics
import sys

from idle import CONSUMERS, JOBS, QUEUES
from loads import LOADS
from workloads import WORKLOADS

KINDS = {"library": "The real libraries", "fast": "Fast clients that send the same commands"}


def markdown(results):
    sections = (queues, settling, idle, loads, single_keys, trips, notes)
    return "\n\n".join(part for section in sections for part in section(results)) + "\n"


def queues(results):
    for kind in distinct(results["runs"], "kind"):
        runs = select(results["runs"], kind=kind)
        systems = distinct(runs, "system")
        compared = [system for system in systems if system not in ("redis", "one") and "one" in systems]
        rows = [
            [WORKLOADS[workload].title]
            + [rate(select(runs, workload=workload, system=system)) for system in systems]
            + [ratio(select(runs, workload=workload), system, "one") for system in compared]
            for workload in distinct(runs, "workload")
        ]
        for field, title in (("ranges", "data ranges"), ("leader_stores", "stores that lead them")):
            spans = [span([run[field] for run in select(runs, system=system) if field in run]) for system in systems]
            rows.append([f"*{title}*", *spans, *[""] * len(compared)])
        clients = results["flags"]["clients" if kind == "library" else "fast_clients"]
        yield f"### {KINDS[kind]}: jobs per second, {clients} clients"
        yield table(["", *systems, *(f"{system} / one" for system in compared)], rows)


def settling(results):
    if results["settling"]:
        header = ["system", "workload", "ranges", "stores that lead", "outcome", "last change", "jobs/s, first 3 s",
                  "jobs/s, last second", "errors"]
        yield "### After a queue starts"
        yield table(header, [
            [one["system"], f"{WORKLOADS[one['workload']].title} ({one['kind']})",
             "{} → {}".format(*one["ranges"]), "{} → {}".format(*one["leader_stores"]),
             one["outcome"] + (", **the queue ran dry**" if one["ran_dry"] else ""),
             f"after {one['seconds']:.1f} s" if one["changes"] else "—",
             f"{one['first_rate']:,.0f}", f"{one['last_rate']:,.0f}", sum(one["errors"].values())]
            for one in results["settling"]
        ])


def idle(results):
    if rows := results.get("idle"):
        yield f"### {CONSUMERS} consumers that wait for {len(QUEUES)} queues"
        yield table(["system", "share of a core without them", "while they are idle", f"jobs served, of {JOBS}", "after", "errors"], [
            [one["system"], f"{one['base_cores']:.0%}", f"{one['idle_cores']:.0%}", one["served"],
             f"{one['seconds']:.2f} s", sum(one["errors"].values())]
            for one in rows
        ])


def loads(results):
    if not (runs := results.get("loads")):
        return

    def cell(runs):
        ranges, leaders = (span([run[field] for run in runs if field in run]) for field in ("ranges", "leader_stores"))
        return (rate(runs) if runs else "") + (f" [{ranges}, {leaders}]" if ranges else "")

    systems, names = distinct(runs, "system"), distinct(runs, "load")
    pairs = [(system, "one") for system in systems if system not in ("redis", "one", "unordered")] + [("sixteen", "unordered")]
    pairs = [pair for pair in pairs if set(pair) <= set(systems)]
    rows = [
        [LOADS[name].title, *(cell(select(runs, load=name, system=system)) for system in systems),
         *(ratio(select(runs, load=name), *pair) for pair in pairs)]
        for name in names
    ]
    for name in ("scripts", "scripts2"):
        if {name, "incrs"} <= set(names):
            shares = (ratio(select(runs, system=system), name, "incrs", field="load") for system in systems)
            rows.append([f"*`{name}` / `incrs`*", *shares, *[""] * len(pairs)])
    yield "### Pipelines and hot items: commands per second [data ranges, stores that lead them]"
    yield table(["", *systems, *map(" / ".join, pairs)], rows)


def single_keys(results):
    if runs := results["single_keys"]:
        def cell(runs):
            p50, p99 = (statistics.median(run["latency_ms"][which] for run in runs) for which in ("p50", "p99"))
            return f"{rate(runs)}/s, p50 {p50:.2f} ms, p99 {p99:.1f} ms"

        yield "### Single keys"
        yield table(["", "RangeKV × 5", "etcd × 5", "RangeKV / etcd"], [
            [load, *(cell(select(runs, load=load, system=system)) for system in ("one", "etcd")),
             ratio(select(runs, load=load), "one", "etcd")]
            for load in distinct(runs, "load")
        ])


def trips(results):
    if rows := results["trips"]:
        yield "### Round trips between stores"
        yield table(["", "keys in one range", "keys in two ranges"], [
            [row["kind"], *(f"{row[layout]:.1f}" if row[layout] else "" for layout in ("one_range", "across"))] for row in rows
        ])


def notes(results):
    flags, machine, trips = results["flags"], results["machine"], results["relay_round_trip_ms"]
    text = (
        f"{machine['cores']} cores of {machine['cpu']}. Medians of {flags['rounds']} rounds of {flags['seconds']:g} s. "
        "A ratio is the median of the rounds' ratios, with the lowest and the highest in brackets. "
        f"The relay was set to {flags['rtt']:g} ms. Without load its round trip was {trips['p50']:.2f} ms "
        f"(p99 {trips['p99']:.2f} ms)."
    )
    if shares := [run["relay_cores"] for run in results["runs"] if "ranges" in run]:
        text += f" Under the queues it used {statistics.mean(shares):.0%} of a core, and {max(shares):.0%} at most."
    yield text
    lines = []
    for one in results["layouts"]:
        if "bytes" in one:
            how = f"SETs of {one['bytes'] / 2**20:,.0f} MiB"
        elif one["command"]:
            how = "SETs" if one["command"] == "set" else "**SETs and GETs, since SETs alone did not split it enough**"
            how += f", with `range-split-qps` {one['split_qps'] or 'at its default'}"
        else:
            how = "no further load"
        lines.append(f"- Layout `{one['system']}`: {one['ranges']} ranges after {one['seconds']:.0f} s, by {how}.")
    errors = collections.Counter()
    for part in ("layouts", "warm_up", "settling", "runs", "idle", "loads", "single_keys"):
        for one in results.get(part, []):
            errors.update({(one["system"], kind): count for kind, count in one.get("errors", {}).items()})
    lines += [f"- **{count} errors** on `{system}`: {kind}" for (system, kind), count in errors.items()]
    lines += [f"- **Wrong**: {one}" for one in results["wrong"]]
    if not errors and not results["wrong"]:
        lines.append("- No client saw an error, and all checks passed.")
    yield "\n".join(lines)


def rate(runs):
    errors = sum(sum(run["errors"].values()) for run in runs)
    return f"{statistics.median(run['rate'] for run in runs):,.0f}" + (f" (**{errors} errors**)" if errors else "")


def ratio(runs, ours, theirs, field="system"):
    """Compares runs of the same round. They were close in time, so the machine's noise hit both alike."""
    base = {run["round"]: run["rate"] for run in select(runs, **{field: theirs})}
    ratios = [run["rate"] / base[run["round"]] for run in select(runs, **{field: ours}) if base.get(run["round"])]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})" if ratios else "—"


def span(numbers):
    return "–".join(map(str, sorted({min(numbers), max(numbers)}))) if numbers else ""


def select(rows, **wanted):
    return [row for row in rows if wanted.items() <= row.items()]


def distinct(rows, field):
    return list(dict.fromkeys(row[field] for row in rows))


def table(header, rows):
    return "\n".join("| " + " | ".join(map(str, row)) + " |" for row in [header, ["---"] * len(header), *rows])


if __name__ == "__main__":
    with open(sys.argv[1]) as file:
        print(markdown(json.load(file)), end="")
