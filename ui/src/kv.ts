// Client for the KV API.
import { ApiError, type ApiResponse, parseJson, request } from "./api";
import { hasLeader } from "./leader";
import { fromBase64, toBase64 } from "./value-encoding";

export type Entry = {
  key: string;
  value: Uint8Array;
  /** An unsigned 64-bit integer. It is a string because a JavaScript number would lose precision. */
  flags: string;
  session: string | null;
  lockIndex: number;
  createIndex: number;
  modifyIndex: number;
  /** The time and token of the last write, if the server records them. */
  modified?: string;
  /** The key's TTL, such as `1m0s`. Only `readEntry` and other reads with `?explain` report it. */
  ttl?: string;
  /** Whether this is an earlier version that had a TTL. The history does not record its length. */
  hadTtl?: boolean;
  /** Whether this is a deletion in a key's history. A deletion has an empty value. */
  isDeleted?: boolean;
};

type KvPair = {
  Key: string;
  Value?: string | null;
  Flags?: string;
  TTL?: string;
  HadTTL?: boolean;
  Deleted?: boolean;
  Session?: string;
  LockIndex: number;
  CreateIndex: number;
  ModifyIndex: number;
  ModifiedAt?: string;
  ModifiedBy?: string;
  ModifiedByDescription?: string;
};

/** Matches the `Flags` field. It cannot match inside a JSON string, where quotes are escaped. */
const FLAGS_PATTERN = /"Flags":\s*(\d+)/g;

function toEntry(pair: KvPair): Entry {
  return {
    key: pair.Key,
    value: fromBase64(pair.Value ?? ""),
    flags: pair.Flags ?? "0",
    ttl: pair.TTL,
    hadTtl: pair.HadTTL,
    isDeleted: pair.Deleted,
    session: pair.Session || null,
    lockIndex: pair.LockIndex,
    createIndex: pair.CreateIndex,
    modifyIndex: pair.ModifyIndex,
    modified: [pair.ModifiedAt?.replace(/\.\d+/, ""), pair.ModifiedByDescription ?? pair.ModifiedBy].filter(Boolean).join(" by "),
  };
}

export function keyPath(key: string): string {
  return `/v1/kv/${encodeURIComponent(key)}`;
}

/**
 * Returns whether `key` can be addressed in a URL path. The empty key cannot; neither can `.` and `..`, which browsers
 * resolve, or keys with non-printable characters, which the server rejects. Such keys are accessed through transactions.
 */
export function isPathSafe(key: string): boolean {
  return key !== "" && key !== "." && key !== ".." && !/[\p{C}\p{Zl}\p{Zp}]/u.test(key);
}

/** Parses the response to a single-key read. Returns null if the key does not exist. */
export function parseEntry(response: ApiResponse): Entry | null {
  return parseEntries(response)[0] ?? null;
}

/** Parses a list of entries or versions. */
export function parseEntries(response: ApiResponse): Entry[] {
  if (response.status === 404) return [];
  return parseJson<KvPair[]>({ ...response, text: response.text.replace(FLAGS_PATTERN, '"Flags":"$1"') }).map(toEntry);
}

/** Parses the response to a `?keys` request. */
export function parseKeys(response: ApiResponse): string[] {
  return response.status === 404 ? [] : parseJson<string[]>(response);
}

type Operation = { Verb: string; Key: string; Value?: string; Flags?: string; Index?: number; Session?: string };

/**
 * Runs a transaction and returns the resulting entries, with null for each missing key. Returns null if the transaction was
 * rolled back.
 */
async function transact(operations: Operation[], signal?: AbortSignal): Promise<(Entry | null)[] | null> {
  const body = JSON.stringify(operations.map((KV) => ({ KV }))).replace(/"Flags":"(\d+)"/g, '"Flags":$1');
  const isRead = operations.every(({ Verb }) => Verb === "get-or-empty");
  try {
    const response = await request("/v1/txn", { method: "PUT", isRead, body, signal });
    const text = response.text.replace(FLAGS_PATTERN, '"Flags":"$1"');
    const results = parseJson<{ Results: { KV: KvPair }[] | null }>({ ...response, text }).Results ?? [];
    return results.map(({ KV }) => (KV.ModifyIndex ? toEntry(KV) : null));
  } catch (error) {
    if (error instanceof ApiError && error.status === 409) return null;
    throw error;
  }
}

/** The maximum number of operations sent in one transaction. */
const BATCH_SIZE = 64;

/** Reads several keys, in batched transactions where possible. The result is null for a missing key. */
export async function readMany(keys: string[], signal: AbortSignal): Promise<(Entry | null)[]> {
  const result: (Entry | null)[] = [];
  for (let offset = 0; offset < keys.length; offset += BATCH_SIZE) {
    const batch = keys.slice(offset, offset + BATCH_SIZE);
    // If ACLs are enabled, even a stale transaction waits for a leader.
    const entries = hasLeader() ? await transact(batch.map((Key) => ({ Verb: "get-or-empty", Key })), signal).catch(() => null) : null;
    result.push(...(entries ?? (await readEach(batch, signal))));
  }
  return result;
}

/** The fallback for a failed batch, for example if the token may not read one of the keys or `/v1/txn` is blocked. */
async function readEach(keys: string[], signal: AbortSignal): Promise<(Entry | null)[]> {
  const result: (Entry | null)[] = [];
  for (const key of keys) {
    result.push(isPathSafe(key) ? await request(keyPath(key), { signal }).then(parseEntry).catch(() => null) : null);
  }
  return result;
}

/** Reads one key. Returns null if it does not exist. */
export async function readEntry(key: string, signal?: AbortSignal): Promise<Entry | null> {
  if (isPathSafe(key)) return parseEntry(await request(keyPath(key), { query: { explain: "" }, signal }));
  return (await transact([{ Verb: "get-or-empty", Key: key }], signal))?.[0] ?? null;
}

/**
 * Writes a key with check-and-set, and keeps its TTL. A `cas` of 0 requires that the key does not exist, and creates it with
 * `newKeyTtl`. Returns false on a mismatch.
 */
export async function write(key: string, value: Uint8Array, flags: string, cas: number, newKeyTtl?: string): Promise<boolean> {
  if (!isPathSafe(key)) {
    const Value = toBase64(value);
    return (await transact([{ Verb: "cas", Key: key, Value, Flags: flags, Index: cas }])) !== null;
  }
  // A write without `ttl` makes the key permanent. The TTL is read now, because it can change without changing the index.
  const ttl = cas === 0 ? newKeyTtl : (await readEntry(key))?.ttl;
  const query = { cas, ttl, flags: flags === "0" ? undefined : flags };
  const body = new Uint8Array(value);
  return isTrue(await request(keyPath(key), { method: "PUT", query, body }));
}

/** Deletes a key with check-and-set. Returns false on a mismatch. */
export async function remove(key: string, cas: number): Promise<boolean> {
  if (!isPathSafe(key)) return (await transact([{ Verb: "delete-cas", Key: key, Index: cas }])) !== null;
  return isTrue(await request(keyPath(key), { method: "DELETE", query: { cas } }));
}

/** Deletes all keys that start with `prefix`. */
export async function removeTree(prefix: string): Promise<void> {
  if (isPathSafe(prefix)) await request(keyPath(prefix), { method: "DELETE", query: { recurse: "" } });
  else await transact([{ Verb: "delete-tree", Key: prefix }]);
}

/** Returns all keys that start with `prefix`. */
export async function listKeys(prefix: string): Promise<string[]> {
  return parseKeys(await request(keyPath(prefix), { query: { keys: "" } }));
}

/**
 * Releases a lock on behalf of its session. A release also writes the value, so it is conditional on `modifyIndex`. Returns
 * false if the transaction was rolled back.
 */
export async function release({ key, value, flags, session, modifyIndex }: Entry): Promise<boolean> {
  const unlock = { Verb: "unlock", Key: key, Value: toBase64(value), Flags: flags, Session: session! };
  return (await transact([{ Verb: "check-index", Key: key, Index: modifyIndex }, unlock])) !== null;
}

function isTrue(response: ApiResponse): boolean {
  return response.text.trim() === "true";
}

/** Returns `key` up to and including its last slash, ignoring a trailing slash: `a/` for both `a/b` and `a/b/`. */
export function parentPrefix(key: string): string {
  return key.slice(0, key.lastIndexOf("/", key.length - 2) + 1);
}
