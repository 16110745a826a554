//! Parses the consistency mode of a read, and the parameters of a blocking query.

use std::time::Duration;

use lictor_node::Consistency;
use lictor_proto::go_compat;

use crate::request::context::ParsedHeaders;
use crate::request::enterprise_params::EnterpriseCheck;
use crate::request::kv_extensions::invalid_param;
use crate::request::limits::Limits;
use crate::request::position::{Cursor, Position};
use crate::request::query_string::Query;
use crate::response::error::ApiError;

/// Consistency mode and blocking query parameters. As in Consul, write endpoints also parse them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadOptions {
    pub(crate) consistency: Consistency,
    /// The `?position` parameter, or else `?index`.
    pub(crate) cursor: Cursor,
    pub(crate) wait: Duration,
}

impl ReadOptions {
    /// Returns the value of the `X-Consul-Effective-Consistency` header.
    pub(crate) fn effective_consistency(self) -> &'static str {
        match self.consistency {
            Consistency::Stale => "stale",
            Consistency::Default => "leader",
            Consistency::Consistent => "consistent",
        }
    }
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

/// Parses the consistency mode of a request.
pub(crate) fn consistency(query: Query<'_>) -> Result<Consistency, ApiError> {
    let mut stale = query.has("stale");
    let consistent = query.has("consistent");
    if let Some(max_stale) = query.non_empty("max_stale") {
        let nanos = go_compat::parse_duration(&max_stale).map_err(|_| {
            let quoted = go_compat::quote(max_stale.as_bytes());
            ApiError::bad_request(format!("Invalid max_stale value {quoted}"))
        })?;
        // A zero or negative `max_stale` does not enable stale reads.
        stale |= nanos > 0;
    }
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
