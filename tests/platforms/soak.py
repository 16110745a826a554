#!/usr/bin/env python3
"""Runs two datacenters under a load with ever new names, and checks that each process's use of resources levels off."""

import argparse
import concurrent.futures
import contextlib
import itertools
import json
import os
import shutil
import signal
import sys
import threading
import time
import uuid
from pathlib import Path

import growth
import sandbox
import soak_load
from growth import Limit
from loopback_agents import Agent, wait_for_voters
from steps import Failure, Skip, expect, log, require_programs, run, wait_until

ROUNDS_PER_SEC = 1.5
# Rounds overlap, so that a slow disk or a busy machine does not lower the rate.
LOAD_THREADS = 6
SAMPLE_INTERVAL_SECS = 5
ROUNDS_PER_VISITOR = 20
# The README lists the retention periods and caps. A run at the default rate reaches all of them in 15 minutes. The resident
# memory of a server rises by a few MiB for 10 minutes more.
WARM_UP_MINUTES = 30
MINUTES_MIN, MINUTES_DEFAULT = 60, 120
LIMITS = {
    "memory": Limit(noise=3 << 20, per_round=256),
    # The name of each round's fair lock stays for a day.
    "state": Limit(noise=256 << 10, per_round=128),
    "disk": Limit(noise=4 << 20, per_round=256),
    "descriptors": Limit(noise=8),
    "threads": Limit(noise=2),
    "series": Limit(noise=20),
}
KINDS = (*soak_load.KINDS, "visitors")


class Soak:
    """The agents and their load. The main thread samples them, and other threads run the rounds and the visitors."""

    def __init__(self, work, options):
        self.work, self.options, self.token = work, options, str(uuid.uuid4())
        self.cluster_key = run(options.binary, "keygen")
        self.servers = [self.server(f"server-{n}", f"127.0.0.{n}", bootstrap_expect=3) for n in (1, 2, 3)]
        self.remote = self.server("remote", "127.0.0.4", datacenter="dc2", bootstrap_expect=1, retry_join=[],
                                  retry_join_wan=["127.0.0.1"])
        self.client_agent = self.agent("client", "127.0.0.5", dns_config={"use_cache": True})
        self.agents = [*self.servers, self.remote, self.client_agent]
        self.issuer = soak_load.Issuer(work)
        self.stopping, self.numbers = threading.Event(), itertools.count()
        self.finished_rounds, self.failures, self.samples, self.visitors = [], [], [], 0

    def agent(self, name, address, tokens=None, **settings):
        acl = {"enabled": True, "default_policy": "deny", "enable_token_replication": settings.get("datacenter") == "dc2",
               "tokens": {"agent": self.token, "dns": self.token, **(tokens or {})}}
        return Agent(self.options.binary, self.work, name, address, {
            "data_dir": str(self.work / name), "retry_join": ["127.0.0.1", "127.0.0.2", "127.0.0.3"], "encrypt": self.cluster_key,
            "primary_datacenter": "dc1", "acl": acl, **settings})

    def server(self, name, address, **settings):
        tokens = {"replication" if "datacenter" in settings else "initial_management": self.token}
        # A new leader would start with empty caches, so the timeouts are long enough for a busy machine.
        return self.agent(name, address, tokens, server=True, tombstone_ttl="1m", storage={"value_cache_bytes": 1 << 20},
                          performance={"raft_multiplier": 10}, **settings)

    def start(self):
        for agent in self.agents:
            agent.start()
        leader = wait_for_voters(self.servers)
        leader.request("PUT", f"kv-retention/{soak_load.HISTORY_PREFIX}", {"MaxAge": "1m"})
        for agent in self.agents:
            wait_until(f"{agent.name} reaches dc2", lambda: agent.request("PUT", "kv/ready?dc=dc2"))

    def run_rounds(self, started):
        agents = [*self.servers, self.client_agent]
        clients, services = [agent.client() for agent in agents], {}
        kinds = [kind for kind in self.options.kinds if kind in soak_load.KINDS]
        for number in self.numbers:
            if self.stopping.wait(started + number / self.options.rate - time.monotonic()):
                return
            # The kinds vary with the number modulo 2, 3 and 5. A step of 7 gives each agent all of these variants.
            at = number // 7 % len(agents)
            current = soak_load.Round(number, agents[at], clients[at], clients[-1], self.issuer, services)
            self.failures.extend(soak_load.run_round(current, kinds))
            self.finished_rounds.append(number)

    def run_visitors(self):
        """Starts client agents with new names and addresses. Each joins, and then leaves or is killed."""
        while "visitors" in self.options.kinds and not self.stopping.wait(ROUNDS_PER_VISITOR / self.options.rate):
            number, name = self.visitors, f"visitor-{uuid.uuid4().hex}"
            visitor = self.agent(name, f"127.1.{number // 250 % 256}.{number % 250 + 1}", advertise_reconnect_timeout="10s",
                                 service={"name": name})
            visitor.start()
            try:
                wait_until(f"{name} has registered its service", lambda: visitor.get(f"catalog/service/{name}").json() != [])
            except Failure as failure:
                self.failures.append(f"visitors: {failure}")
            visitor.stop(signal.SIGKILL if number % 2 else signal.SIGTERM)
            shutil.rmtree(visitor.data_dir)
            self.visitors += 1

    def run(self):
        started = time.monotonic()
        with concurrent.futures.ThreadPoolExecutor(LOAD_THREADS + 1) as pool, self.options.samples.open("w", buffering=1) as file:
            tasks = [pool.submit(self.run_visitors), *(pool.submit(self.run_rounds, started) for _ in range(LOAD_THREADS))]
            try:
                while (minute := (time.monotonic() - started) / 60) < self.options.minutes:
                    if any(task.done() and task.exception() for task in tasks):
                        break
                    sample = {"minute": round(minute, 2), "rounds": len(self.finished_rounds), "failures": len(self.failures),
                              "agents": {agent.name: measure(agent) for agent in self.agents}}
                    if len(self.samples) % 60 == 0:
                        log(f"minute {minute:.0f}: {sample['rounds']} rounds, {len(self.failures)} failures {self.failures[-1:]}")
                    self.samples.append(sample)
                    print(json.dumps(sample), file=file)
                    time.sleep(SAMPLE_INTERVAL_SECS)
            finally:
                self.stopping.set()
            for task in tasks:
                task.result()


def measure(agent):
    metrics, process = agent.metrics(), Path(f"/proc/{agent.process.pid}")
    status = dict(line.split()[:2] for line in (process / "status").read_text().splitlines() if len(line.split()) > 1)
    return {
        # The resident pages of the binary are left out, because the kernel loads and evicts them as it likes.
        "memory": (int(status["RssAnon:"]) + int(status["VmSwap:"])) << 10,
        "state": int(metrics.get("lictor_state_size_bytes", 0)),
        "disk": disk_bytes(agent.data_dir),
        "descriptors": len(os.listdir(process / "fd")),
        "threads": int(status["Threads:"]),
        "series": len(metrics),
        "cpu_secs": metrics["process_cpu_seconds_total"],
    }


def disk_bytes(directory):
    total = 0
    for parent, _, files in os.walk(directory):
        for path in (parent, *(os.path.join(parent, file) for file in files)):
            with contextlib.suppress(FileNotFoundError):
                total += os.stat(path).st_blocks * 512
    return total


def warm_up_minutes(minutes):
    return max(WARM_UP_MINUTES, minutes / 4)


def check_level(samples, figure):
    judged = [sample for sample in samples if sample["minute"] >= warm_up_minutes(samples[-1]["minute"])]
    growing = []
    for name in samples[0]["agents"]:
        verdict = growth.judge([(sample["rounds"], sample["agents"][name][figure]) for sample in judged], LIMITS[figure])
        print(f"        {name:9} troughs {verdict.troughs}: growth {verdict.growth:+}, allowed {verdict.allowed:.0f}")
        if not verdict.is_level:
            growing.append(f"{name} by {verdict.growth} in {verdict.rounds:.0f} rounds")
    if growing:
        raise Failure(f"it grew at {', '.join(growing)}")


def test(steps, work, options):
    with steps.step("soak: the judge tells leaks from sawtooth curves"):
        run(sys.executable, Path(__file__).with_name("growth_test.py"))
    soak = Soak(work, options)
    try:
        soak.start()
        soak.run()
    finally:
        for agent in soak.agents:
            shutil.copy(agent.log, options.samples.parent)
    rounds = len(soak.finished_rounds)
    with steps.step(f"soak: all requests of {rounds} rounds and {soak.visitors} visiting agents succeed"):
        print(*soak.failures[:20], sep="\n", end="\n" if soak.failures else "")
        expect("failed requests", len(soak.failures), 0)
        if rounds < 0.9 * options.rate * options.minutes * 60:
            raise Failure(f"this machine did not keep up with {options.rate} rounds per second")
    for figure in LIMITS:
        with steps.step(f"soak: no growth of {figure}"):
            if options.minutes < MINUTES_MIN:
                raise Skip(f"needs a run of at least {MINUTES_MIN} minutes")
            check_level(soak.samples, figure)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("--minutes", type=float, default=MINUTES_DEFAULT)
    parser.add_argument("--rate", type=float, default=ROUNDS_PER_SEC, help="rounds per second")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, metavar="KIND", help=f"any of {', '.join(KINDS)}")
    parser.add_argument("--samples", type=Path, required=True, help="file for the samples; the logs are saved beside it")
    options = parser.parse_args()

    def prepare():
        require_programs("openssl")
        options.samples.parent.mkdir(parents=True, exist_ok=True)
        return options
    return sandbox.main("soak", prepare, test)


if __name__ == "__main__":
    sys.exit(main())
