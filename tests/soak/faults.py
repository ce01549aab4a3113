"""The soak's faults. Each is a function of the cluster and a random generator. It returns what it has done, after it has ended."""
import os
import signal
import time

from clients import TIME_BUDGET, until
from lab import Failure

# The first stores are never restarted, so that a leak has time to show in them.
STEADY_STORES = 2
RANGES_MIN, RANGES_MAX = 3, 6
# So many databases have a load.
DATABASES = 6
# The files that a start reads. tests/faults/damaged_files.py damages every kind of file in every way, but without a load.
READ_AT_START = ["log/*.log", "state/db/MANIFEST-*", "state/db/CURRENT", "state/db/*.sst", "STORES"]
BLOCK_BYTES = 4096
# The systemd unit restarts a store after any exit status but this one.
STATUS_WITHOUT_RESTART = 65


def draw(random):
    """An endless sequence of faults. Each kind comes once before any comes again."""
    kinds = [kill, restart, pause, cut_links, transfer_leaders, split, merge, rebuild_replicas, damage_at_rest, damage_in_use]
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
    done, place = split_at(cluster, random.randrange(DATABASES), random.randrange(1, 16384)), random.random()
    return f"{done}, and {merge_at(cluster, place)}" if len(insist(cluster.ranges)) > RANGES_MAX else done


def merge(cluster, random):
    if len(insist(cluster.ranges)) <= RANGES_MIN:
        split(cluster, random)
    return merge_at(cluster, random.random())


def rebuild_replicas(cluster, _):
    """Two stores give up their replica of each range, and get it back as a snapshot."""
    for setting, count in (3, 3), ("auto", len(cluster.nodes)):
        insist(lambda: cluster.ctl("config", "set", "replication-factor", setting))
        cluster.wait(f"each range has {count} replicas", lambda: has_replicas(cluster, count), TIME_BUDGET)
    return "removed two replicas of each range, and added them again"


def damage_at_rest(cluster, random):
    store, pattern, harm = random.choice(cluster.nodes[STEADY_STORES:]), random.choice(READ_AT_START), random.choice([flip_bit, zero_block, cut_short, delete])
    store.kill()
    done = harm(path := largest(store, pattern), random)
    cluster.start(store)
    return f"killed {store.name}, and {done}: {heal(cluster, store, path)}"


def damage_in_use(cluster, random):
    store, harm = random.choice(cluster.nodes[STEADY_STORES:]), random.choice([flip_bit, zero_block])
    # The store must not delete the file meanwhile.
    store.process.send_signal(signal.SIGSTOP)
    os.waitpid(store.process.pid, os.WUNTRACED)
    done = harm(path := largest(store, "state/db/*.sst"), random)
    store.process.send_signal(signal.SIGCONT)
    return f"{done} while {store.name} runs: {heal(cluster, store, path)}"


def largest(store, pattern):
    return max(store.dir.glob(pattern), key=lambda it: it.stat().st_size)


def flip_bit(path, random):
    with open(path, "r+b") as file:
        byte = os.pread(file.fileno(), 1, at := random.randrange(path.stat().st_size))
        os.pwrite(file.fileno(), bytes([byte[0] ^ 1]), at)
    return f"flipped a bit at {at} of {path.name}"


def zero_block(path, random):
    with open(path, "r+b") as file:
        at = random.randrange(0, size := path.stat().st_size, BLOCK_BYTES)
        os.pwrite(file.fileno(), bytes(min(BLOCK_BYTES, size - at)), at)
    return f"zeroed the block at {at} of {path.name}"


def cut_short(path, random):
    os.truncate(path, size := random.randrange(path.stat().st_size))
    return f"cut {path.name} to {size} bytes"


def delete(path, _):
    path.unlink()
    return f"deleted {path.name}"


def heal(cluster, store, path):
    """Waits until a damaged store is sound again. It gets no help but a restart, as systemd would make one.

    A running store can't mend its local records, and asks to be replaced. It is restarted once, since a start replaces it.
    A damaged table file must be gone, because a compaction that meets its bad block would end the store during a later fault.
    """
    began, restarts, before = time.monotonic(), 0, store.log_file.stat().st_size

    def is_healed():
        nonlocal restarts
        if not restarts and b"can't be removed; replace this store" in store.log_file.read_bytes()[before:]:
            store.kill()
        if (status := store.process.poll()) is not None:
            if status == STATUS_WITHOUT_RESTART:
                raise Failure(f"{store.name} has ended for good: {store.log()[-500:]}")
            restarts += 1
            cluster.start(store)
        time.sleep(1)
        return cluster.serves() and is_sound(cluster) and not (path.suffix == ".sst" and path.exists()) and store.process.poll() is None

    until(f"{store.name} is healed", is_healed, 3 * TIME_BUDGET)
    is_replaced = b"joins as a new store" in store.log_file.read_bytes()[before:]
    return f"{'replaced' if is_replaced else 'sound'} after {time.monotonic() - began:.0f} s and {restarts} restarts"


def is_sound(cluster):
    """Whether all replicas are there, and agree. The comparison also reads the blocks that no client reads."""
    try:
        cluster.ctl("range", "check")
        return cluster.is_healthy() and has_replicas(cluster, len(cluster.nodes))
    except Failure:
        return False


def has_replicas(cluster, count):
    return all(len(one["replicas"]) == count for one in insist(cluster.ranges))


def split_at(cluster, database, slot):
    insist(lambda: cluster.ctl("range", "split", "--db", database, "--slot", slot))
    return f"split database {database} at slot {slot}"


def merge_at(cluster, place):
    """Merges the range at a place from 0 to 1 in the list of ranges with its right neighbour."""
    def attempt():
        lefts = cluster.ranges()[:-1]
        cluster.ctl("range", "merge", left := lefts[int(place * len(lefts))]["id"])
        return left

    return f"merged range {insist(attempt)} with the next"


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
