"""The throwaway node, under the name `redis-server`: the commands of docs/guides/testing.md, pytest-redis, and applications."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import boto3
import psutil
import redis

sys.path[:0] = [str(Path(__file__).resolve().parents[1] / folder) for folder in ("security", "acceptance")]

from pages import block, replaced  # noqa: E402

sys.path.pop(1)

from lab import BINARY, ROOT, TIME_BUDGET, launcher, run, until  # noqa: E402

PROGRAM = Path("bin/redis-server").absolute()
HOST = launcher.draw_host()
SUITE = """
from pytest_redis import factories

guarded = factories.redis_proc(password="secret", db_count=2)
guarded_client = factories.redisdb("guarded", dbnum=1)

def test_writes(redisdb):
    assert redisdb.info()["rangekv_throwaway"] == 1
    assert redisdb.incr("visits") == 1

def test_begins_empty(redisdb, guarded_client):
    assert redisdb.dbsize() == 0
    assert guarded_client.config_get("databases") == {"databases": "2"}
"""


def start(name, *words):
    """Starts a node in an empty directory, and returns its process when it has said that it serves."""
    Path(name).mkdir()
    process = launcher.spawn(words, f"{name}.log", cwd=name)
    until(f"{name} is ready", lambda: "Ready to accept connections" in Path(f"{name}.log").read_text())
    return process


def refusal(client, *words):
    try:
        reply = client.execute_command(*words)
    except redis.ResponseError as error:
        return str(error)
    raise AssertionError(f"{words}: {reply}")


def listened(process):
    return sorted(tuple(it.laddr) for it in psutil.Process(process.pid).net_connections() if it.status == "LISTEN")


def the_guide_runs_pytest_redis():
    Path("test_suite.py").write_text(SUITE)
    path = os.pathsep.join([str(Path(BINARY).parent), str(Path(sys.executable).parent), os.environ["PATH"]])
    # The path of a Unix socket has about 100 bytes at most.
    environment = os.environ | {"PATH": path, "PYTEST_ADDOPTS": "--basetemp=t -p no:cacheprovider"}
    for line in block("docs/guides/testing.md", "pytest --redis-exec"):
        done = subprocess.run(line, shell=True, env=environment, text=True, capture_output=True, timeout=TIME_BUDGET)
        assert done.returncode == 0, done
    assert "2 passed" in done.stdout, done.stdout


def it_opens_what_is_asked_for_and_keeps_nothing():
    ports = launcher.draw_ports(HOST, ["one", "two", "dynamo"])
    (command,) = block("docs/guides/testing.md", "--port 7000")
    one = start("one", BINARY, *replaced(command, "7000", f"{ports['one']} --bind {HOST}").split()[1:])
    two = start("two", PROGRAM, "--bind", HOST, "--port", ports["two"], "--dynamo-port", ports["dynamo"], "--cluster-enabled", "yes")
    assert listened(one) == [(HOST, ports["one"])]
    assert listened(two) == sorted([(HOST, ports["two"]), (HOST, ports["dynamo"])])
    assert "keeps nothing" in Path("one.log").read_text()
    client, other = redis.Redis(HOST, ports["one"], decode_responses=True), redis.Redis(HOST, ports["two"])
    assert client.set("a", 1) and other.get("a") is None
    assert client.config_get("appendonly") == {"appendonly": "no"} and client.info()["aof_enabled"] == 0
    for words in ["SAVE"], ["BGSAVE"], ["WAITAOF", 1, 0, 0], ["CONFIG", "SET", "appendonly", "yes"]:
        assert "keeps nothing" in refusal(client, *words)
    assert "unknown command" in refusal(client, "SENTINEL", "MASTERS")
    assert "never be part of a cluster" in refusal(other, "CLUSTER", "MEET", HOST, ports["one"])
    assert redis.RedisCluster(HOST, ports["two"]).set("b", 2)

    client.hset("book:1", mapping={"title": "A tale of two ranges"})
    client.execute_command("FT.CREATE", "books", "PREFIX", 1, "book:", "SCHEMA", "title", "TEXT")
    assert "book:1" in str(client.execute_command("FT.SEARCH", "books", "range"))
    dynamo = boto3.client("dynamodb", "local", endpoint_url=f"http://{HOST}:{ports['dynamo']}", aws_access_key_id="a", aws_secret_access_key="a")
    dynamo.create_table(TableName="books", KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}], BillingMode="PAY_PER_REQUEST",
                        AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}])
    dynamo.put_item(TableName="books", Item={"id": {"S": "1"}})
    assert dynamo.scan(TableName="books")["Count"] == 1
    applications = Path(sys.prefix).with_name("applications") / "bin/python3"
    subprocess.run([applications, "-B", ROOT / "tests/redis/applications/run.py", *[f"{HOST}:{ports['one']}"] * 3, "locks", "rq_jobs"], check=True)

    taken = subprocess.run([PROGRAM, "--bind", HOST, "--port", str(ports["one"]), "--daemonize", "yes"], text=True, capture_output=True)
    assert taken.returncode == 1 and "Address already in use" in taken.stderr, taken
    one.terminate()
    two.kill()
    assert one.wait(TIME_BUDGET) == 0 and two.wait(TIME_BUDGET)
    assert not [*Path("one").iterdir(), *Path("two").iterdir()]
    assert " WARN " not in Path("one.log").read_text()


def a_daemon_reads_a_file_and_serves_a_unix_socket():
    Path("daemon").mkdir()
    Path("redis.conf").write_text("""
        daemonize yes
        dir daemon
        pidfile redis.pid
        logfile "the log"
        port 6379
        unixsocket redis.sock
        unixsocketperm 770
        save 900 1
        maxmemory 10mb
        maxmemory-policy allkeys-lru
        requirepass "two words"
        user shop on >word ~shop:* +@all
    """)
    refused = subprocess.run([PROGRAM, "redis.conf"], text=True, capture_output=True)
    assert refused.returncode == 2 and "redis.conf, line 9: 'save'" in refused.stderr, refused
    # It returns although its output is captured, and the node serves at once.
    subprocess.run([PROGRAM, "redis.conf", "--port", "0", "--save", ""], capture_output=True, check=True, timeout=TIME_BUDGET)
    daemon = psutil.Process(int(Path("daemon/redis.pid").read_text()))
    try:
        assert listened(daemon) == [] and Path("daemon/redis.sock").stat().st_mode & 0o777 == 0o770
        client = redis.Redis(unix_socket_path="daemon/redis.sock", password="two words", decode_responses=True)
        assert client.client_info()["flags"] == "U" and client.config_get("maxmemory") == {"maxmemory": str(10 << 20)}
        shop = redis.Redis(unix_socket_path="daemon/redis.sock", username="shop", password="word")
        assert shop.set("shop:1", 1) and "permission" in refusal(shop, "SET", "other", 1)
        for n in range(300):
            until("there is room", lambda: client.set(f"page:{n}", "x" * 100_000))
        until("keys are evicted", lambda: client.dbsize() < 130)
        client.shutdown(nosave=True)
        until("it has cleaned up", lambda: os.listdir("daemon") == ["the log"])
    finally:
        if daemon.is_running():
            daemon.send_signal(signal.SIGKILL)
    assert "Ready to accept connections" in Path("daemon/the log").read_text()


def a_full_node_can_be_emptied():
    port = launcher.draw_ports(HOST, ["full"])["full"]
    process = start("full", PROGRAM, "--bind", HOST, "--port", port, "--memory", "400MiB")
    client = redis.Redis(HOST, port)
    for _ in range(2):
        try:
            for n in range(4_000):
                client.set(f"page:{n}", "x" * 100_000)
        except redis.ResponseError as error:
            assert "memory is almost full" in str(error), error
        assert 500 < client.dbsize() < 4_000 and client.get("page:0") and client.delete("page:0") and client.flushall()
        until("memory is given back", lambda: (lambda it: it.rss - it.shared < 80 << 20)(psutil.Process(process.pid).memory_info()))
        until("there is room", lambda: client.set("small", 1))
    process.terminate()
    assert process.wait(TIME_BUDGET) == 0


def check():
    the_guide_runs_pytest_redis()
    it_opens_what_is_asked_for_and_keeps_nothing()
    a_daemon_reads_a_file_and_serves_a_unix_socket()
    a_full_node_can_be_emptied()


run(check)
