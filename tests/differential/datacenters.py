#!/usr/bin/env python3
"""Runs the differential fuzzer of fuzz.py with two federated datacenters of Consul 1.14, and two of Lictor.

    BIN=lictor CONSUL=consul datacenters.py [--seed 1] [--runs 20] [--steps 60] [--seconds 180] [--only PROFILE,...] [--agent]

Each request goes to either datacenter, its origin. It names no datacenter, the origin, the other one or an unknown one. After each
write, the fuzzer compares the state of both datacenters. Views can be remote too, so their blocking queries cross datacenters.

An operation has two more fields here: `at` is the origin, and `dc` is the part of the query string that names a datacenter.
`ConsulFederation` and `Federation.is_known_difference` define the exceptions from the comparison.
"""
import collections
import json
import re
import sys
from urllib.parse import parse_qs

import fuzz
from fuzz import GET, LOCKS, PUT, Connection, Generator, Server, kv, register, session, to_json

OTHER = {"dc1": "dc2", "dc2": "dc1"}
# Names are case-sensitive.
UNKNOWN = ("dc3", "DC1", "DC2")
# These endpoints respond for the origin, whichever datacenter the request names.
LOCAL_PATHS = ("agent/checks", "agent/services", "catalog/datacenters")
# These endpoints also have a `Datacenter` field in the body, which takes precedence.
BODY_PATHS = ("catalog/register", "catalog/deregister")
# The name under which the other datacenter shows a nodeless session from this origin.
SESSION_NODE = {"dc1": "n1.dc1", "dc2": "n2.dc2"}


def destination_name(op):
    """Returns the name of the datacenter that must execute `op`. It may be unknown."""
    if op["path"] in LOCAL_PATHS:
        return op["at"]
    first = {name: values[0] for name, values in parse_qs(op.get("dc", ""), keep_blank_values=True).items()}
    in_body = op["path"] in BODY_PATHS and op["body"].get("Datacenter")
    return in_body or first.get("datacenter") or first.get("dc") or op["at"]


def is_remote(op):
    return destination_name(op) == OTHER[op["at"]]


def is_nodeless_session(op):
    return op["path"] == "session/create" and is_remote(op) and "Node" not in op["body"]


def has_ttl(op):
    return op["body"].get("TTL") not in (None, "", "0s")


def is_known_query_difference(a, b):
    """Returns whether Consul's response `a` to the execution of a query differs from Lictor's `b` only as README.md describes."""
    if (a["status"], b["status"]) != (200, 200):
        return (a["body"], b["body"]) == ("Query not found", "ACL not found")
    without_report = lambda response: {**response["body"], "ResultsFilteredByACLs": None}
    return (a["body"]["Failovers"] > 0 or b["filtered"] and not a["filtered"]) and without_report(a) == without_report(b)


class Federation:
    """Two datacenters of one product, with the interface of `Server`. Each has its own indexes. They share the placeholders."""

    def __init__(self, agents, config, through_agent):
        self.datacenters = [Server(agents, config, through_agent, number, has_wan=True) for number in (1, 2)]
        self.by_name = dict(zip(OTHER, self.datacenters))
        self.datacenters[1].server.join_wan(self.datacenters[0].server)
        self.views = {is_acl: [{**view, "at": name} for name in OTHER for view in views]
                      for is_acl, views in ((False, fuzz.STATE), (True, fuzz.ACL_STATE))}
        # Consul needs these nodes for its sessions. With ACLs, they can set the header for filtered results, so Lictor gets them too.
        if isinstance(self, ConsulFederation) or config != "open":
            for origin, node in SESSION_NODE.items():
                response = self.by_name[OTHER[origin]].execute(register(node))
                assert response.status == 200, response

    def origin(self, op):
        return self.by_name[op["at"]]

    def destination(self, op):
        return self.by_name.get(destination_name(op)) or self.origin(op)

    def source_of_rows(self, op, response):
        """Returns the datacenter whose indexes are in a response. After a failover, that is not the destination."""
        is_query_result = op["path"].endswith("/execute") and response.status == 200
        return self.by_name[response.body["Datacenter"]] if is_query_result else self.destination(op)

    def state_views(self, is_acl):
        return self.views[is_acl]

    def clear(self, key_prefix):
        self.ids = {"@P": key_prefix}
        for datacenter in self.datacenters:
            datacenter.clear(key_prefix)
            datacenter.ids = self.ids

    def remember_rows(self, views, responses):
        for name, datacenter in self.by_name.items():
            datacenter.remember_rows(*zip(*(both for both in zip(views, responses) if both[0]["at"] == name)))

    def send(self, conn, op, extra=""):
        return self.destination(op).send(conn, op, "&".join(filter(None, [op.get("dc"), extra])))

    def connection(self, op):
        return self.origin(op).conn

    def execute(self, op):
        response = self.send(self.connection(op), op).read_response()
        if "save" in op and response.status == 200:
            self.ids[op["save"]] = response.body["ID"]
        if op["path"].endswith("/execute") and response.status == 200:  # The instances are shuffled.
            response.body["Nodes"].sort(key=lambda row: (row["Node"]["Node"], row["Service"]["ID"]))
        return response

    def is_known_difference(self, op, a, b):
        """Returns whether Consul's response `a` and Lictor's response `b` differ in an intended way."""
        if is_nodeless_session(op) and not has_ttl(op):
            return a["status"] in (403, 500) and b["status"] == 400 and "must have a TTL" in b["body"]
        if op["path"].endswith("/execute"):
            return is_known_query_difference(a, b)
        return fuzz.is_known_difference(op, a, b)


class ConsulFederation(Federation):
    """Where Lictor differs on purpose, Consul gets another request, which must have the same response and effect."""

    def __init__(self, *args):
        super().__init__(*args)
        self.server_connections = {name: Connection(each.server.ports["http"].number) for name, each in self.by_name.items()}

    def connection(self, op):
        # Consul's client agent refuses to create a session in another datacenter.
        is_refused = op["path"] == "session/create" and destination_name(op) != op["at"]
        return self.server_connections[op["at"]] if is_refused else super().connection(op)

    def execute(self, op):
        name, body = destination_name(op), op.get("body")
        if re.search("datacenter=[^&]", op.get("dc", "")):  # Consul 1.14 ignores this parameter.
            op = {**op, "dc": f"dc={name}&{op['dc']}"}
        if op["path"].startswith("acl/") and op["method"] != "GET":  # Consul writes policies, roles and tokens at the origin.
            op = {**op, "at": name}
        if op["path"] in BODY_PATHS and name != op["at"]:  # Consul ignores the parameter here.
            body = {**body, "Datacenter": name}
        elif op["path"] == "txn" and is_remote(op):  # Consul would store the origin's name in the node.
            body = [{"Node": {**item["Node"], "Node": {**item["Node"]["Node"], "Datacenter": name}}} if "Node" in item else item
                    for item in body]
        elif is_nodeless_session(op) and has_ttl(op):
            body = {**body, "Node": SESSION_NODE[op["at"]], "NodeChecks": []}
        response = super().execute(op if body is None else {**op, "body": body})
        for row in response.body if op["path"].startswith("session/") and isinstance(response.body, list) else ():
            if row["Node"] in SESSION_NODE.values():
                row["Nodeless"] = True
        return response


class DatacenterGenerator(Generator):
    """The operations for one datacenter."""

    def query(self):
        op = super().query()
        if "body" in op and self.chance(0.7):
            names = self.some("dc1", "dc2", "dc3", most=3) or None
            op["body"]["Service"]["Failover"] = self.fields(0.7, NearestN=[1, 2], Datacenters=[names])
        return op

    def read(self):
        if self.chance(0.1):
            return GET(self.pick(*LOCAL_PATHS, *("session/node/" + node for node in SESSION_NODE.values())))
        return super().read()

    def execute_query(self):
        return GET(f"query/{self.pick('q1', 'q2', self.recent('Q'))}/execute")


class FederationGenerator(Generator):
    """Interleaves one sequence for each datacenter, and chooses how each request reaches its datacenter."""

    def __init__(self, seed, *args):
        super().__init__(seed, *args)
        self.generators = {name: DatacenterGenerator(f"{seed} {name}", *args) for name in OTHER}
        # With the same keys in both, a request that reaches the wrong datacenter finds rows there.
        for generator in self.generators.values():
            generator.keys = self.keys

    def address(self, op, name):
        """Returns `op` with an origin and parameters that lead to the datacenter `name`."""
        origin = self.pick(name, OTHER[name], OTHER[name]) if name in OTHER else self.pick(*OTHER)
        ignored = self.pick(*OTHER, *UNKNOWN, "")
        forms = [f"dc={name}"] * 5 + [f"dc={name}&dc={ignored}", f"dc={ignored}&datacenter={name}", f"datacenter=&dc={name}"]
        if name == origin:
            forms += [""] * 5 + ["dc=", f"dc=&dc={ignored}"]
        if op["path"] in BODY_PATHS and self.chance(0.5):
            op, forms = {**op, "body": {**op["body"], "Datacenter": name}}, ["", f"dc={ignored}"]
        mode = self.pick("", "", "stale", "consistent") if op["method"] == "GET" else ""
        return {**op, "at": origin, "dc": "&".join(filter(None, [self.pick(*forms), mode]))}

    def misdirect(self, op, name):
        """Returns `name`, or rarely a datacenter that does not know the IDs and indexes in `op`, or an unknown one."""
        if op["path"].startswith("acl/"):
            return name
        may_stray = op["method"] == "GET" or op["path"].startswith(("kv/", "session/renew", "session/destroy"))
        return self.pick(*UNKNOWN) if self.chance(0.05) else OTHER[name] if may_stray and self.chance(0.05) else name

    def sequence(self, steps):
        setup, queues, views = [], {}, []
        for name, generator in self.generators.items():
            # The placeholders of dc2 start at 1001.
            renumber = lambda match: f"{match[1]}{int(match[2]) + 1000 * (name == 'dc2')}"
            ops, reads = json.loads(re.sub(r"(@[A-OQ-Z])(\d+)", renumber, to_json(generator.sequence(steps // 2))))
            first_random = len(ops) - steps // 2
            setup += [self.address(op, name) for op in ops[:first_random]]
            queues[name] = collections.deque(self.address(op, self.misdirect(op, name)) for op in ops[first_random:])
            views += [self.address(view, name) for view in reads[:3]]
        order = [name for name, queue in queues.items() for _ in queue]
        self.random.shuffle(order)
        return setup + [queues[name].popleft() for name in order], views


PROFILES = {
    "locks": ("open", LOCKS),
    "catalog": ("open", dict(LOCKS, session=4, catalog=6)),
    "queries": ("open", dict(session=1, catalog=4, query=3, execute_query=6, read=1)),
    "acl-keys": ("deny", dict(LOCKS, read=8, grant=1)),
    "acl-catalog": ("deny", dict(LOCKS, kv=2, catalog=5, read=8, grant=1, query=2, execute_query=3)),
}


def remote(op, dc="dc=dc2"):
    return {**op, "at": "dc1", "dc": dc}


FAILOVER = {"Name": "q1", "Service": {"Service": "web", "Failover": {"NearestN": 1}}}
# One case for each intended difference, and for each difference found earlier.
CASES = {
    "datacenter-parameter": ("open", [remote(PUT("kv/@P/a", "1"), "dc=dc1&datacenter=dc2")]),
    "register-with-parameter": ("open", [remote(register()), remote(PUT("catalog/deregister", {"Node": "x"}))]),
    "txn-sets-node": ("open", [remote(PUT("txn", [{"Node": {"Verb": "set", "Node": register()["body"]}}, kv("set")]))]),
    "acl-write-with-parameter": ("deny", [remote(op) for op in fuzz.token('key "@P/a" { policy = "write" }')]
                                 + [remote(PUT("kv/@P/a", token=1), dc) for dc in ("dc=dc2", "")]),
    "failover-null-lists": ("open", [{**register(Service=fuzz.WEB), "at": "dc1"}, remote(fuzz.make_op("POST", "query", FAILOVER, save="@Q1")),
                                     remote(GET("query/q1/execute"))]),
    "nodeless-session": ("open", [remote(op) for op in (
        session(1), session(1, TTL="600s"), PUT("kv/@P/a?acquire=@S1"), PUT("session/renew/@S1"), PUT("session/destroy/@S1"))]),
}

if __name__ == "__main__":
    sys.exit(fuzz.main(__doc__, (ConsulFederation, Federation), FederationGenerator, PROFILES, CASES))
