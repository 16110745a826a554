"""The load of the soak. Each round creates, uses and removes objects of every kind, under a name that no other round has."""

import base64
import contextlib
import http.server
import json
import os
import socket
import struct
import threading
import uuid
from urllib.parse import quote

from loopback_agents import HTTP_PORT, REQUEST_TIMEOUT_SECS
from steps import Failure, expect, run, wait_until

DNS_PORT, DNS_TYPE_SRV = 8600, 33
HISTORY_PREFIX = "history/"
# Large nodes fill the caches and buffers that are bounded in bytes. The README lists them.
NODE_META_BYTES = 30_000


class Issuer:
    """Signs one JWT, and serves its public key at every path of an HTTP server."""

    def __init__(self, directory):
        def encode(data):
            return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
        key, signature = directory / "issuer.pem", directory / "signature"
        run("openssl", "genrsa", "-out", key, "2048")
        modulus = bytes.fromhex(run("openssl", "rsa", "-in", key, "-noout", "-modulus").partition("=")[2])
        header, claims = {"alg": "RS256"}, {"sub": "soak", "nbf": 1, "exp": 2**32}
        signed = ".".join(encode(json.dumps(part).encode()) for part in (header, claims))
        run("openssl", "dgst", "-sha256", "-sign", key, "-out", signature, input=signed)
        self.jwt = f"{signed}.{encode(signature.read_bytes())}"
        keys = json.dumps({"keys": [{"kty": "RSA", "n": encode(modulus), "e": "AQAB"}]}).encode()

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(keys), keys))
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.url = f"http://127.0.0.1:{server.server_port}"


class Round:
    """`api` is the connection to `agent`, which differs from round to round. `proxy` is the one to the client agent."""

    def __init__(self, number, agent, api, proxy, issuer, services):
        self.number, self.agent, self.api, self.proxy, self.issuer = number, agent, api, proxy, issuer
        # The service that this thread has last registered at each agent.
        self.services = services
        self.label = uuid.uuid4().hex
        # A long name makes a leaked entry larger.
        self.name = self.label * 3
        self.key = f"{self.label}/{self.name * 3}"
        self.source = f"127.{128 + (number >> 16) % 127}.{number >> 8 & 255}.{number & 255}"

    def create_session(self, **fields):
        return self.api.put("session/create", {"Name": self.name, "NodeChecks": [], **fields}).json()["ID"]

    def abandon(self, path, method="GET", header=""):
        """Starts a request that waits, from this round's source address. Returns the socket, whose closing abandons it."""
        connection = socket.create_connection((self.agent.address, HTTP_PORT), REQUEST_TIMEOUT_SECS, (self.source, 0))
        head = f"Host: localhost\r\nContent-Length: 0\r\nX-Consul-Token: {self.api.token}\r\n{header}"
        connection.sendall(f"{method} {path} HTTP/1.1\r\n{head}\r\n".encode())
        return connection

    def resolve(self, name, address=None):
        """Returns the number of answers to an SRV query, by default at this round's agent."""
        labels = b"".join(bytes([len(label)]) + label.encode() for label in f"{name}.".split("."))
        with socket.socket(type=socket.SOCK_DGRAM) as dns:
            dns.settimeout(REQUEST_TIMEOUT_SECS)
            dns.bind((self.source, 0))
            query = struct.pack("!6H", 1, 0x100, 1, 0, 0, 0) + labels + struct.pack("!2H", DNS_TYPE_SRV, 1)
            dns.sendto(query, (address or self.agent.address, DNS_PORT))
            return struct.unpack("!4H", dns.recv(4096)[:8])[3]

    def wait_for_answers(self, what, count, name, address=None):
        """DNS queries are stale reads, so a follower can answer before it has applied a write of this round."""
        wait_until(f"DNS has {count} answers for {what}", lambda: self.resolve(name, address) == count)


def expect_true(what, response):
    expect(what, response.body.strip(), b"true")


def keys(r):
    prefix = f"keys/{r.key}"
    r.api.put("txn", [{"KV": {"Verb": "set", "Key": f"{prefix}/{n}/{r.name}", "Value": "eHh4" * 200}} for n in range(4)])
    # A list through the client agent leaves a response in the server's cache, and a base for deltas in the agent.
    expect("listed keys", len(r.proxy.get(f"kv/{prefix}/?recurse").json()), 4)
    r.api.get(f"kv/{prefix}/?recurse&changed")
    r.api.get(f"kv/{prefix}/?keys&match=keys/{r.label}/**")
    r.api.delete(f"kv/{prefix}/0/{r.name}")
    r.api.delete(f"kv/{prefix}/?recurse")


def large_values(r):
    value = os.urandom(8000)
    r.api.put(f"kv/large/{r.key}?ttl=90s", value)
    expect("a large value", r.api.get(f"kv/large/{r.key}?raw").body, value)
    # Only a read of one key fills the cache, and only after the value's flush to disk. Most other keys are old enough.
    for other in r.api.get("kv/large/?keys&limit=1&after=" + quote(f"large/{r.key}", safe="")).json():
        r.api.get(f"kv/{other}?raw", statuses=(200, 404))


def history(r):
    r.api.put(f"kv/{HISTORY_PREFIX}{r.key}?ttl=5s", os.urandom(500))
    r.api.get(f"kv/{HISTORY_PREFIX}{r.key}?history", statuses=(200, 404))
    if r.number % 5 == 0:
        r.api.put(f"kv-retention/rules/{r.name}/", {"MaxAge": "1h"})
        r.api.put(f"kv/rules/{r.name}/key", b"x")
        r.api.delete(f"kv/rules/{r.name}/key")
        r.api.delete(f"kv-retention/rules/{r.name}/")


def locks(r):
    holder, waiter = (r.create_session(TTL="60s", Behavior="delete", LockDelay="5s") for _ in range(2))
    lock = f"kv/locks/{r.key}"
    expect_true("an acquire", r.api.put(f"{lock}?acquire={holder}"))
    with r.abandon(f"/v1/{lock}?acquire={waiter}&queue", "PUT"):
        r.api.put(f"session/renew/{holder}")
        r.api.get(f"locks?prefix=locks/{r.label}")
        # Two of three holders are destroyed. The other holders, and half of the waiters, expire.
        if r.number % 3:
            r.api.put(f"session/destroy/{holder}")
    if r.number % 2:
        r.api.put(f"session/destroy/{waiter}")


def fair_locks(r):
    # The servers keep the name of an idle fair lock for a day, so this one is short.
    lock = f"/mod/v2/lock/{r.label}"
    r.api.request("POST", f"{lock}?ttl=30&value={r.name}")
    with r.abandon(f"{lock}?ttl=1&value=waiter-{r.name}", "POST"):
        r.api.get(lock)
        if r.number % 3:
            r.api.delete(f"{lock}?value={r.name}")


def semaphores(r):
    prefix, session = f"kv/semaphores/{r.key}", r.create_session(TTL="60s", LockDelay="0s")
    expect_true("a contender", r.api.put(f"{prefix}/{session}?acquire={session}"))
    expect_true("a slot", r.api.put(f"{prefix}/.lock?cas=0", {"Limit": 2, "Holders": {session: True}}))
    r.api.put(f"session/destroy/{session}")
    r.api.delete(f"{prefix}/?recurse")


def catalog(r):
    meta = {f"{r.label}-{n}": base64.b64encode(os.urandom(375)).decode() for n in range(NODE_META_BYTES // 500)}
    r.api.put("catalog/register", {
        "Node": r.label, "Address": r.source, "NodeMeta": meta,
        "Service": {"ID": r.name, "Service": r.label, "Tags": [r.label], "Port": 1, "Meta": {r.label: r.name}},
        "Check": {"CheckID": r.name, "Name": r.name, "ServiceID": r.name, "Status": "passing", "Output": r.name}})
    # Removing the node ends this session.
    r.create_session(Node=r.label, ServiceChecks=[{"ID": r.name}])
    for path in (f"health/service/{r.label}?cached", f"catalog/service/{r.label}?cached&tag={r.label}"):
        r.proxy.get(path)
    condition = quote(f'Service.Meta["{r.label}"] == "{r.name}" and Service.ID matches "^{r.label}"')
    expect("filtered instances", len(r.api.get(f"health/service/{r.label}?filter={condition}").json()), 1)
    query = r.api.request("POST", "query", {"Name": f"q{r.label}", "Service": {"Service": r.label}}).json()["ID"]
    r.api.get(f"query/{query}/execute?limit=1")
    r.wait_for_answers("a tag", 1, f"{r.label}.{r.label}.service.consul", r.proxy.address)
    r.wait_for_answers("a prepared query", 1, f"q{r.label}.query.consul")
    r.api.delete(f"query/{query}")
    r.api.put("catalog/deregister", {"Node": r.label})


def agent_services(r):
    checks = [{"CheckID": r.name, "Name": r.name, "TTL": "1h"}, {"HTTP": f"{r.issuer.url}/{r.name}", "Interval": "10s"}]
    r.api.put("agent/service/register", {"Name": r.name, "Tags": [r.name], "Meta": {r.label: r.name}, "Checks": checks})
    r.api.put(f"agent/check/pass/{r.name}?note={r.name}")
    r.api.get(f"agent/health/service/id/{r.name}", statuses=(200, 503))
    # The service stays until this thread returns to the agent, so that its HTTP check runs and it reaches the catalog.
    if previous := r.services.get(r.agent):
        r.api.put(f"agent/service/deregister/{previous}")
    r.services[r.agent] = r.name


def events(r):
    r.api.put(f"event/fire/{r.label}", r.name.encode())


def acls(r):
    policy = r.api.put("acl/policy", {"Name": r.name, "Rules": f'key_prefix "{r.key}" {{ policy = "read" }}'}).json()["ID"]
    role = r.api.put("acl/role", {"Name": r.name, "Policies": [{"ID": policy}]}).json()["ID"]
    expiry = {"ExpirationTTL": "1m"} if r.number % 3 == 0 else {}
    identities = {"Roles": [{"ID": role}], "ServiceIdentities": [{"ServiceName": r.name}]}
    token = r.api.put("acl/token", {"Description": r.name * 4, **identities, **expiry}).json()
    r.api.get(f"kv/{r.key}", token=token["SecretID"], statuses=(404,))
    # The client agent resolves a token itself only for its own endpoints.
    r.proxy.get("agent/services", token=token["SecretID"])
    r.api.get(f"kv/{r.key}?dc=dc2", token=token["SecretID"], statuses=(403, 404))
    for client, path in ((r.api, f"kv/{r.key}"), (r.proxy, "agent/self")):
        client.get(path, token=str(uuid.uuid4()), statuses=(403,))
    if not expiry:
        r.api.delete(f"acl/token/{token['AccessorID']}")
    r.api.delete(f"acl/role/{role}")
    r.api.delete(f"acl/policy/{policy}")


def logins(r):
    if r.number % 3:
        return
    r.api.put("acl/auth-method", {"Name": r.name, "Type": "jwt", "Config": {"JWKSURL": f"{r.issuer.url}/{r.name}"}})
    r.api.put("acl/binding-rule", {"AuthMethod": r.name, "BindType": "service", "BindName": r.name})
    login = {"AuthMethod": r.name, "BearerToken": r.issuer.jwt, "Meta": {r.label: r.name}}
    secret = r.api.request("POST", "acl/login", login, token="").json()["SecretID"]
    r.api.get("acl/token/self", token=secret)
    # This also deletes the binding rule and the token.
    r.api.delete(f"acl/auth-method/{r.name}")


def watches(r):
    # No cluster of this test reaches the index, so each query waits.
    wait = f"index={2**40}"
    paths = (f"kv/absent/{r.key}?{wait}", f"kv/absent/{r.key}/?recurse&{wait}", f"health/service/{r.name}?cached&{wait}",
             f"catalog/node/{r.name}?{wait}", f"session/info/{uuid.uuid4()}?{wait}", f"event/list?name={r.name}&{wait}")
    with contextlib.ExitStack() as sockets:
        sockets.enter_context(r.abandon(f"/v1/{paths[r.number % len(paths)]}"))
        stream = sockets.enter_context(r.abandon(f"/v1/kv/absent/{r.key}", header="Accept: text/event-stream\r\n"))
        expect("the status of a stream", stream.recv(12), b"HTTP/1.1 200")
        index = r.api.get(f"kv-watch?key={r.key}&prefix={r.name}").index
        r.api.get(f"kv-watch?key={r.key}&prefix={r.name}&index={index}&wait=10ms")


def unknown_names(r):
    with contextlib.closing(r.agent.client(r.source)) as client:
        client.get(f"{r.name}/{r.name}", statuses=(404,))
        client.request(r.label.upper(), f"kv/{r.key}?{r.name}", statuses=(405,))
        client.get(f"kv/{r.key}?dc={r.label}", statuses=(500,))
    name = ("{}.service.consul", "{}.node.consul", "{}.query.consul", "web.service.{}.consul", "{}.example")[r.number % 5]
    r.wait_for_answers("an unknown name", 0, name.format(r.label))


def other_datacenter(r):
    r.api.put(f"kv/remote/{r.key}?dc=dc2&ttl=5s", os.urandom(NODE_META_BYTES))
    r.api.get(f"catalog/service/{r.name}?dc=dc2")
    expect("DNS answers of the other datacenter", r.resolve(f"{r.label}.service.dc2.consul"), 0)


KINDS = {kind.__name__: kind for kind in (keys, large_values, history, locks, fair_locks, semaphores, catalog, agent_services,
                                          events, acls, logins, watches, unknown_names, other_datacenter)}


def run_round(r, kinds):
    """Returns the failures, so that one kind cannot keep the others from running."""
    failures = []
    for kind in kinds:
        try:
            KINDS[kind](r)
        except (Failure, OSError) as failure:
            failures.append(f"{kind}: {failure}")
    return failures
