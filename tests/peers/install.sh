#!/usr/bin/env bash
# Usage: install.sh consul|etcd [DIRECTORY]
#
# Builds the pinned version of Consul or etcd into DIRECTORY (default: ${XDG_CACHE_HOME:-~/.cache}/lictor/peers) and prints its
# version. Does not rebuild an existing binary. Requires Go.
set -euo pipefail
here=$(dirname "$(realpath "$0")"); to=$(realpath -m "${2:-${XDG_CACHE_HOME:-$HOME/.cache}/lictor/peers}"); mkdir -p "$to"
case ${1:?usage: install.sh consul|etcd [DIRECTORY]} in
  consul) [ -x "$to/consul" ] || (cd "$here/consul" && go build -mod=readonly -o "$to/consul" github.com/hashicorp/consul); "$to/consul" version | sed -n 1p ;;
  etcd) [ -x "$to/etcd" ] || (cd "$here/etcd" && go build -mod=readonly -o "$to/etcd" go.etcd.io/etcd/server/v3 && go build -mod=readonly -o "$to/etcdctl" go.etcd.io/etcd/etcdctl/v3); "$to/etcd" --version | sed -n 1p ;;
  *) echo "unknown server '$1': expected consul or etcd" >&2; exit 2 ;;
esac
