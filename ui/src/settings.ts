// Persistent settings. The theme and the server address are in `localStorage`. ACL tokens are in `sessionStorage`, so they
// are discarded when the tab closes.
import { useEffect, useState } from "preact/hooks";
import { DATACENTER } from "./datacenter";

export type Theme = "system" | "light" | "dark";

type Settings = {
  theme: Theme;
  /** The server's origin, such as `https://b.example:8501`. Empty for the server that served the UI. */
  server: string;
  /** ACL tokens by `tokenKey`, so that a token is sent only to the server and the datacenter for which it was entered. */
  tokens: Record<string, string>;
};

const STORAGE_KEY = "lictor";
let settings: Settings = { theme: "system", server: "", tokens: {} };
try {
  const stored = JSON.parse(localStorage.getItem(STORAGE_KEY) ?? "{}");
  settings = { ...settings, ...stored, tokens: JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "{}") };
  // Tokens must not stay in `localStorage`. Saving again removes them.
  if (stored.tokens) save();
} catch {
  // Storage is unavailable or holds invalid JSON. Use the defaults.
}

function save(): void {
  const { tokens, ...others } = settings;
  localStorage.setItem(STORAGE_KEY, JSON.stringify(others));
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(tokens));
}

const listeners = new Set<() => void>();

export function getSettings(): Settings {
  return settings;
}

function tokenKey(server: string): string {
  return DATACENTER ? `${server} ${DATACENTER}` : server;
}

/** Returns the ACL token for the page's datacenter at `server`, or an empty string. */
export function currentToken(server = settings.server): string {
  return settings.tokens[tokenKey(server)] ?? "";
}

/** Makes the current token that of the server's own datacenter. Call it once `?dc` is known to name that one. */
export function adoptToken(): void {
  const { [tokenKey(settings.server)]: secret, ...others } = settings.tokens;
  if (secret) updateSettings({ tokens: { ...others, [settings.server]: secret } });
}

/** Applies and saves a settings change, and re-renders the components that use `useSettings`. */
export function updateSettings(update: Partial<Settings>): void {
  settings = { ...settings, ...update };
  try {
    save();
  } catch {
    // Storage is unavailable, so the change lasts only until the page is unloaded.
  }
  document.documentElement.dataset.theme = settings.theme;
  listeners.forEach((listener) => listener());
}

/** Switches to `server` and stores its token. An empty `secret` removes the stored token. */
export function connect(server: string, secret: string): void {
  const { [tokenKey(server)]: _, ...others } = settings.tokens;
  updateSettings({ server, tokens: secret ? { ...others, [tokenKey(server)]: secret } : others });
}

// The Back button can restore a page from memory, with tokens that a later page in this tab has removed.
addEventListener("pageshow", ({ persisted }) => {
  if (persisted && (sessionStorage.getItem(STORAGE_KEY) ?? "{}") !== JSON.stringify(settings.tokens)) location.reload();
});

export function useSettings(): Settings {
  const [, rerender] = useState({});
  useEffect(() => {
    const listener = () => rerender({});
    listeners.add(listener);
    return () => void listeners.delete(listener);
  }, []);
  return settings;
}

document.documentElement.dataset.theme = settings.theme;
