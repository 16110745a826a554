import json
import subprocess
import time

import consul
import pytest


@pytest.fixture
def lictor(tmp_path):
    """Starts a server, and yields its HTTP port."""
    ports = tmp_path / "ports.json"
    with subprocess.Popen(["lictor", "agent", "-dev", f"-ports-file={ports}"]) as server:
        try:
            deadline = time.monotonic() + 30
            while not ports.exists():
                assert server.poll() is None, "lictor exited"
                assert time.monotonic() < deadline, "timed out waiting for lictor"
                time.sleep(0.005)
            yield json.loads(ports.read_text())["http"]
        finally:
            server.terminate()


def test_write(lictor):
    assert consul.Consul("127.0.0.1", lictor).kv.put("color", "blue")
