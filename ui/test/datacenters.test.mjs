// Browser tests of the datacenter switch, and of ACL replication between datacenters.
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { accessibilityViolations } from "./accessibility.mjs";
import { freshPage, launch, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";

const SCREENSHOT_DIR = process.env.LICTOR_SHOTS;
const MANAGEMENT = "11111111-1111-4111-8111-111111111111";
const REPLICATION = "33333333-3333-4333-8333-333333333333";
let browser, servers, local, remote, page, errors, requests;

before(async () => {
  browser = await launch();
});

after(() => browser?.close());

beforeEach(async () => {
  servers = [];
  ({ page, errors, requests } = await freshPage(browser));
});

afterEach(async () => {
  await page.context().close();
  await Promise.all(servers.map((server) => server.stop()));
  assert.deepEqual(errors, []);
});

const waitForText = (text) => page.getByText(text).first().waitFor();
const link = (name) => page.getByRole("link", { name, exact: true });
const button = (name, scope = page) => scope.getByRole("button", { name, exact: true });
const datacenterSwitch = () => page.getByRole("combobox", { name: "Datacenter" });
const replicationDetails = () => page.getByRole("region", { name: "ACL replication" });

async function logIn(token) {
  await page.getByPlaceholder("ACL token").fill(token);
  await button("Log in").click();
}

/** Starts `dc1` and `dc2` with one server each. With `tokens`, each has ACLs and its own management token. */
async function federate(tokens = []) {
  const acl = (token) => (token ? [`-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "${token}" } }`] : []);
  servers.push(...([local] = await Server.startCluster(["near"], acl(tokens[0]), tokens[0])));
  servers.push(...([remote] = await Server.startCluster(["far"], ["-datacenter=dc2", local.wanJoinFlag, ...acl(tokens[1])], tokens[1])));
  await waitUntil(async () => (await local.request("GET", "/v1/status/leader?dc=dc2")).startsWith('"127.'));
  await local.put("app/color", "local blue");
  await remote.put("app/color", "remote red");
}

/** Starts `dc1` as the primary and `dc2` as its secondary, whose replication token does not exist yet. */
async function startSecondary() {
  const acl = (tokens) => `-hcl=acl { enabled = true default_policy = "deny" enable_token_replication = true tokens { ${tokens} } }`;
  const primary = '-hcl=primary_datacenter = "dc1"';
  servers.push(...([local] = await Server.startCluster(["near"], [primary, acl(`initial_management = "${MANAGEMENT}"`)], MANAGEMENT)));
  const flags = ["-datacenter=dc2", local.wanJoinFlag, primary, acl(`replication = "${REPLICATION}"`)];
  servers.push(...([remote] = await Server.startCluster(["far"], flags, MANAGEMENT)));
}

/** Creates the replication token, and waits for the first copy. */
async function allowReplication() {
  await createToken(local, { SecretID: REPLICATION });
  await waitUntil(async () => (await remote.put("app/color", "remote red")).trim() === "true");
}

async function createToken(server, fields) {
  return JSON.parse(await server.request("PUT", "/v1/acl/token", JSON.stringify({ Policies: [{ Name: "global-management" }], ...fields })));
}

/** Checks the page's accessibility and width on a desktop and on a phone. */
async function checkAppearance(name) {
  for (const [suffix, width] of [["-phone", 360], ["", 1280]]) {
    await page.setViewportSize({ width, height: 700 });
    assert.deepEqual(await accessibilityViolations(page), []);
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is wider than ${width} pixels`);
    if (!SCREENSHOT_DIR) continue;
    mkdirSync(SCREENSHOT_DIR, { recursive: true });
    await page.screenshot({ path: `${SCREENSHOT_DIR}/datacenter-${name}${suffix}.png` });
  }
}

test("a single datacenter has no switch, and an unknown one is an error with a way back", async () => {
  servers.push((local = await Server.start("near")));
  await local.put("only-here", "");

  await page.goto(`${local.base}/ui/keys?dc=nowhere`);
  await waitForText("Datacenter nowhere is unknown");
  assert.equal(await page.getByRole("alert").count(), 1);
  await checkAppearance("unknown");
  await link("Open the local datacenter").click();

  await link("only-here").waitFor();
  await page.waitForResponse(/catalog\/datacenters/);
  assert.equal(await datacenterSwitch().count(), 0);
});

test("links, a reload and the Back button keep the datacenter", async () => {
  await federate();
  await page.goto(`${local.base}/ui/keys?in=app/`);
  await waitForText("local blue");
  await checkAppearance("local");

  await datacenterSwitch().selectOption("dc2");
  await waitForText("remote red");
  await checkAppearance("keys");
  await link("Cluster").click();
  await page.getByRole("row").filter({ hasText: "far" }).waitFor();
  await page.reload();
  await page.getByRole("row").filter({ hasText: "far" }).waitFor();
  assert.equal(await page.getByText(/Reported by|Commit index|Memory usage of/).count(), 0);
  await checkAppearance("cluster");
  await page.goBack();
  await waitForText("remote red");
  await page.goBack();
  await waitForText("local blue");
  await waitUntil(async () => (await datacenterSwitch().inputValue()) === "");

  for (const path of ["/ui/dc2/kv/app/", "/?in=app/&dc=dc2", "/ui?in=app/&dc=dc2"]) {
    await page.goto(local.base + path);
    await waitForText("remote red");
  }
  await page.goto(`${local.base}/ui/keys?in=app/&dc=dc1`);
  await page.waitForURL((url) => !url.searchParams.has("dc"));
  await waitForText("local blue");
});

test("every request of every view goes to the chosen datacenter", async () => {
  await federate();
  await remote.request("PUT", "/v1/kv-retention/app/", '{"MaxAge":"1h"}');
  const { ID } = JSON.parse(await local.request("PUT", "/v1/session/create?dc=dc2", '{"Name":"visitor","TTL":"1h"}'));
  await remote.put("job", "", `?acquire=${ID}`);
  const localKeys = await local.request("GET", "/v1/kv/?recurse");

  await page.goto(`${local.base}/ui/keys?key=app/color&dc=dc2`);
  await button("Edit").click();
  await page.getByLabel("Value", { exact: true }).fill("remote green");
  await button("Save").click();
  await waitUntil(async () => String(await remote.value("app/color")) === "remote green");
  await remote.put("app/color", "remote yellow");
  await waitForText("remote yellow");
  await link("History").click();
  await waitUntil(() => requests.some((url) => url.includes("history=&")));
  await link("Locks").click();
  await link("visitor").click();
  await page.locator(".side-pane").getByText("near.dc1").waitFor();
  assert.equal(await page.getByRole("link", { name: "near.dc1" }).count(), 0, "a nodeless session has no node to link to");
  await waitUntil(() => requests.some((url) => url.includes("/v1/locks/times")));
  await checkAppearance("session");
  await page.locator(".side-pane").getByRole("button", { name: /Invalidate/ }).click();
  await page.getByRole("dialog").getByRole("button", { name: /Invalidate/ }).click();
  await waitUntil(async () => (await remote.request("GET", "/v1/session/list")).trim() === "[]");
  await link("Services").click();
  await link("Nodes").click();
  await link("far").waitFor();
  await link("Cluster").click();
  await waitForText("The only server is healthy.");
  await link("ACLs").click();
  await waitForText("ACLs are disabled");

  const calls = requests.map((url) => new URL(url)).filter(({ pathname }) => pathname.startsWith("/v1/"));
  const localPaths = calls.filter(({ searchParams }) => searchParams.get("dc") !== "dc2").map(({ pathname }) => pathname);
  assert.deepEqual([...new Set(localPaths)], ["/v1/catalog/datacenters"]);
  assert.ok(calls.some(({ pathname }) => pathname === "/v1/txn"));
  assert.equal(await local.request("GET", "/v1/kv/?recurse"), localKeys);
});

test("an unreachable datacenter is one error, and the page returns with its unsaved edit", async () => {
  await federate();
  await page.goto(`${local.base}/ui/keys?key=app/color&dc=dc2`);
  await button("Edit").click();
  await page.getByLabel("Value", { exact: true }).fill("unsaved");

  await remote.crash();
  await waitForText("Datacenter dc2 is unreachable");
  await page.locator(".connection.bad").waitFor();
  assert.equal(await page.getByRole("alert").count(), 1);
  await checkAppearance("unreachable");
  await Server.restart(servers);
  await waitUntil(async () => (await page.getByLabel("Value", { exact: true }).inputValue()) === "unsaved");
  await button("Save").click();
  await waitUntil(async () => String(await remote.value("app/color")) === "unsaved");

  await button("Edit").click();
  await page.getByLabel("Value", { exact: true }).fill("lost");
  await page.route(/cas=/, (route) => remote.crash().then(() => route.continue()));
  await button("Save").click();
  await waitForText("Your last change was not confirmed.");
  page.on("dialog", (dialog) => dialog.accept());
  for (const view of ["keys?in=app/&", "locks?", "services?", "cluster?", "access?", "keys?in=app/&"]) {
    await page.goto(`${local.base}/ui/${view}dc=dc2`);
    await waitForText("Datacenter dc2 is unreachable");
    assert.equal(await page.getByRole("alert").count(), 1, view);
  }
  await datacenterSwitch().selectOption("");
  await waitForText("local blue");
});

test("datacenters with separate ACLs each get only their own token", async () => {
  const tokens = ["11111111-1111-4111-8111-111111111111", "22222222-2222-4222-8222-222222222222"];
  await federate(tokens);
  const sent = new Set();
  page.on("request", (request) => {
    const token = request.headers()["x-consul-token"];
    if (token) sent.add(`${new URL(request.url()).searchParams.get("dc")} ${token}`);
  });
  await page.goto(`${local.base}/ui/keys?in=app/`);
  await logIn(tokens[0]);
  await waitForText("local blue");

  await datacenterSwitch().selectOption("dc2");
  await waitForText("Log in with a token that is valid in datacenter dc2.");
  await logIn(tokens[1]);
  await waitForText("remote red");
  await checkAppearance("logged-in");
  await datacenterSwitch().selectOption("");

  await waitForText("local blue");
  assert.deepEqual([...sent], [`null ${tokens[0]}`, `dc2 ${tokens[1]}`]);
});

test("a secondary says why it denies requests before its first copy, and then continues", async () => {
  await startSecondary();
  await page.goto(`${remote.base}/ui/keys?in=app/`);
  await waitForText("This datacenter has not replicated the ACLs of dc1 yet");
  await replicationDetails().getByText(/failed to replicate from the primary datacenter dc1: .*ACL not found/).waitFor();
  await replicationDetails().getByText(/^at least \d+ s$/).waitFor();
  assert.equal(await page.getByRole("alert").count(), 1);
  await checkAppearance("first-copy");

  await page.locator(".connection").click();
  await page.getByRole("dialog").getByLabel("ACL token").fill(MANAGEMENT);
  await button("Connect").click();
  await button("Log out").waitFor();
  await waitForText("This datacenter has not replicated the ACLs of dc1 yet");
  await allowReplication();

  await waitForText("remote red");
  await link("Cluster").click();
  await replicationDetails().getByText("(resolved)").waitFor();
  assert.equal(await page.getByRole("alert").count(), 0);
});

test("every view of a secondary shows the lag and the error while replication fails", async () => {
  await startSecondary();
  await allowReplication();
  await page.goto(`${remote.base}/ui/access`);
  await waitForText("Permissions of anonymous requests");
  await page.getByText("lictor acl bootstrap").waitFor({ state: "detached" });
  await logIn(MANAGEMENT);
  await button("Log out").waitFor();
  await link("Cluster").click();
  await replicationDetails().getByText("working").waitFor();
  assert.match(await replicationDetails().innerText(), /Primary\s+dc1\s+Lag\s+\d+ s/);
  await checkAppearance("replication-working");

  await local.crash();
  const banner = page.getByRole("alert").filter({ hasText: "ACL replication from dc1 has stopped" });
  await banner.getByText(/lag: ([5-9]|\d\d) s/).waitFor();
  assert.match(await banner.innerText(), /revoked there keep working\.\s+Last error: failed to replicate from the primary datacenter dc1/);
  await replicationDetails().getByText("failing").waitFor();
  await checkAppearance("replication-stopped");
  await link("Key/Value").click();
  await link("app/").waitFor();
  assert.equal(await banner.count(), 1);

  await Server.restart(servers);
  await banner.waitFor({ state: "detached" });
});

test("a conflict of tokens is not reported as a stop of replication", async () => {
  await startSecondary();
  await allowReplication();
  const { SecretID } = await createToken(remote, { Local: true });
  await createToken(local, { SecretID });

  await page.goto(`${local.base}/ui/keys?dc=dc2`);

  await waitForText("ACL replication from dc1 is incomplete");
  await waitForText("delete one of them");
  await checkAppearance("replication-conflict");
});

test("an ACL write that cannot reach the primary is not an outage of the secondary", async () => {
  await startSecondary();
  await allowReplication();
  await page.goto(`${local.base}/ui/access?kind=policy&new=1&dc=dc2`);
  await logIn(MANAGEMENT);
  await button("Save").waitFor();
  await page.getByLabel("Name", { exact: true }).fill("unsaved");
  // The real error needs a third datacenter to serve the page.
  await page.route(/acl\/policy\?/, (route) => route.fulfill({ status: 500, body: "Remote DC has no server currently reachable" }));

  await button("Save").click();

  await page.locator(".side-pane").getByText("Remote DC has no server currently reachable").waitFor();
  assert.equal(await page.getByLabel("Name", { exact: true }).inputValue(), "unsaved");
});
