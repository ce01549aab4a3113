"""Faults between five hosts under a load that checks its history: no acknowledged increment is lost, no read is stale,
and after each fault all nodes serve again. `--long SECONDS` adds random faults.
"""

import json
import os
import random
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

from drill import Drill as Base
from drill import Skip, apart, only_with, diagnostics
from lab import run
from load import Load
from transactions import Transactions
from typed import settle, type_, until

SHORT = 3  # seconds that each fault lasts
SLOW = 10  # seconds from the end of a fault until all nodes serve; after a longer time, diagnostics are kept
NODES = 5
SEED = int(os.environ.get("RANGEKV_FIRST_SEED", 1))
DISK_MIB = 1024  # a node needs 768 of these free to lead


class Drill(Base):
    def setup(self):
        for n in range(1, NODES + 1):
            self.host(f"f{n}", 100 + n)
        self.members = ",".join(f"{host.name}={host.grpc}" for host in self.hosts)
        # The last host has a small disk.
        self.mounted = os.geteuid() == 0
        if self.mounted:
            run("mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", self.hosts[-1].disk)
        for host in self.hosts:
            first = ["--bootstrap", "--bootstrap-members", self.members, "--initial-ranges", "5"] if host is self.hosts[0] else []
            host.run(["/app", "--id", host.name, "--address", host.grpc, "--data-dir", host.data, *first])
        self.load = None

    def under_load(self, name, begin, end, seconds=SHORT):
        """Applies one fault under load, and waits until all nodes serve again before it checks the history."""
        with Load(self.hosts) as load:
            load.wait_for()
            load.mark()
            begin()
            time.sleep(seconds)
            gap = load.mark()
            end()
            back = self.recover(name)
            load.wait_for()
        print(f"    {name}: longest without a success {gap:.1f} s, all serve {back:.1f} s after its end; {load.verdict()}")

    def recover(self, fault):
        """Waits until all nodes serve after the end of a fault. Returns the seconds that it took."""
        healed = time.monotonic()
        with diagnostics.keep_if_slow(SLOW, f"recovery from {fault}", self.describe):
            settle(self.hosts, keys=8)
            return time.monotonic() - healed

    def heal(self):
        for host in self.hosts:
            host.heal()

    def cut(self, name, *pairs, both=True):
        """Drops all packets between the hosts of each pair; with `both` false, only those to the first one."""
        def begin():
            for one, other in pairs:
                one.refuse(other, both=both)
        self.under_load(name, begin, self.heal)

    def test_F1_one_node_isolated(self):
        settle(self.hosts)
        for host in self.hosts:
            try:
                host.in_network("iptables", "-S")
            except AssertionError as error:
                raise Skip(f"iptables does not work in a host: {error}") from None
        one, *others = self.hosts
        self.cut("one isolated", *((one, other) for other in others))

    @apart
    def test_F2_minority_and_majority(self):
        few, many = self.hosts[:2], self.hosts[2:]
        self.cut("two against three", *((one, other) for one in few for other in many))

    @apart
    def test_F3_one_way(self):
        one, *others = self.hosts[1:]
        self.cut("one hears nobody, and is heard", *((one, other) for other in others), both=False)

    @apart
    def test_F4_bridge(self):
        left, right = self.hosts[:2], self.hosts[3:]
        self.cut("two pairs, one in the middle", *((one, other) for one in left for other in right))

    @apart
    def test_F13_one_dead_link(self):
        """Both ends serve all ranges while the link between them stays dead. One of them leads range 1, and each leads data."""
        def relayed():
            stores = until("the stores", lambda: self.ctl("store list"))
            return {(store["name"], why.split()[2]) for store in stores for why in store["troubles"] if " only through " in why}

        ends = one, other = self.hosts[:2]
        settle(self.hosts, keys=8)
        until("leaders stay", lambda: self.ctl("config set leader-balance off"))
        for n, it in enumerate(until("the ranges", lambda: self.ctl("range list"))):
            until("a transfer", lambda: self.ctl(f"range transfer-leader {it['id']} {ends[n % 2].name}"))
        with Load(ends) as load:
            load.wait_for()
            load.mark()
            one.refuse(other)
            settle(ends)
            load.wait_for()
            gap = load.mark()
            until("the status names both ends", lambda: relayed() == {(one.name, other.name), (other.name, one.name)})
            # A call of gRPC, from one end to the other.
            type_(f"rangekv ctl --endpoints {other.grpc} operators list")
            self.heal()
            until("the links are direct again", lambda: not relayed())
            load.wait_for()
        until("leaders are balanced", lambda: self.ctl("config set leader-balance on"))
        print(f"    one dead link: longest without a success {gap:.1f} s; {load.verdict()}")

    @apart
    def test_F5_loss(self):
        def begin():
            for host in self.hosts:
                host.lose(0.2, *(other for other in self.hosts if other is not host))
        self.under_load("a fifth of all packets lost", begin, self.heal)

    @apart
    def test_F6_pause(self):
        self.under_load("one paused", self.hosts[1].pause, self.hosts[1].resume)

    @apart
    def test_F7_kill(self):
        two = self.hosts[2:4]
        def begin():
            for host in two:
                host.kill()
        def end():
            for host in two:
                host.start()
        self.under_load("two of five killed", begin, end)

    @apart
    def test_F8_full_disk(self):
        if not self.mounted:
            raise Skip("a small disk needs root, to be mounted")
        full = self.hosts[-1]
        filler = full.disk / "filler"
        def begin():
            with filler.open("wb") as file:
                try:
                    while True:
                        file.write(bytes(1 << 20))
                        file.flush()
                except OSError:
                    return
        def end():
            filler.unlink()
            until("it runs", lambda: full.running() or full.start())
        self.under_load("one disk full to the last byte", begin, end)

    @apart
    def test_F9_delay(self):
        def begin():
            for host in self.hosts:
                host.slow(0.02, 0.005)
        self.under_load("20 ms more on every way", begin, self.heal)

    @apart
    def test_F11_throttle(self):
        one = self.hosts[1]
        self.under_load("100 kB/s from one node to the others", lambda: one.slow(0.0, rate=100_000), self.heal)

    @apart
    @only_with("long")
    def test_F10_many_at_random(self):
        seed = SEED
        print(f"    seed {seed}")
        draw, until_ = random.Random(seed), time.monotonic() + self.options.long
        # By kind of fault: seconds until all five served again, and the longest time without a success.
        back, gaps = defaultdict(list), defaultdict(list)
        with Load(self.hosts, seed=seed) as load:
            while time.monotonic() < until_ and not load.faults:
                load.mark()
                kind = self.random_fault(draw)
                back[kind].append(self.recover(kind))
                gaps[kind].append(load.mark())
                if back[kind][-1] > SLOW:
                    print(f"    {time.strftime('%H:%M:%S')} {kind}: {back[kind][-1]:.0f} s until all served, load average "
                          f"{os.getloadavg()[0]:.0f}", flush=True)
        for kind in sorted(back):
            print(f"    {kind}: {len(back[kind])} times; all serve {max(back[kind]):.1f} s after its end at the latest, longest "
                  f"without a success {max(gaps[kind]):.1f} s")
        print(f"    {sum(map(len, back.values()))} faults in {self.options.long} s; {load.verdict()}")

    def test_F12_transactions_while_ranges_change(self):
        seed = SEED
        print(f"    seed {seed}")
        settle(self.hosts)
        until("replicas have room to move", lambda: self.ctl("config set replication-factor 3"))
        draw, faults = random.Random(seed), Counter()
        with ThreadPoolExecutor() as pool, Transactions(self.hosts, seed) as load:
            changes = pool.submit(self.reshape, random.Random(seed + 1), load.ending)
            ends = time.monotonic() + max(self.options.long, 5 * SHORT)
            while time.monotonic() < ends:
                time.sleep(2)
                kind = self.random_fault(draw)
                faults[kind] += 1
                self.recover(kind)
        print(f"    faults {dict(faults)}; changes {dict(changes.result())}; {load.verdict()}")
        assert len(+changes.result()) >= (3 if self.options.long >= 120 else 1), f"too few kinds of changes: {changes.result()}"

    def ctl(self, words):
        """The answer of `rangekv ctl`; None if it fails."""
        typed = type_(f"timeout 20 rangekv ctl --json --endpoints {','.join(h.grpc for h in self.hosts)} {words}", ok=False)
        return None if typed.status else json.loads(typed.out)

    def reshape(self, draw, ending):
        """Splits, merges and moves ranges at random. Returns how many orders of each kind were accepted."""
        accepted = Counter()
        while not ending.wait(0.3):
            ranges = (self.ctl("range list") or [])[1:]
            if not ranges:
                continue
            one, (source, target) = draw.choice(ranges)["id"], draw.sample(self.hosts, 2)
            bounds = f"split --slot {draw.randrange(1, 16384)}" if len(ranges) < draw.randrange(6, 20) else f"merge {one}"
            order = draw.choice([bounds, f"move {one} {source.name} {target.name}"])
            accepted[order.split()[0]] += bool(self.ctl(f"range {order}"))
        return accepted

    def random_fault(self, draw):
        hosts = draw.sample(self.hosts, NODES)
        kind = draw.choice(["split", "one-way", "bridge", "loss", "slow", "pause", "kill", "kill all"])
        seconds = draw.uniform(0.2, 8)
        down = hosts[:2] if kind == "kill" else hosts if kind == "kill all" else []
        if kind == "split":
            size = draw.randint(1, 2)
            for one in hosts[:size]:
                one.refuse(*hosts[size:])
        elif kind == "one-way":
            hosts[0].refuse(*hosts[1:draw.randint(2, 5)], both=False)
        elif kind == "bridge":
            for one in hosts[:2]:
                one.refuse(*hosts[3:])
        elif kind == "loss":
            for host in hosts:
                host.lose(draw.uniform(0.05, 0.4), *(other for other in hosts if other is not host))
        elif kind == "slow":
            for host in hosts:
                host.slow(draw.uniform(0.005, 0.1), draw.uniform(0, 0.02))
        elif kind == "pause":
            hosts[0].pause()
        for host in down:
            host.kill()
        time.sleep(seconds)
        if kind == "pause":
            hosts[0].resume()
        for host in down:
            host.start()
        if not down:
            self.heal()
        return kind
