//! Converts the settings merged from all files and flags into a `RuntimeConfig`, applying defaults and
//! validating every value.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;
use serde_json::{Map, Value};
use tracing::level_filters::LevelFilter;

use lictor_peer::IDENTITY_TEXT_MAX_BYTES;
use lictor_proto::limits;
use lictor_proto::settings::AutopilotConfig;

use crate::addr::{
    ListenAddr, default_advertise_ip, parse_host_port, parse_ip, parse_listen, resolve_host_port,
};
use crate::error::ConfigError;
use crate::merged_config::MergedConfig;
use crate::runtime_config::{
    DataDir, LogSettings, Ports, RequestSettings, RetryJoin, RuntimeConfig, WanSettings,
};
use crate::tls;
use crate::watches::WatchConfig;
use crate::{acl, audit, cors, dns, log_file_and_socket_owner, storage};

/// Upper bound for the configurable size limits.
pub(crate) const VALUE_MAX_BYTES: usize = limits::SIZE_SETTING_MAX_BYTES;
const NODE_META_MAX: usize = 64;

pub(crate) type Result<T> = std::result::Result<T, ConfigError>;

pub(crate) fn invalid<T>(text: impl Into<String>) -> Result<T> {
    Err(ConfigError::Invalid(text.into()))
}

fn or_invalid<T>(result: std::result::Result<T, String>) -> Result<T> {
    result.map_err(ConfigError::Invalid)
}

/// Builds the [`RuntimeConfig`] from the settings merged from all files and flags, applying defaults and
/// validating every value.
pub(crate) fn resolve(
    keys: Map<String, Value>,
    unsupported_keys: Vec<String>,
    mut warnings: Vec<String>,
    dev: bool,
) -> Result<RuntimeConfig> {
    let merged = MergedConfig::new(keys);
    let server = merged.flag("server").unwrap_or(dev);
    let (bootstrap, bootstrap_expect) = bootstrap(&merged, server, dev)?;
    let (bind_addr, advertise_addr) = own_addresses(&merged, dev)?;
    let (ports, tls) = (ports(&merged)?, tls::https(&merged)?);
    let datacenter = datacenter(&merged, "datacenter")?.unwrap_or_default();
    let node_name = node_name(merged.text("node_name"))?;
    let peer_tls = tls::internal_rpc(&merged, server, (&node_name, &datacenter), &mut warnings)?;
    acl::check_secondary(RuntimeConfig {
        dev,
        server,
        bootstrap,
        bootstrap_expect,
        node_name,
        node_id: merged.text("node_id").map(node_id).transpose()?,
        node_meta: checked_meta(merged.map("node_meta"))?,
        primary_datacenter: primary_datacenter(&merged, &datacenter)?,
        peer_tls,
        datacenter,
        data_dir: data_dir(&merged, dev)?,
        bind_addr,
        join_bind_addr: address(&merged, "serf_lan")?.unwrap_or(bind_addr),
        advertise_addr,
        tagged_addresses: crate::tagged_addresses::resolve(&merged, advertise_addr)?,
        http: http_listeners(&merged, ports.http)?,
        dns: dns::resolve_dns(&merged)?,
        ports,
        unix_socket_mode: mode(&merged, "unix_sockets.mode")?,
        unix_socket_owner: log_file_and_socket_owner::socket_owner(&merged)?,
        https: https(&merged, ports, tls.is_some(), &mut warnings)?,
        tls,
        response_headers: response_headers(&merged.map("http_config.response_headers"))?,
        block_endpoints: block_endpoints(merged.texts("http_config.block_endpoints"))?,
        allow_write_http_from: networks(&merged.texts("http_config.allow_write_http_from"))?,
        allowed_hosts: allowed_hosts(merged.texts("http_config.allowed_hosts"))?,
        cors: or_invalid(cors::parse_origins(&merged.texts("cors")))?,
        ui: is_ui_enabled(&merged),
        ui_path: ui_path(&merged)?,
        allow_unprintable_paths: merged.is_enabled("disable_http_unprintable_char_filter"),
        acl: acl::resolve_acl(&merged)?,
        tokens: acl::resolve_tokens(&merged),
        audit: audit::resolve_audit(&merged)?,
        record_modified_by: merged.is_enabled("audit.modified_by"),
        raft_kv_demo: None,
        limits: crate::limits::resolve(&merged)?,
        storage: storage::resolve_storage(&merged)?,
        telemetry: crate::telemetry::resolve(&merged, &mut warnings)?,
        raft_multiplier: merged.number("performance.raft_multiplier", (1, 10))?,
        autopilot: autopilot(&merged)?,
        failure_timeout: failure_timeout(&merged)?,
        reconnect_timeout: reconnect_timeout(&merged, server)?,
        requests: requests(&merged, &mut warnings)?,
        retry_join: retry_join(&merged, "")?,
        wan: wan(&merged, server, (bind_addr, advertise_addr), &mut warnings)?,
        encrypt: encrypt(&merged)?,
        persist_keyring: !merged.is_enabled("disable_keyring_file"),
        enable_script_checks: merged.is_enabled("enable_script_checks"),
        enable_local_script_checks: allows_local_scripts(&merged),
        discard_check_output: merged.is_enabled("discard_check_output"),
        skip_leave_on_interrupt: merged.flag("skip_leave_on_interrupt").unwrap_or(server),
        leave_on_terminate: merged.flag("leave_on_terminate").unwrap_or(!server),
        services: merged.list("services"),
        checks: merged.list("checks"),
        watches: watches(&merged)?,
        log: log(&merged)?,
        status_files: log_file_and_socket_owner::status_files(&merged, dev)?,
        unsupported_keys,
        warnings,
        merged,
    })
}

fn primary_datacenter(merged: &MergedConfig, own: &str) -> Result<String> {
    let named = datacenter(merged, "primary_datacenter")?.or(datacenter(merged, "acl_datacenter")?);
    Ok(named
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| own.to_owned()))
}

fn log(merged: &MergedConfig) -> Result<LogSettings> {
    Ok(LogSettings {
        to_stderr: audit::resolve_audit(merged)?.is_some_and(|audit| audit.file.is_none()),
        level: log_level(merged.text("log_level").unwrap_or_default())?,
        json: merged.is_enabled("log_json"),
        file: log_file_and_socket_owner::log_file(merged)?,
        syslog_facility: crate::syslog::facility(merged)?,
        slow_threshold: merged.duration("slow_operation_threshold")?,
    })
}

/// Returns the cluster encryption key, if one is set.
fn encrypt(merged: &MergedConfig) -> Result<Option<String>> {
    let Some(key) = merged.text("encrypt") else {
        return Ok(None);
    };
    let bytes = lictor_proto::go_compat::decode_base64(key, |text| STANDARD.decode(text)).unwrap_or_default();
    match bytes.len() {
        16 | 24 | 32 => Ok(Some(key.to_owned())),
        _ => invalid(
            "encrypt: invalid encryption key; expected 16, 24 or 32 bytes in base64, as generated by \
         \"lictor keygen\"",
        ),
    }
}

/// Returns whether the web UI is enabled. Unlike in Consul, it is enabled by default, because it costs
/// nothing until it is used.
fn is_ui_enabled(merged: &MergedConfig) -> bool {
    let flag = merged.flag("ui_config.enabled").or(merged.flag("ui"));
    flag.unwrap_or(true)
}

/// Returns the URL path of the web UI, if one is configured.
fn ui_path(merged: &MergedConfig) -> Result<Option<String>> {
    let text = merged
        .text("ui_config.content_path")
        .or(merged.text("ui_content_path"));
    let Some(path) = text.map(|text| text.trim_matches('/')) else {
        return Ok(None);
    };
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if path
        .split('/')
        .any(|name| name.is_empty() || !name.chars().all(is_plain))
    {
        return invalid(format!(
            "ui_config.content_path: invalid path {path:?}; segments must be non-empty and contain \
             only letters, digits, - and _"
        ));
    }
    Ok(Some(format!("/{path}/")))
}

fn bootstrap(merged: &MergedConfig, server: bool, dev: bool) -> Result<(bool, u32)> {
    let bootstrap_flag = merged.is_enabled("bootstrap");
    let expect: u32 = merged.number("bootstrap_expect", (0, 99))?;
    if bootstrap_flag && expect > 1 {
        return invalid(
            "bootstrap and a bootstrap_expect above 1 are mutually exclusive; set only one of them",
        );
    }
    if !server && (bootstrap_flag || expect > 0) {
        return invalid("bootstrap and bootstrap_expect require server mode; add -server or remove them");
    }
    let bootstrap = bootstrap_flag || expect == 1 || (dev && server && expect == 0);
    Ok((bootstrap, if bootstrap { 1 } else { expect }))
}

pub(crate) fn address(merged: &MergedConfig, name: &str) -> Result<Option<IpAddr>> {
    let text = merged.text(name);
    text.map(|text| or_invalid(parse_ip(name, text))).transpose()
}

fn own_addresses(merged: &MergedConfig, dev: bool) -> Result<(IpAddr, IpAddr)> {
    let bind = match address(merged, "bind_addr")? {
        Some(bind) => bind,
        None if dev => IpAddr::V4(Ipv4Addr::LOCALHOST),
        None => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    };
    let advertise = match address(merged, "advertise_addr")? {
        Some(advertise) => advertise,
        None if bind.is_unspecified() => default_advertise_ip(bind),
        None => bind,
    };
    if advertise.is_unspecified() {
        return invalid(format!(
            "advertise_addr: {advertise} is a wildcard address; specify an address that other agents \
             can reach"
        ));
    }
    Ok((bind, advertise))
}

fn ports(merged: &MergedConfig) -> Result<Ports> {
    Ok(Ports {
        http: port(merged, "ports.http")?,
        https: port(merged, "ports.https")?,
        server: port(merged, "ports.server")?.unwrap_or(8300),
        serf_lan: port(merged, "ports.serf_lan")?,
    })
}

/// Returns a port setting. As in Consul, zero or a negative value disables the port.
pub(crate) fn port(merged: &MergedConfig, key: &str) -> Result<Option<u16>> {
    match merged.int(key) {
        None | Some(..=0) => Ok(None),
        Some(port) => match u16::try_from(port) {
            Ok(port) => Ok(Some(port)),
            Err(_) => invalid(format!(
                "{key}: {port} is not a valid port (1 to 65535, or -1 to disable)"
            )),
        },
    }
}

/// Returns the listen addresses for HTTP, HTTPS or DNS: those in the configuration key `key` if it is set,
/// otherwise those in `client_addr`.
pub(crate) fn listeners(merged: &MergedConfig, key: &str, port: Option<u16>) -> Result<Vec<ListenAddr>> {
    let Some(port) = port else { return Ok(Vec::new()) };
    let name = if merged.text(key).is_some() {
        key
    } else {
        "client_addr"
    };
    or_invalid(parse_listen(name, merged.text(name).unwrap_or_default(), port))
}

/// Returns the HTTPS listen addresses. If a port is set without a certificate, adds a warning and returns
/// none.
fn https(
    merged: &MergedConfig,
    ports: Ports,
    has_certificate: bool,
    warnings: &mut Vec<String>,
) -> Result<Vec<ListenAddr>> {
    let listeners = listeners(merged, "addresses.https", ports.https)?;
    if has_certificate || listeners.is_empty() {
        return Ok(listeners);
    }
    // An HTTPS port without a certificate causes only a warning, because Consul's test suites configure their
    // servers that way.
    let warning =
        "ports.https: HTTPS is disabled because no certificate is configured; set cert_file and key_file";
    warnings.push(warning.to_owned());
    Ok(Vec::new())
}

/// Returns the HTTP listen addresses, including the additional ones from the `addr` key.
fn http_listeners(merged: &MergedConfig, port: Option<u16>) -> Result<Vec<ListenAddr>> {
    let mut http = listeners(merged, "addresses.http", port)?;
    for text in merged.texts("addr").iter().filter(|text| !text.is_empty()) {
        let host_port = parse_host_port("addr", text)?;
        http.push(ListenAddr::Tcp(resolve_host_port("addr", &host_port)?));
    }
    Ok(http)
}

/// Reads the `retry_` keys that end with `suffix`.
fn retry_join(merged: &MergedConfig, suffix: &str) -> Result<RetryJoin> {
    let entries = ["retry_join", "start_join"].map(|key| merged.texts(&format!("{key}{suffix}")));
    Ok(RetryJoin {
        addresses: entries
            .into_iter()
            .flatten()
            .filter(|entry| !entry.is_empty())
            .collect(),
        interval: Some(merged.duration(&format!("retry_interval{suffix}"))?)
            .filter(|interval| !interval.is_zero()),
        max: merged.number(&format!("retry_max{suffix}"), (0, u32::MAX))?,
    })
}

/// Returns the settings of federation, or `None` on a client agent and if `ports.serf_wan` disables it.
fn wan(
    merged: &MergedConfig,
    is_server: bool,
    (bind, advertise): (IpAddr, IpAddr),
    warnings: &mut Vec<String>,
) -> Result<Option<WanSettings>> {
    let (retry_join, configured) = (retry_join(merged, "_wan")?, port(merged, "ports.serf_wan")?);
    let is_disabled = configured.is_none() && merged.int("ports.serf_wan").is_some();
    if !retry_join.addresses.is_empty() && !is_server {
        warnings.push(
            "retry_join_wan has no effect on a client agent; only servers connect to other datacenters"
                .to_owned(),
        );
    } else if !retry_join.addresses.is_empty() && is_disabled {
        warnings.push("retry_join_wan has no effect, because ports.serf_wan disables federation".to_owned());
    }
    let bind_addr = address(merged, "serf_wan")?;
    let settings = WanSettings {
        bind_addr: bind_addr.unwrap_or(bind),
        port: configured,
        advertise_addr: address(merged, "advertise_addr_wan")?
            .or(bind_addr.filter(|bind| !bind.is_unspecified()))
            .unwrap_or(advertise),
        retry_join,
    };
    Ok((is_server && !is_disabled).then_some(settings))
}

fn networks(texts: &[String]) -> Result<Vec<IpNet>> {
    let parsed = texts.iter().map(|text| match text.parse() {
        Ok(network) => Ok(network),
        Err(_) => invalid(format!(
            "http_config.allow_write_http_from: {text:?} is not a valid CIDR block such as \"10.0.0.0/8\""
        )),
    });
    parsed.collect()
}

/// Parses `http_config.response_headers`. Rejects headers that control message framing or the connection.
fn response_headers(raw: &BTreeMap<String, String>) -> Result<HeaderMap> {
    const RESERVED_HEADERS: [HeaderName; 5] = [
        header::CONNECTION,
        header::CONTENT_ENCODING,
        header::CONTENT_LENGTH,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
    ];
    let mut headers = HeaderMap::new();
    for (name, value) in raw {
        let key = format!("http_config.response_headers: {name:?}");
        let Ok(parsed) = HeaderName::try_from(name) else {
            return invalid(format!("{key} is not a valid HTTP header name"));
        };
        if RESERVED_HEADERS.contains(&parsed) {
            return invalid(format!("{key} is set by the server and cannot be configured"));
        }
        match HeaderValue::try_from(value) {
            Ok(value) => headers.insert(parsed, value),
            Err(_) => return invalid(format!("{key}: {value:?} is not a valid HTTP header value")),
        };
    }
    Ok(headers)
}

/// Validates `http_config.block_endpoints`. Each prefix must start with `/`; an empty prefix would block
/// every endpoint.
fn block_endpoints(prefixes: Vec<String>) -> Result<Vec<String>> {
    match prefixes.iter().find(|prefix| !prefix.starts_with('/')) {
        Some(entry) => invalid(format!(
            "http_config.block_endpoints: {entry:?} is not a path; it must start with a slash, as in \
             \"/v1/agent\""
        )),
        None => Ok(prefixes),
    }
}

/// Validates `http_config.allowed_hosts`. Each entry is a host name without a port, optionally starting with
/// `*.`, or `*` for any host.
fn allowed_hosts(names: Vec<String>) -> Result<Vec<String>> {
    let is_plain = |name: &str| {
        let name = name.strip_prefix("*.").unwrap_or(name);
        !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || ".-_".contains(c))
    };
    match names.iter().find(|name| *name != "*" && !is_plain(name)) {
        Some(entry) => invalid(format!(
            "http_config.allowed_hosts: {entry:?} is not a valid host name such as \
             \"consul.example.com\" or \"*.example.com\""
        )),
        None => Ok(names),
    }
}

fn autopilot(merged: &MergedConfig) -> Result<AutopilotConfig> {
    Ok(AutopilotConfig {
        cleanup_dead_servers: merged.is_enabled("autopilot.cleanup_dead_servers"),
        last_contact_threshold: merged.duration("autopilot.last_contact_threshold")?,
        max_trailing_logs: merged.number("autopilot.max_trailing_logs", (0, u64::MAX))?,
        min_quorum: merged.number("autopilot.min_quorum", (0, 99))?,
        server_stabilization_time: merged.duration("autopilot.server_stabilization_time")?,
        ..AutopilotConfig::default()
    })
}

/// Returns the time in which Consul declares a member of a small cluster failed: one probe, and then the suspicion.
fn failure_timeout(merged: &MergedConfig) -> Result<std::time::Duration> {
    let interval = merged.duration("gossip_lan.probe_interval")?;
    let probe = merged.duration("gossip_lan.probe_timeout")?.max(interval);
    let suspicion = interval.saturating_mul(merged.number("gossip_lan.suspicion_mult", (0, u32::MAX))?);
    Ok(probe.saturating_add(suspicion))
}

fn reconnect_timeout(merged: &MergedConfig, is_server: bool) -> Result<std::time::Duration> {
    let timeout = merged.duration("advertise_reconnect_timeout")?;
    if is_server && !timeout.is_zero() {
        return invalid("advertise_reconnect_timeout can only be used on a client");
    }
    let of_leader = merged.duration("reconnect_timeout")?;
    Ok(if is_server { of_leader } else { timeout })
}

fn requests(merged: &MergedConfig, warnings: &mut Vec<String>) -> Result<RequestSettings> {
    Ok(RequestSettings {
        hold_timeout: crate::clamped_limits::rpc_hold_timeout(merged, warnings)?,
        discovery_max_stale: merged.duration("discovery_max_stale")?,
        use_cache: merged.is_enabled("http_config.use_cache"),
    })
}

fn allows_local_scripts(merged: &MergedConfig) -> bool {
    merged.is_enabled("enable_script_checks") || merged.is_enabled("enable_local_script_checks")
}

fn data_dir(merged: &MergedConfig, dev: bool) -> Result<DataDir> {
    match merged.path("data_dir") {
        Some(path) => Ok(DataDir::Persistent(path)),
        None if dev => Ok(DataDir::Temporary),
        None => invalid(
            "data_dir cannot be empty: specify -data-dir DIR, or use -dev for a server that does not \
             persist data",
        ),
    }
}

fn node_name(configured: Option<&str>) -> Result<String> {
    if let Some(name) = configured {
        if name.chars().any(char::is_control) {
            return invalid("node_name must not contain control characters");
        }
        if name.len() > IDENTITY_TEXT_MAX_BYTES {
            return invalid(format!(
                "node_name must not be longer than {IDENTITY_TEXT_MAX_BYTES} bytes"
            ));
        }
        return Ok(name.to_owned());
    }
    match host_name().as_str() {
        "" => invalid("node_name: failed to determine the host name; specify -node NAME"),
        name => Ok(name.to_owned()),
    }
}

pub(crate) fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .trim()
        .to_owned()
}

fn node_id(text: &str) -> Result<String> {
    match uuid::Uuid::try_parse(text) {
        Ok(id) => Ok(id.hyphenated().to_string()),
        Err(_) => invalid(format!(
            "node_id: {text:?} is not a valid UUID (8-4-4-4-12 hexadecimal digits)"
        )),
    }
}

fn watches(merged: &MergedConfig) -> Result<Vec<WatchConfig>> {
    let watches = merged.list("watches");
    let watches = watches.iter().map(WatchConfig::parse);
    or_invalid(
        watches
            .collect::<std::result::Result<_, _>>()
            .map_err(|error| format!("watches: {error}")),
    )
}

/// Returns the datacenter name in `key` in lower case, if the key is set.
fn datacenter(merged: &MergedConfig, key: &str) -> Result<Option<String>> {
    let Some(name) = merged.text(key).map(str::to_ascii_lowercase) else {
        return Ok(None);
    };
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    if name.chars().all(is_plain) {
        return Ok(Some(name));
    }
    invalid(format!(
        "{key}: {name:?} may contain only letters, digits, - and _"
    ))
}

fn checked_meta(meta: BTreeMap<String, String>) -> Result<BTreeMap<String, String>> {
    if meta.len() > NODE_META_MAX {
        return invalid(format!(
            "node_meta: {} pairs exceed the limit of {NODE_META_MAX}",
            meta.len()
        ));
    }
    for (name, value) in &meta {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if name.is_empty() || name.len() > 128 || value.len() > 512 || !name.chars().all(is_plain) {
            return invalid(format!(
                "node_meta: {name:?}: keys must be 1 to 128 letters, digits, - and _, and values at \
                 most 512 bytes"
            ));
        }
        if name.starts_with("consul-") {
            return invalid(format!(
                "node_meta: {name:?}: the key prefix \"consul-\" is reserved for internal use"
            ));
        }
    }
    Ok(meta)
}

/// Parses the octal file mode in `key`, if the key is set.
pub(crate) fn mode(merged: &MergedConfig, key: &str) -> Result<Option<u32>> {
    let Some(text) = merged.text(key) else {
        return Ok(None);
    };
    match u32::from_str_radix(text, 8) {
        Ok(mode) if mode <= 0o777 => Ok(Some(mode)),
        _ => invalid(format!("{key}: {text:?} is not an octal mode such as \"0660\"")),
    }
}

/// Parses a log level. Accepts Consul's names and the aliases `warning` and `error`.
fn log_level(text: &str) -> Result<LevelFilter> {
    Ok(match text.to_ascii_lowercase().as_str() {
        "trace" => LevelFilter::TRACE,
        "debug" => LevelFilter::DEBUG,
        "info" => LevelFilter::INFO,
        "warn" | "warning" => LevelFilter::WARN,
        "err" | "error" => LevelFilter::ERROR,
        "off" => LevelFilter::OFF,
        _ => {
            return invalid(format!(
                "log_level: {text:?} is not one of trace, debug, info, warn, err, off"
            ));
        }
    })
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use lictor_proto::settings::RateLimitMode;
    use serde_json::json;

    use super::*;

    fn dev(value: &Value) -> std::result::Result<RuntimeConfig, String> {
        let map = value.as_object().expect("value should be a JSON object").clone();
        resolve(map, Vec::new(), Vec::new(), true).map_err(|error| error.to_string())
    }

    fn durable(value: &Value) -> std::result::Result<RuntimeConfig, String> {
        let mut map = value.as_object().expect("value should be a JSON object").clone();
        map.entry("data_dir").or_insert_with(|| json!("d"));
        map.entry("server").or_insert_with(|| json!(true));
        map.entry("bind_addr").or_insert_with(|| json!("127.0.0.1"));
        resolve(map, Vec::new(), Vec::new(), false).map_err(|error| error.to_string())
    }

    #[test]
    fn dev_mode_is_single_ephemeral_server_on_loopback() {
        let config = dev(&json!({})).expect("configuration should be valid");

        assert!(config.server && config.bootstrap);
        assert_eq!(config.data_dir, DataDir::Temporary);
        assert_eq!(
            config.http,
            [ListenAddr::Tcp(
                "127.0.0.1:8500".parse().expect("socket address should parse")
            )]
        );
        assert!(config.https.is_empty());
        assert_eq!(config.advertise_addr.to_string(), "127.0.0.1");
        assert!(!config.node_name.is_empty());
    }

    /// Asserts that each configuration is rejected with a one-line error that has the expected prefix.
    fn assert_one_line_errors(cases: &[(Value, &str)]) {
        for (value, expected) in cases {
            let error = durable(value).expect_err(expected);
            assert!(error.starts_with(expected), "{error}");
            assert!(!error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn errors_are_one_line_and_name_the_key() {
        assert_one_line_errors(&[
            (
                json!({"bootstrap": true, "server": true, "bootstrap_expect": 3}),
                "bootstrap and a bootstrap_expect above 1",
            ),
            (json!({"datacenter": "a b"}), "datacenter: \"a b\""),
            (json!({"node_id": "x"}), "node_id: \"x\" is not a valid UUID"),
            (
                json!({"ports": {"http": 70_000}}),
                "ports.http: 70000 is not a valid port",
            ),
            (
                json!({"performance": {"raft_multiplier": 11}}),
                "performance.raft_multiplier: 11",
            ),
            (json!({"log_level": "loud"}), "log_level: \"loud\""),
            (json!({"cert_file": "c"}), "cert_file is set without key_file"),
            (
                json!({"cert_file": "c", "key_file": "k", "verify_incoming": true}),
                "verify_incoming requires ca_file",
            ),
            (
                json!({"acl": {"enabled": true, "down_policy": "open"}}),
                "acl.down_policy: invalid value \"open\"",
            ),
            (
                json!({"acl_datacenter": "dc1", "acl_default_policy": "extend-cache"}),
                "acl.default_policy: invalid value \"extend-cache\"",
            ),
            (
                json!({"limits": {"kv_max_value_size": 0}}),
                "limits.kv_max_value_size: 0",
            ),
            (
                json!({"limits": {"request_limits": {"mode": "strict"}}}),
                "limits.request_limits.mode: \"strict\"",
            ),
            (
                json!({"limits": {"txn_max_ops": 8193}}),
                "limits.txn_max_ops: 8193",
            ),
            (json!({"check_output_max_size": 0}), "check_output_max_size: 0"),
        ]);
    }

    #[test]
    fn http_and_address_errors_are_one_line_and_name_the_key() {
        assert_one_line_errors(&[
            (
                json!({"http_config": {"allow_write_http_from": ["127.0.0.1"]}}),
                "http_config.allow_write_http_from: \"127.0.0.1\" is not a valid CIDR block",
            ),
            (
                json!({"session_ttl_min": "48h"}),
                "session_ttl_min: must not exceed",
            ),
            (
                json!({"http_config": {"response_headers": {"b ad": "x"}}}),
                "http_config.response_headers: \"b ad\" is not a valid HTTP header name",
            ),
            (
                json!({"http_config": {"response_headers": {"A": "x\ny"}}}),
                "http_config.response_headers: \"A\": \"x\\ny\" is not a valid HTTP header value",
            ),
            (
                json!({"http_config": {"response_headers": {"content-length": "1"}}}),
                "http_config.response_headers: \"content-length\" is set by",
            ),
            (
                json!({"node_name": "n".repeat(513)}),
                "node_name must not be longer than 512 bytes",
            ),
            (
                json!({"http_config": {"block_endpoints": [""]}}),
                "http_config.block_endpoints: \"\" is not a path",
            ),
            (
                json!({"cors": ["http://a.example", "a b"]}),
                "cors: \"a b\" is not an origin",
            ),
            (json!({"addr": ["4001"]}), "addr: \"4001\" is not of the form"),
            (
                json!({"unix_sockets": {"mode": "rw"}}),
                "unix_sockets.mode: \"rw\"",
            ),
            (
                json!({"unix_sockets": {"group": "no such group"}}),
                "unix_sockets.group: \"no such group\" was not found in /etc/group",
            ),
            (json!({"node_meta": {"a b": "c"}}), "node_meta: \"a b\""),
            (json!({"advertise_addr": "0.0.0.0"}), "advertise_addr: 0.0.0.0"),
            (json!({"data_dir": ""}), "data_dir cannot be empty"),
        ]);
    }

    #[test]
    fn edge_case_values_are_interpreted_as_in_consul() {
        let keys = json!({
            "http_config": {"max_header_bytes": -1}, "limits": {"https_handshake_timeout": "0s"},
            "encrypt": "MTIzNDU2Nzg5MDEyMzQ1Nh==", "serf_lan_allowed_cidrs": ["0.0.0.0/0"], "verify_incoming_https": true,
            "tls": {"defaults": {"ca_file": "a", "cert_file": "c", "key_file": "k", "verify_incoming": false}},
        });

        let config = durable(&keys).expect("configuration should be valid");

        assert!(config.tls.is_some_and(|tls| tls.verify_incoming));
        assert_eq!(config.limits.max_header_bytes, None);
    }

    #[test]
    fn bootstrap_expect_of_one_is_bootstrap() {
        for keys in [
            json!({"bootstrap_expect": 1}),
            json!({"bootstrap_expect": 1, "bootstrap": true}),
        ] {
            let config = durable(&keys).expect("configuration should be valid");

            assert_eq!((config.bootstrap, config.bootstrap_expect), (true, 1), "{keys}");
        }
    }

    #[test]
    fn client_agent_cannot_bootstrap_and_leaves_on_shutdown() {
        let config = durable(&json!({"server": false, "retry_join": ["127.0.0.1"]}))
            .expect("configuration should be valid");

        assert!(!config.server && !config.bootstrap);
        assert!(config.leave_on_terminate && !config.skip_leave_on_interrupt);
        assert!(durable(&json!({"server": false, "bootstrap": true})).is_err());
        assert!(durable(&json!({"server": false, "bootstrap_expect": 3})).is_err());
    }

    #[test]
    fn negative_port_disables_listener() {
        assert!(
            dev(&json!({"ports": {"http": -1}}))
                .expect("configuration should be valid")
                .http
                .is_empty()
        );
    }

    #[test]
    fn protocol_addresses_override_client_addr() {
        let value =
            json!({"client_addr": "127.0.0.2", "addresses": {"http": "unix:///run/l.sock 127.0.0.3"}});

        let config = dev(&value).expect("configuration should be valid");

        let formatted: Vec<_> = config.http.iter().map(ToString::to_string).collect();
        assert_eq!(formatted, ["unix:///run/l.sock", "127.0.0.3:8500"]);
    }

    #[test]
    fn addr_adds_http_listeners() {
        let config = dev(&json!({"addr": ["127.0.0.1:4001", "localhost:4002"]}))
            .expect("configuration should be valid");

        let formatted: Vec<_> = config.http.iter().map(ToString::to_string).collect();
        assert_eq!(formatted, ["127.0.0.1:8500", "127.0.0.1:4001", "127.0.0.1:4002"]);
    }

    #[test]
    fn https_is_enabled_only_with_certificate() {
        let closed = dev(&json!({"ports": {"https": 8501}})).expect("configuration should be valid");
        assert!(closed.https.is_empty());
        assert!(closed.warnings[0].starts_with("ports.https: HTTPS is disabled"));

        let config = dev(&json!({
            "ports": {"https": 8501}, "cert_file": "old.pem", "key_file": "k.pem",
            "tls": {"defaults": {"ca_file": "ca.pem"}, "https": {"cert_file": "c.pem", "verify_incoming": true}},
        }))
        .expect("configuration should be valid");

        assert_eq!((config.https.len(), config.warnings.len()), (1, 0));
        let tls = config.tls.expect("HTTPS should be configured");
        assert_eq!(
            (tls.identity.map(|files| files.cert_file), tls.verify_incoming),
            (Some(PathBuf::from("c.pem")), true)
        );
    }

    #[test]
    fn ui_is_enabled_by_default() {
        for (keys, served) in [
            (json!({}), true),
            (json!({"ui": false}), false),
            (json!({"ui_config": {"enabled": false}}), false),
            (json!({"ui": false, "ui_config": {"enabled": true}}), true),
        ] {
            assert_eq!(
                dev(&keys).expect("configuration should be valid").ui,
                served,
                "{keys}"
            );
        }
    }

    #[test]
    fn ui_content_path_is_normalized_and_validated() {
        for (keys, path) in [
            (json!({}), None),
            (json!({"ui_content_path": "console"}), Some("/console/")),
            (
                json!({"ui_content_path": "a", "ui_config": {"content_path": "/b/c/"}}),
                Some("/b/c/"),
            ),
        ] {
            assert_eq!(
                dev(&keys)
                    .expect("configuration should be valid")
                    .ui_path
                    .as_deref(),
                path,
                "{keys}"
            );
        }
        for path in ["/", "a//b", "../a", "a b"] {
            assert!(dev(&json!({"ui_content_path": path})).is_err(), "{path}");
        }
    }

    #[test]
    fn http_settings_are_applied() {
        let config = dev(&json!({
            "session_ttl_min": "0s",
            "slow_operation_threshold": "250ms",
            "http_config": {
                "response_headers": {"X-A": "b"}, "block_endpoints": ["/v1/agent"],
                "allow_write_http_from": ["127.0.0.5/8", "::1/128"],
            },
            "default_query_time": "1s",
            "max_query_time": "2s",
            "check_output_max_size": 10,
            "limits": {"https_handshake_timeout": "7s", "http_max_conns_per_client": -1},
            "performance": {"leave_drain_time": "3s"},
        }))
        .expect("configuration should be valid");

        assert_eq!(config.limits.session_ttl_min, limits::SESSION_TTL_MIN);
        assert_eq!(config.log.slow_threshold, Duration::from_millis(250));
        assert_eq!(config.response_headers["x-a"], "b");
        assert_eq!(config.block_endpoints, ["/v1/agent"]);
        assert_eq!(config.limits.https_handshake_timeout, Duration::from_secs(7));
        assert_eq!(config.limits.leave_drain_time, Duration::from_secs(3));
        assert_eq!(config.limits.http_max_conns_per_client, 0);
        assert_eq!(config.limits.default_query_time, Duration::from_secs(1));
        assert_eq!(config.limits.max_query_time, Duration::from_secs(2));
        assert_eq!(config.limits.check_output_max_size, 10);
        assert_eq!(config.allow_write_http_from.len(), 2);
    }

    #[test]
    fn request_limits_are_parsed_as_in_consul() {
        let read = |limits: Value| {
            dev(&json!({"limits": {"request_limits": limits}})).map(|c| c.limits.request_limits)
        };

        let default = read(json!({})).expect("configuration should be valid");
        assert_eq!((default.mode, default.read_rate), (RateLimitMode::Disabled, None));
        let parsed = read(json!({"mode": "enforcing", "read_rate": 2.5, "write_rate": -1}))
            .expect("configuration should be valid");
        assert_eq!(parsed.mode, RateLimitMode::Enforcing);
        assert_eq!((parsed.read_rate, parsed.write_rate), (Some(2.5), None));
    }

    #[test]
    fn only_non_reloadable_keys_require_restart() {
        let config = |value: Value| dev(&value).expect("configuration should be valid");
        let before = config(json!({"node_name": "n"}));

        let after = config(
            json!({"node_name": "n", "log_level": "warn", "ports": {"http": 1}, "ui": false, "server": true,
            "node_meta": {"a": "b"}, "services": [{"name": "a"}], "domain": "consul."}),
        );

        assert_eq!(before.keys_requiring_restart(&after), ["ports.http", "server"]);
    }

    #[test]
    fn txn_size_limit_grows_with_value_size_limit() {
        let config =
            dev(&json!({"limits": {"kv_max_value_size": 1_048_576}})).expect("configuration should be valid");

        assert_eq!(config.limits.txn_max_req_len, 1_048_576);
    }
}
