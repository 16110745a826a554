"""Lictor's own Helm chart. These patterns run the output of `helm template`, and only with Lictor."""

import copy
import json
import re
import ssl
import uuid

from checks import Failure, eventually, eventually_equal, expect, expect_in
from cluster import GOSSIP_KEY, Cluster, addresses, expect_refused
from network import Daemon, Host
from pki import Authority
from release import Release, Server, claim_path, selects

from .hashicorp_clients import find_program


def install(release):
    """Starts the servers, runs the hook, and takes the lock that `Cluster.verify` checks."""
    release.scale()
    for pod in release.servers:
        eventually(f"{pod.name} is ready", pod.check_ready)
    run_hooks(release)
    cluster = Cluster(release.servers)
    cluster.take_lock()
    return cluster


def run_hooks(release):
    for job in release.all("Job"):
        release.run_job("the ACL job", job["spec"]["template"])


def outdated_servers(release):
    return [pod for pod in release.servers if pod.template != release.only("StatefulSet")["spec"]["template"]]


def rolling_update(release, cluster):
    """Replaces the pods in the StatefulSet's order. Only the readiness probe delays the next one, not `minReadySeconds`."""
    expect("pods with an old template", len(outdated_servers(release)), len(release.servers))
    cluster.agents = release.servers[::-1]
    cluster.restart_servers(stop=Server.stop, start=Server.start, ready=Server.check_ready)


class Application(Host):
    """A pod that reaches the servers through the Services, and verifies their certificate for the Service's name."""

    def __init__(self, release):
        super().__init__(release.network, "application")
        self.release = release
        self.write("/ca.crt", release.data("Secret", "lictor-tls")["ca.crt"])

    def request(self, service, pod, path, token="", options=""):
        name, port = self.release.host_name(service), self.release.target_port(service, 8501)
        curl = f"curl -sS --fail-with-body --max-time 20 --cacert /ca.crt --connect-to ::{pod.address}:{port} {options}"
        return self.run(f"{curl} -H 'X-Consul-Token: {token}' 'https://{name}:8501/v1/{path}'", quiet=True)

    def dig(self, service, pod, name, protocol="UDP"):
        port, transport = self.release.target_port(service, 53, protocol), "+tcp" if protocol == "TCP" else "+notcp"
        return self.run(f"dig +short +tries=1 {transport} -p {port} @{pod.address} {name}", quiet=True)


def token(release, kind):
    return release.data("Secret", f"lictor-{kind}-token")["token"]


def pod_containers(release):
    specs = [item["spec"]["template"]["spec"] for kind in ["Job", "StatefulSet"] for item in release.all(kind)]
    return [container for spec in specs for container in spec.get("initContainers", []) + spec["containers"]]


def check_security(release, application):
    pod = release.servers[0]
    for name, secret in [("no", ""), ("the DNS", token(release, "dns")), ("the metrics", token(release, "metrics"))]:
        for path, options in [("kv/data/0", ""), ("kv/x", "-X PUT"), ("agent/reload", "-X PUT"), ("snapshot", "")]:
            expect_refused(f"{path} with {name} token", lambda: application.request("lictor", pod, path, secret, options), "403")
    expect("services without a token", application.request("lictor", pod, "catalog/services"), "{}")
    expect_refused("plain HTTP", lambda: application.run(f"curl -sS http://{pod.address}:8500"), "Failed to connect")
    endings = application.request("lictor", pod, "session/ended", token(release, "management"))
    expect_in("the endings of the job's sessions", "lictor-chart/acl", endings)
    for container in pod_containers(release):
        arguments = " ".join(container.get("command", []) + container.get("args", []))
        for variable in container.get("env", []):
            if "secretKeyRef" in variable.get("valueFrom", {}):
                expect(f"{variable['name']} among the arguments of {container['name']}", f"$({variable['name']})" in arguments, False)
    for kind in ["dns", "metrics"]:
        expect(f"the {kind} token among the endings", token(release, kind) in endings, False)
    eventually("doctor finds no problem", lambda: pod.run("lictor doctor"))
    expect("the mode of the data directory", pod.run("stat -c %A /var/lib/lictor/data")[4:].replace("S", "-"), "------")


def check_outage(release, application):
    """Stops two servers. The third must leave the Service for clients, and keep serving through the one for stale reads."""
    survivor, *others = release.servers
    for pod in others:
        pod.stop()
    eventually_equal("the leader", lambda: survivor.api("status/leader"), "")
    expect("the readiness probe without a leader", survivor.passes("readinessProbe"), False)
    expect("the liveness probe without a leader", survivor.passes("livenessProbe"), True)
    expect("endpoints for clients", addresses(release.endpoints("lictor")), [])
    expect("endpoints for stale reads", addresses(release.endpoints("lictor-stale")), [survivor.address])
    value = application.request("lictor-stale", survivor, "kv/data/0?stale&raw", token(release, "management"))
    expect_in("a stale read", "written through", value)
    for protocol in ["UDP", "TCP"]:
        expect(f"DNS over {protocol}", application.dig("lictor-stale", survivor, "web.service.consul", protocol), "192.0.2.7")


def replace_tokens(release, cluster, application):
    """Follows the manual: the management token changes with a restart, and the DNS token with the job and then a restart."""
    old = [token(release, kind) for kind in ["management", "dns"]]
    for kind in ["management", "dns"]:
        release.put_secret(f"lictor-{kind}-token", {"token": str(uuid.uuid4())})
        if kind == "dns":
            run_hooks(release)
        for pod in release.servers[::-1]:
            pod.stop()
            pod.start()
            eventually(f"{pod.name} is ready", pod.check_ready)
        cluster.verify()
    first = release.servers[0]
    for secret in old:
        first.run(f"lictor acl token delete -id={first.api('acl/token/self', token=secret)['AccessorID']}")
    expect("DNS with the new token", application.dig("lictor-stale", first, "web.service.consul"), "192.0.2.7")


def backup_pod(release, *args):
    """Returns the template of the backup job's pod. With `args`, it is the copy that the manual uses for a restore."""
    template = copy.deepcopy(release.only("CronJob")["spec"]["jobTemplate"]["spec"]["template"])
    if args:
        template["spec"]["containers"][0]["args"] = list(args)
    return template


def lictor_chart(network):
    """The default values: an upgrade, an outage, a restart of all pods at new addresses, and new tokens."""
    release = Release(network, "lictor", "default", {})
    cluster, application = install(release), Application(release)
    first = release.servers[0]
    check_security(release, application)
    first.api("catalog/register", {"Node": "web-1", "Address": "192.0.2.7", "Service": {"Service": "web"}})
    eventually_equal("the address of web", lambda: application.dig("lictor-stale", first, "web.service.consul"), "192.0.2.7")

    release.render({"extraConfig": {"http_config": {"response_headers": {"X-Revision": "2"}}}})
    rolling_update(release, cluster)
    expect_in("headers", "x-revision: 2", application.request("lictor", first, "status/leader", options="-i").lower())
    run_hooks(release)
    expect("tokens after a second run of the job", len(first.api("acl/tokens")), 4)

    check_outage(release, application)
    first.stop()
    cluster.start()
    cluster.verify()
    replace_tokens(release, cluster, application)


def lictor_chart_backup(network):
    """The backup job, and restores into the same cluster and after the loss of all servers' volumes."""
    release = Release(network, "lictor", "default", {"backup": {"enabled": True, "retain": 2}})
    cluster = install(release)
    first = release.servers[0]
    outputs = [release.run_job("the backup job", backup_pod(release)) for _ in range(3)]
    files = sorted(path.name for path in claim_path(release.only("PersistentVolumeClaim")["metadata"]["name"]).glob("*.snap"))
    expect("retained snapshots", len(files), 2)
    expect_in("the log of the last job", files[-1], outputs[-1])
    restore = backup_pod(release, "snapshot", "restore", f"/backups/{files[-1]}")

    first.run("lictor kv delete -recurse data/")
    release.run_job("the restore job", restore)
    cluster.verify()

    for pod in release.servers:
        pod.stop()
        pod.lose_volume()
    cluster.start()
    cluster.wait_until_healthy()
    release.run_job("the restore job", restore)
    # The snapshot's catalog reserves the servers' names for their old node IDs.
    for pod in release.servers:
        first.api("catalog/deregister", {"Node": pod.name})
    cluster.verify()
    release.run_job("the backup job", backup_pod(release))


def scrape_config(release, host):
    """Translates the ServiceMonitor as the Prometheus Operator does, with static targets in place of discovery."""
    monitor = release.only("ServiceMonitor")["spec"]
    [endpoint] = monitor["endpoints"]
    host.write("/etc/prometheus/ca.crt", release.secret(endpoint["tlsConfig"]["ca"]["secret"]))
    services = [item["metadata"] for item in release.all("Service")]
    targets = [
        {
            "targets": [f"{pod.address}:{release.target_port(service['name'], endpoint['port'])}"],
            "labels": {"job": service["name"], "service": service["name"], "__meta_kubernetes_pod_name": pod.name},
        }
        for service in services
        if selects(monitor["selector"]["matchLabels"], service["labels"])
        for pod in release.endpoints(service["name"])
    ]
    names = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
    return {
        "job_name": "service-monitor",
        "scheme": endpoint["scheme"],
        "metrics_path": endpoint["path"],
        "params": endpoint["params"],
        "scrape_interval": endpoint["interval"],
        "authorization": {"credentials": release.secret(endpoint["authorization"]["credentials"])},
        "tls_config": {"ca_file": "/etc/prometheus/ca.crt", "server_name": endpoint["tlsConfig"]["serverName"]},
        "static_configs": targets,
        "relabel_configs": [{names.get(key, key): value for key, value in rule.items()} for rule in endpoint["relabelings"]],
    }


def lictor_chart_alerts(network):
    """A real Prometheus scrapes as the ServiceMonitor describes, and evaluates the PrometheusRule. All Secrets are the user's."""
    program = find_program("prometheus")
    tokens = {kind: str(uuid.uuid4()) for kind in ["management", "dns", "metrics"]}
    values = {"clusterKey": {"existingSecret": "my-key"}, "tls": {"existingSecret": "my-tls"}}
    values["acl"] = {f"{kind}Token": {"existingSecret": f"my-{kind}"} for kind in tokens}
    values["metrics"] = {"serviceMonitor": {"enabled": True, "interval": "3s"}, "prometheusRule": {"enabled": True}}
    release, authority = Release(network, "kv", "shop", values), Authority()
    expect("generated Secrets", release.all("Secret"), [])

    def issue_certificate():
        certificate, key = authority.issue("server.dc1.consul", "localhost")
        release.put_secret("my-tls", {"tls.crt": certificate, "tls.key": key, "ca.crt": authority.certificate})
        return certificate

    issue_certificate()
    release.put_secret("my-key", {"key": GOSSIP_KEY})
    for kind, secret in tokens.items():
        release.put_secret(f"my-{kind}", {"token": secret})
    cluster = install(release)

    host = Host(network, "prometheus")
    host.install(program, "/usr/local/bin/prometheus")
    rules = release.only("PrometheusRule")["spec"]
    # The target of another cluster is down, which must raise no alert of this release.
    other = {"job_name": "lictor", "scrape_interval": "1s", "static_configs": [{"targets": ["127.0.0.1:1"]}]}
    config = {"global": {"evaluation_interval": "2s"}, "rule_files": ["rules.json"]}
    host.write("/etc/prometheus/rules.json", rules)
    host.write("/etc/prometheus/config.json", config | {"scrape_configs": [scrape_config(release, host), other]})
    Daemon(host, "prometheus", "prometheus --config.file=/etc/prometheus/config.json --storage.tsdb.path=/tmp/data", "nobody")

    def instances(query):
        response = json.loads(host.run(f"curl -sSf localhost:9090/api/v1/query --data-urlencode 'query={query}'", quiet=True))
        return sorted(sample["metric"].get("instance", "") for sample in response["data"]["result"])

    names = [pod.name for pod in release.servers]
    eventually_equal("the scraped servers", lambda: instances("lictor_raft_has_leader == 1"), names)
    eventually_equal("the alerts about availability", lambda: instances('ALERTS{alertname=~".*Down|.*NoLeader"}'), [])
    for rule in rules["groups"][0]["rules"]:
        expect(f"the jobs in {rule['alert']}", set(re.findall('job="(.*?)"', rule["expr"])), {"shop/kv-lictor"})

    # A renewed certificate takes effect without a restart.
    renewed = issue_certificate()
    for pod in release.servers:
        pod.update_volumes()
        eventually(f"{pod.name} serves the new certificate", lambda: check_certificate(pod, renewed))
    cluster.verify()

    for pod in release.servers[1:]:
        pod.stop()
    eventually_equal("LictorAgentDown", lambda: instances('ALERTS{alertname="LictorAgentDown"}'), names[1:])
    eventually_equal("LictorNoLeader", lambda: instances('ALERTS{alertname="LictorNoLeader",alertstate="firing"}'), names[:1])


def check_certificate(pod, expected):
    if ssl.get_server_certificate((pod.address, pod.port("https"))) != expected:
        raise Failure(f"{pod.name} serves another certificate")


def lictor_chart_scale(network):
    """One server grows to three and five, and shrinks to three. With a long name, another domain, and no TLS or ACLs."""
    values = {"tls": {"enabled": False}, "acl": {"enabled": False}, "clusterDomain": "k8s.example", "replicas": 1}
    release = Release(network, "a-release-with-the-longest-name-that-helm-will-accept", "shop", values)
    cluster = install(release)
    for replicas in [3, 5, 3]:
        release.render(values | {"replicas": replicas})
        expect("pods that scaling restarts", [pod.name for pod in outdated_servers(release)], [])
        release.scale()
        cluster.agents = list(release.servers)
        cluster.verify()

    # The first server bootstrapped alone. After the loss of its volume, it must not do so again.
    first = release.servers[0]
    first.stop()
    first.lose_volume()
    first.start()
    eventually(f"{first.name} is ready", first.check_ready)
    cluster.verify()


PATTERNS = [lictor_chart, lictor_chart_backup, lictor_chart_alerts, lictor_chart_scale]
