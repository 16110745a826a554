// Tests consul/api's Lock on keys of dc2. The arguments are the addresses of an agent in dc2, and then of agents in dc1.
package main

import (
	"fmt"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"
)

const (
	rounds     = 10
	sessionTTL = 10 * time.Second
	deadline   = 2 * time.Minute
)

func must[T any](value T, err error) T {
	if err != nil {
		fmt.Println("FAIL `Lock`:", err)
		os.Exit(1)
	}
	return value
}

func report(hasPassed bool, description string) {
	fmt.Println(map[bool]string{true: "ok", false: "FAIL"}[hasPassed], description)
}

func get(client *api.Client, key string) *api.KVPair {
	pair, _, err := client.KV().Get(key, nil)
	if must(pair, err) == nil {
		return &api.KVPair{}
	}
	return pair
}

// contend has each client increment a counter with a read and a write, which only the lock keeps together.
func contend(clients []*api.Client) {
	var holders, overlaps atomic.Int32
	var group sync.WaitGroup
	for _, client := range clients {
		group.Go(func() {
			for range rounds {
				lock := must(client.LockKey("contended"))
				must(lock.Lock(nil))
				if holders.Add(1) > 1 {
					overlaps.Add(1)
				}
				count, _ := strconv.Atoi(string(get(client, "counter").Value))
				must(client.KV().Put(&api.KVPair{Key: "counter", Value: []byte(strconv.Itoa(count + 1))}, nil))
				holders.Add(-1)
				must(0, lock.Unlock())
			}
		})
	}
	group.Wait()
	total := rounds * len(clients)
	isExact := string(get(clients[0], "counter").Value) == strconv.Itoa(total) && get(clients[0], "contended").LockIndex == uint64(total)
	report(isExact && overlaps.Load() == 0, "`Lock` has one holder at a time when both datacenters contend for it")
}

// hold keeps a lock from dc1 for longer than an unrenewed session lasts, while a client in dc2 waits for it.
func hold(local, remote *api.Client) {
	options := api.LockOptions{Key: "held", SessionTTL: sessionTTL.String(), LockDelay: time.Millisecond}
	lost := must(must(remote.LockOpts(&options)).Lock(nil))
	session := get(local, "held").Session
	acquired := make(chan struct{})
	go func() {
		must(must(local.LockKey("held")).Lock(nil))
		close(acquired)
	}()
	isKept := false
	select {
	case <-lost:
	case <-acquired:
	case <-time.After(5 * sessionTTL / 2):
		isKept = true
	}
	report(isKept, "`Lock` renews its session in the other datacenter, and keeps the lock for more than two TTLs")
	must(local.Session().Destroy(session, nil))
	<-lost
	<-acquired
	report(true, "`Lock` notices that its session in the other datacenter is destroyed, and a waiter there takes over")
}

func main() {
	time.AfterFunc(deadline, func() { must(0, fmt.Errorf("timed out after %s", deadline)) })
	var clients []*api.Client
	for _, address := range os.Args[1:] {
		clients = append(clients, must(api.NewClient(&api.Config{Address: address, Datacenter: "dc2"})))
	}
	contend(clients)
	hold(clients[0], clients[len(clients)-1])
}
