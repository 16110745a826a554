// ACL state: whether ACLs are enabled, the current token, and its permissions.
import { createContext } from "preact";
import { useContext, useEffect, useState } from "preact/hooks";
import { ApiError, FORBIDDEN_EVENT, parseJson, request, sleep, TOKEN_SELF_PATH, uncopiedPrimary } from "./api";
import type { AclObject } from "./acl-objects";
import { STATUS_TIMEOUT_MS } from "./cluster-status";
import { hasLeader, useHasLeader } from "./leader";

export type AclStatus = {
  isEnabled: boolean;
  /** Set if the server resolved the token that the UI sends. */
  token?: AclObject;
  /** The primary datacenter, while this is a secondary that has no copy of its ACLs and therefore denies all requests. */
  uncopiedPrimary?: string;
};

/** The ACL status of the current connection. Undefined until the server has responded. */
export const AclContext = createContext<AclStatus | undefined>(undefined);

const RETRY_MS = 2000;

/**
 * Fetches the ACL status once per `connectionKey` (server and token). Fetches it again if a 403 response shows that ACLs
 * were enabled or that the token no longer exists, and repeatedly while a secondary datacenter has no copy of the ACLs.
 */
export function useAclStatus(connectionKey: string): AclStatus | undefined {
  const [result, setResult] = useState<{ connectionKey: string; status: AclStatus }>();
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    let status: AclStatus | undefined;
    const refresh = async () => {
      for (status = undefined; !status && !signal.aborted; ) {
        const latest = await fetchAclStatus(signal).catch(() => undefined);
        if (latest && !signal.aborted) setResult({ connectionKey, status: latest });
        if (latest && !latest.uncopiedPrimary) status = latest;
        else await sleep(RETRY_MS, signal);
      }
    };
    const onForbidden = (event: Event) => {
      const { detail } = event as CustomEvent<string>;
      const isTokenGone = detail.includes("ACL not found");
      if (status && (!status.isEnabled || (status.token && isTokenGone) || uncopiedPrimary(detail))) void refresh();
    };
    addEventListener(FORBIDDEN_EVENT, onForbidden);
    void refresh();
    return () => {
      controller.abort();
      removeEventListener(FORBIDDEN_EVENT, onForbidden);
    };
  }, [connectionKey]);
  return result?.connectionKey === connectionKey ? result.status : undefined;
}

async function fetchAclStatus(signal: AbortSignal): Promise<AclStatus> {
  try {
    return { isEnabled: true, token: parseJson<AclObject>(await request(TOKEN_SELF_PATH, { signal })) };
  } catch (error) {
    const status = error instanceof ApiError ? error.status : 0;
    if (status === 403) return { isEnabled: true, uncopiedPrimary: uncopiedPrimary((error as ApiError).message) };
    if ([401, 404, 501].includes(status)) return { isEnabled: false };
    throw error;
  }
}

/** Returns whether `token` is known not to exist. Without a leader the result is false, because the server may lack a recent token. */
export async function isTokenUnknown(token: string): Promise<boolean> {
  try {
    await request(TOKEN_SELF_PATH, { token, timeoutMs: STATUS_TIMEOUT_MS });
    return false;
  } catch (error) {
    return hasLeader() && error instanceof ApiError && error.status === 403 && error.message.includes("ACL not found");
  }
}

/** An operation to authorize, such as `["write", "key", "app/x"]`. */
export type Operation = [access: "read" | "write", resource: string, name?: string];

/**
 * Returns whether the current token is allowed to perform each operation. All results are false until the server responds. The
 * check needs a leader, so without one, operations that have not been checked count as allowed.
 */
export function usePermissions(...operations: Operation[]): boolean[] {
  const isEnabled = useContext(AclContext)?.isEnabled;
  const hasLeader = useHasLeader();
  const body = JSON.stringify(operations.map(([Access, Resource, Segment = ""]) => ({ Resource, Access, Segment })));
  const [result, setResult] = useState<{ body: string; allowed: boolean[] }>();
  useEffect(() => {
    if (!isEnabled || !hasLeader) return;
    const controller = new AbortController();
    const { signal } = controller;
    const report = (allowed: boolean[]) => signal.aborted || setResult({ body, allowed });
    request("/v1/internal/acl/authorize", { method: "POST", isRead: true, body, signal })
      .then((response) => report(parseJson<{ Allow: boolean }[]>(response).map(({ Allow }) => Allow)))
      // If the check fails, offer every action. The server still enforces ACLs on the actual request.
      .catch(() => report(operations.map(() => true)));
    return () => controller.abort();
  }, [isEnabled, hasLeader, body]);
  if (isEnabled && result?.body === body) return result.allowed;
  return operations.map(() => isEnabled === false || !hasLeader);
}
