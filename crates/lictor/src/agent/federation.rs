//! Opens the port for other datacenters, and starts federation.

use std::net::SocketAddr;

use anyhow::Context as _;
use lictor_config::RuntimeConfig;
use lictor_node::{FederationOptions, Node};
use tokio::net::TcpListener;

use super::retry_join::RetryJoinAddresses;

/// Consul's default for `ports.serf_wan`. It is also the default port of the addresses in `retry_join_wan`.
const WAN_PORT: u16 = 8302;

/// Binds `ports.serf_wan`, unless federation is disabled. If the port is not configured and is in use, logs a warning, so that
/// several agents can share a host.
pub(super) fn bind(config: &RuntimeConfig) -> anyhow::Result<Option<TcpListener>> {
    let Some(wan) = &config.wan else { return Ok(None) };
    let address = SocketAddr::new(wan.bind_addr, wan.port.unwrap_or(WAN_PORT));
    match lictor_peer::bind(address) {
        Ok(listener) => Ok(Some(listener)),
        Err(error) if wan.port.is_some() => Err(error).with_context(|| {
            format!("failed to listen for other datacenters on {address}; set ports.serf_wan to another port, or to -1")
        }),
        Err(error) => {
            tracing::warn!(
                %address,
                %error,
                "failed to bind the default WAN port, so other datacenters must use ports.server; set ports.serf_wan to \
                 another port, or to -1 to disable federation"
            );
            Ok(None)
        }
    }
}

/// Starts federation, unless it is disabled. `has_port` tells whether [`bind`] has returned a listener.
pub(super) fn start(config: &RuntimeConfig, node: &Node, has_port: bool) {
    let Some(wan) = &config.wan else { return };
    let port = if has_port {
        wan.port.unwrap_or(WAN_PORT)
    } else {
        config.ports.server
    };
    let options = FederationOptions {
        address: SocketAddr::new(wan.advertise_addr, port).to_string(),
        retry_interval: wan.retry_join.interval,
        attempts_max: Some(wan.retry_join.max).filter(|max| *max > 0),
    };
    node.federation().start(
        options,
        RetryJoinAddresses::with_port(&wan.retry_join.addresses, WAN_PORT),
    );
}
