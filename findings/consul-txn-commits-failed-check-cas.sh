#!/usr/bin/env bash
# Consul v1.14.11: a transaction commits although its check `cas` operation failed.
#
# The check below belongs to a node that is not registered. With the verb `set`, the transaction fails with 409. With `cas`, Consul
# drops the error: it responds with 200 and writes the key, but not the check. Lictor responds with 409 in both cases.
#
# The script builds Consul in a temporary directory, which takes about ten minutes the first time, unless $CONSUL is the absolute
# path of a binary. Requires Go and curl.
# Observed output:  Consul v1.14.11: set 409, cas 200, key 200, checks []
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
status() { curl -s -o /dev/null -w '%{http_code}' "$@"; }
for _ in $(seq 100); do curl -sf -X PUT -d 1 "$api/kv/ready" >/dev/null && break || sleep 0.2; done

txn() {
    status -X PUT "$api/txn" -d '[{"Check": {"Verb": "'"$1"'", "Check": {"Node": "x", "CheckID": "c"}}}, {"KV": {"Verb": "set", "Key": "a"}}]'
}
result="set $(txn set), cas $(txn cas), key $(status "$api/kv/a"), checks $(curl -s "$api/health/node/x" | tr -d ' \n')"
echo "$(./consul version | head -n 1): $result"
[ "$result" = "set 409, cas 200, key 200, checks []" ]
