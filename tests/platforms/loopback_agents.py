"""Runs agents on loopback addresses of the sandbox, each with the default ports, and sends HTTP requests to them."""

import http.client
import json
import signal
import subprocess
from dataclasses import dataclass

from steps import DEADLINE_SECS, Crash, Failure, wait_until

HTTP_PORT = 8500
REQUEST_TIMEOUT_SECS = 60


@dataclass
class Response:
    status: int
    body: bytes
    index: int

    def json(self):
        return json.loads(self.body)


class Client:
    """One HTTP connection, for one thread. It reconnects after an error, and never repeats a request."""

    def __init__(self, address, token=None, source=None):
        self.address, self.token = address, token
        self.connection = http.client.HTTPConnection(address, HTTP_PORT, REQUEST_TIMEOUT_SECS, source and (source, 0))

    def connect(self):
        """Connects unless the connection is open. `request` does that too."""
        try:
            if self.connection.sock is None:
                self.connection.connect()
        except OSError as error:
            raise Failure(f"failed to connect to {self.address}: {error}") from None

    def request(self, method, path, body=None, statuses=(200,), token=None):
        """Raises `Failure` unless the response has one of `statuses`. A `path` without a leading slash is below /v1/."""
        path = path if path.startswith("/") else f"/v1/{path}"
        token = self.token if token is None else token
        body = json.dumps(body).encode() if isinstance(body, (dict, list)) else body
        try:
            self.connection.request(method, path, body, {"X-Consul-Token": token} if token else {})
            received = self.connection.getresponse()
            response = Response(received.status, received.read(), int(received.getheader("X-Consul-Index", 0)))
        except (OSError, http.client.HTTPException) as error:
            self.close()
            raise Failure(f"{method} {path:.100} at {self.address}: {error!r}") from None
        if response.status not in statuses:
            raise Failure(f"{method} {path:.100} at {self.address}: status {response.status}: {response.body!r:.200}")
        return response

    def get(self, path, **options):
        return self.request("GET", path, **options)

    def put(self, path, body=None, **options):
        return self.request("PUT", path, body, **options)

    def delete(self, path, **options):
        return self.request("DELETE", path, **options)

    def close(self):
        self.connection.close()


class Agent:
    """An agent whose configuration and log are in `directory`. `settings` must name its data directory."""

    def __init__(self, binary, directory, name, address, settings):
        self.binary, self.name, self.address = binary, name, address
        self.config, self.log = directory / f"{name}.json", directory / f"{name}.log"
        self.data_dir = settings["data_dir"]
        self.token = settings.get("acl", {}).get("tokens", {}).get("agent")
        self.config.write_text(json.dumps({"node_name": name, "bind_addr": address, "client_addr": address, **settings}))
        # A command that executes the agent's command.
        self.wrapper = []
        self.process = None

    def start(self):
        with self.log.open("ab") as log:
            command = [*self.wrapper, self.binary, "agent", "-config-file", self.config]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self, signal_number=signal.SIGKILL):
        if self.process:
            self.process.send_signal(signal_number)
            self.process.wait(DEADLINE_SECS)
            self.process = None

    def check_running(self):
        if self.process and (status := self.process.poll()) is not None:
            raise Crash(f"{self.name} exited with status {status}: {self.log.read_text(errors='replace')[-450:]}")

    def client(self, source=None):
        return Client(self.address, self.token, source)

    def request(self, method, path, body=None, **options):
        """Sends one request over a new connection."""
        self.check_running()
        client = self.client()
        try:
            return client.request(method, path, body, **options)
        finally:
            client.close()

    def get(self, path, **options):
        return self.request("GET", path, **options)

    def metrics(self):
        """Returns the value of each Prometheus series, by its name and labels."""
        lines = self.get("agent/metrics?format=prometheus").body.decode().splitlines()
        return {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines if line and line[0] != "#")}


def wait_for_voters(servers):
    """Waits until all `servers` vote and serve reads from their own state, and returns the leader."""
    def leader():
        for server in servers:
            server.check_running()
        for server in servers:
            server.get("catalog/services?noforward")
        peers = {peer["Node"]: peer for peer in servers[0].get("operator/raft/configuration").json()["Servers"]}
        if not all(server.name in peers and peers[server.name]["Voter"] for server in servers):
            raise Failure(f"the Raft configuration is {peers}")
        return next((server for server in servers if peers[server.name]["Leader"]), False)
    return wait_until("all servers vote", leader)
