#!/usr/bin/env bash
# github.com/hashicorp/hcl v1.0.0: two blocks of one name cannot be decoded into a map if only one of them has a label.
#
# The text parses, in either order. Decoding it into map[string]any gives an error that has no place and does not name the cause.
# Who compares a reader of HCL 1 with this library has to keep such texts out, or tell the parser from the decoder.
#
# Needs Go.
# Output as seen:  <nil> At -: root.a[0]: map must have string keys map[]
#                  <nil> At -: root.a[1]: map must have string keys map[]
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
		var read map[string]any
		_, unparsed := hcl.Parse(text)
		undecoded := hcl.Decode(&read, text)
		fmt.Println(unparsed, undecoded, read)
	}
}
GO
{ go mod init finding && go get github.com/hashicorp/hcl@v1.0.0; } 2>/dev/null
go run . | tee seen
[ "$(grep -c '^<nil> At -: .*map must have string keys' seen)" = 2 ]
