//! Parses and resolves listen and advertise addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::PathBuf;

use lictor_discovery::HostNetwork;
use lictor_proto::{HostPort, ParseHostPortError};

use crate::error::ConfigError;

/// An address on which HTTP is served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddr {
    /// A TCP address and port.
    Tcp(SocketAddr),
    /// A Unix domain socket.
    Unix(PathBuf),
}

impl fmt::Display for ListenAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

/// Parses `HOST:PORT`.
pub fn parse_host_port(key: &str, text: &str) -> Result<HostPort, ConfigError> {
    text.parse()
        .map_err(|error: ParseHostPortError| ConfigError::Invalid(format!("{key}: {text:?} is {error}")))
}

/// Resolves a host name to a listen address, preferring IPv4. An empty host means all IPv4 interfaces.
///
/// # Errors
///
/// Returns [`ConfigError::Invalid`] with `key` if the host cannot be resolved.
pub fn resolve_host_port(key: &str, host_port: &HostPort) -> Result<SocketAddr, ConfigError> {
    if host_port.host.is_empty() {
        return Ok(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), host_port.port));
    }
    let mut found: Vec<SocketAddr> = match (host_port.host.as_str(), host_port.port).to_socket_addrs() {
        Ok(found) => found.collect(),
        Err(error) => {
            return Err(ConfigError::Invalid(format!(
                "{key}: failed to resolve {host_port}: {error}"
            )));
        }
    };
    found.sort_by_key(SocketAddr::is_ipv6);
    let first = found.into_iter().next();
    first.ok_or_else(|| {
        ConfigError::Invalid(format!(
            "{key}: failed to resolve {host_port}: no addresses found"
        ))
    })
}

/// Parses a space-separated list of IP addresses and `unix://PATH` entries.
///
/// # Errors
///
/// Returns a message that names the configuration key and the invalid entry.
pub(crate) fn parse_listen(key: &str, text: &str, port: u16) -> Result<Vec<ListenAddr>, String> {
    text.split_ascii_whitespace()
        .map(|entry| match entry.strip_prefix("unix://") {
            Some("") => Err(format!("{key}: unix:// must be followed by a socket path")),
            Some(path) => Ok(ListenAddr::Unix(path.into())),
            None => Ok(ListenAddr::Tcp(SocketAddr::new(parse_ip(key, entry)?, port))),
        })
        .collect()
}

/// Parses one IP address.
pub(crate) fn parse_ip(key: &str, text: &str) -> Result<IpAddr, String> {
    if text.split_whitespace().count() > 1 {
        return Err(format!("{key}: multiple addresses found: {text}; select one"));
    }
    let text = text.trim();
    let bare = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'))
        .unwrap_or(text);
    bare.parse()
        .map_err(|_| format!("{key}: {text:?} is not an IP address"))
}

/// Returns the address to advertise if the agent is bound to the address `wildcard`. Where Consul would refuse to
/// start because it finds no suitable address or several, this is the address of the default route.
pub(crate) fn default_advertise_ip(wildcard: IpAddr) -> IpAddr {
    let host = HostNetwork::current().unwrap_or_default();
    let found = host.sole_advertise_address(wildcard).or_else(default_route_ip);
    found.unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Returns the source address of this host's default route, or `None` if there is no such route. Sends no
/// packets.
fn default_route_ip() -> Option<IpAddr> {
    // Connecting a UDP socket only looks up the route. The target is in the range reserved for documentation
    // (RFC 5737).
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
    let ip = socket.local_addr().ok()?.ip();
    (!ip.is_unspecified()).then_some(ip)
}

/// Returns an address at which a local client can reach a listener: replaces a wildcard IP address with
/// loopback.
pub fn connectable_addr(address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => (Ipv4Addr::LOCALHOST, address.port()).into(),
        IpAddr::V6(ip) if ip.is_unspecified() => (Ipv6Addr::LOCALHOST, address.port()).into(),
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_ip_addresses_and_unix_sockets_are_parsed() {
        let all = parse_listen("client_addr", "127.0.0.1 ::1 [::1] unix:///run/l.sock", 8500)
            .expect("addresses should parse");

        let formatted: Vec<_> = all.iter().map(ToString::to_string).collect();
        assert_eq!(
            formatted,
            ["127.0.0.1:8500", "[::1]:8500", "[::1]:8500", "unix:///run/l.sock"]
        );
    }

    #[test]
    fn host_names_resolve_to_listen_addresses() {
        for (text, expected) in [
            ("127.0.0.1:4001", "127.0.0.1:4001"),
            ("[::1]:4001", "[::1]:4001"),
            ("localhost:4001", "127.0.0.1:4001"),
            (":4001", "0.0.0.0:4001"),
        ] {
            let host_port = parse_host_port("addr", text).expect(text);
            assert_eq!(
                resolve_host_port("addr", &host_port).expect(text).to_string(),
                expected
            );
        }
        let unknown_host = parse_host_port("addr", "no-such-host.invalid:1").expect("HOST:PORT should parse");
        let error = resolve_host_port("addr", &unknown_host)
            .expect_err("an unknown host should not resolve")
            .to_string();
        assert!(
            error.starts_with("addr: failed to resolve no-such-host.invalid:1"),
            "{error}"
        );
    }

    #[test]
    fn invalid_address_error_names_the_key() {
        for (text, expected) in [
            ("localhost", "client_addr: \"localhost\" is not an IP address"),
            (
                "unix://",
                "client_addr: unix:// must be followed by a socket path",
            ),
        ] {
            let error = parse_listen("client_addr", text, 1).expect_err(text);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
