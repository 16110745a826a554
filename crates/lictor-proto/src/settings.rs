//! Settings that `lictor-config` resolves and that other crates use unchanged.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use crate::go_compat;
use crate::v1::AutopilotRow;

/// The ACL settings of an agent, from the `acl` block of its configuration.
#[derive(Clone, Default)]
pub struct AclSettings {
    /// Whether access is allowed when no rule matches (Consul's `acl.default_policy`).
    pub default_allow: bool,
    /// Whether listing keys requires the `list` permission (Consul's `acl.enable_key_list_policy`).
    pub enable_key_list_policy: bool,
    /// Secret ID of a management token that the first leader creates (Consul's
    /// `acl.tokens.initial_management`). Empty if not configured.
    pub initial_management: String,
    /// Path of the `acl-bootstrap-reset` file in `data_dir`. As in Consul, an operator who has lost the
    /// management token writes the reset index to it to allow another ACL bootstrap. `None` without a data
    /// directory.
    pub bootstrap_reset: Option<PathBuf>,
    /// Whether the agent's tokens that are set through the API are kept across restarts (Consul's
    /// `acl.enable_token_persistence`).
    pub persist_tokens: bool,
    /// How long a client agent caches a token that a server has resolved (Consul's `acl.token_ttl`).
    pub token_ttl: Duration,
    /// How a client agent treats tokens while no server is reachable (Consul's `acl.down_policy`).
    pub down_policy: DownPolicy,
}

/// How a client agent authorizes requests when no server is reachable to resolve their tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DownPolicy {
    /// Allows all requests.
    Allow,
    /// Denies all requests.
    Deny,
    /// Keeps using cached tokens after their TTL has expired.
    #[default]
    ExtendCache,
    /// Like `ExtendCache`, but refreshes an expired cache entry in the background instead of delaying the
    /// request.
    AsyncCache,
}

impl fmt::Debug for AclSettings {
    /// Omits the management token's secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AclSettings")
            .field("default_allow", &self.default_allow)
            .field("enable_key_list_policy", &self.enable_key_list_policy)
            .finish_non_exhaustive()
    }
}

/// An agent's request rate limits (`limits.request_limits` and `limits.rpc_rate`). The default has none.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RequestLimits {
    /// How requests above `read_rate` or `write_rate` are treated.
    pub mode: RateLimitMode,
    /// Maximum reads per second that a server executes. `None` means unlimited.
    pub read_rate: Option<f64>,
    /// Maximum writes per second that a server executes. `None` means unlimited.
    pub write_rate: Option<f64>,
    /// Maximum requests for cluster state per second from this agent's own API clients. `None` means unlimited.
    pub rpc_rate: Option<f64>,
    /// Number of requests by which a burst may exceed `rpc_rate`.
    pub rpc_max_burst: u32,
}

/// How requests above a rate limit are treated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RateLimitMode {
    /// The limits are ignored.
    #[default]
    Disabled,
    /// Excess requests are counted but still served.
    Permissive,
    /// Excess requests are counted and rejected.
    Enforcing,
}

impl RequestLimits {
    /// Returns whether any limit applies.
    pub fn is_enabled(&self) -> bool {
        self.mode != RateLimitMode::Disabled || self.rpc_rate.is_some()
    }

    /// Returns whether `read_rate` or `write_rate` is in effect. The permissive mode counts too: it must see the same
    /// requests as the enforcing mode, in order to report which ones that mode would reject.
    pub fn limits_server(&self) -> bool {
        self.mode != RateLimitMode::Disabled && self.read_rate.or(self.write_rate).is_some()
    }
}

/// Autopilot settings, as in Consul.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AutopilotConfig {
    /// Whether a server is removed from the cluster after the failure timeout.
    pub cleanup_dead_servers: bool,
    /// Maximum time since the last contact with the leader for a server to count as healthy.
    pub last_contact_threshold: Duration,
    /// Maximum number of entries by which a healthy server may trail the commit index.
    pub max_trailing_logs: u64,
    /// Minimum number of voters that must remain after a dead server is removed. At least three always remain.
    pub min_quorum: u32,
    /// Time that a learner must stay healthy before it is promoted to voter.
    pub server_stabilization_time: Duration,
    /// Consul Enterprise's `RedundancyZoneTag`, which is stored and has no effect.
    pub redundancy_zone_tag: String,
    /// Consul Enterprise's `DisableUpgradeMigration`, which is stored and has no effect.
    pub disable_upgrade_migration: bool,
    /// Consul Enterprise's `UpgradeVersionTag`, which is stored and has no effect.
    pub upgrade_version_tag: String,
}

impl Default for AutopilotConfig {
    fn default() -> Self {
        Self {
            cleanup_dead_servers: true,
            last_contact_threshold: Duration::from_millis(200),
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization_time: Duration::from_secs(10),
            redundancy_zone_tag: String::new(),
            disable_upgrade_migration: false,
            upgrade_version_tag: String::new(),
        }
    }
}

impl From<&AutopilotRow> for AutopilotConfig {
    fn from(row: &AutopilotRow) -> Self {
        Self {
            cleanup_dead_servers: row.cleanup_dead_servers,
            last_contact_threshold: Duration::from_nanos(row.last_contact_threshold_nanos),
            max_trailing_logs: row.max_trailing_logs,
            min_quorum: row.min_quorum,
            server_stabilization_time: Duration::from_nanos(row.server_stabilization_time_nanos),
            redundancy_zone_tag: row.redundancy_zone_tag.clone(),
            disable_upgrade_migration: row.disable_upgrade_migration,
            upgrade_version_tag: row.upgrade_version_tag.clone(),
        }
    }
}

impl From<&AutopilotConfig> for AutopilotRow {
    fn from(config: &AutopilotConfig) -> Self {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        Self {
            cleanup_dead_servers: config.cleanup_dead_servers,
            last_contact_threshold_nanos: nanos(config.last_contact_threshold),
            max_trailing_logs: config.max_trailing_logs,
            min_quorum: config.min_quorum,
            server_stabilization_time_nanos: nanos(config.server_stabilization_time),
            redundancy_zone_tag: config.redundancy_zone_tag.clone(),
            disable_upgrade_migration: config.disable_upgrade_migration,
            upgrade_version_tag: config.upgrade_version_tag.clone(),
            create_index: 0,
            modify_index: 0,
        }
    }
}

/// The pace of the scrub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubSettings {
    /// The length of the values that are read per second. 0 disables the scrub, but not repairs.
    pub bytes_per_second: u64,
    /// The least time between the starts of two scrubs.
    pub interval: Duration,
}

/// The names of metrics, and the servers that they are sent to (the `telemetry` block).
#[derive(Debug, Clone, Default)]
pub struct TelemetrySettings {
    /// Decides which metrics are exported, and under which names.
    pub names: MetricNames,
    /// Consul's `prometheus_retention_time`. It is only reported.
    pub prometheus_retention: Duration,
    /// `host:port` of a statsd server.
    pub statsd_address: Option<String>,
    /// `host:port` of a statsite server.
    pub statsite_address: Option<String>,
    /// `host:port` or `unix://path` of a `DogStatsD` server.
    pub dogstatsd_address: Option<String>,
    /// Tags to add to every metric that is sent to `DogStatsD`.
    pub dogstatsd_tags: Vec<String>,
}

impl TelemetrySettings {
    /// Returns `DebugConfig.Telemetry` of `/v1/agent/self`, from which collectors derive the names of the metrics.
    pub fn debug_config(&self) -> Value {
        let retention_ns = i64::try_from(self.prometheus_retention.as_nanos()).unwrap_or(i64::MAX);
        json!({
            "DisableHostname": self.names.hostname.is_none(),
            "MetricsPrefix": self.names.prefix,
            "PrometheusOpts": {"Expiration": go_compat::format_duration(retention_ns)},
        })
    }
}

/// Decides which metrics are exported, and under which names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricNames {
    /// Replaces `consul` at the start of a name. If it is empty, the names have no prefix.
    pub prefix: String,
    /// The host name that follows the prefix in the names of Consul's gauges, if any.
    pub hostname: Option<String>,
    /// Prefixes of dotted names, each with whether it allows or blocks a metric. The longest match decides.
    pub filter: Vec<(String, bool)>,
    /// Whether a metric that matches no prefix is exported.
    pub filter_default: bool,
}

impl Default for MetricNames {
    fn default() -> Self {
        Self {
            prefix: "consul".to_owned(),
            hostname: None,
            filter: Vec::new(),
            filter_default: true,
        }
    }
}
