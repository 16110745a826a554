// The failures of the reads behind the current view. Several reads usually fail for one cause, so no view shows its own errors.
// The application shell shows one banner for them.
import { useEffect, useState } from "preact/hooks";

const failures = new Set<{ error: Error }>();
const listeners = new Set<() => void>();
const notify = () => listeners.forEach((listener) => listener());

/** Reports `error` to the banner for as long as the component is mounted and passes it. */
export function useReportFailure(error: Error | undefined): void {
  useEffect(() => {
    if (!error) return;
    const failure = { error };
    failures.add(failure);
    notify();
    return () => (failures.delete(failure), notify());
  }, [error?.message]);
}

/** Returns the reported errors, oldest first, and re-renders the component when they change. */
export function useFailures(): Error[] {
  const [, rerender] = useState({});
  useEffect(() => {
    const listener = () => rerender({});
    listeners.add(listener);
    listener();
    return () => void listeners.delete(listener);
  }, []);
  return [...failures].map(({ error }) => error);
}
