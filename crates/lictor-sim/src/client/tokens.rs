//! The ACL token workload: creates short-lived tokens, which the leader must reap.

use lictor_proto::Command;
use lictor_proto::v1::{AclSet, AclTokenRow, acl_set};

use super::ClientContext;
use crate::request::Request;

/// Maximum lifetime of a token.
const TTL_MAX_MS: u64 = 2000;

/// Occasionally returns a request that creates a token.
pub(super) fn next_request(context: &mut ClientContext<'_>) -> Option<Request> {
    if context.random.below(8) != 0 {
        return None;
    }
    let accessor = [u64::MAX.to_be_bytes(), context.sequence.to_be_bytes()].concat();
    let row = Some(acl_set::Row::Token(AclTokenRow {
        accessor: accessor.into(),
        secret: format!("token-{}", context.sequence),
        expires_ns: (context.now_ms + context.random.below(TTL_MAX_MS)) * 1_000_000,
        ..AclTokenRow::default()
    }));
    Some(Request::Write(Box::new(Command::AclSet(Box::new(AclSet {
        row,
        is_new: true,
        token_ttl_ns: 0,
    })))))
}
