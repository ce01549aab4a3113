"""Opens 15,000 connections that never authenticate. The node serves beside them, and ends them all."""

import contextlib
import os
import re
import resource
import ssl
import struct
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab import Node, context, rangekv, run, secret, until

FILES = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
PER_PORT = min(3000, FILES // 6)
HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
HALVES = [
    b"",
    b"\x16\x03\x01" + struct.pack(">H", 16_000) + b"\x01\x00\xff\x00" + bytes(8000),
    b"GET / HTTP/1.1\r\nHost: " + b"x" * 8000,
    b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 16000000\r\n\r\n{",
    HTTP2,
    HTTP2 + b"\0\x3f\xff\1\0\0\0\0\1half",
]


def frame(kind, flags, stream, payload):
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


# 200 requests without an end. Each names one short header 130 times, with one byte each time.
HEAD = b"\x83\x87\x84\x40\x01a\x01x" + b"\xbe" * 130
HALVES.append(HTTP2 + b"".join(frame(1, 4, 1 + 2 * n, HEAD) for n in range(200)))
node = Node("n1")


def descriptors():
    return len(os.listdir(f"/proc/{node.process.pid}/fd"))


def peak_mib():
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) >> 10


def crowd(frontend):
    held, tls = [], context()
    for n in range(PER_PORT):
        # A crowded node may evict a connection after 250 ms, which on a slow machine is within its handshake.
        with contextlib.suppress(ConnectionResetError, BrokenPipeError, ssl.SSLEOFError):
            # Redis has limits of its own for clients that have shaken hands.
            held.append(node.connect(frontend, tls if n % 97 == 0 and frontend != "Redis" else None))
            held[-1].sendall(HALVES[n % len(HALVES)])
    assert frontend == "Redis" or any(isinstance(it, ssl.SSLSocket) for it in held), frontend
    assert len(held) > 0.98 * PER_PORT, (frontend, len(held))
    return held


def check():
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, FILES))
    node.start("--secure certs")
    node.wait()
    idle = node.redis()
    idle_id = idle.client_id()
    files, memory = descriptors(), peak_mib()
    with ThreadPoolExecutor(len(node.ports)) as threads:
        held = sum(threads.map(crowd, node.ports), [])
    # A certificate without rights makes nobody trusted.
    rangekv("cert create-client certs app --role client")
    held += [node.connect("status", context("certs/client.app")) for _ in range(20)]
    crowded = descriptors() - files
    assert crowded < 5 * 1024, crowded

    token = secret("token.operator.admin")
    assert node.redis().set("k", "v")
    assert node.http("key-value", "GET /kv/get?key=k", context(), token)[0] == 200
    assert node.http("status", "GET /cluster", context(), token)[0] == 200
    node.dynamo().list_tables()
    node.ctl("status --secure certs", RANGEKV_TOKEN=token)

    until("all unauthenticated connections are gone", lambda: descriptors() <= files + 3)
    assert idle.client_id() == idle_id
    print(f"{len(held)} unauthenticated connections held {crowded} descriptors and {peak_mib() - memory} MiB")
    assert peak_mib() - memory < 300


run(check)
