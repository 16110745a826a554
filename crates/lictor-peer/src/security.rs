//! Decides how peer connections are secured: with certificates, with a cluster key, or not at all.
//!
//! Both secure modes use TLS 1.3. With a **cluster key**, each side derives the same Ed25519 key pair from the
//! key, presents the raw public key (RFC 7250), and accepts only that public key.
//!
//! TLS proves to each side that its peer holds the private key, which can be derived only from the cluster
//! key. The proof covers both nonces and the signer's role (RFC 8446, section 4.4.3), so it cannot be
//! replayed or reflected. The traffic keys come from an ephemeral key exchange in the same transcript, and
//! identities are exchanged only inside the encrypted session. An attacker can still guess keys offline,
//! because a server presents its public key to any client. Cluster keys must therefore be random and at least
//! 16 bytes long.
//!
//! A server may accept several modes, so that a rolling restart can change them. The mode alone grants nothing:
//! `authentication` derives the peer's role from the credentials that the peer has proved.

use std::fmt;
use std::sync::Arc;

use crate::agent_certificates::Certificates;
use crate::error::SecurityError;
use crate::keyring::Keyring;
use crate::policy::{KeyPolicy, Weakness};

/// The credentials and policies that secure peer connections.
#[derive(Debug, Clone)]
pub struct Security {
    keyring: Option<Arc<Keyring>>,
    key_policy: KeyPolicy,
    pub(crate) certificates: Certificates,
}

/// The security mode, as encoded in the handshake preamble.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SecurityMode {
    Plaintext = 0,
    Key = 1,
    Certificates = 2,
}

impl SecurityMode {
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Plaintext, Self::Key, Self::Certificates]
            .into_iter()
            .find(|mode| *mode as u8 == byte)
    }
}

impl fmt::Display for SecurityMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plaintext => "plaintext",
            Self::Key => "a cluster key",
            Self::Certificates => "certificates",
        })
    }
}

impl Security {
    /// Disables authentication and encryption, so any host that can reach the port can join the cluster.
    /// [`Peers::new`](crate::Peers::new) logs a warning in this mode.
    pub fn plaintext() -> Self {
        Self {
            keyring: None,
            key_policy: KeyPolicy::default(),
            certificates: Certificates::default(),
        }
    }

    /// Secures connections with a single random key that all servers share.
    ///
    /// # Errors
    ///
    /// Returns [`SecurityError::ShortKey`] if the key is shorter than
    /// [`CLUSTER_KEY_MIN_BYTES`](crate::CLUSTER_KEY_MIN_BYTES).
    pub fn cluster_key(key: &[u8]) -> Result<Self, SecurityError> {
        Self::keyring(&[key.to_vec()], |_| Ok(()))
    }

    /// Secures connections with a keyring that all servers share, with the primary key first.
    ///
    /// [`Peers::update_keys`](crate::Peers::update_keys) calls `persist` with the new keys before they take
    /// effect.
    ///
    /// # Errors
    ///
    /// Returns an error if a key is shorter than [`CLUSTER_KEY_MIN_BYTES`](crate::CLUSTER_KEY_MIN_BYTES), or
    /// if `keys` is empty or has more than [`KEYS_MAX`](crate::KEYS_MAX) keys.
    pub fn keyring(
        keys: &[Vec<u8>],
        persist: impl Fn(&[Vec<u8>]) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> Result<Self, SecurityError> {
        let keyring = Keyring::new(keys, Box::new(persist))?;
        Ok(Self {
            keyring: Some(Arc::new(keyring)),
            ..Self::plaintext()
        })
    }

    /// Sets whether the cluster key is mandatory. By default, it is.
    #[must_use]
    pub fn with_key_policy(self, key_policy: KeyPolicy) -> Self {
        Self { key_policy, ..self }
    }

    /// Adds certificates, and their policy.
    #[must_use]
    pub fn with_certificates(self, certificates: Certificates) -> Self {
        Self { certificates, ..self }
    }

    /// Returns the peers that this server trusts more than an operator may expect.
    pub(crate) fn weakness(&self) -> Option<Weakness> {
        self.certificates
            .policy()
            .weakness(self.keys().map(|_| self.key_policy))
    }

    /// Returns whether this agent has a cluster key, or uses certificates between agents.
    pub(crate) fn is_enabled(&self) -> bool {
        self.keyring.is_some() || self.certificates.policy().is_enabled()
    }

    /// Returns how often this agent's primary key or certificate has changed.
    pub(crate) fn epoch(&self) -> u64 {
        self.keys().map_or(0, Keyring::epoch) + self.certificates.current().epoch
    }

    pub(crate) fn keys(&self) -> Option<&Keyring> {
        self.keyring.as_deref()
    }

    pub(crate) fn requires_key_of_clients(&self) -> bool {
        self.keyring.is_some() && self.key_policy.verify_incoming
    }

    pub(crate) fn requires_key_of_servers(&self) -> bool {
        self.keyring.is_some() && self.key_policy.verify_outgoing
    }

    /// Returns the mode in which this agent first dials a server.
    pub(crate) fn outgoing_mode(&self) -> SecurityMode {
        if self.certificates.policy().verify_outgoing {
            SecurityMode::Certificates
        } else if self.requires_key_of_servers() {
            SecurityMode::Key
        } else {
            SecurityMode::Plaintext
        }
    }

    /// Returns a stronger mode than `tried` in which to dial again, given whether the server accepted that mode and
    /// which one it prefers. A server is never dialed in a weaker mode than [`Self::outgoing_mode`].
    pub(crate) fn stronger_mode(
        &self,
        tried: SecurityMode,
        is_accepted: bool,
        preferred: Option<SecurityMode>,
    ) -> Option<SecurityMode> {
        let certificates = self.certificates.current();
        let can_use_certificates = tried != SecurityMode::Certificates
            && preferred == Some(SecurityMode::Certificates)
            && certificates.has_cas();
        if is_accepted {
            // The server would treat this one as a client agent, because it saw no certificate.
            let is_server = self.certificates.policy().is_server && certificates.configured.is_some();
            return (can_use_certificates && is_server).then_some(SecurityMode::Certificates);
        }
        if can_use_certificates {
            return Some(SecurityMode::Certificates);
        }
        (tried == SecurityMode::Plaintext && self.keyring.is_some()).then_some(SecurityMode::Key)
    }

    /// Returns the mode that this server announces: the one in which another server should dial it.
    pub(crate) fn preferred_mode(&self) -> SecurityMode {
        let policy = self.certificates.policy();
        if policy.verify_incoming || policy.verify_server_hostname {
            SecurityMode::Certificates
        } else if self.keyring.is_some() {
            SecurityMode::Key
        } else {
            SecurityMode::Plaintext
        }
    }

    /// Returns whether this server continues a handshake in `mode`.
    pub(crate) fn accepts(&self, mode: SecurityMode) -> bool {
        let requires_certificate = self.certificates.policy().verify_incoming;
        match mode {
            SecurityMode::Certificates => self.certificates.current().configured.is_some(),
            SecurityMode::Key => !requires_certificate && self.keyring.is_some(),
            SecurityMode::Plaintext => !requires_certificate && !self.requires_key_of_clients(),
        }
    }
}
