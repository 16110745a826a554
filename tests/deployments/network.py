"""A private network of hosts, each with its own network namespace, host name and copy-on-write root file system.

This module changes mounts and interfaces, so it must run only inside the namespaces that `run` creates.
"""

import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import textwrap
import threading
from pathlib import Path

from checks import DEADLINE_SECS, Crash, Failure, log

# The address of the test process. It serves DNS to the hosts, and whatever else a pattern needs from outside.
GATEWAY = "10.0.0.1"
STATE = Path("/run/deployment")
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
CONSUL_UID = 8500


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True)


class Network:
    """A bridge and a DNS server. On every host, `consul` is a symbolic link to `binary`."""

    def __init__(self, binary, logs):
        self.binary, self.logs = binary, logs
        self.is_consul = "Lictor" not in subprocess.run([binary, "version"], capture_output=True, text=True, check=True).stdout
        self.hosts, self.daemons = [], []
        # Names that resolve to the gateway.
        self.gateway_names = []
        self._host_numbers = itertools.count(10)
        os.umask(0o022)
        shell(f"""
            mount -t tmpfs -o mode=755 tmpfs /run
            mkdir {STATE}
            touch {STATE}/hosts
            ip link set lo up
            ip link add lan type bridge
            ip address add {GATEWAY}/24 dev lan
            ip link set lan up
            dnsmasq --conf-file=/dev/null --no-resolv --no-hosts --addn-hosts={STATE}/hosts --address=/#/ \
                --pid-file={STATE}/dnsmasq.pid --log-facility=/dev/null
        """)

    def new_address(self):
        return f"10.0.0.{next(self._host_numbers)}"

    def publish_names(self):
        records = [(host.address, name) for host in self.hosts for name in host.dns_names]
        records += [(GATEWAY, name) for name in self.gateway_names]
        (STATE / "hosts").write_text("".join(f"{address} {name}\n" for address, name in records))
        os.kill(int((STATE / "dnsmasq.pid").read_text()), signal.SIGHUP)

    def check_daemons(self):
        for daemon in self.daemons:
            if daemon.process.poll() is not None:
                output = daemon.log_path.read_text(errors="replace")[-400:]
                raise Crash(f"{daemon.log_path.stem} exited with code {daemon.process.returncode}: {output}")


class Host:
    """A machine, container or pod. Its name and its `aliases` resolve to its address on `eth0`."""

    def __init__(self, network, name, aliases=()):
        self.network, self.name = network, name
        self.dns_names = [name, *aliases]
        # The environment of every command and daemon.
        self.env = {}
        self._state = STATE / name
        self._root = self._state / "root"
        self._enter = ["nsenter", f"--net={self._state}/net", f"--uts={self._state}/uts"]
        self._create_root()
        shell(f"""
            cd {self._state}
            touch net uts
            unshare --net=net --uts=uts hostname {name}
            ip link add port{len(network.hosts)} up master lan type veth peer name eth0 netns {self._state}/net
        """)
        self.install(network.binary, "/usr/local/lib/binary-under-test")
        self.run(f"""
            ip link set lo up
            ip link set eth0 up
            ln -sf /usr/local/lib/binary-under-test /usr/local/bin/consul
            sed -i '/^consul:/d' /etc/passwd /etc/group
            echo consul:x:{CONSUL_UID}:{CONSUL_UID}::/nonexistent:/bin/false >>/etc/passwd
            echo consul:x:{CONSUL_UID}: >>/etc/group
            rm -f /etc/resolv.conf
            echo nameserver {GATEWAY} >/etc/resolv.conf
            echo 127.0.0.1 localhost >/etc/hosts
        """, quiet=True)
        network.hosts.append(self)
        self.assign_new_address()

    def _create_root(self):
        shell(f"""
            mkdir {self._state}
            cd {self._state}
            mkdir upper work root
            mount -t overlay -o lowerdir=/,upperdir=$PWD/upper,workdir=$PWD/work overlay root
            cd root
            for directory in dev run tmp opt var/log; do mount -t tmpfs -o mode=755 tmpfs $directory; done
            for device in null zero random urandom; do touch dev/$device; mount --bind /dev/$device dev/$device; done
            mkdir dev/shm
            chmod 1777 tmp dev/shm
            mount --bind /proc proc
            # Hide any installation on the real machine.
            rm -rf etc/consul etc/consul.d var/lib/consul var/consul consul bitnami
        """)

    def assign_new_address(self):
        self.address = self.env["HOST_ADDRESS"] = self.network.new_address()
        self.run(f"ip -4 address flush dev eth0; ip address add $HOST_ADDRESS/24 dev eth0; ip route add default via {GATEWAY}")
        self.network.publish_names()

    def remove_from_dns(self):
        self.dns_names = []
        self.network.publish_names()

    def path(self, path):
        """Returns the path under which the test process sees a file of this host."""
        return self._root / path.lstrip("/")

    def write(self, path, content, mode=0o644):
        """Replaces a file atomically. A dictionary is written as JSON, and text is unindented."""
        target = self.path(path)
        target.parent.mkdir(parents=True, exist_ok=True)
        temporary = target.with_name(f".{target.name}.new")
        temporary.write_text(json.dumps(content, indent=2) if isinstance(content, dict) else textwrap.dedent(content).lstrip())
        temporary.chmod(mode)
        temporary.rename(target)

    def read(self, path):
        if not self.path(path).exists():
            raise Failure(f"{self.name} has no file {path}")
        return self.path(path).read_text()

    def make_directories(self, *paths, owner="consul"):
        self.run(f"install -d -o {owner} -g {owner} {' '.join(paths)}")

    def install(self, program, path):
        """Makes a program of the real machine available at `path`, without copying it."""
        self.path(path).unlink(missing_ok=True)
        self.write(path, "")
        subprocess.run(["mount", "--bind", "-o", "ro", program, self.path(path)], check=True)

    def popen(self, script, user, env, **streams):
        command = [*self._enter, shutil.which("chroot", path=PATH), f"--userspec={user}", self._root, "sh", "-ec", script]
        env = {"PATH": PATH, "LANG": "C.UTF-8", **self.env, **env}
        return subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, text=True, errors="replace", **streams)

    def run(self, script, env=None, quiet=False):
        """Runs a shell script as root and returns its output. Raises `Failure` if the script fails."""
        self.network.check_daemons()
        script = textwrap.dedent(script).strip()
        if not quiet:
            log(f"{self.name}$ {script}")
        process = self.popen(script, "root", env or {}, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        try:
            output, errors = process.communicate(timeout=DEADLINE_SECS)
        except subprocess.TimeoutExpired:
            process.kill()
            raise Failure(f"`{script}` timed out on {self.name}") from None
        if process.returncode != 0:
            raise Failure(f"`{script[-120:]}` exited with code {process.returncode} on {self.name}: {errors}{output}")
        return output.strip()

    def resolve(self, name):
        """Returns the sorted IPv4 addresses of `name`, according to the system resolver."""
        return sorted({line.split()[0] for line in self.run(f"getent ahostsv4 {name}", quiet=True).splitlines()})

    def forward_consul_domain(self):
        """Puts dnsmasq in front of the system resolver, and forwards `.consul` to the local agent."""
        options = f"--no-resolv --cache-size=0 --server=/consul/127.0.0.1#8600 --server={GATEWAY} --log-facility=-"
        Daemon(self, "dnsmasq", f"dnsmasq --keep-in-foreground --conf-file=/dev/null {options}", user="root")
        self.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")

    def power_off(self):
        """Disconnects the host and kills its processes, so that none of them can say goodbye."""
        self.run("ip link set eth0 down")
        self.network.daemons = [daemon for daemon in self.network.daemons if daemon.host is not self]
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if (process / "root").readlink() == self._root:
                    os.kill(int(process.name), signal.SIGKILL)


class Daemon:
    """A long-running process on a host. The pattern fails if it exits without being asked to."""

    def __init__(self, host, name, command, user):
        log(f"{host.name}: starting {name}")
        self.host = host
        self.log_path = host.network.logs / f"{host.name}.{name}.log"
        with open(self.log_path, "a") as output:
            self.process = host.popen(f"exec {' '.join(command.split())}", user, {}, stdout=output, stderr=output)
        host.network.daemons.append(self)

    def send(self, signal_number):
        log(f"{self.host.name}: sending {signal_number.name}")
        self.process.send_signal(signal_number)

    def stall_disk(self, seconds, during=lambda: None):
        """Blocks the process's fsyncs for `seconds`, and calls `during` once they are blocked."""
        log(f"{self.host.name}: stalling the disk for {seconds} s")
        calls = "fsync,fdatasync"
        options = f"-f -o /dev/null -e trace={calls} -e inject={calls}:delay_enter={2 * seconds}s -p {self.process.pid}"
        with subprocess.Popen(["strace", *options.split()], stderr=subprocess.PIPE, text=True) as tracer:
            if "attached" not in (message := tracer.stderr.readline()):
                raise Failure(f"strace failed to attach: {message}")
            # The kernel resumes the blocked calls when their tracer exits.
            timer = threading.Timer(seconds, tracer.kill)
            timer.start()
            during()
            timer.join()

    @contextlib.contextmanager
    def exiting(self):
        """Allows the process to exit during the block, and waits for its exit afterwards."""
        self.host.network.check_daemons()
        self.host.network.daemons.remove(self)
        yield
        try:
            self.process.wait(DEADLINE_SECS)
        except subprocess.TimeoutExpired:
            raise Failure(f"{self.log_path.stem} did not exit") from None

    def stop(self, signal_number=signal.SIGTERM):
        with self.exiting():
            self.send(signal_number)


class DatagramSink:
    """Collects the text that is sent to a UDP port of the gateway, or to a Unix socket at a `Path`."""

    def __init__(self, address):
        self._datagrams = []
        if isinstance(address, Path):
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._socket.bind(str(address))
            address.chmod(0o666)
        else:
            self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            self._socket.bind((GATEWAY, address))
        threading.Thread(target=self._receive, daemon=True).start()

    def _receive(self):
        while True:
            self._datagrams.append(self._socket.recv(65536).decode(errors="replace"))

    def text(self):
        return "\n".join(self._datagrams)

    def clear(self):
        self._datagrams.clear()
