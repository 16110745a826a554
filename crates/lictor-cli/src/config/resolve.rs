//! Converts the merged keys into a `RuntimeConfig`, applying defaults and validating every value.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;
use serde_json::{Map, Value};
use tracing::level_filters::LevelFilter;

use lictor_proto::limits;

use super::addr::{Listen, find, outward_ip, parse_host_port, parse_ip, parse_listen};
use super::error::ConfigError;
use super::given::Given;
use super::runtime::{
    Autopilot, DataDir, Limits, LogSettings, Ports, RequestLimits, RequestMode, RetryJoin, RuntimeConfig,
};
use super::tls;
use super::watches::Watch;
use super::{access, audit, cors, files};

/// Upper bound for the configurable size limits, so that one setting cannot let requests exhaust memory. A
/// value must also fit in a log entry, which has its own limit.
const VALUE_MAX_BYTES: usize = limits::ENTRY_MAX_BYTES / 2;
/// Upper bound for `limits.txn_max_ops`, because all operations of a transaction are applied in one step.
const TXN_OPS_MOST: usize = 8192;
const NODE_META_MAX: usize = 64;

pub(super) type Result<T> = std::result::Result<T, ConfigError>;

pub(super) fn invalid<T>(text: impl Into<String>) -> Result<T> {
    Err(ConfigError::Invalid(text.into()))
}

fn plain<T>(result: std::result::Result<T, String>) -> Result<T> {
    result.map_err(ConfigError::Invalid)
}

/// Applies defaults and validates the merged keys.
pub(crate) fn resolve(
    merged: Map<String, Value>,
    absent_keys: Vec<String>,
    mut warnings: Vec<String>,
    dev: bool,
) -> Result<RuntimeConfig> {
    let given = Given::new(merged);
    let server = given.flag("server").unwrap_or(dev);
    let (bootstrap, bootstrap_expect) = bootstrap(&given, server, dev)?;
    let (bind_addr, advertise_addr) = own_addresses(&given, dev)?;
    let ports = ports(&given)?;
    let mut http = listeners(&given, "addresses.http", ports.http)?;
    http.extend(more_listeners(&given.texts("addr"))?);
    let tls = tls::https(&given)?;
    let peer_tls = tls::between_servers(&given, server)?;
    if server && peer_tls.is_none() && !bind_addr.is_loopback() {
        tls::check_open_port(&given)?;
    }
    let https = https(&given, ports, tls.is_some(), &mut warnings)?;
    let limits = limits(&given)?;
    let datacenter = datacenter(&given, "datacenter")?.unwrap_or_default();
    let scripts = given.is_on("enable_script_checks");
    Ok(RuntimeConfig {
        dev,
        server,
        bootstrap,
        bootstrap_expect,
        node_name: node_name(given.text("node_name"))?,
        node_id: given.text("node_id").map(node_id).transpose()?,
        node_meta: checked_meta(given.map("node_meta"))?,
        primary_datacenter: self::datacenter(&given, "primary_datacenter")?
            .unwrap_or_else(|| datacenter.clone()),
        peer_tls,
        datacenter,
        data_dir: data_dir(&given, dev)?,
        bind_addr,
        join_addrs: join_addresses(&given, bind_addr)?,
        advertise_addr,
        http,
        https,
        ports,
        unix_socket_mode: mode(&given, "unix_sockets.mode")?,
        unix_socket_owner: files::socket_owner(&given)?,
        tls,
        response_headers: response_headers(&given.map("http_config.response_headers"))?,
        block_endpoints: block_endpoints(given.texts("http_config.block_endpoints"))?,
        allow_write_http_from: networks(&given.texts("http_config.allow_write_http_from"))?,
        allowed_hosts: allowed_hosts(given.texts("http_config.allowed_hosts"))?,
        cors: plain(cors::origins(&given.texts("cors")))?,
        ui: has_page(&given),
        ui_path: ui_path(&given)?,
        unprintable_paths: given.is_on("disable_http_unprintable_char_filter"),
        access: access::control(&given)?,
        audit: audit::log(&given)?,
        notes_authors: given.is_on("audit.modified_by"),
        demo: None,
        limits,
        raft_multiplier: given.number("performance.raft_multiplier", (1, 10))?,
        autopilot: autopilot(&given)?,
        retry_join: retry_join(&given)?,
        encrypt: encrypt(&given)?,
        keeps_cluster_keys: !given.is_on("disable_keyring_file"),
        enable_script_checks: scripts,
        enable_local_script_checks: scripts || given.is_on("enable_local_script_checks"),
        discard_check_output: given.is_on("discard_check_output"),
        skip_leave_on_interrupt: given.flag("skip_leave_on_interrupt").unwrap_or(server),
        leave_on_terminate: given.flag("leave_on_terminate").unwrap_or(!server),
        services: given.list("services"),
        checks: given.list("checks"),
        watches: watches(&given)?,
        log: log(&given)?,
        pid_file: given.path("pid_file"),
        absent_keys,
        warnings,
        given,
    })
}

fn log(given: &Given) -> Result<LogSettings> {
    Ok(LogSettings {
        level: log_level(given.text("log_level").unwrap_or_default())?,
        json: given.is_on("log_json"),
        file: files::log(given)?,
        slow_after: given.duration("slow_operation_threshold")?,
    })
}

/// Returns the cluster encryption key, if one is set.
fn encrypt(given: &Given) -> Result<Option<String>> {
    let Some(key) = given.text("encrypt") else {
        return Ok(None);
    };
    let bytes = lictor_proto::go::decode_base64(key, |text| STANDARD.decode(text)).unwrap_or_default();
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
fn has_page(given: &Given) -> bool {
    let flag = given.flag("ui_config.enabled").or(given.flag("ui"));
    flag.unwrap_or(true)
}

/// Returns the URL path of the web UI, if one is configured.
fn ui_path(given: &Given) -> Result<Option<String>> {
    let text = given
        .text("ui_config.content_path")
        .or(given.text("ui_content_path"));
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

fn bootstrap(given: &Given, server: bool, dev: bool) -> Result<(bool, u32)> {
    let asked = given.is_on("bootstrap");
    let expect: u32 = given.number("bootstrap_expect", (0, 99))?;
    if asked && expect > 1 {
        return invalid(
            "bootstrap and a bootstrap_expect above 1 are mutually exclusive; set only one of them",
        );
    }
    if !server && (asked || expect > 0) {
        return invalid("bootstrap and bootstrap_expect require server mode; add -server or remove them");
    }
    let bootstrap = asked || expect == 1 || (dev && server && expect == 0);
    Ok((bootstrap, if bootstrap { 1 } else { expect }))
}

fn address(given: &Given, name: &str) -> Result<Option<IpAddr>> {
    let text = given.text(name);
    text.map(|text| plain(parse_ip(name, text))).transpose()
}

fn join_addresses(given: &Given, bind: IpAddr) -> Result<[IpAddr; 2]> {
    let [lan, wan] = ["serf_lan", "serf_wan"].map(|name| address(given, name));
    Ok([lan?.unwrap_or(bind), wan?.unwrap_or(bind)])
}

fn own_addresses(given: &Given, dev: bool) -> Result<(IpAddr, IpAddr)> {
    let bind = match address(given, "bind_addr")? {
        Some(bind) => bind,
        None if dev => IpAddr::V4(Ipv4Addr::LOCALHOST),
        None => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    };
    let advertise = match address(given, "advertise_addr")? {
        Some(advertise) => advertise,
        None if bind.is_unspecified() => outward_ip().unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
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

fn ports(given: &Given) -> Result<Ports> {
    Ok(Ports {
        http: port(given, "ports.http")?,
        https: port(given, "ports.https")?,
        server: port(given, "ports.server")?.unwrap_or(8300),
        serf_lan: port(given, "ports.serf_lan")?,
        serf_wan: port(given, "ports.serf_wan")?,
    })
}

/// Returns a port setting. As in Consul, zero or a negative value disables the port.
fn port(given: &Given, key: &str) -> Result<Option<u16>> {
    match given.int(key) {
        None | Some(..=0) => Ok(None),
        Some(port) => match u16::try_from(port) {
            Ok(port) => Ok(Some(port)),
            Err(_) => invalid(format!(
                "{key}: {port} is not a valid port (1 to 65535, or -1 to disable)"
            )),
        },
    }
}

/// Returns the listen addresses of one protocol: those in `key` if it is set, otherwise those in
/// `client_addr`.
fn listeners(given: &Given, own: &str, port: Option<u16>) -> Result<Vec<Listen>> {
    let Some(port) = port else { return Ok(Vec::new()) };
    let name = if given.text(own).is_some() {
        own
    } else {
        "client_addr"
    };
    plain(parse_listen(name, given.text(name).unwrap_or_default(), port))
}

/// Returns the HTTPS listen addresses. If a port is set without a certificate, adds a warning and returns
/// none.
fn https(
    given: &Given,
    ports: Ports,
    has_certificate: bool,
    warnings: &mut Vec<String>,
) -> Result<Vec<Listen>> {
    let listeners = listeners(given, "addresses.https", ports.https)?;
    if has_certificate || listeners.is_empty() {
        return Ok(listeners);
    }
    // This is not an error, because Consul's test suites set an HTTPS port without a certificate.
    let warning =
        "ports.https: HTTPS is disabled because no certificate is configured; set cert_file and key_file";
    warnings.push(warning.to_owned());
    Ok(Vec::new())
}

/// Returns the additional HTTP listen addresses from the `addr` key.
fn more_listeners(texts: &[String]) -> Result<Vec<Listen>> {
    let texts = texts.iter().filter(|text| !text.is_empty());
    let listen = texts.map(|text| {
        let place = parse_host_port("addr", text)?;
        Ok(Listen::Tcp(find("addr", &place)?))
    });
    plain(listen.collect())
}

fn retry_join(given: &Given) -> Result<RetryJoin> {
    let mut addresses = given.texts("retry_join");
    addresses.extend(given.texts("start_join"));
    addresses.retain(|address| !address.is_empty());
    // Reject Consul's cloud auto-join syntax. It would otherwise be treated as a host name and retried
    // forever.
    if let Some(asked) = addresses.iter().find(|address| address.contains("provider=")) {
        return invalid(format!(
            "retry_join: {asked:?}: cloud auto-join is not supported; list the server addresses, or \
             a DNS name that resolves to all of them"
        ));
    }
    Ok(RetryJoin {
        addresses,
        interval: Some(given.duration("retry_interval")?).filter(|interval| !interval.is_zero()),
        max: given.number("retry_max", (0, u32::MAX))?,
    })
}

fn limits(given: &Given) -> Result<Limits> {
    let or = |given: Duration, default| if given.is_zero() { default } else { given };
    let session_ttl_min = or(given.duration("session_ttl_min")?, limits::SESSION_TTL_MIN);
    if session_ttl_min > limits::SESSION_TTL_MAX {
        return invalid("session_ttl_min: must not exceed the maximum session TTL of 24h");
    }
    // In Consul, 0 disables the timeout. Lictor bounds every wait, so it uses 60 seconds instead.
    let https_handshake_timeout = or(
        given.duration("limits.https_handshake_timeout")?,
        Duration::from_secs(60),
    );
    let bytes = |name| given.number(name, (1, VALUE_MAX_BYTES));
    let kv_max_value_size = bytes("limits.kv_max_value_size")?;
    let conns = given.int("limits.http_max_conns_per_client").unwrap_or_default();
    Ok(Limits {
        // As in Consul, zero or a negative value means no limit.
        http_max_conns_per_client: usize::try_from(conns).unwrap_or(0),
        request_limits: RequestLimits {
            mode: request_mode(given)?,
            read_rate: given.rate("limits.request_limits.read_rate"),
            write_rate: given.rate("limits.request_limits.write_rate"),
        },
        https_handshake_timeout,
        kv_max_value_size,
        txn_max_ops: given.number("limits.txn_max_ops", (1, TXN_OPS_MOST))?,
        txn_max_req_len: match given.int("limits.txn_max_req_len") {
            None => limits::TXN_BODY_MAX_BYTES.max(kv_max_value_size),
            Some(_) => bytes("limits.txn_max_req_len")?,
        },
        leave_drain_time: given.duration("performance.leave_drain_time")?,
        max_header_bytes: match given.int("http_config.max_header_bytes") {
            None | Some(..=0) => None,
            Some(_) => Some(given.number("http_config.max_header_bytes", (1024, 1 << 20))?),
        },
        session_ttl_min,
        default_query_time: given.duration("default_query_time")?,
        max_query_time: given.duration("max_query_time")?,
        check_output_max_size: bytes("check_output_max_size")?,
        check_update_interval: given.duration("check_update_interval")?,
    })
}

fn request_mode(given: &Given) -> Result<RequestMode> {
    const NAME: &str = "limits.request_limits.mode";
    match given.text(NAME).unwrap_or_default() {
        "disabled" => Ok(RequestMode::Disabled),
        "permissive" => Ok(RequestMode::Permissive),
        "enforcing" => Ok(RequestMode::Enforcing),
        other => invalid(format!(
            "{NAME}: {other:?} is not one of disabled, permissive, enforcing"
        )),
    }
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
    const OF_THE_MESSAGE: [HeaderName; 5] = [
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
        if OF_THE_MESSAGE.contains(&parsed) {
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
        Some(odd) => invalid(format!(
            "http_config.block_endpoints: {odd:?} is not a path; it must start with a slash, as in \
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
        Some(odd) => invalid(format!(
            "http_config.allowed_hosts: {odd:?} is not a valid host name such as \
             \"consul.example.com\" or \"*.example.com\""
        )),
        None => Ok(names),
    }
}

fn autopilot(given: &Given) -> Result<Autopilot> {
    Ok(Autopilot {
        cleanup_dead_servers: given.is_on("autopilot.cleanup_dead_servers"),
        last_contact_threshold: given.duration("autopilot.last_contact_threshold")?,
        max_trailing_logs: given.number("autopilot.max_trailing_logs", (0, u64::MAX))?,
        min_quorum: given.number("autopilot.min_quorum", (0, 99))?,
        server_stabilization_time: given.duration("autopilot.server_stabilization_time")?,
    })
}

fn data_dir(given: &Given, dev: bool) -> Result<DataDir> {
    match given.path("data_dir") {
        Some(path) => Ok(DataDir::Kept(path)),
        None if dev => Ok(DataDir::Temporary),
        None => invalid(
            "data_dir cannot be empty: specify -data-dir DIR, or use -dev for a server that does not \
             persist data",
        ),
    }
}

fn node_name(given: Option<&str>) -> Result<String> {
    if let Some(name) = given {
        if name.chars().any(char::is_control) {
            return invalid("node_name must not contain control characters");
        }
        return Ok(name.to_owned());
    }
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match host.trim() {
        "" => invalid("node_name: failed to determine the host name; specify -node NAME"),
        name => Ok(name.to_owned()),
    }
}

fn node_id(text: &str) -> Result<String> {
    match uuid::Uuid::try_parse(text) {
        Ok(id) => Ok(id.hyphenated().to_string()),
        Err(_) => invalid(format!(
            "node_id: {text:?} is not a valid UUID (8-4-4-4-12 hexadecimal digits)"
        )),
    }
}

fn watches(given: &Given) -> Result<Vec<Watch>> {
    let watches = given.list("watches");
    let watches = watches.iter().map(Watch::read);
    plain(
        watches
            .collect::<std::result::Result<_, _>>()
            .map_err(|why| format!("watches: {why}")),
    )
}

/// Returns the datacenter name in `key` in lower case, if the key is set.
fn datacenter(given: &Given, key: &str) -> Result<Option<String>> {
    let Some(name) = given.text(key).map(str::to_ascii_lowercase) else {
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
        let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if name.is_empty() || name.len() > 128 || value.len() > 512 || !name.chars().all(plain) {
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
pub(super) fn mode(given: &Given, key: &str) -> Result<Option<u32>> {
    let Some(text) = given.text(key) else {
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
    fn development_mode_is_one_server_on_loopback_that_keeps_nothing() {
        let config = dev(&json!({})).expect("configuration should be valid");

        assert!(config.server && config.bootstrap);
        assert_eq!(config.data_dir, DataDir::Temporary);
        assert_eq!(
            config.http,
            [Listen::Tcp(
                "127.0.0.1:8500".parse().expect("socket address should parse")
            )]
        );
        assert!(config.https.is_empty());
        assert_eq!(config.advertise_addr.to_string(), "127.0.0.1");
        assert!(!config.node_name.is_empty());
    }

    /// Asserts that each configuration is rejected with a one-line error that has the expected prefix.
    fn are_one_line_that_names_the_key(mistakes: &[(Value, &str)]) {
        for (value, wanted) in mistakes {
            let error = durable(value).expect_err(wanted);
            assert!(error.starts_with(wanted), "{error}");
            assert!(!error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn every_mistake_is_one_line_that_names_the_key() {
        are_one_line_that_names_the_key(&[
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
    fn every_mistake_about_http_and_names_is_one_line_that_names_the_key() {
        are_one_line_that_names_the_key(&[
            (
                json!({"http_config": {"allow_write_http_from": ["127.0.0.1"]}}),
                "http_config.allow_write_http_from: \"127.0.0.1\" is not a valid CIDR block",
            ),
            (
                json!({"session_ttl_min": "48h"}),
                "session_ttl_min: must not exceed",
            ),
            (
                json!({
                    "server": true, "bind_addr": "192.0.2.1", "verify_incoming": true,
                    "ca_file": "a", "cert_file": "c", "key_file": "k",
                }),
                "verify_incoming does not protect the server RPC port",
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
                json!({"http_config": {"block_endpoints": [""]}}),
                "http_config.block_endpoints: \"\" is not a path",
            ),
            (
                json!({"cors": ["http://a.example", "a b"]}),
                "cors: \"a b\" is not an origin",
            ),
            (
                json!({"retry_join": ["10.0.0.1", "provider=aws tag_key=a tag_value=b"]}),
                "retry_join: \"provider=aws tag_key=a tag_value=b\": cloud auto-join is not supported",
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
    fn odd_values_mean_what_they_mean_to_consul() {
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
    fn an_agent_without_a_server_founds_nothing_and_leaves_when_it_is_stopped() {
        let config = durable(&json!({"server": false, "retry_join": ["127.0.0.1"]}))
            .expect("configuration should be valid");

        assert!(!config.server && !config.bootstrap);
        assert!(config.leave_on_terminate && !config.skip_leave_on_interrupt);
        assert!(durable(&json!({"server": false, "bootstrap": true})).is_err());
        assert!(durable(&json!({"server": false, "bootstrap_expect": 3})).is_err());
    }

    #[test]
    fn a_negative_port_closes_the_listener() {
        assert!(
            dev(&json!({"ports": {"http": -1}}))
                .expect("configuration should be valid")
                .http
                .is_empty()
        );
    }

    #[test]
    fn addresses_win_over_client_addr_for_their_protocol() {
        let value =
            json!({"client_addr": "127.0.0.2", "addresses": {"http": "unix:///run/l.sock 127.0.0.3"}});

        let config = dev(&value).expect("configuration should be valid");

        let shown: Vec<_> = config.http.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["unix:///run/l.sock", "127.0.0.3:8500"]);
    }

    #[test]
    fn further_listeners_serve_the_same() {
        let config = dev(&json!({"addr": ["127.0.0.1:4001", "localhost:4002"]}))
            .expect("configuration should be valid");

        let shown: Vec<_> = config.http.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["127.0.0.1:8500", "127.0.0.1:4001", "127.0.0.1:4002"]);
    }

    #[test]
    fn https_is_served_when_there_is_a_certificate_and_closed_when_not() {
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
            (tls.cert_file, tls.verify_incoming),
            (PathBuf::from("c.pem"), true)
        );
    }

    #[test]
    fn the_page_is_served_unless_told_otherwise() {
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
    fn the_page_is_served_where_it_is_told_to() {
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
    fn what_http_is_told_is_taken_over() {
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
        assert_eq!(config.log.slow_after, Duration::from_millis(250));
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
    fn rates_of_requests_are_read_as_consul_reads_them() {
        let read = |limits: Value| {
            dev(&json!({"limits": {"request_limits": limits}})).map(|c| c.limits.request_limits)
        };

        let default = read(json!({})).expect("configuration should be valid");
        assert_eq!((default.mode, default.read_rate), (RequestMode::Disabled, None));
        let given = read(json!({"mode": "enforcing", "read_rate": 2.5, "write_rate": -1}))
            .expect("configuration should be valid");
        assert_eq!(given.mode, RequestMode::Enforcing);
        assert_eq!((given.read_rate, given.write_rate), (Some(2.5), None));
    }

    #[test]
    fn only_keys_that_no_reload_takes_over_need_a_restart() {
        let config = |value: Value| dev(&value).expect("configuration should be valid");
        let before = config(json!({"node_name": "n"}));

        let after = config(
            json!({"node_name": "n", "log_level": "warn", "ports": {"http": 1}, "ui": false, "server": true,
            "node_meta": {"a": "b"}, "services": [{"name": "a"}], "domain": "lictor"}),
        );

        assert_eq!(before.needs_restart(&after), ["ports.http", "server"]);
    }

    #[test]
    fn larger_values_make_room_for_larger_transactions() {
        let config =
            dev(&json!({"limits": {"kv_max_value_size": 1_048_576}})).expect("configuration should be valid");

        assert_eq!(config.limits.txn_max_req_len, 1_048_576);
    }
}
