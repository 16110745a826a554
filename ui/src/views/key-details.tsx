// The side pane for one key: its value, lock, metadata and actions.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { usePermissions } from "../acl";
import { useLoad, useWatch, type WatchResult } from "../api";
import { formatSize, toHex, toText } from "../value-encoding";
import * as kv from "../kv";
import type { Entry } from "../kv";
import { ConfirmDialog, showToast } from "../components/dialog";
import { CopyButton, Detail, EmptyState, Notice } from "../components/primitives";
import { Icon } from "../components/icons";
import { SidePane } from "../components/side-pane";
import { defaultFormat, type Format, FormatSelector, Value } from "../components/value-viewer";
import { useReportFailure } from "../failures";
import { navigate, viewUrl } from "../router";
import { destroySession, formatLockDelay, type Session, sessionName } from "../sessions";
import { drafts } from "./unsaved-edits";
import { Editor } from "./key-editor";
import { KeyHistory } from "./key-history";
import { IRREVERSIBLE, removeIfUnchanged } from "./keys";
import { LastHolder } from "./session-endings";

type EntryState = { entry?: Entry | null; error?: Error; refresh: () => Promise<Entry | null> };

/** Watches one key. `entry` is undefined while loading, and null if the key does not exist. */
function useEntry(name: string): EntryState {
  const isWatched = kv.isPathSafe(name);
  const watched = useWatch(isWatched ? kv.keyPath(name) : null, "explain=", kv.parseEntry);
  const [refreshed, setRefreshed] = useState<{ entry: Entry | null; since: number; replaces: WatchResult<unknown> }>();
  const refresh = async () => {
    const entry = await kv.readEntry(name);
    setRefreshed({ entry, since: entry?.modifyIndex ?? watched.index, replaces: watched });
    return entry;
  };
  const error = useLoad(async () => isWatched || refresh(), []);
  // An explicit refresh can be newer than the watch's last response: after a write, or if only the TTL has changed.
  const isAhead = refreshed !== undefined && (watched.data === undefined || refreshed.replaces === watched || refreshed.since > watched.index);
  return { entry: isAhead ? refreshed.entry : watched.data, error: watched.error ?? error, refresh };
}

type PaneProps = { name: string; prefix: string; query: Record<string, string>; sessions?: Session[] };

export function EntryPane({ name, prefix, query, sessions }: PaneProps): JSX.Element {
  const { entry, error, refresh } = useEntry(name);
  useReportFailure(error);
  const [isEditing, setEditing] = useState(() => drafts.has(name));
  const [confirming, setConfirming] = useState<"delete" | "release" | "invalidate">();
  const node = sessions?.find((session) => session.ID === entry?.session)?.Node;
  const [canWrite, canInvalidate] = usePermissions(["write", "key", name], ["write", "session", node]);
  const back = viewUrl("keys", { in: prefix, deleted: query.deleted });
  const isHistory = query.history !== undefined;
  const edit = () => setEditing(true);
  // A change of the TTL alone does not wake the watch, so read the key again before an action that affects the TTL. The watch
  // reports any error.
  useEffect(() => {
    if (isEditing || isHistory || confirming === "release") refresh().catch(() => {});
  }, [isEditing, isHistory, confirming]);
  const actions = (
    <>
      <CopyButton text={name} label="key" />
      {entry && !isEditing && canWrite && (
        <>
          <button type="button" onClick={edit} data-hotkey="e">Edit</button>
          <button type="button" class="danger" onClick={() => setConfirming("delete")}>Delete</button>
        </>
      )}
    </>
  );
  const remove = async () => {
    await removeIfUnchanged(name, entry ?? null);
    navigate(back);
  };
  const release = async () => {
    if (!(await kv.release(entry!))) throw new Error("Failed to release the lock: the key may have changed. Review it and try again.");
    await refresh();
    showToast(`Released the lock on ${name}.`);
  };
  const invalidateSession = async () => {
    await destroySession(entry!.session!);
    showToast("Invalidated the session.");
  };
  return (
    <SidePane title={name} label="Key details" back={back} actions={actions}>
      {isEditing && entry !== undefined && (
        <Editor name={name} live={entry} refresh={refresh} onDone={() => setEditing(false)} />
      )}
      {!isEditing && (
        <nav class="segments" aria-label="Key views">
          <a href={viewUrl("keys", { ...query, history: undefined })} aria-current={isHistory ? undefined : "page"}>Current</a>
          <a href={viewUrl("keys", { ...query, history: "1" })} aria-current={isHistory ? "page" : undefined}>History</a>
        </nav>
      )}
      {!isEditing && isHistory && entry !== undefined && <KeyHistory name={name} live={entry} canWrite={canWrite} refresh={refresh} />}
      {!isEditing && !isHistory && entry !== undefined && <LastHolder key={name} name={name} version={entry?.modifyIndex} isHeld={Boolean(entry?.session)} />}
      {!isEditing && !isHistory && entry === null && (
        <EmptyState title="Key not found">
          {canWrite && <p><button type="button" class="primary" onClick={edit}>Create key</button></p>}
        </EmptyState>
      )}
      {!isEditing && !isHistory && entry && (
        <>
          {entry.session && <LockInfo entry={entry} sessions={sessions} canRelease={canWrite} canInvalidate={canInvalidate} onAction={setConfirming} />}
          <ValueSection entry={entry} />
          <Metadata entry={entry} />
        </>
      )}
      {confirming === "delete" && (
        <ConfirmDialog title="Delete this key?" action="Delete" onConfirm={remove} onClose={() => setConfirming(undefined)}>
          <p><code>{name}</code> will be deleted, unless it is modified first. {IRREVERSIBLE}</p>
          {entry?.session && <Notice tone="warn">This key is locked. If you delete it, the holder loses the lock.</Notice>}
        </ConfirmDialog>
      )}
      {confirming === "release" && (
        <ConfirmDialog title="Release this lock?" action="Release" onConfirm={release} onClose={() => setConfirming(undefined)}>
          <p>The lock will be released on behalf of its session, which stays valid. The client may continue to act as if it held the lock.</p>
          {entry?.ttl && <Notice tone="warn">A release removes the key's TTL of {entry.ttl}. The key will be permanent.</Notice>}
        </ConfirmDialog>
      )}
      {confirming === "invalidate" && (
        <ConfirmDialog title="Invalidate this session?" action="Invalidate session" onConfirm={invalidateSession} onClose={() => setConfirming(undefined)}>
          <p>All locks held by <b>{sessionName(entry?.session ?? "", sessions)}</b> will be released. If the session's behavior is <code>delete</code>, the locked keys will be deleted.</p>
        </ConfirmDialog>
      )}
    </SidePane>
  );
}

type LockProps = { entry: Entry; sessions?: Session[]; canRelease?: boolean; canInvalidate?: boolean; onAction: (action: "release" | "invalidate") => void };

function LockInfo({ entry, sessions, canRelease, canInvalidate, onAction }: LockProps): JSX.Element {
  const session = sessions?.find((session) => session.ID === entry.session);
  return (
    <section class="lock" aria-label="Lock">
      <Icon name="lock" />
      <div>
        <p>
          Locked by <a href={viewUrl("locks", { session: entry.session! })}><b>{sessionName(entry.session!, sessions)}</b></a>
          {session && <> on node <b>{session.Node}</b></>}
        </p>
        <p class="muted">
          {session && (session.TTL ? `TTL ${session.TTL}. ` : "No TTL. ")}
          {session && (session.Behavior === "delete" ? "The key is deleted when the session is invalidated. " : "")}
          {session && (session.LockDelay ? `Lock-delay ${formatLockDelay(session.LockDelay)}. ` : "No lock-delay. ")}
          Acquired {entry.lockIndex === 1 ? "once" : `${entry.lockIndex} times`}.{" "}
          <a href={viewUrl("locks", { key: entry.key })}>Show waiters</a>
        </p>
      </div>
      <div class="actions">
        {canRelease && <button type="button" onClick={() => onAction("release")}>Release</button>}
        {canInvalidate && <button type="button" onClick={() => onAction("invalidate")}>Invalidate session</button>}
      </div>
    </section>
  );
}

function ValueSection({ entry }: { entry: Entry }): JSX.Element {
  const [selected, setSelected] = useState<Format>();
  const format = selected ?? defaultFormat(entry.value);
  const text = toText(entry.value);
  const allowed: Format[] = text === null ? ["hex"] : defaultFormat(entry.value) === "json" ? ["text", "json", "hex"] : ["text", "hex"];
  return (
    <section class="value-section" aria-label="Value">
      <div class="toolbar">
        <FormatSelector format={format} onFormat={setSelected} allowed={allowed} />
        <span class="muted">{formatSize(entry.value.length)}</span>
        <CopyButton text={format === "hex" ? toHex(entry.value) : (text ?? "")} label="value" />
        <DownloadButton entry={entry} />
      </div>
      <Value key={entry.key} value={entry.value} format={format} />
    </section>
  );
}

function DownloadButton({ entry }: { entry: Entry }): JSX.Element {
  const save = () => {
    const url = URL.createObjectURL(new Blob([new Uint8Array(entry.value)]));
    const link = Object.assign(document.createElement("a"), { href: url, download: entry.key.split("/").pop() || "value" });
    link.click();
    URL.revokeObjectURL(url);
  };
  return (
    <button type="button" class="quiet" aria-label="Download value" title="Download value" onClick={save}>
      <Icon name="download" />
    </button>
  );
}

function Metadata({ entry }: { entry: Entry }): JSX.Element {
  return (
    <dl class="details">
      {entry.modified && <Detail name="Modified">{entry.modified}</Detail>}
      {entry.ttl && <Detail name="TTL">{entry.ttl} (the key is deleted this long after its last write)</Detail>}
      <Detail name="ModifyIndex">{entry.modifyIndex}</Detail>
      <Detail name="CreateIndex">{entry.createIndex}</Detail>
      <Detail name="LockIndex">{entry.lockIndex}</Detail>
      <Detail name="Flags">{entry.flags}</Detail>
      <Detail name="Session">{entry.session ? <a href={viewUrl("locks", { session: entry.session })}><code>{entry.session}</code></a> : "none"}</Detail>
    </dl>
  );
}

/** The side pane for creating a key. */
export function NewKeyPane({ prefix }: { prefix: string }): JSX.Element {
  const [name, setName] = useState(prefix);
  const [existing, setExisting] = useState<Entry | null>(null);
  const back = viewUrl("keys", { in: prefix });
  const refresh = async () => {
    const entry = await kv.readEntry(name);
    setExisting(entry);
    return entry;
  };
  return (
    <SidePane title="New key" label="New key" back={back}>
      <Editor name={name} onName={(name) => (setName(name), setExisting(null))} live={existing} refresh={refresh}
        onDone={(saved) => navigate(saved ? viewUrl("keys", { key: name }) : back)} />
    </SidePane>
  );
}
