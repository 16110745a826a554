//! Handler for `GET /v1/locks/times`, which returns the remaining time of sessions, lock-delays and fair lock
//! leases, as tracked by the leader.

use bytes::Bytes;
use hyper::StatusCode;
use lictor_node::TIMES_MAX;
use lictor_proto::SessionId;
use lictor_proto::v1::{TimeLeft, TimesLeft, TimesOf};

use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::acl::Resource;
use crate::request::ctx::Ctx;
use crate::wire::json;

/// Handles `GET /v1/locks/times`. `?session`, `?key` and `?fair-lock` may be repeated. The response omits
/// objects that have no expiry time.
pub(crate) async fn get(ctx: Ctx) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    let asked = Asked::read(&ctx)?;
    ctx.check_datacenter()?;
    let asked = asked.readable(&ctx);
    let left = ctx.shared.node.times_left(asked.to_message()).await?;
    let left = left.ok_or_else(|| {
        let text =
            "The leader's version of Lictor does not report the remaining time of sessions and locks\n";
        ApiError::new(StatusCode::NOT_IMPLEMENTED, text)
    })?;
    Ok(Reply::json_bytes(asked.answer(&left)))
}

/// The sessions, keys and fair locks that a request names, without duplicates.
#[derive(Debug, Default)]
struct Asked {
    /// Each session ID as the client spelled it, with its parsed form.
    sessions: Vec<(Bytes, SessionId)>,
    keys: Vec<Bytes>,
    fair_locks: Vec<Bytes>,
}

impl Asked {
    fn read(ctx: &Ctx) -> Result<Self, ApiError> {
        let sessions = named(ctx, "session");
        let keys = named(ctx, "key");
        let fair_locks = named(ctx, "fair-lock");
        match sessions.len() + keys.len() + fair_locks.len() {
            0 => Err(ApiError::bad_request("Missing session, key or fair-lock\n")),
            1..=TIMES_MAX => Ok(Self {
                // Ignore malformed IDs, which cannot match any session.
                sessions: sessions.into_iter().filter_map(with_id).collect(),
                keys,
                fair_locks,
            }),
            _ => {
                let text = format!("Too many sessions, keys and fair locks: the limit is {TIMES_MAX}\n");
                Err(ApiError::bad_request(text))
            }
        }
    }

    /// Removes the objects that the request's token may not read.
    fn readable(mut self, ctx: &Ctx) -> Self {
        let view = ctx.shared.node.view();
        let may_read = |resource: Resource<'_>| ctx.reader().sees(resource);
        self.sessions.retain(|(_, id)| {
            let row = view.session(*id);
            row.is_none_or(|row| may_read(Resource::Session(&row.node)))
        });
        self.keys.retain(|key| may_read(Resource::Key(key)));
        self.fair_locks.retain(|name| may_read(Resource::Key(name)));
        self
    }

    fn to_message(&self) -> TimesOf {
        let id = |(_, id): &(Bytes, SessionId)| Bytes::copy_from_slice(&id.0);
        TimesOf {
            sessions: self.sessions.iter().map(id).collect(),
            lock_delays: self.keys.clone(),
            fair_locks: self.fair_locks.clone(),
        }
    }

    fn answer(&self, left: &TimesLeft) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(b"{\"Sessions\":");
        push(
            &mut out,
            self.sessions.iter().map(|(text, _)| text),
            &left.sessions,
        );
        out.extend_from_slice(b",\"LockDelays\":");
        push(&mut out, self.keys.iter(), &left.lock_delays);
        out.extend_from_slice(b",\"FairLocks\":");
        push(&mut out, self.fair_locks.iter(), &left.fair_locks);
        out.push(b'}');
        out
    }
}

/// Returns the sorted, distinct values of a query parameter. Reads at most one more value than the limit.
fn named(ctx: &Ctx, parameter: &str) -> Vec<Bytes> {
    let values = ctx.query().all(parameter).take(TIMES_MAX + 1);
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
fn push<'a>(out: &mut Vec<u8>, names: impl Iterator<Item = &'a Bytes>, times: &[TimeLeft]) {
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
    fn only_what_has_a_time_is_in_the_answer() {
        let asked = Asked {
            keys: ["a\"b", "free", "c"].map(Bytes::from).to_vec(),
            fair_locks: vec!["f".into()],
            ..Asked::default()
        };
        let time = |ms| TimeLeft { ms };
        let left = TimesLeft {
            lock_delays: vec![time(Some(7)), time(None), time(Some(0))],
            fair_locks: vec![time(Some(60_000))],
            ..TimesLeft::default()
        };

        let answer = String::from_utf8(asked.answer(&left)).unwrap();

        assert_eq!(
            answer,
            r#"{"Sessions":{},"LockDelays":{"a\"b":7,"c":0},"FairLocks":{"f":60000}}"#
        );
    }
}
