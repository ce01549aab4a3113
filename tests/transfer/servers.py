"""Real servers of Redis and Valkey, and running imports, for the scripts here. Each is run as `SCRIPT BINARY`, in an empty directory."""

import json
import os
import subprocess
import sys
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import BINARY, TIME_BUDGET, ROOT, Clients, Cluster, rangekv, refused, run, until  # noqa: E402, F401
from launcher import draw_host, draw_ports, spawn  # noqa: E402

# `./x` installs them beside the build products.
BUILD = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
PROGRAMS = {
    "redis-6.2": BUILD / "redis-6.2/bin/redis-server",
    "redis-7.0": Path("/usr/bin/redis-server"),
    "redis-7.4": BUILD / "redis-7.4/bin/redis-server",
    "redis-8.8": BUILD / "redis/bin/redis-server",
    "valkey-9": BUILD / "valkey-9/bin/valkey-server",
}


class Raw(redis.Redis):
    """Sends words as they are, and leaves replies as they are."""

    def __init__(self, host, port, **more):
        super().__init__(host, port, protocol=2, retry=Retry(NoBackoff(), 0), socket_timeout=TIME_BUDGET, **more)
        self.response_callbacks.clear()

    def __call__(self, *words):
        return self.execute_command(*words)

    def lines(self, section):
        return dict(line.split(":", 1) for line in self("INFO", section).decode().splitlines() if ":" in line)


class Server:
    """A Redis on a loopback address of its own, so that its port stays free while it is down."""

    count = 0

    def __init__(self, version="redis-8.8", settings="", rdb=None, is_sentinel=False, **client):
        Server.count += 1
        self.version, self.host = version, draw_host()
        self.port, self.other_port = draw_ports(self.host, range(2)).values()
        self.directory = Path(f"{version}-{Server.count}").absolute()
        self.directory.mkdir()
        lines = [f"bind {self.host}", f"port {self.port}", f"dir {self.directory}", "protected-mode no"]
        if not is_sentinel:
            lines += ['save ""', "hz 200", "repl-diskless-sync-delay 0", "repl-backlog-size 64mb"] + ["enable-debug-command yes"] * (version != "redis-6.2")
        if version != "redis-6.2":
            lines += [f"bind-source-addr {self.host}"]
        (self.directory / "conf").write_text("\n".join(lines) + "\n" + settings.format(server=self).replace("; ", "\n") + "\n")
        if rdb:
            os.link(rdb, self.directory / "dump.rdb")
        self.url, self.flags, self.client = f"redis://{self.host}:{self.port}", ["--sentinel"] * is_sentinel, client
        self.ask = self.connect()
        self.start()

    def connect(self, **more):
        return Raw(self.host, self.port, **self.client | more)

    def start(self):
        self.process = spawn([PROGRAMS[self.version], self.directory / "conf", *self.flags], f"{self.directory}.log")
        until(f"{self.version} answers", lambda: self.process.poll() is not None or self.ask("PING"))
        assert self.process.poll() is None, Path(f"{self.directory}.log").read_text()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def digest(self):
        """`DEBUG DIGEST`, when all that is about to expire has gone."""
        for db in range(16 if self.ask.lines("cluster")["cluster_enabled"] == "0" else 1):
            client = self.connect(db=db)
            for key in client("KEYS", "*"):
                until("a short deadline passes", lambda: not 0 <= client("PTTL", key) < 5000)
            until("expired keys go", lambda: len(client("KEYS", "*")) == client("DBSIZE"))
        until("expired fields go", lambda: not self.has_short_fields())
        return self.ask("DEBUG", "DIGEST")

    def has_short_fields(self):
        if self.version < "redis-7.4":
            return False
        for db in range(2 if self.ask.lines("cluster")["cluster_enabled"] == "0" else 1):
            client = self.connect(db=db)
            for key in client("SCAN", 0, "TYPE", "hash", "COUNT", 100000)[1]:
                fields = client("HKEYS", key)
                times = client("HPTTL", key, "FIELDS", len(fields), *fields) if fields else []
                if len(fields) != client("HLEN", key) or any(ms != -1 and ms < 5000 for ms in times):
                    return True
        return False


class Import:
    """`rangekv import`, while it runs."""

    count = 0

    def __init__(self, cluster, words, **environment):
        Import.count += 1
        self.cluster, self.log = cluster, Path(f"import-{Import.count}.log")
        command = [BINARY, "import", *words.split(), "--json", "--scratch", "."]
        self.process = spawn(command, self.log, stdout=subprocess.PIPE, env=environment | {"RANGEKV_ENDPOINTS": cluster.endpoints})

    def events(self, name):
        """The lines of its progress that have this member."""
        lines = [json.loads(line) for line in self.log.read_text().splitlines(True) if line.startswith("{") and line.endswith("\n")]
        return [line for line in lines if name in line]

    def wait_until_ready(self, times=1):
        until("the import is ready", lambda: len(self.events("ready")) >= times or self.process.poll() is not None)
        assert self.process.poll() is None and not self.events("differs"), self.log.read_text()
        return self

    def end(self, status=0):
        """Waits for its end. Returns its result, or else its error."""
        out = self.process.communicate(timeout=TIME_BUDGET)[0]
        assert self.process.returncode == status, f"{self.process.returncode}: {self.log.read_text()}"
        return json.loads(out) if out else self.log.read_text().splitlines()[-1]

    def cut_over(self, flags="--pause 0", then=lambda: None):
        """`then` runs as soon as the command has said that RangeKV is open."""
        # A busy machine may be too slow for a cut-over, which is then refused.
        until("the cut-over", lambda: self.process.poll() is not None or self.cluster.ask(f"import cutover --wait {flags}"))
        then()
        return self.end()


def empty(cluster):
    client = cluster.redis()
    client.flushall()
    client.function_flush()


def check_same(cluster, source):
    """Real Redis loads the cluster's export, and has the same digest as `source`."""
    name = f"export-{Server.count}.rdb"
    cluster.ask(f"export --rdb {name} --for {source.version} --scratch .")
    loaded = Server(source.version, rdb=name)
    if loaded.digest() != source.digest():
        for db in range(16):
            clients = [it.connect(db=db) for it in (source, loaded)]
            for key in sorted({key for it in clients for key in it("KEYS", "*")}):
                theirs, ours = ((it("DEBUG", "DIGEST-VALUE", key), it("DUMP", key), it("PTTL", key)) for it in clients)
                assert theirs[0] == ours[0], f"{key} of database {db}: {theirs!r:.2000} became {ours!r:.2000}"
        raise AssertionError("the digests differ")
    if source.version != "redis-6.2":
        libraries = [sorted(it[-1] for it in server.ask("FUNCTION", "LIST", "WITHCODE")) for server in (source, loaded)]
        assert libraries[0] == libraries[1], libraries
    loaded.kill()
