//! Handler for `GET /v1/locks/times`, which returns the time until sessions, lock-delays and fair locks
//! (etcd-style FIFO locks with a TTL) expire, as tracked by the leader.

use bytes::Bytes;
use lictor_node::TTL_QUERY_MAX;
use lictor_proto::SessionId;
use lictor_proto::v1::{RemainingTtlMessage, RemainingTtlRequest, RemainingTtlsMessage};

use crate::request::acl::Resource;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::wire::json;

/// Handles `GET /v1/locks/times`. `?session`, `?key` and `?fair-lock` may be repeated. The response omits
/// objects that have no expiry time.
pub(crate) async fn get(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    let request = RemainingTimeRequest::read(&ctx)?;
    let request = request.readable(&ctx);
    let remaining = ctx.api.node.remaining_ttls(request.to_message()).await?;
    Ok(Reply::json_bytes(request.encode_response(&remaining)))
}

/// The sessions, KV keys and `/mod/v2` fair locks whose time until expiry a request asks for, without
/// duplicates.
#[derive(Debug, Default)]
struct RemainingTimeRequest {
    /// Each session ID as the client spelled it, with its parsed form.
    sessions: Vec<(Bytes, SessionId)>,
    keys: Vec<Bytes>,
    fair_locks: Vec<Bytes>,
}

impl RemainingTimeRequest {
    fn read(ctx: &RequestContext) -> Result<Self, ApiError> {
        let sessions = param_values(ctx, "session");
        let keys = param_values(ctx, "key");
        let fair_locks = param_values(ctx, "fair-lock");
        match sessions.len() + keys.len() + fair_locks.len() {
            0 => Err(ApiError::bad_request(
                "Missing session, key or fair-lock query parameter: specify at least one to get its \
             remaining time\n",
            )),
            1..=TTL_QUERY_MAX => Ok(Self {
                // Ignore malformed IDs, which cannot match any session.
                sessions: sessions.into_iter().filter_map(with_id).collect(),
                keys,
                fair_locks,
            }),
            _ => {
                let text = format!(
                    "Too many sessions, keys and fair locks: the limit is {TTL_QUERY_MAX} in one request\n"
                );
                Err(ApiError::bad_request(text).at_limit("names in one request for remaining times"))
            }
        }
    }

    /// Removes the sessions, keys and lock names that the request's token may not read.
    fn readable(mut self, ctx: &RequestContext) -> Self {
        let view = ctx.api.node.view();
        let may_read = |resource: Resource<'_>| ctx.authz().can_read(resource);
        self.sessions.retain(|(_, id)| {
            let row = view.session(*id);
            // The leader may know a session that this server does not, and its node may be unreadable.
            let sees_all = || ctx.authz().can_see_all(lictor_acl::Resource::Session);
            row.map_or_else(sees_all, |row| may_read(Resource::Session(&row.node)))
        });
        self.keys.retain(|key| may_read(Resource::Key(key)));
        self.fair_locks.retain(|name| may_read(Resource::Key(name)));
        self
    }

    fn to_message(&self) -> RemainingTtlRequest {
        let id = |(_, id): &(Bytes, SessionId)| Bytes::copy_from_slice(&id.0);
        RemainingTtlRequest {
            sessions: self.sessions.iter().map(id).collect(),
            lock_delays: self.keys.clone(),
            fair_locks: self.fair_locks.clone(),
        }
    }

    fn encode_response(&self, remaining: &RemainingTtlsMessage) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(b"{\"Sessions\":");
        push(
            &mut out,
            self.sessions.iter().map(|(text, _)| text),
            &remaining.sessions,
        );
        out.extend_from_slice(b",\"LockDelays\":");
        push(&mut out, self.keys.iter(), &remaining.lock_delays);
        out.extend_from_slice(b",\"FairLocks\":");
        push(&mut out, self.fair_locks.iter(), &remaining.fair_locks);
        out.push(b'}');
        out
    }
}

/// Returns the sorted, distinct values of a query parameter. Reads at most one more value than the limit.
fn param_values(ctx: &RequestContext, parameter: &str) -> Vec<Bytes> {
    let values = ctx.query().all(parameter).take(TTL_QUERY_MAX + 1);
    let mut names: Vec<_> = values.map(|name| Bytes::from(name.into_owned())).collect();
    names.sort_unstable();
    names.dedup();
    names
}

fn with_id(text: Bytes) -> Option<(Bytes, SessionId)> {
    let id = SessionId::parse(std::str::from_utf8(&text).ok()?)?;
    Some((text, id))
}

/// Appends a JSON object that maps each name to its remaining milliseconds, omitting names without an expiry
/// time.
fn push<'a>(out: &mut Vec<u8>, names: impl Iterator<Item = &'a Bytes>, times: &[RemainingTtlMessage]) {
    out.push(b'{');
    let timed = names.zip(times).filter_map(|(name, time)| Some((name, time.ms?)));
    for (at, (name, ms)) in timed.enumerate() {
        if at > 0 {
            out.push(b',');
        }
        json::push_str(out, name);
        out.push(b':');
        json::push_u64(out, ms);
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_omits_objects_without_expiry() {
        let request = RemainingTimeRequest {
            keys: ["a\"b", "free", "c"].map(Bytes::from).to_vec(),
            fair_locks: vec!["f".into()],
            ..RemainingTimeRequest::default()
        };
        let time = |ms| RemainingTtlMessage { ms };
        let remaining = RemainingTtlsMessage {
            lock_delays: vec![time(Some(7)), time(None), time(Some(0))],
            fair_locks: vec![time(Some(60_000))],
            ..RemainingTtlsMessage::default()
        };

        let response = String::from_utf8(request.encode_response(&remaining)).unwrap();

        assert_eq!(
            response,
            r#"{"Sessions":{},"LockDelays":{"a\"b":7,"c":0},"FairLocks":{"f":60000}}"#
        );
    }
}
