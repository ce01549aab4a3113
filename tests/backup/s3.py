"""A secure node backs itself up to SeaweedFS, encrypted. boto3 and the AWS CLI use DynamoDB's operations for backups."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from clusters import Node, create_table, items, launcher, put, rangekv, refused, run, until, wait_for_table

SECRETS = {"AWS_ACCESS_KEY_ID": "backup", "AWS_SECRET_ACCESS_KEY": "not-so-secret", "AWS_REGION": "us-east-1"}
node = Node("n1")


class Server:
    """SeaweedFS, on the node's loopback address."""

    def __init__(self):
        flags = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
        self.ports = launcher.draw_ports(node.host, flags)
        self.url = f"http://{node.host}:{self.ports['s3.port']}"
        self.process = None
        os.mkdir("weed")

    def start(self):
        command = ["weed", "server", "-s3", "-dir=weed", f"-ip={node.host}", f"-ip.bind={node.host}", "-s3.port.iceberg=0",
                   "-master.volumeSizeLimitMB=16", "-volume.max=100", "-volume.minFreeSpace=0"]
        self.process = launcher.spawn(command + [f"-{flag}={port}" for flag, port in self.ports.items()], "weed.log",
                                      env=SECRETS | {"PATH": os.environ["PATH"], "HOME": os.getcwd()})

    def kill(self):
        self.process.kill()
        self.process.wait()


def aws(words, url, **environment):
    command = [sys.executable, "-m", "awscli", "--region", "us-east-1", "--output", "json", "--endpoint-url", url, *words.split()]
    done = subprocess.run(command, capture_output=True, text=True, env=environment)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout or "{}")


def cli(words):
    url = f"https://{node.address('DynamoDB')}"
    return aws(f"dynamodb {words} --ca-bundle certs/ca.crt", url, AWS_SHARED_CREDENTIALS_FILE="certs/dynamo-credentials")


def backup():
    return json.loads(node.ctl("status --json --secure certs"))["backup"] or {}


def tables(server, target):
    client = node.dynamo()
    create_table(client, "orders")
    for n in range(30):
        put(client, "orders", n, n)
    first = {n: n for n in range(30)}
    arn = cli("create-backup --table-name orders --backup-name before")["BackupDetails"]["BackupArn"]
    put(client, "orders", 0, 100)
    client.update_continuous_backups(TableName="orders", PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": True})
    window = client.describe_continuous_backups(TableName="orders")["ContinuousBackupsDescription"]["PointInTimeRecoveryDescription"]
    client.restore_table_to_point_in_time(SourceTableName="orders", TargetTableName="earliest",
                                          RestoreDateTime=window["EarliestRestorableDateTime"])
    put(client, "orders", 1, 101)
    cli("restore-table-to-point-in-time --source-table-name orders --target-table-name latest --use-latest-restorable-time")
    client.delete_table(TableName="orders")
    until("the backup is copied", lambda: client.list_backups()["BackupSummaries"][0]["BackupStatus"] == "AVAILABLE")
    assert client.describe_backup(BackupArn=arn)["BackupDescription"]["SourceTableDetails"]["TableName"] == "orders"
    client.restore_table_from_backup(BackupArn=arn, TargetTableName="copy")
    for name, expected in ("copy", first), ("earliest", first | {0: 100}), ("latest", first | {0: 100, 1: 101}):
        assert not wait_for_table(client, name)["RestoreSummary"]["RestoreInProgress"]
        put(client, name, 30, 30)
        assert items(client, name) == items(client, name, IndexName="by-a") == expected | {30: 30}, name
    stored = lambda: aws("s3api list-objects-v2 --bucket kv-backups --prefix one/tables/0", server.url, **SECRETS).get("Contents")  # noqa: E731
    assert stored()
    verified = json.loads(rangekv(f"backup verify --json --from {target} --backup-key key", **SECRETS))
    assert verified["table_backups"]["sound"] == [arn.split("/")[-1]]
    client.delete_backup(BackupArn=arn)
    refused("BackupNotFound", client.describe_backup, BackupArn=arn)
    until("its objects are removed", lambda: not stored())


def outage(server, target):
    server.kill()
    until("the failure shows", lambda: node.redis().incr("during") and "s3://kv-backups/one" in (backup()["trouble"] or ""))
    count = node.redis().get("during")
    server.start()
    until("the backup goes on", lambda: node.redis().save())
    rangekv(f"restore --from {target} --database 0 --as 1 --backup-key key --secure certs --endpoints {node.address()}", **SECRETS)
    assert node.redis().eval("redis.call('SELECT', 1) return redis.call('GET', 'during')", 0) == count


def keys_and_roles(target):
    Path("other").write_text(os.urandom(32).hex())
    Path("both").write_text(Path("other").read_text() + "\n" + Path("key").read_text())
    assert "no --backup-key is given" in rangekv(f"backup list --from {target}", 1, **SECRETS)
    assert "but --backup-key has only" in rangekv(f"backup verify --from {target} --backup-key other", 1, **SECRETS)
    assert "all sound" in rangekv(f"backup verify --deep --scratch . --from {target} --backup-key both", **SECRETS)
    for role in "backup", "reader":
        rangekv(f"cert create-client certs {role} --role {role}")
    login = f"--secure certs --endpoints {node.address()} --client"
    assert "--backup-unencrypted" in rangekv(f"backup create --to single {login} backup", 2)
    assert "needs the role backup" in rangekv(f"backup create --to single --backup-key key {login} reader", 3)
    node.redis().set("secret", "needle")
    rangekv(f"backup create --to single --backup-key key {login} backup")
    assert not any(b"needle" in path.read_bytes() for path in Path("single").iterdir())
    assert "needs the role operator" in rangekv(f"restore --from single --backup-key key --database 0 --as 2 {login} backup", 1)


def check():
    server = Server()
    target = f"s3://kv-backups/one?endpoint={server.url}"
    Path("key").write_text(os.urandom(32).hex())
    # The node starts before its target.
    node.start(f"--secure certs --backup-to {target} --backup-key key", **SECRETS)
    server.start()
    until("the bucket is made", lambda: aws("s3api create-bucket --bucket kv-backups", server.url, **SECRETS))
    node.wait()
    until("a point is stored", lambda: backup().get("newest_ms"))
    for step in lambda: tables(server, target), lambda: keys_and_roles(target), lambda: outage(server, target):
        began = time.monotonic()
        step()
        print(f"a step took {time.monotonic() - began:.1f} s")


run(check)
