// Client for the history of keys: earlier versions, and the deleted keys of a prefix.
import { useState } from "preact/hooks";
import { ApiError, parseJson, request, usePoll } from "./api";
import { type Entry, keyPath, parseEntries } from "./kv";

const POLL_MS = 2000;

export type HistoryList = {
  /** Undefined while loading, and null if no retention rule covers the key or prefix. */
  items?: Entry[] | null;
  isFiltered: boolean;
  error?: Error;
  /** Loads another page. Undefined if the list is complete. */
  showMore?: () => void;
};

/**
 * Lists a key's versions without their values (`history`), or the deleted keys with a prefix (`deleted`). The list is read
 * periodically, because versions expire without a write to the key, and at once when `trigger` changes.
 */
export function useHistoryList(name: string, kind: "history" | "deleted", pageSize: number, trigger?: number): HistoryList {
  const [limit, setLimit] = useState(pageSize);
  const [items, setItems] = useState<Entry[] | null>();
  const [isFiltered, setFiltered] = useState(false);
  const error = usePoll(async (signal) => {
    try {
      // The additional entry shows whether the list continues.
      const query = { [kind]: "", novalue: kind === "history" ? "" : undefined, limit: limit + 1 };
      const response = await request(keyPath(name), { query, signal });
      setItems(parseEntries(response));
      setFiltered(response.isFiltered);
    } catch (error) {
      if (!(error instanceof ApiError && error.status === 400 && /retention rule/i.test(error.message))) throw error;
      setItems(null);
    }
  }, POLL_MS, [name, limit, trigger]);
  const showMore = items && items.length > limit ? () => setLimit(limit + pageSize) : undefined;
  return { items: items && items.slice(0, limit), isFiltered, error, showMore };
}

/**
 * Reads the version of a key that was written at `index`. `?at` would not do, because the oldest retained version can have been
 * written before the oldest readable index.
 * @throws {Error} with a message for the user if the version is no longer retained
 */
export async function readVersion(key: string, index: number, signal: AbortSignal): Promise<Entry> {
  const [version] = parseEntries(await request(keyPath(key), { query: { history: "", after: index + 1, limit: 1 }, signal }));
  if (version?.modifyIndex !== index) throw new Error(`The version at index ${index} is no longer retained. Choose another.`);
  return version;
}

/** Returns the prefixes of the retention rules that cover `prefix` or lie under it. The result is empty until they are known. */
export function useRulePrefixes(prefix: string): string[] {
  const [prefixes, setPrefixes] = useState<string[]>([]);
  usePoll(async (signal) => {
    const response = await request(`/v1/kv-retention/${encodeURIComponent(prefix)}`, { signal });
    setPrefixes(parseJson<{ Prefix: string }[]>(response).map(({ Prefix }) => Prefix));
  }, POLL_MS, [prefix]);
  return prefixes;
}
