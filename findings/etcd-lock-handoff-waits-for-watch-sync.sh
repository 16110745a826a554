#!/usr/bin/env bash
# etcd 3.7.3: the lock service takes up to 100 ms to pass on a lock if the next client has only just begun to wait.
#
# A waiter watches the holder's key from the current revision. etcd treats such a watch as lagging, and catches it up on a timer
# of 100 ms. An unlock before the next tick is noticed only at that tick. A client that has waited longer gets the lock at once.
#
# The script builds etcd in a temporary directory, which takes a few minutes, unless $ETCD is the absolute path of a binary.
# Requires Go and Python 3.
# Observed output:  etcd 3.7.3: median handoff 77 ms after waiting 20 ms, 3 ms after waiting 250 ms
set -euo pipefail
work=$(mktemp -d)
server=
cleanup() {
    [ -z "$server" ] || kill "$server"
    wait
    rm -rf "$work"
}
trap cleanup EXIT
cd "$work"
if [ -n "${ETCD:-}" ]; then
    ln -s "$ETCD" etcd
else
    export GOFLAGS=-mod=mod
    module=go.etcd.io/etcd/server/v3
    { go mod init finding && go get "$module@v3.7.3" && go build -o etcd "$module"; } 2>build.log || { tail build.log; exit 1; }
fi

url=http://127.0.0.1:12379
./etcd --listen-client-urls "$url" --advertise-client-urls "$url" --listen-peer-urls http://127.0.0.1:12380 2>etcd.log &
server=$!

python3 - "$url" "$(./etcd --version | sed -n '1s/.* //p')" <<'PYTHON'
import base64, concurrent.futures, json, statistics, sys, time, urllib.request

url, version = sys.argv[1:]
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

def call(path, **body):
    with opener.open(f"{url}/v3/{path}", json.dumps(body).encode(), timeout=10) as response:
        return json.load(response)

def lock(lease):
    return call("lock/lock", name=base64.b64encode(b"job").decode(), lease=lease)["key"], time.monotonic()

for _ in range(100):
    try:
        leases = [call("lease/grant", TTL=600)["ID"] for _ in range(2)]
        break
    except OSError:
        time.sleep(0.2)

def median_handoff_ms(waited_s):
    delays = []
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        for _ in range(15):
            held, _ = lock(leases[0])
            waiter = pool.submit(lock, leases[1])
            time.sleep(waited_s)
            released = time.monotonic()
            call("lock/unlock", key=held)
            held, acquired = waiter.result()
            delays.append(acquired - released)
            call("lock/unlock", key=held)
    return statistics.median(delays) * 1000

short, long = median_handoff_ms(0.02), median_handoff_ms(0.25)
print(f"etcd {version}: median handoff {short:.0f} ms after waiting 20 ms, {long:.0f} ms after waiting 250 ms")
sys.exit(not (short > 40 and long < 20))
PYTHON
