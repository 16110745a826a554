#!/usr/bin/env python3
"""Walkthrough of Consul's session, election and KV recipes.

    consul_recipes.py --base http://127.0.0.1:8500 [--only sessions|kv] [--fast] [-v]

The checks must also pass against Consul. The server must allow requests without a token and have no other writers.
--fast skips the test that waits for session TTLs (about 25 s). The last line of output is `N passed, M failed`.
The script writes keys under recipes/<run ID>/. It removes its keys, services and sessions afterwards.
"""
import argparse
import http.server
import json
import shutil
import subprocess
import sys
import threading
import time
import urllib.parse
import uuid
from pathlib import Path

from checks import TOKEN, Background, Suite, request, unb64

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "harness/python"))
from lictor_harness import poll  # noqa: E402

ap = argparse.ArgumentParser()
ap.add_argument("--base", required=True)
ap.add_argument("--only", choices=["sessions", "kv"])
ap.add_argument("--fast", action="store_true")
ap.add_argument("-v", action="store_true")
args = ap.parse_args()
BASE = args.base.rstrip("/")
RUN = uuid.uuid4().hex[:8]
P = "recipes/%s/" % RUN
S = Suite("consul-recipes", args.v)
UNKNOWN_SESSION = "4ca8e74b-6350-7587-addf-a18084928f3c"      # A well-formed ID of a session that does not exist.


def http_(method, path, body=None, timeout=60.0, headers=None):
    return request(BASE, method, path, body, headers, timeout)


def kv(method, key, body=None, q="", timeout=60.0):
    return http_(method, "/v1/kv/" + urllib.parse.quote(key, safe="/") + ("?" + q if q else ""), body, timeout)


def entry(key):
    r = kv("GET", key)
    j = r.json() if r.status == 200 else None
    return j[0] if j else None


def watch_until(key, q, index, ok):
    """Repeats a blocking query with the latest index until ok(response) is true.

    In Consul, a blocking query on a missing key can return early if another key was written in the meantime."""
    for _ in range(50):
        r = kv("GET", key, None, "%s&index=%d" % (q, index))
        if r.status == 0 or ok(r):
            return r
        index = r.index
    return r


def create_session(body):
    r = http_("PUT", "/v1/session/create", body if isinstance(body, str) else json.dumps(body))
    j = r.json()
    return (j or {}).get("ID") if r.status == 200 and isinstance(j, dict) else None


def destroy(sid):
    return http_("PUT", "/v1/session/destroy/%s" % sid)


def info(sid, q=""):
    return http_("GET", "/v1/session/info/%s%s" % (sid, "?" + q if q else ""))


def is_uuid(s):
    try:
        return isinstance(s, str) and len(s) == 36 and str(uuid.UUID(s)) == s
    except ValueError:
        return False


def register(sid, name, status=None, ttl="300s"):
    chk = {"TTL": ttl}
    if status:
        chk["Status"] = status
    return http_("PUT", "/v1/agent/service/register", json.dumps({"ID": sid, "Name": name, "Port": 8080, "Check": chk}))


def wait_for_check_status(service, state):
    """Waits until the service's check has the given status in the catalog, which can lag behind the agent."""
    def has_status():
        j = http_("GET", "/v1/health/checks/" + service).json() or []
        return any(c.get("Status") == state for c in j)
    return poll(has_status, 15)


# ----------------------------------------------------------------------------- sessions and leader election
SVC = "springDemo-" + RUN            # Includes the run ID, so that concurrent runs do not conflict.
SVC_ID = SVC + "-8080"
SESSION_WITH_TTL = '{\n    "Name": "test1",\n\t"LockDelay": "10s",\n    "Behavior": "release",\n    "TTL": "10s"\n}'
SESSION_WITH_CHECK = '{\n    "Name": "test1",\n\t"LockDelay": "100s",\n    "Behavior": "release",\n    "Checks": ["service:%s"]\n}' % SVC_ID
SESSION_WITH_TTL_AND_CHECK = '{\n    "Name": "test1",\n\t"LockDelay": "10s",\n    "Behavior": "release",\n    "TTL": "20s",\n    "Checks": ["service:%s"]\n}' % SVC_ID


def test_sessions():
    r = http_("PUT", "/v1/session/create", SESSION_WITH_TTL)
    S.eq("session-create-ttl", "creating a session with TTL and LockDelay returns 200", r.status, 200)
    j = r.json() or {}
    sid = j.get("ID")
    S.check("session-create-ttl", "the response contains only ID, a lowercase UUID", list(j) == ["ID"] and is_uuid(sid), j)
    r = info(sid)
    lst = r.json()
    S.check("session-info", "session info returns a list of one session", r.status == 200 and isinstance(lst, list) and len(lst) == 1, lst)
    s = lst[0]
    S.eq("session-info", "session info returns the Name", s.get("Name"), "test1")
    S.eq("session-info", "session info returns the ID", s.get("ID"), sid)
    S.eq("session-info", "session info returns LockDelay in nanoseconds", s.get("LockDelay"), 10_000_000_000)
    S.eq("session-info", "session info returns the Behavior", s.get("Behavior"), "release")
    S.eq("session-info", "session info returns the TTL unchanged", s.get("TTL"), "10s")
    S.check("session-info", "session info returns a node name", isinstance(s.get("Node"), str) and s.get("Node"), s)
    S.eq("session-info", "NodeChecks defaults to serfHealth", s.get("NodeChecks"), ["serfHealth"])
    S.check("session-info", "ModifyIndex equals CreateIndex in a new session", isinstance(s.get("CreateIndex"), int) and s.get("ModifyIndex") == s.get("CreateIndex"), s)
    S.check("session-info", "X-Consul-Index is at least the session's CreateIndex", r.index is not None and r.index >= s.get("CreateIndex"), r.headers)
    # List.
    r = http_("GET", "/v1/session/list")
    S.check("session-list", "the session list contains the new session", r.status == 200 and sid in [x["ID"] for x in r.json()], r.text[:200])
    # Renew.
    r = http_("PUT", "/v1/session/renew/" + sid)
    S.check("session-renew", "renew returns the session in a list", r.status == 200 and isinstance(r.json(), list) and r.json()[0]["ID"] == sid, r)
    r = http_("PUT", "/v1/session/renew/" + UNKNOWN_SESSION)
    S.eq("session-renew", "renewing an unknown session returns 404", r.status, 404)
    S.check("session-renew", "the renew error names the unknown session", UNKNOWN_SESSION in r.text, r.text)
    # Unknown session.
    r = info(UNKNOWN_SESSION)
    S.check("session-info", "info for an unknown session returns 200 and an empty list", r.status == 200 and r.json() == [], r)
    r = destroy(sid)
    S.check("session-destroy", "destroy returns true", r.status == 200 and r.text.strip() == "true", r)
    S.eq("session-destroy", "destroying a session again returns true", destroy(sid).text.strip(), "true")
    S.check("session-list", "the session list omits the destroyed session", sid not in [x["ID"] for x in http_("GET", "/v1/session/list").json()])
    # Defaults.
    sid3 = create_session({})
    d = info(sid3).json()[0]
    S.check("session-default", "session defaults are LockDelay 15s, Behavior release, no TTL and the serfHealth check",
            d["LockDelay"] == 1.5e10 and d["Behavior"] == "release" and d["TTL"] == "" and d["NodeChecks"] == ["serfHealth"], d)
    destroy(sid3)
    S.eq("session-badttl", "a TTL below 10s is rejected", http_("PUT", "/v1/session/create", '{"TTL":"9s"}').status, 500)
    S.eq("session-badttl", "a TTL above 86400s is rejected", http_("PUT", "/v1/session/create", '{"TTL":"86401s"}').status, 500)
    S.eq("session-badttl", "a TTL without a unit is rejected", http_("PUT", "/v1/session/create", '{"TTL":"15"}').status, 500)
    S.eq("session-badbody", "malformed JSON is rejected", http_("PUT", "/v1/session/create", "{").status, 400)
    S.eq("session-badbody", "an invalid LockDelay is rejected", http_("PUT", "/v1/session/create", '{"LockDelay":"abc"}').status, 400)
    r = http_("PUT", "/v1/session/create", '{"Behavior":"foo"}')
    S.check("session-badbody", "an invalid Behavior is rejected", r.status == 500 and "Behavior" in r.text, r)
    S.eq("session-badbody", "an unknown node is rejected", http_("PUT", "/v1/session/create", '{"Node":"no-such-node"}').status, 500)
    for val, want in ((15, 15_000_000_000), (1.5e10, 15_000_000_000), (0, 0), ("0s", 0)):
        x = create_session({"LockDelay": val})
        S.eq("session-lockdelay-forms", "LockDelay %r is accepted" % (val,), info(x).json()[0]["LockDelay"] if x else None, want)
        destroy(x)
    x = create_session('{"name":"lower","ttl":"15s","lockdelay":"3s","behavior":"delete"}')
    i = (info(x).json() or [{}])[0]
    S.check("session-fieldcase", "field names are case-insensitive", (i.get("Name"), i.get("TTL"), i.get("LockDelay"), i.get("Behavior")) == ("lower", "15s", 3_000_000_000, "delete"), i)
    destroy(x)
    x = create_session({"Name": "free", "Checks": [], "TTL": "10s"})
    i = (info(x).json() or [{}])[0]
    S.eq("session-nochecks", "an empty Checks list clears NodeChecks", i.get("NodeChecks"), [])
    j = http_("GET", "/v1/session/node/" + i.get("Node", "?")).json() or []
    S.check("session-node", "session/node/<node> lists the node's sessions", x in [y["ID"] for y in j], j)
    destroy(x)
    S.eq("session-node", "an unknown node has no sessions", http_("GET", "/v1/session/node/no-such-node").json(), [])
    x = create_session({"ID": UNKNOWN_SESSION, "Name": "own id"})
    S.check("session-explicit-id", "an ID in the create request is ignored", is_uuid(x) and x != UNKNOWN_SESSION, x)
    destroy(x)
    S.eq("session-method", "session info without an ID returns 400", http_("GET", "/v1/session/info/").status, 400)
    S.eq("session-method", "GET on session/create returns 405", http_("GET", "/v1/session/create").status, 405)


def test_session_blocking_queries():
    """Must run before the concurrent tests: Consul uses the index of the whole session table for info and list."""
    sid = create_session({"Name": "watched", "TTL": "60s"})
    idx = info(sid).index
    b = Background(info, sid, "index=%d&wait=20s" % idx)
    time.sleep(0.4)
    S.check("session-block", "a query on session info blocks while the session is unchanged", not b.done)
    destroy(sid)
    r = b.result(5)
    S.check("session-block", "the blocking query returns an empty list when the session is destroyed", r.status == 200 and r.json() == [] and r.seconds < 5, r)
    r = http_("GET", "/v1/session/list")
    b = Background(http_, "GET", "/v1/session/list?index=%d&wait=20s" % r.index)
    time.sleep(0.4)
    S.check("session-block", "a query on the session list blocks", not b.done)
    sid2 = create_session({"Name": "waker", "TTL": "10s"})
    r2 = b.result(5)
    S.check("session-block", "the blocking query on the list returns when a session is created", r2.status == 200 and r2.index > r.index and sid2 in [x["ID"] for x in r2.json()], r2)
    destroy(sid2)


def test_session_checks():
    r = http_("PUT", "/v1/session/create", SESSION_WITH_CHECK)
    S.eq("session-checks", "a session with an unregistered check is rejected", r.status, 500)
    S.check("session-checks", "the error names the unregistered check", ("service:" + SVC_ID) in r.text, r.text)
    r = register(SVC_ID, SVC)
    S.eq("session-register", "registering the service returns 200", r.status, 200)
    c = http_("GET", "/v1/agent/checks").json() or {}
    c = c.get("service:" + SVC_ID) or {}
    S.eq("session-agentchecks", "the service's check has the ID service:<ID>", c.get("CheckID"), "service:" + SVC_ID)
    S.eq("session-agentchecks", "a TTL check starts as critical", c.get("Status"), "critical")
    S.eq("session-agentchecks", "the check has the service's ServiceID", c.get("ServiceID"), SVC_ID)
    S.eq("session-agentchecks", "the check has the service's ServiceName", c.get("ServiceName"), SVC)
    wait_for_check_status(SVC, "critical")
    r = http_("PUT", "/v1/session/create", SESSION_WITH_CHECK)
    S.check("session-checks", "a session with a critical check is rejected", r.status == 500 and "critical" in r.text, r)
    r = http_("PUT", "/v1/agent/check/pass/service:" + SVC_ID)
    S.eq("session-checkpass", "marking the check as passing returns 200", r.status, 200)
    S.check("session-checkpass", "the catalog shows the check as passing", wait_for_check_status(SVC, "passing"))
    sb, sc = create_session(SESSION_WITH_CHECK), create_session(SESSION_WITH_TTL_AND_CHECK)
    S.check("session-checks", "sessions with a passing check are created, with and without a TTL", is_uuid(sb) and is_uuid(sc), (sb, sc))
    i = info(sb).json()[0]
    S.eq("session-checks", "LockDelay 100s is returned unchanged", i.get("LockDelay"), 100_000_000_000)
    S.eq("session-checks", "a session created without a TTL has an empty TTL", i.get("TTL"), "")
    S.check("session-checks", "Checks contains the service check, and NodeChecks keeps its default serfHealth",
            i.get("Checks") == ["service:" + SVC_ID] and i.get("NodeChecks") == ["serfHealth"], i)
    i = info(sc).json()[0]
    S.check("session-checks", "a session can have both a TTL and a check", i.get("TTL") == "20s" and "service:" + SVC_ID in json.dumps(i), i)
    # Filter expressions.
    for sid, name in (("springDemo", "springDemo"),):
        register(sid, name, "passing")
    q = urllib.parse.urlencode({"filter": "ServiceID == springDemo"})
    r = http_("GET", "/v1/agent/checks?" + q)
    j = r.json()
    S.check("session-filter", "the filter ServiceID == springDemo selects only that service's check",
            r.status == 200 and isinstance(j, dict) and list(j) == ["service:springDemo"], r)
    r = http_("GET", "/v1/agent/checks?" + urllib.parse.urlencode({"filter": 'ServiceName == "%s" and Status == passing' % SVC}))
    S.check("session-filter", "a filter supports quoted values and the and operator", r.status == 200 and list(r.json()) == ["service:" + SVC_ID], r)
    r = http_("GET", "/v1/agent/checks?" + urllib.parse.urlencode({"filter": "ServiceID == nobody-here"}))
    S.check("session-filter", "an unquoted filter value with a hyphen is rejected", r.status in (400, 500), r)
    r = http_("GET", "/v1/agent/checks?" + urllib.parse.urlencode({"filter": 'ServiceID == "%s"' % SVC_ID}))
    S.check("session-filter", "a quoted filter value with a hyphen is accepted", r.status == 200 and list(r.json()) == ["service:" + SVC_ID], r)
    r = http_("GET", "/v1/agent/checks?" + urllib.parse.urlencode({"filter": 'ServiceName matches "^%s$" and not (Status == critical)' % SVC}))
    S.check("session-filter", "a filter supports matches, not and parentheses", r.status == 200 and list(r.json()) == ["service:" + SVC_ID], r)
    r = http_("GET", "/v1/agent/checks?" + urllib.parse.urlencode({"filter": "Nope == x"}))
    S.check("session-filter", "a filter with an unknown field is rejected", r.status in (400, 500), r)
    r = http_("POST", "/v1/agent/checks", "filter=ServiceID+%3D%3D+springDemo")
    S.check("session-filter", "a filter sent by POST (curl without --get) returns 405 with an Allow header", r.status == 405 and "GET" in (r.header("Allow") or ""), r)
    r = http_("GET", "/v1/agent/checks?" + urllib.parse.urlencode({"filter": "ServiceID == nobody"}))
    S.check("session-filter", "a filter without matches returns an empty object", r.status == 200 and r.json() == {}, r)
    r = http_("GET", "/v1/agent/checks?" + urllib.parse.urlencode({"filter": "ServiceID =="}))
    S.check("session-filter", "a malformed filter is rejected", r.status in (400, 500), r)
    if shutil.which("curl"):
        out = subprocess.run(["curl", "-s", "--get", BASE + "/v1/agent/checks", "--data-urlencode", "filter=ServiceID == springDemo",
                              "-H", "X-Consul-Token: " + TOKEN],
                             capture_output=True, text=True, timeout=20).stdout
        S.check("session-filter", "a filter sent with curl --get --data-urlencode selects the check", list(json.loads(out or "{}")) == ["service:springDemo"], out[:200])
    http_("PUT", "/v1/agent/service/deregister/springDemo")
    # A critical check invalidates the session, which releases the lock and starts the lock-delay.
    key = P + "springlock"
    S.eq("session-critical", "the session with a check acquires a lock", kv("PUT", key, "me", "acquire=" + sb).text.strip(), "true")
    e = kv("GET", key)
    b = Background(kv, "GET", key, None, "index=%d&wait=30s" % e.index)
    r = http_("PUT", "/v1/agent/check/fail/service:" + SVC_ID)
    S.eq("session-critical", "marking the check as critical returns 200", r.status, 200)
    r = b.result(20)
    S.check("session-critical", "the blocking query on the lock returns the value without a Session",
            r.status == 200 and "Session" not in r.json()[0] and unb64(r.json()[0]["Value"]) == b"me", r)
    S.check("session-critical", "both sessions are invalidated", poll(lambda: info(sb).json() == [] and info(sc).json() == [], 5))
    other = create_session({"Name": "other", "TTL": "30s"})
    S.eq("session-lockdelay", "another session cannot acquire the lock during the lock-delay", kv("PUT", key, "other", "acquire=" + other).text.strip(), "false")
    e = entry(key)
    S.check("session-lockdelay", "a failed acquire does not change the key", unb64(e["Value"]) == b"me" and "Session" not in e, e)
    S.eq("session-lockdelay", "the lock-delay does not affect a plain write", kv("PUT", key, "plain").text.strip(), "true")
    destroy(other)
    # Deregistering the service also invalidates the session.
    http_("PUT", "/v1/agent/check/pass/service:" + SVC_ID)
    wait_for_check_status(SVC, "passing")
    sd = create_session(SESSION_WITH_CHECK)
    S.check("session-dereg", "a session can be created after the check passes again", is_uuid(sd), sd)
    S.eq("session-dereg", "deregistering the service returns 200", http_("PUT", "/v1/agent/service/deregister/" + SVC_ID).status, 200)
    S.check("session-dereg", "deregistering the service invalidates the session", poll(lambda: info(sd).json() == [], 10))
    S.check("session-dereg", "deregistering the service removes its check from the agent", ("service:" + SVC_ID) not in (http_("GET", "/v1/agent/checks").json() or {}))


def test_session_locks():
    key = P + "test2"
    s1 = create_session({"Name": "one", "TTL": "60s", "LockDelay": "0s"})
    s2 = create_session({"Name": "two", "TTL": "60s", "LockDelay": "0s"})
    S.eq("session-acquire", "LockDelay 0s is returned as 0", info(s1).json()[0]["LockDelay"], 0)
    r = kv("PUT", key, '{"a":"b"}', "acquire=" + s1)
    S.check("session-acquire", "acquiring a new key returns true", r.status == 200 and r.text.strip() == "true", r)
    e = entry(key)
    S.check("session-acquire", "the acquired key has the Session, LockIndex 1 and the request body as its value", e["Session"] == s1 and e["LockIndex"] == 1 and unb64(e["Value"]) == b'{"a":"b"}', e)
    S.eq("session-acquire", "acquiring a held lock with another session returns false", kv("PUT", key, "x", "acquire=" + s2).text.strip(), "false")
    S.check("session-acquire", "a failed acquire does not change the key", entry(key) == e, entry(key))
    r = kv("PUT", key, "x", "acquire=" + UNKNOWN_SESSION)
    S.check("session-acquire", "acquiring with an unknown session returns 500 and 'invalid session'", r.status == 500 and "invalid session" in r.text.lower(), r)
    r = kv("PUT", key, "y", "acquire=not-a-uuid")
    S.check("session-acquire", "acquiring with a malformed session ID is rejected", r.status >= 400, r)
    # Discover the leader.
    r = kv("GET", key)
    e = r.json()[0]
    S.eq("session-discover", "a locked key has the expected fields", sorted(e), ["CreateIndex", "Flags", "Key", "LockIndex", "ModifyIndex", "Session", "Value"])
    i = info(e["Session"]).json()
    S.check("session-discover", "the session of a locked key identifies a node", len(i) == 1 and i[0]["ID"] == s1 and i[0]["Node"], i)
    # Watch the lock with a blocking query.
    b = Background(kv, "GET", key, None, "wait=30s&index=%d" % r.index)
    time.sleep(0.4)
    S.check("session-watch", "a query with ?wait=30s&index=N blocks", not b.done)
    kv("PUT", key, "leave", "release=" + s1)
    w = b.result(5)
    S.check("session-watch", "a release wakes the blocking query with a higher index and no Session", w.status == 200 and "Session" not in w.json()[0] and w.index > r.index, w)
    t = kv("GET", key, None, "wait=1s&index=%d" % w.index)
    S.check("session-watch", "without a change, the query returns the same index after the wait time plus jitter", t.status == 200 and t.index == w.index and 0.95 <= t.seconds <= 1.6, t)
    t = kv("GET", key, None, "wait=1s&index=%d" % (w.index + 1000000))
    S.check("session-watch", "a query with a future index blocks, then returns the current index", t.status == 200 and t.index < w.index + 1000000 and t.seconds >= 0.9, t)
    m = P + "not-there"
    r = kv("GET", m)
    S.check("session-watch", "a missing key returns 404 with X-Consul-Index", r.status == 404 and r.index and r.body == b"", r)
    b = Background(watch_until, m, "wait=20s", r.index, lambda x: x.status == 200)
    time.sleep(0.4)
    kv("PUT", m, "now")
    w = b.result(5)
    S.check("session-watch", "a blocking query on a missing key returns when the key is created", w.status == 200 and unb64(w.json()[0]["Value"]) == b"now", w)
    b = Background(kv, "GET", m, None, "wait=20s&index=%d" % w.index)
    time.sleep(0.3)
    kv("DELETE", m)
    w2 = b.result(5)
    S.check("session-watch", "a blocking query returns 404 with a higher index when the key is deleted", w2.status == 404 and w2.index > w.index, w2)
    # Acquire the lock after the release.
    S.eq("session-acquire", "a second session acquires the lock after the release", kv("PUT", key, "two", "acquire=" + s2).text.strip(), "true")
    S.eq("session-acquire", "LockIndex counts acquisitions", entry(key)["LockIndex"], 2)
    S.eq("session-acquire", "a release by a session that does not hold the lock returns false", kv("PUT", key, "n", "release=" + s1).text.strip(), "false")
    destroy(s2)
    e = entry(key)
    S.check("session-acquire", "destroying the session releases the lock and keeps the value", "Session" not in e and unb64(e["Value"]) == b"two" and e["LockIndex"] == 2, e)
    # Behavior=delete.
    s3 = create_session({"Name": "three", "Behavior": "delete", "TTL": "60s"})
    kv("PUT", key + "-eph", "v", "acquire=" + s3)
    destroy(s3)
    S.eq("session-behavior", "destroying a session with Behavior=delete deletes its key", kv("GET", key + "-eph").status, 404)
    destroy(s1)


class Health(http.server.BaseHTTPRequestHandler):
    """Simulates the /actuator/health endpoint of a Spring application."""
    up = True

    def do_GET(self):
        self.send_response(200 if Health.up else 503)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"ok")

    def log_message(self, *a):
        pass


def test_spring_application():
    """Follows a Spring Cloud Consul application: it registers with an HTTP check, discovers services, watches its configuration and deregisters."""
    srv = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Health)
    threading.Thread(target=srv.serve_forever, daemon=True).start()
    port = srv.server_address[1]
    name = "springApp-" + RUN
    sid = "%s-%d" % (name, port)
    body = {"ID": sid, "Name": name, "Tags": ["demo"], "Address": "127.0.0.1", "Meta": {"secure": "false"}, "Port": port,
            "Check": {"Interval": "1s", "Timeout": "1s", "HTTP": "http://127.0.0.1:%d/actuator/health" % port, "Header": {}}}
    S.eq("session-spring", "registering a service with an HTTP check returns 200", http_("PUT", "/v1/agent/service/register", json.dumps(body)).status, 200)
    S.check("session-httpcheck", "the HTTP check becomes passing", wait_for_check_status(name, "passing"))
    j = http_("GET", "/v1/agent/services").json() or {}
    S.check("session-spring", "agent/services returns the service's fields under its ID", j.get(sid, {}).get("Service") == name and j[sid]["Port"] == port and j[sid]["Tags"] == ["demo"] and j[sid]["Meta"] == {"secure": "false"}, j.get(sid))
    r = http_("GET", "/v1/catalog/services")
    S.check("session-spring", "catalog/services maps the name to its tags and returns an index", (r.json() or {}).get(name) == ["demo"] and r.index, r)
    r = http_("GET", "/v1/health/service/%s?passing=true" % name)
    j = r.json() or []
    S.check("session-spring", "health/service?passing returns Node, Service and Checks", len(j) == 1 and sorted(j[0])[:3] == ["Checks", "Node", "Service"] and j[0]["Service"]["ID"] == sid, j)
    lock = P + "springapp/leader"
    s = create_session({"Name": "app", "LockDelay": "1s", "Checks": ["service:" + sid]})
    S.eq("session-spring", "a session bound to the HTTP check acquires a lock", kv("PUT", lock, "app", "acquire=%s" % s).text.strip(), "true")
    w = Background(http_, "GET", "/v1/health/service/%s?passing=true&index=%d&wait=30s" % (name, http_("GET", "/v1/health/service/%s?passing=true" % name).index))
    k = kv("GET", lock)
    wk = Background(kv, "GET", lock, None, "index=%d&wait=30s" % k.index)
    Health.up = False
    S.check("session-httpcheck", "the HTTP check becomes critical when the application fails", wait_for_check_status(name, "critical"))
    r = wk.result(10)
    S.check("session-httpcheck", "the critical check invalidates the session and releases its lock", r.status == 200 and "Session" not in r.json()[0] and info(s).json() == [], r)
    r = w.result(10)
    S.check("session-spring", "the blocking query on passing instances returns, and the instance is no longer listed", r.status == 200 and (r.json() == [] or http_("GET", "/v1/health/service/%s?passing=true" % name).json() == []), r)
    Health.up = True
    S.check("session-httpcheck", "the HTTP check passes again when the application recovers", wait_for_check_status(name, "passing"))
    # The application reads and watches the prefix config/<app>,<profile>/.
    pre = P + "config/%s,default/" % name
    r = kv("GET", pre, None, "recurse")
    S.check("session-spring", "an empty configuration prefix returns 404 with an index", r.status == 404 and r.index, r)
    wk = Background(watch_until, pre, "recurse&wait=30s", r.index, lambda x: x.status == 200)
    time.sleep(0.3)
    kv("PUT", pre + "greeting", "hello")
    r = wk.result(5)
    S.check("session-spring", "the blocking query on the configuration prefix returns the new key", r.status == 200 and unb64(r.json()[0]["Value"]) == b"hello", r)
    # TTL checks.
    n2 = "ttlApp-" + RUN
    register(n2, n2, "passing", "2s")
    S.check("session-ttlcheck", "a TTL check becomes critical without updates", wait_for_check_status(n2, "passing") and wait_for_check_status(n2, "critical"))
    http_("PUT", "/v1/agent/check/warn/service:%s?note=slow" % n2)
    c = (http_("GET", "/v1/agent/checks").json() or {}).get("service:" + n2) or {}
    S.check("session-ttlcheck", "check/warn sets the status and stores the note as output", c.get("Status") == "warning" and c.get("Output") == "slow", c)
    r = http_("PUT", "/v1/agent/check/update/service:" + n2, json.dumps({"Status": "passing", "Output": "fine"}))
    c = (http_("GET", "/v1/agent/checks").json() or {}).get("service:" + n2) or {}
    S.check("session-ttlcheck", "check/update sets the status and the output", r.status == 200 and c.get("Status") == "passing" and c.get("Output") == "fine", c)
    S.check("session-ttlcheck", "updating an unknown check is rejected", http_("PUT", "/v1/agent/check/pass/service:nobody-%s" % RUN).status in (404, 500))
    for x in (sid, n2):
        http_("PUT", "/v1/agent/service/deregister/" + x)
    S.check("session-spring", "the catalog omits the service after deregistration", poll(lambda: name not in (http_("GET", "/v1/catalog/services").json() or {}), 10))
    srv.shutdown()


class Candidate:
    """A candidate in Consul's leader election recipe."""

    def __init__(self, name, key, ttl="10s", delay="2s"):
        self.name, self.key, self.ttl, self.delay = name, key, ttl, delay
        self.sid = None
        self.log = []

    def retrieve(self):
        r = kv("GET", self.key)
        e = r.json()[0] if r.status == 200 else None
        return e, r.index

    def step(self):
        """Reads the key, then acquires the lock or renews the session if possible. Returns the outcome."""
        e, self.index = self.retrieve()
        sess = (e or {}).get("Session")
        val = unb64(e["Value"]).decode() if e and e["Value"] else None
        if sess is None:
            if self.sid is None or info(self.sid).json() == []:
                self.sid = create_session({"Name": self.name, "TTL": self.ttl, "LockDelay": self.delay, "Behavior": "release"})
            ok = kv("PUT", self.key, self.name, "acquire=" + self.sid).text.strip() == "true"
            if not ok:
                return "acquire failed"
            return "same leader" if val == self.name else "new leader"
        if val != self.name:
            return "watch"
        self.sid = sess                                     # The key holds our name: adopt its session and renew it.
        return "same leader" if http_("PUT", "/v1/session/renew/" + sess).status == 200 else "renew failed"

    def watch(self, wait):
        r = kv("GET", self.key, None, "wait=%s&index=%d" % (wait, self.index))
        self.index = r.index
        return r


def test_leader_election():
    key = P + "program/leader"
    a, b = Candidate("A", key), Candidate("B", key)
    S.eq("session-elect", "the first candidate becomes leader when the key is missing", a.step(), "new leader")
    S.eq("session-elect", "the second candidate finds the lock held and watches it", b.step(), "watch")
    S.eq("session-elect", "the leader's next attempt renews its session", a.step(), "same leader")
    sid_a = a.sid
    a2 = Candidate("A", key)                                 # A restarts and loses its session ID.
    S.eq("session-elect", "a restarted leader finds its own name in the key and renews the session", a2.step(), "same leader")
    S.eq("session-elect", "the restarted leader reuses its previous session", a2.sid, sid_a)
    # Watch with a wait time shorter than the TTL.
    b.index = b.retrieve()[1]
    r = b.watch("1s")
    S.check("session-elect", "a watch that times out still shows the lock as held", r.status == 200 and "Session" in r.json()[0], r)
    # The leader fails: destroying its session starts the lock-delay.
    bg = Background(b.watch, "30s")
    time.sleep(0.3)
    t0 = time.monotonic()
    destroy(sid_a)
    r = bg.result(5)
    S.check("session-elect", "the watch returns without a Session when the leader's session is destroyed", r.status == 200 and "Session" not in r.json()[0], r)
    first = b.step()
    S.eq("session-elect", "the follower cannot acquire the lock during the lock-delay", first, "acquire failed")
    out = poll(lambda: (lambda o: o if o != "acquire failed" else None)(b.step()), 8, 0.1)
    dt = time.monotonic() - t0
    S.eq("session-elect", "the follower becomes leader after the lock-delay", out, "new leader")
    S.check("session-elect", "the leader changes soon after the 2s lock-delay, and not before", 1.9 <= dt <= 4.0, dt)
    S.eq("session-elect", "the previous leader rejoins as a follower", a2.step(), "watch")
    e = entry(key)
    S.check("session-elect", "the key has the new leader's name and session, and LockIndex 2", unb64(e["Value"]) == b"B" and e["Session"] == b.sid and e["LockIndex"] == 2, e)
    # The leader steps down: an explicit release has no lock-delay.
    kv("PUT", key, "B", "release=" + b.sid)
    S.eq("session-elect", "after a release, the previous leader reacquires the lock immediately", b.step(), "same leader")
    kv("PUT", key, "B", "release=" + b.sid)
    a3 = Candidate("A", key)
    S.eq("session-elect", "after a release, another candidate acquires the lock immediately", a3.step(), "new leader")
    for c in (a3, b):
        if c.sid:
            destroy(c.sid)


def test_session_ttl():
    """A session expires no earlier than its TTL, unless it is renewed."""
    k1, k2, k3 = P + "ttl/release", P + "ttl/delete", P + "ttl/renewed"
    t0 = time.monotonic()
    s1 = create_session({"Name": "quiet", "TTL": "10s", "LockDelay": "1s", "Behavior": "release"})
    s2 = create_session({"Name": "quiet", "TTL": "10s", "LockDelay": "1s", "Behavior": "delete"})
    s3 = create_session({"Name": "busy", "TTL": "10s", "LockDelay": "1s"})
    for k, s in ((k1, s1), (k2, s2), (k3, s3)):
        kv("PUT", k, "v", "acquire=" + s)
    i1 = kv("GET", k1).index
    w = Background(kv, "GET", k1, None, "index=%d&wait=60s" % i1)
    deleted_after = None
    end = t0 + 45
    nxt = t0 + 5
    while time.monotonic() < end:
        time.sleep(0.25)
        if time.monotonic() >= nxt:
            http_("PUT", "/v1/session/renew/" + s3)
            nxt += 5
        if deleted_after is None and kv("GET", k2).status == 404:
            deleted_after = time.monotonic() - t0
        if w.done and deleted_after is not None and time.monotonic() > t0 + 24:
            break
    r = w.result(0.1)
    t1 = (w.finished or time.monotonic()) - t0
    S.check("session-ttl", "an unrenewed session expires after 1 to 2 times its TTL and wakes the blocking query", 9.9 <= t1 <= 21.5 and r.status == 200 and "Session" not in r.json()[0], (t1, r))
    S.check("session-ttl", "with Behavior=delete, the key is deleted after 1 to 2 times the TTL", deleted_after is not None and 9.9 <= deleted_after <= 21.5, deleted_after)
    S.check("session-ttl", "session info omits expired sessions", info(s1).json() == [] and info(s2).json() == [])
    S.check("session-ttl", "a renewed session outlives twice its TTL and keeps its lock", info(s3).json() != [] and entry(k3)["Session"] == s3)
    S.eq("session-ttl", "renewing an expired session returns 404", http_("PUT", "/v1/session/renew/" + s1).status, 404)
    destroy(s3)


# ----------------------------------------------------------------------------- KV store
def test_kv_wire_format():
    key = P + "some/path/to/somewhere"
    r = kv("PUT", key, "test")
    S.check("kv-put", "PUT returns true", r.status == 200 and r.text.strip() == "true", r)
    r = kv("GET", key)
    j = r.json()
    S.check("kv-wire", "GET returns a list of one object", r.status == 200 and isinstance(j, list) and len(j) == 1, j)
    e = j[0]
    S.eq("kv-wire", "an unlocked key has the expected fields, without Session", sorted(e), ["CreateIndex", "Flags", "Key", "LockIndex", "ModifyIndex", "Value"])
    S.eq("kv-wire", "Key has no leading slash", e["Key"], key)
    S.eq("kv-wire", "Value is encoded as base64", e["Value"], "dGVzdA==")
    S.check("kv-wire", "a new key has CreateIndex == ModifyIndex, LockIndex 0 and Flags 0",
            e["CreateIndex"] == e["ModifyIndex"] > 0 and e["LockIndex"] == 0 and e["Flags"] == 0, e)
    S.check("kv-wire", "the content type is application/json", (r.header("Content-Type") or "").startswith("application/json"), r.headers)
    S.check("kv-wire", "the response has the X-Consul-Index, KnownLeader and LastContact headers",
            r.index == e["ModifyIndex"] and r.header("X-Consul-KnownLeader") == "true" and r.header("X-Consul-LastContact") == "0", r.headers)
    kv("PUT", key, "test2")
    e2 = entry(key)
    S.check("kv-wire", "an update raises ModifyIndex and keeps CreateIndex", e2["ModifyIndex"] > e["ModifyIndex"] and e2["CreateIndex"] == e["CreateIndex"], e2)
    kv("PUT", key, "test2")
    S.eq("kv-wire", "writing the same value again does not change ModifyIndex", entry(key)["ModifyIndex"], e2["ModifyIndex"])
    allbytes = bytes(range(256))
    kv("PUT", key, allbytes)
    S.check("kv-wire", "a value can contain every byte", unb64(entry(key)["Value"]) == allbytes and kv("GET", key, None, "raw").body == allbytes)
    kv("PUT", key, b"")
    S.check("kv-wire", "an empty value is returned as null", entry(key)["Value"] is None)
    for odd in ("trailing/", "with space", "uml\u00e4ut/\u4e2d\u6587", "per%cent", "plus+plus", ".hidden", "q?mark", "hash#key"):
        k = P + "odd/" + odd
        # Percent-encode the key, except for its slashes.
        path = "/v1/kv/" + urllib.parse.quote(k, safe="/")
        ok = http_("PUT", path, odd).text.strip() == "true"
        g = http_("GET", path)
        S.check("kv-keys", "the key %r can be written and read" % odd, ok and g.status == 200 and g.json()[0]["Key"] == k and unb64(g.json()[0]["Value"]) == odd.encode(), g)
    r = http_("PUT", "/v1/kv/" + P + "a//b", "x")
    S.check("kv-keys", "a path with a double slash redirects to the canonical path", r.status in (301, 307, 308) and (r.header("Location") or "").endswith("/v1/kv/" + P + "a/b"), r)
    r = http_("GET", "/v1/kv/" + P + "x/../odd/.hidden")
    S.check("kv-keys", "a path with a .. segment redirects to the canonical path", r.status in (301, 307, 308) and (r.header("Location") or "").endswith("/v1/kv/" + P + "odd/.hidden"), r)
    S.eq("kv-put", "PUT without a key returns 400", http_("PUT", "/v1/kv/", "x").status, 400)
    r = kv("PUT", P + "noblock", "v", "index=99999999&wait=20s")
    S.check("kv-put-noblock", "PUT does not block on the index parameter", r.status == 200 and r.text.strip() == "true" and r.seconds < 5, r)
    S.eq("kv-put-cons", "PUT accepts ?stale", kv("PUT", P + "noblock", "v2", "stale").text.strip(), "true")
    r = kv("DELETE", P + "noblock", None, "index=99999999&wait=20s")
    S.check("kv-put-noblock", "DELETE does not block on the index parameter", r.text.strip() == "true" and r.seconds < 5, r)
    S.eq("kv-put", "a value of 512 KiB is accepted", kv("PUT", P + "big", b"x" * 524288).text.strip(), "true")
    r = kv("PUT", P + "big", b"x" * 524289)
    S.eq("kv-put", "a value one byte over 512 KiB returns 413", r.status, 413)
    S.eq("kv-put", "POST returns 405", http_("POST", "/v1/kv/" + key, "x").status, 405)


def test_kv_flags_and_cas():
    key = P + "fc"
    big = 2 ** 64 - 1
    S.eq("kv-flags", "PUT with flags returns true", kv("PUT", key, "v", "flags=%d" % big).text.strip(), "true")
    S.check("kv-flags", "flags hold the largest unsigned 64-bit integer", ('"Flags":%d' % big) in kv("GET", key).text.replace(" ", ""), kv("GET", key).text)
    kv("PUT", key, "w")
    S.eq("kv-flags", "PUT without flags resets them to 0", entry(key)["Flags"], 0)
    for bad in ("-1", "abc", str(2 ** 64), "1.5"):
        S.check("kv-flags", "flags=%s is rejected (Consul returns 500)" % bad, kv("PUT", key, "never", "flags=" + bad).status in (400, 500))
    S.eq("kv-flags", "a rejected PUT does not change the value", kv("GET", key, None, "raw").body, b"w")
    # Check-and-set.
    k = P + "cas"
    S.eq("kv-cas", "cas=0 creates a missing key", kv("PUT", k, "1", "cas=0").text.strip(), "true")
    S.eq("kv-cas", "cas=0 returns false for an existing key", kv("PUT", k, "2", "cas=0").text.strip(), "false")
    m = entry(k)["ModifyIndex"]
    S.eq("kv-cas", "cas with the current ModifyIndex returns true", kv("PUT", k, "3", "cas=%d" % m).text.strip(), "true")
    S.eq("kv-cas", "cas with a stale index returns false", kv("PUT", k, "4", "cas=%d" % m).text.strip(), "false")
    S.eq("kv-cas", "the key has the value of the successful CAS", unb64(entry(k)["Value"]), b"3")
    S.eq("kv-cas", "a failed CAS has status 200", kv("PUT", k, "4", "cas=1").status, 200)
    S.eq("kv-cas", "cas with a non-zero index returns false for a missing key", kv("PUT", k + "-none", "4", "cas=5").text.strip(), "false")
    S.check("kv-cas", "cas=abc is rejected (Consul returns 500)", kv("PUT", k, "4", "cas=abc").status in (400, 500))
    # Concurrent CAS writes.
    m = entry(k)["ModifyIndex"]
    bgs = [Background(kv, "PUT", k, "w%d" % i, "cas=%d" % m) for i in range(20)]
    wins = sum(1 for b in bgs if b.result(20).text.strip() == "true")
    S.eq("kv-cas", "exactly one of 20 concurrent CAS writes with the same index succeeds", wins, 1)
    # DELETE with cas.
    S.eq("kv-delcas", "DELETE with a stale cas index returns false", kv("DELETE", k, None, "cas=1").text.strip(), "false")
    S.check("kv-delcas", "DELETE with cas=0 does not delete an existing key", kv("DELETE", k, None, "cas=0").text.strip() == "false" and entry(k) is not None)
    S.eq("kv-delcas", "DELETE with the current ModifyIndex returns true", kv("DELETE", k, None, "cas=%d" % entry(k)["ModifyIndex"]).text.strip(), "true")
    S.eq("kv-delcas", "the deleted key returns 404", kv("GET", k).status, 404)
    S.check("kv-delcas", "DELETE with cas=abc is rejected (Consul returns 500)", kv("DELETE", k, None, "cas=abc").status in (400, 500))
    S.eq("kv-delcas", "DELETE with cas returns true for a missing key", kv("DELETE", k, None, "cas=7").text.strip(), "true")


def test_kv_acquire():
    k = P + "lock"
    s = create_session({"Name": "holder", "TTL": "60s", "LockDelay": "0s"})
    o = create_session({"Name": "other", "TTL": "60s", "LockDelay": "0s"})
    S.eq("kv-acq", "acquire creates a missing key", kv("PUT", k, "1", "acquire=" + s).text.strip(), "true")
    e = entry(k)
    S.check("kv-acq", "the acquired key has LockIndex 1 and the Session", e["LockIndex"] == 1 and e["Session"] == s, e)
    S.eq("kv-acq", "the holder can acquire the lock again", kv("PUT", k, "2", "acquire=" + s).text.strip(), "true")
    e = entry(k)
    S.check("kv-acq", "reacquiring updates the value but not LockIndex", e["LockIndex"] == 1 and unb64(e["Value"]) == b"2", e)
    S.eq("kv-acq", "another session cannot acquire the held lock", kv("PUT", k, "3", "acquire=" + o).text.strip(), "false")
    S.eq("kv-advisory", "locks are advisory: a plain PUT on a locked key succeeds", kv("PUT", k, "plain").text.strip(), "true")
    e = entry(k)
    S.check("kv-advisory", "a plain PUT keeps the lock", unb64(e["Value"]) == b"plain" and e["Session"] == s, e)
    S.eq("kv-advisory", "a plain PUT resets LockIndex to 0, as in Consul", e["LockIndex"], 0)
    S.eq("kv-advisory", "a CAS write on a locked key succeeds", kv("PUT", k, "c", "cas=%d" % e["ModifyIndex"]).text.strip(), "true")
    S.eq("kv-advisory", "a CAS write keeps the lock", entry(k).get("Session"), s)
    kv("PUT", k, "r", "release=" + s)
    kv("PUT", k, "u", "acquire=" + o)
    S.eq("kv-acq", "the first acquisition after the reset has LockIndex 1", entry(k)["LockIndex"], 1)
    kv("PUT", k, "r", "release=" + o)
    kv("PUT", k, "u", "acquire=" + s)
    S.eq("kv-acq", "the second acquisition after the reset has LockIndex 2", entry(k)["LockIndex"], 2)
    kv("PUT", P + "plainkey", "v")
    S.eq("kv-acq", "an existing unlocked key can be acquired", kv("PUT", P + "plainkey", "w", "acquire=" + s).text.strip(), "true")
    S.eq("kv-advisory", "a locked key can be deleted", kv("DELETE", k).text.strip(), "true")
    kv("PUT", k, "new")
    S.check("kv-acq", "a recreated key is unlocked and has LockIndex 0", "Session" not in entry(k) and entry(k)["LockIndex"] == 0, entry(k))
    S.check("kv-acq", "acquire combined with cas or release is rejected", kv("PUT", k, "x", "acquire=%s&cas=0" % s).status == 400
            and kv("PUT", k, "x", "acquire=%s&release=%s" % (s, s)).status == 400)
    destroy(s)
    destroy(o)


def test_kv_reads():
    b = P + "tree/"
    for k, v in (("a", "1"), ("b/c", "2"), ("b/d", "3"), ("b/e/f", "4"), ("z:y:x", "5")):
        kv("PUT", b + k, v)
    r = kv("GET", b, None, "recurse")
    S.check("kv-recurse", "?recurse returns all keys under the prefix in order", [x["Key"] for x in r.json()] == [b + x for x in ("a", "b/c", "b/d", "b/e/f", "z:y:x")], r.text[:300])
    S.check("kv-recurse", "?recurse=true is equivalent to ?recurse", kv("GET", b, None, "recurse=true").json() == r.json())
    S.check("kv-recurse", "?recurse matches by string prefix, not by path segment", [x["Key"] for x in kv("GET", P + "tre", None, "recurse").json()] == [x["Key"] for x in r.json()])
    S.eq("kv-recurse", "?recurse without matches returns 404", kv("GET", b + "nope", None, "recurse").status, 404)
    k = kv("GET", b, None, "keys")
    S.eq("kv-keys", "?keys returns only key names", k.json(), [x["Key"] for x in r.json()])
    S.eq("kv-keys", "?keys takes precedence over ?recurse", kv("GET", b, None, "recurse&keys").json(), k.json())
    S.eq("kv-sep", "?separator collapses deeper levels", kv("GET", b, None, "keys&separator=/").json(), [b + "a", b + "b/", b + "z:y:x"])
    S.eq("kv-sep", "the separator need not be a slash", kv("GET", b, None, "keys&separator=:").json(), [b + x for x in ("a", "b/c", "b/d", "b/e/f", "z:")])
    S.eq("kv-sep", "the legacy spelling ?seperator works", kv("GET", b, None, "keys&seperator=/").json(), [b + "a", b + "b/", b + "z:y:x"])
    S.eq("kv-keys", "?keys without matches returns 404", kv("GET", b + "nope", None, "keys").status, 404)
    r = kv("GET", b + "a", None, "raw")
    S.check("kv-raw", "?raw returns only the value", r.status == 200 and r.body == b"1", r)
    S.check("kv-raw", "?raw returns X-Consul-Index", r.index is not None, r.headers)
    S.eq("kv-raw", "?raw on a missing key returns 404", kv("GET", b + "nope", None, "raw").status, 404)
    # Consistency modes.
    for q in ("consistent", "stale", "consistent=true"):
        r = kv("GET", b + "a", None, q)
        S.check("kv-cons", "a read with ?%s succeeds" % q, r.status == 200 and unb64(r.json()[0]["Value"]) == b"1" and r.header("X-Consul-KnownLeader") == "true", r)
    S.eq("kv-cons", "?stale combined with ?consistent returns 400", kv("GET", b + "a", None, "stale&consistent").status, 400)
    # Datacenters.
    dc = (http_("GET", "/v1/catalog/datacenters").json() or ["dc1"])[0]
    S.eq("kv-dc", "GET accepts the local datacenter in ?dc", kv("GET", b + "a", None, "dc=" + dc).status, 200)
    S.eq("kv-dc", "PUT accepts the local datacenter in ?dc", kv("PUT", b + "dc", "v", "dc=" + dc).text.strip(), "true")
    S.eq("kv-dc", "an unknown datacenter returns 500", kv("GET", b + "a", None, "dc=nowhere").status, 500)
    # Blocking queries on a prefix.
    r = kv("GET", b, None, "recurse")
    w = Background(kv, "GET", b, None, "recurse&index=%d&wait=20s" % r.index)
    kv("PUT", P + "elsewhere", "x")
    time.sleep(0.5)
    S.check("kv-block", "a blocking query on a prefix ignores writes outside it", not w.done)
    kv("PUT", b + "b/c", "new")
    g = w.result(5)
    S.check("kv-block", "a write under the prefix wakes the blocking query, which returns all keys", g.status == 200 and len(g.json()) == 6 and g.index > r.index, g)
    w = Background(kv, "GET", b, None, "keys&separator=/&index=%d&wait=20s" % g.index)
    time.sleep(0.3)
    kv("DELETE", b + "z:y:x")
    g = w.result(5)
    S.check("kv-block", "a delete wakes a blocking query with ?keys", g.status == 200 and (b + "z:y:x") not in g.json(), g)
    S.check("kv-block", "?wait without ?index does not block", kv("GET", b + "a", None, "wait=10s").seconds < 2)
    S.check("kv-block", "index=0 does not block", kv("GET", b + "a", None, "index=0&wait=10s").seconds < 2)
    S.eq("kv-block", "an invalid index returns 400", kv("GET", b + "a", None, "index=abc").status, 400)
    S.eq("kv-block", "an invalid wait returns 400", kv("GET", b + "a", None, "index=1&wait=abc").status, 400)


def test_kv_delete():
    b = P + "del/"
    for k in ("x", "x/1", "x/2", "xy", "q"):
        kv("PUT", b + k, "v")
    S.eq("kv-del", "DELETE of a key returns true", kv("DELETE", b + "q").text.strip(), "true")
    S.eq("kv-del", "DELETE of a missing key returns true", kv("DELETE", b + "q").text.strip(), "true")
    S.eq("kv-delrec", "a recursive DELETE returns true", kv("DELETE", b + "x/", None, "recurse").text.strip(), "true")
    S.eq("kv-delrec", "a recursive DELETE removes only keys with the prefix", kv("GET", b, None, "keys").json(), [b + "x", b + "xy"])
    kv("DELETE", b + "x", None, "recurse")
    S.eq("kv-delrec", "a recursive DELETE without a trailing slash matches by string prefix", kv("GET", b, None, "keys").status, 404)
    kv("PUT", b + "c", "v")
    S.eq("kv-delrec", "?recurse combined with ?cas returns 400", kv("DELETE", b + "c", None, "recurse&cas=1").status, 400)
    S.eq("kv-del", "DELETE without a key returns 400", http_("DELETE", "/v1/kv/").status, 400)


def main():
    r = http_("GET", "/v1/status/leader")
    if r.status != 200 or len(r.text) < 5:
        S.check("start", "%s has a leader" % BASE, False, r)
        S.finish()
    tests = []
    if args.only != "kv":
        S.run_test(test_session_blocking_queries)
        tests += [(test_sessions,), (test_session_checks,), (test_session_locks,), (test_leader_election,), (test_spring_application,)]
        if not args.fast:
            tests.append((test_session_ttl,))
    if args.only != "sessions":
        tests += [(test_kv_wire_format,), (test_kv_flags_and_cas,), (test_kv_acquire,), (test_kv_reads,), (test_kv_delete,)]
    S.parallel(tests)
    http_("PUT", "/v1/agent/service/deregister/springDemo")
    kv("DELETE", P, None, "recurse")
    S.finish()


main()
