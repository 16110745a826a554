"""The life of the Debian package on one host. Each function with a docstring and a `state` parameter is a step."""

import json
import re

import manual
from steps import ROOT, expect, expect_in, wait_until

CONFIG = "/etc/lictor/lictor.hcl"
# The highest accepted score of `systemd-analyze security`, where 10 means no sandbox at all.
EXPOSURE_MAX = 2.0
# dpkg, useradd and systemd keep their own records here.
SYSTEM_FILES = (
    r"/var/(lib/(dpkg|systemd)|cache|log/(journal|dpkg.log))|/(var/)?tmp/|/etc/((passwd|group|g?shadow|sub.id)-?|\.pwd\.lock)$"
)


def api(host, method, path, body=""):
    return json.loads(host.sh(f"curl -sSf -X {method} --data-binary @- '127.0.0.1:8500/v1/{path}'", input=body))


def expect_value(host, key, value):
    # A server is ready before it has elected itself.
    expect(f"the value of {key}", wait_until(f"{key} is readable", lambda: host.sh(f"lictor kv get {key}")), value)


def expect_mode(host, path, mode):
    expect(f"the owner and mode of {path}", host.sh(f"stat -c '%U:%G %a' {path}"), mode)


def all_files(host):
    return {path for path in host.sh("find / -xdev").splitlines() if not re.match(SYSTEM_FILES, path)}


def install(state):
    """The documented command installs the package and starts a server."""
    host = state.host = state.network.add_host("single")
    state.files_before = all_files(host)
    host.upload(state.current.deb)
    host.sh(f"{manual.install_command('sudo dpkg')} && rm {state.current.deb.name}")
    host.expect_running(state.current)
    expect("the unit's state", host.property("UnitFileState"), "enabled")
    host.sh(manual.install_command("lictor kv put hello"))
    expect_value(host, "hello", "world")


def check_files(state):
    """The files have the documented places and owners."""
    host = state.host
    expect_mode(host, CONFIG, "root:lictor 640")
    expect_mode(host, "/var/lib/lictor", "lictor:lictor 700")
    host.sh("sudo lictor validate -certificates /etc/lictor && test -s /usr/share/man/man1/lictor-agent.1.gz")
    expect("files that differ from their checksums", host.sh("dpkg --verify lictor"), "")
    host.sh("cmp - /usr/share/lictor/alerts.yaml", input=(ROOT / "docs/operations/alerts.yaml").read_text())


def check_dependencies(state):
    """The package depends on the programs that its unit runs."""
    host = state.host
    declared = ["lictor", *re.findall(r"[\w.+-]+", host.sh("dpkg-query -W -f '${Depends}' lictor"))]
    for program in set(re.findall(r"^Exec\w+=\+?(/\S+)", host.sh("systemctl cat lictor"), re.MULTILINE)):
        package = host.sh(f"dpkg-query --search {program}").split(":")[0]
        if host.sh(f"dpkg-query -W -f '${{Essential}}' {package}") != "yes":
            expect_in(f"the dependencies, for {program}", package, declared)


def check_sandbox(state):
    """The server runs in its sandbox."""
    host, pid = state.host, state.host.property("MainPID")
    status = dict(re.findall(r"^(\w+):\s*(\S+)", host.sh(f"cat /proc/{pid}/status"), re.MULTILINE))
    for field, value in {"Uid": host.sh("id -u lictor"), "CapBnd": "0" * 16, "NoNewPrivs": "1", "Seccomp": "2"}.items():
        expect(f"{field} of the server", status[field], value)
    # Root looks through the server's mounts, so only a read-only mount can deny a write.
    directories = "/etc/lictor /usr/bin /var/lib /var/lib/lictor /var/log/lictor /run/lictor /root"
    writable = host.sh(f"nsenter --target {pid} --mount find {directories} -maxdepth 0 -writable").split()
    expect("the writable directories", writable, ["/var/lib/lictor", "/var/log/lictor", "/run/lictor"])
    expect("systemd's complaints about the unit", host.sh("systemd-analyze verify --man=no lictor.service 2>&1"), "")
    host.sh(f"systemd-analyze security --threshold={round(EXPOSURE_MAX * 10)} lictor.service")


def restart_with_audit_log(state):
    """A restart returns once the server listens, and the documented audit log works."""
    host = state.host
    host.path("/etc/lictor/audit.hcl").write_text(manual.find("operations/security.md", r"^audit \{$[\s\S]*?^\}$"))
    expect("the service's type", host.property("Type"), "notify")
    host.sh("systemctl restart lictor && curl -sSf 127.0.0.1:8500/v1/agent/self && lictor kv put audited yes")
    wait_until("the write is in the audit log", lambda: host.sh("grep /v1/kv/audited /var/log/lictor/audit.json"))


def reload(state):
    """A reload applies a valid configuration, and fails for an invalid one."""
    host, pid = state.host, state.host.property("MainPID")
    host.path("/etc/lictor/web.hcl").write_text('service {\n  name = "web"\n}\n')
    host.sh("sudo systemctl reload lictor")
    wait_until("the service is registered", lambda: "web" in api(host, "GET", "agent/services"))
    host.path("/etc/lictor/invalid.hcl").write_text("server = [\n")
    expect("the invalid reload", host.sh("sudo systemctl reload lictor || echo failed; rm /etc/lictor/invalid.hcl"), "failed")
    expect("the server's process", host.property("MainPID"), pid)
    expect_value(host, "hello", "world")


def crash(state):
    """systemd restarts a killed server, which has its last write."""
    host = state.host
    host.sh(f"lictor kv put before-crash yes && kill -KILL {host.property('MainPID')}")
    wait_until("systemd has restarted the server", lambda: host.property("NRestarts") == "1")
    expect_value(host, "before-crash", "yes")


def reboot(state):
    """A reboot stops the server cleanly and starts it again."""
    host = state.host
    invocation = host.property("InvocationID")
    host.sh("lictor kv put before-reboot yes && touch /run/before-reboot")
    host.reboot()
    host.sh("test ! -e /run/before-reboot")
    host.expect_running(state.current)
    expect_in("systemd's log", "Deactivated successfully", host.sh(f"journalctl INVOCATION_ID={invocation}"))
    expect_value(host, "before-reboot", "yes")


def remove(state):
    """A removal stops the server, and keeps the data and the configuration."""
    host, pid = state.host, state.host.property("MainPID")
    host.sh("sudo dpkg --remove lictor")
    expect("the unit", (host.property("LoadState"), host.property("ActiveState")), ("not-found", "inactive"))
    host.sh(f"test ! -e /proc/{pid} && test ! -e /usr/bin/lictor && test -s {CONFIG} && test -s /var/lib/lictor/FORMAT")


def reinstall(state):
    """A new installation serves the old data."""
    state.host.install(state.current)
    state.host.expect_running(state.current)
    expect("the unit's state", state.host.property("UnitFileState"), "enabled")
    expect_value(state.host, "hello", "world")


def purge(state):
    """A purge leaves only the data."""
    state.host.sh("sudo dpkg --purge lictor")
    leftovers = {path for path in all_files(state.host) - state.files_before if not path.startswith("/var/lib/lictor/")}
    expect("the remaining files", leftovers, {"/var/lib/lictor"})
    expect("the remaining processes", state.host.sh("pgrep --uid lictor || true"), "")


def install_baseline(state):
    """The baseline serves data and a lock, with an edited configuration."""
    host = state.host = state.network.add_host("single")
    host.install(state.baseline)
    host.expect_running(state.baseline)
    host.sh(f"""echo 'node_meta {{ rack = "edited" }}' >>{CONFIG} && systemctl restart lictor""")
    state.config = host.path(CONFIG).read_text()
    host.sh("lictor kv put hello world")
    state.session = api(host, "PUT", "session/create")["ID"]
    expect("the acquisition", api(host, "PUT", f"kv/lock?acquire={state.session}"), True)
    state.lock = api(host, "GET", "kv/lock")


def upgrade(state):
    """An upgrade starts the new binary without a question."""
    state.host.install(state.current)
    state.host.expect_running(state.current)


def check_survivors(state):
    """The data, the lock and the edited configuration survive."""
    host = state.host
    expect_value(host, "hello", "world")
    expect("the lock's key", api(host, "GET", "kv/lock"), state.lock)
    expect("a rival's acquisition", api(host, "PUT", f"kv/lock?acquire={api(host, 'PUT', 'session/create')['ID']}"), False)
    expect("the configuration", host.path(CONFIG).read_text(), state.config)
    expect_mode(host, CONFIG, "root:lictor 640")
    expect("the node's rack", api(host, "GET", "agent/self")["Meta"].get("rack"), "edited")


def upgrade_without_default_file(state):
    """An upgrade succeeds after the operator has renamed lictor.hcl."""
    state.host.sh(f"mv {CONFIG} /etc/lictor/server.hcl")
    upgrade(state)
    state.host.sh(f"test ! -e {CONFIG}")


def upgrade_while_disabled(state):
    """An upgrade does not start a disabled service."""
    state.host.sh("systemctl disable --now lictor")
    state.host.install(state.current)
    expect("the unit", (state.host.property("UnitFileState"), state.host.property("ActiveState")), ("disabled", "inactive"))


def install_while_masked(state):
    """An installation succeeds, and starts nothing, if the operator has masked the unit."""
    host = state.host = state.network.add_host("single")
    host.sh("systemctl mask lictor")
    host.install(state.current)
    expect("the service's state", host.property("ActiveState"), "inactive")


def purge_without_data(state):
    """A purge without data removes the user too."""
    state.host.sh("sudo dpkg --purge lictor && test ! -e /var/lib/lictor")
    expect("the user and the group", state.host.sh("getent passwd lictor || getent group lictor || true"), "")


SCENARIOS = {
    "install": [
        install, check_files, check_dependencies, check_sandbox, restart_with_audit_log, reload, crash, reboot, remove,
        reinstall, purge,
    ],
    "upgrade": [install_baseline, upgrade, check_survivors, reboot, upgrade_without_default_file, upgrade_while_disabled],
    "masked": [install_while_masked, purge_without_data],
}
