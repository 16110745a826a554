"""Runs consul-template and the Go client's lock in dc1, on the data of dc2."""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

from lictor_harness import Agents, Process, poll

CACHE = Path(os.environ["CLIENT_CACHE"])
# consul-template reads the list of datacenters only every 15 s.
TIMEOUT_S = 60
REMOTE_TEMPLATES = {
    "key": '{{ key "app/a@dc2" }}',
    "tree": '{{ range tree "app@dc2" }}{{ .Key }}={{ .Value }} {{ end }}',
    "service": '{{ range service "web@dc2" }}{{ .Address }}:{{ .Port }} {{ end }}',
}
# One process cannot render both: see findings/consul-template-datacenters-share-result.sh.
ALL_DATACENTERS = {"datacenters": "{{ range datacenters }}{{ . }} {{ end }}"}
WORKING_DATACENTERS = {"datacenters": "{{ range datacenters true }}{{ . }} {{ end }}"}


class Renderer(Process):
    """A consul-template that records every version of each file."""

    def __init__(self, directory, agent, templates):
        super().__init__([CACHE / "consul-template", f"-consul-addr={agent.address}", "-consul-retry-max-backoff=1s",
                          "-consul-retry-attempts=0", "-config=config.json"], directory)
        blocks = [{"contents": f"[{text}]\n", "destination": name, "command": f"cat {name} >> {name}.history"}
                  for name, text in templates.items()]
        (self.directory / "config.json").write_text(json.dumps({"template": blocks}))

    def history(self, name):
        file = self.directory / f"{name}.history"
        return [line.strip("[] ") for line in file.read_text().splitlines()] if file.exists() else []

    def renders(self, **expected):
        """Waits until the files have these contents, and returns whether they do."""
        return poll(lambda: all(self.history(name)[-1:] == [text] for name, text in expected.items()), TIMEOUT_S)

    def has_retried(self):
        """Returns whether each read of dc2 has failed three times."""
        retries = [line for line in self.log_lines() if "retry attempt 3 " in line]
        return all(any(read in line for line in retries) for read in ("kv.block(", "kv.list(", "health.service("))


def report(has_passed, description):
    print("ok" if has_passed else "FAIL", "consul-template", description, flush=True)
    for file in [] if has_passed else Path().glob("*/*.history"):
        print(f"  {file}: {file.read_text().splitlines()}")


def write(server, value, port):
    server.request("PUT", "/v1/kv/app/a", value.encode())
    instance = {"Node": "web", "Address": "192.0.2.1", "Service": {"Service": "web", "Port": port}}
    server.request("PUT", "/v1/catalog/register", json.dumps(instance).encode())
    return {"key": value, "tree": f"a={value}", "service": f"192.0.2.1:{port}"}


def test_templates(stack, near, agent, far):
    def start(directory, templates):
        renderer = Renderer(directory, agent, templates).start()
        stack.callback(renderer.stop, signal.SIGKILL)
        return renderer

    write(near, "local", 1)
    versions = [write(far, "first", 81)]
    early, working = start("early", REMOTE_TEMPLATES | ALL_DATACENTERS), start("working", WORKING_DATACENTERS)
    report(early.renders(**versions[-1]), "renders `key`, `tree` and `service` with `@dc2`")
    is_listed = all(renderer.renders(datacenters="dc1 dc2") for renderer in (early, working))
    report(is_listed, "lists both in `datacenters` and `datacenters true`")
    versions.append(write(far, "second", 82))
    report(early.renders(**versions[-1]), "renders again after a change in `dc2`")

    far.stop(signal.SIGKILL)
    is_dropped = working.renders(datacenters="dc1")
    late = start("late", REMOTE_TEMPLATES | ALL_DATACENTERS)
    is_kept = late.renders(datacenters="dc1 dc2")
    report(is_dropped and is_kept, "keeps `dc2` in `datacenters` while it is down, and drops it from `datacenters true`")
    has_retried = poll(lambda: early.has_retried() and late.has_retried(), TIMEOUT_S)
    is_waiting = has_retried and not any(late.history(name) for name in REMOTE_TEMPLATES)
    report(is_waiting, "retries, and writes no file with `@dc2`, if it starts while `dc2` is down")

    far.start().wait_until_ready()
    versions.append(write(far, "third", 83))
    has_resumed = all(renderer.renders(**versions[-1]) for renderer in (early, late))
    report(has_resumed and working.renders(datacenters="dc1 dc2"), "resumes when `dc2` returns")
    is_exact = all(early.history(name) == [version[name] for version in versions] for name in REMOTE_TEMPLATES)
    report(is_exact, "never renders an empty or older result during the outage or the restart")


with Agents(os.environ["LICTOR_BIN"]) as agents, contextlib.ExitStack() as stack:
    near, far = (agents.server(f"-datacenter={name}", has_wan=True) for name in ("dc1", "dc2"))
    far.join_wan(near)
    agent = agents.client_agent(near)
    test_templates(stack, near, agent, far)
    subprocess.run([CACHE / "lock", far.address, near.address, agent.address], check=True)
