#!/usr/bin/env python3
"""Compares Lictor's DNS responses with those of Consul 1.14, as `dig` prints them.

Usage: BIN=path/to/lictor CONSUL=path/to/consul dns.py

Each product runs a server with the default DNS settings, and a client agent with many others. They are federated with the
datacenter `far`. Both products get the same catalogs and the same queries. The comparison covers the code, the flags, OPT and
every record, but not the order of the records or the SOA's serial. A query in DIFFERENT must differ, and give the listed result
on Lictor. A query in EQUIVALENT must differ too, and match Consul's response to another query.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "harness/python"))
from lictor_harness import Agents  # noqa: E402

CLIENT_SETTINGS = """
alt_domain = "example.test"
translate_wan_addrs = true
dns_config {
  only_passing = true
  enable_truncate = true
  udp_answer_limit = 4
  a_record_limit = 40
  enable_additional_node_meta_txt = false
  node_ttl = "11s"
  service_ttl { "*" = "12s", "we*" = "13s", "db" = "14s" }
  soa { refresh = 1, retry = 2, expire = 3, min_ttl = 4 }
}
"""

NODES = {
    "n1": {"Address": "10.0.0.1", "NodeMeta": {"env": "a`b=c", "rfc1035-spf": "v=spf1"}},
    "n2.rack": {"Address": "10.0.0.2"},
    "N3": {"Address": "10.0.0.3", "ID": "33333333-3333-4333-8333-333333333333"},
    "six": {"Address": "fd00::6"},
    "dual": {"Address": "10.0.0.4", "TaggedAddresses": {"lan_ipv6": "fd00::4"}},
    "named": {"Address": "host.example.com"},
}

WEIGHTS = {"Passing": 5, "Warning": 2}

# The node, the service, and the status of its check.
INSTANCES = [
    ("n1", {"Service": "web", "Port": 80, "Tags": ["Primary", "v1.2", "udp", "a=b"], "Weights": WEIGHTS}, "passing"),
    ("n2.rack", {"Service": "web", "Port": 81, "Weights": WEIGHTS}, "warning"),
    ("N3", {"Service": "web", "Port": 82}, "critical"),
    ("N3", {"Service": "db", "Port": 5432, "Address": "10.1.0.1"}, "passing"),
    ("N3", {"Service": "my_db", "Port": 1, "Address": "10.0.0.3"}, "passing"),
    ("N3", {"Service": "down", "Address": "10.1.0.2"}, "critical"),
    ("six", {"Service": "v6", "Port": 6}, "passing"),
    ("six", {"Service": "own6", "Port": 6, "Address": "fd00::7"}, "passing"),
    ("dual", {"Service": "dual", "Port": 4}, "passing"),
    ("dual", {"Service": "own4", "Port": 4, "Address": "10.1.0.4"}, "passing"),
    ("N3", {"Service": "alias", "Port": 9, "Address": "db.service.consul"}, "passing"),
    ("N3", {"Service": "itself", "Port": 9, "Address": "itself.service.consul"}, "passing"),
    ("named", {"Service": "outside", "Port": 9}, "passing"),
    ("named", {"Service": "mixed", "Port": 9}, "passing"),
    ("N3", {"Service": "mixed", "Port": 9}, "passing"),
    ("named", {"Service": "mixed6", "Port": 9}, "passing"),
    ("six", {"Service": "mixed6", "Port": 9}, "passing"),
] + [("N3", {"ID": f"big{n}", "Service": "big", "Port": 80, "Address": f"10.2.0.{n}"}, "passing") for n in range(100)]

# Services with one instance on each of this many nodes with long names. Their SRV responses fill a TCP message.
LARGE_SERVICES = {"all-fit": 650, "some-fit": 1000}
LONG_NODE_NAME = "production-worker-in-eu-central-1a-with-number-{:04}"

PREPARED_QUERIES = [
    {"Name": "q.one", "Service": {"Service": "web", "Tags": ["primary"]}, "DNS": {"TTL": "21s"}},
    {"Name": "either", "Service": {"Service": "mixed"}},
    {"Name": "all-", "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "${name.suffix}"}},
    {"Name": "nearest", "Service": {"Service": "remote", "Failover": {"NearestN": 1}}, "DNS": {"TTL": "22s"}},
    {"Name": "listed", "Service": {"Service": "nat", "Failover": {"Datacenters": ["dc2", "far"]}}},
    {"Name": "stays", "Service": {"Service": "web", "Failover": {"NearestN": 1}}},
    {"Name": "nowhere", "Service": {"Service": "down", "Failover": {"NearestN": 1}}},
]

# The registrations and the prepared query of the datacenter `far`.
FAR_NODES = {
    "n1": {"Address": "10.4.0.1", "TaggedAddresses": {"wan": "198.51.100.1"}, "NodeMeta": {"place": "far"}},
    "f2": {"Address": "10.4.0.2"},
}
FAR_INSTANCES = [
    ("n1", {"Service": "web", "Port": 90, "Tags": ["primary"]}),
    ("f2", {"Service": "web", "Port": 91, "Address": "10.5.0.1"}),
    ("n1", {"Service": "remote", "Port": 92}),
    ("f2", {"Service": "nat", "Port": 93, "TaggedAddresses": {"wan": {"Address": "198.51.100.2", "Port": 9300}}}),
    ("f2", {"Service": "alias", "Port": 94, "Address": "db.service.consul"}),
]
FAR_QUERY = {"Name": "theirs", "Service": {"Service": "db", "Failover": {"NearestN": 1}}}

SAME = """
consul.service.consul A; consul.service.consul AAAA; client.node.dc1.consul A +noadditional
web.service.consul A; web.service.consul SRV; web.service.consul ANY; web.service.consul MX; web.service.consul AAAA
WEB.Service.DC1.Consul A; WEB.Service.DC1.consul SRV; web.service.dc1.dc.consul A; web.service.dc2.consul A
web.service.consul A +tcp; web.service.consul SRV +tcp; web.service.consul A +noedns; web.service.consul A +norecurse +cdflag
web.service.consul A +bufsize=4000 +subnet=10.9.8.0/24
web.service.example.test SRV +noedns; x.service.example.test A +noedns
primary.web.service.consul A; v1.2.web.service.consul SRV; a=b.web.service.consul A; x.web.service.consul A
_web._tcp.service.consul SRV; _web._udp.service.consul SRV; _web._primary.consul SRV; _web._tcp.dc1.consul SRV
_web._tcp.service.consul A; _x._tcp.service.consul SRV; _x._tcp.consul SRV; 2.db.service.consul A; ack.node.consul A
db.service.consul A; db.service.consul SRV; my_db.service.consul SRV; down.service.consul A; x.service.consul SRV
v6.service.consul AAAA; v6.service.consul A; v6.service.consul SRV; own6.service.consul SRV
dual.service.consul A; dual.service.consul AAAA; own4.service.consul A; own4.service.consul AAAA
alias.service.consul A; alias.service.consul SRV; itself.service.consul A; itself.service.consul SRV
outside.service.consul A; outside.service.consul SRV
mixed.service.consul A; mixed.service.consul ANY; mixed.service.consul SRV; mixed6.service.consul AAAA; either.query.consul A
n1.node.consul A; n1.node.consul TXT; n1.node.consul ANY; N2.rack.node.dc1.consul A; n3.node.consul A; x.node.consul A
33333333-3333-4333-8333-333333333333.node.consul A; six.node.consul AAAA; dual.node.consul AAAA; named.node.consul A
0a000063.addr.consul A; 0a000063.addr.dc9.consul ANY; fd000000000000000000000000000001.addr.dc1.consul AAAA
zzzzzzzz.addr.consul A
q.one.query.consul A; q.one.query.dc1.consul SRV; all-web.query.consul A; all-x.query.consul A; x.query.consul A
q.one.query.consul A +subnet=10.9.8.0/24; x.query.consul A +subnet=10.9.8.0/24; q.one.query.dc2.consul A
-x 10.0.0.1; -x 10.0.0.3; -x 10.1.0.1; -x 10.1.0.2; -x fd00::6; -x fd00::7
consul SOA; consul NS; x.consul A; web.connect.consul A; web.ingress.consul A
example.com A +noedns; consul A +opcode=status +noedns +noadflag
web.service.far.consul A; web.service.far.consul SRV; WEB.service.FAR.consul A; web.service.far.dc.consul A
primary.web.service.far.consul SRV; _web._tcp.service.far.consul SRV; _web._primary.far.consul SRV; web.service.far.consul MX
web.service.far.example.test SRV +noedns; db.service.far.consul A; remote.service.consul A; alias.service.far.consul A
nat.service.far.consul A; nat.service.far.consul SRV; n1.node.far.consul ANY; f2.node.far.consul A; n3.node.far.consul A
nearest.query.consul A; nearest.query.consul SRV; listed.query.consul SRV; stays.query.consul SRV; nowhere.query.consul A
theirs.query.far.consul SRV; theirs.query.consul A; nearest.query.far.consul A
""".replace("\n", ";")

# Queries whose records are a random subset, so that only their numbers are compared.
SAME_COUNTS = """
big.service.consul A +noedns; big.service.consul A +bufsize=512; big.service.consul A +bufsize=1232; big.service.consul A +tcp
big.service.consul SRV +noedns; big.service.consul SRV +bufsize=1232; big.service.consul SRV +tcp
""".replace("\n", ";")

# Consul's bugs, with Lictor's code and its numbers of answer, authority and additional records at the server.
DIFFERENT = {
    "consul A": "NOERROR 0 1 0",
    "service.consul A": "NOERROR 0 1 0",
    "dc1.consul A": "NOERROR 0 1 0",
    "n3.node.consul AAAA": "NOERROR 0 1 0",
    "x.node.consul MX": "NXDOMAIN 0 1 0",
    "0a000063.addr.consul AAAA": "NOERROR 0 1 1",
    "x.consul SOA": "NXDOMAIN 0 1 0",
    "db.service.consul NS": "NOERROR 0 1 0",
    # Only the RA flag differs: Consul sets it although it has no recursors.
    "-x 10.9.9.9": "SERVFAIL 0 0 0",
    "-x fd00::99": "SERVFAIL 0 0 0",
    "0.0.10.in-addr.arpa PTR": "NOERROR 0 0 0",
    "db.service.consul TXT": "NOERROR 0 1 0",
    "alias.service.consul AAAA": "NOERROR 1 0 0",
    "dual.service.consul SRV": "NOERROR 1 0 2",
    "db.service.consul A +edns=1 +noednsnegotiation": "BADVERS 0 0 0",
    "_q.one._tcp.query.consul SRV +noadditional": "NOERROR 1 0 0",
}

NODATA = "web.service.consul MX"

# More of Consul's bugs, each with a query to which Consul gives the right response, apart from the owner of the answers.
EQUIVALENT = {
    # Only the owner of an answer follows the case of the question.
    "WEB.Service.DC1.Consul SRV": "web.service.dc1.consul SRV",
    "DB.SERVICE.CONSUL SRV": "db.service.consul SRV",
    "Q.One.Query.CONSUL SRV": "q.one.query.consul SRV",
    # A name that has addresses has no CNAME.
    "mixed.service.consul AAAA": NODATA,
    "mixed6.service.consul A": NODATA,
    "either.query.consul AAAA": NODATA,
    # A resolver that minimizes its questions asks for these names on its way to the names below them.
    "_primary.service.consul A": NODATA,
    "_primary.consul A": NODATA,
    "_web.service.consul SRV": NODATA,
    "_web._tcp.consul A": NODATA,
    "2.web.service.consul A": NODATA,
    "rack.node.consul A": NODATA,
    "one.query.consul A": NODATA,
}

# Queries whose records exceed a TCP message, with Lictor's numbers of records. Consul must not have more answers, and Lictor
# must not set TC.
OVERSIZED = {
    "all-fit.service.consul SRV +tcp": "NOERROR 650 0 275",
    "some-fit.service.consul SRV +tcp": "NOERROR 752 0 0",
}


class Product:
    """A server and a client agent of one binary, with the catalog and the prepared queries."""

    def __init__(self, agents):
        server = agents.server("-dev", "-log-level=error", name="server", has_dns=True, has_wan=True)
        far = agents.server("-dev", "-log-level=error", "-datacenter=far", name="far-server", has_wan=True)
        far.join_wan(server)
        client = agents.client_agent(server, "-log-level=error", "-hcl", CLIENT_SETTINGS, name="client", has_dns=True)
        self.agents = {"server": server, "client": client}
        for node, service, status in INSTANCES:
            service_id = service.get("ID", service["Service"])
            check = {"Name": service_id, "ServiceID": service_id, "Status": status}
            self.send("PUT", "catalog/register", {"Node": node, **NODES[node], "Service": service, "Check": check})
        for service, size in LARGE_SERVICES.items():
            for n in range(size):
                node = {"Node": LONG_NODE_NAME.format(n), "Address": f"10.3.{n // 256}.{n % 256}"}
                self.send("PUT", "catalog/register", {**node, "Service": {"Service": service, "Port": 80}})
        for query in PREPARED_QUERIES:
            self.send("POST", "query", query)
        for node, service in FAR_INSTANCES:
            self.send("PUT", "catalog/register", {"Datacenter": "far", "Node": node, **FAR_NODES[node], "Service": service})
        self.send("POST", "query?dc=far", FAR_QUERY)

    def send(self, method, path, body):
        self.agents["server"].request(method, f"/v1/{path}", json.dumps(body).encode())

    def dig(self, agent, query):
        """Returns the parts of a response by name. Each section is a sorted list of records."""
        command = ["dig", "-r", "@127.0.0.1", "-p", str(self.agents[agent].ports["dns"]), "+tries=1", "+time=20", "+nocookie", "+ignore"]
        text = subprocess.run(command + query.split(), capture_output=True, text=True).stdout
        text = re.sub(r"(hostmaster\.\S+) \d+", r"\1 SERIAL", text)
        response = {
            "status": re.findall(r"status: (\w+)", text),
            "flags": re.findall(r";; flags:([^;]*);", text),
            "OPT": re.findall(r"^; ((?:EDNS|CLIENT-SUBNET): .*)", text, re.MULTILINE),
        }
        for section in ("ANSWER", "AUTHORITY", "ADDITIONAL"):
            lines = "".join(re.findall(rf";; {section} SECTION:\n((?:.+\n)+)", text)).splitlines()
            response[section] = sorted(" ".join(line.split()) for line in lines)
        return response


def counts(response):
    return " ".join(response["status"] + [str(len(response[section])) for section in ("ANSWER", "AUTHORITY", "ADDITIONAL")])


def compare(lictor, consul):
    """Yields each query with whether it passed, and both results."""
    def queries(text):
        return [(agent, query.strip()) for query in text.split(";") if query.strip() for agent in ("server", "client")]

    for agent, query in queries(SAME):
        ours, theirs = lictor.dig(agent, query), consul.dig(agent, query)
        yield f"{query} at the {agent}", ours == theirs and ours["status"], ours, theirs
    for agent, query in queries(SAME_COUNTS):
        responses = lictor.dig(agent, query), consul.dig(agent, query)
        ours, theirs = ((counts(response), response["flags"]) for response in responses)
        yield f"{query} at the {agent}", ours == theirs and ours[1], ours, theirs
    for query, expected in DIFFERENT.items():
        ours, theirs = lictor.dig("server", query), consul.dig("server", query)
        yield f"{query}, which should differ", ours != theirs and counts(ours) == expected, ours, theirs
    for agent, query in queries(";".join(EQUIVALENT)):
        ours, expected = lictor.dig(agent, query), consul.dig(agent, EQUIVALENT[query])
        expected["ANSWER"] = [f"{query.split()[0]}. {record.split(' ', 1)[1]}" for record in expected["ANSWER"]]
        has_passed = ours == expected and ours["status"] and ours != consul.dig(agent, query)
        yield f"{query} at the {agent}, which should differ and match {EQUIVALENT[query]}", has_passed, ours, expected
    for agent, query in queries(";".join(OVERSIZED)):
        responses = lictor.dig(agent, query), consul.dig(agent, query)
        ours, theirs = ((counts(response), response["flags"]) for response in responses)
        has_enough = len(responses[0]["ANSWER"]) >= len(responses[1]["ANSWER"]) > 0
        yield f"{query} at the {agent}", has_enough and ours == (OVERSIZED[query], [" qr aa rd"]), ours, theirs


def main():
    passed = failed = 0
    with Agents(os.environ["BIN"]) as lictor, Agents(os.environ["CONSUL"]) as consul:
        for name, has_passed, ours, theirs in compare(Product(lictor), Product(consul)):
            if has_passed:
                passed += 1
            else:
                failed += 1
                print(f"FAIL {name}\n  Lictor: {ours}\n  Consul: {theirs}")
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
