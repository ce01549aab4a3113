"""Measures the latency of one user while another one floods the cluster, with and without a limit.

    ./x compare tenants [REQUESTS]

Five stores are 1 ms apart. The measured user sends one GET or SET at a time. The other user sends pipelines of 200 SETs on 50 connections.
Its limit is REQUESTS a second on each node (default 200).
As a control, it first sends that rate evenly and without a limit. That row shows what the admitted work itself costs the measured user.
"""
import concurrent.futures
import multiprocessing
import selectors
import sys
import time

import resp
from lab import Lab
from report import table

SECONDS, WARMUP, CONNECTIONS, PIPELINE, VALUE = 8, 2, 50, 200, "x" * 100


def flood(addresses, answered, stop):
    """Keeps a pipeline under way on each connection. It has a process of its own, so that it does not hold up the measuring one."""
    selector, unanswered = selectors.DefaultSelector(), {}
    for n in range(CONNECTIONS):
        client = resp.Connection(addresses[n % len(addresses)])
        client.ask("AUTH", "flood", "word")
        selector.register(client.socket, selectors.EVENT_READ, b"".join(resp.encode("SET", f"flood:{n}:{key}", VALUE) for key in range(PIPELINE)))
        client.socket.sendall(resp.encode("SELECT", 1))
        unanswered[client.socket] = 1
    while not stop.is_set():
        for key, _ in selector.select(0.1):
            replies = key.fileobj.recv(1 << 16)
            assert replies and b"-" not in replies, f"the flood is refused: {replies[-200:]}"
            answered.value += replies.count(b"\n")
            unanswered[key.fileobj] -= replies.count(b"\n")
            if not unanswered[key.fileobj]:
                key.fileobj.sendall(key.data)
                unanswered[key.fileobj] = PIPELINE


def polite(addresses, rate, answered, stop):
    """Sends the flood's SETs at even intervals, `rate` a second to each frontend, whether or not the replies have come."""
    clients, selector = [resp.Connection(addresses[n % len(addresses)]) for n in range(CONNECTIONS)], selectors.DefaultSelector()
    for client in clients:
        client.ask("AUTH", "flood", "word")
        client.ask("SELECT", 1)
        selector.register(client.socket, selectors.EVENT_READ)
    sent, began = 0, time.monotonic()
    while not stop.is_set():
        turn, n = divmod(sent, CONNECTIONS)
        clients[n].socket.sendall(resp.encode("SET", f"flood:{n}:{turn % PIPELINE}", VALUE))
        sent += 1
        for key, _ in selector.select(0):
            replies = key.fileobj.recv(1 << 16)
            assert replies and b"-" not in replies, f"the polite user is refused: {replies[-200:]}"
            answered.value += replies.count(b"\n")
        time.sleep(max(0, began + sent / (rate * len(addresses)) - time.monotonic()))


def latencies(address):
    """In milliseconds."""
    found, end = [], time.monotonic() + SECONDS
    with resp.Connection(address) as client:
        while (began := time.monotonic()) < end:
            key = f"key:{len(found) // 2}"
            client.ask(*(("GET", key) if len(found) % 2 else ("SET", key, VALUE)))
            found.append(1000 * (time.monotonic() - began))
            time.sleep(0.005)
    return found


def measure(name, addresses, answered):
    time.sleep(WARMUP)
    before, began = answered.value, time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(len(addresses)) as pool:
        found = sorted(sum(pool.map(latencies, addresses), []))
    return name, found[len(found) // 2], found[len(found) * 99 // 100], (answered.value - before) / (time.monotonic() - began)


if __name__ == "__main__":
    limit, processes = int(sys.argv[1]) if len(sys.argv) > 1 else 200, multiprocessing.get_context("fork")
    answered, stop = processes.RawValue("q"), processes.Event()
    with Lab(rtt_ms=1) as lab:
        cluster = lab.cluster("tenants", flags=["--initial-ranges", 5])
        with resp.Connection(cluster.addresses[0]) as admin:
            admin.ask(*"ACL SETUSER flood on >word ~* +@all".split())
        rows = [measure("alone", cluster.addresses, answered)]
        control = processes.Process(target=polite, args=(cluster.addresses, limit, answered, stop), daemon=True)
        control.start()
        rows.append(measure("beside a polite user at the limit's rate", cluster.addresses, answered))
        assert control.is_alive(), "the polite user has failed"
        stop.set()
        control.join()
        stop.clear()
        cluster.ctl("user", "set", "flood", f"requests={limit}")
        flooder = processes.Process(target=flood, args=(cluster.addresses, answered, stop), daemon=True)
        flooder.start()
        try:
            rows.append(measure("beside the limited flood", cluster.addresses, answered))
            assert flooder.is_alive(), "the limited flood has failed"
            cluster.ctl("user", "set", "flood", "requests=0")
            rows.append(measure("beside the unlimited flood", cluster.addresses, answered))
        finally:
            stop.set()
            flooder.join()
    print(table(["the other user", "p50, ms", "p99, ms", "p99 ÷ alone", "flood, requests a second"],
                [[name, f"{p50:.1f}", f"{p99:.1f}", f"{p99 / rows[0][2]:.2f}", f"{rate:,.0f}"] for name, p50, p99, rate in rows]))
