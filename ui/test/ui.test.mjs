// Browser tests against real servers with ACLs disabled.
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { after, before, beforeEach, test } from "node:test";
import { freshPage, launch, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";
import { loadSampleData } from "./sample-data.mjs";
import { accessibilityViolations, appearanceProblems } from "./accessibility.mjs";

const SCREENSHOT_DIR = process.env.LICTOR_SHOTS;
let browser, server, page, errors, requests;

before(async () => {
  browser = await launch();
  server = await Server.start("alpha");
});

after(async () => {
  await browser?.close();
  await server?.stop();
});

beforeEach(async () => {
  for (const context of browser.contexts()) await context.close();
  page = await openPage();
});

async function openPage(options) {
  let page;
  ({ page, errors, requests } = await freshPage(browser, options));
  return page;
}

const viewUrl = (view, query = {}) => `${server.base}/ui/${view}?${new URLSearchParams(query)}`;
const pane = () => page.locator("section.side-pane");
const button = (name) => pane().getByRole("button", { name, exact: true });
const dialog = () => page.getByRole("dialog");
const valueField = () => page.getByLabel("Value", { exact: true });
const waitForText = (text, within = page) => within.getByText(text).first().waitFor();

test("a key can be created, edited and deleted", async () => {
  await page.goto(viewUrl("keys", { in: "crud/" }));
  await page.getByRole("link", { name: "New key" }).click();
  await page.getByLabel("Key", { exact: true }).fill("crud/nested/key");
  await valueField().fill("first");
  await page.getByLabel("Flags").fill("18446744073709551615");
  await button("Save").click();
  await waitForText("first", pane());
  assert.equal(String(await server.value("crud/nested/key")), "first");
  await waitForText("18446744073709551615", pane());

  await button("Edit").click();
  await valueField().fill("second ✓");
  await page.keyboard.press("Control+s");
  await waitForText("second ✓", pane());
  assert.equal(String(await server.value("crud/nested/key")), "second ✓");
  assert.match(await server.request("GET", "/v1/kv/crud/nested/key"), /"Flags": 18446744073709551615/);

  await button("Delete").click();
  await dialog().getByRole("button", { name: "Delete" }).click();
  await dialog().waitFor({ state: "detached" });
  await waitForText("No keys under this prefix");
  assert.equal(await server.value("crud/nested/key"), null);
});

for (const [choice, expected] of [["Overwrite…", "mine"], ["Use server version", "theirs"]]) {
  test(`an edit conflict shows the other writer's change and can be resolved: ${choice}`, async () => {
    await server.put("conflict", "before");
    await page.goto(viewUrl("keys", { key: "conflict" }));
    await button("Edit").click();
    await valueField().fill("mine");

    await server.put("conflict", "theirs");

    const conflict = page.getByRole("alert", { name: "Conflict" });
    await conflict.locator("del", { hasText: "before" }).waitFor();
    await conflict.locator("ins", { hasText: "theirs" }).waitFor();
    assert.equal(await button("Save").isDisabled(), true);
    assert.equal(await valueField().inputValue(), "mine");
    await conflict.getByRole("button", { name: choice }).click();
    if (expected === "mine") {
      await dialog().locator("ins", { hasText: "mine" }).waitFor();
      await dialog().getByRole("button", { name: "Overwrite" }).click();
    }
    await button("Edit").waitFor();
    await waitForText(expected, pane());
    assert.equal(String(await server.value("conflict")), expected);
  });
}

test("a draft survives navigation, and editing can continue after a conflict", async () => {
  await server.put("drafts/one", "before");
  await server.put("drafts/two", "other");
  await page.goto(viewUrl("keys", { key: "drafts/one" }));
  await button("Edit").click();
  await valueField().fill("mine");
  await page.getByRole("link", { name: "two" }).click();
  await waitForText("other", pane());
  await waitForText("unsaved");

  await server.request("DELETE", "/v1/kv/drafts/one");
  await page.goBack();
  const conflict = page.getByRole("alert", { name: "Conflict" });
  await waitForText("was deleted", conflict);
  assert.equal(await valueField().inputValue(), "mine");
  await valueField().fill("mine, continued");
  await button("Recreate key").click();
  await button("Edit").waitFor();
  assert.equal(String(await server.value("drafts/one")), "mine, continued");
});

test("creating a key does not overwrite an existing key", async () => {
  await server.put("taken", "theirs");
  await page.goto(viewUrl("keys", { new: "1" }));
  await page.getByLabel("Key", { exact: true }).fill("taken");
  await valueField().fill("mine");
  await button("Save").click();

  const conflict = page.getByRole("alert", { name: "Conflict" });
  await waitForText("A key with this name already exists.", conflict);
  assert.equal(String(await server.value("taken")), "theirs");
});

test("writes by other clients update the list and the side pane", async () => {
  await server.put("live/a", "one");
  await page.goto(viewUrl("keys", { key: "live/a" }));
  await waitForText("one", pane());

  await server.put("live/a", "two");
  await server.put("live/b", "new");

  await waitForText("two", pane());
  await page.getByRole("table").getByText("two").waitFor();
  await page.getByRole("table").getByText("new").waitFor();
});

test("a restore that repeats an index with another value updates the side pane", async (context) => {
  const [shown, other] = await Promise.all(["shown", "other"].map((name) => Server.start(name)));
  context.after(() => Promise.all([shown.stop(), other.stop()]));
  const indexes = new Set();
  for (const [each, value] of [[shown, "before"], [other, "restored"]]) {
    await each.request("PUT", "/v1/operator/adopt", JSON.stringify({ IndexAbove: 100 }));
    await each.put("color", value);
    indexes.add(JSON.parse(await each.request("GET", "/v1/kv/color"))[0].ModifyIndex);
  }
  assert.equal(indexes.size, 1);
  const blocking = page.waitForRequest(/\/v1\/kv\/color\?.*index=/);
  await page.goto(`${shown.base}/ui/keys?key=color`);
  await waitForText("before", pane());
  await blocking;

  await shown.request("PUT", "/v1/snapshot", await (await fetch(`${other.base}/v1/snapshot`)).arrayBuffer());

  await waitForText("restored", pane());
  await page.close();
});

test("the key view follows a change of lock holder and can invalidate the session", async () => {
  const [one, two] = [await server.session({ Name: "first" }), await server.session({ Name: "second" })];
  await server.put("handoff/lock", "1", `?acquire=${one}`);
  await page.goto(viewUrl("keys", { key: "handoff/lock" }));
  await pane().getByRole("link", { name: "first" }).waitFor();

  await server.put("handoff/lock", "1", `?release=${one}`);
  await server.put("handoff/lock", "2", `?acquire=${two}`);
  await pane().getByRole("link", { name: "second" }).waitFor();
  await page.getByRole("table").getByText("second").waitFor();

  await pane().getByRole("button", { name: "Invalidate session" }).click();
  await dialog().getByRole("button", { name: "Invalidate session" }).click();
  await pane().getByRole("region", { name: "Lock" }).waitFor({ state: "detached" });
  assert.doesNotMatch(await server.request("GET", "/v1/kv/handoff/lock"), /"Session"/);
});

test("the Locks view shows new locks and can invalidate their session", async () => {
  const id = await server.session({ Name: "holder", TTL: "600s" });
  await page.goto(viewUrl("locks"));
  const locks = page.getByRole("table", { name: "Locks" });
  await server.put("followed/lock", "", `?acquire=${id}`);
  await locks.getByRole("link", { name: "followed/lock" }).waitFor();

  await page.getByRole("link", { name: "Sessions" }).click();
  await page.getByRole("table", { name: "Sessions" }).getByRole("link", { name: "holder" }).click();
  await pane().getByRole("link", { name: "followed/lock" }).waitFor();
  await waitForText("600s (minimum lifetime without renewal)", pane());
  await button("Invalidate session").click();
  await dialog().getByRole("button", { name: "Invalidate session" }).click();
  await waitForText("This session ended because a client destroyed the session.", pane());
});

test("the header labels the highest index seen", async () => {
  await server.put("labelled", "");
  await page.goto(viewUrl("keys"));

  assert.match(await page.locator(".connection .index").textContent(), /^index [\d,]+$/);
});

test("the Locks view shows the number of waiters", async () => {
  const [first, next] = [await server.session({ LockDelay: "0s" }), await server.session({ LockDelay: "0s" })];
  await server.put("queued/lock", "", `?acquire=${first}`);
  const waiter = server.put("queued/lock", "", `?acquire=${next}&queue&wait=60s`);
  await page.goto(viewUrl("locks"));
  const row = page.getByRole("table", { name: "Locks" }).getByRole("row", { name: "queued/lock" });
  await row.getByText("1 waiting").waitFor();

  await server.put("queued/lock", "", `?release=${first}`);

  await row.getByText("1 waiting").waitFor({ state: "detached" });
  await waiter;
});

test("the lock-delay countdown shows the remaining time after a reload", async () => {
  const id = await server.session({ Name: "short", LockDelay: "60s" });
  await server.put("delayed/lock", "", `?acquire=${id}`);
  await page.goto(viewUrl("locks"));
  const row = page.getByRole("table", { name: "Locks" }).getByRole("row", { name: "delayed/lock" });
  await row.getByText("short").waitFor();

  await server.request("PUT", `/v1/session/destroy/${id}`);

  await row.getByText(/^lock-delay, \d+ s$/).waitFor();
  await waitUntil(async () => JSON.parse(await server.request("GET", "/v1/locks/times?key=delayed/lock")).LockDelays["delayed/lock"] < 57_000);
  await page.reload();
  const text = await row.getByText(/^lock-delay, \d+ s$/).textContent();
  assert.ok(Number(text.match(/\d+/)[0]) <= 57, text);
});

test("a session's countdown decreases and is reset by a renewal", async () => {
  const id = await server.session({ Name: "renewed", TTL: "50s" });
  await server.session({ Name: "no-ttl" });
  await page.goto(viewUrl("locks", { kind: "sessions", session: id }));
  const sessions = page.getByRole("table", { name: "Sessions" });
  const remaining = sessions.getByRole("row", { name: "renewed" }).locator(".col-remaining");
  const seconds = async () => Number((await remaining.textContent()).match(/^(\d+) s$/)?.[1]);
  // A session expires two TTLs after its last renewal.
  await waitUntil(async () => (await seconds()) <= 100);
  await pane().getByText(/^\d+ s unless renewed$/).waitFor();
  assert.equal(await sessions.getByRole("row", { name: "no-ttl" }).locator(".col-remaining").textContent(), "");

  await waitUntil(async () => (await seconds()) <= 90);
  await server.request("PUT", `/v1/session/renew/${id}`);

  await waitUntil(async () => (await seconds()) > 90);
});

test("a fair lock shows the remaining TTL of its holder", async () => {
  await server.request("POST", "/mod/v2/lock/leased?ttl=90&value=me");
  await page.goto(viewUrl("locks", { kind: "fair", lock: "leased" }));
  const remaining = page.getByRole("table", { name: "Fair locks" }).getByRole("row", { name: "leased" }).locator(".col-remaining");

  await remaining.getByText(/^(90|[1-8]?\d) s$/).waitFor();

  await pane().getByText(/holder, TTL 90 s, expires in \d+ s, index/).waitFor();
});

test("the expiry column is hidden if the server lacks /v1/locks/times", async () => {
  const id = await server.session({ LockDelay: "60s", TTL: "60s" });
  await server.put("fallback/lock", "", `?acquire=${id}`);
  await server.request("PUT", `/v1/session/destroy/${id}`);
  await server.session({ Name: "fallback", TTL: "60s" });
  await page.route("**/v1/locks/times?**", (route) => route.fulfill({ status: 404 }));

  await page.goto(viewUrl("locks"));
  await page.getByRole("row", { name: "fallback/lock" }).getByText(/^lock-delay, \d+ s at most$/).waitFor();
  await page.getByRole("link", { name: "Sessions" }).click();
  await page.getByRole("table", { name: "Sessions" }).getByRole("link", { name: "fallback" }).waitFor();
  await page.getByRole("columnheader", { name: "Expires in" }).waitFor({ state: "detached" });
  assert.equal(await page.locator(".col-remaining").count(), 0);
});

test("the Cluster view names the servers that hold back the cluster version", async () => {
  const servers = [
    { ID: "1", Node: "alpha", Version: "0.3.0", Level: 2 },
    { ID: "2", Node: "beta", Version: "0.2.0", Level: 1 },
  ];
  await page.route("**/v1/operator/version", (route) => route.fulfill({ json: { Level: 1, Servers: servers } }));
  await page.goto(viewUrl("cluster"));

  await waitForText("cluster version stays at 1 until beta (0.2.0) is upgraded to a build that supports cluster version 2");
});

test("remaining times are polled only while the tab is visible", async () => {
  await server.session({ TTL: "600s" });
  await page.clock.install();
  await page.addInitScript("Object.defineProperty(document, 'hidden', { get: () => window.isHidden === true })");
  const hide = (isHidden) => page.evaluate(`window.isHidden = ${isHidden}; document.dispatchEvent(new Event("visibilitychange"))`);
  const isTimesRequest = (url) => String(url).includes("/v1/locks/times?");
  await page.goto(viewUrl("locks", { kind: "sessions" }));
  await page.locator(".col-remaining", { hasText: "min" }).first().waitFor();
  const nextPoll = page.waitForRequest((request) => isTimesRequest(request.url()));
  await page.clock.runFor(10_000);
  await nextPoll;

  await hide(true);
  const pollCount = requests.filter(isTimesRequest).length;
  await page.clock.runFor(120_000);
  assert.equal(requests.filter(isTimesRequest).length, pollCount);

  const pollAfterShow = page.waitForRequest((request) => isTimesRequest(request.url()));
  await hide(false);
  await pollAfterShow;
});

test("HTML in names and values is rendered as text", async () => {
  const name = '<img src=x onerror="window.broken=1">';
  await server.put(`html/${name}`, '<script>window.broken=1</script>');
  await server.session({ Name: name });
  await page.goto(viewUrl("keys", { key: `html/${name}` }));
  await waitForText("<script>window.broken=1</script>", pane());
  await page.getByRole("table").getByText(name).waitFor();
  await page.goto(viewUrl("locks", { kind: "sessions" }));
  await waitForText(name);

  assert.equal(await page.evaluate("window.broken"), undefined);
  assert.equal(await page.locator("img").count(), 0);
  assert.deepEqual(errors, []);
});

test("keys with special characters can be viewed, edited and deleted", async () => {
  for (const [i, name] of ["odd/a//b", "odd/..", "..", "odd/line\nfeed", "odd/Grüße 100%?#&"].entries()) {
    const write = [{ KV: { Verb: "set", Key: name, Value: Buffer.from(`v${i}`).toString("base64") } }];
    await server.request("PUT", "/v1/txn", JSON.stringify(write));
    await page.goto(`${server.base}/ui/keys?key=${encodeURIComponent(name)}`);
    await waitForText(`v${i}`, pane());
    await button("Edit").click();
    await valueField().fill(`w${i}`);
    await button("Save").click();
    await waitForText(`w${i}`, pane());
    await button("Delete").click();
    await dialog().getByRole("button", { name: "Delete" }).click();
    await pane().waitFor({ state: "detached" });
  }
  assert.equal((await fetch(`${server.base}/v1/kv/odd/?keys`)).status, 404);
});

test("the editor validates input and preserves JSON numbers, binary values and CRLF", async () => {
  await server.put("formats/json", '{"big":12345678901234567890,"list":[1.0,{}]}');
  await page.goto(viewUrl("keys", { key: "formats/json" }));
  await button("Edit").click();
  await button("Format").click();
  assert.equal(await valueField().inputValue(), '{\n  "big": 12345678901234567890,\n  "list": [\n    1.0,\n    {}\n  ]\n}');
  await valueField().fill('{"a":}');
  await waitForText("Invalid JSON at line 1, column 6");
  await button("Discard").click();

  await server.put("formats/bytes", new Uint8Array([0xff, 0x00, 0x41]));
  await page.goto(viewUrl("keys", { key: "formats/bytes" }));
  await waitForText("ff 00 41", pane());
  await button("Edit").click();
  await valueField().fill("ff 00 4");
  await waitForText("The number of hex digits is odd.");
  await valueField().fill("ff 00 42 0d");
  await button("Save").click();
  await waitForText("ff 00 42 0d", pane());
  assert.deepEqual([...(await server.value("formats/bytes"))], [0xff, 0x00, 0x42, 0x0d]);

  await server.put("formats/lines", "a\r\nb");
  await page.goto(viewUrl("keys", { key: "formats/lines" }));
  await button("Edit").click();
  await valueField().fill("a\nc");
  await button("Save").click();
  await button("Edit").waitFor();
  assert.equal(String(await server.value("formats/lines")), "a\r\nc");
});

test("deleting a prefix requires typing its name", async () => {
  await server.put("tree/a", "");
  await server.put("tree/b/c", "");
  await page.goto(viewUrl("keys", { in: "tree/" }));
  await page.getByRole("button", { name: "Delete prefix" }).click();
  await waitForText("contains 2 keys", dialog());
  assert.equal(await dialog().getByRole("button", { name: "Delete all" }).isDisabled(), true);
  await dialog().getByLabel("to confirm").fill("tree/");
  await dialog().getByRole("button", { name: "Delete all" }).click();
  await dialog().waitFor({ state: "detached" });
  assert.equal(await server.value("tree/b/c"), null);
});

test("the UI can be operated with the keyboard alone", async () => {
  await server.put("walk/a/x", "ax");
  await server.put("walk/b", "bee");
  await page.goto(viewUrl("keys", { in: "walk/" }));
  await page.getByRole("link", { name: "b", exact: true }).waitFor();
  await page.keyboard.press("/");
  assert.equal(await page.evaluate("document.activeElement.type"), "search");
  await page.keyboard.type("b");
  await page.keyboard.press("Enter");
  await waitForText("bee", pane());
  await page.keyboard.press("Escape");
  await page.keyboard.press("e");
  await page.waitForFunction("document.activeElement?.tagName === 'TEXTAREA'");
  await page.keyboard.press("Control+A");
  await page.keyboard.type("typed");
  await page.keyboard.press("Control+s");
  await button("Edit").waitFor();
  assert.equal(String(await server.value("walk/b")), "typed");
  await page.keyboard.press("Escape");
  await pane().waitFor({ state: "detached" });

  await page.goto(viewUrl("keys", { in: "walk/" }));
  await page.getByRole("link", { name: "a/", exact: true }).focus();
  await page.keyboard.press("ArrowDown");
  assert.equal(await page.evaluate("document.activeElement.textContent"), "b");
  await page.keyboard.press("k");
  await page.keyboard.press("ArrowRight");
  await page.getByRole("link", { name: "x", exact: true }).focus();
  await page.keyboard.press("Delete");
  await waitForText("Delete this key?", dialog());
  await page.keyboard.press("Escape");
  await dialog().waitFor({ state: "detached" });
  await page.keyboard.press("Backspace");
  await page.getByRole("link", { name: "b", exact: true }).waitFor();
  await page.keyboard.press("n");
  await page.getByLabel("Key", { exact: true }).waitFor();
  await page.keyboard.press("Escape");
  await pane().waitFor({ state: "detached" });
  await page.keyboard.press("4");
  await waitForText("The only server is healthy.");
  await page.keyboard.press("?");
  await waitForText("Keyboard shortcuts", dialog());
});

test("a long key list is virtualized and its last key is reachable", async () => {
  const COUNT = 3000;
  for (let from = 0; from < COUNT; from += 60) {
    const writes = Array.from({ length: 60 }, (_, i) => ({ KV: { Verb: "set", Key: `many/${String(from + i).padStart(5, "0")}`, Value: "eA==" } }));
    await server.request("PUT", "/v1/txn", JSON.stringify(writes));
  }
  await page.goto(viewUrl("keys", { in: "many/" }));
  await waitForText("3,000 items");
  assert.ok((await page.getByRole("row").count()) < 100);
  await page.getByRole("link", { name: "00000" }).focus();
  await page.keyboard.press("End");
  await page.getByRole("link", { name: "02999" }).waitFor();
  assert.equal(await page.evaluate("document.activeElement.textContent"), "02999");
  await page.getByRole("row", { name: "02999" }).getByText("x").waitFor();
});

test("search finds keys at all levels below the prefix, in any case, and follows changes", async () => {
  for (const key of ["find/a/b/c/Needle", "find/a/needles/x", "find/needle", "find/a/hay", "find/a/[*]Ü", "outside/needle"]) await server.put(key, `value of ${key}`);
  const waitForRows = (...names) => waitUntil(async () => String(await page.locator(".row-group .col-key a").allTextContents()) === String(names));
  await page.goto(viewUrl("keys", { in: "find/" }));

  await page.getByRole("searchbox").fill("neeDle");

  await waitForRows("needle", "a/b/c/Needle", "a/needles/x");
  await waitForText("3 matches");
  await server.put("find/z/needle", "");
  await waitForRows("needle", "a/b/c/Needle", "a/needles/x", "z/needle");
  await page.getByRole("link", { name: "a/b/c/Needle" }).click();
  await waitForText("value of find/a/b/c/Needle", pane());
  assert.deepEqual(await appearanceProblems(page, "search"), []);
  await page.getByRole("searchbox").fill("[*]ü");
  await waitForRows("a/[*]Ü");
  await page.getByRole("searchbox").fill("find");
  await waitForText("No keys match the search");
});

test("search reads further pages, and says when it has stopped at its limit", async () => {
  const importKeys = async (keys) => {
    const ops = keys.map((key) => ({ KV: { Verb: "set", Key: `paged/${key}` } }));
    while (ops.length > 0) await server.request("PUT", "/v1/txn", JSON.stringify(ops.splice(0, 128)));
  };
  await importKeys([...Array.from({ length: 1001 }, (_, i) => `a b/${i}`), "z/paged"]);
  await page.goto(viewUrl("keys", { in: "paged/" }));

  // The server also matches the prefix, so its first page has no key that the UI accepts.
  await page.getByRole("searchbox").fill("paged");
  await page.getByRole("link", { name: "z/paged" }).waitFor();

  await page.getByRole("searchbox").fill("b/");
  await waitForText("The first 1,001 matches");
});

test("the UI can connect to another server only if CORS allows it", async () => {
  let other, withoutCors;
  try {
    other = await Server.start("beta", [`-cors=${server.base}`]);
    withoutCors = await Server.start("gamma");
    await other.put("remote/key", "from beta");
    await page.goto(viewUrl("keys"));
    const connect = async (base) => {
      await page.getByRole("button", { name: "Connection" }).click();
      await dialog().getByLabel("Server address", { exact: true }).fill(base);
      await dialog().getByRole("button", { name: "Connect" }).click();
    };
    await connect(withoutCors.base);
    await waitForText("-cors=", dialog());
    await dialog().getByLabel("Server address", { exact: true }).fill(other.base);
    await dialog().getByLabel("ACL token").fill("a-secret");
    await dialog().getByRole("button", { name: "Connect" }).click();
    await dialog().waitFor({ state: "detached" });
    await waitForText("beta");
    await page.goto(viewUrl("keys", { key: "remote/key" }));
    await waitForText("from beta", pane());
    await other.put("remote/key", "changed");
    await waitForText("changed", pane());
    await button("Edit").click();
    await valueField().fill("written cross-origin");
    await button("Save").click();
    await button("Edit").waitFor();
    assert.equal(String(await other.value("remote/key")), "written cross-origin");
    assert.equal(await server.value("remote/key"), null);

    await other.crash();
    await waitForText("Failed to connect");
  } finally {
    await other?.stop();
    await withoutCors?.stop();
  }
});

test("etcd's dashboard URLs open the corresponding views", async () => {
  await page.goto(`${server.base}/mod/dashboard`);
  await page.getByRole("region", { name: "Key/Value browser" }).waitFor();
  await page.goto(`${server.base}/mod/dashboard/stats`);
  await waitForText("Commit index");
  await waitForText("Memory usage of this server");
  await page.goto(`${server.base}/mod/dashboard/no/such/view`);
  await waitForText("Page not found");
});

test("links to Consul's UI open the matching views of this datacenter only", async () => {
  await server.put("linked/a b/c%", "linked value");
  for (const prefix of ["", "#/"]) {
    await page.goto("about:blank");
    await page.goto(`${server.base}/ui/${prefix}dc1/kv/linked/a%20b/c%25/edit`);
    await waitForText("linked value", pane());
  }
  if (SCREENSHOT_DIR) await page.screenshot({ path: `${SCREENSHOT_DIR}/consul-link.png` });
  await page.goto(`${server.base}/ui/dc1/kv/linked/`);
  await page.getByRole("table", { name: "Keys under linked/" }).waitFor();
  await page.goto(`${server.base}/ui/dc1/services/consul/instances`);
  await pane().getByRole("link", { name: "alpha" }).waitFor();
  await page.goto(`${server.base}/ui/dc1/nodes/alpha/health-checks`);
  await waitForText("Serf Health Status", pane());
  await page.goto(`${server.base}/ui/dc1/acls/tokens`);
  await waitForText("ACLs are disabled");
  await page.goto(`${server.base}/ui/dc2/kv/linked/`);
  await waitForText("Page not found");
  assert.deepEqual(errors, []);
});

test("the health of a service includes the checks of its node", async () => {
  const register = (fields) => server.request("PUT", "/v1/catalog/register", JSON.stringify({ Node: "remote", Address: "10.0.0.9", ...fields }));
  const setNodeStatus = (Status) => register({ Check: { CheckID: "alive", Name: "Node is alive", Status } });
  await register({ Service: { Service: "checked" }, Check: { CheckID: "own", Name: "Own check", ServiceID: "checked", Status: "passing" } });
  for (const ID of ["unchecked-1", "unchecked-2"]) await register({ Service: { ID, Service: "unchecked" } });
  await setNodeStatus("passing");
  const row = (name) => page.getByRole("row").filter({ has: page.getByRole("link", { name, exact: true }) });
  await page.goto(viewUrl("services", { service: "checked" }));
  await waitForText("all passing", row("checked"));

  await setNodeStatus("critical");

  await waitForText("1 of 1 critical", row("checked"));
  await waitForText("2 of 2 critical", row("unchecked"));
  await waitForText("1 of 2 critical", pane());
  await waitForText("all passing", row("consul"));
  if (SCREENSHOT_DIR) await page.screenshot({ path: `${SCREENSHOT_DIR}/dead-node.png` });
  await server.request("PUT", "/v1/catalog/deregister", JSON.stringify({ Node: "remote" }));
});

test("critical and warning checks are counted separately", async () => {
  const Checks = ["critical", "warning", "warning", "passing"].map((Status, i) => ({ CheckID: `c${i}`, Name: `c${i}`, ServiceID: "mixed", Status }));
  await server.request("PUT", "/v1/catalog/register", JSON.stringify({ Node: "mixed", Address: "10.0.0.8", Service: { Service: "mixed" }, Checks }));
  const chips = async (within) => (await within.locator(".chip").first().waitFor(), within.locator(".chip").allTextContents());
  const health = page.getByRole("row", { name: "mixed" }).locator(".col-health");
  const expected = ["1 of 4 critical", "2 warning"];

  await page.goto(viewUrl("services", { service: "mixed" }));
  assert.deepEqual([await chips(health), await chips(pane().locator("h2"))], [["1 of 1 critical"], expected]);
  await page.goto(viewUrl("services", { kind: "nodes" }));
  assert.deepEqual(await chips(health), expected);

  assert.deepEqual(await appearanceProblems(page, "mixed-health"), []);
  await server.request("PUT", "/v1/catalog/deregister", JSON.stringify({ Node: "mixed" }));
});

test("every dialog passes the accessibility checks in light, dark and narrow modes", async () => {
  const session = await server.session({ Name: "dialogs" });
  await server.put("dialogs/key", "1", `?acquire=${session}`);
  const problems = [];
  for (const [url, names] of [
    [viewUrl("keys", { key: "dialogs/key" }), [/^Connection/, /^Keyboard shortcuts/, /^Delete prefix/, /^Delete$/, /^Invalidate session/]],
    [viewUrl("locks", { session }), [/^Invalidate session/]],
  ]) {
    await page.goto(url);
    for (const name of names) {
      await page.getByRole("button", { name }).click();
      await dialog().waitFor();
      problems.push(...(await appearanceProblems(page, `dialog-${name.source.replace(/\W/g, "")}`)));
      await page.keyboard.press("Escape");
      await dialog().waitFor({ state: "detached" });
    }
  }
  assert.deepEqual(problems, []);
});

const VIEWS = {
  keys: ["keys", { in: "app/config/" }],
  entry: ["keys", { key: "app/config/database" }],
  locked: ["keys", { key: "app/config/migration" }],
  bytes: ["keys", { key: "app/config/logo.png" }],
  new: ["keys", { in: "app/", new: "1" }],
  locks: ["locks", {}],
  fair: ["locks", { kind: "fair", lock: "deploys" }],
  sessions: ["locks", { kind: "sessions" }],
  services: ["services", { service: "postgres" }],
  cluster: ["cluster", {}],
  "acls-disabled": ["access", {}],
  missing: ["nowhere", {}],
};

test("every view passes the accessibility checks in light, dark and narrow modes", async () => {
  await loadSampleData(server);
  if (SCREENSHOT_DIR) mkdirSync(SCREENSHOT_DIR, { recursive: true });
  const problems = [];
  for (const [mode, options] of Object.entries({
    light: { colorScheme: "light" },
    dark: { colorScheme: "dark" },
    narrow: { colorScheme: "light", viewport: { width: 360, height: 800 } },
  })) {
    page = await openPage(options);
    for (const [name, [view, query]] of Object.entries(VIEWS)) {
      await page.goto(viewUrl(view, query));
      await page.locator("main > *").first().waitFor();
      await page.waitForLoadState("load");
      await page.locator(":is(.virtual-table .row:not(.head), .value, .stats, .empty, .editor, .lock-queue, .instance):visible").first().waitFor();
      if (SCREENSHOT_DIR) await page.screenshot({ path: `${SCREENSHOT_DIR}/${name}-${mode}.png` });
      problems.push(...(await accessibilityViolations(page)).map((violation) => `${name}, ${mode}: ${violation}`));
      const isTooWide = await page.evaluate("document.documentElement.scrollWidth > innerWidth");
      if (isTooWide) problems.push(`${name}, ${mode}: page overflows horizontally`);
    }
    assert.deepEqual(errors, []);
    const externalRequests = requests.filter((url) => !url.startsWith(server.base));
    assert.deepEqual(externalRequests, []);
    await page.context().close();
  }
  assert.deepEqual(problems, []);
});
