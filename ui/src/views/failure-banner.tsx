// The banner below the navigation. It names the cause of a failure and the next step, and omits the failures that follow from it.
import type { JSX } from "preact";
import { isDenial, isServerFailure, isUnreachable } from "../api";
import type { Health } from "../cluster-status";
import { ErrorText, Notice } from "../components/primitives";
import { DATACENTER_FLAG } from "../datacenter";
import { useFailures } from "../failures";

const DOCTOR = <code>lictor doctor{DATACENTER_FLAG}</code>;

type Props = {
  /** The error of the request for the leader, which needs neither a token nor a leader. All other requests then fail too. */
  connectionError?: Error;
  hasLeader: boolean;
  /** The servers that cannot be reached while there is no leader. */
  unreachable: string[];
  health: Health | null;
  healthError?: Error;
  /** Whether the login bar is shown, which then explains a denied request. */
  isLoginShown: boolean;
  onChangeToken: () => void;
};

export function FailureBanner(props: Props): JSX.Element {
  const { hasLeader, unreachable, health, healthError, isLoginShown, onChangeToken } = props;
  const failures = useFailures().filter((error) => !(isLoginShown && isDenial(error)));
  const connectionError = props.connectionError ?? failures.find(isUnreachable);
  if (connectionError) return <ErrorBanner error={connectionError} />;
  // A denied or invalid request fails in a healthy cluster too. It is a separate failure, with another next step.
  const requestError = failures.find((error) => !isServerFailure(error));
  const serverError = failures.find(isServerFailure) ?? healthError;
  return (
    <>
      {!hasLeader ? <NoLeader unreachable={unreachable} />
        : serverError ? <ErrorBanner error={serverError} />
        : health && <UnhealthyServers health={health} />}
      {requestError && <ErrorBanner error={requestError} onChangeToken={isDenial(requestError) ? onChangeToken : undefined} />}
    </>
  );
}

function ErrorBanner({ error, onChangeToken }: { error: Error; onChangeToken?: () => void }): JSX.Element {
  return (
    <Notice tone="bad">
      <ErrorText message={error.message} />{" "}
      {onChangeToken && <button type="button" onClick={onChangeToken}>Change token</button>}
    </Notice>
  );
}

function NoLeader({ unreachable }: { unreachable: string[] }): JSX.Element {
  return (
    <Notice tone="bad">
      <b>No cluster leader.</b> The data shown may be stale, and changes cannot be saved.{" "}
      {unreachable.length > 0 && <>Down or unreachable: <b>{unreachable.join(", ")}</b>. </>}
      Start any stopped servers, or run {DOCTOR} to find the cause.
    </Notice>
  );
}

function UnhealthyServers({ health }: { health: Health }): JSX.Element | null {
  const names = health.Servers.filter(({ Healthy }) => !Healthy).map(({ Name }) => Name);
  if (names.length === 0) return null;
  return (
    <Notice tone="warn">
      <b>Unhealthy {names.length === 1 ? "server" : "servers"}: {names.join(", ")}.</b>{" "}
      Start any stopped servers, or run {DOCTOR} to find the cause.
      {health.FailureTolerance === 0 && " Do not restart a healthy server, because the cluster would lose its quorum."}
    </Notice>
  );
}
