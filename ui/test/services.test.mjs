// Browser tests of the Services view with a large catalog.
import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { appearanceProblems } from "./accessibility.mjs";
import { freshPage, launch, PHONE, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";

const HEALTHY_SERVICES = 200;
let browser, server, page, errors;

const register = (Node, fields) =>
  server.request("PUT", "/v1/catalog/register", JSON.stringify({ Node, Address: "10.0.0.9", ...fields }));

/** Registers an instance with one check for each status. */
function registerInstance(node, Service, ID, statuses) {
  const Checks = statuses.map((Status, i) =>
    ({ CheckID: `${ID}-${i}`, Name: `Check ${i}`, ServiceID: ID, Status, Output: `output ${ID}-${i}` }));
  return register(node, { Service: { ID, Service }, Checks });
}

before(async () => {
  browser = await launch();
  server = await Server.start("alpha");
  for (let i = 0; i < HEALTHY_SERVICES; i++) await registerInstance("host", `app-${i}`, `app-${i}`, ["passing"]);
  const passing = Array(8).fill("passing");
  for (const [i, status] of ["passing", "warning", "critical"].entries())
    await registerInstance("host", "web", `web-${i}`, [...passing, status]);
  await registerInstance("host", "queue", "queue", ["warning"]);
  // This service sorts last, and only the check of its node shows that it is down.
  await register("zombie", { Service: { Service: "zebra" }, Check: { CheckID: "alive", Name: "Alive", Status: "critical" } });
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

const open = (query) => page.goto(`${server.base}/ui/services?${new URLSearchParams(query)}`);
const row = (name) => page.getByRole("row").filter({ has: page.getByRole("link", { name, exact: true }) });
const choice = (of, name) => page.getByRole("navigation", { name: `Health of ${of}` }).getByRole("link", { name });
const names = () => page.locator(".row-group .col-name").allTextContents();
const waitForFirstRows = (...expected) =>
  waitUntil(async () => String((await names()).slice(0, expected.length)) === String(expected));
const instances = async () => (await page.locator(".instance h2").allTextContents()).map((text) => text.split(" ")[0]);

test("unhealthy services and nodes come first, and the order follows their checks", async () => {
  await open({});
  await waitForFirstRows("web", "zebra", "queue", "app-0");

  await registerInstance("host", "app-99", "app-99", ["critical"]);
  await waitForFirstRows("app-99", "web");
  await registerInstance("host", "app-99", "app-99", ["passing"]);
  await waitForFirstRows("web");

  await page.getByRole("link", { name: "Nodes" }).click();
  await waitForFirstRows("host", "zombie", "alpha");
});

test("a failing check is shown before the instances have been counted", async () => {
  await page.route("**/v1/catalog/service/*", () => {});

  await open({});

  await row("web").getByText("1 of 3 critical").waitFor();
  await page.getByText("counting instances…").waitFor();
  assert.equal(await page.getByText("all passing").count(), 0);
});

test("the list counts instances, and follows a registration that changes no check", async () => {
  await open({});
  await page.getByText(`${HEALTHY_SERVICES + 4} services, ${HEALTHY_SERVICES + 6} instances`).waitFor();
  assert.deepEqual(await row("web").getByRole("cell").allTextContents(), ["web", "3", "1 of 3 critical1 warning", ""]);

  // The row of this service is not rendered.
  await registerInstance("zombie", "app-98", "stray", []);
  await row("app-98").getByText("1 of 2 critical").waitFor();

  await server.request("PUT", "/v1/catalog/deregister", JSON.stringify({ Node: "zombie", ServiceID: "stray" }));
  await waitForFirstRows("web");
});

for (const [device, options] of [["desktop", {}], ["phone", PHONE]]) {
  test(`the health filters of services and of instances are kept in the URL: ${device}`, async () => {
    ({ page, errors } = await freshPage(browser, options));
    await open({});
    await choice("services", "Critical 2").click();
    await waitUntil(async () => String(await names()) === "web,zebra");
    assert.deepEqual(await appearanceProblems(page, `services-critical-${device}`), []);

    await page.getByRole("link", { name: "web", exact: true }).click();
    await choice("instances", "All 3").waitFor();
    assert.deepEqual(await instances(), ["web-2", "web-1", "web-0"]);
    await choice("instances", "Warning 1").click();
    await page.reload();
    await waitUntil(async () => String(await instances()) === "web-1");

    await page.getByRole("link", { name: device === "phone" ? "Back to list" : "Close" }).click();
    await waitUntil(async () => String(await names()) === "web,zebra");
  });

  test(`passing checks take one line until they are opened, and failing ones show their output: ${device}`, async () => {
    ({ page, errors } = await freshPage(browser, options));
    const height = async (locator) => (await locator.boundingBox()).height;
    const ONE_LINE_PX = 32;
    await open({ service: "web" });
    await page.getByText("output web-2-8").waitFor();
    const instance = page.locator(".instance", { hasText: "web-2" });
    assert.equal(await instance.getByText("output web-2-0").isVisible(), false);
    const passing = instance.locator("details", { hasText: "8 passing" });
    assert.ok((await height(passing)) <= ONE_LINE_PX);

    await passing.getByText("8 passing").click();
    await passing.getByText("Check 0", { exact: true }).click();
    await instance.getByText("output web-2-0").waitFor();
    assert.deepEqual(await appearanceProblems(page, `instances-${device}`), []);

    await open({ node: "host" });
    const checks = page.locator(".checks > li");
    await checks.first().getByText("output web-2-8").waitFor();
    assert.ok((await height(checks.last())) <= ONE_LINE_PX);
  });
}
