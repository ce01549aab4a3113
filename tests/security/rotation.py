"""Types docs/guides/secrets/rotate-secrets.md, and leaves out steps: all nodes accept the same passwords, and the health checks name each slip."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import botocore.exceptions
import redis

from lab import BINARY, CA, ROOT, Node, context, rangekv, run, secret, until

sys.path.append(str(ROOT / "tests/acceptance"))

from pages import block  # noqa: E402

nodes = n1, n2, n3 = [Node(f"n{n}") for n in (1, 2, 3)]
CHECKS = {"password-differs", "access-keys-differ", "certificate-lacks-host", "secure-file-unusable"}


def type_(commands):
    script = "\n".join(block("docs/guides/secrets/rotate-secrets.md", "RANGEKV_ENDPOINTS=") + commands)
    script = script.replace("10.0.0.11:50051", n1.address()).replace("10.0.0.11 -p 6379", f"{n1.host} -p {n1.ports['Redis']}")
    path = [os.path.dirname(BINARY), str(ROOT / "target/redis/bin"), os.environ["PATH"]]
    done = subprocess.run(["sh", "-ec", script], cwd="certs", env={"PATH": ":".join(path)}, capture_output=True, text=True)
    assert done.returncode == 0 and "ERR" not in done.stdout, done


def distribute(name, to=nodes):
    for node in to:
        shutil.copy(f"certs/{name}", f"certs-{node.name}")


def client(node, password):
    return redis.Redis(node.host, node.ports["Redis"], password=password, ssl=True, ssl_ca_certs=CA, retry=None)


def accepting(password):
    """Whether each node accepts it."""
    def accepts(node):
        try:
            return [client(node, password).acl_whoami() == "default"]
        except redis.AuthenticationError:
            return [False]
    return [until("a node answers", lambda: accepts(node))[0] for node in nodes]


def expect(*failing):
    """Waits until exactly these checks fail, each given with the start of its facts."""
    def is_so():
        checks = json.loads(n1.ctl("--secure certs --json status"))["checks"]
        found = sorted(f"{it['name']}: {it['facts']}" for it in checks if it["name"] in CHECKS)
        assert len(found) == len(failing) and all(map(str.startswith, found, sorted(failing))), found
        return True
    until("the checks", is_so)


def start(node, flags=""):
    node.start(f"--id {node.name} --secure certs-{node.name} {flags}")


def restart(node):
    node.stop()
    start(node)
    until("ready", lambda: node.http("status", "GET /ready", context("certs/client.admin"))[0] == 200)


def passwords():
    old = secret("redis-password")
    Path("certs-n2/redis-password").write_text("only on n2\n")
    restart(n2)
    expect("password-differs: n2's password file")
    assert accepting(old) == [True] * 3 and accepting("only on n2") == [False] * 3

    # Any node shows the refusals of all, and removes them.
    log = client(n3, old).acl_log()
    assert {it["client-info"]["laddr"] for it in log} == {node.address("Redis") for node in nodes}, log
    assert client(n3, old).acl_log(1)[0]["client-info"]["laddr"] == n3.address("Redis")
    assert client(n1, old).acl_log_reset() and client(n2, old).acl_log() == []

    type_(block("docs/guides/secrets/rotate-secrets.md", "new-password"))
    new = secret("redis-password")
    assert new != old and accepting(old) == accepting(new) == [True] * 3
    distribute("redis-password", [n1, n2])
    type_(block("docs/guides/secrets/rotate-secrets.md", "requirepass"))
    assert accepting(old) == [False] * 3 and accepting(new) == [True] * 3
    expect("password-differs: n3's password file")
    distribute("redis-password")

    client(n1, new).config_set("requirepass", "lost")
    n2.ctl("--secure certs reset-default-user")
    assert accepting(None) == accepting("lost") == [False] * 3 and accepting(new) == [True] * 3


def certificates():
    renew = "cert create-node certs n2 --out"
    assert f"no longer valid for {n2.host}" in rangekv(f"{renew} certs-n2 db2.example.com")
    Path("certs-n3/node.n3.key").write_text("no key")
    expect(f"certificate-lacks-host: n2's certificate is not valid for {n2.host}", "secure-file-unusable: n3: certs-n3/")
    rangekv(f"{renew} certs-n2 db2.example.com {n2.host}")
    assert f"db2.example.com, {n2.host}, localhost" in rangekv(f"{renew} elsewhere")
    assert "Warning" not in rangekv("cert create-node certs n3 --out certs-n3")
    Path("elsewhere/redis-password").write_text("another")
    assert "Warning: redis-password differed" in rangekv(f"{renew} elsewhere")
    assert "Warning: clients on other machines" in rangekv("cert create-node certs n4")
    assert "operator/admin" in rangekv("cert create-client certs admin")
    assert "needs --role" in rangekv("cert create-client certs nobody", 1)
    metrics = n1.http("status", "GET /metrics?format=prometheus", context("certs/client.admin"))[1].decode()
    node, ca = (float(metrics.split(f'_expiry_timestamp_seconds{{certificate="{it}"}} ')[1].split()[0]) for it in ("node", "ca"))
    assert round((ca - node) / 86400) == 3650 - 730


def tokens():
    def statuses(token):
        return {node.http("status", "GET /ready", context(), token)[0] for node in nodes}

    old = secret("token.reader.monitor")
    type_(block("docs/guides/secrets/rotate-secrets.md", "create-token"))
    distribute("token.reader.monitor2")
    until("both tokens work", lambda: statuses(old) == statuses(secret("token.reader.monitor2")) == {200})
    for node in nodes:
        Path(f"certs-{node.name}/token.reader.monitor").unlink()
    until("the old token is refused", lambda: statuses(old) == {401})


def access_keys():
    old = [node.dynamo(attempts=10) for node in nodes]
    type_(block("docs/guides/secrets/rotate-secrets.md", "[new]"))
    distribute("dynamo-credentials")
    restart(n1)
    expect("access-keys-differ: n1's file of access keys differs from that of n2, n3")
    restart(n2)
    restart(n3)
    type_(block("docs/guides/secrets/rotate-secrets.md", "rm new-key"))
    for it in old + [node.dynamo() for node in nodes]:
        it.list_tables()
    distribute("dynamo-credentials")
    for node, before in zip(nodes, old):
        restart(node)
        node.dynamo().list_tables()
        try:
            raise AssertionError(before.list_tables())
        except botocore.exceptions.ClientError as error:
            assert "UnrecognizedClient" in str(error), error


def check():
    rangekv("cert create-ca certs")
    members = ",".join(f"{node.name}={node.address()}" for node in nodes)
    for node in nodes:
        rangekv(f"cert create-node certs {node.name} {node.host} --out certs-{node.name}")
        start(node, f"--bootstrap-members {members}" + " --bootstrap" * (node is n1))
    for node in nodes:
        node.wait()
    for step in passwords, certificates, tokens, access_keys:
        step()
    expect()

    Path("address").write_text(f"{n1.address()}\n{os.path.abspath('certs')}")
    rangekv("probe", RANGEKV_ADDRESS_FILE="address")
    n2.kill()
    assert until("ACL LOG works without a node", lambda: n1.redis().acl_log_reset()) and n3.redis().acl_log() == []
    n3.kill()
    until("an isolated node is unhealthy", lambda: "reaches none" in rangekv("probe", 1, RANGEKV_ADDRESS_FILE="address"))
    assert b"reaches none" in n1.http("status", "GET /ready", context("certs/client.admin"))[1]
    assert n1.http("status", "GET /health", context("certs/client.admin"))[0] == 200


run(check)
