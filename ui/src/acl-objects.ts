// ACL policies, roles and tokens, and the text form of their links (policies, roles and identities). Links are separated by
// spaces and use the syntax of the `lictor acl` flags.

export type Link = { ID?: string; Name: string };
type ServiceIdentity = { ServiceName: string; Datacenters?: string[] | null };
type NodeIdentity = { NodeName: string; Datacenter: string };

/** A policy, role or token. Each kind uses a subset of these fields. */
export type AclObject = {
  ID?: string;
  AccessorID?: string;
  SecretID?: string;
  Name?: string;
  Description: string;
  Rules?: string;
  Policies?: Link[];
  Roles?: Link[];
  ServiceIdentities?: ServiceIdentity[];
  NodeIdentities?: NodeIdentity[];
  TemplatedPolicies?: { TemplateName: string; TemplateVariables?: { name: string } }[];
  CreateTime?: string;
  ExpirationTime?: string;
  ExpirationTTL?: string;
  ModifyIndex?: number;
};

export type LinkField = "Policies" | "Roles" | "ServiceIdentities" | "NodeIdentities";

/** Formats the links in one field of an ACL object, one string per link. */
export function formatLinks(object: AclObject, field: LinkField): string[] {
  const join = (name: string, datacenters: string) => (datacenters ? `${name}:${datacenters}` : name);
  if (field === "ServiceIdentities") return (object[field] ?? []).map((identity) => join(identity.ServiceName, (identity.Datacenters ?? []).join(",")));
  if (field === "NodeIdentities") return (object[field] ?? []).map((identity) => join(identity.NodeName, identity.Datacenter));
  return (object[field] ?? []).map(({ Name }) => Name);
}

/** Parses whitespace-separated links into one field of an ACL object. */
export function parseLinks(text: string, field: LinkField): Partial<AclObject> {
  const words = text.split(/\s+/).filter(Boolean);
  const parts = words.map((word) => [word.split(":")[0]!, word.split(":").slice(1).join(":")] as const);
  if (field === "ServiceIdentities") {
    return { [field]: parts.map(([ServiceName, datacenters]) => (datacenters ? { ServiceName, Datacenters: datacenters.split(",") } : { ServiceName })) };
  }
  if (field === "NodeIdentities") return { [field]: parts.map(([NodeName, Datacenter]) => ({ NodeName, Datacenter })) };
  return { [field]: words.map((Name) => ({ Name })) };
}
