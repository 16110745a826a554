#!/usr/bin/env python3
"""Installs, upgrades and uninstalls Lictor's Helm chart on a real kube-apiserver and kube-controller-manager.

Usage: helm-chart.py BINARY. The caller provides a private network namespace. No container runs: the test sets the status of
pods, as a kubelet would. The patterns in patterns/lictor_chart.py run the containers.
"""

import base64
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "tests/deployments"))
from checks import Failure, eventually, eventually_equal, expect, expect_in, log  # noqa: E402
from cluster import expect_refused  # noqa: E402

BINARY, CHART = os.path.abspath(sys.argv[1]), ROOT / "packaging/helm/lictor"
PROCESSES = []

EVERYTHING = "backup.enabled=true,metrics.serviceMonitor.enabled=true,metrics.prometheusRule.enabled=true"
VALID_VALUES = [
    "replicas=3",
    EVERYTHING,
    f"{EVERYTHING},tls.enabled=false,acl.enabled=false,replicas=1,podDisruptionBudget.enabled=false",
    f"{EVERYTHING},clusterKey.existingSecret=a,tls.existingSecret=b,backup.persistence.existingClaim=c,"
    + ",".join(f"acl.{kind}Token.existingSecret={kind}" for kind in ["management", "dns", "metrics"]),
    "backup.enabled=true,backup.s3.bucket=b,backup.s3.region=r,backup.s3.endpoint=s3.example,backup.s3.existingSecret=s",
    "replicas=5,podAntiAffinity=required,podLabels.a=b,podAnnotations.a=b,nodeSelector.a=b,tolerations[0].operator=Exists,"
    "imagePullSecrets[0].name=a,persistence.storageClass=a,service.type=NodePort,service.annotations.a=b,"
    "staleService.clusterIP=10.96.0.53,tls.extraIpAddresses={192.0.2.1},extraConfig.limits.state_quota_bytes=268435456",
]
# Each value, and a part of its error.
INVALID_VALUES = {
    "replica=3": "replica",
    "replicas=2": "replicas",
    "tls.enable=false": "enable",
    "acl.enabled=yes": "enabled",
    "persistence.size=10GB": "size",
    "backup.schedule=hourly": "schedule",
    "backup.enabled=true,backup.s3.bucket=b": "needs backup.s3.region",
    "metrics.prometheusRule.enabled=true": "needs metrics.serviceMonitor.enabled",
}


def run(*command, stdin=""):
    for process in PROCESSES:
        expect(f"the exit code of {process.args[0]}", process.poll(), None)
    result = subprocess.run(command, input=stdin, capture_output=True, text=True)
    if result.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))[:120]} failed: {result.stdout[-300:]}{result.stderr[-800:]}")
    return result.stdout


def start(*command):
    with open(f"{command[0]}.log", "w") as output:
        PROCESSES.append(subprocess.Popen(command, stdout=output, stderr=output))


def get(*what):
    return json.loads(run("kubectl", "get", *what, "-o", "json"))


def create(item, *options):
    run("kubectl", "create", *options, "-f", "-", stdin=json.dumps(item))


def start_control_plane():
    run("ip", "link", "set", "lo", "up")
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=api", "-keyout", "api.key", "-out", "api.crt",
        "-addext", "subjectAltName=IP:127.0.0.1")
    Path("tokens.csv").write_text("secret,admin,admin,system:masters\n")
    start("etcd", "--data-dir=etcd", "--unsafe-no-fsync")
    start(
        "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--advertise-address=192.0.2.9", "--token-auth-file=tokens.csv",
        "--tls-cert-file=api.crt", "--tls-private-key-file=api.key", "--service-account-key-file=api.key",
        "--service-account-signing-key-file=api.key", "--service-account-issuer=https://test",
        "--service-cluster-ip-range=10.96.0.0/16",
    )
    run("kubectl", "config", "set-cluster", "test", "--server=https://127.0.0.1:6443", "--certificate-authority=api.crt")
    run("kubectl", "config", "set-credentials", "admin", "--token=secret")
    run("kubectl", "config", "set-context", "test", "--cluster=test", "--user=admin", "--namespace=shop")
    run("kubectl", "config", "use-context", "test")
    eventually("kube-apiserver is ready", lambda: run("kubectl", "get", "--raw=/readyz"))
    controllers = "statefulset,job,endpointslice,disruption,serviceaccount,garbagecollector"
    options = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0", f"--controllers={controllers}"]
    start("kube-controller-manager", *options)
    create({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node"}})
    run("kubectl", "create", "namespace", "shop")
    for mode in ["enforce", "warn"]:
        run("kubectl", "label", "namespace", "shop", f"pod-security.kubernetes.io/{mode}=restricted")
    for kind in ["ServiceMonitor", "PrometheusRule"]:
        plural, group = f"{kind.lower()}s", "monitoring.coreos.com"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
        spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        definition = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": spec}
        create(definition | {"metadata": {"name": f"{plural}.{group}"}})
        eventually(f"{kind} is served", lambda: get(plural))


def test_values():
    for values in VALID_VALUES:
        log(f"checking {values}")
        run("helm", "lint", "--strict", CHART, "--set", values)
        # A violation of the restricted Pod Security level is a warning.
        manifest = run("helm", "template", "kv", CHART, "--set", values)
        run("kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f", "-", stdin=manifest)
    for values, error in INVALID_VALUES.items():
        expect_refused(values, lambda: run("helm", "template", "kv", CHART, "--set", values), error)


def secrets():
    return {item["metadata"]["name"]: item["data"] for item in get("secrets", "-l", "app.kubernetes.io/name=lictor")["items"]}


def pods(selector):
    """Returns the UID of each pod. Also schedules new pods and removes terminating ones, as a scheduler and a kubelet would."""
    found = {}
    for pod in get("pods", "-l", selector)["items"]:
        name = pod["metadata"]["name"]
        if "deletionTimestamp" in pod["metadata"]:
            run("kubectl", "delete", "pod", name, "--force", "--ignore-not-found", "--wait=false")
            continue
        if "nodeName" not in pod["spec"]:
            create({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": {"name": "node"}})
        found[name] = pod["metadata"]["uid"]
    return found


def servers():
    return pods("app.kubernetes.io/component=server")


def set_status(pod, status):
    run("kubectl", "patch", "pod", pod, "--subresource=status", "--type=merge", "-p", json.dumps({"status": status}))


def set_ready(pod, ready):
    address = f"10.1.0.{int(pod[-1]) + 1}"
    condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": "2020-01-01T00:00:00Z"}
    set_status(pod, {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": [condition]})


def endpoints(service):
    slices = get("endpointslices", "-l", f"kubernetes.io/service-name={service}")["items"]
    entries = [entry for item in slices for entry in item["endpoints"] or []]
    return sorted(entry["targetRef"]["name"] for entry in entries if entry["conditions"]["ready"])


def deploy(package, values=EVERYTHING, name="lictor"):
    run("helm", "upgrade", "--install", name, package, "--no-hooks", "--set", values)


def install_with_hook(package, name):
    """Installs a release, and completes the pod of the ACL job, for which Helm waits."""
    helm = subprocess.Popen(["helm", "install", name, package, "--set", EVERYTHING], stdout=subprocess.PIPE, text=True)
    selector = f"app.kubernetes.io/instance={name},app.kubernetes.io/component=acl"
    eventually_equal("the number of pods of the ACL job", lambda: len(pods(selector)), 1)
    set_status(*pods(selector), {"phase": "Succeeded"})
    expect_in("the notes", "management token", helm.communicate(timeout=120)[0])
    expect("the exit code of helm install", helm.returncode, 0)


def test_rules_and_configuration():
    rules = get("prometheusrule", "lictor")["spec"]
    Path("rules.json").write_text(json.dumps(rules))
    count = (ROOT / "docs/operations/alerts.yaml").read_text().count("- alert:")
    expect_in("promtool", f"{count} rules found", run("promtool", "check", "rules", "rules.json"))
    key = base64.b64decode(secrets()["lictor-cluster-key"]["key"]).decode()
    expect("the length of the cluster key", len(key), len(run(BINARY, "keygen").strip()))


def test_services_and_evictions():
    names = [f"lictor-{number}" for number in range(3)]
    eventually_equal("the servers", lambda: sorted(servers()), names)
    run("kubectl", "create", "job", "backup", "--from=cronjob/lictor-backup")
    eventually_equal("the number of backup pods", lambda: len(pods("job-name=backup")), 1)
    running = {"phase": "Running", "podIP": "10.1.1.1", "conditions": [{"type": "Ready", "status": "True"}]}
    set_status(*pods("job-name=backup"), running)
    for name in names:
        set_ready(name, name != "lictor-2")
    eventually_equal("the endpoints for clients", lambda: endpoints("lictor"), names[:2])
    for service in ["lictor-stale", "lictor-servers"]:
        eventually_equal(f"the endpoints of {service}", lambda: endpoints(service), names)

    def evict():
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "lictor-0"}}
        create(eviction, "--raw=/api/v1/namespaces/shop/pods/lictor-0/eviction?dryRun=All")

    eventually_equal("the budget's healthy pods", lambda: get("pdb", "lictor")["status"]["currentHealthy"], 2)
    expect_refused("an eviction while a server is not ready", evict, "disruption budget")
    set_ready("lictor-2", True)
    eventually("an eviction is allowed", evict)


def test_restore_job():
    """Runs the manual's commands that create a restore job."""
    [script] = re.findall(r"^patch=.*?(?=```)", (ROOT / "docs/operations/kubernetes.md").read_text(), re.MULTILINE | re.DOTALL)
    run("bash", "-eo", "pipefail", "-c", script)
    [container] = get("job", "restore")["spec"]["template"]["spec"]["containers"]
    expect("the arguments of the restore job", container["args"], ["snapshot", "restore", "SNAPSHOT"])


def test_upgrades(package):
    before, template = secrets(), get("statefulset", "lictor")["spec"]["template"]
    expect("the number of Secrets", len(before), 6)
    deploy(package)
    expect("Secrets after an upgrade", secrets() == before, True)
    expect("the pod template after an upgrade", get("statefulset", "lictor")["spec"]["template"], template)

    old = servers()
    deploy(package, f"{EVERYTHING},extraConfig.log_level=debug")
    for count, name in enumerate(sorted(old, reverse=True), 1):
        eventually_equal(f"whether {name} was replaced", lambda: servers().get(name, old[name]) != old[name], True)
        expect("replaced pods before the new one is ready", len(old.items() - servers().items()), count)
        set_ready(name, True)
    expect_refused("scaling to one server", lambda: deploy(package, "replicas=1"), "would lose the quorum")

    run("helm", "uninstall", "lictor")
    eventually_equal("the servers", servers, {})
    expect("the number of volumes after an uninstall", len(get("pvc")["items"]), 4)
    deploy(package)
    expect("Secrets after a reinstall", secrets() == before, True)


def test_certificate_renewal(package):
    def renew(values, name):
        before = secrets()
        deploy(package, values)
        after = secrets()
        expect("changed Secrets", [secret for secret in before if before[secret] != after[secret]], ["lictor-tls"])
        Path("ca.crt").write_bytes(base64.b64decode(before["lictor-tls"]["ca.crt"]))
        Path("tls.crt").write_bytes(base64.b64decode(after["lictor-tls"]["tls.crt"]))
        run("openssl", "verify", "-CAfile", "ca.crt", "-verify_hostname", name, "tls.crt")

    # The field manager is Helm's, so that the change looks like the passing of time and not like a conflict.
    secret = get("secret", "lictor-tls")
    annotations = secret["metadata"]["annotations"] | {"lictor/renew-after": "1"}
    secret["metadata"] = {key: secret["metadata"][key] for key in ["name", "labels"]} | {"annotations": annotations}
    run("kubectl", "apply", "--server-side", "--field-manager=helm", "--force-conflicts", "-f", "-", stdin=json.dumps(secret))
    renew(EVERYTHING, "lictor.shop.svc")
    renew(f"{EVERYTHING},tls.extraDnsNames={{kv.example.com}}", "kv.example.com")


def test_long_names(package):
    for name in ["x" * 52 + "a", "x" * 52 + "b"]:
        install_with_hook(package, name)
        selector = f"app.kubernetes.io/instance={name},app.kubernetes.io/component=server"
        eventually_equal("the number of servers", lambda: len(pods(selector)), 3)


def main():
    os.environ |= {"HOME": os.getcwd(), "KUBECONFIG": os.path.abspath("kubeconfig"), "NO_PROXY": "127.0.0.1"}
    start_control_plane()
    test_values()
    # The package must work without the repository, although the chart links to the alert rules.
    run("helm", "package", CHART)
    [package] = Path.cwd().glob("lictor-*.tgz")
    install_with_hook(package, "lictor")
    test_rules_and_configuration()
    test_services_and_evictions()
    test_restore_job()
    test_upgrades(package)
    test_certificate_renewal(package)
    test_long_names(package)
    log("passed")


if __name__ == "__main__":
    os.chdir(tempfile.mkdtemp(prefix="helm-chart-"))
    try:
        main()
    except Failure as failure:
        sys.exit(" ".join(str(failure).split()))
    finally:
        for process in PROCESSES:
            process.kill()
