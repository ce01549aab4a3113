"""Locks that libraries build of scripts, expiries and blocking lists; threads on different nodes share them."""

import threading

import redis
import redis_lock
from pottery import Redlock
from redis.exceptions import LockError, LockNotOwnedError


def counted(clients, lock_of):
    """Adds 1 twenty times from each node, by a GET and a SET that only the lock holds together."""
    clients[0].set("counter", 0)

    def add(client):
        for _ in range(20):
            with lock_of(client):
                client.set("counter", int(client.get("counter")) + 1)

    threads = [threading.Thread(target=add, args=[client]) for client in clients]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert int(clients[0].get("counter")) == 20 * len(clients)


def run(nodes):
    clients = [redis.Redis.from_url(f"redis://{node}") for node in nodes]
    counted(clients, lambda client: client.lock("lock", timeout=60, sleep=0.01))
    counted(clients, lambda client: redis_lock.Lock(client, "signalled", expire=60))
    counted(clients, lambda client: Redlock(key="majority", masters={client}, auto_release_time=60))
    first, second = (client.lock("held", timeout=30) for client in clients[:2])
    assert first.acquire() and not second.acquire(blocking=False)
    assert first.extend(60) and clients[1].pttl("held") > 60000 and first.reacquire()
    try:
        second.release()
        raise AssertionError("a lock was released by another client")
    except LockError:
        pass
    first.release()
    short = clients[0].lock("short", timeout=0.05)
    assert short.acquire()
    assert clients[1].lock("short", timeout=30).acquire(blocking_timeout=60)
    try:
        short.release()
        raise AssertionError("an expired lock was released")
    except LockNotOwnedError:
        pass
    for client in clients:
        client.close()
