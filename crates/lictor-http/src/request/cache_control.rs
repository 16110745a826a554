//! The headers that belong to `?cached`.

use std::time::Duration;

use hyper::header::HeaderName;

/// Response header that marks a response from a cache.
pub(crate) const X_CACHE: HeaderName = HeaderName::from_static("x-cache");
/// Response header with which a server allows a client agent to cache the response and serve it during an outage. Its
/// value is the Unix time in nanoseconds at which the request's token expires, or `u64::MAX`.
pub(crate) const X_CACHE_UNTIL_NS: HeaderName = HeaderName::from_static("x-lictor-cache-until-ns");

/// The limits that a client sets on the age of a cached response.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct CacheControl {
    /// The highest age that the client accepts while no server responds, or `None` if it sets no limit.
    pub(crate) age_max: Option<Duration>,
}

impl CacheControl {
    /// Parses the header. As in Consul, `max-age` and `stale-if-error` must be seconds, and unknown directives are
    /// ignored. Returns `None` if the header is invalid.
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let (mut fresh_secs, mut stale_secs) = (None::<u32>, None);
        for directive in std::str::from_utf8(value).ok()?.to_ascii_lowercase().split(',') {
            let (name, seconds) = directive.split_once('=').unzip();
            let seconds = seconds.map(|seconds| seconds.trim().parse::<u32>());
            match (name.unwrap_or(directive).trim(), seconds) {
                ("max-age", Some(seconds)) => {
                    fresh_secs = Some(seconds.ok()?.min(fresh_secs.unwrap_or(u32::MAX)));
                }
                ("stale-if-error", Some(seconds)) => stale_secs = Some(seconds.ok()?),
                ("must-revalidate" | "no-cache", None) => fresh_secs = Some(0),
                _ => {}
            }
        }
        let age_max = fresh_secs
            .max(stale_secs)
            .map(|secs| Duration::from_secs(secs.into()));
        Some(Self { age_max })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_limited_by_the_longer_of_max_age_and_stale_if_error() {
        for (value, expected) in [
            ("private", Some(None)),
            ("Max-Age=30", Some(Some(30))),
            ("must-revalidate, max-age=30", Some(Some(0))),
            ("no-cache", Some(Some(0))),
            ("max-age=0, must-revalidate, stale-if-error=60", Some(Some(60))),
            ("max-age=30, stale-if-error=5", Some(Some(30))),
            ("stale-if-error=5", Some(Some(5))),
            ("max-age=junk", None),
            ("stale-if-error=x", None),
        ] {
            let parsed = CacheControl::parse(value.as_bytes());

            assert_eq!(
                parsed.map(|it| it.age_max.map(|age| age.as_secs())),
                expected,
                "{value}"
            );
        }
    }
}
