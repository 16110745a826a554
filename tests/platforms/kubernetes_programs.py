"""Provides the programs of a Kubernetes node, in the cache directory. Call it before entering the sandbox."""

import shutil
import tempfile
from pathlib import Path

from packages import BUILD_TIMEOUT_SECS, CACHE
from steps import ROOT, Skip, log, require_programs, run

CONDA_PACKAGES = (
    "kubernetes-server=1.34.3", "kubernetes-node=1.34.3", "kubernetes-client=1.34.3", "kubernetes-helm=4.2.0", "coredns=1.8.4",
)
# These are unpacked and not installed, because the first two would enable services on the host.
DEBIAN_PACKAGES = ("containerd", "containernetworking-plugins", "catatonit")
DIRECTORY = CACHE / "tools/kubernetes"
CONDA_ROOT, DEBIAN_ROOT = DIRECTORY / "conda", DIRECTORY / "debian"
CNI_PLUGINS = DEBIAN_ROOT / "usr/lib/cni"
CATATONIT = DEBIAN_ROOT / "usr/bin/catatonit"
PATH = f"{CONDA_ROOT}/bin:{DEBIAN_ROOT}/usr/bin:{CACHE}/peers"


def provide():
    require_programs("runc", "iptables", "openssl", "/usr/bin/python3")
    if not (CACHE / "peers/etcd").exists():
        require_programs("go")
        run(ROOT / "tests/peers/install.sh", "etcd", CACHE / "peers", timeout=BUILD_TIMEOUT_SECS)
    stamp, contents = DIRECTORY / "packages", " ".join(CONDA_PACKAGES + DEBIAN_PACKAGES)
    if stamp.exists() and stamp.read_text() == contents:
        return
    require_programs("apt-get", "dpkg-deb")
    if not shutil.which("micromamba"):
        raise Skip("needs micromamba on PATH, to install Kubernetes, CoreDNS and Helm from conda-forge")
    log(f"downloading Kubernetes and containerd to {DIRECTORY}")
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    run("micromamba", "create", "--yes", "--prefix", CONDA_ROOT, "--override-channels", "--channel=conda-forge", *CONDA_PACKAGES)
    with tempfile.TemporaryDirectory() as downloads:
        run(ROOT / "scripts/debian-packages", "amd64", "binary", downloads, *DEBIAN_PACKAGES)
        for package in Path(downloads).glob("*.deb"):
            run("dpkg-deb", "--extract", package, DEBIAN_ROOT)
    stamp.write_text(contents)
