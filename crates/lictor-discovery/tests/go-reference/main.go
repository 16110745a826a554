// Records what hashicorp/go-sockaddr returns for the interfaces of this network namespace.
//
// The templates are the lines of standard input, each operation on its own, and as many random pipelines as the
// argument says. The output has one JSON object per line: the interfaces, then cases and RFCs.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"math/rand"
	"os"
	"sort"
	"strconv"
	"strings"

	sockaddr "github.com/hashicorp/go-sockaddr"
	"github.com/hashicorp/go-sockaddr/template"
)

// Maps the start of a call to the comma-separated values of its last argument.
var arguments = map[string]string{
	`"address"`: `^10\.,/24$,::`,
	`"name"`:    `eth,^eth1$,(?i)DOCKER|lo,[`,
	`"port"`:    `0,1`,
	`"Size"`:    `24,64,x`,
	`"type"`:    `IP,ipv4,IPv6,unix,ipv6|ipv4,ipv5`,
	`"network"`: `10.0.0.0/8,10.0.2.0/25,10.1.0.9,0.0.0.0/0,fd00::/8,192.168.1.1/16|10.0.0.0/8,10.0.0.0/33`,
	`"rfc"`:     `1918,6890,1918|6598,1`,
	`"flags"`: `up,down,up|down,down|up,broadcast,loopback,multicast,point-to-point,forwardable,forwardable|up,` +
		`broadcast|up,Global Unicast,link-local unicast,link-local multicast,interface-local multicast,unspecified,running`,
	`"other"`: `x`,
}

const attributes = "address Address binary broadcast first_usable flags hex host last_usable mask_bits name netmask " +
	"network octets port size string type uint32 uint128 other"

func operations() (all []string) {
	add := func(format, values string) {
		for _, value := range strings.Split(values, ",") {
			all = append(all, fmt.Sprintf(format, value))
		}
	}
	for selector, values := range arguments {
		add("include "+selector+" %q", values)
		add("exclude "+selector+" %q", values)
	}
	for _, sign := range []string{"", "-", "type, +", "-type,-"} {
		add(`sort "`+sign+`%s"`, "address,default,name,port,private,size,type,other")
	}
	add("limit %s", "0,3,99,-1")
	add("offset %s", "0,2,-2,12,13,-13")
	add("unique %q", "name,address,other")
	add(`math "address" %q`, "+1,-256,+4294967295,+4294967296,1")
	// For an IPv6 address and the offset 0, the library returns an address outside of the network.
	add(`math "network" %q`, "+2,-1,-300,+300,2")
	add(`math "mask" %q`, "0,12,31,48,129")
	sort.Strings(all)
	return all
}

// Lists the networks of each RFC that the library knows.
func rfcs() (all []map[string]any) {
	for number, networks := range sockaddr.KnownRFCs() {
		var texts []string
		for _, network := range networks {
			// The library prints an IPv4-mapped network as if it were an IPv4 network.
			texts = append(texts, strings.Replace(network.String(), "0.0.0.0/96", "::ffff:0:0/96", 1))
		}
		all = append(all, map[string]any{"rfc": number, "networks": texts})
	}
	sort.Slice(all, func(a, b int) bool { return all[a]["rfc"].(uint) < all[b]["rfc"].(uint) })
	return all
}

func main() {
	output := json.NewEncoder(os.Stdout)
	output.SetEscapeHTML(false)
	record := func(text string) {
		result := map[string]string{"template": text}
		if expanded, err := template.Parse(text); err == nil {
			result["value"] = expanded
		}
		output.Encode(result)
	}

	all, _ := sockaddr.GetAllInterfaces()
	defaults, _ := sockaddr.GetDefaultInterfaces()
	var addresses [][]string
	for _, address := range all {
		addresses = append(addresses, []string{address.Name, address.Flags.String(), address.SockAddr.String()})
	}
	output.Encode(map[string]any{"addresses": addresses, "default": defaults[0].Name})

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		record(lines.Text())
	}
	steps, names := operations(), strings.Fields(attributes)
	for _, step := range steps {
		record(`{{ . | ` + step + ` | join "string" " " }}`)
	}
	for _, name := range names {
		record(`{{ . | include "type" "ipv4" | offset -3 | join "` + name + `" "," }}`)
		record(`{{ . | include "type" "ipv6" | limit 2 | join "` + name + `" "," }}`)
	}
	for _, rfc := range rfcs() {
		output.Encode(rfc)
	}
	count, _ := strconv.Atoi(os.Args[1])
	random := rand.New(rand.NewSource(1))
	for range count {
		text := "{{ " + []string{".", "GetPrivateInterfaces", "GetPublicInterfaces"}[random.Intn(3)]
		for range 1 + random.Intn(4) {
			step := steps[random.Intn(len(steps))]
			// Alternatives can repeat addresses. Keep the list short enough for Go's insertion sort.
			text += " | " + step + " | limit 12"
		}
		record(text + ` | join "` + names[random.Intn(len(names))] + `" " " }}`)
	}
}
