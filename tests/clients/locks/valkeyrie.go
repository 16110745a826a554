// Holds a lock with valkeyrie, a fork of libkv.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/kvtools/consul"
	"github.com/kvtools/valkeyrie/store"
)

func main() {
	ctx := context.Background()
	kv, err := consul.New(ctx, []string{os.Getenv("CONSUL_HTTP_ADDR")}, nil)
	if err != nil {
		panic(err)
	}
	// With nil options, valkeyrie never renews the session.
	lock, err := kv.NewLock(ctx, "held", &store.LockOptions{})
	if err != nil {
		panic(err)
	}
	lost, err := lock.Lock(ctx)
	if err != nil {
		panic(err)
	}
	<-lost
	fmt.Println("holder gave up the lock")
}
