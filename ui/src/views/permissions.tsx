// A token's effective permissions: the list of its rules, and a form that checks a single operation.
import type { JSX } from "preact";
import { useContext, useState } from "preact/hooks";
import { AclContext } from "../acl";
import { ReplicationContext } from "../acl-replication";
import { parseJson, request, useLoad } from "../api";
import { DATACENTER_FLAG } from "../datacenter";
import type { Link } from "../acl-objects";
import { ActionError, Chip, Field, useAction } from "../components/primitives";
import { useReportFailure } from "../failures";
import { viewUrl } from "../router";

/** A rule and its source. `Rule` is absent if the default policy applies. */
type RuleSource = { Rule?: string; Source: string; Policy?: Link; Role?: Link };
type TokenRules = { AccessorID?: string; DefaultPolicy: string; Rules: RuleSource[] };
type Decision = RuleSource & { Allow: boolean; Resource: string; Access: string; Segment?: string };

/** Resource types whose rules apply to a name or prefix. */
const NAMED_RESOURCES = ["key", "service", "node", "session", "event", "query", "agent"];
/** Resource types without names. */
const UNNAMED_RESOURCES = ["operator", "keyring", "acl"];

/** The maximum number of rules to render. */
const RULES_MAX = 500;

/** Shows the permissions of the token with this accessor ID, or of the current token if `accessor` is undefined. */
export function Permissions({ accessor, canReadPolicies }: { accessor?: string; canReadPolicies: boolean }): JSX.Element {
  const token = useContext(AclContext)?.token;
  const isSecondary = useContext(ReplicationContext) !== undefined;
  const [tokenRules, setTokenRules] = useState<TokenRules>();
  useReportFailure(useLoad(async (signal) => {
    setTokenRules(parseJson<TokenRules>(await request("/v1/acl/explain", { query: { accessor }, signal })));
  }, []));
  const subject = accessor ? "this token" : token ? "your token" : "anonymous requests";
  return (
    <div class="page" tabIndex={0}>
      <header class="headline">
        <h1>Permissions of {subject}</h1>
        {(accessor || token) && <p class="muted">{!accessor && token?.Description && <>{token.Description}, </>}<code>{accessor ?? token?.AccessorID}</code></p>}
        {!accessor && !token && !isSecondary && <p class="muted">If the ACL system has not been bootstrapped, run <code>lictor acl bootstrap{DATACENTER_FLAG}</code> to create the first token.</p>}
      </header>
      <PermissionCheck accessor={accessor} canReadPolicies={canReadPolicies} />
      {tokenRules && (
        <ul class="rules" aria-label="Rules">
          {tokenRules.Rules.slice(0, RULES_MAX).map((rule) => <li><code>{rule.Rule}</code> <Source rule={rule} isLink={canReadPolicies} /></li>)}
          {tokenRules.Rules.length > RULES_MAX && <li class="muted">and {tokenRules.Rules.length - RULES_MAX} more</li>}
          <li class="muted">{tokenRules.DefaultPolicy === "deny" ? `The default policy denies all ${tokenRules.Rules.length ? "other " : ""}operations.` : "The default policy allows all other operations, except ACL management."}</li>
        </ul>
      )}
    </div>
  );
}

/** Shows the source of a rule, as a link if the source is a policy and `isLink` is set. */
function Source({ rule, isLink }: { rule: RuleSource; isLink: boolean }): JSX.Element {
  if (!rule.Policy || !isLink) return <span class="muted">{rule.Source}</span>;
  return <a href={viewUrl("access", { kind: "policy", id: rule.Policy.ID })}>{rule.Source}</a>;
}

/** Checks whether the token is allowed to perform an operation, and shows the deciding rule. */
function PermissionCheck({ accessor, canReadPolicies }: { accessor?: string; canReadPolicies: boolean }): JSX.Element {
  const [access, setAccess] = useState("write");
  const [resource, setResource] = useState("key");
  const [name, setName] = useState("");
  const [decision, setDecision] = useState<Decision>();
  const [error, isBusy, run] = useAction();
  const isNamed = !UNNAMED_RESOURCES.includes(resource);
  const submit = (event: Event) => {
    event.preventDefault();
    run(async () => setDecision(parseJson<Decision>(await request("/v1/acl/explain", { query: { [resource]: isNamed ? name : "", access, accessor } }))));
  };
  return (
    <section class="permission-check" aria-label="Permission check">
      <form onSubmit={submit}>
        <Field name="Access" input={(ids) => (
          <select {...ids} value={access} onChange={(event) => setAccess(event.currentTarget.value)}>
            {["read", "write", ...(resource.startsWith("key") && isNamed ? ["list"] : [])].map((option) => <option>{option}</option>)}
          </select>
        )} />
        <Field name="Resource" input={(ids) => (
          <select {...ids} value={resource} onChange={(event) => (setResource(event.currentTarget.value), access === "list" && setAccess("read"))}>
            {NAMED_RESOURCES.map((option) => <option>{option}</option>)}
            {NAMED_RESOURCES.map((option) => <option value={`${option}_prefix`}>{option} prefix</option>)}
            {UNNAMED_RESOURCES.map((option) => <option>{option}</option>)}
          </select>
        )} />
        {isNamed && (
          <Field name="Name" input={(ids) => (
            <input {...ids} class="mono" value={name} placeholder="app/x" autocomplete="off" spellcheck={false} onInput={(event) => setName(event.currentTarget.value)} />
          )} />
        )}
        <button class="primary" disabled={isBusy}>Check</button>
      </form>
      <ActionError message={error} />
      {decision && (
        <p class="decision" role="status">
          <Chip tone={decision.Allow ? "good" : "bad"}>{decision.Allow ? "allowed" : "denied"}</Chip>
          <span>{decision.Access} {decision.Resource} <code>{decision.Segment}</code></span>
          <span class="muted">by</span>{decision.Rule && <code>{decision.Rule}</code>}
          <Source rule={decision} isLink={canReadPolicies} />
        </p>
      )}
    </section>
  );
}
