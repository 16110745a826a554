#!/bin/bash
# helm-chart.sh BINARY: lints Lictor's Helm chart, and installs it on a real control plane without a kubelet. Needs root.
set -euo pipefail
PATH=$PATH:${XDG_CACHE_HOME:-$HOME/.cache}/lictor/peers
for program in helm kubectl kube-apiserver kube-controller-manager etcd openssl promtool; do
    if ! command -v "$program" >/dev/null; then
        echo "SKIPPED helm-chart: needs $program on PATH"
        exit 0
    fi
done
exec unshare --net python3 "$(dirname "$0")/helm-chart.py" "$1"
