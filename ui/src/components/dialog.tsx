// Modal dialogs and toast notifications.
import type { ComponentChildren, JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { ActionError } from "./primitives";

type Props = { title: string; onClose: () => void; children: ComponentChildren };

/** A modal dialog. The browser traps the focus inside it, and Escape closes it. */
export function Dialog({ title, onClose, children }: Props): JSX.Element {
  const dialog = useRef<HTMLDialogElement>(null);
  useEffect(() => {
    const previousFocus = document.activeElement as HTMLElement | null;
    dialog.current!.showModal();
    return () => previousFocus?.focus?.();
  }, []);
  return (
    <dialog ref={dialog} aria-label={title} onClose={onClose} onKeyDown={(event) => event.stopPropagation()}>
      <h2>{title}</h2>
      {children}
    </dialog>
  );
}

type ConfirmProps = {
  title: string;
  children: ComponentChildren;
  /** The label of the confirm button. */
  action: string;
  /** Text that the user must type to enable the confirm button. */
  confirmText?: string;
  onConfirm: () => Promise<void>;
  onClose: () => void;
};

/** Confirms a destructive action. If `onConfirm` fails, the dialog stays open and shows the error. */
export function ConfirmDialog({ title, children, action, confirmText, onConfirm, onClose }: ConfirmProps): JSX.Element {
  const [text, setText] = useState("");
  const [error, setError] = useState<string>();
  const [isBusy, setBusy] = useState(false);
  const submit = async (event: Event) => {
    event.preventDefault();
    setBusy(true);
    try {
      await onConfirm();
      onClose();
    } catch (error) {
      setError((error as Error).message);
      setBusy(false);
    }
  };
  return (
    <Dialog title={title} onClose={onClose}>
      <form onSubmit={submit}>
        {children}
        {confirmText !== undefined && (
          <label class="field">
            <span>Type <code>{confirmText}</code> to confirm</span>
            <input value={text} onInput={(event) => setText(event.currentTarget.value)} autocomplete="off" spellcheck={false} />
          </label>
        )}
        <ActionError message={error} />
        <div class="actions">
          <button type="button" onClick={onClose}>Cancel</button>
          <button class="danger" disabled={isBusy || (confirmText !== undefined && text !== confirmText)}>{action}</button>
        </div>
      </form>
    </Dialog>
  );
}

let setToastMessage: (message: string) => void = () => {};

/** Shows a message for a few seconds, replacing the previous one. */
export function showToast(message: string): void {
  setToastMessage(message);
}

const TOAST_MS = 5000;

/** Displays the messages passed to `showToast`. Render it once. */
export function Toast(): JSX.Element {
  const [message, setMessage] = useState("");
  useEffect(() => {
    setToastMessage = setMessage;
  }, []);
  useEffect(() => {
    if (!message) return;
    const timer = setTimeout(() => setMessage(""), TOAST_MS);
    return () => clearTimeout(timer);
  }, [message]);
  return <div class="toast" role="status">{message && <span>{message}</span>}</div>;
}
