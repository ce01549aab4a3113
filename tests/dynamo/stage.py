"""What the scripts about indexes and streams share. tests/process/interfaces/indexes.rs runs them, each on a new cluster."""

import time

from client import CLIENT

# The id of a new cluster's first table. Its indexes have the next ones.
FIRST_ID = 100_000


def cluster(order):
    """Has the test do something to the cluster, and waits until that is done."""
    print("!", order, flush=True)
    input()


def split(offset, hash_):
    """Splits the first table (offset 0), or one of its indexes, at a hash of partition keys."""
    cluster(f"split 40{FIRST_ID + offset:08x}{hash_:04x}")


def until(what, is_so):
    deadline = time.monotonic() + 120
    while not is_so():
        assert time.monotonic() < deadline, f"never: {what}"
        time.sleep(0.2)


def schema(*names):
    return [{"AttributeName": name, "KeyType": role} for name, role in zip(names, ("HASH", "RANGE"))]


def definitions(**types):
    return [{"AttributeName": name, "AttributeType": kind} for name, kind in types.items()]


def index(name, keys, kind, *included):
    projection = {"ProjectionType": kind} | ({"NonKeyAttributes": list(included)} if included else {})
    return {"IndexName": name, "KeySchema": schema(*keys), "Projection": projection}


def status(table, name):
    indexes = CLIENT.describe_table(TableName=table)["Table"].get("GlobalSecondaryIndexes", [])
    return next((one["IndexStatus"] for one in indexes if one["IndexName"] == name), None)


def everything(call, **request):
    """The items of all pages of a Query or Scan."""
    items = []
    while True:
        page = call(**request)
        items += page["Items"]
        if "LastEvaluatedKey" not in page:
            return items
        request["ExclusiveStartKey"] = page["LastEvaluatedKey"]
