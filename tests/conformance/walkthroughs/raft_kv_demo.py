#!/usr/bin/env python3
"""Walkthrough of the Raft-KV-Demo interface. Starts three nodes, using only the flags of Raft-KV-Demo.

    raft_kv_demo.py --cmd /path/to/raft-kv-demo [--extra '-more -flags'] [--keep] [-v]

--cmd can include arguments. The nodes listen on 127.0.0.1. Each has a new working directory.
docs/reference/raft-kv-demo.md describes the interface. The last line of output is `N passed, M failed`.
"""
import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.parse
from pathlib import Path

from checks import Suite, request

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "harness/python"))
from lictor_harness import START_TIMEOUT_S, Port, Process, poll  # noqa: E402


class Node(Process):
    def __init__(self, cluster, name):
        self.name, self.ports = name, [Port(), Port()]
        self.raddr, self.haddr = ("127.0.0.1:%s" % port for port in self.ports)
        self.base = "http://" + self.haddr
        command = cluster.cmd + ["-id", name, "-raddr", self.raddr, "-haddr", self.haddr] + cluster.extra
        super().__init__(command, os.path.join(cluster.dir, name))

    def start(self, *flags):
        super().start(*flags)
        return poll(lambda: self.get("__none", "stale").status != 0 or not self.is_running(), START_TIMEOUT_S)

    def req(self, method, path, body=None, timeout=15, headers=None):
        h = {"Content-Type": "application/x-www-form-urlencoded"} if body is not None else {}
        h.update(headers or {})
        return request(self.base, method, path, body, h, timeout)

    def get(self, key, level="default", **kw):
        return self.req("GET", "/key?" + urllib.parse.urlencode({"key": key, "level": level}), **kw)

    def post(self, key, value, **kw):
        return self.req("POST", "/key", json.dumps({"key": key, "value": value}), **kw)

    def delete(self, key, slash=True, **kw):
        return self.req("DELETE", "/key%s?%s" % ("/" if slash else "", urllib.parse.urlencode({"key": key})), **kw)


class Cluster:
    def __init__(self, cmd, extra):
        self.cmd, self.extra = shlex.split(cmd), shlex.split(extra or "")
        self.dir = tempfile.mkdtemp(prefix="rkd-")
        self.nodes = [Node(self, "node%d" % (i + 1)) for i in range(3)]

    def leader(self, among=None, seconds=12):
        """Returns the node that serves a consistent read without a redirect, or None on timeout."""
        def find_leader():
            for n in among or self.nodes:
                if n.is_running():
                    r = n.get("__none", "consistent", timeout=4)
                    if r.status in (200, 404, 500) and not r.header("Location"):
                        if r.status != 500 or n.get("__none", "default", timeout=4).status in (404, 500):
                            return n
            return None
        return poll(find_leader, seconds)

    def write(self, key, value, among=None, seconds=12):
        def put():
            for n in among or self.nodes:
                if n.is_running() and n.post(key, value, timeout=4).status == 200:
                    return n
            return None
        return poll(put, seconds)

    def stop(self):
        for n in self.nodes:
            n.stop(signal.SIGKILL)

    def clean(self):
        self.stop()
        shutil.rmtree(self.dir, ignore_errors=True)


def follow_redirects(n, method, path, body=None, hops=5):
    base = n.base
    for _ in range(hops):
        r = request(base, method, path, body, {"Content-Type": "application/x-www-form-urlencoded"} if body else None, 15)
        loc = r.header("Location")
        if r.status != 307 or not loc:
            return r
        u = urllib.parse.urlsplit(loc)
        base, path = "%s://%s" % (u.scheme, u.netloc), u.path + ("?" + u.query if u.query else "")
    return r


MISSING = (404, 500)     # For a missing key, Raft-KV-Demo returns 500 and Lictor returns 404.


def main():
    ap = argparse.ArgumentParser()
    ap.add_argument("--cmd", required=True)
    ap.add_argument("--extra", default="")
    ap.add_argument("--keep", action="store_true", help="keep the nodes' working directories")
    ap.add_argument("-v", action="store_true")
    args = ap.parse_args()
    S = Suite("raft-kv-demo", args.v)
    c = Cluster(args.cmd, args.extra)
    n1, n2, n3 = c.nodes
    try:
        run(S, c, n1, n2, n3)
    except Exception as e:
        import traceback
        S.check("run", "the walkthrough completes without an exception", False, "%s: %s (line %d)" % (type(e).__name__, e, traceback.extract_tb(e.__traceback__)[-1].lineno))
    finally:
        if args.keep:
            c.stop()
            print("directories kept in", c.dir)
        else:
            c.clean()
    S.finish()


def run(S, c, n1, n2, n3):
    # --- One node, started with -bootstrap.
    S.check("bootstrap", "node1 starts with -bootstrap and serves HTTP", n1.start("-bootstrap") and n1.is_running())
    S.check("bootstrap", "node1 is the leader of a single-node cluster", c.leader([n1]) is n1)
    r = n1.post("raft", "paxos")
    S.check("post", "POST /key with a JSON body and a form content type returns 200 and an empty body", r.status == 200 and r.body == b"", r)
    for level in ("default", "stale", "consistent"):
        r = n1.get("raft", level)
        S.check("get", "GET with level=%s returns the raw value" % level, r.status == 200 and r.body == b"paxos", r)
    S.check("get", "the content type is text/plain", (n1.get("raft").header("Content-Type") or "").startswith("text/plain"), n1.get("raft").headers)
    S.check("get", "GET of a missing key returns 404 or 500", n1.get("nothing").status in MISSING, n1.get("nothing"))
    S.check("get", "/key/ is equivalent to /key", n1.req("GET", "/key/?key=raft&level=default").body == b"paxos")
    S.eq("level", "an unknown level returns 400", n1.get("raft", "strong").status, 400)
    S.eq("level", "levels are case-sensitive", n1.get("raft", "Stale").status, 400)
    S.check("level", "GET without a level returns 400 or 200", n1.req("GET", "/key?key=raft").status in (400, 200))
    n1.post("raft", "multi-paxos")
    S.eq("post", "POST overwrites an existing value", n1.get("raft", "consistent").body, b"multi-paxos")
    S.eq("post", "field names are case-insensitive, and unknown fields are ignored", n1.req("POST", "/key", '{"Key":"up","VALUE":"v","x":1}').status, 200)
    S.eq("post", "a value sent with mixed-case field names is stored", n1.get("up").body, b"v")
    S.eq("post", "POST accepts the JSON content type", n1.req("POST", "/key", '{"key":"j","value":"1"}', headers={"Content-Type": "application/json"}).status, 200)
    for bad in ("", "{", "[]", '"x"', '{"key":1,"value":"x"}', '{"key":"k","value":{}}', "key=k&value=v"):
        S.eq("post-bad", "the body %r returns 400" % bad, n1.req("POST", "/key", bad).status, 400)
    S.check("post", "a missing value is stored as an empty value", n1.req("POST", "/key", '{"key":"empty"}').status == 200 and n1.get("empty").status == 200 and n1.get("empty").body == b"")
    uni = "\u5206\u5e03\u5f0f \u00e9 /a b?&="
    S.eq("post", "POST accepts Unicode and reserved characters in keys and values", n1.post(uni, uni).status, 200)
    S.eq("get", "GET returns a value with Unicode and reserved characters", n1.get(uni).body, uni.encode())
    r = n1.delete("up")
    S.check("del", "DELETE /key/?key= returns 200 and an empty body", r.status == 200 and r.body == b"", r)
    S.check("del", "a deleted key is missing", n1.get("up", "consistent").status in MISSING)
    S.eq("del", "DELETE of a missing key returns 200", n1.delete("up").status, 200)
    S.eq("del", "DELETE works without the trailing slash", n1.delete("j", slash=False).status, 200)
    S.check("method", "PUT /key returns 400 or 405", n1.req("PUT", "/key", "x").status in (400, 405))
    S.eq("unknown-path", "an unknown path returns 404", n1.req("GET", "/nothing-here").status, 404)
    v = n1.req("GET", "/v1/kv/raft?raw")
    if v.status == 200 or n1.req("GET", "/v1/status/leader").status == 200:
        S.eq("kv", "a key written through /key can be read through /v1/kv", v.body, b"multi-paxos")
        n1.req("PUT", "/v1/kv/from-consul", "c")
        S.eq("kv", "a key written through /v1/kv can be read through /key", n1.get("from-consul").body, b"c")
    # --- A second node, started with -join.
    S.check("join", "node2 starts with -join and the leader's HTTP address", n2.start("-join", n1.haddr) and n2.is_running())
    S.check("join", "node2 replicates the existing data", poll(lambda: n2.get("raft", "stale").body == b"multi-paxos", 10))
    r = n2.get("raft", "stale")
    S.check("stale", "a follower serves a stale read locally", r.status == 200, r)
    for level in ("default", "consistent"):
        r = n2.get("raft", level)
        S.check("redirect", "a follower redirects level=%s to the leader's -haddr, with the same path and query" % level,
                r.status == 307 and r.header("Location") == "http://%s/key?key=raft&level=%s" % (n1.haddr, level), (r, r.header("Location")))
    r = n2.get("nothing", "default")
    S.eq("redirect", "a follower also redirects a read of a missing key", r.status, 307)
    r = n2.post("via", "follower")
    S.check("redirect", "a follower redirects POST to the same path on the leader", r.status == 307 and r.header("Location") == "http://%s/key" % n1.haddr, (r, r.header("Location")))
    S.check("redirect", "a redirected POST does not store the value", n1.get("via", "consistent").status in MISSING)
    r = n2.delete("raft")
    S.check("redirect", "a follower redirects DELETE to the leader", r.status == 307 and r.header("Location") == "http://%s/key/?key=raft" % n1.haddr, (r, r.header("Location")))
    S.eq("follow", "a write to a follower succeeds if the client follows the redirect", follow_redirects(n2, "POST", "/key", '{"key":"via","value":"follower"}').status, 200)
    S.eq("follow", "a consistent read from a follower succeeds if the client follows the redirect", follow_redirects(n2, "GET", "/key?key=via&level=consistent").body, b"follower")
    if shutil.which("curl"):
        out = subprocess.run(["curl", "-s", "-L", "-o", os.devnull, "-w", "%{http_code}", "-X", "POST", n2.base + "/key", "-d", '{"key":"curl","value":"-L"}'], capture_output=True, text=True, timeout=20).stdout
        S.eq("curl", "curl -L writes a key through a follower", out, "200")
        out = subprocess.run(["curl", "-s", "-L", "-XGET", n2.base + "/key?key=curl&level=consistent"], capture_output=True, text=True, timeout=20).stdout
        S.eq("curl", "curl -L reads a key through a follower", out, "-L")
        subprocess.run(["curl", "-s", "-L", "-XDELETE", n2.base + "/key/?key=curl"], capture_output=True, timeout=20)
        S.check("curl", "curl -L deletes a key through a follower", n1.get("curl", "consistent").status in MISSING)
    # --- A third node, started without either flag and added with /join.
    S.check("unjoined", "node3 starts without -bootstrap or -join and serves HTTP", n3.start() and n3.is_running())
    r = n3.get("raft", "stale")
    S.check("unjoined", "a node that has not joined has no data", r.status in MISSING, r)
    S.check("unjoined", "a node that has not joined rejects writes", n3.post("x", "y", timeout=8).status != 200)
    q = "id=%s&addr=%s" % (n3.name, n3.raddr)
    r = n2.req("GET", "/join?" + q)
    S.check("join", "a follower redirects GET /join to the leader", r.status == 307 and r.header("Location") == "http://%s/join?%s" % (n1.haddr, q), (r, r.header("Location")))
    r = n1.req("GET", "/join?" + q)
    S.check("join", "GET /join on the leader returns 200 and an empty body", r.status == 200 and r.body == b"", r)
    S.check("join", "node3 catches up", poll(lambda: n3.get("raft", "stale").body == b"multi-paxos", 10))
    S.eq("join", "joining again returns 200", n1.req("GET", "/join?" + q).status, 200)
    S.check("join", "/join without id or addr is rejected", n1.req("GET", "/join?id=x").status in (400, 500) and n1.req("GET", "/join?addr=127.0.0.1:1").status in (400, 500))
    r = n3.get("raft", "default")
    S.check("redirect", "node3 redirects to the leader's HTTP address", r.status == 307 and r.header("Location", "").startswith("http://%s/" % n1.haddr), (r, r.header("Location")))
    # --- Replication.
    n1.post("all", "1")
    S.check("replication", "a stale read on every node returns a write within 2 s", poll(lambda: all(n.get("all", "stale").body == b"1" for n in c.nodes), 2))
    # --- Restart without -join.
    n2.stop()
    S.eq("quorum", "writes succeed with two of three nodes running", n1.post("while-down", "1").status, 200)
    S.check("restart", "node2 restarts without -join", n2.start() and n2.is_running())
    S.check("restart", "node2 has its old data and the write that it missed", poll(lambda: n2.get("raft", "stale").body == b"multi-paxos" and n2.get("while-down", "stale").body == b"1", 10))
    S.eq("restart", "node2 is a follower after the restart", n2.get("raft", "default").status, 307)
    # --- Leader failure.
    n1.stop(signal.SIGKILL)
    t0 = time.monotonic()
    survivors = [n2, n3]
    S.check("failover", "stale reads succeed after the leader is killed", n2.get("raft", "stale").body == b"multi-paxos")
    leader = c.leader(survivors)
    S.check("failover", "a new leader is elected within 10 s", leader and time.monotonic() - t0 < 10, time.monotonic() - t0)
    other = n3 if leader is n2 else n2
    S.eq("failover", "the new leader accepts writes", leader.post("after", "1").status if leader else None, 200)
    r = other.get("after", "consistent")
    S.check("failover", "the remaining follower redirects to the new leader", leader and r.status == 307 and r.header("Location", "").startswith("http://%s/" % leader.haddr), (r, r.header("Location")))
    S.check("failover", "the new leader has the earlier writes", leader and all(leader.get(k, "consistent").body == v for k, v in (("raft", b"multi-paxos"), ("via", b"follower"), ("while-down", b"1"))))
    S.check("restart", "the previous leader restarts without -bootstrap or -join", n1.start() and n1.is_running())
    S.check("restart", "the previous leader catches up", poll(lambda: n1.get("after", "stale").body == b"1", 10))
    leader = c.leader()
    # --- Removing a node and adding it again.
    removed = next(n for n in c.nodes if n is not leader)
    via = next(n for n in c.nodes if n not in (leader, removed))
    r = via.req("GET", "/remove?id=" + removed.name)
    S.check("remove", "a follower redirects GET /remove to the leader", r.status == 307 and r.header("Location") == "http://%s/remove?id=%s" % (leader.haddr, removed.name), (r, r.header("Location")))
    r = leader.req("GET", "/remove?id=" + removed.name)
    S.check("remove", "GET /remove on the leader returns 200 and an empty body", r.status == 200 and r.body == b"", r)
    leader.post("removed", "1")
    time.sleep(2.5)
    S.check("remove", "the removed node receives no more writes", removed.get("removed", "stale").status != 200)
    S.check("remove", "the leader is unchanged and accepts writes after the removal", c.leader([leader], 3) is leader and leader.post("removed", "2").status == 200)
    S.check("remove", "the removed node does not serve consistent reads", removed.get("raft", "consistent", timeout=8).status != 200)
    S.eq("remove", "removing the node again returns 200", leader.req("GET", "/remove?id=" + removed.name).status, 200)
    S.eq("remove", "the removed node can rejoin", leader.req("GET", "/join?id=%s&addr=%s" % (removed.name, removed.raddr), timeout=30).status, 200)
    S.check("remove", "the rejoined node catches up", poll(lambda: removed.get("removed", "stale").body == b"2", 10))
    # --- Restart of all nodes.
    for n in c.nodes:
        n.stop()
    for n in c.nodes:
        n.start()
    leader = c.leader()
    S.check("full-restart", "a leader is elected after all nodes restart", leader is not None)
    S.check("full-restart", "the data survives a restart of all nodes", leader and all(leader.get(k, "consistent").body == v for k, v in (("raft", b"multi-paxos"), ("removed", b"2"), ("after", b"1"))))
    S.check("full-restart", "deleted keys stay deleted after a restart of all nodes", leader and leader.get("up", "consistent").status in MISSING)
    # --- -bootstrap must not destroy existing state.
    n1.stop()
    n1.start("-bootstrap")
    S.check("bootstrap", "with -bootstrap, a node with existing state keeps the cluster's data or refuses to start",
            not n1.is_running() or poll(lambda: n1.get("removed", "stale").body == b"2", 10))


if __name__ == "__main__":
    main()
