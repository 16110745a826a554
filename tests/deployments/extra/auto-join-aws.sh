#!/bin/bash
# auto-join-aws.sh BINARY: forms a cluster through `provider=aws` against moto, which verifies the signatures.
# Installs moto into the cache directory, unless MOTO_PYTHON names a Python that has it. Needs root.
set -euo pipefail
venv=${XDG_CACHE_HOME:-$HOME/.cache}/lictor/moto-5.2.7
if [ -z "${MOTO_PYTHON:-}" ] && [ ! -x "$venv/bin/moto_server" ]; then
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --no-compile 'moto[server]==5.2.7'
fi
exec unshare --net --mount "${MOTO_PYTHON:-$venv/bin/python}" "$(dirname "$0")/auto-join.py" aws "$1"
