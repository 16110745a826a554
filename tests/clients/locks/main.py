"""For each lock client, restarts the server right after a session renewal and measures the time until the next renewal."""

import concurrent.futures
import json
import os
import re
import signal
import sys
import time
from datetime import datetime
from pathlib import Path

from lictor_harness import Agents, Process, wait_until

HERE, CACHE = Path(__file__).parent, Path(os.environ["CLIENT_CACHE"])
PATRONI = [sys.executable, HERE / "patroni_leader.py"]
TEMPLATE = ["-dedup", "-template", f"{HERE}/test-manifest.toml:out"]
# Relative to the server's directory.
AUDIT_LOG = "audit.json"
AUDIT = f'audit {{ enabled = true sink "renewals" {{ type = "file" format = "json" path = "{AUDIT_LOG}" }} }}'
HOLDERS = {
    "`Lock` in consul/api v1.35.0": [CACHE / "api"],
    "`Lock` with `MonitorRetries`, as in `consul lock` and OpenTofu": [CACHE / "api", "retry"],
    "consul-template v0.41.0 with `-dedup`": [CACHE / "consul-template", *TEMPLATE],
    "valkeyrie (kvtools/consul v1.0.2)": [CACHE / "valkeyrie"],
    "Patroni 4.1.5 with defaults (`ttl` 30, `loop_wait` 10)": [*PATRONI, "30", "10", "10"],
    "Patroni 4.1.5 with `ttl` 30, `loop_wait` 20, `retry_timeout` 5": [*PATRONI, "30", "20", "5"],
}


def renewals(server):
    """Returns the Unix timestamps of all session renewals in the server's audit log."""
    times = []
    audit_log = server.directory / AUDIT_LOG
    for line in audit_log.read_text().splitlines() if audit_log.exists() else []:
        event = json.loads(line)["payload"]
        if "/session/renew/" in event["request"]["endpoint"]:
            # Truncate to microseconds, the finest resolution of `datetime`.
            timestamp = re.sub(r"\.(\d{6})\d*", r".\1", event["timestamp"])
            times.append(datetime.fromisoformat(timestamp).timestamp())
    return times


def owner(server):
    """Returns the ID of the session that holds the lock, or None."""
    held = [row for row in server.get_json("/v1/kv/?recurse") or [] if row.get("Session") and "/members/" not in row["Key"]]
    return held[0]["Session"] if held else None


def test_holder(name, command):
    directory = Path(name.translate({ord(letter): "-" for letter in "/` (),"}))
    with Agents(os.environ["LICTOR_BIN"]) as agents:
        server = agents.server("-hcl", AUDIT)
        holder = Process(command, directory, {**os.environ, "CONSUL_HTTP_ADDR": server.address}).start()
        try:
            session = wait_until(f"{name} to acquire the lock", lambda: owner(server), 30)
            ttl = float(server.get_json(f"/v1/session/info/{session}")[0]["TTL"].rstrip("s"))
            before = wait_until(f"{name} to renew its session", lambda: len(times := renewals(server)) > 2 and times, 90)
            server.stop()
            server.start().wait_until_ready()
            started = time.time()
            # Stop waiting shortly after two TTLs, when the session has expired.
            kept, after, deadline = True, [], started + 2 * ttl + 5
            while not after and holder.is_running() and time.time() < deadline:
                kept = kept and owner(server) == session
                after = renewals(server)[len(before) :]
                time.sleep(0.05)
            kept = kept and owner(server) == session
            gave_up = "holder gave up the lock" in holder.log.read_text()
        finally:
            holder.stop(signal.SIGKILL)
    interval = max(b - a for a, b in zip(before, before[1:]))
    row = f"row | {name} | {ttl:g} s | {interval:.1f} s ({interval / ttl:.0%})"
    if not after:
        return f"{row} | none (the client gives up while the server is down) | lost | n/a | n/a |"
    # A renewal can arrive before the server is seen to be ready, so clamp the delay to zero.
    renewal_delay = max(after[0] - started, 0)
    outcome = "lost" if not kept else "held, but the client gave up" if gave_up else "kept"
    grace = ["sufficient" if renewal_delay < factor * ttl else "**too short**" for factor in (1, 2)]
    # Consul keeps sessions for two TTLs after a restart, so losing the lock within that time is a failure.
    verdict = "ok" if kept or renewal_delay > 2 * ttl else "FAIL"
    row += f" | {renewal_delay:.1f} s ({renewal_delay / ttl:.0%}) | {outcome} | {' | '.join(grace)} |"
    return f"{row}\n{verdict} {name}: the lock survives a server restart"


with concurrent.futures.ThreadPoolExecutor(len(HOLDERS)) as pool:
    for future in [pool.submit(test_holder, *holder) for holder in HOLDERS.items()]:
        print(future.result(), flush=True)
