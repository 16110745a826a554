// The state of ACL replication in a secondary datacenter: a banner while it fails, its details, and the page before the first copy.
import type { ComponentChildren, JSX } from "preact";
import { useContext, useState } from "preact/hooks";
import { fetchReplication, type Replication, ReplicationContext } from "../acl-replication";
import { ApiError, usePoll } from "../api";
import { formatDuration } from "../components/countdown";
import { Chip, Detail, EmptyState, ErrorText, formatTime, Notice } from "../components/primitives";
import { DATACENTER_FLAG } from "../datacenter";
import { useHasLeader } from "../leader";

const POLL_MS = 2000;
/** The lag above which replication counts as failing even without an error. The alert in `alerts.yaml` has the same limit. */
const LAG_MAX_MS = 60_000;

/** Keeps `ReplicationContext` current. It stops polling once the datacenter is known not to be a secondary. */
export function ReplicationProvider({ server, isEnabled, children }: { server: string; isEnabled: boolean; children: ComponentChildren }): JSX.Element {
  const [replication, setReplication] = useState<Replication>();
  // Only the leader knows the state.
  const shouldPoll = useHasLeader() && isEnabled;
  let isSecondary = true;
  usePoll(async (signal) => {
    if (!shouldPoll || !isSecondary) return setReplication(undefined);
    try {
      const latest = await fetchReplication(signal);
      isSecondary = latest !== undefined;
      setReplication(latest);
    } catch (error) {
      if (signal.aborted) return;
      // Version 0.1.0 responds with 403. Other requests already report a server that fails.
      isSecondary = !(error instanceof ApiError && [401, 403, 404].includes(error.status));
      setReplication(undefined);
    }
  }, POLL_MS, [server, shouldPoll]);
  return <ReplicationContext.Provider value={replication}>{children}</ReplicationContext.Provider>;
}

export function ReplicationBanner(): JSX.Element | null {
  const replication = useContext(ReplicationContext);
  if (!replication || !isFailing(replication)) return null;
  const { SourceDatacenter: primary, ErrorCause: cause, LastErrorMessage: message } = replication;
  // A screen reader would otherwise repeat the alert whenever the lag changes.
  const lag = <span aria-live="off">(lag: {formatLag(replication)})</span>;
  return (
    <Notice tone="bad">
      {cause === "conflict"
        ? <p><b>ACL replication from {primary} is incomplete</b> {lag}. At least one global token is missing here. Other changes are still copied.</p>
        : <p><b>ACL replication from {primary} has stopped</b> {lag}. ACL changes in {primary} do not take effect here, so tokens that are revoked there keep working.</p>}
      {cause && <p>Last error: <ErrorText message={message} /></p>}
      {cause !== "conflict" && <NextStep primary={primary} />}
    </Notice>
  );
}

export function ReplicationDetails(): JSX.Element | null {
  const replication = useContext(ReplicationContext);
  if (!replication) return null;
  const { SourceDatacenter, ErrorCause, LastError, LastErrorMessage } = replication;
  return (
    <section class="replication" aria-label="ACL replication">
      <h2>ACL replication {isFailing(replication) ? <Chip tone="bad">failing</Chip> : hasCopied(replication) ? <Chip tone="good">working</Chip> : <Chip>starting</Chip>}</h2>
      <dl class="details">
        <Detail name="Primary">{SourceDatacenter}</Detail>
        <Detail name="Lag">{formatLag(replication)}</Detail>
        <Detail name="Last error">
          {LastErrorMessage ? <><p class="muted">{formatTime(LastError)}{!ErrorCause && " (resolved)"}</p><ErrorText message={LastErrorMessage} /></> : "none"}
        </Detail>
      </dl>
    </section>
  );
}

/** Replaces the views while a secondary denies all requests, because it has no copy of the ACLs. */
export function AwaitingFirstCopy({ primary }: { primary: string }): JSX.Element {
  return (
    <div class="page" tabIndex={0}>
      <div role="alert">
        <EmptyState title={`This datacenter has not replicated the ACLs of ${primary} yet`}>
          <p>Until it has a copy from its primary datacenter, it denies all requests, even those with a valid token. This page continues when the copy arrives.</p>
          <NextStep primary={primary} />
        </EmptyState>
      </div>
      <ReplicationDetails />
    </div>
  );
}

function NextStep({ primary }: { primary: string }): JSX.Element {
  return (
    <p>
      Check that {primary} is reachable and that the replication token is valid,
      with <code>lictor acl replication status{DATACENTER_FLAG}</code>.
    </p>
  );
}

function isFailing({ ErrorCause, LagMs }: Replication): boolean {
  return ErrorCause !== "" || LagMs > LAG_MAX_MS;
}

/** Returns whether the current leader has completed a copy. */
function hasCopied({ LastSuccess }: Replication): boolean {
  return formatTime(LastSuccess) !== "";
}

function formatLag(replication: Replication): string {
  return `${hasCopied(replication) ? "" : "at least "}${formatDuration(replication.LagMs)}`;
}
