// Sessions that have ended: a row of their list, the details of why one ended, and the last holder of a lock.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { Icon } from "../components/icons";
import { Chip, CopyButton, Detail, formatTime, Notice, shortId } from "../components/primitives";
import { viewUrl } from "../router";
import { displayName, formatLockDelay, type LockEnding, readLockEnding, type SessionEnding } from "../sessions";

/** `routine` is the list's filter, which the link keeps. */
export function EndingRow({ ending, routine }: { ending: SessionEnding; routine?: string }): JSX.Element {
  return (
    <>
      <span role="cell" class="col-holder">
        <a href={viewUrl("locks", { kind: "ended", routine, session: ending.ID })} title={`${ending.Name} ${ending.ID}`.trim()}>
          {displayName(ending)}
        </a>{" "}
        <span class="muted mono">{ending.Name && shortId(ending.ID)}</span>
      </span>
      <span role="cell" class="col-node">{ending.Node}</span>
      <span role="cell" class="col-reason"><Chip tone={ending.Reason === "destroyed" ? "plain" : "warn"}>{ending.Reason}</Chip></span>
      <span role="cell" class="col-locks"><EndedLocks ending={ending} /></span>
      <span role="cell" class="col-time">{formatTime(ending.EndTime)}</span>
    </>
  );
}

/** The number of locks comes first, because a long key may be cut. */
function EndedLocks({ ending: { Locks, LocksOmitted } }: { ending: SessionEnding }): JSX.Element {
  if (Locks.length === 0) return <span class="muted">{LocksOmitted ? "not listed" : "none"}</span>;
  const count = (Locks.length > 1 || LocksOmitted) && <><Chip>{Locks.length}{LocksOmitted && "+"} locks</Chip>{" "}</>;
  return <>{count}<span class="mono">{Locks[0]}{count && ", …"}</span></>;
}

export function EndingDetails({ ending }: { ending: SessionEnding }): JSX.Element {
  const { DestroyedBy: destroyer, Locks: locks } = ending;
  return (
    <>
      <Notice tone="warn">This session ended because {ending.Detail}.</Notice>
      <dl class="details">
        <Detail name="ID"><code>{ending.ID}</code><CopyButton text={ending.ID} label="session ID" /></Detail>
        <Detail name="Node">{ending.Node}</Detail>
        <Detail name="Ended">{ending.EndTime && `${formatTime(ending.EndTime)}, `}at index {ending.EndIndex}</Detail>
        {destroyer && <Detail name="Destroyed from">{destroyer.Address}</Detail>}
        {destroyer?.AccessorID && (
          <Detail name="With token"><a href={viewUrl("access", { kind: "token", id: destroyer.AccessorID })}>{destroyer.Description || destroyer.AccessorID}</a></Detail>
        )}
        {ending.CheckID && <Detail name="Health check"><Chip>{ending.CheckID}</Chip></Detail>}
        <Detail name="TTL">{ending.TTL || "none"}</Detail>
        <Detail name="Lock-delay">{formatLockDelay(ending.LockDelay)}</Detail>
      </dl>
      {ending.CheckOutput && <><h2>Output of the check</h2><pre class="value" tabIndex={0}>{ending.CheckOutput}</pre></>}
      <h2>{locks.length === 0 && !ending.LocksOmitted ? "Held no locks" : ending.Behavior === "delete" || ending.Reason === "key-deleted" ? "Deleted keys" : "Released locks"}</h2>
      <ul class="plain">
        {locks.map((key) => <li><Icon name="lock" /><a class="mono" href={viewUrl("locks", { key })}>{key}</a></li>)}
        {ending.LocksOmitted && <li class="muted">Some keys are not listed, because there were too many or your token may not read them.</li>}
      </ul>
    </>
  );
}

/** Says how the last holder of a lock ended. It reads the record again when `version` changes. */
export function LastHolder({ name, version, isHeld }: { name: string; version: unknown; isHeld: boolean }): JSX.Element | null {
  const [ending, setEnding] = useState<LockEnding | null>(null);
  useEffect(() => {
    const controller = new AbortController();
    // The pane's own watch reports an outage. An earlier record may be out of date then, so it is hidden.
    readLockEnding(name, controller.signal).then(setEnding, () => controller.signal.aborted || setEnding(null));
    return () => controller.abort();
  }, [name, version]);
  return ending && (
    <p class="last-holder">
      {isHeld ? "Previous" : "Last"} holder:{" "}
      <a href={viewUrl("locks", { session: ending.Session })}>{displayName({ ID: ending.Session, Name: ending.Name ?? "" })}</a>
      {ending.Node && ` on ${ending.Node}`}, until {ending.EndTime ? formatTime(ending.EndTime) : `index ${ending.EndIndex}`}, when {ending.Detail}.
    </p>
  );
}
