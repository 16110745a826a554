// Client-side routing. The URL path selects the view and the query holds its state. Keys go in the query, because not every
// key is valid in a path.
import { useEffect, useState } from "preact/hooks";
import { DATACENTER } from "./datacenter";

// The first base path is derived from this script's URL, because the server can be configured to serve the UI at a path
// other than `/ui/`.
const BASE_PATHS = [new URL("..", import.meta.url).pathname, "/mod/dashboard/"];
export const BASE_PATH = BASE_PATHS.find((path) => location.pathname.startsWith(path)) ?? BASE_PATHS[0]!;

/** The path names of each view. The first is canonical and the others are aliases. */
const VIEWS: Record<string, string[]> = {
  keys: ["keys", "", "browser", "kv"],
  locks: ["locks", "sessions"],
  services: ["services", "nodes"],
  cluster: ["cluster", "stats"],
  access: ["access", "acls"],
};

/** `path` is the percent-encoded path below the base path. */
export type Route = { view: string; query: Record<string, string>; path: string };

function currentRoute(): Route {
  // Before version 1.1, Consul's UI kept its path in the fragment, as in `/ui/#/dc1/kv/`.
  const path = location.pathname.slice(BASE_PATH.length) || (location.hash.startsWith("#/") ? location.hash.slice(2) : "");
  const name = path.replace(/\/$/, "");
  const view = Object.keys(VIEWS).find((view) => VIEWS[view]!.includes(name)) ?? "missing";
  return { view, query: Object.fromEntries(new URLSearchParams(location.search)), path };
}

/** Returns the URL of a view, by default in the page's datacenter. Undefined and empty query parameters are omitted. */
export function viewUrl(view: string, query: Record<string, string | undefined> = {}, dc = DATACENTER): string {
  const pairs = Object.entries({ ...query, dc }).filter(([, value]) => value);
  const text = pairs.map(([name, value]) => `${name}=${encodeURIComponent(value!).replace(/%2F/g, "/")}`).join("&");
  return BASE_PATH + view + (text && `?${text}`);
}

/** Navigates to a URL within the UI without reloading the page, unless it names another datacenter. */
export function navigate(url: string, mode: "push" | "replace" = "push"): void {
  if (url === location.pathname + location.search) return;
  const datacenter = new URL(url, location.href).searchParams.get("dc") ?? "";
  if (datacenter !== DATACENTER) return location[mode === "push" ? "assign" : "replace"](url);
  history[mode === "push" ? "pushState" : "replaceState"](null, "", url);
  dispatchEvent(new PopStateEvent("popstate"));
}

/** Returns the current route, and intercepts clicks on internal links. */
export function useRoute(): Route {
  const [route, setRoute] = useState(currentRoute);
  useEffect(() => {
    const onPopState = () => setRoute(currentRoute());
    addEventListener("popstate", onPopState);
    document.addEventListener("click", onLinkClick);
    return () => {
      removeEventListener("popstate", onPopState);
      document.removeEventListener("click", onLinkClick);
    };
  }, []);
  return route;
}

/** Handles clicks on internal links without reloading the page. */
function onLinkClick(event: MouseEvent): void {
  const link = (event.target as Element | null)?.closest?.("a");
  const isPlain = event.button === 0 && !event.metaKey && !event.ctrlKey && !event.shiftKey && !event.altKey;
  if (!link || !isPlain || event.defaultPrevented || link.hasAttribute("download") || link.target) return;
  if (link.origin !== location.origin || !link.pathname.startsWith(BASE_PATH)) return;
  event.preventDefault();
  navigate(link.pathname + link.search);
}
