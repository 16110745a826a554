//! Thousands of client agents in the benchmark's own process. Each is a real agent's connection to the servers, with its
//! heartbeats and failover, but has no HTTP server, health checks or anti-entropy.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use lictor_node::{Identity, Node, NodeOptions};
use lictor_peer::{Config, Limits, Peers, Security};
use lictor_proto::v1::{CheckRow, ClientAgent, NodeRow, Register};
use lictor_proto::{Command, RaftId};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::http_client::{Connection, request};
use crate::scenario_runner::CLIENTS;
use crate::server_process::Server;

/// Running agents, each with one session that depends on its node's health. Dropping them stops their heartbeats.
pub(crate) struct LightAgents {
    _runtime: Runtime,
}

impl LightAgents {
    /// Starts `count` agents, whose names begin with `light-`.
    pub(crate) fn start(servers: &[Server], count: usize) -> Result<Self> {
        let runtime = Runtime::new()?;
        let address = |server: &Server| format!("127.0.0.1:{}", server.ports().serf_lan);
        let (addresses, http): (Vec<_>, _) = (servers.iter().map(address).collect(), servers[0].http());
        let start_share = |first| start_each((first..count).step_by(CLIENTS), addresses.clone(), http);
        let results = runtime.block_on(async {
            (0..CLIENTS)
                .map(start_share)
                .collect::<JoinSet<_>>()
                .join_all()
                .await
        });
        results.into_iter().collect::<Result<()>>()?;
        Ok(Self { _runtime: runtime })
    }
}

async fn start_each(
    numbers: impl Iterator<Item = usize>,
    addresses: Vec<String>,
    http: SocketAddr,
) -> Result<()> {
    let mut connection = Connection::open(http).await?;
    for number in numbers {
        let name = format!("light-{number}");
        start_agent(&name, RaftId(number as u64 + 1), addresses.clone())
            .await
            .with_context(|| format!("failed to start agent {number}"))?;
        let create = request(
            "PUT",
            "/v1/session/create",
            format!(r#"{{"Node":"{name}"}}"#).as_bytes(),
        );
        let response = connection.round_trip(&create).await?;
        ensure!(
            response.status == 200,
            "failed to create a session: {}",
            response.excerpt()
        );
    }
    Ok(())
}

/// Starts an agent, which runs until its runtime stops, and registers its node.
async fn start_agent(name: &str, raft_id: RaftId, addresses: Vec<String>) -> Result<()> {
    let node_id = Uuid::new_v4();
    let row = NodeRow {
        node: name.to_owned(),
        id: node_id.to_string(),
        address: "127.0.0.1".to_owned(),
        datacenter: "dc1".to_owned(),
        client: Some(ClientAgent::default()),
        ..NodeRow::default()
    };
    let node = Node::new(NodeOptions {
        identity: Identity {
            node: row.node.clone(),
            node_id: row.id.clone(),
            datacenter: row.datacenter.clone(),
            address: row.address.clone(),
            server_port: 0,
            http_address: String::new(),
        },
        raft_id,
        limit_watches: 0,
        staging_dir: std::path::PathBuf::new(),
    })?;
    let config = Config {
        identity: lictor_peer::Identity {
            node_id,
            raft_id,
            name: row.node.clone(),
            address: "127.0.0.1:1".to_owned(),
            datacenter: row.datacenter.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        },
        cluster: None,
        security: Security::plaintext(),
        limits: Limits::default(),
    };
    node.start_client_agent(row.clone(), addresses, |handler| Peers::new(config, handler));
    let health = CheckRow {
        node: row.node.clone(),
        check_id: "serfHealth".to_owned(),
        status: "passing".to_owned(),
        ..CheckRow::default()
    };
    let registration = Register {
        node: Some(row),
        checks: vec![health],
        ..Register::default()
    };
    node.propose(Command::Register(Box::new(registration))).await?;
    Ok(())
}
