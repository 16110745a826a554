// Tests that Traefik builds its routes from the service catalog and from the KV store.
package main

import (
	"context"
	"fmt"
	"os"
	"sort"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/traefik/traefik/v3/pkg/config/dynamic"
	"github.com/traefik/traefik/v3/pkg/provider/consulcatalog"
	"github.com/traefik/traefik/v3/pkg/provider/kv/consul"
	"github.com/traefik/traefik/v3/pkg/safe"
)

func check(err error) {
	if err != nil {
		fmt.Println("FAIL", err)
		os.Exit(1)
	}
}

type provider interface {
	Init() error
	Provide(chan<- dynamic.Message, *safe.Pool) error
}

// provide starts a provider and returns a function that waits until the provider's routes match the expected ones.
// Each route is written as its rule and its server URLs.
func provide(ctx context.Context, source provider) func(description, expected string) {
	check(source.Init())
	messages := make(chan dynamic.Message, 100)
	check(source.Provide(messages, safe.NewPool(ctx)))
	return func(description, expected string) {
		timeout := time.After(20 * time.Second)
		last := "nothing"
		for {
			select {
			case <-timeout:
				fmt.Println("FAIL", description, "- timed out; last observed:", last)
				return
			case message := <-messages:
				routes := []string{}
				for _, router := range message.Configuration.HTTP.Routers {
					route := router.Rule
					if service := message.Configuration.HTTP.Services[router.Service]; service != nil {
						for _, server := range service.LoadBalancer.Servers {
							route += " " + server.URL
						}
					}
					routes = append(routes, route)
				}
				sort.Strings(routes)
				last = strings.Join(routes, "; ")
				if last == expected {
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
	address := os.Getenv("CONSUL_HTTP_ADDR")

	register := func(id string, port int, tags ...string) {
		check(client.Agent().ServiceRegister(&api.AgentServiceRegistration{
			ID: id, Name: "web", Address: "10.0.0.1", Port: port, Tags: tags,
			Check: &api.AgentServiceCheck{CheckID: id, TTL: "1m", Status: "passing"},
		}))
	}
	register("web1", 81, "traefik.enable=true", "traefik.http.routers.web.rule=Path(`/a`)")
	catalog := &consulcatalog.Provider{}
	catalog.SetDefaults()
	catalog.Endpoint.Address = address
	catalog.ExposedByDefault = false
	catalog.Watch = true
	services := provide(ctx, catalog)
	services("finds a service by its tags", "Path(`/a`) http://10.0.0.1:81")
	register("web2", 82, "traefik.enable=true", "traefik.http.routers.web.rule=Path(`/a`)")
	services("detects a new instance", "Path(`/a`) http://10.0.0.1:81 http://10.0.0.1:82")
	check(client.Agent().FailTTL("web1", ""))
	services("excludes a failing instance", "Path(`/a`) http://10.0.0.1:82")

	put := func(key, value string) {
		_, err := client.KV().Put(&api.KVPair{Key: key, Value: []byte(value)}, nil)
		check(err)
	}
	put("traefik/http/services/app/loadBalancer/servers/0/url", "http://10.0.0.2:80")
	put("traefik/http/routers/app/service", "app")
	put("traefik/http/routers/app/rule", "Path(`/b`)")
	builder := &consul.ProviderBuilder{}
	builder.SetDefaults()
	builder.Endpoints = []string{address}
	keys := provide(ctx, builder.BuildProviders()[0])
	keys("reads routes from the KV store", "Path(`/b`) http://10.0.0.2:80")
	put("traefik/http/routers/app/rule", "Path(`/c`)")
	keys("detects a changed key", "Path(`/c`) http://10.0.0.2:80")
	_, err = client.KV().DeleteTree("traefik/http/routers", nil)
	check(err)
	keys("detects deleted keys", "")
}
