"""Random commands that write, in all forms that Redis and Valkey know. A server refuses those that it lacks."""

import random
import re
import time

import redis

# A word in capitals stays. s, l, t, z, h, x, p and g are keys of one type each, and k is any key. (a|b) is a choice.
LINES = """
SET s v (|NX|XX|GET|KEEPTTL|PX ms|EX sec|PXAT at|IFEQ v|IFNE v) ; SETNX s v ; SETEX s sec v ; PSETEX s ms v ; GETSET s v ; GETDEL s
GETEX s (PX ms|PERSIST|EXAT atsec) ; MSET s v s v ; MSETNX s v s v ; MSETEX 2 s v s v (|NX|XX) (|PX ms|EX sec|KEEPTTL) ; APPEND s v
SETRANGE s n v ; INCR c ; DECRBY c n ; INCRBYFLOAT c f ; INCREX c (|BYINT n|BYFLOAT f) (|PX ms) ; DELEX s (|IFEQ v|IFNE v) ; DELIFEQ s v
SETBIT s n 1 ; BITFIELD s INCRBY u8 n n SET i5 n 3 ; BITOP (AND|OR|XOR|DIFF|DIFF1|ANDOR|ONE) s s s ; BITOP NOT s s
PFADD p v v ; PFMERGE p p ; PFCOUNT p ; PFCOUNT p p
(LPUSH|RPUSH|LPUSHX) l v v ; RPUSH l many ; (LPOP|RPOP) l (|2) ; LSET l 0 v ; LREM l 0 v ; LTRIM l 1 n ; LINSERT l BEFORE v v
LMOVE l l LEFT RIGHT ; RPOPLPUSH l l ; BLPOP l l 0.002 ; BLMOVE l l RIGHT LEFT 0.002 ; LMPOP 2 l l LEFT COUNT 2 ; SORT (l|t) ALPHA (|DESC) STORE l
SADD t v v ; SADD t many ; SREM t v ; SPOP t (|2|200) ; SMOVE t t v ; (SUNIONSTORE|SINTERSTORE|SDIFFSTORE) t t t
ZADD z (|NX|GT|CH) f v f v ; ZADD z scored ; ZINCRBY z f v ; ZREM z v ; (ZPOPMIN|ZPOPMAX) z ; BZPOPMIN z 0.002 ; ZMPOP 1 z MAX COUNT 2
ZREMRANGEBYRANK z 0 1 ; ZREMRANGEBYSCORE z f n ; ZRANGESTORE z z 0 n ; ZDIFFSTORE z 2 z z
(ZUNIONSTORE|ZINTERSTORE) z 2 z (z|t) (|AGGREGATE MAX|AGGREGATE COUNT|WEIGHTS 2 0.5)
GEOADD g f f v ; GEOSEARCHSTORE g g FROMLONLAT 1 1 BYRADIUS 900 km ; GEORADIUS g 2 2 700 km STORE g
GEOSEARCHSTORE g g BYPOLYGON 3 -9 -9 20 -9 5 20
HSET h v v ; HSET h scored ; HSETNX h v v ; HDEL h v ; HINCRBY h count n ; HINCRBYFLOAT h sum f ; HPEXPIRE h ms FIELDS 2 v v
HEXPIRE h sec (|NX|GT) FIELDS 1 v ; HPERSIST h FIELDS 1 v ; HGETDEL h FIELDS 1 v ; HGETEX h (PX ms|PERSIST) FIELDS 1 v
HSETEX h (|FNX|FXX|NX|XX) (PX ms|EX sec|KEEPTTL) FIELDS 1 v v
XADD x (|MAXLEN 40|MAXLEN ~ 20|MAXLEN ~ 5 LIMIT 200|MINID ~ id|ACKED MAXLEN 30|DELREF MAXLEN ~ 9) * v v ; XADD x * v v v v
XADD x (IDMP me v|IDMPAUTO me) * v v ; XCFGSET x IDMP-MAXSIZE 7 ; XTRIM x (MAXLEN 30|MAXLEN ~ 3|MINID id|MAXLEN ~ 1 LIMIT 100) ; XDEL x id
XGROUP CREATE x group (0|$) MKSTREAM ; XGROUP SETID x group (0|$) ; XGROUP (CREATECONSUMER|DELCONSUMER) x group who
XREADGROUP GROUP group who COUNT 3 (|NOACK|CLAIM 1) STREAMS x (>|>|0) ; XACK x group id ; XCLAIM x group who 0 id (|FORCE|JUSTID)
XAUTOCLAIM x group who 1 0 COUNT 3 ; XACKDEL x group (|DELREF|ACKED) IDS 1 id ; XDELEX x (|DELREF|ACKED) IDS 1 id
XNACK x group (SILENT|FAIL|FATAL) IDS 1 id
(DEL|UNLINK) k ; PEXPIRE k ms ; EXPIRE k sec (|NX|GT) ; PEXPIREAT k at ; PERSIST k ; MOVE k db ; PUBLISH news v
RENAME s s ; RENAME l l ; RENAMENX z z ; RENAME x x ; COPY h h (|REPLACE) ; COPY x x DB db REPLACE ; COPY t t DB db ; RESTORE s (0|ms) dump REPLACE
EVAL script 2 c t v ; SCRIPT LOAD script ; FUNCTION LOAD REPLACE library
"""
RARE = ["FLUSHDB", "XGROUP DESTROY x group", "FUNCTION DELETE lib0", "PFADD p many many many many many many many many"]
TEMPLATES = [line.strip() for line in re.split("[;\n]", LINES) if line.strip()]
SCRIPT = "redis.call('incr', KEYS[1]) return redis.call('sadd', KEYS[2], ARGV[1])"


class Writer:
    """One client. With a `tag`, all keys lie in one slot of database 0."""

    def __init__(self, server, seed, tag=""):
        self.random, self.tag, self.version, self.ids = random.Random(seed), tag, server.version, ["1-1"]
        self.clients = [server.connect(db=db) for db in range(1 if tag else 2)]
        self.clients[0]("SET", f"{tag}dumped", "restored")
        self.dump = self.clients[0]("DUMP", f"{tag}dumped")
        self.accepted = set()
        # How long it waits for the follower after each pipeline.
        self.wait_ms = 50

    def words(self, word):
        pick, between = self.random.choice, self.random.randint
        if word in set("sltzhxpgck"):
            return [f"{self.tag}{pick('sltzhxp') if word == 'k' else word}{between(0, 3)}"]
        # A TTL is short or long, so that it is clear which keys the test may find at its end.
        ms, now = pick([between(1, 300), 3_600_000]), int(time.time() * 1000)
        makers = {
            "v": lambda: [pick([between(0, 9), pick("abcde"), "", b"\0\xff\r\n", "long" * 40, 2**40])],
            "many": lambda: [f"e{between(0, 99999)}" for _ in range(300)],
            "scored": lambda: [it for _ in range(300) for it in (between(0, 999), f"e{between(0, 999)}")],
            "n": lambda: [between(0, 400)], "f": lambda: [between(-40, 40) / 4], "db": lambda: [between(0, 1)],
            "ms": lambda: [ms], "at": lambda: [now + ms], "sec": lambda: [3600], "atsec": lambda: [now // 1000 + 3600],
            "id": lambda: [pick(self.ids)], "group": lambda: [pick(["one", "two"])], "who": lambda: [pick(["ann", "bob"])],
            "dump": lambda: [self.dump], "script": lambda: [SCRIPT],
            "library": lambda: [f"#!lua name=lib{(n := between(0, 1))}\nredis.register_function('f{n}', function() return {ms} end)"],
        }
        return makers.get(word, lambda: [word])()

    def command(self):
        template = self.random.choice(RARE[bool(self.tag):] if self.random.random() < 0.002 else TEMPLATES)
        if "ZRANGESTORE" in template and self.version == "redis-6.2":
            # It crashes that server.
            return self.command()
        if template.endswith("0.002") and self.version == "valkey-9":
            # After a blocking command's timeout, that server may never run the rest of the pipeline.
            return self.command()
        line = re.sub(r"\(([^)]*)\)", lambda found: self.random.choice(found[1].split("|")), template)
        return [it for word in line.split() for it in self.words(word)]

    def __call__(self):
        """Sends some commands at once, sometimes as a transaction."""
        commands = [self.command() for _ in range(20)]
        with self.random.choice(self.clients).pipeline(transaction=self.random.random() < 0.3) as pipeline:
            for words in commands:
                pipeline.execute_command(*words)
            try:
                replies = pipeline.execute(raise_on_error=False)
            except redis.ResponseError:
                # The transaction has a command that the server lacks.
                return
        for words, reply in zip(commands, replies):
            if not isinstance(reply, Exception):
                self.accepted.add(words[0])
                self.ids = self.ids[-30:] + [reply] * (words[0] == "XADD" and reply is not None)
        # A command such as COPY is far more work for a follower than for Redis.
        self.clients[0]("SET", f"{self.tag}dumped", "paced")
        self.clients[0]("WAIT", 1, self.wait_ms)
