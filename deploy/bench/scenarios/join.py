"""Measures what clients notice while a fifth store joins four that are 1 ms apart.

    ./x compare join [MIB]

The cluster holds MIB of other keys (default 1024), and gets 300 MSETs of two keys and 700 GETs a second. It runs twice:

  gathered  default settings, so the data lies in one range, or from 1 GiB on in about one for each store
  small     `range-split-size 256MiB` and `range-gather off`, so the ranges are those of release 0.1.0

Latency counts from the moment at which a request was due.
"""
import concurrent.futures
import statistics
import sys
import time

from lab import Lab
from report import table

LAYOUTS = {"gathered": {}, "small": {"range-split-size": "256MiB", "range-gather": "off"}}
RATES = {"mset2": 300, "get": 700}
WINDOW_SECONDS = 2
WINDOWS_AT_REST = 4


def window(cluster, addresses, seconds=WINDOW_SECONDS):
    """Runs both loads at once. Returns the report of each."""
    def load(command):
        flags = ["--command", command, "--rate", RATES[command], "--clients", 16, "--keys", 10_000]
        return cluster.bench(*flags, "--warmup", "0s", "--duration", f"{seconds}s", addresses=addresses)

    with concurrent.futures.ThreadPoolExecutor(len(RATES)) as pool:
        return dict(zip(RATES, pool.map(load, RATES)))


def p99(windows, command):
    times = [one[command]["latency_ms"]["p99"] for one in windows]
    return f"{statistics.median(times):.1f} ({max(times):.0f})"


def measure(name, total_bytes):
    """A row of the table."""
    with Lab(rtt_ms=1) as lab:
        cluster = lab.cluster(name, stores=4)
        for setting, value in LAYOUTS[name].items():
            cluster.ctl("config", "set", setting, value)
        addresses = cluster.addresses
        # Warms the stores up, and writes the keys that the GETs read.
        window(cluster, addresses, 6)
        cluster.fill(total_bytes)
        cluster.wait_until_at_rest(quiet_seconds=5)
        print(f"{name}: {len(cluster.ranges())} ranges at rest", file=sys.stderr)
        at_rest = [window(cluster, addresses) for _ in range(WINDOWS_AT_REST)]
        new, began, joining = cluster.add_store(), time.monotonic(), []

        def has_its_share():
            joining.append(window(cluster, addresses))
            stores = cluster.ctl("store", "list")
            return len(stores) == 5 and len({store["replicas"] for store in stores}) == 1 and cluster.is_healthy()

        cluster.wait("the new store has as many replicas as the others", has_its_share, seconds=600)
        seconds = time.monotonic() - began
        used = next(store["disk_used_bytes"] for store in cluster.ctl("store", "list") if store["name"] == new.name)
        errors = sum(error["count"] for one in joining for load in one.values() for error in load["errors"].values())
        latencies = [p99(windows, command) for command in RATES for windows in (at_rest, joining)]
        return [name, len(cluster.ranges()), f"{seconds:.0f} s", f"{used >> 20:,} MiB", *latencies, errors]


if __name__ == "__main__":
    mib = int(sys.argv[1]) if len(sys.argv) > 1 else 1024
    header = ["", "ranges", "joined after", "on its disk", "MSET at rest", "meanwhile", "GET at rest", "meanwhile", "errors"]
    print(table(header, [measure(name, mib << 20) for name in LAYOUTS]))
    print(f"\nLatencies are the p99 in ms: the median over windows of {WINDOW_SECONDS} s, and the worst window in brackets.")
