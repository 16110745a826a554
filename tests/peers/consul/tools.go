//go:build tools

// Package consul pins the version of Consul (MPL-2.0) that install.sh builds.
package consul

import _ "github.com/hashicorp/consul"
