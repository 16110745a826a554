// Watch logs the settings under config/ whenever they change.
package main

import (
	"context"
	"log"
	"maps"
	"time"

	"github.com/hashicorp/consul/api"

	"lictor.test/examples/cluster"
)

func main() {
	servers, err := cluster.FromEnv()
	if err != nil {
		log.Fatal(err)
	}
	// region: watch
	var index uint64
	var settings map[string]string
	for ; ; time.Sleep(time.Second) {
		latest := map[string]string{}
		err := servers.Read(context.Background(), index, 5*time.Second, func(c *api.Client, options *api.QueryOptions) error {
			entries, meta, err := c.KV().List("config/", options)
			if err == nil {
				index = meta.LastIndex
				for _, entry := range entries {
					latest[entry.Key] = string(entry.Value)
				}
			}
			return err
		})
		if err != nil {
			index = 0
		} else if settings == nil || !maps.Equal(latest, settings) {
			settings = latest
			log.Print("settings: ", settings)
		}
	}
	// endregion
}
