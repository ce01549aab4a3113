"""Helpers that type commands as users do: shell, Redis, HTTP, DynamoDB, gRPC; and waiting."""

import json
import os
import pathlib
import subprocess
import sys
import time

import boto3
from botocore.config import Config
from lab import TIME_BUDGET

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "grpc"))

# This script starts many processes, so turn off gRPC's support for forks.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

from grpc import RpcError  # noqa: E402
from reflection import Client, Refused  # noqa: E402

clients = {}

# Timeout for one request, in seconds. `until` has time for another one after it.
REQUEST_MAX = TIME_BUDGET // 2


class Typed:
    """The result of a command."""

    def __init__(self, command, status, out, err, seconds):
        self.command, self.status, self.out, self.err, self.seconds = command, status, out, err, seconds

    def __repr__(self):
        return f"`{self.command}`: exit {self.status} after {self.seconds:.1f} s\n{self.out}{self.err}"


def type_(command, ok=True, timeout=TIME_BUDGET, cwd=None, environment=()):
    """Runs a command line in bash. With `ok` it must succeed, and its output without the last newline is returned."""
    began = time.monotonic()
    try:
        done = subprocess.run(["bash", "-o", "pipefail", "-c", command], text=True, capture_output=True,
                              timeout=timeout, cwd=cwd,
                              env={**os.environ, **dict(environment)})
    except subprocess.TimeoutExpired as error:
        raise AssertionError(f"`{command}`: no end after {timeout} s\n{error.stdout}{error.stderr}") from None
    typed = Typed(command, done.returncode, done.stdout.rstrip("\n"), done.stderr, time.monotonic() - began)
    if ok:
        assert typed.status == 0, typed
        return typed.out
    return typed


def until(what, check, time_budget=TIME_BUDGET):
    """Repeats `check` until it returns a true value, and returns that. Fails with the last result or error."""
    deadline = time.monotonic() + time_budget
    while True:
        try:
            last = check()
            if last:
                return last
        except (AssertionError, OSError, KeyError, IndexError, ValueError, subprocess.TimeoutExpired) as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"{what}: not after {time_budget} s; last: {last}")
        time.sleep(0.05)


def redis(host, *words, port=6379):
    """The output of redis-cli. For errors it begins with the error's name."""
    done = subprocess.run(["redis-cli", "-h", getattr(host, "ip", host), "-p", str(port), *map(str, words)], text=True,
                          capture_output=True, timeout=REQUEST_MAX)
    return done.stdout.rstrip("\n") + done.stderr.rstrip("\n")


def settle(hosts, keys=32):
    """Waits until each host writes keys in every range."""
    for host in hosts:
        for n in range(keys):
            until(f"{host} serves", lambda n=n: redis(host, "SET", f"settle:{n}", host.name) == "OK")


def http(host, path, port=8080):
    """Sends a GET. Returns the status and the JSON."""
    out = type_(f"curl -sS -m {REQUEST_MAX} -w '\\n%{{http_code}}' 'http://{host.ip}:{port}{path}'")
    body, _, status = out.rpartition("\n")
    return int(status), json.loads(body)


def dynamo(host, retries=0):
    return boto3.client("dynamodb", endpoint_url=f"http://{host.ip}:8000", region_name="eu-west-3",
                        aws_access_key_id="any", aws_secret_access_key="any",
                        config=Config(retries={"total_max_attempts": retries + 1}, connect_timeout=REQUEST_MAX,
                                      read_timeout=REQUEST_MAX))


def grpc(host, method, request=None, group=None):
    """The reply that grpcurl would print. Uses the client behind its substitute, to avoid a process for each call."""
    headers = {} if group is None else {"x-raft-group": str(group)}
    if host.grpc not in clients:
        clients[host.grpc] = Client(host.grpc)
    client = clients[host.grpc]
    try:
        return client.call(method, request or {}, headers, timeout=REQUEST_MAX)
    except (Refused, LookupError, RpcError) as error:
        # Another host may have the same address later.
        clients.pop(host.grpc).channel.close()
        raise AssertionError(f"{host}: {method} {request or {}}: {error}") from None
