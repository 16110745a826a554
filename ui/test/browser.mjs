// Launches Chromium and provides helpers for the browser tests.
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { chromium } from "playwright-core";

const ARGS = ["--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
  "--disable-component-update", "--disable-sync"];

/** The timeout is long because the tests may share the machine with a build. */
export const TIMEOUT_MS = 120_000;

/** The options of `freshPage` for a small phone. */
export const PHONE = { viewport: { width: 360, height: 640 }, isMobile: true, hasTouch: true };

/** The headless shell has the same engine as the full browser, but spends no time on a window for each context. */
export function launch() {
  const executablePath = process.env.CHROMIUM ?? findOnPath("chromium-headless-shell");
  return chromium.launch({ executablePath, args: ARGS, timeout: TIMEOUT_MS });
}

function findOnPath(name) {
  const path = process.env.PATH.split(delimiter).map((directory) => join(directory, name)).find(existsSync);
  assert.ok(path, `${name} is not on PATH; install it, or set CHROMIUM to the path of a browser`);
  return path;
}

/** Opens a page in a new browser context, and records its script errors, CSP violations and request URLs. */
export async function freshPage(browser, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, ...options });
  const page = await context.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  const [errors, requests] = [[], []];
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("console", (message) => /content security policy/i.test(message.text()) && errors.push(message.text()));
  page.on("request", (request) => requests.push(request.url()));
  return { page, errors, requests };
}

/** Polls `condition` until it is true. Fails the test on timeout. */
export async function waitUntil(condition) {
  const deadline = Date.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, `timed out waiting for: ${condition}`);
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}
