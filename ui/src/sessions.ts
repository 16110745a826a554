// Client for sessions, locks and fair locks.
import { type ApiResponse, parseJson, request, useWatch, type WatchResult } from "./api";

export type Session = {
  ID: string;
  Name: string;
  Node: string;
  /** In nanoseconds. */
  LockDelay: number;
  Behavior: "release" | "delete";
  /** Empty if the session has no TTL. */
  TTL: string;
  NodeChecks: string[] | null;
  ServiceChecks: { ID: string }[] | null;
  CreateIndex: number;
  ModifyIndex: number;
};

function parseSessions(response: ApiResponse): Session[] {
  return parseJson<Session[]>(response);
}

/** Parses a list from one of Lictor's own endpoints. Returns null if the server does not have it (Consul does not). */
function parseExtension<T>(response: ApiResponse): T[] | null {
  return response.status === 404 ? null : parseJson<T[]>(response);
}

export function useSessions(): WatchResult<Session[]> {
  return useWatch("/v1/session/list", "", parseSessions);
}

/** The record of why a session ended. */
export type SessionEnding = Pick<Session, "ID" | "Name" | "Node" | "TTL" | "Behavior" | "LockDelay"> & {
  EndIndex: number;
  EndTime: string | null;
  /** A keyword, such as `expired`. */
  Reason: string;
  /** The reason as a clause, such as "check web became critical". */
  Detail: string;
  /** The keys that the session held. The list is incomplete if `LocksOmitted` is set. */
  Locks: string[];
  LocksOmitted: boolean;
  CheckID?: string;
  CheckOutput?: string;
  DestroyedBy?: { Address: string; AccessorID?: string; Description?: string };
};

/** Watches the recent endings, newest first, while `isEnabled`. `data` is null if the server does not record them. */
export function useSessionEndings(isEnabled: boolean): WatchResult<SessionEnding[] | null> {
  return useWatch(isEnabled ? "/v1/session/ended" : null, "", parseExtension<SessionEnding>);
}

/** Returns whether the session ended without a lock. The server uses the same rule for its log. */
export function isRoutine({ Locks, LocksOmitted, Reason }: SessionEnding): boolean {
  return Locks.length === 0 && !LocksOmitted && Reason !== "key-deleted";
}

/** Returns the ending that started the lock-delay of `lock`. Several sessions can end at one index, for example with their node. */
export function findDelayCause(lock: Lock, endings: SessionEnding[]): SessionEnding | undefined {
  if (lock.Session) return undefined;
  const candidates = endings.filter(({ EndIndex }) => EndIndex === lock.ModifyIndex);
  const incomplete = candidates.filter(({ LocksOmitted }) => LocksOmitted);
  return candidates.find(({ Locks }) => Locks.includes(lock.Key)) ?? (incomplete.length === 1 ? incomplete[0] : undefined);
}

/** The record of how the last holder of a lock ended. `Name` and `Node` need `session:read`. */
export type LockEnding = { Session: string; Name?: string; Node?: string; EndIndex: number; EndTime: string | null; Reason: string; Detail: string };

/** Returns null if the server has no record, or does not keep any. */
export async function readLockEnding(key: string, signal: AbortSignal): Promise<LockEnding | null> {
  return parseExtension<LockEnding>(await request("/v1/locks/ended", { query: { key }, signal }))?.[0] ?? null;
}

/** A key that is locked or in its lock-delay. `Session` is empty during a lock-delay. */
export type Lock = {
  Key: string;
  Session: string;
  LockDelay: number;
  LockIndex: number;
  /** During a lock-delay, the index at which it started. */
  ModifyIndex: number;
  FencingToken?: number;
  /** The IDs of the sessions that wait for the lock, in queue order. */
  Waiting?: string[];
};

/** Watches all keys that are locked or in their lock-delay. `data` is null if the server cannot list them. */
export function useLocks(): WatchResult<Lock[] | null> {
  return useWatch("/v1/locks", "", parseExtension<Lock>);
}

/** The holder of a fair lock, or one of its waiters. */
export type FairLockEntry = { Name: string; Index: number; Value: string | null; TTL: number; Holds: boolean; FencingToken?: number };

/** Watches the holders and waiters of all fair locks. `data` is null if the server does not support fair locks. */
export function useFairLocks(): WatchResult<FairLockEntry[] | null> {
  return useWatch("/v1/fair-locks", "", parseExtension<FairLockEntry>);
}

/** Groups the sessions of `lock` commands by the key that their default names refer to. Such a command waits outside the queue. */
export function lockCommandSessions(sessions: Session[]): Map<string, string[]> {
  const byKey = new Map<string, string[]>();
  for (const { ID, Name } of sessions) {
    if (!Name.startsWith("Consul lock for '") || !Name.includes("' at '")) continue;
    const prefix = Name.split("' at '").at(-1)!.slice(0, -1);
    const key = [...prefix.split("/").filter((segment) => segment !== "" && segment !== "."), ".lock"].join("/");
    if (!byKey.has(key)) byKey.set(key, []);
    byKey.get(key)!.push(ID);
  }
  return byKey;
}

/** Returns the name of a session, or the start of its ID if it is unnamed. */
export function displayName({ ID, Name }: Pick<Session, "ID" | "Name">): string {
  return Name || ID.slice(0, 8);
}

/** Returns the name of a session, or the start of its ID if the session is unnamed or unknown. */
export function sessionName(id: string, sessions: Session[] = []): string {
  return sessions.find((session) => session.ID === id)?.Name || id.slice(0, 8);
}

export async function destroySession(id: string): Promise<void> {
  await request(`/v1/session/destroy/${encodeURIComponent(id)}`, { method: "PUT" });
}

/** Formats a lock-delay, given in nanoseconds, as seconds or "none". */
export function formatLockDelay(nanoseconds: number): string {
  return nanoseconds === 0 ? "none" : `${nanoseconds / 1e9} s`;
}
