//! The table of configuration keys: all that is said of a key is said here.
//!
//! From it come the check of files and flags before they are merged, so that a mistake is reported with the file and the
//! dotted name of the key; the flags of `lictor agent` with their help and completion; the defaults; the warnings for keys
//! without effect; what a reload takes over; and the keys in `docs/configuration.md`.

use std::sync::LazyLock;

use serde_json::{Map, Value};

use super::definitions::{CHECK, SERVICE, WATCH};

/// What a value must look like, and how values of several sources become one.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    /// `true` or `false`. As for all single values, the last one counts.
    Bool,
    /// A whole number.
    Int,
    /// Any number.
    Number,
    /// Text.
    Text,
    /// Text in Go's duration form, such as `1m30s`.
    Duration,
    /// A list of texts; one text stands for a list of one. Lists are joined.
    Texts,
    /// Values of one kind by names that people choose. Maps are merged.
    Map(&'static Kind),
    /// One object or a list of them, kept under the given plural name. Lists are joined.
    Objects(&'static str, &'static [Key]),
    /// The same of services or checks, which are kept in the form of the API.
    Definitions(&'static str, &'static [Key]),
    /// A service within another one.
    Service,
    /// An object with keys of its own.
    Object(&'static [Key]),
    /// The same with a name before it, as in `sink "NAME" { ... }`. There is one, and its name says nothing.
    Named(&'static [Key]),
    /// Not looked into.
    Any,
}

/// What becomes of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// Lictor acts on it.
    Acted,
    /// It belongs to a part that Lictor does not have: accepted, and named in the log when it is set.
    Absent,
    /// The same, but nobody may rely on it in vain: refused when it is set, with these words.
    Refused(&'static str),
    /// It changes nothing here and is not worth a word in the log.
    Silent,
}

/// One row of the table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) usage: Use,
    /// What it is for, in Markdown; the help of its flag.
    pub(crate) text: &'static str,
    /// The flag that says the same, and what follows it.
    pub(crate) flag: Option<(&'static str, &'static str)>,
    /// What counts when nothing is given.
    pub(crate) default: Option<&'static str>,
    /// What counts then, in words.
    pub(crate) otherwise: &'static str,
    /// Whether a reload takes it over.
    pub(crate) is_reloaded: bool,
}

impl Key {
    /// Whether a name means this key. Case and underscores do not matter: `NodeName` is `node_name`.
    pub(super) fn is_called(&self, name: &str) -> bool {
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

    pub(super) const fn default(mut self, value: &'static str) -> Self {
        self.default = Some(value);
        self
    }

    const fn otherwise(mut self, words: &'static str) -> Self {
        self.otherwise = words;
        self
    }

    const fn reloaded(mut self) -> Self {
        self.is_reloaded = true;
        self
    }
}

pub(super) const fn key(name: &'static str, kind: Kind, text: &'static str) -> Key {
    Key {
        name,
        kind,
        usage: Use::Acted,
        text,
        flag: None,
        default: None,
        otherwise: "",
        is_reloaded: false,
    }
}

const fn absent(name: &'static str) -> Key {
    Key {
        usage: Use::Absent,
        ..key(name, Kind::Any, "")
    }
}

/// One that Consul has a flag for.
const fn absent_flag(name: &'static str, flag: &'static str, kind: Kind) -> Key {
    Key {
        usage: Use::Absent,
        ..key(name, kind, "accepted, and without effect").flag(flag, "VALUE")
    }
}

/// One that would protect something.
const fn refused(key: Key, why: &'static str) -> Key {
    Key {
        usage: Use::Refused(why),
        ..key
    }
}

const fn silent(name: &'static str) -> Key {
    Key {
        usage: Use::Silent,
        ..key(name, Kind::Any, "")
    }
}

use Kind::{Bool, Definitions, Duration, Int, Map as MapOf, Named, Number, Object, Objects, Text, Texts};

pub(super) const WHO_MAY_JOIN: &str = "agents of every network could still join: protect the cluster with a key (encrypt) or \
    certificates, and its ports with a firewall, then leave this out";

/// The keys of the top level.
#[rustfmt::skip]
pub(crate) const ROOT: &[Key] = &[
    key("acl", Object(ACL), ""),
    key("acl_agent_master_token", Text, "older name of `acl.tokens.agent_recovery`").reloaded(),
    key("acl_agent_token", Text, "older name of `acl.tokens.agent`").reloaded(),
    key("acl_datacenter", Text, "turns `acl.enabled` on, as in Consul"),
    key("acl_default_policy", Text, "older name of `acl.default_policy`"),
    key("acl_down_policy", Text, "older name of `acl.down_policy`"),
    key("acl_enable_key_list_policy", Bool, "older name of `acl.enable_key_list_policy`"),
    key("acl_master_token", Text, "older name of `acl.tokens.initial_management`"),
    key("acl_token", Text, "older name of `acl.tokens.default`").reloaded(),
    key("acl_ttl", Duration, "older name of `acl.token_ttl`"),
    key("addr", Texts,
        "one more address for HTTP, or a list of them: the same paths on another port, such as etcd's 4001")
        .flag("addr", "HOST:PORT"),
    key("addresses", Object(ADDRESSES), ""),
    key("advertise_addr", Text,
        "what others are told to reach this one at")
        .flag("advertise", "IP").otherwise("`bind_addr`, or the address of the default route"),
    key("audit", Object(AUDIT), ""),
    key("auto_config", Object(AUTO_CONFIG), ""),
    key("auto_encrypt", Object(AUTO_ENCRYPT), ""),
    key("autopilot", Object(AUTOPILOT), ""),
    key("bind_addr", Text,
        "address for other servers")
        .flag("bind", "IP").otherwise("`0.0.0.0`; `127.0.0.1` with `-dev`"),
    key("bootstrap", Bool, "this server forms a cluster of its own").flag("bootstrap", "").default("false"),
    key("bootstrap_expect", Int,
        "how many servers form the cluster; 1 is the same as `bootstrap`")
        .flag("bootstrap-expect", "COUNT").default("0"),
    key("ca_file", Text, "older name of `tls.defaults.ca_file`").reloaded(),
    key("ca_path", Text, "older name of `tls.defaults.ca_path`").reloaded(),
    key("cert_file", Text, "older name of `tls.defaults.cert_file`").reloaded(),
    key("check", Definitions("checks", CHECK), "a check definition, or a list of them").reloaded(),
    key("check_output_max_size", Int,
        "bytes of a check's output that are kept")
        .flag("check_output_max_size", "BYTES").default("4096"),
    key("check_update_interval", Duration,
        "how long the catalog may lack a check's new output while its status stays; `0s`: it never does")
        .default("5m"),
    key("checks", Definitions("checks", CHECK), "check definitions").reloaded(),
    key("client_addr", Text,
        "addresses for HTTP and HTTPS, separated by spaces; `unix://PATH` for a socket")
        .flag("client", "ADDRESSES").default("127.0.0.1"),
    key("cors", Texts,
        "origins whose pages may read the answers, separated by commas, see [below](#pages-of-other-origins)")
        .flag("cors", "ORIGINS").otherwise("none").reloaded(),
    key("data_dir", Text,
        "folder for everything durable; created if missing, and readable by its owner alone; required without \
         `-dev`")
        .flag("data-dir", "DIR"),
    key("datacenter", Text, "name of the datacenter: letters, digits, `-`, `_`").flag("datacenter", "NAME").default("dc1"),
    key("default_query_time", Duration,
        "how long a blocking query waits that names no `wait`")
        .flag("default-query-time", "DURATION").default("300s"),
    key("disable_http_unprintable_char_filter", Bool,
        "paths may have control characters in them, for keys that were made with such")
        .default("false").reloaded(),
    key("disable_keyring_file", Bool, "cluster keys are not kept on disk: after a restart `encrypt` counts again")
        .flag("disable-keyring-file", "").default("false"),
    key("discard_check_output", Bool, "the output of checks is not kept").default("false"),
    key("domain", Text,
        "certificates of servers have the name `server.DATACENTER.DOMAIN`")
        .flag("domain", "DOMAIN").default("lictor"),
    key("enable_local_script_checks", Bool,
        "checks from files may run scripts")
        .flag("enable-local-script-checks", "").default("false"),
    key("enable_script_checks", Bool,
        "checks may run scripts, also those registered over HTTP")
        .flag("enable-script-checks", "").default("false"),
    key("encrypt", Text, "the cluster key, made by `lictor keygen`, the same on all servers").flag("encrypt", "KEY"),
    key("http_config", Object(HTTP_CONFIG), ""),
    key("key_file", Text, "older name of `tls.defaults.key_file`").reloaded(),
    key("leave_on_terminate", Bool, "SIGTERM leaves the cluster").otherwise("false; true for a client agent"),
    key("limits", Object(LIMITS), ""),
    key("log_file", Text, "also append the log to this file; in a folder, to `consul.log`").flag("log-file", "FILE"),
    key("log_json", Bool, "write the log as JSON, one object a line").flag("log-json", "").default("false"),
    key("log_level", Text,
        "the lowest level of the log: `trace`, `debug`, `info`, `warn`, `err`, `off`")
        .flag("log-level", "LEVEL").default("info").reloaded(),
    key("log_rotate_bytes", Int, "a file that would grow beyond it is put aside; 0 for no bound")
        .flag("log-rotate-bytes", "BYTES").default("0"),
    key("log_rotate_duration", Duration, "so is one that is older; `0s` for no bound")
        .flag("log-rotate-duration", "DURATION").default("24h"),
    key("log_rotate_max_files", Int, "files put aside that are kept; 0 for all, -1 for none")
        .flag("log-rotate-max-files", "COUNT").default("0"),
    key("max_query_time", Duration,
        "how long a blocking query waits at most")
        .flag("max-query-time", "DURATION").default("600s"),
    key("node_id", Text, "id of this node, a uuid").flag("node-id", "UUID").otherwise("made once, kept in the data directory"),
    key("node_meta", MapOf(&Text),
        "up to 64 pairs that describe this node")
        .flag("node-meta", "KEY:VALUE").otherwise("none").reloaded(),
    key("node_name", Text, "name of the node").flag("node", "NAME").otherwise("the host's name"),
    key("performance", Object(PERFORMANCE), ""),
    key("pid_file", Text, "file that holds the process id while the agent runs").flag("pid-file", "FILE"),
    key("ports", Object(PORTS), ""),
    key("primary_datacenter", Text,
        "the same name: with access control on another one is refused, as each datacenter has tokens of its own").otherwise("`datacenter`"),
    key("retry_interval", Duration,
        "pause between two attempts to join that nobody answered")
        .flag("retry-interval", "DURATION").otherwise("well below a second"),
    key("retry_join", Texts, "addresses of servers to join; tried until one answers").flag("retry-join", "ADDRESS"),
    key("retry_max", Int,
        "attempts to join after which the process ends with exit code 1; 0 for no end")
        .flag("retry-max", "COUNT").default("0"),
    key("serf_lan", Text, "address of `ports.serf_lan`").flag("serf-lan-bind", "IP").otherwise("`bind_addr`"),
    key("serf_wan", Text, "address of `ports.serf_wan`").flag("serf-wan-bind", "IP").otherwise("`bind_addr`"),
    key("server", Bool,
        "run as a server; else as a [client agent](operations.md#an-agent-on-every-host)")
        .flag("server", "").otherwise("false; true with `-dev`"),
    key("service", Definitions("services", SERVICE), "a service definition, or a list of them").reloaded(),
    key("services", Definitions("services", SERVICE), "service definitions").reloaded(),
    key("session_ttl_min", Duration,
        "shortest TTL of a session, 24h at most. The leader's counts on all servers")
        .default("10s"),
    key("skip_leave_on_interrupt", Bool,
        "SIGINT stops without leaving the cluster")
        .otherwise("true; false for a client agent"),
    key("slow_operation_threshold", Duration,
        "Lictor's own: requests, syncs of the Raft log and applies that take longer are [told in the \
         log](observability.md#slow-operations); `0s` for none")
        .default("1s").reloaded(),
    key("start_join", Texts, "the same as `retry_join`").flag("join", "ADDRESS"),
    key("tls", Object(TLS), ""),
    key("tls_cipher_suites", Text, "older name of `tls.defaults.tls_cipher_suites`").reloaded(),
    key("tls_min_version", Text, "older name of `tls.defaults.tls_min_version`").reloaded(),
    key("ui", Bool, "older name of `ui_config.enabled`").flag("ui", "").reloaded(),
    key("ui_config", Object(UI_CONFIG), ""),
    key("ui_content_path", Text, "older name of `ui_config.content_path`").flag("ui-content-path", "PATH").reloaded(),
    key("unix_sockets", Object(UNIX_SOCKETS), ""),
    key("verify_incoming", Bool, "older name of `tls.https.verify_incoming`").reloaded(),
    key("verify_incoming_https", Bool, "the same, and wins over it").reloaded(),
    key("verify_incoming_rpc", Bool, "older name of `tls.internal_rpc.verify_incoming`"),
    key("verify_outgoing", Bool, "older name of `tls.defaults.verify_outgoing`"),
    key("verify_server_hostname", Bool, "older name of `tls.defaults.verify_server_hostname`"),
    key("watches", Objects("watches", WATCH), "what to run when something changes, see [below](#watches)")
        .otherwise("none").reloaded(),
    absent("acl_disabled_ttl"),
    absent("acl_enforce_version_8"),
    absent("acl_replication_token"),
    absent("advertise_addr_ipv4"),
    absent("advertise_addr_ipv6"),
    absent_flag("advertise_addr_wan", "advertise-wan", Text),
    absent("advertise_addr_wan_ipv4"),
    absent("advertise_addr_wan_ipv6"),
    absent("advertise_reconnect_timeout"),
    absent("ae_interval"),
    absent_flag("alt_domain", "alt-domain", Text),
    absent_flag("auto_reload_config", "auto-reload-config", Bool),
    absent("cache"),
    absent("check_deregister_interval_min"),
    absent("check_reap_interval"),
    absent("cloud"),
    absent("config_entries"),
    absent("connect"),
    absent("consul"),
    absent("default_intention_policy"),
    absent("disable_coordinates"),
    absent("disable_remote_exec"),
    absent("discovery_max_stale"),
    absent("dns_config"),
    absent("enable_acl_replication"),
    absent("enable_agent_tls_for_checks"),
    absent("enable_central_service_config"),
    absent("enable_debug"),
    absent_flag("enable_syslog", "syslog", Bool),
    absent("encrypt_verify_incoming"),
    absent("encrypt_verify_outgoing"),
    absent("experiments"),
    absent("gossip_lan"),
    absent("gossip_wan"),
    absent("license_path"),
    absent("locality"),
    absent_flag("non_voting_server", "non-voting-server", Bool),
    absent("partition"),
    absent("peering"),
    absent_flag("primary_gateways", "primary-gateway", Texts),
    absent("primary_gateways_interval"),
    absent_flag("protocol", "protocol", Int),
    absent("raft_boltdb"),
    absent("raft_logstore"),
    absent("raft_prevote_disabled"),
    absent_flag("raft_protocol", "raft-protocol", Int),
    absent("raft_snapshot_interval"),
    absent("raft_snapshot_threshold"),
    absent("raft_trailing_logs"),
    absent_flag("read_replica", "read-replica", Bool),
    absent("reap"),
    absent("reconnect_timeout"),
    absent("reconnect_timeout_wan"),
    absent_flag("recursors", "recursor", Texts),
    absent_flag("rejoin_after_leave", "rejoin", Bool),
    absent_flag("retry_interval_wan", "retry-interval-wan", Text),
    absent_flag("retry_join_wan", "retry-join-wan", Texts),
    absent_flag("retry_max_wan", "retry-max-wan", Int),
    absent("rpc"),
    absent_flag("segment", "segment", Text),
    absent("segment_limit"),
    absent("segment_name_limit"),
    absent("segments"),
    refused(absent_flag("serf_lan_allowed_cidrs", "serf-lan-allowed-cidrs", Texts), WHO_MAY_JOIN),
    refused(absent_flag("serf_wan_allowed_cidrs", "serf-wan-allowed-cidrs", Texts), WHO_MAY_JOIN),
    absent("server_name"),
    absent("server_rejoin_age_max"),
    absent("snapshot_agent"),
    absent_flag("start_join_wan", "join-wan", Texts),
    absent("sync_coordinate_interval_min"),
    absent("sync_coordinate_rate_target"),
    absent("syslog_facility"),
    absent("tagged_addresses"),
    absent("telemetry"),
    absent("tls_prefer_server_cipher_suites"),
    absent("translate_wan_addrs"),
    absent_flag("ui_dir", "ui-dir", Text),
    absent("use_streaming_backend"),
    absent("xds"),
    // Of no effect by their nature: Consul's update check, host id and the mark of a configuration's age.
    silent("disable_anonymous_signature"),
    Key { usage: Use::Silent, ..absent_flag("disable_host_node_id", "disable-host-node-id", Bool) },
    silent("disable_update_check"),
    silent("reporting"),
    silent("revision"),
    silent("version"),
    silent("version_metadata"),
    silent("version_prerelease"),
];

#[rustfmt::skip]
const ACL: &[Key] = &[
    key("default_policy", Text, "`deny`, or `allow`: what holds where no rule speaks of a thing").otherwise("`allow`"),
    key("down_policy", Text,
        "what tokens may do at a client agent that no server answers: `allow`, `deny`, or what was known last \
        (`extend-cache`, `async-cache`)")
        .otherwise("`extend-cache`"),
    key("enable_key_list_policy", Bool, "lists of keys take the right to `list`").otherwise("false"),
    key("enable_token_persistence", Bool, "tokens that are set by `/v1/agent/token/` outlive a restart")
        .otherwise("false"),
    key("enabled", Bool, "requests may do what their token may, see [access control](security.md)").otherwise("false"),
    key("policy_ttl", Duration, "the same as `acl.token_ttl`: the shortest of them counts").otherwise("`acl.token_ttl`"),
    key("role_ttl", Duration, "the same").otherwise("`acl.token_ttl`"),
    key("token_ttl", Duration, "how long a client agent goes by what a server said of a token").default("30s"),
    key("tokens", Object(ACL_TOKENS), ""),
    absent("enable_token_replication"),
    refused(absent("msp_disable_bootstrap"),
        "the first management token could still be made by anybody: set acl.tokens.initial_management instead"),
];

#[rustfmt::skip]
const ACL_TOKENS: &[Key] = &[
    key("agent", Text, "the token of this agent's own work").otherwise("`acl.tokens.default`").reloaded(),
    key("agent_master", Text, "older name of `acl.tokens.agent_recovery`").reloaded(),
    key("agent_recovery", Text, "a secret by which this agent can be managed while no server answers").reloaded(),
    key("config_file_service_registration", Text, "the token of services and checks in configuration files that name none")
        .otherwise("`acl.tokens.default`").reloaded(),
    key("default", Text, "the token of requests without one").otherwise("the anonymous one").reloaded(),
    key("initial_management", Text,
        "a token that may do everything, which the first leader makes").otherwise("`lictor acl bootstrap` makes one"),
    key("master", Text, "older name of it"),
    absent("dns"),
    absent("managed_service_provider"),
    absent("replication"),
];

#[rustfmt::skip]
const ADDRESSES: &[Key] = &[
    key("http", Text, "addresses for HTTP alone").otherwise("`client_addr`"),
    key("https", Text, "addresses for HTTPS alone").otherwise("`client_addr`"),
    absent("dns"),
    absent("grpc"),
    absent("grpc_tls"),
];

#[rustfmt::skip]
const AUDIT: &[Key] = &[
    key("enabled", Bool, "keep an [audit log](security.md#who-did-what)").default("false"),
    key("modified_by", Bool, "Lictor's own: note with each key [who wrote it last, and when](security.md#who-wrote-a-key); works without `enabled`, too")
        .default("false")
        .reloaded(),
    key("reads", Bool, "Lictor's own: tell of reads, too; refused ones are always told of").default("false"),
    key("sink", Named(AUDIT_SINK), ""),
];

#[rustfmt::skip]
const AUDIT_SINK: &[Key] = &[
    key("delivery_guarantee", Text,
        "`best-effort`: lines that cannot be written are dropped; Lictor's own `enforced`: their requests are refused")
        .default("best-effort"),
    key("format", Text, "`json`").default("json"),
    key("mode", Text, "permissions of new files, octal, in quotes").default("0600"),
    key("path", Text, "the file, as in `sink \"NAME\" { path = \"...\" }`"),
    key("rotate_bytes", Int, "a file that would grow beyond it is put aside; 0 for no bound").default("0"),
    key("rotate_duration", Duration, "so is one that is older; `0s` for no bound").default("24h"),
    key("rotate_max_files", Int, "files put aside that are kept; 0 for all, -1 for none").default("0"),
    key("type", Text, "`file`, or Lictor's own `stdout` for standard output").default("file"),
];

#[rustfmt::skip]
const AUTO_CONFIG: &[Key] = &[
    refused(absent("enabled"),
        "agents get no settings from servers: give this one its key (encrypt), certificate and rules (acl) itself"),
    absent("authorization"),
    absent("dns_sans"),
    absent("intro_token"),
    absent("intro_token_file"),
    absent("ip_sans"),
    absent("server_addresses"),
];

#[rustfmt::skip]
const AUTO_ENCRYPT: &[Key] = &[
    key("tls", Bool, "connections to servers are protected by certificates, which are not fetched: give `cert_file`")
        .otherwise("false"),
    absent("allow_tls"),
    absent("dns_san"),
    absent("ip_san"),
];

#[rustfmt::skip]
const AUTOPILOT: &[Key] = &[
    key("cleanup_dead_servers", Bool, "remove servers that failed when a new one joins").default("true"),
    key("last_contact_threshold", Duration, "longest silence of a healthy server").default("200ms"),
    key("max_trailing_logs", Int, "entries that a healthy server lags at most").default("250"),
    key("min_quorum", Int, "servers that removals leave at least").default("0"),
    key("server_stabilization_time", Duration,
        "how long a new server must be healthy before it votes")
        .default("10s"),
    absent("disable_upgrade_migration"),
    absent("redundancy_zone_tag"),
    absent("upgrade_version_tag"),
];

#[rustfmt::skip]
const HTTP_CONFIG: &[Key] = &[
    key("allow_write_http_from", Texts,
        "networks such as `10.0.0.0/8` that may write over HTTP and read the cluster's keys; others, and Unix \
         sockets, get 403")
        .flag("allow-write-http-from", "CIDR").otherwise("all").reloaded(),
    key("allowed_hosts", Texts,
        "Lictor's own: further names that clients on loopback may call this server by, such as `*.example.com`, \
         see [below](#pages-of-other-origins)")
        .otherwise("none").reloaded(),
    key("block_endpoints", Texts,
        "paths that begin with one of these answer 403; so does what else leads to keys that are blocked \
         (`/v1/txn`, `/v1/snapshot`, `/v1/locks`, `/v1/kv-watch`)")
        .otherwise("none").reloaded(),
    key("max_header_bytes", Int, "bound of a request's head").otherwise("64 KiB"),
    key("response_headers", MapOf(&Text),
        "headers of every answer; those of the API itself win, but for `Vary`")
        .otherwise("none").reloaded(),
    absent("use_cache"),
];

#[rustfmt::skip]
const LIMITS: &[Key] = &[
    key("http_max_conns_per_client", Int, "connections of one client address; 0 or less for no limit").reloaded().default("200"),
    key("https_handshake_timeout", Duration, "how long a TLS handshake may take; 0 means a minute").default("5s"),
    key("kv_max_value_size", Int, "bytes of one value; 2 MiB at most").default("524288"),
    key("request_limits", Object(REQUEST_LIMITS), ""),
    key("txn_max_ops", Int, "operations of a transaction; 8192 at most. Not a setting of Consul's").default("128"),
    key("txn_max_req_len", Int,
        "bytes of a transaction; 2 MiB at most")
        .otherwise("524288, or `limits.kv_max_value_size` if that is larger"),
    absent("rpc_client_timeout"),
    absent("rpc_handshake_timeout"),
    absent("rpc_max_burst"),
    absent("rpc_max_conns_per_client"),
    absent("rpc_rate"),
];

#[rustfmt::skip]
const REQUEST_LIMITS: &[Key] = &[
    key("mode", Text,
        "what happens to requests above the rates: `disabled` (nothing), `permissive` (the log tells), `enforcing` (429)")
        .default("disabled"),
    key("read_rate", Number, "reads a second, below 0 for no limit").default("-1"),
    key("write_rate", Number, "writes a second, below 0 for no limit").default("-1"),
];

#[rustfmt::skip]
const PERFORMANCE: &[Key] = &[
    key("leave_drain_time", Duration, "how long requests may take to finish when the server stops").default("5s"),
    key("raft_multiplier", Int,
        "1 to 10, stretches timeouts between servers; at 1 a dead leader is replaced within 0.3 to 0.6 s \
         (Consul: 5)")
        .default("1"),
    absent("grpc_keepalive_interval"),
    absent("grpc_keepalive_timeout"),
    absent("rpc_hold_timeout"),
];

#[rustfmt::skip]
const PORTS: &[Key] = &[
    key("http", Int, "port of HTTP; 0 or below: none").flag("http-port", "PORT").default("8500"),
    key("https", Int,
        "port of HTTPS, served when there is a certificate")
        .flag("https-port", "PORT").otherwise("none"),
    key("serf_lan", Int, "where other servers' `retry_join` points").flag("serf-lan-port", "PORT").default("8301"),
    key("serf_wan", Int,
        "where servers of other datacenters may join as well, see [compatibility.md](compatibility.md#http-api)")
        .flag("serf-wan-port", "PORT").otherwise("none"),
    key("server", Int,
        "port for other servers, shown in `/v1/status/leader`")
        .flag("server-port", "PORT").default("8300"),
    absent_flag("dns", "dns-port", Int),
    absent_flag("grpc", "grpc-port", Int),
    absent_flag("grpc_tls", "grpc-tls-port", Int),
    absent("expose_max_port"),
    absent("expose_min_port"),
    absent("proxy_max_port"),
    absent("proxy_min_port"),
    absent("sidecar_max_port"),
    absent("sidecar_min_port"),
];

#[rustfmt::skip]
const TLS: &[Key] = &[
    key("defaults", Object(TLS_LISTENER),
        "for what `tls.https` and `tls.internal_rpc` leave out; its `verify_incoming` is for `tls.https` alone"),
    key("https", Object(TLS_LISTENER),
        "of the HTTPS listener; `verify_outgoing` and `verify_server_hostname` mean nothing to it"),
    key("internal_rpc", Object(TLS_INTERNAL_RPC), "between servers, see [operations.md](operations.md#protecting-it)"),
    absent("grpc"),
];

#[rustfmt::skip]
const TLS_LISTENER: &[Key] = &[
    key("ca_file", Text, "PEM file of the authorities that client certificates come from").reloaded(),
    key("ca_path", Text, "a folder of such files, read where there is no `ca_file`").reloaded(),
    key("cert_file", Text, "PEM file of the certificate").reloaded(),
    key("key_file", Text, "PEM file of its key").reloaded(),
    key("verify_incoming", Bool, "HTTPS clients must present a certificate").otherwise("false").reloaded(),
    key("verify_outgoing", Bool, "see `tls.internal_rpc`; means nothing to HTTPS").otherwise("false"),
    key("verify_server_hostname", Bool, "the same").otherwise("false"),
    key("tls_cipher_suites", Text,
        "those of TLS 1.2 that are offered, separated by commas, in Go's names; those of TLS 1.3 always are")
        .otherwise("all").reloaded(),
    key("tls_min_version", Text, "`TLSv1_2` or `TLSv1_3`; older ones are never spoken").otherwise("`TLSv1_2`").reloaded(),
];

/// Between servers.
#[rustfmt::skip]
const TLS_INTERNAL_RPC: &[Key] = &[
    key("ca_file", Text,
        "PEM file of the authorities that servers' certificates come from, see [operations.md](operations.md#protecting-it)")
        .otherwise("`tls.defaults.ca_file`")
        .reloaded(),
    key("ca_path", Text, "a folder of such files, read where there is no `ca_file`").reloaded(),
    key("cert_file", Text, "PEM file of the certificate").otherwise("`tls.defaults.cert_file`").reloaded(),
    key("key_file", Text, "PEM file of its key").otherwise("`tls.defaults.key_file`").reloaded(),
    key("verify_incoming", Bool,
        "with any of these three, servers show and check certificates, both ways, names included")
        .otherwise("false"),
    key("verify_outgoing", Bool, "the same").otherwise("`tls.defaults.verify_outgoing`"),
    key("verify_server_hostname", Bool, "the same").otherwise("`tls.defaults.verify_server_hostname`"),
    // They speak TLS 1.3 alone.
    silent("tls_cipher_suites"),
    silent("tls_min_version"),
];

#[rustfmt::skip]
const UI_CONFIG: &[Key] = &[
    key("enabled", Bool, "serve the web page at `/ui/` and `/mod/dashboard/`").otherwise("true").reloaded(),
    key("content_path", Text, "where it is served instead of at `/ui/`").otherwise("`/ui/`").reloaded(),
    absent("dashboard_url_templates"),
    absent("dir"),
    absent("metrics_provider"),
    absent("metrics_provider_files"),
    absent("metrics_provider_options_json"),
    absent("metrics_proxy"),
];

#[rustfmt::skip]
const UNIX_SOCKETS: &[Key] = &[
    key("mode", Text, "permissions of sockets, octal, in quotes").otherwise("by umask"),
    key("group", Text, "their group: its name or number").otherwise("the process's"),
    key("user", Text, "their owner, likewise").otherwise("the process's"),
];

/// All keys that hold no other ones, by their dotted names.
pub(crate) fn leaves() -> impl Iterator<Item = (String, &'static Key)> {
    fn below(keys: &'static [Key], path: &str, found: &mut Vec<(String, &'static Key)>) {
        for key in keys {
            let name = format!("{path}{}", key.name);
            match key.kind {
                Object(inner) | Named(inner) => below(inner, &format!("{name}."), found),
                _ => found.push((name, key)),
            }
        }
    }
    static LEAVES: LazyLock<Vec<(String, &'static Key)>> = LazyLock::new(|| {
        let mut found = Vec::new();
        below(ROOT, "", &mut found);
        found
    });
    LEAVES.iter().map(|(name, key)| (name.clone(), *key))
}

/// Puts a value where its dotted name says.
pub(crate) fn set(map: &mut Map<String, Value>, name: &str, value: Value) {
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

/// Names close enough to a wrong one to be what was meant.
pub(crate) fn closest(keys: &[Key], wrong: &str) -> Option<&'static str> {
    const ALIKE: f64 = 0.85;
    keys.iter()
        .map(|key| (strsim::jaro_winkler(key.name, wrong), key.name))
        .filter(|(likeness, _)| *likeness >= ALIKE)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table of keys as the documentation has it.
    fn page() -> String {
        let mut page =
            "| key | flag | default | reload | meaning |\n| --- | --- | --- | --- | --- |\n".to_owned();
        for (name, key) in leaves().filter(|(_, key)| key.usage == Use::Acted) {
            let flag = match key.flag {
                Some((flag, value)) => format!("`-{flag} {value}").trim_end().to_owned() + "`",
                None => String::new(),
            };
            let default = key.default.map(|value| format!("`{value}`"));
            let default = default.unwrap_or_else(|| key.otherwise.to_owned());
            let reload = if key.is_reloaded { "yes" } else { "" };
            page.extend([format!(
                "| `{name}` | {flag} | {default} | {reload} | {} |\n",
                key.text
            )]);
        }
        page.replace("|  |", "| |").replace("|  |", "| |")
    }

    /// `LICTOR_WRITE_DOCS=1 cargo test -p lictor-cli` writes the table anew.
    #[test]
    fn the_page_on_configuration_has_this_table() {
        const BEGIN: &str = "<!-- From lictor-cli/src/config/schema.rs -->\n\n";
        let root = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo names the crate's folder");
        let path = std::path::PathBuf::from(root).join("../../docs/configuration.md");
        let text = std::fs::read_to_string(&path).expect("a page of the documentation");
        let (before, after) = text.split_once(BEGIN).expect("the mark of the table");
        let (_, after) = after.split_once("\n\n").expect("text behind the table");
        let wanted = format!("{before}{BEGIN}{}\n{after}", page());

        if std::env::var_os("LICTOR_WRITE_DOCS").is_some() {
            std::fs::write(&path, &wanted).expect("writable");
        }
        let is_same = text == wanted || std::env::var_os("LICTOR_WRITE_DOCS").is_some();
        assert!(
            is_same,
            "docs/configuration.md is not up to date: run this test with LICTOR_WRITE_DOCS=1"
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
    fn a_slip_of_the_finger_is_met_with_the_right_name() {
        assert_eq!(closest(ROOT, "datacentre"), Some("datacenter"));
        assert_eq!(closest(ROOT, "quux"), None);
    }
}
