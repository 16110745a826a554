#!/usr/bin/env python3
"""Differential fuzzer: sends the same random sequences of valid operations to Consul 1.14 and Lictor, compares the responses,
and shrinks each sequence that reveals a difference.

    BIN=lictor CONSUL=consul fuzz.py [--seed 1] [--runs 20] [--steps 60] [--seconds 180] [--only PROFILE,...] [--agent]

After each step, the fuzzer compares the status, the body and the X-Consul-Results-Filtered-By-ACLs header. After each write, it also
compares a dump of the state and several random read queries, called views. IDs are replaced by their placeholders in the sequence,
and indexes by the step in which they first appeared, so only the equality and order of indexes must match.

Two properties are checked on Lictor only: the X-Consul-Index of a view never decreases, and when the result of a view changes,
its index increases and a blocking query on it returns. The snapshot profiles restore a Consul snapshot into Lictor in the middle
of a sequence, and later a Lictor snapshot into Consul. Each restore must preserve all rows and their indexes.

CASES holds minimal sequences for differences found earlier. They run first. While a case fails, the random sequences avoid its
trigger (see `Generator.may`) or ignore its symptom, so that they can find other differences. `--all` disables this.
`mask_known_differences`, `is_known_difference` and NEVER_GENERATED define the exceptions from the comparison and give the reasons.
"""
import argparse, base64, collections, contextlib, copy, json, os, random, re, select, signal, socket, subprocess, sys, time
from pathlib import Path
from urllib.parse import quote

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "harness/python"))
from lictor_harness import Agents  # noqa: E402

ROOT_TOKEN = "c0ffee00-1111-4222-8333-444444444444"
NO_SESSION = "00000000-dead-4000-8000-000000000000"
OWN_NODES = ("n1", "s1", "n2", "s2", "n1.dc1", "n2.dc2")  # The nodes of the running agents; see `Server` and datacenters.py.
NODE_IDS = ["11111111-1111-4111-8111-11111111111%d" % i for i in range(3)]
ACL = 'acl {\nenabled = true\n%s\ntokens {\ninitial_management = "' + ROOT_TOKEN + '"\nagent = "' + ROOT_TOKEN + '"\n}\n}'
CONFIGS = {"open": "", "deny": ACL % 'default_policy = "deny"', "allow": ACL % 'default_policy = "allow"',
           "list": ACL % 'default_policy = "deny"\nenable_key_list_policy = true'}
STATS = collections.Counter()
AVOIDED = set()  # Names of the failing cases and other avoided features. Empty while CASES run.
Response = collections.namedtuple("Response", "status body index filtered")
secret = lambda n: "5ec2e700-0000-4000-8000-%012d" % n
accessor = lambda n: "acce5500-0000-4000-8000-%012d" % n
to_json = lambda value: json.dumps(value, ensure_ascii=False, separators=(",", ":"))


# ---- servers

class Connection:
    """An HTTP/1.1 connection on which sending a request and reading its response are separate calls."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), 60)
        self.file = self.socket.makefile("rb")

    def send(self, method, path, body=b"", token=None):
        head = f"{method} /v1/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\n"
        self.socket.sendall((head + (f"X-Consul-Token: {token}\r\n" if token else "") + "\r\n").encode() + body)
        return self

    def ready(self, seconds):
        return bool(select.select([self.socket], [], [], seconds)[0])

    def read_response(self):
        first, head, body = self.file.readline(), {}, b""
        if not first:
            raise ConnectionError("the server closed the connection without a response")
        while line := self.file.readline().strip():
            name, _, value = line.decode().partition(":")
            head[name.lower()] = value.strip()
        if "transfer-encoding" in head:
            while chunk := self.file.read(int(self.file.readline(), 16) + 2)[:-2]:
                body += chunk
        else:
            body = self.file.read(int(head.get("content-length", 0)))
        body = json.loads(body) if body and "json" in head.get("content-type", "") else body.decode(errors="replace")
        return Response(int(first.split()[1]), body, int(head.get("x-consul-index", 0)), "x-consul-results-filtered-by-acls" in head)

    def close(self):
        self.file.close()
        self.socket.close()


class Server:
    """Node n1, which receives all requests. It is a server, or with `through_agent` a client agent of server s1.

    In datacenters.py, `number` is that of the datacenter and of its nodes.
    """

    def __init__(self, agents, config, through_agent, number=1, has_wan=False):
        self.binary, self.root_token = agents.binary, None if config == "open" else ROOT_TOKEN
        self.directory, agents.token = agents.directory, self.root_token
        self.datacenters = [self]
        if through_agent:
            server = agents.server("-dev", *self.flags(number, 8, CONFIGS[config]), name=f"s{number}", has_wan=has_wan)
            # Without caching, the agent's own endpoints see an ACL update at once, as a server's do.
            acl = CONFIGS[config].replace("tokens {", 'token_ttl = "1ns"\npolicy_ttl = "1ns"\nrole_ttl = "1ns"\ntokens {')
            agent = agents.client_agent(server, *self.flags(number, 9, acl), name=f"n{number}")
        else:
            server = agent = agents.server("-dev", *self.flags(number, 9, CONFIGS[config]), name=f"n{number}", has_wan=has_wan)
        self.server, self.agent, self.port = server, agent, agent.ports["http"].number
        self.connect()

    def connect(self):
        self.agent.wait_until_ready()
        self.conn = Connection(self.port)

    # Requests go to this server and are executed by it. `Federation` in datacenters.py has the same methods.
    def origin(self, op): return self
    def source_of_rows(self, op, response): return self
    def state_views(self, is_acl): return ACL_STATE if is_acl else STATE
    def is_known_difference(self, op, a, b): return is_known_difference(op, a, b)

    @staticmethod
    def flags(number, id_digit, config):
        hcl = 'connect {\nenabled = false\n}\npeering {\nenabled = false\n}\ncheck_update_interval = "0s"\ndisable_coordinates = true\n'
        return ["-log-level", "error", f"-datacenter=dc{number}", "-node-id", f"99999999-9999-4999-8999-9999999999{number}{id_digit}", "-hcl", hcl + config]

    def request(self, method, path, body=b""):
        return self.conn.send(method, path, body, self.root_token).read_response()

    def command(self, *args):
        env = {**os.environ, "CONSUL_HTTP_ADDR": f"127.0.0.1:{self.port}", "CONSUL_HTTP_TOKEN": self.root_token or ""}
        done = subprocess.run([self.binary, *args], env=env, capture_output=True, text=True, timeout=120)
        return done.returncode and (done.stderr + done.stdout).strip()

    def clear(self, key_prefix):
        """Deletes the state of the previous run. Lock-delays cannot be cleared, so each run uses a new key prefix, @P."""
        self.ids, self.steps, self.rows = {"@P": key_prefix}, {0: 0}, {}
        rows = lambda path: self.request("GET", path).body or []
        self.request("DELETE", "kv/?recurse")
        self.request("PUT", "agent/maintenance?enable=false")
        for kind in "service", "check":
            for name in rows(f"agent/{kind}s"):
                self.request("PUT", f"agent/{kind}/deregister/{name}")
        for row in rows("session/list"):
            self.request("PUT", "session/destroy/" + row["ID"])
        for row in rows("query"):
            self.request("DELETE", "query/" + row["ID"])
        for row in rows("catalog/nodes"):
            if row["Node"] not in OWN_NODES:
                self.request("PUT", "catalog/deregister", to_json({"Node": row["Node"]}).encode())
        for many, one in (("tokens", "token"), ("roles", "role"), ("policies", "policy")) if self.root_token else ():
            for row in rows("acl/" + many):
                if not built_in(row):
                    self.request("DELETE", f"acl/{one}/{row.get('ID') or row['AccessorID']}")

    def expand(self, pattern):
        """Expands placeholders. @S1 is an ID. <M kind name> and <C kind name> are the ModifyIndex and CreateIndex of a row, or 1 if it is missing."""
        pattern = re.sub(r"@P|@[A-Z]\d+", lambda m: self.ids.get(m[0], NO_SESSION), pattern)
        return re.sub(r'"?<([MC]) ([^>]*)>"?', lambda m: str(self.rows.get(m[2], {}).get({"M": "ModifyIndex", "C": "CreateIndex"}[m[1]], 1)), pattern)

    def send(self, conn, op, extra=""):
        body, path, token = op.get("body", ""), quote(self.expand(op["path"]), safe="/?&="), op.get("token")
        path += extra and ("&" if "?" in path else "?") + extra
        token = self.root_token if token is None else token and secret(token)  # Token 0 means an anonymous request.
        return conn.send(op["method"], path, self.expand(body if isinstance(body, str) else to_json(body)).encode(), token)

    def execute(self, op):
        response = self.send(self.conn, op).read_response()
        if "save" in op and response.status == 200:
            self.ids[op["save"]] = response.body["ID"]
        return response

    def remember_rows(self, views, responses):
        self.rows = {}
        for view, response in zip(views, responses):
            body = response.body or []
            if view["path"] == "kv/?recurse":
                self.rows.update({"kv " + row["Key"]: row for row in body})
            elif view["path"] == "health/state/any":
                self.rows.update({f"check {row['Node']} {row['CheckID']}": row for row in body})
            elif view["path"].startswith("catalog/node/") and body:
                self.rows["node " + body["Node"]["Node"]] = body["Node"]
                self.rows.update({f"service {body['Node']['Node']} {name}": row for name, row in body["Services"].items()})

    def normalize(self, value, step, floor=0, name=""):
        """Replaces IDs with placeholders and indexes with step numbers, and removes built-in rows."""
        if isinstance(value, dict):
            if name == "Node" and built_in(value):
                return value["Node"]
            return {k: self.normalize(v, step, floor, k) for k, v in value.items()}
        if isinstance(value, list):
            return [self.normalize(v, step, floor) for v in value if not built_in(v)]
        if name in ("CreateIndex", "ModifyIndex") and step is not None and value > 1:
            return self.steps.setdefault(value, f"step {step}" + ("" if value > floor else ", below an earlier index"))
        if isinstance(value, str) and len(value) >= 8:
            for known, real in self.ids.items():
                value = value.replace(real, known)
            return re.sub(r"index \d+ != \d+", "index N != M", value)
        return value


def built_in(row):
    return isinstance(row, dict) and (
        row.get("Node") in OWN_NODES and (row.get("CheckID") == "serfHealth" or "Meta" in row) or row.get("SecretID") in (ROOT_TOKEN, "anonymous")
        or "Hash" in row and str(row.get("ID")).startswith("00000000-0000"))


# ---- exceptions from the comparison

def mask_known_differences(op, value, name=""):
    if isinstance(value, dict):
        # Fields that exist in only one of Consul 1.14 and 1.20.6, and fields that hold a timestamp or a hash of IDs.
        ignored = ("ServiceLocality", "Locality", "SamenessGroup", "Legacy", "Hash", "CreateTime", "ExpirationTime", "LastContact")
        if "snapshot-empty-lists" in AVOIDED:
            ignored += tuple(k for k in ("Checks", "ServiceTags", "Datacenters") if not value.get(k))
        if "CheckID" in value and value["Node"] == "n1":  # Consul's catalog keeps the old values unless another field changes.
            ignored += ("Interval", "Timeout", "ModifyIndex")
        if value.get("Node") == "n1" and "Service" in value:  # Consul's agent rewrites unchanged services.
            meta = {"Meta": value["Service"]["Meta"] or None} if "agent-empty-meta" in AVOIDED else {}
            value = {**value, "Service": {**value["Service"], "ModifyIndex": 0, **meta}}
        if "services-all-hidden" in AVOIDED and not value.get("Services"):
            ignored += ("Services",)
        if "anonymous-told-of-filter" in AVOIDED and op.get("token") == 0:
            ignored += ("ResultsFilteredByACLs",)
        if "txn-errors-order" in AVOIDED and value.get("Errors"):
            value = {**value, "Errors": sorted([e for e in value["Errors"] if "denied" in e["What"]] or value["Errors"], key=lambda e: e["OpIndex"])}
        return {k: mask_known_differences(op, v, k) for k, v in value.items() if k not in ignored}
    if isinstance(value, list):
        value = [mask_known_differences(op, v) for v in value]
        # These lists are ordered by random IDs or by Go map iteration.
        if op["path"].startswith(("session/", "acl/", "query")) and not name or op["path"].startswith("catalog/services"):
            value.sort(key=lambda v: to_json([v.get("AccessorID"), v.get("ID")] if isinstance(v, dict) else v))
        if "checks-order" in AVOIDED and op["path"].startswith("health/checks") and not name:
            value.sort(key=lambda v: (v["Node"], v["CheckID"]))
        if "?passing" in op["path"] and not name:  # Consul replaces a filtered-out instance with the last one in the list.
            value.sort(key=lambda v: to_json([v["Node"], v["Service"]["ID"]]))
        return value
    if isinstance(value, str) and len(value) >= 8:
        value = value.replace("rpc error making call: ", "")  # Consul's client agent adds this prefix to a server's error.
        # Consul 1.20.6 words errors for the anonymous token differently: tests/conformance/acl/golden/auth/anonymous.json.
        value = value.replace("token with AccessorID '00000000-0000-0000-0000-000000000002'", "anonymous token")
        value = value.replace(". The anonymous token is used implicitly when a request does not specify a token.", "")
        if "denial-of-empty-name" in AVOIDED:
            value = value.replace(' on ""', "")
        if "role-policy-text" in AVOIDED:
            value = re.sub(r".*No such (ACL )?(policy|role) with.*", "No such link", value)
        if "txn-check-text" in AVOIDED and op["path"] == "txn":
            value = re.sub("Unknown service ID .*", "Missing service registration", value)
    return value


# Features that random sequences never use, because Lictor intentionally differs from Consul 1.14. Each is listed in
# docs/reference/compatibility.md.
NEVER_GENERATED = {
    "live-node-without-id": "a registration without an ID clears the ID of a live agent's node in Consul, which frees its name",
    "node-renamed-with-acls": "Lictor also requires permission on the node that a registration renames",
    "id-case": "Consul treats service and check IDs as case-sensitive in only some components",
    "node-case": "Consul treats node names as case-sensitive in only some components",
    "check-type": "Consul ignores an update that changes only a check's Type, and drops Type in a transaction",
    "txn-tagged-addresses": "Consul drops a service's TaggedAddresses in a transaction",
    "txn-check-cas-alone": "Consul returns 200 and commits the other operations if the check's node or service is missing",
    "txn-with-lock-delay": "if a transaction invalidates a session, Consul starts the lock-delay after the transaction, even after a rollback",
    "identity-elsewhere": "in Consul, a service identity scoped to another datacenter restricts an unscoped identity of the same name",
}


def omits_unreadable_nodes(path, a, b):
    """Returns whether Lictor's response `b` lists a subset of the services and tags in Consul's `a`, selected by node metadata.

    Consul also tests the metadata of nodes that the token cannot read. Lictor does not, because the result would reveal it.
    """
    return (path.startswith("catalog/services?node-meta") and a["status"] == 200 and {**a, "body": 0} == {**b, "body": 0}
            and all(name in a["body"] and set(tags) <= set(a["body"][name]) for name, tags in b["body"].items()))


def is_known_difference(op, a, b):
    """Returns whether Consul's response `a` and Lictor's response `b` differ in an intended way, or as a failing case already reports."""
    statuses, path = (a["status"], b["status"]), op["path"]
    if op["method"] == "DELETE" and path.startswith("acl/") and statuses == (200, 404):
        return True  # Consul 1.20.6 returns 404 when the object to delete does not exist.
    if "token" in op and op["method"] == "GET" and omits_unreadable_nodes(path, a, b):
        return True
    generic_denial = (a["status"] == 200 or a["body"] == "ACL not found") and b["body"] == "Permission denied"
    return any(holds and name in AVOIDED for name, holds in {
        "destroy-missing-session": generic_denial and path.startswith("session/destroy"),
        "renew-with-unknown-token": path.startswith("session/renew") and a["body"] == "ACL not found" and b["status"] == 404,
        "register-unchanged-node": generic_denial and path == "catalog/register",
        "check-before-checks": path == "catalog/register" and {"Check", "Checks"} <= set(op["body"]) and min(statuses) > 400,
        "denial-names-node-first": path == "catalog/register" and statuses == (403, 403),
        "unknown-is-denied": path.startswith(("agent/", "catalog/")) and statuses in ((404, 403), (500, 403)),
        "filtered-header": bool(re.match("agent/|.*node-meta", path)) and {**a, "filtered": 0} == {**b, "filtered": 0},
    }.items())


# ---- running and shrinking sequences

def differences(a, b, at=""):
    if isinstance(a, dict) and isinstance(b, dict):
        for name in {**a, **b}:
            yield from differences(a.get(name, "(absent)"), b.get(name, "(absent)"), f"{at}.{name}")
    elif isinstance(a, list) and isinstance(b, list) and len(a) == len(b):
        for x, y in zip(a, b):
            yield from differences(x, y, at + "[]")
    elif a != b:
        yield at, a, b


def route(op):
    return op["method"] + " " + re.match(r"kv|query|[\w-]*(/[\w-]+)?", op["path"])[0]


def format_op(op):
    body = op.get("body", "")
    return " ".join(filter(None, ["at" in op and f"at {op['at']}:", op["method"], op["path"], op.get("dc") and f"[{op['dc']}]", body != "" and to_json(body),
                                  "token" in op and f"[token {op['token']}]", "save" in op and "-> " + op["save"]]))


def make_op(method, path="", body=None, **extra):
    return {"method": method, "path": path, **({} if body is None else {"body": body}), **extra}


GET, PUT, DELETE = (lambda *a, m=m, **k: make_op(m, *a, **k) for m in ("GET", "PUT", "DELETE"))
TO_LICTOR, TO_CONSUL = make_op("SNAPSHOT", "to-lictor"), make_op("SNAPSHOT", "to-consul")
STATE = [GET(p) for p in ("kv/?recurse", "session/list", "catalog/node/x", "catalog/node/y", "health/state/any", "query")]
ACL_STATE = [GET("acl/" + p) for p in ("tokens", "roles", "policies")]


def transfer_snapshot(source, target, flags, views):
    """Clears `target` and restores a snapshot of `source` into it. Yields (kind, message) for each difference after the restore."""
    views = views + [GET("acl/policy/" + name) for name in source.ids if name[1] == "L"]
    file = os.path.join(source.directory, "snapshot")
    target.clear("")
    if error := source.command("snapshot", "save", *flags, file) or target.command("snapshot", "restore", file):
        yield "command", error
        return
    target.connect()
    target.ids, target.steps, target.rows = dict(source.ids), dict(source.steps), source.rows
    for view in views:
        before, after = source.execute(view), target.execute(view)
        times = lambda response: sorted(re.findall(r'"\w+Time":"[^"]*"', to_json(response.body)))
        both = [{"rows": mask_known_differences(view, source.normalize(x.body, None)), "times": times(x)} for x in (before, after)]
        for at, a, b in differences(*both) if 200 in (before.status, after.status) else ():
            yield route(view) + at, f"{format_op(view)} {at}: before the restore {to_json(a)[:300]}, after {to_json(b)[:300]}"
    STATS["snapshots"] += 1


def wait_for_catalog_sync(server):
    """Waits until the catalog matches the agent's local state. Only `count_late_invalidations` tests that this sync is immediate."""
    summarize = lambda rows: sorted(to_json([row.get(k) or None for k in ("CheckID", "Status", "Output", "ServiceID", "ID", "Service", "Tags", "Port", "Address", "Meta", "Weights", "EnableTagOverride")])
                                for row in rows if not built_in(row) and row.get("ID") != "consul")
    for _ in range(50):
        time.sleep(0.01)
        checks, services, health, node = (server.request("GET", p).body for p in ("agent/checks", "agent/services", "health/node/n1", "catalog/node/n1"))
        if summarize([*checks.values(), *services.values()]) == summarize([*health, *node["Services"].values()]):
            return


def run_sequence(pair, ops, views=()):
    """Runs `ops` on both servers and returns {kind of difference: (step, message)}. Stops when the states diverge."""
    consul, lictor = pair
    found, last, blocking, agreed = {}, {}, {}, {}
    key_prefix, restored_to_consul = "w" + os.urandom(4).hex(), False
    for server in pair:
        server.clear(key_prefix)

    def compare(op, responses, prefix=""):
        STATS["responses"] += 1
        if agreed.get(id(op)) == responses:
            return True
        sources = [s.source_of_rows(op, x) for s, x in zip(pair, responses)]
        a, b = ({"status": x.status, "body": mask_known_differences(op, s.normalize(x.body, step, floors[s])), "filtered": x.filtered} for s, x in zip(sources, responses))
        if op["method"] == "GET" and re.fullmatch(r"kv/[^?]*(\?raw)?", op["path"]) and a["status"] == 200:
            a["index"], b["index"] = (s.steps.get(x.index) for s, x in zip(sources, responses))
        if restored_to_consul and "snapshot-check-changed" in AVOIDED:
            a, b = (json.loads(to_json(x), object_hook=lambda row: {**row, "ModifyIndex": 0} if "CheckID" in row else row) for x in (a, b))
        if lictor.is_known_difference(op, a, b):
            return True
        for at, x, y in [(f" {a['status']}/{b['status']}", a["body"], b["body"])] if a["status"] != b["status"] else differences(a, b):
            hint = re.sub(r'''"[^"]*"|'[^']*'|\d+''', "", x)[:40] if isinstance(x, str) and len(x) > 14 else ""
            found.setdefault(f"{prefix}{route(op)}{at} {hint}", (step, f"{format_op(op)[:80]} {at}: Consul {to_json(x)[:400]}, Lictor {to_json(y)[:400]}"))
            break
        else:
            agreed[id(op)] = responses
        return a == b

    def watch(n, view, now):
        before, last[n] = last.get(n), now
        if before and before.index and now.index:
            changed = before.body != now.body
            STATS["changed views"] += changed
            if now.index < before.index or changed and now.index == before.index:
                how = "decreased" if now.index < before.index else "did not change with the result"
                found.setdefault(f"index {how} {route(view)}", (step, f"{format_op(view)}: Lictor's index {how} ({before.index}, {now.index})"))
            elif changed and n in blocking and not blocking[n].ready(3):
                found.setdefault(f"no wake-up {route(view)}", (step, f"{format_op(view)}: Lictor's blocking query did not return after the result changed"))
        if n in blocking and (not before or before != now or blocking[n].ready(0)):
            blocking.pop(n).close()
        if n not in blocking and now.index:
            blocking[n] = lictor.send(Connection(lictor.origin(view).port), view, f"index={now.index}&wait=5m")

    for step, op in enumerate(ops, 1):
        floors = {datacenter: max(datacenter.steps) for s in pair for datacenter in s.datacenters}
        is_acl_write = op["path"].startswith("acl/")
        if op["method"] == "SNAPSHOT":
            transfer = (consul, lictor, []) if op == TO_LICTOR else (lictor, consul, ["-format=consul"])
            mismatches = dict(transfer_snapshot(*transfer, STATE + (ACL_STATE if consul.root_token else [])))
            found.update({f"snapshot {op['path']} {kind}": (step, message) for kind, message in mismatches.items()})
            last.clear()
            restored_to_consul = op == TO_CONSUL
            if mismatches:
                break
            continue
        responses = [s.execute(op) for s in pair]
        STATS["steps"] += 1
        STATS[f"status {responses[0].status}"] += 1
        same = compare(op, responses)
        if op["method"] == "GET":
            continue
        if is_acl_write:  # An ACL write can change the results visible to a token without changing their index.
            last.clear()
        state = lictor.state_views(is_acl_write)
        if op["path"].startswith("agent/"):
            wait_for_catalog_sync(lictor)
        dumps = [[s.execute(view) for view in state] for s in pair]
        known = dict(found)
        if not all(compare(view, both, f"after {route(op)}: ") for view, *both in zip(state, *dumps)):
            found = found if same else known
            break
        if not is_acl_write:
            for server, dump in zip(pair, dumps):
                server.remember_rows(state, dump)
            for n, view in enumerate(views):
                if op.get("save", "?!") in view["path"]:  # The placeholder in this view has just been bound to a new ID.
                    last.pop(n, None)
                both = [s.execute(view) for s in pair]
                compare(view, both)
                watch(n, view, both[1])
    for conn in blocking.values():
        conn.close()
    return found


def reductions(value):
    """Yields copies of `value` with one item, field or line removed."""
    if isinstance(value, (list, dict)):
        keys = list(value) if isinstance(value, dict) else range(len(value))
        for key in keys:
            if key not in ("Verb", "Key", "Node", "Address", "CheckID", "KV", "Name", "LockDelay", "Session", "SecretID", "AccessorID", "Status") and len(value) > 1 \
                    and not (key in ("ID", "Service", "Check") and ("Verb" in value or isinstance(value.get("Service"), str))):
                reduced = copy.copy(value)
                del reduced[key]
                yield reduced
        for key in keys:
            for part in reductions(value[key]):
                reduced = copy.copy(value)
                reduced[key] = part
                yield reduced
    elif isinstance(value, str) and "\n" in value:
        yield from ("\n".join(lines) for lines in reductions(value.split("\n")))


def shrink(pair, ops, views, kind, seconds):
    end, saved_stats = time.time() + seconds, STATS.copy()
    fails = lambda ops, views: time.time() < end and kind in run_sequence(pair, ops, views)
    views = next((minimal for minimal in [[]] + [[v] for v in views if route(v) in kind] if fails(ops, minimal)), views)
    for size in len(ops) // 2, len(ops) // 4, 4, 2, 1, 0, 1:
        at = 0
        while at < len(ops) - bool(size):
            if size:
                reduced = ops[:at] + ops[min(at + size, len(ops) - 1):]
                ops, at = (reduced, at) if fails(reduced, views) else (ops, at + size)
                continue
            tried = 0
            while bodies := list(reductions(ops[at].get("body")))[tried:]:
                reduced = ops[:at] + [{**ops[at], "body": bodies[0]}] + ops[at + 1:]
                ops, tried = (reduced, tried) if fails(reduced, views) else (ops, tried + 1)
            at += 1
    result = run_sequence(pair, ops, views).get(kind)
    STATS.clear()
    STATS.update(saved_stats)
    return ops, result and result[1]


# ---- random sequences

KEYS = ["@P" + k for k in ("", "/", "/a", "/a/", "/a/b", "/a/b/c", "/a/bb", "/a-b", "/a0", "/ab", "/A", "/b", "/b/a", "/é/ü", "/a b")]


class Generator:
    def __init__(self, seed, weights, acl, avoid):
        self.random, self.weights, self.acl, self.avoid = random.Random(seed), weights, acl, avoid
        self.keys = self.random.sample(KEYS, self.pick(2, 4, 8))
        self.made = collections.Counter()
        # Each sequence enables a random subset of the rare features, so that they are tested both alone and in combination.
        self.rare = collections.defaultdict(lambda: self.chance(0.5))
        self.service_access = {(True, ""): "read", (False, "web"): "write"} if self.rare["identities"] else {}

    def may(self, name, probability=1.0): return self.rare[name] and self.chance(probability) and name not in self.avoid
    def pick(self, *options): return self.random.choice(options)
    def chance(self, probability): return self.random.random() < probability
    def some(self, *options, most=2): return self.random.sample(options, self.random.randint(0, min(most, len(options))))
    def fields(self, probability, **options): return {k: self.pick(*v) for k, v in options.items() if self.chance(probability)}
    def key(self): return self.pick(*self.keys)
    def prefix(self): return "" if self.chance(0.06) else self.key()[:self.random.randint(2, 8)]
    def value(self): return self.pick("", "1", "1", "2", "é<\0")
    def flags(self): return self.pick(0, 1, 2 ** 64 - 1)
    def index(self, row): return self.pick(0, f"<M {row}>", f"<M {row}>", f"<M {row}>", f"<C {row}>")
    def recent(self, kind, back=3): return f"@{kind}{max(1, self.made[kind] - self.random.randrange(back))}"
    def vary_case(self, name, feature): return name.upper() if self.may(feature, 0.15) else name
    def node(self): return self.vary_case(self.pick("x", "x", "y"), "node-case")
    def status(self): return self.pick("passing", "passing", "passing", "warning", "critical")

    def new(self, kind):
        self.made[kind] += 1
        return f"@{kind}{self.made[kind]}"

    def kv(self):
        key = self.key()
        cas = f"cas={self.index('kv ' + key)}"
        if self.chance(0.25):
            return DELETE("kv/" + self.pick(key, f"{key}?{cas}", self.prefix() + "?recurse"))
        locks = ["acquire=" + self.recent("S")] * 3 + ["release=" + self.recent("S")] if "session" in self.weights else []
        query = "&".join(filter(None, [self.pick("", cas, *locks), self.chance(0.3) and f"flags={self.flags()}"]))
        return PUT(f"kv/{key}" + (query and "?" + query), self.value())

    def session(self):
        if self.made["S"] and self.chance(0.4):
            return PUT(f"session/{self.pick('destroy', 'destroy', 'renew')}/{self.recent('S')}")
        body = self.fields(0.5, Name=["s", "é"], Behavior=["release", "delete"], TTL=["600s", "1h", "0s", ""])
        body["LockDelay"] = "60s" if self.may("lock-delay", 0.5) else "0s"
        if "catalog" in self.weights and self.chance(0.85):
            body.update(Node=self.node(), NodeChecks=[])
        if "Node" in body or "agent" in self.weights:
            checks = lambda: [self.vary_case(c, "id-case") for c in self.some("c0", "c0", "c1", "c2")]
            body.update(self.fields(0.4, NodeChecks=[checks()], Checks=[checks()], ServiceChecks=[[{"ID": c} for c in checks()]]))
        locks_nothing = body["LockDelay"] != "0s" and "running-lock-delay" in self.avoid
        return PUT("session/create", body, save=self.new("D" if locks_nothing else "S"))

    def node_row(self, name):
        row = {"Node": name, "Address": self.pick("192.0.2.1", "192.0.2.1", "192.0.2.2")}
        if self.rare["node ids"] and not self.may("node-without-id", 0.3):
            may_rename = self.may("node-other-id", 0.3) and (not self.acl or self.may("node-renamed-with-acls"))
            row["ID"] = self.pick(*NODE_IDS) if may_rename else NODE_IDS[name.lower() == "y"]
        return {**row, **self.fields(0.2, Meta=self.maps(), TaggedAddresses=[{"wan": "192.0.2.9"}])}

    def maps(self):
        return [{"m": "1"}, {"m": "2", "n": ""}] + [{}] * self.may("empty-lists")

    def service_name(self, n):
        return "web" if n == 1 or self.rare["one name"] else "db"

    def service_row(self):
        n = self.pick(1, 2)
        name = self.pick("web", "db") if not self.acl and self.may("service-renamed", 0.3) else self.service_name(n)
        row = {"ID": self.vary_case(f"s{n}", "id-case"), "Service": name, "Tags": [["a"], ["b", "A"]][n - 1]}
        if self.may("service-retagged", 0.4):
            row["Tags"] = self.pick(None, ["b"], ["a", "a"], *[[]] * self.may("empty-lists"))
        if self.chance(0.5):
            row.update(self.fields(0.3, Port=[80, 81], Address=["192.0.2.5", "host"], Meta=self.maps(), EnableTagOverride=["agent" not in self.weights or self.may("tag-override")],
                                   TaggedAddresses=[{"wan": {"Address": "192.0.2.9", "Port": 1}}]))
        if not self.may("service-without-weights", 0.7):
            row["Weights"] = {"Passing": self.pick(1, 1, 3), "Warning": 1}
        return row

    def check_row(self, node):
        n = self.pick(0, 0, 1, 2)
        row = {"Node": node, "CheckID": self.vary_case(f"c{n}", "id-case"), "Name": "c", "Status": self.status(), **self.fields(0.15, Output=["o"], Notes=["n"])}
        if not self.acl and self.may("check-moved", 0.2):  # Lictor also requires permission for the check that is overwritten.
            n = self.pick(0, 1, 2)
        if n:
            row["ServiceID"] = f"s{n}"
        if self.chance(0.05):
            del row["Status"]
        if self.may("check-type", 0.2):
            row["Type"] = "http"
        if self.may("check-definition", 0.2):
            row["Definition"] = {"Interval": "10s", **self.fields(0.4, HTTP=["http://192.0.2.1/"], TCP=["192.0.2.1:1"], Timeout=["1.5s"], Method=["PUT"],
                                 Header=[{"A": ["b"]}], Body=["b"], TLSSkipVerify=[True], DeregisterCriticalServiceAfter=["1h" if self.may("definition-durations") else "1h0m0s"])}
        return row

    def register(self, node):
        return {{"Meta": "NodeMeta"}.get(k, k): v for k, v in self.node_row(node).items()}

    def catalog(self):
        node = self.node()
        if self.chance(0.2):
            service, check = {"ServiceID": self.service_row()["ID"]}, {"CheckID": self.check_row(node)["CheckID"]}
            target = {**service, **check} if self.may("deregister-both", 0.3) else self.pick({}, service, service, check, check)
            return PUT("catalog/deregister", {"Node": node, **target})
        body = {**self.register(node), **self.fields(0.2, SkipNodeUpdate=[True]), **self.fields(0.5, Service=[self.service_row()])}
        checks = [self.check_row(node) for _ in range(2)]
        if checks[0]["CheckID"].lower() == checks[1]["CheckID"].lower() and not self.may("check-before-checks"):
            checks.pop()
        return PUT("catalog/register", {**body, **self.pick({}, {"Check": checks[0]}, {"Checks": checks}, {"Check": checks[0], "Checks": checks[1:]})})

    def agent(self):
        n, on = self.pick(0, 1, 2), self.pick("true", "false", "false")
        check = {"Name": "c", "TTL": "1h", **self.fields(0.8, Status=[self.status()])}
        service = {{"Service": "Name"}.get(k, k): v for k, v in self.service_row().items()}
        service.update(self.fields(0.6, Check=[{**check, "CheckID": "c" + service["ID"][1]}]))
        return self.pick(
            *[PUT("agent/check/register", {**check, "ID": f"c{n}", **({"ServiceID": f"s{n}"} if n else {})})] * 3,
            *[PUT("agent/service/register" + self.pick("", "?replace-existing-checks=true"), service)] * 3,
            PUT(f"agent/check/{self.pick('pass', 'warn', 'fail')}/c{n}"), PUT(f"agent/check/update/c{n}", {"Status": self.status(), "Output": self.pick("", "o")}),
            PUT(f"agent/check/deregister/c{n}"), PUT(f"agent/service/deregister/s{n or 1}"),
            PUT(f"agent/maintenance?enable={on}"), PUT(f"agent/service/maintenance/s{n or 1}?enable={on}"))

    def txn_op(self):
        if "catalog" in self.weights and self.chance(0.5) and (not self.rare["lock-delay"] or self.may("txn-with-lock-delay")):
            kind, node, verb = self.pick("Node", "Service", "Check", "Check"), self.node(), self.pick("set", "set", "set", "get", "cas", "delete", "delete-cas")
            row = self.node_row(node) if kind == "Node" else self.service_row() if kind == "Service" else self.check_row(node)
            if verb == "delete-cas" and not self.may("txn-delete-cas-missing"):
                verb = "delete"
            if kind == "Service" and not self.may("txn-tagged-addresses"):
                row.pop("TaggedAddresses", None)
            if "ServiceID" in row:  # Consul checks permissions against the ServiceName in the request.
                row["ServiceName"] = self.service_name(int(row["ServiceID"][1]))
            first = []
            if (kind, verb) == ("Check", "cas") and not self.may("txn-check-cas-alone"):
                first = [{"Node": {"Verb": "set", "Node": self.node_row(node)}}]
                verb = "set" if "ServiceID" in row else verb
            if "cas" in verb:
                row["ModifyIndex"] = self.index(f"node {node}" if kind == "Node" else f"{kind.lower()} {node} {row.get('ID') or row['CheckID']}")
            return first + [{kind: {"Verb": verb, **({"Node": node} if kind == "Service" else {}), kind: row}}]
        verb = self.pick(*"set set set cas get get-or-empty get-tree check-index check-not-exists delete delete-tree delete-cas".split(),
                         *["lock", "lock", "unlock", "check-session"] * ("session" in self.weights))
        op = {"Verb": verb, "Key": self.prefix() if verb == "delete-tree" else self.prefix() or "@P" if verb == "get-tree" else self.key()}
        extra_fields = self.may("txn-spare-fields", 0.2)  # Clients may send back all fields of a row that they have read.
        if extra_fields or verb in ("set", "cas", "lock", "unlock"):
            op.update(Value=base64.b64encode(self.value().encode()).decode(), **self.fields(0.3, Flags=[self.flags()]))
        if extra_fields or verb in ("cas", "check-index", "delete-cas"):
            op["Index"] = self.index("kv " + op["Key"])
        if extra_fields or verb in ("lock", "unlock", "check-session"):
            op["Session"] = self.recent("S")
        return [{"KV": op}]

    def txn(self):
        return PUT("txn", [op for _ in range(self.pick(1, 1, 2, 2, 3, 5)) for op in self.txn_op()])

    def query(self):
        body = {"Name": self.pick("q1", "q2"), "Service": {"Service": "web", **self.fields(0.4, OnlyPassing=[True], Tags=[["a", "!b"]], NodeMeta=[{"m": "1"}],
                IgnoreCheckIDs=[["c1"]])}, **self.fields(0.5, Session=[self.recent("S")], DNS=[{"TTL": "5s"}])}
        if self.made["Q"] and self.chance(0.4):
            return self.pick(DELETE("query/" + self.recent("Q")), PUT("query/" + self.recent("Q"), body))
        return make_op("POST", "query", body, save=self.new("Q"))

    def read(self):
        prefix = self.prefix()
        paths = ["kv/" + p for p in (self.key() + self.pick("", "", "?raw"), prefix + "?recurse", prefix + "?keys",
                                     f"{prefix}?keys&separator={self.pick('/', '/', 'b', '/b', 'a/', 'é')}")]
        node = self.node() if "catalog" in self.weights else "n1"
        if "session" in self.weights:
            paths += ["session/list", "session/node/" + node, "session/info/" + self.recent("S")]
        if "catalog" in self.weights or "agent" in self.weights:
            name, only = self.vary_case(self.pick("web", "web", "db"), "service-case"), self.pick("", "", "?tag=a", "?node-meta=m:1")
            paths += [f"health/service/{name}{only}", f"health/service/{name}?passing", f"health/checks/{name}{only}", "health/node/" + node,
                      f"health/state/{self.status()}{only}", "catalog/services" + only]
            paths += ["agent/checks", "agent/services"] if node == "n1" else [
                f"catalog/service/{name}{only}", "catalog/nodes" + only, "catalog/node/" + node, "catalog/node-services/" + node]
        return GET(self.pick(*paths))

    def rules(self):
        rules = []
        for _ in range(self.pick(1, 2, 4, 7)):
            kind = self.pick("key", "key", "key", "session", *["node", "node", "service", "service"] * ("catalog" in self.weights or "agent" in self.weights))
            is_prefix = self.chance(0.65)
            name = (self.prefix() if is_prefix else self.key()) if kind == "key" else "" if is_prefix and self.chance(0.7) else \
                self.pick("web", "db", "w") if kind == "service" else self.pick("x", "y", "n1", "n")
            access = self.pick("write", "write", "write", "read", "deny", "list" if kind == "key" else "read")
            if kind == "service":  # Key, node and session rules may conflict. Service rules must not, because 1.14 is not a valid reference for them.
                access = self.service_access.setdefault((is_prefix, name), access)
            rules.append((kind + "_prefix" * is_prefix, name, access))
        if self.chance(0.15):
            return to_json({kind: {name: {"policy": access} for k, name, access in rules if k == kind} for kind, _, _ in rules})
        return "\n".join('%s "%s" { policy = "%s" }' % rule for rule in rules)

    def grant(self, kind=None, n=None):
        """Returns an operation that creates a policy, role or token. Without arguments, it updates or deletes one."""
        fresh, kind = bool(kind), kind or self.pick("policy", "policy", "role", "token")
        n = n or self.random.randint(1, {"policy": 4, "role": 2, "token": 3}[kind])
        name = {"policy": f"@L{n}", "role": f"@R{n}", "token": accessor(n)}[kind]
        if not fresh and self.chance(0.12):
            return DELETE(f"acl/{kind}/{name}")
        if kind == "policy":
            body = {"Name": f"p{n}", "Rules": self.rules(), **self.fields(0.1, Datacenters=[["dc1"], ["dc2"], ["dc2", "dc1"]], Description=["d"])}
        else:
            body = {"Policies": [self.pick({"Name": f"p{i}"}, {"ID": f"@L{i}"}) for i in self.some(1, 2, 3, 4, most=4)], **self.fields(
                0.25 * self.rare["identities"], Description=["d"], NodeIdentities=[[{"NodeName": "x", "Datacenter": self.pick("dc1", "dc2")}]],
                ServiceIdentities=[[{"ServiceName": "web", **self.fields(0.4, Datacenters=[["dc1"], ["dc2"] if self.may("identity-elsewhere") else ["dc1", "dc2"]])}]])}
            body.update({"Name": f"r{n}"} if kind == "role" else {"AccessorID": name, "SecretID": secret(n), "Roles": [{"Name": f"r{i}"} for i in self.some(1, 2)]})
            if kind == "token" and fresh:
                body.update(self.fields(0.2, ExpirationTTL=["1h"]))
        return PUT(f"acl/{kind}" + ("" if fresh else "/" + name), body, **({"save": name} if fresh and kind != "token" else {}))

    def with_token(self, op):
        return {**op, "token": self.pick(0, *[1, 2, 3] * 4)} if self.acl and not op["path"].startswith(("acl/", "catalog/node/")) and self.chance(0.7) else op

    def sequence(self, steps):
        ops = [self.grant(kind, n + 1) for kind, count in (("policy", 4), ("role", 2), ("token", 3)) for n in range(count) if self.acl]
        if "catalog" in self.weights:
            ops += [PUT("catalog/register", {**self.register(node), "Service": self.service_row(), "Check": {"CheckID": "c0", "Name": "c", "Status": "passing"}}) for node in "xxy"]
        if "session" in self.weights:
            ops += [self.session(), self.session()]
        ops += [self.with_token(getattr(self, kind)()) for kind in self.random.choices(list(self.weights), list(self.weights.values()), k=steps)]
        return ops, [self.with_token(self.read()) for _ in range(6)]


LOCKS = dict(kv=6, session=2, txn=4, read=2)
PROFILES = {  # name: (server configuration, weight of each kind of step)
    "kv": ("open", dict(kv=5, txn=3, read=2)),
    "locks": ("open", LOCKS),
    "catalog": ("open", dict(LOCKS, session=4, catalog=6, query=1)),
    "agent": ("open", dict(kv=3, session=4, agent=8, read=2)),
    "snapshot": ("open", dict(LOCKS, session=4, catalog=5, query=1, read=0)),
    "acl-keys": ("deny", dict(LOCKS, read=8, grant=1)),
    "acl-catalog": ("deny", dict(LOCKS, kv=2, catalog=5, read=8, grant=1)),
    "acl-agent": ("deny", dict(session=2, agent=8, read=4)),  # No ACL updates: Consul's agent keeps using the token of a registration.
    "acl-snapshot": ("deny", dict(LOCKS, catalog=2, grant=3)),
    "acl-key-list": ("list", dict(LOCKS, read=8, grant=1)),
    "acl-default-allow": ("allow", dict(LOCKS, catalog=3, read=8, grant=1)),
}


# ---- cases for differences found earlier, as name: (server configuration, steps[, views])

def register(node="x", **extra): return PUT("catalog/register", {"Node": node, "Address": "192.0.2.1", **extra})
def check(**extra): return {"CheckID": "c1", "Name": "c", "Status": "passing", **extra}
def kv(verb, key="@P/a", **extra): return {"KV": {"Verb": verb, "Key": key, **extra}}
def agent_service(tag, **extra): return PUT("agent/service/register", {"Name": "web", "Tags": [tag], **extra})
def agent_check(**extra): return PUT("agent/check/register", {"Name": "c1", "ServiceID": "web", "TTL": "1h", **extra})
def session(n, **extra): return PUT("session/create", {"LockDelay": "0s", **extra}, save=f"@S{n}")
def token(rules): return [PUT("acl/policy", {"Name": "p1", "Rules": rules}, save="@L1"),
                          PUT("acl/token", {"AccessorID": accessor(1), "SecretID": secret(1), "Policies": [{"Name": "p1"}]})]


WEB = {"ID": "s1", "Service": "web"}
OWN_SERVICE = 'service "web" { policy = "write" }'
CHECKED = register(Service=WEB, Check=check(ServiceID="s1"))
RETAGGED = [agent_service("a"), agent_check(), agent_service("b"), PUT("agent/check/pass/c1")]
CASES = {
    "destroy-missing-session": ("deny", [session(1), PUT("session/destroy/@S1"), PUT("session/destroy/@S1")]),
    "register-unchanged-node": ("deny", [register(), register()]),
    "tag-override": ("open", [PUT("agent/service/register", {"Name": "web", "Tags": [tag], "EnableTagOverride": True}) for tag in "ab"], [GET("catalog/services")]),
    "check-tags/unchanged": ("open", [*RETAGGED, agent_service("a", Check={"CheckID": "c1", "Name": "c1", "TTL": "1h"})]),
    "check-tags/other-status": ("open", [*RETAGGED, agent_service("a"), agent_check(Status="passing"), agent_check(Status="warning")]),
    "check-tags/override": ("open", [agent_service("a"), agent_check(), agent_service("b", EnableTagOverride=True), agent_check()]),
    "unknown-is-denied/agent": ("deny", [*token(OWN_SERVICE), PUT("agent/check/pass/service:web", token=1)]),
    "unknown-is-denied/catalog": ("deny", [*token(OWN_SERVICE), register(), PUT("catalog/deregister", {"Node": "x", "ServiceID": "s1"}, token=1)]),
    "node-meta-index/services": ("open", [CHECKED, register(NodeMeta={"m": "1"})], [GET("catalog/services?node-meta=m:1")]),
    "node-meta-index/checks": ("open", [CHECKED, register(NodeMeta={"m": "1"})], [GET("health/state/any?node-meta=m:1")]),
    "service-renamed": ("open", [CHECKED, register(Service={**WEB, "Service": "db"}), PUT("catalog/deregister", {"Node": "x", "CheckID": "c1"})],
                        [GET("health/service/db")]),
    "txn-delete-cas-missing": ("open", [register(), PUT("txn", [{"Service": {"Verb": "delete-cas", "Node": "x", "Service": {**WEB, "ModifyIndex": 5}}}, kv("set")])]),
    "node-without-id": ("open", [register(ID=NODE_IDS[0]), register(Address="192.0.2.2")]),
    "node-other-id": ("open", [register(), register("y", ID=NODE_IDS[1]), register(ID=NODE_IDS[1])]),
    "check-before-checks": ("open", [register(Check=check(), Checks=[check(Status="critical")])]),
    "definition-durations": ("open", [register(Check=check(Definition={"Interval": "90s"}))]),
    "txn-check-text": ("open", [register(), PUT("txn", [{"Check": {"Verb": "set", "Check": check(Node="x", ServiceID="s1")}}])]),
    "snapshot-empty-lists/session": ("open", [session(1, Checks=[]), TO_LICTOR]),
    "snapshot-empty-lists/policy": ("deny", [*token(""), TO_CONSUL]),
    "snapshot-check-changed": ("open", [register(Check=check()), TO_CONSUL, register(Check=check())]),
    "denial-of-empty-name": ("deny", [DELETE("kv/?recurse", token=0)]),
    "anonymous-told-of-filter": ("deny", [PUT("kv/@P/a"), PUT("txn", [kv("get")], token=0)]),
    "agent-empty-meta": ("open", [PUT("agent/service/register", {"Name": "web", "Meta": {}}), GET("health/service/web")]),
    "checks-order": ("open", [CHECKED, register(Service={**WEB, "ID": "s2"}, Check=check(CheckID="c0", ServiceID="s2")), GET("health/checks/web")]),
    "denial-names-node-first": ("deny", [{**register(Service=WEB), "token": 0}]),
    "filtered-header/agent": ("deny", [*token(""), PUT("agent/check/register", {"Name": "c", "TTL": "1h"}), GET("agent/checks", token=1)]),
    "filtered-header/node-meta": ("deny", [*token(""), GET("health/state/any?node-meta=m:1", token=1)]),
    "services-all-hidden": ("deny", [*token('node "x" { policy = "read" }'), CHECKED, GET("catalog/node-services/x", token=1)]),
    "renew-with-unknown-token": ("deny", [PUT("session/renew/@S1", token=1)]),
    "role-policy-text": ("deny", [PUT("acl/role", {"Name": "r1", "Policies": [{"ID": NODE_IDS[0]}]})]),
    "token-errors-order": ("deny", [PUT("acl/token", {"Policies": [{"Name": "p1"}], "Roles": [{"Name": "r1"}]})]),
    "txn-errors-order": ("deny", [PUT("txn", [kv("set"), kv("get-tree", "")], token=0)]),
}


# Consul's client agent leaves outdated service tags in this case's check, unlike its server. Lictor's agent behaves like a server.
SERVER_ONLY_CASES = {"check-tags/other-status"}


def count_late_invalidations(server):
    """Fails a check 100 times and counts how often its session still exists after the response. This is a race, so it is not in CASES."""
    server.clear("")
    server.execute(PUT("agent/check/register", {"Name": "c1", "TTL": "1h"}))
    late = 0
    for _ in range(100):
        server.execute(PUT("agent/check/pass/c1"))
        wait_for_catalog_sync(server)
        server.execute(session(1, NodeChecks=["c1"]))
        server.execute(PUT("agent/check/fail/c1"))
        late += len(server.execute(GET("session/info/@S1")).body)
        wait_for_catalog_sync(server)
    return late


def main(usage=__doc__, products=(Server, Server), generator=Generator, all_profiles=PROFILES, all_cases=CASES):
    """`products` are the classes that run Consul and Lictor."""
    parser = argparse.ArgumentParser(description=usage, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in dict(seed=1, runs=20, steps=60, seconds=180, shrink=10, only="", avoid="").items():
        parser.add_argument("--" + name, type=type(default), default=default)
    parser.add_argument("--all", action="store_true")
    parser.add_argument("--agent", action="store_true")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    profiles = {name: p for name, p in all_profiles.items() if not args.only or name in args.only.split(",")}
    avoid, results, reported = set(NEVER_GENERATED) | set(args.avoid.split(",")), [], set()

    def report(name, error):
        results.append(not error)
        print(f"FAIL {name}: {error}" if error else f"ok {name}", flush=True)

    for config in CONFIGS:
        cases = {name: case[1:] for name, case in all_cases.items() if case[0] == config and not (args.agent and name in SERVER_ONLY_CASES)}
        selected = {name: weights for name, (wanted, weights) in profiles.items() if wanted == config}
        if not cases and not selected:
            continue
        with contextlib.ExitStack() as stack:
            pair = [product(stack.enter_context(Agents(os.environ[name])), config, args.agent) for product, name in zip(products, ("CONSUL", "BIN"))]
            AVOIDED.clear()
            for name, case in cases.items():
                found = run_sequence(pair, *case) and run_sequence(pair, *case)
                report(name, found and min(found.values())[1])
                if found and not args.all:
                    avoid.add(name.partition("/")[0])
            if config == "open" and all_cases is CASES:
                late = [count_late_invalidations(server) for server in pair]
                report("agent-answers-early", late[1] and "a session still exists after the request that failed its check has returned: Consul %d, Lictor %d of 100" % tuple(late))
            AVOIDED.update(avoid)
            for name, weights in selected.items():
                end, kinds = time.time() + args.seconds / len(profiles), set()
                for seed in range(args.seed, args.seed + args.runs):
                    if args.seconds and time.time() > end:
                        break
                    # A restore in Consul refreshes the service name and tags stored in each check, and discards lock-delays.
                    unsupported = {"service-retagged", "service-renamed", "running-lock-delay"} if "snapshot" in name else set()
                    if args.agent and "agent" in weights:
                        unsupported.add("service-retagged")  # See SERVER_ONLY_CASES.
                    ops, views = generator(f"{name} {seed}", weights, config != "open", avoid | unsupported).sequence(args.steps)
                    if "snapshot" in name:
                        third = args.steps // 3
                        ops = ops[:-2 * third] + [TO_LICTOR] + ops[-2 * third:-third] + [TO_CONSUL] + ops[-third:]
                    STATS["sequences"] += 1
                    for kind, (step, message) in run_sequence(pair, ops, views).items():
                        if kind not in reported:
                            minimal, reproduced = shrink(pair, ops[:step], views, kind, args.shrink)
                            if not reproduced:
                                print(f"  {name}, seed {seed}, difference could not be reproduced: {message}", flush=True)
                                continue
                            reported.add(kind)
                            print(f"  {name}, seed {seed}: {reproduced} ({len(minimal)} steps)", *map(format_op, minimal), sep="\n      ", flush=True)
                        kinds.add(kind)
                report("random/" + name, "; ".join(sorted(kinds))[:300])
    for name, reason in NEVER_GENERATED.items():
        print(f"documented difference, not compared: {name}: {reason}")
    print(", ".join(f"{name}: {n}" for name, n in sorted(STATS.items())))
    print(f"{sum(results)} passed, {results.count(False)} failed")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
