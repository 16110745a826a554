// The Locks view: locked keys and fair locks with their queues, and current and ended sessions.
import type { JSX } from "preact";
import { useMemo, useRef, useState } from "preact/hooks";
import { usePermissions } from "../acl";
import type { WatchResult } from "../api";
import { DATACENTER, DATACENTER_FLAG } from "../datacenter";
import { Chip, CopyButton, Detail, EmptyState, formatCount, shortId } from "../components/primitives";
import { ConfirmDialog, showToast } from "../components/dialog";
import { EmptyList } from "../components/empty-list";
import { Icon } from "../components/icons";
import { Countdown, formatDuration, useSecondTick } from "../components/countdown";
import { SidePane } from "../components/side-pane";
import { VirtualTable } from "../components/virtual-table";
import { useReportFailure } from "../failures";
import { navigate, viewUrl } from "../router";
import {
  destroySession, displayName, type FairLockEntry, findDelayCause, formatLockDelay, isRoutine, type Lock, lockCommandSessions,
  type Session, type SessionEnding, useFairLocks, useLocks, useSessionEndings, useSessions,
} from "../sessions";
import { type Deadlines, type Targets, useDeadlines } from "../expiry-times";
import { EndingDetails, EndingRow, LastHolder } from "./session-endings";

const column = (name: string, className: string) => ({ name, class: `col-${className}` });
const LOCK_COLUMNS = [
  column("Key", "key"), column("Holder", "holder"), column("Node", "node"), column("Fencing token", "fencing"), column("Waiters", "count"),
  column("Acquired", "acquired"), column("ModifyIndex", "modifyindex"),
];
const FAIR_LOCK_COLUMNS = [column("Lock", "key"), column("Holder", "holder"), column("TTL", "ttl"), column("Expires in", "remaining"), column("Waiters", "count")];
const SESSION_COLUMNS = [
  column("Session", "holder"), column("Node", "node"), column("TTL", "ttl"), column("Expires in", "remaining"), column("Lock-delay", "delay"),
  column("Behavior", "behavior"), column("Locks", "count"),
];
const ENDING_COLUMNS = [
  column("Session", "holder"), column("Node", "node"), column("Reason", "reason"), column("Locks", "locks"),
  column("Ended", "time"),
];

/** Removes the "Expires in" column if the server does not report remaining times. */
const availableColumns = (columns: typeof LOCK_COLUMNS, deadlines?: Deadlines | null) => (deadlines === null ? columns.filter(({ name }) => name !== "Expires in") : columns);

/** The visible rows. Only the field for the current list is set. */
type VisibleRows = { locks?: Lock[]; fairLocks?: FairLock[]; sessions?: Session[] };

/** Selects the visible rows that have a TTL or a lock-delay. */
function expiringTargets({ locks = [], fairLocks = [], sessions = [] }: VisibleRows): Targets {
  return {
    sessions: sessions.filter(({ TTL }) => TTL).map(({ ID }) => ID),
    // A key that is not valid UTF-8 arrives with replacement characters, so it cannot be queried by name.
    keys: locks.filter(({ Key, Session }) => Session === "" && !Key.includes("\ufffd")).map(({ Key }) => Key),
    fairLocks: fairLocks.filter(({ queue: [first] }) => first!.TTL > 0).map(({ name }) => name),
  };
}

/** A fair lock and its queue. The first entry is the holder. */
type FairLock = { name: string; queue: FairLockEntry[] };

export function LocksView({ query }: { query: Record<string, string> }): JSX.Element {
  const sessions = useSessions();
  const locks = useLocks();
  const fairLockEntries = useFairLocks();
  const [filter, setFilter] = useState("");
  const needle = filter.toLowerCase();
  const kind = query.kind ?? "held";
  const routine = query.routine === "hide" ? "hide" : undefined;
  const byId = useMemo(() => new Map((sessions.data ?? []).map((session) => [session.ID, session])), [sessions.data]);
  const commands = useMemo(() => lockCommandSessions(sessions.data ?? []), [sessions.data]);
  const commandsWaitingFor = (lock?: Lock) => (lock && commands.get(lock.Key)?.filter((id) => id !== lock.Session && !lock.Waiting?.includes(id))) ?? [];
  const isSessionGone = query.session !== undefined && sessions.data !== undefined && !byId.has(query.session);
  // The list of endings is long and takes one of the browser's few connections, so it is watched only while it is needed.
  const endings = useSessionEndings(kind === "ended" || isSessionGone || (locks.data ?? []).some(({ Session }) => Session === ""));
  const held = useMemo(() => {
    const searchText = ({ Key, Session, Waiting = [] }: Lock) => `${Key} ${Session} ${Waiting.join(" ")} ${byId.get(Session)?.Name} ${byId.get(Session)?.Node}`;
    return (locks.data ?? []).filter((lock) => searchText(lock).toLowerCase().includes(needle)).sort((a, b) => (a.Key < b.Key ? -1 : 1));
  }, [locks.data, byId, needle]);
  const fairLocks = useMemo(() => {
    const found = new Map<string, FairLockEntry[]>();
    for (const entry of fairLockEntries.data ?? []) found.set(entry.Name, [...(found.get(entry.Name) ?? []), entry]);
    const all = [...found].map(([name, queue]) => ({ name, queue }));
    return all.filter(({ name, queue }) => `${name} ${queue.map(({ Value }) => Value).join(" ")}`.toLowerCase().includes(needle));
  }, [fairLockEntries.data, needle]);
  const matchingSessions = useMemo(
    () => (sessions.data ?? []).filter(({ Name, ID, Node }) => `${Name} ${ID} ${Node}`.toLowerCase().includes(needle)),
    [sessions.data, needle],
  );
  const matchingEndings = useMemo(
    () => (endings.data ?? [])
      .filter((ending) => !(routine && isRoutine(ending)))
      .filter(({ Name, ID, Node, Reason, Locks }) =>
        `${Name} ${ID} ${Node} ${Reason} ${Locks.join(" ")}`.toLowerCase().includes(needle)),
    [endings.data, needle, routine],
  );
  const causeOf = (lock?: Lock) => lock && findDelayCause(lock, endings.data ?? []);
  const heldLocks = (id: string) => locks.data?.filter((lock) => lock.Session === id);
  useReportFailure(sessions.error ?? locks.error ?? fairLockEntries.error ?? endings.error);
  const isLoaded = sessions.data !== undefined && locks.data !== undefined && fairLockEntries.data !== undefined;
  const selected = query.session ?? query.lock ?? query.key;
  const lock = locks.data?.find(({ Key }) => Key === query.key);
  const fairLock = fairLocks.find(({ name }) => name === query.lock);
  const [visibleRows, setVisibleRows] = useState<VisibleRows>({});
  const kinds = [["held", "Locks", held.length], ["fair", "Fair locks", fairLocks.length], ["sessions", "Sessions", matchingSessions.length], ["ended", "Ended", undefined]] as const;
  const isEmpty = kinds.some(([item, , number]) => item === kind && number === 0);
  const targets = useMemo(() => {
    const { locks = [], fairLocks = [], sessions = [] } = isEmpty || kind === "ended" ? {} : visibleRows;
    const selectedSession = byId.get(query.session ?? "");
    return expiringTargets({
      locks: lock && !locks.includes(lock) ? [...locks, lock] : locks,
      fairLocks: fairLock && !fairLocks.includes(fairLock) ? [...fairLocks, fairLock] : fairLocks,
      sessions: selectedSession && !sessions.includes(selectedSession) ? [...sessions, selectedSession] : sessions,
    });
  }, [visibleRows, isEmpty, kind, byId, lock, fairLock, query.session]);
  const deadlines = useDeadlines(targets, [sessions.index, locks.index, fairLockEntries.index]);
  return (
    <div class={`panes ${selected ? "with-side-pane" : ""}`}>
      <section class="list" aria-label="Locks and sessions">
        <div class="toolbar">
          <h1 class="hidden">Locks and sessions</h1>
          <nav class="segments" aria-label="Lists">
            {kinds.map(([item, name, number]) => (
              <a href={viewUrl("locks", { kind: item })} aria-current={kind === item ? "page" : undefined}>{name} {isLoaded && number !== undefined && <span class="number">{number}</span>}</a>
            ))}
          </nav>
          {kind === "ended" && endings.data && <RoutineOption query={query} count={endings.data.filter(isRoutine).length} />}
          <form class="filter" role="search" onSubmit={(event) => event.preventDefault()}>
            <input type="search" data-hotkey="/" aria-label="Filter by key, session or node" placeholder="Filter by key, session or node"
              value={filter} autocomplete="off" spellcheck={false} onInput={(event) => setFilter(event.currentTarget.value)} />
          </form>
        </div>
        {isLoaded && kind === "held" && (held.length > 0
          ? <VirtualTable canStack label="Locks" columns={LOCK_COLUMNS} items={held} idOf={({ Key }) => Key} selected={query.key} onView={(locks) => setVisibleRows({ locks })}
              row={(lock) => <LockRow lock={lock} commands={commandsWaitingFor(lock)} session={byId.get(lock.Session)} cause={causeOf(lock)} deadlines={deadlines} />} />
          : <NoLocks locks={locks} hasSessions={byId.size > 0} filter={filter} />)}
        {isLoaded && kind === "fair" && (fairLocks.length > 0
          ? <VirtualTable canStack label="Fair locks" columns={availableColumns(FAIR_LOCK_COLUMNS, deadlines)} items={fairLocks} idOf={({ name }) => name} selected={query.lock} onView={(fairLocks) => setVisibleRows({ fairLocks })}
              row={(fairLock) => <FairLockRow fairLock={fairLock} deadlines={deadlines} />} />
          : <NoFairLocks entries={fairLockEntries} filter={filter} />)}
        {isLoaded && kind === "sessions" && (matchingSessions.length > 0
          ? <VirtualTable canStack label="Sessions" columns={availableColumns(SESSION_COLUMNS, deadlines)} items={matchingSessions} idOf={({ ID }) => ID} selected={query.session} onView={(sessions) => setVisibleRows({ sessions })}
              row={(item) => <SessionRow session={item} heldLocks={heldLocks(item.ID)} deadlines={deadlines} />} />
          : <EmptyList title={filter ? "No sessions match the filter" : "No sessions"} isFiltered={sessions.isFiltered}>{!filter && <p>Clients create sessions to acquire locks.</p>}</EmptyList>)}
        {endings.data !== undefined && kind === "ended" && (matchingEndings.length > 0
          ? <VirtualTable canStack label="Ended sessions" columns={ENDING_COLUMNS} items={matchingEndings}
            idOf={({ ID, EndIndex }) => `${ID} ${EndIndex}`}
              rowClass={({ ID }) => (ID === query.session ? "selected" : "")}
                row={(ending) => <EndingRow ending={ending} routine={routine} />} />
          : <NoEndings endings={endings} hasFilter={Boolean(filter || (routine && endings.data?.length))} />)}
      </section>
      {query.session && isLoaded && (
        <SessionPane key={query.session} id={query.session} session={byId.get(query.session)} endings={endings} heldLocks={heldLocks(query.session)}
          deadlines={deadlines} back={viewUrl("locks", { kind, routine })} />
      )}
      {query.key && isLoaded && <LockPane name={query.key} lock={lock} commands={commandsWaitingFor(lock)} isFiltered={locks.isFiltered} sessions={byId} cause={causeOf(lock)} deadlines={deadlines} />}
      {query.lock && isLoaded && <FairLockPane name={query.lock} fairLock={fairLock} isFiltered={fairLockEntries.isFiltered} deadlines={deadlines} />}
    </div>
  );
}

function NoLocks({ locks: { data, isFiltered }, hasSessions, filter }: { locks: WatchResult<unknown>; hasSessions: boolean; filter: string }): JSX.Element {
  if (filter) return <EmptyList title="No locks match the filter" isFiltered={isFiltered} />;
  if (data === null) return <EmptyState title="This server cannot list locks"><p>The Key/Value view shows the lock holder of each key.</p></EmptyState>;
  return (
    <EmptyList title="No locks" isFiltered={isFiltered}>
      <p>{hasSessions ? "No session currently holds a lock." : "To run a command while holding a lock:"}</p>
      {!hasSessions && <pre>lictor lock{DATACENTER_FLAG} my/lock ./job</pre>}
    </EmptyList>
  );
}

function NoFairLocks({ entries: { data, isFiltered }, filter }: { entries: WatchResult<unknown>; filter: string }): JSX.Element {
  if (filter) return <EmptyList title="No fair locks match the filter" isFiltered={isFiltered} />;
  if (data === null) return <EmptyState title="This server does not support fair locks" />;
  return (
    <EmptyList title="No fair locks" isFiltered={isFiltered}>
      <p>A fair lock is granted in request order. To acquire one:</p>
      <pre>curl -X POST '{location.origin}/mod/v2/lock/deploys?ttl=60{DATACENTER && `&dc=${DATACENTER}`}'</pre>
    </EmptyList>
  );
}

function RoutineOption({ query, count }: { query: Record<string, string>; count: number }): JSX.Element {
  const setHidden = (isHidden: boolean) => navigate(viewUrl("locks", { ...query, routine: isHidden ? "hide" : undefined }));
  return (
    <label class="option">
      <input type="checkbox" checked={query.routine === "hide"} onChange={(event) => setHidden(event.currentTarget.checked)} />
      <span>Hide routine endings <span class="muted">({count.toLocaleString("en")} without locks)</span></span>
    </label>
  );
}

function NoEndings({ endings: { data, isFiltered }, hasFilter }: { endings: WatchResult<unknown>; hasFilter: boolean }): JSX.Element {
  if (data === null) return <EmptyState title="This server does not record why sessions end" />;
  return <EmptyList title={hasFilter ? "No ended sessions match the filter" : "No sessions have ended recently"} isFiltered={isFiltered} />;
}

type DeadlineProps = { deadlines?: Deadlines | null };

function SessionLink({ session }: { session: Pick<Session, "ID" | "Name"> }): JSX.Element {
  return <a href={viewUrl("locks", { session: session.ID })} title={`${session.Name} ${session.ID}`.trim()}>{displayName(session)}</a>;
}

/** `commands` has the sessions of the waiting `lock` commands. `cause` is the ending that started the lock-delay. */
function LockRow({ lock, commands, session, cause, deadlines }: { lock: Lock; commands: string[]; session?: Session; cause?: SessionEnding } & DeadlineProps): JSX.Element {
  return (
    <>
      <span role="cell" class="col-key"><Icon name="lock" /><a href={viewUrl("locks", { key: lock.Key })} title={lock.Key}>{lock.Key}</a></span>
      <span role="cell" class="col-holder">
        {session && <SessionLink session={session} />}
        {lock.Session === "" && <LockDelay key={lock.ModifyIndex} lock={lock} deadlines={deadlines} />}
        {cause && <>{" "}<a href={viewUrl("locks", { session: cause.ID })} title={cause.Detail}>{displayName(cause)}: {cause.Reason}</a></>}
      </span>
      <span role="cell" class="col-node">{session?.Node}</span>
      <span role="cell" class="col-fencing">{lock.FencingToken}</span>
      <WaitersCell count={(lock.Waiting?.length ?? 0) + commands.length} />
      <span role="cell" class="col-acquired">{lock.LockIndex}×</span>
      <span role="cell" class="col-modifyindex">{lock.ModifyIndex}</span>
    </>
  );
}

/**
 * Counts down a lock-delay. If the server does not report the remaining time, the countdown is an upper bound, because the
 * delay may have started before the UI saw it.
 */
function LockDelay({ lock, deadlines }: { lock: Lock } & DeadlineProps): JSX.Element {
  const firstSeen = useRef(performance.now());
  useSecondTick();
  const deadline = deadlines === null ? firstSeen.current + lock.LockDelay / 1e6 : deadlines?.keys.get(lock.Key);
  if (deadline === undefined) return <Chip tone="warn">lock-delay</Chip>;
  const remainingMs = deadline - performance.now();
  if (remainingMs <= 0) return <span class="muted">lock-delay expired</span>;
  return <Chip tone="warn">lock-delay, {formatDuration(remainingMs)}{deadlines === null && " at most"}</Chip>;
}

function FairLockRow({ fairLock: { name, queue }, deadlines }: { fairLock: FairLock } & DeadlineProps): JSX.Element {
  const [first] = queue;
  const waiting = queue.filter(({ Holds }) => !Holds).length;
  return (
    <>
      <span role="cell" class="col-key"><Icon name="lock" /><a href={viewUrl("locks", { kind: "fair", lock: name })} title={name}>{name}</a></span>
      <span role="cell" class="col-holder"><EntryValue entry={first!} /></span>
      <span role="cell" class="col-ttl">{first!.TTL} s</span>
      {deadlines !== null && <span role="cell" class="col-remaining"><Countdown deadline={deadlines?.fairLocks.get(name)} /></span>}
      <WaitersCell count={waiting} />
    </>
  );
}

function WaitersCell({ count }: { count: number }): JSX.Element {
  return <span role="cell" class="col-count">{count ? <Chip tone="accent">{count} waiting</Chip> : <span class="muted">none</span>}</span>;
}

function EntryValue({ entry }: { entry: FairLockEntry }): JSX.Element {
  return entry.Value === null ? <span class="muted">no value, index {entry.Index}</span> : <span class="mono">{entry.Value}</span>;
}

function SessionRow({ session, heldLocks, deadlines }: { session: Session; heldLocks?: Lock[] } & DeadlineProps): JSX.Element {
  return (
    <>
      <span role="cell" class="col-holder">
        <a href={viewUrl("locks", { kind: "sessions", session: session.ID })} title={`${session.Name} ${session.ID}`.trim()}>{displayName(session)}</a>{" "}
        <span class="muted mono">{session.Name && shortId(session.ID)}</span>
      </span>
      <span role="cell" class="col-node">{session.Node}</span>
      <span role="cell" class="col-ttl">{session.TTL || <span class="muted">none</span>}</span>
      {deadlines !== null && <span role="cell" class="col-remaining"><Countdown deadline={deadlines?.sessions.get(session.ID)} /></span>}
      <span role="cell" class="col-delay">{formatLockDelay(session.LockDelay)}</span>
      <span role="cell" class="col-behavior">{session.Behavior === "delete" ? "delete keys" : "release locks"}</span>
      <span role="cell" class="col-count">{heldLocks && (heldLocks.length ? <Chip tone="warn">{formatCount(heldLocks.length, "lock")}</Chip> : <span class="muted">none</span>)}</span>
    </>
  );
}

type LockPaneProps = { name: string; lock?: Lock; commands: string[]; isFiltered?: boolean; sessions: Map<string, Session>; cause?: SessionEnding } & DeadlineProps;

function LockPane({ name, lock, commands, isFiltered, sessions, cause, deadlines }: LockPaneProps): JSX.Element {
  const waiters = lock?.Waiting ?? [];
  // A token that may read the key may be unable to read the sessions.
  const describe = (ID: string) => <span><SessionLink session={sessions.get(ID) ?? { ID, Name: "" }} />{sessions.has(ID) && ` on ${sessions.get(ID)!.Node}`}</span>;
  return (
    <SidePane title={name} label="Lock" back={viewUrl("locks")} actions={<a class="button" href={viewUrl("keys", { key: name })}>Open key</a>}>
      {!lock && <EmptyList title="This key is not locked" isFiltered={isFiltered} />}
      {lock && (
        <ol class="lock-queue" aria-label="Lock queue">
          <li class="holder">
            <span class="position"><Icon name="lock" /></span>
            {lock.Session ? describe(lock.Session) : <LockDelay key={lock.ModifyIndex} lock={lock} deadlines={deadlines} />}
            <span class="muted">{lock.Session ? "holder" : "no holder"}{lock.FencingToken && `, fencing token ${lock.FencingToken}`}</span>
          </li>
          {waiters.map((id, i) => (
            <li><span class="position">{i + 1}</span>{describe(id)}<span class="muted">{i === 0 ? "next waiter" : "waiter"}</span></li>
          ))}
          {commands.map((id) => <li><span class="position">–</span>{describe(id)}<span class="muted">lock command, in no order</span></li>)}
        </ol>
      )}
      {cause
        ? <p>The lock-delay started when session <SessionLink session={cause} /> ended, because {cause.Detail}.</p>
        : <LastHolder key={name} name={name} version={lock?.ModifyIndex} isHeld={Boolean(lock?.Session)} />}
      {lock && waiters.length + commands.length === 0 && <p class="muted">No session is in the queue. Clients that retry or watch the key are not listed.</p>}
    </SidePane>
  );
}

function FairLockPane({ name, fairLock, isFiltered, deadlines }: { name: string; fairLock?: FairLock; isFiltered?: boolean } & DeadlineProps): JSX.Element {
  const deadline = deadlines?.fairLocks.get(name);
  return (
    <SidePane title={name} label="Fair lock" back={viewUrl("locks", { kind: "fair" })}>
      {!fairLock && <EmptyList title="This lock has no holder and no waiters" isFiltered={isFiltered} />}
      {fairLock && (
        <ol class="lock-queue" aria-label="Lock queue">
          {fairLock.queue.map((entry, i) => (
            <li class={entry.Holds ? "holder" : ""}>
              <span class="position">{entry.Holds ? <Icon name="lock" /> : i}</span>
              <span><EntryValue entry={entry} /></span>
              <span class="muted">{entry.Holds ? "holder" : i === 1 ? "next waiter" : "waiter"}, TTL {entry.TTL} s{entry.Holds && deadline !== undefined && <>, expires in <Countdown deadline={deadline} /></>}, index {entry.Index}{entry.FencingToken && `, fencing token ${entry.FencingToken}`}</span>
            </li>
          ))}
        </ol>
      )}
    </SidePane>
  );
}

type SessionProps = { id: string; session?: Session; endings: WatchResult<SessionEnding[] | null>; heldLocks?: Lock[]; back: string } & DeadlineProps;

function SessionPane({ id, session, endings, heldLocks, back, deadlines }: SessionProps): JSX.Element {
  const [isConfirming, setConfirming] = useState(false);
  const [canInvalidate] = usePermissions(["write", "session", session?.Node]);
  const ending = session ? undefined : endings.data?.find(({ ID }) => ID === id);
  const checks = [...(session?.NodeChecks ?? []), ...(session?.ServiceChecks ?? []).map(({ ID }) => ID)];
  const invalidate = async () => {
    await destroySession(id);
    showToast("Invalidated the session.");
  };
  const action = session && canInvalidate && <button type="button" class="danger" onClick={() => setConfirming(true)}>Invalidate session</button>;
  return (
    <SidePane title={displayName(session ?? ending ?? { ID: id, Name: "" })} label="Session" back={back} actions={action}>
      {ending && <EndingDetails ending={ending} />}
      {!session && !ending && endings.data !== undefined && (
        <EmptyList title="Session not found" isFiltered={endings.isFiltered}><p>The session never existed, or the server no longer has a record of its end.</p></EmptyList>
      )}
      {session && (
        <>
          <dl class="details">
            <Detail name="ID"><code>{id}</code><CopyButton text={id} label="session ID" /></Detail>
            <Detail name="Node">{session.Node}</Detail>
            <Detail name="TTL">{session.TTL ? `${session.TTL} (minimum lifetime without renewal)` : "none (valid until it is invalidated or a health check fails)"}</Detail>
            {session.TTL && deadlines !== null && (
              <Detail name="Expires in">{deadlines?.sessions.has(id) ? <><Countdown deadline={deadlines.sessions.get(id)} /> unless renewed</> : <span class="muted">unknown</span>}</Detail>
            )}
            <Detail name="Lock-delay">{session.LockDelay ? `${formatLockDelay(session.LockDelay)} after invalidation before its locks can be acquired again` : "none"}</Detail>
            <Detail name="Behavior">{session.Behavior === "delete" ? "delete (invalidation deletes the locked keys)" : "release (invalidation releases the locks and keeps the keys)"}</Detail>
            <Detail name="Health checks">{checks.length ? checks.map((check) => <Chip>{check}</Chip>) : "none"}</Detail>
            <Detail name="CreateIndex">{session.CreateIndex}</Detail>
          </dl>
          {heldLocks && <h2>Holds {heldLocks.length ? formatCount(heldLocks.length, "lock") : "no locks"}</h2>}
          <ul class="plain">
            {heldLocks?.map(({ Key }) => <li><Icon name="lock" /><a class="mono" href={viewUrl("locks", { key: Key })}>{Key}</a></li>)}
          </ul>
        </>
      )}
      {isConfirming && (
        <ConfirmDialog title="Invalidate this session?" action="Invalidate session" onConfirm={invalidate} onClose={() => setConfirming(false)}>
          <p>
            The session will lose {heldLocks ? formatCount(heldLocks.length, "lock") : "all its locks"}.
            {session?.Behavior === "delete" && " The locked keys will be deleted."}
          </p>
        </ConfirmDialog>
      )}
    </SidePane>
  );
}
