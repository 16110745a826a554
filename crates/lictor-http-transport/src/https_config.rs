//! The TLS configuration of the HTTPS listeners, and its effect on open connections when it is replaced.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoClientAuth;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

/// The TLS configuration of an HTTPS listener.
#[derive(Debug, Clone)]
pub struct HttpsConfig {
    /// The configuration for new connections.
    pub server: Arc<ServerConfig>,
    /// The verifier of client certificates in `server`, with which open connections are checked again.
    pub client_verifier: Arc<dyn ClientCertVerifier>,
    /// The certificate that `server` presents, if it comes from a file.
    pub certificate: Option<Arc<CertifiedKey>>,
}

impl HttpsConfig {
    /// Wraps a configuration that does not request client certificates.
    pub fn without_client_auth(server: Arc<ServerConfig>) -> Self {
        Self {
            server,
            client_verifier: Arc::new(NoClientAuth),
            certificate: None,
        }
    }

    /// Returns whether a client that presented `chain` at the time `at` is accepted.
    fn accepts(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> bool {
        let verifier = &self.client_verifier;
        !verifier.offer_client_auth()
            || match chain.split_first() {
                Some((leaf, intermediates)) => verifier.verify_client_cert(leaf, intermediates, at).is_ok(),
                None => !verifier.client_auth_mandatory(),
            }
    }
}

/// Resolves when a configuration that `configs` has not seen yet rejects the client that has just presented
/// `chain`.
pub(super) async fn revoked(mut configs: watch::Receiver<HttpsConfig>, chain: Vec<CertificateDer<'static>>) {
    let connected_at = UnixTime::now();
    while configs.changed().await.is_ok() {
        let config = configs.borrow_and_update().clone();
        if !config.accepts(&chain, connected_at) {
            return;
        }
    }
    std::future::pending::<()>().await;
}
