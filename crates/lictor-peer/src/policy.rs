//! The settings that decide which peers an agent accepts, and the weaknesses that follow from them.

use std::fmt;

/// The `verify_*` and related settings of connections between agents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a setting of Consul")]
pub struct TlsPolicy {
    /// Whether this agent is a server.
    pub is_server: bool,
    /// Whether a peer that connects must present a certificate from a trusted CA.
    pub verify_incoming: bool,
    /// Whether this agent always connects with TLS, and verifies that a trusted CA issued the server's certificate.
    pub verify_outgoing: bool,
    /// Whether only a certificate for [`Self::server_name`] identifies a server. Requires `verify_outgoing`.
    pub verify_server_hostname: bool,
    /// On a server, whether it issues certificates to client agents. On a client agent, whether it requests one.
    pub auto_encrypt: bool,
    /// The name that identifies servers: `server.<datacenter>.<domain>`.
    pub server_name: String,
    /// If health checks use this agent's certificate and CAs, the name that they expect by default.
    pub check_server_name: Option<String>,
}

/// The `encrypt_verify_*` settings, which allow plaintext while a cluster key is introduced or retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyPolicy {
    /// Whether a peer that connects must hold a cluster key.
    pub verify_incoming: bool,
    /// Whether this agent connects only to servers that hold a cluster key.
    pub verify_outgoing: bool,
}

impl Default for KeyPolicy {
    fn default() -> Self {
        Self {
            verify_incoming: true,
            verify_outgoing: true,
        }
    }
}

/// The peers that a server trusts more than an operator may expect. The `Display` text names them and the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Weakness {
    /// Any host can act as a server.
    Anyone,
    /// Any holder of the cluster key can act as a server.
    KeyHolders,
    /// Any holder of a certificate can act as a server.
    CertificateHolders,
    /// Any holder of a certificate and the cluster key can act as a server.
    CertificateAndKeyHolders,
    /// Any host can act as a client agent.
    AnyoneAsAgent,
}

impl TlsPolicy {
    /// Returns whether any setting makes connections between agents use certificates.
    pub fn is_enabled(&self) -> bool {
        self.verify_incoming || self.verify_outgoing || self.auto_encrypt
    }

    /// Returns the name that identifies the servers of another datacenter in the same domain.
    pub(crate) fn server_name_in(&self, datacenter: &str) -> String {
        let domain = self.server_name.splitn(3, '.').nth(2).unwrap_or_default();
        format!("server.{datacenter}.{domain}")
    }

    /// Returns whether one of a certificate's DNS names is that of another datacenter's servers, and none is in this
    /// datacenter.
    pub(crate) fn names_only_foreign_servers(&self, names: &[String]) -> bool {
        let own_suffix = self
            .server_name
            .strip_prefix("server")
            .unwrap_or(&self.server_name);
        let is_server_name = |name: &String| {
            name.split('.')
                .nth(1)
                .is_some_and(|datacenter| *name == self.server_name_in(datacenter))
        };
        names.iter().any(is_server_name) && !names.iter().any(|name| name.ends_with(own_suffix))
    }

    /// Returns the weakness of a server that has these settings and, unless `key` is `None`, a cluster key.
    ///
    /// Returns `None` also for a server without any protection, which has its own diagnostics.
    pub fn weakness(&self, key: Option<KeyPolicy>) -> Option<Weakness> {
        let requires_key = key.is_some_and(|key| key.verify_incoming);
        if !self.is_server || (!self.is_enabled() && key.is_none()) {
            return None;
        }
        match (self.verify_server_hostname, self.verify_incoming, requires_key) {
            (true, false, false) => Some(Weakness::AnyoneAsAgent),
            (true, ..) => None,
            (false, true, true) => Some(Weakness::CertificateAndKeyHolders),
            (false, true, false) => Some(Weakness::CertificateHolders),
            (false, false, true) => Some(Weakness::KeyHolders),
            (false, false, false) => Some(Weakness::Anyone),
        }
    }
}

impl Weakness {
    /// Returns the identifier of this weakness in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Anyone => "anyone",
            Self::KeyHolders => "key",
            Self::CertificateHolders => "certificate",
            Self::CertificateAndKeyHolders => "certificate-and-key",
            Self::AnyoneAsAgent => "anyone-as-agent",
        }
    }

    /// Returns the weakness with the identifier `text`, if there is one.
    pub fn parse(text: &str) -> Option<Self> {
        let all = [
            Self::Anyone,
            Self::KeyHolders,
            Self::CertificateHolders,
            Self::CertificateAndKeyHolders,
            Self::AnyoneAsAgent,
        ];
        all.into_iter().find(|weakness| weakness.as_str() == text)
    }
}

impl fmt::Display for Weakness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const HOSTNAME: &str =
            "verify_server_hostname = true, with certificates for server.DATACENTER.DOMAIN";
        let (peers, remedy) = match self {
            Self::AnyoneAsAgent => {
                return f.write_str(
                    "only a server certificate can act as a server, but any host that can reach the server RPC \
                     port can act as a client agent; set verify_incoming = true",
                );
            }
            Self::Anyone => (
                "any host that can reach the server RPC port",
                "verify_incoming and verify_server_hostname, or encrypt and encrypt_verify_incoming",
            ),
            Self::KeyHolders => ("any holder of the cluster key, such as a client agent,", HOSTNAME),
            Self::CertificateHolders => (
                "any holder of a certificate from the CA, whatever its name,",
                HOSTNAME,
            ),
            Self::CertificateAndKeyHolders => (
                "any holder of the cluster key and of a certificate from the CA, whatever its name,",
                HOSTNAME,
            ),
        };
        write!(f, "{peers} can act as a server and modify all data; set {remedy}")
    }
}
