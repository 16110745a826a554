"""An application that runs in a pod. It holds a lock and writes new keys through the Service, and never retries a request.

The first line of its input is a JSON object with `host`, `ca`, `token`, `prefix` and `session`, which has more fields for the
session. It prints `ready` when it holds the lock and each writer has written. When its input ends, it checks and releases the
lock, and prints a report in JSON.
"""

import http.client
import itertools
import json
import secrets
import select
import ssl
import sys
import threading
import time

# Whether each writer keeps its connection alive, or opens one for each request.
WRITERS = {"new-1": False, "new-2": False, "kept-alive-1": True, "kept-alive-2": True}
WRITE_PAUSE_SECS, RENEWAL_PAUSE_SECS, REQUEST_TIMEOUT_SECS = 0.05, 1, 60


class Client:
    def __init__(self, settings, keeps_alive=False):
        self.token, self.keeps_alive = settings["token"], keeps_alive
        context = ssl.create_default_context(cadata=settings["ca"])
        self.connection = http.client.HTTPSConnection(settings["host"], 8501, timeout=REQUEST_TIMEOUT_SECS, context=context)
        self.is_reused = False

    def request(self, method, path, body=None):
        # Like the connection pools of HTTP libraries, this discards an idle connection that the server has closed.
        if self.connection.sock and (not self.keeps_alive or select.select([self.connection.sock], [], [], 0)[0]):
            self.connection.close()
        self.is_reused = self.connection.sock is not None
        try:
            self.connection.request(method, f"/v1/{path}", body and body.encode(), {"X-Consul-Token": self.token})
            response = self.connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException):
            self.connection.close()
            raise
        if response.status != 200:
            raise http.client.HTTPException(f"{method} {path}: status {response.status}: {text}")
        return json.loads(text)

    def put(self, path, body):
        if self.request("PUT", path, body) is not True:
            raise http.client.HTTPException(f"PUT {path} returned false")


class Load:
    def __init__(self, settings):
        self.settings, self.written, self.failures = settings, {}, []
        self.stop, self.started = threading.Event(), threading.Semaphore(0)

    def repeat(self, name, client, pause_secs, request):
        for number in itertools.count():
            try:
                request(client, f"{self.settings['prefix']}{name}/{number}")
            except (OSError, http.client.HTTPException) as error:
                is_closed_connection = client.is_reused and isinstance(error, (ConnectionError, ssl.SSLEOFError))
                text = f"{time.strftime('%H:%M:%S')} {name}: {error!r}"
                self.failures.append({"text": text, "is_closed_connection": is_closed_connection})
            if number == 0:
                self.started.release()
            if self.stop.wait(pause_secs):
                return

    def write(self, client, key):
        value = secrets.token_hex(8)
        client.put(f"kv/{key}", value)
        self.written[key] = value


def main():
    settings = json.loads(sys.stdin.readline())
    load, client, lock = Load(settings), Client(settings), f"kv/{settings['prefix']}lock"
    session = client.request("PUT", "session/create", json.dumps({"TTL": "30s", "NodeChecks": []} | settings["session"]))["ID"]
    client.put(f"{lock}?acquire={session}", "held")
    tasks = [(name, Client(settings, keeps_alive), WRITE_PAUSE_SECS, load.write) for name, keeps_alive in WRITERS.items()]
    tasks.append(("renewal", client, RENEWAL_PAUSE_SECS, lambda client, _: client.request("PUT", f"session/renew/{session}")))
    threads = [threading.Thread(target=load.repeat, args=task) for task in tasks]
    for thread in threads:
        thread.start()
        load.started.acquire()
    print("ready", flush=True)
    sys.stdin.read()
    load.stop.set()
    for thread in threads:
        thread.join()
    holds_lock = client.request("GET", lock)[0].get("Session") == session
    client.put(f"session/destroy/{session}", None)
    print(json.dumps({"written": load.written, "failures": load.failures, "holds_lock": holds_lock}))


if __name__ == "__main__":
    main()
