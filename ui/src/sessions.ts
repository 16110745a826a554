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

export function useSessions(): WatchResult<Session[]> {
  return useWatch("/v1/session/list", "", parseSessions);
}

/** A key that is locked or in its lock-delay. `Session` is empty during a lock-delay. */
export type Lock = {
  Key: string;
  Session: string;
  LockDelay: number;
  LockIndex: number;
  ModifyIndex: number;
  /** The IDs of the sessions that wait for the lock, in queue order. */
  Waiting?: string[];
};

/** Returns null if the server does not have this endpoint (Consul does not). */
function parseLocks(response: ApiResponse): Lock[] | null {
  return response.status === 404 ? null : parseJson<Lock[]>(response);
}

/** Watches all keys that are locked or in their lock-delay. `data` is null if the server cannot list them. */
export function useLocks(): WatchResult<Lock[] | null> {
  return useWatch("/v1/locks", "", parseLocks);
}

/** The holder of a fair lock, or one of its waiters. */
export type FairLockEntry = { Name: string; Index: number; Value: string | null; TTL: number; Holds: boolean };

function parseFairLocks(response: ApiResponse): FairLockEntry[] | null {
  return response.status === 404 ? null : parseJson<FairLockEntry[]>(response);
}

/** Watches the holders and waiters of all fair locks. `data` is null if the server does not support fair locks. */
export function useFairLocks(): WatchResult<FairLockEntry[] | null> {
  return useWatch("/v1/fair-locks", "", parseFairLocks);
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
