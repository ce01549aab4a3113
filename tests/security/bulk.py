"""Each way in which data comes in or goes out in bulk names its caller in the audit log, and leaves no value in logs or reports."""

import json
import sys
import tarfile
from pathlib import Path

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

    Path("bucket/bad").write_text('{"Item":{"id":{"N":"1"},"s":{"SS":["needle","needle"]}}}\n{"Item":{"id":{"N":"needle"}}}\n')
    table = {"TableName": "bad", "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}], "BillingMode": "PAY_PER_REQUEST",
             "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "N"}]}
    begun = client.import_table(S3BucketSource={"S3Bucket": "files", "S3KeyPrefix": "bad"}, InputFormat="DYNAMODB_JSON", TableCreationParameters=table)
    logged(who, "ImportTable", "S3KeyPrefix=bad")
    until("the import has ended", lambda: "ItemValidationError" in node.log())
    assert "needle" in client.describe_import(ImportArn=begun["ImportTableDescription"]["ImportArn"])["ImportTableDescription"]["FailureMessage"]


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
