//! Handler for `GET /v1/operator/security`, which returns the security settings of every member, and each
//! server's contact with other datacenters.

use lictor_acl::{Access as Level, Resource as Kind};
use lictor_node::MemberReport;
use lictor_proto::v1::MemberSettings;
use serde_json::{Value, json};

use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// The permissions that are reported for a member's default token. Each applies to the empty name.
const DEFAULT_TOKEN_PROBES: [(Kind, Level); 5] = [
    (Kind::Acl, Level::Write),
    (Kind::Operator, Level::Write),
    (Kind::Key, Level::Write),
    (Kind::Session, Level::Write),
    (Kind::Key, Level::Read),
];

pub(crate) async fn security(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    ctx.authorize(Resource::Operator, Access::Read)?;
    let mut members = ctx.api.node.member_settings().await;
    // `operator:read` already reveals the servers, in the Raft configuration.
    members.retain(|member| member.is_server || ctx.authz().can_read(Resource::Node(&member.node)));
    let to_json = |MemberReport {
                       node,
                       is_server,
                       settings,
                   }| {
        let settings = settings.map(|settings| settings_json(&ctx, &settings));
        json!({"Node": node, "Server": is_server, "Settings": settings})
    };
    Ok(Reply::json(&members.into_iter().map(to_json).collect::<Vec<_>>()))
}

fn settings_json(ctx: &RequestContext, settings: &MemberSettings) -> Value {
    let has_default_token = ctx.api.acl.is_enabled() && !settings.default_token.is_empty();
    let default_token = ctx.authz().with_token(&settings.default_token);
    let permissions = DEFAULT_TOKEN_PROBES
        .into_iter()
        .filter(|&(kind, level)| has_default_token && default_token.allows(kind, level, b"").unwrap_or(false))
        .map(|(kind, level)| format!("{}:{}", kind.as_str(), level.as_str()));
    let datacenters = settings.datacenters.iter().map(|contact| {
        json!({
            "Name": contact.name,
            "Error": contact.error,
            "HasLeader": contact.has_leader,
            "RoundTripMicroseconds": contact.round_trip_us,
        })
    });
    let join_failures = settings.wan_join_failures.iter();
    let join_failures =
        join_failures.map(|failure| json!({"Address": failure.address, "Error": failure.error}));
    json!({
        "ACLsEnabled": settings.acl_enabled,
        "ACLDefaultPolicy": if settings.acl_default_allow { "allow" } else { "deny" },
        "ACLPrimary": settings.acl_primary,
        "DefaultTokenPermissions": permissions.collect::<Vec<_>>(),
        "ScriptChecks": settings.script_checks,
        "PlaintextAddress": settings.plaintext_address,
        "PeerWeakness": settings.peer_weakness,
        "Duplicate": (!settings.clone_address.is_empty())
            .then(|| json!({"OriginalAddress": settings.address, "Address": settings.clone_address})),
        "CertificatesExpireAt": settings.certificates_expire_at,
        "Datacenters": datacenters.collect::<Vec<_>>(),
        "WANJoinFailures": join_failures.collect::<Vec<_>>(),
    })
}
