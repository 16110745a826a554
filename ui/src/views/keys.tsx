// The Key/Value view: the keys under one prefix on the left, and the selected key on the right.
import type { JSX } from "preact";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { usePermissions } from "../acl";
import { useWatch } from "../api";
import { DATACENTER_FLAG } from "../datacenter";
import { formatSize, preview, valueKind } from "../value-encoding";
import * as kv from "../kv";
import type { Entry } from "../kv";
import { ConfirmDialog, showToast } from "../components/dialog";
import { EmptyList } from "../components/empty-list";
import { Chip, ErrorText, formatCount, Notice } from "../components/primitives";
import { Icon } from "../components/icons";
import { VirtualTable } from "../components/virtual-table";
import { useReportFailure } from "../failures";
import { isMatch, useKeySearch } from "../key-search";
import { navigate, viewUrl } from "../router";
import { type Session, sessionName, useSessions } from "../sessions";
import { currentToken } from "../settings";
import { drafts } from "./unsaved-edits";
import { EntryPane, NewKeyPane } from "./key-details";
import { DeletedKeys } from "./key-history";

export const IRREVERSIBLE = "Without a retention rule, this cannot be undone.";

const COLUMNS = ["Key", "Value", "Session", "Flags", "ModifyIndex"].map((name) => ({ name, class: `col-${name.toLowerCase()}` }));

export function KeysView({ query }: { query: Record<string, string> }): JSX.Element {
  const selected = query.key;
  const showsDeleted = query.deleted !== undefined;
  // The list of deleted keys includes nested keys, so the selected key does not imply its prefix.
  const prefix = query.in ?? (selected && !showsDeleted ? kv.parentPrefix(selected) : "");
  const listed = useWatch(kv.keyPath(prefix), "keys=&separator=/", kv.parseKeys);
  const sessions = useSessions().data;
  const [canWrite] = usePermissions(["write", "key", prefix]);
  const [filter, setFilter] = useState("");
  const [deleteTarget, setDeleteTarget] = useState<string>();
  const filterField = useRef<HTMLInputElement>(null);
  useEffect(() => setFilter(""), [prefix]);

  const search = useKeySearch(prefix, showsDeleted ? "" : filter, listed.index);
  const isSearching = filter !== "" && !search.matches && !search.error;
  useReportFailure(listed.error ?? search.error);
  // The matches at this level come first, and do not wait for the search.
  const names = useMemo(() => {
    const found = (listed.data ?? []).filter((name) => isMatch(name, prefix, filter));
    const isPrefix = (name: string) => name !== prefix && name.endsWith("/");
    const nested = search.matches?.keys.filter((name) => kv.parentPrefix(name) !== prefix) ?? [];
    return [...found.filter(isPrefix), ...found.filter((name) => !isPrefix(name)), ...nested];
  }, [listed.data, search.matches, filter, prefix]);
  const summary = isSearching ? "Searching…"
    : search.matches?.isTruncated ? `The first ${formatCount(names.length, "match", "matches")}`
    : filter ? formatCount(names.length, "match", "matches") : formatCount(names.length, "item");
  const [entries, onView] = useEntries(names, prefix, listed.index);

  const open = (name: string) => navigate(itemUrl(name, prefix));
  const onRowKey = (event: KeyboardEvent, name: string) => {
    const keys: Record<string, () => void> = {
      ArrowRight: () => open(name),
      ArrowLeft: () => prefix && navigate(viewUrl("keys", { in: kv.parentPrefix(prefix) })),
      Backspace: () => prefix && navigate(viewUrl("keys", { in: kv.parentPrefix(prefix) })),
      Delete: () => setDeleteTarget(name),
    };
    if (!keys[event.key]) return;
    event.preventDefault();
    keys[event.key]!();
  };
  const onFilterSubmit = (event: Event) => {
    event.preventDefault();
    const path = filter.startsWith("/") ? filter.slice(1) : prefix + filter;
    if (showsDeleted && !filter.includes("/")) return;
    if (names.length && !filter.includes("/")) open(names[0]!);
    else if (path.endsWith("/") || path === "") navigate(viewUrl("keys", { in: path }));
    else navigate(viewUrl("keys", { key: path }));
  };
  const isPaneOpen = selected !== undefined || query.new !== undefined;
  return (
    <div class={`panes ${isPaneOpen ? "with-side-pane" : ""}`}>
      <section class="list" aria-label="Key/Value browser">
        <div class="toolbar">
          <h1 class="hidden">Key/Value</h1>
          <Breadcrumbs prefix={prefix} />
          <form class="filter" role="search" onSubmit={onFilterSubmit}>
            <input ref={filterField} type="search" data-hotkey="/" aria-label="Search keys at all levels, or type a path and press Enter"
              placeholder="Search or go to path" value={filter} autocomplete="off" spellcheck={false}
              onInput={(event) => setFilter(event.currentTarget.value)} />
          </form>
          {prefix && canWrite && !showsDeleted && (
            <button type="button" class="quiet" onClick={() => setDeleteTarget(prefix)} aria-label={`Delete prefix ${prefix}`} title="Delete this prefix"><Icon name="trash" /></button>
          )}
          {/* A token without write permission on the root may still have it on some prefix. */}
          {(canWrite || (!prefix && currentToken())) && <a class="button primary" href={viewUrl("keys", { in: prefix, new: "1" })} data-hotkey="n"><Icon name="plus" />New key</a>}
        </div>
        {showsDeleted && <DeletedKeys key={prefix} prefix={prefix} filter={filter} selected={selected} index={listed.index} />}
        {!showsDeleted && listed.data && (names.length
          ? <VirtualTable label={`Keys under ${prefix || "the root"}`} columns={COLUMNS} items={names} idOf={(name) => name} selected={selected}
              onView={onView} onKey={onRowKey} rowClass={(name) => (entries.get(name)?.isChanged ? "changed" : "")}
              row={(name) => <KeyRow name={name} prefix={prefix} entry={entries.get(name)?.entry} sessions={sessions} />} />
          : <NoKeys prefix={prefix} filter={filter} isSearching={isSearching} isFiltered={listed.isFiltered || search.matches?.isFiltered} />)}
        <p class="footer">
          {showsDeleted
            ? <span>To restore many keys at once, use <code>lictor kv rollback{DATACENTER_FLAG}</code>.</span>
            : <span aria-live="polite">{listed.data && summary}</span>}
          <a href={viewUrl("keys", { in: prefix, deleted: showsDeleted ? "" : "1" })}>Show {showsDeleted ? "existing" : "deleted"} keys</a>
        </p>
      </section>
      {query.new !== undefined && <NewKeyPane key={`new ${prefix}`} prefix={prefix} />}
      {query.new === undefined && selected !== undefined && <EntryPane key={selected} name={selected} prefix={prefix} query={query} sessions={sessions} />}
      {deleteTarget !== undefined && <DeleteDialog name={deleteTarget} prefix={prefix} onClose={() => setDeleteTarget(undefined)} />}
    </div>
  );
}

function itemUrl(name: string, prefix: string): string {
  if (name !== prefix && name.endsWith("/")) return viewUrl("keys", { in: name });
  return viewUrl("keys", { in: kv.parentPrefix(name) === prefix ? undefined : prefix, key: name });
}

function Breadcrumbs({ prefix }: { prefix: string }): JSX.Element {
  const parts = prefix.split("/").slice(0, -1);
  return (
    <nav class="breadcrumbs" aria-label="Current prefix">
      <a href={viewUrl("keys")} aria-current={prefix === "" ? "location" : undefined}>All keys</a>
      {parts.map((part, i) => {
        const path = parts.slice(0, i + 1).join("/") + "/";
        return (
          <>
            <span aria-hidden="true">/</span>
            <a href={viewUrl("keys", { in: path })} aria-current={path === prefix ? "location" : undefined}>{part || "(empty)"}</a>
          </>
        );
      })}
    </nav>
  );
}

type KeyRowProps = { name: string; prefix: string; entry?: Entry | null; sessions?: Session[] };

function KeyRow({ name, prefix, entry, sessions }: KeyRowProps): JSX.Element {
  const isPrefix = name !== prefix && name.endsWith("/");
  const label = name.slice(prefix.length) || "(this prefix)";
  const kind = entry && valueKind(entry.value);
  return (
    <>
      <span role="cell" class="col-key">
        <Icon name={isPrefix ? "folder" : entry?.session ? "lock" : "key"} />
        <a href={itemUrl(name, prefix)} title={name}>{label}</a>
        {drafts.has(name) && <Chip tone="accent" title="This key has unsaved changes">unsaved</Chip>}
      </span>
      <span role="cell" class="col-value">
        {kind === "binary" && <Chip>{formatSize(entry!.value.length)}</Chip>}
        {kind === "empty" && <span class="muted">empty</span>}
        {entry && kind && preview(entry.value, kind)}
      </span>
      <span role="cell" class="col-session">
        {entry?.session && <span title={`Locked by session ${entry.session}`}>
          <Icon name="lock" />{sessionName(entry.session, sessions)}
        </span>}
      </span>
      <span role="cell" class="col-flags">{entry && entry.flags !== "0" ? entry.flags : ""}</span>
      <span role="cell" class="col-modifyindex">{entry?.modifyIndex}</span>
    </>
  );
}

function NoKeys({ prefix, filter, isSearching, isFiltered }: { prefix: string; filter: string; isSearching: boolean; isFiltered?: boolean }): JSX.Element {
  if (isSearching) return <div class="empty" />;
  if (filter) return <EmptyList title="No keys match the search" isFiltered={isFiltered}><p>Press Enter to go to <code>{prefix + filter}</code>.</p></EmptyList>;
  if (prefix) return <EmptyList title="No keys under this prefix" isFiltered={isFiltered}><p>A prefix exists only while at least one key starts with it.</p></EmptyList>;
  return (
    <EmptyList title="No keys" isFiltered={isFiltered}>
      <p>Create a key with <b>New key</b>, or from the command line:</p>
      <pre>lictor kv put{DATACENTER_FLAG} greeting hello</pre>
    </EmptyList>
  );
}

type LoadedEntry = { entry: Entry | null; isChanged: boolean };

/** The minimum delay between reads of the visible rows. */
const PAUSE_MS = 200;

/**
 * Loads the entries of the visible rows, and reloads them when the prefix's index changes. Reads run one at a time and a
 * change never cancels one, so the list still updates under constant writes.
 */
function useEntries(names: string[], prefix: string, index: number): [Map<string, LoadedEntry>, (names: string[]) => void] {
  const [entries, setEntries] = useState(new Map<string, LoadedEntry>());
  const [view, setView] = useState<string[]>([]);
  const latest = useRef({ names, prefix, index, view });
  latest.current = { names, prefix, index, view };
  /** The index of the prefix at the time each entry was read. */
  const readAt = useRef(new Map<string, number>());
  const isReading = useRef(false);
  const controller = useRef(new AbortController());
  const staleKeys = () => {
    const { names, prefix, index, view } = latest.current;
    const listed = new Set(names);
    const isKey = (name: string) => name === prefix || !name.endsWith("/");
    return view.filter((name) => listed.has(name) && isKey(name) && readAt.current.get(name) !== index);
  };
  const read = async () => {
    isReading.current = true;
    for (let batch = staleKeys(); batch.length && !controller.current.signal.aborted; batch = staleKeys()) {
      const { index } = latest.current;
      const found = await kv.readMany(batch, controller.current.signal);
      batch.forEach((name) => readAt.current.set(name, index));
      setEntries((old) => {
        const next = new Map(old);
        batch.forEach((name, i) => {
          const [previous, entry] = [old.get(name)?.entry, found[i] ?? null];
          next.set(name, { entry, isChanged: previous != null && entry?.modifyIndex !== previous.modifyIndex });
        });
        return next;
      });
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    }
    isReading.current = false;
  };
  useEffect(() => () => controller.current.abort(), []);
  useEffect(() => {
    readAt.current.clear();
    setEntries(new Map());
  }, [prefix]);
  useEffect(() => {
    if (!isReading.current) void read();
  }, [view, names, prefix, index]);
  return [entries, setView];
}

/** Confirms and deletes a key (with check-and-set) or a prefix (recursively). */
function DeleteDialog({ name, prefix, onClose }: { name: string; prefix: string; onClose: () => void }): JSX.Element {
  const isTree = name.endsWith("/");
  const [keyCount, setKeyCount] = useState<number>();
  const [entry, setEntry] = useState<Entry | null>();
  const [error, setError] = useState<string>();
  useEffect(() => {
    const loading = isTree ? kv.listKeys(name).then((names) => setKeyCount(names.length)) : kv.readEntry(name).then(setEntry);
    loading.catch((error: Error) => setError(error.message));
  }, []);
  const remove = async () => {
    if (isTree) {
      await kv.removeTree(name);
      showToast(`Deleted all keys under ${name}.`);
      if (name === prefix) navigate(viewUrl("keys", { in: kv.parentPrefix(prefix) }));
    } else {
      await removeIfUnchanged(name, entry ?? null);
    }
  };
  if (error) return <ConfirmDialog title="Failed to read the data to be deleted" action="Try to delete anyway" onConfirm={remove} onClose={onClose}><p><ErrorText message={error} /></p></ConfirmDialog>;
  if (isTree) {
    return (
      <ConfirmDialog title="Delete this prefix?" action="Delete all" confirmText={name} onConfirm={remove} onClose={onClose}>
        <p><code>{name}</code> {keyCount === undefined ? "and all keys under it will be deleted." : `contains ${formatCount(keyCount, "key")}, which will be deleted.`} {IRREVERSIBLE}</p>
      </ConfirmDialog>
    );
  }
  return (
    <ConfirmDialog title="Delete this key?" action="Delete" onConfirm={remove} onClose={onClose}>
      <p><code>{name}</code> will be deleted. {IRREVERSIBLE}</p>
      {entry?.session && <Notice tone="warn">This key is locked. If you delete it, the holder loses the lock.</Notice>}
    </ConfirmDialog>
  );
}

/**
 * Deletes a key with check-and-set against `seen`, and discards its draft.
 * @throws {Error} with a message for the user if the key has been modified
 */
export async function removeIfUnchanged(name: string, seen: Entry | null): Promise<void> {
  if (seen && !(await kv.remove(name, seen.modifyIndex))) {
    throw new Error("Failed to delete the key: it was modified after it was loaded. Review it and try again.");
  }
  drafts.delete(name);
  showToast(`Deleted ${name}.`);
}
