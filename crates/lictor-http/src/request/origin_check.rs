//! Protects loopback listeners from cross-site requests and DNS rebinding.
//!
//! Loopback clients are often trusted, and any web page open in a local browser is such a client. A request
//! from a foreign page is recognizable by its `Origin` header or, with DNS rebinding, by the attacker's
//! domain in `Host`. Requests that arrive over the network are not checked, because they can legitimately use
//! any host name. A reverse proxy relays such requests, so it may pass on any `Host`, but no cross-site write.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hyper::{Method, Request, Version, header};

use super::cors::Cors;

/// Host names that loopback clients may use in the `Host` header, stored in lowercase. IP addresses, names
/// without a dot and `*.localhost` are always allowed, because an attacker cannot register them. `*.example`
/// matches all subdomains, and `*` matches any name.
#[derive(Debug, Clone, Default)]
pub struct AllowedHosts(Vec<String>);

impl AllowedHosts {
    /// Creates the list, ignoring case and trailing dots.
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        let normalize = |name: String| name.trim_end_matches('.').to_ascii_lowercase();
        Self(names.into_iter().map(normalize).collect())
    }

    fn allows(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.');
        if !host.contains('.') || is_address(host) {
            return true;
        }
        let host = host.to_ascii_lowercase();
        host.ends_with(".localhost")
            || self.0.iter().any(|name| match name.strip_prefix('*') {
                Some(suffix) => host.ends_with(suffix),
                None => host == *name,
            })
    }
}

/// Checks the `Host` and `Origin` headers of a request from a loopback client.
///
/// # Errors
///
/// Returns a one-line message that names the setting that would allow the request.
pub(crate) fn check<B>(
    client: IpAddr,
    request: &Request<B>,
    hosts: &AllowedHosts,
    cors: &Cors,
) -> Result<(), String> {
    if !client.is_loopback() {
        return Ok(());
    }
    let in_header = request.headers().get(header::HOST);
    let authority = match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => in_header.map_or("", |host| host.to_str().unwrap_or("?.")),
    };
    let host = without_port(authority);
    if !hosts.allows(host) && !is_from_proxy(request) {
        return Err(format!(
            "Host {host:?} is not allowed; if it is a name of this server, add it to \
             http_config.allowed_hosts, or make the reverse proxy send a Via header\n"
        ));
    }
    match request.headers().get(header::ORIGIN) {
        Some(origin) if !cors.allows(origin) => {
            let origin = origin.to_str().unwrap_or_default();
            if is_origin_acceptable(request, origin, authority) {
                return Ok(());
            }
            Err(format!(
                "Cross-origin requests from {origin:?} are not allowed; to allow them, add the \
                 origin to the cors setting\n"
            ))
        }
        _ => Ok(()),
    }
}

/// Returns whether a request to `authority` may come from `origin` without an entry in the `cors` setting.
fn is_origin_acceptable<B>(request: &Request<B>, origin: &str, authority: &str) -> bool {
    let origin = origin.split_once("://").map(|(_, origin)| origin);
    if is_from_proxy(request) {
        // A proxy may replace `Host` or drop its port. A foreign page cannot send any write except a POST without
        // a successful preflight request, so only that method needs the comparison.
        return request.method() != Method::POST
            || origin
                .is_some_and(|origin| without_port(origin).eq_ignore_ascii_case(without_port(authority)));
    }
    // The CORS headers of the response to a preflight request show the browser whether its origin is allowed.
    request.method() == Method::OPTIONS || origin.is_some_and(|origin| origin.eq_ignore_ascii_case(authority))
}

/// Returns whether the request has a property that a web page cannot give it. Browsers do not let scripts set `Via`,
/// and never use HTTP/1.0, which is the default of nginx. `X-Forwarded-For` proves nothing, because scripts can set it.
fn is_from_proxy<B>(request: &Request<B>) -> bool {
    request.version() == Version::HTTP_10 || request.headers().contains_key(header::VIA)
}

/// Returns `true` for an IPv4 address or a bracketed IPv6 address.
fn is_address(host: &str) -> bool {
    let inside = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    inside.map_or_else(
        || host.parse::<Ipv4Addr>().is_ok(),
        |address| address.parse::<Ipv6Addr>().is_ok(),
    )
}

fn without_port(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => host,
        _ => authority,
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn rejection(client: IpAddr, host: &str, origin: Option<&str>) -> Option<String> {
        let mut request = Request::put("/v1/kv/a").header("Host", host);
        if let Some(origin) = origin {
            request = request.header("Origin", origin);
        }
        let request = request.body(()).unwrap();
        let hosts = AllowedHosts::new(["N1.dc.Example.".to_owned(), "*.svc".to_owned()]);
        let cors = Cors::new([HeaderValue::from_static("http://dash.example")]);
        check(client, &request, &hosts, &cors).err()
    }

    #[test]
    fn loopback_clients_must_use_an_allowed_host() {
        for host in [
            "127.0.0.1:8500",
            "[::1]:8500",
            "localhost",
            "LocalHost.:8500",
            "a.localhost",
            "lictor:8500",
            "n1.dc.example:8500",
            "lictor-0.lictor.default.svc:8500",
            "",
        ] {
            assert_eq!(rejection(LOOPBACK, host, None), None, "{host}");
        }
        for host in [
            "evil.example",
            "evil.example:8500",
            "EVIL.example.",
            "127.0.0.1.evil.example",
            "svc.evil.example",
            "[::1].evil.example",
            "[evil.example]",
            "x.n1.dc.example",
        ] {
            let message = rejection(LOOPBACK, host, None).expect(host);
            assert!(message.contains("http_config.allowed_hosts"), "{message}");
        }
    }

    #[test]
    fn loopback_clients_must_be_same_origin_or_allowed_by_cors() {
        for (host, origin) in [
            ("127.0.0.1:8500", "http://127.0.0.1:8500"),
            ("localhost:8500", "http://LOCALHOST:8500"),
            ("127.0.0.1:8500", "http://dash.example"),
        ] {
            assert_eq!(rejection(LOOPBACK, host, Some(origin)), None, "{origin}");
        }
        for origin in [
            "http://evil.example",
            "http://127.0.0.1:9999",
            "http://localhost:8500",
            "null",
            "",
        ] {
            let message = rejection(LOOPBACK, "127.0.0.1:8500", Some(origin)).expect(origin);
            assert!(message.contains("cors"), "{message}");
        }
    }

    #[test]
    fn proxy_may_relay_any_host_but_no_cross_site_post() {
        let is_allowed = |method: Method, origin: &str| {
            let request = Request::builder().method(method).uri("/v1/query");
            let request = request.header("Host", "consul.example").header("Origin", origin);
            let request = request.header("Via", "1.1 proxy").body(()).unwrap();
            check(LOOPBACK, &request, &AllowedHosts::default(), &Cors::new([])).is_ok()
        };

        assert!(is_allowed(Method::POST, "https://consul.example:8443"));
        assert!(is_allowed(Method::PUT, "https://public.example"));
        assert!(!is_allowed(Method::POST, "https://other.example"));
        assert!(!is_allowed(Method::POST, "null"));
    }

    #[test]
    fn network_clients_are_not_checked() {
        let client = "10.0.0.7".parse().unwrap();

        assert_eq!(
            rejection(client, "consul.example.com", Some("http://a.example")),
            None
        );
    }

    #[test]
    fn wildcard_allows_any_host() {
        assert!(AllowedHosts::new(["*".to_owned()]).allows("any.example"));
    }
}
