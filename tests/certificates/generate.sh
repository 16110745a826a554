#!/usr/bin/env bash
# Generates the test certificates in this directory in the ways that deployments do. Their keys protect nothing.
# Each file other than ca.pem holds a certificate chain and its key.
#
# Needs Consul 1.14 in $CONSUL_BIN, and OpenSSL 3.0 or 3.1: later versions no longer create X.509 version 1 by default.
set -euo pipefail
out=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"

days=36500
ca='basicConstraints=critical,CA:TRUE'
server='subjectAltName=DNS:server.dc1.consul,DNS:localhost'

# root NAME SUBJECT [EXTENSION]
root() {
    openssl req -x509 -newkey rsa:2048 -nodes -keyout "$1.key" -out "$1.crt" -days $days -subj "/CN=$2" ${3:+-addext "$3"}
    : >"$1.chain"
}

# issue NAME ISSUER EXTENSIONS [OPTION...]: without extensions, the certificate has version 1.
issue() {
    local name=$1 issuer=$2 extensions=$3
    shift 3
    [ -e "$name.key" ] || openssl ecparam -name prime256v1 -genkey -out "$name.key"
    printf '%b\n' "$extensions" >"$name.ext"
    openssl req -new -key "$name.key" -subj "/CN=$name" |
        openssl x509 -req -CA "$issuer.crt" -CAkey "$issuer.key" -CAcreateserial -days $days -out "$name.crt" \
            ${extensions:+-extfile "$name.ext"} "$@"
    cat "$name.crt" "$issuer.chain" >"$name.chain"
}

# leaf NAME ISSUER EXTENSIONS [OPTION...]
leaf() {
    issue "$@"
    cat "$1.chain" "$1.key" >"$out/$1.pem"
}

root ca 'Test CA'
root constrained 'Constrained CA' 'nameConstraints=critical,permitted;DNS:example'
root lookalike 'Test CA'
cat ca.crt constrained.crt >"$out/ca.pem"
issue intermediate ca "$ca,pathlen:0"
issue too-deep intermediate "$ca"
issue no-cert-sign ca "$ca\nkeyUsage=digitalSignature"

openssl genrsa -traditional -out v1.key 2048
leaf v1 ca ''
leaf v1-intermediate intermediate ''
leaf host ca 'subjectAltName=DNS:node-1.example,DNS:localhost'
leaf wildcard intermediate 'subjectAltName=DNS:*.dc1.consul\nextendedKeyUsage=serverAuth,clientAuth'
leaf server-usage ca "$server\nextendedKeyUsage=serverAuth"
leaf any-usage ca "$server\nextendedKeyUsage=anyExtendedKeyUsage"
leaf ca-as-leaf ca "$server\n$ca"
root self-signed 'Self-signed' "$server"
cat self-signed.crt self-signed.key >"$out/self-signed.pem"

# Every verifier must reject these.
leaf bad-expired ca '' -days -1
leaf bad-sha1 ca '' -sha1
leaf bad-issuer lookalike ''
leaf bad-issued-by-leaf host ''
leaf bad-issued-by-v1 v1 ''
leaf bad-path-length too-deep ''
leaf bad-key-usage no-cert-sign ''
leaf bad-key-usage-v3 no-cert-sign "$server"
leaf bad-name-constraint constrained "$server\n$ca"
leaf bad-critical-extension ca "$ca\n1.2.3.4=critical,ASN1:NULL"
leaf bad-usage ca "$ca\nextendedKeyUsage=codeSigning"

"$CONSUL_BIN" tls ca create -days $days -name-constraint
"$CONSUL_BIN" tls cert create -server -days $days
cat consul-agent-ca.pem consul-agent-ca-key.pem >"$out/consul-ca.pem"
cat dc1-server-consul-0.pem dc1-server-consul-0-key.pem >"$out/consul-server.pem"
