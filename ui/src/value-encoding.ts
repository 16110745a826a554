// Lossless conversions between KV values, which are bytes, and text, hex and Base64.

const DECODER = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const ENCODER = new TextEncoder();

export function fromBase64(text: string): Uint8Array {
  const binary = atob(text);
  return Uint8Array.from(binary, (c) => c.charCodeAt(0));
}

export function toBase64(bytes: Uint8Array): string {
  let binary = "";
  for (const byte of bytes) binary += String.fromCharCode(byte);
  return btoa(binary);
}

export function fromText(text: string): Uint8Array {
  return ENCODER.encode(text);
}

/**
 * Decodes `bytes` as UTF-8. Returns null if a text area could not edit the value without loss: invalid UTF-8, control
 * characters, a lone CR or mixed line endings.
 */
export function toText(bytes: Uint8Array): string | null {
  let text: string;
  try {
    text = DECODER.decode(bytes);
  } catch {
    return null;
  }
  // A text area converts CRLF to LF. Saving can reverse that only if all line endings are the same.
  const crCount = text.split("\r").length - 1;
  const hasUniformEndings = crCount === 0 || (text.split("\r\n").length - 1 === crCount && text.split("\n").length - 1 === crCount);
  return hasUniformEndings && !/[\0-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(text) ? text : null;
}

/** Formats bytes as hex, 16 per line. */
export function toHex(bytes: Uint8Array): string {
  const lines: string[] = [];
  for (let offset = 0; offset < bytes.length; offset += 16) {
    lines.push(Array.from(bytes.subarray(offset, offset + 16), (byte) => byte.toString(16).padStart(2, "0")).join(" "));
  }
  return lines.join("\n");
}

/**
 * Parses pairs of hexadecimal digits, ignoring whitespace.
 * @throws {Error} with a message for the user if the text is not valid hex
 */
export function fromHex(text: string): Uint8Array {
  const digits = text.replace(/\s+/g, "");
  const invalid = /[^0-9a-fA-F]/.exec(digits);
  if (invalid) throw new Error(`“${invalid[0]}” is not a hexadecimal digit.`);
  if (digits.length % 2) throw new Error("The number of hex digits is odd. Each byte needs two digits.");
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

export type ValueKind = "empty" | "json" | "text" | "binary";

/** Classifies a value to decide how it is displayed. */
export function valueKind(bytes: Uint8Array): ValueKind {
  if (bytes.length === 0) return "empty";
  const text = toText(bytes);
  if (text === null) return "binary";
  // Scalars such as `12` or `true` are valid JSON, but are treated as text.
  return /^\s*[[{]/.test(text) && jsonError(text) === null ? "json" : "text";
}

/** Returns the parser's error message, or null if `text` is valid JSON. */
export function jsonError(text: string): string | null {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return (error as Error).message.replace(/^JSON\.parse: /, "");
  }
}

/** Returns a one-line preview of a value for the key list. */
export function preview(bytes: Uint8Array, kind: ValueKind): string {
  const MAX_LENGTH = 160;
  if (kind === "binary") return toHex(bytes.subarray(0, 24)).replace(/\n/g, " ") + (bytes.length > 24 ? " …" : "");
  const text = toText(bytes.subarray(0, MAX_LENGTH * 4)) ?? toText(bytes) ?? "";
  return text.replace(/\s+/g, " ").slice(0, MAX_LENGTH);
}

export function formatSize(count: number): string {
  if (count < 1024) return count === 1 ? "1 byte" : `${count} bytes`;
  if (count < 1024 * 1024) return `${(count / 1024).toFixed(1)} KiB`;
  return `${(count / 1024 / 1024).toFixed(1)} MiB`;
}
