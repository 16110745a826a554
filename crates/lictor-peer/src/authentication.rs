//! Runs the TLS handshake of one connection, and derives the peer's role from the credentials that it proved.
//!
//! On a connection with certificates, each side also proves that it holds a cluster key, if it has one: its hello
//! contains an HMAC of keying material that is exported from the TLS session (RFC 8446, section 7.5). In Consul,
//! the key keeps other hosts out of the gossip pool, whatever the TLS settings are. Without this proof, weak TLS
//! settings would bypass the key.

use std::sync::Arc;

use lictor_proto::v1::PeerHello;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::{AlertDescription, CertificateError, ClientConfig, ServerConfig, version};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::sync::CancellationToken;

use crate::agent_certificates::{CertificateKind, CertificateSet};
use crate::certs;
use crate::config::Role;
use crate::error::HandshakeError;
use crate::handshake::StreamKind;
use crate::keyring::KeySet;
use crate::security::{Security, SecurityMode};
use crate::tcp_tls_stream::{KeyWatch, Stream};
use lictor_net::tls::{ClientVerifier, ExpectedName, ServerVerifier, Usage, provider};

const UNTRUSTED_CA: &str = "the peer's certificate was issued by an untrusted CA";
const DIFFERENT_KEY: &str = "the peer uses a different cluster key";
/// The exporter labels of the two proofs of the cluster key. They differ, so that a proof cannot be reflected.
const CLIENT_PROOF_LABEL: &[u8] = b"EXPERIMENTAL lictor cluster key, client";
const SERVER_PROOF_LABEL: &[u8] = b"EXPERIMENTAL lictor cluster key, server";

/// The authentication of one connection. It presents the credentials that were current when it began, and checks
/// the peer's against the latest ones, because a key or CA may be removed during the handshake.
pub(crate) struct Authentication<'a> {
    security: &'a Security,
    mode: SecurityMode,
    /// Whether the connection requests a certificate through `auto_encrypt`, so that the client presents none.
    is_enrollment: bool,
    /// Whether the peer is a server of another datacenter. The certificate's name is then verified after TLS, because only the
    /// peer's hello message tells which datacenter to expect.
    is_wan: bool,
    keys: Option<Arc<KeySet>>,
    certificates: Arc<CertificateSet>,
}

/// The result of authenticating a peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Authenticated {
    pub(crate) role: Role,
    pub(crate) has_cluster_key: bool,
    pub(crate) has_certificate: bool,
}

/// The TLS configurations for both sides of a connection with a cluster key.
pub(crate) struct TlsContext {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

impl TlsContext {
    pub(crate) fn new(client: ClientConfig, server: ServerConfig) -> Self {
        Self {
            connector: connector(client),
            acceptor: acceptor(server),
        }
    }
}

impl<'a> Authentication<'a> {
    pub(crate) fn new(security: &'a Security, mode: SecurityMode, stream_kind: StreamKind) -> Self {
        Self {
            security,
            mode,
            is_enrollment: stream_kind == StreamKind::Enrollment,
            is_wan: stream_kind.is_wan(),
            keys: security.keys().map(crate::keyring::Keyring::current),
            certificates: security.certificates.current(),
        }
    }

    /// Runs the client side of the TLS handshake, if any. [`Self::authenticate_server`] must follow.
    pub(crate) async fn connect(&self, socket: TcpStream) -> Result<Stream, HandshakeError> {
        let connector = match self.mode {
            SecurityMode::Plaintext => return Ok(Stream::Plain(socket)),
            SecurityMode::Key => self.key_set()?.tls.connector.clone(),
            SecurityMode::Certificates => connector(self.client_config()?),
        };
        // TLS requires a name, but neither verifier uses the one that is dialed.
        let name = ServerName::from(socket.peer_addr()?.ip());
        let connected = connector.connect(name, socket).await;
        let connection = connected.map_err(|error| self.describe_tls_error(error))?;
        Ok(Stream::Tls(Box::new(connection.into()), KeyWatch::default()))
    }

    /// Runs the server side of the TLS handshake, if any. [`Self::authenticate_client`] must follow.
    pub(crate) async fn accept(&self, socket: TcpStream) -> Result<Stream, HandshakeError> {
        let acceptor = match self.mode {
            SecurityMode::Plaintext => return Ok(Stream::Plain(socket)),
            SecurityMode::Key => self.key_set()?.tls.acceptor.clone(),
            SecurityMode::Certificates => acceptor(self.server_config()?),
        };
        let accepted = acceptor.accept(socket).await;
        let connection = accepted.map_err(|error| self.describe_tls_error(error))?;
        Ok(Stream::Tls(Box::new(connection.into()), KeyWatch::default()))
    }

    /// Returns this side's proof of its primary key, which is empty unless the connection uses certificates.
    pub(crate) fn key_proof(&self, stream: &Stream) -> Vec<u8> {
        let (Stream::Tls(connection, _), Some(keys), SecurityMode::Certificates) =
            (stream, &self.keys, self.mode)
        else {
            return Vec::new();
        };
        let challenge = challenge(connection, matches!(**connection, TlsStream::Client(_)));
        challenge.map_or_else(Vec::new, |challenge| keys.prove(&challenge))
    }

    /// Checks the credentials of the server that this agent has dialed.
    pub(crate) fn authenticate_server(
        &self,
        stream: &mut Stream,
        hello: &PeerHello,
    ) -> Result<Authenticated, String> {
        let key = self.proven_key(stream, &hello.key_proof);
        let mut ca = None;
        if self.mode == SecurityMode::Certificates && !self.trusts_on_first_use() {
            let identified = self
                .security
                .certificates
                .identify(presented(stream), Usage::Server);
            let (kind, removed) = identified.map_err(|error| self.describe(&error))?;
            if kind == CertificateKind::Issued {
                return Err("the peer has a client agent certificate from auto_encrypt".to_owned());
            }
            ca = Some(removed);
        }
        let has_server_name = ca.is_some() && self.security.certificates.policy().verify_server_hostname;
        let requires_key = self.security.requires_key_of_servers() && !has_server_name;
        let role = if self.is_wan {
            self.check_foreign_name(stream, ca.is_some(), hello)?
        } else {
            Role::Server
        };
        self.finish(stream, role, ca, key, requires_key)
    }

    /// Checks the credentials of a peer that has dialed this server, and returns its role.
    pub(crate) fn authenticate_client(
        &self,
        stream: &mut Stream,
        hello: &PeerHello,
    ) -> Result<Authenticated, String> {
        let (certificates, key) = (
            &self.security.certificates,
            self.proven_key(stream, &hello.key_proof),
        );
        let (policy, requires_key) = (certificates.policy(), self.security.requires_key_of_clients());
        if self.is_enrollment {
            if !(policy.is_server && policy.auto_encrypt && self.mode == SecurityMode::Certificates) {
                return Err("the server issues no certificates; set auto_encrypt.allow_tls on it".to_owned());
            }
            return self.finish(stream, Role::Enrollee, None, key, requires_key);
        }
        let chain = presented(stream).filter(|_| self.mode == SecurityMode::Certificates);
        let (kind, ca) = match certificates.identify(chain, Usage::Client) {
            Ok(identified) => Some(identified),
            Err(error) if policy.verify_incoming => return Err(self.describe(&error)),
            // Consul requests no certificate in this case, so one that is valid only for TLS servers must do.
            Err(_) => certificates.identify(chain, Usage::Server).ok(),
        }
        .unzip();
        if kind == Some(CertificateKind::Issued) {
            // Every request of a client agent is attributed to the name in its handshake.
            let node = chain
                .and_then(|chain| certs::agent_node(chain.first()?))
                .unwrap_or_default();
            let name = &hello.name;
            if node != *name {
                return Err(format!(
                    "the peer's certificate was issued to node {node:?}, not to {name:?}"
                ));
            }
        }
        let role = match kind {
            Some(CertificateKind::Issued) if self.is_wan => {
                return Err(
                    "a client agent certificate from auto_encrypt cannot identify a server".to_owned(),
                );
            }
            _ if self.is_wan => self.check_foreign_name(stream, kind.is_some(), hello)?,
            // The peer has the certificate of another datacenter's server, but claims to belong to this datacenter. Refuse it,
            // or it would be accepted as a client agent and get an agent's exemptions.
            Some(CertificateKind::ForeignServer) if policy.verify_server_hostname => {
                return Err(format!(
                    "{} has the certificate of a server of another datacenter, and is part of wrong datacenter",
                    hello.name.escape_debug()
                ));
            }
            Some(CertificateKind::Issued) => Role::Agent,
            Some(CertificateKind::Other) | None if policy.verify_server_hostname => Role::Agent,
            Some(CertificateKind::Server | CertificateKind::ForeignServer | CertificateKind::Other)
            | None => Role::Server,
        };
        let do_certificates_suffice = policy.verify_incoming && policy.verify_server_hostname;
        self.finish(stream, role, ca, key, requires_key && !do_certificates_suffice)
    }

    /// With `verify_server_hostname`, checks that a foreign server's certificate names the datacenter in its hello.
    /// `is_verified` tells whether a trusted CA has issued the certificate.
    fn check_foreign_name(
        &self,
        stream: &Stream,
        is_verified: bool,
        hello: &PeerHello,
    ) -> Result<Role, String> {
        let policy = self.security.certificates.policy();
        if !policy.verify_server_hostname {
            return Ok(Role::ForeignServer);
        }
        let name = policy.server_name_in(&hello.datacenter);
        let leaf = presented(stream).and_then(<[_]>::first).filter(|_| is_verified);
        match (leaf, ServerName::try_from(name.as_str())) {
            (Some(leaf), Ok(parsed)) if lictor_net::tls::verify_name(leaf, &parsed).is_ok() => {
                Ok(Role::ForeignServer)
            }
            _ => Err(format!(
                "the peer has no certificate for {} from a trusted CA, which verify_server_hostname requires",
                name.escape_debug()
            )),
        }
    }

    /// Enforces `requires_key`, and subscribes the connection to changes of the credentials on both sides. `ca` and
    /// `key` are cancelled when the peer's CA or cluster key is removed.
    fn finish(
        &self,
        stream: &mut Stream,
        role: Role,
        ca: Option<CancellationToken>,
        key: Option<CancellationToken>,
        requires_key: bool,
    ) -> Result<Authenticated, String> {
        let (has_cluster_key, has_certificate) = (key.is_some(), ca.is_some());
        if !has_cluster_key && (requires_key || self.mode == SecurityMode::Key) {
            return Err(format!("{DIFFERENT_KEY}, or none (encrypt)"));
        }
        if let Stream::Tls(_, watch) = stream {
            let keys = self.keys.as_ref().zip(key);
            let keys = keys.map(|(own, removed)| KeyWatch::new(own.primary_changed.clone(), removed));
            let certificates = KeyWatch::new(self.certificates.replaced.clone(), ca.unwrap_or_default());
            *watch = match keys {
                Some(keys) if self.mode == SecurityMode::Key => keys,
                Some(keys) => certificates.and(keys),
                None => certificates,
            };
        }
        Ok(Authenticated {
            role,
            has_cluster_key,
            has_certificate,
        })
    }

    /// If the peer has proved a key of the current keyring, returns a token that is cancelled on its removal.
    fn proven_key(&self, stream: &Stream, proof: &[u8]) -> Option<CancellationToken> {
        let (Stream::Tls(connection, _), Some(keyring)) = (stream, self.security.keys()) else {
            return None;
        };
        if self.mode == SecurityMode::Key {
            return keyring.current().removal_token(presented(stream)?.first()?);
        }
        let challenge = challenge(connection, matches!(**connection, TlsStream::Server(_)))?;
        keyring.current().verify_proof(&challenge, proof)
    }

    /// Returns whether this agent has no CA, and is about to get the server's with its first certificate.
    fn trusts_on_first_use(&self) -> bool {
        self.is_enrollment && !self.certificates.has_cas()
    }

    fn key_set(&self) -> Result<&KeySet, HandshakeError> {
        let missing = || HandshakeError::Tls("this agent has no cluster key".to_owned());
        self.keys.as_deref().ok_or_else(missing)
    }

    fn client_config(&self) -> Result<ClientConfig, HandshakeError> {
        let verifier = if self.trusts_on_first_use() {
            ServerVerifier::insecure()
        } else if self.is_wan {
            ServerVerifier::new(Arc::clone(&self.certificates.trust), ExpectedName::Any)
        } else {
            let name = self.security.certificates.expected_name().map_err(tls_error)?;
            ServerVerifier::new(Arc::clone(&self.certificates.trust), name)
        };
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(tls_error)?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        Ok(
            match self.certificates.identity().filter(|_| !self.is_enrollment) {
                Some(own) => {
                    builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(own))))
                }
                None => builder.with_no_client_auth(),
            },
        )
    }

    fn server_config(&self) -> Result<ServerConfig, HandshakeError> {
        let own = self.certificates.configured.clone();
        let own = own.ok_or_else(|| tls_error("this server has no certificate"))?;
        Ok(ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(tls_error)?
            .with_client_cert_verifier(ClientVerifier::deferred())
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own))))
    }

    /// Converts a TLS error into a message that names the likely cause.
    ///
    /// Also applies to the first read after the TLS handshake, because only then does a client learn that its
    /// credential was rejected.
    pub(crate) fn describe_tls_error(&self, error: std::io::Error) -> HandshakeError {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(inner) => HandshakeError::Tls(self.describe(inner)),
            None => HandshakeError::Io(error),
        }
    }

    fn describe(&self, error: &rustls::Error) -> String {
        let credential = match self.mode {
            SecurityMode::Key => "cluster key",
            _ => "certificate",
        };
        match error {
            rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
                DIFFERENT_KEY.to_owned()
            }
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => UNTRUSTED_CA.to_owned(),
            rustls::Error::InvalidCertificate(
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
            ) => "the peer's certificate is not valid yet; compare the clocks of the two hosts".to_owned(),
            // TLS sends the same alert for an expired certificate and for one that is not valid yet.
            rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => format!(
                "the peer rejected this server's {credential}, because it has expired or is not valid yet by the peer's clock"
            ),
            rustls::Error::NoCertificatesPresented => format!("the peer presented no {credential}"),
            rustls::Error::AlertReceived(
                AlertDescription::AccessDenied
                | AlertDescription::BadCertificate
                | AlertDescription::UnknownCA
                | AlertDescription::CertificateUnknown
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::DecryptError,
            ) => format!("the peer rejected this server's {credential} ({error})"),
            rustls::Error::General(text) => text.clone(),
            other => other.to_string(),
        }
    }
}

// Session resumption is disabled on both sides. Connections are long-lived, and each must authenticate in full.

fn connector(mut config: ClientConfig) -> TlsConnector {
    config.resumption = Resumption::disabled();
    TlsConnector::from(Arc::new(config))
}

fn acceptor(mut config: ServerConfig) -> TlsAcceptor {
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    TlsAcceptor::from(Arc::new(config))
}

/// Returns the certificates, or the raw public key, that the peer presented.
fn presented(stream: &Stream) -> Option<&[CertificateDer<'static>]> {
    match stream {
        Stream::Plain(_) => None,
        Stream::Tls(connection, _) => connection.get_ref().1.peer_certificates(),
    }
}

/// Returns the value for which the client, or else the server, proves its key. Only this TLS session has it.
fn challenge(connection: &TlsStream<TcpStream>, is_for_client: bool) -> Option<[u8; 32]> {
    let label = if is_for_client {
        CLIENT_PROOF_LABEL
    } else {
        SERVER_PROOF_LABEL
    };
    match connection {
        TlsStream::Client(stream) => stream.get_ref().1.export_keying_material([0; 32], label, None),
        TlsStream::Server(stream) => stream.get_ref().1.export_keying_material([0; 32], label, None),
    }
    .ok()
}

fn tls_error(cause: impl std::fmt::Display) -> HandshakeError {
    HandshakeError::Tls(cause.to_string())
}
