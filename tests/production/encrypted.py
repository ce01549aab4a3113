"""Runs a node on the fscrypt volume of the guide to encryption at rest, and searches the volume's backing file for its data."""

import os
import secrets
import subprocess
import sys
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("security", "acceptance")]

from lab import Node, run, until  # noqa: E402
from pages import block, replaced  # noqa: E402

# Random, so that compression can't hide them. It may take their first and last letters, so the search omits these.
KEY, VALUE, ITEM, CONTROL = (secrets.token_urlsafe(24) for _ in range(4))
TABLE = {"TableName": "secrets", "BillingMode": "PAY_PER_REQUEST", "SSESpecification": {"Enabled": True},
         "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}], "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}]}


def shell(*commands):
    """`mount` gives the file `disk` a loop device. fscrypt keeps its configuration out of /etc and /."""
    variables = {"DISK": "disk", "KEY": "key", "DATA": "./n1", "FSCRYPT_CONF": "/mnt/fscrypt.conf", "FSCRYPT_ROOT_MNT": "/mnt/system"}
    subprocess.run(["sh", "-exc", "\n".join(commands)], env=os.environ | variables, check=True)


def found_in(path):
    """The marker texts in a file or directory."""
    markers = {it[4:-4]: it for it in (KEY, VALUE, ITEM, CONTROL)}
    done = subprocess.run(["grep", "-rahozF", *(f"-e{it}" for it in markers), path],
                          env=os.environ | {"LC_ALL": "C"}, capture_output=True, text=True)
    assert done.returncode in (0, 1), done.stderr
    return {marker for middle, marker in markers.items() if middle in done.stdout}


def make_volume():
    shell("mount -t tmpfs none /mnt", "mkdir /mnt/system", "truncate -s 2G disk", "truncate -s 8M system", "mkfs.ext4 -q system", "mount system /mnt/system")
    shell(block("docs/guides/secrets/encryption-at-rest.md", "/dev/urandom")[-1])
    shell(replaced("\n".join(block("docs/guides/secrets/encryption-at-rest.md", "fscrypt encrypt")), "/etc/fscrypt.conf", "$FSCRYPT_CONF"))
    # The search must find this file, which lies beside the encrypted directory.
    Path("/mnt/rangekv/control").write_text(CONTROL)


def search_and_unlock():
    shell("umount n1 /mnt/rangekv")
    assert found_in("disk") == {CONTROL}
    shell(*block("docs/guides/secrets/encryption-at-rest.md", "fscrypt unlock"))


def check():
    make_volume()
    node = Node("n1")
    redis, dynamo = node.redis(tls=False, password=False), node.dynamo(tls=False, key=False)
    node.start()
    node.wait(tls=False, password=False)
    try:
        dynamo.create_table(**TABLE)
    except dynamo.exceptions.ClientError as error:
        assert "encrypted-volumes" in str(error), error
    else:
        raise AssertionError("SSESpecification is accepted without the declaration")
    [declare] = block("docs/guides/secrets/encryption-at-rest.md", "encrypted-volumes")
    node.ctl(replaced(declare, "rangekv ctl ", ""))
    dynamo.create_table(**TABLE)
    dynamo.put_item(TableName="secrets", Item={"id": {"S": ITEM}})
    redis.set(KEY, VALUE)

    # After a kill the data is in the Raft log, and after a stop in RocksDB's files as well.
    for end in node.kill, node.stop:
        end()
        assert found_in("n1") == {KEY, VALUE, ITEM}
        search_and_unlock()
        node.start()
        until("the value is back", lambda: redis.get(KEY) == VALUE.encode())
        until("the item is back", lambda: dynamo.scan(TableName="secrets")["Items"] == [{"id": {"S": ITEM}}])
        assert dynamo.describe_table(TableName="secrets")["Table"]["SSEDescription"] == {"Status": "ENABLED"}


if __name__ == "__main__":
    # The mounts and their loop devices end with this namespace.
    if sys.argv[-1] != "inside":
        os.execvp("unshare", ["unshare", "--mount", sys.executable, "-Bu", *sys.argv, "inside"])
    run(check)
