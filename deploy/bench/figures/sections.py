"""The sections of docs/PERFORMANCE.md: which benchmark each one runs, and what its chart and its table show.

To add a section, add an entry to SECTIONS, and a pair of marker comments to the document (page.py).
"""
import dataclasses
import statistics
import typing

import chart
import report
from workloads import WORKLOADS


@dataclasses.dataclass
class Comparison:
    """A section with a bar chart of several systems, and a table of the ratios of their throughputs."""

    # The flags of compare.py, and the default length of one measurement.
    flags: list
    seconds: float
    # Gets the benchmark's JSON. Returns its runs, and a caption. A run has `load`, `system`, `round`, `rate`, `errors`,
    # and the fields of the panels.
    read: typing.Callable
    # The title and the colour of each system, in the order of the bars.
    systems: dict
    # The title of each panel of the chart, by the field of a run.
    panels: dict
    # Pairs of systems: the dividend and the divisor.
    ratios: list
    # The titles that replace the benchmark's own titles of loads.
    titles: dict = dataclasses.field(default_factory=dict)

    def render(self, raw, svg):
        """Writes the chart to the file `svg`, and returns the section's Markdown."""
        runs, caption = self.read(raw)
        loads = {self.titles.get(load, load): report.select(runs, load=load) for load in report.distinct(runs, "load")}
        chart.draw(svg, loads, self.systems, self.panels)
        header = [f"{self.title(ours)} ÷ {self.title(theirs)}" for ours, theirs in self.ratios]
        rows = [[load, *(report.ratio(its_runs, *pair) for pair in self.ratios)] for load, its_runs in loads.items()]
        return "\n\n".join([
            f"![Bar chart: {'; '.join(self.panels.values())}](figures/{svg.name})",
            report.table(["throughput", *header], rows),
            " ".join([caption, *self.notes(runs)]),
        ])

    def notes(self, runs):
        """Yields what a reader must know before trusting the bars."""
        for system in self.systems:
            its_runs = report.select(runs, system=system)
            # With default settings, a fast machine may split a range under the load.
            counts = [run["ranges"] for run in its_runs if run.get("ranges")]
            if counts and set(counts) != {16 if system.startswith("sixteen") else 1}:
                yield f"{self.title(system)}: the cluster had {report.span(counts)} data ranges."
        errors = sum(sum(run["errors"].values()) for run in runs)
        yield f"**{errors:,} requests failed.**" if errors else "No request failed."

    def title(self, system):
        return self.systems[system][0]


@dataclasses.dataclass
class RoundTrips:
    """A section with the table of distance/trips.py."""

    flags: list
    seconds: float = 1

    def render(self, raw, _):
        _, table = report.trips(raw)
        return table


class Long:
    """An optional section with the tables of the scenario of the same name (parts.py)."""

    def render(self, raw, _):
        return "\n\n".join(f"{table['caption']}\n\n{report.table(['figure', 'measured'], table['rows'])}" for table in raw.values())


@dataclasses.dataclass
class OverTime(Long):
    """A long section that begins with line charts of the tables that have `samples`."""

    # The title of each column of charts, by the field of a sample.
    panels: dict

    def render(self, raw, svg):
        loads = {name: table["samples"] for name, table in raw.items() if table.get("samples")}
        named = {name: {**table, "caption": f"`{name}`: {table['caption']}"} for name, table in raw.items()}
        if not loads:
            return super().render(named, svg)
        chart.draw_over_time(svg, loads, self.panels)
        return f"![Line charts over time: {'; '.join(self.panels.values())}](figures/{svg.name})\n\n{super().render(named, svg)}"


@dataclasses.dataclass
class BesidePeers(Long):
    """A long section that begins with a chart of the `rates` of its table `loads`."""

    # The title, the colour and the marker of each system.
    systems: dict

    def render(self, raw, svg):
        chart.draw_dots(svg, raw["loads"]["rates"], self.systems, "operations per second (logarithmic scale)")
        return f"![Dot chart: operations per second of each load and system](figures/{svg.name})\n\n{super().render(raw, svg)}"


def read_loopback(raw):
    runs = [
        {**run, **run["latency_ms"], "rate": run["throughput"], "cpu": run["server_cpu_micros_per_request"],
         "errors": {kind: error["count"] for kind, error in run["errors"].items()}}
        for run in raw["runs"]
    ]
    load, others = raw["load"], statistics.mean(run["others_share"] for run in runs)
    return runs, (
        f"{rounds(load)}, {load['clients']} clients, {load['keys']:,} keys, values of {load['value_bytes']} bytes. "
        f"Other work took {others * 100:.0f} % of the machine."
    )


def read_queues(raw):
    runs = [{**run, "load": WORKLOADS[run["workload"]].title} for run in raw["runs"]]
    return runs, f"{rounds(raw['flags'])}, {raw['flags']['clients']} clients. {relay(raw)}"


def read_single_keys(raw):
    return [{**run, **run["latency_ms"]} for run in raw["single_keys"]], f"{rounds(raw['flags'])}. {relay(raw)}"


def rounds(flags):
    return f"{flags['rounds']} round{'s' * (flags['rounds'] > 1)} of {flags['seconds']:g} s"


def relay(raw):
    return f"The stores are {raw['flags']['rtt']:g} ms of round trip apart (measured: {raw['relay_round_trip_ms']['p50']:.2f} ms)."


def on_loopback(systems, loads):
    return ["--systems", systems, "--loads", loads, "--warmup", "0.5"]


def with_delay(systems, *flags):
    return ["--rtt", "1ms", "--systems", systems, "--loads", "", *flags]


RANGEKV, SIXTEEN = ("RangeKV", chart.BLUE), ("RangeKV, 16 ranges", chart.SKY)
ETCD, REDIS = ("etcd", chart.GREEN), ("Redis", chart.RED)
COSTS = {"rate": "requests per second", "cpu": "CPU per request, µs", "p99": "p99 latency, ms"}

SECTIONS = {
    "loopback": Comparison(
        on_loopback("etcd,redis,rangekv3", "set,get,set-16,get-16,incr"), 1.5, read_loopback,
        systems={"rangekv3": RANGEKV, "etcd": ETCD, "redis": REDIS},
        panels=COSTS, ratios=[("rangekv3", "etcd"), ("rangekv3", "redis")],
    ),
    "transactions": Comparison(
        on_loopback("etcd,redis,rangekv3,sixteen3", "mset2,mset10,bank"), 1.5, read_loopback,
        systems={"rangekv3": RANGEKV, "sixteen3": SIXTEEN, "etcd": ETCD, "redis": REDIS},
        panels=COSTS, ratios=[("rangekv3", "etcd"), ("rangekv3", "redis"), ("sixteen3", "rangekv3")],
        titles={"MSET of 2 keys (etcd: Txn)": "MSET of 2 keys", "a script that moves money": "a script on 2 keys"},
    ),
    "dynamodb": Comparison(
        on_loopback("rangekv3,dynamo3", "set,get,incr"), 1.5, read_loopback,
        systems={"rangekv3": ("Redis frontend", chart.BLUE), "dynamo3": ("DynamoDB frontend", chart.ORANGE)},
        panels=COSTS, ratios=[("dynamo3", "rangekv3")],
        titles={"SET": "PutItem, SET", "GET": "GetItem, GET", "INCR of one key": "UpdateItem, INCR of one key"},
    ),
    "queues": Comparison(
        with_delay("redis,one,sixteen", "--kinds", "library"), 1, read_queues,
        systems={"one": RANGEKV, "sixteen": SIXTEEN, "redis": REDIS},
        panels={"rate": "jobs per second"}, ratios=[("one", "redis"), ("sixteen", "one")],
    ),
    "single-keys": Comparison(
        with_delay("one,etcd", "--workloads", ""), 1, read_single_keys,
        systems={"one": RANGEKV, "etcd": ETCD},
        panels={"rate": "requests per second", "p50": "median latency, ms", "p99": "p99 latency, ms"},
        ratios=[("one", "etcd")],
    ),
    "round-trips": RoundTrips(with_delay("trips", "--workloads", "")),
    "steady": OverTime({"rate": "requests per second", "held_keys": "keys held", "disk_mib": "disk of a store, MiB"}),
    "applications": BesidePeers({
        "RangeKV": ("RangeKV: three stores. A write waits until two have it on disk.", chart.BLUE, "o"),
        "Redis": ("Redis: a primary and two replicas. It does not wait for the replicas.", chart.RED, "s"),
        "Kvrocks": ("Kvrocks: a primary and two replicas. It does not wait for the replicas.", chart.GREEN, "^"),
    }),
    "followers": Long(),
    "large": Long(),
    "machines": Long(),
    "sharding": Long(),
}
