// Unsaved edits. Drafts are stored outside the components, so they survive navigation within the UI.
import { getSettings } from "../settings";
import { fromHex, fromText, toText } from "../value-encoding";
import type { Entry } from "../kv";
import { defaultFormat, type Format, toDraftText } from "../components/value-viewer";

export type Draft = {
  text: string;
  format: Format;
  flags: string;
  /** The entry on which the edit is based, or null if the key did not exist. */
  base: Entry | null;
};

/** The name under which the draft of a new key is stored. The leading NUL keeps it apart from ordinary keys. */
export const NEW_KEY = "\0new";

const store = new Map<string, Draft>();
const idOf = (name: string) => `${getSettings().server} ${name}`;

export const drafts = {
  get: (name: string) => store.get(idOf(name)),
  set: (name: string, draft: Draft) => void store.set(idOf(name), draft),
  delete: (name: string) => void store.delete(idOf(name)),
  has: (name: string) => store.has(idOf(name)),
  // `count` and `clear` cover the drafts for all servers.
  count: () => store.size,
  clear: () => store.clear(),
};

addEventListener("beforeunload", (event) => {
  if (store.size > 0) event.preventDefault();
});

/** Creates an unmodified draft of `base`, or an empty draft if `base` is null. */
export function createDraft(base: Entry | null): Draft {
  const value = base?.value ?? new Uint8Array();
  const format = defaultFormat(value);
  return { text: toDraftText(value, format), format, flags: base?.flags ?? "0", base };
}

/**
 * Encodes a draft as bytes, restoring CRLF line endings if the original value had them.
 * @throws {Error} with a message for the user if a hex draft is invalid
 */
export function draftBytes({ text, format, base }: Draft): Uint8Array {
  if (format === "hex") return fromHex(text);
  const original = base && toText(base.value);
  return fromText(original?.includes("\r\n") ? text.replace(/\n/g, "\r\n") : text);
}

/** Returns whether the draft's value or flags differ from its base entry. */
export function isChanged(draft: Draft): boolean {
  const initial = createDraft(draft.base);
  if (draft.flags !== initial.flags) return true;
  if (draft.format === initial.format) return draft.text !== initial.text;
  try {
    const bytes = draftBytes(draft);
    const base = draft.base?.value ?? new Uint8Array();
    return bytes.length !== base.length || bytes.some((byte, i) => byte !== base[i]);
  } catch {
    return true;
  }
}

/** Returns a message unless `flags` is an unsigned 64-bit integer. */
export function flagsError(flags: string): string | null {
  const isValid = /^\d{1,20}$/.test(flags) && BigInt(flags) < 1n << 64n;
  return isValid ? null : "Flags must be an integer from 0 to 18446744073709551615.";
}
