"""A cluster-mode client that writes and reads until a file appears: cluster_client.py HOST PORT STOP_FILE

It begins once slots have several owners, and writes the port of one owner to STOP_FILE.owner. Every acknowledged
write must be read back. A failed command is repeated for up to two minutes.
"""

import pathlib
import sys
import time

from redis.cluster import RedisCluster
from redis.exceptions import RedisError

TIME_BUDGET = 120  # seconds


def insist(what):
    deadline = time.monotonic() + TIME_BUDGET
    while True:
        try:
            return what()
        except RedisError as error:
            if time.monotonic() > deadline:
                raise
            print(f"again after: {error!r}", flush=True)
            time.sleep(0.1)


def with_several_owners(host, port):
    """A client, and the ports of the slots' owners.

    After `CLUSTER FAILOVER` one node may lead all ranges. It keeps them for `leader-transfer-cooldown`, 30 seconds.
    """
    deadline = time.monotonic() + TIME_BUDGET
    while True:
        client = RedisCluster(host=host, port=port)
        # `get_primaries` leaves out an owner that the map names as a replica further down.
        owners = {nodes[0].port for nodes in client.nodes_manager.slots_cache.values()}
        if len(owners) > 1:
            return client, owners
        client.close()
        assert time.monotonic() < deadline, f"one owner of all slots: {owners}"
        time.sleep(0.1)


host, port, stop = sys.argv[1], int(sys.argv[2]), pathlib.Path(sys.argv[3])
client, owners = with_several_owners(host, port)
partial = pathlib.Path(f"{stop}.partial")
partial.write_text(str(max(owners)))
partial.rename(f"{stop}.owner")
written, n = {}, 0
deadline = time.monotonic() + 3 * TIME_BUDGET
while not stop.exists() and time.monotonic() < deadline:
    n += 1
    key = f"client:{n % 500}"
    insist(lambda: client.set(key, n))
    written[key] = n
    read = insist(lambda: client.get(key))
    assert read == str(n).encode(), (key, n, read)
for key, value in written.items():
    read = insist(lambda: client.get(key))
    assert read == str(value).encode(), (key, value, read)
print(f"{n} writes to {len(owners)} owners, no write was lost")
