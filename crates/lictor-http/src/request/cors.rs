//! Cross-origin resource sharing (CORS).
//!
//! A browser exposes a cross-origin response to a page only if the response headers allow it. The headers are
//! added to all responses, including errors and redirects, so that a page can see why a request failed and
//! can follow a redirect.

use std::sync::Arc;

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};

const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue = HeaderValue::from_static(
    "accept, content-type, x-consul-token, authorization, if-none-match, last-event-id, x-lictor-explain",
);
/// Response headers that scripts on other origins may read. They need these for blocking queries and for
/// Lictor's extensions.
const EXPOSED: HeaderValue = HeaderValue::from_static(
    "X-Consul-Index, X-Consul-KnownLeader, X-Consul-LastContact, X-Consul-Results-Filtered-By-ACLs, X-Etcd-Index, \
     X-Lictor-Fencing-Token, X-Lictor-Floor, X-Lictor-Full, X-Lictor-Lock-Index, X-Lictor-Modify-Index, X-Lictor-Next, \
     X-Lictor-Position, X-Lictor-Reason, X-Lictor-Refused",
);
/// How long a browser may cache a preflight response.
const MAX_AGE_SECONDS: HeaderValue = HeaderValue::from_static("600");

/// The CORS headers to add to a response.
pub(crate) type CorsHeaders = Arc<HeaderMap>;

/// The origins that are allowed to read responses. Empty by default.
#[derive(Debug, Clone, Default)]
pub struct Cors {
    all: Option<CorsHeaders>,
    listed: Vec<(HeaderValue, CorsHeaders)>,
}

impl Cors {
    /// Allows the given origins, such as `https://example.com:8443`. `*` allows all origins.
    pub fn new(origins: impl IntoIterator<Item = HeaderValue>) -> Self {
        let mut cors = Self::default();
        for origin in origins {
            if origin == "*" {
                cors.all = Some(Arc::new(headers_for_origin(&origin)));
            } else {
                let mut headers = headers_for_origin(&origin);
                headers.insert(header::VARY, HeaderValue::from_static("Origin"));
                cors.listed.push((origin, Arc::new(headers)));
            }
        }
        cors
    }

    /// Returns `true` if no origin is allowed.
    pub(crate) fn is_disabled(&self) -> bool {
        self.all.is_none() && self.listed.is_empty()
    }

    /// Returns `true` if `origin` is allowed.
    pub(crate) fn allows(&self, origin: &HeaderValue) -> bool {
        self.all.is_some() || self.listed.iter().any(|(allowed, _)| allowed == origin)
    }

    /// Returns the CORS headers for a request, or `None` if its origin is not allowed. Origins are compared
    /// byte for byte.
    pub(crate) fn headers_for(&self, request: &HeaderMap) -> Option<CorsHeaders> {
        if self.all.is_some() {
            return self.all.clone();
        }
        let origin = request.get(header::ORIGIN)?;
        let mut listed = self.listed.iter();
        listed
            .find(|(allowed, _)| allowed == origin)
            .map(|(_, cors_headers)| Arc::clone(cors_headers))
    }
}

fn headers_for_origin(origin: &HeaderValue) -> HeaderMap {
    [
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone()),
        (header::ACCESS_CONTROL_ALLOW_METHODS, METHODS),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, HEADERS),
        (header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED),
    ]
    .into_iter()
    .collect()
}

/// The `Access-Control-Max-Age` header, which is added only to CORS preflight responses.
pub(crate) const PREFLIGHT: (HeaderName, HeaderValue) = (header::ACCESS_CONTROL_MAX_AGE, MAX_AGE_SECONDS);

/// Adds CORS headers to a response. They override operator-configured headers, except that `Vary` is
/// appended.
pub(crate) fn apply(response: &mut HeaderMap, cors_headers: &HeaderMap) {
    for (name, value) in cors_headers {
        if name == header::VARY {
            response.append(name, value.clone());
        } else {
            response.insert(name, value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed_origin(list: &[&'static str], origin: Option<&'static str>) -> Option<HeaderValue> {
        let cors = Cors::new(list.iter().map(|text| HeaderValue::from_static(text)));
        let mut request = HeaderMap::new();
        if let Some(origin) = origin {
            request.insert(header::ORIGIN, HeaderValue::from_static(origin));
        }
        let cors_headers = cors.headers_for(&request)?;
        Some(cors_headers[header::ACCESS_CONTROL_ALLOW_ORIGIN].clone())
    }

    #[test]
    fn wildcard_allows_any_origin_and_requests_without_one() {
        for origin in [None, Some("http://a.example"), Some("null")] {
            assert_eq!(
                allowed_origin(&["http://a.example", "*"], origin).unwrap(),
                "*",
                "{origin:?}"
            );
        }
    }

    #[test]
    fn listed_origins_must_match_exactly() {
        let list = ["http://a.example", "https://b.example:8443"];

        assert_eq!(
            allowed_origin(&list, Some("http://a.example")).unwrap(),
            "http://a.example"
        );
        for origin in [
            None,
            Some("https://a.example"),
            Some("http://A.example"),
            Some("http://a.example:80"),
            Some("https://b.example"),
            Some("null"),
        ] {
            assert_eq!(allowed_origin(&list, origin), None, "{origin:?}");
        }
    }

    #[test]
    fn empty_list_allows_no_origin() {
        assert!(Cors::new([]).is_disabled());
        assert_eq!(allowed_origin(&[], Some("http://a.example")), None);
    }

    #[test]
    fn vary_is_appended_and_other_headers_are_replaced() {
        let cors = Cors::new([HeaderValue::from_static("http://a.example")]);
        let mut headers = HeaderMap::new();
        headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
        let mut request = HeaderMap::new();
        request.insert(header::ORIGIN, HeaderValue::from_static("http://a.example"));

        apply(&mut headers, &cors.headers_for(&request).unwrap());

        let vary: Vec<_> = headers.get_all(header::VARY).iter().collect();
        assert_eq!(vary, ["Accept-Encoding", "Origin"]);
        let origins: Vec<_> = headers
            .get_all(header::ACCESS_CONTROL_ALLOW_ORIGIN)
            .iter()
            .collect();
        assert_eq!(origins, ["http://a.example"]);
    }
}
