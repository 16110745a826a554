// A virtualized table that renders only the visible rows. The arrow keys, Page Up, Page Down, Home, End, j and k move the
// focus.
import type { JSX } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { useColumnWidths } from "./column-widths";

type Props<T> = {
  label: string;
  columns: { name: string; class: string }[];
  items: T[];
  idOf: (item: T) => string;
  /** Renders the cells of a row. The first cell must contain a link, which receives the keyboard focus. */
  row: (item: T) => JSX.Element;
  rowClass?: (item: T) => string;
  selected?: string;
  /** Whether a narrow table gives the name or the holder a line of its own. */
  canStack?: boolean;
  /** Called with the rendered items whenever they change. */
  onView?: (items: T[]) => void;
  onKey?: (event: KeyboardEvent, item: T) => void;
};

/** These two must match `--row` in app.css. */
const ROW_PX = 34;
const STACKED_ROW_PX = 56;
const STACK_BELOW_PX = 480;
const OVERSCAN_ROWS = 10;

export function VirtualTable<T>(props: Props<T>): JSX.Element {
  const { label, columns, items, idOf, row, rowClass, selected, canStack, onView, onKey } = props;
  const container = useRef<HTMLDivElement>(null);
  const [top, setTop] = useState(0);
  const [{ width, height }, setSize] = useState({ width: innerWidth, height: 800 });
  const isStacked = canStack && width <= STACK_BELOW_PX;
  const rowPx = isStacked ? STACKED_ROW_PX : ROW_PX;
  const [active, setActive] = useState(0);
  const wantsFocus = useRef(false);
  const activeIndex = Math.min(active, Math.max(0, items.length - 1));
  const first = Math.max(0, Math.floor(top / rowPx) - OVERSCAN_ROWS);
  const last = Math.min(items.length, Math.ceil((top + height) / rowPx) + OVERSCAN_ROWS);

  useColumnWidths(container, items);
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => setSize(entry!.contentRect));
    observer.observe(container.current!);
    return () => observer.disconnect();
  }, []);
  useEffect(() => {
    const found = selected === undefined ? -1 : items.findIndex((item) => idOf(item) === selected);
    if (found >= 0) setActive(found);
  }, [selected]);
  useEffect(() => onView?.(items.slice(first, last)), [items, first, last]);
  useLayoutEffect(() => {
    if (!wantsFocus.current) return;
    wantsFocus.current = false;
    const outer = container.current!;
    const head = outer.querySelector<HTMLElement>(".head")!.offsetHeight;
    const y = activeIndex * rowPx;
    if (y < outer.scrollTop) outer.scrollTop = y;
    else if (y + rowPx + head > outer.scrollTop + outer.clientHeight) outer.scrollTop = y + rowPx + head - outer.clientHeight;
    outer.querySelector<HTMLElement>(`[data-index="${activeIndex}"] a`)?.focus();
  }, [activeIndex, top]);

  const move = (target: number) => {
    const next = Math.max(0, Math.min(items.length - 1, target));
    wantsFocus.current = true;
    setActive(next);
    // A row must be rendered before it can receive the focus, so scroll to it first.
    if (next < first || next >= last) {
      container.current!.scrollTop = next * rowPx;
      setTop(next * rowPx);
    }
  };
  const onKeyDown = (event: KeyboardEvent) => {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    const page = Math.max(1, Math.floor(height / rowPx) - 2);
    const steps: Record<string, number> = {
      ArrowDown: activeIndex + 1, j: activeIndex + 1, ArrowUp: activeIndex - 1, k: activeIndex - 1,
      PageDown: activeIndex + page, PageUp: activeIndex - page, Home: 0, End: items.length - 1,
    };
    const target = steps[event.key];
    if (target !== undefined) {
      event.preventDefault();
      move(target);
    } else if (items[activeIndex]) {
      onKey?.(event, items[activeIndex]);
    }
  };
  return (
    <div class={`virtual-table ${isStacked ? "stacked" : ""}`} ref={container} role="table" aria-label={label}
      aria-rowcount={items.length + 1} onScroll={() => setTop(container.current!.scrollTop)} onKeyDown={onKeyDown}>
      <div class="row head" role="row" aria-rowindex={1}>
        {columns.map(({ name, class: cell }) => <span role="columnheader" class={cell}>{name}</span>)}
      </div>
      <div class="row-group" role="rowgroup" style={{ height: `${items.length * rowPx}px` }}>
        {items.slice(first, last).map((item, i) => {
          const id = idOf(item);
          const style = { transform: `translateY(${(first + i) * rowPx}px)` };
          const classes = `row ${id === selected ? "selected" : ""} ${rowClass?.(item) ?? ""}`;
          return (
            <div key={id} class={classes} role="row" aria-rowindex={first + i + 2} data-index={first + i} style={style}
              onFocusCapture={() => setActive(first + i)}>
              {row(item)}
            </div>
          );
        })}
      </div>
    </div>
  );
}
