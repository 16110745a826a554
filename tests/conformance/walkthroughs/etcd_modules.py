#!/usr/bin/env python3
"""Walkthrough of the etcd 0.4 modules: fair locks, leader election, the dashboard and CORS.

    etcd_modules.py --base http://127.0.0.1:8500 [--also URL ...] [--cors-base URL --cors '*'|ORIGIN,ORIGIN] [-v]

--also names more servers of the same cluster. Lock and leader requests are then distributed round-robin.
--cors-base names a server that was started with -cors, and --cors gives the value of that flag. Without --cors-base, the script
checks that --base sends no CORS headers.
docs/reference/fair-locks.md describes the lock and leader API. The last line of output is `N passed, M failed`.
"""
import argparse
import itertools
import re
import sys
import threading
import time
import urllib.parse
import uuid
from pathlib import Path

from checks import FORM, Background, Suite, form, request

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "harness/python"))
from lictor_harness import poll, wait_until  # noqa: E402

ap = argparse.ArgumentParser()
ap.add_argument("--base", required=True)
ap.add_argument("--also", nargs="*", default=[])
ap.add_argument("--cors-base")
ap.add_argument("--cors", default="*")
ap.add_argument("-v", action="store_true")
args = ap.parse_args()
BASES = [u.rstrip("/") for u in [args.base] + args.also]
BASE = BASES[0]
RUN = uuid.uuid4().hex[:8]
S = Suite("etcd-modules", args.v)
_rr = itertools.cycle(BASES)
_rrlock = threading.Lock()


def next_base():
    with _rrlock:
        return next(_rr)


def lock(method, name, q=None, body=None, base=None, timeout=60.0):
    path = "/mod/v2/lock/%s%s" % (name, "?" + form(q) if q else "")
    return request(base or next_base(), method, path, form(body) if body is not None else None, FORM if body is not None else None, timeout)


def leader(method, name, q=None, body=None, base=None, timeout=60.0):
    path = "/mod/v2/leader/%s%s" % (name, "?" + form(q) if q else "")
    return request(base or next_base(), method, path, form(body) if body is not None else None, FORM if body is not None else None, timeout)


def unique_name(s):
    return "%s-%s" % (s, RUN)


def acquired(r):
    return r.status == 200 and re.fullmatch(r"[1-9][0-9]*", r.text) is not None


def check_error(check_id, description, r, status, code, cause=None):
    j = r.json()
    ok = r.status == status and isinstance(j, dict) and j.get("errorCode") == code and isinstance(j.get("message"), str)
    if cause is not None:
        ok = ok and j.get("cause") == cause
    S.check(check_id, description, ok, r)


def holder(name):
    r = lock("GET", name)
    return r.text if r.status == 200 else None


def queue(name):
    """Returns the values of a lock's holder and waiters, in order."""
    return [entry["Value"] for entry in request(BASE, "GET", "/v1/fair-locks").json() or [] if entry["Name"] == name]


def wait_for_queue(name, length):
    wait_until("%d entries in the queue of %s" % (length, name), lambda: len(queue(name)) == length, 30)


def test_lock_basics():
    n = unique_name("customer1")
    r = lock("GET", n)
    check_error("lock-get-unused", "GET of an unused name returns 404, code 100", r, 404, 100)
    r = lock("POST", n, {"ttl": 60})
    S.check("lock-acq", "POST without a value returns 200 and a positive index", acquired(r), r)
    i = r.text
    S.check("lock-acq", "the content type is text/plain", (r.header("Content-Type") or "").startswith("text/plain"), r.headers)
    S.eq("lock-get", "GET returns '-' if the holder has no value", lock("GET", n).text, "-")
    S.eq("lock-get-index", "GET ?field=index returns the holder's index", lock("GET", n, {"field": "index"}).text, i)
    S.eq("lock-get-value", "GET ?field=value returns the holder's value", lock("GET", n, {"field": "value"}).text, "-")
    check_error("lock-get-field", "GET of a held lock with an unknown field returns 400, code 209", lock("GET", n, {"field": "bogus"}), 400, 209, "Get")
    r = lock("PUT", n, {"ttl": 60}, {"index": i})
    S.check("lock-renew-index", "PUT with an index renews the lock", r.status == 200 and r.body == b"", r)
    r = lock("DELETE", n, {"index": i})
    S.check("lock-del-index", "DELETE with an index returns 200 and an empty body", r.status == 200 and r.body == b"", r)
    r = lock("GET", n)
    S.check("lock-get-free", "GET of a released lock returns 200 and an empty body", r.status == 200 and r.body == b"", r)
    r = lock("GET", n, {"field": "bogus"})
    S.check("lock-get-free", "GET of a released lock ignores an unknown field", r.status == 200 and r.body == b"", r)
    r = lock("POST", n, {"ttl": 60}, {"value": "bar"})
    S.check("lock-acq-value", "POST with a value acquires the lock", acquired(r), r)
    j = r.text
    S.check("lock-index-grows", "the next acquisition has a higher index", acquired(r) and int(j) > int(i), (i, j))
    S.eq("lock-get-value", "GET returns the holder's value", lock("GET", n).text, "bar")
    r = lock("PUT", n, {"ttl": 60}, {"value": "bar"})
    S.check("lock-renew-value", "PUT with a value renews the lock", r.status == 200 and r.body == b"", r)
    r = lock("PUT", n, {"ttl": 60}, {"index": j, "value": "baz"})
    S.check("lock-renew-both", "PUT with an index and a value replaces the value", r.status == 200 and lock("GET", n).text == "baz", r)
    r = lock("DELETE", n, {"value": "baz"})
    S.check("lock-del-value", "DELETE with a value releases the lock", r.status == 200 and r.body == b"" and holder(n) == "", r)
    r = lock("POST", n, {"ttl": 60, "value": "q"}, {"value": "b"})
    S.eq("lock-params", "a parameter in the body overrides the query string", holder(n), "b")
    lock("DELETE", n, {"value": "b"})
    r = lock("POST", n, None, {"ttl": 60, "value": "all-in-body"})
    S.check("lock-params", "all parameters can be sent in the body", acquired(r), r)
    lock("DELETE", n, {"index": r.text})
    r = lock("POST", n, {"ttl": 60, "value": "all-in-query", "timeout": 2})
    S.check("lock-params", "all parameters can be sent in the query string", acquired(r), r)
    lock("DELETE", n, {"index": r.text})
    a, b = unique_name("team/a"), unique_name("team/a") + "/b"
    ra, rb = lock("POST", a, {"ttl": 60, "timeout": 0}), lock("POST", b, {"ttl": 60, "timeout": 0})
    S.check("lock-names", "a name and a name nested under it are separate locks", acquired(ra) and acquired(rb) and ra.text != rb.text, (ra, rb))
    S.check("lock-names", "each nested lock has its own index", lock("GET", a, {"field": "index"}).text == ra.text and lock("GET", b, {"field": "index"}).text == rb.text)
    lock("DELETE", a, {"index": ra.text})
    lock("DELETE", b, {"index": rb.text})
    r = request(BASE, "GET", "/v1/kv/?recurse&keys")
    if r.status == 200:
        S.check("lock-hidden", "locks do not appear in the KV store", RUN not in r.text, r.text[:200])


def test_lock_errors():
    n = unique_name("errors")
    check_error("lock-err-ttl", "POST without ttl returns 400, code 202", lock("POST", n), 400, 202, "Acquire")
    for bad in ("abc", "60s", "1.5", ""):
        check_error("lock-err-ttl", "POST with ttl=%r returns 400, code 202" % bad, lock("POST", n, {"ttl": bad}), 400, 202, "Acquire")
    check_error("lock-err-timeout", "POST with timeout=abc returns 400, code 205", lock("POST", n, {"ttl": 60, "timeout": "abc"}), 400, 205, "Acquire")
    check_error("lock-err-order", "timeout is validated before ttl", lock("POST", n, {"timeout": "abc"}), 400, 205, "Acquire")
    check_error("lock-err-ttl", "PUT without ttl returns 400, code 202", lock("PUT", n, None, {"index": 2}), 400, 202, "Renew")
    check_error("lock-err-missing", "PUT without an index or a value returns 400, code 207", lock("PUT", n, {"ttl": 60}), 400, 207, "Renew")
    check_error("lock-err-missing", "DELETE without an index or a value returns 400, code 207", lock("DELETE", n), 400, 207, "Release")
    check_error("lock-err-both", "DELETE with both an index and a value returns 400, code 208", lock("DELETE", n, {"index": 2, "value": "x"}), 400, 208, "Release")
    check_error("lock-err-unknown", "PUT on an unused name returns 404, code 100", lock("PUT", n, {"ttl": 60}, {"value": "x"}), 404, 100)
    check_error("lock-err-unknown", "DELETE on an unused name returns 404, code 100", lock("DELETE", n, {"value": "x"}), 404, 100)
    r = lock("POST", n, {"ttl": 60}, {"value": "me"})
    check_error("lock-err-unknown", "PUT with an unknown value returns 404, code 100", lock("PUT", n, {"ttl": 60}, {"value": "x"}), 404, 100, "Renew")
    check_error("lock-err-unknown", "DELETE with an unknown value returns 404, code 100", lock("DELETE", n, {"value": "x"}), 404, 100, "Release")
    check_error("lock-err-unknown", "PUT with an unknown index returns 404, code 100", lock("PUT", n, {"ttl": 60}, {"index": 999999999}), 404, 100)
    e = lock("DELETE", n, {"index": 999999999})
    check_error("lock-err-unknown", "DELETE with an unknown index returns 404, code 100", e, 404, 100)
    S.check("lock-err-form", "an error is JSON with a final newline and has an X-Etcd-Index header",
            (e.header("Content-Type") or "").startswith("application/json") and (e.header("X-Etcd-Index") or "x").isdigit() and e.body.endswith(b"\n"), (e.headers, e.body))
    S.eq("lock-err-form", "a failed DELETE does not release the lock", holder(n), "me")
    S.check("lock-err-method", "PATCH is rejected", lock("PATCH", n, {"ttl": 1}).status in (404, 405))
    lock("DELETE", n, {"index": r.text})
    r = lock("DELETE", n, None, {"value": "me"})
    S.check("lock-err-delbody", "DELETE ignores parameters in the body", r.status == 400, r)


def test_lock_timeouts():
    n = unique_name("nowait")
    r = lock("POST", n, {"ttl": 60}, {"value": "first", "timeout": 0})
    S.check("lock-nowait", "timeout=0 acquires a free lock", acquired(r), r)
    i = r.text
    r = lock("POST", n, {"ttl": 60}, {"value": "second", "timeout": 0})
    S.check("lock-nowait", "timeout=0 on a held lock returns 500 without waiting for the lock", r.status == 500, r)
    S.eq("lock-nowait", "the error for timeout=0 is 'failed to acquire lock'", r.text.strip(), "failed to acquire lock")
    r = lock("POST", n, {"ttl": 60}, {"value": "third", "timeout": 2})
    S.check("lock-timeout", "timeout=2 on a held lock returns 500 after 2 s", r.status == 500 and 1.9 <= r.seconds <= 3.5, r)
    S.eq("lock-timeout", "the error after a timeout is 'lock watch closed'", r.text.strip(), "lock watch closed")
    r = lock("POST", n, {"ttl": 60}, {"value": "first", "timeout": 0})
    S.check("lock-same-holder", "POST with the holder's value returns the same index without waiting", r.status == 200 and r.text == i, r)
    lock("DELETE", n, {"index": i})
    poll(lambda: holder(n) == "", 5)
    S.eq("lock-timeout", "failed requests leave no entries in the lock queue", holder(n), "")
    r = lock("POST", n, {"ttl": 60}, {"value": "fourth", "timeout": 2})
    S.check("lock-timeout", "timeout=2 acquires a free lock immediately", acquired(r) and r.seconds < 1, r)
    w = Background(lock, "POST", n, {"ttl": 60}, {"value": "fifth", "timeout": 10})
    wait_for_queue(n, 2)
    lock("DELETE", n, {"value": "fourth"})
    r2 = w.result(5)
    S.check("lock-timeout", "a waiter acquires a lock that is released before its timeout", acquired(r2), r2)
    w = Background(lock, "POST", n, {"ttl": 60}, {"value": "sixth", "timeout": -1})
    wait_for_queue(n, 2)
    time.sleep(1.2)
    S.check("lock-timeout", "a request with a negative timeout waits", not w.done)
    lock("DELETE", n, {"value": "fifth"})
    S.check("lock-timeout", "the waiter with a negative timeout acquires the released lock", acquired(w.result(5)))
    lock("DELETE", n, {"value": "sixth"})


def test_lock_fairness():
    n = unique_name("fair")
    r = lock("POST", n, {"ttl": 60}, {"value": "h"})
    ws = []
    for i in range(6):
        ws.append(Background(lock, "POST", n, {"ttl": 60}, {"value": "w%d" % i}))
        wait_for_queue(n, i + 2)
    S.check("lock-block", "waiters block while the lock is held", not any(w.done for w in ws))
    S.eq("lock-block", "GET returns the holder while waiters are queued", holder(n), "h")
    order, cur, idx = [], "h", [int(r.text)]
    for i in range(6):
        lock("DELETE", n, {"value": cur})
        if not poll(lambda: any(w.done and k not in order for k, w in enumerate(ws)), 5, 0.01):
            break
        time.sleep(0.2)
        got = [k for k, w in enumerate(ws) if w.done and k not in order]
        order += got
        if len(got) != 1:
            break
        cur = "w%d" % got[0]
        S.eq("lock-fair", "GET returns the new holder", holder(n), cur)
        idx.append(int(ws[got[0]].result(1).text or 0))
    S.eq("lock-fair", "waiters acquire the lock one at a time, in arrival order", order, list(range(6)))
    S.check("lock-fair", "indexes increase in arrival order", idx == sorted(set(idx)) and len(idx) == 7, idx)
    lock("DELETE", n, {"value": cur})
    # Each waiter without a value gets its own queue entry.
    n = unique_name("fair-anon")
    a = lock("POST", n, {"ttl": 60})
    b = Background(lock, "POST", n, {"ttl": 60})
    c = Background(lock, "POST", n, {"ttl": 60})
    wait_for_queue(n, 3)
    lock("DELETE", n, {"index": a.text})
    poll(lambda: b.done or c.done, 5)
    time.sleep(0.3)  # The other waiter must not return.
    S.check("lock-anon", "only one of two waiters without a value acquires the lock", b.done != c.done, (b.done, c.done))
    first, second = (b, c) if b.done else (c, b)
    lock("DELETE", n, {"index": first.result(1).text})
    r = second.result(5)
    S.check("lock-anon", "the second waiter without a value acquires the lock with its own index", acquired(r) and r.text != a.text, r)
    lock("DELETE", n, {"index": r.text})


def test_lock_duplicate_values():
    n = unique_name("same")
    lock("POST", n, {"ttl": 60}, {"value": "holder"})
    w1 = Background(lock, "POST", n, {"ttl": 60}, {"value": "twin"})
    wait_for_queue(n, 2)
    other = Background(lock, "POST", n, {"ttl": 60}, {"value": "behind"})
    wait_for_queue(n, 3)
    w2 = Background(lock, "POST", n, {"ttl": 60}, {"value": "twin"})
    time.sleep(0.3)
    S.check("lock-same", "all waiters block while the lock is held", not (w1.done or w2.done or other.done))
    r = lock("POST", n, {"ttl": 60}, {"value": "twin", "timeout": 0})
    S.check("lock-same", "timeout=0 with the value of a queued entry fails", r.status == 500, r)
    lock("DELETE", n, {"value": "holder"})
    r1, r2 = w1.result(5), w2.result(5)
    S.check("lock-same", "waiters with the same value get the same index", acquired(r1) and r1.text == r2.text, (r1, r2))
    S.check("lock-same", "waiters with the same value both return while their entry holds the lock", w1.done and w2.done and holder(n) == "twin", (w1.finished, w2.finished))
    S.check("lock-same", "a waiter with a duplicate value shares the earlier entry, ahead of other waiters", not other.done)
    lock("DELETE", n, {"value": "twin"})
    r = other.result(5)
    S.check("lock-same", "the waiter with a different value acquires the lock next", acquired(r) and int(r.text) > int(r1.text or 0), r)
    lock("DELETE", n, {"value": "behind"})


def test_lock_ttl():
    n = unique_name("ttl")
    t0 = time.monotonic()
    a = lock("POST", n, {"ttl": 2}, {"value": "a"})
    w = Background(lock, "POST", n, {"ttl": 3}, {"value": "b"})
    r = w.result(10)
    dt = (w.finished or 0) - t0
    S.check("lock-ttl", "the waiter acquires the lock within 2 s after the holder's TTL expires", acquired(r) and 1.95 <= dt <= 4.0, (dt, r))
    S.eq("lock-ttl", "GET returns the waiter as the new holder", holder(n), "b")
    check_error("lock-ttl", "renewing an expired entry returns 404", lock("PUT", n, {"ttl": 5}, {"index": a.text}), 404, 100)
    t1 = w.finished or time.monotonic()
    time.sleep(max(0, t1 + 2.5 - time.monotonic()))
    S.eq("lock-ttl", "the waiter's TTL starts when it acquires the lock", holder(n), "b")
    expired = poll(lambda: holder(n) == "", 4)
    S.check("lock-ttl", "the new holder's TTL of 3 s expires 3 to 5 s after the acquisition", expired and 2.9 <= time.monotonic() - t1 <= 5.2, time.monotonic() - t1)
    # A renewal keeps the lock and does not wake a waiter.
    n = unique_name("renew")
    a = lock("POST", n, {"ttl": 2}, {"value": "a"})
    w = Background(lock, "POST", n, {"ttl": 5}, {"value": "b"})
    for _ in range(5):
        time.sleep(1)
        r = lock("PUT", n, {"ttl": 2}, {"index": a.text})
        if r.status != 200:
            break
    S.check("lock-renew", "five renewals keep the lock beyond its initial TTL", r.status == 200, r)
    S.check("lock-renew", "a renewal does not pass the lock to the waiter", not w.done and holder(n) == "a", (w.done, holder(n)))
    r = w.result(6)
    S.check("lock-renew", "the waiter acquires the lock when renewals stop", acquired(r), r)
    lock("DELETE", n, {"value": "b"})


def test_lock_queue():
    """A waiter can wait longer than its TTL, and a waiter that leaves the queue does not pass the lock on."""
    n = unique_name("longwait")
    lock("POST", n, {"ttl": 30}, {"value": "a"})
    w = Background(lock, "POST", n, {"ttl": 1}, {"value": "b"})
    wait_for_queue(n, 2)
    time.sleep(4)
    S.check("lock-queue-ttl", "a waiter with ttl=1 is still queued after 4 s", not w.done)
    lock("DELETE", n, {"value": "a"})
    r = w.result(5)
    S.check("lock-queue-ttl", "a waiter acquires the lock after waiting longer than its TTL", acquired(r), r)
    S.check("lock-queue-ttl", "the lock expires within 3.5 s after a waiter with ttl=1 acquires it", poll(lambda: holder(n) == "", 3.5))
    n = unique_name("leaver")
    lock("POST", n, {"ttl": 30}, {"value": "a"})
    mid = Background(lock, "POST", n, {"ttl": 30}, {"value": "mid", "timeout": 1})
    poll(lambda: mid.done or len(queue(n)) == 2, 30)
    last = Background(lock, "POST", n, {"ttl": 30}, {"value": "last"})
    r = mid.result(5)
    S.eq("lock-waiter-timeout", "the waiter in the middle of the queue times out", r.status, 500)
    wait_for_queue(n, 2)
    time.sleep(0.7)
    S.check("lock-waiter-timeout", "a waiter's timeout does not pass the lock to the next waiter", not last.done and holder(n) == "a", holder(n))
    # A waiter that disconnects leaves the queue.
    disconnected = request(BASE, "POST", "/mod/v2/lock/%s?ttl=30" % n, form({"value": "gone"}), FORM, timeout=0.5)
    S.eq("lock-disconnect", "a waiter disconnects before it gets a response", disconnected.status, 0)
    tail = Background(lock, "POST", n, {"ttl": 30}, {"value": "tail"})
    wait_until("the disconnected waiter to leave the queue", lambda: queue(n) == ["a", "last", "tail"], 30)
    lock("DELETE", n, {"value": "a"})
    S.check("lock-waiter-timeout", "the lock passes to the waiter behind the one that timed out", acquired(last.result(5)))
    lock("DELETE", n, {"value": "last"})
    r = tail.result(5)
    S.check("lock-disconnect", "the lock skips the disconnected waiter", acquired(r) and holder(n) == "tail", (r, holder(n)))
    # Deleting and renewing queued entries.
    q = Background(lock, "POST", n, {"ttl": 30}, {"value": "queued"})
    wait_for_queue(n, 2)
    S.eq("lock-del-queued", "a queued entry can be deleted by value", lock("DELETE", n, {"value": "queued"}).status, 200)
    r = q.result(5)
    S.check("lock-del-queued", "the deleted entry's waiter gets an error, and the holder keeps the lock", r.status == 500 and holder(n) == "tail", r)
    q = Background(lock, "POST", n, {"ttl": 30}, {"value": "queued2"})
    wait_for_queue(n, 2)
    S.eq("lock-renew-queued", "a queued entry can be renewed", lock("PUT", n, {"ttl": 30}, {"value": "queued2"}).status, 200)
    time.sleep(0.3)
    S.check("lock-renew-queued", "a renewed entry stays in the queue", not q.done and holder(n) == "tail")
    lock("DELETE", n, {"value": "tail"})
    S.check("lock-renew-queued", "the renewed entry acquires the lock when it is released", acquired(q.result(5)))
    lock("DELETE", n, {"value": "queued2"})


def test_leader_election():
    n = unique_name("order_processing")
    check_error("leader-err", "PUT without a name returns 400, code 206", leader("PUT", n, {"ttl": 60}), 400, 206, "Set")
    check_error("leader-err", "DELETE without a name returns 400, code 206", leader("DELETE", n), 400, 206, "Delete")
    check_error("leader-err", "PUT without ttl returns 400, code 202", leader("PUT", n, None, {"name": "x"}), 400, 202)
    check_error("leader-get", "GET of an unused election returns 404, code 100", leader("GET", n), 404, 100)
    r = leader("PUT", n, {"ttl": 60}, {"name": "myserver1.foo.com"})
    S.check("leader-put", "PUT with a name elects the candidate and returns an index", acquired(r), r)
    i = r.text
    r = leader("GET", n)
    S.check("leader-get", "GET returns the leader's name", r.status == 200 and r.text == "myserver1.foo.com", r)
    S.eq("leader-lock", "the lock of the same name has the leader as its value", lock("GET", n).text, "myserver1.foo.com")
    S.eq("leader-lock", "the lock of the same name has the leader's index", lock("GET", n, {"field": "index"}).text, i)
    r = leader("PUT", n, {"ttl": 60}, {"name": "myserver1.foo.com"})
    S.check("leader-renew", "the leader's repeated PUT returns the same index without waiting", r.status == 200 and r.text == i, r)
    w2 = Background(leader, "PUT", n, {"ttl": 60}, {"name": "myserver2"})
    wait_for_queue(n, 2)
    w3 = Background(leader, "PUT", n, {"ttl": 60}, {"name": "myserver3"})
    wait_for_queue(n, 3)
    w2b = Background(leader, "PUT", n, {"ttl": 60}, {"name": "myserver2"})
    time.sleep(0.3)
    S.check("leader-block", "requests of other candidates block", not (w2.done or w3.done or w2b.done))
    r = leader("PUT", n, {"ttl": 60}, {"name": "myserver4", "timeout": 1})
    S.check("leader-timeout", "a candidate with a timeout gets 500 when it times out", r.status == 500 and 0.9 <= r.seconds <= 3, r)
    r = leader("DELETE", n, {"name": "myserver9"})
    check_error("leader-del", "DELETE of an unknown candidate returns 404", r, 404, 100)
    r = leader("DELETE", n, {"name": "myserver1.foo.com"})
    S.check("leader-del", "DELETE of the leader returns 200 and an empty body", r.status == 200 and r.body == b"", r)
    a, b = w2.result(5), w2b.result(5)
    S.check("leader-same", "both requests of the next candidate return the same index", acquired(a) and a.text == b.text, (a, b))
    S.check("leader-one", "only one candidate becomes leader", not w3.done and leader("GET", n).text == "myserver2")
    leader("DELETE", n, {"name": "myserver2"})
    S.check("leader-block", "the third candidate becomes leader next", acquired(w3.result(5)))
    leader("DELETE", n, {"name": "myserver3"})
    r = leader("GET", n)
    S.check("leader-get", "GET without a leader returns 200 and an empty body", r.status == 200 and r.body == b"", r)


def test_leader_ttl():
    n = unique_name("lead-ttl")
    leader("PUT", n, {"ttl": 2}, {"name": "one"})
    w = Background(leader, "PUT", n, {"ttl": 30}, {"name": "two"})
    for _ in range(3):
        time.sleep(1)
        t0 = time.monotonic()
        leader("PUT", n, {"ttl": 2}, {"name": "one"})
    S.check("leader-renew", "the leader's PUT renews its TTL", not w.done and leader("GET", n).text == "one", leader("GET", n))
    r = w.result(6)
    dt = (w.finished or 0) - t0
    S.check("leader-ttl", "the next candidate becomes leader 2 to 4 s after the last renewal", acquired(r) and 1.8 <= dt <= 4.0 and leader("GET", n).text == "two", (dt, r))
    leader("DELETE", n, {"name": "two"})


def test_dashboard():
    r = request(BASE, "GET", "/mod/dashboard")
    S.check("dashboard", "/mod/dashboard redirects to /mod/dashboard/", r.status in (301, 302, 307, 308) and (r.header("Location") or "").endswith("/mod/dashboard/"), r.headers)
    r = request(BASE, "GET", "/mod/dashboard/")
    html = r.text
    S.check("dashboard", "/mod/dashboard/ returns HTML", r.status == 200 and (r.header("Content-Type") or "").startswith("text/html") and "<html" in html.lower(), r)
    for p in ("browser", "stats", "no/such/view"):
        x = request(BASE, "GET", "/mod/dashboard/" + p)
        S.check("dashboard", "/mod/dashboard/%s returns the same page" % p, x.status == 200 and x.body == r.body, x)
    out = [u for u in re.findall(r"""(?:src|href)\s*=\s*["']([^"']+)""", html) if re.match(r"(https?:)?//", u)]
    S.check("dashboard-external", "the dashboard references no external URLs", not out, out)
    assets = [u for u in re.findall(r"""<(?:script|link)[^>]*?(?:src|href)\s*=\s*["']([^"']+)""", html) if not u.startswith("data:")]
    code = html
    for u in assets:
        a = request(BASE, "GET", urllib.parse.urljoin("/mod/dashboard/", u))
        S.check("dashboard-asset", "asset %s is served" % u, a.status == 200 and a.body, a.status)
        code += a.text
    S.eq("dashboard-asset", "a missing asset returns 404", request(BASE, "GET", "/mod/dashboard/static/no-such-file.js").status, 404)
    S.check("dashboard-api", "the dashboard uses the public API", "/v1/kv" in code and "/v1/status" in code)
    for word in ("Browser", "Stats", "Leader"):
        S.check("dashboard-views", "the dashboard contains the word %r" % word, word.lower() in code.lower())


def test_cors():
    base = (args.cors_base or BASE).rstrip("/")
    want = [x.strip() for x in args.cors.split(",")] if args.cors_base else []
    paths = ["/v1/kv/cors-%s" % RUN, "/mod/v2/lock/cors-%s?field=index" % RUN, "/v1/status/leader", "/mod/dashboard/"]

    def allowed_origin(r):
        return r.header("Access-Control-Allow-Origin")

    origin = "http://dash.example:4001"
    listed = [w for w in want if w != "*"]
    for p in paths:
        r = request(base, "GET", p, headers={"Origin": origin})
        n = request(base, "GET", p)
        if "*" in want:
            S.check("cors-any", "%s allows the origin '*', with and without an Origin header" % p, allowed_origin(r) == "*" and allowed_origin(n) == "*", (r.headers, n.headers))
            S.check("cors-any", "the response lists the allowed methods and headers", "PUT" in (r.header("Access-Control-Allow-Methods") or "") and "content-type" in (r.header("Access-Control-Allow-Headers") or "").lower(), r.headers)
        elif listed:
            S.check("cors-list", "%s sends no CORS header to an unlisted origin" % p, allowed_origin(r) is None and allowed_origin(n) is None, r.headers)
            for o in listed:
                x = request(base, "GET", p, headers={"Origin": o})
                S.check("cors-list", "%s allows the listed origin %s" % (p, o), allowed_origin(x) == o, x.headers)
            x = request(base, "GET", p, headers={"Origin": listed[0].upper()})
            S.check("cors-list", "origins are case-sensitive", allowed_origin(x) is None or listed[0].upper() == listed[0], x.headers)
        else:
            S.check("cors-off", "%s sends no CORS header without -cors" % p, allowed_origin(r) is None, r.headers)
    r = request(base, "OPTIONS", paths[0], headers={"Origin": (listed or [origin])[0], "Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "content-type"})
    S.check("cors-pre", "a preflight request returns 200 and an empty body", r.status == 200 and r.body == b"", r)
    if want:
        S.check("cors-pre", "the preflight response allows PUT and Content-Type", allowed_origin(r) in ("*", (listed or [None])[0]) and "PUT" in (r.header("Access-Control-Allow-Methods") or "")
                and "content-type" in (r.header("Access-Control-Allow-Headers") or "").lower(), r.headers)
        S.eq("cors-pre", "a preflight request does not write the key", request(base, "GET", paths[0]).status, 404)
        r = request(base, "GET", paths[0], headers={"Origin": (listed or [origin])[0]})
        S.check("cors-expose", "X-Consul-Index is exposed to cross-origin scripts", "x-consul-index" in (r.header("Access-Control-Expose-Headers") or "").lower(), r.headers)


S.parallel([(test_lock_basics,), (test_lock_errors,), (test_lock_timeouts,), (test_lock_fairness,), (test_lock_duplicate_values,), (test_lock_ttl,),
            (test_lock_queue,), (test_leader_election,), (test_leader_ttl,), (test_dashboard,), (test_cors,)])
S.finish()
