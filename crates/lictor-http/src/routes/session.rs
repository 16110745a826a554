//! Handlers for `/v1/session`: creating, destroying, renewing and reading sessions.

use std::sync::Arc;

use lictor_node::{Consistency, ProposeError, Topic};
use lictor_proto::v1::{SessionBehavior, SessionRow, StringList};
use lictor_proto::{Command, SessionId, v1};
use lictor_state::{Outcome, State, WatchScope};

use crate::request::acl::ReadScope;
use crate::request::acl::{Permit, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::routes::blocking_query::Sharing;
use crate::routes::blocking_query::{self, FnView, View};
use crate::wire::json;

pub(super) mod endings;
mod import_from_cluster;
mod request;

pub(crate) use endings::list_ended;
pub(crate) use import_from_cluster::adopt;

/// Maximum body size of a create request. A session with 100 checks needs a few KiB.
const BODY_MAX_BYTES: usize = 512 * 1024;

/// Handles `PUT /v1/session/create`.
pub(crate) async fn create(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    // Consul ignores a chunked body here, which silently drops the name and the TTL. Lictor reads a chunked
    // body if the request has a `Content-Type`.
    let body = match ctx.content_length() {
        Some(0) => bytes::Bytes::new(),
        None if !ctx.has_content_type() => bytes::Bytes::new(),
        _ => ctx.body(BODY_MAX_BYTES).await?,
    };
    let request = request::decode(&body).map_err(|cause| ApiError::decode(&cause))?;
    let row = request.into_row_of(ctx.agent_node(), ctx.caller.foreign().is_some())?;
    let permit = {
        // ACL rules are case-sensitive but node names are not, so authorize against the name as the catalog
        // spells it.
        let view = ctx.api.node.view();
        let node = view
            .node(&row.node)
            .filter(|_| !row.is_nodeless)
            .map_or(&*row.node, |existing| &*existing.node);
        ctx.permit(Resource::Session(node))?
    };
    let id = SessionId::from_slice(&row.id).unwrap_or_default();
    let command = Command::SessionCreate(v1::SessionCreate { session: Some(row) });
    apply(&ctx, &permit, command).await?;
    Ok(Reply::json(&serde_json::json!({ "ID": id.to_string() })))
}

/// Handles `PUT /v1/session/destroy/:id`. Responds with `true` once all locks of the session are released,
/// and also if the session does not exist.
pub(crate) async fn destroy(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let id = session_param(&ctx)?;
    let Some(id) = SessionId::parse(&id) else {
        ctx.authz().check_token()?;
        return Ok(Reply::bool(true));
    };
    ctx.admit_unless_held(|state| state.session(id).is_some()).await?;
    // The required permission depends on the session's node. This server may lag, so it must catch up before it
    // concludes that the session does not exist.
    let find = || ctx.api.node.view().session(id).cloned();
    let mut session = find();
    if session.is_none() && ctx.api.acl.is_enabled() {
        ctx.read_barrier(Consistency::Default).await?;
        session = find();
        if session.is_none() {
            ctx.authz().check_token()?;
            // The session may have ended already, with locks that are still being released.
            wait_for_lock_release(&ctx, id).await?;
            return Ok(Reply::bool(true));
        }
    }
    let permit = ctx.permit(Resource::Session(session.as_ref().map_or("", |row| &row.node)))?;
    let command = Command::SessionDestroy(v1::SessionDestroy {
        id: bytes::Bytes::copy_from_slice(&id.0),
        requester: Some(v1::Requester {
            accessor: ctx
                .authz()
                .token()
                .map(|token| token.accessor.clone())
                .unwrap_or_default(),
            address: ctx.caller.to_string(),
        }),
        ..v1::SessionDestroy::default()
    });
    let are_locks_released = apply(&ctx, &permit, ctx.with_author(command)).await?;
    if !are_locks_released {
        wait_for_lock_release(&ctx, id).await?;
    }
    Ok(Reply::bool(true))
}

async fn wait_for_lock_release(ctx: &RequestContext, id: SessionId) -> Result<(), ApiError> {
    if ctx.api.node.wait_for_lock_release(id).await {
        return Ok(());
    }
    Err(ApiError::internal(
        "session was destroyed, but timed out waiting for the release of its locks; retry to wait again",
    ))
}

/// Handles `PUT /v1/session/renew/:id`.
pub(crate) async fn renew(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    let text = session_param(&ctx)?;
    let missing = || ApiError::not_found(format!("Session id '{text}' not found"));
    let Some(id) = SessionId::parse(&text) else {
        ctx.authz().check_token()?;
        return Err(missing());
    };
    let row = match ctx.api.node.renew_session(ctx.authz(), id).await {
        Err(ProposeError::Refused(denial)) => return Err(ApiError::forbidden(denial)),
        renewed => renewed?.ok_or_else(missing)?,
    };
    Ok(render_single(Some(&row)))
}

/// Handles `GET /v1/session/info/:id`. Responds with a list of zero or one sessions.
pub(crate) async fn info(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let id = SessionId::parse(&session_param(&ctx)?);
    // A malformed ID can never match a session, so a blocking query watches the empty ID, which no session
    // has.
    let topic = id.as_ref().map_or(&[][..], |id| &id.0[..]);
    let view = SessionInfoView { ctx: &ctx, id };
    blocking_query::read(&ctx, options, &[Topic::Row(WatchScope::Session, topic)], &view).await
}

struct SessionInfoView<'a> {
    ctx: &'a RequestContext,
    id: Option<SessionId>,
}

impl SessionInfoView<'_> {
    fn row<'s>(&self, state: &'s State) -> Option<&'s Arc<SessionRow>> {
        self.id.and_then(|id| state.session(id))
    }
}

impl View for SessionInfoView<'_> {
    fn index(&self, state: &State) -> u64 {
        state.sessions_index().0
    }

    /// Returns the index of the session's last change, which is its modify index. The index at which a
    /// missing session was deleted is unknown, so that case returns the session table's index.
    fn changed_at(&self, state: &State) -> u64 {
        self.row(state)
            .map_or_else(|| self.index(state), |row| row.modify_index)
    }

    fn render(&self, state: &Arc<State>) -> Reply {
        let readable = |row: &&Arc<SessionRow>| {
            let resource = Resource::Session(&row.node);
            self.ctx.authz().can_read(resource)
        };
        render_single(self.row(state).filter(readable).map(|row| &**row))
    }
}

/// Handles `GET /v1/session/node/:node`.
pub(crate) async fn list_by_node(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let node = ctx.required_param("Missing node name")?;
    let topic = node.to_lowercase();
    let view = FnView {
        index: |state: &State| state.sessions_index().0,
        render: |state: &Arc<State>| {
            let node = node.clone();
            render_list(&ctx, state, move |state| state.sessions_of_node(&node))
        },
    };
    let view = view.shared(list_sharing);
    blocking_query::read(
        &ctx,
        options,
        &[Topic::Row(WatchScope::SessionsOfNode, topic.as_bytes())],
        &view,
    )
    .await
}

/// Handles `GET /v1/session/list`.
pub(crate) async fn list(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let view = FnView {
        index: |state: &State| state.sessions_index().0,
        render: |state: &Arc<State>| render_list(&ctx, state, State::sessions),
    };
    let view = view.shared(list_sharing);
    blocking_query::read(&ctx, options, &[Topic::Row(WatchScope::Sessions, b"")], &view).await
}

fn list_sharing(state: &State) -> Sharing<'static> {
    Sharing::new(ReadScope::Sessions, state.sessions_index().0)
}

type Sessions<'a> = Box<dyn Iterator<Item = &'a Arc<SessionRow>> + Send + 'a>;

/// Renders the sessions from `rows` that the request's token may read.
fn render_list<R>(ctx: &RequestContext, state: &Arc<State>, rows: R) -> Reply
where
    R: for<'a> Fn(&'a State) -> Sessions<'a> + Send + 'static,
{
    let (state, reader) = (Arc::clone(state), ctx.authz().clone());
    json_list_encoder::json_array(async move |mut out: ListWriter| {
        for row in rows(&state) {
            let is_readable = reader.can_read(Resource::Session(&row.node));
            out.row(is_readable, |text| push_row(text, row)).await;
        }
        out
    })
}

/// Renders a list of zero or one sessions.
fn render_single(row: Option<&SessionRow>) -> Reply {
    let mut text = Vec::with_capacity(512);
    text.push(b'[');
    if let Some(row) = row {
        push_row(&mut text, row);
    }
    text.push(b']');
    Reply::json_bytes(text)
}

fn session_param(ctx: &RequestContext) -> Result<String, ApiError> {
    ctx.required_param("Missing session")
}

/// Proposes a command. Returns `false` only if it destroyed a session whose locks are still being released.
async fn apply(ctx: &RequestContext, permit: &Permit, command: Command) -> Result<bool, ApiError> {
    ctx.api.node.view().check_copy_limit(&command)?;
    match ctx.api.node.propose(permit, command).await?? {
        Outcome::Failed(error) => Err(ApiError::internal(format!("apply failed: {error}"))),
        outcome => Ok(!matches!(outcome, Outcome::Bool(false))),
    }
}

fn push_row(out: &mut Vec<u8>, row: &SessionRow) {
    let id = SessionId::from_slice(&row.id).unwrap_or_default();
    out.extend_from_slice(b"{\"ID\":");
    json::push_str(out, &id.to_text());
    out.extend_from_slice(b",\"Name\":");
    json::push_str(out, row.name.as_bytes());
    out.extend_from_slice(b",\"Node\":");
    json::push_str(out, row.node.as_bytes());
    out.extend_from_slice(b",\"LockDelay\":");
    out.extend_from_slice(itoa::Buffer::new().format(row.lock_delay_ns).as_bytes());
    out.extend_from_slice(match row.behavior() {
        SessionBehavior::Release => b",\"Behavior\":\"release\"",
        SessionBehavior::Delete => &b",\"Behavior\":\"delete\""[..],
    });
    out.extend_from_slice(b",\"TTL\":");
    json::push_str(out, row.ttl.as_bytes());
    if row.is_nodeless {
        out.extend_from_slice(b",\"Nodeless\":true");
    }
    if row.ttl_exact {
        out.extend_from_slice(b",\"TTLExact\":true");
    }
    out.extend_from_slice(b",\"NodeChecks\":");
    push_list(out, row.node_checks.as_ref());
    out.extend_from_slice(b",\"ServiceChecks\":");
    push_service_checks(out, row);
    if let Some(checks) = &row.checks {
        out.extend_from_slice(b",\"Checks\":");
        push_list(out, Some(checks));
    }
    out.extend_from_slice(b",\"CreateIndex\":");
    json::push_u64(out, row.create_index);
    out.extend_from_slice(b",\"ModifyIndex\":");
    json::push_u64(out, row.modify_index);
    out.push(b'}');
}

fn push_list(out: &mut Vec<u8>, list: Option<&StringList>) {
    let Some(list) = list else {
        return out.extend_from_slice(b"null");
    };
    out.push(b'[');
    for (at, item) in list.items.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        json::push_str(out, item.as_bytes());
    }
    out.push(b']');
}

/// Appends `ServiceChecks`, which is `null` unless the create request included the field.
fn push_service_checks(out: &mut Vec<u8>, row: &SessionRow) {
    if row.service_checks.is_empty() && row.empty_service_checks.is_none() {
        return out.extend_from_slice(b"null");
    }
    out.push(b'[');
    for (at, check) in row.service_checks.iter().enumerate() {
        out.extend_from_slice(if at == 0 { b"{\"ID\":" } else { b",{\"ID\":" });
        json::push_str(out, check.id.as_bytes());
        out.extend_from_slice(b",\"Namespace\":");
        json::push_str(out, check.namespace.as_bytes());
        out.push(b'}');
    }
    out.push(b']');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_fields_are_in_consul_order() {
        let mut row = request::decode(br#"{"Name":"n<","TTL":"10s"}"#)
            .unwrap()
            .into_row("node")
            .unwrap();
        row.id = bytes::Bytes::from_static(&[0x8a; 16]);
        row.create_index = 7;
        row.modify_index = 9;

        let body = render_single(Some(&row)).body_text();

        let expected = concat!(
            r#"[{"ID":"8a8a8a8a-8a8a-8a8a-8a8a-8a8a8a8a8a8a","Name":"n\u003c","Node":"node","LockDelay":15000000000,"#,
            r#""Behavior":"release","TTL":"10s","NodeChecks":["serfHealth"],"ServiceChecks":null,"#,
            r#""CreateIndex":7,"ModifyIndex":9}]"#
        );
        assert_eq!(body, expected);
    }

    #[test]
    fn check_lists_distinguish_null_from_empty() {
        let render = |body: &str| {
            let row = request::decode(body.as_bytes())
                .unwrap()
                .into_row("node")
                .unwrap();
            render_single(Some(&row)).body_text()
        };
        for (body, part) in [
            (
                r#"{"NodeChecks":null}"#,
                r#""NodeChecks":null,"ServiceChecks":null,"CreateIndex""#,
            ),
            (
                r#"{"NodeChecks":[]}"#,
                r#""NodeChecks":[],"ServiceChecks":null,"CreateIndex""#,
            ),
            (
                r#"{"Checks":null}"#,
                r#""NodeChecks":[],"ServiceChecks":null,"CreateIndex""#,
            ),
            (
                r#"{"ServiceChecks":[]}"#,
                r#""NodeChecks":["serfHealth"],"ServiceChecks":[],"CreateIndex""#,
            ),
            (
                r#"{"Checks":["x"]}"#,
                r#""NodeChecks":["serfHealth"],"ServiceChecks":null,"Checks":["x"]"#,
            ),
            (
                r#"{"ServiceChecks":[{"Id":"c"}]}"#,
                r#""ServiceChecks":[{"ID":"c","Namespace":""}]"#,
            ),
        ] {
            assert!(render(body).contains(part), "{body}: {}", render(body));
        }
    }
}
