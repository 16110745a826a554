//! Handler for `/v1/acl/explain`, which reports whether a token has a permission and which rule decides it.

use lictor_acl::{Access as Level, Resource as Kind};
use lictor_auth::{RuleSource, SourcedRule};
use serde::Serialize;

use super::{Link, check_enabled, format_id, parse_id};
use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::request::query_string::Query;
use crate::response::error::ApiError;
use crate::response::reply::{AclPolicyHeader, Reply};

/// Response that lists all rules of a token.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct RuleListResponse {
    #[serde(rename = "AccessorID", skip_serializing_if = "Option::is_none")]
    accessor_id: Option<String>,
    /// The configured default policy: `allow` or `deny`.
    default_policy: &'static str,
    rules: Vec<RuleOrigin>,
}

/// Response that reports whether a token has one permission and which rule decides it. Its first fields match
/// the response of `/v1/internal/acl/authorize`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExplainResponse {
    allow: bool,
    /// The resource type as an ACL rule keyword: for example `key` for one key, or `key_prefix` for all keys
    /// under a prefix.
    resource: String,
    access: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    segment: String,
    #[serde(rename = "AccessorID", skip_serializing_if = "Option::is_none")]
    accessor_id: Option<String>,
    #[serde(flatten)]
    by: RuleOrigin,
}

/// A rule and the policy, identity or role that it comes from.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct RuleOrigin {
    /// The rule in HCL, or `None` if the default policy applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    rule: Option<String>,
    /// Human-readable description of the rule's origin.
    source: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<Link>,
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<Link>,
}

impl RuleOrigin {
    fn rule(SourcedRule { rule, source, role }: SourcedRule<'_>) -> Self {
        let link = |id: &[u8], name: &str| Link {
            id: format_id(id),
            name: name.to_owned(),
        };
        Self {
            rule: Some(rule),
            source: match role {
                Some(role) => format!("{source} of role {:?}", role.name),
                None => source.to_string(),
            },
            policy: match source {
                RuleSource::Policy(policy) => Some(link(&policy.id, &policy.name)),
                _ => None,
            },
            role: role.map(|role| link(&role.id, &role.name)),
        }
    }
}

/// The resource whose permission is checked. The query string names it with an ACL rule keyword, as in
/// `?key_prefix=app/`.
struct ResourceQuery {
    keyword: String,
    kind: Kind,
    is_prefix: bool,
    name: Vec<u8>,
}

impl ResourceQuery {
    /// Parses the resource from the query string. Returns `None` if the request asks for all rules.
    fn read(query: Query<'_>) -> Result<Option<Self>, ApiError> {
        let keywords = Kind::ALL.into_iter().flat_map(|kind| {
            let prefix = (!kind.is_singleton()).then(|| (kind, true, format!("{}_prefix", kind.as_str())));
            [(kind, false, kind.as_str().to_owned())]
                .into_iter()
                .chain(prefix)
        });
        let mut resources = keywords.filter_map(|(kind, is_prefix, keyword)| {
            let name = query.get(&keyword)?.into_owned();
            let name = if kind.is_singleton() { Vec::new() } else { name };
            Some(Self {
                keyword,
                kind,
                is_prefix,
                name,
            })
        });
        match (resources.next(), resources.next()) {
            (None, _) if !query.has("access") => Ok(None),
            (Some(one), None) => Ok(Some(one)),
            _ => Err(ApiError::bad_request(
                "Specify exactly one resource, such as key=app/x, key_prefix=app/, service=web or \
                 operator",
            )),
        }
    }
}

fn access(text: &str, kind: Kind) -> Result<Level, ApiError> {
    match text {
        "" | "read" => Ok(Level::Read),
        "write" => Ok(Level::Write),
        "list" if kind == Kind::Key => Ok(Level::List),
        _ => Err(ApiError::bad_request(format!(
            "Invalid access {text:?}: must be read, write or (for keys) list"
        ))),
    }
}

/// Handles `GET /v1/acl/explain?key=app/x&access=write` for the request's token, or for the token in
/// `?accessor`. If the query names no resource, lists all rules of the token.
pub(crate) async fn explain(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let options = ctx.read_options()?;
    let query = ctx.query();
    let accessor = query.non_empty("accessor");
    if accessor.is_some() {
        ctx.authorize(Resource::Acl, Access::Read)?;
    }
    let accessor = accessor.map(|id| parse_id(&id, "token")).transpose()?;
    let resource = ResourceQuery::read(query)?;
    let level = resource
        .as_ref()
        .map(|resource| access(&query.text("access").unwrap_or_default(), resource.kind));
    let level = level.transpose()?;
    ctx.read_barrier(options.consistency).await?;

    let view = ctx.api.node.view();
    let permissions = ctx.authz().permissions(&view, accessor.as_deref())?;
    let accessor_id = permissions.token.map(|token| format_id(&token.accessor));
    let default_policy = match ctx.api.acl.policy_header() {
        AclPolicyHeader::Allow => "allow",
        _ => "deny",
    };
    let Some((resource, level)) = resource.zip(level) else {
        return Ok(Reply::json(&RuleListResponse {
            accessor_id,
            default_policy,
            rules: permissions.rules().map(RuleOrigin::rule).collect(),
        }));
    };
    let (allow, reason) = permissions.explain((resource.kind, resource.is_prefix, &resource.name), level);
    let exception = match (default_policy, resource.kind) {
        ("allow", Kind::Acl) => ", which excludes acl",
        _ => "",
    };
    let default_origin = || RuleOrigin {
        source: format!("default policy {default_policy:?}{exception}"),
        ..RuleOrigin::default()
    };
    Ok(Reply::json(&ExplainResponse {
        allow,
        resource: resource.keyword,
        access: level.as_str(),
        segment: String::from_utf8_lossy(&resource.name).into_owned(),
        accessor_id,
        by: reason.map_or_else(default_origin, RuleOrigin::rule),
    }))
}
