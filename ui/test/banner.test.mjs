// Browser tests that each kind of failure has one banner, which gives the next step.
import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { appearanceProblems } from "./accessibility.mjs";
import { freshPage, launch, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";

const MANAGEMENT_TOKEN = "c0ffee00-1111-4222-8333-444444444444";
const ACL = `-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "${MANAGEMENT_TOKEN}" } }`;
const POLICY = "access?kind=policy&id=00000000-0000-0000-0000-000000000001";
const VIEWS = [
  "keys?key=app/a", "keys?key=app/a&history=1", "keys?in=app/&deleted=1", "locks?kind=ended", "services?service=consul",
  "cluster", "access", POLICY,
];

let browser, servers, page, errors;

before(async () => {
  browser = await launch();
});

after(() => browser?.close());

beforeEach(async () => {
  servers = [];
  ({ page, errors } = await freshPage(browser));
});

afterEach(async () => {
  await page.context().close();
  await Promise.all(servers.map((server) => server.stop()));
  assert.deepEqual(errors, []);
});

const button = (name) => page.getByRole("button", { name, exact: true });
const banners = () => page.locator(".notice, .login");

/** Opens a view without loading the page, which a server that is down could not serve. */
function show(path) {
  return page.evaluate((url) => (history.pushState(null, "", url), dispatchEvent(new PopStateEvent("popstate"))), `/ui/${path}`);
}

async function logIn(token) {
  await page.getByPlaceholder("ACL token").fill(token);
  await button("Log in").click();
  await page.locator(".login").waitFor({ state: "detached" });
}

async function start(token = MANAGEMENT_TOKEN) {
  servers = [await Server.start("alpha", [ACL], MANAGEMENT_TOKEN)];
  await servers[0].put("app/a", "1");
  await page.goto(`${servers[0].base}/ui/keys`);
  if (token) await logIn(token);
  return servers[0];
}

/** Asserts that one banner is shown and matches `pattern`. The wait for a poll lets the view's own reads fail first. */
async function assertOneBanner(pattern, message) {
  await banners().filter({ hasText: pattern }).first().waitFor();
  await page.waitForRequest(/\/v1\/status\/leader/);
  const texts = await banners().allInnerTexts();
  assert.equal(texts.length, 1, `${message}: ${texts.join(" | ")}`);
}

test("a server that is down has one banner in every view", async () => {
  const server = await start();

  await server.crash();

  for (const path of VIEWS) {
    await show(path);
    await assertOneBanner(/Failed to connect to the server\..*open the UI of another server/, path);
  }
  assert.deepEqual(await appearanceProblems(page, "banner-down"), []);
});

test("a failed save says what became of the change, and does not repeat the banner", async () => {
  const server = await start();
  await show("keys?key=app/a");
  await button("Edit").click();
  await page.getByLabel("Value", { exact: true }).fill("2");
  const outcome = page.locator(".editor").getByRole("alert");
  await page.route(/cas=/, (route) => server.crash().then(() => route.continue()));

  await button("Save").click();
  await outcome.getByText("check whether the change took effect").waitFor();
  await assertOneBanner(/Failed to connect/);

  await button("Save").click();
  await outcome.getByText("Try again when the server responds.").waitFor();
  assert.equal(await page.getByText("Failed to connect").count(), 1);
  assert.deepEqual(await appearanceProblems(page, "banner-save"), []);
});

test("a server that hangs has one banner, and no service stays green", async () => {
  const server = await start();
  await show("services?service=consul");
  await page.locator(".instance .good").first().waitFor();

  server.child.kill("SIGSTOP");

  await banners().getByText(/The server did not respond\..*open the UI of another server/).waitFor();
  await waitUntil(async () => (await page.locator(".good").count()) === 0);
  assert.equal(await banners().count(), 1);
  server.child.kill("SIGCONT");
  await page.locator(".instance .good").first().waitFor();
  await banners().waitFor({ state: "detached" });
});

test("an error of the server has one banner, which goes away with the view", async () => {
  await start();
  await page.route("**/v1/kv/**", (route) => route.fulfill({ status: 500, body: "out of luck" }));

  await show("keys?key=app/a");

  await assertOneBanner(/out of luck\..*lictor doctor/);
  await show("locks");
  await banners().waitFor({ state: "detached" });
});

test("a view that is read only once recovers with the server", async () => {
  await start();
  await page.route("**/v1/acl/policy/*", (route) => route.abort());
  await show(POLICY);
  await assertOneBanner(/Failed to connect/);

  await page.unroute("**/v1/acl/policy/*");

  await page.getByLabel("Rules").waitFor();
  await banners().waitFor({ state: "detached" });
});

test("a missing, an insufficient and a deleted token each have one banner", async () => {
  const server = await start("");
  const { AccessorID, SecretID } = JSON.parse(await server.request("PUT", "/v1/acl/token", "{}"));

  await show("keys?key=app/a");
  await assertOneBanner(/Log in with a token\. This page needs 'key:read' on "app\/a"\./);

  await logIn(SecretID);
  await show(POLICY);
  await assertOneBanner(/your token lacks 'acl:read'\. Use a token that has/);
  assert.deepEqual(await appearanceProblems(page, "banner-denied"), []);
  await button("Change token").click();
  await page.getByRole("dialog").getByLabel("ACL token").waitFor();
  await button("Cancel").click();

  await server.request("DELETE", `/v1/acl/token/${AccessorID}`);
  for (const path of VIEWS) {
    await show(path);
    await assertOneBanner(/ACL token not found\..*Enter another token/, path);
  }
  assert.deepEqual(await appearanceProblems(page, "banner-deleted-token"), []);
});

test("the Cluster view has one banner for a server that is down, and one for the loss of the leader", async () => {
  servers = await Server.startCluster(["alpha", "beta", "gamma"]);
  await page.goto(`${servers[0].base}/ui/cluster`);
  await page.getByText("All 3 servers are healthy. Failure tolerance: 1.").waitFor();

  await servers[1].crash();
  await page.getByRole("row", { name: "beta" }).getByText("failed").waitFor();
  await assertOneBanner(/Unhealthy server: beta\. Start .*lictor doctor.*Do not restart a healthy server/);

  await servers[2].crash();
  await page.getByRole("row", { name: "gamma" }).getByText("unreachable").waitFor();
  await assertOneBanner(/No cluster leader\..*beta, gamma\. Start .*lictor doctor/);
  assert.equal(await page.getByText("No cluster leader").count(), 1);
});
