//! Supplies the node with the addresses in `retry_join`.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lictor_config::RuntimeConfig;
use lictor_discovery::JoinResolver;
use lictor_node::JoinAddresses;

/// Default port of `retry_join` addresses if `ports.serf_lan` is disabled: Consul's LAN gossip port.
const JOIN_PORT: u16 = 8301;
/// How long the startup of a sole server waits for names and providers.
const STARTUP_WAIT: Duration = Duration::from_secs(3);

/// The entries of `retry_join` and `start_join`. Clones share their lookups.
#[derive(Clone)]
pub(super) struct RetryJoinAddresses(Arc<JoinResolver>);

impl RetryJoinAddresses {
    pub(super) fn new(config: &RuntimeConfig) -> Self {
        Self::with_port(
            &config.retry_join.addresses,
            config.ports.serf_lan.unwrap_or(JOIN_PORT),
        )
    }

    /// Resolves any list of such entries. Those without a port get `default_port`.
    pub(super) fn with_port(entries: &[String], default_port: u16) -> Self {
        Self(Arc::new(JoinResolver::new(entries, default_port)))
    }

    /// Returns the addresses that are found within [`STARTUP_WAIT`].
    pub(super) async fn resolve_for_startup(&self) -> Vec<String> {
        let found = tokio::time::timeout(STARTUP_WAIT, self.0.resolve()).await;
        found.unwrap_or_else(|_| self.0.latest())
    }
}

impl JoinAddresses for RetryJoinAddresses {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn resolve(&self) -> Pin<Box<dyn Future<Output = Vec<String>> + Send + '_>> {
        Box::pin(self.0.resolve())
    }
}

impl fmt::Debug for RetryJoinAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.latest().fmt(f)
    }
}
