//! The server's side of `auto_encrypt`: a CA that all servers share, which issues certificates to client agents.
//!
//! The CA's key must not be in the replicated state, which snapshots expose. Like the keyring, it is therefore kept
//! in a file on each server. The servers poll each other, and converge on one CA (see [`choose`]). A server stores
//! and uses a CA only once a quorum has held it. Should the servers still disagree after a partition, the CA of the
//! quorum wins, and the client agents of the other one request new certificates.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use bytes::Bytes;
use futures_util::future::join_all;
use lictor_peer::certs::{self, AgentCertRequest, CaParams, CertKeyPair};
use lictor_peer::{Peers, RemotePeer};
use lictor_proto::RaftId;
use lictor_proto::v1::{AgentCa, AgentCertificateReply, AgentCertificateRequest};
use lictor_state::fold_name;
use parking_lot::Mutex;
use prost::Message as _;

use crate::client_agent::server_side::AgentService;
use crate::published_state::Replica;
use crate::read::{Consistency, Reads};
use crate::transport::{Transport, rpc_kind};

/// Interval at which a server asks the others for their CA, until it has stored one, and afterwards.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(30));
/// Timeout for the request to one server.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Validity period of the CA, as in Consul.
const CA_DAYS: u32 = 3650;
/// Maximum number of names in one certificate, and the maximum length of each.
const NAMES_MAX: usize = 128;
const NAME_MAX_BYTES: usize = 253;
/// Maximum number of certificates for one node per [`ISSUE_WINDOW`]. There is no limit across nodes, which would
/// delay a mass restart.
const ISSUES_PER_NODE_MAX: u32 = 10;
/// The window is shorter if the certificates are, so that it never limits renewals.
const ISSUE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of nodes whose certificates are counted. Further nodes are not limited.
const COUNTED_NODES_MAX: usize = 16 * 1024;

/// Issues certificates to client agents.
pub(crate) struct CertificateIssuer {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    reads: Arc<Reads>,
    agents: Arc<AgentService>,
    /// The validity period of the certificates. Set only if this server issues any.
    ttl: OnceLock<Duration>,
    /// The CA that this server uses, or proposes. Only the polling task changes it.
    ca: Mutex<AgentCa>,
    recent: Mutex<RecentIssues>,
}

/// The number of certificates that each node has received in the current window.
#[derive(Default)]
struct RecentIssues {
    window_start: Duration,
    counts: HashMap<Bytes, u32>,
}

impl RecentIssues {
    /// Counts a certificate for `node`, unless it has reached its limit.
    fn try_add(&mut self, node: &str, now: Duration, window: Duration) -> bool {
        if now.saturating_sub(self.window_start) >= window {
            *self = Self {
                window_start: now,
                counts: HashMap::new(),
            };
        }
        let name = fold_name(node);
        if self.counts.len() >= COUNTED_NODES_MAX && !self.counts.contains_key(&name) {
            return true;
        }
        let count = self.counts.entry(name).or_default();
        *count = count.saturating_add(1);
        *count <= ISSUES_PER_NODE_MAX
    }
}

impl fmt::Debug for CertificateIssuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateIssuer").finish_non_exhaustive()
    }
}

/// The next step of a server towards a common CA.
#[derive(Debug, PartialEq, Eq)]
enum Choice<'a> {
    Use(&'a AgentCa),
    Propose(&'a AgentCa),
    Generate,
    Wait,
}

impl CertificateIssuer {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        reads: &Arc<Reads>,
        agents: &Arc<AgentService>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            reads: Arc::clone(reads),
            ttl: OnceLock::new(),
            agents: Arc::clone(agents),
            ca: Mutex::default(),
            recent: Mutex::default(),
        })
    }

    /// Loads the CA from `file`, if that exists, and starts the task that agrees on one with the other servers.
    pub(crate) fn start(self: &Arc<Self>, file: PathBuf, ttl: Duration) -> io::Result<()> {
        let Some(peers) = self.transport.peers().cloned() else {
            return Ok(());
        };
        let mut ca = match fs::read(&file) {
            Ok(bytes) => AgentCa::decode(&bytes[..])?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => AgentCa::default(),
            Err(error) => return Err(error),
        };
        if ca.is_agreed {
            peers
                .certificates()
                .set_agent_ca(&ca.certificate)
                .map_err(io::Error::other)?;
        }
        ca.is_enabled = true;
        *self.ca.lock() = ca;
        // Ignore the result: the agent starts the issuer once.
        let _ = self.ttl.set(ttl);
        let issuer = Arc::clone(self);
        tokio::spawn(async move {
            while !issuer.replica.raft_status.is_stopping() {
                let polled = issuer.poll(&peers, &file).await;
                if let Err(error) = &polled {
                    tracing::error!(%error, file = %file.display(), "failed to set up the CA of auto_encrypt; will retry");
                }
                let is_pending = polled.is_ok() && !issuer.ca.lock().is_agreed;
                tokio::time::sleep(if is_pending {
                    POLL_INTERVALS.0
                } else {
                    POLL_INTERVALS.1
                })
                .await;
            }
        });
        Ok(())
    }

    /// Handles [`rpc_kind::AGENT_CA`]. The response lacks the key if the other server already has this CA.
    pub(crate) fn handle_ca_request(&self, known_certificate: &[u8]) -> Bytes {
        let mut ca = self.ca.lock().clone();
        if ca.certificate.as_bytes() == known_certificate {
            ca.key.clear();
        }
        ca.encode_to_vec().into()
    }

    /// Handles [`rpc_kind::AGENT_CERTIFICATE`].
    pub(crate) async fn handle_request(
        &self,
        remote: &RemotePeer,
        request: AgentCertificateRequest,
    ) -> Bytes {
        let reply = self.issue(remote, request).await;
        let reply = reply.unwrap_or_else(|refusal| AgentCertificateReply {
            refusal,
            ..AgentCertificateReply::default()
        });
        reply.encode_to_vec().into()
    }

    async fn issue(
        &self,
        remote: &RemotePeer,
        request: AgentCertificateRequest,
    ) -> Result<AgentCertificateReply, String> {
        let (agent, ca) = (&remote.identity, self.ca.lock().clone());
        let (true, Some(&ttl), Some(authorize), Some(peers)) = (
            ca.is_agreed,
            self.ttl.get(),
            self.agents.registry.node_authorizer.get(),
            self.transport.peers(),
        ) else {
            return Err(
                "the CA of auto_encrypt is not ready; it needs a quorum of servers with allow_tls".to_owned(),
            );
        };
        if request.names.len() > NAMES_MAX || request.names.iter().any(|name| name.len() > NAME_MAX_BYTES) {
            return Err(format!(
                "a certificate can have at most {NAMES_MAX} names of {NAME_MAX_BYTES} bytes"
            ));
        }
        // The agent occupies a handshake slot while it waits, and the servers need those slots to elect a leader.
        if self.replica.leader().is_none() {
            return Err("No cluster leader".to_owned());
        }
        // Bring the ACL tokens up to date, so that a deleted one is refused.
        let read = self.reads.read(Consistency::Default).await;
        read.map_err(|error| error.to_string())?;
        authorize(&request.token, &agent.name)?;
        // Count only authorized requests, or any host could use up a node's share.
        let (now, window) = (self.replica.clock.elapsed(), ISSUE_WINDOW.min(ttl));
        if !self.recent.lock().try_add(&agent.name, now, window) {
            return Err(format!(
                "node {} has requested more than {ISSUES_PER_NODE_MAX} certificates within {window:?}; try again later",
                agent.name
            ));
        }
        let params = AgentCertRequest {
            node: &agent.name,
            datacenter: &self.replica.identity.datacenter,
            public_key: &request.public_key,
            names: &request.names,
            ttl,
        };
        let pair = CertKeyPair {
            certificate: ca.certificate,
            key: ca.key,
        };
        let certificate = certs::issue_to_agent(&pair, &params).map_err(|error| error.to_string())?;
        tracing::info!(node = agent.name, address = %remote.socket, valid_for = ?ttl, "issued a certificate to a client agent");
        let trust = peers.certificates().trust();
        Ok(AgentCertificateReply {
            refusal: String::new(),
            certificate,
            issuer: pair.certificate,
            ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            server_cas: trust
                .certificates()
                .iter()
                .map(|ca| Bytes::copy_from_slice(ca))
                .collect(),
            verify_server_hostname: peers.certificates().policy().verify_server_hostname,
        })
    }

    /// Asks all voters for their CA, and takes the next step.
    async fn poll(&self, peers: &Peers, file: &std::path::Path) -> io::Result<()> {
        let (own, membership) = (self.ca.lock().clone(), self.replica.membership());
        let fetch = async |id: RaftId| {
            if id == self.replica.me {
                return Some(own.clone());
            }
            let (known, deadline) = (own.certificate.clone().into(), Instant::now() + RPC_TIMEOUT);
            let ca = AgentCa::decode(peers.call(id, rpc_kind::AGENT_CA, known, deadline).await.ok()?).ok()?;
            let key = if ca.certificate == own.certificate {
                own.key.clone()
            } else {
                ca.key
            };
            Some(AgentCa { key, ..ca })
        };
        let voters: Vec<RaftId> = membership.members().voters().collect();
        let replies = join_all(voters.iter().copied().map(fetch)).await;
        let replies: Vec<AgentCa> = replies.into_iter().flatten().filter(|ca| ca.is_enabled).collect();
        let next = match choose(&own, &replies, voters.len() / 2 + 1) {
            Choice::Wait => return Ok(()),
            Choice::Generate => generate()?,
            Choice::Propose(ca) => ca.clone(),
            Choice::Use(ca) => AgentCa {
                is_agreed: true,
                ..ca.clone()
            },
        };
        if next.is_agreed && next != own {
            let (file, bytes) = (file.to_owned(), next.encode_to_vec());
            tokio::task::spawn_blocking(move || lictor_fs::write_atomic(&file, &bytes)).await??;
            peers
                .certificates()
                .set_agent_ca(&next.certificate)
                .map_err(io::Error::other)?;
            tracing::info!("the CA of auto_encrypt is ready");
        }
        *self.ca.lock() = next;
        Ok(())
    }
}

/// Decides the next step of a server that holds `own`, from the `replies` of the voters, which may include itself.
///
/// The CA of a quorum wins, and then one that any server already uses. Otherwise, all servers propose the smallest
/// one that they see, until a quorum holds it.
fn choose<'a>(own: &AgentCa, replies: &'a [AgentCa], quorum: usize) -> Choice<'a> {
    let cas = || replies.iter().filter(|ca| !ca.certificate.is_empty());
    let holders = |ca: &AgentCa| cas().filter(|other| other.certificate == ca.certificate).count();
    if let Some(ca) = cas().find(|ca| holders(ca) >= quorum) {
        return Choice::Use(ca);
    }
    if own.is_agreed {
        return Choice::Wait;
    }
    if let Some(ca) = cas().find(|ca| ca.is_agreed) {
        return Choice::Use(ca);
    }
    if replies.len() < quorum {
        return Choice::Wait;
    }
    cas()
        .min_by_key(|ca| &ca.certificate)
        .map_or(Choice::Generate, Choice::Propose)
}

fn generate() -> io::Result<AgentCa> {
    let params = CaParams {
        common_name: "Lictor Client Agent CA",
        days: CA_DAYS,
        permitted_domains: &[],
    };
    let CertKeyPair { certificate, key } = certs::create_ca(&params).map_err(io::Error::other)?;
    Ok(AgentCa {
        is_enabled: true,
        is_agreed: false,
        certificate,
        key,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a server's CA. A capital letter stands for one that the server uses, and a dash for none.
    fn ca(letter: char) -> AgentCa {
        AgentCa {
            is_enabled: true,
            is_agreed: letter.is_uppercase(),
            certificate: letter.to_lowercase().filter(|letter| *letter != '-').collect(),
            key: String::new(),
        }
    }

    #[test]
    fn certificates_are_limited_per_node_and_window() {
        let mut recent = RecentIssues::default();
        let mut issued = |node: &str, now| {
            (0..20)
                .filter(|_| recent.try_add(node, now, ISSUE_WINDOW))
                .count()
        };

        assert_eq!(
            ["web", "WEB", "db"].map(|node| issued(node, Duration::ZERO)),
            [10, 0, 10]
        );
        assert_eq!(issued("web", ISSUE_WINDOW), 10);
        assert!((0..2 * COUNTED_NODES_MAX).all(|node| recent.try_add(
            &node.to_string(),
            ISSUE_WINDOW,
            ISSUE_WINDOW
        )));
        assert_eq!(recent.counts.len(), COUNTED_NODES_MAX);
    }

    #[test]
    fn new_ca_needs_a_quorum_and_never_displaces_one_in_use() {
        for (letters, expected) in [
            ("-", Choice::Wait),
            ("a", Choice::Wait),
            ("--", Choice::Generate),
            ("cb-", Choice::Propose(&ca('b'))),
            ("bba", Choice::Use(&ca('b'))),
            ("aZ-", Choice::Use(&ca('Z'))),
            ("Za-", Choice::Wait),
            ("ZY", Choice::Wait),
            ("ZYY", Choice::Use(&ca('Y'))),
        ] {
            let replies: Vec<AgentCa> = letters.chars().map(ca).collect();

            assert_eq!(choose(&replies[0], &replies, 2), expected, "{letters}");
        }
    }
}
