"""Converts raw HTTP responses into results that can be compared across runs and servers. Used by run.py."""
import gzip
import hashlib
import json
import re

UUID = re.compile(r"[0-9a-fA-F]{8}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{12}")
# Headers that depend on the connection or the clock. They are not compared by default.
IGNORED_HEADERS = {"date", "content-length", "transfer-encoding", "connection", "keep-alive"}
# Headers whose value can be any number.
NUMERIC_HEADERS = {"x-consul-lastcontact", "age"}
INDEX_HEADER = "x-consul-index"
INDEX_KEYS = {"CreateIndex", "ModifyIndex"}
HASH_NAMES = {"ContentHash", "x-consul-contenthash"}
DURATION_BUCKETS = [(0.5, "<0.5s"), (1.5, "0.5s..1.5s"), (3.5, "1.5s..3.5s"), (8.0, "3.5s..8s"),
                (25.0, "8s..25s"), (float("inf"), ">25s")]
MAX_INLINE_LEN = 1500
# Error details from a specific decoder or parser, and links, are not part of the API and are masked.
TEXT_MASKS = [
    (re.compile(r"(Request decode failed: |Failed to parse body: |Token decoding failed: |Policy decoding failed: "
                r"|Error parsing autopilot config: )(?!json: unknown field )(?!time: ).*", re.S), r"\1<decoder message>"),
    (re.compile(r"(Failed to parse ACL rules: |Invalid key policy: |error parsing regexp: |failed to decompress snapshot: "
                r"|failed acl (?:token|policy) lookup: ).*", re.S), r"\1<details>"),
    (re.compile(r"(Failed to create boolean expression evaluator: ).*", re.S), r"\1<parser message>"),
    (re.compile(r"https://[\w./#-]*[\w/]"), "<url>"),
]
CHARSET = re.compile(r"^(text/plain|application/json); *charset=utf-8$", re.I)


def pointer(doc, ptr):
    for part in ptr.strip("/").split("/") if ptr.strip("/") else []:
        doc = doc[int(part)] if isinstance(doc, list) else doc[part]
    return doc


class Normalizer:
    """Converts the raw responses of a run into results that can be compared across runs and servers."""

    def __init__(self, run):
        self.run = run
        self.server = run.server
        self.uuids = {}
        self.hashes = {}
        self.max_index = {}        # Table group -> highest index of this scenario so far.
        self.own_indexes = set()   # Raft indexes that belong to this scenario.
        self.index_bounds = []     # Per response: (lower bound of X-Consul-Index, whether the index is deterministic).
        replacements = []
        for value, name in ((self.server.node_id, "<node-id>"), (self.server.version, "<version>")):
            if value:
                replacements.append((re.escape(value), name))
        for value, name in self.server.addrs.items():
            replacements.append((r"(?<![\w.])" + re.escape(value) + r"(?!\d)", name))
        replacements.append((r"(?<![\w./-])" + re.escape(self.server.node) + r"(?![\w.-])", "<node>"))
        replacements.append((r"(?<![\w.-])" + re.escape(self.server.dc) + r"(?![\w.-])", "<dc>"))
        if self.server.token:
            replacements.insert(0, (re.escape(self.server.token), "<token>"))
        self.replacements = [(re.compile(a), b) for a, b in replacements]

    def collect_indexes(self, doc, group):
        if isinstance(doc, dict):
            for k, v in doc.items():
                if k in INDEX_KEYS and isinstance(v, int) and not isinstance(v, bool):
                    if v > self.run.start_index > 0 or (self.run.start_index == 0 and v > 0):
                        self.own_indexes.add(v)
                        self.max_index[group] = max(self.max_index.get(group, 0), v)
                else:
                    self.collect_indexes(v, group)
        elif isinstance(doc, list):
            for v in doc:
                self.collect_indexes(v, group)

    def rank(self, value):
        if value <= 0:
            return value
        if value not in self.ranks:
            return "<old>" if value <= self.run.start_index else "<new>"
        return f"<i{self.ranks[value]}>"

    def text(self, s, known_only=False):
        s = s.replace(self.run.p, "${P}")
        for rx, name in self.replacements:
            s = rx.sub(name, s)

        def uuid(m):
            u = m.group(0).lower()
            if u not in self.uuids:
                if known_only:
                    return "<uuid?>"
                if u.startswith("00000000-0000-0000-0000-0000000000"):
                    return u
                self.uuids[u] = f"<uuid{len(self.uuids) + 1}>"
            return self.uuids[u] if m.group(0) == u else self.uuids[u].upper()
        s = UUID.sub(uuid, s)
        if self.ranks:
            s = re.sub(r"(?<![\w.<$-])\d{2,}(?![\w.>])",
                       lambda m: self.rank(int(m.group(0))) if int(m.group(0)) in self.ranks else m.group(0), s)
        return s

    def doc(self, d, known_only=False):
        if isinstance(d, dict):
            out = {}
            for k, v in d.items():
                if k in INDEX_KEYS and isinstance(v, int) and not isinstance(v, bool):
                    out[k] = self.rank(v)
                elif k in HASH_NAMES and isinstance(v, str):
                    out[k] = self.hash_placeholder(v)
                else:
                    out[self.text(k, known_only)] = self.doc(v, known_only)
            return out
        if isinstance(d, list):
            return [self.doc(v, known_only) for v in d]
        if isinstance(d, str):
            if len(d) > MAX_INLINE_LEN:
                return f"<{len(d)} characters, sha256 {hashlib.sha256(d.encode()).hexdigest()[:16]}>"
            return self.text(d, known_only)
        return d

    def hash_placeholder(self, v):
        return self.hashes.setdefault(v, f"<hash{len(self.hashes) + 1}>")

    def filter_own(self, doc):
        tags = [self.run.p] + [v for v in self.run.vars.values() if isinstance(v, str) and UUID.fullmatch(v)
                               and v != self.server.node_id and v != self.server.token]

        def has(x):
            t = json.dumps(x)
            return any(tag in t for tag in tags)
        if isinstance(doc, list):
            return [x for x in doc if has(x)]
        if isinstance(doc, dict):
            return {k: v for k, v in doc.items() if has(k) or has(v)}
        return doc

    def results(self):
        self.ranks = {}
        parsed = []
        for rec in self.run.raw:
            step = rec["step"]
            headers = {}
            for k, v in rec["headers"]:
                key = k.lower()
                headers[key] = headers[key] + ", " + v if key in headers else v
            body = rec["body"]
            if headers.get("content-encoding") == "gzip" or (step.get("gunzip") and body[:2] == b"\x1f\x8b"):
                try:
                    body = gzip.decompress(body)
                except OSError:
                    pass
            doc, is_json = None, False
            if body and not step.get("raw_text") and headers.get("content-type", "").startswith("application/json"):
                try:
                    doc, is_json = json.loads(body), True
                except ValueError:
                    pass
            if is_json:
                if step.get("mine"):
                    doc = self.filter_own(doc)
                for ptr in step.get("drop", []):
                    doc = prune(doc, ptr.strip("/").split("/"))
                if "only" in step:
                    doc = {ptr: pick(doc, ptr) for ptr in step["only"]}
                if not step.get("shape") and not step.get("skip_body"):
                    self.collect_indexes(doc, table_group(request_path(rec)))
            # The index of a successful read under the run's key prefix does not depend on other clients.
            path = request_path(rec)
            own_kv = rec["status"] == 200 and path.startswith("GET /v1/kv/${P}/") and "index" not in step
            group = table_group(path)
            deterministic = own_kv or step.get("index") == "exact"
            if deterministic and headers.get(INDEX_HEADER, "").isdigit():
                self.own_indexes.add(int(headers[INDEX_HEADER]))
                self.max_index[group] = max(self.max_index.get(group, 0), int(headers[INDEX_HEADER]))
            # A serial scenario is the only writer, so the indexes of whole tables are deterministic too.
            deterministic = deterministic or (self.run.s.serial and group in ("kv", "session"))
            listing = group == "kv" and re.search(r"[?&](recurse|keys)", path) and rec["status"] == 404
            self.index_bounds.append((0 if listing else self.max_index.get(group, 0), deterministic))
            parsed.append((rec, headers, body, doc, is_json))
        self.ranks = {v: i + 1 for i, v in enumerate(sorted(self.own_indexes))}
        out = []
        for (rec, headers, body, doc, is_json), (max_index, deterministic) in zip(parsed, self.index_bounds):
            step = rec["step"]
            res = {"step": rec["label"], "status": rec["status"]}
            if rec["status"] in step.get("status_in", []):
                res["status"] = " or ".join(map(str, step["status_in"]))
            if "early" in rec:
                res["returned_before_last_step"] = rec["early"]
            if "took" in rec:
                res["took"] = next(name for limit, name in DURATION_BUCKETS if rec["took"] < limit)
            hs = {}
            skip = {h.lower() for h in step.get("skip_headers", [])}
            for k in sorted(headers):
                v = headers[k]
                if k in skip or "*" in skip or (k in IGNORED_HEADERS and not (k == "content-length" and step.get("check_length"))):
                    continue
                if k == INDEX_HEADER:
                    hs[k] = {"value": int(v) if v.isdigit() else v, "max_index": max_index, "deterministic": deterministic, "mode": step.get("index", "auto")}
                elif k in NUMERIC_HEADERS and v.isdigit():
                    hs[k] = "<number>"
                elif k in HASH_NAMES:
                    hs[k] = self.hash_placeholder(v)
                elif k == "content-type" and CHARSET.match(v):
                    hs[k] = CHARSET.match(v).group(1)
                else:
                    hs[k] = self.text(v)
            res["headers"] = hs
            if step.get("unordered"):
                doc = unordered(doc)
            if step.get("skip_body"):
                res["body"] = "<not compared>"
            elif is_json:
                if step.get("shape"):
                    doc = shape(doc)
                if "sort" in step and isinstance(doc, list):
                    by = step["sort"]
                    doc = sorted(doc, key=lambda x: json.dumps(
                        self.doc(pointer(x, by) if by is not True and isinstance(x, dict) and by in x else x, True), sort_keys=True))
                res["json"] = self.doc(doc)
            else:
                res["text"] = self.body_text(body, step)
            out.append(res)
        return out

    def body_text(self, body, step):
        if len(body) > MAX_INLINE_LEN:
            return f"<{len(body)} bytes, sha256 {hashlib.sha256(body).hexdigest()[:16]}>"
        try:
            t = self.text(body.decode("utf-8"))
        except UnicodeDecodeError:
            return "<bytes " + body.hex() + ">"
        for rx, to in TEXT_MASKS:
            t = rx.sub(to, t)
        for rx in step.get("mask", []):
            t = re.sub(rx, "<masked>", t)
        return t


def request_path(rec):
    """Returns the method and path of a request, including a joined background request."""
    step = rec["step"]
    return f"{step.get('method', 'GET')} {step['path']}"


def table_group(path):
    """Returns a name shared by all requests whose indexes come from the same state store tables."""
    bare = path.partition(" ")[2] if " " in path else path
    if bare.startswith(("/v1/kv/", "/v1/txn")):
        return "kv"
    if bare.startswith("/v1/session/"):
        return "session"
    return bare.partition("?")[0]


def prune(doc, parts):
    if not parts:
        return doc
    head, rest = parts[0], parts[1:]
    if isinstance(doc, list):
        if head == "*":
            return [prune(x, rest) for x in doc] if rest else []
        return [prune(x, rest) if rest and str(i) == head else x for i, x in enumerate(doc) if rest or str(i) != head]
    if isinstance(doc, dict):
        if head == "*":
            return {k: prune(v, rest) for k, v in doc.items()} if rest else {}
        return {k: (prune(v, rest) if k == head else v) for k, v in doc.items() if rest or k != head}
    return doc


def pick(doc, ptr):
    try:
        return pointer(doc, ptr)
    except (LookupError, TypeError, ValueError):
        return "<absent>"


def unordered(doc):
    if isinstance(doc, dict):
        return {k: unordered(v) for k, v in doc.items()}
    if isinstance(doc, list):
        return sorted((unordered(x) for x in doc), key=lambda x: json.dumps(x, sort_keys=True))
    return doc


def shape(doc):
    if isinstance(doc, dict):
        return {k: shape(v) for k, v in doc.items()}
    if isinstance(doc, list):
        return [shape(doc[0])] if doc else []
    if isinstance(doc, bool):
        return "bool"
    if isinstance(doc, (int, float)):
        return "number"
    return "null" if doc is None else "string"
