"""HashiCorp's other servers, which use Consul for storage, leader election and discovery."""

import json
import shutil
import signal

from checks import Skip, eventually, eventually_equal, expect
from cluster import GOSSIP_KEY, READ_CATALOG, Agent, Cluster, addresses
from network import Daemon

from .guides import SERVERS, machines

MANAGEMENT_TOKEN = "6a1f4c52-93b7-4c0e-8d25-7e0b9f3a5d11"


def find_program(name):
    if path := shutil.which(name):
        return path
    raise Skip(f"{name} is not on PATH")


def vault(network):
    """Vault's manual for the Consul storage backend: two real Vault servers, each beside a client agent, under ACLs."""
    program = find_program("vault")
    cluster = machines(network, clients=["vault1", "vault2"])
    first, (active, standby) = cluster.servers[0], cluster.clients
    for agent in cluster.agents:
        tokens = {"agent": MANAGEMENT_TOKEN} | ({"initial_management": MANAGEMENT_TOKEN} if agent.server else {})
        acl = {"enabled": True, "default_policy": "deny", "enable_token_persistence": True, "tokens": tokens}
        agent.write("/etc/consul.d/vault.json", {"acl": acl, "encrypt": GOSSIP_KEY, "performance": {"raft_multiplier": 1}})
    cluster.use_token(MANAGEMENT_TOKEN)
    cluster.start()
    cluster.take_lock()
    standby.run(f"consul acl set-agent-token default {first.create_token('dns', READ_CATALOG)}")
    token = first.create_token("vault", """
        key_prefix "vault/" { policy = "write" }
        service "vault" { policy = "write" }
        session_prefix "" { policy = "write" }
        agent_prefix "" { policy = "read" }
    """)
    for host in cluster.clients:
        host.install(program, "/usr/local/bin/vault")
        host.write("/etc/vault.d/vault.hcl", f"""
            storage "consul" {{ address = "127.0.0.1:8500", path = "vault/", token = "{token}" }}
            listener "tcp" {{ address = "0.0.0.0:8200", tls_disable = true }}
            api_addr      = "http://{host.address}:8200"
            disable_mlock = true
        """)
        host.operator_env["VAULT_ADDR"] = "http://127.0.0.1:8200"
        Daemon(host, "vault", "vault server -config=/etc/vault.d/vault.hcl", user="nobody")
        eventually(f"Vault responds on {host.name}", lambda: host.run("curl -fsS $VAULT_ADDR/v1/sys/seal-status"))

    keys = json.loads(active.run("vault operator init -key-shares=1 -key-threshold=1 -format=json"))
    for host, tag in [(active, "active"), (standby, "standby")]:
        host.operator_env["VAULT_TOKEN"] = keys["root_token"]
        host.run(f"vault operator unseal {keys['unseal_keys_hex'][0]}")
        eventually_equal(f"the {tag} Vault server", lambda: standby.dig(f"{tag}.vault.service.consul"), [host.address])
    active.run("vault secrets enable kv; vault kv put kv/example colour=green")
    cluster.restart_servers()

    active.power_off()
    eventually_equal("the active Vault server", lambda: standby.dig("active.vault.service.consul"), [standby.address])
    expect("the secret", eventually("Vault serves reads", lambda: standby.run("vault kv get -field=colour kv/example")), "green")


def nomad(network):
    """The Terraform examples in hashicorp/nomad: three real Nomad servers register themselves, and find each other in Consul."""
    program = find_program("nomad")

    def node(name):
        agent = Agent(network, name, "consul agent -config-dir=/etc/consul.d", server=True)
        agent.make_directories("/opt/consul/data")
        config = {"server": True, "ui": True, "data_dir": "/opt/consul/data", "bootstrap_expect": 3, "retry_join": SERVERS}
        config |= {"bind_addr": "0.0.0.0", "client_addr": "0.0.0.0", "advertise_addr": agent.address}
        config |= {"service": {"name": "consul"}, "ports": {"grpc": 8502}, "connect": {"enabled": True}}
        agent.write("/etc/consul.d/consul.json", config)
        agent.install(program, "/usr/local/bin/nomad")
        agent.write("/etc/nomad.d/nomad.hcl", """
            data_dir = "/opt/nomad/data"
            server { enabled = true, bootstrap_expect = 3 }
            consul { address = "127.0.0.1:8500" }
        """)
        return agent

    cluster = Cluster(map(node, SERVERS))
    first = cluster.servers[0]
    cluster.start()
    first.forward_consul_domain()
    cluster.take_lock()
    for host in cluster.agents:
        Daemon(host, "nomad", "nomad agent -config=/etc/nomad.d", user="root")

    def peers():
        return sorted(json.loads(first.run("curl -fsS http://http.nomad.service.consul:4646/v1/status/peers", quiet=True)))

    eventually_equal("Nomad's Raft configuration", peers, [f"{address}:4647" for address in addresses(cluster.agents)])
    cluster.rolling_restart(stop=lambda agent: agent.stop(signal.SIGINT))
    eventually_equal("Nomad's RPC service", lambda: first.resolve("rpc.nomad.service.consul"), addresses(cluster.agents))


PATTERNS = [vault, nomad]
