"""Runs two Patroni cluster members through leader election and failover, using Patroni's Consul module."""

import os
import threading
import time

from patroni.dcs import get_dcs


def member(name, **settings):
    consul = {"host": os.environ["CONSUL_HTTP_ADDR"], "register_service": True}
    common = {"scope": "pg", "namespace": "/service/", "ttl": 20, "loop_wait": 5, "retry_timeout": 5}
    dcs = get_dcs({"consul": consul, "name": name, **common, **settings})
    dcs.watch(None, 0)  # The first call to `watch` does not watch the leader key.
    return dcs


def member_data(name, role):
    return {
        "role": role,
        "state": "running",
        "conn_url": f"postgres://127.0.0.1:1/{name}",
        "api_url": "http://127.0.0.1:1/patroni",
    }


def check(description, passed):
    print("ok" if passed else "FAIL", description, flush=True)


def main():
    a, b = member("a"), member("b")
    check("only one member initializes the cluster", a.initialize(sysid="7") and not b.initialize(sysid="8"))
    check("only one member becomes the leader", a.attempt_to_acquire_leader() and not b.attempt_to_acquire_leader())
    a.touch_member(member_data("a", "primary"))
    b.touch_member(member_data("b", "replica"))
    cluster = b.get_cluster()
    check("members see each other and the leader", len(cluster.members) == 2 and cluster.leader.name == "a")
    a.set_config_value('{"ttl":20}')
    a.set_history_value('[[1,2,"no recovery target specified"]]')
    a.write_status({"optime": 5})
    cluster = b.get_cluster()
    shared = cluster.config.data == {"ttl": 20} and cluster.status.last_lsn == 5 and cluster.history.lines
    check("configuration, history and status are shared", shared)
    state = a.write_sync_state("a", ["b"], 0)
    stale = a.write_sync_state("a", [], 0, version=state.version - 1)
    fresh = a.write_sync_state("a", [], 0, version=state.version)
    check("updating the sync key requires its current version", fresh and not stale)
    requested = b.manual_failover("a", "b") and b.get_cluster().failover.candidate == "b"
    check("a manual failover can be requested and cancelled", requested and b.manual_failover("", ""))

    kept = True
    for _ in range(5):
        cluster = a.get_cluster()
        kept = kept and a.update_leader(cluster, 6) and a.touch_member(member_data("a", "primary")) and cluster.leader.name == "a"
        a.watch(None, 5)
    check("a leader that renews its session keeps the lock", kept)

    def watch_and_acquire(results):
        cluster = b.get_cluster()
        woken = b.watch(cluster.leader.version, 45)
        results += [woken, time.monotonic(), b.attempt_to_acquire_leader()]

    results = []
    follower = threading.Thread(target=watch_and_acquire, args=[results])
    follower.start()
    time.sleep(0.5)
    started = time.monotonic()
    a.delete_leader(a.get_cluster().leader)
    follower.join()
    check("a leader that steps down is replaced within a second", results[0] and results[2] and results[1] - started < 1)

    # Simulate a crash of the new leader: b no longer renews its session.
    started = time.monotonic()
    while (leader := a.get_cluster().leader) and time.monotonic() - started < 45:
        a.touch_member(member_data("a", "replica"))
        a.watch(leader.version, 5)
    elapsed = time.monotonic() - started
    check("a crashed leader is replaced within its `ttl`", a.attempt_to_acquire_leader() and elapsed < 25)
    cluster = a.get_cluster()
    check("the crashed leader's member key is removed", [peer.name for peer in cluster.members if peer.session] == ["a"])


main()
