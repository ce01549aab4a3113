"""Each way in which data comes in or goes out in bulk names its caller in the audit log, and leaves no value in logs or reports."""

import json
import sys
import tarfile
from pathlib import Path

import boto3

sys.path.append(str(Path(__file__).resolve().parents[1] / "backup"))

from clusters import Node, create_table, rangekv, refused, run, until  # noqa: E402

node = Node("n1")


def logged(who, action, part="", outcome="done"):
    def lines():
        return [it for it in node.audit() if (it["who"], it["action"], it["outcome"]) == (who, action, outcome) and part in it["object"]]
    return len(until(f"{action} of {who} is logged", lines))


def keys():
    client, login = node.redis(), f"--secure certs --endpoints {node.address()} --client"
    client.mset({"key": "needle", "large": b"x" * (9 << 20)})
    rangekv("cert create-client certs bob --role backup")
    for count in 1, 2:
        rangekv(f"export --rdb dump.rdb --scratch . {login} bob")
        assert logged("backup/bob", "backup or export") == count

    client.set("key-brief", "x", px=3_000)
    restore = f"restore --from single --keys key* --scratch . --json {login}"
    rangekv(f"backup create --to single --backup-unencrypted {login} bob")
    client.delete("key")
    until("a key has expired", lambda: not client.exists("key-brief"))
    assert "needs the role operator" in rangekv(f"{restore} bob", 1)
    assert json.loads(rangekv(f"{restore} admin"))["restored"] == 1 and client.mget("key", "key-brief") == [b"needle", None]
    logged("operator/admin", "restore", "database 0: key* as of")
    rangekv(f"restore --from single --database 0 --as 1 {login} admin")
    for part in "read records", "write records":
        logged("operator/admin", "restore or import", part)

    refused("IOERR", client.migrate, node.host, 1, "key", 0, 100, auth="needle")
    logged("default", "migrate", f"{node.host}:1", "failed")
    client.migrate(node.host, 1, "absent", 0, 100, auth="needle")
    logged("default", "migrate", "absent")
    refused("no single stream", client.execute_command, "PSYNC", "?", -1)
    logged("default", "psync", outcome="failed")
    # This client never reads its file.
    replica = client.connection_pool.get_connection()
    replica.send_command("REPLCONF", "rdb-only", 1)
    replica.send_command("SYNC")
    logged("default", "sync", "all keys")
    replica.disconnect()


def begin_import(client, name, prefix, **more):
    table = {"TableName": name, "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}], "BillingMode": "PAY_PER_REQUEST",
             "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "N"}]}
    source = {"S3Bucket": "files", "S3KeyPrefix": prefix}
    begun = client.import_table(S3BucketSource=source, InputFormat="DYNAMODB_JSON", TableCreationParameters=table, **more)
    return lambda: client.describe_import(ImportArn=begun["ImportTableDescription"]["ImportArn"])["ImportTableDescription"]


def imports_need_the_right_to_read():
    """The prefix `out` has an export of the table `orders`."""
    for name, more, status in ("shop", "", "FAILED"), ("office", "--allow read:ord*", "COMPLETED"):
        key = json.loads(node.ctl(f"--json --secure certs --client admin key create {name} --allow all:{name}-* {more}"))
        client = boto3.client("dynamodb", "local", endpoint_url=f"https://{node.address('DynamoDB')}", verify="certs/ca.crt",
                              aws_access_key_id=key["id"], aws_secret_access_key=key["secret"])
        describe = until("the key is known", lambda: begin_import(client, f"{name}-copy", "out/", InputCompressionType="GZIP"))
        ended = until("the import has ended", lambda: (it := describe())["ImportStatus"] != "IN_PROGRESS" and it)
        assert ended["ImportStatus"] == status and (status == "COMPLETED" or "neither scan nor import" in ended["FailureMessage"]), ended


def tables():
    client = node.dynamo()
    create_table(client, "orders")
    [who] = {it["who"] for it in node.audit() if it["action"] == "CreateTable"} - {""}
    until("a point is stored", node.redis().save)
    client.update_continuous_backups(TableName="orders", PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": True})
    client.export_table_to_point_in_time(TableArn=client.describe_table(TableName="orders")["Table"]["TableArn"], S3Bucket="files", S3Prefix="out")
    logged(who, "ExportTableToPointInTime", "orders S3Bucket=files S3Prefix=out")
    client.restore_table_to_point_in_time(SourceTableName="orders", TargetTableName="copy", UseLatestRestorableTime=True)
    logged(who, "RestoreTableToPointInTime", "copy SourceTableName=orders")

    until("the export has ended", lambda: list(Path("bucket/out").rglob("manifest-summary.json")))
    imports_need_the_right_to_read()

    Path("bucket/bad").write_text('{"Item":{"id":{"N":"1"},"s":{"SS":["needle","needle"]}}}\n{"Item":{"id":{"N":"needle"}}}\n')
    describe = begin_import(client, "bad", "bad")
    logged(who, "ImportTable", "S3KeyPrefix=bad")
    until("the import has ended", lambda: "ItemValidationError" in node.log())
    assert "needle" in describe()["FailureMessage"]


def check():
    Path("bucket").mkdir()
    node.start("--secure certs --backup-to archive --backup-unencrypted --dynamo-bucket files=bucket")
    node.wait()
    keys()
    tables()
    node.ctl("report --secure certs --client admin")
    with tarfile.open(next(Path().glob("rangekv-report-*"))) as files:
        report = "".join(files.extractfile(it).read().decode() for it in files)
    assert "bad, line 2" in report and "needle" not in report + node.log() + str(node.audit())


run(check)
