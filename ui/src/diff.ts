// Line-based diff of two texts.

export type DiffLines = { text: string; differs: boolean }[];

/** Longer texts are returned without marked lines, because the algorithm needs quadratic time and memory. */
const LINES_MAX = 1500;

/** Returns the lines of both texts, marking those that are not part of the longest common subsequence. */
export function diff(left: string, right: string): [DiffLines, DiffLines] {
  const [a, b] = [left.split("\n"), right.split("\n")];
  if (a.length > LINES_MAX || b.length > LINES_MAX) {
    const unmarked = (lines: string[]) => lines.map((text) => ({ text, differs: false }));
    return [unmarked(a), unmarked(b)];
  }
  // common[i][j] is the length of the longest common subsequence of a[i..] and b[j..].
  const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      common[i]![j] = a[i] === b[j] ? common[i + 1]![j + 1]! + 1 : Math.max(common[i + 1]![j]!, common[i]![j + 1]!);
    }
  }
  const sides: [DiffLines, DiffLines] = [[], []];
  let [i, j] = [0, 0];
  while (i < a.length || j < b.length) {
    if (i < a.length && j < b.length && a[i] === b[j]) {
      sides[0].push({ text: a[i++]!, differs: false });
      sides[1].push({ text: b[j++]!, differs: false });
    } else if (j >= b.length || (i < a.length && common[i + 1]![j]! >= common[i]![j + 1]!)) {
      sides[0].push({ text: a[i++]!, differs: true });
    } else {
      sides[1].push({ text: b[j++]!, differs: true });
    }
  }
  return sides;
}
