"""Runs a single server on loopback for a client test. The server keeps its ports and data directory across restarts."""

import json
import random
import socket
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path


def free_ports(count):
    """Returns unused ports below the ephemeral range, so that no outgoing connection takes one while the server restarts."""
    ports = set()
    while len(ports) < count:
        port = random.randrange(11_000, 32_000)
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) != 0:
                ports.add(port)
    return ports


class Server:
    def __init__(self, binary, directory, **settings):
        http, server, serf = free_ports(3)
        self.binary, self.directory = binary, Path(directory)
        self.address = f"127.0.0.1:{http}"
        self.audit_log = self.directory / "audit.json"
        self.process = None
        sink = {"type": "file", "format": "json", "path": str(self.audit_log)}
        config = {
            "server": True,
            "bootstrap": True,
            "data_dir": str(self.directory / "data"),
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "ports": {"http": http, "server": server, "serf_lan": serf, "serf_wan": -1, "dns": -1, "grpc": -1, "grpc_tls": -1},
            "audit": {"enabled": True, "sink": {"renewals": sink}},
            **settings,
        }
        self.directory.mkdir(parents=True, exist_ok=True)
        (self.directory / "config.json").write_text(json.dumps(config))

    def start(self):
        log = open(self.directory / "server.log", "a")
        command = [self.binary, "agent", "-config-file", str(self.directory / "config.json")]
        self.process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline and self.process.poll() is None:
            try:
                # Sessions require the node in the catalog, and the server registers it only after becoming leader.
                if self.get("/v1/catalog/nodes"):
                    return self
            except OSError:
                pass
            time.sleep(0.02)
        self.stop()
        raise RuntimeError(f"the server exited or was not ready within 60 s; see {self.directory}/server.log")

    def stop(self):
        if self.process and self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(15)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()

    def get(self, path, method="GET", body=None):
        request = urllib.request.Request(f"http://{self.address}{path}", body, method=method)
        try:
            with urllib.request.urlopen(request, timeout=10) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code == 404:
                return None
            raise
