//! The catalog record of an agent's own node, and the service and check that come with it.

use std::sync::Arc;

use lictor_node::Identity;
use lictor_proto::v1::{CheckRow, ClientAgent, NodeRow, ServiceRow};

use crate::agent::{Config, with_builtin_meta};
use crate::catalog_diff::SelfEntries;

/// Builds the catalog row for an agent's node.
pub fn node_row(identity: &Identity, config: &Config) -> NodeRow {
    let family = if identity.address.contains(':') {
        "ipv6"
    } else {
        "ipv4"
    };
    let addresses = ["lan", "wan"]
        .into_iter()
        .filter(|tag| !config.tagged_addresses.contains_key(*tag))
        .flat_map(|tag| [tag.to_owned(), format!("{tag}_{family}")])
        .map(|tag| (tag, identity.address.clone()))
        .chain(config.tagged_addresses.clone());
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

/// Builds the catalog entries that an agent registers for itself. Only servers register the `consul` service.
pub(crate) fn build_self_entries(identity: &Identity, config: &Config) -> SelfEntries {
    let text = |text: &str| text.to_owned();
    let entries = |entries: &[(&str, &str)]| {
        entries
            .iter()
            .map(|(key, value)| (text(key), text(value)))
            .collect()
    };
    let node = node_row(identity, config);
    let service = ServiceRow {
        node: identity.node.clone(),
        id: text("consul"),
        service: text("consul"),
        port: identity.server_port.into(),
        weight_passing: 1,
        weight_warning: 1,
        meta: entries(&[
            ("non_voter", "false"),
            ("raft_version", "3"),
            ("read_replica", "false"),
            ("serf_protocol_current", "2"),
            ("serf_protocol_max", "5"),
            ("serf_protocol_min", "1"),
            ("version", &config.version),
        ]),
        ..ServiceRow::default()
    };
    let check = CheckRow {
        node: identity.node.clone(),
        check_id: text("serfHealth"),
        name: text("Serf Health Status"),
        status: text("passing"),
        output: text("Agent alive and reachable"),
        ..CheckRow::default()
    };
    SelfEntries {
        node,
        services: if config.is_client {
            Vec::new()
        } else {
            vec![Arc::new(service)]
        },
        checks: vec![Arc::new(check)],
    }
}
