"""An application of BullMQ: `produce URL` or `work URL`. It prints the number of each job that is acknowledged, or done."""

import asyncio
import itertools
import sys

from bullmq import Queue, Worker


async def produce(url):
    queue = Queue("mail", {"connection": url})
    for n in itertools.count():
        await queue.add("send", {"n": n}, {"delay": 300 if n % 5 == 0 else 0, "priority": n % 3, "removeOnComplete": True})
        print(n, flush=True)
        await asyncio.sleep(0.01)


async def work(url):
    async def send(job, _token):
        await asyncio.sleep(0.05)
        print(job.data["n"], flush=True)

    Worker("mail", send, {"connection": url, "concurrency": 4, "lockDuration": 2000, "stalledInterval": 500, "maxStalledCount": 100})
    await asyncio.Event().wait()


asyncio.run({"produce": produce, "work": work}[sys.argv[1]](sys.argv[2]))
