"""Failover between servers, and a lock, for py-consul."""

import json
import logging
import os
import threading
import time

import consul
import requests
from consul.callback import CB

TTL = 15
SESSION = json.dumps({"TTL": f"{TTL}s", "Nodeless": True, "NodeChecks": []})
LOCK_FLAGS = 0x2DDCCBC058A50C18  # The Rust and Go clients accept only a lock key with these flags.

addresses = os.environ.get("CONSUL_HTTP_ADDR", "127.0.0.1:8500").split(",")
# py-consul adds a blocking query's wait to this timeout.
clients = [consul.Consul(*address.rsplit(":", 1), connections_timeout=2) for address in addresses]
current = 0


class Unavailable(Exception):
    """The request failed at every server. A write may still take effect."""


def call(request):
    """Tries request(client) at each server in turn, so the request must be safe to repeat."""
    global current
    for _ in clients:
        number = current
        try:
            return request(clients[number])
        except consul.NotFound:
            raise
        except (consul.ConsulException, requests.RequestException) as error:
            logging.warning("failed to call %s: %s", addresses[number], error)
            current = (number + 1) % len(clients)
    raise Unavailable


def create_session(client):
    # session.create() cannot send Nodeless.
    return client.http.put(CB.json(is_id=True), "/v1/session/create", data=SESSION, headers=client.prepare_headers())


class Lock:
    """`with Lock(key, value) as lock` waits for the lock. Work only while lock.is_held(), and send lock.token."""

    def __init__(self, key, value):
        self.key, self.value = key, value
        self.session = self.index = self.token = None
        self.deadline = 0
        self.ended = False

    def __enter__(self):
        while self.token is None:
            self.poll()
        threading.Thread(target=self.keep, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.ended = True
        try:
            call(lambda c: c.kv.put(self.key, None, flags=LOCK_FLAGS, release=self.session))
            call(lambda c: c.session.destroy(self.session))
        except Unavailable:
            pass  # The session expires instead.

    def is_held(self):
        return not self.ended and time.monotonic() < self.deadline

    def keep(self):
        while self.is_held():
            self.poll()
        self.ended = True

    def poll(self):
        """Renews the session, watches the key for up to 2 seconds, and tries to acquire it if it is free."""
        try:
            self.session = self.session or call(create_session)
            sent_at = time.monotonic()
            call(lambda c: c.session.renew(self.session))
            self.index, entry = call(lambda c: c.kv.get(self.key, self.index, wait="2s", consistency="consistent"))
            holder = entry and entry.get("Session")
            if holder == self.session:
                self.token = self.token or entry["ModifyIndex"]
                self.deadline = sent_at + TTL
            elif self.token:
                self.ended = True
            elif not holder:
                # The next read shows the outcome, even if this response is lost.
                call(lambda c: c.kv.put(self.key, self.value, flags=LOCK_FLAGS, acquire=self.session))
        except consul.NotFound:  # The session has ended.
            if self.token:
                self.ended = True
            else:
                self.session = None
        except Unavailable:
            self.index = None
            time.sleep(1)
