// Runs all tests and prints a summary line in the format of `cargo test`, so that `make test` can include it in its totals.
import { readdirSync } from "node:fs";
import { run } from "node:test";
import { spec } from "node:test/reporters";

const directory = new URL("./", import.meta.url).pathname;
const files = readdirSync(directory).filter((name) => name.endsWith(".test.mjs")).map((name) => directory + name);
let [passed, failed] = [0, 0];
const isTest = ({ details, file, name }) => details?.type !== "suite" && name !== file;
const tests = run({ files, concurrency: 1 });
tests.on("test:pass", (event) => (passed += isTest(event) ? 1 : 0));
tests.on("test:fail", (event) => (failed += isTest(event) ? 1 : 0));
tests.on("end", () => {
  const isOk = failed === 0 && passed > 0;
  setImmediate(() => console.log(`test result: ${isOk ? "ok" : "FAILED"}. ${passed} passed; ${failed} failed; 0 ignored;`));
  process.exitCode = isOk ? 0 : 1;
});
tests.compose(new spec()).pipe(process.stdout);
