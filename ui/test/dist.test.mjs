// Checks that the committed `dist/` matches the sources.
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";
import { buildFiles, DIST } from "../build.mjs";

/** The size budget of the script, which keeps the UI usable on slow connections. */
const SCRIPT_MAX_BYTES = 192 * 1024;

test("dist/ matches the sources and app.js is within its size budget", async () => {
  const built = await buildFiles();
  for (const [name, content] of built) {
    const isSame = content.equals(await readFile(new URL(name, DIST)));
    assert.ok(isSame, `${name} does not match its sources: run "make ui" and commit ui/dist`);
  }
  assert.ok(built.get("app.js").length <= SCRIPT_MAX_BYTES);
});

test("app.js contains the licences of the libraries in it", async () => {
  const script = await readFile(new URL("app.js", DIST), "utf8");
  for (const path of ["preact/LICENSE", "diff/LICENSE", "js-yaml/LICENSE", "jsonc-parser/LICENSE.md"]) {
    const license = await readFile(new URL(`../node_modules/${path}`, import.meta.url), "utf8");
    assert.ok(script.includes(license.trim().replaceAll("\r\n", "\n")), path);
  }
});
