//! The internal headers of a forwarded write. The request carries the write's identity (its idempotency key), and the
//! response reports whether the attempt had an effect. API clients can neither set nor see these headers.

use std::fmt::Write as _;

use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use lictor_node::{AttemptEnd, WriteIdentity};
use lictor_proto::LogIndex;

/// Request header with the [`WriteIdentity`], as `NONCE.SINCE.SENT_AT.ATTEMPT`. The nonce is in hexadecimal.
pub(crate) const X_WRITE: HeaderName = HeaderName::from_static("x-lictor-write");
/// Response header with the [`AttemptEnd`]. Its absence means `Refused`, so that a rejection by any layer of the
/// server, such as the rate limit, is reported correctly.
const X_ATTEMPT: HeaderName = HeaderName::from_static("x-lictor-attempt");
/// Response header with the leader's applied index after a write. A client agent that writes straight to the leader
/// asks for it by sending this header with an empty value.
pub const X_APPLIED: HeaderName = HeaderName::from_static("x-lictor-applied");

/// The length of the longest [`X_WRITE`].
const IDENTITY_MAX_BYTES: usize = 85;

pub(crate) fn encode_identity(identity: &WriteIdentity) -> Option<HeaderValue> {
    let mut nonce = [0; 32];
    hex::encode_to_slice(identity.nonce, &mut nonce).ok()?;
    let nonce = std::str::from_utf8(&nonce).ok()?;
    let mut text = String::with_capacity(IDENTITY_MAX_BYTES);
    write!(
        text,
        "{nonce}.{}.{}.{}",
        identity.since.0, identity.sent_at.0, identity.attempt
    )
    .ok()?;
    let mut value = HeaderValue::try_from(text).ok()?;
    // Every value is unique. Marking it as sensitive keeps it out of HTTP/2's compression table, where it would only
    // evict useful headers.
    value.set_sensitive(true);
    Some(value)
}

/// Returns the identity of a forwarded request: `Some(None)` if it has none, and `None` if it is malformed.
pub fn decode_identity(headers: &HeaderMap) -> Option<Option<WriteIdentity>> {
    let Some(value) = headers.get(X_WRITE) else {
        return Some(None);
    };
    let (mut fields, mut nonce) = (value.to_str().ok()?.split('.'), [0; 16]);
    hex::decode_to_slice(fields.next()?, &mut nonce).ok()?;
    let identity = WriteIdentity {
        nonce,
        since: LogIndex(fields.next()?.parse().ok()?),
        sent_at: LogIndex(fields.next()?.parse().ok()?),
        attempt: fields.next()?.parse().ok()?,
    };
    fields.next().is_none().then_some(Some(identity))
}

/// Returns the response header that reports `end`. A refusal is reported by the absence of the header.
pub fn attempt_header(end: AttemptEnd) -> Option<(HeaderName, HeaderValue)> {
    let text = match end {
        AttemptEnd::Completed => "completed",
        AttemptEnd::Declined => "declined",
        AttemptEnd::Lost => "lost",
        AttemptEnd::Refused => return None,
    };
    Some((X_ATTEMPT, HeaderValue::from_static(text)))
}

/// Removes the header of [`attempt_header`] from a response, and returns its meaning.
pub(crate) fn take_attempt_end(headers: &mut HeaderMap) -> AttemptEnd {
    match headers.remove(X_ATTEMPT).as_ref().map(HeaderValue::as_bytes) {
        None => AttemptEnd::Refused,
        Some(b"completed") => AttemptEnd::Completed,
        Some(b"declined") => AttemptEnd::Declined,
        Some(_) => AttemptEnd::Lost,
    }
}

/// Removes [`X_APPLIED`] from a response, and returns its value.
pub(crate) fn take_applied(headers: &mut HeaderMap) -> Option<LogIndex> {
    headers
        .remove(X_APPLIED)?
        .to_str()
        .ok()?
        .parse()
        .ok()
        .map(LogIndex)
}
