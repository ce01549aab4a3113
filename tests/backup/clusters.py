"""Clusters for the scripts here, and the commands of backups. Each script is run as `SCRIPT BINARY`, in an empty directory."""

import json
import sys
import threading
import time
from pathlib import Path

import botocore.exceptions
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

sys.path.append(str(Path(__file__).resolve().parents[1] / "security"))

from lab import BINARY, TIME_BUDGET, ROOT, Node, launcher, rangekv, run, until  # noqa: E402, F401

FAILURES = (redis.RedisError, botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError)


class RetryingClient(redis.Redis):
    """Repeats the commands that have had no effect because a range had no leader."""

    def execute_command(self, *words, **options):
        deadline = time.monotonic() + TIME_BUDGET
        while True:
            try:
                return super().execute_command(*words, **options)
            except (redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError):
                assert time.monotonic() < deadline, words[0]
                time.sleep(0.05)


class Cluster(launcher.Cluster):
    """Running nodes without TLS. Each gets `flags`. By default there is a range for each node."""

    def __init__(self, name, size, flags="", ranges=None):
        super().__init__([Node(f"{name}{n + 1}") for n in range(size)], flags)
        self.endpoints = ",".join(node.address() for node in self.nodes)
        self.bootstrap(f"--initial-ranges {ranges or size}")
        self.wait_until_whole()

    def wait_until_whole(self):
        for n in range(len(self.nodes)):
            until("the cluster serves", lambda: self.redis(n).exists(*range(16)) == 0)

    def keep_placement(self):
        """Stops the schedulers that move leaders and bounds. Such a change fails each WATCH."""
        for switch in "replica-balance", "leader-balance", "hot-leader-spread", "slow-store-relief", "range-split", "range-merge":
            until(switch, lambda: [self.ask(f"ctl config set {switch} off")])
        until("no operator runs", lambda: self.ask("ctl operators list") == [])

    def redis(self, n=0, db=0):
        return RetryingClient(self.nodes[n].host, self.nodes[n].ports["Redis"], db, socket_timeout=TIME_BUDGET, retry=Retry(NoBackoff(), 0))

    def dynamo(self, n=0, attempts=8):
        return self.nodes[n].dynamo(tls=False, key=False, attempts=attempts)

    def ask(self, words, status=0):
        """Runs a command of the binary against this cluster. Returns its JSON, or its error."""
        said = rangekv(f"{words} --json", status, RANGEKV_ENDPOINTS=self.endpoints)
        return said if status else json.loads(said or "null")

    def begin(self, words):
        """As `ask`, but returns the running process."""
        return launcher.spawn([BINARY, *words.split(), "--endpoints", self.endpoints], "commands.log", env={})

    def backup(self):
        return self.ask("ctl status")["backup"] or {}

    def wait_for_point(self):
        """Waits until a restore point with all writes so far is stored."""
        until("the continuous backup runs", lambda: self.backup().get("store"))
        until("a restore point is stored", lambda: self.redis().save())


class Clients:
    """Threads that repeat their functions until the end of the `with` block. Errors of the cluster are counted, and others end the test."""

    def __init__(self, *functions):
        self.is_over, self.done, self.failed, self.bugs = False, [0] * len(functions), [], []
        self.threads = [threading.Thread(target=self.repeat, args=pair, daemon=True) for pair in enumerate(functions)]

    def repeat(self, n, function):
        while not self.is_over:
            try:
                function()
                self.done[n] += 1
            except FAILURES as error:
                self.failed.append(error)
                time.sleep(0.05)
            except BaseException as bug:
                self.bugs.append(bug)
                raise

    def wait(self, times=5):
        """Waits until each function has succeeded so many more times."""
        before = list(self.done)
        until("the clients go on", lambda: self.bugs or all(now >= then + times for now, then in zip(self.done, before)))
        assert not self.bugs, self.bugs

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, kind, *_):
        self.is_over = True
        for thread in [] if kind else self.threads:
            thread.join()
        assert not self.bugs, self.bugs


def refused(words, call, *arguments, **named):
    """Checks that a request fails with an error that has these words."""
    try:
        answer = call(*arguments, **named)
    except FAILURES as error:
        assert words in f"{type(error).__name__} {error}", repr(error)
    else:
        raise AssertionError(f"no {words}: {answer}")


def index(name, attribute):
    return {"IndexName": name, "KeySchema": [{"AttributeName": attribute, "KeyType": "HASH"}], "Projection": {"ProjectionType": "ALL"}}


def create_table(client, name):
    """A table with the key `id`, and the index `by-a`."""
    client.create_table(TableName=name, KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}], BillingMode="PAY_PER_REQUEST",
                        AttributeDefinitions=[{"AttributeName": it, "AttributeType": "N"} for it in ("id", "a")],
                        GlobalSecondaryIndexes=[index("by-a", "a")])
    wait_for_table(client, name)


def wait_for_table(client, name):
    """Waits until a table and all its indexes are active. Returns its description."""
    def described():
        table = client.describe_table(TableName=name)["Table"]
        states = {table["TableStatus"], *(it["IndexStatus"] for it in table.get("GlobalSecondaryIndexes", []))}
        return states == {"ACTIVE"} and table
    return until(f"{name} is active", described)


def put(client, table, key, value):
    client.put_item(TableName=table, Item={"id": {"N": str(key)}, "a": {"N": str(value)}, "b": {"N": str(-value)}})


def items(client, table, **more):
    """The values of `a` by the items' keys. Each key must be there once."""
    pages = client.get_paginator("scan").paginate(TableName=table, **more)
    found = [(int(item["id"]["N"]), int(item["a"]["N"])) for page in pages for item in page["Items"]]
    assert len(dict(found)) == len(found), sorted(found)
    return dict(found)
