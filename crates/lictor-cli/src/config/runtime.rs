//! The configuration as the rest of the program sees it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use hyper::header::{HeaderMap, HeaderValue};
use ipnet::IpNet;
use lictor_proto::HostPort;
use rustls::CipherSuite;
use serde_json::Value;

use super::addr::Listen;
use super::given::Given;
use super::schema::{self, Use};
use super::watches::Watch;

/// The configuration of one agent, complete and valid.
#[derive(Debug, Clone)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each bool is an independent key in Consul's configuration"
)]
pub struct RuntimeConfig {
    /// Development mode.
    pub dev: bool,
    /// Whether this agent is a server.
    pub server: bool,
    /// Whether this server may form a cluster of its own.
    pub bootstrap: bool,
    /// How many servers form the cluster; 0 when not given, 1 with [`Self::bootstrap`].
    pub bootstrap_expect: u32,
    /// The node's name.
    pub node_name: String,
    /// The node's id, a uuid in lower case; `None`: the one kept in the data directory, or a new one.
    pub node_id: Option<String>,
    /// Free key-value pairs of the node.
    pub node_meta: BTreeMap<String, String>,
    /// The datacenter's name, in lower case.
    pub datacenter: String,
    /// The datacenter that ACLs come from; [`Self::datacenter`] unless given.
    pub primary_datacenter: String,
    /// Where everything durable lives.
    pub data_dir: DataDir,
    /// Where peers are listened for.
    pub bind_addr: IpAddr,
    /// The same for those who join at `ports.serf_lan`, and at `ports.serf_wan`.
    pub join_addrs: [IpAddr; 2],
    /// What peers and clients are told to reach this node at.
    pub advertise_addr: IpAddr,
    /// Where plain HTTP is served.
    pub http: Vec<Listen>,
    /// Where HTTPS is served.
    pub https: Vec<Listen>,
    /// All ports.
    pub ports: Ports,
    /// Permission bits of Unix sockets, `None` for what the umask gives.
    pub unix_socket_mode: Option<u32>,
    /// Owner and group of Unix sockets, where they are not those of the process.
    pub unix_socket_owner: [Option<u32>; 2],
    /// Certificate and key of HTTPS; present whenever [`Self::https`] is not empty.
    pub tls: Option<TlsFiles>,
    /// How servers prove to each other what they are, if by certificates.
    pub peer_tls: Option<PeerTls>,
    /// Headers of every HTTP answer.
    pub response_headers: HeaderMap,
    /// Paths that begin with one of these are refused.
    pub block_endpoints: Vec<String>,
    /// Networks that may write over HTTP; an empty list means all.
    pub allow_write_http_from: Vec<IpNet>,
    /// Further names that clients on loopback may call this server by; `*` stands for what is before a dot, or for all.
    pub allowed_hosts: Vec<String>,
    /// Origins whose pages may read answers; `*` stands for all.
    pub cors: Vec<HeaderValue>,
    /// Whether the web page is served.
    pub ui: bool,
    /// Where it is instead of at `/ui/`, with a slash at both ends.
    pub ui_path: Option<String>,
    /// Whether paths may have control characters in them.
    pub unprintable_paths: bool,
    /// How access is controlled; none while it is not.
    pub access: Option<Access>,
    /// Where who did what is told, if anywhere.
    pub audit: Option<Audit>,
    /// Whether who wrote a key, and when, is noted with it.
    pub notes_authors: bool,
    /// Set for a node of Raft-KV-Demo; no configuration key says so.
    pub demo: Option<Demo>,
    /// Bounds.
    pub limits: Limits,
    /// 1 to 10; stretches the consensus timeouts.
    pub raft_multiplier: u32,
    /// Health of the group of servers.
    pub autopilot: Autopilot,
    /// Servers to join.
    pub retry_join: RetryJoin,
    /// Cluster key in base64.
    pub encrypt: Option<String>,
    /// Whether cluster keys that are changed outlive a restart.
    pub keeps_cluster_keys: bool,
    /// Whether checks registered over HTTP may run scripts.
    pub enable_script_checks: bool,
    /// Whether checks from configuration files may run scripts; true with [`Self::enable_script_checks`].
    pub enable_local_script_checks: bool,
    /// Whether the output of checks is forgotten.
    pub discard_check_output: bool,
    /// SIGINT stops without leaving the cluster. Default: true for servers.
    pub skip_leave_on_interrupt: bool,
    /// SIGTERM leaves the cluster before it stops. Default: false for servers.
    pub leave_on_terminate: bool,
    /// Service definitions, as written.
    pub services: Vec<Value>,
    /// Check definitions, as written.
    pub checks: Vec<Value>,
    /// What is run when something changes.
    pub(crate) watches: Vec<Watch>,
    /// Logging.
    pub log: LogSettings,
    /// Where the process id is written.
    pub pid_file: Option<PathBuf>,
    /// Keys that were set but belong to parts that Lictor does not have.
    pub absent_keys: Vec<String>,
    /// What was asked for and is not done for another reason, each in one line for the log.
    pub warnings: Vec<String>,
    /// What all this was made from.
    pub(super) given: Given,
}

impl RuntimeConfig {
    /// The keys that are others in `new` and that no reload takes over.
    pub fn needs_restart(&self, new: &Self) -> Vec<String> {
        let keys = schema::leaves().filter(|(name, key)| {
            key.usage == Use::Acted && !key.is_reloaded && self.given.value(name) != new.given.value(name)
        });
        keys.map(|(name, _)| name).collect()
    }
}

/// Where everything durable lives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataDir {
    /// A folder that outlives the process.
    Kept(PathBuf),
    /// A new folder under the system's temporary one, removed at the end (development mode).
    Temporary,
}

/// Ports; `None` is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// Plain HTTP.
    pub http: Option<u16>,
    /// HTTPS.
    pub https: Option<u16>,
    /// What peers and clients know the servers by.
    pub server: u16,
    /// Consul's gossip port; other servers' configurations name it in `retry_join`.
    pub serf_lan: Option<u16>,
    /// Where servers of other datacenters may join this one; nothing is configured at first.
    pub serf_wan: Option<u16>,
}

/// PEM files of the HTTPS listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificate chain.
    pub cert_file: PathBuf,
    /// Private key.
    pub key_file: PathBuf,
    /// Authorities that client certificates are checked against: a file, or a folder of files.
    pub ca_file: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub verify_incoming: bool,
    /// Whether TLS 1.2 is refused.
    pub needs_tls13: bool,
    /// What may be agreed on.
    pub cipher_suites: Vec<CipherSuite>,
}

/// PEM files of the connections between servers, all of which show a certificate and check the other's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTls {
    /// Authorities that the servers' certificates come from: a file, or a folder of files.
    pub ca_file: PathBuf,
    /// This server's certificate chain.
    pub cert_file: PathBuf,
    /// Its private key.
    pub key_file: PathBuf,
    /// What servers' certificates are named below: each must have the name `server.<datacenter>.<domain>`.
    pub domain: String,
}

/// How access is controlled (Consul: `acl`).
#[derive(Clone, Default)]
pub struct Access {
    /// Whether what no rule speaks of is allowed.
    pub allows_by_default: bool,
    /// Whether lists of keys take the right to `list`.
    pub guards_lists: bool,
    /// The secret of a token that may do everything and is made at the start; empty for none.
    pub initial_management: String,
    /// The secrets of this agent's own tokens, by what they are for.
    pub tokens: BTreeMap<&'static str, String>,
    /// Whether those that are set while it runs are kept.
    pub keeps_tokens: bool,
    /// How long a client agent goes by what a server said of a token.
    pub known_for: Duration,
    /// What tokens may do at a client agent that no server answers.
    pub when_down: DownPolicy,
}

/// What holds while no server tells what a token may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DownPolicy {
    /// Everything is allowed.
    Allow,
    /// Nothing is.
    Deny,
    /// What was known last.
    #[default]
    ExtendCache,
    /// The same, at once.
    AsyncCache,
}

impl fmt::Debug for Access {
    /// Without secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AclConfig")
            .field("default_allow", &self.allows_by_default)
            .finish_non_exhaustive()
    }
}

/// The audit log (Consul: `audit`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    /// The file; none for standard output.
    pub file: Option<FileSettings>,
    /// Whether requests are refused that cannot be told of.
    pub is_enforced: bool,
    /// Whether it tells of reads, too.
    pub has_reads: bool,
}

/// A file of lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSettings {
    /// Where it is.
    pub path: PathBuf,
    /// Permission bits of new files.
    pub mode: u32,
    /// A file that would grow beyond it is put aside.
    pub rotate_bytes: Option<u64>,
    /// So is one that is older.
    pub rotate_after: Option<Duration>,
    /// Files put aside that are kept; none for all.
    pub files_max: Option<usize>,
}

/// How often this server may be asked (Consul: `limits.request_limits`).
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RequestLimits {
    /// What happens above the rates.
    pub mode: RequestMode,
    /// Reads a second; `None` for no limit.
    pub read_rate: Option<f64>,
    /// Writes a second; `None` for no limit.
    pub write_rate: Option<f64>,
}

/// What happens to requests above the rates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestMode {
    /// Nothing; they are not counted either.
    Disabled,
    /// They are served, and the log tells of them.
    Permissive,
    /// They are refused, and the log tells of them.
    Enforcing,
}

/// Bounds that an operator may move.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Limits {
    /// HTTP connections of one client address; 0 for no limit.
    pub http_max_conns_per_client: usize,
    /// Requests a second, of all clients together.
    pub request_limits: RequestLimits,
    /// How long a TLS handshake may take.
    pub https_handshake_timeout: Duration,
    /// Bytes of one value.
    pub kv_max_value_size: usize,
    /// Operations of a transaction.
    pub txn_max_ops: usize,
    /// Bytes of a transaction's body.
    pub txn_max_req_len: usize,
    /// How long requests may take to finish when the server stops.
    pub leave_drain_time: Duration,
    /// Bytes of a request's head; `None` for the server's default.
    pub max_header_bytes: Option<usize>,
    /// Shortest session TTL.
    pub session_ttl_min: Duration,
    /// How long a blocking query waits that does not say.
    pub default_query_time: Duration,
    /// How long a blocking query waits at most.
    pub max_query_time: Duration,
    /// Bytes of a check's output that are kept.
    pub check_output_max_size: usize,
    /// How long the catalog may lack a new output.
    pub check_update_interval: Duration,
}

/// Health of the group of servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Autopilot {
    /// Whether failed servers are removed when a new one joins.
    pub cleanup_dead_servers: bool,
    /// Longest silence of a healthy server.
    pub last_contact_threshold: Duration,
    /// Most entries that a healthy server lags.
    pub max_trailing_logs: u64,
    /// Fewest servers that are left by removals.
    pub min_quorum: u32,
    /// How long a new server must be healthy before it votes.
    pub server_stabilization_time: Duration,
}

/// How a node of Raft-KV-Demo finds other nodes, and they it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Demo {
    /// Where other nodes reach this one.
    pub raddr: HostPort,
    /// Where clients reach it.
    pub haddr: HostPort,
    /// Where clients reach a member of the cluster to join.
    pub join: Option<HostPort>,
    /// How long to try.
    pub join_timeout: Duration,
}

/// Servers to join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryJoin {
    /// `ADDRESS` or `ADDRESS:PORT`.
    pub addresses: Vec<String>,
    /// Pause between two attempts, if one was asked for.
    pub interval: Option<Duration>,
    /// Most attempts without an answer of anybody; 0 is no end.
    pub max: u32,
}

/// Logging.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSettings {
    /// The lowest level that is written.
    pub level: tracing::level_filters::LevelFilter,
    /// One JSON object a line.
    pub json: bool,
    /// A file to append to, besides standard error.
    pub file: Option<FileSettings>,
    /// Operations that take so long are told of; zero stands for none.
    pub slow_after: Duration,
}
