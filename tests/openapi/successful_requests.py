"""Usage: successful_requests.py DOCUMENT BASE_URL TOKEN

Sends a fixed sequence of requests and checks each response against the OpenAPI document. Random requests rarely produce a
held lock, a change list or a committed transaction, so the schemas of these responses need requests written by hand.
"""

import sys

import requests
import schemathesis
from schemathesis.specs.openapi import checks

DOCUMENT, BASE_URL, TOKEN = sys.argv[1:]
SCHEMA = schemathesis.openapi.from_path(DOCUMENT)
OPERATIONS = [result.ok() for result in SCHEMA.get_all_operations()]
CHECKS = [
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
]
ID = "5f423562-aca1-43c3-a121-cb0eb2ea1cd3"
EVENTS = {"Accept": "text/event-stream"}
PUBLIC_KEY = """-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEhbmT/6XLC7dCR1WgNxb+VsudHjrf
c0iZON2l6gTT5llbTW4eXdUPJ9d9yLqyuD5hlyUom7xokOMxPUnWov0aSw==
-----END PUBLIC KEY-----
"""
succeeded = set()


def find_operation(method, path):
    """Returns the operation for a request. A path parameter matches the rest of the path, including slashes."""
    for operation in OPERATIONS:
        prefix, parameter, _ = operation.path.partition("{")
        if operation.method.upper() == method and (path.startswith(prefix) if parameter else path == prefix):
            return operation
    sys.exit(f"the document does not describe {method} {path}")


def call(request, status=200, headers=None, endless=False, **body):
    """Sends `METHOD TARGET` and validates the response. Of an endless response, only the first chunk is read."""
    method, target = request.split()
    headers = {"X-Consul-Token": TOKEN, **(headers or {})}
    response = requests.request(
        method, BASE_URL + target, headers=headers, allow_redirects=False, stream=endless, timeout=30, **body
    )
    if endless:
        response._content = next(response.iter_content(None))
        response.close()
    if response.status_code != status:
        sys.exit(f"{request}: expected status {status}, got {response.status_code}: {response.text}")
    operation = find_operation(method, target.partition("?")[0])
    try:
        # A case needs values for its path parameters, but the checks do not use them.
        case = operation.Case(path_parameters={parameter.name: "-" for parameter in operation.path_parameters})
        case.validate_response(response, checks=CHECKS)
    except BaseException:
        print(f"{request}: the response does not match the document", file=sys.stderr)
        raise
    if status == 200:
        succeeded.add(operation.label)
    return response


def keys():
    call("PUT /v1/kv/app/config?explain", data="hello")
    call("PUT /v1/kv/app/config?cas=1&explain")
    call("PUT /v1/kv/app/heartbeat?ttl=1h&flags=42")
    for query in ["", "raw", "explain", "novalue"]:
        call(f"GET /v1/kv/app/config?{query}")
    for query in ["recurse", "keys&limit=1", "keys&separator=/", "recurse&count", "recurse&changed"]:
        call(f"GET /v1/kv/app/?{query}")
    call("PUT /v1/kv/jobs/a")
    call("PUT /v1/kv/jobs/old/b")
    index = call("GET /v1/kv/jobs/?keys").headers["X-Consul-Index"]
    call("DELETE /v1/kv/jobs/a?explain")
    call("DELETE /v1/kv/jobs/old/?recurse")
    call(f"GET /v1/kv/jobs/?recurse&changed&index={index}")
    call("GET /v1/kv-watch?key=app/config&prefix=jobs/")
    call(f"GET /v1/kv-watch?prefix=jobs/&changed&index={index}")
    call("PUT /v1/kv-retention/kept/", json={"MaxAge": "1h"})
    floor = call("GET /v1/kv-retention/kept/").json()[0]["Floor"]
    call("PUT /v1/kv/kept/a", data="1")
    call("GET /v1/kv-usage/kept/?depth=2")
    call("DELETE /v1/kv/kept/?recurse&nohistory")
    for query in ["a?history", "?deleted", f"?recurse&at={floor + 1}&limit=1", f"?recurse&changed&each&index={floor}"]:
        call(f"GET /v1/kv/kept/{query}")
    call("PUT /v1/kv-retention/kept/?purge")
    call(f"GET /v1/kv/kept/a?at={floor}", 410)
    call("DELETE /v1/kv-retention/kept/")
    call("GET /v1/kv/app/config", headers=EVENTS, endless=True)
    call("GET /v1/kv/missing", headers=EVENTS, endless=True)
    call("GET /v1/kv/missing", 404)
    call("GET /v1/kv/app/config?dc=dc1")
    call("GET /v1/kv/app/config?dc=other", 500)
    call("GET /v1/kv/app//config", 307)
    call("PUT /v1/kv/app//config", 307)
    call("PUT /v1/kv/app/config?cas=1&acquire=x", 400)
    call("PUT /v1/kv/app/config?acquire=x", 500)
    call("PUT /v1/kv/app/config", 413, data=bytes(600_000))
    call("GET /v1/kv/app/config?token=unknown", 403)


def sessions_and_locks():
    holder = call("PUT /v1/session/create", json={"Name": "worker", "TTL": "30s"}).json()["ID"]
    waiter = call("PUT /v1/session/create", json={"TTL": "1h", "TTLExact": True, "ServiceChecks": []}).json()["ID"]
    call("PUT /v1/session/create", 500, json={"TTL": "1s"})
    call(f"GET /v1/session/info/{holder}")
    call(f"PUT /v1/session/renew/{holder}")
    call(f"PUT /v1/session/renew/{ID}", 404)
    call("GET /v1/session/node/node-1")
    call("GET /v1/session/list")
    call(f"PUT /v1/kv/app/lock?acquire={holder}&explain")
    call(f"PUT /v1/kv/app/lock?acquire={waiter}&queue&explain")
    call("GET /v1/kv/app/lock")
    call("GET /v1/locks")
    call(f"PUT /v1/session/destroy/{holder}")
    call(f"GET /v1/session/ended?session={holder}")
    call("GET /v1/locks/ended?key=app/lock")
    call(f"PUT /v1/kv/app/lock?acquire={waiter}&explain")
    call("GET /v1/locks")
    call("POST /mod/v2/lock/report?ttl=60", data={"value": "worker-1"})
    call(f"GET /v1/locks/times?session={waiter}&key=app/lock&fair-lock=report")


def fair_locks():
    call("POST /mod/v2/lock/report?ttl=60&timeout=0", 500)
    call("PUT /mod/v2/lock/report?ttl=60&value=worker-1")
    call("GET /mod/v2/lock/report")
    call("GET /mod/v2/lock/report?field=index")
    call("GET /mod/v2/lock/missing", 404)
    call("GET /v1/fair-locks")
    call("DELETE /mod/v2/lock/report", 400)
    call("DELETE /mod/v2/lock/report?value=worker-1")
    call("POST /mod/v2/lock/report?ttl=60")
    call("GET /v1/fair-locks")
    call("PUT /mod/v2/leader/orders?ttl=60", data={"name": "worker-1"})
    call("GET /mod/v2/leader/orders")
    call("DELETE /mod/v2/leader/orders?name=worker-1")


def transactions():
    read = {"KV": {"Verb": "get", "Key": "app/config"}}
    call("PUT /v1/txn", json=[{"KV": {"Verb": "set", "Key": "app/mode", "Value": "MQ=="}}, read])
    call("PUT /v1/txn", json=[read])
    call("PUT /v1/txn", json=[{"KV": {"Verb": "get-or-empty", "Key": "missing"}}])
    call("PUT /v1/txn", 409, json=[{"KV": {"Verb": "cas", "Key": "app/mode", "Index": 1}}])
    call("PUT /v1/txn", 409, json=[{"KV": {"Verb": "get", "Key": "missing"}}])
    call("PUT /v1/txn", 413, json=[read] * 129)
    node = {"Node": {"Verb": "set", "Node": {"Node": "db", "Address": "192.0.2.1"}}}
    service = {"Service": {"Verb": "set", "Node": "db", "Service": {"Service": "postgres", "Port": 5432}}}
    check = {"Check": {"Verb": "set", "Check": {"Node": "db", "Name": "alive"}}}
    call("PUT /v1/txn", json=[node, service, check])


def acls_and_migration():
    call(f"PUT /v1/acl/policy/{ID}?create", json={"Name": "app", "Rules": 'key_prefix "app/" { policy = "write" }'})
    call(f"PUT /v1/acl/role/{ID}?create", json={"Name": "app", "Policies": [{"Name": "app"}]})
    # The document does not describe auth methods, but a binding rule needs one.
    method = {"Name": "sso", "Type": "jwt", "Config": {"JWTValidationPubKeys": [PUBLIC_KEY]}}
    requests.put(f"{BASE_URL}/v1/acl/auth-method?token={TOKEN}", json=method, timeout=30).raise_for_status()
    call(f"PUT /v1/acl/binding-rule/{ID}?create", json={"AuthMethod": "sso", "BindType": "role", "BindName": "app"})
    secret = call("PUT /v1/acl/token?create", json={"AuthMethod": "sso", "Roles": [{"Name": "app"}]}).json()["SecretID"]
    call(f"GET /v1/acl/explain?token={secret}&key=app/config&access=write")
    call(f"GET /v1/acl/explain?token={secret}&operator")
    call(f"GET /v1/acl/explain?token={secret}")
    call(f"GET /v1/kv/other?token={secret}", 403)
    call(f"GET /v1/session/list?token={secret}")
    call(f"PUT /v1/query/{ID}?create", json={"Name": "database", "Service": {"Service": "postgres"}})
    call("PUT /v1/snapshot", data=call("GET /v1/snapshot").content)
    call("PUT /v1/snapshot", 500, data="x")
    call("GET /v1/snapshot?log", endless=True)
    call("GET /v1/snapshot?log&from=1000000", 410)
    call("GET /v1/operator/backup")
    call("PUT /v1/operator/backup", json={"RestorableUntilMs": 1797775500000})
    call("GET /v1/operator/security")
    call("GET /v1/operator/values")
    call("GET /v1/operator/version")
    sessions = [{"ID": ID, "Node": "node-1"}]
    locks = [{"Key": "app/config", "Session": ID, "LockIndex": 3}]
    call("PUT /v1/operator/adopt", json={"IndexAbove": 5_000_000, "Sessions": sessions, "Locks": locks})


for part in [keys, sessions_and_locks, fair_locks, transactions, acls_and_migration]:
    part()
if missing := sorted(operation.label for operation in OPERATIONS if operation.label not in succeeded):
    sys.exit(f"tests/openapi/successful_requests.py has no successful request for: {', '.join(missing)}")
print(f"scenario: the responses of {len(succeeded)} operations match the document")
