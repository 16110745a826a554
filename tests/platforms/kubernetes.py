#!/usr/bin/env python3
"""Runs the Helm chart on a Kubernetes cluster of one node, with the commands of docs/operations/kubernetes.md. Needs root."""

import json
import re
import sys
from pathlib import Path

import kubernetes_programs
import kubernetes_templates
import packages
import sandbox
from kubernetes_client import WRITERS
from kubernetes_node import NODE, Node, get, kubectl
from kubernetes_release import CHART, REPOSITORY, SERVERS, Release, expect_failure, page_commands, shell, start_application_pod
from steps import Failure, expect, expect_in, log, run

LOGS = packages.TARGET / "platforms/kubernetes-logs"


def install(release):
    """Installs under the restricted policy."""
    release.install()


def take_lock(release):
    """The application's token takes a lock and writes."""
    release.create_application_token()
    with release.load("first"):
        pass
    release.collect_endings()


def replace_all_pods(release, change):
    before, secrets = release.pods(), release.secrets()
    change()
    release.wait_until_healthy(3)
    expect("pods that were not replaced", before.items() & release.pods().items(), set())
    expect("whether the Secrets are unchanged", release.secrets() == secrets, True)


def rolling_update(release):
    """A rolling update fails no request."""
    # The later steps keep this level, so that the search for secrets covers the debug messages.
    with release.load("rolling-update"):
        replace_all_pods(release, lambda: release.upgrade(extraConfig={"log_level": "debug"}))


def scale(release):
    """Scaling to five servers and back fails no request, and restarts no server."""
    before = release.pods()
    with release.load("scale"):
        for count in (5, 3):
            release.upgrade(replicas=count)
            release.wait_until_healthy(count)
    expect("the pods", release.pods(), before)
    expect_failure(lambda: run("helm", "upgrade", "lictor", CHART, "--reuse-values", "--set=replicas=1"), "would lose the quorum")


def lose_volume(release):
    """Replacing the volume of a server fails no request."""
    def volume():
        return get("pvc/data-lictor-1")["spec"]["volumeName"]

    before = volume()
    # The sessions of the replaced server's node are invalidated.
    with release.load("lost-volume", session={"Node": "lictor-0"}):
        shell(page_commands("pvc/data-lictor-1"))
        release.wait_until_healthy(3)
    expect("whether the server has its old volume", volume() == before, False)


def wait_for_endpoints(release, service, names):
    def check():
        slices = get("endpointslices", f"--selector=kubernetes.io/service-name={service}")["items"]
        ready = [entry for item in slices for entry in item["endpoints"] or [] if entry["conditions"]["ready"]]
        expect("the endpoints", sorted(entry["targetRef"]["name"] for entry in ready), names)
    release.node.wait(f"{service} has the endpoints {names}", check)


def outage(release):
    """The budget refuses a second eviction, and only the stale Service works without a quorum."""
    def evict(pod):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        path = f"/api/v1/namespaces/{release.namespace}/pods/{pod}/eviction"
        kubectl("create", f"--raw={path}", "--filename=-", input=json.dumps(eviction))

    def read(service):
        address = f"-http-addr=https://{service}.{release.namespace}.svc:8501"
        return release.lictor("kv", "get", "-stale", address, key)

    key, value = min(release.written.items())
    # No pod can start again on a cordoned node.
    kubectl("cordon", NODE)
    try:
        release.node.wait("an eviction is allowed", lambda: evict("lictor-2"))
        expect_failure(lambda: evict("lictor-1"), "disruption budget")
        kubectl("delete", "pod/lictor-1")
        wait_for_endpoints(release, "lictor", [])
        wait_for_endpoints(release, "lictor-stale", ["lictor-0"])
        release.node.wait("lictor refuses connections", lambda: expect_failure(lambda: read("lictor"), "refused"))
        expect("a stale read", release.node.wait("lictor-stale responds", lambda: read("lictor-stale")), value)
    finally:
        kubectl("uncordon", NODE)
    release.wait_until_healthy(3)
    release.check_writes()


def back_up(release):
    """The backup job saves a snapshot."""
    release.upgrade(backup={"enabled": True, "schedule": "0 0 29 2 *"})
    [release.snapshot] = set(re.findall(r"[\w.-]+\.snap\b", shell(page_commands("job/backup-now"))))
    release.collect_endings()


def run_restore_job(release):
    shell(page_commands("create job restore").replace("SNAPSHOT", f"/backups/{release.snapshot}"))
    kubectl("wait", "--for=condition=complete", "--timeout=5m", "job/restore")
    kubectl("delete", "job/restore")
    release.check_writes()


def restore(release):
    """The restore job brings back deleted keys, and removes later ones."""
    release.lictor("kv", "delete", "-recurse", "app/")
    release.lictor("kv", "put", "later", "value")
    expect("the keys before the restore", release.lictor("kv", "get", "-keys"), "later")
    run_restore_job(release)
    expect_failure(lambda: release.lictor("kv", "get", "later"), "No key exists")


def uninstall(release):
    run("helm", "uninstall", "lictor")
    release.node.wait("the pods are gone", lambda: expect("the pods", release.pods(), {}))


def reinstall(release):
    """A new installation resumes with the same data and Secrets."""
    def change():
        uninstall(release)
        run("helm", "install", "lictor", CHART, "--values=values.yaml", "--timeout=10m")
    replace_all_pods(release, change)
    release.check_writes()


def restore_after_total_loss(release):
    """The restore job recovers from the loss of all servers' volumes."""
    uninstall(release)
    kubectl("delete", "pvc", "--selector", SERVERS)
    run("helm", "install", "lictor", CHART, "--values=values.yaml", "--timeout=10m")
    release.wait_until_healthy(3)
    expect("the keys before the restore", release.lictor("kv", "get", "-keys", "app/"), "")
    run_restore_job(release)
    # The snapshot's catalog reserves the servers' names for their old node IDs.
    for pod in release.pods():
        release.api("PUT", "catalog/deregister", {"Node": pod})
    release.node.wait("the servers are registered again",
                      lambda: expect("the nodes", len(release.api("GET", "catalog/nodes")), 3))
    with release.load("restored"):
        pass


def find_no_secret(release):
    """No log and no session ending contains a token or a key."""
    release.collect_endings()
    names = " ".join(release.node.pod_logs(release.namespace))
    for part in ("_lictor-4_", "_create-dns-token_", "_check-metrics-token_", "_backup-now-", "_restore-"):
        expect_in("the logs that are searched", part, names)
    expect_in("the session endings that are searched", "lictor-chart/acl", release.endings)
    if leaks := release.leaks():
        raise Failure("; ".join(f"{secret} is in {place}" for secret, place in leaks))


def remove(release):
    """Uninstalling removes the pods, the volumes and the Secrets."""
    shell(page_commands("helm uninstall"))
    release.node.wait("nothing is left", lambda: expect("objects", kubectl("get", "all,pvc,secrets", "--output=name"), ""))


def install_baseline(release):
    """Installs the baseline's chart and image."""
    release.install()
    release.create_application_token()


def find_known_leak(release):
    """The search for secrets finds the tokens that 0.1.0 logs."""
    leaked = {secret for secret, _ in release.leaks()}
    expect("the leaked secrets", leaked, {"lictor-dns-token/token", "lictor-metrics-token/token"})


def upgrade(release):
    """The upgrade refuses no connection, and loses no write or lock."""
    release.use_chart(CHART)
    # A stopping server of 0.1.0 closes its idle connections at once, and a request may be on its way on each of them.
    with release.load("upgrade", closed_connections_max=3 * sum(WRITERS.values())):
        replace_all_pods(release, lambda: shell(page_commands("route_to")))
    expect_in("the cluster version", "Cluster version 2: supported by all servers", release.lictor("operator", "version"))
    wait_for_endpoints(release, "lictor", sorted(release.pods()))
    # A later upgrade must not conflict with the fields that kubectl has changed.
    release.upgrade()


def prepare():
    kubernetes_programs.provide()
    return packages.current(), packages.baseline()


def test(steps, work, prepared):
    current, baseline = prepared
    node = Node(work)
    node.start()
    for item in prepared:
        node.push_image(item.image, item.image_name, REPOSITORY)
    start_application_pod(node)
    run("tar", "-xf", baseline.chart, "--one-top-level=baseline")

    kubernetes_templates.test(steps, node)
    steps.sequence(f"from {baseline.version}", (install_baseline, find_known_leak, upgrade, remove),
                   Release(node, "upgraded", work / "baseline/lictor"))
    steps.sequence(current.version, (install, take_lock, rolling_update, scale, lose_volume, outage, back_up, restore, reinstall,
                                     restore_after_total_loss, find_no_secret, remove), Release(node, "shop", CHART))
    if steps.failed:
        node.save_logs(LOGS)
        log(f"the logs of the daemons and pods are in {LOGS}")


if __name__ == "__main__":
    sys.exit(sandbox.main("kubernetes", prepare, test))
