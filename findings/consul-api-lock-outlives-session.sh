#!/usr/bin/env bash
# github.com/hashicorp/consul/api v1.34.0: `Lock` does not report a lost lock while its connections to the agent are silent.
#
# It discards the result of the renewals, and its watch on the key has no timeout. If the path to the agent drops packets, the
# session expires and a second client acquires the lock, while the first client's channel stays open. The package `cluster`
# in examples/go stops its work after one TTL instead.
#
# A relay that stops forwarding stands in for the network. $CONSUL is the absolute path of a Consul binary, by default the one
# that `make consul` builds. Requires Go and curl.
# Observed output:  second client holds the lock; first client notified: false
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
cat >main.go <<'EOF'
package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func acquire(address string) <-chan struct{} {
	client := must(api.NewClient(&api.Config{Address: address}))
	lock := must(client.LockOpts(&api.LockOptions{Key: "job", SessionTTL: "10s", LockDelay: time.Second}))
	return must(lock.Lock(nil))
}

func main() {
	const agent = "http://127.0.0.1:18500"
	var silent atomic.Bool
	stall := func() {
		if silent.Load() {
			time.Sleep(time.Hour)
		}
	}
	proxy := httputil.NewSingleHostReverseProxy(must(url.Parse(agent)))
	proxy.ModifyResponse = func(*http.Response) error { stall(); return nil }
	relay := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { stall(); proxy.ServeHTTP(w, r) }))

	lost := acquire(relay.URL)
	silent.Store(true)
	acquire(agent)
	notified := false
	select {
	case <-lost:
		notified = true
	case <-time.After(10 * time.Second):
	}
	fmt.Println("second client holds the lock; first client notified:", notified)
}
EOF
{ go mod init finding && go get github.com/hashicorp/consul/api@v1.34.0 && go build -o finding; } 2>build.log || { tail build.log; exit 1; }

"${CONSUL:-${XDG_CACHE_HOME:-$HOME/.cache}/lictor/peers/consul}" agent -dev -http-port=18500 -server-port=18300 \
    -serf-lan-port=18301 -serf-wan-port=18302 -dns-port=-1 -grpc-port=-1 -grpc-tls-port=-1 >agent.log &
agent=$!
for _ in $(seq 100); do curl -sf -X PUT http://127.0.0.1:18500/v1/session/create >/dev/null && break || sleep 0.2; done

result=$(./finding)
echo "$result"
[ "$result" = "second client holds the lock; first client notified: false" ]
