"""BullMQ and Celery keep every job while stores are killed and paused, links break, and ranges are split and merged.

Usage: under_faults.py RANGEKV ROUNDS GRPC_ADDRESS,… REDIS_ADDRESS,…

tests/process/faults/queues.rs runs this against five stores. To have a fault made, the script prints a line that begins
with `DO`, and waits for the answer.

The clients use the first two stores as gateways, which are never killed or paused. A library that loses its connection
sends its command again, and would add a job twice on Redis too. Before each fault, one of the other stores becomes the
sequencer of conflicting transactions: the leader of the last range.

queue_clients.py has the clients, and says what they check.
"""

import json
import os
import random
import subprocess
import sys
import time

from queue_clients import TIME_BUDGET, Bullmq, Celery

RANGEKV, ROUNDS, ENDPOINTS, ADDRESSES = sys.argv[1:] if len(sys.argv) == 5 else sys.exit(__doc__)
SAFE_STORES = 2
# Each queue finishes this many jobs after each step.
JOBS_PER_STEP = 6
# The first round cuts the sequencer's range. Later rounds cut anywhere.
FIRST_CUT = 16_000
random.seed(int(os.environ.get("RANGEKV_FIRST_SEED", 1)))


class Refused(Exception):
    """`rangekv ctl` has failed, or the cluster is not yet in the state that a step needs."""


def main():
    repeat(lambda: ctl("config", "set", "replica-balance", "off"))
    addresses = ADDRESSES.split(",")[:SAFE_STORES]
    queues, began = [Bullmq(addresses), Celery(addresses)], time.monotonic()

    def after(step):
        goals = [len(queue.done) + JOBS_PER_STEP for queue in queues]
        for queue, goal in zip(queues, goals):
            queue.wait(f"jobs after {step}", lambda: len(queue.done) >= goal)
        print(f"{time.monotonic() - began:5.1f} s: jobs go on after {step}", flush=True)

    after("the start")
    for number in range(int(ROUNDS)):
        for fault, remedy in (("KILL", "START"), ("PAUSE", "RESUME")):
            sequencer = repeat(move_sequencer)
            after("a new sequencer")
            # Every third round hits any store that has no clients.
            victim = random.randrange(SAFE_STORES, len(ADDRESSES.split(","))) if number % 3 == 2 else sequencer
            do(fault, victim)
            after(fault)
            do(remedy, victim)
        # The requests of the gateways break on their way to the sequencer, and then the requests of the sequencer and of the leaders.
        for store in (repeat(move_sequencer), *range(SAFE_STORES)):
            do("CUT", store)
            after("CUT")
        # A slot that 1024 divides begins one of the 16 ranges.
        slot = FIRST_CUT if number == 0 else random.randrange(16) * 1024 + random.randrange(1, 1024)
        cut = repeat(lambda: ctl("range", "split", "--slot", slot))["right"]["start"]
        after(f"a split at slot {slot}")
        repeat(lambda: merge_at(cut))
        after("a merge")
    for queue in queues:
        queue.stop_adding()
    for queue in queues:
        queue.finish()


def do(fault, store):
    print("DO", fault, store, flush=True)
    if not sys.stdin.readline():
        sys.exit("the test has ended")


def move_sequencer():
    """Lets a store without clients lead the last range, and returns the index of this store."""
    indexes = {store["id"]: int(store["name"].removeprefix("n")) - 1 for store in ctl("store", "list")}
    last = next((one for one in ctl("range", "list") if one["id"] != 1 and not one["end"]), None)
    if not last:
        raise Refused("the last range is not listed")
    # Of three replicas, at least one lies on such a store.
    stores = [one["store"] for one in last["replicas"] if one["role"] == "voter" and indexes[one["store"]] >= SAFE_STORES]
    if last["leader"] in stores:
        return indexes[last["leader"]]
    if not stores:
        raise Refused(f"too few replicas: {last}")
    index = indexes[random.choice(stores)]
    ctl("range", "transfer-leader", last["id"], f"n{index + 1}")
    return index


def merge_at(cut):
    """Removes this boundary, unless an earlier try has done so."""
    for left in ctl("range", "list"):
        if left["end"] == cut:
            ctl("range", "merge", left["id"])


def ctl(*words):
    command = [RANGEKV, "ctl", "--json", "--timeout", "3s", "--endpoints", ENDPOINTS, *map(str, words)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env={})
    if done.returncode:
        raise Refused(f"{words}: {done.stderr or done.stdout}")
    return json.loads(done.stdout or "null")


def repeat(attempt):
    """Repeats an attempt until it succeeds, and returns its result."""
    deadline = time.monotonic() + TIME_BUDGET
    while True:
        try:
            return attempt()
        except Refused:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


main()
