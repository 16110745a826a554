//! Compares the access control of the source and the target, so that a copy does not expose protected data.

use hyper::StatusCode;
use lictor_acl::{Policy, Resource};
use lictor_client::{ApiRequest, ClientError};
use serde::Serialize;
use serde_json::{Value, json};

use crate::StepError;
use crate::remote_store::{RESPONSE_TIMEOUT, RemoteStore};

/// Consul's limit on the permissions in one request to `/v1/internal/acl/authorize`.
const PROBES_PER_REQUEST: usize = 64;
/// The accessor ID of the anonymous token.
const ANONYMOUS_ACCESSOR: &str = "00000000-0000-0000-0000-000000000002";

/// A permission to test for requests without a token.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Probe {
    resource: &'static str,
    segment: String,
    access: &'static str,
}

/// The access control of one cluster.
enum AccessControl {
    Disabled,
    Enabled {
        is_default_allow: bool,
        /// The result of each probe, or `None` if the cluster does not report permissions.
        allowed: Option<Vec<bool>>,
    },
}

/// Returns the datacenter from which the target replicates its ACLs, if there is one.
pub(crate) async fn acl_primary(target: &mut RemoteStore) -> Result<Option<String>, StepError> {
    let status = get(target, ApiRequest::get("acl/replication"))
        .await?
        .unwrap_or_default();
    let primary = status["SourceDatacenter"]
        .as_str()
        .filter(|name| !name.is_empty());
    Ok(primary.map(str::to_owned))
}

/// Describes a way in which the target protects the mirrored data less than the source, if there is one.
pub(crate) async fn target_weakness(
    source: &mut RemoteStore,
    target: &mut RemoteStore,
    is_keys_only: bool,
) -> Result<Option<String>, StepError> {
    let source_names = anonymous_key_rules(source).await?;
    let are_source_rules_known = source_names.is_some();
    let names = [source_names, anonymous_key_rules(target).await?];
    let names: Vec<_> = names.into_iter().flatten().flatten().collect();
    let others: &[_] = if is_keys_only {
        &["acl"]
    } else {
        &["acl", "node", "service", "session", "query"]
    };
    let (in_source, in_target) = (probes(source, &names, others), probes(target, &names, others));
    let AccessControl::Enabled {
        is_default_allow: source_allows,
        allowed: allowed_in_source,
    } = inspect(source, &in_source).await?
    else {
        return Ok(None);
    };
    let AccessControl::Enabled {
        is_default_allow,
        allowed,
    } = inspect(target, &in_target).await?
    else {
        return Ok(Some("it has ACLs disabled".to_owned()));
    };
    if is_default_allow && !source_allows {
        return Ok(Some("its ACL default policy is \"allow\"".to_owned()));
    }
    let Some(allowed) = allowed else {
        return Ok(Some(
            "it does not report the permissions of requests without a token".to_owned(),
        ));
    };
    let is_open_in_source = |at| {
        allowed_in_source
            .as_ref()
            .is_some_and(|all| all.get(at) == Some(&true))
    };
    let granted = in_target.iter().zip(allowed).enumerate();
    let mut granted = granted.filter_map(|(at, (probe, is_allowed))| is_allowed.then_some((at, probe)));
    Ok(granted.find_map(|(at, probe)| {
        let caveat = if !is_open_in_source(at) {
            ""
        } else if probe.resource == "key" && !are_source_rules_known {
            ", and the source's rules, which may deny some of these keys, could not be read (this requires acl:read)"
        } else {
            return None;
        };
        Some(format!(
            "requests without a token have {}:{} on {:?}{caveat}",
            probe.resource, probe.access, probe.segment
        ))
    }))
}

/// Returns the probes for the mirrored prefix, for each of the relative key `names`, and for `others`.
fn probes(store: &RemoteStore, names: &[String], others: &[&'static str]) -> Vec<Probe> {
    let keys = std::iter::once("").chain(names.iter().map(String::as_str));
    let resources = keys
        .map(|name| ("key", store.full_key(name)))
        .chain(others.iter().map(|&kind| (kind, String::new())));
    let both = |(resource, segment): (&'static str, String)| {
        ["read", "write"].map(|access| Probe {
            resource,
            segment: segment.clone(),
            access,
        })
    };
    resources.flat_map(both).collect()
}

/// Returns the mirrored keys and prefixes that have their own rule for requests without a token, as relative
/// names. Returns `None` if the rules cannot be read.
async fn anonymous_key_rules(store: &mut RemoteStore) -> Result<Option<Vec<String>>, StepError> {
    let Some(policies) = anonymous_policies(store).await? else {
        return Ok(None);
    };
    let rules = policies.iter().flat_map(|policy| &policy.rules);
    let names = rules
        .filter(|rule| rule.resource == Resource::Key)
        .filter_map(|rule| store.relative_name(&rule.name));
    Ok(Some(names.map(str::to_owned).collect()))
}

/// Returns the policies of requests without a token, or `None` if they cannot be read.
async fn anonymous_policies(store: &mut RemoteStore) -> Result<Option<Vec<Policy>>, StepError> {
    let parse = |list: &Value, field: &str| -> Option<Vec<Policy>> {
        let texts = list
            .as_array()
            .into_iter()
            .flatten()
            .map(|item| item[field].as_str());
        texts.map(|text| Policy::parse(text?).ok()).collect()
    };
    // Lictor lists the caller's own rules, which requires no permission.
    if let Some(explained) = get(store, ApiRequest::get("acl/explain").anonymous()).await? {
        return Ok(parse(&explained["Rules"], "Rule"));
    }
    // Consul shows them only to a token with `acl:read`. Its agent may have a default token.
    let own = get(store, ApiRequest::get("acl/token/self").anonymous()).await?;
    let accessor = own.as_ref().and_then(|token| token["AccessorID"].as_str());
    let path = format!("acl/token/{}", accessor.unwrap_or(ANONYMOUS_ACCESSOR));
    let token = get(store, ApiRequest::get(&path).with("expanded", "true")).await?;
    // Consul before 1.12 ignores the parameter.
    Ok(token.and_then(|token| parse(token.get("ExpandedPolicies")?, "Rules")))
}

/// Returns the JSON response to `request`, or `None` if the request is rejected or the endpoint is unknown.
async fn get(store: &mut RemoteStore, request: ApiRequest) -> Result<Option<Value>, StepError> {
    match store.send(request, RESPONSE_TIMEOUT).await? {
        Ok(response) => Ok(response.json().ok()),
        Err(ClientError::Status { status, .. }) if status.is_client_error() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

async fn inspect(store: &mut RemoteStore, probes: &[Probe]) -> Result<AccessControl, StepError> {
    let mut allowed = Some(Vec::new());
    for chunk in probes.chunks(PROBES_PER_REQUEST) {
        let request = ApiRequest::post("internal/acl/authorize").with_body(json!(chunk).to_string());
        match store.send(request.anonymous(), RESPONSE_TIMEOUT).await? {
            Ok(response) => {
                let results: Vec<Value> = response.json()?;
                let results = results.iter().map(|result| result["Allow"] == true);
                allowed.get_or_insert_default().extend(results);
            }
            Err(ClientError::Status {
                status: StatusCode::UNAUTHORIZED,
                ..
            }) => return Ok(AccessControl::Disabled),
            // An operator can block this endpoint.
            Err(ClientError::Status { status, .. }) if status.is_client_error() => {
                allowed = None;
                break;
            }
            Err(error) => return Err(error.into()),
        }
    }
    let status = store
        .send(ApiRequest::get("status/leader"), RESPONSE_TIMEOUT)
        .await??;
    Ok(AccessControl::Enabled {
        is_default_allow: status.is_default_allow == Some(true),
        allowed,
    })
}
