#!/usr/bin/env bash
# Consul v1.14.11: `consul lock -child-exit-code` exits with code 0 after it has lost the lock and terminated its command.
#
# The flag turns a failed command into exit code 2, but only if the command ends by itself. A job that is stopped halfway
# therefore looks like a success to cron or systemd. Lictor exits with code 2 in both cases.
#
# The script builds Consul in a temporary directory, which takes about ten minutes the first time, unless $CONSUL is the absolute
# path of a binary. Requires Go and curl.
# Observed output:  Consul v1.14.11: failed command 2, lost lock 0, job finished no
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
export CONSUL_HTTP_ADDR=127.0.0.1:18500
for _ in $(seq 100); do curl -sf -X PUT "$api/session/create" >/dev/null && break || sleep 0.2; done

failed=0 lost=0
./consul lock -child-exit-code a 'exit 1' 2>/dev/null || failed=$?
./consul lock -child-exit-code b 'touch started; for _ in $(seq 150); do sleep 0.2; done; touch finished' 2>/dev/null &
holder=$!
for _ in $(seq 100); do [ -e started ] && break || sleep 0.2; done
[ -e started ]
curl -sf -X DELETE "$api/kv/b/.lock" >/dev/null
wait "$holder" || lost=$?
result="failed command $failed, lost lock $lost, job finished $([ -e finished ] && echo yes || echo no)"
echo "$(./consul version | head -n 1): $result"
[ "$result" = "failed command 2, lost lock 0, job finished no" ]
