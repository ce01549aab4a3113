"""Compares RangeKV with etcd and Redis on loopback, under the same load generator.

All systems sync every write:

  etcd      3 members. Clients use 3 connections to the leader only, because etcd is fastest that way
  redis     1 server with `appendfsync always`, without log rewriting
  rangekv3  3 stores. Clients are spread over all of them. In the loads `…-owner` they go to the slot's owner, as
            client libraries for Redis Cluster do
  rangekv1  1 store
  sixteen3  as rangekv3, with 16 data ranges that may not merge. So most transactions cross ranges
  dynamo3   as rangekv3, through the DynamoDB frontend: SET is PutItem, GET is GetItem, INCR is UpdateItem
  before3   as rangekv3, with the binary $RANGEKV_BEFORE of another version. It gets no transactions
  workers1, workers2, workers4
            as rangekv3, with 12 data ranges and exactly this many workers in each store

All systems run the whole time. Each round runs each load on each system in turn, and starts with another system, so that
other activity on the machine affects all of them. "CPU" is the CPU time of the system's processes per request; unlike
throughput, it hardly depends on other activity. Repeat the measurement if other processes took more than a few percent.

Writes compare.json (all runs) and compare.md (the medians). The system `etcd` needs Debian's etcd-server and etcd-client.
"""
import argparse
import json
import os
import pathlib
import statistics
import time

from lab import RANGEKV, Cluster, Failure, Lab, describe_machine, require_disk, rotated, some_of
from report import distinct, ratio, select, table

VALUE_BYTES = 128
SYSTEMS = ["etcd", "redis", "rangekv3", "rangekv1", "sixteen3", "dynamo3", "before3", "workers1", "workers2", "workers4"]
RATIOS = [("rangekv3", "etcd"), ("rangekv3", "before3"), ("sixteen3", "rangekv3"), ("dynamo3", "rangekv3"), ("rangekv1", "redis"),
          ("workers2", "workers1"), ("workers4", "workers1")]
# The title of each load, and the command and flags of `rangekv bench`.
LOADS = {
    "set": ("SET", "set"),
    "set-owner": ("SET, to the slot's owner", "set --cluster"),
    "get": ("GET", "get"),
    "get-owner": ("GET, to the slot's owner", "get --cluster"),
    "set-16": ("SET, pipeline 16", "set --pipeline 16"),
    "set-16-owner": ("SET, pipeline 16, to the slots' owners", "set --pipeline 16 --cluster"),
    "get-16": ("GET, pipeline 16", "get --pipeline 16"),
    "incr": ("INCR of one key", "incr --distribution hot"),
    "mset2": ("MSET of 2 keys (etcd: Txn)", "mset2"),
    "mset10": ("MSET of 10 keys", "mset10"),
    "bank": ("a script that moves money", "bank"),
}
UNSUPPORTED = {"etcd": {"incr", "mset10", "bank"}, "before3": {"mset2", "mset10", "bank"}, "dynamo3": {"mset2", "mset10", "bank"}}


def main():
    flags, runs = parse_flags(), []
    require_disk()
    flags.out.mkdir(parents=True, exist_ok=True)
    with Lab(sync_ms=flags.sync_ms) as lab:
        systems = [start(lab, name, flags) for name in flags.systems]
        for number in range(flags.rounds):
            for load in flags.loads:
                for system, bench in rotated(systems, number):
                    if load in UNSUPPORTED.get(system.name, ()) or (load.endswith("-owner") and system.name != "rangekv3"):
                        continue
                    runs.append(run := {"round": number + 1, **measure(system, bench, load, flags)})
                    print(f"round {number + 1}  {run['load']}  {system.name}: {cell([run])}, others {run['others_share']:.0%}", flush=True)
                    # This keeps the compactions after writes out of the next run.
                    time.sleep(0.5)
    load = {"clients": flags.clients, "value_bytes": VALUE_BYTES, "keys": flags.keys, "seconds": flags.seconds, "rounds": flags.rounds}
    (flags.out / "compare.json").write_text(json.dumps({"machine": describe_machine(), "load": load, "runs": runs}, indent=1) + "\n")
    (flags.out / "compare.md").write_text(text := markdown(runs, flags))
    print(text, end="")


def start(lab, name, flags):
    """Starts a system and writes its keys. Returns it, and a function that runs the load generator against it."""
    common, addresses = ["--clients", flags.clients, "--value-size", VALUE_BYTES, "--keys", flags.keys], None
    if name == "etcd":
        system = lab.etcd(members=3)
        common, addresses = [*common, "--connections", 3], [system.leader_address()]
    elif name == "redis":
        system = lab.redis()
    else:
        workers = ["--workers", name[-1], "--workers-min", name[-1]] if name.startswith("workers") else []
        ranges = 16 if name == "sixteen3" else flags.ranges or (12 if workers else None)
        system = lab.cluster(name, stores=1 if name == "rangekv1" else 3, flags=workers + (["--initial-ranges", ranges] if ranges else []),
                             binary=os.environ["RANGEKV_BEFORE"] if name == "before3" else RANGEKV)
        if name == "sixteen3":
            system.ctl("config", "set", "range-merge", "off")
        if name == "dynamo3":
            system.protocol, addresses = "dynamodb", [store.dynamo for store in system.nodes]

    def bench(*more):
        return system.bench(*common, *more, addresses=addresses)

    bench("--command", "get", "--preload", "--warmup", "0s", "--requests", 1)
    return system, bench


def measure(system, bench, load, flags):
    title, command = LOADS[load]
    servers_before, machine_before = system.cpu_seconds(), machine_cpu_seconds()
    report = bench("--command", *command.split(), "--duration", f"{flags.seconds:g}s", "--warmup", f"{flags.warmup:g}s")
    if not report["succeeded"]:
        raise Failure(f"{title} on {system.name}: no request succeeded: {report['errors']}")
    seconds = report["seconds"] + flags.warmup
    machine_cores, server_cores = (machine_cpu_seconds() - machine_before) / seconds, (system.cpu_seconds() - servers_before) / seconds
    return {
        "system": system.name, "load": title, "ranges": len(system.ranges()) if isinstance(system, Cluster) else None,
        **{field: report[field] for field in ("throughput", "failed", "latency_ms", "errors", "generator_cpu_micros_per_request")},
        "server_cpu_micros_per_request": server_cores / report["throughput"] * 1e6,
        "others_share": max(machine_cores - server_cores - report["generator_busy"], 0) / len(os.sched_getaffinity(0)),
    }


def machine_cpu_seconds():
    user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, pathlib.Path("/proc/stat").read_text().split()[1:9])
    return (user + nice + system + irq + softirq + steal) / os.sysconf("SC_CLK_TCK")


def markdown(runs, flags):
    runs = [run | {"rate": run["throughput"]} for run in runs]
    pairs, rows = [pair for pair in RATIOS if set(pair) <= set(flags.systems)], []
    for load in distinct(runs, "load"):
        # Only RangeKV has loads "to the slot's owner". They are compared with the other system's plain load.
        plain = load.split(", to the slot")[0]
        ratios = [ratio(select(runs, load=load, system=ours) + select(runs, load=plain, system=theirs), ours, theirs) for ours, theirs in pairs]
        rows.append([load, *(cell(select(runs, load=load, system=system)) for system in flags.systems), *ratios])
    return (
        f"{table(['load', *flags.systems, *map(' ÷ '.join, pairs)], rows)}\n\n"
        f"{flags.clients} clients, {VALUE_BYTES}-byte values, {flags.keys} keys, median of {flags.rounds} rounds of {flags.seconds:g} s. "
        f"Other processes took at most {max((run['others_share'] for run in runs), default=0):.0%} of the machine.\n"
    )


def cell(runs):
    if not runs:
        return "—"
    figures = [(run["throughput"], run["latency_ms"]["p99"], run["server_cpu_micros_per_request"]) for run in runs]
    rate, p99, cpu = map(statistics.median, zip(*figures))
    failed = sum(run["failed"] for run in runs)
    return f"{rate:,.0f}/s, p99 {p99:.1f} ms, CPU {cpu:.1f} µs" + (f" (**{failed} errors**)" if failed else "")


def parse_flags():
    parser = argparse.ArgumentParser("./x compare loopback", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--systems", type=some_of(SYSTEMS), default="etcd,redis,rangekv3,rangekv1", metavar="NAME,…", help="[%(default)s]")
    add("--loads", type=some_of(LOADS), default=",".join(LOADS), metavar="NAME,…", help="a system skips those that it lacks [%(default)s]")
    add("--rounds", type=int, default=3, metavar="N", help="measurements of each load on each system [%(default)s]")
    add("--seconds", type=float, default=5, metavar="S", help="length of one measurement [%(default)s]")
    add("--warmup", type=float, default=1, metavar="S", help="load before each measurement [%(default)s]")
    add("--clients", type=int, default=64, metavar="N", help="[%(default)s]")
    add("--keys", type=int, default=100_000, metavar="N", help="[%(default)s]")
    add("--ranges", type=int, metavar="N", help="initial data ranges of RangeKV, instead of its default")
    add("--sync-ms", type=float, metavar="MS", help="delays each sync of every system, as a slower disk would")
    add("--out", type=pathlib.Path, default=".", metavar="DIR", help="directory for the results [%(default)s]")
    flags = parser.parse_args()
    if "before3" in flags.systems and not os.environ.get("RANGEKV_BEFORE"):
        parser.error("--systems before3: set RANGEKV_BEFORE to its binary")
    return flags


if __name__ == "__main__":
    main()
