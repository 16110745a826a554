// The history of keys: a key's versions with their differences and a Restore button, and the deleted keys of a prefix.
import type { JSX } from "preact";
import { useContext, useState } from "preact/hooks";
import { AclContext } from "../acl";
import { useLoad } from "../api";
import { DATACENTER_FLAG } from "../datacenter";
import { ConfirmDialog, showToast } from "../components/dialog";
import { EmptyList } from "../components/empty-list";
import { Icon } from "../components/icons";
import { Chip, EmptyState, Notice } from "../components/primitives";
import { ValueDiff } from "../components/value-diff";
import { VirtualTable } from "../components/virtual-table";
import { useReportFailure } from "../failures";
import { readVersion, useHistoryList, useRulePrefixes } from "../history";
import { isMatch } from "../key-search";
import { type Entry, isPathSafe, parentPrefix, write } from "../kv";
import { viewUrl } from "../router";

const VERSIONS_PER_PAGE = 50;
const DELETED_KEYS_PER_PAGE = 1000;
/** The choice that compares the selected version with no other, which shows its whole value. */
const NO_VERSION = 0;

function NoRule({ subject, prefix }: { subject: string; prefix: string }): JSX.Element {
  const hasAcls = useContext(AclContext)?.isEnabled;
  return (
    <EmptyState title={`No retention rule covers this ${subject}`}>
      {/* The server does not report that it has hidden a rule. */}
      {hasAcls && subject === "prefix" && <p>ACLs may be hiding a rule, if you may not read its prefix.</p>}
      <p>To retain earlier versions from now on, run:</p>
      <pre>lictor kv retention set{DATACENTER_FLAG} -max-age=24h {/^[\w./][\w./-]*$/.test(prefix) ? prefix : "PREFIX"}</pre>
    </EmptyState>
  );
}

type HistoryProps = {
  name: string;
  /** The current entry, or null if the key does not exist. */
  live: Entry | null;
  canWrite?: boolean;
  refresh: () => Promise<unknown>;
};

export function KeyHistory(props: HistoryProps): JSX.Element {
  if (isPathSafe(props.name)) return <Versions {...props} />;
  return <Notice>The history of this key cannot be shown, because its name cannot be part of a URL.</Notice>;
}

function Versions({ name, live, canWrite, refresh }: HistoryProps): JSX.Element {
  const { items, error, showMore } = useHistoryList(name, "history", VERSIONS_PER_PAGE, live?.modifyIndex);
  const [selectedIndex, setSelectedIndex] = useState<number>();
  const [otherIndex, setOtherIndex] = useState<number>();
  const [restoring, setRestoring] = useState<{ version: Entry; seen: Entry | null }>();
  const find = (index?: number) => items?.find(({ modifyIndex }) => modifyIndex === index);
  const selected = find(selectedIndex) ?? items?.find(({ isDeleted }) => !isDeleted) ?? items?.[0];
  const other = otherIndex === NO_VERSION ? undefined : (find(otherIndex) ?? (selected && items![items!.indexOf(selected) + 1]));
  const [version, versionError] = useVersion(name, selected?.modifyIndex);
  const [otherVersion, otherError] = useVersion(name, other?.modifyIndex);
  useReportFailure(error ?? versionError ?? otherError);
  if (items === null) return <NoRule subject="key" prefix={parentPrefix(name)} />;
  if (!items || !selected) return <>{items && <EmptyState title="No versions of this key are retained" />}</>;

  const select = (index?: number) => (setSelectedIndex(index), setOtherIndex(undefined));
  const isOtherNewer = other !== undefined && other.modifyIndex > selected.modifyIndex;
  const isRestorable = canWrite && !selected.isDeleted && selected.modifyIndex !== live?.modifyIndex;
  // The check-and-set uses the entry that the dialog shows, and not one that has arrived since the dialog opened.
  const restore = async ({ version, seen }: NonNullable<typeof restoring>) => {
    if (!(await write(name, version.value, version.flags, seen?.modifyIndex ?? 0))) {
      throw new Error("Failed to restore the version: another client has changed the key. Cancel, review the change and try again.");
    }
    await refresh();
    select(undefined);
    showToast(`Restored ${name} from index ${version.modifyIndex}.`);
  };
  return (
    <>
      <div class="history" role="group" aria-label="Versions">
        {items.map((item) => (
          <button type="button" key={item.modifyIndex} aria-pressed={item === selected} onClick={() => select(item.modifyIndex)}>
            <b>Index {item.modifyIndex}</b>
            <span class="muted" title={item.modified}>{item.modified}</span>
            {item.session && <Chip tone="warn">locked</Chip>}
            {item.isDeleted ? <Chip tone="bad">deleted</Chip> : item.modifyIndex === live?.modifyIndex && <Chip tone="good">current</Chip>}
          </button>
        ))}
        {showMore && <button type="button" onClick={showMore}>Show older versions</button>}
      </div>
      <section class="value-section" aria-label="Differences">
        <div class="toolbar compare">
          <h2>Index {selected.modifyIndex}</h2>
          {items.length > 1 && (
            <select aria-label="Compare with" value={other?.modifyIndex ?? NO_VERSION} onChange={(event) => setOtherIndex(Number(event.currentTarget.value))}>
              <option value={NO_VERSION}>whole value</option>
              {items.map(({ modifyIndex }) => modifyIndex !== selected.modifyIndex && (
                <option value={modifyIndex}>{modifyIndex < selected.modifyIndex ? "changes since" : "changes up to"} index {modifyIndex}</option>
              ))}
            </select>
          )}
          {isRestorable && (
            <button type="button" class="primary" disabled={!version || Boolean(live?.session)} onClick={() => setRestoring({ version: version!, seen: live })}>Restore</button>
          )}
        </div>
        {isRestorable && live?.session && <Notice tone="warn">This key is locked. A version can be restored after the lock is released.</Notice>}
        {version && (otherVersion || !other) && <ValueDiff before={isOtherNewer ? version : otherVersion} after={isOtherNewer ? otherVersion! : version} />}
      </section>
      {restoring && (
        <ConfirmDialog title={`Restore the version at index ${restoring.version.modifyIndex}?`} action="Restore"
          onConfirm={() => restore(restoring)} onClose={() => setRestoring(undefined)}>
          <p><code>{name}</code> will be {restoring.seen ? "changed" : "recreated"} as follows, unless another client writes it first.</p>
          <ValueDiff before={restoring.seen} after={restoring.version} />
          {restoring.seen?.ttl && <p>The key keeps its TTL of {restoring.seen.ttl}, which starts again.</p>}
          {restoring.version.hadTtl && !restoring.seen?.ttl && (
            <Notice tone="warn">This version had a TTL, which is not restored. The key will be permanent.</Notice>
          )}
          {restoring.version.session && <Notice tone="warn">This version was locked. The lock is not restored.</Notice>}
        </ConfirmDialog>
      )}
    </>
  );
}

/** Loads one version with its value. Returns the version or an error. */
function useVersion(name: string, index?: number): [Entry?, Error?] {
  const [loaded, setLoaded] = useState<Entry>();
  const error = useLoad(async (signal) => index !== undefined && setLoaded(await readVersion(name, index, signal)), [index]);
  return loaded && loaded.modifyIndex === index ? [loaded] : [undefined, error];
}

/** Links to the rules under a prefix that no rule covers. A prefix whose keys were all deleted is in no other list. */
function RulesUnder({ prefix }: { prefix: string }): JSX.Element {
  const rules = useRulePrefixes(prefix);
  if (!rules.length) return <NoRule subject="prefix" prefix={prefix} />;
  return (
    <EmptyState title="Deleted keys are retained under these prefixes">
      {rules.map((rule) => <a href={viewUrl("keys", { in: rule, deleted: "1" })}><code>{rule}</code></a>)}
    </EmptyState>
  );
}

const COLUMNS = [{ name: "Deleted key", class: "col-key" }, { name: "Deleted at index", class: "col-deleted" }];

type DeletedProps = { prefix: string; filter: string; selected?: string; /** The index of the prefix. */ index: number };

/** Lists the deleted keys under `prefix`, at any depth. */
export function DeletedKeys({ prefix, filter, selected, index }: DeletedProps): JSX.Element {
  const { items, isFiltered, error, showMore } = useHistoryList(prefix, "deleted", DELETED_KEYS_PER_PAGE, index);
  useReportFailure(error);
  if (items === null) return <RulesUnder prefix={prefix} />;
  const shown = items?.filter(({ key }) => isMatch(key, prefix, filter));
  const row = ({ key, modifyIndex }: Entry) => (
    <>
      <span role="cell" class="col-key">
        <Icon name="key" />
        <a href={viewUrl("keys", { in: prefix, deleted: "1", key, history: "1" })} title={key}>{key.slice(prefix.length) || "(this prefix)"}</a>
      </span>
      <span role="cell" class="col-deleted">{modifyIndex}</span>
    </>
  );
  return (
    <>
      {shown && (shown.length
        ? <VirtualTable label="Deleted keys" columns={COLUMNS} items={shown} idOf={({ key }) => key} selected={selected} row={row} />
        : <EmptyList title={filter ? "No deleted keys match the search" : "No deleted keys are retained under this prefix"} isFiltered={isFiltered} />)}
      {showMore && <p class="footer"><button type="button" onClick={showMore}>Load more deleted keys</button></p>}
    </>
  );
}
