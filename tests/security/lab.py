"""Clients of the launcher's nodes, for the scripts here and in tests/backup. Each is run as `SCRIPT BINARY`, in an empty directory."""

import configparser
import contextlib
import http.client
import json
import os
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

import boto3
import botocore.config
import botocore.exceptions
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

BINARY = sys.argv[1]
ROOT = Path(__file__).resolve().parents[2]
CA = "certs/ca.crt"

sys.path.append(str(ROOT / "tests/launcher"))

import launcher  # noqa: E402

TIME_BUDGET = launcher.TIME_BUDGET

for variable in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith("AWS_")]:
    del os.environ[variable]


def rangekv(words, status=0, binary=BINARY, **environment):
    """Runs the binary, checks its exit status, and returns what it has printed."""
    done = subprocess.run([binary, *words.split()], capture_output=True, text=True, env=environment, timeout=2 * TIME_BUDGET)
    assert done.returncode == status, f"{words}: {done.returncode} {done.stdout} {done.stderr}"
    return done.stderr if status else done.stdout


def secret(name):
    return Path("certs", name).read_text().strip()


def access_key():
    profiles = configparser.ConfigParser()
    profiles.read("certs/dynamo-credentials")
    return dict(profiles["default"])


def until(what, check):
    """Repeats `check` until it returns a true value."""
    deadline = time.monotonic() + TIME_BUDGET
    while True:
        try:
            if last := check():
                return last
        except (OSError, AssertionError, redis.RedisError, http.client.HTTPException, botocore.exceptions.ClientError,
                botocore.exceptions.BotoCoreError) as error:
            last = error
        assert time.monotonic() < deadline, f"{what}: {last!r}"
        time.sleep(0.1)


def context(certificate=None):
    """TLS that verifies strictly. `certificate` is a path without .crt and .key."""
    tls = ssl.create_default_context(cafile=CA)
    tls.verify_flags |= ssl.VERIFY_X509_STRICT
    if certificate:
        tls.load_cert_chain(f"{certificate}.crt", f"{certificate}.key")
    return tls


class Node(launcher.Node):
    """A node of the binary under test, with clients for its ports."""

    def __init__(self, name):
        super().__init__(name, BINARY)

    def audit(self):
        return [json.loads(line) for line in Path(self.name, "audit.log").read_text().splitlines()]

    def ctl(self, words, status=0, **environment):
        return rangekv(f"ctl --endpoints {self.address()} {words}", status, **environment)

    def connect(self, frontend, tls=None):
        plain = socket.create_connection((self.host, self.ports[frontend]), TIME_BUDGET)
        return tls.wrap_socket(plain, server_hostname=self.host) if tls else plain

    def http(self, frontend, request, tls=None, token=None, body=None):
        """Sends `METHOD PATH`, and returns the status and the body. An endless body is not read."""
        with contextlib.closing(http.client.HTTPConnection(self.address(frontend))) as connection:
            connection.sock = self.connect(frontend, tls)
            headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
            connection.request(*request.split(), body and json.dumps(body), headers)
            answer = connection.getresponse()
            return answer.status, answer.read() if answer.length else b""

    def redis(self, tls=True, password=True, certificate=None):
        """A client that repeats nothing."""
        options = {"ssl": True, "ssl_ca_certs": CA} if tls else {}
        if password:
            options |= {"username": "default", "password": secret("redis-password")}
        if certificate:
            options |= {"ssl_certfile": f"{certificate}.crt", "ssl_keyfile": f"{certificate}.key"}
        return redis.Redis(self.host, self.ports["Redis"], retry=Retry(NoBackoff(), 0), socket_timeout=TIME_BUDGET,
                           socket_connect_timeout=TIME_BUDGET, **options)

    def dynamo(self, tls=True, key=True, certificate=None, attempts=1):
        """A client that repeats nothing, unless it has more `attempts`."""
        files = certificate and (f"{certificate}.crt", f"{certificate}.key")
        config = botocore.config.Config(retries={"total_max_attempts": attempts}, client_cert=files)
        keys = access_key() if key else {"aws_access_key_id": "any", "aws_secret_access_key": "any"}
        url = f"{'https' if tls else 'http'}://{self.address('DynamoDB')}"
        return boto3.client("dynamodb", "local", endpoint_url=url, verify=CA, config=config, **keys)

    def wait(self, **client):
        until(f"{self.name} serves", lambda: self.redis(**client).mset({f"spread-{n}": n for n in range(16)}))


def run(check):
    """Runs `check`, and ends all nodes. If it fails, shows the ends of their logs and keeps diagnostics."""
    with launcher.supervised(f"{Path(sys.argv[0]).parent.name} {Path(sys.argv[0]).stem}"):
        check()
