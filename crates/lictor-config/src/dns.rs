//! Resolves the settings of the DNS interface: its addresses and domains, `dns_config` and `recursors`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use lictor_proto::HostPort;

use crate::addr::{ListenAddr, parse_host_port, resolve_host_port};
use crate::duration::parse_duration;
use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, invalid, listeners, port};
use crate::schema::ValueKind::{self, Bool, Int, Map, Object, Text};
use crate::schema::{Key, ignored, key};

const DEFAULT_PORT: u16 = 8600;
const RECURSOR_DEFAULT_PORT: u16 = 53;
const LABEL_MAX_BYTES: usize = 63;
const NAME_MAX_BYTES: usize = 253;

/// The keys of `dns_config`.
#[rustfmt::skip]
pub(crate) const DNS_CONFIG: &[Key] = &[
    key("a_record_limit", Int, "maximum number of addresses in a DNS response; 0 means no limit").default("0").reloadable(),
    key("allow_stale", Bool, "let any server respond to DNS queries from its own state, even without a leader")
        .default("true").reloadable(),
    key("cache_max_age", ValueKind::Duration, "maximum age of an answer that `use_cache` repeats; `0s` means no limit")
        .default("0s").reloadable(),
    key("disable_compression", Bool, "write the names in DNS responses without compression").default("false").reloadable(),
    key("enable_additional_node_meta_txt", Bool, "add node metadata as TXT records to the additional section")
        .default("true").reloadable(),
    key("enable_truncate", Bool, "set the TC flag if answers were left out, so that clients retry over TCP")
        .default("false").reloadable(),
    key("max_stale", ValueKind::Duration, "time without contact with the leader after which `allow_stale` ends")
        .default("87600h").reloadable(),
    key("node_ttl", ValueKind::Duration, "TTL of the DNS records of nodes").default("0s").reloadable(),
    key("only_passing", Bool, "leave instances with a check in the warning state out of DNS responses")
        .default("false").reloadable(),
    key("recursor_strategy", Text, "order in which `recursors` are tried: `sequential` or `random`")
        .default("sequential").reloadable(),
    key("recursor_timeout", ValueKind::Duration, "timeout of a query to one recursor").default("2s").reloadable(),
    key("service_ttl", Map(&ValueKind::Duration), "TTLs of DNS records by service name; a name that ends with `*` is a prefix")
        .default_description("`0s`").reloadable(),
    key("soa", Object(SOA), ""),
    key("udp_answer_limit", Int, "maximum number of answers in a UDP response without EDNS; at most 8 are sent")
        .default("3").reloadable(),
    key("use_cache", Bool, "let a client agent repeat its last DNS answer while no server is available; implies `allow_stale`")
        .default("false").reloadable(),
    ignored("prefer_namespace"),
];

#[rustfmt::skip]
const SOA: &[Key] = &[
    key("expire", Int, "EXPIRE field of the SOA record, in seconds").default("86400").reloadable(),
    key("min_ttl", Int, "seconds for which resolvers may cache a negative DNS response").default("0").reloadable(),
    key("refresh", Int, "REFRESH field of the SOA record, in seconds").default("3600").reloadable(),
    key("retry", Int, "RETRY field of the SOA record, in seconds").default("600").reloadable(),
];

/// Settings of the DNS interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsConfig {
    /// The addresses to bind, each for UDP and TCP. Empty if the port is disabled.
    pub addresses: Vec<SocketAddr>,
    /// Whether `ports.dns` is set. If it is not, the agent may run without DNS when the default port is taken.
    pub is_port_configured: bool,
    /// `domain`, without leading and trailing dots.
    pub domain: String,
    /// `alt_domain`, without leading and trailing dots.
    pub alt_domain: Option<String>,
    /// The settings that a reload can change.
    pub settings: DnsSettings,
}

/// The DNS settings that a reload can change. Fields are named after their configuration keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each field is an independent configuration setting"
)]
pub struct DnsSettings {
    /// Whether a server may read its own state without confirming that it is current.
    pub allow_stale: bool,
    /// Time without contact with the leader after which stale reads end. Zero means no limit.
    pub max_stale: Duration,
    /// Whether a client agent repeats its last answer while no server is available. Implies `allow_stale`.
    pub use_cache: bool,
    /// Maximum age of such an answer. Zero means no limit.
    pub cache_max_age: Duration,
    /// Whether a check in the warning state hides an instance.
    pub only_passing: bool,
    /// Whether results from other datacenters have their WAN addresses, also in the HTTP API.
    pub translate_wan_addrs: bool,
    /// TTL of the records of nodes, `addr` names and name servers.
    pub node_ttl: Duration,
    /// TTLs by service name in lower case. A key that ends with `*` is a prefix.
    pub service_ttl: BTreeMap<String, Duration>,
    /// Maximum number of answers in a UDP response of 512 bytes. Values above 8 count as 8.
    pub udp_answer_limit: usize,
    /// Maximum number of addresses in a response. Zero means no limit.
    pub a_record_limit: usize,
    /// Whether a response from which answers were dropped has the TC flag.
    pub enable_truncate: bool,
    /// Whether names are written in full, without compression pointers.
    pub disable_compression: bool,
    /// Whether node metadata is sent as TXT records in the additional section.
    pub enable_additional_node_meta_txt: bool,
    /// The timers of the SOA record.
    pub soa: Soa,
    /// The DNS servers to which queries for other domains are forwarded.
    pub recursors: Vec<SocketAddr>,
    /// Whether recursors are tried in random order instead of the configured one.
    pub shuffle_recursors: bool,
    /// Timeout of a query to one recursor.
    pub recursor_timeout: Duration,
}

/// The timers of the SOA record, in seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Soa {
    /// The REFRESH field.
    pub refresh: u32,
    /// The RETRY field.
    pub retry: u32,
    /// The EXPIRE field.
    pub expire: u32,
    /// How long resolvers may cache a negative response.
    pub min_ttl: u32,
}

pub(crate) fn resolve_dns(merged: &MergedConfig) -> Result<DnsConfig> {
    let is_port_configured = merged.int("ports.dns").is_some();
    let port = if is_port_configured {
        port(merged, "ports.dns")?
    } else {
        Some(DEFAULT_PORT)
    };
    Ok(DnsConfig {
        addresses: addresses(merged, port)?,
        is_port_configured,
        domain: domain(merged, "domain")?.unwrap_or_else(|| "consul".to_owned()),
        alt_domain: domain(merged, "alt_domain")?,
        settings: settings(merged)?,
    })
}

fn settings(merged: &MergedConfig) -> Result<DnsSettings> {
    let is_enabled = |name: &str| merged.is_enabled(&format!("dns_config.{name}"));
    let duration = |name: &str| merged.duration(&format!("dns_config.{name}"));
    let count = |name: &str| merged.number(&format!("dns_config.{name}"), (0, usize::MAX >> 1));
    let soa = |name: &str| merged.number(&format!("dns_config.soa.{name}"), (0, u32::MAX));
    Ok(DnsSettings {
        recursors: recursors(merged)?,
        shuffle_recursors: match merged.text("dns_config.recursor_strategy").unwrap_or_default() {
            "sequential" => false,
            "random" => true,
            other => {
                return invalid(format!(
                    "dns_config.recursor_strategy: {other:?} is not one of sequential, random"
                ));
            }
        },
        recursor_timeout: Some(duration("recursor_timeout")?)
            .filter(|timeout| !timeout.is_zero())
            .unwrap_or(Duration::from_secs(2)),
        allow_stale: is_enabled("allow_stale"),
        max_stale: duration("max_stale")?,
        use_cache: is_enabled("use_cache"),
        cache_max_age: duration("cache_max_age")?,
        only_passing: is_enabled("only_passing"),
        translate_wan_addrs: merged.is_enabled("translate_wan_addrs"),
        node_ttl: duration("node_ttl")?,
        service_ttl: service_ttl(merged)?,
        udp_answer_limit: count("udp_answer_limit")?,
        a_record_limit: count("a_record_limit")?,
        enable_truncate: is_enabled("enable_truncate"),
        disable_compression: is_enabled("disable_compression"),
        enable_additional_node_meta_txt: is_enabled("enable_additional_node_meta_txt"),
        soa: Soa {
            refresh: soa("refresh")?,
            retry: soa("retry")?,
            expire: soa("expire")?,
            min_ttl: soa("min_ttl")?,
        },
    })
}

/// Returns the addresses of `addresses.dns`, or else the IP addresses of `client_addr`.
fn addresses(merged: &MergedConfig, port: Option<u16>) -> Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for listen in listeners(merged, "addresses.dns", port)? {
        match listen {
            ListenAddr::Tcp(address) if !addresses.contains(&address) => addresses.push(address),
            ListenAddr::Unix(_) if merged.text("addresses.dns").is_some() => {
                return invalid(
                    "addresses.dns: DNS cannot be served on a Unix socket; specify an IP address",
                );
            }
            ListenAddr::Tcp(_) | ListenAddr::Unix(_) => {}
        }
    }
    Ok(addresses)
}

fn domain(merged: &MergedConfig, key: &str) -> Result<Option<String>> {
    let text = merged.text(key).unwrap_or_default();
    let name = text.trim_matches('.');
    if name.is_empty() {
        return Ok(None);
    }
    if name.len() > NAME_MAX_BYTES
        || name
            .split('.')
            .any(|label| !(1..=LABEL_MAX_BYTES).contains(&label.len()))
    {
        return invalid(format!(
            "{key}: {text:?} is not a DNS name; each label must have 1 to {LABEL_MAX_BYTES} bytes"
        ));
    }
    Ok(Some(name.to_owned()))
}

fn service_ttl(merged: &MergedConfig) -> Result<BTreeMap<String, Duration>> {
    let ttls = merged
        .map("dns_config.service_ttl")
        .into_iter()
        .map(|(name, text)| match parse_duration(&text) {
            Ok(ttl) => Ok((name.to_lowercase(), ttl)),
            Err(error) => invalid(format!("dns_config.service_ttl: {name:?}: {error}")),
        });
    ttls.collect()
}

/// Resolves `recursors`. An entry holds one or more of `HOST` and `HOST:PORT`, separated by spaces.
fn recursors(merged: &MergedConfig) -> Result<Vec<SocketAddr>> {
    let mut recursors = Vec::new();
    for entry in merged.texts("recursors") {
        for text in entry.split_ascii_whitespace() {
            let host = text.trim_start_matches('[').trim_end_matches(']');
            let has_port = !text.ends_with(']') && (text.starts_with('[') || text.matches(':').count() == 1);
            let host_port = if has_port {
                parse_host_port("recursors", text)?
            } else {
                HostPort {
                    host: host.to_owned(),
                    port: RECURSOR_DEFAULT_PORT,
                }
            };
            let address = resolve_host_port("recursors", &host_port)?;
            if address.ip().is_unspecified() {
                return invalid(format!(
                    "recursors: {text:?} is a wildcard address; specify a DNS server"
                ));
            }
            if !recursors.contains(&address) {
                recursors.push(address);
            }
        }
    }
    Ok(recursors)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(value: &Value) -> std::result::Result<DnsConfig, String> {
        let merged = MergedConfig::new(value.as_object().expect("value should be an object").clone());
        resolve_dns(&merged).map_err(|error| error.to_string())
    }

    fn texts(addresses: &[SocketAddr]) -> Vec<String> {
        addresses.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn defaults_are_those_of_consul() {
        let dns = read(&json!({})).unwrap();

        let (settings, soa) = (&dns.settings, dns.settings.soa);
        assert_eq!(texts(&dns.addresses), ["127.0.0.1:8600"]);
        assert_eq!((&*dns.domain, settings.udp_answer_limit), ("consul", 3));
        assert_eq!(
            [soa.refresh, soa.retry, soa.expire, soa.min_ttl],
            [3600, 600, 86_400, 0]
        );
        assert!(
            settings.allow_stale && settings.enable_additional_node_meta_txt && settings.recursors.is_empty()
        );
        assert!(!dns.is_port_configured && !settings.enable_truncate);
    }

    #[test]
    fn addresses_come_from_their_own_key_or_else_from_client_addr() {
        let client_addr = "10.0.0.1 unix:///run/l.sock ::1 10.0.0.1";
        for (value, expected) in [
            (
                json!({"client_addr": client_addr}),
                &["10.0.0.1:8600", "[::1]:8600"][..],
            ),
            (
                json!({"client_addr": client_addr, "addresses": {"dns": "0.0.0.0"}, "ports": {"dns": 53}}),
                &["0.0.0.0:53"],
            ),
            (json!({"ports": {"dns": -1}}), &[]),
            (json!({"ports": {"dns": 0}}), &[]),
        ] {
            assert_eq!(texts(&read(&value).unwrap().addresses), expected, "{value}");
        }
    }

    #[test]
    fn recursors_default_to_port_53() {
        let recursors = [
            "10.0.0.1",
            "10.0.0.1:53",
            "10.0.0.2:5353",
            "::1",
            "[::2]",
            "[::3]:54",
            "localhost:55",
        ];

        let dns = read(&json!({ "recursors": recursors })).unwrap();

        let expected = [
            "10.0.0.1:53",
            "10.0.0.2:5353",
            "[::1]:53",
            "[::2]:53",
            "[::3]:54",
            "127.0.0.1:55",
        ];
        assert_eq!(texts(&dns.settings.recursors), expected);
    }

    #[test]
    fn errors_name_the_key() {
        for (value, key) in [
            (json!({"addresses": {"dns": "unix:///s"}}), "addresses.dns"),
            (json!({"ports": {"dns": 70_000}}), "ports.dns"),
            (json!({"alt_domain": "a..b"}), "alt_domain"),
            (json!({"recursors": ["0.0.0.0"]}), "recursors"),
            (json!({"recursors": ["10.0.0.1:x"]}), "recursors"),
            (
                json!({"dns_config": {"recursor_strategy": "x"}}),
                "dns_config.recursor_strategy",
            ),
            (
                json!({"dns_config": {"udp_answer_limit": -1}}),
                "dns_config.udp_answer_limit",
            ),
            (
                json!({"dns_config": {"service_ttl": {"*": "-1s"}}}),
                "dns_config.service_ttl",
            ),
        ] {
            let error = read(&value).expect_err(key);
            assert!(error.starts_with(&format!("{key}: ")), "{error}");
        }
    }
}
