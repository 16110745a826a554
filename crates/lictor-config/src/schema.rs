//! The configuration schema, which is the single definition of every key.
//!
//! The schema drives the validation of files and flags before they are merged, so that errors name the file
//! and the dotted key. It also generates the flags of `lictor agent` with their help and completion, the
//! defaults, the warnings for ignored keys, the set of reloadable keys, and the table in
//! `docs/reference/configuration.md`.

use std::sync::LazyLock;

use serde_json::{Map, Value};

use crate::definition_schema::{CHECK, SERVICE, WATCH};
use crate::dns::DNS_CONFIG;

/// The type of a key's value, which also determines how values from several sources are merged.
#[derive(Debug, Clone, Copy)]
pub enum ValueKind {
    /// `true` or `false`. If several files or flags set a scalar key, the last value wins.
    Bool,
    /// An integer.
    Int,
    /// An integer or floating-point number.
    Number,
    /// A string.
    Text,
    /// A string in Go's duration syntax, such as `1m30s`.
    Duration,
    /// A list of strings, or a single string. Lists from several files or flags are concatenated.
    Texts,
    /// A map from user-chosen names to values of one type. Maps from several files or flags are merged.
    Map(&'static ValueKind),
    /// An object or a list of objects, stored under the given plural name, such as `checks` for `check`.
    /// Lists from several files or flags are concatenated.
    Objects(&'static str, &'static [Key]),
    /// Like `Objects`, but for service and check definitions, which are converted to the JSON format of the
    /// HTTP API.
    Definitions(&'static str, &'static [Key]),
    /// A service definition nested in another service definition (`sidecar_service`).
    Service,
    /// An object with a fixed set of keys.
    Object(&'static [Key]),
    /// An object with a label, as in `sink "NAME" { ... }`. Only one is allowed, and the label is ignored.
    Named(&'static [Key]),
    /// Any value. It is not validated.
    Any,
}

/// Whether Lictor implements, ignores or rejects a Consul configuration key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    /// Lictor implements the key.
    Implemented,
    /// The key belongs to a feature that Lictor does not implement. It is accepted, and a warning is logged
    /// if it is set.
    Ignored,
    /// The key is not implemented, and ignoring it would be unsafe. Setting it is an error with this message.
    Rejected(&'static str),
    /// The key is irrelevant to Lictor and is ignored without a warning.
    Silent,
}

/// The definition of one configuration key.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    pub(crate) name: &'static str,
    /// The type of the key's value.
    pub kind: ValueKind,
    pub(crate) support: Support,
    /// Description in Markdown, used in the documentation and as the flag's help.
    pub description: &'static str,
    /// The name and value placeholder of the command-line flag that sets this key, if any.
    pub flag: Option<(&'static str, &'static str)>,
    /// The default value.
    pub(crate) default: Option<&'static str>,
    /// A description of the default, for keys whose default is not a constant in the schema.
    pub(crate) default_description: &'static str,
    /// Whether a change to this key takes effect on a configuration reload, without a restart.
    pub(crate) is_reloadable: bool,
}

impl Key {
    /// Returns whether `name` refers to this key. Case and underscores are ignored, so `NodeName` matches
    /// `node_name`.
    pub(crate) fn matches(&self, name: &str) -> bool {
        fn letters(name: &str) -> impl Iterator<Item = u8> {
            let letters = name.bytes().filter(|byte| *byte != b'_');
            letters.map(|byte| byte.to_ascii_lowercase())
        }
        letters(self.name).eq(letters(name))
    }

    const fn flag(mut self, name: &'static str, value: &'static str) -> Self {
        self.flag = Some((name, value));
        self
    }

    pub(crate) const fn default(mut self, value: &'static str) -> Self {
        self.default = Some(value);
        self
    }

    pub(crate) const fn default_description(mut self, description: &'static str) -> Self {
        self.default_description = description;
        self
    }

    pub(crate) const fn reloadable(mut self) -> Self {
        self.is_reloadable = true;
        self
    }
}

pub(crate) const fn key(name: &'static str, kind: ValueKind, description: &'static str) -> Key {
    Key {
        name,
        kind,
        support: Support::Implemented,
        description,
        flag: None,
        default: None,
        default_description: "",
        is_reloadable: false,
    }
}

pub(crate) const fn ignored(name: &'static str) -> Key {
    Key {
        support: Support::Ignored,
        ..key(name, ValueKind::Any, "")
    }
}

/// Defines a configuration key that Lictor accepts but ignores, together with its Consul command-line flag.
const fn ignored_flag(name: &'static str, flag: &'static str, kind: ValueKind) -> Key {
    Key {
        support: Support::Ignored,
        ..key(name, kind, "accepted for compatibility with Consul and ignored").flag(flag, "VALUE")
    }
}

/// Makes it an error to set an unimplemented configuration key. Used for keys that operators rely on for
/// security, which must not be ignored.
const fn rejected(key: Key, message: &'static str) -> Key {
    Key {
        support: Support::Rejected(message),
        ..key
    }
}

pub(crate) const fn silent(name: &'static str) -> Key {
    Key {
        support: Support::Silent,
        ..key(name, ValueKind::Any, "")
    }
}

use ValueKind::{
    Bool, Definitions, Duration, Int, Map as MapOf, Named, Number, Object, Objects, Text, Texts,
};

pub(crate) const ALLOWED_CIDRS_UNSUPPORTED: &str = "not supported, so agents from any network could still join; protect the cluster with an encryption \
 key (encrypt) or TLS certificates, restrict its ports with a firewall, and remove this key";

/// The top-level keys.
#[rustfmt::skip]
pub(crate) const ROOT: &[Key] = &[
    key("acl", Object(ACL), ""),
    key("acl_agent_master_token", Text, "deprecated alias of `acl.tokens.agent_recovery`").reloadable(),
    key("acl_agent_token", Text, "deprecated alias of `acl.tokens.agent`").reloadable(),
    key("acl_datacenter", Text, "deprecated alias of `primary_datacenter`; setting it enables ACLs unless `acl.enabled` is false, as in Consul"),
    key("acl_default_policy", Text, "deprecated alias of `acl.default_policy`"),
    key("acl_down_policy", Text, "deprecated alias of `acl.down_policy`"),
    key("acl_enable_key_list_policy", Bool, "deprecated alias of `acl.enable_key_list_policy`"),
    key("acl_master_token", Text, "deprecated alias of `acl.tokens.initial_management`").reloadable(),
    key("acl_replication_token", Text, "deprecated alias of `acl.tokens.replication`; setting it enables `acl.enable_token_replication`")
        .reloadable(),
    key("acl_token", Text, "deprecated alias of `acl.tokens.default`").reloadable(),
    key("acl_ttl", Duration, "deprecated alias of `acl.token_ttl`"),
    key("addr", Texts,
        "additional addresses on which to serve the HTTP API, for example on etcd's port 4001 (Lictor extension)")
        .flag("addr", "HOST:PORT"),
    key("addresses", Object(ADDRESSES), ""),
    key("advertise_addr", Text,
        "IP address advertised to other agents and to clients")
        .flag("advertise", "IP").default_description("`bind_addr`, the only private address, or that of the default route"),
    key("advertise_addr_ipv4", Text, "this node's tagged address `lan_ipv4`").default_description("`advertise_addr`, if it is IPv4"),
    key("advertise_addr_ipv6", Text, "this node's tagged address `lan_ipv6`").default_description("`advertise_addr`, if it is IPv6"),
    key("advertise_addr_wan", Text, "IP address that other datacenters dial, and in the `wan` tagged addresses").flag("advertise-wan", "IP").default_description("`advertise_addr`"),
    key("advertise_addr_wan_ipv4", Text, "this node's tagged address `wan_ipv4`")
        .default_description("`advertise_addr_wan`, if it is IPv4"),
    key("advertise_addr_wan_ipv6", Text, "this node's tagged address `wan_ipv6`")
        .default_description("`advertise_addr_wan`, if it is IPv6"),
    key("advertise_reconnect_timeout", Duration, "on a client agent, time after its failure at which its node is deregistered")
        .default_description("the leader's `reconnect_timeout`"),
    key("alt_domain", Text, "second domain of the [DNS interface](../operations/dns.md)").flag("alt-domain", "DOMAIN"),
    key("audit", Object(AUDIT), ""),
    key("auto_config", Object(AUTO_CONFIG), ""),
    key("auto_encrypt", Object(AUTO_ENCRYPT), ""),
    key("auto_reload_config", Bool, "[reload](#reload) when a configuration file, certificate or private key changes")
        .flag("auto-reload-config", "").default("false"),
    key("autopilot", Object(AUTOPILOT), ""),
    key("bind_addr", Text,
        "IP address to bind for communication between agents")
        .flag("bind", "IP").default_description("`0.0.0.0`; `127.0.0.1` with `-dev`"),
    key("bootstrap", Bool, "bootstrap a cluster with this server as its only member").flag("bootstrap", "").default("false"),
    key("bootstrap_expect", Int,
        "number of servers to wait for before bootstrapping the cluster; 1 is equivalent to `bootstrap`")
        .flag("bootstrap-expect", "COUNT").default("0"),
    key("ca_file", Text, "deprecated alias of `tls.defaults.ca_file`").reloadable(),
    key("ca_path", Text, "deprecated alias of `tls.defaults.ca_path`").reloadable(),
    key("cert_file", Text, "deprecated alias of `tls.defaults.cert_file`").reloadable(),
    key("check", Definitions("checks", CHECK), "a health check definition, or a list of them").reloadable(),
    key("check_output_max_size", Int,
        "maximum size of a health check's output in bytes; longer output is truncated")
        .flag("check_output_max_size", "BYTES").default("4096"),
    key("check_update_interval", Duration,
        "maximum delay before a health check's changed output is synced to the catalog while its \
         status is unchanged; `0s` syncs immediately")
        .default("5m"),
    key("checks", Definitions("checks", CHECK), "a list of health check definitions").reloadable(),
    key("client_addr", Text,
        "space-separated IP addresses to bind for HTTP, HTTPS and DNS; use `unix://PATH` for a Unix socket")
        .flag("client", "ADDRESSES").default("127.0.0.1"),
    key("cors", Texts,
        "comma-separated origins that may make [cross-origin (CORS) requests](#cross-origin-requests) (Lictor extension)")
        .flag("cors", "ORIGINS").default_description("none").reloadable(),
    key("data_dir", Text,
        "directory for persistent data; created if missing; may contain other files; \
         required without `-dev`")
        .flag("data-dir", "DIR"),
    key("datacenter", Text, "name of the datacenter; may contain letters, digits, `-` and `_`").flag("datacenter", "NAME").default("dc1"),
    key("default_query_time", Duration,
        "timeout of a blocking query that has no `wait` parameter")
        .flag("default-query-time", "DURATION").default("300s"),
    key("disable_http_unprintable_char_filter", Bool,
        "allow non-printable characters in request paths, to access keys that contain them")
        .default("false").reloadable(),
    key("disable_keyring_file", Bool, "do not persist the keyring, so that a restart reverts to the `encrypt` key")
        .flag("disable-keyring-file", "").default("false"),
    key("discard_check_output", Bool, "discard the output of health checks instead of storing it").default("false"),
    key("discovery_max_stale", Duration,
        "the [`?max_stale`](../concepts/consistency.md#service-discovery-during-an-outage) of catalog and health reads that choose \
         no consistency mode; `0s` makes them default reads")
        .default("0s").reloadable(),
    key("dns_config", Object(DNS_CONFIG), ""),
    key("domain", Text,
        "domain of the cluster's DNS names; server certificates must have the name `server.DATACENTER.DOMAIN`")
        .flag("domain", "DOMAIN").default("consul."),
    key("enable_agent_tls_for_checks", Bool,
        "make TLS health checks present the certificate and trust the CAs of `tls.internal_rpc`, and expect the \
         name `server_name` unless they set `TLSServerName`").default("false"),
    key("enable_acl_replication", Bool, "deprecated alias of `acl.enable_token_replication`"),
    key("enable_local_script_checks", Bool,
        "allow script checks that are defined in configuration files")
        .flag("enable-local-script-checks", "").default("false"),
    key("enable_script_checks", Bool,
        "allow script checks, including those registered through the HTTP API")
        .flag("enable-script-checks", "").default("false"),
    key("enable_syslog", Bool, "also send the log to the local syslog daemon").flag("syslog", "").default("false"),
    key("encrypt", Text, "cluster encryption key from `lictor keygen`; must be the same on all agents").flag("encrypt", "KEY"),
    key("encrypt_verify_incoming", Bool, "refuse agents that do not hold the cluster key").default("true"),
    key("encrypt_verify_outgoing", Bool, "connect only to servers that hold the cluster key").default("true"),
    key("gossip_lan", Object(GOSSIP_LAN), ""),
    key("http_config", Object(HTTP_CONFIG), ""),
    key("key_file", Text, "deprecated alias of `tls.defaults.key_file`").reloadable(),
    key("leave_on_terminate", Bool, "leave the cluster gracefully on SIGTERM").default_description("false; true for a client agent"),
    key("limits", Object(LIMITS), ""),
    key("log_file", Text, "file to append the log to in addition to stdout; for a directory, the file is `consul.log` in it").flag("log-file", "FILE"),
    key("log_json", Bool, "write the log as JSON, one object per line").flag("log-json", "").default("false"),
    key("log_level", Text,
        "minimum log level: `trace`, `debug`, `info`, `warn`, `err` or `off`")
        .flag("log-level", "LEVEL").default("info").reloadable(),
    key("log_rotate_bytes", Int, "rotate the log file before it exceeds this size in bytes; 0 disables rotation by size")
        .flag("log-rotate-bytes", "BYTES").default("0"),
    key("log_rotate_duration", Duration, "rotate the log file when it reaches this age; `0s` disables rotation by age")
        .flag("log-rotate-duration", "DURATION").default("24h"),
    key("log_rotate_max_files", Int, "number of rotated log files to keep; 0 keeps all and -1 keeps none")
        .flag("log-rotate-max-files", "COUNT").default("0"),
    key("max_query_time", Duration,
        "maximum timeout of a blocking query")
        .flag("max-query-time", "DURATION").default("600s"),
    key("node_id", Text, "ID of this node, as a UUID").flag("node-id", "UUID").default_description("generated once and stored in the data directory"),
    key("node_meta", MapOf(&Text),
        "metadata of this node, up to 64 key-value pairs")
        .flag("node-meta", "KEY:VALUE").default_description("none").reloadable(),
    key("node_name", Text, "name of this node, unique in the cluster").flag("node", "NAME").default_description("the host name"),
    key("performance", Object(PERFORMANCE), ""),
    key("pid_file", Text, "file that holds the process ID while the agent runs").flag("pid-file", "FILE"),
    key("ports", Object(PORTS), ""),
    key("ports_file", Text,
        "with `-dev`, use a free port for each port that is not set, and list the ports in this file once ready (Lictor extension)")
        .flag("ports-file", "FILE"),
    key("primary_datacenter", Text,
        "datacenter from which this one [replicates](../operations/acl-replication.md) its policies, roles and global tokens")
        .default_description("`datacenter`"),
    key("reconnect_timeout", Duration,
        "on a server, time after a client agent's failure at which its node is deregistered, unless the agent sets \
         `advertise_reconnect_timeout`")
        .default("72h"),
    key("recursors", Texts, "DNS servers, as `HOST` or `HOST:PORT`, to which queries for other domains are forwarded")
        .flag("recursor", "ADDRESS").default_description("none").reloadable(),
    key("rejoin_after_leave", Bool, "has no effect, because a server that left always rejoins at its next start")
        .flag("rejoin", "").default("false"),
    key("retry_interval", Duration,
        "interval between join attempts while no address responds")
        .flag("retry-interval", "DURATION").default_description("less than a second"),
    key("retry_interval_wan", Duration, "interval between attempts at an address in `retry_join_wan` that does not respond")
        .flag("retry-interval-wan", "DURATION").default_description("1 to 5 seconds"),
    key("retry_join", Texts, "addresses, DNS names or `provider=` settings of servers to join at startup; retried until one responds").flag("retry-join", "ADDRESS"),
    key("retry_join_wan", Texts, "addresses, DNS names or `provider=` settings of servers in other datacenters to federate with")
        .flag("retry-join-wan", "ADDRESS"),
    key("retry_max", Int,
        "maximum number of join attempts before the agent exits with code 1; 0 retries forever")
        .flag("retry-max", "COUNT").default("0"),
    key("retry_max_wan", Int, "maximum number of attempts at an address in `retry_join_wan`; 0 retries forever")
        .flag("retry-max-wan", "COUNT").default("0"),
    key("serf_lan", Text, "IP address to bind for `ports.serf_lan`").flag("serf-lan-bind", "IP").default_description("`bind_addr`"),
    key("serf_wan", Text, "IP address to bind for `ports.serf_wan`").flag("serf-wan-bind", "IP").default_description("`bind_addr`"),
    key("server", Bool,
        "run as a server instead of a [client agent](../operations/client-agents.md)")
        .flag("server", "").default_description("false; true with `-dev`"),
    key("server_name", Text, "name that health checks expect with `enable_agent_tls_for_checks`").default_description("the node name"),
    key("service", Definitions("services", SERVICE), "a service definition, or a list of them").reloadable(),
    key("services", Definitions("services", SERVICE), "a list of service definitions").reloadable(),
    key("session_ttl_min", Duration,
        "minimum session TTL, at most 24h; the leader's setting applies to all servers")
        .default("10s"),
    key("skip_leave_on_interrupt", Bool,
        "shut down on SIGINT without leaving the cluster")
        .default_description("true; false for a client agent"),
    key("slow_operation_threshold", Duration,
        "[log](../operations/monitoring.md#slow-operations) requests, Raft log syncs and applies that take \
         longer than this; `0s` disables these messages (Lictor extension)")
        .default("1s").reloadable(),
    key("start_join", Texts, "alias of `retry_join`: addresses of servers to join at startup").flag("join", "ADDRESS"),
    key("start_join_wan", Texts, "alias of `retry_join_wan`").flag("join-wan", "ADDRESS"),
    key("storage", Object(STORAGE), ""),
    key("syslog_facility", Text, "facility of the messages that are sent to syslog, such as `DAEMON`").default("LOCAL0"),
    key("tagged_addresses", MapOf(&Text), "further tagged addresses of this node; the `advertise_addr` keys take precedence")
        .default_description("none"),
    key("telemetry", Object(crate::telemetry::KEYS), ""),
    key("tls", Object(TLS), ""),
    key("tls_cipher_suites", Text, "deprecated alias of `tls.defaults.tls_cipher_suites`").reloadable(),
    key("tls_ecdh_curves", Texts, "alias of `tls.defaults.tls_ecdh_curves`").reloadable(),
    key("tls_min_version", Text, "deprecated alias of `tls.defaults.tls_min_version`").reloadable(),
    key("tombstone_ttl", Duration,
        "how long [change lists](extensions.md#change-lists) can report the deletion of a key; the leader's \
         setting applies (Lictor extension)")
        .default("15m"),
    key("translate_wan_addrs", Bool, "return the `wan` tagged addresses of other datacenters' nodes and services, in HTTP and DNS")
        .default("false").reloadable(),
    key("ui", Bool, "serve the web UI; deprecated alias of `ui_config.enabled`").flag("ui", "").reloadable(),
    key("ui_config", Object(UI_CONFIG), ""),
    key("ui_content_path", Text, "URL path of the web UI; deprecated alias of `ui_config.content_path`").flag("ui-content-path", "PATH").reloadable(),
    key("unix_sockets", Object(UNIX_SOCKETS), ""),
    key("verify_incoming", Bool, "deprecated alias of `tls.defaults.verify_incoming`").reloadable(),
    key("verify_incoming_https", Bool, "deprecated alias of `tls.https.verify_incoming`; overrides `verify_incoming`").reloadable(),
    key("verify_incoming_rpc", Bool, "deprecated alias of `tls.internal_rpc.verify_incoming`"),
    key("verify_outgoing", Bool, "deprecated alias of `tls.defaults.verify_outgoing`"),
    key("verify_server_hostname", Bool, "deprecated alias of `tls.defaults.verify_server_hostname`"),
    key("watches", Objects("watches", WATCH), "[watches](#watches) that run a command or send an HTTP request when data changes")
        .default_description("none").reloadable(),
    ignored("acl_disabled_ttl"),
    ignored("acl_enforce_version_8"),
    ignored("ae_interval"),
    ignored("cache"),
    ignored("check_deregister_interval_min"),
    ignored("check_reap_interval"),
    ignored("cloud"),
    ignored("config_entries"),
    ignored("connect"),
    ignored("consul"),
    ignored("default_intention_policy"),
    ignored("disable_coordinates"),
    ignored("disable_kv_key_validation"),
    ignored("disable_remote_exec"),
    ignored("enable_central_service_config"),
    ignored("enable_debug"),
    ignored("experiments"),
    ignored("gossip_wan"),
    ignored("license_path"),
    ignored("license_poll_base_time"),
    ignored("license_poll_max_time"),
    ignored("license_update_base_time"),
    ignored("license_update_max_time"),
    ignored("locality"),
    ignored_flag("non_voting_server", "non-voting-server", Bool),
    ignored("partition"),
    ignored("peering"),
    ignored_flag("primary_gateways", "primary-gateway", Texts),
    ignored("primary_gateways_interval"),
    ignored_flag("protocol", "protocol", Int),
    ignored("raft_boltdb"),
    ignored("raft_logstore"),
    ignored("raft_prevote_disabled"),
    ignored_flag("raft_protocol", "raft-protocol", Int),
    ignored("raft_snapshot_interval"),
    ignored("raft_snapshot_threshold"),
    ignored("raft_trailing_logs"),
    ignored_flag("read_replica", "read-replica", Bool),
    ignored("reap"),
    ignored("reconnect_timeout_wan"),
    ignored("rpc"),
    ignored_flag("segment", "segment", Text),
    ignored("segment_limit"),
    ignored("segment_name_limit"),
    ignored("segments"),
    rejected(ignored_flag("serf_lan_allowed_cidrs", "serf-lan-allowed-cidrs", Texts), ALLOWED_CIDRS_UNSUPPORTED),
    rejected(ignored_flag("serf_wan_allowed_cidrs", "serf-wan-allowed-cidrs", Texts), ALLOWED_CIDRS_UNSUPPORTED),
    ignored("server_rejoin_age_max"),
    ignored("snapshot_agent"),
    ignored("sync_coordinate_interval_min"),
    ignored("sync_coordinate_rate_target"),
    ignored("tls_prefer_server_cipher_suites"),
    ignored_flag("ui_dir", "ui-dir", Text),
    ignored("use_streaming_backend"),
    ignored("xds"),
    // The following keys are ignored without a warning. They control Consul's update check, host-based node
    // ID, reporting and version string, none of which Lictor has.
    silent("build_date"),
    silent("disable_anonymous_signature"),
    Key { support: Support::Silent, ..ignored_flag("disable_host_node_id", "disable-host-node-id", Bool) },
    silent("disable_update_check"),
    silent("reporting"),
    silent("revision"),
    silent("version"),
    silent("version_metadata"),
    silent("version_prerelease"),
];

#[rustfmt::skip]
const ACL: &[Key] = &[
    key("default_policy", Text, "decision for requests that match no ACL rule: `allow` or `deny`").default_description("`allow`"),
    key("down_policy", Text,
        "how a client agent authorizes requests while no server is reachable: `allow`, `deny`, or \
         use expired cached tokens (`extend-cache`, `async-cache`)")
        .default_description("`extend-cache`"),
    key("enable_key_list_policy", Bool, "require the `list` permission for listing keys").default_description("false"),
    key("enable_token_persistence", Bool, "persist tokens that are set through `/v1/agent/token/` across restarts")
        .default_description("false"),
    key("enable_token_replication", Bool, "must be true on a server whose `primary_datacenter` is another one").default_description("false"),
    key("enabled", Bool, "enforce [ACLs](../operations/security.md), which limit each request to the permissions of its token").default_description("false"),
    key("policy_ttl", Duration, "how long a client agent caches a policy; the shortest of the token, policy and role TTLs \
     applies to all three").default_description("`acl.token_ttl`"),
    key("role_ttl", Duration, "how long a client agent caches a role; the shortest of the token, policy and role TTLs applies \
     to all three").default_description("`acl.token_ttl`"),
    key("token_ttl", Duration, "how long a client agent caches a resolved token").default("30s"),
    key("tokens", Object(ACL_TOKENS), ""),
    rejected(ignored("msp_disable_bootstrap"),
        "not supported, so any client could still bootstrap ACLs; set acl.tokens.initial_management \
         instead"),
];

#[rustfmt::skip]
const ACL_TOKENS: &[Key] = &[
    key("agent", Text, "token that the agent uses for its own requests").default_description("`acl.tokens.default`").reloadable(),
    key("agent_master", Text, "deprecated alias of `acl.tokens.agent_recovery`").reloadable(),
    key("agent_recovery", Text, "token that grants access to this agent's endpoints even while no server is reachable").reloadable(),
    key("config_file_service_registration", Text, "token for registering the services and checks in configuration files that have no token of their own")
        .default_description("`acl.tokens.default`").reloadable(),
    key("default", Text, "token used for requests that carry no token").default_description("the anonymous token").reloadable(),
    key("dns", Text, "token for DNS queries").default_description("`acl.tokens.default`").reloadable(),
    key("initial_management", Text,
        "secret ID of a management token that each new leader creates if it is missing")
        .default_description("none; use `lictor acl bootstrap`").reloadable(),
    key("master", Text, "deprecated alias of `acl.tokens.initial_management`").reloadable(),
    key("replication", Text, "token of the primary datacenter with `acl = \"write\"`, with which a secondary's leader replicates ACLs").reloadable(),
    ignored("managed_service_provider"),
];

#[rustfmt::skip]
const ADDRESSES: &[Key] = &[
    key("dns", Text, "addresses to bind for DNS, overriding `client_addr`").default_description("`client_addr`"),
    key("http", Text, "addresses to bind for HTTP, overriding `client_addr`").default_description("`client_addr`"),
    key("https", Text, "addresses to bind for HTTPS, overriding `client_addr`").default_description("`client_addr`"),
    ignored("grpc"),
    ignored("grpc_tls"),
];

#[rustfmt::skip]
const AUDIT: &[Key] = &[
    key("enabled", Bool, "write an [audit log](../operations/security.md#audit-log)").default("false"),
    key("modified_by", Bool, "record [the author and time of the last write](../operations/security.md#key-modification-metadata) with each key; \
     independent of `audit.enabled` (Lictor extension)")
        .default("false")
        .reloadable(),
    key("reads", Bool, "also write audit records for reads; denied reads are always recorded (Lictor extension)").default("false"),
    key("sink", Named(AUDIT_SINK), ""),
];

#[rustfmt::skip]
const AUDIT_SINK: &[Key] = &[
    key("delivery_guarantee", Text,
        "`best-effort` drops audit records that cannot be written; `enforced` rejects their requests \
         instead (Lictor extension)")
        .default("best-effort"),
    key("format", Text, "format of audit records; only `json` is supported").default("json"),
    key("mode", Text, "file mode of audit log files, as a quoted octal number").default("0600"),
    key("path", Text, "path of the audit log file, as in `sink \"NAME\" { path = \"...\" }`"),
    key("rotate_bytes", Int, "rotate the audit log before it exceeds this size in bytes; 0 disables rotation by size").default("0"),
    key("rotate_duration", Duration, "rotate the audit log when it reaches this age; `0s` disables rotation by age").default("24h"),
    key("rotate_max_files", Int, "number of rotated audit log files to keep; 0 keeps all and -1 keeps none").default("0"),
    key("type", Text, "destination of audit records: `file`, or `stdout` (Lictor extension), which moves the log to stderr").default("file"),
];

#[rustfmt::skip]
const AUTO_CONFIG: &[Key] = &[
    rejected(ignored("enabled"),
        "not supported: servers do not distribute configuration; set this agent's encryption key \
         (encrypt), certificate and ACL settings (acl) directly"),
    ignored("authorization"),
    ignored("dns_sans"),
    ignored("intro_token"),
    ignored("intro_token_file"),
    ignored("ip_sans"),
    ignored("server_addresses"),
];

#[rustfmt::skip]
const AUTO_ENCRYPT: &[Key] = &[
    key("allow_tls", Bool, "on a server, [issue certificates](../operations/cluster.md#with-auto_encrypt) to client agents")
        .default("false"),
    key("cert_ttl", Duration, "validity period of the certificates that a server issues, from `2s` to `8760h`; not in Consul")
        .default("72h"),
    key("dns_san", Texts, "DNS names in a client agent's certificate, besides `localhost`").default_description("none"),
    key("ip_san", Texts, "IP addresses in a client agent's certificate, besides `127.0.0.1` and `::1`")
        .default_description("none"),
    key("tls", Bool, "on a client agent, get a certificate from the servers, and use it for them and for HTTPS")
        .default_description("false"),
];

#[rustfmt::skip]
const GOSSIP_LAN: &[Key] = &[
    key("probe_interval", Duration,
        "on a server, the unit of the [failure timeout](../concepts/cluster.md#failure-detection)").default("1s"),
    key("probe_timeout", Duration, "lengthens the failure timeout if it exceeds `probe_interval`").default("500ms"),
    key("suspicion_mult", Int, "the failure timeout is one more than this number of probe intervals, and at least 10 seconds").default("4"),
    ignored("gossip_interval"),
    ignored("gossip_nodes"),
    ignored("retransmit_mult"),
];

#[rustfmt::skip]
const AUTOPILOT: &[Key] = &[
    key("cleanup_dead_servers", Bool, "remove a server after the failure timeout, if at least three voters remain").default("true"),
    key("last_contact_threshold", Duration, "maximum time without contact with the leader before a server is considered unhealthy").default("200ms"),
    key("max_trailing_logs", Int, "maximum number of log entries that a server may lag behind before it is considered unhealthy").default("250"),
    key("min_quorum", Int, "number of servers below which autopilot does not remove dead servers").default("0"),
    key("server_stabilization_time", Duration,
        "time for which a new server must be healthy before it is promoted to voter")
        .default("10s"),
    ignored("disable_upgrade_migration"),
    ignored("redundancy_zone_tag"),
    ignored("upgrade_version_tag"),
];

#[rustfmt::skip]
const HTTP_CONFIG: &[Key] = &[
    key("allow_write_http_from", Texts,
        "networks, such as `10.0.0.0/8`, that may send HTTP write requests and read the keyring; \
         other clients, including those on Unix sockets, get status 403")
        .flag("allow-write-http-from", "CIDR").default_description("all").reloadable(),
    key("allowed_hosts", Texts,
        "additional host names, such as `*.example.com`, that [loopback clients may \
         use](#cross-origin-requests) in the `Host` header (Lictor extension)")
        .default_description("none").reloadable(),
    key("block_endpoints", Texts,
        "path prefixes to reject with status 403; a prefix under `/v1/kv/` also blocks every \
         [other way](compatibility.md#http-server) to reach its keys")
        .default_description("none").reloadable(),
    key("max_header_bytes", Int, "maximum size of a request's headers in bytes").default_description("64 KiB"),
    key("response_headers", MapOf(&Text),
        "headers to add to every HTTP response; headers set by the API take precedence, except for `Vary`")
        .default_description("none").reloadable(),
    key("use_cache", Bool, "honour [`?cached`](../concepts/consistency.md#service-discovery-during-an-outage)").default("true").reloadable(),
    ignored("idle_timeout"),
    ignored("read_header_timeout"),
    ignored("read_timeout"),
    ignored("write_timeout"),
];

#[rustfmt::skip]
const LIMITS: &[Key] = &[
    key("http_max_conns_per_client", Int, "maximum number of HTTP connections per client address; 0 or less disables the limit").reloadable().default("200"),
    key("https_handshake_timeout", Duration, "timeout of a TLS handshake on the HTTPS port; 0 means one minute").default("5s"),
    key("kv_max_value_size", Int, "maximum size of a KV value in bytes, at most 2 MiB").default("524288"),
    key("request_limits", Object(REQUEST_LIMITS), ""),
    key("rpc_max_burst", Int, "number of requests in a burst above `limits.rpc_rate`; 0 or less means 1000").reloadable().default("1000"),
    key("rpc_rate", Number,
        "maximum [requests for cluster state](../operations/cluster.md#rate-limits) per second from this agent's HTTP clients; \
         0 or less disables the limit")
        .reloadable().default("-1"),
    key("state_quota_bytes", Int,
        "[memory of the state](../operations/cluster.md#memory) above which the leader rejects new data; 0 or less disables \
         the limit (Lictor extension)")
        .default_description("derived from the memory limit").reloadable(),
    key("txn_max_ops", Int, "maximum number of operations in a transaction, at most 8192 (Lictor extension)").default("128"),
    key("txn_max_req_len", Int,
        "maximum size of a transaction's request body in bytes, at most 2 MiB")
        .default_description("524288, or `limits.kv_max_value_size` if that is larger"),
    key("value_quota_bytes", Int,
        "[total length of the values on disk](../operations/cluster.md#value-quota) above which the leader rejects new ones; \
         0 or less disables the limit (Lictor extension)")
        .reloadable().default("0"),
    ignored("rpc_client_timeout"),
    ignored("rpc_handshake_timeout"),
    ignored("rpc_max_conns_per_client"),
];

#[rustfmt::skip]
const STORAGE: &[Key] = &[
    key("large_value_min_bytes", Int,
        "size in bytes from which a server keeps a KV value [on disk](../operations/cluster.md#large-values) instead of in memory, \
         at least 1 (Lictor extension)")
        .default("4096"),
    key("scrub_bytes_per_second", Int,
        "rate at which a server [checks its values on disk](../operations/cluster.md#scrubbing-and-repair) for corruption; \
         0 disables the scrub (Lictor extension)")
        .default("1048576"),
    key("scrub_interval", Duration, "least time between the starts of two scrubs (Lictor extension)").default("1h"),
    key("value_cache_bytes", Int, "size in bytes of the cache for the values on disk (Lictor extension)")
        .default_description("256 MiB, or an eighth of the memory limit if that is less"),
];

#[rustfmt::skip]
const REQUEST_LIMITS: &[Key] = &[
    key("mode", Text,
        "handling of requests above the rate limits: `disabled` (no limits), `permissive` (serve and \
         log), or `enforcing` (reject with status 429)")
        .reloadable().default("disabled"),
    key("read_rate", Number, "maximum reads per second; a negative value disables the limit").reloadable().default("-1"),
    key("write_rate", Number, "maximum writes per second; a negative value disables the limit").reloadable().default("-1"),
];

#[rustfmt::skip]
const PERFORMANCE: &[Key] = &[
    key("leave_drain_time", Duration, "time that in-flight requests get to finish during shutdown").default("5s"),
    key("raft_multiplier", Int,
        "factor from 1 to 10 for the Raft timeouts; at 1, a failed leader is replaced within 0.3 to \
         0.6 s (Consul's default is 5)")
        .default("1"),
    key("rpc_hold_timeout", Duration,
        "time for which writes, renewals and reads wait for a leader, at least `1s`; blocking queries, event streams and \
         lock queues always wait for 7 seconds")
        .default("7s").reloadable(),
    ignored("enable_xds_load_balancing"),
    ignored("grpc_keepalive_interval"),
    ignored("grpc_keepalive_timeout"),
];

#[rustfmt::skip]
const PORTS: &[Key] = &[
    key("dns", Int, "port of the [DNS interface](../operations/dns.md), for UDP and TCP; 0 or less disables it")
        .flag("dns-port", "PORT").default_description("8600, if it is free"),
    key("http", Int, "port of the HTTP API; 0 or less disables it").flag("http-port", "PORT").default("8500"),
    key("https", Int,
        "port of the HTTPS API; requires a certificate")
        .flag("https-port", "PORT").default_description("none"),
    key("serf_lan", Int, "port on which other agents join the cluster, as listed in their `retry_join`").flag("serf-lan-port", "PORT").default("8301"),
    key("serf_wan", Int, "port on which a server accepts other datacenters; -1 disables federation")
        .flag("serf-wan-port", "PORT").default_description("8302, if it is free"),
    key("server", Int,
        "server RPC port, used for traffic between agents and shown in `/v1/status/leader`")
        .flag("server-port", "PORT").default("8300"),
    ignored_flag("grpc", "grpc-port", Int),
    ignored_flag("grpc_tls", "grpc-tls-port", Int),
    ignored("expose_max_port"),
    ignored("expose_min_port"),
    ignored("proxy_max_port"),
    ignored("proxy_min_port"),
    ignored("sidecar_max_port"),
    ignored("sidecar_min_port"),
];

#[rustfmt::skip]
const TLS: &[Key] = &[
    key("defaults", Object(TLS_LISTENER),
        "defaults for `tls.https` and `tls.internal_rpc`"),
    key("https", Object(TLS_LISTENER),
        "TLS settings of the HTTPS listener; `verify_outgoing` and `verify_server_hostname` have no \
         effect here"),
    key("internal_rpc", Object(TLS_INTERNAL_RPC), "[TLS settings for connections between agents](../operations/cluster.md#securing-server-traffic)"),
    ignored("grpc"),
];

#[rustfmt::skip]
const TLS_LISTENER: &[Key] = &[
    key("ca_file", Text, "PEM file of the CA certificates for verifying client certificates").reloadable(),
    key("ca_path", Text, "directory of PEM files with CA certificates, used if `ca_file` is not set").reloadable(),
    key("cert_file", Text, "PEM file of the agent's certificate").reloadable(),
    key("key_file", Text, "PEM file of the private key for `cert_file`").reloadable(),
    key("verify_incoming", Bool, "require clients to present a certificate from a trusted CA; a reload applies it to HTTPS only").default_description("false").reloadable(),
    key("verify_outgoing", Bool, "in `tls.defaults`, the default for `tls.internal_rpc.verify_outgoing`; has no effect on HTTPS").default_description("false"),
    key("verify_server_hostname", Bool, "in `tls.defaults`, the default for `tls.internal_rpc.verify_server_hostname`; has no effect on HTTPS").default_description("false"),
    key("tls_cipher_suites", Text,
        "comma-separated TLS 1.2 cipher suites to offer, by their Go names; TLS 1.3 suites are \
         always offered")
        .default_description("all").reloadable(),
    key("tls_ecdh_curves", Texts,
        "key exchange groups to offer, of `X25519`, `P256` and `P384`; others are skipped")
        .default_description("all").reloadable(),
    key("tls_min_version", Text, "minimum TLS version: `TLSv1_2` or `TLSv1_3`; older versions are never used").default_description("`TLSv1_2`").reloadable(),
];

/// The keys of `tls.internal_rpc`, which applies to connections between agents.
#[rustfmt::skip]
const TLS_INTERNAL_RPC: &[Key] = &[
    key("ca_file", Text,
        "PEM file of the CA certificates for [verifying other agents](../operations/cluster.md#securing-server-traffic)")
        .default_description("`tls.defaults.ca_file`")
        .reloadable(),
    key("ca_path", Text, "directory of PEM files with CA certificates, used if `ca_file` is not set").reloadable(),
    key("cert_file", Text, "PEM file of the certificate that this agent presents to other agents").default_description("`tls.defaults.cert_file`").reloadable(),
    key("key_file", Text, "PEM file of the private key for `cert_file`").default_description("`tls.defaults.key_file`").reloadable(),
    key("verify_incoming", Bool, "on a server, refuse agents without a certificate from a trusted CA")
        .default_description("`tls.defaults.verify_incoming`"),
    key("verify_outgoing", Bool, "connect to servers with TLS, and require a certificate from a trusted CA")
        .default_description("`tls.defaults.verify_outgoing`"),
    key("verify_server_hostname", Bool,
        "accept only a certificate for `server.DATACENTER.DOMAIN` from a server; implies `verify_outgoing`")
        .default_description("`tls.defaults.verify_server_hostname`"),
    key("tls_ecdh_curves", Texts, "must include `X25519`, which all encrypted connections between agents use")
        .default_description("`tls.defaults.tls_ecdh_curves`"),
    // The following two keys are ignored, because connections between agents always use TLS 1.3.
    silent("tls_cipher_suites"),
    silent("tls_min_version"),
];

#[rustfmt::skip]
const UI_CONFIG: &[Key] = &[
    key("enabled", Bool, "serve the web UI at `/ui/` and `/mod/dashboard/`").default_description("true").reloadable(),
    key("content_path", Text, "URL path at which the web UI is served").default_description("`/ui/`").reloadable(),
    ignored("dashboard_url_templates"),
    ignored("dir"),
    ignored("metrics_provider"),
    ignored("metrics_provider_files"),
    ignored("metrics_provider_options_json"),
    ignored("metrics_proxy"),
];

#[rustfmt::skip]
const UNIX_SOCKETS: &[Key] = &[
    key("mode", Text, "file mode of Unix sockets, as a quoted octal number").default_description("determined by the umask"),
    key("group", Text, "group that owns Unix sockets, by name or numeric ID").default_description("the process's group"),
    key("user", Text, "user that owns Unix sockets, by name or numeric ID").default_description("the process's user"),
];

/// Returns every configuration key that holds a value rather than a block, with its full name, such as
/// `ports.http`.
pub fn leaves() -> impl Iterator<Item = (String, &'static Key)> {
    fn collect_leaves(keys: &'static [Key], path: &str, found: &mut Vec<(String, &'static Key)>) {
        for key in keys {
            let name = format!("{path}{}", key.name);
            match key.kind {
                Object(inner) | Named(inner) => collect_leaves(inner, &format!("{name}."), found),
                _ => found.push((name, key)),
            }
        }
    }
    static LEAVES: LazyLock<Vec<(String, &'static Key)>> = LazyLock::new(|| {
        let mut found = Vec::new();
        collect_leaves(ROOT, "", &mut found);
        found
    });
    LEAVES.iter().map(|(name, key)| (name.clone(), *key))
}

/// Sets the value of a nested configuration key such as `ports.http` in `map`, creating intermediate objects
/// as needed.
pub fn set(map: &mut Map<String, Value>, name: &str, value: Value) {
    match name.split_once('.') {
        None => {
            map.insert(name.to_owned(), value);
        }
        Some((first, rest)) => {
            let inner = map.entry(first).or_insert_with(|| Value::Object(Map::new()));
            if let Value::Object(inner) = inner {
                set(inner, rest, value);
            }
        }
    }
}

/// Returns the key most similar to a misspelled name, if any is similar enough to suggest.
pub(crate) fn closest(keys: &[Key], misspelled: &str) -> Option<&'static str> {
    const SIMILARITY_MIN: f64 = 0.85;
    keys.iter()
        .map(|key| (strsim::jaro_winkler(key.name, misspelled), key.name))
        .filter(|(similarity, _)| *similarity >= SIMILARITY_MIN)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renders the table of keys for `docs/reference/configuration.md`.
    fn render_table() -> String {
        let mut table =
            "| key | flag | default | reload | meaning |\n| --- | --- | --- | --- | --- |\n".to_owned();
        for (name, key) in leaves().filter(|(_, key)| key.support == Support::Implemented) {
            let flag = match key.flag {
                Some((flag, value)) => format!("`-{flag} {value}").trim_end().to_owned() + "`",
                None => String::new(),
            };
            let default = key.default.map(|value| format!("`{value}`"));
            let default = default.unwrap_or_else(|| key.default_description.to_owned());
            let reload = if key.is_reloadable { "yes" } else { "" };
            table.extend([format!(
                "| `{name}` | {flag} | {default} | {reload} | {} |\n",
                key.description
            )]);
        }
        table.replace("|  |", "| |").replace("|  |", "| |")
    }

    /// Checks the table of keys in the manual against the schema. Run
    /// `LICTOR_WRITE_DOCS=1 cargo test -p lictor-config` to regenerate the table.
    #[test]
    fn configuration_docs_table_is_up_to_date() {
        const BEGIN: &str = "<!-- Generated from the schema in lictor-config -->\n\n";
        let root = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo should set CARGO_MANIFEST_DIR");
        let path = std::path::PathBuf::from(root).join("../../docs/reference/configuration.md");
        let description =
            std::fs::read_to_string(&path).expect("failed to read docs/reference/configuration.md");
        let (before, after) = description
            .split_once(BEGIN)
            .expect("docs/reference/configuration.md should contain the table marker");
        let (_, after) = after
            .split_once("\n\n")
            .expect("the table should be followed by a blank line");
        let expected = format!("{before}{BEGIN}{}\n{after}", render_table());

        if std::env::var_os("LICTOR_WRITE_DOCS").is_some() {
            std::fs::write(&path, &expected).expect("failed to write docs/reference/configuration.md");
        }
        let is_same = description == expected || std::env::var_os("LICTOR_WRITE_DOCS").is_some();
        assert!(
            is_same,
            "docs/reference/configuration.md is not up to date: run this test with LICTOR_WRITE_DOCS=1"
        );
    }

    #[test]
    fn no_key_is_listed_twice() {
        let mut names: Vec<_> = ROOT.iter().map(|key| key.name).collect();
        names.sort_unstable();
        let before = names.len();
        names.dedup();

        assert_eq!(names.len(), before);
    }

    #[test]
    fn misspelled_key_gets_a_suggestion() {
        assert_eq!(closest(ROOT, "datacentre"), Some("datacenter"));
        assert_eq!(closest(ROOT, "quux"), None);
    }
}
