// Holds a lock with consul/api. If any argument is given, the lock monitor retries through a short server outage.
package main

import (
	"fmt"
	"os"
	"time"

	"github.com/hashicorp/consul/api"
)

func main() {
	client, err := api.NewClient(api.DefaultConfig())
	if err != nil {
		panic(err)
	}
	options := &api.LockOptions{Key: "held"}
	if len(os.Args) > 1 {
		options.MonitorRetries, options.MonitorRetryTime = 5, 2*time.Second
	}
	lock, err := client.LockOpts(options)
	if err != nil {
		panic(err)
	}
	lost, err := lock.Lock(nil)
	if err != nil {
		panic(err)
	}
	<-lost
	fmt.Println("holder gave up the lock")
}
