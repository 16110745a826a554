"""Renders Lictor's Helm chart, and does with the result what Kubernetes would.

The names, arguments, variables, files and probes of a pod all come from the rendered objects. A Service is a DNS name with the
addresses of its endpoints.
"""

import base64
import itertools
import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import urllib.request
from pathlib import Path

from checks import DEADLINE_SECS, Failure, Skip, eventually, log
from cluster import Agent
from network import STATE, Daemon, Host, shell

CHART = Path(__file__).resolve().parents[2] / "packaging/helm/lictor"
ENTRYPOINT = "/usr/local/bin/docker-entrypoint.sh"


def selects(selector, labels):
    return selector.items() <= labels.items()


class Release:
    """The objects of one release, and its running servers."""

    def __init__(self, network, name, namespace, values):
        if not shutil.which("helm"):
            raise Skip("helm is not on PATH")
        self.network, self.name, self.namespace = network, name, namespace
        self.objects, self.servers = {}, []
        self._job_numbers = itertools.count()
        self.render(values)

    def render(self, values):
        """Replaces the objects. A Secret keeps its content, as it does when Helm can read it from an API server."""
        try:
            import yaml
        except ImportError:
            raise Skip("Python lacks the module yaml") from None
        command = ["helm", "template", self.name, CHART, "--namespace", self.namespace, "--values", "-"]
        result = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)
        if result.returncode != 0:
            raise Failure(f"helm template failed: {result.stderr}")
        secrets = {key: item for key, item in self.objects.items() if item["kind"] == "Secret"}
        self.objects = {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(result.stdout) if item}
        self.objects |= secrets
        self.values = values

    def all(self, kind):
        return [item for item in self.objects.values() if item["kind"] == kind]

    def only(self, kind):
        [item] = self.all(kind)
        return item

    def data(self, kind, name):
        """Returns the decoded entries of a Secret or ConfigMap."""
        if (kind, name) not in self.objects:
            raise Failure(f"the {kind} {name} does not exist")
        data = self.objects[kind, name]["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()} if kind == "Secret" else data

    def secret(self, reference):
        return self.data("Secret", reference["name"])[reference["key"]]

    def put_secret(self, name, entries):
        data = {key: base64.b64encode(value.encode()).decode() for key, value in entries.items()}
        self.objects["Secret", name] = {"kind": "Secret", "data": data}

    def host_name(self, service):
        return f"{service}.{self.namespace}.svc.{self.values.get('clusterDomain', 'cluster.local')}"

    def endpoints(self, service):
        """Returns the servers to which a Service sends requests. This runs their readiness probes if they matter."""
        spec = self.objects["Service", service]["spec"]
        selected = [pod for pod in self.servers if pod.daemon and selects(spec["selector"], pod.template["metadata"]["labels"])]
        return [pod for pod in selected if spec.get("publishNotReadyAddresses") or pod.passes("readinessProbe")]

    def target_port(self, service, port, protocol="TCP"):
        """Returns the number of the container's port behind a Service's port, which is a name or a number."""
        for entry in self.objects["Service", service]["spec"]["ports"]:
            if port in (entry["name"], entry["port"]) and entry.get("protocol", "TCP") == protocol:
                return self.servers[0].port(entry["targetPort"], protocol)
        raise Failure(f"the Service {service} has no {protocol} port {port}")

    def publish(self, services):
        endpoints = {service: self.endpoints(service) for service in services}
        for pod in self.servers:
            pod.dns_names = [self.host_name(service) for service in services if pod in endpoints[service]]
        self.network.publish_names()

    def publish_headless_services(self):
        self.publish([item["metadata"]["name"] for item in self.all("Service") if item["spec"].get("clusterIP") == "None"])

    def scale(self):
        """Creates or deletes servers until they match the StatefulSet's replicas."""
        stateful_set = self.only("StatefulSet")
        for pod in self.servers[stateful_set["spec"]["replicas"] :]:
            pod.stop()
            pod.remove_from_dns()
            self.servers.remove(pod)
        for number in range(len(self.servers), stateful_set["spec"]["replicas"]):
            self.servers.append(Server(self, f"{stateful_set['metadata']['name']}-{number}"))
            self.servers[-1].start()

    def run_pod(self, template):
        """Runs one pod of a Job, and returns the output of its containers. Raises `Failure` if a container fails."""
        self.publish([item["metadata"]["name"] for item in self.all("Service")])
        host = Host(self.network, f"job-{next(self._job_numbers)}")
        install_image(host)
        spec, output = template["spec"], ""
        for container in [*spec.get("initContainers", []), *spec["containers"]]:
            self.mount_volumes(host, spec, container)
            command, env = self.command(host, container)
            log(f"{host.name}: running {container['name']}")
            process = host.popen(f"exec {command}", user_of(spec), env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
            output += process.communicate(timeout=DEADLINE_SECS)[0]
            (self.network.logs / f"{host.name}.log").write_text(output)
            if process.returncode != 0:
                raise Failure(f"the container {container['name']} exited with code {process.returncode}: {output[-400:]}")
        return output

    def run_job(self, what, template):
        return eventually(f"{what} succeeds", lambda: self.run_pod(template))

    def command(self, host, container):
        """Returns a container's command line and environment, with the references to variables expanded."""
        env = {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: env.get(match[1], match[0]), text)

        for source in container.get("envFrom", []):
            env |= self.data("Secret", source["secretRef"]["name"])
        for variable in container["env"]:
            source = variable.get("valueFrom", {})
            if "secretKeyRef" in source:
                env[variable["name"]] = self.secret(source["secretKeyRef"])
            elif "fieldRef" in source:
                env[variable["name"]] = {"status.podIP": host.address}[source["fieldRef"]["fieldPath"]]
            else:
                env[variable["name"]] = expand(variable["value"])
        return shlex.join([ENTRYPOINT, *map(expand, container["args"])]), env

    def mount_volumes(self, host, spec, container, claims=()):
        """Mounts or updates a container's volumes. As with `fsGroup`, they belong to root and to the pod's group."""
        volumes = {volume["name"]: volume for volume in [*spec.get("volumes", []), *claims]}
        group = spec["securityContext"]["fsGroup"]
        for mount in container.get("volumeMounts", []):
            volume, directory = volumes[mount["name"]], mount["mountPath"]
            if source := volume.get("secret") or volume.get("configMap"):
                data = self.data("Secret", source["secretName"]) if "secret" in volume else self.data("ConfigMap", source["name"])
                for item in source.get("items") or [{"key": key, "path": key} for key in data]:
                    host.write(f"{directory}/{item['path']}", data[item["key"]], source.get("defaultMode", 0o644))
                    os.chown(host.path(f"{directory}/{item['path']}"), 0, group)
            elif "emptyDir" in volume:
                host.run(f"install -d -m 777 {directory}", quiet=True)
            else:
                claim = claim_path(volume["persistentVolumeClaim"]["claimName"])
                shell(f"""
                    [ -d {claim} ] || {{ install -d -m 2775 -g {group} {claim}; mkdir -m 700 {claim}/lost+found; }}
                    mkdir -p {host.path(directory)}
                    mountpoint -q {host.path(directory)} || mount --bind {claim} {host.path(directory)}
                """)


def claim_path(name):
    return STATE / "claims" / name


def user_of(spec):
    return "{runAsUser}:{runAsGroup}".format(**spec["securityContext"])


def install_image(host):
    """Adds the image's names for the binary. The pod's user can write only to volumes, as with a read-only root."""
    host.run(f"""
        ln -sf /usr/local/lib/binary-under-test {ENTRYPOINT}
        ln -sf /usr/local/lib/binary-under-test /usr/local/bin/lictor
        chmod 755 /tmp /var/tmp /dev/shm
    """, quiet=True)


class Server(Agent):
    """A pod of the StatefulSet. Each start creates it again from the current template, with a new address."""

    def __init__(self, release, name):
        super().__init__(release.network, name, command=None, server=True)
        self.release = release
        install_image(self)

    def start(self):
        self.assign_new_address()
        self.template = self.release.only("StatefulSet")["spec"]["template"]
        [self.container] = self.template["spec"]["containers"]
        self.update_volumes()
        # Commands on this host get the container's variables, as with `kubectl exec`.
        self.command, self.env = self.release.command(self, self.container)
        names = {f"LICTOR_{name}": f"CONSUL_{name}" for name in ["HTTP_ADDR", "CACERT", "HTTP_TOKEN"]}
        self.operator_env = {names[name]: value for name, value in self.env.items() if name in names}
        self.daemon = Daemon(self, "lictor", self.command, user_of(self.template["spec"]))
        self.release.publish_headless_services()

    def stop(self):
        super().stop()
        self.daemon = None

    def update_volumes(self):
        names = [claim["metadata"]["name"] for claim in self.release.only("StatefulSet")["spec"]["volumeClaimTemplates"]]
        claims = [{"name": name, "persistentVolumeClaim": {"claimName": f"{name}-{self.name}"}} for name in names]
        self.release.mount_volumes(self, self.template["spec"], self.container, claims)

    def lose_volume(self):
        shell(f"find {claim_path(f'data-{self.name}')} -mindepth 1 -not -name lost+found -delete")

    def port(self, name, protocol="TCP"):
        for port in self.container["ports"]:
            if (port["name"], port.get("protocol", "TCP")) == (name, protocol):
                return port["containerPort"]
        raise Failure(f"{self.name} has no {protocol} port {name}")

    def passes(self, kind):
        """Runs a probe as the kubelet does: from outside the pod, without a token and without verifying the certificate."""
        self.network.check_daemons()
        probe = self.container[kind]
        get = probe["httpGet"]
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        url = f"{get['scheme'].lower()}://{self.address}:{self.port(get['port'])}{get['path']}"
        try:
            opener.open(url, timeout=probe["timeoutSeconds"]).close()
        except OSError:
            return False
        return True

    def check_ready(self):
        for kind in ["startupProbe", "readinessProbe"]:
            if not self.passes(kind):
                raise Failure(f"the {kind} of {self.name} fails")
