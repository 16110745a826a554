"""Applies main.tf through an agent of dc1. Its resources, its state and the state's lock are in dc2."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from lictor_harness import Agents, poll

HERE = Path(__file__).parent
VERSION = tomllib.loads((HERE / "test-manifest.toml").read_text())["version"]
TOFU = shutil.which("tofu")
# The directory in which conda-forge's packages install providers.
PLUGINS = TOFU and Path(TOFU).resolve().parents[1] / "plugins"
TIMEOUT_S = 60
# The exit status of `plan -detailed-exitcode` if there is something to change.
HAS_CHANGES = 2


def start(agent, *args):
    env = {**os.environ, "CONSUL_HTTP_ADDR": agent.address}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen([TOFU, args[0], "-no-color", *args[1:]], env=env, text=True, **pipes)


def finish(process, answer=""):
    """Returns the exit status and the output."""
    output = process.communicate(answer, TIMEOUT_S)[0]
    print(*(f"  {line}" for line in output.splitlines()), sep="\n")
    return process.returncode, output


def tofu(agent, *args):
    return finish(start(agent, *args))


def report(has_passed, description):
    print("ok" if has_passed else "FAIL", description, flush=True)


def resources(server):
    """Returns the key's value and the node's address in the server's own datacenter."""
    node = server.get_json("/v1/catalog/node/external")
    return server.request("GET", "/v1/kv/app/host?raw"), node and node["Node"]["Address"]


def test_provider(near, far):
    def applies(host):
        has_succeeded = tofu(near, "apply", "-auto-approve", f"-var=host={host}")[0] == 0
        return has_succeeded and resources(far) == (b"%d" % host, f"192.0.2.{host}") and resources(near) == (None, None)

    def plan():
        return tofu(near, "plan", "-detailed-exitcode", "-var=host=2")[0]

    report(applies(1), "creates `consul_keys` and `consul_node` with `datacenter`, only in that datacenter")
    report('place = "far"' in tofu(near, "output")[1], "reads a key of the other datacenter with the data source `consul_keys`")
    report(applies(2) and plan() == 0, "updates both resources, and then plans no change")
    far.request("PUT", "/v1/kv/app/host", b"changed")
    report(plan() == HAS_CHANGES and applies(2), "detects and reverts a change in the other datacenter")


def test_backend(near, far):
    def holder():
        return (far.get_json("/v1/kv/state/test/.lock") or [{}])[0].get("Session")

    report(far.get_json("/v1/kv/state/test") and not near.get_json("/v1/kv/state?keys"), "stores the state in the other datacenter")
    # It holds the lock while it waits for the confirmation.
    destroy = start(near, "destroy", "-var=host=2")
    attempts = [tofu(server, "plan", "-var=host=2") for server in (near, far)] if poll(holder, TIMEOUT_S) else []
    is_excluded = attempts and all(status == 1 and "Error acquiring the state lock" in output for status, output in attempts)
    report(is_excluded, "locks that state against runs in both datacenters")
    is_destroyed = finish(destroy, "yes\n")[0] == 0 and resources(far) == (None, None)
    report(is_destroyed and not holder(), "destroys both resources, and releases the lock")


if not TOFU or not (PLUGINS / "registry.terraform.io/hashicorp/consul" / VERSION).exists():
    print(f"skip all tests: Requires OpenTofu and version {VERSION} of the provider")
    sys.exit()
shutil.copy(HERE / "main.tf", ".")
with Agents(os.environ["LICTOR_BIN"]) as agents:
    near, far = (agents.server(f"-datacenter={name}", has_wan=True) for name in ("dc1", "dc2"))
    far.join_wan(near)
    near.request("PUT", "/v1/kv/place", b"near")
    far.request("PUT", "/v1/kv/place", b"far")
    if tofu(near, "init", f"-plugin-dir={PLUGINS}")[0] != 0:
        sys.exit("failed to initialize the working directory")
    test_provider(near, far)
    test_backend(near, far)
