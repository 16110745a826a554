"""Three secured servers and a client agent, each on its own host. Each function with a docstring and a `state` is a step.

The steps that set up a cluster leave `state.servers`, `state.client`, `state.tls`, `state.token` and `state.secrets`. The
other steps need nothing else.
"""

import base64
import http.client
import json
import re
import shlex
import ssl
import threading
import time

from steps import Crash, Failure, expect, expect_in, log, wait_until

REQUEST_TIMEOUT_SECS = 30
WRITE_INTERVAL_SECS = 0.02
# The writes that every agent must acknowledge before the next host is upgraded.
WRITES_PER_PHASE = 20
LOCK_PREFIX = "jobs/nightly"
CLIENT_CONFIG = """
data_dir   = "/var/lib/lictor"
bind_addr  = "{address}"
retry_join = {servers}
encrypt    = "{key}"
# A client agent that leaves the cluster takes its sessions with it, and an upgrade restarts the agent.
leave_on_terminate = false
acl {{
  enabled        = true
  default_policy = "deny"
}}
tls {{
  defaults {{
    ca_file   = "/etc/lictor/ca.pem"
    cert_file = "/etc/lictor/dc1-client-consul-0.pem"
    key_file  = "/etc/lictor/dc1-client-consul-0-key.pem"
  }}
  internal_rpc {{
    verify_outgoing        = true
    verify_server_hostname = true
  }}
}}
"""


def request(state, host, method, path, body=None):
    """Returns the JSON response of a host's agent. Only a thread in the client's network can reach the client agent."""
    if host is state.client:
        connection = http.client.HTTPConnection("127.0.0.1", 8500, timeout=REQUEST_TIMEOUT_SECS)
    else:
        connection = http.client.HTTPSConnection(host.address, 8501, timeout=REQUEST_TIMEOUT_SECS, context=state.tls)
    try:
        connection.request(method, f"/v1/{path}", body, {"X-Consul-Token": state.token})
        response = connection.getresponse()
        content = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Failure(f"{method} {path} at {host.name}: {error!r}") from None
    finally:
        connection.close()
    if response.status != 200:
        raise Failure(f"{method} {path} at {host.name}: {response.status} {content[:200]}")
    return json.loads(content)


def lictor(state, arguments):
    """Runs a command on the client's host, through its agent."""
    return state.client.sh(f"lictor {arguments}", {"CONSUL_HTTP_TOKEN": state.token})


def wait_until_healthy(state):
    def check():
        servers = request(state, state.servers[0], "GET", "operator/autopilot/health")["Servers"]
        expect("the healthy voters", sum(server["Healthy"] and server["Voter"] for server in servers), len(state.servers))
        expect("the live members", lictor(state, "members").count(" alive "), len(state.servers) + 1)

    wait_until("the cluster is healthy", check)


class Writer(threading.Thread):
    """Writes new keys through one agent until it is stopped, and records the acknowledged ones."""

    def __init__(self, state, host):
        super().__init__(daemon=True)
        self.state, self.host, self.acknowledged, self.errors, self.is_stopped = state, host, [], [], False

    def run(self):
        self.state.client.enter_network()
        # The hosts are removed after a failed step.
        while not self.is_stopped and self.host in self.state.network.hosts:
            key = f"load/{self.host.name}/{len(self.acknowledged) + len(self.errors)}"
            try:
                expect("the write's result", request(self.state, self.host, "PUT", f"kv/{key}", key), True)
                self.acknowledged.append(key)
            except Failure as failure:
                self.errors.append(str(failure))
            time.sleep(WRITE_INTERVAL_SECS)


def wait_for_writes(state):
    for writer, count in [(writer, len(writer.acknowledged)) for writer in state.writers]:
        wait_until(f"{writer.host.name} accepts writes", lambda: len(writer.acknowledged) >= count + WRITES_PER_PHASE)


def read_lock(state):
    entry = request(state, state.servers[0], "GET", f"kv/{LOCK_PREFIX}/.lock?consistent")[0]
    return entry.get("Session"), entry["LockIndex"], entry["ModifyIndex"]


def expect_lock_held(state):
    if state.client.property("ActiveState", "holder-lock") != "active":
        raise Crash(f"`lictor lock` has exited: {state.client.sh('journalctl -o cat -u holder-lock')}")
    expect("the lock's session and indexes", read_lock(state), state.lock)


def install_baseline_servers(state):
    """The commands that the baseline's `lictor init` prints set up three servers."""
    state.servers = [state.network.add_host(f"server-{number}") for number in (1, 2, 3)]
    state.client = state.network.add_host("client")
    for host in state.network.hosts:
        host.install(state.baseline)
    output = state.client.sh(f"lictor init -bind={','.join(server.address for server in state.servers)}")
    cluster = state.client.path("/root/cluster")
    state.tls = ssl.create_default_context(cafile=cluster / "ca.pem")
    state.token = re.search(r"CONSUL_HTTP_TOKEN=(\S+)", output)[1]
    state.key = re.search(r'^encrypt *= "(.+)"', (cluster / "server-1/lictor.hcl").read_text(), re.MULTILINE)[1]
    state.secrets = [state.token, state.key]
    for server in state.servers:
        server.upload(cluster / server.name, "lictor-config")
        server.sh("\n".join(re.findall(r"^ +(sudo .*)", output, re.MULTILINE)))


def install_baseline_client(state):
    """A client agent of the baseline joins."""
    servers = json.dumps([server.address for server in state.servers])
    config = CLIENT_CONFIG.format(address=state.client.address, servers=servers, key=state.key)
    script = """
        systemctl stop lictor
        rm -r /var/lib/lictor
        cat >/etc/lictor/lictor.hcl
        cd cluster/authority
        lictor tls cert create -client
        install -m 640 -g lictor ../ca.pem dc1-client-consul-0*.pem /etc/lictor
        systemctl start lictor
    """
    state.client.sh(script, input=config)
    wait_until_healthy(state)


def start_load(state):
    """Every agent accepts writes, and `lictor lock` holds a lock through the client agent."""
    # The default of three retries covers an agent's restart only on an idle machine.
    command = f"lictor lock -child-exit-code -monitor-retry=10 {LOCK_PREFIX} {shlex.quote('touch /run/held && sleep infinity')}"
    state.client.start_unit("holder-lock", command, {"CONSUL_HTTP_TOKEN": state.token})
    wait_until("the lock's command runs", lambda: state.client.sh("test -e /run/held"))
    state.lock = read_lock(state)
    state.writers = [Writer(state, host) for host in (*state.servers, state.client)]
    for writer in state.writers:
        writer.start()
    wait_for_writes(state)


def upgrade_host(state, host):
    host.install(state.current)
    host.expect_running(state.current)
    wait_until_healthy(state)
    wait_for_writes(state)
    expect_lock_held(state)


def upgrade_servers(state):
    """dpkg upgrades one server at a time, the leader last, and the lock stays held."""
    leader = request(state, state.servers[0], "GET", "status/leader").split(":")[0]
    for server in sorted(state.servers, key=lambda server: server.address == leader):
        upgrade_host(state, server)


def upgrade_client(state):
    """dpkg upgrades the client agent, and the lock stays held."""
    upgrade_host(state, state.client)


def check_cluster_version(state):
    """The cluster version rises to the new build's maximum."""
    def check():
        versions = request(state, state.servers[0], "GET", "operator/version")
        actual = [(server["Version"], server["Level"]) for server in versions["Servers"]]
        expected = [(state.current.version, versions["Level"])] * len(state.servers)
        expect("the servers' builds and maximum versions", actual, expected)

    wait_until("the cluster version has risen", check)


def check_lock(state):
    """The holder still has the lock at the end, and releases it when it stops."""
    expect_lock_held(state)
    state.client.sh("systemctl stop holder-lock")
    # With this timeout, the next holder makes one attempt, which fails during a lock-delay.
    expect("the next holder's output", lictor(state, f"lock -child-exit-code -timeout=1ms {LOCK_PREFIX} echo ran"), "ran")


def check_writes(state):
    """Every server has every acknowledged write."""
    for writer in state.writers:
        writer.is_stopped = True
    for writer in state.writers:
        writer.join()
        log(f"{writer.host.name} acknowledged {len(writer.acknowledged)} writes, and {len(writer.errors)} failed")
    acknowledged = {key for writer in state.writers for key in writer.acknowledged}

    def check(server):
        entries = request(state, server, "GET", "kv/load/?recurse&stale")
        stored = {entry["Key"] for entry in entries if base64.b64decode(entry["Value"]).decode() == entry["Key"]}
        expect("the missing writes", sorted(acknowledged - stored), [])

    for server in state.servers:
        wait_until(f"{server.name} has all writes", lambda: check(server))


def reboot_all(state):
    """The cluster has its data after every host has rebooted, and `lictor doctor` finds no problem."""
    for host in state.network.hosts:
        host.reboot()
        host.expect_running(state.current)
        wait_until_healthy(state)
    key = state.writers[0].acknowledged[-1]
    expect(f"the value of {key}", lictor(state, f"kv get {key}"), key)
    wait_until("doctor finds no problem", lambda: lictor(state, "doctor"))


def check_journals(state):
    """No journal contains a token or the cluster key."""
    for host in state.network.hosts:
        journal = host.sh("journalctl --all --no-pager -u lictor")
        expect_in(f"the journal of {host.name}", "[INFO]", journal)
        leaks = [line for line in journal.splitlines() if any(secret in line for secret in state.secrets)]
        expect(f"the secrets in the journal of {host.name}", leaks, [])


SCENARIOS = {
    "cluster-upgrade": [
        install_baseline_servers, install_baseline_client, start_load, upgrade_servers, upgrade_client, check_cluster_version,
        check_lock, check_writes, reboot_all, check_journals,
    ],
}
