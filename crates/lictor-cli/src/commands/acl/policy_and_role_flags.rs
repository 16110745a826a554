//! Converts command-line flags into the policies, roles and identities that are attached to a token or role.

use lictor_client::Client;
use serde_json::{Map, Value, json};

use super::{AclObjectKind, CommandError, policy, role, templated_policy_flags};
use crate::args::acl::{GrantArgs, RolesArgs};

/// The policies, roles, service identities and node identities to attach to a token or role, each as a JSON
/// field name with its values.
pub(super) type Grants = [(&'static str, Vec<Value>); 4];

/// Builds the policies, roles and identities to attach from command-line flags, resolving ID prefixes through
/// the server.
pub(super) async fn from_args(
    args: &GrantArgs,
    roles: &RolesArgs,
    client: &Client,
) -> Result<Grants, CommandError> {
    let services = args
        .service_identity
        .iter()
        .map(|text| parse_service_identity(text));
    let nodes = args.node_identity.iter().map(|text| parse_node_identity(text));
    let (services, nodes) = (
        services.collect::<Result<_, _>>()?,
        nodes.collect::<Result<_, _>>()?,
    );
    Ok([
        (
            "Policies",
            links(&policy::KIND, &args.policy_id, &args.policy_name, client).await?,
        ),
        (
            "Roles",
            links(&role::KIND, &roles.role_id, &roles.role_name, client).await?,
        ),
        ("ServiceIdentities", services),
        ("NodeIdentities", nodes),
    ])
}

async fn links(
    kind: &AclObjectKind,
    ids: &[String],
    names: &[String],
    client: &Client,
) -> Result<Vec<Value>, CommandError> {
    let mut links: Vec<_> = names.iter().map(|name| json!({ "Name": name })).collect();
    for id in ids {
        links.push(json!({ "ID": kind.resolve_id(id, client).await? }));
    }
    Ok(links)
}

/// Parses a service identity of the form `NAME` or `NAME:DC1,DC2`.
fn parse_service_identity(text: &str) -> Result<Value, CommandError> {
    match text.split(':').collect::<Vec<_>>()[..] {
        [name] => Ok(json!({ "ServiceName": name })),
        [name, datacenters] => {
            let datacenters: Vec<_> = datacenters.split(',').collect();
            Ok(json!({ "ServiceName": name, "Datacenters": datacenters }))
        }
        _ => Err(CommandError(format!(
            "Malformed -service-identity argument: {text:?}"
        ))),
    }
}

/// Parses a node identity of the form `NAME:DC`.
fn parse_node_identity(text: &str) -> Result<Value, CommandError> {
    match text.split(':').collect::<Vec<_>>()[..] {
        [name, datacenter] => Ok(json!({ "NodeName": name, "Datacenter": datacenter })),
        _ => Err(CommandError(format!(
            "Malformed -node-identity argument: {text:?}"
        ))),
    }
}

/// Appends values to a list field of `row`, without duplicates. A service identity replaces an existing one
/// with the same name, which updates its datacenters.
pub(super) fn add(row: &mut Map<String, Value>, field: &str, new: Vec<Value>) {
    if new.is_empty() {
        return;
    }
    let mut values = match row.remove(field) {
        Some(Value::Array(values)) => values,
        _ => Vec::new(),
    };
    for value in new {
        let same = |old: &Value| match value.get("ServiceName") {
            Some(name) => old.get("ServiceName") == Some(name),
            None => *old == value,
        };
        match values.iter().position(same) {
            Some(position) => values[position] = value,
            None => values.push(value),
        }
    }
    row.insert(field.to_owned(), Value::Array(values));
}

/// Attaches `grants` and `templates` to a new token or role. Returns an error if both are empty, because it would
/// have no permissions.
pub(super) fn attach_to_new(
    kind: &AclObjectKind,
    row: &mut Map<String, Value>,
    grants: Grants,
    templates: Vec<Value>,
) -> Result<(), CommandError> {
    let mut has_any = false;
    for (field, new) in grants
        .into_iter()
        .chain([(templated_policy_flags::FIELD, templates)])
    {
        has_any |= !new.is_empty();
        add(row, field, new);
    }
    if has_any {
        return Ok(());
    }
    Err(CommandError(format!(
        "Cannot create a {} without a policy, role or identity; specify at least one, for example \
         with -policy-name",
        kind.name
    )))
}
