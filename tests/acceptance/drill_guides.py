"""Rows G: the commands of README.md and docs/ that need only the program, typed from the pages' own text."""

import json
import re
import shutil

from drill import Drill as Base
from drill import Skip, apart
from pages import block, replaced, span
from typed import until

CREATE_TABLE = ("aws dynamodb create-table --table-name orders --billing-mode PAY_PER_REQUEST "
                "--attribute-definitions AttributeName=id,AttributeType=S --key-schema AttributeName=id,KeyType=HASH")

# The exit status of curl if no answer comes.
CURL_TIMEOUT = 28


class Drill(Base):
    needs = "namespaces"

    def test_G1_the_demo_and_its_hints(self):
        [self.desk] = self.machines(desk=2)
        # As after `./x demo`, the program is in the build directory, and not on the path.
        self.desk.type("mkdir -p target/debug", f"ln -s {self.lab.binary} target/debug/rangekv",
                       f'own={self.lab.directory}/bin; PATH=${{PATH/"$own:"}}')
        [demo] = block("docs/tutorial.md", "rangekv demo")
        self.desk.start(f"target/debug/{demo}")
        until("the demo serves", lambda: "Ctrl-C" in self.desk.host.logs())
        *hints, self.kill = re.findall(r"^  (?!store |n\d )(.*)", self.desk.host.logs(), re.M)
        until("a restore point", lambda: json.loads(self.desk.type("target/debug/rangekv backup list --json --from demo-backup"))["windows"])
        said = self.desk.type(*hints)
        assert said.startswith("OK\nhello\n") and '"hello"' in said and "FLUSHALL" in "".join(hints), said

    def test_G2_the_readme_and_the_tutorial(self):
        desk = self.desk
        assert desk.type(*block("README.md", "SET greeting")) == "OK\nhello"
        desk.type(*block("README.md", "export PATH"))
        said = desk.type(*block("README.md", "SET health"))
        assert '"TableNames"' in said and '"value":"ok"' in said, said
        assert desk.type(*block("docs/tutorial.md", "SET city")) == "OK\nLisbon"
        desk.insist(*block("docs/tutorial.md", "ctl why"))
        said = desk.type(*block("docs/tutorial.md", "MSET"))
        assert said == "OK\n90\n110", said
        said = desk.insist(*block("docs/tutorial.md", "FLUSHALL"))
        assert said.split() == ["OK", "OK", "0"], said
        said = desk.type(*block("docs/tutorial.md", "rangekv restore"), "redis-cli MGET alice bob")
        assert said.endswith("Lisbon\n90\n110"), said
        desk.type(*block("docs/tutorial.md", "rangekv export"))

    def test_G3_http_and_search(self):
        self.desk.type(*block("docs/reference/http.md", "/raft/state"))
        assert "John Doe" in self.desk.type(*block("docs/reference/http.md", "/kv/set"))
        said = self.desk.type(*(f"redis-cli {command}" for command in block("docs/SEARCH.md", "FT.CREATE shop")))
        assert "Running shoes" in said, said

    def test_G4_dynamodb(self):
        self.desk.type(*block("docs/reference/dynamodb.md", "list-tables"), CREATE_TABLE)
        assert '"StreamArn"' in self.desk.type(*block("docs/reference/dynamodb.md", "list-streams"))
        assert '"Count": 0' in self.desk.type(*block("docs/reference/dynamodb.md", "key create"))

    def test_G5_the_demo_loses_a_store(self):
        self.desk.insist(*block("docs/tutorial.md", "transfer-leader"))
        self.desk.type(self.kill)
        said = self.desk.insist(*block("docs/tutorial.md", "SET survived"), "redis-cli GET greeting")
        assert said == "90\n110\nOK\nhello", said

    def test_G6_a_cluster_of_one_imports_a_file(self):
        exported = (self.desk.home / "dump.rdb").read_bytes()
        [desk] = self.machines(desk=2)
        (desk.home / "dump.rdb").write_bytes(exported)
        desk.start("rangekv start")
        desk.type("gzip --keep dump.rdb")
        desk.insist("redis-cli DBSIZE")
        for command in block("docs/guides/from-redis.md", "import dump.rdb"):
            assert desk.type(command, "redis-cli GET greeting", "redis-cli FLUSHALL").endswith("hello\nOK")

    @apart
    def test_G7_a_password_and_a_user(self):
        [desk] = self.machines(desk=2)
        desk.type("echo first-secret > password.txt", "echo second-secret > shop.txt")
        start, login, *rest = block("docs/guides/users.md", "--requirepass-file")
        desk.start(start)
        desk.insist(login, "redis-cli DBSIZE")
        assert "no permissions to access the 'prices:1' key" in desk.type(*rest)
        assert desk.type("redis-cli --user shop --pass second-secret SET shop:1 x") == "OK"

    @apart
    def test_G8_tls(self):
        one, other, desk, n1 = self.machines(one=3, other=4, desk=2, n1=11)
        demo, single = block("docs/guides/tls.md", "demo --secure")
        one.start(demo)
        other.start(single)
        desk.type(*block("docs/guides/tls.md", "create-ca"), f"cp -rp certs-n1 {n1.host.disk}/etc/rangekv/certs")
        n1.start(f"rangekv start {span('docs/guides/tls.md', '--id n1 --secure')} --address 10.0.0.11:50051 --bootstrap")
        until("the demo serves", lambda: "Ctrl-C" in one.host.logs())
        other.insist("rangekv ctl --secure certs status")
        desk.insist("rangekv ctl --secure certs --endpoints 10.0.0.11:50051 status")
        said = desk.type(*block("docs/guides/tls.md", "cd certs"), "cd")
        assert said.startswith("PONG\n") and '"TableNames"' in said and "RaftAdmin" in said, said
        desk.type(*block("docs/guides/tls.md", "create-client"), "rangekv ctl --secure certs-alice --endpoints 10.0.0.11:50051 status")

    @apart
    def test_G9_placement_nodes(self):
        *placement, n1 = self.machines(pd1=21, pd2=22, pd3=23, n1=11)
        first, store = block("docs/guides/start.md", "rangekv pd")
        for n, terminal in enumerate(placement, 1):
            terminal.start(as_placement_node(first, n))
        n1.start(store)
        n1.insist("redis-cli -h 10.0.0.11 SET health ok")

    def test_G10_three_stores_by_hand(self):
        self.desk, *stores = self.machines(desk=2, n1=11, n2=12, n3=13, n4=14, n6=16)
        self.stores = {terminal.host.name: terminal for terminal in stores}
        self.commands, self.pids = {}, {}
        members, first, second = block("docs/guides/start.md", "MEMBERS=")
        for terminal in stores:
            # As under systemd, but the hosts share /run.
            terminal.type(members, "export RANGEKV_ADDRESS_FILE=~/address")
        self.start("n1", f"{first} --zone a")
        self.start("n2", f"{second} --redis-cluster")
        self.start("n3", as_store(second, 3))
        self.desk.type(*block("docs/guides/ctl.md", "export RANGEKV_ENDPOINTS"))
        self.desk.insist(*(f"redis-cli -h 10.0.0.1{n} SET health ok" for n in (1, 2, 3)))

    def start(self, name, command):
        self.commands[name], self.pids[name] = command, self.stores[name].start(command)

    def stop(self, name):
        self.stores[name].stop(self.pids[name])

    def test_G11_settings_and_diagnostics(self):
        self.desk.insist(
            *block("docs/guides/balancing.md", "config list"),
            *block("docs/guides/ctl.md", "notify-keyspace-events"),
            *block("docs/guides/failover.md", "election-timeout"),
            "rangekv ctl config set election-timeout default",
            *block("docs/guides/zones.md", "leader-zone"),
            "rangekv ctl config set leader-zone default",
            *block("docs/guides/cache.md", "maxmemory-policy"),
            *block("docs/guides/load.md", "hot-keys"),
            *block("docs/guides/load.md", "ctl clients"),
            *block("docs/guides/monitoring.md", "ctl history"),
            *block("docs/guides/monitoring.md", "ctl report"))

    def test_G12_redis_cluster_and_grpc(self):
        self.start("n4", as_store(self.commands["n2"], 4))
        self.desk.insist("rangekv probe 10.0.0.14:50051")
        # The row before has switched replica-balance off, so range 2 stays on n1, n2 and n3.
        *calls, failover = block("docs/reference/redis-cluster.md", "CLUSTER MEET")
        said = self.desk.insist(*calls, f"rangekv ctl range transfer-leader 2 n1 && {failover}")
        assert "All 16384 slots covered" in said, said
        *calls, version, split = block("docs/reference/grpc.md", "ListRoutes")
        self.desk.insist(*calls)
        # The cluster may change something between the two commands.
        assert '"right"' in self.desk.insist(f"{version} && {split}")

    def test_G13_add_and_remove_a_store(self):
        [join] = block("docs/guides/nodes.md", "--id n6")
        self.start("n6", join)
        self.desk.insist("redis-cli -h 10.0.0.16 GET health", *block("docs/guides/nodes.md", "store drain"))

    def test_G14_an_upgrade_under_systemd(self):
        steps, wait = block("docs/guides/upgrade.md", "systemctl restart")
        _, can_stop, restart = steps.split(" && ")
        n1 = self.stores["n1"]
        n1.type(can_stop)
        # Without endpoints, ctl asks the store of its machine.
        assert "n1" in n1.type("rangekv ctl store can-stop --wait")
        # systemd does not run here.
        assert restart == "systemctl restart rangekv"
        self.stop("n1")
        self.start("n1", self.commands["n1"])
        n1.type(wait)

    def test_G15_all_addresses_change(self):
        moving = ["n1", "n2", "n4", "n6"]
        for name in moving:
            self.stores[name].type(f"kill -9 {self.pids[name]}", f"! wait {self.pids[name]}",
                                   f"ip addr del 10.0.0.1{name[1]}/24 dev eth0", f"ip addr add 10.1.0.1{name[1]}/24 dev eth0")
        # n1 keeps the flags with which it has made the cluster.
        self.start("n1", replaced(self.commands["n1"], "10.0.0.11", "10.1.0.11"))
        [second] = block("docs/guides/nodes.md", "10.1.0.12")
        for name in moving[1:]:
            self.start(name, as_store(second, name[1]))
        self.desk.insist("redis-cli -h 10.1.0.11 SET moved yes")

    def test_G16_the_firewall_and_the_reserved_port(self):
        n1, desk = self.stores["n1"], self.desk
        for commands in block("docs/guides/network.md", "sysctl -w"), block("docs/guides/deploy.md", "sysctl -w"):
            n1.type("sysctl -w net.ipv4.ip_local_reserved_ports=1", *commands)
            assert n1.type("sysctl -n net.ipv4.ip_local_reserved_ports") == "50051"
            assert n1.type("sysctl -p /etc/sysctl.d/*.conf").endswith("= 50051")
        if not shutil.which("nft"):
            raise Skip("nft is not installed")
        n1.type(*block("docs/guides/network.md", "nft add"))
        # An application's machine may use Redis, and not the status port.
        desk.type("ip addr add 10.0.1.5/24 dev eth0")
        n1.type("ip route add 10.0.1.0/24 dev eth0")
        desk.type("curl --interface 10.0.1.5 'http://10.1.0.11:9080/kv/get?key=moved'", "curl http://10.1.0.11:8080/health")
        assert desk.try_("curl --interface 10.0.1.5 --connect-timeout 1 http://10.1.0.11:8080/health").status == CURL_TIMEOUT


def as_store(command, n):
    """The command of n2 for store `n`."""
    return replaced(replaced(command, "n2", f"n{n}"), ".12:", f".1{n}:")


def as_placement_node(command, n):
    """The command of pd1 for placement node `n`."""
    swapped = {"pd1": f"pd{n}", f"pd{n}": "pd1"}
    return re.sub(r"pd\d", lambda name: swapped.get(name[0], name[0]), replaced(command, "--id 1", f"--id {n}"))
