#!/usr/bin/env bash
# consul-template v0.41.0: `datacenters` and `datacenters true` return the same list if one process uses both.
#
# `datacenters true` is documented to omit the datacenters that are unreachable. Both forms have the same name in the cache of
# dependencies, so the first that is evaluated decides for both. With dc2 down, `datacenters true` then lists dc2, or the plain
# form omits it. Lictor's client test therefore runs the two forms in separate processes.
#
# The script builds consul-template and Consul v1.14.11 in a temporary directory, which takes about ten minutes the first time.
# Requires Go and curl.
# Observed output:
#   {{ datacenters }} => [dc1 dc2]
#   {{ datacenters true }} => [dc1]
#   {{ datacenters }} {{ datacenters true }} => [dc1 dc2] [dc1 dc2]
#   {{ datacenters true }} {{ datacenters }} => [dc1] [dc1]
set -euo pipefail
work=$(mktemp -d)
agents=()
cleanup() {
    kill "${agents[@]}" 2>/dev/null || true
    wait
    rm -rf "$work"
}
trap cleanup EXIT
cd "$work"
export GOFLAGS=-mod=mod
build() { # name version
    mkdir "$1.src"
    (cd "$1.src" && go mod init finding && go get "github.com/hashicorp/$1@$2" && go build -o "../$1" "github.com/hashicorp/$1") \
        2>build.log || { tail build.log; exit 1; }
}
build consul v1.14.11
GOTOOLCHAIN=go1.27.3 build consul-template v0.41.0

for n in 1 2; do
    ./consul agent -dev -datacenter=dc$n -http-port=1870$n -server-port=1871$n -serf-lan-port=1872$n -serf-wan-port=1873$n \
        -dns-port=-1 -grpc-port=-1 -grpc-tls-port=-1 >dc$n.log &
    agents+=($!)
done
api=http://127.0.0.1:18701/v1
for _ in $(seq 100); do
    curl -sf -X PUT "$api/agent/join/127.0.0.1:18732?wan=1" && curl -sf "$api/catalog/services?consistent" >/dev/null \
        && curl -sf "$api/catalog/services?dc=dc2" >/dev/null && break || sleep 0.2
done
kill -KILL "${agents[1]}"
wait "${agents[1]}" 2>/dev/null || true

expect() { # template result
    echo "$1" >template
    ./consul-template -consul-addr=127.0.0.1:18701 -once -template=template:result
    echo "$1 => $(cat result)"
    [ "$(cat result)" = "$2" ]
}
expect '{{ datacenters }}' '[dc1 dc2]'
expect '{{ datacenters true }}' '[dc1]'
expect '{{ datacenters }} {{ datacenters true }}' '[dc1 dc2] [dc1 dc2]'
expect '{{ datacenters true }} {{ datacenters }}' '[dc1] [dc1]'
