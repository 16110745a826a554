// Automated accessibility checks (contrast, accessible names, roles) with axe-core.
import { mkdirSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";

const AXE = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");
const WCAG_TAGS = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa"];
const SCREENSHOT_DIR = process.env.LICTOR_SHOTS;

/** Returns one message for each WCAG 2.1 A or AA violation on the page, and for each serious or critical one of another rule. */
export async function accessibilityViolations(page) {
  // The UI's Content Security Policy would block an injected script tag, so evaluate the source instead.
  await page.evaluate(AXE);
  // Describing the elements that pass, and sending them to this process, would take longer than the checks.
  const options = { runOnly: [...WCAG_TAGS, "wcag22aa", "best-practice"], resultTypes: ["violations"] };
  const violations = await page.evaluate(async (options) => (await axe.run(document, options)).violations, options);
  return violations
    .filter(({ tags, impact }) => tags.some((tag) => WCAG_TAGS.includes(tag)) || ["serious", "critical"].includes(impact))
    .flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html.slice(0, 120)} ${node.failureSummary.split("\n")[1]?.trim()}`));
}

/** Returns the violations and any overflow of the page as it is now, in light, dark and narrow modes. `name` names its screenshots. */
export async function appearanceProblems(page, name) {
  if (SCREENSHOT_DIR) mkdirSync(SCREENSHOT_DIR, { recursive: true });
  const viewport = page.viewportSize();
  const problems = [];
  // The last mode leaves the page as it was.
  for (const [mode, colorScheme, width] of [["narrow", "light", 360], ["dark", "dark", viewport.width], ["light", "light", viewport.width]]) {
    // A running animation would blend the colours of two modes.
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    await page.setViewportSize({ ...viewport, width });
    if (SCREENSHOT_DIR) await page.screenshot({ path: `${SCREENSHOT_DIR}/${name}-${mode}.png` });
    problems.push(...(await accessibilityViolations(page)).map((violation) => `${name}, ${mode}: ${violation}`));
    if (await page.evaluate("document.documentElement.scrollWidth > innerWidth")) problems.push(`${name}, ${mode}: page overflows horizontally`);
  }
  return problems;
}
