// Browser tests of what the UI shows while servers are down.
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { accessibilityViolations } from "./accessibility.mjs";
import { freshPage, launch, waitUntil } from "./browser.mjs";
import { Server } from "./server.mjs";

const SCREENSHOT_DIR = process.env.LICTOR_SHOTS;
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
});

const waitForText = (text) => page.getByText(text).first().waitFor();
const row = (server) => page.getByRole("row").filter({ hasText: server.name });
const waitForIndicator = (tone) => page.locator(`.connection.${tone}`).waitFor();
const indicatorColor = () => page.locator(".connection .dot").evaluate((dot) => getComputedStyle(dot).backgroundColor);
const waitUntilNothingIsGreen = () => waitUntil(async () => (await page.locator(".good").count()) === 0);

test("the Cluster view and the indicator show which of three servers is down, and then the loss of the quorum", async () => {
  servers = await Server.startCluster(["alpha", "beta", "gamma"]);
  const [shown, killed, third] = servers;
  await page.goto(`${shown.base}/ui/cluster`);
  await waitForText("All 3 servers are healthy.");
  await waitForIndicator("good");
  const green = await indicatorColor();

  await killed.crash();

  await waitForText("2 of 3 servers are healthy. Failure tolerance: 0.");
  await row(killed).locator(".chip.bad").waitFor();
  for (const server of [shown, third]) await row(server).getByText("healthy", { exact: true }).waitFor();
  await waitForText("Unhealthy server: beta.");
  await waitForIndicator("warn");
  assert.notEqual(await indicatorColor(), green);
  assert.deepEqual(await accessibilityViolations(page), []);
  if (SCREENSHOT_DIR) {
    mkdirSync(SCREENSHOT_DIR, { recursive: true });
    await page.screenshot({ path: `${SCREENSHOT_DIR}/cluster-server-down.png` });
  }

  await third.crash();

  await waitForText("No cluster leader. Writes are unavailable");
  await waitForIndicator("bad");
  await waitUntilNothingIsGreen();
  assert.deepEqual(errors, []);
});

test("nothing stays green after the server that the UI uses is killed", async () => {
  servers = [await Server.start("alpha")];
  const services = await page.context().newPage();
  await services.goto(`${servers[0].base}/ui/services?service=consul`);
  await services.locator(".col-health .chip.good").waitFor();
  await services.locator(".instance .chip.good").first().waitFor();
  await page.goto(`${servers[0].base}/ui/cluster`);
  await waitForText("The only server is healthy.");

  await servers[0].crash();

  await waitUntilNothingIsGreen();
  await waitForText("Failed to connect");
  assert.equal(await page.getByText("is healthy").count(), 0);
  await waitUntil(async () => (await services.locator(".good").count()) === 0);
});

test("nothing is green while the server hangs, and the view recovers with the server", async () => {
  servers = [await Server.start("alpha")];
  await page.goto(`${servers[0].base}/ui/cluster`);
  await waitForText("The only server is healthy.");

  servers[0].child.kill("SIGSTOP");
  await waitUntilNothingIsGreen();
  await waitForText("The server did not respond.");

  servers[0].child.kill("SIGCONT");
  await waitForText("The only server is healthy.");
  await waitForIndicator("good");
});

test("a 429 from a rate limit is an error, and not a list of servers", async () => {
  servers = [await Server.start("alpha")];
  await page.route("**/v1/operator/autopilot/health", (route) => route.fulfill({ status: 429, body: "rate limit exceeded" }));

  await page.goto(`${servers[0].base}/ui/cluster`);

  await waitForText("Request failed: rate limit exceeded");
  await waitForText("server health is unavailable");
  await waitForIndicator("bad");
});

test("a request that the agent's settings reject names the setting", async () => {
  for (const [hcl, setting] of [
    ['http_config { block_endpoints = ["/v1/kv/"] }', "http_config.block_endpoints"],
    ["limits { rpc_rate = 0.001 rpc_max_burst = 20 }", "limits.rpc_rate"],
  ]) {
    const server = await Server.start("alpha", [`-hcl=${hcl}`]);
    servers.push(server);
    await waitUntil(async () => (await fetch(`${server.base}/v1/kv/a`)).status !== 404);

    await page.goto(`${server.base}/ui/`);

    await waitForText(setting);
  }
});

test("the Cluster view of a client agent shows which server is down", async () => {
  servers = await Server.startCluster(["alpha", "beta", "gamma"]);
  servers.push(await Server.startClientAgent("web-1", servers[0]));
  await page.goto(`${servers[3].base}/ui/cluster`);
  await waitForText("All 3 servers are healthy.");

  await servers[1].crash();

  await row(servers[1]).locator(".chip.bad").waitFor();
  await waitForText("Memory usage of this agent");
  if (SCREENSHOT_DIR) await page.screenshot({ path: `${SCREENSHOT_DIR}/cluster-client-agent.png` });
  assert.deepEqual(errors, []);
});
