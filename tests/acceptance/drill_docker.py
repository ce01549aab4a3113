"""Rows V: the commands of the manual that run containers on several machines."""

import json
import re
import time

from drill import Drill as Base
from drill import apart
from drill_guides import as_placement_node
from lab import ROOT, run
from pages import block, replaced
from typed import redis, settle, until

VMS = {f"n{n}": 10 + n for n in range(1, 6)}


class Drill(Base):
    needs = "containers"

    @apart
    def test_V1_the_image(self):
        [desk] = self.machines(desk=2)
        desk.type(f"ln -s {ROOT}/deploy .", "mkdir -p target/release", f"ln -s {self.lab.binary} target/release/rangekv")
        [build] = block("docs/guides/install.md", "deploy/image.sh")
        image = f"{self.lab.tag}:typed"
        desk.type(replaced(build, " rangekv", f" {image}"))
        assert run("docker", "run", "--rm", image, "/app", "version").startswith("rangekv ")

    @apart
    def test_V2_placement_nodes(self):
        *placement, n1 = self.machines(pd1=21, pd2=22, pd3=23, n1=11)
        first, store = block("docs/guides/deploy.md", "/app pd")
        for n, terminal in enumerate(placement, 1):
            terminal.type(as_placement_node(first, n))
        n1.type(store)
        settle([n1.host], keys=2)

    def configure_vms(self):
        """Types the block for n2 on each VM, with the VM's own name."""
        commands = "\n".join(block("docs/guides/deploy.md", "<<END"))
        for n, vm in enumerate(self.vms, 1):
            vm.type(replaced(commands, "ID=n2 IP=10.0.0.12", f"ID=n{n} IP=10.0.0.1{n}"))

    def on_all_vms(self, commands):
        for vm in self.vms:
            vm.type(*commands)

    def test_V3_five_vms_with_tls(self):
        self.desk, *self.vms = self.machines(desk=2, **VMS)
        self.configure_vms()
        *certificates, copy = block("docs/guides/deploy.md", "create-ca")
        self.desk.type(*certificates, replaced(replaced(copy, "scp ", "cp "), "root@10.0.0.1$n:", f"{self.lab.directory}/docker-n$n"))
        self.on_all_vms(block("docs/guides/deploy.md", "secure = "))
        self.on_all_vms(block("docs/guides/deploy.md", "--config"))
        said = self.desk.insist(*block("docs/guides/deploy.md", "--secure certs"))
        assert "\nOK\n" in said and '"TableNames"' in said, said
        until("all nodes have joined", lambda: set(VMS) <= set(self.vms[1].type(*block("docs/guides/ctl.md", "docker exec")).split()))

    def test_V4_a_backup_and_an_upgrade_with_tls(self):
        n1 = self.vms[0]
        n1.type(*block("docs/guides/ctl.md", "export RANGEKV_ENDPOINTS"), f"export RANGEKV_SECURE={self.desk.home}/certs")
        self.back_up(n1)
        *steps, _ = block("docs/guides/upgrade.md", "NEW_IMAGE")
        n1.type(*steps, *block("docs/guides/upgrade.md", "CERTS="))
        now_ms = time.time() * 1000
        until("a later restore point", lambda: json.loads(n1.type("rangekv ctl --json status"))["backup"]["newest_ms"] > now_ms)

    def back_up(self, vm):
        vm.type(*block("docs/guides/deploy.md", "backup-to"), "export RANGEKV_BACKUP_KEY=/etc/rangekv/certs/backup.key")
        until("a restore point", lambda: json.loads(vm.type("rangekv backup list --json --from /backups/kv"))["windows"])

    def test_V5_a_recovery_from_the_image(self):
        cli = "REDISCLI_AUTH=$(cat certs/redis-password) redis-cli --tls --cacert certs/ca.crt -h 10.0.0.12"
        n1, n2 = self.lose_the_majority(self.desk, cli)
        survey, plan, apply = block("docs/guides/deploy.md", "recover survey")
        n1.type("docker stop rangekv", survey)
        n2.type("docker stop rangekv", replaced(survey, "n1", "n2"), f"cp n2.json {n1.home}")
        name = plan_name(n1.type(plan, f"cp plan.json {n2.home}"))
        for vm in n1, n2:
            typed = vm.try_(apply, keys=f"{name}\n")
            assert typed.status == 0, typed
        self.start_survivors()
        assert self.desk.insist(f"{cli} GET health", f"{cli} SET recovered yes") == "last\nOK"

    def lose_the_majority(self, vm, cli):
        """Removes three VMs of five, once the others have all writes. Returns the others. `cli` is redis-cli on `vm`."""
        def voters():
            ranges = json.loads(self.vms[0].type("rangekv ctl --json range list"))
            return {sum(replica["role"] == "voter" for replica in it["replicas"]) for it in ranges}
        until("five voters of each range", lambda: voters() == {len(VMS)})
        for lost in self.vms[2:4]:
            lost.type("docker rm -f rangekv")
        # This write needs all three that are left.
        vm.insist(f"{cli} SET health last")
        self.vms[4].type("docker rm -f rangekv")
        return self.vms[:2]

    def start_survivors(self):
        for vm in self.vms[:2]:
            assert vm.type("find /var/lib/rangekv ! -user 65532") == "", "the store can't write these files"
            vm.host.start()

    def test_V6_five_open_vms(self):
        self.vms = self.machines(**VMS)
        self.configure_vms()
        self.on_all_vms(block("docs/guides/deploy.md", "--config"))
        settle(self.hosts, keys=2)
        assert redis(self.hosts[0], "SET", "health", "ok") == "OK"
        for vm in self.vms:
            vm.type(*block("docs/guides/ctl.md", "export RANGEKV_ENDPOINTS"))
        [search] = block("docs/guides/monitoring.md", "docker logs")
        assert any(vm.try_(search).status == 0 for vm in self.vms)

    def test_V7_an_upgrade_and_a_new_machine(self):
        self.vms[0].type(*block("docs/guides/upgrade.md", "NEW_IMAGE"))
        assert "is finalized" in self.vms[0].type(*block("docs/guides/upgrade.md", "upgrade finalize"))
        self.vms[4].type(*block("docs/guides/nodes.md", "-delete"))
        assert self.vms[4].insist("redis-cli -h 10.0.0.15 GET health") == "ok"

    def test_V8_a_backup_to_a_volume(self):
        n1 = self.vms[0]
        self.back_up(n1)
        # The time of the restore is given in seconds.
        time.sleep(1)
        moment = n1.type("date +%H:%M:%S")
        time.sleep(0.2)
        n1.type("redis-cli -h 10.0.0.11 FLUSHALL", *(it.replace("14:02:59", moment) for it in block("docs/guides/deploy.md", "14:02:59")))
        assert n1.type("redis-cli -h 10.0.0.12 GET health") == "ok"

    def test_V9_a_recovery_by_the_program(self):
        cli = "redis-cli -h 10.0.0.12"
        n1, n2 = self.lose_the_majority(self.vms[1], cli)
        stop, survey, plan, apply = block("docs/runbooks/critical/no-majority.md", "recover survey")
        n1.type(stop, survey)
        n2.type(stop, replaced(survey, "n1", "n2"), f"cp n2.json {n1.home}")
        name = plan_name(n1.type(plan, f"cp plan.json {n2.home}"))
        for vm in n1, n2:
            typed = vm.try_(apply, keys=f"{name}\n")
            assert typed.status == 0, typed
        self.start_survivors()
        assert n2.insist(f"{cli} GET health", f"{cli} SET recovered yes") == "last\nOK"


def plan_name(said):
    return re.search(r"[Pp]lan ([0-9a-f]{6,})", said)[1]
