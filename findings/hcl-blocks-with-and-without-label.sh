#!/usr/bin/env bash
# github.com/hashicorp/hcl v1.0.0: two blocks with the same name cannot be decoded into a map if only one of them has a label.
#
# The input parses with the blocks in either order. Decoding it into map[string]any fails with an error that has no position
# and does not name the cause. A differential test of an HCL 1 parser against this library must either exclude such inputs or
# distinguish parse errors from decode errors.
#
# Requires Go.
# Observed output:  <nil> At -: root.a[0]: map must have string keys map[]
#                   <nil> At -: root.a[1]: map must have string keys map[]
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat >main.go <<'GO'
package main

import (
	"fmt"

	"github.com/hashicorp/hcl"
)

func main() {
	for _, text := range []string{`a { x = 1 } a "b" { y = 2 }`, `a "b" { y = 2 } a { x = 1 }`} {
		var decoded map[string]any
		_, parseErr := hcl.Parse(text)
		decodeErr := hcl.Decode(&decoded, text)
		fmt.Println(parseErr, decodeErr, decoded)
	}
}
GO
{ go mod init finding && go get github.com/hashicorp/hcl@v1.0.0; } 2>/dev/null
go run . | tee output
[ "$(grep -c '^<nil> At -: .*map must have string keys' output)" = 2 ]
