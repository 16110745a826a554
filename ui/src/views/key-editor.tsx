// The KV editor. It saves with check-and-set. If the key changes during the edit, the editor shows both versions and the
// user chooses one.
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { formatSize, toText, valueKind } from "../value-encoding";
import { diff, type DiffLines } from "../diff";
import { formatJson } from "../json-format";
import type { Entry } from "../kv";
import { write } from "../kv";
import { Field, Notice, useAction } from "../components/primitives";
import { showToast } from "../components/dialog";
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
  const formElement = useRef<HTMLFormElement>(null);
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

  const save = (expected: Entry | null) => run(async () => {
    if (await write(name, draftBytes(draft), draft.flags, indexOf(expected))) {
      await refresh();
      showToast(`Saved ${name}.`);
      close(true);
    } else if (indexOf(await refresh()) === indexOf(expected)) {
      throw new Error("Failed to save the key: the check-and-set write was rejected. Try again.");
    }
  });
  const onSubmit = (event: Event) => {
    event.preventDefault();
    if (!validationError && !isBusy && !hasConflict) save(draft.base);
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
    <form class="editor" ref={formElement} onSubmit={onSubmit} onKeyDown={onKeyDown}>
      {onName && <NameField name={name} onName={onName} />}
      {hasConflict && (
        <Conflict draft={draft} live={live} isNew={onName !== undefined} isBusy={isBusy || validationError !== null}
          onOverwrite={() => save(live)} onDiscard={() => close(live !== null)} onContinue={() => change({ base: live })} />
      )}
      <ValueField draft={draft} onChange={change} isNew={onName !== undefined} onFile={upload} />
      <Field name="Flags" isShort input={(ids) => (
        <input {...ids} inputMode="numeric" value={draft.flags} autocomplete="off" onInput={(event) => change({ flags: event.currentTarget.value.trim() })} />
      )} />
      {validationError && (changed || !onName) && <Notice tone="warn">{validationError}</Notice>}
      {error && <Notice tone="bad">{error}</Notice>}
      <div class="actions">
        <button type="button" onClick={() => close(false)}>{changed ? "Discard" : "Cancel"}</button>
        <button class="primary" disabled={isBusy || validationError !== null || hasConflict || (!changed && !onName && draft.base !== null)} title="Ctrl+S">Save</button>
      </div>
    </form>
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

type ValueProps = { draft: Draft; isNew: boolean; onChange: (update: Partial<Draft>) => void; onFile: (file?: File) => void };

function ValueField({ draft, isNew, onChange, onFile }: ValueProps): JSX.Element {
  const field = useRef<HTMLTextAreaElement>(null);
  useEffect(() => {
    if (!isNew) field.current!.focus();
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
      <textarea id="value" ref={field} class="mono" value={draft.text} spellcheck={false} autocomplete="off" wrap={draft.format === "hex" ? "soft" : "off"}
        onInput={(event) => onChange({ text: event.currentTarget.value })} />
    </div>
  );
}

type ConflictProps = {
  draft: Draft;
  live: Entry | null;
  isNew: boolean;
  isBusy: boolean;
  onOverwrite: () => void;
  onDiscard: () => void;
  onContinue: () => void;
};

function Conflict({ draft, live, isNew, isBusy, onOverwrite, onDiscard, onContinue }: ConflictProps): JSX.Element {
  const summary = live === null ? "This key was deleted while you were editing it."
    : isNew ? "A key with this name already exists."
    : draft.base === null ? "This key was created while you were editing it."
    : "This key was modified while you were editing it.";
  const serverText = live === null ? "" : toDraftText(live.value, draft.format === "hex" || toText(live.value) === null ? "hex" : "text");
  const [left, right] = diff(serverText, draft.text);
  return (
    <section class="conflict" role="alert" aria-label="Conflict">
      <p><b>{summary}</b> Compare the two versions and choose one.</p>
      <div class="versions">
        <Version title={live === null ? "Server version (deleted)" : `Server version (ModifyIndex ${live.modifyIndex})`} side={live === null ? [] : left} />
        <Version title="Your version" side={right} />
      </div>
      {live && live.flags !== draft.flags && <p>Flags: {live.flags} on the server, {draft.flags} in your version.</p>}
      <div class="actions">
        <button type="button" onClick={onDiscard}>{live === null ? "Keep key deleted" : "Use server version"}</button>
        <button type="button" onClick={onContinue}>Continue editing</button>
        <button type="button" class="primary" disabled={isBusy} onClick={onOverwrite}>{live === null ? "Recreate key" : "Save my version"}</button>
      </div>
    </section>
  );
}

function Version({ title, side }: { title: string; side: DiffLines }): JSX.Element {
  return (
    <figure>
      <figcaption>{title}</figcaption>
      <pre tabIndex={0}>{side.map(({ text, differs }) => <span class={differs ? "differs" : ""}>{text + "\n"}</span>)}</pre>
    </figure>
  );
}
