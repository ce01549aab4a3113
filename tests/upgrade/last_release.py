"""Upgrades a cluster of the last release to today's program, as docs/guides/upgrade.md says: last_release.py BINARY RELEASE

Four stores are replaced one after the other under a checked load, and one of them goes back once. While the cluster has both
programs, each of them leads all ranges in turn, and serves the clients of the other. Then all stores run today's program, all go back to the
release, and all are upgraded again. At the end the upgrade is finalized.

All that time the cluster has TLS, a continuous backup, and a cache that evicts. Restore points of each phase are restored and compared.
"""

import itertools
import json
import random
import shlex
import time
import uuid
from pathlib import Path

import botocore.exceptions
import redis

import contents
from cache import LIMIT_BYTES, Cache
from clusters import BINARY, TIME_BUDGET, Clients, index, items, put, run, until, wait_for_table
from contents import SCRATCH, SCRATCH_DB
from secured import NAMES, RELEASE, SecuredCluster, SecuredNode, Upgraded, create_secrets

ACCOUNTS, BALANCE = 6, 100
# A stopping node hands its ranges over. But a busy machine causes elections of its own.
RETRYABLE_REDIS = (redis.ConnectionError, redis.TimeoutError, redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError)
RETRYABLE_DYNAMO = ("InternalServerError", "ServiceUnavailableException", "ThrottlingException", "TransactionInProgressException")
NUMBERS = itertools.count()


class Load:
    """Clients that check each reply. Each request goes to a node chosen at random, and each function has a thread of its own."""

    def __init__(self, nodes):
        self.random = random.Random(1)
        self.redis = [contents.commands(node, SCRATCH_DB, redis.Redis).__self__ for node in nodes]
        self.dynamo = [node.dynamo() for node in nodes]
        self.accounts = [f"account:{n}" for n in range(ACCOUNTS)]
        self.counted, self.counts_sent = 0, 0
        self.pushes_sent, self.pushed, self.popped, self.pops_lost = 0, set(), [], 0
        self.transfer, self.balances = None, dict.fromkeys(range(ACCOUNTS), BALANCE)
        self.transfers = 0
        self.redis[0].mset(dict.fromkeys(self.accounts, BALANCE))
        client = contents.tables(nodes[0])
        client.create_table(TableName=SCRATCH, KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}], BillingMode="PAY_PER_REQUEST",
                            AttributeDefinitions=[{"AttributeName": it, "AttributeType": "N"} for it in ("id", "a")],
                            GlobalSecondaryIndexes=[index("by-a", "a")], StreamSpecification=contents.STREAM)
        self.stream = wait_for_table(client, SCRATCH)["LatestStreamArn"]
        for account in self.balances:
            put(client, SCRATCH, account, BALANCE)
        self.functions = self.count, self.pay_by_multi, self.pay_by_script, self.audit, self.push, self.pop, self.pay_by_items

    def any(self, clients):
        time.sleep(0.1)
        return self.random.choice(clients)

    def connected(self):
        """A client whose node answers. A request to a stopped node has no effect, so it must not excuse a lost or a doubled write."""
        (client := self.any(self.redis)).ping()
        return client

    def count(self):
        """An increment counts once, and a pipelined read sees it."""
        client = self.connected()
        self.counts_sent += 1
        value, seen = client.pipeline(transaction=False).incr("counter").get("counter").execute()
        assert self.counted < value <= int(seen) <= self.counts_sent, (self.counted, value, seen, self.counts_sent)
        self.counted = value

    def pay_by_multi(self):
        payer, payee = self.random.sample(self.accounts, 2)
        self.any(self.redis).pipeline().decrby(payer, 3).incrby(payee, 3).execute()

    def pay_by_script(self):
        script = "redis.call('DECRBY', KEYS[1], 2) return redis.call('INCRBY', KEYS[2], 2)"
        self.any(self.redis).eval(script, 2, *self.random.sample(self.accounts, 2))

    def audit(self):
        balances = self.any(self.redis).mget(self.accounts)
        assert sum(map(int, balances)) == ACCOUNTS * BALANCE, balances

    def push(self):
        self.pushes_sent += 1
        self.any(self.redis).rpush(f"queue:{self.pushes_sent % 3}", self.pushes_sent)
        self.pushed.add(self.pushes_sent)

    def pop(self):
        client = self.connected()
        self.pops_lost += 1
        popped = client.blpop([f"queue:{n}" for n in range(3)], 1)
        self.pops_lost -= 1
        self.popped += [int(popped[1])] if popped else []

    def pay_by_items(self):
        """A transaction is repeated with its token until it is answered, so all balances are known."""
        self.transfer = self.transfer or (str(uuid.uuid4()), self.random.sample(range(ACCOUNTS), 2))
        token, (payer, payee) = self.transfer
        updates = [{"Update": {"TableName": SCRATCH, "Key": {"id": {"N": str(account)}}, "UpdateExpression": "ADD a :n",
                               "ExpressionAttributeValues": {":n": {"N": amount}}}} for account, amount in ((payer, "-1"), (payee, "1"))]
        self.any(self.dynamo).transact_write_items(TransactItems=updates, ClientRequestToken=token)
        self.transfer, self.transfers = None, self.transfers + 1
        self.balances[payer] -= 1
        self.balances[payee] += 1
        item = self.any(self.dynamo).get_item(TableName=SCRATCH, Key={"id": {"N": str(payer)}}, ConsistentRead=True)["Item"]
        assert int(item["a"]["N"]) == self.balances[payer], (item, self.balances)

    def check_end(self, node):
        call, client = contents.commands(node, SCRATCH_DB), contents.tables(node)
        assert self.counted <= int(call("GET", "counter")) <= self.counts_sent
        assert sum(map(int, call("MGET", *self.accounts))) == ACCOUNTS * BALANCE
        jobs = self.popped + [int(job) for n in range(3) for job in call("LRANGE", f"queue:{n}", 0, -1)]
        assert len(jobs) == len(set(jobs)), "a job was delivered twice"
        assert len(self.pushed - set(jobs)) <= self.pops_lost, f"the jobs {self.pushed - set(jobs)} are lost"
        print(f"{self.pops_lost} pops had no reply, and {self.counts_sent - self.counted} increments were not seen")
        while self.transfer:
            self.pay_by_items()
        assert items(client, SCRATCH) == items(client, SCRATCH, IndexName="by-a") == self.balances

        def all_changes():
            changes = contents.changes(node, self.stream).values()
            assert sum(map(len, changes)) == ACCOUNTS + 2 * self.transfers, (sum(map(len, changes)), self.transfers)
            return changes

        for changes in until("the stream has each change once", all_changes):
            assert [old for _, old, _ in changes] == [None] + [new for _, _, new in changes[:-1]], changes


class Point:
    """A restore point that is made now, and the data that it must have."""

    def __init__(self, name, cluster, load, cache, expected):
        self.name, self.expected, self.cache, self.cached = name, expected, cache, dict(cache.latest)
        counted, node = load.counted, cluster.nodes[1]
        until("a restore point is stored", node.redis().save)
        self.time_ms = cluster.ask("backup list --from archive", node.binary)["windows"][-1]["last_ms"]
        self.counts = range(counted, load.counts_sent + 1)

    def check(self, binary):
        """Restores the point with one program, into a new cluster of that program."""
        node = SecuredNode(f"restored{next(NUMBERS)}", binary)
        restored = SecuredCluster([node]).ask(f"restore --users --from archive --at @{self.time_ms / 1000:.3f}", binary)
        assert restored["point_ms"] == self.time_ms, (restored, self.time_ms)
        contents.compare_restored(contents.read(node), self.expected)
        call, client = contents.commands(node, SCRATCH_DB), contents.tables(node)
        assert int(call("GET", "counter")) in self.counts, (call("GET", "counter"), self.counts)
        assert sum(map(int, call("MGET", *call("KEYS", "account:*")))) == ACCOUNTS * BALANCE
        balances = items(client, SCRATCH)
        assert balances == items(client, SCRATCH, IndexName="by-a") and sum(balances.values()) == ACCOUNTS * BALANCE, balances
        self.cache.check_restored(node, self.cached)
        node.stop()
        print(f"{NAMES[binary]} has restored the point {self.name}")


def check_archive(cluster, points, binary):
    """The archive has one timeline since the release began it. One program verifies it, and restores the points."""
    verified = cluster.ask("backup verify --deep --scratch . --from archive", binary)
    assert verified["deep"]["checksums"] and not verified["faults"] and not verified["missing_between"], verified
    assert {window["history"] for window in verified["windows"]} == {1}, verified
    print(f"{NAMES[binary]} has verified {verified['objects']} objects")
    for point in points:
        point.check(binary)


def is_retryable(error):
    if isinstance(error, botocore.exceptions.ClientError):
        return error.response["Error"]["Code"] in RETRYABLE_DYNAMO or "TransactionConflict" in str(error)
    is_cut_off = isinstance(error, (botocore.exceptions.ConnectionError, botocore.exceptions.HTTPClientError, *RETRYABLE_REDIS))
    return is_cut_off and not isinstance(error, redis.AuthenticationError) or "UNKNOWN " in str(error)


def old_replies(node):
    """The replies to old_commands.txt, in a database that is empty before and afterwards."""
    call = contents.commands(node, 5)
    lines = Path(__file__).with_name("old_commands.txt").read_text().splitlines()[1:]
    return {f"{number}: {line}": call(*shlex.split(line)) for number, line in enumerate([*lines, "FLUSHDB"], 2)}


def check_notifications(one, other, key):
    """A client of the other node hears of a write: by a keyspace event, and by an invalidation of its cache."""
    for node in one, other:
        contents.commands(node)("CONFIG", "SET", "notify-keyspace-events", "K$")
    here, there = (contents.commands(node, SCRATCH_DB) for node in (one, other))
    with there.__self__.pubsub() as subscriber:
        subscriber.execute_command("CLIENT", "ID")
        listener = subscriber.parse_response()
        subscriber.subscribe(f"__keyspace@{SCRATCH_DB}__:{key}", "__redis__:invalidate")
        assert [subscriber.get_message(timeout=TIME_BUDGET)["type"] for _ in range(2)] == ["subscribe"] * 2
        assert there("CLIENT", "TRACKING", "ON", "REDIRECT", listener) and there("GET", key) is None
        here("SET", key, 1)
        missing = [b"set", [key.encode()]]
        while missing:
            message = subscriber.get_message(timeout=TIME_BUDGET)
            assert message, f"{other.name} has not heard of {missing}"
            missing = [data for data in missing if data != message["data"]]
    for node in one, other:
        contents.commands(node)("CONFIG", "SET", "notify-keyspace-events", "")


def check_between(one, other):
    """What a client does through one node, a client of the other node sees. These requests are too rare for the load."""
    name = f"{SCRATCH}-{next(NUMBERS)}"
    here, there = (contents.commands(node, SCRATCH_DB) for node in (one, other))
    large = name.encode() * 200_000
    assert here("SET", name, large) and here("RENAME", name, f"{name}-renamed") and there("GETDEL", f"{name}-renamed") == large
    assert here("SADD", f"{name}-a", 1, 2) == 2 and here("SADD", f"{name}-b", 2, 3) == 2
    assert there("SUNIONSTORE", name, f"{name}-a", f"{name}-b") == 3 and here("SORT", name, "DESC") == [b"3", b"2", b"1"]
    assert here("ACL", "SETUSER", name, "on", ">secret", "+ping")
    until("the user is known", lambda: contents.commands(other, username=name, password="secret")("PING"))
    sha = here("SCRIPT", "LOAD", f"return '{name}'")
    assert there("EVALSHA", sha, 0) == name.encode()
    # The script of a tracking client carries its user's rights to the leader.
    with contents.commands(one, SCRATCH_DB, single_connection_client=True).__self__ as tracking:
        assert tracking.execute_command("CLIENT", "TRACKING", "ON")
        assert tracking.execute_command("EVAL", "return redis.call('SCARD', KEYS[1])", 1, name) == 3
    with there.__self__.pubsub() as subscriber:
        subscriber.subscribe(name)
        assert subscriber.get_message(timeout=TIME_BUDGET)["type"] == "subscribe"
        here("PUBLISH", name, "hello")
        assert subscriber.get_message(timeout=TIME_BUDGET)["data"] == b"hello"
    check_notifications(one, other, f"{name}-watched")
    # A cursor is valid on every node.
    cursor, keys = 0, set()
    for node in itertools.cycle([one, other]):
        cursor, page = contents.commands(node)("SCAN", cursor, "COUNT", 5)
        keys.update(page)
        if cursor == b"0":
            break
    assert keys == set(contents.commands(one)("KEYS", "*"))
    assert f"db0:keys={len(keys)},".encode() in contents.commands(one)("INFO", "keyspace")

    # An index is filled by the node that leads range 1.
    here, there = contents.tables(one), contents.tables(other)
    here.create_table(TableName=name, KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}], BillingMode="PAY_PER_REQUEST",
                      AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "N"}])
    wait_for_table(there, name)
    put(there, name, 1, 2)
    here.update_table(TableName=name, AttributeDefinitions=[{"AttributeName": "a", "AttributeType": "N"}],
                      GlobalSecondaryIndexUpdates=[{"Create": index("by-a", "a")}])
    until("the index is filled", lambda: items(there, name, IndexName="by-a") == {1: 2})
    there.delete_table(TableName=name)
    for path in "/cluster", "/metrics", "/partitions/stats":
        until(path, lambda: one.get(path))


def check_mixed(cluster, clients, cache, expected, replies, new, old):
    """Both programs serve, whichever of them leads."""
    for leader in new, old:
        cluster.drop_followers(leader)
        cluster.lead(leader)
        slot = 1000 + next(NUMBERS)
        cluster.order(f"range split --slot {slot}")
        cache.check(clients, leader)
        for one, other in (new, old), (old, new):
            contents.compare(contents.read(one), expected)
            contents.compare(old_replies(one), replies)
            check_between(one, other)
        ranges = cluster.ranges()
        left = next(it for it, right in itertools.pairwise(ranges) if right["id"] == max(it["id"] for it in ranges))
        cluster.order(f"range merge {left['id']}")
        print(f"{leader.name} has led all ranges")
    # The two programs must agree on each one's share of the evictions.
    cluster.lead(new, only=cache.second_range)
    cache.check(clients, new)
    cluster.check_health()


def check_finalize_is_refused(asked, node):
    until(f"{node.name} blocks the upgrade", lambda: f"{node.name} (" in contents.upgrade(asked)["waits_for"])
    assert f"{node.name} (" in asked.ctl("upgrade finalize", 1)


def check_rollback(cluster, clients, cache, keep_point, before, expected):
    """All nodes run today's program. They all go back to the release, and are upgraded again. Returns the data as it is then."""
    n1, n2, joined = *cluster.nodes[:2], SecuredNode("n5", BINARY)
    is_gated = before < max(contents.FILLS)
    cluster.join(joined)
    joined.wait()
    cluster.lead(joined)
    contents.compare(contents.read(joined), expected)
    contents.fill_redis(contents.commands(n1, 4))
    check_between(n1, joined)
    expected = contents.read(n1)
    cluster.lead(n1)
    cache.check(clients, n1)
    if is_gated:
        contents.check_unfinalized(n2, before)
    cluster.check_health()
    upgraded = keep_point("before the rollback", expected)

    # The release replays the log of today's program.
    joined.ctl(f"store can-stop --wait={TIME_BUDGET}s")
    joined.kill()
    if is_gated:
        check_finalize_is_refused(n2, joined)
    cluster.restart(joined, RELEASE)
    for node in cluster.nodes[:-1]:
        cluster.replace(node, RELEASE)
    for leader in joined, n1:
        cluster.lead(leader)
        contents.compare(contents.read(leader), expected)
    check_between(n1, joined)
    contents.change_redis(contents.commands(n2, 4))
    assert contents.commands(n2, 4)("DEL", "expires") == 1
    contents.fill_redis(contents.commands(n2, 6))
    expected = contents.read(n2)
    cache.check(clients, n1)
    cluster.check_health()
    # An administrator who has gone back has only the release.
    check_archive(cluster, [upgraded, keep_point("after the rollback", expected)], RELEASE)

    for node in cluster.nodes:
        cluster.replace(node, BINARY)
    for call in contents.commands(n1, 4), contents.commands(n1, 6):
        assert call("DBSIZE") == len(call("KEYS", "*"))
    assert contents.cluster_version(n1) == before
    return expected


def check():
    create_secrets()
    cluster = Upgraded()
    n1, n2, n3, n4 = cluster.nodes
    # The test places leaders and replicas itself.
    for switch in "leader-balance", "replica-balance", "hot-leader-spread", "slow-store-relief", "range-split", "range-merge":
        cluster.order(f"config set {switch} off")
    for setting in "replication-factor", "placement-replicas":
        cluster.order(f"config set {setting} 3")
    # The load signs with the access key of the nodes' files, and `contents` with one that the cluster stores.
    load, cache, points = Load(cluster.nodes), Cache(cluster), []
    contents.fill(n1)
    before, newest = contents.cluster_version(n1), max(contents.FILLS)
    expected, replies = contents.read_filled(n2), old_replies(n2)

    def keep_point(name, expected):
        points.append(Point(name, cluster, load, cache, expected))
        return points[-1]

    with Clients(*load.functions, cache.use) as clients:
        cluster.lead(n4)
        cache.check(clients, n4)
        keep_point("before the upgrade", expected)
        cluster.replace(n1, BINARY)
        check_mixed(cluster, clients, cache, expected, replies, n1, n4)
        keep_point("that the release has made of both programs", expected)
        for node in n2, n3:
            cluster.replace(node, BINARY)
            clients.wait()
        cluster.lead(n2)
        clients.wait()
        if newest > before:
            check_finalize_is_refused(n1, n4)

        # The release reads what today's program has written, as a follower and as the leader.
        cluster.replace(n2, RELEASE)
        check_mixed(cluster, clients, cache, expected, replies, n3, n2)
        keep_point("that this program has made of both programs", expected)
        if newest > before:
            # Now the release leads the placement driver.
            check_finalize_is_refused(n1, n2)
        for node in n2, n4:
            cluster.replace(node, BINARY)
        expected = check_rollback(cluster, clients, cache, keep_point, before, expected)
        assert before >= 14 or not follower_reads(cluster)
        contents.finalize(n4)
        for node in cluster.nodes:
            until("the cluster version rises", lambda: metric(node, "rangekv_cluster_version") == newest)
        cluster.lead(n4)
        cache.check(clients, n4)
        until("followers serve reads", lambda: [contents.read(n1)] and follower_reads(cluster))
    strange = [repr(error) for error in clients.failed if not is_retryable(error)]
    assert not strange, strange
    load.check_end(n4)
    print(f"cluster version {before}, then {newest}; {sum(clients.done)} checked operations, {len(clients.failed)} retryable errors")
    print(f"the cache has had {cache.written} writes, {cache.hits} hits, and at most {cache.peak_bytes / LIMIT_BYTES:.0%} of its limit")

    for node in cluster.nodes:
        contents.compare(contents.read(node), expected)
    contents.fill(n4, after=before)
    contents.change(n1)
    keep_point("at the end", contents.read(n1))
    # After a new full backup, `verify --deep` replays one point from both this one and the previous one.
    cluster.ask("backup create")
    cluster.check_health()
    check_archive(cluster, points, BINARY)
    if newest > before:
        check_release_is_refused(cluster, n3)


def metric(node, name):
    return sum(sample["value"] for sample in json.loads(node.get("/metrics"))[name]["samples"])


def follower_reads(cluster):
    return sum(metric(node, "rangekv_follower_reads_total") for node in cluster.nodes)


def check_release_is_refused(cluster, node):
    node.stop()
    node.binary = RELEASE
    cluster.start(node)
    assert node.process.wait(TIME_BUDGET) != 0 and "is closed to programs that don't support cluster version" in node.log()
    node.binary = BINARY
    cluster.start(node)
    until("the node is back", lambda: contents.commands(node)("GET", "number") == b"42")


run(check)
