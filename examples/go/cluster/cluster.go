// Package cluster adds failover between servers, and a fenced lock, to Consul's client.
package cluster

import (
	"cmp"
	"context"
	"log"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"
)

// requestTimeout limits each request, in addition to the wait of a blocking query.
const requestTimeout = 2 * time.Second

// Cluster has a client for each server.
type Cluster struct {
	clients []*api.Client
	current atomic.Int64
}

// FromEnv uses the comma-separated addresses in CONSUL_HTTP_ADDR.
func FromEnv() (*Cluster, error) {
	cluster := &Cluster{}
	for _, address := range strings.Split(cmp.Or(os.Getenv("CONSUL_HTTP_ADDR"), "127.0.0.1:8500"), ",") {
		client, err := api.NewClient(&api.Config{Address: address})
		if err != nil {
			return nil, err
		}
		cluster.clients = append(cluster.clients, client)
	}
	return cluster, nil
}

// Read tries a blocking query at each server in turn. An index of 0 does not block.
func (c *Cluster) Read(ctx context.Context, index uint64, wait time.Duration,
	request func(*api.Client, *api.QueryOptions) error) error {
	options := &api.QueryOptions{WaitIndex: index, WaitTime: wait, RequireConsistent: true}
	return c.call(ctx, requestTimeout+wait+wait/16, func(ctx context.Context, client *api.Client) error {
		return request(client, options.WithContext(ctx))
	})
}

// Write tries a write at each server in turn. A failed attempt may still take effect, so the write must be safe to repeat.
func (c *Cluster) Write(ctx context.Context, request func(*api.Client, *api.WriteOptions) error) error {
	return c.call(ctx, requestTimeout, func(ctx context.Context, client *api.Client) error {
		return request(client, new(api.WriteOptions).WithContext(ctx))
	})
}

func (c *Cluster) call(ctx context.Context, timeout time.Duration,
	request func(context.Context, *api.Client) error) (err error) {
	for range c.clients {
		number := c.current.Load()
		attempt, cancel := context.WithTimeout(ctx, timeout)
		err = request(attempt, c.clients[number])
		cancel()
		if err == nil || ctx.Err() != nil {
			break
		}
		log.Print("failed to call a server: ", err)
		c.current.Store((number + 1) % int64(len(c.clients)))
	}
	return err
}

// Sleep returns after the delay, or when ctx ends.
func Sleep(ctx context.Context, delay time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(delay):
	}
}
