// Usage: go-lock ADDRESS CONTENDERS
//
// Starts contenders that each hold one lock once, for a millisecond, with the default settings of Consul's client. Prints the
// seconds until the last has released it.
package main

import (
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	contenders, err := strconv.Atoi(os.Args[2])
	check(err)
	key := fmt.Sprintf("bench/go-lock/%d", time.Now().UnixNano())
	locks := make([]*api.Lock, contenders)
	for n := range locks {
		// Each contender has its own connections, like a separate process.
		client, err := api.NewClient(&api.Config{Address: os.Args[1]})
		check(err)
		locks[n], err = client.LockKey(key)
		check(err)
	}

	var holders atomic.Int32
	var done sync.WaitGroup
	started := time.Now()
	time.AfterFunc(10*time.Minute, func() { log.Fatal("timed out waiting for the contenders") })
	for _, lock := range locks {
		done.Add(1)
		go func(lock *api.Lock) {
			defer done.Done()
			_, err := lock.Lock(nil)
			check(err)
			if holders.Add(1) > 1 {
				log.Fatal("two contenders hold the lock")
			}
			time.Sleep(time.Millisecond)
			holders.Add(-1)
			check(lock.Unlock())
		}(lock)
	}
	done.Wait()
	fmt.Println(time.Since(started).Seconds())
}
