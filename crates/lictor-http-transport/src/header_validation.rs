//! Rejects HTTP/1 request headers that Go's `net/http` server rejects but hyper accepts.

use hyper::body::Incoming;
use hyper::ext::ReasonPhrase;
use hyper::header::{CONNECTION, EXPECT, HOST, HeaderValue, TRANSFER_ENCODING};
use hyper::{Method, Request, Response, StatusCode, Version};

use crate::Service;

/// Returns the error response for a request with invalid headers, or `None` if they are valid. The response
/// closes the connection.
pub(crate) fn reject_invalid<S: Service>(request: &Request<Incoming>) -> Option<Response<S::Body>> {
    let error = find_error(request)?;
    let (status, text) = match error {
        HeaderError::Encoding => (
            StatusCode::NOT_IMPLEMENTED,
            "Unsupported transfer encoding".to_owned(),
        ),
        HeaderError::Expectation => (StatusCode::EXPECTATION_FAILED, String::new()),
        HeaderError::Host(suffix) => (StatusCode::BAD_REQUEST, format!("400 Bad Request{suffix}")),
    };
    let mut response = S::rejection(status, text);
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
    if let HeaderError::Host(suffix) = error
        && let Ok(reason) = ReasonPhrase::try_from(format!("Bad Request{suffix}").into_bytes())
    {
        response.extensions_mut().insert(reason);
    }
    Some(response)
}

#[derive(Debug, PartialEq, Eq)]
enum HeaderError {
    /// A transfer encoding other than a single `chunked`.
    Encoding,
    /// An `Expect` header other than `100-continue`.
    Expectation,
    /// A missing, repeated or malformed `Host` header, with the suffix for the error message.
    Host(&'static str),
}

fn find_error<B>(request: &Request<B>) -> Option<HeaderError> {
    let headers = request.headers();
    let mut encodings = headers.get_all(TRANSFER_ENCODING).iter();
    if let Some(encoding) = encodings.next()
        && (encodings.next().is_some() || !encoding.as_bytes().eq_ignore_ascii_case(b"chunked"))
    {
        return Some(HeaderError::Encoding);
    }
    let mut hosts = headers.get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (Some(_), Some(_)) => return Some(HeaderError::Host("")),
        (Some(host), None) if !host.as_bytes().iter().copied().all(is_valid_host_byte) => {
            return Some(HeaderError::Host(": malformed Host header"));
        }
        (None, _) if request.version() == Version::HTTP_11 && request.method() != Method::CONNECT => {
            return Some(HeaderError::Host(": missing required Host header"));
        }
        _ => {}
    }
    let expected = headers.get(EXPECT).map(HeaderValue::as_bytes);
    let is_known = |expected: &[u8]| expected.is_empty() || expected.eq_ignore_ascii_case(b"100-continue");
    match expected {
        Some(expected) if !is_known(expected) => Some(HeaderError::Expectation),
        _ => None,
    }
}

/// Returns `true` for the bytes that Consul was observed to accept in `Host`.
fn is_valid_host_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!$%&'()*+,-.:;=[]_~".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_for(version: Version, headers: &[(&'static str, &'static str)]) -> Option<HeaderError> {
        let mut request = Request::builder().version(version);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        find_error(&request.body(()).unwrap())
    }

    #[test]
    fn exactly_one_valid_host_header_is_required() {
        let missing = Some(HeaderError::Host(": missing required Host header"));
        assert_eq!(error_for(Version::HTTP_11, &[]), missing);
        assert_eq!(error_for(Version::HTTP_10, &[]), None);
        assert_eq!(
            error_for(Version::HTTP_11, &[("host", "a"), ("host", "a")]),
            Some(HeaderError::Host(""))
        );
        for host in ["", "localhost:8500", "[::1]:80", "a_b~,;(x)!", "%41"] {
            assert_eq!(error_for(Version::HTTP_11, &[("host", host)]), None, "{host}");
        }
        for host in [
            "a b", "a/b", "a@b", "x?y", "a#b", "{x}", "a\\b", "a\"b", "a|b", "a^b", "a`b",
        ] {
            let malformed = Some(HeaderError::Host(": malformed Host header"));
            assert_eq!(
                error_for(Version::HTTP_11, &[("host", host)]),
                malformed,
                "{host}"
            );
        }
    }

    #[test]
    fn only_chunked_transfer_encoding_is_accepted() {
        let with = |encodings: &[&'static str]| {
            let encodings = encodings.iter().map(|encoding| ("transfer-encoding", *encoding));
            let headers: Vec<_> = std::iter::once(("host", "x")).chain(encodings).collect();
            error_for(Version::HTTP_11, &headers)
        };
        assert_eq!(with(&["chunked"]), None);
        assert_eq!(with(&["CHUNKED"]), None);
        assert_eq!(with(&["gzip, chunked"]), Some(HeaderError::Encoding));
        assert_eq!(with(&["chunked", "chunked"]), Some(HeaderError::Encoding));
    }

    #[test]
    fn only_100_continue_expectation_is_accepted() {
        let with = |expected| error_for(Version::HTTP_11, &[("host", "x"), ("expect", expected)]);

        assert_eq!(with("100-continue"), None);
        assert_eq!(with("100-CONTINUE"), None);
        assert_eq!(with(""), None);
        assert_eq!(with("foo"), Some(HeaderError::Expectation));
    }
}
