//! The catalog record of an agent's own node.

use lictor_node::Identity;
use lictor_proto::v1::{ClientAgent, NodeRow};

use crate::agent::{Config, with_builtin_meta};

/// Builds the catalog row for an agent's node.
pub fn node_row(identity: &Identity, config: &Config) -> NodeRow {
    let (lan, wan) = (
        &identity.address,
        config.wan_address.as_ref().unwrap_or(&identity.address),
    );
    let addresses = [("lan", lan), ("wan", wan)]
        .into_iter()
        .flat_map(|(tag, address)| {
            let family = if address.contains(':') { "ipv6" } else { "ipv4" };
            [tag.to_owned(), format!("{tag}_{family}")].map(|tag| (tag, address.clone()))
        });
    NodeRow {
        id: identity.node_id.clone(),
        node: identity.node.clone(),
        address: identity.address.clone(),
        datacenter: identity.datacenter.clone(),
        tagged_addresses: addresses.collect(),
        meta: with_builtin_meta(config.node_meta.clone(), &config.version),
        client: config.is_client.then(|| ClientAgent {
            port: config.serf_lan_port.into(),
            version: config.version.clone(),
            reconnect_timeout_ms: u64::try_from(config.reconnect_timeout.as_nanos().div_ceil(1_000_000))
                .unwrap_or(u64::MAX),
        }),
        ..NodeRow::default()
    }
}
