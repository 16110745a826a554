//! Sets up the peer transport, and bootstraps, joins or rejoins the cluster at startup.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lictor_cli::config::{RetryJoin, RuntimeConfig, read_pem};
use lictor_node::{Autopilot, Forming, Identity, JoinPace, Node, Options};
use lictor_peer::{ClusterId, Peers, Security};
use lictor_proto::go;
use lictor_proto::v1::NodeRow;
use lictor_store::DataDir;
use tokio::net::TcpListener;
use uuid::Uuid;

use super::demo;
use super::place::Place;

/// Maximum number of concurrent blocking queries.
const WATCHES_MAX: usize = 250_000;

/// Default port of `retry_join` addresses: Consul's LAN gossip port.
const JOIN_PORT: u16 = 8301;
/// Consul's default for `retry_interval`.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A server whose storage and peer transport are open, but whose Raft pipeline has not started yet.
pub(super) struct Member {
    pub(super) node: Node,
    forming: Arc<Forming>,
    /// `None` in development mode if the ports are in use. The server then runs standalone.
    peers: Option<Peers>,
    /// The configured addresses of other servers.
    contacts: Vec<String>,
    pace: JoinPace,
    raft: lictor_raft::Config,
    place: Place,
}

impl Member {
    /// Opens the storage backend and starts listening for peer connections.
    pub(super) async fn open(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<Self> {
        let me = dir.identity().raft_id;
        let place = Place::open(config, dir)?;
        let node = Node::new(Options {
            identity: identity(config, dir),
            raft_id: me,
            limit_watches: WATCHES_MAX,
            staging: dir.path().join("restore"),
        })?;
        node.configure_autopilot(autopilot(config));
        node.set_session_ttl_min(config.limits.session_ttl_min);
        demo::check(config, &node, place.members())?;
        let forming = Forming::new(node.identity().server(me), config.bootstrap_expect, dir.vow())
            .with_context(|| {
                format!(
                    "failed to read bootstrap record {}; restore the file from a backup, or empty \
                     the data directory so that the server rejoins as a new member",
                    dir.path().join("CLUSTER").display()
                )
            })?;
        let forming = Arc::new(forming);
        // If join addresses are configured, contact them before bootstrapping alone: the cluster may already
        // exist, and this server's data directory may have been wiped.
        let is_alone = config.bootstrap && (config.dev || contacts(config).is_empty());
        if is_alone && place.members().is_none() && forming.formed().is_none() {
            forming
                .note_alone(&dir.identity().cluster_id)
                .context("failed to write the bootstrap record (CLUSTER) in the data directory")?;
        }
        let peers = match connect(config, dir, &node, &forming).await {
            Ok(peers) => Some(peers),
            Err(error) if config.dev => {
                tracing::warn!("other servers cannot reach this one: {error:#}");
                None
            }
            Err(error) => return Err(error),
        };
        let raft = lictor_raft::Config::new(me, incarnation()).stretched(config.raft_multiplier);
        Ok(Self {
            node,
            forming,
            peers,
            contacts: contacts(config),
            pace: pace(&config.retry_join),
            raft,
            place,
        })
    }

    /// Returns whether the server can start without waiting for peers, because it has stored state or its
    /// cluster is already determined.
    pub(super) fn can_begin(&self) -> bool {
        self.place.members().is_some() || self.forming.formed().is_some()
    }

    /// Waits until this server has bootstrapped or joined a cluster, then starts its Raft pipeline.
    pub(super) async fn begin(self) -> anyhow::Result<()> {
        let formed = match (self.forming.formed(), &self.peers) {
            (Some(formed), _) => formed,
            (None, Some(peers)) => self.forming.form(peers, &self.contacts, self.pace).await?,
            (None, None) => {
                bail!("cannot bootstrap or join a cluster because the server RPC port is not open")
            }
        };
        if let Some(peers) = &self.peers {
            let cluster = Uuid::parse_str(formed.cluster_id()).context("cluster ID is not a valid UUID")?;
            peers.set_cluster(ClusterId(cluster));
            let (node, forming, contacts) = (self.node.clone(), self.forming, self.contacts);
            tokio::spawn(async move { node.keep_in_touch(&forming, &contacts).await });
        }
        let (node, raft, place) = (self.node, self.raft, self.place);
        tokio::task::spawn_blocking(move || place.start(&node, raft, formed))
            .await
            .context("failed to start the Raft pipeline")?
    }
}

/// Creates the node of a client agent, which has no Raft state and registers `me` through the configured
/// servers.
pub(super) fn client(config: &RuntimeConfig, dir: &DataDir, me: NodeRow) -> anyhow::Result<(Node, Peers)> {
    let node = Node::new(Options {
        identity: identity(config, dir),
        raft_id: dir.identity().raft_id,
        limit_watches: WATCHES_MAX,
        staging: dir.path().join("restore"),
    })?;
    let peers_config = peers_config(config, dir, &node)?;
    let peers = node.attach(me, contacts(config), |handler| Peers::new(peers_config, handler));
    Ok((node, peers))
}

async fn connect(
    config: &RuntimeConfig,
    dir: &DataDir,
    node: &Node,
    forming: &Arc<Forming>,
) -> anyhow::Result<Peers> {
    let mut listeners = Vec::new();
    let [lan, wan] = config.join_addrs;
    let places = [
        (config.bind_addr, Some(config.ports.server)),
        (lan, config.ports.serf_lan),
        (wan, config.ports.serf_wan),
    ];
    for (address, port) in places {
        let Some(port) = port else { continue };
        let address = std::net::SocketAddr::new(address, port);
        let bound = TcpListener::bind(address).await;
        listeners.push(bound.with_context(|| {
            format!(
                "failed to listen for peer connections on {address}; choose other ports (ports.server, \
             ports.serf_lan, ports.serf_wan)"
            )
        })?);
    }
    let peers_config = peers_config(config, dir, node)?;
    let peers = node.connect(Arc::clone(forming), |handler| Peers::new(peers_config, handler));
    for listener in listeners {
        peers.serve(listener);
    }
    Ok(peers)
}

/// Builds the peer transport's configuration: this agent's identity and its authentication settings.
fn peers_config(config: &RuntimeConfig, dir: &DataDir, node: &Node) -> anyhow::Result<lictor_peer::Config> {
    let identity = node.identity();
    let server = identity.server(node.raft_id());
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
        security: security(config, dir)?,
        limits: lictor_peer::Limits::default(),
    })
}

/// Returns how peer connections are authenticated and encrypted.
///
/// The `encrypt` key decides whether a keyring is used and provides its first key. After that, the keyring
/// persisted in the data directory takes precedence.
fn security(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<Security> {
    if let Some(certificates) = certificates(config)? {
        if config.encrypt.is_some() {
            tracing::info!("ignoring the encryption key (encrypt) because peer connections use mutual TLS");
        }
        return Ok(certificates);
    }
    let Some(key) = &config.encrypt else {
        return Ok(Security::open());
    };
    let first = go::decode_base64(key, |text| BASE64_STANDARD.decode(text))
        .context("encrypt: the encryption key is not valid base64")?;
    if !config.keeps_cluster_keys {
        return Security::keyring(&[first], |_| Ok(())).context("encrypt: invalid encryption key");
    }
    let file = dir.keyring();
    let kept = file.load().with_context(|| {
        format!(
            "failed to read keyring file {}; remove it to start over with the configured encryption \
             key (encrypt)",
            dir.path().join("KEYRING").display()
        )
    })?;
    if kept.as_ref().is_some_and(|keys| !keys.contains(&first)) {
        tracing::warn!(
            "ignoring the configured encryption key (encrypt) because the keyring in the data \
             directory does not contain it and takes precedence"
        );
    }
    let keys = kept.unwrap_or_else(|| vec![first]);
    Security::keyring(&keys, move |keys| file.save(keys))
        .context("encrypt: invalid encryption key in the configuration or the keyring file")
}

/// Loads the certificates for peer connections, if mutual TLS is enabled.
///
/// # Errors
///
/// Returns a one-line error that names the unreadable or invalid file.
pub(super) fn certificates(config: &RuntimeConfig) -> anyhow::Result<Option<Security>> {
    let Some(tls) = &config.peer_tls else {
        return Ok(None);
    };
    let read = |key: &str, file: &Path| {
        read_pem(file).with_context(|| format!("{key}: failed to read {}", file.display()))
    };
    let authorities = read("ca_file", &tls.ca_file)?;
    let certificate = read("cert_file", &tls.cert_file)?;
    let key = read("key_file", &tls.key_file)?;
    let of_role = if config.server {
        Security::certificates
    } else {
        Security::agent_certificates
    };
    let security = of_role(&authorities, &certificate, &key, &config.datacenter, &tls.domain);
    let security = security.with_context(|| {
        format!(
            "invalid TLS configuration for peer connections (CA {}, certificate {}, key {})",
            tls.ca_file.display(),
            tls.cert_file.display(),
            tls.key_file.display()
        )
    })?;
    Ok(Some(security))
}

pub(super) fn identity(config: &RuntimeConfig, dir: &DataDir) -> Identity {
    let kept = || dir.identity().node_id.clone();
    let demo = config.demo.as_ref();
    let advertised = || config.advertise_addr.to_string();
    Identity {
        node: config.node_name.clone(),
        node_id: config.node_id.clone().unwrap_or_else(kept),
        datacenter: config.datacenter.clone(),
        address: demo.map_or_else(advertised, |demo| demo.raddr.host.clone()),
        server_port: config.ports.server,
        http_address: demo.map(|demo| demo.haddr.to_string()).unwrap_or_default(),
    }
}

fn autopilot(config: &RuntimeConfig) -> Autopilot {
    let wanted = &config.autopilot;
    Autopilot {
        cleanup_dead_servers: wanted.cleanup_dead_servers,
        last_contact_threshold: wanted.last_contact_threshold,
        max_trailing_logs: wanted.max_trailing_logs,
        min_quorum: wanted.min_quorum,
        server_stabilization_time: wanted.server_stabilization_time,
    }
}

pub(super) fn contacts(config: &RuntimeConfig) -> Vec<String> {
    let port = config.ports.serf_lan.unwrap_or(JOIN_PORT);
    let addresses = config.retry_join.addresses.iter();
    addresses.map(|address| with_port(address, port)).collect()
}

/// Returns the retry policy for joining. By default, a server retries several times per second. If only
/// `retry_max` is set, Consul's default interval is used, so that the attempts cover the same time as in
/// Consul.
fn pace(wanted: &RetryJoin) -> JoinPace {
    let max = (wanted.max > 0).then_some(wanted.max);
    JoinPace {
        pause: wanted.interval.or(max.map(|_| RETRY_INTERVAL)),
        attempts_max: max,
    }
}

/// Appends `port` to `address` unless the address already has a port.
fn with_port(address: &str, port: u16) -> String {
    let has_port = match address.strip_prefix('[') {
        Some(rest) => rest.contains("]:"),
        None => address.matches(':').count() == 1,
    };
    if has_port {
        address.to_owned()
    } else if address.contains(':') && !address.starts_with('[') {
        format!("[{address}]:{port}")
    } else {
        format!("{address}:{port}")
    }
}

/// Returns a number that differs for each start of the process.
fn incarnation() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_port_gets_one() {
        assert_eq!(with_port("10.0.0.1", 8301), "10.0.0.1:8301");
        assert_eq!(with_port("10.0.0.1:99", 8301), "10.0.0.1:99");
        assert_eq!(with_port("::1", 8301), "[::1]:8301");
        assert_eq!(with_port("[::1]", 8301), "[::1]:8301");
        assert_eq!(with_port("[::1]:99", 8301), "[::1]:99");
        assert_eq!(with_port("server.example", 8301), "server.example:8301");
    }
}
