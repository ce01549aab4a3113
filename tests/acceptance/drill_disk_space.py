"""Three hosts with small disks. Clients fill the disks until writes are refused, and then delete their data to make
disk space again.
"""

import os

from drill import Drill as Base
from drill import Skip
from lab import run
from typed import dynamo, redis, settle, until

DISK_MIB = 480  # of these, 256 are the node's reserve
VALUE_BYTES = 96_000  # as much as fits on a command line
TIME_BUDGET = 360  # seconds until the state engine has compacted the deleted data


class Drill(Base):
    def setup(self):
        if os.geteuid() != 0:
            return
        for n in range(1, 4):
            host = self.host(f"r{n}", 120 + n)
            run("mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", host.disk)
        members = ",".join(f"{host.name}={host.grpc}" for host in self.hosts)
        for host in self.hosts:
            first = ["--bootstrap", "--bootstrap-members", members] if host is self.hosts[0] else []
            host.run(["/app", "--id", host.name, "--address", host.grpc, "--data-dir", host.data, *first])

    def test_R1_full_disks_are_emptied(self):
        if not self.hosts:
            raise Skip("small disks need root, to be mounted")
        settle(self.hosts)
        one = self.hosts[0]
        table = {"BillingMode": "PAY_PER_REQUEST",
                 "AttributeDefinitions": [{"AttributeName": "k", "AttributeType": "S"}],
                 "KeySchema": [{"AttributeName": "k", "KeyType": "HASH"}]}
        items = dynamo(one, retries=5)
        for name in ("small", "other"):
            items.create_table(**table, TableName=name)
            items.put_item(TableName=name, Item={"k": {"S": "a"}})
        written, answer = 0, "OK"
        while answer == "OK":
            written += 1
            assert written * VALUE_BYTES < DISK_MIB << 20, "nothing is ever refused"
            answer = redis(one, "SET", f"fill:{written}", os.urandom(VALUE_BYTES // 2).hex())
        assert answer.startswith("TRYAGAIN"), answer
        # Commands that free space still work, through every node.
        for host in self.hosts:
            assert redis(host, "DEL", f"fill:{host.name[1:]}") == "1"
            assert redis(host, "EXPIRE", "fill:4", 1000) == "1"
        items.delete_item(TableName="small", Key={"k": {"S": "a"}})
        items.delete_table(TableName="other")
        until("the table is gone", lambda: items.list_tables()["TableNames"] == ["small"])
        assert redis(one, "FLUSHALL") == "OK"
        until("there is room again", lambda: redis(one, "SET", "more", "x") == "OK", TIME_BUDGET)
        items.delete_table(TableName="small")
        print(f"    {written} values were written before the first was refused")
