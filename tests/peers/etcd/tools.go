//go:build tools

// Package etcd pins the versions of etcd and etcdctl that install.sh builds.
package etcd

import (
	_ "go.etcd.io/etcd/etcdctl/v3"
	_ "go.etcd.io/etcd/server/v3"
)
