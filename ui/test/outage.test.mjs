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

  await waitForText("1 of 3 servers can be reached.");
  await waitForIndicator("bad");
  await waitUntilNothingIsGreen();
  assert.deepEqual(errors, []);
});

test("the Cluster view shows no log position for a server that the new leader has never reached", async () => {
  servers = await Server.startCluster(["alpha", "beta", "gamma"]);
  const health = async (server) => JSON.parse(await server.request("GET", "/v1/operator/autopilot/health"));
  await waitUntil(async () => (await health(servers[0])).FailureTolerance === 1);
  const { Name } = (await health(servers[0])).Servers.find(({ Leader }) => Leader);
  const leader = servers.find(({ name }) => name === Name);

  await leader.crash();
  await page.goto(`${servers.find((server) => server !== leader).base}/ui/cluster`);

  await row(leader).getByText("failed").waitFor();
  const [, , , lag, , lastIndex, stableSince] = await row(leader).getByRole("cell").allTextContents();
  assert.deepEqual({ lag, lastIndex, stableSince }, { lag: "–", lastIndex: "–", stableSince: "–" });
});

test("the Cluster view sorts the servers by name", async () => {
  servers = [await Server.start("alpha")];
  const health = JSON.parse(await servers[0].request("GET", "/v1/operator/autopilot/health"));
  health.Servers = ["gamma", "alpha", "beta"].map((Name) => ({ ...health.Servers[0], ID: Name, Name }));
  await page.route("**/v1/operator/autopilot/health", (route) => route.fulfill({ json: health }));

  await page.goto(`${servers[0].base}/ui/cluster`);

  await row(servers[0]).waitFor();
  assert.deepEqual(await page.locator(".servers td b").allTextContents(), ["alpha", "beta", "gamma"]);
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
  assert.equal(await page.getByText("operator:read").count(), 0);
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
