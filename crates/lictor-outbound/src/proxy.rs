//! Chooses a proxy from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, by Go's rules. reqwest's own rules would
//! send requests for loopback addresses to the proxy, read `ALL_PROXY`, and not match ports in `NO_PROXY`.

use std::net::IpAddr;
use std::sync::LazyLock;

use ipnet::IpNet;
use reqwest::Url;

struct ProxySettings {
    http: Option<Url>,
    https: Option<Url>,
    /// The comma-separated destinations that are contacted directly, in lower case.
    no_proxy: String,
}

/// Returns the proxy for a request to `url`, or `None` for a direct connection.
pub(crate) fn for_url(url: &Url) -> Option<&'static Url> {
    static SETTINGS: LazyLock<ProxySettings> =
        LazyLock::new(|| ProxySettings::new(|name| std::env::var(name).ok()));
    SETTINGS.for_url(url)
}

impl ProxySettings {
    fn new(env: impl Fn(&str) -> Option<String>) -> Self {
        let var = |name: &str| {
            let values = [env(name), env(&name.to_lowercase())];
            values.into_iter().flatten().find(|value| !value.is_empty())
        };
        let proxy = |name| {
            let text = var(name)?;
            let scheme = if text.contains("://") { "" } else { "http://" };
            Url::parse(&format!("{scheme}{text}")).ok()
        };
        Self {
            http: proxy("HTTP_PROXY"),
            https: proxy("HTTPS_PROXY"),
            no_proxy: var("NO_PROXY").unwrap_or_default().to_lowercase(),
        }
    }

    fn for_url(&self, url: &Url) -> Option<&Url> {
        let proxy = match url.scheme() {
            "https" => self.https.as_ref()?,
            _ => self.http.as_ref()?,
        };
        let (host, port) = (url.host_str()?, url.port_or_known_default()?);
        let is_direct = host == "localhost"
            || parse_ip(host).is_some_and(|ip| ip.is_loopback())
            || self
                .no_proxy
                .split(',')
                .any(|entry| matches(entry.trim(), host, port));
        (!is_direct).then_some(proxy)
    }
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    let ip: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    Some(ip.to_canonical())
}

/// Returns whether an entry of `NO_PROXY` covers a destination. An entry is `*`, a CIDR range, or an address
/// or domain with an optional port. A domain covers its subdomains; with a leading `.` or `*.`, only those.
fn matches(entry: &str, host: &str, port: u16) -> bool {
    let ip = parse_ip(host);
    if let Ok(range) = entry.parse::<IpNet>() {
        return ip.is_some_and(|ip| range.contains(&ip));
    }
    let name = match entry.rsplit_once(':') {
        Some((name, only_port)) if parse_ip(entry).is_none() => {
            if only_port.parse() != Ok(port) {
                return false;
            }
            name
        }
        _ => entry,
    };
    if name.is_empty() || name == "*" {
        return entry == "*";
    }
    if ip.is_some() {
        return parse_ip(name) == ip;
    }
    match name.strip_prefix("*.").or_else(|| name.strip_prefix('.')) {
        Some(parent) => is_subdomain(host, parent),
        None => host == name || is_subdomain(host, name),
    }
}

/// Returns whether `host` is a name below the domain `parent`.
pub(crate) fn is_subdomain(host: &str, parent: &str) -> bool {
    host.strip_suffix(parent).is_some_and(|rest| rest.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(env: &[(&str, &str)], url: &str) -> Option<String> {
        let var = |name: &str| Some(env.iter().find(|(key, _)| *key == name)?.1.to_owned());
        let settings = ProxySettings::new(var);
        settings.for_url(&url.parse().unwrap()).map(Url::to_string)
    }

    #[test]
    fn each_scheme_uses_its_own_variable() {
        let env = [
            ("HTTP_PROXY", ""),
            ("http_proxy", "p:3128"),
            ("ALL_PROXY", "all:1"),
        ];

        assert_eq!(proxy(&env, "http://a/").unwrap(), "http://p:3128/");
        assert_eq!(proxy(&env, "https://a/"), None);
    }

    #[test]
    fn loopback_and_no_proxy_destinations_are_direct() {
        for (no_proxy, url, is_direct) in [
            ("", "http://localhost:1/", true),
            ("", "http://127.0.0.2/", true),
            ("", "http://[::1]/", true),
            ("", "http://a.test./", false),
            ("*", "http://10.0.0.1/", true),
            ("x, 10.0.0.0/8", "http://10.0.0.1/", true),
            ("10.0.0.0/8", "http://11.0.0.1/", false),
            ("0.1", "http://10.0.0.1/", false),
            ("fd00::1", "http://[fd00::1]/", true),
            ("[fd00::1]:80", "http://[fd00::1]/", true),
            ("A.test", "http://a.test/", true),
            ("a.test", "http://b.a.test/", true),
            ("a.test", "http://ba.test/", false),
            (".a.test", "http://a.test/", false),
            ("*.a.test", "http://b.a.test/", true),
            ("a.test:80", "http://a.test/", true),
            ("a.test:81", "http://a.test/", false),
        ] {
            let env = [("HTTP_PROXY", "p:3128"), ("NO_PROXY", no_proxy)];
            assert_eq!(proxy(&env, url).is_none(), is_direct, "{no_proxy} {url}");
        }
    }
}
