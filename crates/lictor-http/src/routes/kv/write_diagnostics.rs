//! The `?explain` extension of the KV API, also enabled by `X-Lictor-Explain`. For a write, response headers
//! give the resulting indexes or the reason for the rejection. For a read, the body gives the key's last
//! author and its holder's fencing token.

use hyper::header::{HeaderName, HeaderValue};
use lictor_acl::{Access as Level, Resource as Kind};
use lictor_proto::SessionId;
use lictor_state::{KvRow, KvWriteDetails, RefusalReason, State};

use crate::request::acl::RequestAuthorizer;
use crate::response::reply::Reply;
use crate::routes::acl::format_time;
use crate::routes::lock_queue::X_FENCING_TOKEN;
use crate::wire::json;

const X_MODIFY_INDEX: HeaderName = HeaderName::from_static("x-lictor-modify-index");
const X_LOCK_INDEX: HeaderName = HeaderName::from_static("x-lictor-lock-index");
const X_REFUSED: HeaderName = HeaderName::from_static("x-lictor-refused");

/// Builds Consul's `true` or `false` response, with the explanation in headers.
pub(super) fn reply(explained: &KvWriteDetails) -> Reply {
    let mut reply = Reply::bool(explained.done);
    if let Some(index) = explained.modify_index {
        reply = reply.with_header(X_MODIFY_INDEX, HeaderValue::from(index.0));
    }
    if let Some(index) = explained.lock_index {
        reply = reply.with_header(X_LOCK_INDEX, HeaderValue::from(index));
    }
    if let Some(token) = explained.fencing_token {
        reply = reply.with_header(X_FENCING_TOKEN, HeaderValue::from(token));
    }
    // The rejection reason can quote a session ID from the request, so omit the header if the text is not a
    // valid header value.
    if let Some(refused) = &explained.refused
        && let Ok(value) = HeaderValue::from_str(&reason(refused))
    {
        reply = reply.with_header(X_REFUSED, value);
    }
    reply
}

/// Adds the lock holder's fencing token, the TTL and the author of the last write, if the key has them, to the JSON
/// object at the end of `out`.
pub(super) fn push_details(out: &mut Vec<u8>, row: &KvRow, state: &State, reader: &RequestAuthorizer) {
    if let Some(token) = state.kv_fencing_token(row) {
        // Remove the object's closing brace.
        out.pop();
        out.extend_from_slice(b",\"FencingToken\":");
        json::push_u64(out, token);
        out.push(b'}');
    }
    push_author(out, row, state, reader);
}

/// Like [`push_details`], for a row that may have been replaced and therefore has no fencing token.
pub(super) fn push_author(out: &mut Vec<u8>, row: &KvRow, state: &State, reader: &RequestAuthorizer) {
    out.pop();
    let is_current = || {
        state
            .kv_get(row.key())
            .is_some_and(|current| current.modify_index() == row.modify_index())
    };
    if let Some(ttl) = state.kv_ttl(row.key()).filter(|_| is_current()) {
        out.extend_from_slice(b",\"TTL\":");
        let nanos = i64::try_from(ttl.as_nanos()).unwrap_or(i64::MAX);
        json::push_str(out, lictor_proto::go_compat::format_duration(nanos).as_bytes());
    } else if row.had_ttl() {
        out.extend_from_slice(b",\"HadTTL\":true");
    }
    let author = row.author().unwrap_or_default();
    if author.accessor != [0; 16] {
        out.extend_from_slice(b",\"ModifiedBy\":");
        json::push_str(out, &SessionId(author.accessor).to_text());
        // Include the description of the author's token only if the reader has `acl:read`.
        if let Some(token) = state.acl_token(&author.accessor)
            && !token.description.is_empty()
            && reader.allows(Kind::Acl, Level::Read, b"").unwrap_or(false)
        {
            out.extend_from_slice(b",\"ModifiedByDescription\":");
            json::push_str(out, token.description.as_bytes());
        }
    }
    if author.at_ms != 0 {
        out.extend_from_slice(b",\"ModifiedAt\":");
        json::push_str(
            out,
            format_time(author.at_ms.saturating_mul(1_000_000)).as_bytes(),
        );
    }
    out.push(b'}');
}

fn reason(refused: &RefusalReason) -> String {
    match refused {
        RefusalReason::Held { session } => format!("held; session={session}"),
        RefusalReason::NotHeld => "not-held".to_owned(),
        RefusalReason::LockDelay { remaining_ms } => {
            // Round up, so that the lock-delay has expired when the client retries.
            let tenths = remaining_ms.div_ceil(100);
            format!("lock-delay; remaining={}.{}s", tenths / 10, tenths % 10)
        }
        RefusalReason::IndexMismatch { modify_index } => format!("index; modify-index={modify_index}"),
        RefusalReason::Queued { waiting } => format!("queued; waiting={waiting}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_lock_delay_is_rounded_up_to_tenths() {
        for (remaining_ms, expected) in [
            (12_400, "lock-delay; remaining=12.4s"),
            (12_301, "lock-delay; remaining=12.4s"),
            (1, "lock-delay; remaining=0.1s"),
            (0, "lock-delay; remaining=0.0s"),
        ] {
            assert_eq!(reason(&RefusalReason::LockDelay { remaining_ms }), expected);
        }
    }
}
