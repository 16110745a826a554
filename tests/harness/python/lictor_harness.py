"""Starts and stops Lictor or Consul agents on loopback, for the tests that are written in Python.

    with Agents(binary) as agents:
        server = agents.server()
        server.request("PUT", "/v1/kv/a", b"1")

As a program, `lictor_harness.py COUNT` prints COUNT ports, and keeps them reserved until its standard input is closed.
"""

import contextlib
import http.client
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

# Below the ephemeral range, so that no outgoing connection takes a port before its server binds it, or during a restart.
PORTS = range(11_000, 29_000)
START_TIMEOUT_S = 120
STOP_TIMEOUT_S = 60
REQUEST_TIMEOUT_S = 60


class Port:
    """A loopback port that no other test uses until `release` is called or this process exits.

    The reservation is an abstract Unix socket that is named after the port. The Rust harness binds the same names, so
    concurrent suites do not collide.
    """

    def __init__(self):
        start = random.SystemRandom().randrange(len(PORTS))
        for offset in range(len(PORTS)):
            self.number = PORTS[(start + offset) % len(PORTS)]
            self._reservation = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            try:
                self._reservation.bind(f"\0lictor-test-port-{self.number}")
                # DNS and Consul's gossip use UDP too.
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    with socket.socket(socket.AF_INET, kind) as probe:
                        probe.bind(("127.0.0.1", self.number))
                return
            except OSError:
                self.release()
        raise OSError(f"failed to reserve a port: {PORTS[0]} to {PORTS[-1]} are all in use")

    def __str__(self):
        return str(self.number)

    def release(self):
        self._reservation.close()


def poll(condition, timeout_s, interval_s=0.05):
    """Calls `condition` until it returns a true value, and returns that value. Returns None after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        if time.monotonic() >= deadline:
            return None
        time.sleep(interval_s)
    return result


def wait_until(description, condition, timeout_s=START_TIMEOUT_S, interval_s=0.05):
    """As `poll`, but raises TimeoutError after `timeout_s`."""
    if result := poll(condition, timeout_s, interval_s):
        return result
    raise TimeoutError(f"timed out after {timeout_s} s waiting for {description}")


class Process:
    """A program that runs in `directory`, and appends its output to a log file there. It can be started repeatedly."""

    def __init__(self, command, directory, env=None, log_name="log"):
        self.command, self.directory, self.env = list(command), Path(directory).absolute(), env
        self.directory.mkdir(parents=True, exist_ok=True)
        self.log = self.directory / log_name
        self._child = None

    def start(self, *args):
        """Starts the program, with `args` after its command."""
        with self.log.open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self._child = subprocess.Popen([*self.command, *args], cwd=self.directory, env=self.env, **streams)
        return self

    def is_running(self):
        return self._child is not None and self._child.poll() is None

    def stop(self, signal_number=signal.SIGTERM):
        """Sends the signal, and SIGKILL after STOP_TIMEOUT_S. Returns the exit status, or None if the program never ran."""
        if self._child is None:
            return None
        self._child.send_signal(signal_number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._child.wait(STOP_TIMEOUT_S)
        self._child.kill()
        return self._child.wait()

    def log_lines(self):
        return self.log.read_text(errors="replace").splitlines()


class Agent(Process):
    """A server or client agent. It keeps its ports and its data across restarts."""

    def __init__(self, binary, directory, name, args, token="", has_dns=False, has_wan=False):
        self.name, self.token = name, token
        self.ports = {key: Port() for key in ["http", "server", "serf_lan", *["dns"] * has_dns, *["serf_wan"] * has_wan]}
        self.address = f"127.0.0.1:{self.ports['http']}"
        self.base = f"http://{self.address}"
        self.join_flag = f"-retry-join=127.0.0.1:{self.ports['serf_lan']}"
        ports = {"dns": -1, "serf_wan": -1, "grpc": -1, "grpc_tls": -1, **self.ports}
        command = [binary, "agent", f"-node={name}", "-bind=127.0.0.1", "-client=127.0.0.1"]
        command += ["-hcl", "ports { " + ", ".join(f"{key} = {port}" for key, port in ports.items()) + " }"]
        command += [] if "-dev" in args else [f"-data-dir={directory / 'data'}"]
        # A killed agent leaves its temporary files behind.
        super().__init__([*command, *args], directory, {**os.environ, "TMPDIR": str(directory)})

    def request(self, method, path, body=None):
        """Sends a request with the agent's token. Returns the body, or None for a 404. Raises OSError for other errors."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=REQUEST_TIMEOUT_S)) as connection:
            connection.request(method, path, body, {"X-Consul-Token": self.token} if self.token else {})
            response = connection.getresponse()
            content = response.read()
        if response.status not in (200, 404):
            raise OSError(f"{method} {path} at {self.name} returned {response.status}: {content[:200]!r}")
        return content if response.status == 200 else None

    def get_json(self, path):
        return json.loads(self.request("GET", path) or "null")

    def join_wan(self, other):
        """Federates two single servers that have `has_wan`, and waits until each can read from the other's datacenter."""
        def is_reachable_from(origin):
            with contextlib.suppress(OSError):
                names = origin.get_json("/v1/catalog/datacenters")
                return len(names) > 1 and all(origin.get_json(f"/v1/status/leader?dc={name}") for name in names)

        self.request("PUT", f"/v1/agent/join/127.0.0.1:{other.ports['serf_wan']}?wan=1")
        wait_until(f"{self.name} and {other.name} to federate", lambda: is_reachable_from(self) and is_reachable_from(other))

    def wait_until_ready(self):
        """Waits until the agent's node is healthy in the catalog, which sessions require. Writes nothing."""
        def has_started_or_exited():
            with contextlib.suppress(OSError):
                checks = self.get_json(f"/v1/health/node/{self.name}?consistent") or []
                return any(check["CheckID"] == "serfHealth" and check["Status"] == "passing" for check in checks)
            return not self.is_running()

        if poll(has_started_or_exited, START_TIMEOUT_S) and self.is_running():
            return self
        problem = f"was not ready within {START_TIMEOUT_S} s" if self.is_running() else "exited"
        raise OSError("\n".join([f"{self.name} {problem}; its log ends with:", *self.log_lines()[-20:]]))


class Agents:
    """The agents of one test. `close`, or the end of a `with` block, kills them, deletes their files and frees their ports.

    `token` is the ACL token for the harness's own requests to the agents that are created later.
    """

    def __init__(self, binary, token=""):
        self.binary, self.token, self.all = os.path.abspath(binary) if os.sep in str(binary) else binary, token, []
        self._temporary = tempfile.TemporaryDirectory(prefix="lictor-", ignore_cleanup_errors=True)
        self.directory = Path(self._temporary.name)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def add(self, *args, name=None, has_dns=False, has_wan=False):
        """Creates an agent with these flags, and does not start it. Without `-server` or `-dev`, it is a client agent."""
        name = name or f"node-{len(self.all)}"
        self.all.append(Agent(self.binary, self.directory / name, name, args, self.token, has_dns, has_wan))
        return self.all[-1]

    def server(self, *args, **options):
        """Starts a single server and waits until it is ready. It keeps its data on disk, unless `args` has `-dev`."""
        role = [] if "-dev" in args else ["-server", "-bootstrap-expect=1"]
        return self.add(*role, *args, **options).start().wait_until_ready()

    def client_agent(self, server, *args, **options):
        """Starts a client agent that joins `server`, and waits until it is ready."""
        return self.add(server.join_flag, *args, **options).start().wait_until_ready()

    def cluster(self, *args):
        """Starts three servers, waits until all are ready and returns them."""
        servers = [self.add("-server", "-bootstrap-expect=3", *args) for _ in range(3)]
        for server in servers:
            server.start(*(peer.join_flag for peer in servers))
        return [server.wait_until_ready() for server in servers]

    def shut_down(self):
        """Stops the agents gracefully, the newest first. Returns a message for each that did not exit with status 0."""
        statuses = [(agent.name, agent.stop(signal.SIGINT)) for agent in reversed(self.all)]
        return [f"{name} exited with status {status}" for name, status in statuses if status]

    def close(self):
        for agent in self.all:
            agent.stop(signal.SIGKILL)
            for port in agent.ports.values():
                port.release()
        self._temporary.cleanup()


if __name__ == "__main__":
    reserved = [Port() for _ in range(int(sys.argv[1]))]
    print(*reserved, flush=True)
    sys.stdin.read()
