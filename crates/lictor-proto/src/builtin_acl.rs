//! The ACL policies and tokens that every cluster with ACLs has. Their IDs are the same as in Consul.

use bytes::Bytes;

use crate::v1::{AclSet, AclTokenRow, acl_set};

/// ID of the built-in `global-management` policy.
pub const MANAGEMENT_POLICY_ID: [u8; 16] = 1u128.to_be_bytes();
/// ID of the built-in `builtin/global-read-only` policy.
pub const READ_ONLY_POLICY_ID: [u8; 16] = 2u128.to_be_bytes();
/// Accessor ID of the anonymous token, which applies to requests without a token.
pub const ANONYMOUS_ACCESSOR_ID: [u8; 16] = 2u128.to_be_bytes();
/// Secret ID of the anonymous token.
pub const ANONYMOUS_SECRET: &str = "anonymous";

impl AclTokenRow {
    /// Builds a token that has the `global-management` policy. `created_ns` is Unix time.
    pub fn management(accessor: Bytes, secret: String, description: &str, created_ns: u64) -> Self {
        Self {
            accessor,
            secret,
            description: description.to_owned(),
            policies: vec![Bytes::from_static(&MANAGEMENT_POLICY_ID)],
            created_ns,
            ..Self::default()
        }
    }

    /// Returns whether the token has expired at `now_ns`, which is Unix time.
    pub fn is_expired_at(&self, now_ns: u64) -> bool {
        self.expires_ns != 0 && self.expires_ns <= now_ns
    }
}

impl AclSet {
    /// Returns whether the command writes a policy, a role or a global token. Only the primary datacenter may write those.
    pub fn is_global(&self) -> bool {
        match &self.row {
            Some(acl_set::Row::Token(token)) => !token.local,
            Some(acl_set::Row::Policy(_) | acl_set::Row::Role(_)) => true,
            Some(acl_set::Row::AuthMethod(_) | acl_set::Row::BindingRule(_)) | None => false,
        }
    }

    /// If the token was requested with a TTL, sets its creation time to `now_ns` (Unix time) and its expiry time to one TTL
    /// later.
    pub fn start_token_ttl(&mut self, now_ns: u64) {
        let ttl_ns = std::mem::take(&mut self.token_ttl_ns);
        if let Some(acl_set::Row::Token(token)) = &mut self.row
            && ttl_ns != 0
        {
            (token.created_ns, token.expires_ns) = (now_ns, now_ns.saturating_add(ttl_ns));
        }
    }
}
