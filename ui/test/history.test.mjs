// Browser tests of a key's versions and of the deleted keys of a prefix.
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { accessibilityViolations } from "./accessibility.mjs";
import { freshPage, launch, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";

const SCREENSHOT_DIR = process.env.LICTOR_SHOTS;
const MANAGEMENT_TOKEN = "c0ffee00-1111-4222-8333-444444444444";
const HCL = `-hcl=audit { modified_by = true }
  acl { enabled = true default_policy = "allow" tokens { initial_management = "${MANAGEMENT_TOKEN}" } }`;

let browser, server, page, errors;

before(async () => {
  browser = await launch();
  server = await Server.start("history", [HCL], MANAGEMENT_TOKEN);
  assert.equal((await server.request("PUT", "/v1/kv-retention/app/", '{"MaxAge":"1h"}')).trim(), "true");
});

after(async () => {
  await browser?.close();
  await server?.stop();
});

beforeEach(async () => {
  for (const context of browser.contexts()) await context.close();
  ({ page, errors } = await freshPage(browser));
});

afterEach(() => assert.deepEqual(errors, []));

const open = (query) => page.goto(`${server.base}/ui/keys?${new URLSearchParams(query)}`);
const pane = () => page.locator("section.side-pane");
const dialog = () => page.getByRole("dialog");
const versions = () => page.getByRole("group", { name: "Versions" }).getByRole("button", { name: /^Index/ });
const version = (index) => versions().filter({ has: page.getByText(`Index ${index}`, { exact: true }) });
const restoreButton = (within) => within.getByRole("button", { name: "Restore", exact: true });
const entry = async (key) => JSON.parse(await server.request("GET", `/v1/kv/${key}`))[0];

/** Writes a key and returns the index of the write. */
async function put(key, value, query) {
  await server.put(key, value, query);
  return (await entry(key)).ModifyIndex;
}

/** Waits until the diff has exactly these removed and added lines. */
function waitForDiff(removed, added, within = page.getByRole("region", { name: "Differences" })) {
  const lines = () => Promise.all(["del", "ins"].map((tag) => within.locator(tag).allTextContents()));
  return waitUntil(async () => JSON.stringify(await lines()) === JSON.stringify([removed, added]));
}

test("versions show their author and differences, and one can be restored with its flags", async () => {
  const first = await put("app/text", "same\none", "?flags=18446744073709551615");
  const second = await put("app/text", "same\ntwo");
  const third = await put("app/text", "same\nthree");
  await open({ key: "app/text" });
  await pane().getByRole("link", { name: "History" }).click();

  await waitForDiff(["two"], ["three"]);
  assert.match(await version(third).textContent(), /\d{4}-\d\d-\d\dT.* by .+current/);
  assert.equal(await restoreButton(pane()).count(), 0);
  await version(second).click();
  await waitForDiff(["one"], ["two"]);
  await page.getByLabel("Compare with").selectOption("whole value");
  await waitForDiff([], ["same", "two"]);
  await version(first).click();
  await waitForDiff([], ["same", "one"]);
  await page.getByLabel("Compare with").selectOption(String(third));
  await waitForDiff(["one"], ["three"]);

  await restoreButton(pane()).click();
  await waitForDiff(["three"], ["one"], dialog());
  await restoreButton(dialog()).click();
  await waitUntil(async () => (await versions().count()) === 4);
  assert.equal(String(await server.value("app/text")), "same\none");
  assert.match(await server.request("GET", "/v1/kv/app/text"), /"Flags": ?18446744073709551615/);
});

test("Restore reports a change that was made while its dialog was open", async () => {
  const first = await put("app/conflict", "one");
  await put("app/conflict", "two");
  await open({ key: "app/conflict", history: "1" });
  await version(first).click();
  await restoreButton(pane()).click();

  const concurrent = await put("app/conflict", "theirs");
  await pane().getByText(`Index ${concurrent}`, { exact: true }).waitFor();
  await restoreButton(dialog()).click();

  await dialog().getByText("another client has changed the key").waitFor();
  assert.equal(String(await server.value("app/conflict")), "theirs");
});

test("a locked key cannot be restored, and a lock is never restored", async () => {
  const session = await server.session({ Name: "holder" });
  const first = await put("app/lock", "one", `?acquire=${session}`);
  await put("app/lock", "two", `?acquire=${session}`);
  await open({ key: "app/lock", history: "1" });
  await version(first).click();
  await waitForDiff([], ["one"]);
  await pane().getByText("This key is locked.").waitFor();
  assert.equal(await restoreButton(pane()).isDisabled(), true);

  await server.put("app/lock", "free", `?release=${session}`);
  await restoreButton(pane()).click();
  await restoreButton(dialog()).click();
  await dialog().waitFor({ state: "detached" });
  assert.equal(String(await server.value("app/lock")), "one");
  assert.equal((await entry("app/lock")).Session, undefined);
});

test("a deleted key is listed, and its binary value can be inspected and restored", async () => {
  await server.put("app/gone/dir/bytes", Buffer.from([0, 255, 16]));
  await server.put("app/gone/text", "hello");
  await open({ in: "app/gone/" });
  await page.getByRole("link", { name: "Show deleted keys" }).click();
  await page.getByText("No deleted keys are retained").waitFor();

  await server.request("DELETE", "/v1/kv/app/gone/?recurse");
  await page.getByRole("link", { name: "dir/bytes" }).click();
  await waitForDiff([], ["00 ff 10"]);
  await restoreButton(pane()).click();
  await restoreButton(dialog()).click();

  await page.getByRole("link", { name: "dir/bytes" }).waitFor({ state: "detached" });
  await page.getByRole("link", { name: "text", exact: true }).waitFor();
  assert.deepEqual(await server.value("app/gone/dir/bytes"), Buffer.from([0, 255, 16]));
});

test("the deleted keys of a prefix that no longer exists can be reached from the root", async () => {
  await server.request("PUT", "/v1/kv-retention/vanished/", '{"MaxAge":"1h"}');
  await server.put("vanished/key", "value");
  await server.request("DELETE", "/v1/kv/vanished/?recurse");
  await open({});

  for (const name of ["Show deleted keys", "vanished/", "key"]) await page.getByRole("link", { name, exact: true }).click();

  await waitForDiff([], ["value"]);
});

test("a long history is paged, and the diff of large values is shortened", async () => {
  for (let i = 0; i < 53; i++) await server.put("app/long", String(i));
  for (const letter of "ab") await server.put("app/long", `${letter}\n`.repeat(200_000));
  await open({ key: "app/long", history: "1" });

  await pane().getByText(/more added lines/).waitFor();
  assert.ok((await pane().locator(".diff > *").count()) < 1000);
  assert.equal(await versions().count(), 50);
  await page.getByRole("button", { name: "Show older versions" }).click();
  await waitUntil(async () => (await versions().count()) === 55);
});

test("the history views pass the accessibility checks, and explain a missing retention rule", async () => {
  const config = (pool, host) => JSON.stringify({ host, port: 5432, name: "shop", user: "shop", tls: true, pool, timeout: "5s" });
  const first = await put("app/config/database", config(10, "db1.internal"));
  await put("app/config/database", config(20, "db1.internal"));
  await server.request("DELETE", "/v1/kv/app/config/database");
  await put("app/config/database", config(20, "db1.internal"));
  await put("app/config/database", config(50, "db2.internal"), "?flags=4");
  for (const name of ["banner", "flags/checkout", "flags/search"]) await server.put(`app/config/old/${name}`, "enabled = true\nrollout = 25");
  await server.request("DELETE", "/v1/kv/app/config/old/?recurse");
  await server.put("other/key", "1");
  const diff = () => page.locator(".diff").first().waitFor();
  const views = {
    versions: [{ key: "app/config/database", history: "1" }, diff],
    restore: [{ key: "app/config/database", history: "1" }, async () => (await version(first).click(), restoreButton(pane()).click())],
    deleted: [{ in: "app/config/", deleted: "1" }, () => page.getByRole("link", { name: "old/banner" }).waitFor()],
    "deleted-key": [{ in: "app/config/", deleted: "1", key: "app/config/old/banner", history: "1" }, diff],
    rules: [{ deleted: "1" }, () => page.getByText("retained under these prefixes").waitFor()],
    "no-rule": [{ key: "other/key", history: "1" }, () => page.getByText("No retention rule covers this key").waitFor()],
    "no-rule-prefix": [{ in: "other/", deleted: "1" }, () => page.getByText("lictor kv retention set -max-age=24h other/").waitFor()],
  };
  if (SCREENSHOT_DIR) mkdirSync(SCREENSHOT_DIR, { recursive: true });
  const problems = [];
  for (const [mode, options] of Object.entries({
    light: { colorScheme: "light" },
    dark: { colorScheme: "dark" },
    narrow: { colorScheme: "light", viewport: { width: 390, height: 800 } },
  })) {
    ({ page, errors } = await freshPage(browser, options));
    for (const [name, [query, prepare]] of Object.entries(views)) {
      await open(query);
      await prepare();
      if (SCREENSHOT_DIR) await page.screenshot({ path: `${SCREENSHOT_DIR}/history-${name}-${mode}.png` });
      problems.push(...(await accessibilityViolations(page)).map((violation) => `${name}, ${mode}: ${violation}`));
      if (await page.evaluate("document.documentElement.scrollWidth > innerWidth")) problems.push(`${name}, ${mode}: page overflows`);
    }
    problems.push(...errors);
    await page.context().close();
  }
  assert.deepEqual(problems, []);
});
