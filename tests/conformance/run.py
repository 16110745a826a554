#!/usr/bin/env python3
"""Conformance tests for servers that implement Consul's HTTP API.

  run.py check  --base URL [--only GLOB] [--verbose]   compare a server's responses with the golden files
  run.py check  --base URL --ref URL2                  compare the responses of two running servers
  run.py record --base URL [--runs N]                  record the golden files from a server
  run.py list                                          list the scenarios

Requires Python 3.11 or newer and only the standard library. README.md describes the scenario format.
"""
import argparse
import base64
import concurrent.futures
import fnmatch
import http.client
import json
import os
import pathlib
import re
import secrets
import socket
import sys
import threading
import time
import tomllib
import urllib.parse

from normalize import INDEX_HEADER, Normalizer, pointer

HERE = pathlib.Path(__file__).resolve().parent
VAR = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)(\|upper)?\}")
STEP_KEYS = {"method", "path", "headers", "body", "body_base64", "body_size", "chunked", "note",
             "background", "join", "sleep", "capture", "mine", "sort", "only", "drop", "shape",
             "skip_body", "skip_headers", "timed", "index", "raw_text", "check_length", "mask",
             "timeout", "until", "no_record", "gunzip", "token", "status_in", "body_from",
             "unordered"}


class ScenarioError(Exception):
    pass


# ---------------------------------------------------------------- scenario files

class Scenario:
    def __init__(self, root, path):
        self.path = path
        self.name = str(path.relative_to(root / "scenarios").with_suffix("")).replace(os.sep, "/")
        try:
            data = tomllib.loads(path.read_text(encoding="utf-8"))
        except tomllib.TOMLDecodeError as e:
            raise ScenarioError(f"{path}: {e}")
        self.about = data.get("about", "")
        self.serial = bool(data.get("serial", False))
        self.steps = data.get("step", [])
        self.cleanup = data.get("cleanup", [])
        self.golden_path = root / "golden" / (self.name + ".json")
        for key in data:
            if key not in ("about", "serial", "step", "cleanup"):
                raise ScenarioError(f"{path}: unknown key {key!r}")
        if not self.steps:
            raise ScenarioError(f"{path}: no steps")
        for i, step in enumerate(self.steps + self.cleanup):
            for key in step:
                if key not in STEP_KEYS:
                    raise ScenarioError(f"{path}: step {i + 1}: unknown key {key!r}")


def load(root, only):
    found = []
    base = root / "scenarios"
    if not base.is_dir():
        raise ScenarioError(f"scenario directory {base} does not exist; check --dir")
    for path in sorted(base.rglob("*.toml")):
        s = Scenario(root, path)
        if not only or any(fnmatch.fnmatch(s.name, g) for g in only):
            found.append(s)
    return found


# ---------------------------------------------------------------- the server under test

class Server:
    def __init__(self, base, token=None):
        u = urllib.parse.urlsplit(base)
        if u.scheme != "http" or not u.hostname:
            raise ScenarioError(f"--base must look like http://127.0.0.1:8500, not {base!r}")
        self.base = base
        self.host, self.port = u.hostname, u.port or 80
        self.token = token
        self.node, self.dc, self.node_id, self.version = "n1", "dc1", "", ""  # Defaults; probe() reads the actual values.
        self.addrs = {}
        self.pause_after_write = 0
        self.values_received = []  # The number in each response. Appending to a list is thread-safe.

    def probe(self):
        client = Client(self)
        try:
            r = client.send("GET", "/v1/agent/self", self.auth(), None, timeout=10)
        except OSError as e:
            raise ScenarioError(f"cannot reach {self.base}: {e}")
        finally:
            client.close()
        if r["status"] == 200:
            try:
                me = json.loads(r["body"])
                cfg = me.get("Config") or {}
                self.node = cfg.get("NodeName") or self.node
                self.dc = cfg.get("Datacenter") or self.dc
                self.node_id = cfg.get("NodeID") or ""
                self.version = cfg.get("Version") or ""
                member = me.get("Member") or {}
                tags = member.get("Tags") or {}
                if tags.get("port"):
                    self.addrs[f"127.0.0.1:{tags['port']}"] = "<server-addr>"
                if member.get("Port"):
                    self.addrs[f"127.0.0.1:{member['Port']}"] = "<gossip-addr>"
            except (ValueError, AttributeError):
                pass
        self.addrs[f"{self.host}:{self.port}"] = "<http-addr>"

    def auth(self):
        return {"X-Consul-Token": self.token} if self.token else {}


class Client:
    """A keep-alive HTTP connection that adds only the Host and body framing headers."""

    def __init__(self, server):
        self.server = server
        self.conn = None

    def close(self):
        if self.conn:
            self.conn.close()
            self.conn = None

    def send(self, method, path, headers, body, chunked=False, timeout=40):
        for attempt in (0, 1):
            fresh = self.conn is None
            if fresh:
                self.conn = http.client.HTTPConnection(self.server.host, self.server.port, timeout=timeout)
                self.conn.connect()
                self.conn.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.conn.sock.settimeout(timeout)
            try:
                return self._send(method, path, headers, body, chunked)
            except (http.client.RemoteDisconnected, BrokenPipeError, ConnectionResetError):
                # The server may close an idle connection at any time. Retry once on a new one.
                self.close()
                if fresh or attempt:
                    raise
            except Exception:
                self.close()
                raise
        raise AssertionError

    def _send(self, method, path, headers, body, chunked):
        conn = self.conn
        conn.putrequest(method, path, skip_accept_encoding=True)
        for k, v in headers.items():
            conn.putheader(k, v)
        lower = {k.lower() for k in headers}
        if chunked:
            conn.putheader("Transfer-Encoding", "chunked")
            conn.endheaders()
            for i in range(0, len(body or b""), 4096):
                part = body[i:i + 4096]
                conn.send(b"%x\r\n%s\r\n" % (len(part), part))
            conn.send(b"0\r\n\r\n")
        else:
            if "content-length" not in lower and (body is not None or method in ("PUT", "POST", "PATCH")):
                conn.putheader("Content-Length", str(len(body or b"")))
            try:
                conn.endheaders(body if body else None)
            except (BrokenPipeError, ConnectionResetError):
                pass  # The server may respond before it has read the whole body.
        r = conn.getresponse()
        data = r.read()
        out = {"status": r.status, "headers": [(k, v) for k, v in r.getheaders()], "body": data}
        if r.will_close:
            self.close()
        return out


# ---------------------------------------------------------------- running one scenario

def wait_seconds(path):
    """Returns the `wait` parameter of a request in seconds, or infinity if it has none in seconds or milliseconds."""
    wait = re.search(r"[?&]wait=([\d.]+)(ms|s)(&|$)", path)
    return float(wait[1]) / (1000 if wait[2] == "ms" else 1) if wait else float("inf")


def count_values(path, response):
    """Returns the number of non-empty KV values in a response."""
    if response["status"] != 200 or not path.startswith(("/v1/kv/", "/v1/txn")):
        return 0
    if re.search(r"[?&]raw\b", path) and response["body"]:
        return 1
    return len(re.findall(rb'"Value": ?"[^"]', response["body"]))


class Run:
    """One execution of a scenario against a server, and the responses that it received."""

    def __init__(self, scenario, server):
        self.s = scenario
        self.server = server
        self.p = "cf" + secrets.token_hex(5)
        self.vars = {"P": self.p, "NODE": server.node, "DC": server.dc, "TOKEN": server.token or "",
                     "NODEID": server.node_id}
        self.client = Client(server)
        self.bg = {}
        self.sessions = []
        self.raw = []
        self.start_index = 0

    def sub(self, text):
        def repl(m):
            if m.group(1) not in self.vars:
                raise ScenarioError(f"unknown variable ${{{m.group(1)}}}")
            value = str(self.vars[m.group(1)])
            return value.upper() if m.group(2) else value
        return VAR.sub(repl, text)

    def build_request(self, step):
        method = step.get("method", "GET")
        path = self.sub(step["path"])
        headers = {k: self.sub(v) for k, v in step.get("headers", {}).items()}
        token = self.sub(step["token"]) if "token" in step else self.server.token
        if token and not any(k.lower() in ("x-consul-token", "authorization") for k in headers):
            headers["X-Consul-Token"] = token
        body = None
        if "body" in step:
            body = self.sub(step["body"]).encode("utf-8")
        elif "body_base64" in step:
            body = base64.b64decode(step["body_base64"])
        elif "body_from" in step:
            body = self.vars.get(step["body_from"], b"")
        elif "body_size" in step:
            body = b"x" * step["body_size"]
        return method, path, headers, body, bool(step.get("chunked", False))

    def execute(self):
        start_key = f"conformance-start/{self.p}"
        try:
            self.client.send("PUT", f"/v1/kv/{start_key}", self.server.auth(), b"")
            r = self.client.send("GET", f"/v1/kv/{start_key}", self.server.auth(), None)
            try:
                self.start_index = json.loads(r["body"])[0]["ModifyIndex"]
            except (ValueError, LookupError, TypeError):
                self.start_index = 0
            trigger = None
            for n, step in enumerate(self.s.steps):
                trigger = self.run_step(n, step, trigger)
        finally:
            self.clean_up(start_key)
        return self.raw

    def run_step(self, n, step, trigger):
        if "sleep" in step:
            time.sleep(step["sleep"])
        if "join" in step:
            name = self.sub(step["join"])
            if name not in self.bg:
                raise ScenarioError(f"step {n + 1}: cannot join {name!r}: no background request has that name")
            b = self.bg.pop(name)
            b["thread"].join(b["step"].get("timeout", 60) + 5)
            if "error" in b:
                raise ScenarioError(f"step {n + 1}: background request failed: {b['error']!r}")
            if "result" not in b:
                raise ScenarioError(f"step {n + 1}: background request {name!r} never returned")
            rec = {"n": n, "step": {**b["step"], **step}, "label": "join " + step["join"], **b["result"]}
            rec["took"] = b["end"] - b["start"]
            if trigger is not None and trigger["start"] >= b["start"]:
                rec["early"] = b["end"] < trigger["start"]
                # The time of a timeout does not depend on the steps in between.
                if rec["took"] < wait_seconds(b["step"]["path"]):
                    rec["took"] = max(0.0, b["end"] - trigger["start"])
            self.server.values_received.append(count_values(rec["step"]["path"], rec))
            self.capture_variables(rec["step"], rec)
            self.raw.append(rec)
            return trigger
        if "path" not in step:
            return trigger
        method, path, headers, body, chunked = self.build_request(step)
        label = f"{method} {step['path']}"
        timeout = step.get("timeout", 60 if "background" in step else 15)
        if "background" in step:
            b = {"step": step, "start": time.monotonic()}

            def work():
                c = Client(self.server)
                try:
                    r = c.send(method, path, headers, body, chunked, timeout)
                    b["end"] = time.monotonic()
                    b["result"] = r
                except Exception as e:
                    b["error"] = e
                finally:
                    c.close()
            b["thread"] = threading.Thread(target=work, daemon=True)
            b["thread"].start()
            self.bg[self.sub(step["background"])] = b
            time.sleep(0.08)  # Let the request reach the server before the next step.
            return trigger
        deadline = time.monotonic() + step.get("until_s", 6)
        while True:
            began = time.monotonic()
            r = self.client.send(method, path, headers, body, chunked, timeout)
            ended = time.monotonic()
            if "until" not in step or time.monotonic() > deadline:
                break
            if re.search(self.sub(step["until"]), r["body"].decode("utf-8", "replace")):
                break
            time.sleep(0.05)
        if method == "PUT" and path.startswith(("/v1/kv/", "/v1/txn")):
            time.sleep(self.server.pause_after_write)
        self.server.values_received.append(count_values(path, r))
        rec = {"n": n, "step": step, "label": label, **r}
        if step.get("timed"):
            rec["took"] = ended - began
        if path.startswith("/v1/session/create") and r["status"] == 200:
            try:
                self.sessions.append(json.loads(r["body"])["ID"])
            except (ValueError, LookupError, TypeError):
                pass
        self.capture_variables(step, rec)
        if not step.get("no_record"):
            self.raw.append(rec)
        return {"start": began, "end": ended}

    def capture_variables(self, step, rec):
        for var, where in step.get("capture", {}).items():
            kind, _, rest = where.partition(":")
            if kind == "header":
                value = next((v for k, v in rec["headers"] if k.lower() == rest.lower()), None)
                if value is None:
                    # Continue with a placeholder, so that the comparison reports the missing header.
                    value = "0"
            elif kind == "json":
                try:
                    value = pointer(json.loads(rec["body"]), rest)
                except (ValueError, LookupError, TypeError):
                    value = "missing-" + var
            elif kind == "body":
                value = rec["body"].decode("utf-8", "replace")
            elif kind == "bytes":
                value = rec["body"]
            else:
                raise ScenarioError(f"capture {var}: unknown source; use json:/pointer, header:Name, body: or bytes:")
            self.vars[var] = value

    def clean_up(self, start_key):
        for step in self.s.cleanup:
            try:
                method, path, headers, body, chunked = self.build_request(step)
                self.client.send(method, path, headers, body, chunked, 10)
            except (ScenarioError, OSError, http.client.HTTPException):
                pass
        requests = [("PUT", f"/v1/session/destroy/{sid}") for sid in self.sessions]
        requests.append(("DELETE", f"/v1/kv/{self.p}?recurse"))
        requests.append(("DELETE", f"/v1/kv/{start_key}"))
        for method, path in requests:
            try:
                self.client.send(method, path, self.server.auth(), None, timeout=10)
            except (OSError, http.client.HTTPException):
                pass
        self.client.close()


# ---------------------------------------------------------------- golden files

def index_expectation(res_runs, norms, at):
    """Returns the strictest X-Consul-Index expectation for step `at` that holds in every run."""
    entries = [r[at]["headers"][INDEX_HEADER] for r in res_runs]
    if any(not isinstance(e["value"], int) for e in entries):
        return "<not a number>"
    mode = entries[0]["mode"]
    exact = {n.rank(e["value"]) if e["value"] in n.ranks else None for e, n in zip(entries, norms)}
    if mode in ("auto", "exact") and entries[0]["deterministic"] and len(exact) == 1 and None not in exact:
        return exact.pop()
    floor = {n.ranks.get(e["max_index"]) for e, n in zip(entries, norms)}
    if mode != "present" and len(floor) == 1 and None not in floor and all(e["value"] >= e["max_index"] for e in entries):
        return f">=<i{floor.pop()}>"
    return "present"


def merge_runs(res_runs, norms):
    """Merges several runs. Returns the golden steps and a list of the differences between the runs."""
    differences = []
    golden = []
    for i, res in enumerate(res_runs[0]):
        res = json.loads(json.dumps(res))
        if all(INDEX_HEADER in r[i]["headers"] for r in res_runs):
            expectation = index_expectation(res_runs, norms, i)
            res["headers"][INDEX_HEADER] = expectation
            if res_runs[0][i]["headers"][INDEX_HEADER]["mode"] == "exact" and not expectation.startswith("<i"):
                differences.append(f"step {i + 1}: X-Consul-Index is not the same in every run")
        golden.append(res)
    for r, n in zip(res_runs[1:], norms[1:]):
        if len(r) != len(golden):
            differences.append("the runs have different numbers of steps")
            continue
        for i, res in enumerate(r):
            differences += [f"step {i + 1} {golden[i]['step']}: {d}" for d in diff_step(golden[i], res, n)]
    return golden, differences


def index_matches(expectation, entry, norm):
    if not isinstance(entry, dict):
        return False
    value = entry["value"]
    if not isinstance(value, int) or value < 1:
        return False
    if expectation == "present":
        return True
    want = int(re.sub(r"\D", "", expectation))
    at = {rank: v for v, rank in norm.ranks.items()}
    if want not in at:
        return False
    return value >= at[want] if expectation.startswith(">=") else value == at[want]


def diff_step(want, got, norm):
    out = []
    if want["step"] != got["step"]:
        out.append(f"the scenario has changed since it was recorded; the golden file has {want['step']}")
        return out
    for key in ("status", "returned_before_last_step", "took"):
        if want.get(key) != got.get(key):
            out.append(f"{key}: want {want.get(key)!r}, got {got.get(key)!r}")
    wh, gh = want["headers"], got["headers"]
    for k in sorted(set(wh) | set(gh)):
        if k not in gh:
            out.append(f"header {k}: want {wh[k]!r}, got none")
        elif k not in wh:
            g = gh[k]["value"] if isinstance(gh[k], dict) else gh[k]
            out.append(f"header {k}: want none, got {g!r}")
        elif k == INDEX_HEADER:
            if not index_matches(wh[k], gh[k], norm):
                actual = gh[k]["value"] if isinstance(gh[k], dict) else gh[k]
                if isinstance(actual, int):
                    actual = norm.rank(actual) if actual in norm.ranks else f"{actual} (indexes of this scenario: {sorted(norm.ranks)[-6:]})"
                out.append(f"header {k}: want {wh[k]}, got {actual}")
        elif wh[k] != gh[k]:
            out.append(f"header {k}: want {wh[k]!r}, got {gh[k]!r}")
    for key in ("json", "text", "body"):
        if (key in want) != (key in got):
            show = {k: got[k] for k in ("json", "text", "body") if k in got}
            if key in want:
                out.append(f"body: want {key} {abbreviate(want[key])}, got {abbreviate(show)}")
        elif key in want and want[key] != got[key]:
            if key == "json":
                out += diff_json(want[key], got[key], "")[:6]
            else:
                out.append(f"{key}: want {abbreviate(want[key])}, got {abbreviate(got[key])}")
    return out


def abbreviate(x, limit=300):
    t = x if isinstance(x, str) else json.dumps(x)
    t = repr(t) if isinstance(x, str) else t
    return t if len(t) <= limit else t[:limit] + "…"


def diff_json(a, b, at):
    if isinstance(a, dict) and isinstance(b, dict):
        out = []
        for k in sorted(set(a) | set(b)):
            if k not in b:
                out.append(f"json {at}/{k}: want {abbreviate(a[k], 120)}, got nothing")
            elif k not in a:
                out.append(f"json {at}/{k}: want nothing, got {abbreviate(b[k], 120)}")
            else:
                out += diff_json(a[k], b[k], f"{at}/{k}")
        return out
    if isinstance(a, list) and isinstance(b, list):
        if len(a) != len(b):
            return [f"json {at or '/'}: want {len(a)} items, got {len(b)}: want {abbreviate(a, 160)}, got {abbreviate(b, 160)}"]
        return [d for i, (x, y) in enumerate(zip(a, b)) for d in diff_json(x, y, f"{at}/{i}")]
    if type(a) is not type(b) and not (isinstance(a, (int, float)) and isinstance(b, (int, float))
                                       and not isinstance(a, bool) and not isinstance(b, bool)):
        return [f"json {at or '/'}: want {abbreviate(a)}, got {abbreviate(b)}"]
    return [] if a == b else [f"json {at or '/'}: want {abbreviate(a)}, got {abbreviate(b)}"]


# ---------------------------------------------------------------- commands

def run_scenario(scenario, server):
    run = Run(scenario, server)
    run.execute()
    norm = Normalizer(run)
    return norm.results(), norm


def in_parallel(scenarios, jobs, work):
    """Calls work(scenario) concurrently for each scenario, then sequentially for the serial ones."""
    results = {}
    parallel = [s for s in scenarios if not s.serial]
    # Start the slowest scenarios first, to shorten the total time.
    parallel.sort(key=lambda s: -sum(st.get("sleep", 0) + (2 if "background" in st else 0) for st in s.steps))
    with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
        futures = {pool.submit(work, s): s for s in parallel}
        for f in concurrent.futures.as_completed(futures):
            results[futures[f].name] = f.result()
    for s in scenarios:
        if s.serial:
            results[s.name] = work(s)
    return results


def load_suite_config(root):
    path = root / "suite.toml"
    return tomllib.loads(path.read_text(encoding="utf-8")) if path.exists() else {}


def cmd_check(args, root, scenarios):
    token = args.token if args.token is not None else load_suite_config(root).get("token")
    server = Server(args.base, token)
    server.pause_after_write = args.pause_after_write
    server.probe()
    ref = None
    if args.ref:
        ref = Server(args.ref, token)
        ref.probe()

    def work(s):
        began = time.monotonic()
        try:
            got, norm = run_scenario(s, server)
            if ref:
                want_res, want_norm = run_scenario(s, ref)
                want, _ = merge_runs([want_res], [want_norm])
                known = json.loads(s.golden_path.read_text(encoding="utf-8"))["steps"] if s.golden_path.exists() else []
                for i, w in enumerate(want):
                    if INDEX_HEADER in w["headers"]:
                        expectation = known[i]["headers"].get(INDEX_HEADER, "present") if i < len(known) else "present"
                        w["headers"][INDEX_HEADER] = expectation
            else:
                if not s.golden_path.exists():
                    return ["the scenario has no golden file; run `run.py record` first"], time.monotonic() - began
                want = json.loads(s.golden_path.read_text(encoding="utf-8"))["steps"]
        except ScenarioError as e:
            return [str(e)], time.monotonic() - began
        except (OSError, http.client.HTTPException) as e:
            return [f"request failed: {type(e).__name__}: {e}"], time.monotonic() - began
        except Exception as e:  # One broken scenario must not hide the results of the others.
            return [f"internal error in run.py: {type(e).__name__}: {e}"], time.monotonic() - began
        out = []
        if len(want) != len(got):
            out.append(f"want {len(want)} recorded steps, got {len(got)}: the scenario has changed since it was recorded")
        bad_steps = 0
        for i, (w, g) in enumerate(zip(want, got)):
            if args.recorded_without_acls and "x-consul-default-acl-policy" in w["headers"]:
                w["headers"]["x-consul-default-acl-policy"] = "deny"
            d = diff_step(w, g, norm)
            if d:
                bad_steps += 1
                if bad_steps <= (100 if args.verbose else 3):
                    out.append(f"step {i + 1}: {w['step']}")
                    out += ["    " + x for x in d]
        if bad_steps > 3 and not args.verbose:
            out.append(f"... and {bad_steps - 3} more steps differ")
        if args.verbose:
            for i, g in enumerate(got):
                out_line = f"    . {i + 1} {g['step']} -> {g['status']}"
                print(out_line)
        return out, time.monotonic() - began

    began = time.monotonic()
    results = in_parallel(scenarios, args.jobs, work)
    failed = 0
    for s in scenarios:
        out, took = results[s.name]
        if out:
            failed += 1
            print(f"FAIL {s.name}  ({s.about})")
            for line in out:
                print("    " + line)
        else:
            print(f"ok   {s.name}" + (f"  {took:.1f}s" if args.verbose else ""))
    print(f"{time.monotonic() - began:.1f} s", file=sys.stderr)
    if args.pause_after_write:
        print(f"received {sum(server.values_received)} values")
    print(f"{len(scenarios) - failed} passed, {failed} failed")
    return 1 if failed else 0


def background_writes(server, stop):
    """Sends unrelated writes until `stop` is set, so that no golden file depends on an idle server."""
    c = Client(server)
    tag = "noise-" + secrets.token_hex(3)
    n = 0
    while not stop.is_set():
        n += 1
        try:
            c.send("PUT", f"/v1/kv/{tag}/{n % 7}", server.auth(), b"%d" % n)
            if n % 3 == 0:
                r = c.send("PUT", "/v1/session/create", server.auth(), b'{"LockDelay":"0s"}')
                sid = json.loads(r["body"])["ID"]
                c.send("PUT", f"/v1/kv/{tag}/lock?acquire={sid}", server.auth(), b"")
                c.send("PUT", f"/v1/session/destroy/{sid}", server.auth(), b"")
            if n % 5 == 0:
                c.send("DELETE", f"/v1/kv/{tag}?recurse", server.auth(), None)
        except (OSError, ValueError, LookupError, http.client.HTTPException):
            c.close()
        time.sleep(0.02)
    try:
        c.send("DELETE", f"/v1/kv/{tag}?recurse", server.auth(), None)
    except (OSError, http.client.HTTPException):
        pass
    c.close()


def cmd_record(args, root, scenarios):
    token = args.token if args.token is not None else load_suite_config(root).get("token")
    server = Server(args.base, token)
    server.probe()
    runs = {s.name: [] for s in scenarios}

    def work(s):
        try:
            return run_scenario(s, server)
        except (ScenarioError, OSError, http.client.HTTPException) as e:
            return e

    for run_number in range(args.runs):
        stop = threading.Event()
        t = threading.Thread(target=background_writes, args=(server, stop), daemon=True)
        if run_number != 1:  # The second run has no background writes.
            t.start()
        results = in_parallel([s for s in scenarios if not s.serial], args.jobs, work)
        stop.set()
        if run_number != 1:
            t.join()
        results.update(in_parallel([s for s in scenarios if s.serial], 1, work))
        for name, r in results.items():
            runs[name].append(r)
    unstable = 0
    (root / "golden").mkdir(parents=True, exist_ok=True)
    (root / "golden" / "RECORDED_FROM").write_text(f"server version {server.version}\n", encoding="utf-8")
    for s in scenarios:
        errors = [r for r in runs[s.name] if isinstance(r, Exception)]
        if errors:
            unstable += 1
            print(f"ERROR {s.name}: {type(errors[0]).__name__}: {errors[0]}")
            continue
        golden, bad = merge_runs([r for r, _ in runs[s.name]], [n for _, n in runs[s.name]])
        if bad:
            unstable += 1
            print(f"UNSTABLE {s.name}")
            for b in bad[:8]:
                print("    " + b)
            continue
        s.golden_path.parent.mkdir(parents=True, exist_ok=True)
        s.golden_path.write_text(json.dumps({"about": s.about, "steps": golden}, indent=1, ensure_ascii=False) + "\n",
                                 encoding="utf-8")
    print(f"{len(scenarios) - unstable} recorded, {unstable} unstable or failed")
    return 1 if unstable else 0


def main():
    ap = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    ap.add_argument("command", choices=["check", "record", "list"])
    ap.add_argument("--base", default="http://127.0.0.1:8500", help="URL of the server under test or to record from (default: %(default)s)")
    ap.add_argument("--ref", help="for check: compare with the server at this URL instead of the golden files")
    ap.add_argument("--dir", default=str(HERE), help="directory that contains scenarios/ and golden/ (default: the directory of run.py)")
    ap.add_argument("--only", action="append", default=[], metavar="GLOB", help="select only scenarios whose name matches GLOB (repeatable)")
    ap.add_argument("--exclude", action="append", default=[], metavar="GLOB", help="skip scenarios whose name matches GLOB (repeatable)")
    ap.add_argument("--token", help="ACL management token (default: the token in suite.toml of --dir, if present)")
    ap.add_argument("--recorded-without-acls", action="store_true", help="for check: the server's default ACL policy is deny, unlike in the golden files")
    ap.add_argument("--pause-after-write", type=float, default=0, metavar="SECONDS", help="for check: let the server move each written value to disk, and print the number of values received")
    ap.add_argument("--jobs", type=int, default=8, help="number of scenarios to run concurrently (default: 8)")
    ap.add_argument("--runs", type=int, default=3, help="for record: number of runs that must give the same results (default: 3)")
    ap.add_argument("--skip-serial", action="store_true", help="skip scenarios that need exclusive use of the server")
    ap.add_argument("--only-serial", action="store_true", help="skip all other scenarios")
    ap.add_argument("--verbose", action="store_true", help="for check: print every step, its differences and scenario durations")
    args = ap.parse_args()
    root = pathlib.Path(args.dir).resolve()
    try:
        scenarios = [s for s in load(root, args.only) if not (args.skip_serial if s.serial else args.only_serial)]
        scenarios = [s for s in scenarios if not any(fnmatch.fnmatch(s.name, g) for g in args.exclude)]
        if not scenarios:
            print("no scenario selected; check --dir, --only, --exclude, --skip-serial and --only-serial", file=sys.stderr)
            return 2
        if args.command == "list":
            for s in scenarios:
                print(f"{s.name:44} {s.about}")
            return 0
        return {"check": cmd_check, "record": cmd_record}[args.command](args, root, scenarios)
    except ScenarioError as e:
        print(f"error: {e}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
