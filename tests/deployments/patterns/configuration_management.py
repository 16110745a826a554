"""Virtual machines that Ansible, Puppet or Chef configures."""

import re

from checks import eventually, eventually_contains, eventually_equal, expect
from cluster import GOSSIP_KEY, Agent, Cluster, addresses, expect_refused
from network import GATEWAY, Daemon, DatagramSink
from pki import Authority


def check_version(agent, printed):
    """Checks that a version parsed from the CLI's output is that of the running agent."""
    expect("version", printed, agent.api("agent/self")["Config"]["Version"])


def ansible_role_config(agent, servers):
    """Returns the settings that ansible-consul writes with its default variables. The role spells out most defaults."""
    config = {
        "node_name": agent.name,
        "datacenter": "dc1",
        "domain": "consul",
        "server": agent.server,
        "data_dir": "/opt/consul",
        "bind_addr": agent.address,
        "advertise_addr": agent.address,
        "advertise_addr_wan": agent.address,
        "translate_wan_addrs": False,
        "client_addr": "127.0.0.1",
        "addresses": dict.fromkeys(["dns", "http", "https", "grpc", "grpc_tls"], "127.0.0.1"),
        "ports": {"dns": 8600, "http": 8500, "https": -1, "grpc": -1, "grpc_tls": -1}
        | {"serf_lan": 8301, "serf_wan": 8302, "server": 8300},
        "performance": {"raft_multiplier": 1, "leave_drain_time": "5s", "rpc_hold_timeout": "7s"},
        "raft_protocol": 3,
        "retry_join": addresses(servers),
        "retry_interval": "30s",
        "retry_max": 0,
        "encrypt": GOSSIP_KEY,
        "encrypt_verify_incoming": True,
        "encrypt_verify_outgoing": True,
        "disable_update_check": False,
        "enable_script_checks": False,
        "enable_local_script_checks": False,
        "log_level": "INFO",
        "ui_config": {"enabled": True},
    }
    return config | ({"retry_interval_wan": "30s", "retry_max_wan": 0} if agent.server else {})


def ansible_role_host(network, name, server):
    files = "-config-file=/etc/consul/config.json -config-dir=/etc/consul.d -pid-file=/run/consul/consul.pid"
    agent = Agent(network, name, f"consul agent {files}", server)
    agent.make_directories("/etc/consul.d", "/opt/consul", "/run/consul", "/var/log/consul")
    return agent


def ansible_role_restart(cluster):
    cluster.rolling_restart(stop=Agent.leave, ready=lambda agent: agent.run("consul info"))


def ansible(network):
    """ansible-collections/ansible-consul: a bootstrap server, log files, syslog, dnsmasq, and `leave` before each restart."""
    cluster = Cluster.of(lambda *role: ansible_role_host(network, *role), ["vm1", "vm2", "vm3"], ["web1"])
    first, [web] = cluster.servers[0], cluster.clients
    syslog = DatagramSink(web.path("/dev/log"))
    for agent in cluster.agents:
        config = ansible_role_config(agent, cluster.servers)
        if agent.server:
            config |= {"bootstrap": agent is first, "log_file": "/var/log/consul/consul.log"}
            config |= {"log_rotate_bytes": 0, "log_rotate_duration": "24h", "log_rotate_max_files": 0}
        else:
            config |= {"enable_syslog": True, "syslog_facility": "local0"}
        agent.write("/etc/consul/config.json", config)
        agent.run("consul validate -quiet /etc/consul/config.json /etc/consul.d")
    cluster.start()
    web.forward_consul_domain()
    cluster.take_lock()
    ansible_role_restart(cluster)

    # The role reinstalls the binary unless the first line is exactly this.
    check_version(first, first.run("consul --version").splitlines()[0].removeprefix("Consul v"))
    first.run("grep -q INFO /var/log/consul/consul*.log")
    # Consul logs INFO messages as `local0.notice`, which is priority 133.
    eventually_contains("syslog", syslog.text, "<133>")
    web.write("/etc/consul.d/service_web.json", {"service": {"name": "web", "port": 80, "tags": ["blue"]}})
    web.run("kill -HUP $(cat /run/consul/consul.pid)")
    eventually_equal("the web service", lambda: web.resolve("blue.web.service.consul"), [web.address])
    eventually_equal("the consul service", lambda: web.resolve("consul.service.dc1.consul"), addresses(cluster.servers))


def puppet(network):
    """voxpupuli/puppet-consul: host certificates from Puppet's CA, HTTPS only, `Type=notify`, statsd and its providers."""
    authority, statsd = Authority("rsa"), DatagramSink(8125)
    servers = [f"consul{number}.example.test" for number in (1, 2, 3)]

    def node(name, server):
        agent = Agent(network, name, "consul agent -config-dir /etc/consul", server)
        agent.make_directories("/opt/consul")
        # The module unpacks its downloads below the data directory.
        agent.write("/opt/consul/archives/README", "unpacked releases\n")
        tls = authority.install(agent, "/etc/puppetlabs/puppet/ssl", authority.issue(name))
        config = {"data_dir": "/opt/consul", "datacenter": "east", "server": server, "retry_join": servers, **tls}
        config |= {"verify_incoming": True, "verify_outgoing": True, "ports": {"http": -1, "https": 8501}}
        config |= {"telemetry": {"statsd_address": f"{GATEWAY}:8125", "disable_hostname": True}}
        agent.write("/etc/consul/config.json", config | ({"bootstrap_expect": 3} if server else {}))
        agent.use_https(cert=tls["cert_file"], key=tls["key_file"])
        agent.use_systemd_notify()
        return agent

    cluster = Cluster.of(node, servers, ["app1.example.test"])
    [app] = cluster.clients
    cluster.start()
    cluster.take_lock()
    cluster.rolling_restart(ready=Agent.check_notified_systemd)

    # The `consul_version` fact is the second word.
    check_version(app, app.run("consul --version").split()[1].lstrip("v"))
    expect_refused("HTTPS without a certificate", lambda: app.run("curl -sSk https://localhost:8501/v1/agent/self"), "curl: (")
    app.write("/etc/consul/service_api.json", {"service": {"id": "api", "name": "api", "port": 8080, "checks": []}})
    app.run("consul reload")
    query = {"Name": "nearest-api", "Service": {"Service": "api", "OnlyPassing": True}, "DNS": {"TTL": "10s"}}
    eventually("the prepared query is created", lambda: app.api("query", query, method="POST"))
    eventually_equal("the prepared query", lambda: app.dig("nearest-api.query.consul"), [app.address])
    eventually_contains("statsd", statsd.text, "consul.kvs.apply:")


def gitlab(network):
    """GitLab's Linux package: a script check marks the database leader, which a watch and DNS report to PgBouncer.

    `consul lock` stands in for Patroni. Servers verify certificates, and client agents do not.
    """
    authority = Authority()
    home = "/var/opt/gitlab/consul"
    command = f"consul agent -config-file {home}/config.json -config-dir {home}/config.d -data-dir {home}/data"
    servers = ["consul1", "consul2", "consul3"]

    def node(name, server):
        agent = Agent(network, name, command, server)
        agent.make_directories(home, f"{home}/config.d", f"{home}/data")
        tls = authority.install(agent, "/etc/gitlab/ssl", authority.issue(f"{name}.gitlab.test", "localhost", "127.0.0.1"))
        config = {"datacenter": "gitlab_consul", "node_name": name, "server": server, "retry_join": servers}
        config |= {"disable_update_check": True, "enable_script_checks": True, "rejoin_after_leave": True}
        config |= {"encrypt": GOSSIP_KEY, "ports": {"https": 8501}}
        config |= {"tls": {"defaults": tls | {"verify_outgoing": True, "verify_incoming": server}}}
        agent.write(f"{home}/config.json", config | ({"bootstrap_expect": 3} if server else {}))
        return agent

    cluster = Cluster.of(node, servers, ["db1", "db2", "pgbouncer"])
    *databases, pgbouncer = cluster.clients
    for database in databases:
        check = {"id": "service:postgresql", "args": ["/bin/sh", "-c", "test -e /run/leader || exit 2"], "interval": "2s"}
        service = {"name": "postgresql", "address": "", "port": 5432, "tags": ["master"], "check": check | {"status": "failing"}}
        database.write(f"{home}/config.d/postgresql_service.json", {"service": service})
    pgbouncer.write(f"{home}/failover", f"#!/bin/sh\ncat >{home}/leader.json\n", mode=0o755)
    watch = {"type": "service", "service": "postgresql", "passingonly": True, "args": [f"{home}/failover"]}
    pgbouncer.write(f"{home}/config.d/watcher_postgresql.json", {"watches": [watch]})
    cluster.start()
    cluster.take_lock()
    cluster.rolling_restart(stop=Agent.leave)

    version = re.search(r"Consul v(\d+\.\d+\.\d+)", pgbouncer.run("consul version"))
    check_version(pgbouncer, version and version[1])
    for database in databases:
        leader = Daemon(database, "lock", "consul lock database 'touch /run/leader; exec sleep 3600'", user="root")
        eventually_equal("the leader", lambda: pgbouncer.dig("master.postgresql.service.consul"), [database.address])
        eventually_contains("the watch's input", lambda: pgbouncer.read(f"{home}/leader.json"), f'"{database.address}"')
        leader.stop()
        database.run("rm /run/leader")


PATTERNS = [ansible, puppet, gitlab]
