#!/usr/bin/env bash
# Consul v1.14.11: a blocking query on a key prefix with no keys returns when a key under the parent prefix changes.
#
# The query below watches the empty prefix `config/application/`. Consul responds as soon as `config/app/key` changes, with
# another 404 and a higher index. This looks like a spurious wake-up that should be fixed, but Spring Cloud Consul 5.1 depends
# on it. That client watches its prefixes sequentially, including empty ones, and blocks for up to 55 s on each. Without the
# wake-up, an application would see a changed key minutes late.
#
# The script builds Consul in a temporary directory, which takes about ten minutes the first time. Requires Go and curl.
# Observed output:  Consul v1.14.11: 404 after 2 s
set -euo pipefail
work=$(mktemp -d)
agent=
cleanup() {
    [ -z "$agent" ] || kill "$agent"
    wait
    rm -rf "$work"
}
trap cleanup EXIT
cd "$work"
export GOFLAGS=-mod=mod
{ go mod init finding && go get github.com/hashicorp/consul@v1.14.11 && go build -o consul github.com/hashicorp/consul; } 2>build.log || { tail build.log; exit 1; }

./consul agent -dev -http-port=18500 -server-port=18300 -serf-lan-port=18301 -serf-wan-port=18302 -dns-port=-1 -grpc-port=-1 -grpc-tls-port=-1 >agent.log &
agent=$!
kv=http://127.0.0.1:18500/v1/kv
for _ in $(seq 100); do curl -sf -X PUT -d 1 "$kv/config/app/key" >/dev/null && break || sleep 0.2; done

index=$(curl -s -o /dev/null -D - "$kv/config/application/?recurse" | tr -d '\r' | sed -n 's/^x-consul-index: //Ip')
(sleep 1 && curl -sf -X PUT -d 2 "$kv/config/app/key" >/dev/null) &
SECONDS=0
status=$(curl -s -o /dev/null -w '%{http_code}' "$kv/config/application/?recurse&index=$index&wait=20s")
echo "$(./consul version | head -n 1): $status after $SECONDS s"
[ "$status" = 404 ] && [ "$SECONDS" -lt 10 ]
