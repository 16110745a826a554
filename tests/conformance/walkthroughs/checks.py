"""The checks of the walkthroughs, background requests, and an HTTP client that does not follow redirects."""
import base64
import http.client
import json
import os
import queue
import sys
import threading
import time
import urllib.parse

# The ACL token to send with every request, if any.
TOKEN = os.environ.get("CONSUL_HTTP_TOKEN", "")


class Response:
    def __init__(self, status, headers, body, seconds):
        self.status = status
        self.headers = headers          # List of (name, value) pairs.
        self.body = body
        self.seconds = seconds

    def header(self, name, default=None):
        for k, v in self.headers:
            if k.lower() == name.lower():
                return v
        return default

    @property
    def text(self):
        return self.body.decode("utf-8", "replace")

    def json(self):
        try:
            return json.loads(self.body)
        except ValueError:
            return None

    @property
    def index(self):
        v = self.header("X-Consul-Index")
        return int(v) if v and v.isdigit() else None

    def __repr__(self):
        return "<%s %.3fs %r>" % (self.status, self.seconds, self.body[:200])


class NoResponse:
    """Stands in for a Response when a request fails or times out."""
    status = 0
    headers = []
    body = b""
    text = ""
    index = None

    def __init__(self, error, seconds):
        self.error = error
        self.seconds = seconds

    def header(self, name, default=None):
        return default

    def json(self):
        return None

    def __repr__(self):
        return "<no response: %s after %.3fs>" % (self.error, self.seconds)


def request(base, method, path, body=None, headers=None, timeout=60.0):
    """Sends one request on a new connection. Does not follow redirects."""
    u = urllib.parse.urlsplit(base)
    conn = http.client.HTTPConnection(u.hostname, u.port or 80, timeout=timeout)
    h = dict(headers or {})
    if TOKEN:
        h.setdefault("X-Consul-Token", TOKEN)
    if isinstance(body, str):
        body = body.encode()
    t0 = time.monotonic()
    try:
        conn.request(method, path, body=body, headers=h)
        r = conn.getresponse()
        data = r.read()
        return Response(r.status, r.getheaders(), data, time.monotonic() - t0)
    except Exception as e:          # Connection refused, reset or timed out.
        return NoResponse("%s: %s" % (type(e).__name__, e), time.monotonic() - t0)
    finally:
        conn.close()


def form(fields):
    return urllib.parse.urlencode(fields)


FORM = {"Content-Type": "application/x-www-form-urlencoded"}


class Background:
    """Runs a request in its own thread."""

    def __init__(self, fn, *args, **kw):
        self._q = queue.Queue()
        self.started = time.monotonic()
        self.finished = None

        def run():
            r = fn(*args, **kw)
            self.finished = time.monotonic()
            self._q.put(r)

        self.thread = threading.Thread(target=run, daemon=True)
        self.thread.start()

    @property
    def done(self):
        return self.finished is not None

    def result(self, timeout=60.0):
        try:
            return self._q.get(timeout=timeout)
        except queue.Empty:
            return NoResponse("background request has not returned", time.monotonic() - self.started)


def b64(s):
    return base64.b64encode(s if isinstance(s, bytes) else s.encode()).decode()


def unb64(s):
    return base64.b64decode(s) if s is not None else None


class Suite:
    def __init__(self, name, verbose=False):
        self.name = name
        self.passed = 0
        self.failed = 0
        self.verbose = verbose
        self.lock = threading.Lock()

    def check(self, check_id, description, cond, actual=None):
        with self.lock:
            if cond:
                self.passed += 1
                if self.verbose:
                    print("ok    %-14s %s" % (check_id, description), flush=True)
            else:
                self.failed += 1
                print("FAIL  %-14s %s%s" % (check_id, description, "" if actual is None else "   got: %r" % (actual,)), flush=True)
        return bool(cond)

    def eq(self, check_id, description, got, want):
        return self.check(check_id, description, got == want, "%r, expected %r" % (got, want))

    def run_test(self, fn, *args):
        """Runs one test. An exception counts as one failure and does not stop the other tests."""
        try:
            fn(*args)
        except Exception as e:
            import traceback
            tb = traceback.extract_tb(e.__traceback__)[-1]
            self.check(fn.__name__, "test completes without an exception", False, "%s: %s (line %d)" % (type(e).__name__, e, tb.lineno))

    def parallel(self, tests):
        ts = [threading.Thread(target=self.run_test, args=(p[0], *p[1:])) for p in tests]
        for t in ts:
            t.start()
        for t in ts:
            t.join()

    def finish(self):
        print("%d passed, %d failed" % (self.passed, self.failed), flush=True)
        sys.exit(1 if self.failed else 0)
