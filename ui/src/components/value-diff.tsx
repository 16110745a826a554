// Displays the differences between two versions of a key as a unified diff.
import type { JSX } from "preact";
import { useMemo } from "preact/hooks";
import { unifiedDiff } from "../diff";
import { formatJson } from "../json-format";
import type { Entry } from "../kv";
import { formatSize, toHex, toText, valueKind } from "../value-encoding";

const TAGS = { same: "span", omitted: "i", removed: "del", added: "ins" } as const;
/** Larger JSON values are compared as they are, without indenting them first. */
const INDENT_MAX_BYTES = 64 * 1024;

/** Converts two values to comparable texts: hex if either is binary, and indented JSON in place of a single line of it. */
function toTexts(values: Uint8Array[]): { texts: string[]; note?: string } {
  const texts = values.map(toText);
  if (texts.includes(null)) return { texts: values.map(toHex), note: "Binary data is shown in hex." };
  const isCompactJson = (value: Uint8Array) => value.length <= INDENT_MAX_BYTES && !value.includes(10) && /json|empty/.test(valueKind(value));
  if (!values.every(isCompactJson)) return { texts: texts as string[] };
  const indented = texts.map((text) => text && formatJson(text)) as string[];
  // Indenting would hide a change of whitespace alone.
  return indented[0] === indented[1] ? { texts: texts as string[] } : { texts: indented, note: "JSON is shown indented." };
}

type Version = Pick<Entry, "value" | "flags" | "isDeleted">;

/** A missing or deleted version is compared as an empty value. */
export function ValueDiff({ before, after }: { before?: Version | null; after: Version }): JSX.Element {
  const { lines, note } = useMemo(() => {
    const { texts, note } = toTexts([before?.value ?? new Uint8Array(), after.value]);
    return { lines: unifiedDiff(texts[0]!, texts[1]!), note: texts[0] && texts[0] === texts[1] ? "The values are equal." : note };
  }, [before, after]);
  const size = (entry?: Version | null) => (entry && !entry.isDeleted ? formatSize(entry.value.length) : "none");
  const [oldFlags, newFlags] = [before?.flags ?? "0", after.flags];
  return (
    <>
      {lines.length > 0 && (
        <pre class="value diff" tabIndex={0}>
          {lines.map(({ kind, text }) => {
            const Tag = TAGS[kind];
            return <Tag>{text}</Tag>;
          })}
        </pre>
      )}
      <p class="muted">
        Value: {size(before)} → {size(after)}. {oldFlags !== newFlags && !after.isDeleted && `Flags: ${oldFlags} → ${newFlags}. `}{note}
      </p>
    </>
  );
}
