// Tests Prometheus's Consul service discovery (consul_sd_configs).
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/discovery"
	"github.com/prometheus/prometheus/discovery/consul"
	"github.com/prometheus/prometheus/discovery/targetgroup"
)

func check(err error) {
	if err != nil {
		fmt.Println("FAIL", err)
		os.Exit(1)
	}
}

// discover starts a discoverer and returns a function that waits until the instances of `web` match the expected ones.
// Each instance is written as its address, health and tags.
func discover(ctx context.Context, configure func(*consul.SDConfig)) func(description string, expected ...string) {
	config := consul.DefaultSDConfig
	config.Server = os.Getenv("CONSUL_HTTP_ADDR")
	config.RefreshInterval = model.Duration(50 * time.Millisecond)
	configure(&config)
	registry := prometheus.NewRegistry()
	metrics := config.NewDiscovererMetrics(registry, discovery.NewRefreshMetrics(registry))
	check(metrics.Register())
	discoverer, err := config.NewDiscoverer(discovery.DiscovererOptions{Metrics: metrics})
	check(err)
	groups := make(chan []*targetgroup.Group)
	go discoverer.Run(ctx, groups)
	return func(description string, expected ...string) {
		timeout := time.After(20 * time.Second)
		last := "nothing"
		for {
			select {
			case <-timeout:
				fmt.Println("FAIL", description, "- timed out; last observed:", last)
				return
			case update := <-groups:
				for _, group := range update {
					if group.Source != "web" {
						continue
					}
					instances := []string{}
					for _, target := range group.Targets {
						instance := target["__address__"] + " " + target["__meta_consul_health"] + target["__meta_consul_tags"]
						instances = append(instances, string(instance))
					}
					last = strings.Join(instances, "; ")
				}
				if last == strings.Join(expected, "; ") {
					fmt.Println("ok", description)
					return
				}
			}
		}
	}
}

func main() {
	ctx, stop := context.WithTimeout(context.Background(), 2*time.Minute)
	defer stop()
	client, err := api.NewClient(api.DefaultConfig())
	check(err)
	agent := client.Agent()
	register := func(id string, port int, tags ...string) {
		check(agent.ServiceRegister(&api.AgentServiceRegistration{
			ID: id, Name: "web", Port: port, Tags: tags, Check: &api.AgentServiceCheck{CheckID: id, TTL: "1m", Status: "passing"},
		}))
	}
	register("web1", 81, "prod")

	all := discover(ctx, func(*consul.SDConfig) {})
	all("finds an instance with its tags and health", "127.0.0.1:81 passing,prod,")
	register("web2", 82, "test")
	all("detects a new instance", "127.0.0.1:81 passing,prod,", "127.0.0.1:82 passing,test,")
	check(agent.FailTTL("web2", ""))
	all("detects a failing instance", "127.0.0.1:81 passing,prod,", "127.0.0.1:82 critical,test,")

	tagged := discover(ctx, func(config *consul.SDConfig) { config.ServiceTags = []string{"prod"} })
	tagged("filters instances by tag", "127.0.0.1:81 passing,prod,")
	filtered := discover(ctx, func(config *consul.SDConfig) { config.HealthFilter = `Service.Port == 82` })
	filtered("filters instances by expression", "127.0.0.1:82 critical,test,")

	check(agent.ServiceDeregister("web2"))
	all("detects a deregistered instance", "127.0.0.1:81 passing,prod,")
	check(agent.ServiceDeregister("web1"))
	all("detects that the last instance is deregistered", "")
}
