"""Runs a Kubernetes cluster of one node in the sandbox: the control plane, containerd, a kubelet, kube-proxy and CoreDNS."""

import contextlib
import hashlib
import json
import os
import secrets
import shutil
import socket
import subprocess
import tarfile
import threading
import time
from pathlib import Path

import kubernetes_programs as programs
from steps import Crash, expect_in, run, wait_until

NODE, NODE_ADDRESS, POD_NETWORK, SERVICE_NETWORK = "node", "192.0.2.1", "10.244.0.0/24", "10.96.0.0/16"
PAUSE_IMAGE = "localhost/pause:1"
VOLUMES = 20
POD_LOGS, KEPT_LOGS = Path("/var/log/pods"), Path("/var/log/kept")
# The kubelet refuses to start unless it finds these values, or may write them. It reads private files in their place.
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1, "vm/panic_on_oom": 0, "kernel/panic": 10, "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000, "kernel/keys/root_maxbytes": 25_000_000,
}
CONTAINERD_CONFIG = f"""
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "{programs.CNI_PLUGINS}", conf_dir = "/run/cni/net.d"}}
"""
CNI_CONFIG = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [{"type": "ptp", "ipam": {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}}],
}
KUBELET_CONFIG = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [NODE_ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "oomScoreAdj": 0,
    "protectKernelDefaults": True,
    "failSwapOn": False,
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    # A full disk on the host must not evict pods or delete images, which no registry could supply again.
    "evictionHard": {"memory.available": "1Mi"},
    "imageGCHighThresholdPercent": 100,
}
COREFILE = f""".:53 {{
    bind {NODE_ADDRESS}
    kubernetes cluster.local {{
        kubeconfig kubeconfig test
    }}
}}
"""


def kubectl(*arguments, **options):
    return run("kubectl", *arguments, **options)


def get(*what):
    return json.loads(kubectl("get", *what, "--output=json"))


def create(*items):
    kubectl("create", "--filename=-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))


class Node:
    """The daemons run until the sandbox ends. The constructor changes the process's directory and environment to use them."""

    def __init__(self, work):
        self.work, self.daemons = work, []
        os.chdir(work)
        for name in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith(("HELM_", "XDG_"))]:
            del os.environ[name]
        os.environ |= {"PATH": f"{programs.PATH}:{os.environ['PATH']}", "HOME": str(work), "KUBECONFIG": f"{work}/kubeconfig"}

    def start(self):
        self.isolate()
        self.start_runtime()
        self.start_control_plane()
        Path("kubelet.json").write_text(json.dumps(KUBELET_CONFIG))
        self.spawn("kubelet", "--config=kubelet.json", "--kubeconfig=kubeconfig", f"--node-ip={NODE_ADDRESS}")
        self.spawn("kube-proxy", "--kubeconfig=kubeconfig", f"--cluster-cidr={POD_NETWORK}", "--oom-score-adj=0",
                   "--conntrack-max-per-core=0")
        Path("Corefile").write_text(COREFILE)
        self.spawn("coredns")
        self.create_volumes()
        self.wait("the node is ready", lambda: kubectl("wait", "--for=condition=Ready", f"node/{NODE}", "--timeout=0"))
        self.wait("kube-proxy has written its rules", lambda: expect_in("the rules", "default/kubernetes", run("iptables-save")))
        threading.Thread(target=self.keep_pod_logs, daemon=True).start()

    def spawn(self, *command):
        with open(f"{command[0]}.log", "w") as output:
            self.daemons.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output))

    def wait(self, what, check):
        def check_daemons_first():
            for daemon in self.daemons:
                if daemon.poll() is not None:
                    raise Crash(f"{daemon.args[0]} exited: {(self.work / f'{daemon.args[0]}.log').read_text()[-500:]}")
            return check()
        return wait_until(what, check_daemons_first)

    def isolate(self):
        socket.sethostname(NODE)
        # Several paths of the kubelet, containerd and the CNI plugins in these directories cannot be configured.
        for directory in ("/var/lib", "/var/log"):
            private = self.work / Path(directory).name
            private.mkdir()
            run("mount", "--bind", private, directory)
        for name, value in KUBELET_SYSCTLS.items():
            private = Path("/run", Path(name).name)
            private.write_text(f"{value}\n")
            run("mount", "--bind", private, f"/proc/sys/{name}")
        run("ip", "link", "add", "uplink", "type", "veth", "peer", "name", "nowhere")
        run("ip", "address", "add", f"{NODE_ADDRESS}/24", "dev", "uplink")
        for interface in ("uplink", "nowhere"):
            run("ip", "link", "set", interface, "up")
        run("ip", "route", "add", "default", "dev", "uplink")

    def start_runtime(self):
        Path("/run/cni/net.d").mkdir(parents=True)
        Path("/run/cni/net.d/pods.conflist").write_text(json.dumps(CNI_CONFIG))
        Path("containerd.toml").write_text(CONTAINERD_CONFIG)
        self.spawn("containerd", "--config=containerd.toml")
        self.wait("containerd responds", lambda: run("ctr", "version"))
        self.load_image(pause_image(self.work / "pause"))

    def load_image(self, archive):
        run("ctr", "--namespace=k8s.io", "images", "import", archive)

    def push_image(self, archive, name, repository):
        """Makes an image available under another repository, as if it had been pushed there."""
        self.load_image(archive)
        run("ctr", "--namespace=k8s.io", "images", "tag", f"docker.io/library/{name}", f"{repository}:{name.split(':')[1]}")

    def start_control_plane(self):
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=api", "-keyout", "api.key",
            "-out", "api.crt", "-addext", f"subjectAltName=IP:{NODE_ADDRESS}")
        token = secrets.token_hex()
        Path("tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        kubectl("config", "set-cluster", "test", f"--server=https://{NODE_ADDRESS}:6443", "--certificate-authority=api.crt")
        kubectl("config", "set-credentials", "admin", f"--token={token}")
        kubectl("config", "set-context", "test", "--cluster=test", "--user=admin")
        kubectl("config", "use-context", "test")
        self.spawn("etcd", "--data-dir=etcd", "--unsafe-no-fsync")
        self.spawn(
            "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--advertise-address={NODE_ADDRESS}",
            "--token-auth-file=tokens.csv", "--tls-cert-file=api.crt", "--tls-private-key-file=api.key",
            "--service-account-key-file=api.key", "--service-account-signing-key-file=api.key",
            "--service-account-issuer=https://test", f"--service-cluster-ip-range={SERVICE_NETWORK}",
            "--kubelet-preferred-address-types=InternalIP",
        )
        self.wait("kube-apiserver is ready", lambda: kubectl("get", "--raw=/readyz"))
        options = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        self.spawn("kube-scheduler", *options)
        self.spawn("kube-controller-manager", *options, "--root-ca-file=api.crt", "--flex-volume-plugin-dir=/run/volume-plugins")

    def create_volumes(self):
        """Creates a default storage class of empty directories. Kubernetes binds none of them twice."""
        annotations = {"storageclass.kubernetes.io/is-default-class": "true"}
        items = [{
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local", "annotations": annotations},
            "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer",
        }]
        on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}]}
        for number in range(VOLUMES):
            directory = self.work / f"volumes/{number}"
            directory.mkdir(parents=True)
            items.append({
                "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"volume-{number}"},
                "spec": {
                    "storageClassName": "local", "capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"],
                    "local": {"path": str(directory)}, "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
                },
            })
        create(*items)

    def keep_pod_logs(self):
        """Links each container's log into another directory, because the kubelet deletes it together with the pod."""
        KEPT_LOGS.mkdir()
        while True:
            with contextlib.suppress(FileNotFoundError):
                for path in POD_LOGS.glob("*/*/*.log"):
                    with contextlib.suppress(FileExistsError):
                        os.link(path, KEPT_LOGS / f"{path.parts[-3]}_{path.parts[-2]}_{path.stat().st_ino}")
            time.sleep(0.25)

    def save_logs(self, directory):
        shutil.rmtree(directory, ignore_errors=True)
        shutil.copytree(KEPT_LOGS, directory / "pods")
        for path in self.work.glob("*.log"):
            shutil.copy(path, directory)

    def pod_logs(self, namespace):
        """Returns the logs of each container that has ever run in a namespace, by NAMESPACE_POD_UID_CONTAINER_INODE."""
        return {path.name: path.read_text(errors="replace") for path in KEPT_LOGS.glob(f"{namespace}_*")}


def pause_image(directory):
    """Builds the image of the process that holds a pod's namespaces, and returns its archive."""
    directory.mkdir()
    with tarfile.open(directory / "layer.tar", "w") as layer:
        layer.add(programs.CATATONIT, "pause")
    digest = hashlib.sha256((directory / "layer.tar").read_bytes()).hexdigest()
    config = {"architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/pause", "-P"]}}
    (directory / "config.json").write_text(json.dumps(config | {"rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]}}))
    manifest = {"Config": "config.json", "RepoTags": [PAUSE_IMAGE], "Layers": ["layer.tar"]}
    (directory / "manifest.json").write_text(json.dumps([manifest]))
    return shutil.make_archive(directory, "tar", directory)
