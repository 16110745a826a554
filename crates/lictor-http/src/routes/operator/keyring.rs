//! Handlers for `/v1/operator/keyring`, which manage the cluster keys through Consul's gossip keyring API.
//!
//! Lictor has a single keyring. The API reports it twice: as the LAN keyring, counting servers and client
//! agents, and as the WAN keyring, counting only servers. All datacenters of a federation need the same keys, so each
//! request is also sent to the others, which authorize it themselves.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use lictor_node::{KeyringChange, KeyringResponse, ReadError};
use lictor_proto::go_compat;
use lictor_proto::go_json;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::request::acl::{Access, Resource};
use crate::request::context::{RequestContext, Verb};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const BODY_MAX_BYTES: usize = 64 * 1024;
/// Consul's limit for `?relay-factor`. Lictor validates the parameter but does not use it.
const RELAY_FACTOR_MAX: i64 = 5;

/// One keyring in the list response, with fields in Consul's order.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KeyringSummary {
    #[serde(rename = "WAN")]
    wan: bool,
    datacenter: String,
    segment: String,
    keys: BTreeMap<String, u64>,
    primary_keys: BTreeMap<String, u64>,
    num_nodes: u64,
}

/// Handles `/v1/operator/keyring`. `GET` lists the keys and the number of nodes that have each. `POST`
/// installs a key, `PUT` makes it the primary key and `DELETE` removes it. Changes go to all servers, and
/// client agents take their keys from the servers.
pub(crate) async fn keyring(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_relay_factor(&ctx)?;
    let local_only = is_local_only(&ctx)?;
    let datacenter = ctx.api.node.identity().datacenter.clone();
    // A cluster key gives full access, so listing the keys also requires `keyring:write`, unlike in Consul.
    ctx.authorize(Resource::Keyring, Access::Write)?;
    if ctx.verb == Verb::Get {
        let responses = ctx.api.node.cluster_keys().await;
        check(&responses, &datacenter)?;
        let mut keyrings = Vec::from([true, false].map(|wan| summarize(&responses, &datacenter, wan)));
        if local_only {
            return Ok(Reply::json(&keyrings[1..]));
        }
        for body in send_to_other_datacenters(&ctx, Bytes::new()).await? {
            let others =
                serde_json::from_slice(&body).map_err(|error| ApiError::internal(error.to_string()))?;
            merge(&mut keyrings, others);
        }
        return Ok(Reply::json(&keyrings));
    }
    let permit = ctx.permit(Resource::Keyring)?;
    if local_only {
        return Err(ApiError::bad_request(
            "Invalid use of local-only: local-only can only be set for list requests",
        ));
    }
    // The change would miss the members and datacenters that this server has not loaded yet.
    if ctx.api.node.reads().is_loading_state() {
        return Err(ReadError::NoLeader.into());
    }
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let key = key_from_body(&body).map_err(|cause| ApiError::decode(&cause))?;
    let key = key_bytes(&key).map_err(|offset| {
        let cause = format!("illegal base64 data at input byte {offset}");
        multi_error(&[
            format!("WAN error: {cause}"),
            format!("{datacenter} (LAN) error: {cause}"),
        ])
    })?;
    let change = match ctx.verb {
        Verb::Post => KeyringChange::Install(key),
        Verb::Put => KeyringChange::MakePrimary(key),
        _ => KeyringChange::Remove(key),
    };
    let responses = ctx.api.node.change_cluster_keys(&permit, change).await?;
    let local = check(&responses, &datacenter);
    // A keyring change is not atomic. Once this server has applied it, send it to the other datacenters even if some
    // local members have failed. Otherwise the other datacenters would be left with different keys.
    if responses
        .first()
        .is_some_and(|own| matches!(own.result, Some(Ok(_))))
    {
        let others = send_to_other_datacenters(&ctx, body).await;
        return local.and(others).map(|_| Reply::empty_json());
    }
    local.map(|()| Reply::empty_json())
}

/// Sends the request to the other datacenters, and returns the bodies of their responses.
///
/// # Errors
///
/// Returns 500 with the error of each datacenter that has failed.
async fn send_to_other_datacenters(ctx: &RequestContext, body: Bytes) -> Result<Vec<Bytes>, ApiError> {
    let node = &ctx.api.node;
    if node.is_federated() && ctx.caller.foreign().is_none() && !node.authenticates_servers() {
        return Err(ApiError::internal(
            "WAN error: cluster keys are sent only over connections that a key secures; set encrypt_verify_outgoing = true",
        ));
    }
    let (mut bodies, mut errors) = (Vec::new(), Vec::new());
    for (datacenter, response) in ctx.send_to_other_datacenters(ctx.route.path, body).await {
        match response {
            Ok(body) => bodies.push(body),
            Err(error) => errors.push(format!("{datacenter} (LAN) error: {error}")),
        }
    }
    if errors.is_empty() {
        Ok(bodies)
    } else {
        Err(multi_error(&errors))
    }
}

/// Adds the keyrings of another datacenter. The first of `keyrings` is the WAN keyring, which counts the servers of all.
fn merge(keyrings: &mut Vec<KeyringSummary>, others: Vec<KeyringSummary>) {
    for other in others {
        let Some(wan) = keyrings.first_mut().filter(|_| other.wan) else {
            keyrings.push(other);
            continue;
        };
        wan.num_nodes = wan.num_nodes.saturating_add(other.num_nodes);
        for (sums, counts) in [
            (&mut wan.keys, other.keys),
            (&mut wan.primary_keys, other.primary_keys),
        ] {
            for (key, count) in counts {
                let sum = sums.entry(key).or_default();
                *sum = sum.saturating_add(count);
            }
        }
    }
}

fn check_relay_factor(ctx: &RequestContext) -> Result<(), ApiError> {
    let Some(text) = ctx.query().non_empty("relay-factor") else {
        return Ok(());
    };
    let factor: i64 = text.parse().map_err(|_| {
        let quoted = go_compat::quote(text.as_bytes());
        ApiError::bad_request(format!(
            "Error parsing relay factor: strconv.Atoi: parsing {quoted}: invalid syntax"
        ))
    })?;
    if (0..=RELAY_FACTOR_MAX).contains(&factor) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "Invalid relay-factor: Relay factor must be in range: [0, {RELAY_FACTOR_MAX}]"
    )))
}

fn is_local_only(ctx: &RequestContext) -> Result<bool, ApiError> {
    let Some(text) = ctx.query().non_empty("local-only") else {
        return Ok(false);
    };
    go_compat::parse_bool(&text).ok_or_else(|| {
        let quoted = go_compat::quote(text.as_bytes());
        ApiError::bad_request(format!(
            "Error parsing local-only: strconv.ParseBool: parsing {quoted}: invalid syntax"
        ))
    })
}

/// Returns the `Key` field of the request body, or an empty string if it is absent.
fn key_from_body(body: &[u8]) -> Result<String, String> {
    match go_json::parse(body)? {
        Value::Null => Ok(String::new()),
        Value::Object(fields) => {
            let is_known = |name: &&String| {
                let known = ["Key", "Token", "RelayFactor", "LocalOnly"];
                known.iter().any(|known| name.eq_ignore_ascii_case(known))
            };
            if let Some(name) = fields.keys().find(|name| !is_known(name)) {
                return Err(go_json::unknown_field(name));
            }
            let key = fields
                .into_iter()
                .rfind(|(name, _)| name.eq_ignore_ascii_case("key"));
            Ok(go_json::string(
                key.map_or(Value::Null, |(_, value)| value),
                "keyringArgs.Key",
            )?)
        }
        other => Err(format!(
            "json: cannot unmarshal {} into Go value of type agent.keyringArgs",
            go_json::type_name(&other)
        )),
    }
}

/// Decodes a base64 key. The error is the offset that Go reports: the first invalid byte, or the start of an
/// incomplete group of four characters.
fn key_bytes(text: &str) -> Result<Vec<u8>, usize> {
    go_compat::decode_base64(text, |text| BASE64_STANDARD.decode(text)).map_err(|error| match error {
        base64::DecodeError::InvalidByte(offset, _) | base64::DecodeError::InvalidLastSymbol(offset, _) => {
            offset
        }
        base64::DecodeError::InvalidLength(_) | base64::DecodeError::InvalidPadding => {
            let digits = text.trim_end_matches('=').len();
            if digits == text.len() {
                digits / 4 * 4
            } else {
                text.len()
            }
        }
    })
}

/// Fails with Consul's error text unless every server reported success.
fn check(responses: &[KeyringResponse], datacenter: &str) -> Result<(), ApiError> {
    let failures: Vec<_> = responses
        .iter()
        .filter_map(|server| match &server.result {
            Some(Err(cause)) => Some((&server.server, cause)),
            _ => None,
        })
        .collect();
    let response_count = responses.iter().filter(|server| server.result.is_some()).count();
    let all = responses.len();
    let summary = if failures.is_empty() {
        if response_count == all {
            return Ok(());
        }
        format!("{response_count}/{all} nodes reported success")
    } else {
        format!("{}/{all} nodes reported failure", failures.len())
    };
    let mut lines = vec![format!("WAN error: {summary}")];
    lines.extend(
        failures
            .iter()
            .map(|(name, cause)| format!("{name}.{datacenter}: {cause}")),
    );
    lines.push(format!("{datacenter} (LAN) error: {summary}"));
    lines.extend(failures.iter().map(|(name, cause)| format!("{name}: {cause}")));
    Err(multi_error(&lines))
}

/// Combines several errors into one, in the format of Go's `multierror` package.
fn multi_error(lines: &[String]) -> ApiError {
    let noun = if lines.len() == 1 { "error" } else { "errors" };
    let mut text = format!("{} {noun} occurred:\n", lines.len());
    for line in lines {
        text.push_str("\t* ");
        text.push_str(line);
        text.push('\n');
    }
    text.push('\n');
    ApiError::internal(text)
}

/// Aggregates the servers' lists of installed keys into the LAN or WAN entry of the
/// `GET /v1/operator/keyring` response.
fn summarize(responses: &[KeyringResponse], datacenter: &str, wan: bool) -> KeyringSummary {
    let mut keyring = KeyringSummary {
        wan,
        datacenter: datacenter.to_owned(),
        segment: String::new(),
        keys: BTreeMap::new(),
        primary_keys: BTreeMap::new(),
        num_nodes: 0,
    };
    for keys in responses
        .iter()
        .filter_map(|server| server.result.as_ref()?.as_ref().ok())
    {
        let (agents, behind) = if wan {
            (0, 0)
        } else {
            (keys.agents, keys.agents_behind)
        };
        keyring.num_nodes += 1 + u64::from(agents);
        let holders = 1 + u64::from(agents.saturating_sub(behind));
        for (at, key) in keys.keys.iter().enumerate() {
            let key = BASE64_STANDARD.encode(key);
            if at == 0 {
                *keyring.primary_keys.entry(key.clone()).or_default() += holders;
            }
            *keyring.keys.entry(key).or_default() += holders;
        }
    }
    keyring
}

#[cfg(test)]
mod tests {
    use lictor_node::{KeyringRefusal, KeyringStatus};

    use super::*;

    fn server(name: &str, response: Option<Result<KeyringStatus, KeyringRefusal>>) -> KeyringResponse {
        KeyringResponse {
            server: name.to_owned(),
            result: response,
        }
    }

    fn keys(first: u8, second: u8, agents: u32, agents_behind: u32) -> KeyringStatus {
        KeyringStatus {
            keys: [first, second].map(|byte| vec![byte; 16]).to_vec(),
            agents,
            agents_behind,
        }
    }

    #[test]
    fn keys_are_counted_per_node() {
        let responses = [
            server("a", Some(Ok(keys(1, 2, 3, 1)))),
            server("b", Some(Ok(keys(2, 1, 0, 0)))),
            server("c", Some(Ok(keys(1, 3, 0, 0)))),
        ];
        let [one, two, three] = [1, 2, 3].map(|byte| BASE64_STANDARD.encode([byte; 16]));

        let lan = summarize(&responses, "dc1", false);
        let wan = summarize(&responses, "dc1", true);

        assert_eq!(lan.num_nodes, 6);
        assert_eq!(lan.keys, [(one.clone(), 5), (two.clone(), 4), (three, 1)].into());
        assert_eq!(lan.primary_keys, [(one.clone(), 4), (two.clone(), 1)].into());
        assert_eq!(wan.num_nodes, 3);
        assert_eq!(wan.primary_keys, [(one, 2), (two, 1)].into());
    }

    #[test]
    fn failures_and_missing_responses_are_reported() {
        let failure = Some(Err(KeyringRefusal(
            "Requested key is not in the keyring".to_owned(),
        )));
        let responses = [server("a", Some(Ok(keys(1, 2, 0, 0)))), server("b", failure)];
        assert_eq!(
            check(&responses, "dc1").unwrap_err().text(),
            "4 errors occurred:\n\t* WAN error: 1/2 nodes reported failure\n\
             \t* b.dc1: Requested key is not in the keyring\n\
             \t* dc1 (LAN) error: 1/2 nodes reported failure\n\
             \t* b: Requested key is not in the keyring\n\n"
        );

        let unresponsive = [server("a", Some(Ok(keys(1, 2, 0, 0)))), server("b", None)];
        assert!(
            check(&unresponsive, "dc1")
                .unwrap_err()
                .text()
                .contains("WAN error: 1/2 nodes reported success")
        );
        assert!(check(&unresponsive[..1], "dc1").is_ok());
    }

    /// The byte offsets expected in the base64 errors were recorded from Consul's responses.
    #[test]
    fn invalid_base64_reports_go_offset() {
        assert_eq!(key_bytes("!!!"), Err(0));
        assert_eq!(key_bytes("d8wu8CSUrqgtjVsvcBPmhQ"), Err(20));
        assert_eq!(key_bytes("x"), Err(0));
        assert_eq!(key_bytes("YWJj"), Ok(b"abc".to_vec()));
        assert_eq!(key_bytes(""), Ok(Vec::new()));
    }

    #[test]
    fn key_is_decoded_like_go() {
        assert_eq!(key_from_body(b"{\"key\":\"a\"}"), Ok("a".to_owned()));
        assert_eq!(key_from_body(b"{}"), Ok(String::new()));
        assert_eq!(key_from_body(b""), Err("EOF".to_owned()));
        assert_eq!(
            key_from_body(b"{\"Key\":5}").unwrap_err(),
            "json: cannot unmarshal number into Go struct field keyringArgs.Key of type string"
        );
        assert_eq!(
            key_from_body(b"[]").unwrap_err(),
            "json: cannot unmarshal array into Go value of type agent.keyringArgs"
        );
    }
}
