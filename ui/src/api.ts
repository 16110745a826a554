// HTTP client: requests, user-facing error messages, blocking queries and polling.
import { useEffect, useState } from "preact/hooks";
import { DATACENTER, DATACENTER_FLAG, reportFailure } from "./datacenter";
import { hasLeader, leaderChange } from "./leader";
import { currentToken, getSettings } from "./settings";

/** A failed request. Its message gives the user the cause and the next step. `status` is 0 if no response was received. */
export class ApiError extends Error {
  constructor(message: string, readonly status: number) {
    super(message);
  }
}

export type ApiResponse = {
  status: number;
  /** The value of `X-Consul-Index`, or 0 if the header is missing or CORS hides it. */
  index: number;
  /** Whether the server omitted entries that the token may not read. */
  isFiltered: boolean;
  /** The percent-encoded value of `?after` for the next page of a list, or null on the last page. */
  next: string | null;
  text: string;
};

type Options = {
  method?: string;
  /** Whether the request changes nothing, so that it can be repeated. The default is true if there is no `method`. */
  isRead?: boolean;
  query?: Record<string, string | number | undefined>;
  body?: Uint8Array<ArrayBuffer> | string;
  signal?: AbortSignal;
  /** The ACL token to send instead of the stored one. */
  token?: string;
  /** Fails the request if it takes longer. Without it, a server that hangs causes no error. */
  timeoutMs?: number;
  /** An error status that is returned, not thrown, if it has a JSON body. A rate limit or a proxy responds with text. */
  resultStatus?: number;
};

/** The highest `X-Consul-Index` seen in any response. */
let latestIndex = 0;
const indexListeners = new Set<(index: number) => void>();

/** Returns the highest index seen in any response, and re-renders the component when it changes. */
export function useLatestIndex(): number {
  const [index, setIndex] = useState(latestIndex);
  useEffect(() => {
    indexListeners.add(setIndex);
    return () => void indexListeners.delete(setIndex);
  }, []);
  return index;
}

/** Resets the highest index seen. Call it when the server or the token changes. */
export function resetLatestIndex(): void {
  latestIndex = 0;
  indexListeners.forEach((listener) => listener(0));
}

/** The endpoint that describes the request's own token. */
export const TOKEN_SELF_PATH = "/v1/acl/token/self";
/** The endpoints that describe the contacted agent, whatever `?dc` says. */
const AGENT_PATHS = /^\/v1\/(agent\/|catalog\/datacenters)/;
/** The window event dispatched for a 403 response. Its `detail` is the response body. */
export const FORBIDDEN_EVENT = "lictor-forbidden";

/**
 * Sends a request for the page's datacenter to the current server. A 404 is returned, not thrown, because it is the normal
 * response for a missing key.
 *
 * Without a leader, a read is sent with `?stale`. A read in flight is sent again when the cluster loses or regains its leader.
 * Otherwise it would wait for a leader and fail, or stay a stale read for as long as it blocks.
 * @throws {ApiError} on a network error or any other error status
 */
export async function request(path: string, options: Options = {}): Promise<ApiResponse> {
  if (!(options.isRead ?? !options.method)) return send(path, options);
  for (;;) {
    const change = leaderChange();
    const query = { ...options.query, stale: hasLeader() ? undefined : "" };
    try {
      return await send(path, { ...options, query, signal: anySignal(options.signal, change) });
    } catch (error) {
      if (!change.aborted || options.signal?.aborted) throw error;
    }
  }
}

async function send(path: string, options: Options): Promise<ApiResponse> {
  const headers: Record<string, string> = {};
  const token = options.token ?? currentToken();
  if (token) headers["X-Consul-Token"] = token;
  const timeout = options.timeoutMs ? AbortSignal.timeout(options.timeoutMs) : undefined;
  const dc = DATACENTER && !AGENT_PATHS.test(path) ? DATACENTER : undefined;
  const isWrite = !(options.isRead ?? !options.method);
  let response: Response;
  let text: string;
  try {
    response = await fetch(getSettings().server + withQuery(path, { ...options.query, dc }), {
      method: options.method ?? "GET",
      body: options.body,
      headers,
      signal: anySignal(options.signal, timeout),
      cache: "no-store",
      credentials: "same-origin",
    });
    text = await response.text();
  } catch (error) {
    if (options.signal?.aborted) throw error;
    throw new ApiError(isWrite ? UNCONFIRMED_WRITE : describeNetworkError(timeout?.aborted), 0);
  }
  if (response.status === 403 && path !== TOKEN_SELF_PATH) dispatchEvent(new CustomEvent(FORBIDDEN_EVENT, { detail: text }));
  if (response.status >= 500) reportFailure(text, isWrite, path.startsWith("/v1/acl/"));
  const isResult = response.status === options.resultStatus && response.headers.get("Content-Type")?.includes("json");
  if (!response.ok && response.status !== 404 && !isResult) throw new ApiError(describeStatus(response.status, text), response.status);
  const index = Number(response.headers.get("X-Consul-Index") ?? 0);
  if (index > latestIndex) {
    latestIndex = index;
    indexListeners.forEach((listener) => listener(index));
  }
  const isFiltered = response.headers.get("X-Consul-Results-Filtered-By-ACLs") === "true";
  return { status: response.status, index, isFiltered, next: response.headers.get("X-Lictor-Next"), text };
}

function anySignal(...signals: (AbortSignal | undefined)[]): AbortSignal {
  return AbortSignal.any(signals.filter((signal) => signal !== undefined));
}

/**
 * Parses the response body.
 * @throws {ApiError} if the status is 404 or the body is not JSON
 */
export function parseJson<T>(response: ApiResponse): T {
  if (response.status === 404) throw new ApiError(describeStatus(404, response.text), 404);
  try {
    return JSON.parse(response.text) as T;
  } catch {
    throw new ApiError("Failed to parse the response as JSON. Check that the address belongs to a Lictor server.", response.status);
  }
}

function withQuery(path: string, query: Options["query"] = {}): string {
  const pairs = Object.entries(query).filter(([, value]) => value !== undefined);
  if (pairs.length === 0) return path;
  return path + (path.includes("?") ? "&" : "?") + pairs.map(([name, value]) => `${name}=${encodeURIComponent(value!)}`).join("&");
}

const UNCONFIRMED_WRITE = "The server did not confirm the change. When it responds again, check whether the change took effect.";

function describeNetworkError(isTimeout?: boolean): string {
  const { server } = getSettings();
  const nextStep = "Check that it is running and reachable, or open the UI of another server.";
  if (isTimeout) return `The server did not respond. ${nextStep}`;
  if (!server) return `Failed to connect to the server. ${nextStep}`;
  return `Failed to connect to ${server}. Check that it is running and was started with -cors='${location.origin}'.`;
}

/** Returns the primary datacenter if `text` is the error of a secondary that has no copy of its ACLs yet. */
export function uncopiedPrimary(text: string): string | undefined {
  return /has not replicated the ACLs of its primary datacenter (\S+)/.exec(text)?.[1];
}

function describeStatus(status: number, text: string): string {
  const detail = text.trim().slice(0, 300).replace(/\.$/, "");
  if (/blocked by agent configuration/.test(detail)) {
    return "The agent's http_config.block_endpoints setting blocks this request. Change the setting, or use another agent.";
  }
  if (status === 429 && !detail) return "Too many requests: the agent's limits.rpc_rate is exceeded. Try again later.";
  if (status === 403 && uncopiedPrimary(detail)) return detail;
  if (status === 401 || status === 403) {
    const permission = /lacks permission (.*?)(\. The anonymous token .*)?$/.exec(detail)?.[1];
    if (permission) return `Permission denied: your token lacks ${permission}. ${USE_ANOTHER_TOKEN}`;
    return `The server rejected the request: ${detail || "permission denied"}. ${USE_ANOTHER_TOKEN}`;
  }
  if (/no cluster leader/i.test(detail)) return "The request had no effect, because the cluster has no leader. Try again after one has been elected.";
  if (status === 404) return `${detail || "Not found (HTTP 404)"}. Check the link, or choose from the list.`;
  if (status === 501) return "This server does not support the request (HTTP 501). Upgrade it, or use another server.";
  const failure = detail ? `Request failed: ${detail}.` : `Request failed with HTTP status ${status}.`;
  if (status === 429) return `${failure} Try again later.`;
  if (status < 500) return `${failure} Correct the input and try again.`;
  return `${failure} If that does not explain the cause, run \`lictor doctor${DATACENTER_FLAG}\`.`;
}

const USE_ANOTHER_TOKEN = "Use a token that has the required permission.";

/** Returns whether another token could make the request succeed. */
export function isDenial(error: Error): boolean {
  return error.message.endsWith(USE_ANOTHER_TOKEN);
}

/** Returns the permission that a denied request needs, such as `'key:read' on "app/a"`, if the server named it. */
export function missingPermission(error: Error): string | undefined {
  return isDenial(error) ? /your token lacks (.*)\. Use a token/.exec(error.message)?.[1] : undefined;
}

export function isUnreachable(error: Error): boolean {
  return error instanceof ApiError && error.status === 0;
}

/** Returns whether the server responded that it cannot serve the request at present. */
export function isServerFailure(error: Error): boolean {
  return error instanceof ApiError && (error.status >= 500 || error.status === 429);
}

/** The `wait` parameter of a blocking query. */
const BLOCKING_WAIT = "55s";
/** The delay between blocking queries, which coalesces bursts of changes. */
const PAUSE_MS = 150;
/** The delay between requests if the index did not change or there is no index to block on. */
const POLL_MS = 2000;

/**
 * Runs blocking queries on `path` until `signal` aborts, and calls `onResponse` for each change. Pauses while the tab is
 * hidden, because all tabs share the browser's small connection limit per server.
 */
export async function watch(
  path: string,
  query: Options["query"],
  signal: AbortSignal,
  onResponse: (response: ApiResponse) => void,
  onError: (error: Error) => void,
): Promise<void> {
  let index = 0;
  let text = "";
  let failures = 0;
  while (!signal.aborted) {
    await untilVisible(signal);
    const hidden = new AbortController();
    const abortIfHidden = () => document.hidden && hidden.abort();
    document.addEventListener("visibilitychange", abortIfHidden);
    try {
      const blocking = index ? { index, wait: BLOCKING_WAIT } : {};
      const combined = AbortSignal.any([signal, hidden.signal]);
      const response = await request(path, { query: { ...query, ...blocking }, signal: combined });
      failures = 0;
      // A snapshot restore can repeat an index with another result.
      const isNew = response.index === 0 || response.index !== index || response.text !== text;
      text = response.text;
      // The index can go backwards after a snapshot restore. Reset it so that the next query does not block.
      index = response.index < index ? 0 : response.index;
      if (isNew && !signal.aborted) onResponse(response);
      await sleep(!isNew || index <= 1 ? POLL_MS : PAUSE_MS, signal);
    } catch (error) {
      if (signal.aborted) return;
      if (hidden.signal.aborted) continue;
      onError(error as Error);
      index = 0;
      await sleep(Math.min(1000 * 2 ** failures++, 10_000), signal);
    } finally {
      document.removeEventListener("visibilitychange", abortIfHidden);
    }
  }
}

/** Resolves after `ms` milliseconds, or as soon as `signal` aborts. */
export function sleep(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const finish = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", finish);
      resolve();
    };
    const timer = setTimeout(finish, ms);
    signal.addEventListener("abort", finish);
    if (signal.aborted) finish();
  });
}

/** Resolves when the tab is visible, or as soon as `signal` aborts. */
export function untilVisible(signal: AbortSignal): Promise<void> {
  if (!document.hidden) return Promise.resolve();
  return new Promise((resolve) => {
    const check = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener("visibilitychange", check);
      resolve();
    };
    document.addEventListener("visibilitychange", check);
    signal.addEventListener("abort", check, { once: true });
  });
}

export type WatchResult<T> = {
  /** Undefined until the first response. */
  data?: T;
  index: number;
  isFiltered?: boolean;
  error?: Error;
};

/**
 * Returns the data at `path` and keeps it current with blocking queries. A null `path` disables the watch. `parse` must not
 * change between renders.
 */
export function useWatch<T>(path: string | null, query: string, parse: (response: ApiResponse) => T): WatchResult<T> {
  const [result, setResult] = useState<WatchResult<T> & { watchKey: string | null }>({ index: 0, watchKey: null });
  const watchKey = path === null ? null : `${path}?${query}`;
  useEffect(() => {
    if (path === null) return;
    const controller = new AbortController();
    const onResponse = (response: ApiResponse) => {
      try {
        setResult({ data: parse(response), index: response.index, isFiltered: response.isFiltered, watchKey });
      } catch (error) {
        setResult((old) => ({ ...(old.watchKey === watchKey ? old : { index: 0, watchKey }), error: error as Error }));
      }
    };
    const onError = (error: Error) => setResult((old) => ({ ...(old.watchKey === watchKey ? old : { index: 0, watchKey }), error }));
    void watch(path, Object.fromEntries(new URLSearchParams(query)), controller.signal, onResponse, onError);
    return () => controller.abort();
  }, [watchKey]);
  return result.watchKey === watchKey ? result : { index: 0 };
}

/** Calls `poll` periodically while the tab is visible, and returns the error if the last call failed. */
export function usePoll(poll: (signal: AbortSignal) => Promise<unknown>, intervalMs: number, deps: unknown[]): Error | undefined {
  const [error, setError] = useState<Error>();
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    void (async () => {
      while (!signal.aborted) {
        await untilVisible(signal);
        try {
          await poll(signal);
          if (!signal.aborted) setError(undefined);
        } catch (error) {
          if (!signal.aborted) setError(error as Error);
        }
        await sleep(intervalMs, signal);
      }
    })();
    return () => controller.abort();
  }, deps);
  return error;
}

/** Calls `load` until it succeeds, and returns its last error. A request that the server has refused is not repeated. */
export function useLoad(load: (signal: AbortSignal) => Promise<unknown>, deps: unknown[]): Error | undefined {
  let attempt: Promise<unknown> | undefined;
  return usePoll((signal) => {
    attempt ??= load(signal).catch((error: Error) => {
      if (isUnreachable(error) || isServerFailure(error)) attempt = undefined;
      throw error;
    });
    return attempt;
  }, POLL_MS, deps);
}
