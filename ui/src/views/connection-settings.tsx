// Forms that select the server and the ACL token.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { isTokenUnknown } from "../acl";
import { missingPermission, uncopiedPrimary } from "../api";
import { ActionError, Field, formatCount } from "../components/primitives";
import { ConfirmDialog, Dialog, showToast } from "../components/dialog";
import { DATACENTER } from "../datacenter";
import { useFailures } from "../failures";
import { connect, currentToken, getSettings, updateSettings } from "../settings";
import { drafts } from "./unsaved-edits";

const UNKNOWN_TOKEN = "ACL token not found. It may have expired or been deleted. Enter another token.";

/** Parses a server address into an origin. Returns an empty string for the UI's own origin, and null if the address is invalid. */
function parseOrigin(text: string): string | null {
  if (!text) return "";
  try {
    const url = new URL(/^[a-z]+:\/\//i.test(text) ? text : `http://${text}`);
    const isPlain = /^https?:$/.test(url.protocol) && url.pathname === "/" && !url.search && !url.hash && !url.username;
    return isPlain ? (url.origin === location.origin ? "" : url.origin) : null;
  } catch {
    return null;
  }
}

export function ConnectionDialog({ onClose }: { onClose: () => void }): JSX.Element {
  const [server, setServer] = useState(getSettings().server);
  const [secret, setSecret] = useState(currentToken());
  const [error, setError] = useState<string>();
  const [isBusy, setBusy] = useState(false);
  const onServerInput = (text: string) => {
    setServer(text);
    const origin = parseOrigin(text);
    if (origin !== null) setSecret(currentToken(origin));
  };
  const submit = async (event: Event) => {
    event.preventDefault();
    const target = parseOrigin(server.trim());
    if (target === null) return setError("Invalid server address. Use the form http://host:port, without a path.");
    setBusy(true);
    try {
      const headers: Record<string, string> = secret ? { "X-Consul-Token": secret } : {};
      const response = await fetch(`${target}/v1/status/leader`, { cache: "no-store" });
      const hasLeader = (await response.text()).trim() !== '""';
      const query = new URLSearchParams({ ...(hasLeader ? {} : { stale: "" }), ...(DATACENTER ? { dc: DATACENTER } : {}) });
      const tokenResponse = secret ? await fetch(`${target}/v1/acl/token/self?${query}`, { headers, cache: "no-store" }) : response;
      // A secondary datacenter cannot check a token before its first copy of the ACLs.
      if (tokenResponse.status === 403 && !uncopiedPrimary(await tokenResponse.text())) return setError(UNKNOWN_TOKEN);
      if (!response.ok) return setError(`Request failed with HTTP status ${response.status}. Check that the address belongs to a Lictor server.`);
    } catch {
      return setError(`Failed to connect to ${target || "the server"}. Check that it is running and was started with -cors='${location.origin}'.`);
    } finally {
      setBusy(false);
    }
    connect(target, secret);
    onClose();
  };
  return (
    <Dialog title="Connection settings" onClose={onClose}>
      <form onSubmit={submit}>
        <Field name="Server address" hint={<>Leave empty to use the server that serves this UI. Any other server must allow this origin with <code>-cors</code>.</>}
          input={(ids) => (
            <input {...ids} type="text" inputMode="url" placeholder={location.origin} value={server} autocomplete="off" spellcheck={false}
              onInput={(event) => onServerInput(event.currentTarget.value)} />
          )} />
        <Field name="ACL token" hint={`The token is stored until you close this tab, and is sent only to this server${DATACENTER && `, for datacenter ${DATACENTER}`}.`}
          input={(ids) => (
            <input {...ids} type="password" value={secret} autocomplete="off" onInput={(event) => setSecret(event.currentTarget.value.trim())} />
          )} />
        <ActionError message={error} />
        <div class="actions">
          <button type="button" onClick={onClose}>Cancel</button>
          <button class="primary" disabled={isBusy}>Connect</button>
        </div>
      </form>
    </Dialog>
  );
}

/** Removes the tokens for all servers, and the drafts, which contain values that were read with them. */
export function LogoutButton(): JSX.Element {
  const [isConfirming, setConfirming] = useState(false);
  const logOut = async () => {
    drafts.clear();
    updateSettings({ tokens: {} });
    showToast("Logged out.");
  };
  return (
    <>
      <button type="button" onClick={() => (drafts.count() > 0 ? setConfirming(true) : logOut())}>Log out</button>
      {isConfirming && (
        <ConfirmDialog title="Log out?" action="Discard and log out" onConfirm={logOut} onClose={() => setConfirming(false)}>
          <p>Your unsaved changes to {formatCount(drafts.count(), "key")} will be discarded.</p>
        </ConfirmDialog>
      )}
    </>
  );
}

/** The login bar, shown while ACLs are enabled and the UI has no valid token. It is also the banner for denied requests. */
export function LoginBar(): JSX.Element {
  const [secret, setSecret] = useState("");
  const isUnknown = currentToken() !== "";
  const [isBusy, setBusy] = useState(false);
  const [isRejected, setRejected] = useState(false);
  const permission = useFailures().map(missingPermission).find(Boolean);
  const problem = isRejected ? "ACL token not found. Check that you entered its SecretID correctly." : isUnknown && UNKNOWN_TOKEN;
  const submit = async (event: Event) => {
    event.preventDefault();
    const { server } = getSettings();
    setRejected(false);
    setBusy(true);
    if (secret && (await isTokenUnknown(secret))) setRejected(true);
    else if (server === getSettings().server) connect(server, secret);
    setBusy(false);
  };
  return (
    <form class="login" onSubmit={submit}>
      <label for="token">
        {problem ? <span role="alert">{problem}</span> : (
          <>
            ACLs are enabled. Log in with a token{DATACENTER && ` that is valid in datacenter ${DATACENTER}`}.
            {permission && ` This page needs ${permission}.`}
          </>
        )}
      </label>
      <input id="token" type="password" placeholder="ACL token" value={secret} autocomplete="off" onInput={(event) => setSecret(event.currentTarget.value.trim())} />
      <button class="primary" disabled={isBusy || (!secret && !isUnknown)}>{secret || !isUnknown ? "Log in" : "Continue without a token"}</button>
    </form>
  );
}
