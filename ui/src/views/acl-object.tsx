// The side pane for viewing, creating, editing and deleting a policy, role or token.
import type { JSX } from "preact";
import { useContext, useState } from "preact/hooks";
import { AclContext } from "../acl";
import { parseJson, request, useLoad } from "../api";
import { type AclObject, formatLinks, type LinkField, parseLinks } from "../acl-objects";
import { ActionError, Chip, CopyButton, Detail, Field, Notice, useAction } from "../components/primitives";
import { CodeArea } from "../components/code-area";
import { ConfirmDialog, showToast } from "../components/dialog";
import { SidePane } from "../components/side-pane";
import { useReportFailure } from "../failures";
import { navigate, viewUrl } from "../router";
import { type AclKind, objectId, objectName } from "./acls";

type FieldSpec = { field: keyof AclObject; name: string; hint?: string; isNew?: boolean };

const NAME: FieldSpec = { field: "Name", name: "Name", hint: "May contain letters, digits, hyphens and underscores." };
const DESCRIPTION: FieldSpec = { field: "Description", name: "Description" };
const LINK_FIELDS: FieldSpec[] = [
  { field: "Policies", name: "Policies", hint: "Policy names, separated by spaces." },
  { field: "ServiceIdentities", name: "Service identities", hint: "Service names with optional datacenters, separated by spaces. Example: web api:dc1,dc2" },
  { field: "NodeIdentities", name: "Node identities", hint: "Node names with their datacenter, separated by spaces. Example: node-a:dc1" },
];
const FIELDS: Record<AclKind, FieldSpec[]> = {
  policy: [NAME, DESCRIPTION, { field: "Rules", name: "Rules", hint: 'Example: key_prefix "app/" { policy = "write" }' }],
  role: [NAME, DESCRIPTION, ...LINK_FIELDS],
  token: [
    DESCRIPTION, LINK_FIELDS[0]!, { field: "Roles", name: "Roles", hint: "Role names, separated by spaces." }, ...LINK_FIELDS.slice(1),
    { field: "ExpirationTTL", name: "Expires after", hint: "Token lifetime, from 1m to 24h. Leave empty for a token that never expires.", isNew: true },
  ],
};

const isLinkField = (field: keyof AclObject): field is LinkField => ["Policies", "Roles", "ServiceIdentities", "NodeIdentities"].includes(field);
const asText = (object: AclObject, field: keyof AclObject) => (isLinkField(field) ? formatLinks(object, field).join(" ") : String(object[field] ?? ""));

/** Shows the ACL object with this `id`, or a form for a new one if `id` is undefined. */
export function AclObjectPane({ kind, id, canWrite }: { kind: AclKind; id?: string; canWrite: boolean }): JSX.Element {
  const [object, setObject] = useState<AclObject | undefined>(id ? undefined : { Description: "" });
  const [isConfirmingDelete, setConfirmingDelete] = useState(false);
  const isCurrentToken = useContext(AclContext)?.token?.AccessorID === id;
  const path = `/v1/acl/${kind}${id ? `/${id}` : ""}`;
  const back = viewUrl("access", { kind });
  useReportFailure(useLoad(async (signal) => id && setObject(parseJson<AclObject>(await request(path, { signal }))), []));
  const remove = async () => {
    await request(path, { method: "DELETE" });
    showToast(`Deleted the ${kind}.`);
    navigate(back);
  };
  const save = async (changed: AclObject) => {
    const saved = parseJson<AclObject>(await request(path, { method: "PUT", body: JSON.stringify(changed) }));
    showToast(`Saved the ${kind}.`);
    setObject(saved);
    navigate(viewUrl("access", { kind, id: objectId(saved) }));
  };
  const title = id ? (object ? objectName(object) : id) : `New ${kind}`;
  const action = id && object && canWrite && <button type="button" class="danger" onClick={() => setConfirmingDelete(true)}>Delete</button>;
  return (
    <SidePane title={title} label={`${kind[0]!.toUpperCase()}${kind.slice(1)}`} back={back} actions={action}>
      {object && id && kind === "token" && <TokenDetails object={object} />}
      {object && <ObjectForm key={object.ModifyIndex} kind={kind} object={object} isNew={!id} canWrite={canWrite} onSave={save} />}
      {isConfirmingDelete && (
        <ConfirmDialog title={`Delete this ${kind}?`} action="Delete" onConfirm={remove} onClose={() => setConfirmingDelete(false)}>
          <p><b>{title}</b> will be permanently deleted. Clients immediately lose the permissions that it grants.</p>
          {isCurrentToken && kind === "token" && <Notice tone="warn">You are logged in with this token.</Notice>}
        </ConfirmDialog>
      )}
    </SidePane>
  );
}

type FormProps = { kind: AclKind; object: AclObject; isNew: boolean; canWrite: boolean; onSave: (object: AclObject) => Promise<void> };

function ObjectForm({ kind, object, isNew, canWrite, onSave }: FormProps): JSX.Element {
  const [texts, setTexts] = useState<Partial<Record<keyof AclObject, string>>>({});
  const [error, isBusy, run] = useAction();
  const submit = (event: Event) => {
    event.preventDefault();
    const parts = Object.entries(texts).map(([field, text]) => (isLinkField(field as keyof AclObject) ? parseLinks(text, field as LinkField) : { [field]: text }));
    run(() => onSave(Object.assign({ ...object }, ...parts)));
  };
  return (
    <form class="editor" onSubmit={submit}>
      {FIELDS[kind].filter((spec) => isNew || !spec.isNew).map(({ field, name, hint }) => (
        <Field name={name} hint={canWrite && hint} input={(ids) => {
          const props = {
            ...ids, value: texts[field] ?? asText(object, field), readOnly: !canWrite, autocomplete: "off", spellcheck: false,
            onInput: (event: { currentTarget: { value: string } }) => setTexts({ ...texts, [field]: event.currentTarget.value }),
          };
          return field === "Rules" ? <CodeArea {...props} /> : <input {...props} class={isLinkField(field) ? "mono" : ""} />;
        }} />
      ))}
      {object.TemplatedPolicies && <p>Templated policies: {object.TemplatedPolicies.map((policy) => <Chip>{policy.TemplateName} {policy.TemplateVariables?.name}</Chip>)}</p>}
      <ActionError message={error} />
      {canWrite && <div class="actions"><button class="primary" disabled={isBusy || Object.keys(texts).length === 0}>Save</button></div>}
    </form>
  );
}

/**
 * Shows a token's IDs and expiry. The SecretID is concealed until the user reveals it, and the server redacts it without
 * `acl:write`.
 */
function TokenDetails({ object }: { object: AclObject }): JSX.Element {
  const [isRevealed, setRevealed] = useState(false);
  const secret = object.SecretID === "<hidden>" ? undefined : object.SecretID;
  return (
    <>
      <dl class="details">
        <Detail name="AccessorID"><code>{object.AccessorID}</code><CopyButton text={object.AccessorID!} label="AccessorID" /></Detail>
        <Detail name="SecretID">
          {!secret && <span class="muted">hidden (requires acl:write)</span>}
          {secret && isRevealed && <code>{secret}</code>}
          {secret && !isRevealed && <button type="button" onClick={() => setRevealed(true)}>Show</button>}
          {secret && <CopyButton text={secret} label="SecretID" />}
        </Detail>
        {object.ExpirationTime && <Detail name="Expires">{new Date(object.ExpirationTime).toLocaleString()}</Detail>}
      </dl>
      <p><a href={viewUrl("access", { of: object.AccessorID })}>View effective permissions</a></p>
    </>
  );
}
