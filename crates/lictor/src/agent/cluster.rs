//! This server among others: its transport, and how it comes to have a state.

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

/// Blocking queries that may wait at a time.
const WATCHES_MAX: usize = 250_000;

/// Where Consul's servers are joined.
const JOIN_PORT: u16 = 8301;
/// Consul's pause between two attempts to join (`retry_interval`).
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A node on its way into a cluster.
pub(super) struct Member {
    pub(super) node: Node,
    forming: Arc<Forming>,
    /// None in development mode when the ports are taken: then this server stays alone.
    peers: Option<Peers>,
    /// Addresses of other servers, from the configuration.
    contacts: Vec<String>,
    pace: JoinPace,
    raft: lictor_raft::Config,
    place: Place,
}

impl Member {
    /// Opens what there is, and listens for other servers.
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
        // One that knows of others asks them first: its cluster may be there already, and its own directory have been emptied.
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

    /// Whether nothing is to be waited for before the server can begin: it has a state, or founds a cluster alone.
    pub(super) fn can_begin(&self) -> bool {
        self.place.members().is_some() || self.forming.formed().is_some()
    }

    /// Waits until this server belongs to a cluster, and starts its pipeline.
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

/// Makes a client agent of a node: it registers `me` through the servers of the configuration, and has no state of its
/// own.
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

/// How this agent shows itself to servers, and what it asks of them.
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

/// How connections are protected. Cluster keys that were changed while an agent ran are those of its data directory; the
/// configuration has the first one alone, and decides whether there are keys at all.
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

/// The certificates between servers, if these go by them.
///
/// # Errors
/// One line that names the file.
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

/// A server looks for others several times a second, unless it is told otherwise. How many attempts that are is counted
/// at Consul's pace.
fn pace(wanted: &RetryJoin) -> JoinPace {
    let max = (wanted.max > 0).then_some(wanted.max);
    JoinPace {
        pause: wanted.interval.or(max.map(|_| RETRY_INTERVAL)),
        attempts_max: max,
    }
}

/// An address with a port: the given one, unless it names one itself.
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

/// Differs at each start.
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
