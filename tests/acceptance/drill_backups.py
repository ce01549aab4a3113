"""Rows B: backups to S3, restores and a standby, with the commands of docs/guides/. S3 is SeaweedFS."""

import json
import shutil

from drill import Drill as Base
from drill import Skip
from drill_guides import CREATE_TABLE
from pages import block, replaced, span
from typed import until

AWS = ("export AWS_ACCESS_KEY_ID=any AWS_SECRET_ACCESS_KEY=any AWS_REGION=us-east-1 AWS_DEFAULT_REGION=us-east-1 "
       "AWS_ENDPOINT_URL_S3=http://10.0.0.9:8333")


class Drill(Base):
    needs = "namespaces"

    def test_B1_a_continuous_backup(self):
        need_s3()
        s3, self.n1, self.empty, self.standby = self.machines(s3=9, n1=11, empty=21, standby1=22)
        n1 = self.n1
        s3.type(AWS)
        s3.start("weed server -s3 -dir=. -ip=10.0.0.9 -master.volumeSizeLimitMB=16 -volume.max=100 -volume.minFreeSpace=0")
        key, start, create, *checks = block("docs/guides/backup.md", "--backup-keep")
        secret = n1.type(span("docs/guides/backup.md", "openssl rand"))
        for terminal in n1, self.empty, self.standby:
            terminal.type(AWS, key, "mkdir /etc/rangekv/certs", f"echo {secret} > $RANGEKV_BACKUP_KEY")
        n1.insist("aws s3 mb s3://bucket")
        n1.start(f"{start} --bootstrap")
        n1.type(*block("docs/guides/ctl.md", "export RANGEKV_ENDPOINTS"), "export AWS_ENDPOINT_URL_DYNAMODB=http://10.0.0.11:8000")
        n1.insist("redis-cli -h 10.0.0.11 -n 3 SET kept yes", CREATE_TABLE, "redis-cli -h 10.0.0.11 SAVE")
        n1.type(create, *checks)

    def test_B2_restores(self):
        need_s3()
        whole, database, table = block("docs/guides/restore.md", "--as orders-old")
        self.empty.start("rangekv start")
        self.empty.insist("redis-cli DBSIZE")
        self.empty.type(replaced(whole, "10m ago", "0s ago"))
        assert self.empty.type("redis-cli -n 3 GET kept") == "yes"
        self.n1.type(database, table)
        assert self.n1.type("redis-cli -h 10.0.0.11 -n 7 GET kept") == "yes"
        assert json.loads(self.n1.type("aws dynamodb list-tables"))["TableNames"] == ["orders", "orders-old"]

    def test_B3_a_standby(self):
        need_s3()
        follow, promote = block("docs/guides/standby.md", "ctl promote")
        standby = self.standby
        standby.start("rangekv start --address 10.0.0.22:50051")
        standby.insist("redis-cli -h standby1 DBSIZE")
        standby.type(follow)
        until("it is closed", lambda: "LOADING" in standby.try_("redis-cli -h standby1 GET kept").err)
        self.n1.insist("redis-cli -h 10.0.0.11 SET later yes", "redis-cli -h 10.0.0.11 SAVE")
        standby.type(promote)
        assert standby.type("redis-cli -h standby1 GET later") == "yes"


def need_s3():
    if not shutil.which("weed"):
        raise Skip("needs SeaweedFS from conda-forge")
