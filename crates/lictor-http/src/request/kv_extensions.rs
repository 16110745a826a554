//! Parses the KV query parameters that Lictor adds to Consul's API.
//!
//! A request that uses none of them has no [`KvExtensions`] value and takes the plain Consul-compatible path.

use std::borrow::Cow;
use std::time::Duration;

use lictor_proto::go_compat;
use lictor_proto::limits::{KV_TTL_MAX, KV_TTL_MIN};

use crate::request::key_glob::Glob;
use crate::request::query_string::Query;
use crate::response::error::ApiError;

/// Maximum page size that a client can request.
const LIMIT_MAX: usize = 1_000_000;

/// The extension parameters of a KV read. See `docs/reference/extensions.md`.
#[derive(Debug, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each field is an independent query parameter"
)]
pub(crate) struct KvExtensions<'a> {
    /// `?limit=`: maximum number of KV entries per page of results.
    pub(crate) limit: Option<usize>,
    /// `?after=`: the page starts after this key.
    pub(crate) after: Option<Cow<'a, [u8]>>,
    /// `?match=`: return only keys that match this glob.
    pub(crate) matching: Option<Glob>,
    /// `?reverse`: return keys in descending order.
    pub(crate) is_reverse: bool,
    /// `?novalue`: omit values.
    pub(crate) no_value: bool,
    /// `?count`: return only the number of entries.
    pub(crate) is_count: bool,
    /// `?changed`: return the changes since `?position` or `?index`, including deletes.
    pub(crate) is_changed: bool,
    /// `?explain`: include the author of each KV entry (the ACL token and time of its last write).
    pub(crate) explain: bool,
    /// `?at`, `?history`, `?deleted` or `?each`.
    pub(crate) history: Option<HistoryRead>,
}

/// A read that needs a retention rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HistoryRead {
    /// `?at=`: the keys as they were right after this index.
    At(u64),
    /// `?history`: the versions of one key whose index is below this one, which comes from `?after`.
    Versions { before: u64 },
    /// `?deleted`: the deleted keys that have retained versions.
    Deleted,
    /// `?changed&each`: every version since the client's cursor.
    Each,
}

impl HistoryRead {
    /// Parses a query that has at least one of the four parameters.
    fn parse(query: Query<'_>) -> Result<Option<Self>, ApiError> {
        let index = |name| {
            let parse = |value: Cow<'_, [u8]>| {
                go_compat::parse_uint(&value).map_err(|_| invalid_param(name, &value, "must be an index"))
            };
            query.get(name).map(parse).transpose()
        };
        let before = if query.has("history") {
            index("after")?
        } else {
            None
        };
        let before = before.unwrap_or(u64::MAX);
        let reads = [
            index("at")?.map(Self::At),
            query.has("history").then_some(Self::Versions { before }),
            query.has("deleted").then_some(Self::Deleted),
            query.has("each").then_some(Self::Each),
        ];
        let mut reads = reads.into_iter().flatten();
        match (reads.next(), reads.next()) {
            (read, None) => Ok(read),
            _ => Err(ApiError::bad_request(
                "Conflicting parameters: use only one of ?at, ?history, ?deleted and ?each\n",
            )),
        }
    }
}

impl<'a> KvExtensions<'a> {
    /// Parses a query. Returns `None` if it has no extension parameter. If a parameter is repeated, its first
    /// value is used.
    ///
    /// # Errors
    ///
    /// Returns 400 with a one-line message for an invalid value or conflicting parameters.
    pub(crate) fn parse(query: Query<'a>) -> Result<Option<Box<Self>>, ApiError> {
        let mut extensions: Option<Box<Self>> = None;
        for (name, value) in query.pairs() {
            if !matches!(
                &*name,
                b"limit"
                    | b"after"
                    | b"match"
                    | b"reverse"
                    | b"novalue"
                    | b"count"
                    | b"changed"
                    | b"explain"
                    | b"export"
                    | b"at"
                    | b"history"
                    | b"deleted"
                    | b"each"
            ) {
                continue;
            }
            let extensions = extensions.get_or_insert_default();
            match &*name {
                b"limit" if extensions.limit.is_none() => extensions.limit = Some(limit(&value)?),
                b"after" if extensions.after.is_none() => extensions.after = Some(value),
                b"match" if extensions.matching.is_none() => {
                    let glob = Glob::new(&value).map_err(|reason| invalid_param("match", &value, &reason))?;
                    extensions.matching = Some(glob);
                }
                b"reverse" => extensions.is_reverse = true,
                b"novalue" => extensions.no_value = true,
                b"count" => extensions.is_count = true,
                b"changed" => extensions.is_changed = true,
                b"explain" => extensions.explain = true,
                b"export" => return Err(removed_param("export")),
                b"at" | b"history" | b"deleted" | b"each" if extensions.history.is_none() => {
                    extensions.history = HistoryRead::parse(query)?;
                }
                _ => {}
            }
        }
        if let Some(extensions) = &extensions {
            extensions.check_conflicts()?;
        }
        Ok(extensions)
    }

    /// Returns `true` if these parameters are valid for a single-key read.
    pub(crate) fn applies_to_single_key(&self) -> bool {
        !self.is_list() || matches!(self.history, Some(HistoryRead::Versions { .. }))
    }

    /// Returns `true` if any parameter selects or pages the entries of a list, or changes their format.
    pub(crate) fn changes_list(&self) -> bool {
        self.is_list() || self.no_value || self.explain
    }

    fn is_list(&self) -> bool {
        self.limit.is_some()
            || self.after.is_some()
            || self.matching.is_some()
            || self.is_reverse
            || self.is_count
            || self.is_changed
    }

    fn check_conflicts(&self) -> Result<(), ApiError> {
        let is_paged = self.limit.is_some() || self.after.is_some() || self.is_reverse || self.is_count;
        let selects = self.is_reverse || self.is_count || self.matching.is_some();
        let is_each = self.history == Some(HistoryRead::Each);
        let conflict = if is_each {
            if self.is_changed && !selects && self.after.is_none() {
                return Ok(());
            }
            "?each requires ?changed, and cannot be combined with ?after, ?reverse, ?count or ?match"
        } else if self.history.is_some() && self.is_changed {
            "?at, ?history and ?deleted cannot be combined with ?changed"
        } else if selects && matches!(self.history, Some(HistoryRead::Versions { .. })) {
            "?history cannot be combined with ?reverse, ?count or ?match"
        } else if self.is_changed && (is_paged || self.matching.is_some()) {
            "?changed cannot be combined with ?limit, ?after, ?reverse, ?count or ?match"
        } else {
            return Ok(());
        };
        Err(ApiError::bad_request(format!(
            "Conflicting parameters: {conflict}\n"
        )))
    }
}

/// Returns the error for `?import` and `?export`, which release 0.1.0 supported. If `?import` were ignored, a whole
/// export would be stored as the value of one key.
pub(crate) fn removed_param(name: &str) -> ApiError {
    ApiError::bad_request(format!(
        "Unsupported parameter: ?{name} has been removed; use `lictor kv {name}` or `lictor kv sync`\n"
    ))
}

/// Returns `true` if a read may scan many rows or compile patterns before its response can start.
pub(crate) fn is_expensive_read(query: Query<'_>) -> bool {
    query.pairs().any(|(name, value)| match &*name {
        b"count" | b"match" | b"at" | b"deleted" => true,
        b"limit" => value.len() > 3,
        b"filter" => memchr::memmem::find(&value, b"matches").is_some(),
        _ => false,
    }) || (query.has("each") && query.has("limit"))
}

/// Parses the `?ttl=` parameter of a KV write into milliseconds.
///
/// # Errors
///
/// Returns 400 with a one-line message if the value is not a duration or is out of range.
pub(crate) fn ttl_ms(query: Query<'_>) -> Result<Option<u64>, ApiError> {
    let Some(value) = query.get("ttl") else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&value);
    let nanos =
        go_compat::parse_duration(&text).map_err(|error| invalid_param("ttl", &value, &error.to_string()))?;
    let ttl = Duration::from_nanos(u64::try_from(nanos).unwrap_or(0));
    if !(KV_TTL_MIN..=KV_TTL_MAX).contains(&ttl) {
        return Err(invalid_param("ttl", &value, "must be between 1s and 366 days"));
    }
    // Round up, so that the key never expires early.
    Ok(u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).ok())
}

fn limit(value: &[u8]) -> Result<usize, ApiError> {
    let limit = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    limit
        .filter(|limit| (1..=LIMIT_MAX).contains(limit))
        .ok_or_else(|| invalid_param("limit", value, &format!("must be a number from 1 to {LIMIT_MAX}")))
}

/// Returns a one-line 400 error for an invalid query parameter.
pub(crate) fn invalid_param(name: &str, value: &[u8], reason: &str) -> ApiError {
    let value = go_compat::quote(value);
    ApiError::bad_request(format!("Invalid {name} {value}: {reason}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str) -> Result<Option<Box<KvExtensions<'_>>>, String> {
        KvExtensions::parse(Query::new(query.as_bytes())).map_err(|error| error.text().to_owned())
    }

    #[test]
    fn plain_consul_query_has_no_extensions() {
        for query in [
            "",
            "recurse&index=5&wait=10s",
            "keys&separator=/",
            "raw&stale",
            "limits=1",
        ] {
            assert!(parse(query).unwrap().is_none(), "{query}");
        }
    }

    #[test]
    fn first_value_of_repeated_parameter_is_used() {
        let extensions = parse("recurse&limit=5&limit=junk&after=a%2Fb&reverse&novalue")
            .unwrap()
            .unwrap();

        assert_eq!(
            (extensions.limit, extensions.after.as_deref()),
            (Some(5), Some(&b"a/b"[..]))
        );
        assert!(extensions.is_reverse && extensions.no_value && !extensions.is_count);
    }

    #[test]
    fn ttl_must_be_a_duration_within_bounds() {
        let ttl = |query: &'static str| {
            ttl_ms(Query::new(query.as_bytes())).map_err(|error| error.text().to_owned())
        };

        assert_eq!(ttl("flags=1"), Ok(None));
        assert_eq!(ttl("ttl=60s"), Ok(Some(60_000)));
        assert_eq!(ttl("ttl=1000000001ns"), Ok(Some(1_001)));
        for query in ["ttl=", "ttl=60", "ttl=-5s", "ttl=0s", "ttl=999ms", "ttl=9000h"] {
            let text = ttl(query).unwrap_err();
            assert!(
                text.starts_with("Invalid ttl") && text.lines().count() == 1,
                "{query}: {text}"
            );
        }
    }

    #[test]
    fn invalid_values_get_one_line_errors() {
        for query in [
            "limit=",
            "limit=0",
            "limit=-1",
            "limit=1e3",
            "limit=99999999",
            "match=[a",
            "changed&limit=5",
            "changed&match=*",
            "export",
        ] {
            let text = parse(query).unwrap_err();
            assert!(
                text.ends_with('\n') && text.lines().count() == 1,
                "{query}: {text:?}"
            );
        }
        assert_eq!(
            parse("limit=x").unwrap_err(),
            "Invalid limit \"x\": must be a number from 1 to 1000000\n"
        );
    }
}
