//! HTTP API settings that can be replaced at run time, on a configuration reload.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::HeaderMap;
use ipnet::IpNet;
use lictor_proto::settings::{AclSettings, RequestLimits, TelemetrySettings};
use tokio::sync::mpsc;
use tracing::level_filters::LevelFilter;

use super::cors::Cors;
use super::origin_check::AllowedHosts;

/// Settings that control the API's behaviour.
#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each field is an independent configuration setting"
)]
pub struct Options {
    /// Whether to indent all JSON by four spaces, as Consul does in development mode.
    pub indent_json: bool,
    /// Headers added to every response (Consul's `http_config.response_headers`). The API's own headers take
    /// precedence, except for `Vary`.
    pub response_headers: Arc<HeaderMap>,
    /// API path prefixes that are rejected with 403 (Consul's `http_config.block_endpoints`). Blocking a KV
    /// prefix also blocks the other endpoints that could reach its keys.
    pub blocked_prefixes: Vec<String>,
    /// Networks from which writes are allowed (Consul's `http_config.allow_write_http_from`). An empty list
    /// allows all clients. Unix socket clients belong to no network.
    pub allow_write_from: Vec<IpNet>,
    /// Request rate limits across all clients.
    pub request_limits: RequestLimits,
    /// How long a request that does not block waits for a leader (Consul's `performance.rpc_hold_timeout`). `None` selects
    /// [`lictor_node::RPC_HOLD_TIMEOUT`].
    pub hold_timeout: Option<Duration>,
    /// The `?max_stale` of catalog and health reads that choose no consistency mode (Consul's `discovery_max_stale`), or zero.
    pub discovery_max_stale: Duration,
    /// Whether `?cached` is ignored (the opposite of Consul's `http_config.use_cache`).
    pub ignores_cached: bool,
    /// Whether results from other datacenters have their WAN addresses (Consul's `translate_wan_addrs`).
    pub translate_wan_addrs: bool,
    /// Origins that may read responses (CORS).
    pub cors: Cors,
    /// Host names that loopback clients may use in the `Host` header.
    pub allowed_hosts: AllowedHosts,
    /// ACL settings, or `None` if ACLs are disabled. Read only at startup.
    pub acl: Option<AclSettings>,
    /// Whether to store the author and time of each KV write with the key.
    pub record_authors: bool,
    /// Whether to serve the web UI (Consul's `ui_config.enabled`).
    pub ui_enabled: bool,
    /// Path of the web UI, with leading and trailing slashes (Consul's `ui_config.content_path`). Defaults to
    /// `/ui/`.
    pub ui_content_path: Option<String>,
    /// Whether paths may contain unprintable characters (Consul's `disable_http_unprintable_char_filter`).
    pub allow_unprintable_paths: bool,
    /// Whether to also serve the compatibility API for clients of Raft-KV-Demo, another Raft-based KV store.
    pub raft_kv_demo: bool,
    /// The names of metrics, and the servers that they are sent to.
    pub telemetry: TelemetrySettings,
    /// The expiry of the HTTPS certificate (`https`) and of its CAs (`https_ca`), in Unix seconds, for the metrics.
    pub https_expiries: BTreeMap<&'static str, i64>,
    /// Source of log lines for `/v1/agent/monitor`. If `None`, that endpoint returns an error.
    pub monitor: Option<Monitor>,
    /// The fields of `DebugConfig` in `/v1/agent/self` that describe the listeners, in Consul's form.
    pub debug_config: serde_json::Map<String, serde_json::Value>,
}

impl Options {
    /// Returns `true` if writes are allowed from `client`. `None` denotes a Unix socket client.
    pub(crate) fn may_write(&self, client: Option<IpAddr>) -> bool {
        let is_allowed = |client| {
            self.allow_write_from
                .iter()
                .any(|network| network.contains(&client))
        };
        self.allow_write_from.is_empty() || client.is_some_and(is_allowed)
    }
}

/// A source of live log output, for `/v1/agent/monitor`.
#[derive(Clone)]
pub struct Monitor(Arc<Subscribe>);

/// Subscribes to log lines at or above a level, as text or JSON. Returns `None` if there are too many
/// subscribers.
type Subscribe = dyn Fn(LevelFilter, bool) -> Option<mpsc::Receiver<Bytes>> + Send + Sync;

impl Monitor {
    /// Creates a monitor. `subscribe` receives the minimum log level and whether to format lines as JSON. It
    /// returns `None` if there are too many subscribers.
    pub fn new(
        subscribe: impl Fn(LevelFilter, bool) -> Option<mpsc::Receiver<Bytes>> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(subscribe))
    }

    pub(crate) fn subscribe(&self, level: LevelFilter, is_json: bool) -> Option<mpsc::Receiver<Bytes>> {
        (self.0)(level, is_json)
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Monitor")
    }
}
