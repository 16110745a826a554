//! Sends a request and follows its redirects.
//!
//! reqwest's own redirect handling is off. It would keep a custom `Host` header on a redirect to another
//! host, and the proxy and the TLS server name must be applied to each URL separately.

use std::borrow::Cow;

use bytes::Bytes;
use lictor_net::Keepalive;
use reqwest::header::{self, HeaderMap, HeaderValue};
use reqwest::{ClientBuilder, Method, Proxy, Response, Url, redirect};

use crate::address_race;
use crate::error::OutboundError;
use crate::proxy::{self, is_subdomain};
use crate::tls::{self, TlsOptions};

/// The number of redirects at which a request fails, as in Go's HTTP client.
const REDIRECTS_MAX: usize = 10;
/// Headers that are not sent to another host after a redirect.
const CREDENTIAL_HEADERS: [&str; 5] = [
    "authorization",
    "proxy-authorization",
    "www-authenticate",
    "cookie",
    "cookie2",
];

/// An outbound HTTP request.
#[derive(Debug)]
pub struct Request<'a> {
    /// The request method.
    pub method: Method,
    /// The URL. Its user and password become basic authentication, unless `headers` has `Authorization`.
    pub url: &'a str,
    /// The request headers, which may include `Host`.
    pub headers: HeaderMap,
    /// The request body.
    pub body: Bytes,
    /// How to verify the server's certificate.
    pub tls: TlsOptions<'a>,
    /// Whether to follow a redirect instead of returning it.
    pub follow_redirects: bool,
}

impl Request<'_> {
    /// Sends the request on a new connection, and returns when the response headers have arrived. The caller
    /// must apply a timeout.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid, no response arrives, or there are too many redirects.
    pub async fn send(mut self) -> Result<Response, OutboundError> {
        let first = Url::parse(self.url).map_err(|error| OutboundError::InvalidUrl(error.to_string()))?;
        // The body alone determines its framing, also after a redirect has dropped it.
        self.headers.remove(header::CONTENT_LENGTH);
        self.headers.remove(header::TRANSFER_ENCODING);
        self.headers
            .entry(header::CONNECTION)
            .or_insert(HeaderValue::from_static("close"));
        let mut url = first.clone();
        for _ in 0..REDIRECTS_MAX {
            // The future is large. Box it so that it does not enlarge every caller's future.
            let response = Box::pin(self.send_to(&url)).await?;
            let status = response.status().as_u16();
            let is_redirect = self.follow_redirects && matches!(status, 301..=303 | 307 | 308);
            let Some(location) = response.headers().get(header::LOCATION).filter(|_| is_redirect) else {
                return Ok(response);
            };
            let location = String::from_utf8_lossy(location.as_bytes());
            let next = url.join(&location).map_err(|_| OutboundError::InvalidLocation)?;
            if Url::parse(&location).is_ok() || next.origin() != url.origin() {
                self.headers.remove(header::HOST);
            }
            if !may_receive_credentials(&first, &next) {
                for name in CREDENTIAL_HEADERS {
                    self.headers.remove(name);
                }
            }
            // Only 307 and 308 preserve the method and the body.
            if status < 307 {
                self.body.clear();
                if self.method != Method::HEAD {
                    self.method = Method::GET;
                }
            }
            url = next;
        }
        Err(OutboundError::TooManyRedirects(REDIRECTS_MAX))
    }

    async fn send_to(&self, url: &Url) -> Result<Response, OutboundError> {
        let (mut target, mut headers) = (url.clone(), self.headers.clone());
        // reqwest takes the name for SNI from the URL. Put the server name there, and resolve it to the real
        // host. A proxy would resolve the name itself, so a proxied request keeps its URL.
        if let Some(renamed) = with_server_name(url, self.tls.server_name)
            && proxy::for_url(url).is_none()
        {
            let host = url.host_str().unwrap_or_default();
            let authority = url
                .port()
                .map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
            let authority = HeaderValue::try_from(authority);
            let authority = authority.map_err(|error| OutboundError::InvalidUrl(error.to_string()))?;
            headers.entry(header::HOST).or_insert(authority);
            target = renamed;
        }
        // Some servers reject these methods without a length.
        if self.body.is_empty() && [Method::POST, Method::PUT, Method::PATCH].contains(&self.method) {
            headers.insert(header::CONTENT_LENGTH, HeaderValue::from(0));
        }
        // reqwest's builder turns a user and password in the URL into a header.
        let build = |client: &reqwest::Client| {
            let request = client.request(self.method.clone(), target.clone());
            request.headers(headers.clone()).body(self.body.clone())
        };
        address_race::send(url, self.tls, &build).await
    }
}

/// Returns whether a redirect to `next` keeps the credentials of a request to `first`. As in Go, that
/// requires the same host or a subdomain of it. Unlike in Go, they never move from HTTPS to HTTP.
fn may_receive_credentials(first: &Url, next: &Url) -> bool {
    let domains = next.domain().zip(first.domain());
    let is_same_site =
        first.host() == next.host() || domains.is_some_and(|(next, first)| is_subdomain(next, first));
    is_same_site && (first.scheme() == "http" || next.scheme() == "https")
}

/// Returns an HTTPS `url` with `name` as its host, or `None` unless `name` is a DNS name.
fn with_server_name(url: &Url, name: &str) -> Option<Url> {
    if name.is_empty() || url.scheme() != "https" {
        return None;
    }
    let mut renamed = url.clone();
    renamed.set_host(Some(name)).ok()?;
    renamed.domain().is_some().then_some(renamed)
}

/// Returns the builder of an HTTP/1.1 client for the host of `url`. The client does not follow redirects.
///
/// # Errors
///
/// Fails if the scheme is neither `http` nor `https`, or if the TLS or proxy settings are invalid.
pub async fn client_builder(url: &Url, tls: TlsOptions<'_>) -> Result<ClientBuilder, OutboundError> {
    let proxy = proxy::for_url(url);
    let mut uses_tls = false;
    for scheme in [Some(url), proxy].into_iter().flatten().map(Url::scheme) {
        match scheme {
            "http" => {}
            "https" => uses_tls = true,
            other => return Err(OutboundError::UnsupportedScheme(other.to_owned())),
        }
    }
    let config = if uses_tls {
        tls.config().await?
    } else {
        tls::unused_config()?
    };
    let builder = reqwest::Client::builder()
        .tls_backend_preconfigured(config)
        .tcp_keepalive(Keepalive::DIALED.idle)
        .tcp_keepalive_interval(Keepalive::DIALED.interval)
        .tcp_keepalive_retries(Keepalive::DIALED.probes)
        .http1_only()
        .http1_allow_obsolete_multiline_headers_in_responses(true)
        .redirect(redirect::Policy::none())
        .no_proxy();
    Ok(match proxy {
        Some(proxy) => builder.proxy(Proxy::all(proxy.clone())?),
        None => builder,
    })
}

/// Reads a whole response body.
///
/// # Errors
///
/// Fails if the connection breaks or the body is longer than `max_bytes`.
pub async fn read_body(mut response: Response, max_bytes: usize) -> Result<Vec<u8>, OutboundError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > max_bytes {
            return Err(OutboundError::BodyTooLarge(max_bytes));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Replaces the password in `url` with `***`, as Go does in error messages. The URL need not be valid.
pub fn redact_password(url: &str) -> Cow<'_, str> {
    let redact = || {
        let (scheme, rest) = url.split_once("://")?;
        let (user_info, _) = rest.split(['/', '?', '#']).next()?.rsplit_once('@')?;
        let (user, _) = user_info.split_once(':')?;
        Some(format!("{scheme}://{user}:***{}", &rest[user_info.len()..]))
    };
    redact().map_or(Cow::Borrowed(url), Cow::Owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_follow_redirects_only_within_the_site() {
        for (first, next, expected) in [
            ("http://a.test/", "https://a.test:8443/", true),
            ("http://a.test/", "http://b.a.test/", true),
            ("http://b.a.test/", "http://a.test/", false),
            ("http://a.test/", "http://ba.test/", false),
            ("http://10.0.0.1/", "http://10.0.0.2/", false),
            ("https://a.test/", "http://a.test/", false),
        ] {
            let allowed = may_receive_credentials(&first.parse().unwrap(), &next.parse().unwrap());
            assert_eq!(allowed, expected, "{first} {next}");
        }
    }

    #[test]
    fn only_the_password_is_redacted() {
        assert_eq!(redact_password("http://u:p@ss@h:1/a@b"), "http://u:***@h:1/a@b");
        for url in ["http://h:1/a:b@c", "http://u@h:1", "h", ""] {
            assert_eq!(redact_password(url), url);
        }
    }
}
