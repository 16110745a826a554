//! Requests to any endpoint of the API.

use hyper::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode, utf8_percent_encode};

use crate::RequestBody;

/// The characters to percent-encode in path segments and query values: all except the unreserved characters
/// of RFC 3986.
const PERCENT_ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A builder for an API request.
#[derive(Debug, Clone)]
pub struct ApiRequest {
    /// The HTTP method.
    pub method: Method,
    /// Path relative to `/v1/`, not percent-encoded.
    path: String,
    /// Query parameters, not percent-encoded. A parameter with an empty value is sent without `=`.
    query: Vec<(String, Vec<u8>)>,
    pub(crate) body: RequestBody,
    pub(crate) is_anonymous: bool,
    pub(crate) is_idempotent: bool,
}

impl ApiRequest {
    fn new(method: Method, path: &str) -> Self {
        Self {
            is_idempotent: method == Method::GET,
            method,
            path: path.to_owned(),
            query: Vec::new(),
            body: RequestBody::default(),
            is_anonymous: false,
        }
    }

    /// Creates a GET request. `path` is relative to `/v1/` and not percent-encoded.
    pub fn get(path: &str) -> Self {
        Self::new(Method::GET, path)
    }

    /// Creates a PUT request with a body.
    pub fn put(path: &str, body: impl Into<RequestBody>) -> Self {
        Self::new(Method::PUT, path).with_body(body)
    }

    /// Creates a POST request with an empty body.
    pub fn post(path: &str) -> Self {
        Self::new(Method::POST, path)
    }

    /// Creates a DELETE request.
    pub fn delete(path: &str) -> Self {
        Self::new(Method::DELETE, path)
    }

    /// Omits the ACL token from the request.
    #[must_use]
    pub fn anonymous(mut self) -> Self {
        self.is_anonymous = true;
        self
    }

    /// Declares that executing this write twice does no harm. A client with several addresses then repeats it at another
    /// one, as it repeats reads.
    #[must_use]
    pub fn idempotent(mut self) -> Self {
        self.is_idempotent = true;
        self
    }

    /// Sets the request body.
    #[must_use]
    pub fn with_body(mut self, body: impl Into<RequestBody>) -> Self {
        self.body = body.into();
        self
    }

    /// Adds a query parameter. A parameter with an empty value is sent without `=`.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<String>) -> Self {
        self.query.push((name.to_owned(), value.into().into_bytes()));
        self
    }

    /// Requests one page of at most `limit` entries. `after` is the previous page's [`next_page`](crate::ApiResponse::next_page).
    #[must_use]
    pub fn page(mut self, limit: usize, after: Option<Vec<u8>>) -> Self {
        self.query.extend(after.map(|after| ("after".to_owned(), after)));
        self.with("limit", limit.to_string())
    }

    /// Adds a query parameter if `value` is `Some`.
    #[must_use]
    pub fn with_optional(self, name: &str, value: Option<impl Into<String>>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Adds the query parameter `name=1` if `enabled` is `Some(true)`.
    #[must_use]
    pub fn with_flag(self, name: &str, enabled: Option<bool>) -> Self {
        if enabled == Some(true) {
            self.with(name, "1")
        } else {
            self
        }
    }

    /// Returns the path and the query, followed by the parameters in `common`.
    pub(crate) fn target<'a>(&'a self, common: impl Iterator<Item = (&'a str, &'a [u8])>) -> String {
        let mut target = format!("/v1/{}", escape_path(&self.path));
        let own = self.query.iter().map(|(name, value)| (&**name, &**value));
        for (position, (name, value)) in own.chain(common).enumerate() {
            target.push(if position == 0 { '?' } else { '&' });
            target.push_str(name);
            if !value.is_empty() {
                target.push('=');
                target.extend(percent_encode(value, PERCENT_ENCODED));
            }
        }
        target
    }
}

/// Percent-encodes a path. Also encodes `//`, `/./` and `/../`, which the server would otherwise normalize to
/// a different path.
fn escape_path(path: &str) -> String {
    let mut escaped = String::with_capacity(path.len());
    let mut previous = None;
    for name in path.split('/') {
        escaped.push_str(match previous {
            None => "",
            Some("") => "%2F",
            Some(_) => "/",
        });
        match name {
            "." => escaped.push_str("%2E"),
            ".." => escaped.push_str("%2E%2E"),
            _ => escaped.extend(utf8_percent_encode(name, PERCENT_ENCODED)),
        }
        previous = Some(name);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_that_path_cleaning_would_remove_are_escaped() {
        for (path, expected) in [
            ("kv/a/b/", "kv/a/b/"),
            ("kv/x//y", "kv/x/%2Fy"),
            ("kv//x///", "kv/%2Fx/%2F%2F"),
            ("kv/a/../b/./..c", "kv/a/%2E%2E/b/%2E/..c"),
            ("kv/..", "kv/%2E%2E"),
        ] {
            assert_eq!(escape_path(path), expected);
        }
    }
}
