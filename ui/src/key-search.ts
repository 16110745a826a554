// Searches the names of the keys at any depth under a prefix.
import { useRef, useState } from "preact/hooks";
import { request, sleep, usePoll } from "./api";
import { keyPath, parseKeys } from "./kv";

/** A search stops after this many matches. */
const MATCHES_MAX = 1000;
/** The number of characters of the search text that the server matches. Their glob fits its limit of 256 bytes. */
const GLOB_CHARS_MAX = 24;
/** The delay before a search, so that typing does not start one for each character. */
const TYPING_PAUSE_MS = 150;
const POLL_MS = 1000;

type Matches = { keys: string[]; isTruncated: boolean; isFiltered: boolean };

/** Returns whether the part of `key` after `prefix` contains `text`, ignoring case. */
export function isMatch(key: string, prefix: string, text: string): boolean {
  return key.startsWith(prefix) && key.slice(prefix.length).toLowerCase().includes(text.toLowerCase());
}

/**
 * Searches for `text`, and again after the prefix's `index` has changed. `matches` is undefined until the search is complete, and if
 * `text` is empty.
 */
export function useKeySearch(prefix: string, text: string, index: number): { matches?: Matches; error?: Error } {
  const [result, setResult] = useState<{ prefix: string; text: string; index: number; matches: Matches }>();
  const current = result?.prefix === prefix && result.text === text ? result : undefined;
  const latest = useRef({ index, current });
  latest.current = { index, current };
  const error = usePoll(async (signal) => {
    const { index, current } = latest.current;
    if (!text || current?.index === index) return;
    await sleep(TYPING_PAUSE_MS, signal);
    setResult({ prefix, text, index, matches: await search(prefix, text, signal) });
  }, POLL_MS, [prefix, text]);
  return { matches: current?.matches, error };
}

async function search(prefix: string, text: string, signal: AbortSignal): Promise<Matches> {
  const query = { keys: "", match: toGlob(text), limit: MATCHES_MAX };
  let keys: string[] = [];
  let isFiltered = false;
  let next: string | null = null;
  do {
    const response = await request(keyPath(prefix) + (next ? `?after=${next}` : ""), { query, signal });
    keys = keys.concat(parseKeys(response).filter((key) => isMatch(key, prefix, text)));
    isFiltered ||= response.isFiltered;
    next = response.next;
  } while (next && keys.length < MATCHES_MAX);
  return { keys, isTruncated: next !== null, isFiltered };
}

/** Returns a glob for the keys that contain the start of `text`, ignoring case. */
function toGlob(text: string): string {
  const anyCase = (char: string) => (char.toLowerCase() === char.toUpperCase() ? `\\${char}` : `[${char.toLowerCase()}${char.toUpperCase()}]`);
  return `**${[...text].slice(0, GLOB_CHARS_MAX).map(anyCase).join("")}**`;
}
