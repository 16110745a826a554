#!/usr/bin/env bash
# Consul v1.14.11: after a service is registered again together with its check, the check can keep tags that the service no longer has.
#
# The catalog copies a service's tags into a check whenever the agent syncs that check, but the agent's own copy keeps the tags from
# the check's registration. Below, the tag changes from "a" to "b" and back. The last registration equals the agent's copy, so the
# agent does not sync the check, and a filter on ServiceTags misses it. Lictor does the same until its next full sync.
#
# The script builds Consul in a temporary directory, which takes about ten minutes the first time, unless $CONSUL is the absolute
# path of a binary. Requires Go and curl.
# Observed output:  Consul v1.14.11: service "ServiceTags":["a"], check "ServiceTags":["b"]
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
if [ -n "${CONSUL:-}" ]; then
    ln -s "$CONSUL" consul
else
    export GOFLAGS=-mod=mod
    { go mod init finding && go get github.com/hashicorp/consul@v1.14.11 && go build -o consul github.com/hashicorp/consul; } 2>build.log || { tail build.log; exit 1; }
fi

./consul agent -dev -http-port=18500 -server-port=18300 -serf-lan-port=18301 -serf-wan-port=18302 -dns-port=-1 -grpc-port=-1 -grpc-tls-port=-1 >agent.log &
agent=$!
api=http://127.0.0.1:18500/v1
put() { curl -s -X PUT -d "$2" "$api/$1"; }
for _ in $(seq 100); do curl -sf -X PUT -d 1 "$api/kv/ready" >/dev/null && break || sleep 0.2; done

tags() { curl -s "$api/$1" | tr -d ' \n' | grep -o '"ServiceTags":[^]]*]'; }
with_check='{"Name": "web", "Tags": ["a"], "Check": {"TTL": "1h"}}'
# The first full sync runs shortly after startup and would update the check.
sleep 5
put agent/service/register "$with_check"
put agent/service/register '{"Name": "web", "Tags": ["b"]}'
put agent/check/pass/service:web ''
put agent/service/register "$with_check"
result="service $(tags catalog/service/web), check $(tags health/checks/web)"
echo "$(./consul version | head -n 1): $result"
[ "$result" = 'service "ServiceTags":["a"], check "ServiceTags":["b"]' ]
