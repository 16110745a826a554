//! ACL filtering of sorted key lists.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lictor_acl::{Access as Level, Resource as Kind, ScanCursor};
use lictor_auth::ResolvedToken;

use super::{AuthzState, RequestAuthorizer};

/// Checks read permission for keys that are visited in ascending order.
pub(crate) struct SortedKeyFilter {
    inner: Option<Arc<AuthzState>>,
    /// The request's resolved ACL token. `None` if resolution failed, in which case no key is readable.
    resolved: Option<Arc<ResolvedToken>>,
    cursor: ScanCursor,
}

impl SortedKeyFilter {
    /// Returns `true` if the token may read the next key. Otherwise marks the response as filtered.
    pub(crate) fn can_read(&mut self, key: &[u8]) -> bool {
        let Some(inner) = &self.inner else { return true };
        let is_readable = self.resolved.as_ref().is_some_and(|resolved| {
            resolved
                .authorizer()
                .allows_next(Kind::Key, Level::Read, key, &mut self.cursor)
        });
        if !is_readable {
            inner.has_filtered.store(true, Ordering::Relaxed);
        }
        is_readable
    }
}

impl RequestAuthorizer {
    /// Returns a filter for keys in ascending order, which is cheaper than checking each key independently.
    pub(crate) fn sorted_key_filter(&self) -> SortedKeyFilter {
        SortedKeyFilter {
            inner: self.0.clone(),
            resolved: self.0.as_ref().and_then(|inner| inner.resolve().ok()),
            cursor: ScanCursor::default(),
        }
    }
}
