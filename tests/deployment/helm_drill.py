"""Types docs/guides/kubernetes.md into a real Kubernetes, with TLS and under a writing client. Usage: helm_drill.py BINARY

After each step all pods must be ready, belong to the first cluster, and serve every acknowledged write.
"""

import contextlib
import itertools
import json
import os
import pathlib
import shutil
import signal
import ssl
import sys
import threading
import time

import redis
import yaml

import kubernetes_lab as lab
from kubernetes_lab import get, sh, until

sys.path.insert(0, str(lab.ROOT / "tests/acceptance"))
from pages import block, find, replaced

SERVICE = "rangekv-client.default.svc"
INSTALL, STATUS = block("docs/guides/kubernetes.md", "helm install")
[UPGRADE] = block("docs/guides/kubernetes.md", "helm upgrade")


def host(n):
    return f"rangekv-{n}.rangekv.default.svc.cluster.local"


def connect(name):
    return redis.Redis(name, ssl=True, ssl_ca_certs="certs/ca.crt", password=pathlib.Path("certs/redis-password").read_text().strip(),
                       socket_timeout=30, socket_connect_timeout=2, retry=None)


def ctl(words, n=1):
    return json.loads(sh(f"kubectl exec rangekv-{n} -- /app ctl --json {words}"))


def pods():
    return get("pods -l app.kubernetes.io/name=rangekv")["items"]


def uids():
    return {pod["metadata"]["uid"] for pod in pods()}


def is_ready(pod):
    conditions = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def processes(start):
    """The ids of the drill's processes whose command line begins so."""
    found = []
    for path in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (path / "cmdline").read_text().replace("\0", " ").startswith(start):
                found.append(int(path.name))
    return found


def volume(n):
    return pathlib.Path(get(f"pv {get(f'pvc data-rangekv-{n}')['spec']['volumeName']}")["spec"]["local"]["path"])


def wait_for_log(of, words):
    until(f"{words!r} in the log of {of}", lambda: words in sh(f"kubectl logs {of}"))


def issue_certificates():
    """Does cert-manager's work for the chart's Certificates."""
    usages = {"server auth": "serverAuth", "client auth": "clientAuth"}
    for spec in (it["spec"] for it in get("certificates.cert-manager.io")["items"]):
        names = [f"{kind}:{it}" for kind, field in (("URI", "uris"), ("DNS", "dnsNames"), ("IP", "ipAddresses")) for it in spec[field]]
        sh(f"openssl req -x509 -CA certs/ca.crt -CAkey certs/ca.key -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 "
           f"-subj /CN={spec['commonName']} -addext subjectAltName={','.join(names)} -addext basicConstraints=CA:FALSE "
           f"-addext extendedKeyUsage={','.join(usages[it] for it in spec['usages'] if it in usages)} -keyout tls.key -out tls.crt")
        sh(f"kubectl create secret tls {spec['secretName']} --cert tls.crt --key tls.key --dry-run=client -o json | kubectl apply -f -")


class Writer(threading.Thread):
    """Writes new keys through the Service, and connects again when its pod goes."""

    def __init__(self):
        super().__init__(daemon=True)
        self.acknowledged, self.error_replies, self.longest_pause = [], [], 0

    def run(self):
        client, last = connect(SERVICE), time.monotonic()
        for key in itertools.count():
            time.sleep(0.05)
            try:
                client.set(key, key)
                self.acknowledged.append(key)
                self.longest_pause, last = max(self.longest_pause, time.monotonic() - last), time.monotonic()
            except (redis.ConnectionError, redis.TimeoutError):
                time.sleep(0.2)
            except redis.RedisError as error:
                self.error_replies.append(error)

    def wait_for(self, writes):
        goal = len(self.acknowledged) + writes
        until(f"{writes} more writes", lambda: len(self.acknowledged) >= goal)


class Drill:
    def run(self):
        self.writer = Writer()
        for step in (self.install, self.roll_while_a_pod_is_down, self.delete_all_pods, self.lose_the_volume_of_pod_0, self.scale_up,
                     self.lose_three_volumes_while_the_rest_is_down, self.scale_down, self.scale_up_with_old_volumes,
                     self.renew_certificates, self.scrape_metrics, self.restore_the_backup):
            began, self.writer.longest_pause = time.monotonic(), 0
            step()
            self.check()
            # That step has no quorum for a while.
            assert step == self.lose_three_volumes_while_the_rest_is_down or not self.writer.error_replies, self.writer.error_replies
            self.writer.error_replies.clear()
            print(f"{step.__name__}: {time.monotonic() - began:.0f} s; writes paused for at most {self.writer.longest_pause:.1f} s")
        print(f"all {len(self.writer.acknowledged)} acknowledged writes are there")

    def check(self):
        count = self.values["replicas"]
        until("ready pods", lambda: [is_ready(it) for it in pods()] == [True] * count)
        until("all copies", self.is_replicated)
        self.writer.wait_for(10)
        keys = self.writer.acknowledged[:]
        for n in range(count):
            assert until("the status", lambda: ctl("status", n))["cluster"] == self.cluster
            assert connect(host(n)).mget(keys) == [b"%d" % key for key in keys], f"pod {n} misses writes"

    def is_replicated(self):
        up = {it["id"] for it in ctl("store list") if it["state"] == "up"}
        return all([it["role"] == "voter" and it["store"] in up and not it["lagging"] for it in range_["replicas"]] == [True] * self.copies
                   for range_ in ctl("range list"))

    def change(self, **values):
        self.values.update(values)
        lab.write("values.yaml", self.values)

    def begin_upgrade(self, **values):
        self.change(**values)
        sh(replaced(UPGRADE, " --wait", ""))

    def install(self):
        lab.add_kind("monitoring.coreos.com", "ServiceMonitor")
        lab.add_kind("cert-manager.io", "Certificate")
        lab.add_volumes(7)
        lab.add_volumes(1, "ReadWriteMany")
        lab.apply("v1", "PersistentVolumeClaim", "share", spec={"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}})
        sh("kubectl create secret generic aws --from-literal=AWS_REGION=local")
        sh("\n".join(block("docs/guides/kubernetes.md", "create-ca")))
        self.values = yaml.safe_load(find("docs/guides/kubernetes.md", "keySecret").text)
        self.values["image"]["tag"] = "test"
        self.values["backup"].update(to="/backups/kv", claim="share")
        self.change(replicas=3, onePodPerMachine=False, resources={"requests": {"cpu": "200m", "memory": "256Mi"}})
        sh("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        sh(INSTALL)
        until("the status", lambda: sh(STATUS))
        self.cluster, self.copies = ctl("status")["cluster"], 3
        assert [it["zone"] for it in ctl("store list")] == [lab.ZONE] * 3
        self.writer.start()
        until("a restore point", lambda: ctl("status")["backup"]["newest_ms"])
        sh(*block("docs/guides/kubernetes.md", "helm test"))

    def roll_while_a_pod_is_down(self):
        """The update changes to cert-manager's certificates."""
        before, needed = uids(), processes("/app start --id=rangekv-2")
        sh("kubectl cordon machine; kubectl delete pod rangekv-0")
        until("the budget", lambda: get("pdb rangekv")["status"]["disruptionsAllowed"] == 0)
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "rangekv-1"}})
        assert "disruption budget" in sh("kubectl create --raw /api/v1/namespaces/default/pods/rangekv-1/eviction -f -", eviction, fails=True)
        sh("kubectl create secret generic shared --from-file=certs/{ca.crt,redis-password,dynamo-credentials,token.reader.monitor}")
        self.begin_upgrade(tls={"secret": "shared", "certManager": {"issuerRef": {"name": "ca"}}})
        issue_certificates()
        until("the deletion of pod 2", lambda: "deletionTimestamp" in get("pod rangekv-2")["metadata"])
        # These take longer than the hook's --timeout and the cache of DNS together.
        self.writer.wait_for(1500)
        assert needed and processes("/app start --id=rangekv-2") == needed, "the hook has let a needed pod stop"
        sh("kubectl uncordon machine")
        self.wait_for_new_pods(before)

    def delete_all_pods(self):
        before = uids()
        sh("kubectl delete pods --all --wait=false")
        self.wait_for_new_pods(before)

    def wait_for_new_pods(self, before):
        running = []
        until("new pods", lambda: running.append(len(processes("/app start"))) or not before & uids())
        assert min(running) >= 2, f"two of three nodes were stopped at once: {running}"

    def lose_the_volume_of_pod_0(self):
        [process], disk = processes("/app start --id=rangekv-0"), volume(0)
        os.kill(process, signal.SIGSTOP)
        (disk / "rangekv").rename(disk / "lost")
        os.kill(process, signal.SIGKILL)
        wait_for_log("rangekv-0", "is registered with another data directory")
        sh("\n".join(block("docs/guides/kubernetes.md", "data-rangekv-0")))

    def scale_up(self):
        before, self.copies = uids(), 5
        self.begin_upgrade(replicas=5)
        issue_certificates()
        sh("kubectl rollout status statefulset/rangekv")
        assert before < uids(), "scaling has restarted a pod"

    def lose_three_volumes_while_the_rest_is_down(self):
        """The volumes return in the end, and all pods have new addresses."""
        disks, addresses = [volume(n) for n in range(5)], {it["status"]["podIP"] for it in pods()}
        sh(*block("docs/guides/kubernetes.md", "helm uninstall"))
        until("the end of all pods", lambda: not pods())
        # A pod whose volume can't be mounted gets no address and no name.
        emptied, absent = [it / "rangekv" for it in disks[:3]], disks[3:]
        for path in emptied + absent:
            path.rename(f"{path}.away")
        sh(replaced(INSTALL, " --wait", ""))
        wait_for_log("rangekv-0", f'[\\"{host(3)}:50051\\", \\"{host(4)}:50051\\"]')
        for path in absent:
            os.rename(f"{path}.away", path)
        wait_for_log("rangekv-0", "asking again")
        assert not any(map(is_ready, pods())) and not any((it / "IDENTITY").exists() for it in emptied), "a second cluster"
        for n, path in enumerate(emptied):
            [process] = processes(f"/app start --id=rangekv-{n}")
            shutil.rmtree(path)
            os.rename(f"{path}.away", path)
            os.kill(process, signal.SIGKILL)
        assert not addresses & {it["status"].get("podIP") for it in pods()}

    def scale_down(self):
        before, self.copies = uids(), 3
        self.change(replicas=3)
        # Three pods can't hold five copies.
        sh(replaced(UPGRADE, "1h", "10s"), fails=True)
        wait_for_log("job/rangekv-drain", "replication-factor")
        assert get("statefulset rangekv")["spec"]["replicas"] == 5
        sh(*block("docs/guides/kubernetes.md", "replication-factor"))
        sh(UPGRADE)
        assert not any(it["replicas"] for it in ctl("store list") if it["name"] in ("rangekv-3", "rangekv-4"))
        assert uids() <= before, "scaling has restarted a pod"

    def scale_up_with_old_volumes(self):
        """Pod 3 is only drained, and pod 4 is removed."""
        remove, delete_claim = block("docs/guides/kubernetes.md", "data-rangekv-4")
        sh(remove)
        self.begin_upgrade(replicas=5)
        until("a drained pod", lambda: "it is draining" in sh(f"curl -m 5 'http://{host(3)}:8080/ready?strict=1'"))
        ctl("store drain rangekv-3 --undo")
        wait_for_log("rangekv-4", "was removed from the cluster")
        sh(f"{delete_claim} --wait=false; kubectl delete pod rangekv-4")
        ctl("config set replication-factor auto")
        self.copies = 5

    def renew_certificates(self):
        def shown():
            return {ssl.get_server_certificate((host(n), 6379)) for n in range(5)}

        old, running = shown(), processes("/app start")
        issue_certificates()
        until("new certificates", lambda: not old & shown())
        assert processes("/app start") == running

    def scrape_metrics(self):
        monitor = get("servicemonitor rangekv")["spec"]
        [endpoint] = monitor["endpoints"]
        for file, secret in ("token", endpoint["authorization"]["credentials"]), ("ca", endpoint["tlsConfig"]["ca"]["secret"]):
            sh(f"base64 -d > {file}", get(f"secret {secret['name']}")["data"][secret["key"]])
        selector = ",".join(map("=".join, monitor["selector"]["matchLabels"].items()))
        targets = [f"{it['addresses'][0]}:{port['port']}" for part in get(f"endpointslices -l {selector}")["items"]
                   for it in part["endpoints"] for port in part["ports"] if port["name"] == endpoint["port"]]
        assert len(targets) == 5, targets
        url = f"{endpoint['scheme']}://{endpoint['tlsConfig']['serverName']}{endpoint['path']}?format={endpoint['params']['format'][0]}"
        for target in targets:
            assert "# TYPE rangekv_" in sh(f"curl -fsS --cacert ca --oauth2-bearer $(cat token) --connect-to ::{target} '{url}'")

    def restore_the_backup(self):
        keys, now_ms = self.writer.acknowledged[:], time.time() * 1000
        app = "kubectl exec rangekv-0 -- /app"
        until("a later restore point", lambda: any(
            it["last_ms"] > now_ms for it in json.loads(sh(f"{app} backup list --json --from /backups/kv"))["windows"]))
        sh(f"{app} restore --from /backups/kv --database 0 --as 1")
        restored = connect(SERVICE).client()
        restored.select(1)
        assert restored.mget(keys) == [b"%d" % key for key in keys]


if __name__ == "__main__":
    lab.main(Drill().run)
