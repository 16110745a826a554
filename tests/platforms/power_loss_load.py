"""The load of the power loss suite, and the record of its acknowledged writes."""

import base64
import concurrent.futures
import contextlib
import hashlib
import random
import threading
import uuid

from steps import Failure, expect

PREFIX = "data/"
WRITERS = 4
KEYS_PER_WRITER = 24
LARGE_VALUE_BYTES = (4096, 400_000)
RETRY_PAUSE_SECS = 0.05


class LostWrite(Exception):
    """A server contradicts an acknowledged write. It is no `Failure`, so nothing retries it."""


def key_state(value, session=None):
    return hashlib.sha256(value).hexdigest()[:16], session


class Ledger:
    """The states that each key and session may have. None means that it does not exist.

    An acknowledged write leaves one state. A write with an unknown outcome adds one, and may still take effect later, so its
    key or session is never written again. Each has one writer, so the threads need no lock.
    """

    def __init__(self):
        self.allowed, self.acknowledged, self.acknowledged_bytes = {}, [], []

    @contextlib.contextmanager
    def writing(self, states):
        """The block must raise unless the write of `states` is acknowledged."""
        for name, state in states.items():
            self.allowed[name] = self.allowed.get(name, {None}) | {state}
        yield
        self.allowed.update({name: {state} for name, state in states.items()})
        self.acknowledged.append(states)

    def check(self, rows, sessions):
        found = {row["Key"]: key_state(base64.b64decode(row["Value"]), row.get("Session")) for row in rows}
        # The ID of a session whose creation has an unknown outcome is unknown too.
        found |= {session["ID"]: True for session in sessions if session["ID"] in self.allowed}
        wrong = [name for name in self.allowed.keys() | found.keys() if found.get(name) not in self.allowed.get(name, {None})]
        if wrong:
            example = f"{wrong[0]} is {found.get(wrong[0])} instead of one of {self.allowed.get(wrong[0], {None})}"
            raise LostWrite(f"{len(wrong)} keys and sessions contradict the acknowledged writes; {example}")


class Writer:
    """Writes its own keys and sessions through all servers. `keys` has the value of each key that it may write again."""

    def __init__(self, servers, ledger, large_share):
        self.clients, self.ledger, self.large_share = [server.client() for server in servers], ledger, large_share
        self.keys = {}

    def run(self, stopping):
        while not stopping.is_set():
            operation = self.delete if len(self.keys) > KEYS_PER_WRITER else self.create
            if self.keys:
                operation = random.choice((operation, operation, self.overwrite, self.compare_and_set, self.lock))
            client = random.choice(self.clients)
            try:
                # Each failed write retires a key, so writes to a stopped server would make the state grow.
                client.connect()
                operation(client)
            except Failure:
                stopping.wait(RETRY_PAUSE_SECS)
        for client in self.clients:
            client.close()

    def take_key(self):
        key = random.choice(list(self.keys))
        return key, self.keys.pop(key)

    def put(self, client, key, query="", session=None, may_be_large=True):
        is_large = may_be_large and random.random() < self.large_share
        value = random.randbytes(random.randint(*(LARGE_VALUE_BYTES if is_large else (1, 500))))
        with self.ledger.writing({key: key_state(value, session)}):
            # No other client writes this key, so a refusal means that an earlier write is lost.
            if client.put(f"kv/{key}?{query}", value).body.strip() != b"true":
                raise LostWrite(f"the write of {key}?{query} was refused")
        self.ledger.acknowledged_bytes.append(len(value))
        return value

    def create(self, client):
        key = f"{PREFIX}{uuid.uuid4()}"
        self.keys[key] = self.put(client, key, "cas=0")

    def overwrite(self, client):
        key, _ = self.take_key()
        self.keys[key] = self.put(client, key)

    def compare_and_set(self, client):
        key, value = self.take_key()
        response = client.get(f"kv/{key}?raw", statuses=(200, 404))
        if response.body != value:
            raise LostWrite(f"a read of {key} returned status {response.status}, and not the acknowledged value")
        self.keys[key] = self.put(client, key, f"cas={response.index}")

    def delete(self, client):
        key, _ = self.take_key()
        with self.ledger.writing({key: None}):
            expect("a delete", client.delete(f"kv/{key}").body.strip(), b"true")

    def lock(self, client):
        """Takes a lock with a new session. One lock of ten stays held, and the others end with their sessions."""
        session = client.put("session/create", {"NodeChecks": [], "LockDelay": "0s"}).json()["ID"]
        self.ledger.allowed[session] = {True}
        key, _ = self.take_key()
        will_end = random.random() >= 0.1
        # A key that stays locked is never deleted, so large values would make the state grow.
        value = self.put(client, key, f"acquire={session}", session, may_be_large=will_end)
        if will_end:
            with self.ledger.writing({session: None, key: key_state(value)}):
                client.put(f"session/destroy/{session}")
            self.keys[key] = value


@contextlib.contextmanager
def running(writers):
    """Runs the writers during the block. Raises what a writer has raised."""
    stopping = threading.Event()
    with concurrent.futures.ThreadPoolExecutor(len(writers)) as pool:
        tasks = [pool.submit(writer.run, stopping) for writer in writers]
        try:
            yield
        finally:
            stopping.set()
    for task in tasks:
        task.result()
