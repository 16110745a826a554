"""Schemathesis hooks. They keep generated requests from blocking, and accept the behaviour that docs/openapi.yaml can state
only in prose. Each exception matches specific responses, so that the checks still apply to all others.
"""

import re
from urllib.parse import parse_qs, unquote, urlsplit

import jsonschema_rs
import schemathesis
from schemathesis.core.failures import AcceptedNegativeData, MalformedJson, ServerError
from schemathesis.openapi.checks import MissingContentType, RejectedPositiveData

# These operations wait without limit for a fair lock, unless the request has a `timeout`.
WAITS_FOR_LOCK = {"POST /mod/v2/lock/{lock}", "PUT /mod/v2/leader/{election}"}

EMPTY_MEANS_ABSENT = {"index", "wait", "max_stale", "dc", "from", "access", "accessor"}

# Consul responds to these invalid requests with 500, and etcd to a lock that is not available. The patterns match the start
# of the body.
EXPECTED_500 = {
    "/v1/kv/": r"strconv\.ParseUint: |raft apply failed: (missing|invalid) session",
    "/v1/session/create": r"Must provide Node|Invalid Behavior|(Invalid )?Session TTL |apply failed: ",
    "/v1/operator/adopt": r"(Invalid )?Session TTL |apply failed: ",
    "/v1/snapshot": r"failed to decompress snapshot: ",
    "/v1/acl/": r"failed acl .* lookup: |[Ii]nvalid (Policy|Role|Binding Rule|Token): |cannot find |No such ACL "
    r"|Failed to parse ACL rules|(the )?AuthMethod field |Token Expiration |ExpirationTime |Changing the "
    r"|Rules cannot be specified ",
    "/v1/query/": r"Invalid prepared query: |Prepared Query lookup failed: |Cannot modify non-existent |raft apply failed: ",
    "/mod/v2/": r"failed to acquire lock\n",
}

# A request that matches the schemas gets 400 if it breaks a rule that JSON Schema cannot express.
EXPECTED_400 = [
    # Parameters conflict, or one of several alternatives is required.
    r"Conflicting (flags|parameters): |Cannot specify \?|Missing (key|session)|Too many (keys|sessions)",
    r'\{"errorCode":(202|206|207|208),',
    r".* such as key=app/x|Invalid access \"list\"",
    r".* ID in URL and payload do not match",
    # `Nodeless` restricts three other fields.
    r"A nodeless session (must have a TTL|cannot have a Node|cannot have checks)",
    # A duration is out of range, or a glob or a time is malformed.
    r"Invalid (ttl|match|wait time|max_stale)|.*time: invalid duration|.*parsing time ",
    r"Invalid retention rule: MaxAge must be between ",
    # A position must come from the server, and `after` must be an index only together with `history`.
    r"Invalid position .*: not an X-Lictor-Position|Invalid after .*: must be an index",
    # Whether a key has a history depends on the stored rules.
    r"No retention rule covers ",
    # JSON Schema counts `1.0` as an integer, but Consul's decoder does not.
    r".*(invalid type: floating point|cannot unmarshal number into .* of type int)",
]


@schemathesis.hook
def before_call(context, case, kwargs):
    query = case.query or {}
    # A generated datacenter name gets 500 before the request reaches the code under test.
    query.pop("dc", None)
    # The log stream never ends. successful_requests.py tests it.
    if case.operation.label == "GET /v1/snapshot":
        query.pop("log", None)
        query.pop("from", None)
        query.pop("cluster", None)
    if case.operation.label in WAITS_FOR_LOCK:
        case.query = {**query, "timeout": 0}
        if isinstance(case.body, dict):
            case.body.pop("timeout", None)
    # Many generated requests have all optional parameters. A conflict between two of them gets 400, which would hide whether
    # the server validates the others.
    if "stale" in query:
        query.pop("consistent", None)
    if "consistent" in query:
        query.pop("cached", None)
    if case.operation.label == "GET /v1/kv/{key}" and "limit" in query:
        query.setdefault("recurse", "")
        query.pop("changed", None)


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """Returns whether a failed check counts as a failure."""
    text = response.content.decode(errors="replace")
    # A path with an unprintable character gets 400 with no body and no Content-Type.
    if response.status_code == 400 and not text and has_unprintable_path(response):
        return not isinstance(failure, (RejectedPositiveData, MissingContentType, MalformedJson))
    if isinstance(failure, ServerError) and response.status_code == 500:
        return not any(case.path.startswith(path) and re.match(pattern, text) for path, pattern in EXPECTED_500.items())
    if isinstance(failure, RejectedPositiveData) and response.status_code == 400:
        # The schema of a retention rule is optional only because a purge has no body.
        if case.operation.label == "PUT /v1/kv-retention/{prefix}" and not response.request.body:
            return "purge" in (case.query or {})
        return not any(re.match(pattern, text) for pattern in EXPECTED_400)
    if isinstance(failure, AcceptedNegativeData):
        return "in path" in failure.message or not is_valid_as_sent(case, response.request)
    return True


def has_unprintable_path(response):
    return not unquote(urlsplit(response.request.url).path).isprintable()


def is_valid_as_sent(case, request):
    """Validates the query and the body again, with the decoding rules in the document's introduction."""
    document = case.operation.schema.raw_schema

    def is_valid(schema, value):
        return jsonschema_rs.is_valid({**schema, "components": document["components"]}, value)

    values = parse_qs(urlsplit(request.url).query, keep_blank_values=True)
    is_etcd = case.path.startswith("/mod/v2/")
    if is_etcd and isinstance(case.body, dict):
        values |= {name: [str(value)] for name, value in case.body.items() if value not in (None, [], {})}
    path_item = document["paths"][case.path]
    operation = path_item[case.method.lower()]
    for parameter in path_item.get("parameters", []) + operation.get("parameters", []):
        if "$ref" in parameter:
            parameter = document["components"]["parameters"][parameter["$ref"].rpartition("/")[2]]
        if parameter["in"] != "query":
            continue
        name, schema, texts = parameter["name"], parameter["schema"], values.get(parameter["name"])
        if not texts or texts[0] == "" and (is_etcd or name in EMPTY_MEANS_ABSENT):
            if parameter.get("required"):
                return False
            continue
        # A query string has no types, so any reading that matches the schema is valid.
        readings = [texts, texts[0], *([int(texts[0])] if re.fullmatch(r"-?[0-9]+", texts[0]) else [])]
        if not any(is_valid(schema, reading) for reading in readings):
            return False
    # A purge ignores its body.
    if case.media_type != "application/json" or "purge" in values:
        return True
    content = operation["requestBody"]["content"]
    return case.body is None or is_valid(content["application/json"]["schema"], without_nulls(case.body))


def without_nulls(value):
    if isinstance(value, dict):
        return {name: without_nulls(item) for name, item in value.items() if item is not None}
    if isinstance(value, list):
        return [without_nulls(item) for item in value if item is not None]
    return value
