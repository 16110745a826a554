"""Checks the chart's values and templates against the API server. No pod starts: the node selector matches no node."""

import json
from pathlib import Path

from kubernetes_node import create, get, kubectl
from kubernetes_release import CHART, Release, expect_failure
from steps import expect, run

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


def define_prometheus_resources(node):
    group = "monitoring.coreos.com"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in ("ServiceMonitor", "PrometheusRule"):
        plural = f"{kind.lower()}s"
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
        spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        definition = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": spec}
        create(definition | {"metadata": {"name": f"{plural}.{group}"}})
        node.wait(f"{kind} is served", lambda: get(plural))


def check_values():
    for values in VALID_VALUES:
        run("helm", "lint", "--strict", CHART, "--set", values)
        # A violation of the restricted Pod Security level is a warning.
        manifest = run("helm", "template", "kv", CHART, "--set", values)
        kubectl("create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "--filename=-", input=manifest)
    for values, error in INVALID_VALUES.items():
        expect_failure(lambda: run("helm", "template", "kv", CHART, "--set", values), error)


def deploy(package, name="lictor", values=EVERYTHING):
    run("helm", "upgrade", "--install", name, package, "--no-hooks", "--set", f"{values},nodeSelector.absent=label")


def check_certificate_renewal(release, package):
    def renew(values, name):
        before = release.secrets()
        deploy(package, values=values)
        after = release.secrets()
        changed = {entry for entry in before if before[entry] != after[entry]}
        expect("the changed entries of Secrets", changed, {"lictor-tls/tls.crt", "lictor-tls/tls.key"})
        Path("ca.crt").write_text(before["lictor-tls/ca.crt"])
        run("openssl", "verify", "-CAfile", "ca.crt", "-verify_hostname", name, input=after["lictor-tls/tls.crt"])

    deploy(package)
    # The field manager is Helm's, so that the change looks like the passing of time and not like a conflict.
    secret = get("secret", "lictor-tls")
    annotations = secret["metadata"]["annotations"] | {"lictor/renew-after": "1"}
    secret["metadata"] = {key: secret["metadata"][key] for key in ("name", "labels")} | {"annotations": annotations}
    kubectl("apply", "--server-side", "--field-manager=helm", "--force-conflicts", "--filename=-", input=json.dumps(secret))
    renew(EVERYTHING, f"lictor.{release.namespace}.svc")
    renew(f"{EVERYTHING},tls.extraDnsNames={{kv.example.com}}", "kv.example.com")


def check_long_names(node, package):
    for name in ("x" * 52 + "a", "x" * 52 + "b"):
        deploy(package, name)
        kubectl("create", "--dry-run=server", "--filename=-", input=run("helm", "get", "hooks", name))
        selector = f"--selector=app.kubernetes.io/instance={name}"
        node.wait("the servers' pods exist", lambda: expect("the number of pods", len(get("pods", selector)["items"]), 3))


def test(steps, node):
    release = Release(node, "templates", CHART)
    define_prometheus_resources(node)
    # The package must work without the repository, although the chart links to the alert rules.
    run("helm", "package", CHART, "--destination=package")
    [package] = Path("package").iterdir()
    with steps.step("templates: Valid values meet the restricted policy, and invalid ones are refused"):
        check_values()
    with steps.step("templates: An upgrade renews a certificate that is old or lacks a name"):
        check_certificate_renewal(release, package)
    with steps.step("templates: Two releases with the longest names do not collide"):
        check_long_names(node, package)
    kubectl("delete", "namespace", release.namespace, "--wait=false")
