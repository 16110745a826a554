#!/usr/bin/env python3
"""Usage: docker.py [SCENARIO...]

Tests the container image under Docker, Compose and Testcontainers. See README.md.
"""

import json
import os
import shlex
import subprocess
import sys
import urllib.request
import uuid
from types import SimpleNamespace

import dockerd
import manual
import packages
import sandbox
from steps import ROOT, Failure, Skip, expect, expect_in, require_programs, run, wait_until

REQUEST_TIMEOUT_SECS = 30
CLUSTER_PORTS = {"server-1": 8500, "server-2": 8510, "server-3": 8520}
TESTCONTAINERS_CASES = ("defaults", "config-string", "config-file", "init-command")


def http(method, path, body=None, port=8500, headers=None):
    """Sends a request to a published port, and returns the response's body."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/{path}", body and body.encode(), headers or {}, method=method)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=REQUEST_TIMEOUT_SECS) as response:
            return response.read().decode().strip()
    except OSError as error:
        raise Failure(f"{method} {path} at port {port}: {error}") from None


def put(key, value, **options):
    wait_until(f"{key} is written", lambda: expect("the result", http("PUT", f"v1/kv/{key}", value, **options), "true"))


def expect_value(key, value, **options):
    expect(f"the value of {key}", wait_until(f"{key} is readable", lambda: http("GET", f"v1/kv/{key}?raw", **options)), value)


def inspect(container):
    return json.loads(run("docker", "inspect", container))[0]


def logs(container):
    return run("sh", "-c", 'docker logs "$1" 2>&1', "-", container)


def wait_until_healthy(container):
    wait_until(f"{container} is healthy", lambda: inspect(container)["State"]["Health"]["Status"] == "healthy")


def stop_cleanly(container):
    """Docker kills a container that outlasts its grace period, and the status is then 137."""
    run("docker", "stop", container)
    expect(f"the exit status of {container}", inspect(container)["State"]["ExitCode"], 0)


def expect_no_secrets(container, *secrets):
    log = logs(container)
    expect_in(f"the log of {container}", "[INFO]", log)
    lines = log.splitlines() + [check["Output"] for check in inspect(container)["State"]["Health"]["Log"]]
    expect(f"the secrets in the log of {container}", [line for line in lines if any(secret in line for secret in secrets)], [])


def start_agent(state, options, *arguments):
    return run("docker", "run", "--detach", "--publish=127.0.0.1:8500:8500", *options, state.packages.image_name, *arguments)


def run_documented_command(state):
    """The documented command runs a healthy server, which is not root."""
    command = shlex.split(manual.install_command("docker run"))
    state.client = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    put("hello", "world")
    expect_in("the web UI", "<html", http("GET", "ui/").lower())
    state.container = run("docker", "ps", "--quiet")
    wait_until_healthy(state.container)
    expect("the server's user", run("docker", "top", state.container, "-o", "uid,pid").splitlines()[1].split()[0], "65532")


def use_shell(state):
    """The shell runs consul commands, and finds the listening port as Testcontainers for Java does."""
    shell = ["docker", "exec", state.container, "/bin/sh", "-c"]
    expect("the value", run(*shell, "consul kv get hello >/tmp/out && cat /tmp/out"), "world")
    run(*shell, f"sleep 0.1 && cat /proc/net/tcp* | awk '{{ print $2 }}' | grep -i :{8500:04x}")


def stop_documented_command(state):
    """`docker stop` ends the server with status 0."""
    run("docker", "stop", state.container)
    expect("the status of docker run", state.client.wait(REQUEST_TIMEOUT_SECS), 0)


def fail_health_check(state):
    """The health check fails without a server."""
    options = ["--entrypoint=sleep", "--health-interval=1s", "--health-start-period=1ms"]
    container = run("docker", "run", "--detach", *options, state.packages.image_name, "1000")
    wait_until("the container is unhealthy", lambda: inspect(container)["State"]["Health"]["Status"] == "unhealthy")


def follow_consul_conventions(state):
    """The variables of Consul's image apply, and a volume at /consul/data keeps the data."""
    config = json.dumps({"node_name": "from-variable", "server": True, "bootstrap_expect": 1})
    options = [f"--env=CONSUL_LOCAL_CONFIG={config}", "--env=CONSUL_BIND_INTERFACE=eth0", "--env=CONSUL_CLIENT_INTERFACE=eth0"]
    options.append("--volume=consul:/consul/data")
    container = start_agent(state, options, "agent")
    put("hello", "volume")
    member = json.loads(http("GET", "v1/agent/self"))["Member"]
    address = inspect(container)["NetworkSettings"]["Networks"]["bridge"]["IPAddress"]
    expect("the node", (member["Name"], member["Addr"]), ("from-variable", address))
    stop_cleanly(container)
    run("docker", "rm", "--volumes", container)
    container = start_agent(state, options, "agent")
    expect_value("hello", "volume")
    stop_cleanly(container)


def keep_secrets(state):
    """A server with ACLs is healthy without a token, and logs no token or key at the level trace."""
    token, wrong_token = str(uuid.uuid4()), str(uuid.uuid4())
    key = run("docker", "run", "--rm", state.packages.image_name, "keygen")
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": token, "agent": token}}
    options = [f"--env=CONSUL_LOCAL_CONFIG={json.dumps({'acl': acl})}"]
    arguments = ["agent", "-server", "-bootstrap-expect=1", "-client=0.0.0.0", "-log-level=trace", f"-encrypt={key}"]
    container = start_agent(state, options, *arguments)
    put("header", "1", headers={"X-Consul-Token": token})
    put("bearer", "1", headers={"Authorization": f"Bearer {token}"})
    created = json.loads(http("PUT", f"v1/acl/token?token={token}", "{}"))["SecretID"]
    for denied in (created, wrong_token):
        output = run("docker", "exec", container, "sh", "-c", f"consul kv get -token={denied} header 2>&1 || true")
        expect_in("the response to a token without permissions", "403", output)
    run("docker", "kill", "--signal=HUP", container)
    wait_until_healthy(container)
    stop_cleanly(container)
    expect_no_secrets(container, token, wrong_token, created, key)


def compose(state, *arguments):
    environment = {**os.environ, "LICTOR_KEY": state.key}
    return run("docker", "compose", "--file", state.file, *arguments, cwd=ROOT / "examples/deploy", env=environment)


def container_of(state, service):
    return compose(state, "ps", "--all", "--quiet", service)


def start_single_server(state):
    """compose.yaml starts a healthy server."""
    state.file, state.key = "compose.yaml", ""
    compose(state, "up", "--detach")
    put("hello", "compose")
    wait_until_healthy(container_of(state, "lictor"))


def recreate_single_server(state):
    """The data and the node survive a new container."""
    node = json.loads(http("GET", "v1/agent/self"))["Config"]
    stop_cleanly(container_of(state, "lictor"))
    compose(state, "down")
    compose(state, "up", "--detach")
    expect_value("hello", "compose")
    nodes = [(entry["Node"], entry["ID"]) for entry in json.loads(http("GET", "v1/catalog/nodes"))]
    expect("the nodes", nodes, [(node["NodeName"], node["NodeID"])])


def crash_single_server(state):
    """Docker restarts a killed server, which has its last write."""
    container = container_of(state, "lictor")
    put("before-crash", "yes")
    # Docker does not restart a container after `docker kill`.
    run("kill", "-KILL", inspect(container)["State"]["Pid"])
    wait_until("Docker has restarted the server", lambda: inspect(container)["RestartCount"] == 1)
    expect_value("before-crash", "yes")


def address_of(state, service):
    (network,) = inspect(container_of(state, service))["NetworkSettings"]["Networks"].values()
    return network["IPAddress"]


def wait_for_cluster(state):
    expected = {name: f"{address_of(state, name)}:8300" for name in CLUSTER_PORTS}

    def check():
        servers = json.loads(http("GET", "v1/operator/autopilot/health"))["Servers"]
        voters = {server["Name"]: server["Address"] for server in servers if server["Healthy"] and server["Voter"]}
        expect("the healthy voters", voters, expected)

    wait_until("all servers vote at their addresses", check)


def start_cluster(state):
    """cluster.yaml starts three healthy voters."""
    state.file, state.key = "cluster.yaml", run("docker", "run", "--rm", state.packages.image_name, "keygen")
    compose(state, "up", "--detach")
    wait_for_cluster(state)
    put("color", "blue")
    for name, port in CLUSTER_PORTS.items():
        expect_value("color", "blue", port=port)
        wait_until_healthy(container_of(state, name))


def stop_leader(state):
    """The cluster accepts writes while its leader is stopped."""
    leader = json.loads(http("GET", "v1/status/leader")).split(":")[0]
    state.stopped = next(name for name in CLUSTER_PORTS if address_of(state, name) == leader)
    state.old_address = leader
    stop_cleanly(container_of(state, state.stopped))
    for name in CLUSTER_PORTS.keys() - {state.stopped}:
        put("color", "red", port=CLUSTER_PORTS[name])


def rejoin_at_new_address(state):
    """The stopped server rejoins at a new address, and catches up."""
    # Docker assigns the lowest free address, so this container takes the one that the server had.
    run("docker", "run", "--detach", "--name=squatter", "--network=deploy_default", state.packages.image_name)
    compose(state, "start", state.stopped)
    expect("whether the address is new", address_of(state, state.stopped) != state.old_address, True)
    wait_for_cluster(state)
    port = CLUSTER_PORTS[state.stopped]
    wait_until("the server has the write", lambda: expect("color", http("GET", "v1/kv/color?raw&stale", port=port), "red"))
    run("docker", "rm", "--force", "squatter")


def recreate_cluster(state):
    """All servers stop cleanly without the key in their logs, and the data survives new containers."""
    compose(state, "stop")
    for container in compose(state, "ps", "--all", "--quiet").split():
        expect(f"the exit status of {container}", inspect(container)["State"]["ExitCode"], 0)
        expect_no_secrets(container, state.key)
    compose(state, "down")
    compose(state, "up", "--detach")
    wait_for_cluster(state)
    expect_value("color", "red")


def hide_cluster_key(state):
    """The servers use the key, and other users of the host cannot read it in the process list."""
    container = container_of(state, "server-1")
    expect_in("the keyring", state.key, run("docker", "exec", container, "lictor", "keyring", "-list"))
    expect("whether the key is on the command line", state.key in run("docker", "top", container, "-ww", "-o", "pid,args"), False)


def testcontainers_step(case):
    def step(state):
        # Ryuk, the container that cleans up after a test, would come from a registry.
        settings = {"TESTCONTAINERS_RYUK_DISABLED": "true", "TESTCONTAINERS_HOST_OVERRIDE": "127.0.0.1"}
        run(state.testcontainers, state.packages.image_name, case, env={**os.environ, **settings})

    step.__doc__ = f"The Consul module for Go works: {case}"
    return step


SCENARIOS = {
    "run": [
        run_documented_command, use_shell, stop_documented_command, fail_health_check, follow_consul_conventions, keep_secrets,
    ],
    "compose": [start_single_server, recreate_single_server, crash_single_server],
    "cluster": [start_cluster, stop_leader, rejoin_at_new_address, recreate_cluster, hide_cluster_key],
    "testcontainers": [testcontainers_step(case) for case in TESTCONTAINERS_CASES],
}
# The optional tool that a scenario needs.
TOOLS = {"compose": "compose", "cluster": "compose", "testcontainers": "testcontainers"}


def build_testcontainers():
    require_programs("go")
    program = packages.TARGET / "platforms/testcontainers"
    sources = ROOT / "tests/platforms/testcontainers"
    run("go", "build", "-C", sources, "-mod=readonly", "-buildvcs=false", "-o", program, timeout=packages.BUILD_TIMEOUT_SECS)
    return program


def optional(provide):
    """Returns a tool's path, or the `Skip` that says why the tool is missing."""
    try:
        return provide()
    except Skip as skip:
        return skip


def prepare():
    dockerd.unpack_docker()
    tools = {"compose": optional(dockerd.find_compose), "testcontainers": optional(build_testcontainers)}
    return {"packages": packages.current(), **tools}


def test(steps, work, prepared):
    dockerd.start(work, None if isinstance(prepared["compose"], Skip) else prepared["compose"])
    with steps.step("The documented command loads the image"):
        output = run("sh", "-c", manual.install_command("docker load"), cwd=prepared["packages"].directory)
        expect("the output", output, f"Loaded image: {prepared['packages'].image_name}")
    for name in sys.argv[1:] or SCENARIOS:
        if isinstance(tool := prepared.get(TOOLS.get(name)), Skip):
            steps.report_error(name, tool)
            continue
        has_passed = steps.sequence(name, SCENARIOS[name], SimpleNamespace(**prepared))
        for container in run("docker", "ps", "--all", "--quiet").split():
            if not has_passed:
                print(f"--- log of {inspect(container)['Name']}\n{logs(container)[-4000:]}")
            run("docker", "rm", "--force", "--volumes", container, check=False)


if __name__ == "__main__":
    if not set(sys.argv[1:]) <= set(SCENARIOS):
        sys.exit(f"{__doc__}\nScenarios: {' '.join(SCENARIOS)}")
    sys.exit(sandbox.main("docker", prepare, test))
