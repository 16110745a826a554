// Browser tests of actions that rewrite a key: conflicts with other writers, the key's TTL, line numbers and syntax errors.
import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { appearanceProblems } from "./accessibility.mjs";
import { freshPage, launch, PHONE, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";

let browser, server, page, errors;

before(async () => {
  browser = await launch();
  server = await Server.start("alpha");
  await server.request("PUT", "/v1/kv-retention/retained/", '{"MaxAge":"1h"}');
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
const conflict = () => page.getByRole("alert", { name: "Conflict" });
const click = (name, within = pane()) => within.getByRole("button", { name, exact: true }).click();
const valueField = () => page.getByLabel("Value", { exact: true });
const changes = (within) => Promise.all(["del", "ins"].map((tag) => within.locator(tag).allTextContents()));

/** Returns the value and the TTL of a key. */
async function stored(key) {
  const [{ Value, TTL }] = JSON.parse(await server.request("GET", `/v1/kv/${key}?explain`));
  return [atob(Value), TTL];
}

async function edit(key, text) {
  await open({ key });
  await click("Edit");
  await valueField().fill(text);
}

const waitUntilSaved = () => pane().getByRole("button", { name: "Edit" }).waitFor();

test("a conflict shows the other writer's change without scrolling, and overwriting shows what is lost", async () => {
  const original = Array.from({ length: 200 }, (_, i) => `setting_${i} = old`).join("\n");
  const mine = original.replace("setting_2 = old", "setting_2 = mine");
  const theirs = original.replace("setting_190 = old", "setting_190 = theirs");
  await page.setViewportSize({ width: 1280, height: 480 });
  await server.put("long", original);
  await edit("long", mine);
  await pane().getByRole("button", { name: "Save" }).scrollIntoViewIfNeeded();

  await server.put("long", theirs);

  await conflict().waitFor();
  assert.deepEqual(await changes(conflict()), [["setting_190 = old"], ["setting_190 = theirs"]]);
  const isOnScreen = (element) => {
    const { x, y, height } = element.getBoundingClientRect();
    return element.contains(document.elementFromPoint(x + 5, y + height / 2));
  };
  for (const selector of ["b", "del", "ins"]) await waitUntil(() => conflict().locator(selector).evaluate(isOnScreen));
  assert.equal(await pane().getByRole("button", { name: "Save" }).isDisabled(), true);
  await page.setViewportSize({ width: 1280, height: 800 });
  assert.deepEqual(await appearanceProblems(page, "conflict"), []);

  await click("Overwrite…");
  await dialog().waitFor();
  assert.deepEqual(await changes(dialog()), [["setting_2 = old", "setting_190 = theirs"], ["setting_2 = mine", "setting_190 = old"]]);
  assert.deepEqual(await appearanceProblems(page, "conflict-overwrite"), []);
  await click("Cancel", dialog());
  assert.equal(String(await server.value("long")), theirs);

  const merged = theirs.replace("setting_2 = old", "setting_2 = mine");
  await valueField().fill(merged);
  await click("Overwrite…");
  await dialog().waitFor();
  assert.deepEqual(await changes(dialog()), [["setting_2 = old"], ["setting_2 = mine"]]);
  await click("Overwrite", dialog());
  await waitUntilSaved();
  assert.equal(String(await server.value("long")), merged);
});

test("a change that the confirmation did not show is not overwritten", async () => {
  await server.put("twice", "before");
  await edit("twice", "mine");
  await server.put("twice", "first");
  await click("Overwrite…");

  await server.put("twice", "second");
  await pane().locator(".conflict ins", { hasText: "second" }).waitFor();
  await click("Overwrite", dialog());

  await dialog().getByText("another client has changed it again").waitFor();
  assert.equal(String(await server.value("twice")), "second");
  await click("Cancel", dialog());
  assert.equal(await valueField().inputValue(), "mine");
});

test("the side pane and the editor show a key's TTL, and saving keeps it", async () => {
  await server.put("ttl/edited", "before", "?ttl=1h");
  await open({ key: "ttl/edited" });
  await pane().locator(".detail", { hasText: "TTL" }).getByText("1h0m0s").waitFor();

  await click("Edit");
  await pane().getByText("TTL 1h0m0s. Saving keeps this TTL").waitFor();
  await valueField().fill("mine");
  await click("Save");

  await waitUntilSaved();
  assert.deepEqual(await stored("ttl/edited"), ["mine", "1h0m0s"]);
});

test("saving keeps a TTL that was set during the edit without changing the key's index", async () => {
  await server.put("ttl/silent", "same");
  await edit("ttl/silent", "mine");

  await server.put("ttl/silent", "same", "?ttl=2h");
  await click("Save");

  await waitUntilSaved();
  assert.deepEqual(await stored("ttl/silent"), ["mine", "2h0m0s"]);
});

for (const [query, ttl, message] of [
  ["?ttl=2h", "2h0m0s", "The key keeps its TTL of 2h0m0s"],
  ["", undefined, "The other client removed the TTL of 1h0m0s. The key stays permanent."],
]) {
  test(`a conflict shows the other writer's TTL, and overwriting keeps it: ${ttl ?? "none"}`, async () => {
    await server.put("ttl/conflict", "before", "?ttl=1h");
    await edit("ttl/conflict", "mine");

    await server.put("ttl/conflict", "theirs", query);

    await conflict().getByText(`TTL: 1h0m0s → ${ttl ?? "none"}.`).waitFor();
    await click("Overwrite…");
    await dialog().getByText(message).waitFor();
    await click("Overwrite", dialog());
    await waitUntilSaved();
    assert.deepEqual(await stored("ttl/conflict"), ["mine", ttl]);
  });
}

test("a key that was deleted during the edit is recreated with its TTL", async () => {
  await server.put("ttl/deleted", "before", "?ttl=1h");
  await edit("ttl/deleted", "mine");

  await server.request("DELETE", "/v1/kv/ttl/deleted");
  await click("Recreate key");

  await waitUntilSaved();
  assert.deepEqual(await stored("ttl/deleted"), ["mine", "1h0m0s"]);
});

for (const [query, ttl, message] of [
  ["?ttl=2h", "2h0m0s", "The key keeps its TTL of 2h0m0s"],
  ["", undefined, "This version had a TTL, which is not restored. The key will be permanent."],
]) {
  test(`restoring a version that had a TTL says what the key's TTL will be: ${ttl ?? "none"}`, async () => {
    const key = `retained/${ttl}`;
    await server.put(key, "one", "?ttl=1h");
    await server.put(key, "two", query);
    await open({ key, history: "1" });
    await page.getByRole("group", { name: "Versions" }).getByRole("button").nth(1).click();

    await click("Restore");
    await dialog().getByText(message).waitFor();
    await click("Restore", dialog());

    await dialog().waitFor({ state: "detached" });
    assert.deepEqual(await stored(key), ["one", ttl]);
  });
}

test("releasing a lock warns that it removes the key's TTL, even one that was set after the key was loaded", async () => {
  await server.put("ttl/locked", "same", `?acquire=${await server.session({})}`);
  await open({ key: "ttl/locked" });
  await pane().getByRole("region", { name: "Lock" }).waitFor();
  await server.put("ttl/locked", "same", "?ttl=1h");

  await click("Release");

  await dialog().getByText("A release removes the key's TTL of 1h0m0s. The key will be permanent.").waitFor();
  assert.deepEqual(await appearanceProblems(page, "release"), []);
});

const warning = () => page.getByRole("alert", { name: "Syntax error" });
const lineNumber = (number) => page.locator(".line-numbers").getByText(String(number), { exact: true });

/** Clicks at the height of a line number, and returns the number of the line in which the browser has put the caret. */
async function lineBeside(number) {
  const { x, y, width, height } = await lineNumber(number).boundingBox();
  await page.mouse.click(x + width + 30, y + height / 2);
  return valueField().evaluate(({ value, selectionStart }) => value.slice(0, selectionStart).split("\n").length);
}

for (const [device, options] of [["desktop", {}], ["phone", PHONE]]) {
  test(`line numbers stay beside their lines in the largest value, and an error in it can be found: ${device}`, async () => {
    ({ page, errors } = await freshPage(browser, options));
    const lines = Array.from({ length: 9000 }, (_, i) => `key_${i}: ${i % 10 ? "value ✓ 漢" : "a long line ".repeat(25)}`);
    const text = lines.join("\n");
    const value = text + "x".repeat(512 * 1024 - Buffer.byteLength(text));
    await server.put("large.yaml", value);
    await open({ key: "large.yaml" });
    await click("Edit");
    await valueField().evaluate((area) => area.scrollTo(0, 0));
    assert.equal(await lineBeside(3), 3);
    await valueField().evaluate((area) => area.scrollTo(400, area.scrollHeight - area.clientHeight - 7));
    await lineNumber(9000).waitFor();
    assert.equal(await lineBeside(8995), 8995);
    assert.ok((await page.locator(".line-numbers div").count()) < 100);

    await valueField().evaluate((area) =>
      area.setSelectionRange(area.value.indexOf("key_7001"), area.value.indexOf("key_7001") + 8));
    await page.keyboard.insertText("key_7000");
    await page.keyboard.press("Control+Home");
    await click("Save");
    await warning().getByText("Invalid YAML at line 7002, column 1: duplicated mapping key.").waitFor();
    await click("Go to line 7002");

    await page.locator(".line-numbers .marked", { hasText: "7002" }).waitFor();
    assert.equal(await valueField().evaluate(({ value, selectionStart }) => value.substr(selectionStart, 15)), "key_7000: value");
    assert.equal(await lineBeside(7002), 7002);
  });

  test(`invalid JSON is saved only after a warning that says where the error is: ${device}`, async () => {
    ({ page, errors } = await freshPage(browser, options));
    const broken = '{\n  "a": 1\n  "b": 2\n}';
    await server.put("was-json", '{"a":1}');
    await edit("was-json", broken);

    for (let i = 0; i < 2; i++) await page.keyboard.press("Control+s");

    await warning().getByText("Invalid JSON at line 3, column 3: comma expected.").waitFor();
    assert.deepEqual(await appearanceProblems(page, `syntax-${device}`), []);
    assert.equal(String(await server.value("was-json")), '{"a":1}');
    await click("Save anyway");
    await waitUntilSaved();
    assert.equal(String(await server.value("was-json")), broken);
  });
}

test("a new key is checked too, and a corrected value is saved without a warning", async () => {
  await open({ new: "1" });
  await page.getByLabel("Key", { exact: true }).fill("new.yml");
  await valueField().fill("a:\n\tb: 1");
  await click("Save");
  await warning().getByText("Invalid YAML at line 2").waitFor();

  await valueField().fill("a:\n  b: 1");
  await warning().waitFor({ state: "detached" });
  await click("Save");

  await waitUntilSaved();
});

test("saving an invalid value anyway still asks before it overwrites another writer's change", async () => {
  await server.put("both.json", "{}");
  await edit("both.json", "{");
  await server.put("both.json", "[]");

  await click("Overwrite…");
  await click("Save anyway");

  await dialog().waitFor();
  assert.equal(String(await server.value("both.json")), "[]");
  await click("Overwrite", dialog());
  await waitUntilSaved();
  assert.equal(String(await server.value("both.json")), "{");
});
