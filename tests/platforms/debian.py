"""Debian hosts that boot systemd under runc, on one private network."""

import ctypes
import json
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import sandbox
from packages import BUILD_TIMEOUT_SECS, CACHE
from steps import Failure, expect, expect_in, log, require_programs, run, wait_until

ROOT_PACKAGES = "systemd,systemd-sysv,dbus,procps,sudo,curl"
SUBNET = "10.0.0"
CLONE_NEWNET = 0x40000000
# What systemd needs to set up a unit's sandbox, by the number of each capability. Those that would let a host change the clock,
# the modules or the devices of the real machine are missing. In a PID namespace, SYS_BOOT only ends that namespace.
CAPABILITIES = {
    0: "CHOWN", 1: "DAC_OVERRIDE", 2: "DAC_READ_SEARCH", 3: "FOWNER", 4: "FSETID", 5: "KILL", 6: "SETGID", 7: "SETUID",
    8: "SETPCAP", 10: "NET_BIND_SERVICE", 12: "NET_ADMIN", 13: "NET_RAW", 15: "IPC_OWNER", 18: "SYS_CHROOT", 19: "SYS_PTRACE",
    21: "SYS_ADMIN", 22: "SYS_BOOT", 24: "SYS_RESOURCE", 27: "MKNOD", 29: "AUDIT_WRITE", 31: "SETFCAP",
}
MOUNTS = [
    ("/proc", "proc", ""),
    ("/dev", "tmpfs", "nosuid mode=755"),
    ("/dev/pts", "devpts", "nosuid noexec newinstance ptmxmode=0666 mode=0620 gid=5"),
    ("/dev/shm", "tmpfs", "nosuid nodev mode=1777"),
    ("/dev/mqueue", "mqueue", "nosuid nodev noexec"),
    ("/run", "tmpfs", "nosuid nodev mode=755"),
    ("/sys", "sysfs", "nosuid nodev noexec ro"),
    ("/sys/fs/cgroup", "cgroup", "nosuid nodev noexec"),
]


def base_root():
    """Returns a minimal Debian 12 with systemd, which is created in the cache on first use. It needs the host's network."""
    require_programs("runc")
    root = CACHE / "debian-12-systemd"
    if not root.exists():
        require_programs("debootstrap")
        log(f"creating {root}")
        partial = root.with_name(f"{root.name}.new")
        shutil.rmtree(partial, ignore_errors=True)
        CACHE.mkdir(parents=True, exist_ok=True)
        # In a mount namespace, an interrupted debootstrap leaves no mounts behind.
        debootstrap = ["debootstrap", "--variant=minbase", f"--include={ROOT_PACKAGES}", "bookworm", partial]
        run("unshare", "--mount", *debootstrap, timeout=BUILD_TIMEOUT_SECS)
        partial.rename(root)
    return root


class Network:
    """A bridge that the hosts share. The suite itself has the address 10.0.0.254 on it."""

    def __init__(self, work, root):
        self.work, self.root, self.hosts = work, root, []
        run("ip", "link", "add", "hosts", "type", "bridge")
        run("ip", "address", "add", f"{SUBNET}.254/24", "dev", "hosts")
        run("ip", "link", "set", "hosts", "up")

    def add_host(self, name):
        """Boots a new host without Lictor, at the next free address."""
        number = min(set(range(1, 254)) - {host.number for host in self.hosts})
        self.hosts.append(Host(name, number, self.work / name, self.root))
        self.hosts[-1].boot()
        return self.hosts[-1]

    def remove_hosts(self):
        while self.hosts:
            self.hosts.pop().destroy()

    def print_journals(self):
        for host in self.hosts:
            print(f"--- journal of {host.name}\n{host.sh('journalctl --no-pager -n 60 -u lictor -u holder-*', check=False)}")


class Host:
    """One machine. Its file system and address outlive a reboot, and everything else does not."""

    def __init__(self, name, number, directory, base):
        self.name, self.number, self.directory = name, number, directory
        self.address, self.root = f"{SUBNET}.{number}", directory / "rootfs"
        sandbox.mount_overlay(base, directory, self.root)
        self.path("/etc/hostname").write_text(f"{name}\n")
        self.path("/etc/hosts").write_text(f"127.0.0.1 localhost\n{self.address} {name}\n")
        self.path("/etc/resolv.conf").write_text("")
        self.path("/etc/machine-id").write_text(f"{os.urandom(16).hex()}\n")
        run("ip", "netns", "add", name)
        run("ip", "link", "add", f"host-{number}", "master", "hosts", "up", "type", "veth", "peer", "name", "eth0", "netns", name)
        for command in ("link set lo up", f"address add {self.address}/24 dev eth0", "link set eth0 up"):
            run("ip", "-n", name, *command.split())
        (directory / "config.json").write_text(json.dumps(self.runtime_config()))

    def runtime_config(self):
        allowed = int(Path("/proc/self/status").read_text().split("CapBnd:")[1].split()[0], 16)
        capabilities = [f"CAP_{name}" for number, name in CAPABILITIES.items() if allowed >> number & 1]
        namespaces = [{"type": kind} for kind in ("pid", "mount", "ipc", "uts", "cgroup")]
        return {
            "ociVersion": "1.0.2",
            "root": {"path": "rootfs"},
            "hostname": self.name,
            "process": {
                "args": ["/sbin/init"],
                "cwd": "/root",
                "env": ["PATH=/usr/sbin:/usr/bin", "HOME=/root", "LC_ALL=C", "container=runc"],
                "capabilities": dict.fromkeys(("bounding", "effective", "permitted"), capabilities),
            },
            "mounts": [
                {"destination": path, "type": kind, "source": kind, "options": options.split()} for path, kind, options in MOUNTS
            ],
            "linux": {
                "namespaces": [*namespaces, {"type": "network", "path": f"/run/netns/{self.name}"}],
                "cgroupsPath": f"/{self.name}",
                # systemd would otherwise apply Debian's sysctl settings to the real machine.
                "readonlyPaths": ["/proc/sys", "/proc/sysrq-trigger"],
            },
        }

    def boot(self):
        # The container inherits runc's output, so a pipe would stay open until the host shuts down.
        with open(self.directory / "console.log", "w") as console:
            command = ["runc", "run", "--detach", "--bundle", self.directory, self.name]
            status = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=console, stderr=console)
        if status != 0:
            raise Failure(f"failed to boot {self.name}: {(self.directory / 'console.log').read_text()}")
        wait_until(f"{self.name} has booted", lambda: self.sh("systemctl is-system-running || true") in ("running", "degraded"))

    def reboot(self):
        """Lets systemd stop all units and exit, and boots a new container from the same file system."""
        self.sh("systemctl reboot", check=False)
        wait_until(f"{self.name} has shut down", lambda: json.loads(run("runc", "state", self.name))["status"] == "stopped")
        run("runc", "delete", self.name)
        self.boot()

    def destroy(self):
        run("runc", "delete", "--force", self.name)
        run("ip", "link", "delete", f"host-{self.number}")
        run("ip", "netns", "delete", self.name)
        run("umount", self.root)
        shutil.rmtree(self.directory)

    def sh(self, script, variables=None, **options):
        """Runs a shell script as root in /root, and returns its output. `options` are those of `steps.run`."""
        environment = [f"--env={name}={value}" for name, value in (variables or {}).items()]
        return run("runc", "exec", *environment, self.name, "sh", "-ec", script, **options)

    def path(self, path):
        """Returns where the suite finds a file of this host. /run and /proc are visible only to `sh`."""
        return self.root / path.lstrip("/")

    def upload(self, source, name=None):
        """Copies a file or directory to /root."""
        run("cp", "-rT", source, self.path("/root") / (name or source.name))

    def install(self, packages):
        """Installs or upgrades the package. dpkg has no terminal, so this fails if it asks about a configuration file."""
        self.upload(packages.deb)
        self.sh(f"sudo dpkg -i {packages.deb.name} && rm {packages.deb.name}")

    def property(self, name, unit="lictor"):
        return self.sh(f"systemctl show --value --property={name} {unit}")

    def expect_running(self, packages):
        """Checks that the service is active, and that its process runs the installed binary of `packages`."""
        expect(f"the service's state on {self.name}", self.property("ActiveState"), "active")
        binary = f"/proc/{self.property('MainPID')}/exe"
        # After an upgrade without a restart, the link would end in "(deleted)".
        expect("the running binary", self.sh(f"readlink {binary}"), "/usr/bin/lictor")
        expect_in("the binary's version", f"Lictor v{packages.version}", self.sh(f"{binary} version"))

    def start_unit(self, unit, command, variables=None):
        """Runs a command in the background, as a transient unit."""
        environment = [f"--setenv={name}={value}" for name, value in (variables or {}).items()]
        self.sh(shlex.join(["systemd-run", f"--unit={unit}", *environment, *shlex.split(command)]))

    def enter_network(self):
        """Moves the calling thread into this host's network namespace, where it can reach the host's loopback ports."""
        with open(f"/run/netns/{self.name}") as namespace:
            if sandbox.LIBC.setns(namespace.fileno(), CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), f"failed to enter the network of {self.name}")
