//! Authentication and encryption of peer connections: certificates, a shared cluster key, or plaintext.
//!
//! Both secure modes use mutual TLS 1.3. With a **cluster key**, each side derives the same Ed25519 key pair
//! from the key, presents the raw public key (RFC 7250), and accepts only that public key.
//!
//! TLS proves to each side that its peer holds the private key, which can be derived only from the cluster
//! key. The proof covers both nonces and the signer's role (RFC 8446, section 4.4.3), so it cannot be
//! replayed or reflected. The traffic keys come from an ephemeral key exchange in the same transcript, and
//! identities are exchanged only inside the encrypted session. An attacker can still guess keys offline,
//! because a server presents its public key to any client. Cluster keys must therefore be random and at least
//! 16 bytes long.

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{AlertDescription, CertificateError, ClientConfig, RootCertStore, ServerConfig, version};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::sync::CancellationToken;

use crate::config::Role;
use crate::error::{HandshakeError, SecurityError};
use crate::keyring::{KeySet, Keyring};
use crate::tcp_tls_stream::{KeyWatch, Stream};

const UNTRUSTED_CA: &str = "the peer's certificate was issued by an untrusted CA";

/// The authentication and encryption settings for peer connections. All servers of a cluster must use the
/// same mode.
#[derive(Clone)]
pub struct Security(Arc<Credentials>);

enum Credentials {
    Plaintext,
    Keys(Keyring),
    Certificates(RwLock<Arc<CertificateConfig>>),
}

/// The TLS configuration built from one set of certificates. Replaced as a whole on reload.
#[derive(Clone)]
struct CertificateConfig {
    tls: TlsContext,
    names: RoleNames,
    cas: Vec<TrustedCa>,
    /// This agent's own certificate chain.
    chain: Vec<CertificateDer<'static>>,
    /// Cancelled when a reload replaces `chain`.
    chain_changed: CancellationToken,
    /// The number of reloads that have replaced `chain`.
    epoch: u64,
}

/// One CA of the CA file.
#[derive(Clone)]
struct TrustedCa {
    /// A store that contains only this CA.
    root: Arc<RootCertStore>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    /// Cancelled when a reload removes this CA.
    removed: CancellationToken,
}

impl TrustedCa {
    fn new(certificate: CertificateDer<'static>) -> Result<Self, SecurityError> {
        let mut root = RootCertStore::empty();
        root.add(certificate)?;
        let root = Arc::new(root);
        Ok(Self {
            client_verifier: client_verifier(&root)?,
            root,
            removed: CancellationToken::new(),
        })
    }

    fn is_same(&self, other: &Self) -> bool {
        self.root.roots == other.root.roots
    }

    /// Returns whether this CA issued the certificate that the peer presented on `connection`.
    fn has_issued(&self, connection: &TlsStream<TcpStream>) -> bool {
        let presented = connection.get_ref().1.peer_certificates();
        let Some((leaf, intermediates)) = presented.and_then(<[_]>::split_first) else {
            return false;
        };
        let now = UnixTime::now();
        match connection {
            TlsStream::Server(_) => self
                .client_verifier
                .verify_client_cert(leaf, intermediates, now)
                .is_ok(),
            TlsStream::Client(_) => ParsedCertificate::try_from(leaf).is_ok_and(|leaf| {
                let algorithms = provider().signature_verification_algorithms.all;
                verify_server_cert_signed_by_trust_anchor(&leaf, &self.root, intermediates, now, algorithms)
                    .is_ok()
            }),
        }
    }
}

impl CertificateConfig {
    /// Wraps a connection that was established with this configuration, so that it is notified when this
    /// agent's certificate changes or the peer's CA is removed. The CA is looked up in `latest`, because a
    /// reload may have happened during the handshake.
    fn watch(
        &self,
        latest: &RwLock<Arc<Self>>,
        connection: TlsStream<TcpStream>,
    ) -> Result<Stream, HandshakeError> {
        let latest = Arc::clone(&latest.read());
        let issuer = latest.cas.iter().find(|ca| ca.has_issued(&connection));
        let issuer = issuer.ok_or_else(|| HandshakeError::Tls(UNTRUSTED_CA.to_owned()))?;
        let watch = KeyWatch {
            primary_changed: self.chain_changed.clone(),
            removed: issuer.removed.clone(),
        };
        Ok(Stream::Tls(Box::new(connection), watch))
    }
}

/// The DNS names that identify server certificates and client agent certificates.
#[derive(Debug, Clone)]
struct RoleNames {
    server: ServerName<'static>,
    agent: ServerName<'static>,
}

impl RoleNames {
    fn new(datacenter: &str, domain: &str) -> Result<Self, SecurityError> {
        let name = |role: &str| server_name(&format!("{role}.{datacenter}.{domain}"));
        Ok(Self {
            server: name("server")?,
            agent: name("client")?,
        })
    }

    /// Returns the role that the DNS names of `certificate` grant.
    fn role(&self, certificate: &CertificateDer<'_>) -> Result<Role, rustls::Error> {
        match verify_name(certificate, &self.server) {
            Ok(()) => Ok(Role::Server),
            Err(error) => verify_name(certificate, &self.agent)
                .map(|()| Role::Agent)
                .map_err(|_| error),
        }
    }
}

#[derive(Clone)]
pub(crate) struct TlsContext {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
    name: ServerName<'static>,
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

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Security({})", self.mode())
    }
}

impl Security {
    /// Disables authentication and encryption, so any host that can reach the port can join the cluster.
    /// [`Peers::new`](crate::Peers::new) logs a warning in this mode.
    pub fn plaintext() -> Self {
        Self(Arc::new(Credentials::Plaintext))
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
        Ok(Self(Arc::new(Credentials::Keys(keyring))))
    }

    /// Secures a server's connections with certificates.
    ///
    /// The PEM arguments are the CA certificates, this server's certificate chain, and its private key. Every
    /// server needs a certificate for the name `server.<datacenter>.<domain>`.
    ///
    /// # Errors
    ///
    /// Returns an error if a PEM input lacks its certificate or key, or if the certificate is not valid for
    /// the server name.
    pub fn certificates(
        ca_certificates: &[u8],
        certificate: &[u8],
        key: &[u8],
        datacenter: &str,
        domain: &str,
    ) -> Result<Self, SecurityError> {
        Self::from_certificates(
            ca_certificates,
            certificate,
            key,
            &RoleNames::new(datacenter, domain)?,
            Role::Server,
        )
    }

    /// Secures a client agent's connections with certificates. A client agent only dials servers, so a
    /// certificate for `client.<datacenter>.<domain>` is sufficient.
    ///
    /// # Errors
    ///
    /// Fails like [`certificates`](Self::certificates).
    pub fn agent_certificates(
        ca_certificates: &[u8],
        certificate: &[u8],
        key: &[u8],
        datacenter: &str,
        domain: &str,
    ) -> Result<Self, SecurityError> {
        Self::from_certificates(
            ca_certificates,
            certificate,
            key,
            &RoleNames::new(datacenter, domain)?,
            Role::Agent,
        )
    }

    fn from_certificates(
        ca_certificates: &[u8],
        certificate: &[u8],
        key: &[u8],
        role_names: &RoleNames,
        own_role: Role,
    ) -> Result<Self, SecurityError> {
        let cas = parse_certificates(ca_certificates, "the CA file")?.into_iter();
        let cas = cas.map(TrustedCa::new).collect::<Result<Vec<_>, _>>()?;
        let roots: RootCertStore = cas.iter().flat_map(|ca| ca.root.roots.clone()).collect();
        let roots = Arc::new(roots);
        let chain = parse_certificates(certificate, "the certificate file")?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| SecurityError::Pem {
            expected: "private key",
            input: "the key file",
        })?;
        let role = role_names.role(&chain[0]);
        let role = role.map_err(|error| SecurityError::Certificate(error.to_string()))?;
        if (role, own_role) == (Role::Agent, Role::Server) {
            let text = "a server needs a server certificate, but it was issued for a client agent".to_owned();
            return Err(SecurityError::Certificate(text));
        }
        let provider = provider();
        let verifier = client_verifier(&roots)?;
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain.clone(), key.clone_key())?;
        let server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key)?;
        let config = RwLock::new(Arc::new(CertificateConfig {
            tls: TlsContext::new(client, server, role_names.server.clone()),
            names: role_names.clone(),
            cas,
            chain,
            chain_changed: CancellationToken::new(),
            epoch: 0,
        }));
        Ok(Self(Arc::new(Credentials::Certificates(config))))
    }

    /// Switches to the certificate and CAs of `newer`, and notifies the affected connections. Returns `false`
    /// and changes nothing unless both configurations use certificates.
    pub(crate) fn reload_certificates(&self, newer: &Self) -> bool {
        let (Credentials::Certificates(current), Credentials::Certificates(newer)) = (&*self.0, &*newer.0)
        else {
            return false;
        };
        let mut newer = CertificateConfig::clone(&newer.read());
        let mut current = current.write();
        // Keep the tokens of everything that is unchanged, because open connections hold them.
        for ca in &mut newer.cas {
            if let Some(known) = current.cas.iter().find(|known| known.is_same(ca)) {
                ca.removed = known.removed.clone();
            }
        }
        let is_same_chain = newer.chain == current.chain;
        newer.epoch = current.epoch + u64::from(!is_same_chain);
        if is_same_chain {
            newer.chain_changed = current.chain_changed.clone();
        } else {
            current.chain_changed.cancel();
        }
        for known in &current.cas {
            if !newer.cas.iter().any(|ca| ca.is_same(known)) {
                known.removed.cancel();
            }
        }
        *current = Arc::new(newer);
        true
    }

    /// Returns how often this agent's primary key or certificate has changed.
    pub(crate) fn epoch(&self) -> u64 {
        match &*self.0 {
            Credentials::Plaintext => 0,
            Credentials::Keys(keyring) => keyring.epoch(),
            Credentials::Certificates(config) => config.read().epoch,
        }
    }

    pub(crate) fn mode(&self) -> SecurityMode {
        match &*self.0 {
            Credentials::Plaintext => SecurityMode::Plaintext,
            Credentials::Keys(_) => SecurityMode::Key,
            Credentials::Certificates(..) => SecurityMode::Certificates,
        }
    }

    /// Returns the keyring, or `None` if the mode is certificates or plaintext.
    pub(crate) fn keys(&self) -> Option<&Keyring> {
        match &*self.0 {
            Credentials::Keys(keyring) => Some(keyring),
            _ => None,
        }
    }

    pub(crate) async fn connect(&self, socket: TcpStream) -> Result<Stream, HandshakeError> {
        let connect = async |tls: &TlsContext, socket| {
            let connected = tls.connector.connect(tls.name.clone(), socket).await;
            connected.map_err(|error| self.describe_tls_error(error))
        };
        match &*self.0 {
            Credentials::Plaintext => Ok(Stream::Plain(socket)),
            Credentials::Certificates(certified) => {
                let config = Arc::clone(&certified.read());
                let stream = connect(&config.tls, socket).await?;
                config.watch(certified, stream.into())
            }
            Credentials::Keys(keyring) => {
                let key_set = keyring.current();
                let stream = connect(&key_set.tls, socket).await?;
                let watch = watch_keys(keyring, &key_set, stream.get_ref().1.peer_certificates())?;
                Ok(Stream::Tls(Box::new(stream.into()), watch))
            }
        }
    }

    /// Runs the server side of the TLS handshake, if any. Returns the stream and the peer's authenticated
    /// role.
    pub(crate) async fn accept(&self, socket: TcpStream) -> Result<(Stream, Role), HandshakeError> {
        let accept = async |tls: &TlsContext, socket| {
            let accepted = tls.acceptor.accept(socket).await;
            accepted.map_err(|error| self.describe_tls_error(error))
        };
        match &*self.0 {
            Credentials::Plaintext => Ok((Stream::Plain(socket), Role::Server)),
            Credentials::Certificates(config) => {
                let certified = Arc::clone(&config.read());
                let stream = accept(&certified.tls, socket).await?;
                let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let presented = presented
                    .ok_or_else(|| HandshakeError::Tls("the peer presented no certificate".to_owned()))?;
                let role = certified.names.role(presented).map_err(|error| {
                    HandshakeError::Tls(format!(
                        "the peer's certificate is not valid for a server or client agent of this \
                     datacenter: {error}"
                    ))
                })?;
                Ok((certified.watch(config, stream.into())?, role))
            }
            Credentials::Keys(keyring) => {
                let key_set = keyring.current();
                let stream = accept(&key_set.tls, socket).await?;
                let watch = watch_keys(keyring, &key_set, stream.get_ref().1.peer_certificates())?;
                Ok((Stream::Tls(Box::new(stream.into()), watch), Role::Server))
            }
        }
    }

    /// Converts a TLS error into a message that names the likely cause.
    ///
    /// Also applies to the first read after the TLS handshake, because only then does a client learn that its
    /// certificate was rejected.
    pub(crate) fn describe_tls_error(&self, error: std::io::Error) -> HandshakeError {
        let Some(inner) = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>())
        else {
            return HandshakeError::Io(error);
        };
        let credential = match self.mode() {
            SecurityMode::Key => "cluster key",
            _ => "certificate",
        };
        let text = match inner {
            rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
                "the peer uses a different cluster key".to_owned()
            }
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => UNTRUSTED_CA.to_owned(),
            rustls::Error::NoCertificatesPresented => format!("the peer presented no {credential}"),
            rustls::Error::AlertReceived(
                AlertDescription::AccessDenied
                | AlertDescription::BadCertificate
                | AlertDescription::UnknownCA
                | AlertDescription::CertificateUnknown
                | AlertDescription::CertificateExpired
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::DecryptError,
            ) => format!("the peer rejected this server's {credential} ({inner})"),
            other => other.to_string(),
        };
        HandshakeError::Tls(text)
    }
}

impl TlsContext {
    /// Builds the connector and acceptor with session resumption disabled. Connections are long-lived, and
    /// each must authenticate in full.
    pub(crate) fn new(mut client: ClientConfig, mut server: ServerConfig, name: ServerName<'static>) -> Self {
        client.resumption = Resumption::disabled();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Self {
            connector: TlsConnector::from(Arc::new(client)),
            acceptor: TlsAcceptor::from(Arc::new(server)),
            name,
        }
    }
}

/// Returns the cancellation tokens that notify a connection when this server's primary key changes or the
/// peer's key is removed.
fn watch_keys(
    keyring: &Keyring,
    key_set: &KeySet,
    presented: Option<&[CertificateDer<'_>]>,
) -> Result<KeyWatch, HandshakeError> {
    let presented = presented.and_then(<[_]>::first);
    // Look the key up in the current keyring, which may have changed during the handshake.
    let removed = presented.and_then(|presented| keyring.current().removal_token(presented));
    let removed = removed.ok_or_else(|| {
        HandshakeError::Tls("the peer's cluster key was removed from the keyring".to_owned())
    })?;
    Ok(KeyWatch {
        primary_changed: key_set.primary_changed.clone(),
        removed,
    })
}

fn client_verifier(roots: &Arc<RootCertStore>) -> Result<Arc<dyn ClientCertVerifier>, SecurityError> {
    WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider())
        .build()
        .map_err(|error| SecurityError::Certificate(error.to_string()))
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(crypto::ring::default_provider())
}

pub(crate) fn server_name(text: &str) -> Result<ServerName<'static>, SecurityError> {
    ServerName::try_from(text.to_owned()).map_err(|error| SecurityError::Certificate(error.to_string()))
}

fn parse_certificates(
    pem: &[u8],
    input: &'static str,
) -> Result<Vec<CertificateDer<'static>>, SecurityError> {
    let missing = SecurityError::Pem {
        expected: "certificate",
        input,
    };
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(missing),
    }
}

fn verify_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), rustls::Error> {
    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
}
