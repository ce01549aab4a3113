"""Checks the chart without a cluster: `helm lint`, the schemas of Kubernetes, and the refusal of bad values. Usage: helm_lint.py BINARY"""

import json
import pathlib
import shutil
import subprocess
import sys

import kubernetes_validate
import yaml

CHART = pathlib.Path(__file__).resolve().parents[2] / "deploy/helm/rangekv"

# Takes the branches of the templates that the defaults don't take. Only helm_drill.py sees the Job, which needs a running release.
FULL = {
    "replicas": 5, "onePodPerMachine": False, "storage": {"className": "ssd", "annotations": {"tier": "gold"}},
    "tls": {"secret": "tls", "certManager": {"issuerRef": {"name": "ca"}, "extraDnsNames": ["*.example.com"]}},
    "backup": {"to": "s3://bucket/kv", "keySecret": "key", "credentialsSecret": "aws", "claim": "share"},
    "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "imagePullSecrets": [{"name": "pull"}], "nodeSelector": {"disk": "ssd"}, "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "high", "serviceAccountName": "kv", "podLabels": {"team": "1"}, "podAnnotations": {"note": "true"},
    "extraArgs": ["--cache=1GiB"], "extraEnv": [{"name": "RANGEKV_LOG", "value": "debug"}],
    "prometheusRule": {"enabled": True}, "networkPolicy": {"enabled": True, "monitors": []}, "commonLabels": {"app.kubernetes.io/part-of": "shop"},
    "serviceAccount": {"create": True, "annotations": {"role": "backup"}},
    "service": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]},
    "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "ssd", "operator": "Exists"}]}]}},
    "extraEnvFrom": [{"secretRef": {"name": "more"}}], "extraVolumes": [{"name": "exports", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "exports", "mountPath": "/exports"}],
    "extraContainers": [{"name": "logs", "image": "logs"}], "initContainers": [{"name": "first", "image": "first"}],
}

REFUSED = [
    ({"replicas": 2}, "replicas"),
    ({"replicaCount": 5}, "replicaCount"),
    ({"backup": {"to": "/data/backup"}}, "/data/backup"),
    ({"backup": {"to": "/backups/kv"}}, "needs backup.claim"),
    ({"backup": {"to": "s3://bucket/kv"}, "tls": {"secret": "tls"}}, "needs backup.keySecret"),
    ({"tls": {"certManager": {"issuerRef": {"name": "ca"}}}}, "needs tls.secret"),
    ({"prometheusRule": {"enabled": True}}, "needs serviceMonitor.enabled"),
]


def helm(values, *words):
    return subprocess.run(["helm", *words, CHART, "--values", "-"], input=json.dumps(values), capture_output=True, text=True)


def render(values):
    done = helm(values, "template", "shop")
    assert done.returncode == 0, done.stderr
    return [it for it in yaml.safe_load_all(done.stdout) if it]


def pod_of(objects):
    [stores] = [it for it in objects if it["kind"] == "StatefulSet"]
    return stores["spec"]["template"]["spec"]


def main(binary):
    for values, kubernetes in ({}, "1.35"), (FULL, "1.28"):
        linted = helm(values, "lint", "--strict", "--kube-version", kubernetes)
        assert linted.returncode == 0, linted.stdout + linted.stderr
        objects = render(values)
        for it in objects:
            # Kubernetes has no schemas of these.
            if it["kind"] not in ("Certificate", "ServiceMonitor", "PrometheusRule"):
                kubernetes_validate.validate(it, kubernetes, strict=True)
        assert pod_of(objects) == pod_of(render({**values, "replicas": 7})), "scaling would restart the pods"
        node = pod_of(objects)["containers"][0]
        assert {it["name"] for it in node["volumeMounts"]} == {"data", *(it["name"] for it in pod_of(objects)["volumes"])}
        [test] = [it["spec"]["containers"] for it in objects if it["kind"] == "Pod"]
        for command in node["command"] + node["args"], node["lifecycle"]["preStop"]["exec"]["command"], *(it["command"] for it in test):
            # The program refuses an unknown flag before it comes to --help.
            subprocess.run([binary, *command[1:], "--help"], check=True, stdout=subprocess.DEVNULL)
    # With --reuse-values, an upgrade from 0.2.0 has no defaults for the newer values.
    assert render(dict.fromkeys(["serviceAccount", "networkPolicy", "prometheusRule", "commonLabels", "nodeAffinity", "extraVolumes"])) == render({})
    kinds = {it["kind"]: it for it in render(FULL)}
    assert kinds["PrometheusRule"]["spec"] == yaml.safe_load((CHART / "../../observability/alerts.yml").read_text()), "copy alerts.yml to the chart"
    assert all(rule["from"] for rule in kinds["NetworkPolicy"]["spec"]["ingress"]), "a rule without peers admits everybody"
    for values, words in REFUSED:
        done = helm(values, "template")
        assert done.returncode != 0 and words in done.stderr, (values, done.stderr)
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    version = subprocess.check_output([binary, "version"], text=True).split()[1]
    assert chart["version"] == chart["appVersion"] == version, f"Chart.yaml must have the version {version}"


if __name__ == "__main__":
    if shutil.which("helm"):
        main(sys.argv[1])
    else:
        print("SKIPPED: needs kubernetes-helm from conda-forge")
