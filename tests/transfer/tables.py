"""DynamoDB's tables: followed from another RangeKV and from moto, and imported and exported by boto3."""

import base64
import gzip
import hashlib
import json
import os
import random
import signal
import socket
import sys
from pathlib import Path

import boto3
from servers import Clients, Cluster, Import, refused, run, spawn, until

from clusters import create_table, index, items, put, wait_for_table

STREAM = {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}
EVERY_TYPE = {"id": {"N": "-1"}, "a": {"N": "1"}, "s": {"S": "é\n\""}, "bin": {"B": b"\0\xff"}, "set": {"NS": ["1.5"]}, "no": {"NULL": True},
              "map": {"M": {"list": {"L": [{"BOOL": False}, {"SS": ["x"]}, {"BS": [b"y"]}]}}}}


def follow(cluster, source, url, name):
    ours, chance = cluster.dynamo(), random.Random(1)
    create_table(source, name)
    arn = source.describe_table(TableName=name)["Table"]["TableArn"]
    source.tag_resource(ResourceArn=arn, Tags=[{"Key": "team", "Value": "shop"}])
    source.update_time_to_live(TableName=name, TimeToLiveSpecification={"Enabled": True, "AttributeName": "until"})
    source.put_item(TableName=name, Item=EVERY_TYPE)
    words = f"dynamodb://{name} --source-endpoint {url}"
    assert "update-table" in Import(cluster, f"{words} --follow").end(1)
    assert "ResourceNotFound" in Import(cluster, words.replace(name, "missing")).end(1)
    assert name not in ours.list_tables()["TableNames"]
    source.update_table(TableName=name, StreamSpecification=STREAM)
    wait_for_table(source, name)

    def write():
        key = chance.randrange(150)
        put(source, name, key, chance.randrange(9)) if chance.random() < 0.8 else source.delete_item(TableName=name, Key={"id": {"N": str(key)}})

    with Clients(write) as clients:
        clients.wait(100)
        importer = Import(cluster, f"{words} --follow").wait_until_ready()
        assert ours.describe_table(TableName=name)["Table"]["TableStatus"] == "CREATING"
        assert ours.describe_time_to_live(TableName=name)["TimeToLiveDescription"]["TimeToLiveStatus"] == "DISABLED"
        refused("ResourceNotFound", put, ours, name, 1, 1)
        # Writes that change nothing leave no record.
        clients.wait(130)
    dynamos = [cluster.dynamo(n) for n in range(3)]
    result = importer.cut_over(f"--table {name}", then=lambda: [it.scan(TableName=name, IndexName="by-a", Limit=1) for it in dynamos])
    assert result["changes"] >= 100 and result["differences"] == 0, result

    table = ours.describe_table(TableName=name)["Table"]
    assert (table["TableStatus"], table["StreamSpecification"]) == ("ACTIVE", STREAM) and "RestoreSummary" not in table
    assert ours.describe_time_to_live(TableName=name)["TimeToLiveDescription"]["AttributeName"] == "until"
    assert ours.list_tags_of_resource(ResourceArn=table["TableArn"])["Tags"] == [{"Key": "team", "Value": "shop"}]
    assert ours.get_item(TableName=name, Key={"id": {"N": "-1"}})["Item"] == EVERY_TYPE
    assert items(ours, name) == items(ours, name, IndexName="by-a") == items(source, name)
    assert "exists" in Import(cluster, words).end(1)

    # Later writes reach the index and the stream, and a comparison finds them.
    put(ours, name, 1000, 7)
    assert items(ours, name, IndexName="by-a")[1000] == 7
    assert Import(cluster, f"{words} --compare").end(1)["listed"] == [{"differs": 'the item {"id":{"N":"1000"}}', "how": "is only in RangeKV"}]
    return words


def job(cluster, kind, is_meant=lambda _: True):
    """Waits until such a job is listed."""
    return until(f"a job {kind}", lambda: [it for it in cluster.ask("ctl jobs") if it["id"].startswith(kind) and is_meant(it)])[0]


def cancel(cluster, listed, status=0):
    return cluster.ask(f"ctl jobs cancel {listed['id']}", status)


def give_up(cluster, words):
    ours = cluster.dynamo()
    importer = Import(cluster, f"{words} --follow --as second").wait_until_ready()
    assert "`rangekv import abort --table second`" in cancel(cluster, job(cluster, "import"), 1)
    importer.process.kill()
    cluster.ask("import abort --table second")
    until("the table is gone", lambda: "second" not in ours.list_tables()["TableNames"])
    assert Import(cluster, f"{words} --as second").end()["items"] == len(items(ours, "second"))


def ended(describe):
    return until("it ends", lambda: "IN_PROGRESS" not in (found := describe()).values() and found)


def begin_import(client, name, prefix, **more):
    table = {"TableName": name, "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}], "BillingMode": "PAY_PER_REQUEST",
             "AttributeDefinitions": [{"AttributeName": it, "AttributeType": "N"} for it in ("id", "a")], "GlobalSecondaryIndexes": [index("by-a", "a")]}
    request = {"S3BucketSource": {"S3Bucket": "files", "S3KeyPrefix": prefix}, "InputFormat": "DYNAMODB_JSON", "TableCreationParameters": table}
    arn = client.import_table(**request | more)["ImportTableDescription"]["ImportArn"]
    return lambda: client.describe_import(ImportArn=arn)["ImportTableDescription"]


def import_table(client, name, prefix, **more):
    return ended(begin_import(client, name, prefix, **more))


def files(cluster, name):
    client = cluster.dynamo(1)
    arn, expected = client.describe_table(TableName=name)["Table"]["TableArn"], items(client, name)
    request = {"TableArn": arn, "S3Bucket": "files", "S3Prefix": "out", "ClientToken": "once"}
    refused("PointInTimeRecoveryUnavailable", client.export_table_to_point_in_time, **request)
    cluster.wait_for_point()
    client.update_continuous_backups(TableName=name, PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": True})
    for wrong, why in [({"S3Bucket": "other"}, "--dynamo-bucket other"), ({"S3Prefix": "../up"}, "'..'"), ({"ExportFormat": "ION"}, "ION"),
                       ({"ExportType": "INCREMENTAL_EXPORT"}, "INCREMENTAL_EXPORT"), ({"ExportTime": 1}, "InvalidExportTime")]:
        refused(why, client.export_table_to_point_in_time, **request | wrong)
    export_arn = client.export_table_to_point_in_time(**request)["ExportDescription"]["ExportArn"]
    put(client, name, 2000, 1)
    assert client.export_table_to_point_in_time(**request)["ExportDescription"]["ExportArn"] == export_arn
    refused("ExportConflict", client.export_table_to_point_in_time, **request | {"S3Prefix": "else"})
    refused("ExportNotFound", client.describe_export, ExportArn=export_arn + "0")
    export = ended(lambda: client.describe_export(ExportArn=export_arn)["ExportDescription"])
    assert export["ExportStatus"] == "COMPLETED" and export["ItemCount"] - len(expected) in (0, 1), export
    assert [it["ExportArn"] for it in client.list_exports(TableArn=arn)["ExportSummaries"]] == [export_arn]

    summary = json.loads(Path("bucket", export["ExportManifest"]).read_text())
    assert (summary["exportArn"], summary["itemCount"]) == (export_arn, export["ItemCount"])
    [listed] = map(json.loads, Path("bucket", summary["manifestFilesS3Key"]).read_text().splitlines())
    data = Path("bucket", listed["dataFileS3Key"]).read_bytes()
    assert base64.b64decode(listed["md5Checksum"]) == hashlib.md5(data).digest() and len(gzip.decompress(data).splitlines()) == listed["itemCount"]

    done = import_table(client, "back", "out/", InputCompressionType="GZIP")
    assert (done["ImportStatus"], done["ImportedItemCount"], done["ErrorCount"]) == ("COMPLETED", export["ItemCount"], 0), done
    assert items(client, "back") | {2000: 1} == items(client, "back", IndexName="by-a") | {2000: 1} == expected | {2000: 1}
    assert client.get_item(TableName="back", Key={"id": {"N": "-1"}})["Item"] == EVERY_TYPE
    refused("ResourceInUse", import_table, client, "back", "out/")

    # The second row of an item replaces the first, also in the index.
    Path("bucket/rows.csv").write_text('\ufeffid;a;note\n1;5;"x;\ny"\n2;6;\nnone;7;z\n3;8\n' + "".join(f"{n};1;\n" for n in range(10, 30_000)) + "2;9;\n")
    done = import_table(client, "rows", "row", InputFormat="CSV", InputFormatOptions={"Csv": {"Delimiter": ";"}})
    assert (done["FailureCode"], done["ErrorCount"]) == ("ItemValidationError", 2) and "rows.csv, line 5" in done["FailureMessage"], done
    assert client.get_item(TableName="rows", Key={"id": {"N": "1"}})["Item"]["note"] == {"S": "x;\ny"}
    condition = {"TableName": "rows", "IndexName": "by-a", "KeyConditionExpression": "a = :a"}
    assert [client.query(**condition, ExpressionAttributeValues={":a": {"N": a}})["Count"] for a in "69"] == [0, 1]

    Path("bucket/cut.gz").write_bytes(data[:-20])
    for prefix, why in ("cut", "cut.gz"), ("nothing", "no files"):
        done = import_table(client, prefix, prefix, InputCompressionType="GZIP")
        assert done["ImportStatus"] == "FAILED" and why in done["FailureMessage"], done
        until("the table is gone", lambda: prefix not in client.list_tables()["TableNames"])
    first = client.list_imports(PageSize=3)
    assert len(first["ImportSummaryList"] + client.list_imports(NextToken=first["NextToken"])["ImportSummaryList"]) == 4

    # No row is lost in silence, however a file or a line ends.
    lines = '{"Item":{"id":{"N":"1"}}}'.ljust((4 << 20) - 1) + '\n{"Item":{"id":{"N":"2"}}}'
    ends = [("quote", "CSV", 'id,s\n1,"x\n2,y\n', ("FAILED", 0)), ("bare", "CSV", 'id,s\r\n1,x\r\n2,"y"', ("COMPLETED", 2)),
            ("long", "DYNAMODB_JSON", lines, ("COMPLETED", 2))]
    for prefix, kind, text, outcome in ends:
        Path("bucket", prefix).write_text(text)
        done = import_table(client, prefix, prefix, InputFormat=kind)
        assert (done["ImportStatus"], done["ImportedItemCount"]) == outcome, done


def add_index(client, name):
    client.update_table(TableName="rows", AttributeDefinitions=[{"AttributeName": "a", "AttributeType": "N"}],
                        GlobalSecondaryIndexUpdates=[{"Create": index(name, "a")}])


def cancel_restore(cluster, client):
    """A restore whose archive is lost shows its error until it is cancelled."""
    arn = client.create_backup(TableName="back", BackupName="lost")["BackupDetails"]["BackupArn"]
    until("the backup is copied", lambda: client.list_backups()["BackupSummaries"][0]["BackupStatus"] == "AVAILABLE")
    Path("archive/tables").rename("lost")
    client.restore_table_from_backup(TargetTableName="restored", BackupArn=arn)
    cancel(cluster, job(cluster, "restore", lambda it: "archive/tables" in (it["error"] or "")))


def cancel_export(cluster, client):
    """The export's process is paused, so only the cancellation can end it."""
    client.update_continuous_backups(TableName="rows", PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": True})
    table = client.describe_table(TableName="rows")["Table"]["TableArn"]
    arn = client.export_table_to_point_in_time(TableArn=table, S3Bucket="files")["ExportDescription"]["ExportArn"]

    def children():
        lists = [file for node in cluster.nodes for file in Path(f"/proc/{node.process.pid}").glob("task/*/children")]
        return [int(pid) for file in lists for pid in file.read_text().split() if b"--of-node" in Path(f"/proc/{pid}/cmdline").read_bytes()]

    # The export could end within a pause of `until`.
    [pid] = until("the export runs", lambda: next(filter(None, (children() for _ in range(10_000))), None))
    os.kill(pid, signal.SIGSTOP)
    cancel(cluster, job(cluster, "export"))
    until("its process has ended", lambda: not children())
    export = client.describe_export(ExportArn=arn)["ExportDescription"]
    assert (export["ExportStatus"], export["FailureCode"]) == ("FAILED", "Cancelled"), export


def jobs(cluster):
    """Jobs are listed, taken over and cancelled."""
    client, nodes = cluster.dynamo(), {it["id"]: node for it in cluster.ask("ctl store list") for node in cluster.nodes if node.name == it["name"]}
    assert "update-time-to-live" in cancel(cluster, job(cluster, "expire"), 1)
    cancel_export(cluster, client)

    # One node owns the jobs, fills an index and executes an import when it dies.
    Path("bucket/endless.gz").write_bytes(gzip.compress(b'{"Item":{"id":{"N":"1"}}}\n' * 100_000) * 2_000)
    arn = begin_import(client, "endless", "endless", InputCompressionType="GZIP")()["ImportArn"]
    store = job(cluster, "import", lambda it: it["store"] and it["progress"] and it["progress"]["done"])["store"]
    cluster.ask(f"ctl range transfer-leader 1 {store}")
    client = cluster.dynamo(cluster.nodes.index(nodes[store]) - 1)
    add_index(client, "kept")
    kept = job(cluster, "backfill")
    nodes[store].kill()
    wait_for_table(client, "rows")
    assert "there is no job" in cancel(cluster, kept, 1)
    abandoned = job(cluster, "import")["progress"]

    add_index(client, "unwanted")
    assert cancel(cluster, job(cluster, "backfill"))["state"] == "cancelled"
    cancel_restore(cluster, client)
    assert [it["IndexName"] for it in wait_for_table(client, "rows")["GlobalSecondaryIndexes"]] == ["by-a", "kept"]
    pages = client.get_paginator("scan").paginate(TableName="rows", IndexName="kept", Select="COUNT")
    assert sum(page["Count"] for page in pages) == 29_992

    cancel(cluster, job(cluster, "import", lambda it: it["store"] not in (None, store) and it["progress"] != abandoned))
    until("it is cancelled", lambda: client.describe_import(ImportArn=arn)["ImportTableDescription"]["ImportStatus"] == "CANCELLED")
    until("only periodic jobs are left", lambda: all(it["id"].startswith(("expire", "sweep")) for it in cluster.ask("ctl jobs list")))
    assert not {"endless", "restored"} & set(client.list_tables()["TableNames"])


def main():
    cluster, other = Cluster("n", 3, "--backup-to archive --dynamo-bucket files=bucket"), Cluster("old", 1)
    with socket.create_server((other.nodes[0].host, 0)) as held:
        host, port = held.getsockname()
    spawn([sys.executable, Path(__file__).with_name("moto_dynamodb.py"), host, str(port)], "moto.log")
    give_up(cluster, follow(cluster, other.dynamo(), f"http://{other.nodes[0].address('DynamoDB')}", "orders"))
    moto = boto3.client("dynamodb", "us-east-1", endpoint_url=f"http://{host}:{port}", aws_access_key_id="any", aws_secret_access_key="any")
    until("moto answers", moto.list_tables)
    follow(cluster, moto, f"http://{host}:{port}", "of-moto")
    files(cluster, "orders")
    jobs(cluster)


run(main)
