"""The soak's faults. Each is a function of the cluster and a random generator. It returns what it has done, after it has ended."""
import signal
import time

from clients import TIME_BUDGET
from lab import Failure

# The first stores are never restarted, so that a leak has time to show in them.
STEADY_STORES = 2
RANGES_MIN, RANGES_MAX = 3, 6


def draw(random):
    """An endless sequence of faults. Each kind comes once before any comes again."""
    kinds = [kill, restart, pause, cut_links, transfer_leaders, split, merge, rebuild_replicas]
    while True:
        yield from random.sample(kinds, len(kinds))


def kill(cluster, random):
    victims, seconds = random.sample(cluster.nodes[STEADY_STORES:], random.randint(1, 2)), random.randint(1, 20)
    for store in victims:
        store.kill()
    time.sleep(seconds)
    for store in victims:
        cluster.start(store)
    return f"killed {' and '.join(store.name for store in victims)} for {seconds} s"


def restart(cluster, random):
    store = random.choice(cluster.nodes[STEADY_STORES:])
    store.stop(TIME_BUDGET)
    cluster.start(store)
    return f"restarted {store.name}"


def pause(cluster, random):
    store, seconds = random.choice(cluster.nodes), random.randint(1, 12)
    store.process.send_signal(signal.SIGSTOP)
    time.sleep(seconds)
    store.process.send_signal(signal.SIGCONT)
    return f"paused {store.name} for {seconds} s"


def cut_links(cluster, random):
    links = 0
    for _ in range(10):
        links += random.choice(cluster.nodes).cut()
        time.sleep(random.random())
    return f"cut {links} links"


def transfer_leaders(cluster, random):
    store = random.choice(cluster.nodes)

    def transfer():
        for one in cluster.ranges():
            cluster.ctl("range", "transfer-leader", one["id"], store.name)

    insist(transfer)
    return f"moved all leaders to {store.name}"


def split(cluster, random):
    slot, place = random.randrange(1, 16384), random.random()
    insist(lambda: cluster.ctl("range", "split", "--slot", slot))
    if len(insist(cluster.ranges)) > RANGES_MAX:
        return f"split at slot {slot}, and {merge_at(cluster, place)}"
    return f"split at slot {slot}"


def merge(cluster, random):
    slot, place = random.randrange(1, 16384), random.random()
    if len(insist(cluster.ranges)) <= RANGES_MIN:
        insist(lambda: cluster.ctl("range", "split", "--slot", slot))
    return merge_at(cluster, place)


def rebuild_replicas(cluster, _):
    """Two stores give up their replica of each range, and get it back as a snapshot."""
    for setting, count in (3, 3), ("auto", len(cluster.nodes)):
        insist(lambda: cluster.ctl("config", "set", "replication-factor", setting))
        cluster.wait(f"each range has {count} replicas",
                     lambda: all(len(one["replicas"]) == count for one in insist(cluster.ranges)), TIME_BUDGET)
    return "removed two replicas of each range, and added them again"


def merge_at(cluster, place):
    """Merges the range at a place from 0 to 1 in the list of ranges with its right neighbour."""
    lefts = insist(cluster.ranges)[:-1]
    left = lefts[int(place * len(lefts))]["id"]
    insist(lambda: cluster.ctl("range", "merge", left))
    return f"merged range {left} with the next"


def insist(command):
    """Repeats an administrator's command while the cluster refuses it, as it does when a leader has just moved."""
    deadline = time.monotonic() + TIME_BUDGET
    while True:
        try:
            return command()
        except Failure:
            if time.monotonic() > deadline:
                raise
            time.sleep(1)
