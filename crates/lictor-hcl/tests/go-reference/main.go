// Decodes 10,000 generated inputs, and the files given as arguments, with hashicorp/hcl. Prints the inputs and the results in
// the format of ../go_parser_results.json. `make hcl` compares the results with those of lictor-hcl.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"math/rand"
	"os"

	"github.com/hashicorp/hcl"
)

var random = rand.New(rand.NewSource(1))

func oneOf(choices ...string) string { return choices[random.Intn(len(choices))] }

func some(limit int, part func() string) (all string) {
	for range random.Intn(limit + 1) {
		all += part()
	}
	return all
}

func gap() string {
	return oneOf(" ", " ", "\n", "\n", "\t", "\r\n", " # \"{\n", " // }\n", " /* = \n */ ")
}

func fragment() string {
	return oneOf("a", " ", "é", "#", "//", "/*", "=", "'", "}", "$ ", "%{http_code}", "%%{x}", "${a}", "$${a}", `${f("x", "y")}`,
		"${ {a} }", `${"\n"}`, `\"`, `\\`, `\n`, `\t`, `\a`, `\x41`, `\101`, `\u00e9`, `\U0001F600`)
}

func value(depth int) string {
	switch kind := random.Intn(200); {
	case kind == 0:
		return oneOf(`"\q"`, "09", "0x", "1e", "word", "'a'", "[1 2]", "99999999999999999999")
	case kind < 40:
		return oneOf("", "-") + fmt.Sprintf(oneOf("%d", "0%o", "0x%x", "0X%X", "%d.0", "%d.25", "%de2", "%d.5E-1"), 1+random.Intn(999))
	case kind < 55:
		return oneOf("true", "false", "0")
	case kind < 75:
		lines := some(3, func() string { return oneOf("", "  ", "    ", "\t") + some(3, fragment) + "\n" })
		return fmt.Sprintf(oneOf("<<EOF\n%sEOF\n", "<<-END\n%s  END\n"), lines)
	case kind < 105 && depth > 0:
		return "[" + some(3, func() string { return value(0) + "," + gap() }) + oneOf("", value(0)) + "]"
	case kind < 115 && depth > 0:
		return "[" + some(2, func() string { return "{" + settings(depth-1) + "}," }) + "]"
	}
	return `"` + some(5, fragment) + `"`
}

// Only block names repeat, always with the same number of labels: hashicorp/hcl cannot decode other repeats into a map.
func settings(depth int) string {
	count := 0
	return some(5, func() string {
		if depth > 0 && random.Intn(4) == 0 {
			return oneOf("check", "check =", `service "web"`, "service db", `deep a "b c"`) + " {" + gap() + settings(depth-1) + "}" + gap()
		}
		count++
		name := fmt.Sprintf(oneOf("a%d", "a_%d", "a-%d", "a.b%d", "é%d", `"a %d"`), count)
		return name + oneOf("=", " = ") + value(depth) + oneOf("", "", ",") + gap()
	})
}

func main() {
	var records []map[string]any
	record := func(text string) {
		var read map[string]any
		one := map[string]any{"text": text}
		if hcl.Decode(&read, text) == nil {
			one["value"] = read
		}
		records = append(records, one)
	}
	for number := range 10000 {
		record(fmt.Sprintf("number = %d%s%s", number, gap(), settings(3)))
	}
	for _, file := range os.Args[1:] {
		text, err := os.ReadFile(file)
		if err != nil {
			log.Fatal(err)
		}
		record(string(text))
	}
	if err := json.NewEncoder(os.Stdout).Encode(records); err != nil {
		log.Fatal(err)
	}
}
