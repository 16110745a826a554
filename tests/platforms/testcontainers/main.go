// Usage: testcontainers IMAGE CASE
//
// Starts IMAGE with the unmodified Consul module of Testcontainers, and checks that the options of one case take effect.
package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	"github.com/testcontainers/testcontainers-go"
	"github.com/testcontainers/testcontainers-go/modules/consul"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect(method, url, body, expected string) {
	response := must(http.DefaultClient.Do(must(http.NewRequest(method, url, strings.NewReader(body)))))
	defer response.Body.Close()
	if actual := strings.Join(strings.Fields(string(must(io.ReadAll(response.Body)))), ""); actual != expected {
		panic(fmt.Sprintf("%s %s: expected %q, got %q", method, url, expected, actual))
	}
}

// check starts a container, writes and reads a key, and compares the response at path with expected.
func check(path, expected string, options ...testcontainers.ContainerCustomizer) {
	ctx := context.Background()
	container, err := consul.Run(ctx, os.Args[1], options...)
	defer testcontainers.TerminateContainer(container)
	api := "http://" + must(must(container, err).ApiEndpoint(ctx)) + "/v1/"
	expect("PUT", api+"kv/hello", "world", "true")
	expect("GET", api+"kv/hello?raw", "", "world")
	expect("GET", api+path, "", expected)
}

func main() {
	const config = `{"datacenter": "configured", "server": true}`
	switch os.Args[2] {
	case "defaults":
		check("catalog/datacenters", `["dc1"]`)
	case "config-string":
		check("catalog/datacenters", `["configured"]`, consul.WithConfigString(config))
	case "config-file":
		directory := must(os.MkdirTemp("", "testcontainers"))
		defer os.RemoveAll(directory)
		file := filepath.Join(directory, "config.json")
		must(0, os.WriteFile(file, []byte(config), 0o600))
		check("catalog/datacenters", `["configured"]`, consul.WithConfigFile(file))
	case "init-command":
		command := testcontainers.NewRawCommand([]string{"/bin/sh", "-c", "consul kv put init done"})
		check("kv/init?raw", "done", testcontainers.WithAfterReadyCommand(command))
	default:
		panic("unknown case " + os.Args[2])
	}
}
