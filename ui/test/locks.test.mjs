// Browser tests of a lock's waiters, and of why sessions ended.
import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { appearanceProblems } from "./accessibility.mjs";
import { freshPage, launch, PHONE, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";

let browser, server, page, errors;

before(async () => {
  browser = await launch();
  server = await Server.start("alpha", ['-hcl=session_ttl_min = "1s"']);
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

const open = (query) => page.goto(`${server.base}/ui/locks?${new URLSearchParams(query)}`);
const pane = () => page.locator("section.side-pane");
const link = (name, within = page) => within.getByRole("link", { name, exact: true });
const row = (name) => page.getByRole("row", { name });
const queue = () => page.getByRole("list", { name: "Lock queue" }).getByRole("listitem");
const setCheck = (Node, Status, Output) =>
  server.request("PUT", "/v1/catalog/register", JSON.stringify({ Node, Address: "10.0.0.9", Check: { CheckID: "disk", Name: "Disk", Status, Output } }));

test("a lock lists its holder and its waiters in order, and follows a handover", async () => {
  const [holder, ...waiters] = [await server.session({ Name: "first" }), await server.session({ Name: "second" }), await server.session({ Name: "third" })];
  await server.put("queued", "", `?acquire=${holder}`);
  await page.goto(`${server.base}/ui/keys?key=queued`);
  await link("Show waiters").click();
  await pane().getByText("No session is in the queue.").waitFor();

  for (const [i, id] of waiters.entries()) {
    // The last of these requests waits until the server stops.
    server.put("queued", "", `?acquire=${id}&queue&wait=600s`).catch(() => {});
    await queue().nth(i + 1).waitFor();
  }

  const [{ FencingToken }] = JSON.parse(await server.request("GET", "/v1/locks?prefix=queued"));
  assert.deepEqual(await queue().allTextContents(), [`first on alphaholder, fencing token ${FencingToken}`, "1second on alphanext waiter", "2third on alphawaiter"]);
  assert.deepEqual(await appearanceProblems(page, "lock-waiters"), []);
  await server.put("queued", "", `?release=${holder}`);
  await link("second", queue().first()).waitFor();
  await link("third", queue().nth(1)).waitFor();
});

test("a waiting lock command counts as a waiter", async () => {
  const command = (job, prefix) => server.session({ Name: `Consul lock for '${job}' at '${prefix}'` });
  await server.put("cron/job/.lock", "", `?acquire=${await command("holder.sh", "cron/job")}`);
  await command("waiter.sh", "cron//job/");
  await command("unrelated.sh", "cron/job2");

  await open({ key: "cron/job/.lock" });

  await queue().nth(1).filter({ hasText: "waiter.sh" }).waitFor();
  assert.equal(await queue().count(), 2);
  assert.deepEqual(await appearanceProblems(page, "lock-command"), []);
  await open({});
  await row("cron/job/.lock").getByText("1 waiting").waitFor();
});

test("the list shows the fencing token and the number of waiters beside a long session name", async () => {
  await server.put("listed", "", `?acquire=${await server.session({ Name: "a long name ".repeat(20) })}`);
  server.put("listed", "", `?acquire=${await server.session({})}&queue&wait=600s`).catch(() => {});
  const [{ FencingToken }] = JSON.parse(await server.request("GET", "/v1/locks?prefix=listed"));

  await open({});

  const waiters = row("listed").getByText("1 waiting");
  await waiters.waitFor();
  const isClipped = await waiters.evaluate((chip) => chip.getBoundingClientRect().right > chip.closest("[role=cell]").getBoundingClientRect().right);
  assert.equal(isClipped, false);
  const column = (await page.getByRole("columnheader").allTextContents()).indexOf("Fencing token");
  assert.equal((await row("listed").getByRole("cell").allTextContents())[column], String(FencingToken));
});

test("a fair lock lists its holder's fencing token and its waiters", async () => {
  await server.request("POST", "/mod/v2/lock/deploys?ttl=600&value=first");
  server.request("POST", "/mod/v2/lock/deploys?ttl=600&value=second").catch(() => {});
  const [{ FencingToken }] = JSON.parse(await server.request("GET", "/v1/fair-locks"));

  await open({ kind: "fair", lock: "deploys" });

  await queue().first().getByText(`fencing token ${FencingToken}`).waitFor();
  await queue().nth(1).filter({ hasText: "second" }).getByText("next waiter").waitFor();
});

test("ended sessions are listed with their reasons, newest first, and each says why it ended", async () => {
  await setCheck("worker", "passing");
  const checked = await server.session({ Name: "checked", Node: "worker", NodeChecks: ["disk"] });
  await server.put("ended/lock", "", `?acquire=${checked}`);
  await open({});
  await link("Ended").click();

  await server.session({ Name: "silent", TTL: "1s" });
  await row("silent").getByText("expired").waitFor();
  await server.request("PUT", `/v1/session/destroy/${await server.session({ Name: "finished" })}`);
  await setCheck("worker", "critical", "disk is 99% full");

  await row("checked").waitFor();
  assert.deepEqual((await page.locator(".row-group .col-reason").allTextContents()).slice(0, 3), ["check-critical", "destroyed", "expired"]);
  assert.deepEqual(await appearanceProblems(page, "ended-sessions"), []);
  await link("silent").click();
  await pane().getByText("This session ended because the TTL of 1s expired").waitFor();
  await link("finished").click();
  await pane().locator(".detail", { hasText: "Destroyed from" }).getByText("127.0.0.1").waitFor();
  await page.getByRole("searchbox").fill("ended/lock");
  await row("finished").waitFor({ state: "detached" });
  await link("checked").waitFor();

  await open({ session: checked });
  await pane().getByText("This session ended because check disk became critical.").waitFor();
  await pane().getByText("disk is 99% full").waitFor();
  await link("ended/lock", pane()).waitFor();
  assert.deepEqual(await appearanceProblems(page, "ended-session"), []);
});

test("a session of which the server has no record is not found", async () => {
  await open({ session: "11111111-2222-4333-8444-555555555555" });

  await pane().getByText("the server no longer has a record of its end").waitFor();
});

test("a lock-delay names the ending that caused it, although several sessions ended at once", async () => {
  await setCheck("doomed", "passing");
  for (const Name of ["one", "two"]) {
    await server.put(`delayed/${Name}`, "", `?acquire=${await server.session({ Name, Node: "doomed", NodeChecks: [], LockDelay: "60s" })}`);
  }
  await open({});
  await link("two", row("delayed/two")).waitFor();

  await server.request("PUT", "/v1/catalog/deregister", JSON.stringify({ Node: "doomed" }));

  for (const name of ["one", "two"]) await link(`${name}: node-removed`, row(`delayed/${name}`)).waitFor();
  await link("delayed/one").click();
  await pane().getByText("The lock-delay started when session one ended, because node doomed was removed from the catalog.").waitFor();
  assert.deepEqual(await appearanceProblems(page, "lock-delay"), []);
});

test("a key's page says how its last holder ended, even after the key was deleted", async () => {
  const [first, second] = [await server.session({ Name: "nightly", LockDelay: "0s" }), await server.session({ Name: "manual" })];
  await server.put("handed-over", "", `?acquire=${first}`);
  await page.goto(`${server.base}/ui/keys?key=handed-over`);
  await link("Show waiters").waitFor();

  await server.request("PUT", `/v1/session/destroy/${first}`);
  await pane().getByText(/^Last holder: nightly on alpha, until .*, when a client destroyed the session\.$/).waitFor();
  await server.put("handed-over", "", `?acquire=${second}`);
  await pane().getByText(/^Previous holder: nightly/).waitFor();
  await server.request("DELETE", "/v1/kv/handed-over");

  const deleted = pane().getByText(/^Last holder: manual on alpha, until .*, when the key was deleted while it was locked\.$/);
  await deleted.waitFor();
  assert.deepEqual(await appearanceProblems(page, "last-holder"), []);
  await open({ key: "handed-over" });
  await deleted.waitFor();
});

/** Returns whether the cell of an element, or a chip in that cell, clips its text. */
const isCut = (locator) => locator.evaluate((element) => {
  const cell = element.closest("[role=cell]");
  return [cell, ...cell.children].some(({ scrollWidth, clientWidth }) => scrollWidth > clientWidth);
});

for (const [device, options, name] of [
  ["desktop", {}, "patroni-orders-db-eu-central-1a-replica-02.production.internal"],
  ["phone", PHONE, "orders-db-eu-central-1b-replica-03"],
]) {
  test(`no list cuts the holder's name while other columns have space: ${device}`, async () => {
    ({ page, errors } = await freshPage(browser, options));
    const id = await server.session({ Name: name, TTL: "600s" });
    await server.put(`${device}/a`, "", `?acquire=${id}`);
    await server.request("POST", `/mod/v2/lock/${device}?ttl=600&value=${name}`);
    const holder = () => page.getByRole("table").getByText(name).first();

    for (const kind of ["held", "fair", "sessions", "ended"]) {
      if (kind === "ended") await server.request("PUT", `/v1/session/destroy/${id}`);
      await open({ kind });
      await page.getByRole("searchbox").fill(name);
      await waitUntil(async () => (await page.getByRole("row").count()) === 2);
      assert.equal(await isCut(holder()), false, kind);
      assert.equal(await page.getByRole("table").evaluate((table) => table.scrollWidth > table.clientWidth), false, kind);
    }
  });
}

test("the list of keys does not cut the holder's name beside an empty value", async () => {
  const Name = "patroni-orders-db-eu-central-1a-replica-02.production.internal";
  await server.put("wide/a", "", `?acquire=${await server.session({ Name })}`);

  await page.goto(`${server.base}/ui/keys?in=wide/`);

  assert.equal(await isCut(page.getByRole("table").getByText(Name)), false);
});

for (const [device, options] of [["desktop", {}], ["phone", PHONE]]) {
  test(`ended sessions show their locks, and those without any can be hidden: ${device}`, async () => {
    ({ page, errors } = await freshPage(browser, options));
    for (const count of [0, 1, 3, 17]) {
      const id = await server.session({ Name: `${device} held ${count}.` });
      for (let i = 0; i < count; i++) await server.put(`held/${count}/${i}`, "", `?acquire=${id}`);
      await server.request("PUT", `/v1/session/destroy/${id}`);
    }
    const held = (count) => row(`${device} held ${count}.`);
    await open({ kind: "ended" });
    for (const [count, text] of [[0, "none"], [1, "held/1/0"], [3, "3 locks"], [17, "16+ locks"]])
      await held(count).getByText(text).waitFor();

    await page.getByRole("checkbox", { name: "Hide routine endings" }).click();

    await held(0).waitFor({ state: "detached" });
    await link(`${device} held 3.`).click();
    await link("held/3/2", pane()).waitFor();
    await page.reload();
    await link(device === "phone" ? "Back to list" : "Close").click();
    await held(1).waitFor();
    assert.equal(await held(0).count(), 0);
    assert.deepEqual(await appearanceProblems(page, `routine-hidden-${device}`), []);
  });
}
