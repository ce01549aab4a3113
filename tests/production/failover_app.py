"""Job queues in Python for failover.py: `LIBRARY produce` or `LIBRARY work`.

Each prints the number of every job that is acknowledged, or done, to the file descriptor in REPORT. A producer then waits for a
line of input. The variable FAILOVER has the settings.
"""

import asyncio
import itertools
import json
import os
import ssl
import sys
import time

import redis

LIBRARY, ROLE = sys.argv[1:]
SETTINGS = json.loads(os.environ["FAILOVER"])
SENTINELS = [tuple(it) for it in SETTINGS["sentinels"]]
DB, PASSWORD, CA = SETTINGS["db"], SETTINGS["password"], SETTINGS["ca"]
LOGIN = {"password": PASSWORD} | ({"ssl": True, "ssl_ca_certs": CA} if CA else {})
FOR_SENTINELS = LOGIN | {"socket_timeout": 1}


def report(number):
    os.write(int(os.environ["REPORT"]), f"{number}\n".encode())


def repeat(step):
    for n in itertools.count():
        try:
            step(n)
        except Exception as error:
            print(repr(error), flush=True)
            time.sleep(0.1)


def produce(add):
    def step(n):
        add(n)
        report(n)
        sys.stdin.readline() or sys.exit()
    repeat(step)


def redis_py():
    client = redis.Sentinel(SENTINELS, sentinel_kwargs=FOR_SENTINELS).master_for("mymaster", db=DB, socket_timeout=10, **LOGIN)

    def work(_):
        if job := client.lindex("taken", 0) or client.blmove("jobs", "taken", 1):
            report(int(job))
            client.lrem("taken", 1, job)

    produce(lambda n: client.rpush("jobs", n)) if ROLE == "produce" else repeat(work)


def celery():
    from celery import Celery

    app = Celery("shop")
    login = f":{PASSWORD}@" if PASSWORD else ""
    app.conf.update(
        broker_url=";".join(f"sentinel://{login}{host}:{port}/{DB}" for host, port in SENTINELS),
        broker_transport_options={"master_name": "mymaster", "sentinel_kwargs": FOR_SENTINELS, "socket_timeout": 10},
        broker_use_ssl=CA and {"ssl_ca_certs": CA, "ssl_cert_reqs": ssl.CERT_REQUIRED},
        broker_connection_max_retries=None,
        task_acks_late=True,
        # A task whose acknowledgement fails keeps its place among the prefetched ones. With 1, the worker would take no more.
        worker_prefetch_multiplier=16,
    )
    job = app.task(name="job")(report)

    def add(n):
        job.apply_async([n], queue="unread")
        job.delay(n)

    if ROLE == "produce":
        produce(add)
    app.worker_main("worker --pool solo --concurrency 1 --without-mingle --without-gossip --loglevel warning".split())


async def bullmq():
    from bullmq import Queue, Worker
    from redis.asyncio import Sentinel

    client = Sentinel(SENTINELS, sentinel_kwargs=FOR_SENTINELS).master_for("mymaster", db=DB, decode_responses=True, **LOGIN)

    async def work(job, _token):
        report(job.data["n"])

    if ROLE == "work":
        Worker("jobs", work, {"connection": client, "lockDuration": 2000, "stalledInterval": 500, "maxStalledCount": 100,
                              "runRetryDelay": 200})
        await asyncio.Event().wait()
    queue = Queue("jobs", {"connection": client})
    for n in itertools.count():
        try:
            await queue.add("job", {"n": n}, {"removeOnComplete": True})
            report(n)
            await asyncio.to_thread(input)
        except redis.RedisError as error:
            print(repr(error), flush=True)
            await asyncio.sleep(0.1)


{"redis-py": redis_py, "Celery": celery, "BullMQ": lambda: asyncio.run(bullmq())}[LIBRARY]()
