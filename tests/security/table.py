"""Tries every cell of the table in docs/reference/security.md, and checks that the table leaves out no operation."""

import functools
import json
import re
import ssl
import struct
import subprocess
import sys
from pathlib import Path

import botocore.exceptions
import grpc
import redis
from lab import CA, TIME_BUDGET, ROOT, Node, access_key, context, rangekv, run, secret, until

sys.path.append(str(ROOT / "tests/grpc"))
from checks import refused  # noqa: E402
from reflection import Client, Refused  # noqa: E402

INTERNAL = "rangekv.internal.Internal"
ADMIN = "certs/client.admin"
# Values with which a command of `ctl` is understood, and changes nothing.
VALUES = ["nothing", 9999, False, {"kind": "remove", "store": 9999}, [], "offer"]
node = Node("n1")


class Caller:
    """One way to show credentials. Each method says whether the operation got past the checks."""

    def __init__(self, certificate=None, token=None, tls=True):
        self.certificate, self.token, self.tls = certificate, token, tls
        self.headers = {"authorization": f"Bearer {token}"} if token else {}
        own = [Path(f"{certificate}.{end}").read_bytes() for end in ("key", "crt") if certificate]
        self.credentials = grpc.ssl_channel_credentials(Path(CA).read_bytes(), *own) if tls else None
        self.client = Client(node.address(), credentials=self.credentials)

    def may(self, port, operation):
        try:
            if port == "Redis":
                return self.redis(operation == "with the password")
            if port == "DynamoDB":
                return self.dynamo(operation == "with an access key")
            if operation == "link":
                return not re.search("needs|expected a client certificate|revoked", self.link(0, 1))
            if port in ("gRPC", "ctl"):
                return self.grpc(operation) if port == "gRPC" else self.ctl(operation)
            tls = context(self.certificate) if self.tls else None
            return node.http(port, re.sub("{.*}", "1", operation), tls, self.token)[0] not in (401, 403)
        except (ssl.SSLError, ConnectionError, botocore.exceptions.BotoCoreError):
            assert self.is_foreign(), "all others are told why"
            return False

    def is_foreign(self):
        return (self.certificate or "").startswith("foreign")

    def passes(self, method, error):
        if self.is_foreign() and error.code == "UNAVAILABLE":
            return False
        # An empty request to the service for backups is of no known kind.
        assert error.code != "UNIMPLEMENTED" or (".Backup/" in method and "a newer version" in str(error)), error
        return error.code not in ("UNAUTHENTICATED", "PERMISSION_DENIED")

    def grpc(self, method, message=b""):
        if method.endswith("/Join"):
            message = ADMINISTRATOR.client._stub(method)[1](identity={"name": "n1"}).SerializeToString()
        # A connection of its own: an earlier, unauthenticated one may be cut in the middle of the call.
        own = [("grpc.use_local_subchannel_pool", 1)]
        address = node.address()
        with grpc.secure_channel(address, self.credentials, own) if self.tls else grpc.insecure_channel(address, own) as channel:
            try:
                next(channel.unary_stream(f"/{method}")(message, TIME_BUDGET, list(self.headers.items())))
                return True
            except grpc.RpcError as error:
                return self.passes(method, Refused(error))

    def ctl(self, name):
        request = ADMINISTRATOR.client._stub(f"{INTERNAL}/Ctl")[1](json=json.dumps(command(name)))
        return self.grpc(f"{INTERNAL}/Ctl", request.SerializeToString())

    def link(self, cluster, store):
        """The text of the answer to a greeting."""
        tls = context(self.certificate)
        tls.set_alpn_protocols(["rangekv-link"])
        with node.connect("gRPC", tls if self.tls else None) as link:
            link.sendall(b"\xa7RKVLNK\x02" + struct.pack("<6Q", cluster, store, 0, 1, 0, 1000))
            if not (answer := link.recv(4096)):
                raise ConnectionError
            return answer[5:].decode()

    def redis(self, password):
        try:
            return node.redis(self.tls, password, self.certificate).set("k", "v")
        except redis.RedisError as error:
            assert self.is_foreign() or re.search("DENIED|(?i:auth)", str(error)), error
            return False

    def dynamo(self, key):
        try:
            return "TableNames" in node.dynamo(self.tls, key, self.certificate).list_tables()
        except botocore.exceptions.ClientError as error:
            assert re.search("AccessDenied|UnrecognizedClient", str(error)), error
            return False


def complaint(command):
    """Why the node does not understand a command of `ctl`. A reader asks, so nothing is changed."""
    try:
        error = READER.client.call(f"{INTERNAL}/Ctl", {"json": json.dumps(command)}).get("error", "")
    except Refused:
        return ""
    return error if error.startswith("not a command") else ""


@functools.cache
def command(name):
    """The command `name`, with all the fields that the node asks for."""
    made = {"command": name}
    while error := complaint(made):
        field = re.search("missing field `(.*)`", error)[1]
        tries = (made | {field: value} for value in VALUES)
        made = next(tried for tried in tries if re.search("^$|missing field", complaint(tried)))
    return made


def table():
    """The cells by port and operation."""
    section = (ROOT / "docs/reference/security.md").read_text().split("## Who may do what")[1].split("\n## ")[0]
    head, _, *rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in section.splitlines() if line[:1] == "|"]
    found = {}
    for port, operations, *cells in rows:
        names = re.findall("`(.*?)`", operations) or [operations]
        if "`:" in operations:
            names = [names[0] + ("/" if port == "gRPC" else " ") + name for name in names[1:]]
        found |= {(port, name): dict(zip(head[2:], cells, strict=True)) for name in names}
    return found


def check_complete(cells):
    client = ADMINISTRATOR.client
    there = {("gRPC", f"{service}/{method.name}") for service in client.list() for method in client.describe(service).methods}
    there |= {("ctl", name) for name in re.findall("`([a-z-]+)`", complaint({"command": "?"}))}
    for port in ("status", "key-value"):
        message = json.loads(node.http(port, "GET /none", context(ADMIN))[1])["message"]
        there |= {(port, path) for path in re.findall(" (/[^ ,]*)", message)}
    missing = there - {(port, operation.split()[-1]) for port, operation in cells}
    assert len(there) > 80 and not missing, f"docs/reference/security.md lacks {sorted(missing)}"


def check_names():
    """A store's certificate is good for its own name and id alone."""
    rangekv("cert create-node certs n2")
    cluster = int(json.loads(rangekv(f"probe {node.address()} --secure certs --json"))["cluster"], 16)
    n1, n2 = Caller("certs/node.n1"), Caller("certs/node.n2")
    assert n1.link(cluster, 1) == "traces"
    assert "its certificate is that of store/n2" in n2.link(cluster, 1)
    assert "its certificate is that of store/n1" in n1.link(cluster, 2)
    assert not n2.grpc(f"{INTERNAL}/Join")
    probe = ADMINISTRATOR.client._stub(f"{INTERNAL}/Identify")[1]
    for caller, name in (n2, "n1"), (n2, "n2"), (ADMINISTRATOR, "admin"):
        assert not caller.grpc(f"{INTERNAL}/Identify", probe(caller={"name": name, "store": 1}).SerializeToString())
    greeting = {"cluster": cluster, "store": 1, "incarnation": 0, "to": 1, "to-incarnation": 0, "supports": 1000}
    n2.headers = {f"rangekv-{name}": str(value) for name, value in greeting.items()}
    assert not n2.grpc(f"{INTERNAL}/SendSnapshot")


def check_tools():
    assert "needs TLS" in node.ctl("status", 1)
    assert "need TLS" in node.ctl("status", 1, RANGEKV_TOKEN=secret("token.reader.monitor"))
    node.ctl("status --secure certs --token-file certs/token.reader.monitor")
    assert "needs the role operator" in node.ctl("config set leader-balance off --secure certs --client reader", 1)
    node.ctl("config set leader-balance off", RANGEKV_SECURE="certs", RANGEKV_TOKEN=secret("token.operator.operator"))
    for client, has_names in ("reader", False), ("admin", True):
        assert json.loads(node.ctl(f"hot-keys --json --secure certs --client {client}"))["has_names"] == has_names
        assert has_names or set(json.loads(node.ctl(f"database list --json --secure certs --client {client}"))["users"]) <= {""}
        assert json.loads(node.http("status", "GET /hot-keys", context(f"certs/client.{client}"))[1])["has_names"] == has_names
    client = node.redis()
    client.config_set("slowlog-log-slower-than", 0)
    client.slowlog_reset()
    until("a command is logged", lambda: client.set("private", "v") and "private" in node.ctl("clients --secure certs --client admin"))
    client.config_set("slowlog-log-slower-than", 10_000)
    for shown in node.ctl("clients --json --secure certs --client reader"), str(node.http("status", "GET /clients", context("certs/client.reader"))[1]):
        assert "SET" in shown and not re.search(f"private|default|{node.host}", shown), shown
    # The image's health check has no arguments.
    rangekv("probe", RANGEKV_ADDRESS_FILE="address")
    # As a browser sends a token, and with the oldest TLS.
    subprocess.run(["curl", "-fsSo", "page", "--tls-max", "1.2", "--cacert", CA, "-u", f"me:{secret('token.reader.monitor')}",
                    f"https://{node.address('status')}/"], check=True)
    # A first request may be longer than the pre-authentication limit.
    long = {"key": "long", "value": "x" * 300_000}
    assert node.http("key-value", "POST /kv/set", context(), secret("token.kv.kv"), long)[0] == 200
    assert node.redis().get("long").decode() == long["value"]
    node.dynamo().create_table(TableName="things", KeySchema=[{"AttributeName": "k", "KeyType": "HASH"}],
                               AttributeDefinitions=[{"AttributeName": "k", "AttributeType": "S"}], BillingMode="PAY_PER_REQUEST")
    node.dynamo().put_item(TableName="things", Item={"k": {"S": "long"}, "v": {"S": long["value"]}})


def check_logs():
    lines = {(line["who"], line["action"], line["outcome"]) for line in node.audit()}
    missing = {("operator/operator", "ctl ConfigSet", "done"), ("reader/reader", "ctl ConfigSet", "refused"),
               ("operator/operator", "ctl UpgradeFinalize", "done"),
               ("operator/operator", "RaftAdmin/AddVoter", "failed"), ("", "TLS handshake", "refused")} - lines
    assert not missing, missing
    files = [path.name for path in Path("certs").glob("token.*")] + ["redis-password"]
    for hidden in [*map(secret, files), access_key()["aws_secret_access_key"]]:
        assert hidden not in node.log() + str(node.audit())
    assert all(path.stat().st_mode & 0o77 == 0 for path in Path("certs").iterdir() if path.suffix != ".crt" and path.name != "revoked")
    assert "this node is open" not in node.log()


def check_flags():
    node.stop()
    node.start("--secure certs --open health,metrics --require-client-certificates")
    node.wait(certificate="certs/client.client")
    for caller in Caller(tls=False), Caller():
        assert all(caller.may("status", f"GET {path}") for path in ("/health", "/ready", "/metrics"))
        assert not any(caller.may("status", f"GET {path}") for path in ("/health/detailed", "/metrics/../cluster"))
        assert caller.grpc("grpc.health.v1.Health/Check") and not caller.grpc("RaftAdmin/Leader")
        assert not caller.redis(True) and not caller.dynamo(True)
    assert Caller("certs/client.client").dynamo(True)


def check_no_way_around_redis():
    """Without TLS, the key-value port is open only while Redis is."""
    anybody = Caller(tls=False)
    node.stop()
    # A node that has demanded TLS starts without it only after this step.
    node.start("--secure certs --allow-plain")
    node.wait()
    node.stop()
    node.start("--requirepass-file certs/redis-password")
    node.wait(tls=False)
    assert not anybody.may("key-value", "GET /kv/get")
    node.stop()
    node.start("")
    node.wait(tls=False)
    client = node.redis(tls=False)
    # The password stays with the cluster.
    for rules, is_open in ("on", False), ("nopass", True), (">word", False), ("nopass", True), ("-set", False), ("+@all", True):
        client.execute_command("ACL", "SETUSER", "default", rules)
        assert anybody.may("key-value", "GET /kv/get") == is_open, rules


def check():
    global ADMINISTRATOR, READER
    node.start("--secure certs", RANGEKV_ADDRESS_FILE="address")
    node.wait()
    rangekv("cert create-ca foreign")
    rangekv("cert create-node foreign n1")
    rangekv("cert create-client certs client --role client")
    both = {}
    for name, role in ("kv", "kv"), ("reader", "reader"), ("backup", "backup"), ("operator", "operator"), ("thief", "operator"):
        rangekv(f"cert create-client certs {name} --role {role}")
        rangekv(f"cert create-token certs {name} --role {role}")
        both[name] = [Caller(f"certs/client.{name}"), Caller(token=secret(f"token.{role}.{name}"))]
    until("new tokens are read", lambda: all(thief.grpc("RaftAdmin/Leader") for thief in both["thief"]))
    connected = both["thief"][0].client
    connected.call("RaftAdmin/Leader")
    Path("certs/revoked").write_text("operator/thief\n")
    until("open connections lose their rights", lambda: refused("UNAUTHENTICATED", connected.call, "RaftAdmin/Leader"))
    callers = both | {
        "plain": [Caller(tls=False), Caller(token=secret("token.operator.admin"), tls=False)],
        "none": [Caller(), Caller("certs/client.client")],
        "wrong": [Caller("foreign/node.n1"), Caller(token="0" * 64), *both["thief"]],
        "store": [Caller("certs/node.n1")],
    }
    ADMINISTRATOR, READER = Caller(ADMIN), both["reader"][0]
    check_tools()
    check_names()
    cells = table()
    check_complete(cells)
    tried = 0
    for (port, operation), row in cells.items():
        for column, cell in row.items():
            for caller in callers[column]:
                # Redis and DynamoDB have no place for a token.
                if not (caller.token and port in ("Redis", "DynamoDB")):
                    assert caller.may(port, operation) == (cell == "yes"), (port, operation, column, caller.certificate)
                    tried += 1
    print(f"{len(cells)} operations, {tried} attempts")
    check_logs()
    check_flags()
    check_no_way_around_redis()


run(check)
