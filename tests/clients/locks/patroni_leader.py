"""Holds Patroni's leader lock without PostgreSQL, with the timing of Patroni's main loop.

Usage: patroni_leader.py TTL LOOP_WAIT RETRY_TIMEOUT
"""

import os
import sys
import time

from patroni.dcs import get_dcs
from patroni.exceptions import DCSError

ttl, loop_wait, retry_timeout = map(int, sys.argv[1:])
consul = {"host": os.environ["CONSUL_HTTP_ADDR"]}
timings = {"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": retry_timeout}
dcs = get_dcs({"consul": consul, "scope": "pg", "name": "a", **timings})
dcs.watch(None, 0)
next_run = time.time()
while True:
    try:
        cluster = dcs.get_cluster()
        if cluster.leader and cluster.leader.name == "a":
            held = dcs.update_leader(cluster, 1)
        else:
            held = dcs.attempt_to_acquire_leader()
        if not held:
            print("holder gave up the lock", flush=True)
        dcs.touch_member({"role": "primary"})
    except DCSError as error:
        print("holder gave up the lock:", error, flush=True)
    next_run += loop_wait
    dcs.watch(None, max(next_run - time.time(), 0.001))
