//! Compatibility API for clients of Raft-KV-Demo, a separate Raft key-value server: `/key`, `/join` and
//! `/remove`. It exposes the same keys and cluster members as `/v1`, but redirects clients to the leader
//! instead of forwarding requests.
//!
//! ```text
//! request ──parameters──> is this server the leader? ──no──> 307 to the leader's HTTP address, or 503 without a leader
//!                              │ yes, or level=stale
//!                              └──> the same reads, commands and membership changes as under /v1
//! ```
//! Only a successful read has a response body. The reason for a failure is in the `X-Lictor-Reason` header.

mod write_body;

use std::fmt::Display;
use std::time::Duration;

use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, StatusCode};
use lictor_node::{AddMemberError, Consistency, NewMember, NodeReader, ProposeError, ReadMeta};
use lictor_proto::{Command, HostPort, RaftId, v1};
use lictor_state::Outcome;
use tokio::time::{Instant, timeout, timeout_at};

use self::write_body::Entry;
use crate::request::acl::{Access, Permit, Resource};
use crate::request::context::RequestContext;
use crate::request::context::Verb::{self, Delete, Get, Post};
use crate::request::query_string::Query;
use crate::request::route::{HandlerFuture, Route};
use crate::response::error::ApiError;
use crate::response::reply::{QueryHeaders, Reply};

/// Timeout for finding a leader, and separately for the read or write itself.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between attempts to look up the leader's HTTP address for a redirect, while the leader is known
/// but its address is not.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// HTTP port assumed for a server that has not advertised an HTTP address. Raft-KV-Demo, the server whose API
/// this module emulates, hard-codes this port.
const HTTP_PORT: u16 = 8079;
/// Maximum length of a node name, in bytes.
const NAME_MAX_BYTES: usize = 512;
/// Maximum number of bytes that one byte of a key or value occupies after JSON escaping (`\u0041`).
const JSON_ESCAPE_BYTES: usize = 6;

/// Response header that gives the reason for a failure.
const X_REASON: HeaderName = HeaderName::from_static("x-lictor-reason");

/// Converts an HTTP method to the router's `Verb` enum. Returns `None` if the route does not support the
/// method. `/join` and `/remove` accept any method.
pub(crate) fn verb(route: &Route, method: &Method) -> Option<Verb> {
    let accepts_any_method = route.always_writes && *method != Method::OPTIONS;
    if accepts_any_method || *method == Method::HEAD {
        return Some(Get);
    }
    Verb::parse(method).filter(|verb| route.verbs.contains(verb))
}

/// Handles `/key`.
pub(crate) fn key(ctx: RequestContext) -> HandlerFuture {
    match ctx.verb {
        Post => Box::pin(post(ctx)),
        Delete => Box::pin(delete(ctx)),
        _ => Box::pin(get(ctx)),
    }
}

async fn get(ctx: RequestContext) -> Result<Reply, ApiError> {
    let query = ctx.query();
    let Some(level) = level(query) else {
        return Ok(error_response(
            StatusCode::BAD_REQUEST,
            "read consistency level must be default, stale or consistent",
        ));
    };
    let Some(key) = text(query, "key") else {
        return Ok(missing("key"));
    };
    ctx.authorize(Resource::Key(&key), Access::Read)?;
    if level != Consistency::Stale
        && let Err(response) = ensure_leader(&ctx).await
    {
        return Ok(response);
    }
    // A node that is still waiting to join a cluster has no keys, so respond with 404.
    let awaits_join = ctx.api.node.membership().members().voters().next().is_none();
    if awaits_join && level == Consistency::Stale {
        return Ok(Reply::empty(StatusCode::NOT_FOUND));
    }
    let read_meta = match timeout(REQUEST_TIMEOUT, ctx.api.node.read(level)).await {
        Ok(Ok(read_meta)) => read_meta,
        Ok(Err(error)) => return Ok(error_response(StatusCode::SERVICE_UNAVAILABLE, error)),
        Err(_) => {
            return Ok(error_response(
                StatusCode::SERVICE_UNAVAILABLE,
                "timed out confirming leadership",
            ));
        }
    };
    let Some(row) = ctx.api.node.view().kv_get(&key).cloned() else {
        return Ok(Reply::empty(StatusCode::NOT_FOUND).with_meta(meta(read_meta)));
    };
    let reply = Reply::with_value(&row, |_, value| Reply::text(StatusCode::OK, value.into_bytes()));
    Ok(match ctx.api.read_values(reply, ctx.authz()).await {
        Ok(reply) => reply
            .with_header(
                header::X_CONTENT_TYPE_OPTIONS,
                HeaderValue::from_static("nosniff"),
            )
            .with_meta(meta(read_meta)),
        Err(error) => error_response(error.status(), error.into_text()),
    })
}

fn meta(read_meta: ReadMeta) -> QueryHeaders {
    QueryHeaders {
        index: None,
        query_backend: false,
        ..QueryHeaders::new(0, read_meta)
    }
}

async fn post(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let limits = &ctx.api.limits;
    let (value_max_bytes, key_max_bytes) = (limits.kv_value_max_bytes, limits.header_max_bytes);
    let body = ctx
        .body(JSON_ESCAPE_BYTES * (value_max_bytes + key_max_bytes))
        .await?;
    let Some(Entry { key, value }) = Entry::read(&body) else {
        return Ok(error_response(
            StatusCode::BAD_REQUEST,
            "the body must have the form {\"key\":\"K\",\"value\":\"V\"}",
        ));
    };
    if key.is_empty() {
        return Ok(missing("key"));
    }
    if value.len() > value_max_bytes || key.len() > key_max_bytes {
        let text = format!("keys are limited to {key_max_bytes} bytes and values to {value_max_bytes} bytes");
        return Ok(error_response(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    let permit = ctx.permit(Resource::Key(key.as_bytes()))?;
    let set = v1::KvSet {
        key: key.into(),
        value: value.into(),
        ..v1::KvSet::default()
    };
    write(&ctx, &permit, Command::KvSet(set)).await
}

async fn delete(ctx: RequestContext) -> Result<Reply, ApiError> {
    let Some(key) = text(ctx.query(), "key") else {
        return Ok(missing("key"));
    };
    let permit = ctx.permit(Resource::Key(&key))?;
    let delete = v1::KvDelete {
        key: key.into(),
        cas: None,
    };
    write(&ctx, &permit, Command::KvDelete(delete)).await
}

async fn write(ctx: &RequestContext, permit: &Permit, command: Command) -> Result<Reply, ApiError> {
    if let Err(response) = ensure_leader(ctx).await {
        return Ok(response);
    }
    let proposed = timeout(
        REQUEST_TIMEOUT,
        ctx.api.node.propose(permit, ctx.with_author(command)),
    )
    .await;
    Ok(match proposed.ok().transpose()? {
        Some(Ok(Outcome::Failed(error))) => error_response(StatusCode::INTERNAL_SERVER_ERROR, error),
        Some(Ok(_)) => Reply::empty(StatusCode::OK),
        Some(Err(error @ ProposeError::TooLarge(_))) => error_response(StatusCode::PAYLOAD_TOO_LARGE, error),
        Some(Err(error)) => {
            let reply = error_response(StatusCode::SERVICE_UNAVAILABLE, &error);
            match ApiError::from(error).limit() {
                Some(limit) => reply.at_limit(limit),
                None => reply,
            }
        }
        None => error_response(
            StatusCode::SERVICE_UNAVAILABLE,
            "timed out waiting for the write to commit; it may still be applied",
        ),
    })
}

pub(crate) async fn join(ctx: RequestContext) -> Result<Reply, ApiError> {
    let query = ctx.query();
    let new_member = match parse_new_member(query) {
        Ok(new_member) => new_member,
        Err(cause) => return Ok(error_response(StatusCode::BAD_REQUEST, cause)),
    };
    let permit = ctx.permit(Resource::Operator)?;
    if let Err(response) = ensure_leader(&ctx).await {
        return Ok(response);
    }
    let node = ctx.api.node.clone();
    // Run in a separate task, so that a client disconnect does not leave the membership change half done.
    let added = tokio::spawn(async move { node.add_member(&permit, &new_member).await }).await;
    let Err(error) = added.map_err(|error| ApiError::internal(error.to_string()))?? else {
        return Ok(Reply::empty(StatusCode::OK));
    };
    tracing::info!(%error, "failed to add server to the cluster");
    Ok(match error {
        // Leadership changed. Redirect the client, so that the new leader completes the join.
        AddMemberError::NotLeader => match ensure_leader(&ctx).await {
            Err(response) => response,
            Ok(()) => error_response(StatusCode::SERVICE_UNAVAILABLE, error),
        },
        AddMemberError::CatchUpTimeout | AddMemberError::Propose(_) => {
            error_response(StatusCode::SERVICE_UNAVAILABLE, error)
        }
        _ => error_response(StatusCode::INTERNAL_SERVER_ERROR, error),
    })
}

fn parse_new_member(query: Query<'_>) -> Result<NewMember, &'static str> {
    let host_port = |name: &str| query.non_empty(name).map(|text| text.parse::<HostPort>());
    Ok(NewMember {
        name: name(query)?,
        address: match host_port("addr") {
            Some(Ok(address)) if !address.is_wildcard() => address,
            _ => return Err("addr must be the HOST:PORT at which other nodes can reach the new node"),
        },
        http_address: match host_port("http") {
            None => None,
            Some(Ok(address)) if !address.is_wildcard() => Some(address),
            Some(_) => return Err("http must be the HOST:PORT at which clients can reach the new node"),
        },
    })
}

pub(crate) async fn remove(ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = match name(ctx.query()) {
        Ok(name) => name,
        Err(cause) => return Ok(error_response(StatusCode::BAD_REQUEST, cause)),
    };
    let permit = ctx.permit(Resource::Operator)?;
    if let Err(response) = ensure_leader(&ctx).await {
        return Ok(response);
    }
    let node = &ctx.api.node;
    let Some(id) = node
        .membership()
        .by_name(&name)
        .map(|server| RaftId(server.raft_id))
    else {
        return Ok(Reply::empty(StatusCode::OK));
    };
    Ok(match node.remove_member(&permit, id).await? {
        Ok(()) => Reply::empty(StatusCode::OK),
        Err(error @ ProposeError::Storage(_)) => error_response(StatusCode::INTERNAL_SERVER_ERROR, error),
        Err(error) => error_response(StatusCode::SERVICE_UNAVAILABLE, error),
    })
}

fn name(query: Query<'_>) -> Result<String, &'static str> {
    let name = query.non_empty("id").filter(|name| {
        query.is_valid() && name.len() <= NAME_MAX_BYTES && !name.chars().any(char::is_control)
    });
    name.map(std::borrow::Cow::into_owned)
        .ok_or("query parameter id must be a valid node name")
}

/// Parses the consistency mode from `?level`. Returns `None` for an unknown value.
fn level(query: Query<'_>) -> Option<Consistency> {
    match query.non_empty("level").as_deref() {
        None | Some("default") => Some(Consistency::Default),
        Some("stale") => Some(Consistency::Stale),
        Some("consistent") => Some(Consistency::Consistent),
        Some(_) => None,
    }
}

/// Returns a required query parameter, or `None` if it is missing or empty, or the query is malformed.
fn text(query: Query<'_>, name: &str) -> Option<Vec<u8>> {
    let text = query
        .get(name)
        .filter(|text| !text.is_empty() && query.is_valid());
    text.map(std::borrow::Cow::into_owned)
}

fn missing(name: &str) -> Reply {
    error_response(StatusCode::BAD_REQUEST, format!("{name} is missing"))
}

fn error_response(status: StatusCode, cause: impl Display) -> Reply {
    let mut reply = Reply::empty(status);
    let cause: String = cause.to_string().chars().filter(|c| !c.is_control()).collect();
    if let Ok(cause) = HeaderValue::from_bytes(cause.as_bytes()) {
        reply = reply.with_header(X_REASON, cause);
    }
    if status == StatusCode::SERVICE_UNAVAILABLE {
        reply = reply.with_header(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    reply
}

/// Waits for a leader and succeeds if it is this server. Otherwise returns a redirect to the leader, or 503
/// if there is none.
async fn ensure_leader(ctx: &RequestContext) -> Result<(), Reply> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let node = &ctx.api.node;
    loop {
        let leader = node.leader();
        match leader {
            Some(leader) if leader == node.raft_id() => return Ok(()),
            Some(leader) if !node.replica().was_removed() => {
                if let Some(to) = http_address(node, leader) {
                    return Err(redirect(ctx, &to));
                }
            }
            _ => {}
        }
        if node.replica().was_removed() || Instant::now() >= deadline {
            return Err(no_leader());
        }
        let pause = if leader.is_some() {
            LEADER_POLL_INTERVAL
        } else {
            REQUEST_TIMEOUT
        };
        let until = deadline.min(Instant::now() + pause);
        // Ignore the result: the loop checks the leader again after a change or a timeout.
        let _ = timeout_at(until, node.replica().leader_changed(leader)).await;
    }
}

fn no_leader() -> Reply {
    error_response(StatusCode::SERVICE_UNAVAILABLE, "no leader is known")
}

/// Returns another server's HTTP address, or `None` if the server is unknown or the address is this server's
/// own.
fn http_address(node: &NodeReader, id: RaftId) -> Option<String> {
    let membership = node.membership();
    let server = membership.get(id)?;
    let address = if server.http_address.is_empty() {
        let host = server.address.clone();
        HostPort {
            host,
            port: HTTP_PORT,
        }
        .to_string()
    } else {
        server.http_address.clone()
    };
    (address != node.identity().http_address).then_some(address)
}

/// Builds a 307 redirect, so that the client repeats the request at the leader with the same method, body,
/// path and query.
fn redirect(ctx: &RequestContext, to: &str) -> Reply {
    let mut target = format!("http://{to}{}", ctx.route.path).into_bytes();
    // These routes have no path parameter, so the stored part of the request URL is only the query string.
    let (query, _) = ctx.shared_target();
    if !query.is_empty() {
        target.push(b'?');
        target.extend_from_slice(&query);
    }
    match HeaderValue::from_bytes(&target) {
        Ok(location) => Reply::empty(StatusCode::TEMPORARY_REDIRECT).with_header(header::LOCATION, location),
        Err(_) => error_response(
            StatusCode::BAD_REQUEST,
            "cannot redirect to the leader: the query string has characters that are not valid in a \
             Location header",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_join(query: &'static str) -> Option<(String, String, Option<String>)> {
        let new_member = parse_new_member(Query::new(query.as_bytes())).ok()?;
        let http = new_member.http_address.map(|http| http.to_string());
        Some((new_member.name, new_member.address.to_string(), http))
    }

    #[test]
    fn level_accepts_three_lowercase_values() {
        let level = |query: &'static str| level(Query::new(query.as_bytes()));

        assert_eq!(level("key=a&level=stale"), Some(Consistency::Stale));
        assert_eq!(level("level=consistent"), Some(Consistency::Consistent));
        for default in ["", "key=a", "level=", "level=default"] {
            assert_eq!(level(default), Some(Consistency::Default), "{default}");
        }
        for invalid in ["level=Stale", "level=STALE", "level=strong", "level=stale%20"] {
            assert_eq!(level(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn join_requires_name_and_address() {
        assert_eq!(
            parse_join("id=node2&addr=cluster-host2:8080"),
            Some(("node2".to_owned(), "cluster-host2:8080".to_owned(), None))
        );
        assert_eq!(
            parse_join("addr=[::1]:80&id=a%20b&http=h:81"),
            Some(("a b".to_owned(), "[::1]:80".to_owned(), Some("h:81".to_owned())))
        );
        for invalid in [
            "",
            "id=a",
            "id=&addr=a:1",
            "id=a&addr=",
            "id=a&addr=a",
            "id=a&addr=a:0",
            "id=a&addr=0.0.0.0:1",
            "id=a%0Ab&addr=a:1",
            "id=a&addr=a:1&http=b",
            "id=a&addr=a:1&http=:1",
        ] {
            assert_eq!(parse_join(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn only_exact_paths_match() {
        for path in ["/key", "/key/", "/join", "/remove"] {
            assert_eq!(
                crate::routes::route_table::find_demo(path.as_bytes()).map(|route| route.path),
                Some(path)
            );
        }
        for path in ["/", "/keys", "/key/a", "/join/", "/v1/key"] {
            assert!(
                crate::routes::route_table::find_demo(path.as_bytes()).is_none(),
                "{path}"
            );
        }
    }

    #[test]
    fn membership_routes_accept_any_method() {
        let verb = |path: &str, method: Method| {
            verb(
                crate::routes::route_table::find_demo(path.as_bytes()).unwrap(),
                &method,
            )
        };

        assert_eq!(verb("/key", Method::HEAD), Some(Get));
        assert_eq!(verb("/key/", Method::DELETE), Some(Delete));
        assert_eq!(verb("/key", Method::PUT), None);
        assert_eq!(verb("/key", Method::PATCH), None);
        assert_eq!(verb("/join", Method::PATCH), Some(Get));
        assert_eq!(verb("/remove", Method::PUT), Some(Get));
        assert_eq!(
            verb("/remove", Method::OPTIONS),
            None,
            "OPTIONS must not change the membership"
        );
    }
}
