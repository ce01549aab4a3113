#!/usr/bin/env python3
"""Measures a store's processor time for each request of four DynamoDB operations, in µs.

    dynamo.py BINARY [OTHER_BINARY]

Each binary runs one store. They get the same requests in turns, on 64 connections. An item has five attributes and
about 200 bytes. A figure is the median of the rounds. With two binaries, the last column is the median of
the rounds' ratios of the first to the second.
"""
import json
import pathlib
import random
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time

CONNECTIONS, ROUNDS, SECONDS = 64, 41, 0.2
PARTITIONS, ITEMS = 100, 100
SIGNATURE = "AWS4-HMAC-SHA256 Credential=bench/20260101/us-east-1/dynamodb/aws4_request, SignedHeaders=host, Signature=0"


def key(n):
    return {"pk": {"S": f"customer-{n // ITEMS}"}, "sk": {"N": str(n % ITEMS)}}


def item(n):
    return key(n) | {"state": {"S": "shipped"}, "total": {"N": f"{n}.95"}, "note": {"S": f"{n:08}" * 16}}


def batch(first, step):
    numbers = ((first + step * n) % (PARTITIONS * ITEMS) for n in range(25))
    return {"RequestItems": {"orders": [{"PutRequest": {"Item": item(n)}} for n in numbers]}}


LOADS = {
    "GetItem": lambda n: {"TableName": "orders", "Key": key(n)},
    "PutItem": lambda n: {"TableName": "orders", "Item": item(n)},
    "Query": lambda n: {"TableName": "orders", "KeyConditionExpression": "pk = :p",
                        "ExpressionAttributeValues": {":p": key(n)["pk"]}},
    "BatchWriteItem": lambda n: batch(n, 101),
}


def request(operation, body):
    body = json.dumps(body)
    return (f"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/x-amz-json-1.0\r\nAuthorization: {SIGNATURE}\r\n"
            f"X-Amz-Target: DynamoDB_20120810.{operation}\r\nContent-Length: {len(body)}\r\n\r\n{body}").encode()


def answer(connection):
    """Returns whether the status is 200, and the body."""
    head, _, body = connection.recv(1 << 16).partition(b"\r\n\r\n")
    length = int(re.search(rb"content-length: (\d+)", head)[1])
    while len(body) < length:
        body += connection.recv(1 << 16)
    return head.startswith(b"HTTP/1.1 200"), body


class Store:
    def __init__(self, binary, work):
        # A socket that is bound and doesn't listen keeps the port from others.
        self.port = socket.socket()
        self.port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.port.bind(("127.0.0.1", 0))
        others = [word for door in ("", "redis-", "http-", "kv-http-") for word in (f"--{door}address", "127.0.0.1:0")]
        command = [binary, "start", "--id", "n1", "--bootstrap", "--data-dir", tempfile.mkdtemp(dir=work), *others]
        command += ["--dynamo-address", "%s:%d" % self.port.getsockname()]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def insist(self, operation, body):
        for _ in range(100):
            try:
                with socket.create_connection(self.port.getsockname()) as connection:
                    connection.sendall(request(operation, body))
                    if answer(connection)[0]:
                        return
            except OSError:
                pass
            time.sleep(0.2)
        sys.exit(f"{operation} does not succeed")

    def fill(self):
        keys = [("pk", "S", "HASH"), ("sk", "N", "RANGE")]
        self.insist("CreateTable", {
            "TableName": "orders", "BillingMode": "PAY_PER_REQUEST",
            "KeySchema": [{"AttributeName": name, "KeyType": role} for name, _, role in keys],
            "AttributeDefinitions": [{"AttributeName": name, "AttributeType": kind} for name, kind, _ in keys],
        })
        for first in range(0, PARTITIONS * ITEMS, 25):
            self.insist("BatchWriteItem", batch(first, 1))
        self.connections = [socket.create_connection(self.port.getsockname()) for _ in range(CONNECTIONS)]

    def used_ns(self):
        threads = pathlib.Path(f"/proc/{self.process.pid}/task").glob("*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads)

    def measure(self, requests):
        before, until, count = self.used_ns(), time.monotonic() + SECONDS, 0
        while time.monotonic() < until:
            for connection, text in zip(self.connections, random.sample(requests, CONNECTIONS)):
                connection.sendall(text)
            for is_ok, body in map(answer, self.connections):
                if not is_ok:
                    sys.exit(f"a request has failed: {body}")
            count += CONNECTIONS
        return (self.used_ns() - before) / count / 1000


def main():
    if not 2 <= len(sys.argv) <= 3:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="rangekv-dynamo-") as work:
        stores = [Store(binary, work) for binary in sys.argv[1:]]
        try:
            for store in stores:
                store.fill()
            for operation, body in LOADS.items():
                requests = [request(operation, body(n)) for n in random.sample(range(PARTITIONS * ITEMS), 2000)]
                rounds = [[store.measure(requests) for store in stores] for _ in range(ROUNDS)]
                figures = [statistics.median(of_store) for of_store in zip(*rounds)]
                ratio = f"{statistics.median(new / old for new, old in rounds):10.2f}" if len(figures) == 2 else ""
                print(f"{operation:16}" + "".join(f"{us:10.1f}" for us in figures) + ratio, flush=True)
        finally:
            for store in stores:
                store.process.kill()
                store.process.wait()


if __name__ == "__main__":
    main()
