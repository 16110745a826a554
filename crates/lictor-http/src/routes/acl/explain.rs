//! Handler for `/v1/acl/explain`, which reports whether a token has a permission and which rule decides it.

use lictor_acl::{Access as Level, Resource as Kind};
use serde::Serialize;

use super::{Link, check_on, parse_id, show_id};
use crate::answer::error::ApiError;
use crate::answer::reply::{Policy, Reply};
use crate::request::acl::{Access, Reason, Resource, Source};
use crate::request::ctx::Ctx;
use crate::request::query::Query;

/// Response that lists all rules of a token.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct All {
    #[serde(rename = "AccessorID", skip_serializing_if = "Option::is_none")]
    accessor_id: Option<String>,
    /// The configured default policy: `allow` or `deny`.
    default_policy: &'static str,
    rules: Vec<By>,
}

/// Response that explains one decision. Its first fields match those of `/v1/internal/acl/authorize`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Explained {
    allow: bool,
    /// The rule keyword: for example `key`, or `key_prefix` for all keys that start with the segment.
    resource: String,
    access: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    segment: String,
    #[serde(rename = "AccessorID", skip_serializing_if = "Option::is_none")]
    accessor_id: Option<String>,
    #[serde(flatten)]
    by: By,
}

/// A rule and the policy, identity or role that it comes from.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct By {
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

impl By {
    fn rule(Reason { rule, source, role }: Reason<'_>) -> Self {
        let link = |id: &[u8], name: &str| Link {
            id: show_id(id),
            name: name.to_owned(),
        };
        Self {
            rule: Some(rule),
            source: match role {
                Some(role) => format!("{source} of role {:?}", role.name),
                None => source.to_string(),
            },
            policy: match source {
                Source::Policy(policy) => Some(link(&policy.id, &policy.name)),
                _ => None,
            },
            role: role.map(|role| link(&role.id, &role.name)),
        }
    }
}

/// The resource to check, named in the query string by its rule keyword.
struct Asked {
    word: String,
    kind: Kind,
    is_prefix: bool,
    name: Vec<u8>,
}

impl Asked {
    /// Parses the resource from the query string. Returns `None` if the request asks for all rules.
    fn read(query: Query<'_>) -> Result<Option<Self>, ApiError> {
        let words = Kind::ALL.into_iter().flat_map(|kind| {
            let prefix = (!kind.is_single()).then(|| (kind, true, format!("{}_prefix", kind.word())));
            [(kind, false, kind.word().to_owned())].into_iter().chain(prefix)
        });
        let mut given = words.filter_map(|(kind, is_prefix, word)| {
            let name = query.get(&word)?.into_owned();
            let name = if kind.is_single() { Vec::new() } else { name };
            Some(Self {
                word,
                kind,
                is_prefix,
                name,
            })
        });
        match (given.next(), given.next()) {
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
pub(crate) async fn explain(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let options = ctx.read_options()?;
    ctx.check_datacenter()?;
    let query = ctx.query();
    let accessor = query.non_empty("accessor");
    if accessor.is_some() {
        ctx.authorize(Resource::Acl, Access::Read)?;
    }
    let accessor = accessor.map(|id| parse_id(&id, "token")).transpose()?;
    let asked = Asked::read(query)?;
    let level = asked
        .as_ref()
        .map(|asked| access(&query.text("access").unwrap_or_default(), asked.kind));
    let level = level.transpose()?;
    ctx.gate(options.consistency).await?;

    let view = ctx.shared.node.view();
    let rights = ctx.reader().rights(&view, accessor.as_deref())?;
    let accessor_id = rights.token.map(|token| show_id(&token.accessor));
    let default_policy = match ctx.shared.acl.policy() {
        Policy::Allow => "allow",
        _ => "deny",
    };
    let Some((asked, level)) = asked.zip(level) else {
        return Ok(Reply::json(&All {
            accessor_id,
            default_policy,
            rules: rights.reasons().map(By::rule).collect(),
        }));
    };
    let (allow, reason) = rights.explain((asked.kind, asked.is_prefix, &asked.name), level);
    let but = match (default_policy, asked.kind) {
        ("allow", Kind::Acl) => ", which excludes acl",
        _ => "",
    };
    let otherwise = || By {
        source: format!("default policy {default_policy:?}{but}"),
        ..By::default()
    };
    Ok(Reply::json(&Explained {
        allow,
        resource: asked.word,
        access: level.word(),
        segment: String::from_utf8_lossy(&asked.name).into_owned(),
        accessor_id,
        by: reason.map_or_else(otherwise, By::rule),
    }))
}
