// Browser tests of the views while the cluster has no leader. ACLs are enabled, because they make more requests wait for one.
import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { appearanceProblems } from "./accessibility.mjs";
import { freshPage, launch, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";

const MANAGEMENT_TOKEN = "c0ffee00-1111-4222-8333-444444444444";
const ACL = `-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "${MANAGEMENT_TOKEN}" } }`;

let browser, servers, server, others, endedSession, page, errors, requests;

before(async () => {
  browser = await launch();
  servers = await Server.startCluster(["alpha", "beta", "gamma"], [ACL], MANAGEMENT_TOKEN);
  [server, ...others] = servers;
  await server.request("PUT", "/v1/kv-retention/app/", '{"MaxAge":"1h"}');
  for (const value of ["old value", "new value"]) await server.put("app/config", value);
  for (const key of ["app/deep/down/needle", "app/gone"]) await server.put(key, "1");
  await server.request("DELETE", "/v1/kv/app/gone");
  // The checks of a server's node could fail during an election and end its sessions.
  await server.put("app/lock", "", `?acquire=${await server.session({ Name: "holder", TTL: "3600s", NodeChecks: [] })}`);
  endedSession = await server.session({ Name: "finished", NodeChecks: [] });
  await server.request("PUT", `/v1/session/destroy/${endedSession}`);
  await server.request("POST", "/mod/v2/lock/deploys?ttl=3600&value=deployer");
});

after(async () => {
  await browser?.close();
  await Promise.all(servers?.map((server) => server.stop()) ?? []);
});

beforeEach(async () => {
  await restoreQuorum();
  ({ page, errors, requests } = await freshPage(browser));
});

afterEach(async () => {
  await page.context().close();
  assert.deepEqual(errors, []);
});

const main = () => page.getByRole("main");
const button = (name) => page.getByRole("button", { name, exact: true });
const banner = () => page.getByRole("alert").filter({ hasText: "No cluster leader. The data shown may be stale" });
const waitForText = (text) => main().getByText(text).first().waitFor();
const open = (path) => page.goto(`${server.base}/ui/${path}`);

async function logIn(path) {
  await open(path);
  await page.getByPlaceholder("ACL token").fill(MANAGEMENT_TOKEN);
  await button("Log in").click();
  await page.locator(".login").waitFor({ state: "detached" });
}

async function loseQuorum() {
  // The remaining server must have applied all writes, because it serves the stale reads.
  await server.request("GET", "/v1/kv/app/config?consistent");
  await Promise.all(others.map((other) => other.crash()));
  await waitUntil(async () => JSON.parse(await server.request("GET", "/v1/status/leader")) === "");
}

const restoreQuorum = () => Server.restart(others);

test("every view that is opened without a leader shows stale data under a banner", async () => {
  await loseQuorum();
  // A request that waits for a leader ends with 500, so the absence of that status shows that no view has waited.
  const failures = [];
  page.on("response", (response) => response.status() >= 500 && failures.push(response.url()));
  await logIn("keys");

  for (const [path, text] of [
    ["keys?in=app/", "new value"],
    ["keys?key=app/config", "CreateIndex"],
    ["keys?key=app/config&history=1", "old value"],
    ["keys?in=app/&deleted=1", "gone"],
    ["locks", "app/lock"],
    ["locks?key=app/lock", "holder on alpha"],
    ["locks?kind=fair", "deployer"],
    ["locks?kind=sessions", "holder"],
    [`locks?kind=ended&session=${endedSession}`, "a client destroyed the session"],
    ["services?service=consul", "Serf Health Status"],
    ["services?node=alpha", "Serf Health Status"],
    ["access", "The default policy denies"],
    ["access?kind=policy", "global-management"],
    ["access?kind=role", "No roles"],
    ["access?kind=token&id=00000000-0000-0000-0000-000000000002", "AccessorID"],
  ]) {
    await open(path);
    await banner().waitFor();
    await waitForText(text);
    assert.equal(await page.getByRole("alert").count(), 1, path);
  }
  await open("keys?in=app/");
  await page.getByRole("searchbox").fill("needle");
  await waitForText("deep/down/needle");
  assert.deepEqual(failures, []);
  assert.deepEqual(await appearanceProblems(page, "leaderless-keys"), []);
});

test("an open view switches to stale reads, keeps an edit that cannot be saved, and recovers with the leader", async () => {
  await server.put("app/edited", "before");
  await logIn("keys?key=app/edited");
  await button("Edit").click();
  await page.getByLabel("Value", { exact: true }).fill("mine");
  const staleWatch = page.waitForRequest(/\/v1\/kv\/app%2F\?keys.*&stale/);

  await loseQuorum();

  await banner().waitFor();
  await staleWatch;
  await button("Save").click();
  await waitForText("The request had no effect, because the cluster has no leader.");
  assert.equal(await page.getByLabel("Value", { exact: true }).inputValue(), "mine");
  await page.getByRole("table").getByText("new value").waitFor();
  await waitUntil(async () => (await main().getByRole("alert").count()) === 1);
  assert.deepEqual(await appearanceProblems(page, "leaderless-editor"), []);
  requests.length = 0;

  await restoreQuorum();

  await banner().waitFor({ state: "detached" });
  await waitUntil(() => requests.some((url) => /\/v1\/kv\/app%2F\?keys/.test(url) && !url.includes("stale")));
  await button("Save").click();
  await button("Edit").waitFor();
  assert.equal(String(await server.value("app/edited")), "mine");
});

test("the connection settings accept a token without a leader", async () => {
  await loseQuorum();
  await open("keys?in=app/");
  const check = page.waitForResponse((response) => response.url().includes("/v1/acl/token/self") && "x-consul-token" in response.request().headers());

  await page.getByRole("button", { name: "Connection" }).click();
  await page.getByRole("dialog").getByLabel("ACL token").fill(MANAGEMENT_TOKEN);
  await button("Connect").click();

  assert.equal((await check).status(), 200);
  await waitForText("new value");
});

test("without a leader, the login bar accepts a token that the server may not have received yet", async () => {
  await loseQuorum();
  await open("keys");
  await banner().waitFor();

  await page.getByPlaceholder("ACL token").fill("11111111-2222-4333-8444-555555555555");
  await button("Log in").click();

  await button("Log out").waitFor();
});

test("the Cluster view names the servers that are down, with a leader and without one", async () => {
  const status = (name) => page.getByRole("row", { name }).locator(".chip");
  await logIn("cluster");
  await waitForText("All 3 servers are healthy.");

  await others[0].crash();

  await waitForText("2 of 3 servers are healthy.");
  await page.getByText("Unhealthy server: beta.").waitFor();
  await banner().waitFor({ state: "detached" });
  assert.deepEqual(await appearanceProblems(page, "cluster-one-down"), []);

  await loseQuorum();

  await waitForText("1 of 3 servers can be reached.");
  await banner().getByText("beta, gamma").waitFor();
  assert.deepEqual(await Promise.all(servers.map(({ name }) => status(name).textContent())), ["reachable", "unreachable", "unreachable"]);
  assert.deepEqual(await appearanceProblems(page, "cluster-leaderless"), []);

  await restoreQuorum();

  await waitForText("All 3 servers are healthy.");
  assert.equal(await page.getByText("Down or unreachable").count(), 0);
});
