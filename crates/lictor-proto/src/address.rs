//! Parsing and formatting of `HOST:PORT` addresses.

use std::fmt;
use std::str::FromStr;

/// Maximum length of a host name in DNS.
const HOST_MAX_BYTES: usize = 255;

/// An address of the form `HOST:PORT`. The host is a name, an IP address (IPv6 in brackets), or empty for all
/// local addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    /// The host name or IP address, without brackets.
    pub host: String,
    /// The port, which is never 0.
    pub port: u16,
}

/// The error returned when a string is not a valid [`HostPort`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not of the form HOST:PORT")]
pub struct ParseHostPortError;

impl HostPort {
    /// Returns whether the host is a wildcard address. A server can bind to such an address but cannot
    /// advertise it.
    pub fn is_wildcard(&self) -> bool {
        // Matches `0.0.0.0`, `::` and their alternative spellings.
        self.host.chars().all(|c| "0.:".contains(c))
    }
}

impl FromStr for HostPort {
    type Err = ParseHostPortError;

    fn from_str(text: &str) -> Result<Self, ParseHostPortError> {
        let (host, port) = text.rsplit_once(':').ok_or(ParseHostPortError)?;
        let host = match host.strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']').ok_or(ParseHostPortError)?,
            None if host.contains(':') => return Err(ParseHostPortError),
            None => host,
        };
        let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || "/?#@%[]\\\"<>".contains(c);
        match port.parse() {
            Ok(port @ 1..) if host.len() <= HOST_MAX_BYTES && !host.contains(is_forbidden) => Ok(Self {
                host: host.to_owned(),
                port,
            }),
            _ => Err(ParseHostPortError),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_and_display_round_trip() {
        for (text, host) in [
            ("127.0.0.1:4001", "127.0.0.1"),
            ("[::1]:4001", "::1"),
            ("localhost:4001", "localhost"),
            (":4001", ""),
        ] {
            let parsed: HostPort = text.parse().unwrap();
            assert_eq!((parsed.host.as_str(), parsed.to_string().as_str()), (host, text));
        }
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        let long = format!("{}:1", "a".repeat(256));
        for text in [
            "",
            "4001",
            "a",
            "a:",
            "a:0",
            "a:70000",
            "a:-1",
            "::1:4001",
            "[::1:4001",
            "a b:1",
            "http://a:1",
            "a/b:1",
            &long,
        ] {
            assert_eq!(text.parse::<HostPort>(), Err(ParseHostPortError), "{text}");
        }
    }

    #[test]
    fn wildcard_addresses_are_recognized() {
        let is_wildcard = |text: &str| text.parse::<HostPort>().unwrap().is_wildcard();

        assert!(is_wildcard("0.0.0.0:1") && is_wildcard("[::]:1") && is_wildcard("[::0]:1"));
        assert!(is_wildcard(":1") && is_wildcard("0:1"));
        assert!(!is_wildcard("127.0.0.1:1") && !is_wildcard("localhost:1") && !is_wildcard("[::1]:1"));
    }
}
