//! [`RuntimeConfig`] and its parts: the validated agent configuration, with defaults applied.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use http::header::{HeaderMap, HeaderValue};
use ipnet::IpNet;
use lictor_peer::{KeyPolicy, TlsPolicy};
use lictor_proto::HostPort;
use lictor_proto::settings::{AclSettings, AutopilotConfig, RequestLimits, ScrubSettings, TelemetrySettings};
use rustls::CipherSuite;
use serde_json::Value;

use crate::addr::ListenAddr;
use crate::dns::DnsConfig;
use crate::merged_config::MergedConfig;
use crate::schema::{self, Support};
use crate::watches::WatchConfig;

/// The complete, validated configuration of an agent.
#[derive(Debug, Clone)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each bool is an independent key in Consul's configuration"
)]
pub struct RuntimeConfig {
    /// Whether the agent runs in development mode (`-dev`).
    pub dev: bool,
    /// Whether this agent is a server.
    pub server: bool,
    /// Whether this server may bootstrap a single-server cluster.
    pub bootstrap: bool,
    /// Number of servers required to bootstrap the cluster: 0 if unset, and 1 if [`Self::bootstrap`] is set.
    pub bootstrap_expect: u32,
    /// The node's name.
    pub node_name: String,
    /// The node ID, as a lower-case UUID. If `None`, the ID stored in the data directory is used, or a new
    /// one is generated.
    pub node_id: Option<String>,
    /// Arbitrary key-value metadata of the node.
    pub node_meta: BTreeMap<String, String>,
    /// The datacenter's name, in lower case.
    pub datacenter: String,
    /// The authoritative datacenter for ACLs. Defaults to [`Self::datacenter`].
    pub primary_datacenter: String,
    /// The directory for all persistent data.
    pub data_dir: DataDir,
    /// The IP address that the server RPC port binds to.
    pub bind_addr: IpAddr,
    /// The IP address that `ports.serf_lan` binds to.
    pub join_bind_addr: IpAddr,
    /// The IP address advertised to other agents and to clients.
    pub advertise_addr: IpAddr,
    /// The tagged addresses of this node, including `lan` and `wan`.
    pub tagged_addresses: BTreeMap<String, String>,
    /// Listen addresses for plain HTTP.
    pub http: Vec<ListenAddr>,
    /// Listen addresses for HTTPS.
    pub https: Vec<ListenAddr>,
    /// Settings of the DNS interface.
    pub dns: DnsConfig,
    /// The port numbers.
    pub ports: Ports,
    /// File mode of Unix sockets. If `None`, the umask applies.
    pub unix_socket_mode: Option<u32>,
    /// The UID and GID that own the agent's Unix sockets. `None` stands for the process's own UID or GID.
    pub unix_socket_owner: [Option<u32>; 2],
    /// TLS settings of the HTTPS listener. Always present if [`Self::https`] is not empty.
    pub tls: Option<TlsFiles>,
    /// Security settings of connections between agents.
    pub peer_tls: PeerTls,
    /// Headers added to every HTTP response.
    pub response_headers: HeaderMap,
    /// Path prefixes of the endpoints that are blocked.
    pub block_endpoints: Vec<String>,
    /// Networks that may send HTTP write requests. An empty list allows all.
    pub allow_write_http_from: Vec<IpNet>,
    /// Additional `Host` header values accepted from loopback clients. `*.` matches subdomains, and `*`
    /// matches any host.
    pub allowed_hosts: Vec<String>,
    /// Origins that may make cross-origin (CORS) requests. `*` allows all.
    pub cors: Vec<HeaderValue>,
    /// Whether the web UI is served.
    pub ui: bool,
    /// URL path of the web UI, with leading and trailing slashes. If `None`, the path is `/ui/`.
    pub ui_path: Option<String>,
    /// Whether request paths may contain non-printable characters.
    pub allow_unprintable_paths: bool,
    /// ACL settings, or `None` if ACLs are disabled.
    pub acl: Option<AclSettings>,
    /// The agent's own ACL tokens (`acl.tokens`).
    pub tokens: AgentTokens,
    /// Audit log settings, or `None` if audit logging is disabled.
    pub audit: Option<AuditConfig>,
    /// Whether each key records the author and time of its last write (`audit.modified_by`).
    pub record_modified_by: bool,
    /// Settings for running as a node of Raft-KV-Demo, a separate KV server whose flags and HTTP API Lictor
    /// emulates. Set only by the `raft-kv-demo` command, not by a configuration key.
    pub raft_kv_demo: Option<RaftKvDemoConfig>,
    /// Size, rate and time limits.
    pub limits: Limits,
    /// Settings for large values.
    pub storage: StorageSettings,
    /// The names of metrics, and the servers that they are sent to.
    pub telemetry: TelemetrySettings,
    /// Factor from 1 to 10 by which the Raft timeouts are multiplied.
    pub raft_multiplier: u32,
    /// Autopilot settings.
    pub autopilot: AutopilotConfig,
    /// The silence after which a member is declared failed, as derived from `gossip_lan`. The server enforces a minimum.
    pub failure_timeout: Duration,
    /// Time after the failure of a client agent at which its node is deregistered, or zero for the default. On a client agent,
    /// this is `advertise_reconnect_timeout`. On a server, it is `reconnect_timeout`, which applies while that server leads.
    pub reconnect_timeout: Duration,
    /// How requests behave while there is no leader.
    pub requests: RequestSettings,
    /// The addresses to join and the retry policy.
    pub retry_join: RetryJoin,
    /// The settings of federation, unless this is a client agent or `ports.serf_wan` disables it.
    pub wan: Option<WanSettings>,
    /// The cluster encryption key in base64.
    pub encrypt: Option<String>,
    /// Whether changes to the keyring of cluster encryption keys are persisted across restarts.
    pub persist_keyring: bool,
    /// Whether checks registered through the HTTP API may run scripts.
    pub enable_script_checks: bool,
    /// Whether checks from configuration files may run scripts. Implied by [`Self::enable_script_checks`].
    pub enable_local_script_checks: bool,
    /// Whether the output of health checks is discarded.
    pub discard_check_output: bool,
    /// Whether SIGINT shuts the agent down without leaving the cluster. Defaults to `true` on servers.
    pub skip_leave_on_interrupt: bool,
    /// Whether SIGTERM makes the agent leave the cluster before it shuts down. Defaults to `false` on
    /// servers.
    pub leave_on_terminate: bool,
    /// Service definitions from the configuration, in the JSON format of the HTTP API.
    pub services: Vec<Value>,
    /// Health check definitions from the configuration, in the JSON format of the HTTP API.
    pub checks: Vec<Value>,
    /// Watch definitions.
    pub watches: Vec<WatchConfig>,
    /// Log settings.
    pub log: LogSettings,
    /// The files that describe the running process.
    pub status_files: StatusFiles,
    /// Keys that were set but belong to features that Lictor does not implement.
    pub unsupported_keys: Vec<String>,
    /// Warnings about ignored settings that [`Self::unsupported_keys`] does not cover, one log line each.
    pub warnings: Vec<String>,
    /// The raw settings merged from all files and flags. A reload compares them to find the changed keys.
    pub(crate) merged: MergedConfig,
}

impl RuntimeConfig {
    /// Returns the datacenter from which this one replicates its ACLs. `None` if ACLs are disabled, or if this is the primary.
    pub fn acl_primary(&self) -> Option<&str> {
        (self.acl.is_some() && self.primary_datacenter != self.datacenter).then_some(&self.primary_datacenter)
    }

    /// Returns the keys that differ in `new` and take effect only after a restart.
    pub fn keys_requiring_restart(&self, new: &Self) -> Vec<String> {
        let keys = schema::leaves().filter(|(name, key)| {
            key.support == Support::Implemented
                && !key.is_reloadable
                && self.merged.value(name) != new.merged.value(name)
        });
        keys.map(|(name, _)| name).collect()
    }
}

/// The files that exist while the agent runs, for the program that started it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusFiles {
    /// The file that holds the process ID.
    pub pid: Option<PathBuf>,
    /// The file in which a development server reports the free ports that it has chosen.
    pub ports: Option<PathBuf>,
}

/// The location of the agent's persistent data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataDir {
    /// A directory that outlives the process.
    Persistent(PathBuf),
    /// A temporary directory that is removed at shutdown (development mode).
    Temporary,
}

/// Port numbers. `None` means that the port is disabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// The HTTP API port.
    pub http: Option<u16>,
    /// The HTTPS API port.
    pub https: Option<u16>,
    /// The server RPC port. Other agents and clients identify a server by its address with this port.
    pub server: u16,
    /// Consul's LAN gossip port, which other agents list in `retry_join`.
    pub serf_lan: Option<u16>,
}

/// TLS settings of the HTTPS listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The listener's certificate, or `None` if it comes from `auto_encrypt`.
    pub identity: Option<KeyPairFiles>,
    /// PEM file, or directory of PEM files, with the CA certificates for verifying clients.
    pub ca_file: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub verify_incoming: bool,
    /// Whether TLS 1.3 is required.
    pub require_tls13: bool,
    /// The cipher suites that may be negotiated.
    pub cipher_suites: Vec<CipherSuite>,
    /// The allowed key exchange groups.
    pub ecdh_curves: Vec<rustls::NamedGroup>,
}

/// The files of a certificate and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPairFiles {
    /// PEM file of the certificate chain.
    pub cert_file: PathBuf,
    /// PEM file of the private key.
    pub key_file: PathBuf,
}

/// Security settings of connections between agents, except the cluster key itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTls {
    /// The `verify_*` and related settings.
    pub policy: TlsPolicy,
    /// The `encrypt_verify_*` settings.
    pub key_policy: KeyPolicy,
    /// PEM file, or directory of PEM files, with the CA certificates for verifying other agents.
    pub ca_file: Option<PathBuf>,
    /// This agent's certificate.
    pub identity: Option<KeyPairFiles>,
    /// The keys behind `policy`.
    pub auth_keys: PeerAuthKeys,
    /// The DNS names and IP addresses that a client agent requests through `auto_encrypt`.
    pub auto_encrypt_names: Vec<String>,
    /// Validity period of the certificates that a server issues through `auto_encrypt`.
    pub auto_encrypt_ttl: Duration,
}

/// The secret IDs of the agent's own tokens, by token kind. The `Debug` output omits the secrets.
#[derive(Clone, Default)]
pub struct AgentTokens(pub BTreeMap<&'static str, String>);

impl fmt::Debug for AgentTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Audit log settings (the `audit` block).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditConfig {
    /// The audit log file, or `None` for stdout.
    pub file: Option<LogFileSettings>,
    /// Whether a request is rejected if its audit record cannot be written.
    pub is_enforced: bool,
    /// Whether read requests are logged too.
    pub include_reads: bool,
}

/// The path, mode and rotation settings of a log file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFileSettings {
    /// Path of the active log file.
    pub path: PathBuf,
    /// File mode of new files.
    pub mode: u32,
    /// Size in bytes above which the file is rotated.
    pub rotate_bytes: Option<u64>,
    /// Age at which the file is rotated.
    pub rotate_after: Option<Duration>,
    /// Number of rotated files to keep, or `None` to keep all.
    pub files_max: Option<usize>,
}

/// The configuration keys that make certificates authenticate peers. A later start can tell from them whether a
/// setting was lost.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerAuthKeys {
    /// The keys that turn a check on, such as `tls.defaults.verify_incoming`.
    pub enabled: Vec<String>,
    /// The keys whose check is in force, or is turned off by `false` in that key or a more specific one.
    pub covered: Vec<String>,
}

/// How requests behave while there is no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestSettings {
    /// Time for which a request that does not block waits for a leader.
    pub hold_timeout: Duration,
    /// The `?max_stale` of catalog and health reads that choose no consistency mode, or zero.
    pub discovery_max_stale: Duration,
    /// Whether `?cached` has an effect.
    pub use_cache: bool,
}

/// The settings for the values that a server keeps on disk (`storage`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StorageSettings {
    /// Length in bytes from which a value is kept on disk. At least 1.
    pub large_value_min_bytes: usize,
    /// Capacity of the cache in bytes. If `None`, the server derives it from its memory limit.
    pub value_cache_bytes: Option<usize>,
    /// The pace of the scrub.
    pub scrub: ScrubSettings,
}

/// Configurable size, rate and time limits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Limits {
    /// Maximum number of HTTP connections per client address, or 0 for no limit.
    pub http_max_conns_per_client: usize,
    /// Rate limits for the requests of all clients combined.
    pub request_limits: RequestLimits,
    /// Timeout of a TLS handshake.
    pub https_handshake_timeout: Duration,
    /// Maximum size of a KV value in bytes.
    pub kv_max_value_size: usize,
    /// Maximum number of operations in a transaction.
    pub txn_max_ops: usize,
    /// Maximum size of a transaction's request body in bytes.
    pub txn_max_req_len: usize,
    /// Time that in-flight requests get to finish during shutdown.
    pub leave_drain_time: Duration,
    /// Maximum size of a request's headers in bytes, or `None` for the HTTP server's default.
    pub max_header_bytes: Option<usize>,
    /// Size of the state above which the leader rejects new data, or 0 for no limit. If `None`, the server
    /// derives it from its memory limit.
    pub state_quota_bytes: Option<u64>,
    /// Total length of the values on disk above which the leader rejects new ones, or `None` for no limit.
    pub value_quota_bytes: Option<u64>,
    /// Minimum session TTL.
    pub session_ttl_min: Duration,
    /// How long the tombstone of a deleted key is retained.
    pub tombstone_ttl: Duration,
    /// Timeout of a blocking query that has no `wait` parameter.
    pub default_query_time: Duration,
    /// Maximum timeout of a blocking query.
    pub max_query_time: Duration,
    /// Maximum size of a check's output in bytes. Longer output is truncated.
    pub check_output_max_size: usize,
    /// Maximum delay before a check's changed output is synced to the catalog while its status is unchanged.
    pub check_update_interval: Duration,
}

/// The addresses and join settings for the `raft-kv-demo` command, which emulates a node of the separate
/// Raft-KV-Demo KV server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftKvDemoConfig {
    /// The Raft address at which other nodes reach this node.
    pub raddr: HostPort,
    /// The HTTP address at which clients reach this node.
    pub haddr: HostPort,
    /// The HTTP address of a member of the cluster to join.
    pub join: Option<HostPort>,
    /// Maximum time to keep retrying the join.
    pub join_timeout: Duration,
}

/// How a server takes part in a federation of datacenters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WanSettings {
    /// The IP address that `ports.serf_wan` binds to.
    pub bind_addr: IpAddr,
    /// `ports.serf_wan`, or `None` for the default port. Failing to bind is fatal only for a configured port.
    pub port: Option<u16>,
    /// The IP address that other datacenters dial.
    pub advertise_addr: IpAddr,
    /// The addresses in other datacenters and the retry policy.
    pub retry_join: RetryJoin,
}

/// The addresses to join and the retry policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryJoin {
    /// Addresses of servers to join, as `HOST`, `HOST:PORT` or the settings of a provider, which may be secret.
    pub addresses: Vec<String>,
    /// Interval between join attempts, if configured.
    pub interval: Option<Duration>,
    /// Maximum number of join attempts in which no server responds, or 0 for no limit.
    pub max: u32,
}

/// Log settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSettings {
    /// The minimum level that is logged.
    pub level: tracing::level_filters::LevelFilter,
    /// Whether each line is written as a JSON object.
    pub json: bool,
    /// Whether the log goes to stderr instead of stdout, because the audit log uses stdout.
    pub to_stderr: bool,
    /// A file that also receives the log.
    pub file: Option<LogFileSettings>,
    /// The facility number (0 to 23) with which the log is also sent to syslog, or `None` if syslog is disabled.
    pub syslog_facility: Option<u8>,
    /// Duration above which a request, a Raft log sync or an apply is logged as slow. Zero disables these
    /// messages.
    pub slow_threshold: Duration,
}

impl RuntimeConfig {
    /// Returns the fields of `DebugConfig` in `/v1/agent/self` that repeat settings as they were written, in Consul's form.
    pub fn written_settings(&self) -> [(&'static str, serde_json::Value); 2] {
        let (merged, file) = (&self.merged, self.log.file.as_ref());
        let text = |name| merged.text(name).unwrap_or_default();
        let rotate_after = file.and_then(|file| file.rotate_after).unwrap_or_default();
        let rotate_after_ns = i64::try_from(rotate_after.as_nanos()).unwrap_or(i64::MAX);
        let logging = serde_json::json!({
            "EnableSyslog": self.log.syslog_facility.is_some(),
            "LogFilePath": text("log_file"),
            "LogJSON": self.log.json,
            "LogLevel": merged.text("log_level").map_or_else(|| self.log.level.to_string().to_uppercase(), str::to_owned),
            "LogRotateBytes": merged.int("log_rotate_bytes").unwrap_or(0),
            "LogRotateDuration": lictor_proto::go_compat::format_duration(rotate_after_ns),
            "LogRotateMaxFiles": merged.int("log_rotate_max_files").unwrap_or(0),
            "Name": "",
            "SyslogFacility": text("syslog_facility"),
        });
        [("DNSDomain", text("domain").into()), ("Logging", logging)]
    }
}
