"""Real Patroni and PostgreSQL. Applications find the primary through dnsmasq and the system resolver."""

import signal
import time
from pathlib import Path

from checks import Failure, Skip, eventually, eventually_equal, expect, log
from cluster import GOSSIP_KEY, READ_CATALOG, Cluster, agent_rules, expect_refused
from network import Daemon
from pki import Authority

from .configuration_management import ansible_role_config, ansible_role_host, ansible_role_restart
from .guides import machines, tls_name

SCOPE = "orders"
ROW = "written before the failover"
PRIMARY = f"primary.{SCOPE}.service.consul"
REPLICA = f"replica.{SCOPE}.service.consul"
DEFAULT_TIMING = {"ttl": 30, "loop_wait": 10, "retry_timeout": 10}
# The primary demotes itself after `retry_timeout` without a cluster leader. The default is too short for Consul's restarts on a
# loaded machine.
PATIENT_TIMING = {"ttl": 45, "loop_wait": 2, "retry_timeout": 20}


def postgres_bin_dir():
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not installed or not Path("/usr/bin/patroni").exists():
        raise Skip("Debian's patroni and postgresql packages are not installed")
    return str(installed[-1].parent)


def start_patroni(host, consul, dcs=PATIENT_TIMING):
    """Starts a member whose `consul` and `dcs` sections have the given settings, and returns its daemon."""
    host.make_directories("/opt/postgres", "/run/postgresql", owner="postgres")
    postgresql = {"listen": "0.0.0.0:5432", "connect_address": f"{host.address}:5432", "bin_dir": postgres_bin_dir()}
    postgresql |= {"data_dir": "/opt/postgres/data", "pgpass": "/opt/postgres/pgpass", "parameters": {"shared_buffers": "16MB"}}
    postgresql |= {"authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}}}
    postgresql |= {"pg_hba": ["local all all trust", "host all all 0.0.0.0/0 trust", "host replication all 0.0.0.0/0 trust"]}
    config = {"scope": SCOPE, "name": host.name, "consul": consul, "bootstrap": {"dcs": dcs}, "postgresql": postgresql}
    config |= {"restapi": {"listen": "0.0.0.0:8008", "connect_address": f"{host.address}:8008"}, "watchdog": {"mode": "off"}}
    # JSON is valid YAML.
    host.write("/etc/patroni/patroni.yml", config)
    return Daemon(host, "patroni", "/usr/bin/patroni /etc/patroni/patroni.yml", user="postgres")


def psql(host, server, statement):
    options = "--no-psqlrc --quiet --tuples-only --no-align --username postgres"
    return host.run(f'PGCONNECT_TIMEOUT=5 psql {options} --host {server} --command "{statement}"')


def write_row(application, members):
    """Writes a row through the primary's DNS name, and waits until every member has it."""
    statement = f"create table if not exists orders as select '{ROW}' as note"
    eventually("the primary accepts a write", lambda: psql(application, PRIMARY, statement))
    for member in members:
        eventually_equal(f"the row at {member.name}", lambda: psql(application, member.address, "select note from orders"), ROW)
    eventually_equal("the number of replicas in DNS", lambda: len(application.resolve(REPLICA)), len(members) - 1)


def fail_over(application, members):
    """Cuts the power of the primary's host, and checks that the DNS name leads to a new primary that has the row."""

    def connect_to_primary():
        # Only a primary can assign a transaction ID.
        address, _ = psql(application, PRIMARY, "select inet_server_addr(), txid_current()").split("|")
        expect("addresses of the primary", application.resolve(PRIMARY), [address])
        return next(member for member in members if member.address == address)

    old = eventually("the primary is reachable", connect_to_primary)
    old.power_off()
    new = eventually("a new primary is reachable", connect_to_primary)
    expect("the row", psql(application, PRIMARY, "select note from orders"), ROW)
    eventually_equal("the holder of Patroni's lock", lambda: application.request(f"kv/service/{SCOPE}/leader?raw"), new.name)


def patroni(network):
    """Patroni's manual for Consul: `register_service`, a client agent beside each member, mutual TLS, and ACLs that deny."""
    postgres_bin_dir()
    authority = Authority()
    cluster = machines(network, clients=["db1", "db2", "db3", "app"])
    first, (*members, application) = cluster.servers[0], cluster.clients
    files = {}
    for agent in cluster.agents:
        issued = authority.issue(tls_name(agent), "localhost", "127.0.0.1")
        tls = files[agent] = authority.install(agent, "/etc/consul.d/tls", issued)
        config = {"encrypt": GOSSIP_KEY, "ports": {"http": -1, "https": 8501}, "performance": {"raft_multiplier": 1}, **tls}
        config |= {"verify_incoming": True, "verify_outgoing": True, "verify_server_hostname": True}
        config |= {"acl": {"enabled": True, "default_policy": "deny", "enable_token_persistence": True}}
        agent.write("/etc/consul.d/security.json", config)
        agent.use_https(tls["ca_file"], tls["cert_file"], tls["key_file"])
    cluster.start()
    cluster.bootstrap_acls()
    dns_token = first.create_token("dns", READ_CATALOG)
    for agent in cluster.agents:
        token = first.create_token(agent.name, agent_rules(agent))
        eventually(f"{agent.name} has its tokens", lambda: agent.run(
            f"consul acl set-agent-token agent {token}; consul acl set-agent-token default {dns_token}"
        ))
    application.forward_consul_domain()
    cluster.take_lock()

    rules = f'service "{SCOPE}" {{ policy = "write" }} key_prefix "service/{SCOPE}" {{ policy = "write" }}'
    token = first.create_token("patroni", rules + ' session_prefix "" { policy = "write" }')
    for member in members:
        tls = {"cacert": files[member]["ca_file"], "cert": files[member]["cert_file"], "key": files[member]["key_file"]}
        start_patroni(member, {"url": "https://127.0.0.1:8501", "verify": True, "token": token, "register_service": True, **tls})
    write_row(application, members)
    expect_refused("a write without Patroni's token", lambda: application.api(f"kv/service/{SCOPE}/leader", "x", token=""), "403")

    def timeline():
        return psql(application, PRIMARY, "select inet_server_addr(), left(pg_walfile_name(pg_current_wal_lsn()), 8)")

    before = eventually("the primary is reachable", timeline)
    cluster.restart_servers()
    expect("the primary and its timeline", eventually("the primary is reachable", timeline), before)
    fail_over(application, members)


def autobase(network):
    """vitabaks/autobase: servers on the database hosts, one certificate with all host names, and checks of Patroni's API.

    The application's client agent has only the CA's certificate.
    """
    postgres_bin_dir()
    authority = Authority("rsa")
    cluster = Cluster.of(lambda *role: ansible_role_host(network, *role), ["pgnode1", "pgnode2", "pgnode3"], ["app"])
    members, [application] = cluster.servers, cluster.clients
    issued = authority.issue(*(name for agent in members for name in (agent.name, agent.address)), "localhost", "127.0.0.1")
    for agent in cluster.agents:
        files = authority.install(agent, "/etc/consul/tls", issued if agent.server else None)
        tls = {"defaults": files | {"verify_incoming": False, "verify_outgoing": True, "tls_min_version": "TLSv1_2"}}
        tls |= {"internal_rpc": {"verify_incoming": False, "verify_server_hostname": False}, "https": {"verify_incoming": False}}
        config = ansible_role_config(agent, members) | {"tls": tls, "enable_local_script_checks": True}
        if agent.server:
            config |= {"bootstrap": False, "bootstrap_expect": 3, "ports": config["ports"] | {"http": -1, "https": 8501}}
            agent.use_https(files["ca_file"])
        agent.write("/etc/consul/config.json", config)
    for member in members:
        for role, tags in [("primary", ["master", "primary"]), ("replica", ["replica"])]:
            checks = [{"http": f"http://{member.address}:8008/{role}", "interval": "2s"}, {"args": ["true"], "interval": "5s"}]
            service = {"name": SCOPE, "id": f"{SCOPE}-{role}", "tags": tags, "port": 5432, "checks": checks}
            member.write(f"/etc/consul.d/service_{role}.json", {"service": service})
    cluster.start()
    application.forward_consul_domain()
    cluster.take_lock()
    for member in members:
        start_patroni(member, {"host": "127.0.0.1:8501", "scheme": "https", "cacert": files["ca_file"]})
    write_row(application, members)
    # A server that leaves ends the session of its Patroni member, so the primary may move.
    ansible_role_restart(cluster)
    write_row(application, members)
    fail_over(application, members)


def patroni_stalls(network):
    """Patroni with its default timing beside client agents, while the disks of the servers stall."""
    postgres_bin_dir()
    cluster = machines(network, clients=["db1", "db2"])
    primary, replica = cluster.clients
    cluster.start()
    cluster.wait_until_healthy()

    def lock():
        [row] = replica.api(f"kv/service/{SCOPE}/leader")
        return row["Session"], row["CreateIndex"], row["LockIndex"]

    def leader():
        address = replica.api("status/leader")
        return next((server for server in cluster.servers if address == f"{server.address}:8300"), cluster.servers[0])

    def role(member):
        return psql(member, member.address, "select pg_is_in_recovery(), pg_postmaster_start_time()")

    def write_once():
        """Makes the leader call fsync. The result does not matter."""
        replica.run("consul kv put other x || true")

    daemon = start_patroni(primary, {"host": "127.0.0.1:8500"}, DEFAULT_TIMING)
    held = eventually("the first member holds the lock", lock)
    start_patroni(replica, {"host": "127.0.0.1:8500"}, DEFAULT_TIMING)
    eventually_equal("the second member's recovery mode", lambda: role(replica)[0], "t")
    before = role(primary)

    # A client agent of Lictor uses one server, and lists it first. That server must be among the followers.
    if not network.is_consul and primary.api("agent/members")[0]["Name"] == leader().name:
        primary.run("consul operator raft transfer-leader")
    first_leader = eventually("there is a leader", leader)
    followers = [server for server in cluster.servers if server is not first_leader]
    for follower in sorted(followers, key=lambda server: server.name != primary.api("agent/members")[0]["Name"]):
        follower.daemon.stall_disk(25, during=lambda: first_leader.api("kv/other", follower.name))
        time.sleep(DEFAULT_TIMING["loop_wait"])
        expect("the primary's role and start time", role(primary), before)
        expect("the lock", lock(), held)

    # The client agent keeps running, so only the session's TTL ends the lock.
    daemon.stop(signal.SIGKILL)
    died = time.monotonic()
    # The TTL, the replica's next loop, and time for the stalls and the promotion.
    allowed = DEFAULT_TIMING["ttl"] + DEFAULT_TIMING["loop_wait"] + 10
    stalls = 0
    while role(replica)[0] == "t":
        elapsed = time.monotonic() - died
        if elapsed > allowed:
            raise Failure(f"the replica was not promoted within {allowed} s of the primary's death")
        if elapsed >= 15 * stalls:
            stalls += 1
            leader().daemon.stall_disk(1, during=write_once)
        time.sleep(0.5)
    log(f"the replica was promoted after {time.monotonic() - died:.0f} s and {stalls} stalls of the leader's disk")


PATTERNS = [patroni, autobase, patroni_stalls]
