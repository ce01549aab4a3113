"""A load of transactions over several ranges that checks its own history.

Each transaction appends its number to two lists and reads a third, or reads three, by MULTI or by a script. In the end
the lists say in which order the appends took effect, and each read must be a beginning of its list. That orders the
transactions, and so does real time. A cycle in this order means that they were not strictly serializable (Kingsbury and
Alvaro, "Elle", VLDB 2020). Beside that, money moves between accounts, whose sum must always be 0.
"""

import graphlib
import itertools
import random
import threading
import time
from collections import Counter, namedtuple

import redis
from load import REPLY_MAX
from redis.backoff import NoBackoff
from redis.retry import Retry
from typed import until

ACCOUNTS = [f"account:{n}" for n in range(10)]
LISTS = 8  # in use at a time
TURN = 50  # transactions after which a new list replaces the oldest, so that reads stay short
SCRIPT = """
local appends, read = tonumber(ARGV[2]), {}
for i, key in ipairs(KEYS) do
  read[i] = i <= appends and redis.call('RPUSH', key, ARGV[1]) or redis.call('LRANGE', key, 0, -1)
end
return read"""

# `done`: True, False (refused) or None (unknown). `appends`: names of lists. `reads`: contents by the list's name.
Transaction = namedtuple("Transaction", "number began ended done appends reads")


def check(history, lists):
    """Fails unless some order of `history` agrees with real time, and explains all reads and the final `lists`."""
    order = graphlib.TopologicalSorter()
    appended = Counter((number, key) for key, numbers in lists.items() for number in numbers)
    for numbers in lists.values():
        for earlier, later in itertools.pairwise(numbers):
            order.add(later, earlier)
    for one in history:
        found = {appended.pop((one.number, key), 0) for key in one.appends}
        allowed = {0, 1} if one.done is None else {int(one.done)}
        assert len(found) <= 1 and found <= allowed, f"{one} stands in its lists {found} times"
        for key, read in one.reads.items():
            assert read == lists[key][:len(read)], f"{one} has read no beginning of {key}: {lists[key]}"
            order.add(one.number, *read[-1:])
            for unseen in lists[key][len(read):][:1]:
                order.add(unseen, one.number)
    assert not appended, f"nobody has appended {appended}"
    # Moments form a chain. A transaction follows its beginning, and precedes its reply.
    for earlier, later in itertools.pairwise(sorted({at for one in history for at in (one.began, one.ended)})):
        order.add(("at", later), ("at", earlier))
    for one in history:
        order.add(one.number, ("at", one.began))
        if one.done:
            order.add(("at", one.ended), one.number)
    try:
        order.prepare()
    except graphlib.CycleError as cycle:
        raise AssertionError(f"no order explains {[one for one in history if one.number in cycle.args[1]]}") from None


def check_the_checker():
    """The checker must refuse histories that are known to be wrong."""
    write = Transaction(1, 0, 2, True, ["a", "b"], {})
    wrong = {
        "half a write": ([write], {"a": [1], "b": []}),
        "a read of half a write": ([write, Transaction(2, 1, 3, True, [], {"a": [1], "b": []})], {"a": [1], "b": [1]}),
        "a stale read": ([write, Transaction(2, 3, 4, True, [], {"a": []})], {"a": [1], "b": [1]}),
        "write skew": (
            [Transaction(1, 0, 2, True, ["a"], {"b": []}), Transaction(2, 1, 3, True, ["b"], {"a": []})],
            {"a": [1], "b": [2]},
        ),
    }
    for name, case in wrong.items():
        try:
            check(*case)
        except AssertionError:
            continue
        raise AssertionError(f"the checker accepts {name}")


class Transactions:
    """Runs within a `with` block. Afterwards `verdict` fails if the history is wrong."""

    def __init__(self, hosts, seed, threads=6):
        once = Retry(NoBackoff(), 0)
        self.connections = [redis.Redis(h.ip, socket_timeout=REPLY_MAX, socket_connect_timeout=2, retry=once) for h in hosts]
        self.numbers, self.history, self.sums, self.errors = itertools.count(1), [], [], []
        self.ending = threading.Event()
        self.threads = [threading.Thread(target=self._run, args=(random.Random(seed + n),)) for n in range(threads)]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.ending.set()
        for thread in self.threads:
            thread.join()

    def _run(self, draw):
        while not self.ending.wait(0.01):
            try:
                draw.choice([self._lists, self._lists, self._transfer, self._sum])(draw.choice(self.connections), draw)
            except redis.RedisError as error:
                self.errors.append(str(error).split()[0] if type(error) is redis.ResponseError else type(error).__name__)
                self.ending.wait(0.05)

    def _transfer(self, connection, draw):
        (source, target), amount = draw.sample(ACCOUNTS, 2), draw.randint(1, 50)
        connection.pipeline().decrby(source, amount).incrby(target, amount).execute()

    def _sum(self, connection, _=None):
        self.sums.append(sum(int(amount or 0) for amount in connection.mget(ACCOUNTS)))

    def _lists(self, connection, draw):
        number, appends = next(self.numbers), draw.choice([0, 2, 2])
        keys = [f"list:{number // TURN + n}" for n in draw.sample(range(LISTS), 3)]
        began, done, reads = time.monotonic_ns(), None, {}
        try:
            if draw.random() < 0.5:
                replies = connection.eval(SCRIPT, len(keys), *keys, number, appends)
            else:
                multi = connection.pipeline()
                for key in keys[:appends]:
                    multi.rpush(key, number)
                for key in keys[appends:]:
                    multi.lrange(key, 0, -1)
                replies = multi.execute()
            done, reads = True, {key: list(map(int, read)) for key, read in zip(keys[appends:], replies[appends:])}
        except (redis.exceptions.TryAgainError, redis.exceptions.ClusterDownError):
            done = False
            raise
        finally:
            self.history.append(Transaction(number, began, time.monotonic_ns(), done, keys[:appends], reads))

    def _read_all(self):
        keys = {key for one in self.history for key in [*one.appends, *one.reads]}
        try:
            self._sum(self.connections[0])
            return {key: list(map(int, self.connections[0].lrange(key, 0, -1))) for key in keys}
        except redis.RedisError as error:
            raise AssertionError(error) from None

    def verdict(self):
        check_the_checker()
        check(self.history, until("all lists are read", self._read_all))
        assert set(self.sums) == {0}, f"money was made or lost: {Counter(self.sums)}"
        done = sum(bool(one.done) for one in self.history)
        assert done > 0, self.errors
        return f"{done} transactions on lists, {len(self.sums)} sums, errors {dict(Counter(self.errors))}"
