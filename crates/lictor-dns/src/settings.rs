//! The settings that a configuration reload can change: Consul's `dns_config` and `recursors`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Settings of the DNS interface. Fields are named after their configuration keys.
#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each field is an independent configuration setting"
)]
pub struct Settings {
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
    /// Whether the instances of other datacenters have their WAN addresses.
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
#[derive(Debug, Clone, Copy, Default)]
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

impl Settings {
    /// Returns the TTL of a service's records: that of its name, or else of the longest matching prefix.
    pub(crate) fn ttl_of_service(&self, service: &str) -> u32 {
        if self.service_ttl.is_empty() {
            return 0;
        }
        let service = service.to_lowercase();
        let by_prefix = || {
            let prefixes = (self.service_ttl.iter()).filter(|(key, _)| {
                key.strip_suffix('*')
                    .is_some_and(|prefix| service.starts_with(prefix))
            });
            prefixes.max_by_key(|(key, _)| key.len()).map(|(_, ttl)| ttl)
        };
        (self.service_ttl.get(&service).or_else(by_prefix)).map_or(0, |ttl| ttl_secs(*ttl))
    }

    /// Returns `DnsLookup::max_stale_ms` for these settings.
    pub(crate) fn max_stale_ms(&self) -> Option<u64> {
        let limit_ms = u64::try_from(self.max_stale.as_millis()).ok();
        let limit_ms = limit_ms.filter(|_| !self.max_stale.is_zero());
        (self.allow_stale || self.use_cache).then_some(limit_ms.unwrap_or(u64::MAX))
    }
}

/// Converts a duration to a TTL, which has 31 bits (RFC 2181, section 8).
pub(crate) fn ttl_secs(ttl: Duration) -> u32 {
    i32::try_from(ttl.as_secs()).unwrap_or(i32::MAX).unsigned_abs()
}
