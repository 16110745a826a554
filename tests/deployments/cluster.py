"""Agents, and the checks that all patterns share: a healthy cluster, a held lock and a rolling restart."""

import base64
import json
import shlex
import signal

from checks import Failure, eventually, expect, expect_in, log
from network import Daemon, DatagramSink, Host

GOSSIP_KEY = base64.b64encode(b"a gossip key for the tests only.").decode()
READ_CATALOG = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
# The curl option for each of the variables that configure Consul's CLI.
CURL_OPTIONS = {"CONSUL_CACERT": "--cacert", "CONSUL_CLIENT_CERT": "--cert", "CONSUL_CLIENT_KEY": "--key"}


class Agent(Host):
    """A host on which `command` runs an agent as the user `consul`. `$HOST_ADDRESS` is the host's current address."""

    def __init__(self, network, name, command, server, aliases=()):
        # The variables in the operator's shell, such as CONSUL_HTTP_TOKEN. The agent does not see them.
        self.operator_env = {}
        super().__init__(network, name, aliases)
        self.command, self.server = command, server
        self.daemon = self._notifications = None

    def run(self, script, env=None, quiet=False):
        return super().run(script, {**self.operator_env, **(env or {})}, quiet)

    def start(self):
        if self._notifications:
            self._notifications.clear()
        self.daemon = Daemon(self, "consul", self.command, user="consul")

    def stop(self, signal_number=signal.SIGTERM):
        self.daemon.stop(signal_number)

    def leave(self):
        """Runs `consul leave`, and then sends SIGTERM, as a service manager or the kubelet does."""
        with self.daemon.exiting():
            self.run("consul leave")
            self.daemon.send(signal.SIGTERM)

    def use_systemd_notify(self):
        self.env["NOTIFY_SOCKET"] = "/run/notify"
        self._notifications = DatagramSink(self.path("/run/notify"))

    def check_notified_systemd(self):
        self.network.check_daemons()
        expect_in("notifications to systemd", "READY=1", self._notifications.text())

    def check_knows_leader(self):
        if not self.api("status/leader", token=""):
            raise Failure(f"{self.name} knows no leader")

    def check_votes(self):
        peers = self.api("operator/raft/configuration")["Servers"]
        if not any(peer["Voter"] and peer["Address"] == f"{self.address}:8300" for peer in peers):
            raise Failure(f"{self.name} does not vote")

    def use_https(self, ca=None, cert=None, key=None):
        """Points the CLI and `api` at the HTTPS port. Without `ca`, they do not verify the agent's certificate."""
        env = {"CONSUL_HTTP_ADDR": "https://localhost:8501", "CONSUL_HTTP_SSL_VERIFY": "true" if ca else "false"}
        env |= {"CONSUL_CACERT": ca, "CONSUL_CLIENT_CERT": cert, "CONSUL_CLIENT_KEY": key}
        self.operator_env |= {name: value for name, value in env.items() if value}

    def request(self, path, body=None, method=None, token=None):
        """Sends a request to `/v1/PATH` and returns the response's text. With a body, the default method is PUT."""
        env = self.operator_env
        curl = ["curl", "--silent", "--show-error", "--fail-with-body", "--max-time", "20"]
        curl += [word for name, option in CURL_OPTIONS.items() if name in env for word in (option, env[name])]
        if env.get("CONSUL_HTTP_SSL_VERIFY") == "false":
            curl.append("--insecure")
        if token := env.get("CONSUL_HTTP_TOKEN") if token is None else token:
            curl += ["--header", f"X-Consul-Token: {token}"]
        if body is not None:
            curl += ["--request", method or "PUT", "--data-binary", body if isinstance(body, str) else json.dumps(body)]
        curl.append(f"{env.get('CONSUL_HTTP_ADDR', 'http://127.0.0.1:8500')}/v1/{path}")
        return self.run(shlex.join(curl), quiet=True)

    def api(self, path, body=None, method=None, token=None):
        """As `request`, but returns the decoded JSON."""
        return json.loads(self.request(path, body, method, token) or "null")

    def dig(self, name, record_type="A"):
        """Returns the sorted records that the agent's DNS port has for `name`."""
        return sorted(self.run(f"dig +short +tries=1 -p 8600 @127.0.0.1 {name} {record_type}", quiet=True).splitlines())

    def create_token(self, name, rules):
        """Creates a policy and a token with the CLI, and returns the token's secret."""
        self.run(f"consul acl policy create -name {name} -rules {shlex.quote(rules)}")
        return json.loads(self.run(f"consul acl token create -policy-name {name} -format json"))["SecretID"]


def agent_rules(agent):
    return f'node "{agent.name}" {{ policy = "write" }} {READ_CATALOG}'


def addresses(hosts):
    return sorted(host.address for host in hosts)


def expect_refused(what, action, message):
    """Checks that `action` fails with an error that contains `message`."""
    try:
        action()
    except Failure as failure:
        expect_in(what, message, str(failure))
    else:
        raise Failure(f"{what}: expected a refusal")


class Cluster:
    """The agents of one deployment, and the data and lock that must survive its maintenance."""

    def __init__(self, agents):
        self.agents = list(agents)
        self._written = {}
        self._session = None

    @classmethod
    def of(cls, create_agent, servers, clients=()):
        """Calls `create_agent(name, server)` for each name."""
        return cls([create_agent(name, name in servers) for name in [*servers, *clients]])

    @property
    def servers(self):
        return [agent for agent in self.agents if agent.server]

    @property
    def clients(self):
        return [agent for agent in self.agents if not agent.server]

    def start(self, agents=None):
        for agent in agents or self.agents:
            agent.start()

    def use_token(self, token):
        for agent in self.agents:
            agent.operator_env["CONSUL_HTTP_TOKEN"] = token

    def bootstrap_acls(self):
        """Bootstraps the ACL system, and gives the operator the management token on every host."""
        output = eventually("ACLs are bootstrapped", lambda: self.servers[0].run("consul acl bootstrap -format json"))
        self.use_token(json.loads(output)["SecretID"])
        for server in self.servers:
            eventually(f"{server.name} accepts the management token", lambda: server.api("acl/token/self"))

    def check_healthy(self):
        """Checks that exactly the servers vote, and that every agent is alive and registered at its current address."""
        observer = self.servers[0]
        peers = observer.api("operator/raft/configuration")["Servers"]
        expect(
            "Raft peers",
            sorted((peer["Node"], peer["Address"], peer["Voter"]) for peer in peers),
            sorted((server.name, f"{server.address}:8300", True) for server in self.servers),
        )
        expected = {agent.name: agent.address for agent in self.agents}
        expect("live members", {m["Name"]: m["Addr"] for m in observer.api("agent/members") if m["Status"] == 1}, expected)
        passing = {check["Node"] for check in observer.api("health/state/passing") if check["CheckID"] == "serfHealth"}
        nodes = {node["Node"]: node["Address"] for node in observer.api("catalog/nodes") if node["Node"] in passing}
        expect("healthy nodes", nodes, expected)
        for agent in self.agents:
            agent.check_knows_leader()

    def wait_until_healthy(self):
        eventually("the cluster is healthy", self.check_healthy)

    def take_lock(self):
        """Waits for a healthy cluster, runs `consul lock`, and acquires the lock that `verify` checks.

        The session belongs to the last client agent, and so depends on that agent's health. Without client agents it belongs
        to an external node, because a server's sessions end when it leaves.
        """
        self.wait_until_healthy()
        agent = (self.clients or self.servers)[-1]
        eventually("`consul lock` runs a command", lambda: expect_in("output", "held", agent.run("consul lock job echo held")))
        session = {"Name": "deployment test", "LockDelay": "1ms"}
        if agent.server:
            eventually("the node is registered", lambda: agent.api("catalog/register", {"Node": "app", "Address": "192.0.2.1"}))
            session |= {"Node": "app", "Checks": []}
        self._session = eventually("a session is created", lambda: agent.api("session/create", session)["ID"])
        eventually("the lock is acquired", lambda: expect("result", agent.api(f"kv/lock?acquire={self._session}", "x"), True))
        self.write(agent)

    def write(self, agent):
        key, value = f"data/{len(self._written)}", f"written through {agent.name}"
        eventually(f"{agent.name} accepts a write", lambda: expect("result", agent.api(f"kv/{key}", value), True))
        self._written[key] = value

    def verify(self):
        """Waits for a healthy cluster, and checks that every agent returns all acknowledged writes and the held lock."""
        self.wait_until_healthy()
        for agent in self.agents:
            # Only the requests are retried. A consistent read that returns wrong data fails the pattern.
            rows = eventually(f"{agent.name} serves the data", lambda: agent.api("kv/data/?recurse&consistent"))
            expect(f"data at {agent.name}", {row["Key"]: base64.b64decode(row["Value"]).decode() for row in rows}, self._written)
            [lock] = eventually(f"{agent.name} serves the lock", lambda: agent.api("kv/lock?consistent"))
            expect(f"lock holder at {agent.name}", lock.get("Session"), self._session)

    def _restart(self, agents, stop=Agent.stop, start=Agent.start, ready=Agent.check_knows_leader, stays_available=True):
        for agent in agents:
            log(f"restarting {agent.name}")
            other = [other for other in self.agents if other is not agent][-1]
            stop(agent)
            if stays_available:
                self.write(other)
            start(agent)
            eventually(f"{agent.name} is ready", lambda: ready(agent))
            # In Consul, a removed server rejoins as a non-voter. If the next server stops before this one is promoted, the
            # cluster can lose its quorum permanently.
            if agent.server and agent.network.is_consul:
                eventually(f"{agent.name} votes", agent.check_votes)
            if not stays_available:
                self.write(other)

    def restart_servers(self, **procedure):
        """Restarts the servers one at a time, and verifies the cluster, the data and the lock afterwards.

        `stop`, `start` and `ready` are functions of an agent. The next server stops as soon as `ready` raises no `Failure`,
        even if this one does not vote yet, except with Consul. The cluster must accept a write while each server is down, or,
        with `stays_available=False`, once it is ready.
        """
        self._restart(self.servers, **procedure)
        self.verify()

    def rolling_restart(self, **procedure):
        """As `restart_servers`, and then restarts the client agents. That may end the session, so the lock is taken again."""
        self.restart_servers(**procedure)
        if self.clients:
            self._restart(self.clients, **procedure)
            eventually("the old session is gone", lambda: self.servers[0].api(f"session/destroy/{self._session}", ""))
            self.take_lock()
            self.verify()
