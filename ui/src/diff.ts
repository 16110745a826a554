// Line-based diffs with a bounded running time and output.
import { diffArrays } from "diff";

/** One line of a unified diff. An `omitted` line says how many lines it stands for. */
export type UnifiedLine = { kind: "same" | "removed" | "added" | "omitted"; text: string };

/** Beyond either limit, the search for common lines ends, and one text replaces the other as a whole. */
const SEARCH_LIMITS = { maxEditLength: 2000, timeout: 500 };
/** The number of unchanged lines shown before and after each change. */
const CONTEXT_LINES = 3;
/** The limits of a unified diff: lines in one removed or added block, lines in total, and characters in a line. */
const BLOCK_LINES_MAX = 200;
const LINES_MAX = 1000;
const LINE_CHARS_MAX = 2000;

function blocks(left: string[], right: string[]): { value: string[]; added?: boolean; removed?: boolean }[] {
  return diffArrays(left, right, SEARCH_LIMITS) ?? [{ value: left, removed: true }, { value: right, added: true }];
}

/** Returns the changes from `before` to `after` with their context. Any omitted text is marked. */
export function unifiedDiff(before: string, after: string): UnifiedLine[] {
  const split = (text: string) => (text ? text.split("\n") : []);
  const shorten = (text: string) =>
    text.length > LINE_CHARS_MAX ? `${text.slice(0, LINE_CHARS_MAX)}… (${text.length - LINE_CHARS_MAX} more characters)` : text;
  const all = blocks(split(before), split(after));
  const lines: UnifiedLine[] = [];
  for (const [i, { value, added, removed }] of all.entries()) {
    if (lines.length >= LINES_MAX) return [...lines, { kind: "omitted", text: "The remaining lines are not shown" }];
    const kind = added ? "added" : removed ? "removed" : "same";
    const push = (part: string[]) => part.forEach((text) => lines.push({ kind, text: shorten(text) }));
    const head = kind !== "same" || all.length === 1 ? BLOCK_LINES_MAX : i > 0 ? CONTEXT_LINES : 0;
    const tail = kind === "same" && i < all.length - 1 ? CONTEXT_LINES : 0;
    const omitted = value.length - head - tail;
    if (omitted < 2) {
      push(value);
      continue;
    }
    push(value.slice(0, head));
    lines.push({ kind: "omitted", text: `${omitted} ${kind === "same" ? "unchanged" : `more ${kind}`} lines` });
    push(value.slice(value.length - tail));
  }
  return lines;
}
