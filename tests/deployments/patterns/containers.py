"""Docker Compose and Swarm, with an image in which only the binary is replaced."""

import json

from checks import eventually_equal, expect_in
from cluster import GOSSIP_KEY, Agent, Cluster, addresses
from pki import Authority

# Behaves like the entry point of HashiCorp's image, which recognizes a subcommand by its help text.
ENTRY_POINT = """
    #!/bin/sh -e
    if [ "$1" != agent ]; then
        if consul --help "$1" 2>&1 | grep -q "consul $1"; then exec consul "$@"; else exec "$@"; fi
    fi
    shift
    [ -z "$CONSUL_LOCAL_CONFIG" ] || printf '%s\\n' "$CONSUL_LOCAL_CONFIG" >/consul/config/local.json
    exec consul agent -data-dir=/consul/data -config-dir=/consul/config "$@"
"""


def container(network, name, arguments, server, aliases=()):
    agent = Agent(network, name, f"entry-point {arguments}", server, aliases)
    agent.write("/usr/local/bin/entry-point", ENTRY_POINT, mode=0o755)
    agent.make_directories("/consul/data", "/consul/config")
    return agent


def compose(network):
    """hashicorp/learn-consul-docker: all agents share one server certificate, and join by container name."""
    authority = Authority()
    certificate = authority.issue("server.dc1.consul", "localhost", "127.0.0.1")
    servers = ["consul-server1", "consul-server2", "consul-server3"]

    def service(name, server):
        agent = container(network, name, "agent -bootstrap-expect=3" if server else "agent", server)
        config = {"node_name": name, "server": server, "retry_join": [other for other in servers if other != name]}
        config |= {"addresses": {"http": "0.0.0.0"}, "ui_config": {"enabled": server}, "encrypt": GOSSIP_KEY}
        config |= {"verify_incoming": True, "verify_outgoing": True, "verify_server_hostname": True}
        config |= authority.install(agent, "/consul/config/certs", certificate)
        agent.write("/consul/config/agent.json", config)
        # A bind-mounted directory from the project's repository.
        agent.write("/consul/data/.gitkeep", "")
        return agent

    cluster = Cluster.of(service, servers, ["consul-client"])
    [client] = cluster.clients
    cluster.start()
    cluster.take_lock()
    cluster.rolling_restart()
    expect_in("output of `members`", "consul-server3", client.run("entry-point members"))
    expect_in("the UI", "<html", client.run("curl -fsSL http://consul-server1:8500/ui/"))
    eventually_equal("the node's address", lambda: client.dig("consul-server2.node.consul"), [cluster.servers[1].address])


def swarm(network):
    """Swarm stacks with a global service: `tasks.consul`, `CONSUL_LOCAL_CONFIG`, and templates that pick the overlay network."""
    overlay = '{{ GetAllInterfaces | include "network" "10.0.0.0/8" | limit 1 | attr "address" }}'

    def task(name, server):
        arguments = f"agent -retry-join=tasks.consul -advertise='{overlay}'" + (" -server -bootstrap-expect=3" if server else "")
        agent = container(network, name, arguments, server, aliases=["tasks.consul"] if server else [])
        # Every task also has an address on the node's own bridge, which other nodes cannot reach.
        agent.run("ip link add eth1 up type bridge; ip address add 172.18.0.3/16 dev eth1")
        config = {"bind_addr": '{{ GetInterfaceIP "eth0" }}', "client_addr": '127.0.0.1 {{ GetInterfaceIP "eth1" }}'}
        config |= {"leave_on_terminate": True, "skip_leave_on_interrupt": True, "disable_update_check": True}
        agent.env["CONSUL_LOCAL_CONFIG"] = json.dumps(config | {"autopilot": {"cleanup_dead_servers": True}})
        return agent

    def reschedule(agent):
        agent.assign_new_address()
        agent.start()

    cluster = Cluster.of(task, ["manager1", "manager2", "manager3"], ["worker1"])
    [worker] = cluster.clients
    cluster.start()
    cluster.take_lock()

    def ready(agent):
        agent.run("curl -fsS 172.18.0.3:8500/v1/status/leader | grep :8300")
        # Stands in for the service's update delay. Without one, Consul loses its quorum if the last voter leaves too soon.
        cluster.check_healthy()

    cluster.rolling_restart(start=reschedule, ready=ready)
    eventually_equal("the consul service", lambda: worker.dig("consul.service.consul"), addresses(cluster.servers))


PATTERNS = [compose, swarm]
