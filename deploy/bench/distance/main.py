"""Measures job queues on five stores that are a network apart. `./x compare --rtt 1ms` runs this.

A relay delays the traffic between the stores, and between the members of etcd. Clients reach the frontends directly, and
are spread over all five. All systems sync every write:

  redis      one Redis with `appendfsync always`
  one        a new cluster with default settings: one range
  grown      plain SETs load --other-mib of random values, which are split at 256 MiB; then default settings
  split      default settings; plain SETs on a small keyspace split it by load
  sixteen    `--initial-ranges 16` and `range-merge off`
  unordered  as `sixteen`, with `--redis-unordered-pipelines`. It gets only the loads `sets` and `gets`
  etcd       five members. It gets no queues: only SET and GET, beside `one`
  trips      a cluster of two ranges with a much longer delay. It shows how many round trips each kind of request takes

Each workload runs by its real library ("library"), and by clients that replay the library's commands and cost little
processor time ("fast"). After each run the jobs are counted in the store, and their keys are removed.

After the queues come the --loads:

  idle               500 consumers repeat BRPOP on 100 empty queues. Then 200 jobs are pushed
  incrs              one client pipelines INCRs
  scripts, scripts2  one client pipelines a script on one key, or on two
  sets, gets         20 clients pipeline SETs, or GETs
  transact           DynamoDB: 16 clients send transactions on one hot item and a new one. `sixteen` cuts the table in 8
  indexed            DynamoDB: 16 clients update one item of a table with an index. `sixteen` cuts the index off

A cluster of several ranges first has a settling phase. A workload runs until the cluster has one data range, or its
ranges and leaders have been unchanged for --quiet-seconds, for at most 60 s. Each load of DynamoDB has such a phase too.

Then all systems run the whole time. A round measures one workload on each system in turn, and each round starts with
another system. So other activity on the machine affects all of them.

Writes compare.json (all runs) and compare.md (the tables). The status is 1 if a check has failed. The binary is
$RANGEKV; by default `rangekv` from the release profile in the target directory.
"""
import argparse
import json
import pathlib
import re
import sys
import time

import idle
import layouts
import recording
import report
import trips
from lab import RANGEKV, Cluster, Failure, Lab, describe_machine, require_disk, rotated, some_of
from libraries import Libraries
from loads import LOADS, create_tables
from replay import Replay
from runner import Runner
from workloads import WORKLOADS

SYSTEMS = ["redis", "one", "grown", "split", "sixteen", "unordered", "etcd", "trips"]
SIXTEEN = ["--initial-ranges", 16]
STORE_FLAGS = {"sixteen": SIXTEEN, "unordered": [*SIXTEEN, "--redis-unordered-pipelines"]}
# Before a consumer's settling phase, its producer runs for this many seconds.
STOCK_SECONDS = 15
BEGAN = time.monotonic()


def main():
    flags = parse_flags()
    require_disk()
    out = pathlib.Path(flags.out)
    out.mkdir(parents=True, exist_ok=True)
    names = {*flags.workloads, flags.settle_with}
    names |= {WORKLOADS[name].producer for name in names}
    needed = [workload for workload in WORKLOADS.values() if workload.name in names]
    with Libraries(flags.clients if "library" in flags.kinds else 1, needed) as libraries, Lab(flags.rtt) as lab:
        comparison = Comparison(flags, lab, Runner(lab, libraries, Replay(flags.fast_clients), needed))
        try:
            comparison.run()
        finally:
            # A run that has failed keeps what it has measured.
            (out / "compare.json").write_text(json.dumps(comparison.results, indent=1) + "\n")
    tables = report.markdown(comparison.results)
    (out / "compare.md").write_text(tables)
    print(tables, end="")
    return 1 if comparison.results["wrong"] else 0


class Comparison:
    """The phases of one run, and their results."""

    def __init__(self, flags, lab, runner):
        self.flags, self.lab, self.runner, self.systems = flags, lab, runner, {}
        self.workloads = [WORKLOADS[name] for name in flags.workloads]
        self.results = {
            "flags": vars(flags), "binary": RANGEKV,
            "machine": describe_machine(),
            "commands": {name: recording.names(one.steps) for name, one in runner.clients["fast"].recordings.items()},
            "layouts": [], "warm_up": [], "settling": [], "runs": [], "idle": [], "loads": [], "single_keys": [],
            "trips": [], "wrong": runner.wrong,
        }

    def run(self):
        for name in self.flags.systems:
            if name not in ("etcd", "trips"):
                say(f"starting {name}")
                self.systems[name] = self.start(name)
        self.results["relay_round_trip_ms"] = self.lab.relay.round_trips_ms()
        for workload in self.workloads:
            for kind in self.flags.kinds:
                self.measure_queue(workload, kind)
        if "idle" in self.flags.loads:
            for system in self.ordered_systems():
                say(f"idle consumers on {system.name}")
                self.results["idle"].append(idle.measure(system))
        self.measure_loads()
        if "etcd" in self.flags.systems:
            self.measure_single_keys([self.systems["one"], self.lab.etcd()])
        if "trips" in self.flags.systems:
            say("round trips")
            self.results["trips"] = trips.measure()

    def ordered_systems(self):
        return [system for name, system in self.systems.items() if name != "unordered"]

    def start(self, name):
        """Starts a system, brings it into its layout, and lets it settle."""
        if name == "redis":
            return self.lab.redis()
        cluster = self.lab.cluster(name, flags=STORE_FLAGS.get(name, []))
        default = WORKLOADS[self.flags.settle_with]
        if name == "grown":
            self.settle(cluster, default, lambda: layouts.grow(cluster, self.flags.other_mib << 20))
        elif name == "split":
            # With --settle-each the default workload comes last, since others may leave the keyspace split.
            others = [one for one in self.workloads if one != default and self.flags.settle_each]
            for workload in [*others, default]:
                self.settle(cluster, workload, lambda: layouts.split_by_load(cluster, self.flags.split_ranges))
        elif name in ("sixteen", "unordered"):
            cluster.ctl("config", "set", "range-merge", "off")
            cluster.wait_until_at_rest(quiet_seconds=3)
            if self.flags.quiet_seconds:
                self.settle(cluster, default)
        return cluster

    def settle(self, cluster, workload, make_layout=None):
        kind = self.flags.kinds[0]
        # A consumer's jobs are added before the layout is made, or its producer would start the settling. The clients
        # get no warm-up for the same reason, so the first seconds of the phase include their connects.
        stock = self.runner.prepare(cluster, workload, STOCK_SECONDS)
        if make_layout:
            self.results["layouts"].append(layout := make_layout())
            say(f"{cluster.name}: {layout['ranges']} ranges after {layout['seconds']:.0f} s")
            if layout["ranges"] == 1:
                self.runner.wrong.append(f"{cluster.name} had one range before {workload.name}, so its figures prove nothing")
        row = layouts.settle(self.runner, cluster, workload, kind, stock, self.flags.quiet_seconds)
        self.results["settling"].append(row)
        say(f"{cluster.name}, {workload.name}: {row['ranges'][0]} → {row['ranges'][1]} ranges, {row['outcome']}, "
            f"{row['seconds']:.1f} s, {sum(row['errors'].values())} errors")

    def measure_queue(self, workload, kind):
        systems = self.ordered_systems()
        for system in systems:
            if errors := self.runner.warm(system, workload, kind):
                self.results["warm_up"].append({"system": system.name, "workload": workload.name, "errors": errors})
        for number in range(self.flags.rounds):
            rows = [self.runner.measure(one, workload, kind, self.flags.seconds) for one in rotated(systems, number)]
            self.results["runs"] += [{"round": number + 1, **row} for row in rows]
            rates = ", ".join(f"{row['system']} {row['rate']:,.0f}" for row in rows)
            say(f"{workload.name}, {kind}, round {number + 1}: {rates}")

    def measure_loads(self):
        """The loads of DynamoDB come last, because they add ranges. Only `one` and `sixteen` get them."""
        names = [name for name in LOADS if name in self.flags.loads]
        for name in names:
            if not LOADS[name].is_dynamo:
                self.measure_load(name, list(self.systems.values()) if name in ("sets", "gets") else self.ordered_systems())
        if names := [name for name in names if LOADS[name].is_dynamo]:
            clusters = [self.systems[name] for name in ("one", "sixteen") if name in self.systems]
            for cluster in clusters:
                create_tables(cluster, is_split=cluster.name == "sixteen")
            for name in names:
                self.measure_load(name, clusters)

    def measure_load(self, name, systems):
        load = LOADS[name]
        for system in systems:
            if load.is_dynamo:
                errors = layouts.settle_with_load(system, load, self.flags.quiet_seconds)
            else:
                errors = load.run(system, 0.1).errors
            self.results["warm_up"].append({"system": system.name, "workload": name, "errors": dict(errors)})
        for number in range(self.flags.rounds):
            for system in rotated(systems, number):
                tally = load.run(system, self.flags.seconds)
                row = {"round": number + 1, "system": system.name, "load": name, "rate": tally.rate, "errors": dict(tally.errors)}
                if isinstance(system, Cluster):
                    placement = system.placement()
                    row |= {"ranges": len(placement), "leader_stores": len(set(placement.values()))}
                self.results["loads"].append(row)
                say(f"{name}, round {number + 1}: {system.name} {tally.rate:,.0f}")

    def measure_single_keys(self, systems):
        """SET and GET. They come last, because their keys stay."""
        keys = ["--keys", 5000, "--value-size", 128]
        for system in systems:
            system.bench(*keys, "--command", "get", "--preload", "--warmup", "0s", "--requests", 1)
        for command in ("set", "get"):
            for clients, where in ((1, "at the leader"), (1, "at a follower"), (64, "at the leader"), (64, "at all nodes")):
                load = f"{command.upper()}, {clients} client{'s' * (clients > 1)} {where}"
                say(load)
                for number in range(self.flags.rounds):
                    for system in rotated(systems, number):
                        leader = system.leader_address()
                        followers = [address for address in system.addresses if address != leader]
                        addresses = {"at the leader": [leader], "at a follower": followers[:1]}.get(where)
                        # As on loopback, three connections to the leader suit etcd best.
                        shared = ["--connections", 3] if system.name == "etcd" and addresses and clients > 1 else []
                        found = system.bench(*keys, *shared, "--command", command, "--clients", clients,
                                             "--warmup", "100ms", "--duration", f"{self.flags.seconds}s", addresses=addresses)
                        self.results["single_keys"].append({
                            "round": number + 1, "system": system.name, "load": load, "rate": found["throughput"],
                            "latency_ms": found["latency_ms"],
                            "errors": {kind: error["count"] for kind, error in found["errors"].items()},
                        })


def say(text):
    print(f"{time.monotonic() - BEGAN:4.0f} s  {text}", file=sys.stderr, flush=True)


def parse_flags():
    def milliseconds(text):
        if not (found := re.fullmatch(r"(\d+(?:\.\d+)?)(ms|us)", text)):
            raise argparse.ArgumentTypeError(f"'{text}': expected a time such as 1ms or 500us")
        return float(found[1]) / (1000 if found[2] == "us" else 1)

    def count(text):
        if int(text) < 1:
            raise argparse.ArgumentTypeError(f"'{text}': expected at least 1")
        return int(text)

    def add_list(flag, known, text):
        add(flag, type=some_of(known), default=",".join(known), metavar="NAME,…", help=text)

    def add(flag, help, **more):
        parser.add_argument(flag, help=help + (" [%(default)s]" if "default" in more else ""), **more)

    parser = argparse.ArgumentParser("./x compare", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add("--rtt", type=milliseconds, required=True, metavar="TIME", help="round trip between two servers, such as 1ms")
    add_list("--systems", SYSTEMS, "systems to compare")
    add_list("--workloads", list(WORKLOADS), "workloads to measure; '' for none")
    add_list("--loads", ["idle", *LOADS], "other loads to measure; '' for none")
    add_list("--kinds", list(report.KINDS), "kinds of client; the first one runs the settling phases")
    add("--rounds", type=count, default=4, metavar="N", help="measurements of each workload on each system")
    add("--seconds", type=float, default=0.6, metavar="S", help="length of one measurement")
    add("--clients", type=count, default=16, metavar="N", help="clients of the real libraries")
    add("--fast-clients", type=count, default=16, metavar="N", help="fast clients")
    add("--other-mib", type=count, default=1024, metavar="N", help="other keys in `grown`, in MiB")
    add("--split-ranges", type=count, default=4, metavar="N", help="ranges that the SETs make in `split`")
    add("--settle-with", choices=WORKLOADS, default="bullmq-add", metavar="NAME", help="workload of the settling phases")
    add("--quiet-seconds", type=float, default=15, metavar="S",
        help="time without a change that ends a settling phase; with 0, `sixteen` starts with its leaders spread")
    add("--settle-each", action="store_true", help="in `split`, split again and settle for each workload")
    add("--out", default=".", metavar="DIR", help="directory for the results")
    flags = parser.parse_args()
    if "etcd" in flags.systems and "one" not in flags.systems:
        parser.error("--systems: etcd is compared with `one`, so name both")
    if not flags.kinds or not flags.systems:
        parser.error("--kinds and --systems need at least one name")
    return flags


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"compare: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
