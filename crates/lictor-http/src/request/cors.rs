//! Cross-origin resource sharing (CORS).
//!
//! A browser exposes a cross-origin response to a page only if the response headers allow it. The headers are
//! added to all responses, including errors and redirects, so that a page can see why a request failed and
//! can follow a redirect.

use std::sync::Arc;

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};

const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue =
    HeaderValue::from_static("accept, content-type, x-consul-token, authorization, if-none-match");
/// Response headers that cross-origin pages can read. Blocking queries need them.
const EXPOSED: HeaderValue =
    HeaderValue::from_static("X-Consul-Index, X-Consul-KnownLeader, X-Consul-LastContact, X-Etcd-Index");
/// How long a browser may cache a preflight response.
const MAX_AGE_SECONDS: HeaderValue = HeaderValue::from_static("600");

/// The CORS headers to add to a response.
pub(crate) type Grant = Arc<HeaderMap>;

/// The origins that are allowed to read responses. Empty by default.
#[derive(Debug, Clone, Default)]
pub struct Cors {
    all: Option<Grant>,
    listed: Vec<(HeaderValue, Grant)>,
}

impl Cors {
    /// Allows the given origins, such as `https://example.com:8443`. `*` allows all origins.
    pub fn new(origins: impl IntoIterator<Item = HeaderValue>) -> Self {
        let mut cors = Self::default();
        for origin in origins {
            if origin == "*" {
                cors.all = Some(Arc::new(grant(&origin)));
            } else {
                let mut headers = grant(&origin);
                headers.insert(header::VARY, HeaderValue::from_static("Origin"));
                cors.listed.push((origin, Arc::new(headers)));
            }
        }
        cors
    }

    /// Returns `true` if no origin is allowed.
    pub(crate) fn is_off(&self) -> bool {
        self.all.is_none() && self.listed.is_empty()
    }

    /// Returns `true` if `origin` is allowed.
    pub(crate) fn allows(&self, origin: &HeaderValue) -> bool {
        self.all.is_some() || self.listed.iter().any(|(allowed, _)| allowed == origin)
    }

    /// Returns the CORS headers for a request, or `None` if its origin is not allowed. Origins are compared
    /// byte for byte.
    pub(crate) fn grant(&self, request: &HeaderMap) -> Option<Grant> {
        if self.all.is_some() {
            return self.all.clone();
        }
        let origin = request.get(header::ORIGIN)?;
        let mut listed = self.listed.iter();
        listed
            .find(|(allowed, _)| allowed == origin)
            .map(|(_, grant)| Arc::clone(grant))
    }
}

fn grant(origin: &HeaderValue) -> HeaderMap {
    [
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone()),
        (header::ACCESS_CONTROL_ALLOW_METHODS, METHODS),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, HEADERS),
        (header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED),
    ]
    .into_iter()
    .collect()
}

/// The additional header of a preflight response.
pub(crate) const PREFLIGHT: (HeaderName, HeaderValue) = (header::ACCESS_CONTROL_MAX_AGE, MAX_AGE_SECONDS);

/// Adds CORS headers to a response. They override operator-configured headers, except that `Vary` is
/// appended.
pub(crate) fn allow(answer: &mut HeaderMap, grant: &HeaderMap) {
    for (name, value) in grant {
        if name == header::VARY {
            answer.append(name, value.clone());
        } else {
            answer.insert(name, value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(list: &[&'static str], origin: Option<&'static str>) -> Option<HeaderValue> {
        let cors = Cors::new(list.iter().map(|text| HeaderValue::from_static(text)));
        let mut request = HeaderMap::new();
        if let Some(origin) = origin {
            request.insert(header::ORIGIN, HeaderValue::from_static(origin));
        }
        let grant = cors.grant(&request)?;
        Some(grant[header::ACCESS_CONTROL_ALLOW_ORIGIN].clone())
    }

    #[test]
    fn a_star_allows_every_origin_and_requests_without_one() {
        for origin in [None, Some("http://a.example"), Some("null")] {
            assert_eq!(
                granted(&["http://a.example", "*"], origin).unwrap(),
                "*",
                "{origin:?}"
            );
        }
    }

    #[test]
    fn listed_origins_are_compared_to_the_letter() {
        let list = ["http://a.example", "https://b.example:8443"];

        assert_eq!(
            granted(&list, Some("http://a.example")).unwrap(),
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
            assert_eq!(granted(&list, origin), None, "{origin:?}");
        }
    }

    #[test]
    fn without_origins_nothing_is_allowed() {
        assert!(Cors::new([]).is_off());
        assert_eq!(granted(&[], Some("http://a.example")), None);
    }

    #[test]
    fn what_an_answer_depends_on_is_added_to_what_it_depended_on_before() {
        let cors = Cors::new([HeaderValue::from_static("http://a.example")]);
        let mut headers = HeaderMap::new();
        headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
        let mut request = HeaderMap::new();
        request.insert(header::ORIGIN, HeaderValue::from_static("http://a.example"));

        allow(&mut headers, &cors.grant(&request).unwrap());

        let vary: Vec<_> = headers.get_all(header::VARY).iter().collect();
        assert_eq!(vary, ["Accept-Encoding", "Origin"]);
        let origins: Vec<_> = headers
            .get_all(header::ACCESS_CONTROL_ALLOW_ORIGIN)
            .iter()
            .collect();
        assert_eq!(origins, ["http://a.example"]);
    }
}
