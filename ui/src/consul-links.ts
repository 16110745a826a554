// Translates the URLs of Consul's web UI, which appear in bookmarks, runbooks and alerts, to views of this UI.

export type ConsulLink = { datacenter: string; view: string; query: Record<string, string | undefined> };

const ACL_KINDS = new Map([["tokens", "token"], ["policies", "policy"], ["roles", "role"]]);

/** Parses a percent-encoded path below the UI's base path, such as `dc1/kv/a/b/edit`. Returns null if no view matches. */
export function parseConsulLink(path: string): ConsulLink | null {
  // Consul Enterprise puts `_PARTITION` and `~NAMESPACE` before the datacenter. Lictor has only the default ones.
  const segments = path.replace(/^(_default\/)?(~default\/)?/, "").split("/");
  let decoded: string[];
  try {
    decoded = segments.map(decodeURIComponent);
  } catch {
    return null;
  }
  const [datacenter, section, ...rest] = decoded;
  const target = findView(section || "services", rest);
  return datacenter && target ? { datacenter, view: target[0], query: target[1] } : null;
}

function findView(section: string, rest: string[]): [string, ConsulLink["query"]] | null {
  const [name, detail] = rest;
  switch (section) {
    case "kv":
      return ["keys", keyQuery(rest)];
    case "services":
      return ["services", { service: name }];
    case "nodes":
      if (detail === "lock-sessions") return ["locks", { kind: "sessions" }];
      return ["services", name ? { node: name } : { kind: "nodes" }];
    case "acls": {
      const kind = ACL_KINDS.get(name || "tokens");
      return ["access", kind ? { kind, ...(detail === "create" ? { new: "1" } : { id: detail }) } : {}];
    }
    case "overview":
      return ["cluster", {}];
    default:
      return null;
  }
}

/** Consul's paths are `KEY/edit`, `PREFIX/create` and `PREFIX/`. */
function keyQuery(segments: string[]): ConsulLink["query"] {
  const asPrefix = (path: string) => (path === "" || path.endsWith("/") ? path : `${path}/`);
  const parent = segments.slice(0, -1).join("/");
  if (segments.at(-1) === "edit" && parent) return { key: parent };
  if (segments.at(-1) === "create") return { in: asPrefix(parent), new: "1" };
  return { in: asPrefix(segments.join("/")) };
}
