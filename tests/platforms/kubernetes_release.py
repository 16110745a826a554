"""A release of the chart in a namespace of its own, the manual's commands for it, and an application that uses it."""

import base64
import contextlib
import json
import os
import re
import ssl
import subprocess
import urllib.request
from pathlib import Path

from kubernetes_node import PAUSE_IMAGE, create, get, kubectl
from steps import COMMAND_TIMEOUT_SECS, ROOT, Failure, expect, expect_in, log, run

CHART = ROOT / "packaging/helm/lictor"
PAGE = ROOT / "docs/operations/kubernetes.md"
# The repository that the manual pushes the image to.
REPOSITORY = "registry.example/lictor"
SERVERS = "app.kubernetes.io/instance=lictor,app.kubernetes.io/component=server"


def page_commands(part):
    """Returns the manual's only shell block that contains `part`. It omits `docker` commands, because there is no registry."""
    blocks = [block for block in re.findall(r"^```sh\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL) if part in block]
    expect(f"shell blocks with {part!r} in {PAGE.name}", len(blocks), 1)
    return re.sub(r"^docker .*\n", "", blocks[0], flags=re.MULTILINE)


def shell(script):
    return run("bash", "-euo", "pipefail", "-c", script)


def expect_failure(action, part):
    try:
        action()
    except Failure as failure:
        expect_in("the error", part, str(failure).partition("exited with status")[2])
    else:
        raise Failure(f"expected an error with {part!r}, but the command succeeded")


def start_application_pod(node):
    """Starts a pod that can run the host's Python. It is in the namespace `default`, because `restricted` forbids host paths."""
    paths = {name: f"/{name}" for name in ("usr", "lib", "lib64")} | {"tests": str(Path(__file__).resolve().parent)}
    mounts = [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in paths]
    # Without a request, the pod gets almost no CPU time on a busy host, and the servers time out its TLS handshakes.
    resources = {"requests": {"cpu": "250m"}}
    spec = {
        "containers": [{"name": "application", "image": PAUSE_IMAGE, "volumeMounts": mounts, "resources": resources}],
        "volumes": [{"name": name, "hostPath": {"path": path}} for name, path in paths.items()],
    }
    node.wait("pods can be created", lambda: kubectl("get", "serviceaccount/default"))
    create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "application"}, "spec": spec})
    node.wait("the application's pod runs", lambda: kubectl("wait", "--for=condition=Ready", "pod/application", "--timeout=0"))


class Release:
    """The release `lictor`. Creating one makes its namespace the current one, and `chart` the chart of the manual's commands."""

    def __init__(self, node, namespace, chart):
        self.node, self.namespace = node, namespace
        # The application's token, its acknowledged writes, and the name of the last backup.
        self.token, self.written, self.snapshot = None, {}, None
        self.endings = ""
        kubectl("create", "namespace", namespace)
        for mode in ("enforce", "warn"):
            kubectl("label", "namespace", namespace, f"pod-security.kubernetes.io/{mode}=restricted")
        kubectl("config", "set-context", "--current", f"--namespace={namespace}")
        self.use_chart(chart)

    def use_chart(self, chart):
        link = self.node.work / CHART.relative_to(ROOT)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(chart)

    def install(self):
        shell(page_commands("helm install"))
        self.wait_until_healthy(3)

    def create_application_token(self):
        self.token = re.search(r"^SecretID: +(\S+)", shell(page_commands("acl token create")), re.MULTILINE)[1]

    def upgrade(self, **values):
        """Sets top-level values in the manual's values.yaml, and runs the manual's commands for an upgrade."""
        path = Path("values.yaml")
        lines = [line for line in path.read_text().splitlines() if line.split(":")[0] not in values]
        path.write_text("\n".join(lines + [f"{name}: {json.dumps(value)}" for name, value in values.items()]) + "\n")
        shell(page_commands("--timeout 10m\nkubectl rollout status"))

    def lictor(self, *arguments, pod="lictor-0"):
        return kubectl("exec", pod, "--", "lictor", *arguments)

    def api(self, method, path, body=None):
        """Sends a request with the management token from the node to the Service."""
        context = ssl.create_default_context(cafile="ca.crt")
        context.check_hostname = False
        url = f"https://{get('service/lictor')['spec']['clusterIP']}:8501/v1/{path}"
        headers = {"X-Consul-Token": self.secrets()["lictor-management-token/token"]}
        request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
        return json.load(urllib.request.urlopen(request, timeout=COMMAND_TIMEOUT_SECS, context=context))

    def pods(self):
        """Returns the UID of each server's pod, by name."""
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in get("pods", "--selector", SERVERS)["items"]}

    def secrets(self):
        """Returns the decoded entries of the chart's Secrets, by SECRET/ENTRY."""
        items = get("secrets", "--selector=app.kubernetes.io/name=lictor")["items"]
        return {f"{item['metadata']['name']}/{entry}": base64.b64decode(data).decode()
                for item in items for entry, data in item["data"].items()}

    def collect_endings(self):
        """Saves the session endings for `leaks`, because the servers keep them only in memory."""
        self.endings += self.lictor("session", "list", "-ended", "-format=json")

    def leaks(self):
        """Returns the name of each token or key that is in a pod's log or a session ending, with that place."""
        texts = self.node.pod_logs(self.namespace) | {"the session endings": self.endings}
        secrets = {name: value for name, value in self.secrets().items() if not name.endswith(".crt")}
        secrets["the application's token"] = self.token
        # A log would escape the line breaks of a private key, so one line from its middle stands for the key.
        parts = {name: value.splitlines()[len(value.splitlines()) // 2] for name, value in secrets.items()}
        return [(name, place) for name, part in parts.items() for place, text in texts.items() if part in text]

    def wait_until_healthy(self, count):
        names = [f"lictor-{number}" for number in range(count)]

        def check():
            expect("the pods", sorted(self.pods()), names)
            kubectl("wait", "--for=condition=Ready", "pods", "--selector", SERVERS, "--timeout=0")
            servers = json.loads(self.lictor("operator", "autopilot", "state", "-format=json"))["Servers"].values()
            states = sorted((server["Name"], server["Healthy"] and server["Status"] in ("voter", "leader")) for server in servers)
            expect("the servers, and whether each is a healthy voter", states, [(name, True) for name in names])
        self.node.wait(f"{count} servers are healthy", check)
        for pod in get("pods", "--selector", SERVERS)["items"]:
            expect(f"the restarts of {pod['metadata']['name']}", pod["status"]["containerStatuses"][0]["restartCount"], 0)

    def check_writes(self):
        """Checks that the state of each server has every acknowledged write."""
        def check(pod):
            entries = json.loads(self.lictor("kv", "export", "-stale", "app/", pod=pod))
            stored = {entry["key"]: base64.b64decode(entry["value"]).decode() for entry in entries}
            if lost := self.written.items() - stored.items():
                raise Failure(f"{pod} lacks {len(lost)} of {len(self.written)} acknowledged writes, such as {min(lost)}")
        for pod in self.pods():
            self.node.wait(f"{pod} has all writes", lambda: check(pod))

    @contextlib.contextmanager
    def load(self, name, closed_connections_max=0, session=None):
        """Runs kubernetes_client.py during the block. No request may fail, and neither the lock nor a write may be lost.

        Up to `closed_connections_max` requests may fail because a server closed a kept-alive connection just as it was reused.
        """
        settings = {"host": f"lictor.{self.namespace}.svc", "ca": Path("ca.crt").read_text(), "token": self.token}
        settings |= {"prefix": f"app/{name}/", "session": session or {}}
        command = "kubectl exec --namespace=default -i application -- /usr/bin/python3 -I /tests/kubernetes_client.py".split()
        pipes = {stream: subprocess.PIPE for stream in ("stdin", "stdout", "stderr")}
        # With kubectl 1.34, an idle session over a WebSocket has broken with an I/O timeout. This selects SPDY.
        environment = os.environ | {"KUBECTL_REMOTE_COMMAND_WEBSOCKETS": "false"}
        with subprocess.Popen(command, text=True, env=environment, **pipes) as client:
            print(json.dumps(settings), file=client.stdin, flush=True)
            try:
                if client.stdout.readline() == "ready\n":
                    yield
            finally:
                output, errors = client.communicate(timeout=COMMAND_TIMEOUT_SECS)
                if client.returncode != 0:
                    raise Failure(f"the application failed: {errors[-400:]}")
        report = json.loads(output)
        self.written |= report["written"]
        failures = report["failures"]
        log(f"{name}: {len(report['written'])} writes were acknowledged, and {len(failures)} requests failed")
        if len(failures) > closed_connections_max or not all(failure["is_closed_connection"] for failure in failures):
            raise Failure(f"{len(failures)} requests failed: {'; '.join(failure['text'] for failure in failures[:20])}")
        expect("whether the application still holds its lock", report["holds_lock"], True)
        self.check_writes()
