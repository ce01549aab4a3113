"""Measures imports and exports on five stores that are 1 ms apart.

    ./x compare transfer [MIB]

  file     MIB of values (default 128) are loaded by pipelined SETs, exported, and imported into an equal cluster
  follow   a Redis is written at half of that rate of SETs, and followed; then the cut-over, under the same load
  large    one value of each type, of MIB each and with a string of 512 MiB at most, is imported from a file
"""
import concurrent.futures
import json
import os
import subprocess
import sys
import time

from backup import timed
from lab import RANGEKV, Failure, Lab
from report import table

FOLLOWED_SECONDS = 20
FILL = """
local text = string.rep('x', 80)
for n = ARGV[1] + 0, ARGV[1] + 99999 do
    redis.call('rpush', 'list', n .. text) redis.call('sadd', 'set', n .. text) redis.call('zadd', 'zset', n % 1000, n .. text)
    redis.call('hset', 'hash', n, text) redis.call('xadd', 'stream', '*', 'text', text)
    if n < 6e6 then redis.call('append', 'string', n .. text) end
end
"""


def from_file(total_bytes, value_bytes):
    """A row of the table, and the rate of SETs."""
    keys = total_bytes // value_bytes
    with Lab(rtt_ms=1) as lab:
        source, began = lab.cluster("source"), time.monotonic()
        source.bench("--preload", "--command", "get", "--keys", keys, "--value-size", value_bytes, "--pipeline", 32, "--clients", 16,
                     "--warmup", "0s", "--requests", 1)
        loading, file = time.monotonic() - began, lab.work / "dump.rdb"
        exporting, exporting_mib = timed(source, "export", "--rdb", file, "--scratch", lab.work)
        for store in source.running:
            store.kill()
        importing, importing_mib = timed(lab.cluster("destination"), "import", file, "--scratch", lab.work)
        return [f"{keys:,} × {value_bytes:,} B", f"{loading:.1f} s", f"{exporting:.1f} s, {exporting_mib} MiB", f"{importing:.1f} s, {importing_mib} MiB",
                f"{loading / importing:.1f}"], keys / loading


def follow(rate, keys):
    with Lab(rtt_ms=1) as lab, concurrent.futures.ThreadPoolExecutor(1) as pool:
        cluster, source = lab.cluster("destination"), lab.redis()
        subprocess.run(["redis-cli", "-u", f"redis://{source.addresses[0]}", "config", "set", "appendonly", "no"], check=True, capture_output=True)
        endpoints = ["--endpoints", ",".join(store.grpc for store in cluster.running)]
        importer = subprocess.Popen([RANGEKV, "import", f"redis://{source.addresses[0]}", "--follow", "--json", "--scratch", lab.work, *endpoints],
                                    stdout=subprocess.PIPE)
        cluster.wait("the import is ready", lambda: [it["import"]["phase"] for it in cluster.ctl("status")["restores"]] == ["following"])
        load = pool.submit(source.bench, "--command", "set", "--keys", keys, "--value-size", 128, "--pipeline", 32, "--clients", 16, "--warmup", "0s",
                           "--rate", round(rate), "--duration", f"{FOLLOWED_SECONDS + 5}s")
        lags = []
        for _ in range(FOLLOWED_SECONDS):
            time.sleep(1)
            lags.append(cluster.ctl("status")["restores"][0]["import"]["lag_ms"])
        subprocess.run([RANGEKV, "import", "cutover", "--pause", "0", *endpoints], check=True, stdout=sys.stderr)
        result = importer.stdout.read()
        _, status, usage = os.wait4(importer.pid, 0)
        if status:
            raise Failure("the import has failed")
        print(f"\nRedis took {load.result()['throughput']:,.0f} SETs a second. The lag was {sorted(lags)[len(lags) // 2]} ms in the median, and {max(lags)} ms at most.",
              f"Writes stopped for {json.loads(result)['writes_stopped_ms']} ms. The importer took {usage.ru_maxrss >> 10} MiB.\n")


def large(total_bytes):
    with Lab(rtt_ms=1) as lab:
        file, source = lab.work / "dump.rdb", lab.redis()
        cli = ["redis-cli", "-u", f"redis://{source.addresses[0]}"]
        firsts = range(0, total_bytes // 90, 100_000)
        for words in [["config", "set", "appendonly", "no"], *(["eval", FILL, "0", str(first)] for first in firsts), ["--rdb", file]]:
            subprocess.run([*cli, *words], check=True, capture_output=True)
        seconds, mib = timed(lab.cluster("destination"), "import", file, "--scratch", lab.work)
        print(f"Six keys of {len(firsts) * 100_000:,} elements each were imported in {seconds:.0f} s, with {mib} MiB.")


if __name__ == "__main__":
    total = (int(sys.argv[1]) if len(sys.argv) > 1 else 128) << 20
    rows, rates = zip(*(from_file(total, size) for size in (128, 4096)))
    print(table(["values", "pipelined SETs", "export", "import", "SETs ÷ import"], rows))
    follow(rates[0] / 2, total // 128)
    large(total)
