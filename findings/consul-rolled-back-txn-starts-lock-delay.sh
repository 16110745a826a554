#!/usr/bin/env bash
# Consul v1.14.11: a transaction that is rolled back still starts the lock-delay of a session that it would have invalidated.
#
# The transaction below deletes the session's node and then fails. The session survives and still holds its lock. After it releases
# the lock voluntarily, which has no lock-delay, the key cannot be acquired. Lictor rolls the lock-delay back with the transaction.
#
# The script builds Consul in a temporary directory, which takes about ten minutes the first time, unless $CONSUL is the absolute
# path of a binary. Requires Go and curl.
# Observed output:  Consul v1.14.11: txn 409, release true, acquire false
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

put catalog/register '{"Node": "x", "Address": "192.0.2.1"}' >/dev/null
session=$(put session/create '{"Node": "x", "NodeChecks": [], "LockDelay": "60s"}' | grep -o '[0-9a-f-]\{36\}')
put "kv/lock?acquire=$session" 1 >/dev/null
txn=$(status -X PUT "$api/txn" -d '[{"Node": {"Verb": "delete", "Node": {"Node": "x"}}}, {"KV": {"Verb": "get", "Key": "missing"}}]')
result="txn $txn, release $(put "kv/lock?release=$session" 1), acquire $(put "kv/lock?acquire=$session" 1)"
echo "$(./consul version | head -n 1): $result"
[ "$result" = "txn 409, release true, acquire false" ]
