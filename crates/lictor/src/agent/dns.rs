//! Binds the DNS sockets and starts the DNS server.

use std::sync::Arc;

use anyhow::Context as _;
use lictor_agent::Agent;
use lictor_config::DnsConfig;
use lictor_dns::{Acl, Handler, Listener, Server};
use lictor_node::Node;

use super::startup::StartContext;

/// Binds all DNS addresses. If `ports.dns` is not set, an address that cannot be bound is skipped with a warning,
/// so that several agents can share a host without choosing a DNS port for each.
///
/// # Errors
///
/// Returns a one-line error if `ports.dns` is set and an address cannot be bound.
pub(super) async fn bind(config: &DnsConfig) -> anyhow::Result<Vec<Listener>> {
    let mut listeners = Vec::new();
    for address in &config.addresses {
        match Listener::bind(*address).await {
            Ok(listener) => listeners.push(listener),
            Err(error) if config.is_port_configured => {
                return Err(error).with_context(|| {
                    format!("failed to listen for DNS on {address}; set ports.dns to another port, or to -1 to disable DNS")
                });
            }
            Err(error) => tracing::warn!(
                %address,
                %error,
                "failed to bind the default DNS port, so DNS is not served at this address; set ports.dns to \
                 another port, or to -1 to disable DNS"
            ),
        }
    }
    Ok(listeners)
}

/// Starts the DNS server. Even without listeners, a server needs it for the DNS lookups of its client agents.
pub(super) fn start(
    context: &StartContext,
    listeners: Vec<Listener>,
    node: &Node,
    agent: &Agent,
) -> anyhow::Result<Server> {
    let config = &context.config.dns;
    let acl = Acl {
        tokens: Arc::clone(agent.tokens()),
        settings: context.config.acl.clone(),
    };
    let handler = Handler::new(
        node.clone(),
        Some(acl),
        &config.domain,
        config.alt_domain.as_deref(),
        config.settings.clone(),
    )?;
    for listener in &listeners {
        tracing::info!(address = %listener.address(), domain = config.domain, "serving DNS");
    }
    Server::start(listeners, handler).context("failed to start the DNS server")
}
