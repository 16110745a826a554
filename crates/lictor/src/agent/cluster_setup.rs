//! Sets up the peer transport, and bootstraps, joins or rejoins the cluster at startup.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use lictor_config::RuntimeConfig;
use lictor_node::{BootstrapStore as _, ClusterMembership, Identity, JoinSettings, Node, NodeOptions};
use lictor_peer::{ClusterId, Peers};
use lictor_proto::settings::ScrubSettings;
use lictor_proto::v1::{BootstrapRecord, NodeRow};
use lictor_store::DataDir;
use uuid::Uuid;

use super::retry_join::RetryJoinAddresses;
use super::storage_backend::Backend;
use super::{federation, peer_security, raft_kv_demo};

/// Maximum number of concurrent blocking queries.
const BLOCKING_QUERIES_MAX: usize = 250_000;

/// Consul's default for `retry_interval`.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A server whose storage and peer transport are open, but which does not run Raft yet.
pub(super) struct PendingServer {
    pub(super) node: Node,
    /// The transport for connections to other agents. It is `None` in development mode if its ports are in
    /// use; the server then runs standalone.
    peers: Option<Peers>,
    /// The configured addresses of other servers.
    pub(super) join_addresses: RetryJoinAddresses,
    raft: lictor_raft::Config,
    scrub: ScrubSettings,
    backend: Backend,
}

impl PendingServer {
    /// Starts listening for peer connections.
    pub(super) fn open(config: &RuntimeConfig, dir: &DataDir, backend: Backend) -> anyhow::Result<Self> {
        let me = dir.identity().raft_id;
        let node = Node::new(NodeOptions {
            identity: identity(config, dir),
            raft_id: me,
            limit_watches: BLOCKING_QUERIES_MAX,
            staging_dir: dir.path().join("restore"),
        })?;
        config.acl_primary().inspect(|name| node.set_acl_primary(name));
        node.members().configure_autopilot(config.autopilot.clone());
        node.members().set_failure_timeout(config.failure_timeout);
        node.members().set_reconnect_timeout(config.reconnect_timeout);
        node.set_session_ttl_min(config.limits.session_ttl_min);
        node.set_tombstone_ttl(config.limits.tombstone_ttl);
        node.quota().set_limit(super::memory_limit::state_quota(config));
        node.quota().set_value_limit(config.limits.value_quota_bytes);
        raft_kv_demo::check(config, &node, backend.members())?;
        let read_failed = || {
            format!(
                "failed to read bootstrap record {}; restore the file from a backup, or empty \
                 the data directory so that the server rejoins as a new member",
                dir.path().join("CLUSTER").display()
            )
        };
        if let Some(members) = backend.members() {
            check_cluster_can_be_found(config, dir)?;
            warn_if_alone(config, members);
        }
        let store = dir.bootstrap_file();
        let has_cluster = store
            .load()
            .with_context(read_failed)?
            .is_some_and(|record| record.is_complete);
        // With `-bootstrap`, create a single-server cluster immediately only in development mode or if no
        // join addresses are configured. Otherwise contact them first: the cluster may already exist, and
        // this server's data directory may have been wiped.
        let is_alone = config.bootstrap && (config.dev || config.retry_join.addresses.is_empty());
        if is_alone && backend.members().is_none() && !has_cluster {
            let record = BootstrapRecord {
                cluster_id: dir.identity().cluster_id.clone(),
                coordinator: me.0,
                servers: vec![node.identity().to_member(me)],
                is_complete: true,
            };
            store
                .save(Some(&record))
                .context("failed to write the bootstrap record (CLUSTER) in the data directory")?;
        }
        node.load_bootstrap_record(join_settings(config), store)
            .with_context(read_failed)?;
        let peers = match connect(config, dir, &node) {
            Ok(peers) => Some(peers),
            Err(error) if config.dev => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to start the peer transport; running as a standalone development server"
                );
                None
            }
            Err(error) => return Err(error),
        };
        let raft = lictor_raft::Config::new(me, incarnation()).with_tick_multiplier(config.raft_multiplier);
        Ok(Self {
            node,
            peers,
            join_addresses: RetryJoinAddresses::new(config),
            raft,
            scrub: config.storage.scrub,
            backend,
        })
    }

    /// Returns whether the server can start without waiting for peers, because it has stored state or has
    /// already recorded which cluster it belongs to.
    pub(super) fn can_start(&self) -> bool {
        self.backend.members().is_some() || self.node.bootstrap_record().is_some()
    }

    /// Waits until this server has bootstrapped or joined a cluster, then starts its Raft, log and apply
    /// threads.
    pub(super) async fn start(self) -> anyhow::Result<()> {
        let formed = match (self.node.bootstrap_record(), &self.peers) {
            (_, Some(_)) => {
                let listed = self
                    .backend
                    .members()
                    .and_then(ClusterMembership::decode)
                    .and_then(|members| members.address(self.node.raft_id()));
                self.node.join_cluster(self.join_addresses, listed).await?
            }
            (Some(formed), None) => formed,
            (None, None) => {
                bail!("cannot bootstrap or join a cluster because the server RPC port is not open")
            }
        };
        let cluster = Uuid::parse_str(&formed.cluster_id).context("cluster ID is not a valid UUID")?;
        self.node.set_cluster_id(cluster);
        if let Some(peers) = &self.peers {
            peers.set_cluster(ClusterId(cluster));
        }
        let scrubbing = self.node.scrub_values(self.scrub);
        let (node, raft, backend) = (self.node, self.raft, self.backend);
        tokio::task::spawn_blocking(move || backend.start(&node, raft, formed))
            .await
            .context("failed to start the Raft, log and apply threads")??;
        tokio::spawn(scrubbing);
        Ok(())
    }
}

/// Fails if a server with stored state has lost its bootstrap record, and would wait forever for the ID of its cluster.
fn check_cluster_can_be_found(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<()> {
    let path = dir.path().join("CLUSTER");
    anyhow::ensure!(
        path.exists() || config.bootstrap || !config.retry_join.addresses.is_empty(),
        "the bootstrap record {} is missing; start the server with -retry-join, or with -bootstrap-expect=1 if it is \
         the only one",
        path.display()
    );
    Ok(())
}

/// Warns if a server that used to run alone is now configured for a new cluster. That is also how a single server grows
/// into a cluster, so it is not an error.
fn warn_if_alone(config: &RuntimeConfig, members: &[u8]) {
    let is_alone = ClusterMembership::decode(members).is_some_and(|members| members.servers().count() == 1);
    if is_alone && config.bootstrap_expect > 1 {
        tracing::warn!(
            bootstrap_expect = config.bootstrap_expect,
            "the data directory holds a cluster of this server alone, so bootstrap_expect has no effect; only servers with \
             empty data directories can join it. To form a new cluster, stop this server and move its data directory aside"
        );
    }
}

/// Creates the [`Node`] of a client agent. It has no Raft state, and registers the catalog node `me` through
/// the configured servers.
pub(super) fn start_client(
    config: &RuntimeConfig,
    dir: &DataDir,
    me: NodeRow,
) -> anyhow::Result<(Node, Peers)> {
    let node = Node::new(NodeOptions {
        identity: identity(config, dir),
        raft_id: dir.identity().raft_id,
        limit_watches: BLOCKING_QUERIES_MAX,
        staging_dir: dir.path().join("restore"),
    })?;
    config.acl_primary().inspect(|name| node.set_acl_primary(name));
    let peers_config = peers_config(config, dir, &node)?;
    let peers = node.start_client_agent(me, RetryJoinAddresses::new(config), |handler| {
        Peers::new(peers_config, handler)
    });
    Ok((node, peers))
}

fn connect(config: &RuntimeConfig, dir: &DataDir, node: &Node) -> anyhow::Result<Peers> {
    let mut listeners = Vec::new();
    let addresses = [
        (config.bind_addr, Some(config.ports.server)),
        (config.join_bind_addr, config.ports.serf_lan),
    ];
    for (address, port) in addresses {
        let Some(port) = port else { continue };
        let address = std::net::SocketAddr::new(address, port);
        let bound = lictor_peer::bind(address);
        listeners.push(bound.with_context(|| {
            format!(
                "failed to listen for peer connections on {address}; choose other ports (ports.server, \
             ports.serf_lan)"
            )
        })?);
    }
    let wan_listener = federation::bind(config)?;
    let peers_config = peers_config(config, dir, node)?;
    let peers = node.connect(|handler| Peers::new(peers_config, handler));
    federation::start(config, node, wan_listener.is_some());
    if let Some(listener) = wan_listener {
        peers.serve_wan(listener);
    }
    for listener in listeners {
        peers.serve(listener);
    }
    Ok(peers)
}

/// Builds the peer transport's configuration: this agent's identity and its authentication settings.
pub(super) fn peers_config(
    config: &RuntimeConfig,
    dir: &DataDir,
    node: &Node,
) -> anyhow::Result<lictor_peer::Config> {
    let identity = node.identity();
    let server = identity.to_member(node.raft_id());
    let host = if server.address.contains(':') {
        format!("[{}]", server.address)
    } else {
        server.address.clone()
    };
    Ok(lictor_peer::Config {
        identity: lictor_peer::Identity {
            node_id: Uuid::parse_str(&identity.node_id).context("node ID is not a valid UUID")?,
            raft_id: node.raft_id(),
            name: identity.node.clone(),
            address: format!("{host}:{}", server.port),
            datacenter: identity.datacenter.clone(),
            version: server.version,
        },
        cluster: None,
        security: peer_security::load(config, dir)?,
        limits: lictor_peer::Limits {
            connections: node.connection_budget(),
            ..lictor_peer::Limits::default()
        },
    })
}

pub(super) fn identity(config: &RuntimeConfig, dir: &DataDir) -> Identity {
    let stored = || dir.identity().node_id.clone();
    let raft_kv_demo = config.raft_kv_demo.as_ref();
    let advertised = || config.advertise_addr.to_string();
    Identity {
        node: config.node_name.clone(),
        node_id: config.node_id.clone().unwrap_or_else(stored),
        datacenter: config.datacenter.clone(),
        address: raft_kv_demo.map_or_else(advertised, |raft_kv_demo| raft_kv_demo.raddr.host.clone()),
        server_port: config.ports.server,
        http_address: raft_kv_demo
            .map(|raft_kv_demo| raft_kv_demo.haddr.to_string())
            .unwrap_or_default(),
    }
}

/// Returns the settings for joining. By default, a server retries several times per second. If only
/// `retry_max` is set, Consul's default interval is used, so that the attempts cover the same time as in
/// Consul.
fn join_settings(config: &RuntimeConfig) -> JoinSettings {
    let settings = &config.retry_join;
    let max = (settings.max > 0).then_some(settings.max);
    JoinSettings {
        expect: config.bootstrap_expect,
        has_join_addresses: !settings.addresses.is_empty(),
        retry_interval: settings.interval.or(max.map(|_| RETRY_INTERVAL)),
        attempts_max: max,
    }
}

/// Returns a number that differs for each start of the process.
fn incarnation() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}
