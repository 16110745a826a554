// Displays a KV value as text, highlighted JSON or a hex dump.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { fromHex, jsonError, toHex, toText, valueKind } from "../value-encoding";
import { indent, tokenize } from "../json-format";

export type Format = "text" | "json" | "hex";

export const FORMAT_NAMES: Record<Format, string> = { text: "Text", json: "JSON", hex: "Hex" };

/** Returns the default display format for a value. */
export function defaultFormat(value: Uint8Array): Format {
  const kind = valueKind(value);
  return kind === "binary" ? "hex" : kind === "json" ? "json" : "text";
}

/** Longer values are truncated until the user expands them. */
const TRUNCATE_BYTES = 64 * 1024;

export function Value({ value, format }: { value: Uint8Array; format: Format }): JSX.Element {
  const [isExpanded, setExpanded] = useState(false);
  if (value.length === 0) return <p class="muted">The value is empty.</p>;
  const isTruncated = !isExpanded && value.length > TRUNCATE_BYTES;
  const visible = isTruncated ? value.subarray(0, TRUNCATE_BYTES) : value;
  return (
    <>
      {format === "hex" ? <HexDump bytes={visible} /> : <Text bytes={visible} asJson={format === "json" && !isTruncated} />}
      {isTruncated && <p><button type="button" onClick={() => setExpanded(true)}>Show full value</button></p>}
    </>
  );
}

function Text({ bytes, asJson }: { bytes: Uint8Array; asJson: boolean }): JSX.Element {
  const text = toText(bytes) ?? new TextDecoder().decode(bytes);
  if (!asJson || jsonError(text) !== null) return <pre class="value" tabIndex={0}>{text}</pre>;
  return (
    <pre class="value" tabIndex={0}>
      {indent(tokenize(text)).map(({ kind, text }) => (kind === "punctuation" ? text : <span class={`json-${kind}`}>{text}</span>))}
    </pre>
  );
}

/** A hex dump with offset, byte and ASCII columns. */
function HexDump({ bytes }: { bytes: Uint8Array }): JSX.Element {
  const lines = toHex(bytes).split("\n").map((hex, i) => {
    const ascii = Array.from(bytes.subarray(i * 16, i * 16 + 16), (byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·"));
    return { offset: (i * 16).toString(16).padStart(8, "0"), hex: hex.padEnd(47), ascii: ascii.join("") };
  });
  return (
    <pre class="value" tabIndex={0}>
      {lines.map(({ offset, hex, ascii }) => <><span class="muted">{offset}</span>{`  ${hex}  `}<span class="muted">{ascii}</span>{"\n"}</>)}
    </pre>
  );
}

/** Converts a value to the text shown in the editor. */
export function toDraftText(value: Uint8Array, format: Format): string {
  return format === "hex" ? toHex(value) : (toText(value) ?? "").replace(/\r\n/g, "\n");
}

/** Returns a message if `text` cannot be converted to bytes, and null otherwise. */
export function draftError(text: string, format: Format): string | null {
  if (format !== "hex") return null;
  try {
    fromHex(text);
    return null;
  } catch (error) {
    return (error as Error).message;
  }
}

export function FormatSelector({ format, onFormat, allowed }: { format: Format; onFormat: (format: Format) => void; allowed: Format[] }): JSX.Element {
  return (
    <div class="segments" role="group" aria-label="Value format">
      {(Object.keys(FORMAT_NAMES) as Format[]).map((option) => (
        <button type="button" aria-pressed={format === option} disabled={!allowed.includes(option)} onClick={() => onFormat(option)}>
          {FORMAT_NAMES[option]}
        </button>
      ))}
    </div>
  );
}
