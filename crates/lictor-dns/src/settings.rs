//! Derives TTLs and the limit of stale reads from the settings.

use std::time::Duration;

pub use lictor_config::{DnsSettings as Settings, Soa};

/// Returns the TTL of a service's records: that of its name, or else of the longest matching prefix.
pub(crate) fn ttl_of_service(settings: &Settings, service: &str) -> u32 {
    if settings.service_ttl.is_empty() {
        return 0;
    }
    let service = service.to_lowercase();
    let by_prefix = || {
        let prefixes = (settings.service_ttl.iter()).filter(|(key, _)| {
            key.strip_suffix('*')
                .is_some_and(|prefix| service.starts_with(prefix))
        });
        prefixes.max_by_key(|(key, _)| key.len()).map(|(_, ttl)| ttl)
    };
    (settings.service_ttl.get(&service).or_else(by_prefix)).map_or(0, |ttl| ttl_secs(*ttl))
}

/// Returns `DnsLookup::max_stale_ms` for `settings`.
pub(crate) fn max_stale_ms(settings: &Settings) -> Option<u64> {
    let limit_ms = u64::try_from(settings.max_stale.as_millis()).ok();
    let limit_ms = limit_ms.filter(|_| !settings.max_stale.is_zero());
    (settings.allow_stale || settings.use_cache).then_some(limit_ms.unwrap_or(u64::MAX))
}

/// Converts a duration to a TTL, which has 31 bits (RFC 2181, section 8).
pub(crate) fn ttl_secs(ttl: Duration) -> u32 {
    i32::try_from(ttl.as_secs()).unwrap_or(i32::MAX).unsigned_abs()
}
