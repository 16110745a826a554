// Automated accessibility checks (contrast, accessible names, roles) with axe-core.
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

const AXE = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");

/** Returns one message for each WCAG 2.1 A or AA violation on the page. */
export async function accessibilityViolations(page) {
  // The UI's Content Security Policy would block an injected script tag, so evaluate the source instead.
  await page.evaluate(AXE);
  // Describing the elements that pass, and sending them to this process, would take longer than the checks.
  const options = { runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa"], resultTypes: ["violations"] };
  const violations = await page.evaluate(async (options) => (await axe.run(document, options)).violations, options);
  return violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html.slice(0, 120)} ${node.failureSummary.split("\n")[1]?.trim()}`));
}
