//! Converts command-line flags into the policies, roles and identities that are attached to a token or role.

use serde_json::{Map, Value, json};

use super::{Failure, Kind, policy, role};
use crate::args::acl::{GivenArgs, RolesArgs};
use crate::client::Client;

/// The four grant fields of a token or role, each as its JSON field name and the values to add.
pub(super) type Given = [(&'static str, Vec<Value>); 4];

/// Builds the grants from command-line flags, resolving ID prefixes through the server.
pub(super) async fn read(args: &GivenArgs, roles: &RolesArgs, client: &mut Client) -> Result<Given, Failure> {
    let services = args.service_identity.iter().map(|text| service(text));
    let nodes = args.node_identity.iter().map(|text| node(text));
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
    kind: &Kind,
    ids: &[String],
    names: &[String],
    client: &mut Client,
) -> Result<Vec<Value>, Failure> {
    let mut links: Vec<_> = names.iter().map(|name| json!({ "Name": name })).collect();
    for id in ids {
        links.push(json!({ "ID": kind.whole_id(id, client).await? }));
    }
    Ok(links)
}

/// Parses a service identity of the form `NAME` or `NAME:DC1,DC2`.
fn service(text: &str) -> Result<Value, Failure> {
    match text.split(':').collect::<Vec<_>>()[..] {
        [name] => Ok(json!({ "ServiceName": name })),
        [name, datacenters] => {
            let datacenters: Vec<_> = datacenters.split(',').collect();
            Ok(json!({ "ServiceName": name, "Datacenters": datacenters }))
        }
        _ => Err(Failure(format!("Malformed -service-identity argument: {text:?}"))),
    }
}

/// Parses a node identity of the form `NAME:DC`.
fn node(text: &str) -> Result<Value, Failure> {
    match text.split(':').collect::<Vec<_>>()[..] {
        [name, datacenter] => Ok(json!({ "NodeName": name, "Datacenter": datacenter })),
        _ => Err(Failure(format!("Malformed -node-identity argument: {text:?}"))),
    }
}

/// Appends values to a list field of `row`, without duplicates. A service identity replaces an existing one
/// with the same name, which updates its datacenters.
pub(super) fn add(row: &mut Map<String, Value>, field: &str, new: Vec<Value>) {
    if new.is_empty() {
        return;
    }
    let mut all = match row.remove(field) {
        Some(Value::Array(all)) => all,
        _ => Vec::new(),
    };
    for one in new {
        let same = |old: &Value| match one.get("ServiceName") {
            Some(name) => old.get("ServiceName") == Some(name),
            None => *old == one,
        };
        match all.iter().position(same) {
            Some(at) => all[at] = one,
            None => all.push(one),
        }
    }
    row.insert(field.to_owned(), Value::Array(all));
}

/// Returns an error if there are no grants, because such a token or role would have no permissions.
pub(super) fn some(kind: &Kind, given: &Given) -> Result<(), Failure> {
    if given.iter().any(|(_, all)| !all.is_empty()) {
        return Ok(());
    }
    Err(Failure(format!(
        "Cannot create a {} without a policy, role or identity; specify at least one, for example \
         with -policy-name",
        kind.name
    )))
}
