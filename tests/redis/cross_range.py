"""Scripts and large values whose keys lie in many ranges. `cross_range.py HOST:PORT HOST:PORT HOST:PORT` are the nodes."""

import hashlib
import sys
from concurrent.futures import ThreadPoolExecutor

import redis

from steps import until

first, second, _ = (redis.Redis.from_url(f"redis://{node}", socket_timeout=None) for node in sys.argv[1:4])
pool = ThreadPoolExecutor(40)
CROSS_RANGE = "local r = redis.call r('incr', 'a') r('incr', 'b') "

# SCRIPT KILL ends a script that computes, and one that calls commands. Neither has an effect.
for endless in ("while true do end", "while true do r('incr', 'a') end"):
    running = pool.submit(first.eval, CROSS_RANGE + endless, 0)
    # A try that is disturbed begins again, and has to be killed again.
    until("the script ends", lambda: running.done() or not second.script_kill())
    assert "SCRIPT KILL" in str(running.exception()), running.exception()
    assert second.mget("a", "b") == [None, None]

# No key expires in the middle of a script.
late = "r('set', 'c', 5, 'px', 1) for i = 1, 200 do r('get', i) end return {r('incr', 'c'), r('pttl', 'c')}"
assert first.eval(CROSS_RANGE + late, 0) == [6, 1]

# Many slow scripts wait on the same threads, and each goes on with its own replies.
count = "local n = 0 for i = 1, 60 do n = n + redis.call('incrby', ARGV[1] .. ':' .. i, ARGV[1]) end return n"
assert list(pool.map(lambda n: first.eval(count, 0, n), range(40))) == [60 * n for n in range(40)]

# A transaction may load the script that it calls, and a script may ask for the version.
version = "return string.match(redis.call('info'), 'redis_version:([%d.]+)')"
name = hashlib.sha1(version.encode()).hexdigest()
assert first.pipeline().script_load(version).evalsha(name, 0).execute()[1].decode() == first.info()["redis_version"]

# A limit of rates names each request by its time. So no two scripts may see the same one.
hit = "local t = redis.call('time') return redis.call('zadd', KEYS[1], t[1], t[1] .. '.' .. t[2])"
assert sum(pool.map(lambda _: first.eval(hit, 1, "window"), range(400))) == 400
with first.pipeline(transaction=False) as hits:
    for n in range(200):
        hits.eval(hit, 1, f"window{n % 8}")
    assert sum(hits.execute()) == 200

# A script counts the subscribers of other nodes.
with second.pubsub() as listener:
    listener.subscribe("counted")
    listener.psubscribe("count*")
    assert listener.get_message(timeout=120) and listener.get_message(timeout=120)
    counts = "return {redis.call('publish', 'counted', 'hi'), redis.call('pubsub', 'numsub', 'counted')[2]}"
    assert first.eval(counts, 0) == [2, 1]
    assert listener.get_message(timeout=120)["data"] == b"hi"

# Large steps are added to the writes before them, and later steps see both.
first.sadd("large", *range(20_000))
moved = first.pipeline().set("{t}before", 1).rename("large", "{t}large").srem("{t}large", 7).scard("{t}large").execute()
assert moved[-1] == second.scard("{t}large") == 19_999 and second.exists("{t}before", "large") == 1

# A hash keeps its order as far as Redis keeps it.
fields = [b"%064d" % (n * 7919 % 1000) for n in range(512)]
first.hset("ordered", mapping=dict(zip(fields, fields)))
assert second.hkeys("ordered") == fields
assert first.rename("ordered", "{t}ordered") and second.hkeys("{t}ordered") == fields

# A pipeline writes a job and then a flag, while a script holds the job. Nobody sees the new flag beside the old job.
first.mset({"{t}job": "old", "{t}flag": "old"})
holds = "redis.call('get', '{t}job') for i = 1, 300 do redis.call('incr', 'held') end return redis.call('get', '{t}flag')"
with second.pipeline(transaction=False) as both:
    running = pool.submit(first.eval, holds, 0)
    writing = pool.submit(both.set("{t}job", "new").set("{t}flag", "new").execute)
    while not writing.done():
        assert first.mget("{t}job", "{t}flag") != [b"old", b"new"]
    assert writing.result() == [True, True] and running.result() in (b"old", b"new")
