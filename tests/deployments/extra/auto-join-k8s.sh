#!/bin/bash
# auto-join-k8s.sh BINARY: forms a cluster through `provider=k8s` against a real kube-apiserver. Needs root.
set -euo pipefail
PATH=$PATH:${XDG_CACHE_HOME:-$HOME/.cache}/lictor/peers
for program in kube-apiserver etcd openssl; do
    if ! command -v "$program" >/dev/null; then
        echo "SKIPPED auto-join-k8s: needs $program on PATH"
        exit 0
    fi
done
exec unshare --net --mount python3 "$(dirname "$0")/auto-join.py" k8s "$1"
