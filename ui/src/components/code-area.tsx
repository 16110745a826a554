// A text area with line numbers. Its lines do not wrap, so each has the same height. Only the visible numbers are rendered.
import type { JSX, RefObject, TextareaHTMLAttributes } from "preact";
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";

/** These two must match `.code-area` in app.css. */
const LINE_PX = 20;
const PADDING_PX = 6;

type Props = TextareaHTMLAttributes<HTMLTextAreaElement> & {
  value: string;
  fieldRef?: RefObject<HTMLTextAreaElement | null>;
  /** The number of a line to highlight. */
  markedLine?: number;
};

export function CodeArea({ fieldRef, markedLine, ...attributes }: Props): JSX.Element {
  const ownRef = useRef<HTMLTextAreaElement>(null);
  const field = fieldRef ?? ownRef;
  const count = useMemo(() => attributes.value.split("\n").length, [attributes.value]);
  return (
    <div class="code-area">
      <LineNumbers field={field} count={count} markedLine={markedLine} />
      <textarea {...attributes} ref={field} class="mono" wrap="off" spellcheck={false} autocomplete="off" autocapitalize="off" />
    </div>
  );
}

type NumbersProps = { field: RefObject<HTMLTextAreaElement | null>; count: number; markedLine?: number };

function LineNumbers({ field, count, markedLine }: NumbersProps): JSX.Element {
  const [{ top, height, linePx }, setView] = useState({ top: 0, height: 0, linePx: LINE_PX });
  useLayoutEffect(() => {
    const area = field.current!;
    const measure = () => setView({ top: area.scrollTop, height: area.offsetHeight, linePx: lineHeight(area, count) });
    const observer = new ResizeObserver(measure);
    observer.observe(area);
    area.addEventListener("scroll", measure);
    return () => {
      observer.disconnect();
      area.removeEventListener("scroll", measure);
    };
  }, [count]);
  const first = Math.max(0, Math.floor((top - PADDING_PX) / linePx));
  const numbers = Array.from({ length: Math.min(count - first, Math.ceil(height / linePx) + 1) }, (_, i) => first + i + 1);
  return (
    <div class="line-numbers" aria-hidden="true" style={{ width: `${Math.max(2, String(count).length) + 2}ch` }}>
      {numbers.map((number) => (
        <div class={number === markedLine ? "marked" : ""} style={{ top: `${PADDING_PX + (number - 1) * linePx - top}px` }}>
          {number}
        </div>
      ))}
    </div>
  );
}

/** At some zoom levels the browser rounds the height of each line, which adds up to whole lines in a long value. */
function lineHeight(area: HTMLTextAreaElement, count: number): number {
  return area.scrollHeight > area.clientHeight ? (area.scrollHeight - 2 * PADDING_PX) / count : LINE_PX;
}

/** Puts the caret at a position, and scrolls to it. Browsers do not scroll when a script moves the caret. */
export function goTo(area: HTMLTextAreaElement, { offset, line }: { offset: number; line: number }): void {
  const { value } = area;
  area.setSelectionRange(offset, offset);
  area.focus({ preventScroll: true });
  const context = document.createElement("canvas").getContext("2d")!;
  const { fontSize, fontFamily } = getComputedStyle(area);
  context.font = `${fontSize} ${fontFamily}`;
  const before = value.slice(0, offset);
  area.scrollLeft = context.measureText(before.slice(before.lastIndexOf("\n") + 1)).width - area.clientWidth / 2;
  area.scrollTop = line * lineHeight(area, value.split("\n").length) - area.clientHeight / 2;
  area.scrollIntoView({ block: "nearest" });
}
