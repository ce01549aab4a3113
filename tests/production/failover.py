"""Applications work through Sentinel and HAProxy while their node is drained, stopped, killed and cut off.

A second cluster has TLS and passwords. A third one only has planned changes. With `plain`, `secure` or `planned` after the binary, only that cluster runs.

With the name of a fault there, such as `lose_power`, each node gets a machine of its own, and more applications run. That needs root. The
script prints for how long each application has stood still: the table in docs/reference/client-settings.md. The applications take their settings from that page.
"""

import base64
import contextlib
import csv
import http.client
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import redis

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "backup"))

import failover_hosts as hosts  # noqa: E402
from clusters import TIME_BUDGET, ROOT, Clients, Cluster, Node, create_table, rangekv, refused, run, until  # noqa: E402
from lab import CA, context, secret  # noqa: E402

# It has another `lab`.
sys.path.append(str(HERE.parent / "acceptance"))

import pages  # noqa: E402

# The environment with Celery and BullMQ is beside this one.
PYTHON = [Path(sys.prefix).parent / "applications/bin/python3", "-B", HERE / "failover_app.py"]
PHP = ["php", "-d", f"openssl.cafile={CA}", HERE / "failover_app.php"]
RUBY = HERE / "failover_app.rb"
PAUSE_S = 0.1


class Application:
    """A producer and a worker. The number of their database tells their connections from all others.

    They run the blocks of docs/reference/client-settings.md that have the `words`.
    """

    backlog_max = 4

    def __init__(self, name, db, words, producer, worker):
        self.name, self.db, self.commands, self.processes = name, db, {"produce": producer, "work": worker}, {}
        self.code = "\n".join(pages.find("docs/reference/client-settings.md", it).text for it in words)

    def start(self, site):
        self.site, self.granted, self.paced = site, 0, time.monotonic()
        for role in self.commands:
            Path(f"{self.name}-{role}.txt").write_text("")
            self.spawn(role)

    def spawn(self, role):
        site = self.site
        settings = {"nodes": site.sentinels, "proxy": (site.proxy.host, site.proxy.ports["Redis"]), "db": self.db, "code": self.code,
                    "password": site.password, "ca": site.password and CA}
        environment = os.environ | {"FAILOVER": json.dumps(settings), "REPORT": f"{self.name}-{role}.txt"}
        with open(f"{self.name}-{role}.log", "w") as log:
            self.processes[role] = subprocess.Popen(self.commands[role], stdin=subprocess.PIPE, stdout=log, stderr=log, env=environment,
                                                    bufsize=0, start_new_session=True)

    def supervise(self):
        """Celery's worker can crash when it closes a broken channel for the second time, with any server. No other exit is right."""
        if self.processes["work"].poll() is not None:
            assert "object has no attribute 'hostname'" in Path(f"{self.name}-work.log").read_text(), f"the worker of {self.name} has exited"
            print(f"the worker of {self.name} has crashed, and is started again")
            self.spawn("work")

    def pace(self):
        """Lets the producer add a job, unless the worker is behind. So a slow machine builds up no backlog."""
        acknowledged, done = self.reported("produce"), max(self.reported("work"), default=0)
        # The newest jobs may be those that a dead connection holds.
        is_near = sum(number > done for number in acknowledged) < self.backlog_max or time.monotonic() > self.paced + 5
        if self.granted < len(acknowledged) and is_near:
            self.paced = time.monotonic()
            self.granted += self.processes["produce"].stdin.write(b"\n")

    def end(self):
        for process in self.processes.values():
            # Celery's worker has children.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def reported(self, role):
        return {int(line) for line in Path(f"{self.name}-{role}.txt").read_text().split("\n")[:-1]}

    def newest(self):
        return max(self.reported("produce"), default=0)

    def wait_for_job_after(self, number):
        until(f"{self.name} does a new job", lambda: max(self.reported("work"), default=0) > number + 1)

    def check(self, _fault, acknowledged):
        """The worker has done a later job than those that are `acknowledged`."""
        until(f"{self.name} does all acknowledged jobs", lambda: acknowledged <= self.reported("work"))
        return f"{self.name} {len(acknowledged)}"


class Popping(Application):
    """Its worker takes jobs with BRPOP. A job is gone if the reply to that does not arrive, with any server.

    So the producer adds each job to a second queue without a worker, and that queue must be complete.
    """

    def __init__(self, *arguments, unread, number_of, lost_by_closing):
        super().__init__(*arguments)
        self.unread, self.number_of, self.lost_by_closing, self.lost_max = unread, number_of, lost_by_closing, 0

    def check(self, fault, acknowledged):
        # A worker has one pop under way. While no node answers, it may give up on some more.
        self.lost_max += {kill: 1, lose_power: 1, cut_off: 3, freeze: 3, isolate: 3, hang_disk: 3}.get(fault, self.lost_by_closing)
        client = self.site.redis(self.site.nodes[0], db=self.db)
        stored = {self.number_of(json.loads(job)) for job in until("a queue is read", lambda: client.lrange(self.unread, 0, -1))}
        assert acknowledged <= stored, (self.name, acknowledged - stored)

        def lost():
            # Celery delivers the jobs in `unacked` again after its visibility timeout.
            held = {self.number_of(json.loads(job)[0]) for job in client.hvals("unacked")}
            return acknowledged - held - self.reported("work")

        def few_are_lost():
            assert len(missing := lost()) <= self.lost_max, sorted(missing)
            return True

        until(f"{self.name} does the acknowledged jobs", few_are_lost)
        return f"{self.name} {len(acknowledged)} ({len(lost())} popped and not done)"


class Subscribing(Application):
    """Its jobs are messages, which are lost while the subscriber is away."""

    backlog_max = float("inf")

    def check(self, _fault, acknowledged):
        return f"{self.name} {len(acknowledged)} ({len(acknowledged - self.reported('work'))} missed)"


def applications(on_hosts):
    def python(name, flags=""):
        return [[*PYTHON, name, role, *flags.split()] for role in ("produce", "work")]

    def celery(name, db, words):
        flags = pages.span("docs/reference/client-settings.md", "--without-mingle")
        # Celery writes a popped job to `unacked` before it works on it, and drops the job if that connection is closed.
        return Popping(name, db, words, *python("Celery", flags), unread="unread", lost_by_closing=1,
                       number_of=lambda job: json.loads(base64.b64decode(job["body"]))[0][0])

    sentinel, proxy, cluster, loop = "redis.Sentinel(", "redis.Redis(", "redis.RedisCluster(", "def messages("
    usual = [
        Application("redis-py", 1, [sentinel], *python("queue")),
        # On hosts, a pause must come from the fault, and not from scripts that wait for each other across ranges.
        Application("BullMQ", 2, ["worker_options"], *python("BullMQ", "{bull}" if on_hosts else "")),
        Application("phpredis", 3, ["RedisSentinel"], [*PHP, "produce"], [*PHP, "work"]),
        celery("Celery", 4, ["master_name"]),
        Popping("Sidekiq", 5, ["redis://mymaster/#{DB}"], ["ruby", RUBY], ["sidekiq", "--require", RUBY, "--concurrency", "1"],
                unread="queue:unread", lost_by_closing=0, number_of=lambda job: job["args"][0]),
    ]
    more = [
        Subscribing("subscriber", 6, [sentinel, loop], *python("subscriber")),
        Application("redis-py-haproxy", 7, [proxy], *python("queue")),
        Subscribing("subscriber-haproxy", 8, [proxy, loop], *python("subscriber")),
        celery("Celery-haproxy", 11, ['broker_url=f"redis:']),
        Application("redis-py-cluster", 9, [cluster], *python("queue")),
        Subscribing("subscriber-cluster", 10, [cluster, loop], *python("subscriber")),
    ]
    return usual + more if on_hosts else usual


class Pauses:
    """The longest time for which each client has made no progress, in seconds."""

    def __init__(self):
        self.last, self.longest = {}, {}

    def note(self, name, role, count):
        now = time.monotonic()
        before, since = self.last.setdefault((name, role), (count, now))
        self.longest[name] = max(self.longest.get(name, 0), now - since)
        if count != before:
            self.last[name, role] = count, now

    def take(self):
        """Describes the pauses since the last call."""
        longest, self.longest = self.longest, dict.fromkeys(self.longest, 0)
        return ", ".join(f"{name} {seconds:.1f}" for name, seconds in longest.items())


class Site(Cluster):
    """A cluster, with or without `--secure`, and its clients' settings."""

    def __init__(self, name, size, is_secure, ranges=None):
        self.proxy, self.is_secure = Node(f"{name}-haproxy"), is_secure
        self.password, self.login = None, {}
        super().__init__(name, size, "--secure certs --open health" if is_secure else "", ranges)
        self.sentinels = [(node.host, node.ports["Redis"]) for node in self.nodes]

    def bootstrap(self, flags=""):
        if self.is_secure:
            rangekv("cert create-ca certs")
            rangekv("cert create-token certs shop --role kv")
            for node in [*self.nodes, self.proxy]:
                rangekv(f"cert create-node certs {node.name} {node.host} {self.proxy.host}")
            self.password = secret("redis-password")
            self.login = {"password": self.password, "ssl": True, "ssl_ca_certs": CA}
        super().bootstrap(flags)

    def redis(self, node, **options):
        no_retry = redis.retry.Retry(redis.backoff.NoBackoff(), 0)
        return redis.Redis(node.host, node.ports["Redis"], socket_timeout=30, retry=no_retry, **self.login | options)

    def wait_until_whole(self):
        for node in self.nodes:
            until(f"{node.name} is ready", lambda: is_ready(node) and self.redis(node).exists(*range(16)) == 0)

    def master(self, sentinel, name="mymaster"):
        """The node that `sentinel` names, or None."""
        address = self.redis(sentinel).sentinel_get_master_addr_by_name(name, return_responses=True)
        return address and next(node for node in self.nodes if node.host.encode() == address[0] and node.ports["Redis"] == int(address[1]))

    def databases_at(self, node):
        """A cluster client has its number as its name."""
        return {int(it["name"] if it["name"].isdigit() else it["db"]) for it in self.redis(node).client_list()} - {0}

    def clients_called(self, name):
        return [it for node in self.nodes for it in self.redis(node).client_list() if it["name"] == name]

    def end(self):
        for node in [*self.nodes, self.proxy]:
            node.process.kill()


class Hosts(Site):
    """Each node has a network namespace."""

    def __init__(self, name, size, with_slowsync):
        self.wrapper = [sys.executable, ROOT / "tests/launcher/slowsync.py", 0] if with_slowsync else []
        super().__init__(name, size, is_secure=False)

    def bootstrap(self, flags=""):
        for number, node in enumerate(self.nodes):
            hosts.place(node, number)
            node.wrapper += self.wrapper
        self.endpoints = ",".join(node.address() for node in self.nodes)
        super().bootstrap(flags)


def subscriber(node):
    connection = node.connect("Redis")
    connection.sendall(b"SUBSCRIBE news\r\n")
    assert connection.recv(100).endswith(b":1\r\n")
    return connection


def is_ready(node):
    return node.http("status", "GET /ready?strict=1")[0] == 200


class Proxy:
    """HAProxy with the configuration in deploy/, and a writer for each of its ports. The writers repeat no request."""

    def __init__(self, site):
        self.site, self.node, self.tls = site, site.proxy, site.password and context()
        text = (ROOT / "deploy/haproxy/haproxy.cfg").read_text()
        for port, frontend in {8080: "status", 8000: "DynamoDB", 9080: "key-value", 6379: "Redis"}.items():
            text = text.replace(f"bind :{port}", f"bind {self.node.address(frontend)}")
            for n, node in enumerate(site.nodes):
                text = text.replace(f"10.0.0.{11 + n}:{port}", node.address(frontend))
        Path("haproxy.cfg").write_text(re.sub(r".*10\.0\.0\..*\n", "", text) + f"global\n    stats socket unix@{self.node.name}.sock level admin\n")
        environment = {}
        if self.tls:
            Path("proxy.pem").write_text("\n".join(secret(f"node.{self.node.name}.{it}") for it in ("crt", "key")) + "\n")
            environment = {"RANGEKV_CA": CA, "RANGEKV_PROXY_PEM": "proxy.pem"}
        self.node.binary = shutil.which("haproxy") or "/usr/sbin/haproxy"
        self.node.run("-db -f haproxy.cfg", **environment)
        self.wait_until_it_uses(site.nodes)
        secure = bool(self.tls)
        self.dynamo, self.redis = self.node.dynamo(tls=secure, key=secure), site.redis(self.node)
        self.retrying_client = self.node.dynamo(tls=secure, key=secure, attempts=8)
        create_table(self.retrying_client, "orders")
        self.numbers, self.items, self.keys, self.counters = itertools.count(), set(), set(), set()

    def ask(self, command):
        with socket.socket(socket.AF_UNIX) as stats:
            stats.connect(f"{self.node.name}.sock")
            stats.sendall(f"{command}\n".encode())
            return stats.makefile().read()

    @contextlib.contextmanager
    def preferring(self, node):
        """Meanwhile, all new connections to the Redis port go to `node`."""
        def weigh_others(weight):
            for n, other in enumerate(self.site.nodes):
                assert other is node or not self.ask(f"set weight redis/n{n + 1} {weight}").strip()

        weigh_others(0)
        yield
        weigh_others(1)

    def wait_until_it_uses(self, nodes):
        def in_use():
            rows = csv.DictReader(self.ask("show stat").splitlines())
            return {(row["# pxname"], row["svname"]) for row in rows if row["status"].startswith("UP") and row["svname"] != "BACKEND"}

        expected = set(itertools.product(["stores", "answering", "dynamodb", "kv", "redis"], [f"n{self.site.nodes.index(it) + 1}" for it in nodes]))
        until(f"HAProxy uses {[node.name for node in nodes]}", lambda: in_use() == expected)

    def add_item(self):
        time.sleep(PAUSE_S)
        n = next(self.numbers)
        self.dynamo.update_item(TableName="orders", Key={"id": {"N": str(n)}}, UpdateExpression="ADD a :one",
                                ExpressionAttributeValues={":one": {"N": "1"}})
        self.items.add(n)

    def set_key(self):
        time.sleep(PAUSE_S)
        key, token = f"kv:{next(self.numbers)}", self.tls and secret("token.kv.shop")
        try:
            status, _ = self.node.http("key-value", "POST /kv/set", self.tls, token, {"key": key, "value": "1"})
        except (OSError, http.client.HTTPException) as error:
            status = error
        if status != 200:
            raise redis.ConnectionError(f"/kv/set: {status}")
        self.keys.add(key)

    def increment(self):
        time.sleep(PAUSE_S)
        key = f"counter:{next(self.numbers)}"
        self.redis.incr(key)
        self.counters.add(key)

    def check(self):
        """Each acknowledged write is there, and no request was carried out twice."""
        pages = self.retrying_client.get_paginator("scan").paginate(TableName="orders", ConsistentRead=True)
        found = {int(item["id"]["N"]): item["a"]["N"] for page in pages for item in page["Items"]}
        assert self.items <= set(found) and set(found.values()) == {"1"}, (self.items - set(found), found)
        assert set(until("the keys are read", lambda: self.redis.mget(self.keys | self.counters))) == {b"1"}
        return f"DynamoDB {len(self.items)}, /kv {len(self.keys)}, Redis through HAProxy {len(self.counters)}"


def drain(site, proxy, node):
    others = [it for it in site.nodes if it is not node]
    site.ask(f"ctl store drain {node.name}")
    proxy.wait_until_it_uses(others)
    until("no sentinel names the drained node", lambda: all(site.master(it) in others for it in site.nodes))
    until("the applications leave the drained node", lambda: not site.databases_at(node))
    assert node.http("status", "GET /ready")[0] == 200
    yield
    site.ask(f"ctl store drain {node.name} --undo")


def stop(site, proxy, node):
    node.stop()
    proxy.wait_until_it_uses([it for it in site.nodes if it is not node])
    yield
    site.start(node)


def kill(site, proxy, node):
    node.kill()
    proxy.wait_until_it_uses([it for it in site.nodes if it is not node])
    yield
    site.start(node)


def cut_off(site, proxy, node):
    """Pauses all other nodes. The applications have nowhere to go until these resume."""
    others, idle = [it for it in site.nodes if it is not node], node.connect("Redis")
    idle.sendall(b"PING\r\n")
    assert idle.recv(100) == b"+PONG\r\n"
    for other in others:
        other.process.send_signal(signal.SIGSTOP)
    assert idle.recv(100) == b"", "the node closes its connections"
    assert subscriber(node).recv(100) == b"", "and then those of new subscribers"
    assert site.master(node) is None and not is_ready(node)
    refused("cut off", site.redis(node).execute_command, "CLUSTER", "SLOTS")
    refused("NOQUORUM", site.redis(node).sentinel_ckquorum, "mymaster")
    refused("MasterNotFound", redis.Sentinel([(node.host, node.ports["Redis"])]).discover_master, "mymaster")
    proxy.wait_until_it_uses([])
    for other in others:
        other.process.send_signal(signal.SIGCONT)
    yield


def lose_power(site, proxy, node):
    hosts.drop_packets(node)
    node.kill()
    yield
    hosts.reboot(node)
    site.start(node)


def freeze(site, proxy, node):
    """The node's kernel still accepts connections, and acknowledges all packets."""
    node.process.send_signal(signal.SIGSTOP)
    yield
    node.process.send_signal(signal.SIGCONT)


def isolate(site, proxy, node):
    """Only the clients still reach the node."""
    hosts.drop_packets(node, but_of_clients=True)
    yield
    hosts.pass_packets(node)


def hang_disk(site, proxy, node):
    """The node's process is slowsync.py, without which no sync of its child begins."""
    yield from freeze(site, proxy, node)
    # A store ends itself if its disk hangs for long.
    until("the node is ready, or has ended", lambda: node.process.poll() is not None or is_ready(node))
    if node.process.poll() is not None:
        site.start(node)


def check_load(site, faults, proxy, while_starting=contextlib.nullcontext()):
    """Does each fault to the node with the most applications. `kill`, and each fault on hosts, is repeated until it has hit all of them."""
    on_hosts, pauses = isinstance(site, Hosts), Pauses()
    apps = applications(on_hosts)

    def pace():
        time.sleep(PAUSE_S)
        for app in apps:
            app.supervise()
            app.pace()
            for role in app.processes:
                pauses.note(app.name, role, len(app.reported(role)))
        for name, written in {"boto3": proxy.items, "/kv": proxy.keys}.items():
            pauses.note(name, "write", len(written))

    def all_go_on():
        for app, newest in [(app, app.newest()) for app in apps]:
            app.wait_for_job_after(newest)
        writers.wait(2)

    with contextlib.ExitStack() as running:
        for app in apps:
            running.callback(app.end)
        with while_starting:
            for app in apps:
                app.start(site)
            writers = running.enter_context(Clients(pace, proxy.add_item, proxy.set_key, proxy.increment))
            all_go_on()
        for fault in faults:
            spared = {app.db for app in apps}
            while spared:
                used = until("the applications are connected",
                             lambda: [(it, hit) for it in site.nodes if (hit := site.databases_at(it) & spared)])
                node, hit = max(used, key=lambda pair: len(pair[1]))
                spared = spared - hit if fault is kill or on_hosts else None
                pauses.take()
                with contextlib.contextmanager(fault)(site, proxy, node):
                    # The first round may end before a client has met the fault.
                    for _ in range(1 + on_hosts):
                        all_go_on()
                    print(f"{fault.__name__} {node.name}: seconds of standstill: {pauses.take()}")
                site.wait_until_whole()
                proxy.wait_until_it_uses(site.nodes)
                acknowledged = [app.reported("produce") for app in apps]
                all_go_on()
                done = ", ".join(app.check(fault, jobs) for app, jobs in zip(apps, acknowledged))
                print(f"  at its return: {pauses.take()}\n  jobs: {done}")
    print(f"Writes: {proxy.check()}; {len(writers.failed)} failed")


def check_answers(site):
    first = site.nodes[0]
    for protocol in 2, 3:
        client = site.redis(first, protocol=protocol)
        master = client.sentinel_master("mymaster", return_responses=True)
        assert master["is_master"] and master["num-other-sentinels"] == len(site.nodes) - 1, master
        assert len(client.sentinel_sentinels("mymaster", return_responses=True)) == len(site.nodes) - 1
        assert client.sentinel_get_master_addr_by_name("other", return_responses=True) is None
        refused("No such master with that name", client.sentinel_master, "other")
        sentinels = redis.Sentinel(site.sentinels, sentinel_kwargs=site.login | {"protocol": protocol}, protocol=protocol, **site.login)
        until("a write", lambda: sentinels.master_for("mymaster").set("protocol", protocol))
        assert until("a read", lambda: sentinels.slave_for("mymaster").get("protocol")) == b"%d" % protocol
        refused("MasterNotFound", sentinels.discover_master, "other")
    client.config_set("sentinel-master-name", "mymaster,other")
    another = redis.Sentinel(site.sentinels[-1:], sentinel_kwargs=site.login)
    until("another node knows the new name", lambda: another.discover_master("other"))
    client.config_set("sentinel-master-name", "mymaster")


def check_announcement(site):
    """A node that has named the stopped master announces its successor."""
    def named_by_another():
        return next(((it, master) for it in site.nodes if (master := site.master(it)) not in (it, None)), None)

    with contextlib.ExitStack() as held:
        subscribers = {node: held.enter_context(site.redis(node).pubsub()) for node in site.nodes}
        for subscriber in subscribers.values():
            subscriber.subscribe("+switch-master")
            until("the subscription", lambda: subscriber.get_message(timeout=1))
        sentinel, old = until("a master", named_by_another)
        words = ["mymaster", old.host, str(old.ports["Redis"])]
        site.redis(sentinel).eval("redis.call('publish', '+switch-master', ARGV[1])", 0, " ".join([*words, "forged", "1"]))
        old.stop()
        new = until("+switch-master", lambda: (it := subscribers[sentinel].get_message(timeout=1))
                    and (said := it["data"].decode().split())[:3] == words and (said[3], int(said[4])))
    assert new in site.sentinels and new[0] != old.host, new
    site.start(old)
    site.wait_until_whole()


def check_names(site):
    """Names are spread over the nodes. When a node stops, only its names move."""
    names, sentinel = [f"app{n}" for n in range(12)], site.nodes[0]
    client = site.redis(sentinel)

    def masters(node):
        return {name: site.master(node, name) for name in names}

    def agreed():
        first, *others = map(masters, site.nodes)
        return all(first.values()) and len(set(first.values())) > 1 and all(it == first for it in others) and first

    client.config_set("sentinel-master-name", ",".join(names))
    until("all sentinels name the same masters", agreed)
    with client.pubsub() as subscriber:
        subscriber.subscribe("+switch-master")
        until("the subscription", lambda: subscriber.get_message(timeout=1))
        while subscriber.get_message(timeout=1):
            pass
        before = masters(sentinel)
        for name, master in before.items():
            assert client.sentinel_master(name, return_responses=True)["ip"] == master.host
            replicas = client.sentinel_slaves(name)
            expected = [it for it in site.nodes if it not in before.values()] or [it for it in site.nodes if it is not master]
            assert {(it["ip"], it["master-host"]) for it in replicas} == {(it.host, master.host) for it in expected}
        old = next(it for it in before.values() if it is not sentinel)
        old.stop()
        moved, announced = {name for name in names if before[name] is old}, set()
        while announced < moved:
            announced.add(until("+switch-master", lambda: subscriber.get_message(timeout=1))["data"].decode().split()[0])
        assert announced == moved == {name for name, it in masters(sentinel).items() if it is not before[name]}, (announced, moved)
    site.start(old)
    site.wait_until_whole()
    client.config_set("sentinel-master-name", "mymaster")
    until("all nodes know the usual name", lambda: all(map(site.master, site.nodes)))


class Resending:
    """Fails over as go-redis does: it cuts all connections when a sentinel names another master, and sends unanswered commands again."""

    def __init__(self, site):
        self.site, self.lock, self.local = site, threading.Lock(), threading.local()
        self.sentinel, self.master, self.sockets, self.switches = site.nodes[0], None, [], 0
        self.subscriber, self.acknowledged = None, itertools.count()

    def learn(self, address):
        with self.lock:
            if address != self.master:
                self.master, self.switches = address, self.switches + 1
                for connection in self.sockets:
                    with contextlib.suppress(OSError):
                        connection.shutdown(socket.SHUT_RDWR)
                self.sockets.clear()

    def listen(self):
        """Follows one sentinel. It also asks, as the client does for each new connection."""
        try:
            if not self.subscriber:
                self.subscriber = self.site.redis(self.sentinel).pubsub(ignore_subscribe_messages=True)
                self.subscriber.subscribe("+switch-master")
            if message := self.subscriber.get_message(timeout=0.1):
                words = message["data"].decode().split()
                self.learn((words[3], int(words[4])))
            elif master := self.site.master(self.sentinel):
                self.learn((master.host, master.ports["Redis"]))
        except redis.ConnectionError:
            nodes = self.site.nodes
            self.sentinel, self.subscriber = nodes[(nodes.index(self.sentinel) + 1) % len(nodes)], None

    def increment(self):
        while True:
            with contextlib.suppress(OSError):
                with self.lock:
                    if getattr(self.local, "socket", None) not in self.sockets:
                        self.local.socket = socket.create_connection(self.master)
                        self.sockets.append(self.local.socket)
                self.local.socket.sendall(b"INCR resent\r\n")
                if reply := self.local.socket.recv(200):
                    assert reply.startswith(b":"), reply
                    return next(self.acknowledged)
            self.local.socket = None
            time.sleep(0.01)


def check_planned_changes():
    """Transfers of the leader and restarts of the master run no write twice, and fail no request through HAProxy."""
    site = Site("p", 3, is_secure=False, ranges=1)
    proxy, client = Proxy(site), Resending(site)
    [data] = [it["id"] for it in site.ask("ctl range list") if it["id"] != 1]

    def put_item():
        proxy.dynamo.put_item(TableName="orders", Item={"id": {"N": "0"}})

    def master():
        return next(it for it in site.nodes if it.host == client.master[0])

    first = until("a master", lambda: site.master(site.nodes[0]))
    client.sentinel = next(it for it in site.nodes if it is not first)
    with Clients(client.listen) as listener:
        listener.wait(15)
        with Clients(put_item, put_item, *[client.increment] * 4) as writers:
            switches = client.switches
            # The last leader is not the master, and would be a better one.
            for node in sorted(site.nodes, key=lambda it: it is not master()):
                until("a transfer", lambda: site.ask(f"ctl range transfer-leader {data} {node.name}") or True)
                listener.wait(25)
            assert client.switches == switches, "a healthy master was replaced"
            for choose in (lambda: client.sentinel), master, master:
                node = choose()
                site.ask(f"ctl store can-stop {node.name} --wait=2m")
                node.stop()
                writers.wait()
                site.start(node)
                site.wait_until_whole()
                proxy.wait_until_it_uses(site.nodes)
            assert client.switches > switches
    assert not writers.failed, writers.failed
    stored, acknowledged = int(site.redis(site.nodes[0]).get("resent")), next(client.acknowledged)
    assert stored == acknowledged, (stored, acknowledged)
    print(f"Planned changes: {writers.done} requests, none failed or run twice")
    site.end()


def check_plain():
    site = Site("n", 4, is_secure=False)
    check_answers(site)
    check_names(site)
    check_load(site, [drain, stop, kill, cut_off], Proxy(site))
    site.end()


def check_secure():
    site = Site("s", 3, is_secure=True)
    check_answers(site)
    for password in None, "wrong":
        refused("AuthenticationError", site.redis(site.nodes[0], password=password).sentinel_masters)
    site.redis(site.nodes[0]).execute_command("ACL SETUSER finder on >hunter2 +sentinel")
    until("a user who may only ask", lambda: site.redis(site.nodes[1], username="finder", password="hunter2").sentinel_masters())
    check_announcement(site)
    check_load(site, [kill], Proxy(site))
    site.end()


def blocked_client(site, node, key, source=None):
    """A connection to a node or to HAProxy, which waits for `key` for ever."""
    connection = socket.create_connection((node.host, node.ports["Redis"]), TIME_BUDGET, source and (source, 0))
    connection.sendall(f"CLIENT SETNAME {key}\r\nBLPOP {key} 0\r\n".encode())
    assert connection.recv(100) == b"+OK\r\n"
    until("the client is blocked", lambda: any("b" in it["flags"] for it in site.clients_called(key)))
    return connection


def check_waiting_clients(site):
    """A node that is cut off sends subscribers and blocked clients away, although nobody has sent SENTINEL. Others may stay."""
    node = site.nodes[-1]
    blocked, listening, idle = blocked_client(site, node, "nothing"), subscriber(node), node.connect("Redis")
    with contextlib.contextmanager(isolate)(site, None, node):
        assert (blocked.makefile("rb").read(), listening.recv(100)) == (b"*-1\r\n", b"")
        idle.sendall(b"PING\r\n")
        assert idle.recv(100) == b"+PONG\r\n"
    site.wait_until_whole()


@contextlib.contextmanager
def vanished_clients(site, proxy, node):
    """The machine of two blocked clients of `node` loses its power. They are given up, and take no job after that."""
    with proxy.preferring(node):
        connections = {key: blocked_client(site, at, key, hosts.VANISHING) for key, at in {"direct": node, "proxied": proxy.node}.items()}
    hosts.vanish()
    yield
    for key in connections:
        until(f"the {key} client is given up", lambda: not site.clients_called(key))
        assert site.redis(node).rpush(key, "job") == 1 and site.redis(node).blpop(key, 1)


def take_over(client):
    """Makes the client's node lead all ranges. It may do so already, if it has won all elections at the start."""
    try:
        return client.execute_command("CLUSTER", "FAILOVER")
    except redis.ResponseError as error:
        assert "this store leads all ranges" in str(error), str(error)
        return True


def check_on_hosts(fault):
    """The worst case: the node that fails leads all ranges, has all connections of HAProxy's Redis port, and is the first in each list."""
    site = Hosts("h", 3, with_slowsync=fault is hang_disk)
    if fault is isolate:
        check_waiting_clients(site)
    for scheduler in "leader-balance", "slow-store-relief":
        site.ask(f"ctl config set {scheduler} off")
    victim = until("a master", lambda: site.master(site.nodes[0]))
    until("the master leads all ranges", lambda: take_over(site.redis(victim)))
    site.sentinels.sort(key=lambda it: it[0] != victim.host)
    proxy = Proxy(site)
    with vanished_clients(site, proxy, next(it for it in site.nodes if it is not victim)):
        check_load(site, [fault], proxy, proxy.preferring(victim))


CHECKS = {"plain": check_plain, "secure": check_secure, "planned": check_planned_changes}
FAULTS = {fault.__name__: fault for fault in (stop, kill, lose_power, freeze, isolate, hang_disk)}
if len(sys.argv) == 3 and sys.argv[2] in FAULTS:
    hosts.enter()
    run(lambda: check_on_hosts(FAULTS[sys.argv[2]]))
else:
    run(lambda: [CHECKS[name]() for name in sys.argv[2:] or CHECKS])
