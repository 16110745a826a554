"""Writes the report for as long as this process is the leader."""

import os
import signal
import sqlite3
import sys
import time

from cluster import Lock

UPDATE = "UPDATE report SET token = :token, author = :author WHERE token <= :token"


def lead(lock):
    while lock.is_held():
        try:
            if database.execute(UPDATE, {"token": lock.token, "author": os.getpid()}).rowcount == 0:
                return f"the database refused token {lock.token}"
        except sqlite3.OperationalError as error:
            return f"failed to write the report: {error}"
        time.sleep(0.25)
    return "lost the lock"


database = sqlite3.connect("report.db", isolation_level=None)  # Commits each statement.
signal.signal(signal.SIGINT, lambda *_: sys.exit())
while True:
    with Lock("report/.lock", str(os.getpid())) as lock:
        print("leading with token", lock.token, flush=True)
        print("stopped leading:", lead(lock), flush=True)
    time.sleep(1)
