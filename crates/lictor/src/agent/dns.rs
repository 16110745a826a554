//! Binds the DNS sockets and starts the DNS server.

use std::sync::Arc;

use anyhow::Context as _;
use lictor_agent::Agent;
use lictor_config::DnsConfig;
use lictor_dns::{Acl, Handler, Listener, Server, Settings, Soa};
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
        settings: super::run::http_options(&context.config, &context.monitors).acl,
    };
    let handler = Handler::new(
        node.clone(),
        Some(acl),
        &config.domain,
        config.alt_domain.as_deref(),
        settings(config),
    )?;
    for listener in &listeners {
        tracing::info!(address = %listener.address(), domain = config.domain, "serving DNS");
    }
    Server::start(listeners, handler).context("failed to start the DNS server")
}

/// Returns the settings that a reload can change.
pub(super) fn settings(config: &DnsConfig) -> Settings {
    let [refresh, retry, expire, min_ttl] = config.soa;
    Settings {
        allow_stale: config.allow_stale,
        max_stale: config.max_stale,
        use_cache: config.use_cache,
        cache_max_age: config.cache_max_age,
        only_passing: config.only_passing,
        translate_wan_addrs: config.translate_wan_addrs,
        node_ttl: config.node_ttl,
        service_ttl: config.service_ttl.clone(),
        udp_answer_limit: config.udp_answer_limit,
        a_record_limit: config.a_record_limit,
        enable_truncate: config.enable_truncate,
        disable_compression: config.disable_compression,
        enable_additional_node_meta_txt: config.enable_additional_node_meta_txt,
        soa: Soa {
            refresh,
            retry,
            expire,
            min_ttl,
        },
        recursors: config.recursors.clone(),
        shuffle_recursors: config.shuffle_recursors,
        recursor_timeout: config.recursor_timeout,
    }
}
