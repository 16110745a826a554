// The KV editor. It saves with check-and-set. If the key changes during the edit, the editor shows that change, and overwrites
// it only after the user has confirmed what is lost. It warns before it saves invalid JSON or YAML.
import type { JSX, RefObject } from "preact";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { formatSize, toText, valueKind } from "../value-encoding";
import { describeProblem, findSyntaxProblem, firstError, type SyntaxProblem } from "../value-syntax";
import { formatJson } from "../json-format";
import type { Entry } from "../kv";
import { write } from "../kv";
import { ActionError, Field, Notice, useAction } from "../components/primitives";
import { CodeArea, goTo } from "../components/code-area";
import { ConfirmDialog, showToast } from "../components/dialog";
import { ValueDiff } from "../components/value-diff";
import { defaultFormat, draftError, type Format, FormatSelector, toDraftText } from "../components/value-viewer";
import { createDraft, type Draft, draftBytes, drafts, flagsError, isChanged, NEW_KEY } from "./unsaved-edits";

type Props = {
  name: string;
  /** Set only for a new key, whose name is editable. */
  onName?: (name: string) => void;
  /** The current entry on the server, or null if the key does not exist. */
  live: Entry | null;
  refresh: () => Promise<Entry | null>;
  onDone: (saved: boolean) => void;
};

export function Editor({ name, onName, live, refresh, onDone }: Props): JSX.Element {
  const draftKey = onName ? NEW_KEY : name;
  const [draft, setDraft] = useState(() => drafts.get(draftKey) ?? createDraft(onName ? null : live));
  const [error, isBusy, run] = useAction();
  /** The entry that the confirmation dialog shows. A change that arrives later is not overwritten. */
  const [overwriting, setOverwriting] = useState<Entry>();
  const formElement = useRef<HTMLFormElement>(null);
  const valueField = useRef<HTMLTextAreaElement>(null);
  const syntax = useSyntaxWarning(name, draft, live);
  const changed = isChanged(draft);
  const change = (update: Partial<Draft>) => {
    const next = { ...draft, ...update };
    setDraft(next);
    if (isChanged(next)) drafts.set(draftKey, next);
    else drafts.delete(draftKey);
  };
  const close = (saved: boolean) => {
    drafts.delete(draftKey);
    onDone(saved);
  };
  const indexOf = (entry: Entry | null) => entry?.modifyIndex ?? 0;
  const hasConflict = indexOf(live) !== indexOf(draft.base);
  const validationError = (name === "" ? "Enter a key name." : null) ?? flagsError(draft.flags) ?? draftError(draft.text, draft.format);

  // A key that expired or was deleted during the edit is recreated with the TTL that it had.
  const { ttl } = live ?? draft.base ?? {};

  /** Returns false if the key no longer matches `expected`. */
  const saveOver = async (expected: Entry | null) => {
    const isWritten = await write(name, draftBytes(draft), draft.flags, indexOf(expected), ttl);
    const current = await refresh();
    if (isWritten) {
      showToast(`Saved ${name}.`);
      close(true);
    } else if (indexOf(current) === indexOf(expected)) {
      throw new Error("Failed to save the key: the check-and-set write was rejected. Try again.");
    }
    return isWritten;
  };
  const save = (expected: Entry | null) => run(async () => void (await saveOver(expected)));
  const overwrite = async () => {
    if (!(await saveOver(overwriting!))) throw new Error("Failed to save the key: another client has changed it again. Cancel, review the change and try again.");
  };
  const proceed = () => (!hasConflict ? save(draft.base) : live ? setOverwriting(live) : save(null));
  const onSubmit = (event: Event) => {
    event.preventDefault();
    if (!validationError && !isBusy && !hasConflict && syntax.check()) proceed();
  };
  const onKeyDown = (event: KeyboardEvent) => {
    event.stopPropagation();
    if ((event.ctrlKey || event.metaKey) && (event.key === "s" || event.key === "Enter")) {
      event.preventDefault();
      formElement.current!.requestSubmit();
    } else if (event.key === "Escape" && !changed) {
      close(false);
    }
  };
  const upload = async (file?: File) => {
    if (!file) return;
    const value = new Uint8Array(await file.arrayBuffer());
    const format = defaultFormat(value);
    change({ format, text: toDraftText(value, format) });
  };
  return (
    <>
      <form class="editor" ref={formElement} onSubmit={onSubmit} onKeyDown={onKeyDown}>
        {onName && <NameField name={name} onName={onName} />}
        {hasConflict && (
          <Conflict base={draft.base} live={live} isNew={onName !== undefined} isBusy={isBusy || validationError !== null}
            onOverwrite={() => syntax.check() && proceed()} onDiscard={() => close(live !== null)} />
        )}
        <ValueField draft={draft} field={valueField} problem={syntax.problem}
          onChange={change} isNew={onName !== undefined} onFile={upload} />
        {syntax.problem && <SyntaxWarning problem={syntax.problem} field={valueField} isBusy={isBusy} onSave={proceed} />}
        <Field name="Flags" isShort input={(ids) => (
          <input {...ids} inputMode="numeric" value={draft.flags} autocomplete="off" onInput={(event) => change({ flags: event.currentTarget.value.trim() })} />
        )} />
        {ttl && <p><b>TTL {ttl}.</b> Saving keeps this TTL and starts it again.</p>}
        {validationError && (changed || !onName) && <Notice tone="warn">{validationError}</Notice>}
        <ActionError message={error} />
        <div class="actions">
          <button type="button" onClick={() => close(false)}>{changed ? "Discard" : "Cancel"}</button>
          <button class="primary" disabled={isBusy || validationError !== null || hasConflict || (!changed && !onName && draft.base !== null)} title="Ctrl+S">Save</button>
        </div>
      </form>
      {overwriting && (
        <ConfirmDialog title="Overwrite the other client's change?" action="Overwrite" onConfirm={overwrite} onClose={() => setOverwriting(undefined)}>
          <p>Your version will replace the server's version of <code>{name}</code>. The lines marked with a minus sign will be lost.</p>
          <ValueDiff before={overwriting} after={{ value: draftBytes(draft), flags: draft.flags }} />
          {overwriting.ttl && <p>The key keeps its TTL of {overwriting.ttl}, which starts again.</p>}
          {draft.base?.ttl && !overwriting.ttl && <Notice tone="warn">The other client removed the TTL of {draft.base.ttl}. The key stays permanent.</Notice>}
        </ConfirmDialog>
      )}
    </>
  );
}

/** `check` returns whether the draft can be saved without a warning. `problem` lasts until the draft or the key changes. */
function useSyntaxWarning(key: string, draft: Draft, live: Entry | null): { problem?: SyntaxProblem; check: () => boolean } {
  const [found, setFound] = useState<{ problem?: SyntaxProblem; key: string; draft: Draft; index?: number }>();
  const check = () => {
    const edit = { key, text: draft.text, previous: draft.base ? toDraftText(draft.base.value, "text") : "" };
    const problem = draft.format === "hex" ? undefined : findSyntaxProblem({ ...edit, isJsonSelected: draft.format === "json" });
    setFound({ problem, key, draft, index: live?.modifyIndex });
    return !problem;
  };
  const isCurrent = found?.key === key && found.draft === draft && found.index === live?.modifyIndex;
  return { problem: isCurrent ? found.problem : undefined, check };
}

type WarningProps = { problem: SyntaxProblem; field: RefObject<HTMLTextAreaElement | null>; isBusy: boolean; onSave: () => void };

function SyntaxWarning({ problem, field, isBusy, onSave }: WarningProps): JSX.Element {
  const section = useRef<HTMLElement>(null);
  useEffect(() => void section.current!.scrollIntoView({ block: "nearest" }), [problem]);
  return (
    <section class="conflict" ref={section} role="alert" aria-label="Syntax error">
      <p><b>{describeProblem(problem)}</b> The value has not been saved.</p>
      <div class="actions">
        <button type="button" class="danger" disabled={isBusy} onClick={onSave}>Save anyway</button>
        {/* This button can appear where Save was, and then receives the second half of a double click. */}
        <button type="button" class="primary" onClick={() => goTo(field.current!, problem)}>Go to line {problem.line}</button>
      </div>
    </section>
  );
}

function NameField({ name, onName }: { name: string; onName: (name: string) => void }): JSX.Element {
  const field = useRef<HTMLInputElement>(null);
  useEffect(() => {
    field.current!.focus();
    field.current!.setSelectionRange(name.length, name.length);
  }, []);
  return (
    <Field name="Key" hint="Use slashes to group keys by prefix. End the name with a slash to create an empty prefix."
      input={(ids) => (
        <input {...ids} ref={field} class="mono" value={name} autocomplete="off" spellcheck={false} onInput={(event) => onName(event.currentTarget.value)} />
      )} />
  );
}

type ValueProps = {
  draft: Draft;
  field: RefObject<HTMLTextAreaElement | null>;
  /** The error that the warning shows. */
  problem?: SyntaxProblem;
  isNew: boolean;
  onChange: (update: Partial<Draft>) => void;
  onFile: (file?: File) => void;
};

function ValueField({ draft, field, problem, isNew, onChange, onFile }: ValueProps): JSX.Element {
  const hint = useMemo(() => (draft.format === "json" && draft.text ? firstError(draft.text, "JSON") : undefined), [draft]);
  useEffect(() => {
    // Scrolling could move a conflict out of view.
    if (!isNew) field.current!.focus({ preventScroll: true });
  }, []);
  const bytes = (() => {
    try {
      return draftBytes(draft);
    } catch {
      return null;
    }
  })();
  const isText = bytes !== null && toText(bytes) !== null;
  const changeFormat = (format: Format) => onChange({ format, text: draft.format === "hex" || format === "hex" ? toDraftText(bytes!, format) : draft.text });
  const allowed: Format[] = bytes === null ? ["hex"] : isText ? ["text", "json", "hex"] : ["hex"];
  const isJson = bytes !== null && valueKind(bytes) === "json";
  return (
    <div class="field">
      <div class="toolbar">
        <label for="value">Value</label>
        <FormatSelector format={draft.format} onFormat={changeFormat} allowed={allowed} />
        {draft.format === "json" && (
          <button type="button" disabled={!isJson} onClick={() => onChange({ text: formatJson(draft.text) })}>Format</button>
        )}
        <label class="button">
          Load from file
          <input type="file" class="hidden" onChange={(event) => onFile(event.currentTarget.files?.[0])} />
        </label>
        {bytes && <span class="muted">{formatSize(bytes.length)}</span>}
      </div>
      <CodeArea id="value" fieldRef={field} value={draft.text} markedLine={(problem ?? hint)?.line}
        onInput={(event) => onChange({ text: event.currentTarget.value })} />
      {hint && !problem && <small>{describeProblem(hint)}</small>}
    </div>
  );
}

type ConflictProps = {
  /** The entry with which the edit started. */
  base: Entry | null;
  live: Entry | null;
  isNew: boolean;
  isBusy: boolean;
  onOverwrite: () => void;
  onDiscard: () => void;
};

function Conflict({ base, live, isNew, isBusy, onOverwrite, onDiscard }: ConflictProps): JSX.Element {
  const section = useRef<HTMLElement>(null);
  useEffect(() => {
    section.current!.querySelector("del, ins")?.scrollIntoView({ block: "center" });
    section.current!.scrollIntoView({ block: "nearest" });
  }, [live?.modifyIndex]);
  const summary = live === null ? `This key ${base?.ttl ? "expired or " : ""}was deleted while you were editing it.`
    : isNew ? "A key with this name already exists."
    : `Another client ${base ? "changed" : "created"} this key while you were editing it.`;
  return (
    <section class="conflict" ref={section} role="alert" aria-label="Conflict">
      <p><b>{summary}</b> {live && `To keep the ${base ? "change" : "value"} shown here, copy it into your version below before you overwrite the key.`}</p>
      {live && <ValueDiff before={base} after={live} />}
      {live && live.ttl !== base?.ttl && <p class="muted">TTL: {base?.ttl ?? "none"} → {live.ttl ?? "none"}.</p>}
      <div class="actions">
        <button type="button" onClick={onDiscard}>{live === null ? "Keep key deleted" : "Use server version"}</button>
        <button type="button" class="danger" disabled={isBusy} onClick={onOverwrite}>{live === null ? "Recreate key" : "Overwrite…"}</button>
      </div>
    </section>
  );
}
