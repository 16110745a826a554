//! The keys under which concurrent responses share their bytes.

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::{LogIndex, Term};

/// Identifies the results that a request may read. Requests with equal values get the same rows.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Visibility {
    /// ACLs are disabled.
    Unrestricted,
    /// The token could not be resolved, so nothing is readable.
    Nothing,
    Token {
        /// The accessor ID and modify index, or `None` for permissions that belong to no stored token.
        token: Option<(Bytes, u64)>,
        /// The version of the policies and roles from which the permissions were compiled.
        policies_index: u64,
        /// Changes when the state is replaced, after which the other indexes can repeat.
        replaced_at: LogIndex,
    },
}

/// Identifies a streamed body. Bodies with equal keys must encode to the same bytes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum ListKey {
    /// The clones of one complete body.
    Shared(NonZeroU64),
    Kv(Arc<KvListKey>),
}

/// Everything that determines the body of a KV list.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct KvListKey {
    pub(crate) prefix: Vec<u8>,
    /// The decoded query, without the parameters that are known to have no effect on the body.
    pub(crate) params: Vec<(Vec<u8>, Vec<u8>)>,
    /// For a list of changes, the index after which they start. Otherwise 0.
    pub(crate) since: u64,
    pub(crate) visibility: Visibility,
    pub(crate) applied: (LogIndex, Term),
    pub(crate) replaced_at: LogIndex,
}
