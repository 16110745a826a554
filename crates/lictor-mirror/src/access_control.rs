//! Compares the access control of the source and the target, so that a copy does not expose protected data.

use hyper::StatusCode;
use lictor_client::{ApiRequest, ClientError};
use serde::Serialize;
use serde_json::{Value, json};

use crate::StepError;
use crate::remote_store::{RESPONSE_TIMEOUT, RemoteStore};

/// Consul's limit on the permissions in one request to `/v1/internal/acl/authorize`.
const PROBES_PER_REQUEST: usize = 64;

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

/// Describes a way in which the target protects the mirrored data less than the source, if there is one.
pub(crate) async fn target_weakness(
    source: &mut RemoteStore,
    target: &mut RemoteStore,
    is_keys_only: bool,
) -> Result<Option<String>, StepError> {
    let names = [
        anonymous_key_rules(source).await?,
        anonymous_key_rules(target).await?,
    ]
    .concat();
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
    let mut results = in_target.iter().zip(allowed).enumerate();
    let weaker = results.find(|&(at, (_, is_allowed))| is_allowed && !is_open_in_source(at));
    Ok(weaker.map(|(_, (probe, _))| {
        format!(
            "requests without a token have {}:{} on {:?}",
            probe.resource, probe.access, probe.segment
        )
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
/// names. Only Lictor lists a token's rules, so the result is empty for Consul.
async fn anonymous_key_rules(store: &mut RemoteStore) -> Result<Vec<String>, StepError> {
    let request = ApiRequest::get("acl/explain").anonymous();
    let response = store.send(request, RESPONSE_TIMEOUT).await?;
    let listed: Value = match response {
        Ok(response) => response.json().unwrap_or_default(),
        Err(ClientError::Status { status, .. }) if status.is_client_error() => Value::Null,
        Err(error) => return Err(error.into()),
    };
    let name = |rule: &Value| {
        let rule = rule["Rule"].as_str()?;
        let quoted = rule
            .strip_prefix("key_prefix ")
            .or_else(|| rule.strip_prefix("key "))?;
        let key: String = serde_json::Deserializer::from_str(quoted)
            .into_iter()
            .next()?
            .ok()?;
        store.relative_name(&key).map(str::to_owned)
    };
    Ok(listed["Rules"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(name)
        .collect())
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
        is_default_allow: status.is_default_allow,
        allowed,
    })
}
