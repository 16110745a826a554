// Browser tests against a server with ACLs enabled.
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { after, before, beforeEach, test } from "node:test";
import { accessibilityViolations, appearanceProblems } from "./accessibility.mjs";
import { freshPage, launch, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";

const SCREENSHOT_DIR = process.env.LICTOR_SHOTS;
const MANAGEMENT_TOKEN = "c0ffee00-1111-4222-8333-444444444444";
const ACL = `-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "${MANAGEMENT_TOKEN}" } }`;

let browser, server, page, errors;

before(async () => {
  browser = await launch();
  server = await Server.start("acl-server", [ACL], MANAGEMENT_TOKEN);
});

after(async () => {
  await browser?.close();
  await server?.stop();
});

beforeEach(async () => {
  for (const context of browser.contexts()) await context.close();
  ({ page, errors } = await freshPage(browser));
});

const viewUrl = (view, query = {}) => `${server.base}/ui/${view}?${new URLSearchParams(query)}`;
const field = (name) => page.getByLabel(name, { exact: true });
const button = (name) => page.getByRole("button", { name, exact: true });
const link = (name) => page.getByRole("link", { name, exact: true });
const waitForText = (text) => page.getByText(text).first().waitFor();

async function logIn(secret) {
  await page.getByPlaceholder("ACL token").fill(secret);
  await button("Log in").click();
}

/** Creates a policy with these rules and a token linked to it. Returns the token's SecretID. */
async function createToken(name, rules) {
  await server.request("PUT", "/v1/acl/policy", JSON.stringify({ Name: name, Rules: rules }));
  const created = await server.request("PUT", "/v1/acl/token", JSON.stringify({ Description: `for ${name}`, Policies: [{ Name: name }] }));
  return JSON.parse(created).SecretID;
}

test("the UI prompts for a token and stores it for the current tab only", async () => {
  await server.put("login/a", "1");
  await page.goto(viewUrl("keys", { in: "login/" }));
  await waitForText("ACLs are enabled. Log in with a token.");
  await logIn("11111111-2222-4333-8444-555555555555");
  await waitForText("ACL token not found.");
  await logIn(MANAGEMENT_TOKEN);
  await link("a").waitFor();
  await page.getByPlaceholder("ACL token").waitFor({ state: "detached" });

  await page.reload();
  await link("a").waitFor();
  assert.equal(await page.evaluate("JSON.stringify(localStorage).includes('c0ffee00')"), false);
  const other = await page.context().newPage();
  await other.goto(viewUrl("keys"));
  await other.getByText("ACLs are enabled. Log in with a token.").waitFor();
});

test("the login bar rejects a token that the server does not know", async () => {
  await page.goto(viewUrl("keys"));

  await logIn("11111111-2222-4333-8444-555555555555");

  await waitForText("ACL token not found.");
  assert.equal(await button("Log out").count(), 0);
  assert.doesNotMatch(await page.evaluate("JSON.stringify(sessionStorage)"), /11111111/);
  assert.doesNotMatch(await page.locator("body").innerText(), /New key|may have expired/);
  await page.getByRole("alert").getByText("Check that you entered its SecretID correctly.").waitFor();
  assert.deepEqual(await appearanceProblems(page, "login-rejected"), []);
});

test("the login bar accepts a token that cannot be checked", async () => {
  await page.goto(viewUrl("keys"));
  await page.getByPlaceholder("ACL token").waitFor();
  await page.route("**/v1/acl/token/self", (route) => route.fulfill({ status: 500, body: "No cluster leader" }));

  await logIn(MANAGEMENT_TOKEN);

  await button("Log out").waitFor();
});

test("the Cluster view names the permission that server health requires", async () => {
  await page.goto(viewUrl("cluster"));

  await logIn(await createToken("agent-reader", 'agent_prefix "" { policy = "read" }'));

  await waitForText("server health is unavailable");
  assert.equal(await page.getByText("Server health requires a token with operator:read.").count(), 1);
});

test("the UI prompts again when its token is deleted", async () => {
  const secret = await createToken("revoked", 'key_prefix "revoked/" { policy = "write" }');
  await server.put("revoked/a", "1");
  await page.goto(viewUrl("keys", { in: "revoked/" }));
  await logIn(secret);
  await link("a").waitFor();
  const { AccessorID } = JSON.parse(await server.request("GET", "/v1/acl/tokens")).find((token) => token.SecretID === secret);
  await server.request("DELETE", `/v1/acl/token/${AccessorID}`);
  await server.put("revoked/a", "2");
  await waitForText("ACL token not found.");
});

test("forbidden actions are hidden and the permission check shows the deciding rule", async () => {
  const secret = await createToken("some", 'key_prefix "some/" { policy = "read" } key "some/own" { policy = "write" }');
  for (const key of ["some/own", "some/others"]) await server.put(key, "1");
  await page.goto(viewUrl("keys", { key: "some/own" }));
  await logIn(secret);
  await button("Edit").waitFor();
  await link("Cluster").waitFor({ state: "detached" });
  await link("others").click();
  await page.getByRole("heading", { name: "some/others" }).waitFor();
  await waitUntil(async () => (await button("Edit").count()) === 0);
  assert.equal(await link("New key").count(), 0);

  await link("ACLs").click();
  await waitForText('key "some/own" { policy = "write" }');
  await waitForText("The default policy denies all other operations.");
  assert.equal(await link("Policies").count(), 0);
  const check = page.getByRole("region", { name: "Permission check" });
  for (const [key, allowed, rule] of [["some/own", "allowed", 'key "some/own"'], ["some/others", "denied", 'key_prefix "some/"'], ["x", "denied", "default policy"]]) {
    await field("Name").fill(key);
    await button("Check").click();
    await check.getByRole("status").filter({ hasText: `write key ${key}` }).filter({ hasText: allowed }).filter({ hasText: rule }).waitFor();
  }
});

test("policies, roles and tokens can be created, edited and deleted", async () => {
  const create = async (kind, fields) => {
    await page.goto(viewUrl("access", { kind }));
    await link(`New ${kind}`).click();
    for (const [name, text] of Object.entries(fields)) await field(name).fill(text);
    await button("Save").click();
    await button("Delete").waitFor();
  };
  const canWrite = async (secret) => (await fetch(`${server.base}/v1/kv/app/a`, { method: "PUT", body: "1", headers: { "X-Consul-Token": secret } })).ok;
  await page.goto(viewUrl("access"));
  await logIn(MANAGEMENT_TOKEN);
  await link("Policies").waitFor();
  await create("policy", { Name: "app", Description: "<b>bold</b>", Rules: 'key_prefix "app/" { policy = "read" }' });
  await page.getByRole("table").getByText("<b>bold</b>").waitFor();
  await create("role", { Name: "developers", Policies: "app", "Service identities": "web api:dc1,dc2" });
  await create("token", { Description: "developer token", Roles: "developers" });
  await button("Show").click();
  const created = JSON.parse(await server.request("GET", "/v1/acl/tokens")).find((token) => token.Description === "developer token");
  await waitForText(created.SecretID);
  assert.equal(await canWrite(created.SecretID), false);
  const role = JSON.parse(await server.request("GET", "/v1/acl/role/name/developers"));
  assert.deepEqual(role.ServiceIdentities, [{ ServiceName: "web" }, { ServiceName: "api", Datacenters: ["dc1", "dc2"] }]);

  await link("View effective permissions").click();
  await page.getByRole("list", { name: "Rules" }).getByRole("link", { name: 'policy "app" of role "developers"' }).click();
  await field("Rules").fill('key_prefix "app/" { policy = "nonsense" }');
  await button("Save").click();
  await waitForText("Invalid key_prefix policy");
  await field("Rules").fill('key_prefix "app/" { policy = "write" }');
  await button("Save").click();
  await waitUntil(() => canWrite(created.SecretID));

  await page.goto(viewUrl("access", { kind: "token", id: created.AccessorID }));
  await button("Delete").click();
  await page.getByRole("dialog").waitFor();
  assert.deepEqual(await appearanceProblems(page, "dialog-delete-token"), []);
  await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
  await waitUntil(async () => !(await canWrite(created.SecretID)));
  await link("developer token").waitFor({ state: "detached" });
  assert.deepEqual(errors, []);
});

test("every empty list says when ACLs may be the reason", async () => {
  await server.request("PUT", "/v1/kv-retention/hidden/", '{"MaxAge":"1h"}');
  await server.put("hidden/lock", "", `?acquire=${await server.session({})}`);
  await server.put("hidden/gone", "");
  await server.request("DELETE", "/v1/kv/hidden/gone");
  await server.request("PUT", `/v1/session/destroy/${await server.session({})}`);
  await server.request("POST", "/mod/v2/lock/hidden?ttl=600");
  const lists = [
    ["keys", { in: "hidden/" }],
    ["locks", {}], ["locks", { kind: "fair" }], ["locks", { kind: "sessions" }], ["locks", { kind: "ended" }],
    ["services", {}], ["services", { kind: "nodes" }], ["services", { service: "consul" }], ["services", { node: "acl-server" }],
  ];
  const expectInAllLists = async (text) => {
    for (const [view, query] of lists) {
      await page.goto(viewUrl(view, query));
      await page.locator(query.service || query.node ? ".side-pane" : ".list").getByText(text).waitFor();
    }
  };

  await expectInAllLists("ACLs may be hiding entries, because you are not logged in.");
  await page.goto(viewUrl("keys", { in: "hidden/", deleted: "1" }));
  await waitForText("ACLs may be hiding a rule");
  await logIn(await createToken("partial", 'key_prefix "hidden/" { policy = "read" } key "hidden/lock" { policy = "deny" } key "hidden/gone" { policy = "deny" }'));
  await waitForText("ACLs are hiding entries that your token may not read.");
  await expectInAllLists("ACLs are hiding entries that your token may not read.");

  await page.goto(viewUrl("keys", { in: "hidden/nothing/" }));
  await waitForText("A prefix exists only while at least one key starts with it.");
  assert.equal(await page.getByText("hiding entries").count(), 0);
});

test("logging out removes the token, the data that was read with it, and unsaved edits", async () => {
  await server.put("logout/key", "classified");
  await page.goto(viewUrl("keys", { key: "logout/key" }));
  await logIn(MANAGEMENT_TOKEN);
  await button("Edit").click();
  await field("Value").fill("classified draft");
  assert.deepEqual(await appearanceProblems(page, "logged-in"), []);

  await button("Log out").click();
  await waitForText("Your unsaved changes to 1 key will be discarded.");
  assert.deepEqual(await appearanceProblems(page, "dialog-log-out"), []);
  await button("Discard and log out").click();

  await waitForText("ACLs are enabled. Log in with a token.");
  assert.doesNotMatch(await page.content(), /classified/);
  assert.doesNotMatch(await page.evaluate("JSON.stringify([localStorage, sessionStorage])"), /c0ffee00/);
  assert.equal(await button("Log out").count(), 0);
  await logIn(MANAGEMENT_TOKEN);
  await button("Edit").click();
  assert.equal(await field("Value").inputValue(), "classified");

  await button("Log out").click();
  await waitForText("ACLs are enabled. Log in with a token.");
  await page.reload();
  await waitForText("ACLs are enabled. Log in with a token.");
  assert.deepEqual(errors, []);
});

test("a page that the browser restores from memory after a logout does not keep the token", async () => {
  await page.goto(viewUrl("keys"));
  await logIn(MANAGEMENT_TOKEN);
  await button("Log out").waitFor();

  // Chromium has no back-forward cache under Playwright, so simulate the logout on a later page and the return.
  await page.evaluate('sessionStorage.setItem("lictor", "{}"); void setTimeout(() => dispatchEvent(new PageTransitionEvent("pageshow", { persisted: true })))');

  await waitForText("ACLs are enabled. Log in with a token.");
  assert.equal(await button("Log out").count(), 0);
});

const VIEWS = {
  login: ["keys", {}, ""],
  permissions: ["access", {}],
  policies: ["access", { kind: "policy", id: "00000000-0000-0000-0000-000000000001" }],
  roles: ["access", { kind: "role", new: "1" }],
  tokens: ["access", { kind: "token", id: "00000000-0000-0000-0000-000000000002" }],
};

test("every ACL view passes the accessibility checks in light, dark and narrow modes", async () => {
  await createToken("shop", 'key_prefix "shop/" { policy = "write" }\nservice "shop" { policy = "write" }');
  if (SCREENSHOT_DIR) mkdirSync(SCREENSHOT_DIR, { recursive: true });
  const problems = [];
  for (const [mode, options] of Object.entries({
    light: { colorScheme: "light" },
    dark: { colorScheme: "dark" },
    narrow: { colorScheme: "light", viewport: { width: 390, height: 800 } },
  })) {
    for (const [name, [view, query, secret = MANAGEMENT_TOKEN]] of Object.entries(VIEWS)) {
      ({ page } = await freshPage(browser, options));
      await page.goto(viewUrl(view, query));
      await page.getByPlaceholder("ACL token").waitFor();
      if (secret) {
        await logIn(secret);
        await page.locator(".login").waitFor({ state: "detached" });
        await page.locator(":is(.rules li, .editor):visible").first().waitFor();
      }
      if (SCREENSHOT_DIR) await page.screenshot({ path: `${SCREENSHOT_DIR}/${name}-${mode}.png` });
      problems.push(...(await accessibilityViolations(page)).map((violation) => `${name}, ${mode}: ${violation}`));
      if (await page.evaluate("document.documentElement.scrollWidth > innerWidth")) problems.push(`${name}, ${mode}: page overflows horizontally`);
      // An open page keeps polling and rendering.
      await page.context().close();
    }
  }
  assert.deepEqual(problems, []);
});
