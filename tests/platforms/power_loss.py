#!/usr/bin/env python3
"""Cuts the power of servers on ext4 and XFS, and checks that they restart by themselves with every acknowledged write."""

import argparse
import concurrent.futures
import contextlib
import ctypes
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import time
import uuid
from pathlib import Path

import power_loss_load
import sandbox
from loop_disk import LoopDisk
from loopback_agents import Agent, wait_for_voters
from power_loss_load import PREFIX, WRITERS, Ledger, LostWrite, Writer
from steps import DEADLINE_SECS, Crash, Failure, expect, require_programs, run, wait_until

FILE_SYSTEMS = ("ext4", "xfs")
# A flush takes some milliseconds, so a cut must follow the creation of its file closely.
FILE_POLL_SECS, CUT_DELAY_MAX_SECS = 0.002, 0.03
# A server flushes its checkpoint after 12 MiB of log entries. For a follower that lags, the leader then keeps four times as many
# bytes of them as its state has, or 32 MiB. The writers keep the state at about 6 MiB.
BYTES_BEYOND_THE_LOG = 64 << 20
FIRST_FILES = ("LOCK", "FORMAT", "raft", "raft/CURRENT", "state", "state*/CURRENT", "CLUSTER", "WATERMARKS")
DATA_LOSS_LINE = re.compile(r"corrupt|lost acknowledged|state hash|stale data directory|diverged", re.IGNORECASE)
# This file is documented not to be fsynced.
WATERMARKS_LINE = "the watermark file is missing or corrupt"
LIBC = ctypes.CDLL(None)


class Cluster:
    """Servers that each have a disk of their own, and their writers."""

    def __init__(self, binary, directory, disks, large_share):
        addresses = [f"127.0.0.{number + 1}" for number in range(len(disks))]
        self.disks = {}
        for address, disk in zip(addresses, disks):
            settings = {"server": True, "bootstrap_expect": len(disks), "retry_join": addresses, "data_dir": f"{disk.path}/data"}
            self.disks[Agent(binary, directory, disk.path.name, address, settings)] = disk
        self.servers, self.ledger, self.cuts = list(self.disks), Ledger(), 0
        self.writers = [Writer(self.servers, self.ledger, large_share) for _ in range(WRITERS)]

    def start(self):
        for server in self.servers:
            if not server.process:
                server.start()

    def load(self):
        return power_loss_load.running(self.writers)

    def choose(self, role):
        leader = wait_for_voters(self.servers)
        followers = [server for server in self.servers if server is not leader]
        return {"all": self.servers, "leader": [leader]}.get(role) or [random.choice(followers)]

    def cut_power(self, victims):
        """Leaves the victims stopped, with their disks mounted again."""
        for server in victims:
            server.check_running()
        # A server that saw its disk fail could react, for example by handing over its leadership. A signal for the process would
        # stop the other threads only once the scheduler has run one of them. A thread in a system call continues that call.
        for server in victims:
            for thread in os.listdir(f"/proc/{server.process.pid}/task"):
                LIBC.tgkill(server.process.pid, int(thread), signal.SIGSTOP)
        for server in victims:
            self.disks[server].cut_power()
        for server in victims:
            server.stop()
            self.disks[server].restore_power()
        self.cuts += 1

    def wait(self, what, condition):
        """As `wait_until`, but polls often enough to hit a short operation."""
        deadline = time.monotonic() + DEADLINE_SECS
        while not condition():
            for server in self.servers:
                server.check_running()
            if time.monotonic() > deadline:
                raise Failure(f"timed out waiting until {what}")
            time.sleep(FILE_POLL_SECS)

    def wait_for_writes(self, count):
        goal = len(self.ledger.acknowledged) + count
        self.wait(f"{count} more writes are acknowledged", lambda: len(self.ledger.acknowledged) >= goal)

    @contextlib.contextmanager
    def until_new_file(self, server, pattern, ignored_directories=()):
        """Runs the block, and then waits until a random moment just after the server has created a matching file."""
        def files():
            # A directory can vanish during the search.
            with contextlib.suppress(FileNotFoundError):
                return {path for path in Path(server.data_dir).glob(pattern) if path.parent.name not in ignored_directories}
            return set()
        known = files()
        yield
        self.wait(f"{server.name} creates {pattern}", lambda: files() - known)
        time.sleep(CUT_DELAY_MAX_SECS * random.random() ** 2)

    def read_replicas(self):
        """Returns the keys and sessions once every server has applied a new write, and all have the same."""
        wait_for_voters(self.servers)
        marker = uuid.uuid4().hex.encode()
        wait_until("a write succeeds", lambda: self.servers[0].request("PUT", "kv/marker", marker))

        def read(server):
            expect(f"the marker at {server.name}", server.get("kv/marker?raw&stale&noforward").body, marker)
            rows = server.get(f"kv/{PREFIX}?recurse&stale&noforward", statuses=(200, 404))
            return rows.json() if rows.status == 200 else [], server.get("session/list?stale&noforward").json()

        def read_all():
            first, *others = map(read, self.servers)
            return first if all(other == first for other in others) else False
        replica = wait_until("all servers have the same keys and sessions", read_all)
        for server in self.servers:
            # A server of a cluster repairs its files from the others, which would hide that a power loss has corrupted them.
            for line in server.log.read_text(errors="replace").splitlines():
                if DATA_LOSS_LINE.search(line) and WATERMARKS_LINE not in line:
                    raise Failure(f"{server.name} logged: {line}")
        return replica

    def verify(self):
        self.ledger.check(*self.read_replicas())


@contextlib.contextmanager
def new_cluster(options, file_system, size, large_share=0.3):
    """Yields servers on new disks, which have not started yet. Keeps their logs if the block fails."""
    directory = Path(tempfile.mkdtemp(prefix=f"{file_system}-", dir=options.work))
    with contextlib.ExitStack() as cleanup:
        disks = [cleanup.enter_context(LoopDisk(file_system, directory / f"server-{number + 1}")) for number in range(size)]
        cluster = Cluster(options.binary, directory, disks, large_share)
        for server in cluster.servers:
            cleanup.callback(server.stop)
        try:
            yield cluster
        except Exception:
            kept = shutil.copytree(directory, options.logs / directory.name, ignore=shutil.ignore_patterns("*.img", "server-?"))
            print(f"        the servers' logs are in {kept}")
            raise


def cut_under_load(pattern):
    """Returns a scenario that cuts the power when a victim creates a file that matches `pattern`, or else at a random moment."""
    def scenario(cluster, role):
        with cluster.load():
            cluster.wait_for_writes(random.randint(20, 200))
            victims = cluster.choose(role)
            if pattern:
                with cluster.until_new_file(random.choice(victims), pattern):
                    pass
            cluster.cut_power(victims)
            if len(victims) < len(cluster.servers):
                cluster.wait_for_writes(20)
            cluster.start()
        cluster.verify()
    return scenario


def cut_during_recovery(cluster, role):
    with cluster.load():
        cluster.wait_for_writes(random.randint(20, 200))
        victims = cluster.choose(role)
        cluster.cut_power(victims)
        # RocksDB starts a manifest when it opens a database for writing.
        with cluster.until_new_file(random.choice(victims), random.choice(("raft/MANIFEST-*", "state*/MANIFEST-*"))):
            cluster.start()
        cluster.cut_power(victims)
        cluster.start()
    cluster.verify()


def cut_during_restore(cluster, role):
    """An acknowledged restore must survive. Any other must have happened completely or not at all."""
    with cluster.load():
        cluster.wait_for_writes(100)
    saved, snapshot = cluster.read_replicas(), cluster.servers[0].get("snapshot").body
    saved_states, saved_keys = dict(cluster.ledger.allowed), [dict(writer.keys) for writer in cluster.writers]
    with cluster.load():
        cluster.wait_for_writes(100)
    victims = cluster.choose(role)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        with cluster.until_new_file(random.choice(victims), random.choice(("restore/*", "state-*", "state-*/*.sst"))):
            restore = pool.submit(random.choice(cluster.servers).request, "PUT", "snapshot", snapshot)
        if random.random() < 0.3:
            restore.result()
        cluster.cut_power(victims)
        is_acknowledged = restore.exception() is None
    cluster.start()
    if is_acknowledged or [row["Key"] for row in cluster.read_replicas()[0]] == [row["Key"] for row in saved[0]]:
        cluster.ledger.allowed = saved_states
        for writer, keys in zip(cluster.writers, saved_keys):
            writer.keys = keys
    cluster.verify()


def cut_during_catch_up(cluster, role):
    """A follower misses more entries than the leader keeps, and so receives a Raft snapshot."""
    follower, = cluster.choose("follower")
    cluster.cut_power([follower])
    with cluster.load():
        sizes = cluster.ledger.acknowledged_bytes
        goal = sum(sizes) + BYTES_BEYOND_THE_LOG
        wait_until("the log has been compacted", lambda: sum(sizes) >= goal, 3 * DEADLINE_SECS)
        # The follower writes the snapshot to a new checkpoint directory.
        # An ordinary flush adds files to an old directory, and must not pass for a snapshot.
        old = {path.name for path in Path(follower.data_dir).glob("state-*")}
        with cluster.until_new_file(follower, random.choice(("state-*", "state-*/*.sst")), ignored_directories=old):
            follower.start()
        cluster.cut_power(cluster.servers if role == "all" else [follower])
        cluster.start()
    cluster.verify()


# The name of a moment, its scenario, and the victims in a cluster of three. A single server has all moments with a leader.
ROLES = ("leader", "follower", "all")
MOMENTS = {
    "load": (cut_under_load(None), ROLES),
    "checkpoint": (cut_under_load("state*/*.sst"), ROLES),
    "value-flush": (cut_under_load("values/*.blob"), ROLES),
    "log-compaction": (cut_under_load("raft/*.sst"), ROLES),
    "recovery": (cut_during_recovery, ROLES),
    "restore": (cut_during_restore, ROLES),
    "catch-up": (cut_during_catch_up, ("follower", "all")),
}


def check_moment(options, file_system, size, scenario, roles):
    with new_cluster(options, file_system, size) as cluster:
        cluster.start()
        for role in roles * options.rounds:
            scenario(cluster, role)
        print(f"        {cluster.cuts} power cuts, {len(cluster.ledger.acknowledged)} acknowledged writes")


def check_first_start(options, file_system, size):
    """Cuts the power after each of the first files, and after the first write."""
    for pattern in (*FIRST_FILES, None) * options.rounds:
        with new_cluster(options, file_system, size) as cluster:
            victims = random.choice((cluster.servers, cluster.servers, [random.choice(cluster.servers)]))
            with cluster.load():
                if pattern:
                    with cluster.until_new_file(random.choice(victims), pattern):
                        cluster.start()
                else:
                    cluster.start()
                    cluster.wait_for_writes(1)
                cluster.cut_power(victims)
                cluster.start()
                cluster.wait_for_writes(10)
            cluster.verify()
    print(f"        {(len(FIRST_FILES) + 1) * options.rounds} power cuts")


def check_unsynced_data_vanishes(options, file_system):
    with LoopDisk(file_system, options.work / f"control-{file_system}") as disk:
        file, synced = disk.path / "file", random.randbytes(8192)
        with file.open("wb", buffering=0) as output:
            output.write(synced)
            os.fsync(output.fileno())
            os.fsync(disk.descriptor)
            output.seek(0)
            output.write(random.randbytes(3 * len(synced)))
            disk.cut_power()
        disk.restore_power()
        if file.read_bytes() != synced:
            raise Failure("the file differs from its state at the last fsync")


def check_missing_fsync_is_caught(options, file_system, size):
    require_programs("eatmydata")
    # Without large values nothing is flushed, so the servers restart from intact but old files. Only the ledger can notice that.
    with new_cluster(options, file_system, size, large_share=0) as cluster:
        for server in cluster.servers:
            server.wrapper = ["eatmydata"]
        cluster.start()
        cluster.verify()
        run("sync", "--file-system", *(disk.path for disk in cluster.disks.values()))
        try:
            cut_under_load(None)(cluster, "all")
        except (LostWrite, Crash) as finding:
            print(f"        as expected: {finding}")
        else:
            raise Failure("servers that never fsync passed the test")


def test(steps, work, options):
    options.work = work
    for file_system in options.file_systems:
        with steps.step(f"{file_system}: control: a power cut discards all data since the last fsync"):
            check_unsynced_data_vanishes(options, file_system)
        for size, servers in ((1, "one server"), (3, "three servers")):
            with steps.step(f"{file_system}, {servers}: control: servers without fsync are caught"):
                check_missing_fsync_is_caught(options, file_system, size)
            for moment in options.moments:
                scenario, roles = MOMENTS.get(moment, (None, ROLES))
                if size > 1 or "leader" in roles:
                    with steps.step(f"{file_system}, {servers}: power loss during {moment}"):
                        if scenario:
                            check_moment(options, file_system, size, scenario, roles if size > 1 else ("all",))
                        else:
                            check_first_start(options, file_system, size)


def main():
    moments = ("first-start", *MOMENTS)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("--rounds", type=int, default=3, help="repetitions of each kind of power cut")
    parser.add_argument("--file-systems", nargs="+", choices=FILE_SYSTEMS, default=FILE_SYSTEMS)
    parser.add_argument("--moments", nargs="+", choices=moments, default=moments)
    parser.add_argument("--logs", type=Path, required=True, help="directory for the servers' logs of failed steps")
    options = parser.parse_args()
    return sandbox.main("power-loss", lambda: options, test)


if __name__ == "__main__":
    sys.exit(main())
