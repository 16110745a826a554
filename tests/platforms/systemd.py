#!/usr/bin/env python3
"""Usage: systemd.py [SCENARIO...]

Tests the Debian package on hosts that boot systemd. See README.md.
"""

import sys
from types import SimpleNamespace

import debian
import packages
import sandbox
import systemd_cluster
import systemd_host

SCENARIOS = {**systemd_host.SCENARIOS, **systemd_cluster.SCENARIOS}


def prepare():
    return debian.base_root(), packages.current(), packages.baseline()


def test(steps, work, prepared):
    root, current, baseline = prepared
    network = debian.Network(work, root)
    for name in sys.argv[1:] or SCENARIOS:
        # The steps of a scenario add their own hosts and values to this state.
        state = SimpleNamespace(network=network, current=current, baseline=baseline)
        if not steps.sequence(name, SCENARIOS[name], state):
            network.print_journals()
        network.remove_hosts()


if __name__ == "__main__":
    if not set(sys.argv[1:]) <= set(SCENARIOS):
        sys.exit(f"{__doc__}\nScenarios: {' '.join(SCENARIOS)}")
    sys.exit(sandbox.main("systemd", prepare, test))
