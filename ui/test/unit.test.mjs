// Unit tests for the modules that do not need a browser.
import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { build } from "esbuild";

async function load(name, type = "ts") {
  const entryPoints = [fileURLToPath(new URL(`../src/${name}.${type}`, import.meta.url))];
  const { outputFiles } = await build({ entryPoints, write: false, bundle: true, format: "esm" });
  return import(`data:text/javascript;base64,${Buffer.from(outputFiles[0].contents).toString("base64")}`);
}

const { fromHex, valueKind, formatSize, toHex, toText } = await load("value-encoding");
const { formatJson } = await load("json-format");
const { findSyntaxProblem } = await load("value-syntax");
const { unifiedDiff } = await load("diff");
const { parseLinks, formatLinks } = await load("acl-objects");
const { parseConsulLink } = await load("consul-links");
const { formatDuration } = await load("components/countdown", "tsx");
const bytes = (...all) => Uint8Array.from(all);
const utf8 = (text) => new TextEncoder().encode(text);

test("a value is text only if it round-trips through a text area", () => {
  for (const text of ["", "a\tb\nc", "Grüße ✓", "\ufeffmark", "a\r\nb\r\n"]) assert.equal(toText(utf8(text)), text);
  for (const text of ["a\0b", "a\rb", "a\r\nb\nc", "\x1b[0m"]) assert.equal(toText(utf8(text)), null);
  assert.equal(toText(bytes(0xff)), null);
});

test("hex encoding round-trips and invalid hex is rejected", () => {
  const all = Uint8Array.from({ length: 256 }, (_, i) => i);
  assert.deepEqual(fromHex(toHex(all)), all);
  assert.deepEqual(fromHex(" FF0a\n1 2 "), bytes(255, 10, 18));
  assert.throws(() => fromHex("0g"), /“g” is not a hexadecimal digit/);
  assert.throws(() => fromHex("abc"), /number of hex digits is odd/);
});

test("values are classified as empty, text, JSON or binary, and sizes are formatted", () => {
  const kinds = { "": "empty", "12": "text", "true": "text", '{"a":1}': "json", " [1]": "json", "{a}": "text" };
  for (const [text, kind] of Object.entries(kinds)) assert.equal(valueKind(utf8(text)), kind, text);
  assert.equal(valueKind(bytes(1, 2)), "binary");
  assert.deepEqual([formatSize(1), formatSize(1023), formatSize(1536)], ["1 byte", "1023 bytes", "1.5 KiB"]);
});

test("JSON formatting preserves every literal", () => {
  const text = '{"a":[1.0,-2e+10,12345678901234567890,"x\\"{[,:é"],"b":{},"c":[],"d":{"e":null}}';
  const formatted = formatJson(text);
  assert.equal(formatted.replace(/\n */g, "").replace(/": /g, '":'), text);
  assert.ok(formatted.includes('  "b": {},\n  "c": [],\n  "d": {\n    "e": null\n  }\n}'));
});

test("a unified diff shows changes with their context, and counts the omitted lines", () => {
  const numbers = Array.from({ length: 20 }, (_, i) => String(i));
  const lines = unifiedDiff(numbers.join("\n"), numbers.join("\n").replace("10", "x")).map(({ kind, text }) => `${kind} ${text}`);
  assert.deepEqual(lines, [
    "omitted 7 unchanged lines", "same 7", "same 8", "same 9", "removed 10", "added x", "same 11", "same 12", "same 13", "omitted 6 unchanged lines",
  ]);
  assert.deepEqual(unifiedDiff("", "a"), [{ kind: "added", text: "a" }]);
});

test("the unified diff of large values is bounded, and marks what it omits", () => {
  const text = (count, line) => Array.from({ length: count }, (_, i) => line(i)).join("\n");
  for (const [before, after] of [
    [text(200_000, (i) => `a${i}`), text(200_000, (i) => `b${i}`)],
    [text(9000, String), text(9000, (i) => (i % 10 ? i : "x"))],
    ["a".repeat(2_000_000), "b".repeat(2_000_000)],
  ]) {
    const lines = unifiedDiff(before, after);
    assert.ok(lines.length < 1300 && lines.every(({ text }) => text.length < 2100));
    assert.ok(["removed", "added"].every((kind) => lines.some((line) => line.kind === kind)));
    assert.match(lines.at(-1).text, /more added lines|not shown|more characters/);
  }
});

test("durations are formatted as seconds, minutes or hours, with seconds rounded up", () => {
  const cases = { "-5": "0 s", 0: "0 s", 1: "1 s", 119000: "119 s", 119001: "2 min", 3599999: "60 min", 7200000: "2 h", 172800000: "48 h" };
  for (const [ms, expected] of Object.entries(cases)) assert.equal(formatDuration(Number(ms)), expected, ms);
});

test("ACL links round-trip between parsing and formatting", () => {
  const inputs = { Policies: "app ops/more", Roles: "", ServiceIdentities: "web api:dc1,dc2", NodeIdentities: "node-a:dc1" };
  for (const [field, text] of Object.entries(inputs)) assert.equal(formatLinks(parseLinks(`  ${text}\n`, field), field).join(" "), text);
  assert.deepEqual(parseLinks(inputs.NodeIdentities, "NodeIdentities"), { NodeIdentities: [{ NodeName: "node-a", Datacenter: "dc1" }] });
});

test("links to Consul's UI map to views", () => {
  for (const [path, expected] of Object.entries({
    "dc1": "services {}",
    "dc1/": "services {}",
    "dc1/kv": 'keys {"in":""}',
    "dc1/kv/a/b/": 'keys {"in":"a/b/"}',
    "dc1/kv/a/b": 'keys {"in":"a/b/"}',
    "dc1/kv/a/edit/": 'keys {"in":"a/edit/"}',
    "dc1/kv/a%2Fb/c%20%25/edit": 'keys {"key":"a/b/c %"}',
    "dc1/kv/create/edit": 'keys {"key":"create"}',
    "dc1/kv/create": 'keys {"in":"","new":"1"}',
    "dc1/kv/a/create": 'keys {"in":"a/","new":"1"}',
    "_default/~default/dc1/services/web/instances/n1/web-1/health-checks": 'services {"service":"web"}',
    "dc1/nodes": 'services {"kind":"nodes"}',
    "dc1/nodes/n1/health-checks": 'services {"node":"n1"}',
    "dc1/nodes/n1/lock-sessions": 'locks {"kind":"sessions"}',
    "dc1/acls": 'access {"kind":"token"}',
    "dc1/acls/policies/42": 'access {"kind":"policy","id":"42"}',
    "dc1/acls/roles/create": 'access {"kind":"role","new":"1"}',
    "dc1/acls/auth-methods": "access {}",
    "dc1/overview/server-status": "cluster {}",
  })) {
    const { datacenter, view, query } = parseConsulLink(path);
    assert.deepEqual([datacenter, `${view} ${JSON.stringify(query)}`], ["dc1", expected], path);
  }
  for (const path of ["", "dc1/intentions", "dc1/kv/%zz/edit"]) assert.equal(parseConsulLink(path), null, path);
});

function problemOf(key, previous, text, isJsonSelected = false) {
  const problem = findSyntaxProblem({ key, previous, text, isJsonSelected });
  return problem && `${problem.syntax} ${problem.line}:${problem.column}`;
}

test("the key's extension or the previous value decides the syntax, and an error has a position", () => {
  for (const [expected, ...edit] of [
    ["JSON 3:3", "a.json", "", '{\n  "a": 1\n  "b": 2\n}'],
    ["JSON 1:4", "a.JSON", "", "[1,]"],
    ["JSON 1:1", "a.json", "{}", ""],
    ["JSON 1:1", "a.json", "{}", "// note\n{}"],
    ["JSON 1:7", "a", '{"a":1}', '{"a":1'],
    ["JSON 1:7", "new", "", '{"a":1'],
    ["JSON 1:1", "a", "", "word", true],
    ["JSON 1:2", "a.json", "", '{{"a":1}}'],
    ["JSON 1:16", "a.json", "", '{"a":"${HOME}" "b":"{{ x }}"}'],
    ["YAML 2:3", "a.yml", "", "a: 1\n b: 2"],
    ["YAML 2:1", "a.yaml", "", "a: 1\na: 2"],
    ["YAML 2:1", "config/app/data", "a:\n  b: 1", "a:\n\tb: 1"],
    ["YAML 2:3", "a", "- a: 1\n- a: 2", "a: 1\n b: 2"],
    ["YAML 2:3", "a.yaml", "", "a: ${HOME}\n b: 2"],
    ["YAML 4:1", "a.yaml", "a: |\n  {{ x }}\nb: 1", "a: |\n  {{ x }}\nb: 1\nb: 2"],
  ]) {
    assert.equal(problemOf(...edit), expected, JSON.stringify(edit));
  }
  assert.match(problemOf("a.json", "", "[".repeat(512 * 1024)), /^JSON/);
});

test("valid values, plain text, templates and unchanged values cause no warning", () => {
  for (const edit of [
    ["a.json", "", "12"],
    ["a.json", "", ""],
    ["a.json", "{broken", "{broken"],
    ["a.yaml", "{}", "a: 1", true],
    ["a.yaml", "", "a: [\n  1,\n]\n---\nb: !Ref x\nc: &c !If {d: 1}\ne:\n  <<: *c"],
    ["motd", "Note: closed today", "Note: closed: today"],
    ["motd", "Dear all: hello\nThe end: bye", "a: b: c"],
    ["notes.txt", "a: 1\nb: 2", "a: b: c"],
    ["list", "- milk\n- eggs", "- milk\neggs: a: b"],
    ["count", "12", "twelve"],
    ["was-json", '{"a":1}', "disabled"],
    ["new", "", "[section]\na = 1"],
    ["lines", '{"a":1}\n{"a":2}', '{"a":1}\n{"a":3}'],
    ["a.json.tpl", "", '{"a": @A@}'],
    ["a.json", "", '{"port": ${PORT}}'],
    ["a.json", "", '{"a": "{{ key "a/b" }}"}'],
    ["a.json", "{}", '[{{ range services }}"{{ .Name }}",{{ end }}]', true],
    ["a.yaml", "a: 1\nb: 2", "{{- if .On }}\na: 1\n{{- end }}\nb: 2"],
    ["a.yaml", "", "{% for x in y %}\n- {{ x }}\n{% endfor %}"],
  ]) {
    assert.equal(problemOf(...edit), undefined, JSON.stringify(edit));
  }
});
