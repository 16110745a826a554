// Countdown timers.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";

const listeners = new Set<() => void>();
let timer: ReturnType<typeof setInterval> | undefined;

/** Re-renders the component every second while the tab is visible. All callers share one timer, so they update together. */
export function useSecondTick(): void {
  const [, rerender] = useState(0);
  useEffect(() => {
    const tick = () => rerender((count) => count + 1);
    listeners.add(tick);
    timer ??= setInterval(() => document.hidden || listeners.forEach((tick) => tick()), 1000);
    return () => {
      listeners.delete(tick);
      if (listeners.size > 0) return;
      clearInterval(timer);
      timer = undefined;
    };
  }, []);
}

/** Counts down to `deadline`, a time on the `performance.now()` clock. */
export function Countdown({ deadline }: { deadline?: number }): JSX.Element | null {
  useSecondTick();
  return deadline === undefined ? null : <>{formatDuration(deadline - performance.now())}</>;
}

/** Formats a duration as seconds (below 2 minutes), minutes (below 2 hours) or hours. */
export function formatDuration(ms: number): string {
  const seconds = Math.max(0, Math.ceil(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return `${Math.floor(seconds / 3600)} h`;
}
