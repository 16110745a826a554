// Basic components and formatters that are shared by all views.
import type { ComponentChildren, JSX } from "preact";
import { useEffect, useId, useRef, useState } from "preact/hooks";
import { isUnreachable } from "../api";
import { useFailures } from "../failures";
import { Icon } from "./icons";
import { showToast } from "./dialog";

export type Tone = "plain" | "good" | "warn" | "bad" | "accent";

export function Chip({ tone = "plain", title, children }: { tone?: Tone; title?: string; children: ComponentChildren }): JSX.Element {
  return <span class={`chip ${tone}`} title={title}>{children}</span>;
}

/** One label and value in a description list. */
export function Detail({ name, children }: { name: string; children: ComponentChildren }): JSX.Element {
  return (
    <div class="detail">
      <dt>{name}</dt>
      <dd>{children}</dd>
    </div>
  );
}

/** A button that copies `text` to the clipboard. `label` names the text in the tooltip and the toast. */
export function CopyButton({ text, label }: { text: string; label: string }): JSX.Element {
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      showToast(`Copied ${label}.`);
    } catch {
      showToast(`Failed to copy ${label}: the browser did not allow clipboard access.`);
    }
  };
  return (
    <button type="button" class="quiet" aria-label={`Copy ${label}`} title={`Copy ${label}`} onClick={copy}>
      <Icon name="copy" />
    </button>
  );
}

export function Notice({ tone = "plain", children }: { tone?: Tone; children: ComponentChildren }): JSX.Element {
  return <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : undefined}>{children}</div>;
}

/** The outcome of a failed action, beside its button. It is no banner, because the page's banner may already show the cause. */
export function ActionError({ message }: { message?: string }): JSX.Element | null {
  const element = useRef<HTMLParagraphElement>(null);
  // After Ctrl+S in a long form, the message would be below the visible part.
  useEffect(() => void element.current?.scrollIntoView({ block: "nearest" }), [message]);
  const isInBanner = useFailures().some((error) => isUnreachable(error) && error.message === message);
  if (!message) return null;
  return (
    <p ref={element} class="action-error" role="alert">
      <Icon name="warning" />{" "}
      {isInBanner ? "The request failed. Try again when the server responds." : <ErrorText message={message} />}
    </p>
  );
}

/** Shows an error message, which puts commands in backticks. */
export function ErrorText({ message }: { message: string }): JSX.Element {
  return <>{message.split("`").map((part, i) => (i % 2 ? <code>{part}</code> : part))}</>;
}

export function EmptyState({ title, children }: { title: string; children?: ComponentChildren }): JSX.Element {
  return (
    <div class="empty">
      <h2>{title}</h2>
      {children}
    </div>
  );
}

/** Tracks an async user action. Returns the last error message, whether the action is running, and a function that starts it. */
export function useAction(): [string | undefined, boolean, (action: () => Promise<void>) => void] {
  const [error, setError] = useState<string>();
  const [isBusy, setBusy] = useState(false);
  const run = (action: () => Promise<void>) => {
    setBusy(true);
    setError(undefined);
    action()
      .catch((error: Error) => setError(error.message))
      .finally(() => setBusy(false));
  };
  return [error, isBusy, run];
}

type FieldProps = {
  name: string;
  /** Help text below the input. */
  hint?: ComponentChildren;
  isShort?: boolean;
  input: (ids: { id: string; "aria-describedby"?: string }) => JSX.Element;
};

/** A form field with a label and optional help text. */
export function Field({ name, hint, isShort, input }: FieldProps): JSX.Element {
  const id = useId();
  return (
    <div class={`field ${isShort ? "short" : ""}`}>
      <label for={id}>{name}</label>
      {input(hint ? { id, "aria-describedby": `${id}-hint` } : { id })}
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

/** Formats a number with its noun, such as "1 key" or "3,000 keys". */
export function formatCount(number: number, singular: string, plural = `${singular}s`): string {
  return `${number.toLocaleString("en")} ${number === 1 ? singular : plural}`;
}

/** Formats an RFC 3339 time in the browser's time zone. Returns an empty string for a missing time, and for Go's zero time. */
export function formatTime(time: string | null): string {
  const date = new Date(time ?? "");
  return date.getFullYear() >= 2000 ? date.toLocaleString("en", { dateStyle: "medium", timeStyle: "medium" }) : "";
}

/** Returns the first eight characters of an ID. */
export function shortId(id: string): string {
  return id.slice(0, 8);
}
