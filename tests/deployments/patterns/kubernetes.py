"""StatefulSets and DaemonSets. A pod that is recreated keeps its name and its persistent volume, but gets a new address."""

from checks import eventually_contains, eventually_equal
from cluster import GOSSIP_KEY, READ_CATALOG, Agent, Cluster, addresses, agent_rules, expect_refused
from network import GATEWAY, Host

HELM_SERVERS = [f"consul-server-{number}" for number in range(3)]
ANONYMOUS_TOKEN_ID = "00000000-0000-0000-0000-000000000002"


def pod(network, name, command, server, service, volume):
    """Creates a pod. A server is an endpoint of the headless `service`, which also publishes pods that are not ready."""
    domain = f"{service}.default.svc.cluster.local"
    agent = Agent(network, name, command, server, aliases=[domain, f"{name}.{domain}"] if server else [])
    search = "default.svc.cluster.local svc.cluster.local cluster.local"
    agent.write("/etc/resolv.conf", f"nameserver {GATEWAY}\nsearch {search}\noptions ndots:5\n")
    agent.make_directories(volume)
    if server:
        agent.run(f"mkdir -m 700 {volume}/lost+found")
    return agent


def recreate(agent):
    agent.assign_new_address()
    if not agent.server:
        # A client agent's data is in an emptyDir volume.
        agent.run("find /consul/data -mindepth 1 -delete")
    agent.start()


def helm_pod(network, name, server, client_flags=""):
    """Creates a pod as HashiCorp's chart does: servers are configured by files, and client agents mostly by flags."""
    command = "consul agent -advertise=$HOST_ADDRESS -config-dir=/consul/config"
    if not server:
        command += f" -node={name} -bind=0.0.0.0 -client=0.0.0.0 -datacenter=dc1 -domain=consul -data-dir=/consul/data"
        command += " -node-meta=host-ip:$HOST_ADDRESS -hcl='leave_on_terminate = true' -hcl='ports { grpc = 8502 }'"
        command += "".join(f" -retry-join=consul-server-{n}.consul-server.default.svc:8301" for n in range(3))
        command += f" {client_flags}"
    agent = pod(network, name, command, server, "consul-server", "/consul/data")
    agent.write("/consul/config/central-config.json", {"enable_central_service_config": True})
    if server:
        config = {"server": True, "bootstrap_expect": 3, "datacenter": "dc1", "domain": "consul", "data_dir": "/consul/data"}
        config |= {"bind_addr": "0.0.0.0", "client_addr": "0.0.0.0", "ports": {"grpc": 8502, "serf_lan": 8301}}
        config |= {"retry_join": ["consul-server.default.svc:8301"], "recursors": [], "connect": {"enabled": True}}
        config |= {"leave_on_terminate": True, "autopilot": {"min_quorum": 2}, "ui_config": {"enabled": True}}
        agent.write("/consul/config/server.json", config)
    else:
        agent.write("/consul/config/client.json", {"check_update_interval": "0s", "auto_reload_config": True})
    return agent


def helm_restart(cluster):
    # The readiness probe passes before a server votes again, and `min_quorum` then keeps the next one in the Raft
    # configuration while it is down. Consul has no leader during that time.
    cluster.rolling_restart(start=recreate, stays_available=False)


def helm(network):
    """hashicorp/consul-k8s with agent metrics: a headless service in `retry_join`, and `leave_on_terminate`."""
    cluster = Cluster.of(lambda *role: helm_pod(network, *role), HELM_SERVERS, ["worker-a"])
    telemetry = {"prometheus_retention_time": "1m", "disable_hostname": True}
    for agent in cluster.agents:
        agent.write("/consul/config/telemetry-config.json", {"telemetry": telemetry})
    cluster.start()
    cluster.take_lock()
    helm_restart(cluster)

    def scrape():
        return "\n".join(server.request("agent/metrics?format=prometheus") for server in cluster.servers)

    eventually_equal("the consul service", lambda: cluster.clients[0].dig("consul.service.consul"), addresses(cluster.servers))
    for sample in ["consul_autopilot_healthy 1", "consul_autopilot_failure_tolerance 1", 'consul_kvs_apply{quantile="0.99"}']:
        eventually_contains("the servers' metrics", scrape, sample)


def helm_secure(network):
    """hashicorp/consul-k8s with gossip encryption, HTTPS only, `auto_encrypt` and `manageSystemACLs`."""
    client_flags = """
        -hcl='tls { defaults { ca_file = "/consul/tls/ca/tls.crt" }}' -hcl='tls { defaults { verify_outgoing = true }}'
        -hcl='auto_encrypt = {tls = true}' -hcl="auto_encrypt = {ip_san = [\\"$HOST_ADDRESS\\"]}"
        -hcl='ports { https = 8501 }' -hcl='ports { http = -1 }'
    """
    cluster = Cluster.of(lambda *role: helm_pod(network, *role, client_flags), HELM_SERVERS, ["worker-a"])
    first, [worker] = cluster.servers[0], cluster.clients
    acl = {"enabled": True, "default_policy": "deny", "down_policy": "extend-cache"}

    job = Host(network, "tls-init")
    job.run("""
        cd /tmp
        consul tls ca create -domain=consul
        consul tls cert create -server -days=730 -dc=dc1 -domain=consul \
            -additional-dnsname=consul-server -additional-dnsname='*.consul-server.default.svc'
    """)
    for agent in cluster.agents:
        agent.command += f" -encrypt={GOSSIP_KEY}"
        agent.write("/consul/tls/ca/tls.crt", job.read("/tmp/consul-agent-ca.pem"))
        agent.use_https(ca="/consul/tls/ca/tls.crt" if agent.server else None)
    for server in cluster.servers:
        server.write("/consul/tls/server/tls.crt", job.read("/tmp/dc1-server-consul-0.pem"))
        server.write("/consul/tls/server/tls.key", job.read("/tmp/dc1-server-consul-0-key.pem"))
        files = {"ca_file": "/consul/tls/ca/tls.crt", "cert_file": "/consul/tls/server/tls.crt"}
        tls = {"defaults": files | {"key_file": "/consul/tls/server/tls.key", "verify_outgoing": True}}
        tls |= {"internal_rpc": {"verify_incoming": True, "verify_server_hostname": True}, "grpc": {"verify_incoming": False}}
        ports = {"http": -1, "https": 8501, "grpc": -1, "grpc_tls": 8502}
        server.write("/consul/config/tls-config.json", {"tls": tls, "auto_encrypt": {"allow_tls": True}, "ports": ports})
        server.write("/consul/config/acl-config.json", {"acl": acl | {"enable_token_persistence": True}})
    cluster.start(cluster.servers)

    # The steps of the chart's server-acl-init job.
    cluster.bootstrap_acls()
    for server in cluster.servers:
        server.api("agent/token/agent", {"Token": first.create_token(server.name, agent_rules(server))})
    first.api("acl/policy", {"Name": "dns", "Rules": READ_CATALOG})
    first.api(f"acl/token/{ANONYMOUS_TOKEN_ID}", {"Policies": [{"Name": "dns"}]})
    token = first.create_token("client", agent_rules(worker))
    worker.write("/consul/config/acl-config.json", {"acl": acl | {"tokens": {"agent": token}}})
    worker.start()

    cluster.take_lock()
    helm_restart(cluster)
    expect_refused("an anonymous write", lambda: worker.api("kv/anonymous", "x", token=""), "403")
    eventually_equal("the consul service", lambda: worker.dig("consul.service.consul"), addresses(cluster.servers))


def bitnami_pod(network, name, replicas):
    command = "consul agent -config-dir /opt/bitnami/consul/conf -log-file /opt/bitnami/consul/logs/consul.log"
    command += " -bind $HOST_ADDRESS"
    agent = pod(network, name, command, True, "consul-headless", "/bitnami/consul")
    agent.make_directories("/opt/bitnami/consul/logs", "/opt/bitnami/consul/tmp")
    config = {"datacenter": "dc1", "domain": "consul", "data_dir": "/bitnami/consul", "server": True, "ui": True}
    config |= {"pid_file": "/opt/bitnami/consul/tmp/consul.pid", "bootstrap_expect": replicas}
    config |= {"retry_join": ["consul-headless.default.svc.cluster.local"], "encrypt": GOSSIP_KEY}
    config |= {"addresses": {"http": "0.0.0.0"}, "ports": {"http": 8500, "dns": 8600, "serf_lan": 8301, "server": 8300}}
    config |= {"serf_lan": "0.0.0.0", "disable_keyring_file": True, "performance": {"raft_multiplier": 1}}
    agent.write("/opt/bitnami/consul/conf/consul.json", config)
    return agent


def bitnami(network):
    """bitnami/charts: `consul leave` is the preStop hook, and the probes run the CLI."""
    cluster = Cluster(bitnami_pod(network, f"consul-{number}", 3) for number in range(3))
    cluster.start()
    cluster.take_lock()
    probes = "consul members; consul operator raft list-peers"
    cluster.rolling_restart(stop=Agent.leave, start=recreate, ready=lambda agent: agent.run(probes))


def scale_down(network):
    """A StatefulSet like Bitnami's, without the hook, shrinks from five pods to three. Autopilot must remove the other two."""
    cluster = Cluster(bitnami_pod(network, f"consul-{number}", 5) for number in range(5))
    cluster.start()
    cluster.take_lock()
    for _ in range(2):
        removed = cluster.agents.pop()
        removed.stop()
        removed.remove_from_dns()
    cluster.verify()
    for agent in cluster.agents:
        agent.write("/opt/bitnami/consul/conf/replicas.json", {"bootstrap_expect": 3})
    # Consul needs about a minute to accept a new address from a server that did not leave, so the operator moves the update's
    # partition by hand whenever the cluster is healthy.
    cluster.rolling_restart(start=recreate, ready=lambda _: cluster.check_healthy())


PATTERNS = [helm, helm_secure, bitnami, scale_down]
