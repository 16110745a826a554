// Sizes the columns of a virtualized table by their content. Its rows are laid out separately, so the browser cannot do that.
import type { RefObject } from "preact";
import { useLayoutEffect, useMemo } from "preact/hooks";

/**
 * Sets `--min-1`, `--min-2` and so on to the minimum widths of the columns, so that no cell is cut while another column has
 * unused space. Columns only grow until `items` changes. They would otherwise move while the user scrolls.
 */
export function useColumnWidths(container: RefObject<HTMLElement | null>, items: unknown[]): void {
  const widest = useMemo(() => new Map<string, number>(), [items]);
  useLayoutEffect(() => {
    const table = container.current!;
    const head = table.querySelector<HTMLElement>(".head")!;
    table.classList.add("measuring");
    for (const cell of table.querySelectorAll(".row > span")) {
      widest.set(cell.className, Math.max(widest.get(cell.className) ?? 0, Math.ceil(cell.getBoundingClientRect().width)));
    }
    table.classList.remove("measuring");
    const columns = [...head.children];
    // A narrow table hides some columns, and gives one a line of its own.
    const isSharing = (column: Element) =>
      getComputedStyle(column).display !== "none" && getComputedStyle(column).flexBasis !== "100%";
    const needs = columns.filter(isSharing).map(({ className }) => widest.get(className)!);
    const { paddingLeft, columnGap } = getComputedStyle(head);
    const spacing = 2 * parseFloat(paddingLeft) + (needs.length - 1) * parseFloat(columnGap);
    // `clientWidth` may have been rounded up.
    const limit = widthLimit(needs, head.clientWidth - 1 - spacing);
    columns.forEach(({ className }, i) =>
      table.style.setProperty(`--min-${i + 1}`, `${Math.min(widest.get(className)!, limit)}px`));
  });
}

/** Returns the width to which the widest columns must be cut, so that all columns fit into `available`. */
function widthLimit(needs: number[], available: number): number {
  for (const [i, need] of [...needs].sort((a, b) => a - b).entries()) {
    const share = available / (needs.length - i);
    if (need > share) return Math.max(0, Math.floor(share));
    available -= need;
  }
  return Infinity;
}
