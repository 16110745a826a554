#!/usr/bin/env bash
# py-consul 1.8.0: `kv.get`, `kv.put` and `kv.delete` have a `connections_timeout` parameter, but the synchronous client cannot
# take it. Each call raises a TypeError before it sends a request. The same name works in the constructor, so a synchronous
# program cannot give one request a timeout of its own, as the renewal of a lock would need.
#
# Output seen:
#   get: HTTPClient.get() got an unexpected keyword argument 'connections_timeout'
#   put: HTTPClient.put() got an unexpected keyword argument 'connections_timeout'
#   delete: HTTPClient.delete() got an unexpected keyword argument 'connections_timeout'
#
# Needs Python 3.10 or later, and no server.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check py-consul==1.8.0

"$dir/bin/python" - <<'PYTHON'
import inspect
import sys

import consul

kv = consul.Consul(port=1, connections_timeout=2).kv
for name, arguments in [("get", ["color"]), ("put", ["color", "blue"]), ("delete", ["color"])]:
    method = getattr(kv, name)
    assert "connections_timeout" in inspect.signature(method).parameters, f"{name} no longer has the parameter"
    try:
        method(*arguments, connections_timeout=2)
    except TypeError as error:
        print(f"{name}: {error}")
        assert str(error) == f"HTTPClient.{name}() got an unexpected keyword argument 'connections_timeout'"
    else:
        sys.exit(f"{name} accepted the timeout")
PYTHON
