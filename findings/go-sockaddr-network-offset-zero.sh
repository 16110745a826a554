#!/usr/bin/env bash
# hashicorp/go-sockaddr v1.0.2: `math "network" "+0"` returns an address outside of the network for IPv6.
#
# For IPv4, the offset 0 selects the network address. For IPv6, the library treats 0 as a negative offset and computes a number
# of more than 128 bits, of which it prints the leading 16 bytes. Lictor returns the network address for both families.
#
# Requires Go.
# Observed output:  10.0.2.0 1fd:0:100::
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat >main.go <<'GO'
package main

import (
	"fmt"

	sockaddr "github.com/hashicorp/go-sockaddr"
	"github.com/hashicorp/go-sockaddr/template"
)

func main() {
	addresses := sockaddr.IfAddrs{
		{SockAddr: sockaddr.MustIPAddr("10.0.2.15/24")},
		{SockAddr: sockaddr.MustIPAddr("fd00:1::5/64")},
	}
	text, err := template.ParseIfAddrs(`{{ . | math "network" "+0" | join "address" " " }}`, addresses)
	if err != nil {
		panic(err)
	}
	fmt.Println(text)
}
GO
{ go mod init finding && go get github.com/hashicorp/go-sockaddr/template@v1.0.2; } 2>build.log || { tail build.log; exit 1; }
output=$(go run .)
echo "$output"
[ "$output" = "10.0.2.0 1fd:0:100::" ]
