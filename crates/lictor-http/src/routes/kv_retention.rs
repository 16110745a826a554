//! Handlers for `/v1/kv-retention`, a Lictor extension that manages the rules that keep the history of keys.

use bytes::Bytes;
use lictor_node::Consistency;
use lictor_proto::go_json;
use lictor_proto::limits::RETENTION_DEFAULT_BYTES;
use lictor_proto::{Command, go_compat, v1};
use lictor_state::{Outcome, RetentionRule, State};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::request::acl::{RequestAuthorizer, Resource};
use crate::request::context::{RequestContext, Verb};
use crate::request::kv_extensions::invalid_param;
use crate::response::error::ApiError;
use crate::response::reply::{QueryHeaders, Reply};
use crate::wire::json;

const BODY_MAX_BYTES: usize = 16 * 1024;

/// The body of a `PUT`. The read-only fields are skipped, so that a listed rule can be sent back.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct RuleRequest {
    max_age: String,
    max_bytes: Option<u64>,
    #[serde(default, rename = "Prefix")]
    _prefix: IgnoredAny,
    #[serde(default, rename = "Floor")]
    _floor: IgnoredAny,
    #[serde(default, rename = "Bytes")]
    _bytes: IgnoredAny,
}

/// Handles `/v1/kv-retention/PREFIX`.
pub(crate) async fn serve(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    if ctx.verb == Verb::Get {
        let meta = ctx.read_barrier(options.consistency).await?;
        let state = ctx.api.node.view();
        let reply = list(state.retention_rules(ctx.param()), ctx.authz());
        return Ok(reply.with_meta(QueryHeaders::new(state.consul_index(state.applied().0).0, meta)));
    }
    let permit = ctx.permit(Resource::Operator)?;
    let prefix = Bytes::copy_from_slice(ctx.param());
    let command = match ctx.verb {
        Verb::Delete => Command::KvRetentionDelete(v1::KvRetentionDelete { prefix }),
        _ if ctx.query().has("purge") => match ctx.query().non_empty("purge") {
            Some(value) if value != "true" => {
                return Err(invalid_param("purge", value.as_bytes(), "expected no value"));
            }
            _ => Command::KvHistoryPurge(v1::KvHistoryPurge { prefix }),
        },
        _ => {
            let body = ctx.body(BODY_MAX_BYTES).await?;
            ctx.read_barrier(Consistency::Default).await?;
            Command::KvRetentionSet(decode(&ctx.api.node.view(), prefix, &body)?)
        }
    };
    match ctx.api.node.propose(&permit, command).await?? {
        Outcome::Bool(true) => Ok(Reply::bool(true)),
        Outcome::Failed(error) => Err(ApiError::bad_request(format!(
            "Invalid retention rule: {error}\n"
        ))),
        _ => {
            let prefix = go_compat::quote(ctx.param());
            Err(ApiError::not_found(format!(
                "No retention rule has the prefix {prefix}\n"
            )))
        }
    }
}

fn decode(state: &State, prefix: Bytes, body: &[u8]) -> Result<v1::KvRetentionSet, ApiError> {
    let request: RuleRequest =
        go_json::first(&go_json::text(body)).map_err(|cause| ApiError::decode(&cause))?;
    let nanos = go_compat::parse_duration(&request.max_age)
        .map_err(|error| invalid_param("MaxAge", request.max_age.as_bytes(), &error.to_string()))?;
    // An existing rule keeps its limit, because falling back to a lower default would discard history.
    let existing = state
        .retention_rules(&prefix)
        .find(|rule| rule.prefix() == &prefix[..]);
    let default_bytes = existing.map_or(RETENTION_DEFAULT_BYTES, RetentionRule::max_bytes);
    Ok(v1::KvRetentionSet {
        prefix,
        // Round up, so that no version expires early.
        max_age_ms: u64::try_from(nanos).unwrap_or(0).div_ceil(1_000_000),
        max_bytes: request.max_bytes.unwrap_or(default_bytes),
    })
}

/// Renders the rules that the token may see.
fn list<'a>(rules: impl Iterator<Item = &'a RetentionRule>, reader: &RequestAuthorizer) -> Reply {
    let (is_operator, filter) = (reader.can_see(Resource::Operator), reader.key_filter());
    let mut out = vec![b'['];
    for rule in rules.filter(|rule| is_operator || !filter.mask().hides_all(rule.prefix())) {
        if out.len() > 1 {
            out.push(b',');
        }
        out.extend_from_slice(b"{\"Prefix\":");
        json::push_str(&mut out, rule.prefix());
        let max_age =
            go_compat::format_duration(i64::try_from(rule.max_age().as_nanos()).unwrap_or(i64::MAX));
        // The size would reveal the length of values that the token cannot read.
        let bytes = if is_operator || !filter.mask().hides_any(rule.prefix()) {
            rule.bytes()
        } else {
            0
        };
        let (max_bytes, floor) = (rule.max_bytes(), rule.floor());
        let fields =
            format!(r#","MaxAge":"{max_age}","MaxBytes":{max_bytes},"Floor":{floor},"Bytes":{bytes}}}"#);
        out.extend_from_slice(fields.as_bytes());
    }
    out.push(b']');
    Reply::json_bytes(out)
}
