"""Prints the settings under config/ whenever they change."""

import time

from cluster import Unavailable, call

index = settings = None
while True:
    try:
        index, entries = call(lambda c: c.kv.get("config/", index, recurse=True, wait="5s"))
    except Unavailable:
        index = None
    else:
        latest = {entry["Key"]: entry["Value"] for entry in entries or []}
        if latest != settings:
            settings = latest
            print("settings:", settings, flush=True)
    time.sleep(1)
