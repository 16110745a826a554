//! Parses the consistency mode of a read, and the parameters of a blocking query.

use std::time::Duration;

use lictor_node::{Consistency, ReadMeta};
use lictor_proto::go_compat;

use crate::request::context::ParsedHeaders;
use crate::request::enterprise_params::EnterpriseCheck;
use crate::request::kv_extensions::invalid_param;
use crate::request::limits::Limits;
use crate::request::position::{Cursor, Position};
use crate::request::query_string::Query;
use crate::request::route::{MaxStale, Route};
use crate::response::error::ApiError;

/// Consistency mode and blocking query parameters. As in Consul, write endpoints also parse them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadOptions {
    pub(crate) consistency: Consistency,
    /// The `?position` parameter, or else `?index`.
    pub(crate) cursor: Cursor,
    pub(crate) wait: Duration,
    /// The highest staleness that a stale read accepts, or 0 for no limit.
    pub(crate) max_stale_ms: u32,
    /// Whether the read is stale only because of `?cached`, and has not asked for `?stale`.
    is_cached: bool,
}

impl ReadOptions {
    /// Returns the value of the `X-Consul-Effective-Consistency` header.
    pub(crate) fn effective_consistency(self) -> &'static str {
        match self.consistency {
            Consistency::Stale if !self.is_cached => "stale",
            // For `?cached`, Consul reports the mode that the client has requested, although it fills its cache with stale reads.
            Consistency::Stale | Consistency::Default => "leader",
            Consistency::Consistent => "consistent",
        }
    }

    /// Returns whether this is a stale read whose limit is exceeded, given the server's last `contact` with the leader.
    pub(crate) fn is_too_stale(self, contact: ReadMeta) -> bool {
        self.consistency == Consistency::Stale
            && self.max_stale_ms != 0
            && contact.staleness_ms() > self.max_stale_ms.into()
    }

    /// Applies `?cached`, `Cache-Control` and `?max_stale` as far as the route supports them. `path` may omit the route's prefix.
    pub(crate) fn for_route(
        mut self,
        route: &Route,
        path: &[u8],
        query: Query<'_>,
        headers: ParsedHeaders,
    ) -> Self {
        if route.is_cached(path, query) {
            self.max_stale_ms = headers.age_max_ms;
            if self.consistency == Consistency::Default {
                (self.consistency, self.is_cached) = (Consistency::Stale, true);
            }
        }
        if route.max_stale != MaxStale::Unbounded
            && let Ok(Some(bound)) = max_stale(query)
            && (self.max_stale_ms == 0 || bound_ms(bound) < self.max_stale_ms)
        {
            self.max_stale_ms = bound_ms(bound);
        }
        self
    }
}

/// Converts a bound on staleness to milliseconds, rounding up.
pub(super) fn bound_ms(bound: Duration) -> u32 {
    u32::try_from(bound.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

/// Parses the consistency mode, `?index` and `?wait` like `RequestContext::read_options`, but without a
/// request context. Rejects Consul Enterprise namespaces and partitions.
pub(crate) fn parse(
    query: Query<'_>,
    parsed_headers: ParsedHeaders,
    limits: &Limits,
) -> Result<ReadOptions, ApiError> {
    let options = parse_read_options(query, parsed_headers, limits)?;
    EnterpriseCheck::All.reject(query, parsed_headers.enterprise)?;
    Ok(options)
}

pub(super) fn parse_read_options(
    query: Query<'_>,
    parsed_headers: ParsedHeaders,
    limits: &Limits,
) -> Result<ReadOptions, ApiError> {
    let consistency = consistency(query)?;
    if parsed_headers.bad_cache_control {
        return Err(ApiError::bad_request("Invalid Cache-Control header."));
    }
    parse_blocking_options(consistency, query, limits)
}

pub(super) fn parse_blocking_options(
    consistency: Consistency,
    query: Query<'_>,
    limits: &Limits,
) -> Result<ReadOptions, ApiError> {
    let mut options = ReadOptions {
        consistency,
        cursor: Cursor::default(),
        wait: limits.wait_default,
        max_stale_ms: 0,
        is_cached: false,
    };
    if let Some(wait) = query.non_empty("wait") {
        let nanos =
            go_compat::parse_duration(&wait).map_err(|_| ApiError::bad_request("Invalid wait time"))?;
        // A zero or negative wait selects the default.
        if let Ok(nanos @ 1..) = u64::try_from(nanos) {
            options.wait = Duration::from_nanos(nanos).min(limits.wait_max);
        }
    }
    if let Some(index) = query.non_empty("index") {
        options.cursor.index =
            go_compat::parse_uint(index.as_bytes()).map_err(|_| ApiError::bad_request("Invalid index"))?;
    }
    if let Some(text) = query.non_empty("position") {
        let invalid = || {
            invalid_param(
                "position",
                text.as_bytes(),
                "not an X-Lictor-Position or an event ID",
            )
        };
        options.cursor = Position::parse(text.as_bytes()).ok_or_else(invalid)?.into();
    }
    Ok(options)
}

/// Parses `?max_stale`. A zero or negative duration counts as absent.
pub(crate) fn max_stale(query: Query<'_>) -> Result<Option<Duration>, ApiError> {
    let Some(text) = query.non_empty("max_stale") else {
        return Ok(None);
    };
    let nanos = go_compat::parse_duration(&text).map_err(|_| {
        let quoted = go_compat::quote(text.as_bytes());
        ApiError::bad_request(format!("Invalid max_stale value {quoted}"))
    })?;
    Ok((nanos > 0).then(|| Duration::from_nanos(nanos.unsigned_abs())))
}

/// Parses the consistency mode of a request.
pub(crate) fn consistency(query: Query<'_>) -> Result<Consistency, ApiError> {
    let stale = max_stale(query)?.is_some() || query.has("stale");
    let consistent = query.has("consistent");
    if stale && consistent {
        return Err(ApiError::bad_request(
            "Cannot specify ?stale with ?consistent, conflicting semantics.",
        ));
    }
    if consistent && query.has("cached") {
        return Err(ApiError::bad_request(
            "Cannot specify ?cached with ?consistent, conflicting semantics.",
        ));
    }
    Ok(match (stale, consistent) {
        (true, _) => Consistency::Stale,
        (_, true) => Consistency::Consistent,
        _ => Consistency::Default,
    })
}

#[cfg(test)]
mod tests {
    use lictor_proto::limits::{WAIT_DEFAULT, WAIT_MAX};

    use super::*;

    fn parsed(query: &str) -> Result<ReadOptions, String> {
        let (query, limits) = (Query::new(query.as_bytes()), Limits::default());
        parse(query, ParsedHeaders::default(), &limits).map_err(|e| e.text().to_owned())
    }

    #[test]
    fn invalid_wait_and_index_get_consul_error_messages() {
        for query in ["wait=10", "wait=1d", "index=5&wait=x"] {
            assert_eq!(parsed(query).unwrap_err(), "Invalid wait time", "{query}");
        }
        for query in ["index=abc", "index=-1", "index=1.5"] {
            assert_eq!(parsed(query).unwrap_err(), "Invalid index", "{query}");
        }
        let options = parsed("index=7&wait=90m").unwrap();
        assert_eq!((options.cursor.index, options.wait), (7, WAIT_MAX));
        let options = parsed("index=&wait=").unwrap();
        assert_eq!((options.cursor.index, options.wait), (0, WAIT_DEFAULT));
    }

    #[test]
    fn conflicting_consistency_modes_are_rejected() {
        assert!(
            parsed("stale&consistent")
                .unwrap_err()
                .starts_with("Cannot specify ?stale")
        );
        assert!(
            parsed("max_stale=10s&consistent")
                .unwrap_err()
                .starts_with("Cannot specify ?stale")
        );
        assert!(
            parsed("cached&consistent")
                .unwrap_err()
                .starts_with("Cannot specify ?cached")
        );
        assert_eq!(
            parsed("max_stale=junk").unwrap_err(),
            "Invalid max_stale value \"junk\""
        );
        assert_eq!(parsed("stale=false").unwrap().consistency, Consistency::Stale);
        for (query, expected) in [
            ("max_stale=1ns", Consistency::Stale),
            ("max_stale=0", Consistency::Default),
            ("max_stale=-1s&consistent", Consistency::Consistent),
        ] {
            assert_eq!(parsed(query).unwrap().consistency, expected, "{query}");
        }
    }
}
