"""Provides Docker and Compose without installing them, and runs the daemon inside the sandbox."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import sandbox
from packages import BUILD_TIMEOUT_SECS, CACHE
from steps import ROOT, Crash, Failure, Skip, require_programs, run, wait_until

COMPOSE_VERSION = "5.5.1"
PLUGIN_DIRECTORIES = ("/usr/libexec/docker/cli-plugins", "/usr/lib/docker/cli-plugins", "/usr/local/lib/docker/cli-plugins")


def unpack_docker():
    """Puts Debian's Docker on PATH, unless the host has its own. Installing the packages would start a daemon on the host."""
    require_programs("runc", "iptables")
    if shutil.which("dockerd"):
        return
    directory = CACHE / "tools/docker"
    if not directory.exists():
        require_programs("apt-get")
        directory.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory.parent) as temporary:
            run(ROOT / "scripts/debian-packages", "amd64", "binary", temporary, "docker.io", "containerd", "tini")
            for package in Path(temporary).glob("*.deb"):
                run("dpkg-deb", "--extract", package, f"{temporary}/root")
            os.rename(f"{temporary}/root", directory)
    os.environ["PATH"] = f"{directory}/usr/sbin:{directory}/usr/bin:{os.environ['PATH']}"
    require_programs("dockerd", "docker")


def find_compose():
    """Returns Docker's Compose plugin: the host's, or else conda-forge's. Debian 12 has only the obsolete version 1."""
    cached = CACHE / f"tools/compose-{COMPOSE_VERSION}"
    for directory in (*PLUGIN_DIRECTORIES, cached / "bin"):
        if (plugin := Path(directory, "docker-compose")).exists():
            return plugin
    if not shutil.which("micromamba"):
        raise Skip("needs Docker's Compose plugin, or micromamba on PATH to install it")
    package = f"docker-compose={COMPOSE_VERSION}"
    run("micromamba", "create", "--yes", "--prefix", cached, "--channel", "conda-forge", package, timeout=BUILD_TIMEOUT_SECS)
    return cached / "bin/docker-compose"


def start(work, compose):
    """Starts the daemon, and points `docker` at it. `compose` is the plugin's path, or None."""
    # The daemon writes a key to /etc/docker, and containerd creates a directory in /opt.
    sandbox.overlay("/etc", work)
    if os.path.isdir("/opt"):
        sandbox.overlay("/opt", work)
    for name in [name for name in os.environ if name.startswith(("DOCKER_", "COMPOSE_"))]:
        del os.environ[name]
    os.environ.update(DOCKER_HOST="unix:///run/docker.sock", DOCKER_CONFIG=str(work / "client"))
    (work / "client/cli-plugins").mkdir(parents=True)
    if compose:
        (work / "client/cli-plugins/docker-compose").symlink_to(compose)
    # This file keeps the daemon from reading the host's settings.
    (work / "daemon.json").write_text("{}")
    with open(work / "dockerd.log", "w") as log:
        command = ["dockerd", "--config-file", work / "daemon.json", "--data-root", work / "docker"]
        daemon = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def responds():
        if daemon.poll() is not None:
            raise Crash((work / "dockerd.log").read_text()[-500:])
        run("docker", "version")

    try:
        wait_until("the Docker daemon responds", responds)
    except Failure as failure:
        raise Skip(f"the Docker daemon does not start on this host: {failure}") from None
