//! Supplies the node with the addresses in `retry_join`, and joins those in `retry_join_wan`.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lictor_config::RuntimeConfig;
use lictor_discovery::JoinResolver;
use lictor_node::{JoinAddresses, Node};

/// Default port of `retry_join` addresses if `ports.serf_lan` is disabled: Consul's LAN gossip port.
const JOIN_PORT: u16 = 8301;
/// Default port of `retry_join_wan` addresses if `ports.serf_wan` is disabled.
const WAN_JOIN_PORT: u16 = 8302;
/// Lower bound for `retry_interval_wan`.
const WAN_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// How long the startup of a sole server waits for names and providers.
const STARTUP_WAIT: Duration = Duration::from_secs(3);

/// The entries of `retry_join` and `start_join`. Clones share their lookups.
#[derive(Clone)]
pub(super) struct RetryJoinAddresses(Arc<JoinResolver>);

impl RetryJoinAddresses {
    pub(super) fn new(config: &RuntimeConfig) -> Self {
        let port = config.ports.serf_lan.unwrap_or(JOIN_PORT);
        Self(Arc::new(JoinResolver::new(&config.retry_join.addresses, port)))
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

/// Starts a task that joins the servers in `retry_join_wan`, until that has succeeded for one of them.
pub(super) fn spawn_wan_join(config: &RuntimeConfig, node: Node) {
    let port = config.ports.serf_wan.unwrap_or(WAN_JOIN_PORT);
    let resolver = JoinResolver::new(&config.retry_join.wan_addresses, port);
    let interval = config.retry_join.wan_interval.max(WAN_INTERVAL_MIN);
    tokio::spawn(async move {
        let mut is_done = resolver.is_empty();
        while !is_done {
            for address in resolver.resolve().await {
                match node.join_wan(&address).await {
                    Ok(()) => is_done = true,
                    Err(error) => {
                        tracing::warn!(address, %error, "failed to join a server in retry_join_wan");
                    }
                }
            }
            tokio::time::sleep(interval).await;
        }
    });
}

impl fmt::Debug for RetryJoinAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.latest().fmt(f)
    }
}
