"""Loads that need more memory than a store has. It refuses them, and serves again afterwards.

Three stores run in control groups of version 1. Without those they get `--memory`, and nothing ends them beyond it.
n1 is the gateway. It leads some ranges, and the others lead the rest.
Further arguments name the loads to run.
"""

import contextlib
import gzip
import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import redis

import lab
from lab import Node, launcher, until

LIMIT_MIB = 400
HAS_GROUPS = os.access("/sys/fs/cgroup/memory/memory.limit_in_bytes", os.W_OK)
MB = 1_000_000
KEYS = [f"key-{n}" for n in range(30)]
# Each element takes one byte in a range, and hundreds in a tree of JSON.
NULLS = {"L": [{"NULL": True}] * 30_000}
nodes = [Node(f"n{n}") for n in (1, 2, 3)]
gateway = nodes[0]


def client():
    return gateway.redis(tls=False, password=False)


def at_once(count, work):
    """Runs `work(n)` on so many threads. Returns the results; that of a refusal is the text of its error."""
    def attempt(n):
        try:
            return work(n)
        except (OSError, redis.RedisError) as error:
            return f"{type(error).__name__}: {error}"
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(attempt, range(count)))


def post(port, path, body, headers=""):
    """Sends a request, and returns its socket."""
    socket = gateway.connect(port)
    head = f"POST {path} HTTP/1.1\r\nHost: {gateway.host}\r\n{headers}Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    socket.sendall(head.encode() + body)
    return socket


def status(socket):
    with socket, socket.makefile("rb") as answer:
        first = answer.readline()
        while answer.read(1 << 20):
            pass
    return int(first.split()[1])


def dynamo(operation, body, headers=""):
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    return post("DynamoDB", "/", body, f"X-Amz-Target: DynamoDB_20120810.{operation}\r\n{headers}")


def one_reply_of_several_ranges():
    [refusal] = at_once(1, lambda _: client().mget(KEYS * 6))
    assert "TryAgain" in refusal and "memory" in refusal, refusal[:200]
    assert sum(map(len, until("a smaller one is answered", lambda: client().mget(KEYS[:10])))) == 10 * MB


def many_replies_of_several_ranges():
    at_once(12, lambda _: len(client().mget(KEYS * 2)))


def many_replies_of_one_range_each():
    at_once(24, lambda n: len(client().mget([KEYS[n]] * 45)))


def a_transaction_that_writes_and_reads():
    [result] = at_once(1, lambda _: client().pipeline().incr("done").mget(KEYS * 6).execute())
    assert "memory" in result, result[:200]
    assert "UNKNOWN" in result or until("it is read", lambda: [client().get("done")]) == [None], result


def a_script_over_several_ranges():
    script = "local all = {} for i = 1, 9 do all[i] = redis.call('MGET', unpack(KEYS)) end return all"
    at_once(6, lambda _: len(client().eval(script, len(KEYS), *KEYS)))


def a_string_that_is_longer_than_the_memory():
    for at in range(0, 450 * MB, 5 * MB):
        until("the string grows", lambda: client().setrange("huge", at, b"v" * 5 * MB))
    at_once(3, lambda _: len(client().get("huge")))
    until("it is removed", lambda: client().delete("huge") is not None)


def replies_that_nobody_reads(command="GET"):
    def ask(n):
        socket = gateway.connect("Redis")
        socket.sendall(f"{command} {KEYS[n % len(KEYS)]}\r\n".encode() * 500)
        return socket
    hold(at_once(100, ask))


def replies_to_writes_that_nobody_reads():
    replies_that_nobody_reads("GETEX")


def hold(sockets):
    """Keeps sockets open until the gateway has worked for a while."""
    for _ in range(20):
        at_once(1, lambda _: client().mget(KEYS[:2]))
    for socket in sockets:
        if not isinstance(socket, str):
            socket.close()


def bodies_on_the_key_value_port():
    plain = json.dumps({"key": "long", "value": "v" * 60 * MB}).encode()
    crowded = b"[" + b'{"":0},' * MB + b"0]"
    json_type = "Content-Type: application/json\r\n"
    for body in (plain, crowded):
        assert set(at_once(10, lambda _: status(post("key-value", "/kv/set", body, json_type)))) == {503}


def answers_on_the_key_value_port():
    until("it is set", lambda: client().set("zeros", bytes(8 * MB)))
    at_once(30, lambda _: gateway.http("key-value", "GET /kv/get?key=zeros")[0])


def bodies_for_dynamodb():
    body = json.dumps({"TableName": "greedy", "Item": {"id": {"S": "v" * 15 * MB}}}).encode()
    at_once(40, lambda _: status(dynamo("PutItem", body)))
    packed = gzip.compress(body)
    at_once(60, lambda _: status(dynamo("PutItem", packed, "Content-Encoding: gzip\r\n")))


def create_table(name):
    table = {"TableName": name}
    schema = {"KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}], "BillingMode": "PAY_PER_REQUEST",
              "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}]}
    until("a table", lambda: status(dynamo("CreateTable", table | schema)) == 200)
    return table


def answers_of_dynamodb():
    table = create_table("greedy")
    plain = [{"id": {"S": f"plain-{n}"}} for n in range(40)]
    for key in plain:
        until("an item", lambda: status(dynamo("PutItem", table | {"Item": key | {"v": {"S": "v" * 390_000}}})) == 200)
    crowded = [{"id": {"S": f"crowded-{n}"}} for n in range(4)]
    append = {"UpdateExpression": "SET v = list_append(if_not_exists(v, :few), :few)",
              "ExpressionAttributeValues": {":few": NULLS}}
    for key in crowded * 4:
        until("an item grows", lambda: status(dynamo("UpdateItem", table | {"Key": key} | append)) == 200)
    batch = {"RequestItems": {"greedy": {"Keys": plain}}}
    hold(at_once(40, lambda _: dynamo("BatchGetItem", batch)))
    for operation, request in [("BatchGetItem", {"RequestItems": {"greedy": {"Keys": crowded}}}),
                               ("TransactGetItems", {"TransactItems": [{"Get": table | {"Key": key}} for key in crowded]}),
                               ("ExecuteStatement", {"Statement": "SELECT * FROM greedy"}),
                               ("Scan", table),
                               ("GetItem", table | {"Key": crowded[0]})]:
        at_once(30, lambda _: status(dynamo(operation, request)))
    until("an item is read", lambda: status(dynamo("GetItem", table | {"Key": crowded[0]})) == 200)


def commands_that_read_little_and_make_much():
    """Each one goes to the ranges of several keys, so that the gateway leads some of them."""
    for tag in ("{a}", "{b}", "{c}"):
        text, items, members, sparse, new = (tag + name for name in ("text", "items", "members", "sparse", "new"))
        until("they are set", lambda: client().pipeline().delete(items).set(text, "x" * 11_000).sadd(members, "m" * 60)
              .rpush(items, *["x" * 1000] * 500).setrange(sparse, 200 * MB, "x").execute())
        push = "local v = string.rep('x', 1e6) for i = 1, 240 do redis.call('RPUSH', KEYS[1], v) end"
        for command in [("LCS", text, text), ("SORT", items, "BY", "nosort", *["GET", "#"] * 1000),
                        ("SORT", items, "BY", "nosort", "GET", "far*", *["GET", "#"] * 1000),
                        ("BITOP", "NOT", new, sparse), ("BITOP", "NOT", "far", sparse), ("MGET", sparse),
                        ("SRANDMEMBER", members, -1_000_000), ("EVAL", push, 1, new)]:
            assert_refused(command)


def assert_refused(command):
    for refusal in at_once(4, lambda _: type(client().execute_command(*command))):
        assert "memory" in str(refusal), (command[:3], refusal)


def an_update_that_copies_a_list():
    table = create_table("copies")
    key = {"id": {"S": "a"}}
    until("an item", lambda: status(dynamo("PutItem", table | {"Item": key | {"v": NULLS}})) == 200)
    update = table | {"Key": key, "UpdateExpression": "SET " + ",".join(f"a{n}=v" for n in range(290))}
    assert at_once(4, lambda _: status(dynamo("UpdateItem", update))) == [400] * 4


def send(port, count, request):
    """Opens so many connections, and sends `request(n)` on each. Returns those that are still open."""
    def one(n):
        socket = gateway.connect(port)
        socket.sendall(request(n))
        return socket
    return [result for first in range(0, count, 20) for result in at_once(20, lambda n: one(first + n))]


def resp(*words):
    return b"".join(redis.Connection().pack_command(*words))


def what_a_gateway_keeps():
    for n in range(500):
        until("a script", lambda: client().script_load(f"return {n} --" + "x" * MB))
    until("they are forgotten", lambda: client().script_flush())
    hold(send("Redis", 200, lambda n: resp("CLIENT", "SETNAME", "n" * MB)))
    subscriber = client().pubsub()
    at_once(1, lambda _: [subscriber.subscribe(f"{n}" + "c" * 100_000) or subscriber.get_message(timeout=1) for n in range(5000)])
    subscriber.close()


def replies_that_a_gateway_makes():
    at_once(1, lambda _: client().execute_command("COMMAND", "INFO", *["acl"] * 500_000))
    subscribers = send("Redis", 600, lambda n: resp("PSUBSCRIBE", f"[c{n}]*"))
    at_once(1, lambda _: client().publish("c", "m" * MB))
    hold(subscribers)


def heads_of_http_requests():
    hold(send("DynamoDB", 900, lambda _: b"POST / HTTP/1.1\r\nX-A: " + b"a" * 390_000))


def readers_that_one_write_wakes():
    readers = send("Redis", 800, lambda _: resp("XREAD", "BLOCK", 0, "STREAMS", "stream", "$"))
    at_once(1, lambda _: client().xadd("stream", {"field": "v" * 900_000}))
    hold(readers)


def replies_that_sockets_take():
    """The kernel takes each reply. The buffers that they have passed through must go."""
    until("it is set", lambda: client().set("middling", b"v" * 120_000))
    for key, count in [("middling", 900), (KEYS[0], 500)]:
        hold(send("Redis", count, lambda _: resp("GET", key)))


def what_connections_name():
    for command in ("DEL", "MGET"):
        at_once(4, lambda n: client().execute_command(command, *[f"{n}-{at}" for at in range(250_000)]))
    def watch(n):
        with client().pipeline() as watcher:
            for at in range(1500):
                watcher.watch(f"{n}-{at}" + "w" * 100_000)
    at_once(4, watch)
    tracked = b"".join(resp("EXISTS", f"{n}" + "t" * 50_000) for n in range(2000))
    hold(send("Redis", 1, lambda _: resp("HELLO", 3) + resp("CLIENT", "TRACKING", "ON") + tracked))


def short_calls_of_long_scripts():
    padding = "\n--" + "x" * 200_000
    digest = until("a script", lambda: client().script_load("return 1" + padding))
    library = "#!lua name=long\nredis.register_function('f', function() return 1 end)" + padding
    until("a function", lambda: client().function_load(library, replace=True))
    for call in [("EVALSHA", digest, 1, "k"), ("FCALL", "f", 1, "k")]:
        for atomic in (True, False):
            calls = client().pipeline(transaction=atomic)
            for _ in range(3000 if atomic else 500):
                calls.execute_command(*call)
            at_once(1, lambda _: calls.execute())
    shared = ("#!lua name=wide\nlocal d = 'x' for i = 1, 20 do d = d .. d end\nfor i = 1, 600 do "
              "redis.register_function{function_name = 'g' .. i, callback = function() end, description = d} end")
    assert_refused(("FUNCTION", "LOAD", shared))


def unfinished_grpc_calls():
    def frame(kind, flags, stream, body):
        return len(body).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + body
    fields = {":method": "POST", ":scheme": "http", ":path": "/RaftAdmin/Status", ":authority": "x",
              "content-type": "application/grpc", "te": "trailers"}
    head = b"".join(bytes([0, len(name), *name.encode(), len(text), *text.encode()]) for name, text in fields.items())
    def connect(_):
        socket = gateway.connect("gRPC")
        socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b""))
        socket.recv(999)
        socket.sendall(frame(4, 1, 0, b""))
        for stream in (1, 3, 5):
            announced = frame(0, 0, stream, (4 * MB).to_bytes(5, "big"))
            socket.sendall(frame(1, 4, stream, head) + announced + frame(0, 0, stream, b"x" * 16_000) * 240)
        return socket
    hold(at_once(45, connect))


LOADS = [commands_that_read_little_and_make_much, an_update_that_copies_a_list,
         one_reply_of_several_ranges, many_replies_of_several_ranges, many_replies_of_one_range_each,
         a_transaction_that_writes_and_reads, a_script_over_several_ranges,
         a_string_that_is_longer_than_the_memory, replies_that_nobody_reads, replies_to_writes_that_nobody_reads,
         bodies_on_the_key_value_port, answers_on_the_key_value_port, bodies_for_dynamodb, answers_of_dynamodb,
         what_a_gateway_keeps, replies_that_a_gateway_makes, heads_of_http_requests, readers_that_one_write_wakes,
         replies_that_sockets_take, what_connections_name, short_calls_of_long_scripts, unfinished_grpc_calls]


def peak_mib(node):
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) >> 10 for line in lines if line.startswith("VmHWM"))


def check():
    launcher.Cluster(nodes, "" if HAS_GROUPS else f"--memory {LIMIT_MIB}MiB").bootstrap("--initial-ranges 6")
    gateway.wait(tls=False, password=False)
    for key in KEYS:
        until("it is set", lambda: client().set(key, b"v" * MB))
    for load in [load for load in LOADS if load.__name__ in sys.argv[2:]] or LOADS:
        load()
        assert [node.process.poll() for node in nodes] == [None] * 3, load.__name__
        for node in nodes:
            node.wait(tls=False, password=False)
        print(load.__name__, "peaks so far, MiB:", *map(peak_mib, nodes))


@contextlib.contextmanager
def limited(node):
    group = Path("/sys/fs/cgroup/memory", f"rangekv-test-{os.getpid()}-{node.name}")
    group.mkdir()
    try:
        (group / "memory.limit_in_bytes").write_text(str(LIMIT_MIB << 20))
        node.prepare = lambda: (group / "cgroup.procs").write_text("0")
        yield
    finally:
        group.rmdir()


with contextlib.ExitStack() as groups:
    for node in nodes if HAS_GROUPS else []:
        groups.enter_context(limited(node))
    lab.run(check)
