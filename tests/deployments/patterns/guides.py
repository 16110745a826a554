"""Procedures from HashiCorp's guides, carried out by hand on virtual machines."""

import json
import signal

from checks import eventually, eventually_equal, expect, expect_in
from cluster import GOSSIP_KEY, READ_CATALOG, Agent, Cluster, addresses, agent_rules, expect_refused
from pki import Authority

SERVERS = ["server1", "server2", "server3"]


def machine(network, name, server, join=SERVERS):
    """Creates a host with the layout of HashiCorp's Linux packages."""
    agent = Agent(network, name, "consul agent -config-dir=/etc/consul.d/", server)
    agent.make_directories("/opt/consul")
    agent.write("/etc/consul.d/consul.env", "")
    agent.write("/etc/consul.d/consul.hcl", f"""
        datacenter = "dc1"
        data_dir   = "/opt/consul"
        retry_join = {json.dumps(join)}
    """)
    if server:
        agent.write("/etc/consul.d/server.hcl", "server = true\nbootstrap_expect = 3\n")
    return agent


def machines(network, clients=("client1",), join=SERVERS):
    return Cluster.of(lambda *role: machine(network, *role, join), SERVERS, clients)


def tls_name(agent):
    return "server.dc1.consul" if agent.server else "client.dc1.consul"


def deployment_guide(network):
    """The production deployment guide: `consul tls`, `auto_encrypt`, ACL bootstrap, `Type=notify` and snapshots."""
    cluster = machines(network)
    first, [client] = cluster.servers[0], cluster.clients
    key = first.run("consul keygen")
    first.run("cd /tmp; consul tls ca create; for _ in 0 1 2; do consul tls cert create -server -dc dc1 -domain consul; done")
    for number, agent in enumerate(cluster.agents):
        files = {"ca_file": "consul-agent-ca.pem"}
        if agent.server:
            files |= {"cert_file": f"dc1-server-consul-{number}.pem", "key_file": f"dc1-server-consul-{number}-key.pem"}
        for name in files.values():
            agent.write(f"/etc/consul.d/certs/{name}", first.read(f"/tmp/{name}"))
        agent.write("/etc/consul.d/security.hcl", f"""
            encrypt = "{key}"
            tls {{
              defaults {{
                {", ".join(f'{setting} = "/etc/consul.d/certs/{name}"' for setting, name in files.items())}
                verify_incoming = true
                verify_outgoing = true
              }}
              internal_rpc {{ verify_server_hostname = true }}
            }}
            auto_encrypt {{ {"allow_tls" if agent.server else "tls"} = true }}
            acl {{
              enabled                  = true
              default_policy           = "deny"
              enable_token_persistence = true
            }}
            performance {{ raft_multiplier = 1 }}
        """)
        agent.run("consul validate /etc/consul.d/")
        agent.use_systemd_notify()
    cluster.start(cluster.servers)
    cluster.bootstrap_acls()
    for server in cluster.servers:
        server.run(f"consul acl set-agent-token agent {first.create_token(server.name, agent_rules(server))}")
    tokens = {"agent": first.create_token("client", agent_rules(client)), "default": first.create_token("dns", READ_CATALOG)}
    client.write("/etc/consul.d/tokens.json", {"acl": {"tokens": tokens}})
    client.start()
    cluster.take_lock()
    cluster.rolling_restart(ready=Agent.check_notified_systemd)

    eventually_equal("the consul service", lambda: client.dig("consul.service.consul"), addresses(cluster.servers))
    expect("DNS records without a token", first.dig("consul.service.consul"), [])
    eventually("a snapshot is saved", lambda: client.run("consul snapshot save /tmp/backup.snap"))
    client.run("consul snapshot inspect /tmp/backup.snap; consul kv delete -recurse data/")
    client.run("consul snapshot restore /tmp/backup.snap")
    cluster.verify()


def manual_join(network):
    """The guide to bootstrapping a datacenter: no `retry_join`, `bootstrap_expect` on one server, `consul join` and Ctrl-C."""
    cluster = machines(network, join=[])
    first, *others = cluster.servers
    [client] = cluster.clients
    for server in others:
        server.write("/etc/consul.d/server.hcl", "server = true\n")
    cluster.start()
    for agent in cluster.agents:
        eventually(f"{agent.name} responds", lambda: agent.run("consul members"))
    expect_in("output of `join`", "2 nodes", first.run(f"consul join {' '.join(addresses(others))}"))
    client.run(f"consul join {others[0].address}")
    cluster.take_lock()

    def start(agent):
        agent.start()
        # On SIGINT, a client agent leaves and forgets the cluster. A server remembers it.
        if not agent.server:
            eventually("the client agent joins again", lambda: agent.run(f"consul join {first.address}"))

    cluster.rolling_restart(stop=lambda agent: agent.stop(signal.SIGINT), start=start)


def gossip_rollout(network):
    """The guides to enabling gossip encryption in three rolling restarts, and to rotating the key."""
    cluster = machines(network)
    first = cluster.servers[0]
    cluster.start()
    cluster.take_lock()
    for outgoing, incoming in [(False, False), (True, False), (True, True)]:
        config = {"encrypt": GOSSIP_KEY, "encrypt_verify_outgoing": outgoing, "encrypt_verify_incoming": incoming}
        for agent in cluster.agents:
            agent.write("/etc/consul.d/encryption.json", config)
        cluster.rolling_restart()

    new_key = first.run("consul keygen")
    for step in [f"-install={new_key}", f"-use={new_key}", f"-remove={GOSSIP_KEY}"]:
        eventually(f"`keyring {step}` succeeds", lambda: first.run(f"consul keyring {step}"))
    expect("keys", {key for keyring in first.api("operator/keyring") for key in keyring["Keys"]}, {new_key})
    # The configuration still has the old key, so the agents must use the keyring in their data directories.
    cluster.rolling_restart()

    stranger = machine(network, "stranger", server=False, join=[])
    stranger.start()
    eventually("the stranger responds", lambda: stranger.run("consul members"))
    expect_refused("a join without the key", lambda: stranger.run(f"consul join {first.address}"), "Failed to join")


def tls_rollout(network):
    """The guide to enabling TLS in an existing datacenter: first install certificates, then use them, then require them."""
    authority = Authority()
    cluster = machines(network)
    cluster.start()
    cluster.take_lock()
    files = {agent: authority.install(agent, "/etc/consul.d/tls", authority.issue(tls_name(agent))) for agent in cluster.agents}
    for outgoing, incoming in [(False, False), (True, False), (True, True)]:
        verify = {"verify_outgoing": outgoing, "verify_server_hostname": outgoing, "verify_incoming": incoming}
        for agent in cluster.agents:
            agent.write("/etc/consul.d/tls.json", files[agent] | verify)
        cluster.rolling_restart()


def wildcard_certificate(network):
    """One wildcard certificate from a company's CA on every host, renewed in place, and also used for health checks.

    The settings are those of the configuration reference: `auto_reload_config` and `enable_agent_tls_for_checks`.
    """
    authority = Authority("rsa")
    servers = [f"{name}.corp.test" for name in SERVERS]
    cluster = Cluster.of(lambda *role: machine(network, *role, servers), servers, ["client1.corp.test"])
    [client] = cluster.clients

    def install_certificate():
        issued = authority.issue("*.corp.test")
        return issued[0], {agent: authority.install(agent, "/opt/consul/tls", issued) for agent in cluster.agents}

    for agent, files in install_certificate()[1].items():
        config = {"tls": {"defaults": files | {"verify_incoming": True, "verify_outgoing": True}}, "client_addr": "0.0.0.0"}
        config |= {"ports": {"http": -1, "https": 8501}, "auto_reload_config": True, "enable_agent_tls_for_checks": True}
        agent.write("/etc/consul.d/tls.json", config)
        agent.use_https(files["ca_file"], files["cert_file"], files["key_file"])
        agent.operator_env["CONSUL_HTTP_ADDR"] = f"https://{agent.name}:8501"
    # The check's target demands a client certificate.
    check = {"http": f"https://{servers[0]}:8501/v1/status/leader", "interval": "2s"}
    client.write("/etc/consul.d/service.json", {"service": {"name": "mutual-tls", "port": 443, "check": check}})
    cluster.start()
    cluster.take_lock()
    cluster.rolling_restart()
    eventually_equal("the number of healthy instances", lambda: len(client.api("health/service/mutual-tls?passing")), 1)

    renewed, _ = install_certificate()
    for agent in cluster.agents:
        show = "openssl s_client -connect 127.0.0.1:8501 2>&1 | openssl x509"
        eventually(f"{agent.name} serves the new certificate", lambda: expect("certificate", agent.run(show), renewed.strip()))
    cluster.verify()


PATTERNS = [gossip_rollout, tls_rollout, deployment_guide, manual_join, wildcard_certificate]
