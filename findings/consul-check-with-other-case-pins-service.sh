#!/usr/bin/env bash
# Consul v1.14.11: a service cannot be deregistered while one of its checks spells the service's ID in another case.
#
# `catalog/register` rejects such a check as belonging to an unknown service, but a transaction accepts it and attaches it to the
# service. The deregistration of the service then fails with an internal error, until the check has been deregistered by itself.
#
# The script builds Consul in a temporary directory, which takes about ten minutes the first time, unless $CONSUL is the absolute
# path of a binary. Requires Go and curl.
# Observed output:
#   Consul v1.14.11
#   register: Unknown service ID 'DB' for check ID 'c'
#   txn: "ServiceName":"db"
#   deregister: failed generating events from changes: Missing service registration
#   deregister without the check: true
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

node='"Node": "n", "Address": "192.0.2.1"'
check='{"Node": "n", "CheckID": "c", "Name": "c", "ServiceID": "DB"}'
service='{"Node": "n", "ServiceID": "db"}'
put catalog/register "{$node, \"Service\": {\"Service\": \"db\"}}" >/dev/null
result="register: $(put catalog/register "{$node, \"Check\": $check}")
txn: $(put txn "[{\"Check\": {\"Verb\": \"set\", \"Check\": $check}}]" | tr -d ' \n' | grep -o '"ServiceName":"[^"]*"')
deregister: $(put catalog/deregister "$service")"
put catalog/deregister '{"Node": "n", "CheckID": "c"}' >/dev/null
result="$result
deregister without the check: $(put catalog/deregister "$service")"
./consul version | sed -n 1p
echo "$result"
[ "$result" = "register: Unknown service ID 'DB' for check ID 'c'
txn: \"ServiceName\":\"db\"
deregister: failed generating events from changes: Missing service registration
deregister without the check: true" ]
