//! Service and check definitions, as registered through the API or listed in configuration files.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_outbound::HttpRequest;
use lictor_proto::go_json::{self, DecodeError, Object};
use lictor_proto::limits::COPIED_BYTES_MAX;
use lictor_proto::v1::{CheckRow, ServiceAddress, ServiceRow};
use lictor_state::{CopyLimitExceeded, bytes_copied_per_check};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::tokens::Secret;

use crate::mesh_validation;

/// Minimum interval between two runs of a check, as in Consul.
pub const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Default timeout of a check run.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// Default timeout of a script check.
pub const SCRIPT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// Minimum effective `DeregisterCriticalServiceAfter`. Shorter values are raised to this.
pub const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);
/// Default limit on stored check output, in bytes (Consul's `check_output_max_size`).
pub const OUTPUT_MAX_BYTES: usize = 4096;

/// The status of a health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// The check is healthy.
    Passing,
    /// The check is degraded, but its service stays available.
    Warning,
    /// The check is failing. Sessions bound to it are invalidated.
    Critical,
}

/// A validation error in a service or check definition. The messages match Consul's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidDefinition {
    /// The service has no name.
    #[error("Missing service name")]
    NoServiceName,
    /// The check has no name.
    #[error("Missing check name")]
    NoCheckName,
    /// A standalone check has an unknown status.
    #[error("Bad check status")]
    BadStatus,
    /// A check embedded in a service has an unknown status. Consul uses a different message for this case.
    #[error("Status for checks must 'passing', 'warning', 'critical'")]
    BadServiceCheckStatus,
    /// The check's settings are incomplete, contradictory or unsupported.
    #[error("Invalid check: {0}")]
    Check(&'static str),
    /// The service address is a wildcard address.
    #[error("Invalid service address")]
    BadAddress,
    /// The service weights are out of range.
    #[error("Invalid Weights: {0}")]
    Weights(&'static str),
    /// The service metadata exceeds a limit or has an invalid key.
    #[error("Invalid Service Meta: {0}")]
    Meta(MetaError),
    /// The service mesh settings are invalid. Holds one message per violation.
    #[error("Validation failed: {}", format_error_list(.0))]
    Mesh(Vec<String>),
    /// The service has too many checks for the size of its ID, name and tags.
    #[error(transparent)]
    TooLarge(#[from] CopyLimitExceeded),
}

/// Checks the total size of the copies that a service's checks keep of its ID, name and tags.
pub(crate) fn check_copy_limit(
    id: &str,
    name: &str,
    tags: &[String],
    checks: usize,
) -> Result<(), CopyLimitExceeded> {
    let bytes = (id.len() + bytes_copied_per_check(name, tags)).saturating_mul(checks);
    (bytes <= COPIED_BYTES_MAX)
        .then_some(())
        .ok_or(CopyLimitExceeded::SERVICE_CHECKS)
}

/// Formats several errors as a bulleted list, as Consul does.
fn format_error_list(violations: &[String]) -> String {
    let errors = if violations.len() == 1 { "error" } else { "errors" };
    let list: Vec<_> = violations
        .iter()
        .map(|violation| format!("\t* {violation}\n"))
        .collect();
    format!("{} {errors} occurred:\n{}\n", violations.len(), list.concat())
}

/// A service definition as registered with the agent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceDefinition {
    /// Service ID, unique on this node. Defaults to the name.
    pub id: String,
    /// Service name, used for discovery.
    pub name: String,
    /// Tags for filtering service instances.
    pub tags: Vec<String>,
    /// Service address. If empty, clients use the node's address.
    pub address: String,
    /// Service port.
    pub port: i32,
    /// Path of the service's Unix socket.
    pub socket_path: String,
    /// User-defined key-value metadata.
    pub meta: BTreeMap<String, String>,
    /// Whether the definition has a `Meta` object. Without one, the catalog returns `null` instead of `{}`.
    pub has_meta: bool,
    /// Additional `(address, port)` pairs, keyed by network tag such as `wan_ipv4`.
    pub tagged_addresses: BTreeMap<String, (String, i32)>,
    /// Load-balancing weights as `(passing, warning)`.
    pub weights: Option<(i64, i64)>,
    /// Whether anti-entropy preserves tags that were changed directly in the catalog.
    pub enable_tag_override: bool,
    /// Service mesh kind, such as `connect-proxy`. Empty for a regular service.
    pub kind: String,
    /// The service mesh `Proxy` settings as raw JSON, stored only to be returned to API clients.
    pub proxy: Option<String>,
    /// The `Connect` settings as raw JSON, stored only to be returned to clients.
    pub connect: Option<String>,
    /// The service's list of named ports (`Ports`) as raw JSON, stored to be returned to API clients.
    pub ports: Option<String>,
    /// The service's `Locality` (region and zone) as raw JSON, stored only to be returned to API clients.
    pub locality: Option<String>,
    /// The `AI` field of Consul's service definition as raw JSON. Lictor does not interpret it and only
    /// returns it to API clients.
    pub ai: Option<String>,
    /// Checks embedded in the service definition.
    pub checks: Vec<CheckDefinition>,
    /// ACL token for syncing the service to the catalog. If empty, the agent's own token is used.
    pub token: Secret,
}

/// The type of a check, with its type-specific settings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckKind {
    /// A check with a fixed status, used for maintenance mode.
    #[default]
    Fixed,
    /// The application must update the check within this TTL, in nanoseconds.
    Ttl(i64),
    /// Sends an HTTP request.
    Http(HttpRequest),
    /// Opens a TCP connection, optionally with a TLS handshake.
    Tcp(CheckTarget),
    /// Sends a UDP datagram to this address. Passes unless the datagram is refused.
    Udp(String),
    /// Calls the standard gRPC health service. The address may end in `/SERVICE`.
    Grpc(CheckTarget),
    /// Opens an HTTP/2 connection and sends a ping.
    H2ping(CheckTarget),
    /// Runs a program. Holds the program and its arguments.
    Script(Vec<String>),
    /// Mirrors the health of another service or node.
    Alias(Alias),
}

/// The endpoint that a TCP, gRPC or H2PING check connects to.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckTarget {
    /// Address in `HOST:PORT` form.
    pub address: String,
    /// Whether to connect with TLS.
    pub use_tls: bool,
    /// Server name to verify the certificate against. Defaults to the host.
    pub tls_server_name: String,
    /// Whether to skip certificate verification.
    pub tls_skip_verify: bool,
}

impl CheckTarget {
    /// Returns the TLS server name: the configured one, or else the host part of `server` (`HOST:PORT`).
    pub(crate) fn server_name<'a>(&'a self, server: &'a str) -> &'a str {
        if self.tls_server_name.is_empty() {
            server.rsplit_once(':').map_or(server, |(host, _)| host)
        } else {
            &self.tls_server_name
        }
    }
}

/// The node or service whose health an alias check mirrors.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Alias {
    /// Name of a catalog node. If empty, the agent's local services and checks are used.
    pub node: String,
    /// ID of a service on that node. If empty, only node-level checks count.
    pub service: String,
    /// Token of the caller that registered the check, whose permissions limit the checks that it mirrors. `None`
    /// for a check from a configuration file, which has no such limit.
    pub reader: Option<Secret>,
}

/// A check definition as registered with the agent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckDefinition {
    /// Check ID, unique on this node. By default it is derived from the service ID or the check name.
    pub id: String,
    /// Human-readable name.
    pub name: String,
    /// Human-readable notes.
    pub notes: String,
    /// ID of the associated service. Empty for a node-level check.
    pub service_id: String,
    /// Initial status, used until the first result. Defaults to critical.
    pub status: Option<Health>,
    /// Check type and type-specific settings.
    pub kind: CheckKind,
    /// Interval between runs, in nanoseconds.
    pub interval: i64,
    /// Timeout of one run, in nanoseconds. 0 selects the default.
    pub timeout: i64,
    /// Consecutive successes required before the status becomes passing.
    pub success_before_passing: u32,
    /// Consecutive failures required before the status becomes warning.
    pub failures_before_warning: u32,
    /// Consecutive failures required before the status becomes critical.
    pub failures_before_critical: u32,
    /// How long the check can stay critical before its service is deregistered, in nanoseconds. 0 means
    /// never.
    pub deregister_critical_service_after: i64,
    /// Maximum output to store, in bytes. 0 selects the agent's limit.
    pub output_max_size: usize,
    /// ACL token for syncing the check to the catalog. If empty, the service's token or the agent's own token
    /// is used.
    pub token: Secret,
    /// Whether the check was defined standalone rather than embedded in a service definition.
    pub is_alone: bool,
}

impl Health {
    /// Parses `passing`, `warning` or `critical`.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "passing" => Some(Self::Passing),
            "warning" => Some(Self::Warning),
            "critical" => Some(Self::Critical),
            _ => None,
        }
    }

    /// Returns the status string used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// An error parsing a service or check definition from JSON.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DefinitionError {
    /// The JSON has an unknown field or a malformed value.
    #[error("Request decode failed: {0}")]
    Decode(#[from] DecodeError),
    /// The definition was decoded but failed validation.
    #[error("{0}")]
    Invalid(#[from] InvalidDefinition),
}

impl DefinitionError {
    /// Returns a single-line message for configuration file errors, without the "Request decode failed"
    /// prefix.
    pub fn config_file_message(&self) -> String {
        match self {
            Self::Decode(error) => error.to_string(),
            Self::Invalid(InvalidDefinition::Mesh(violations)) => violations.join("; "),
            Self::Invalid(error) => error.to_string(),
        }
    }
}

impl ServiceDefinition {
    /// Parses the body of a service registration request and fills in defaults.
    pub fn from_json(value: Value) -> Result<Self, DefinitionError> {
        let service = Self::decode(value, false)?;
        if is_wildcard_address(&service.address) {
            return Err(InvalidDefinition::BadAddress.into());
        }
        Ok(service)
    }

    /// Parses a `service` block of a configuration file. Unlike the API, files may use a wildcard address.
    pub fn from_file(value: Value) -> Result<Self, DefinitionError> {
        Self::decode(value, true)
    }

    fn decode(value: Value, from_file: bool) -> Result<Self, DefinitionError> {
        let mut object = Object::new(value, "service")?;
        let meta = object.string_map("Meta")?;
        let mut service = Self {
            id: object.string("ID")?,
            name: object.string("Name")?,
            tags: object.strings("Tags")?.unwrap_or_default(),
            address: object.string("Address")?,
            port: object.number("Port")?,
            socket_path: object.string("SocketPath")?,
            has_meta: meta.is_some(),
            meta: meta.unwrap_or_default(),
            tagged_addresses: object.map("TaggedAddresses", tagged_address)?.unwrap_or_default(),
            weights: object.take("Weights").map(weights).transpose()?,
            enable_tag_override: object.flag("EnableTagOverride")?,
            kind: object.string("Kind")?,
            proxy: object.take("Proxy").map(|value| value.to_string()),
            connect: object.take("Connect").map(|value| value.to_string()),
            ports: None,
            locality: object.take("Locality").map(|value| value.to_string()),
            ai: object.take("AI").map(|value| value.to_string()),
            checks: Vec::new(),
            token: Secret(object.string("Token")?),
        };
        if let Some(ports) = object.take("Ports") {
            service.port = default_port(service.port, &ports);
            service.ports = Some(ports.to_string());
        }
        let single = Object::new(object.take("Check").unwrap_or_default(), "Check")?;
        let several = object.objects("Checks")?;
        object.finish()?;
        let checks = std::iter::once(single)
            .filter(|check| !check.is_empty())
            .chain(several);
        let map_status_error = |error| match error {
            DefinitionError::Invalid(InvalidDefinition::BadStatus) => {
                InvalidDefinition::BadServiceCheckStatus.into()
            }
            other => other,
        };
        let decode_check = |check| CheckDefinition::decode(check, from_file).map_err(map_status_error);
        service.checks = checks.map(decode_check).collect::<Result<_, _>>()?;
        service.normalize()?;
        let violations = mesh_validation::validate(&service)?;
        if !violations.is_empty() {
            return Err(InvalidDefinition::Mesh(violations).into());
        }
        Ok(service)
    }

    /// Validates the service and its checks, and fills in their default IDs and names.
    fn normalize(&mut self) -> Result<(), InvalidDefinition> {
        if self.name.is_empty() {
            return Err(InvalidDefinition::NoServiceName);
        }
        if self.id.is_empty() {
            self.id.clone_from(&self.name);
        }
        match self.weights {
            Some((..1, _)) => return Err(InvalidDefinition::Weights("Passing must be greater than 0")),
            Some((_, ..0)) => {
                return Err(InvalidDefinition::Weights(
                    "Warning must be greater or equal than 0",
                ));
            }
            _ => {}
        }
        validate_meta(&self.meta).map_err(InvalidDefinition::Meta)?;
        check_copy_limit(&self.id, &self.name, &self.tags, self.checks.len())?;
        let several = self.checks.len() > 1;
        for (at, check) in self.checks.iter_mut().enumerate() {
            check.validate()?;
            check.service_id.clone_from(&self.id);
            if check.id.is_empty() {
                check.id = if several {
                    format!("service:{}:{}", self.id, at + 1)
                } else {
                    format!("service:{}", self.id)
                };
            }
            if check.name.is_empty() {
                check.name = format!("Service '{}' check", self.name);
            }
        }
        Ok(())
    }

    /// Builds the catalog row for this service on `node`.
    pub fn to_row(&self, node: &str) -> ServiceRow {
        let (weight_passing, weight_warning) = self.weights.unwrap_or((1, 1));
        ServiceRow {
            node: node.to_owned(),
            id: self.id.clone(),
            service: self.name.clone(),
            tags: self.tags.clone(),
            address: self.address.clone(),
            tagged_addresses: self.all_tagged_addresses(),
            meta: self.meta.clone(),
            meta_null: self.meta.is_empty() && !self.has_meta,
            tags_null: self.tags.is_empty(),
            port: self.port,
            weight_passing,
            weight_warning,
            enable_tag_override: self.enable_tag_override,
            kind: self.kind.clone(),
            socket_path: self.socket_path.clone(),
            proxy_json: self.proxy.clone().unwrap_or_default(),
            connect_json: self.connect.clone().unwrap_or_default(),
            ports_json: self.ports.clone().unwrap_or_default(),
            locality_json: self.locality.clone().unwrap_or_default(),
            ai_json: self.ai.clone().unwrap_or_default(),
            ..ServiceRow::default()
        }
    }

    /// Returns the configured tagged addresses, plus the LAN and WAN defaults derived from the service's IP
    /// address.
    fn all_tagged_addresses(&self) -> BTreeMap<String, ServiceAddress> {
        let mut all: BTreeMap<String, ServiceAddress> = self
            .tagged_addresses
            .iter()
            .map(|(name, (address, port))| {
                (
                    name.clone(),
                    ServiceAddress {
                        address: address.clone(),
                        port: *port,
                    },
                )
            })
            .collect();
        let names = match self.address.parse::<std::net::IpAddr>() {
            Ok(std::net::IpAddr::V4(_)) => ["lan_ipv4", "wan_ipv4"],
            Ok(std::net::IpAddr::V6(_)) => ["lan_ipv6", "wan_ipv6"],
            Err(_) => return all,
        };
        for name in names {
            let default_address = || ServiceAddress {
                address: self.address.clone(),
                port: self.port,
            };
            all.entry(name.to_owned()).or_insert_with(default_address);
        }
        all
    }
}

/// Returns the port to report to clients that do not support named ports: `explicit` if it is nonzero,
/// otherwise the default entry of `ports`, otherwise its first entry.
pub fn default_port(explicit: i32, ports: &Value) -> i32 {
    let member = |port: &Value, name: &str| {
        let mut members = port.as_object()?.iter();
        let (_, value) = members.find(|(found, _)| found.eq_ignore_ascii_case(name))?;
        Some(value.clone())
    };
    let all = ports.as_array().map_or(&[][..], Vec::as_slice);
    let is_default = |port: &&Value| member(port, "Default") == Some(Value::Bool(true));
    let default = all.iter().find(is_default).or(all.first());
    let default = default.and_then(|port| member(port, "Port")?.as_i64()?.try_into().ok());
    if explicit == 0 {
        default.unwrap_or(0)
    } else {
        explicit
    }
}

/// Returns `true` for a wildcard address, which is valid for listening but not for connecting.
pub fn is_wildcard_address(address: &str) -> bool {
    matches!(address, "0.0.0.0" | "::" | "[::]")
}

/// The reason why node or service metadata is invalid. The messages are Consul's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// There are too many entries.
    #[error("Node metadata cannot contain more than 64 key/value pairs")]
    TooManyPairs,
    /// An entry has an invalid key or value.
    #[error("Couldn't load metadata pair ('{key}', '{value}'): {violation}")]
    InvalidPair {
        /// The key of the entry.
        key: String,
        /// The value of the entry.
        value: String,
        /// The rule that the entry violates.
        violation: &'static str,
    },
}

/// Validates metadata against Consul's rules: at most 64 entries, keys of up to 128 bytes, and values of up
/// to 512 bytes.
pub fn validate_meta(meta: &BTreeMap<String, String>) -> Result<(), MetaError> {
    if meta.len() > 64 {
        return Err(MetaError::TooManyPairs);
    }
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    for (key, value) in meta {
        let violation = if key.is_empty() {
            "Key cannot be blank"
        } else if !key.chars().all(is_name) {
            "Key contains invalid characters"
        } else if key.len() > 128 {
            "Key is too long (limit: 128 characters)"
        } else if key.starts_with("consul-") {
            "Key prefix 'consul-' is reserved for internal use"
        } else if value.len() > 512 {
            "Value is too long (limit: 512 characters)"
        } else {
            continue;
        };
        return Err(MetaError::InvalidPair {
            key: key.clone(),
            value: value.clone(),
            violation,
        });
    }
    Ok(())
}

fn tagged_address(value: Value, field: &str) -> Result<(String, i32), DecodeError> {
    let mut object = Object::new(value, field)?;
    let decoded = (object.string("Address")?, object.number::<u16>("Port")?.into());
    object.finish()?;
    Ok(decoded)
}

fn weights(value: Value) -> Result<(i64, i64), DecodeError> {
    let mut object = Object::new(value, "Weights")?;
    let decoded = (object.number("Passing")?, object.number("Warning")?);
    object.finish()?;
    Ok(decoded)
}

impl CheckDefinition {
    /// Parses the body of a check registration request and fills in defaults.
    pub fn from_json(value: Value) -> Result<Self, DefinitionError> {
        let check = Self::decode_standalone(value, false)?;
        if check.name.is_empty() {
            return Err(InvalidDefinition::NoCheckName.into());
        }
        Ok(check)
    }

    /// Parses a `check` block of a configuration file. Unlike the API, files may omit the name if they set an
    /// ID.
    pub fn from_file(value: Value) -> Result<Self, DefinitionError> {
        Self::decode_standalone(value, true)
    }

    fn decode_standalone(value: Value, from_file: bool) -> Result<Self, DefinitionError> {
        let mut check = Self::decode(Object::new(value, "check")?, from_file)?;
        if check.name.is_empty() && check.id.is_empty() {
            return Err(InvalidDefinition::NoCheckName.into());
        }
        check.is_alone = true;
        check.validate()?;
        if check.id.is_empty() {
            check.id.clone_from(&check.name);
        }
        Ok(check)
    }

    /// Decodes the fields of a check. In a configuration file, an unknown status is ignored instead of
    /// rejected.
    fn decode(mut object: Object, from_file: bool) -> Result<Self, DefinitionError> {
        let http = object.string("HTTP")?;
        let request = HttpRequest {
            url: http,
            method: object.string("Method")?,
            header: object
                .map("Header", |values, name| {
                    Ok(go_json::strings(values, name)?.unwrap_or_default())
                })?
                .unwrap_or_default(),
            body: object.string("Body")?,
            disable_redirects: object.flag("DisableRedirects")?,
            tls_server_name: object.string("TLSServerName")?,
            tls_skip_verify: object.flag("TLSSkipVerify")?,
        };
        let ttl = object.duration("TTL")?;
        let kind = kind(&mut object, request, ttl)?;
        let unsupported = unsupported_kind(&mut object)?;
        let status = object.string("Status")?;
        let output_max_size = object.number::<i64>("OutputMaxSize")?;
        let check = Self {
            id: object.first_string(&["CheckID", "ID"])?,
            name: object.string("Name")?,
            notes: object.string("Notes")?,
            service_id: object.string("ServiceID")?,
            status: Health::parse(&status),
            interval: object.duration("Interval")?,
            timeout: object.duration("Timeout")?,
            success_before_passing: object.number("SuccessBeforePassing")?,
            failures_before_warning: object.number("FailuresBeforeWarning")?,
            failures_before_critical: object.number("FailuresBeforeCritical")?,
            deregister_critical_service_after: object.duration("DeregisterCriticalServiceAfter")?,
            output_max_size: usize::try_from(output_max_size).unwrap_or(0),
            kind,
            token: Secret(object.string("Token")?),
            is_alone: false,
        };
        object.skip(&["Shell", "ProxyHTTP", "ProxyGRPC"]);
        object.finish()?;
        if !status.is_empty() && check.status.is_none() && !from_file {
            return Err(InvalidDefinition::BadStatus.into());
        }
        if ttl > 0 && check.interval > 0 {
            return Err(InvalidDefinition::Check("Interval and TTL cannot both be specified").into());
        }
        if ttl > 0 && matches!(check.kind, CheckKind::Alias(_)) {
            return Err(InvalidDefinition::Check("TTL must be not be set for Alias checks").into());
        }
        if output_max_size < 0 {
            return Err(InvalidDefinition::Check("MaxOutputMaxSize must be positive").into());
        }
        unsupported.map_or(Ok(check), |reason| Err(reason.into()))
    }

    fn validate(&self) -> Result<(), InvalidDefinition> {
        let violation = match &self.kind {
            CheckKind::Ttl(ttl) if *ttl <= 0 => Some("TTL must be > 0 for TTL checks"),
            kind if kind.requires_interval() && self.interval <= 0 => {
                Some("Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks")
            }
            _ if self.failures_before_warning > self.failures_before_critical => {
                Some("FailuresBeforeWarning can't be higher than FailuresBeforeCritical")
            }
            _ => None,
        };
        violation.map_or(Ok(()), |violation| Err(InvalidDefinition::Check(violation)))
    }

    /// Builds the catalog row for this check on `node`. `service` is the associated service, if any.
    pub fn to_row(&self, node: &str, service: Option<&ServiceRow>, health: Health, output: &str) -> CheckRow {
        // Embedded checks report an unset duration as an empty string; standalone checks report `0s`.
        let format_duration = |nanos: i64| match (service, &self.kind) {
            (_, CheckKind::Fixed) => String::new(),
            (Some(_), _) if nanos == 0 && !self.is_alone => String::new(),
            _ => lictor_proto::go_compat::format_duration(nanos),
        };
        CheckRow {
            node: node.to_owned(),
            check_id: self.id.clone(),
            name: self.name.clone(),
            status: health.as_str().to_owned(),
            notes: self.notes.clone(),
            output: output.to_owned(),
            service_id: service.map(|service| service.id.clone()).unwrap_or_default(),
            service_name: service.map(|service| service.service.clone()).unwrap_or_default(),
            service_tags: service.map(|service| service.tags.clone()).unwrap_or_default(),
            r#type: self.kind.name().to_owned(),
            interval: format_duration(self.interval),
            timeout: format_duration(self.timeout),
            ..CheckRow::default()
        }
    }

    /// Returns the effective interval between runs.
    pub fn run_interval(&self) -> Duration {
        nanos(self.interval).max(INTERVAL_MIN)
    }

    /// Returns the effective timeout of one run.
    pub fn run_timeout(&self) -> Duration {
        match (&self.kind, self.timeout) {
            (_, 1..) => nanos(self.timeout),
            (CheckKind::Script(_), _) => SCRIPT_TIMEOUT_DEFAULT,
            _ => TIMEOUT_DEFAULT,
        }
    }

    /// Returns how long the check can stay critical before its service is deregistered, or `None` for never.
    pub fn deregister_after(&self) -> Option<Duration> {
        (self.deregister_critical_service_after > 0)
            .then(|| nanos(self.deregister_critical_service_after).max(DEREGISTER_AFTER_MIN))
    }

    /// Returns the output limit in bytes: the check's own limit, capped at `agent_limit`.
    pub fn output_max_bytes(&self, agent_limit: usize) -> usize {
        if self.output_max_size > 0 {
            self.output_max_size.min(agent_limit)
        } else {
            agent_limit
        }
    }
}

impl CheckKind {
    /// Returns the check type string used in the API.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Fixed => "maintenance",
            Self::Ttl(_) => "ttl",
            Self::Http(_) => "http",
            Self::Tcp(_) => "tcp",
            Self::Udp(_) => "udp",
            Self::Grpc(_) => "grpc",
            Self::H2ping(_) => "h2ping",
            Self::Script(_) => "script",
            Self::Alias(_) => "alias",
        }
    }

    /// Returns `true` if the agent runs this type of check periodically.
    pub fn is_periodic(&self) -> bool {
        !matches!(self, Self::Fixed | Self::Ttl(_))
    }

    /// Returns `true` if the definition must specify an interval.
    fn requires_interval(&self) -> bool {
        self.is_periodic() && !matches!(self, Self::Alias(_))
    }
}

/// Determines the check type from the fields that are set. If several types match, the first in the order
/// below wins.
fn kind(object: &mut Object, http: HttpRequest, ttl: i64) -> Result<CheckKind, DecodeError> {
    let target = |address: String, use_tls: bool| CheckTarget {
        address,
        use_tls,
        tls_server_name: http.tls_server_name.clone(),
        tls_skip_verify: http.tls_skip_verify,
    };
    let tcp = target(object.string("TCP")?, object.flag("TCPUseTLS")?);
    let udp = object.string("UDP")?;
    let grpc = target(object.string("GRPC")?, object.flag("GRPCUseTLS")?);
    // H2PING checks use TLS by default.
    let h2ping_tls = object.take("H2PingUseTLS") != Some(Value::Bool(false));
    let h2ping = target(object.string("H2PING")?, h2ping_tls);
    let mut args = object.strings("ScriptArgs")?.unwrap_or_default();
    let short = object.strings("Args")?.unwrap_or_default();
    if args.is_empty() {
        args = short;
    }
    let alias = Alias {
        node: object.string("AliasNode")?,
        service: object.string("AliasService")?,
        reader: None,
    };
    Ok(if !http.url.is_empty() {
        CheckKind::Http(http)
    } else if !tcp.address.is_empty() {
        CheckKind::Tcp(tcp)
    } else if !udp.is_empty() {
        CheckKind::Udp(udp)
    } else if !grpc.address.is_empty() {
        CheckKind::Grpc(grpc)
    } else if !h2ping.address.is_empty() {
        CheckKind::H2ping(h2ping)
    } else if !args.is_empty() {
        CheckKind::Script(args)
    } else if alias != Alias::default() {
        CheckKind::Alias(alias)
    } else {
        CheckKind::Ttl(ttl)
    })
}

/// Consumes the fields of unsupported check types. Returns the error to report if one of them is set.
fn unsupported_kind(object: &mut Object) -> Result<Option<InvalidDefinition>, DecodeError> {
    let mut found = None;
    for (name, reason) in [
        ("OSService", "OSService checks are not supported by this agent"),
        (
            "DockerContainerID",
            "Docker checks are not supported by this agent",
        ),
    ] {
        if !object.string(name)?.is_empty() {
            found = found.or(Some(InvalidDefinition::Check(reason)));
        }
    }
    Ok(found)
}

/// Converts nanoseconds to a `Duration`. Negative values become zero.
pub(crate) fn nanos(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

#[cfg(test)]
mod tests;
