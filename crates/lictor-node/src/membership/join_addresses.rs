//! The source of the configured addresses of other servers.

use std::fmt;

use futures_util::future::BoxFuture;

/// The configured addresses of other servers. The binary resolves names and queries providers; the simulator uses a
/// fixed list.
pub trait JoinAddresses: fmt::Debug + Send + Sync {
    /// Returns whether nothing is configured. A source that is not empty may still resolve to no address.
    fn is_empty(&self) -> bool;

    /// Returns the current addresses, as `host:port`. Each attempt to reach a server calls this method, so it must
    /// limit its own request rate, and only its first call may be slow.
    fn resolve(&self) -> BoxFuture<'_, Vec<String>>;
}

impl JoinAddresses for Vec<String> {
    fn is_empty(&self) -> bool {
        self.as_slice().is_empty()
    }

    fn resolve(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(std::future::ready(self.clone()))
    }
}
