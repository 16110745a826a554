//! Outbound TLS. Certificates are verified against the system roots or a supplied CA bundle, unless
//! verification is disabled.

use std::sync::{Arc, OnceLock};

use lictor_peer::SkipServerVerification;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::http::InvalidCaPem;

/// Common locations of the system CA bundle on Linux.
const ROOT_FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

/// The application protocol to offer through ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// No ALPN. Used for HTTP/1.1 and plain TCP.
    Unspecified,
    /// HTTP/2 (`h2`).
    Http2,
}

/// Performs a TLS client handshake with the server `name`.
pub(super) async fn connect(
    stream: TcpStream,
    name: &str,
    skip_verify: bool,
    protocol: Protocol,
) -> Result<TlsStream<TcpStream>, String> {
    handshake(stream, name, config(skip_verify, protocol)?).await
}

/// Performs a TLS client handshake, trusting the CA certificates in `ca_pem`, or the system roots if it is
/// empty.
pub(super) async fn connect_with_ca(
    stream: TcpStream,
    name: &str,
    ca_pem: &str,
) -> Result<TlsStream<TcpStream>, String> {
    let config = match ca_pem {
        "" => config(false, Protocol::Unspecified)?,
        _ => Arc::new(
            builder()?
                .with_root_certificates(roots(ca_pem).map_err(|error| error.to_string())?)
                .with_no_client_auth(),
        ),
    };
    handshake(stream, name, config).await
}

async fn handshake(
    stream: TcpStream,
    name: &str,
    config: Arc<ClientConfig>,
) -> Result<TlsStream<TcpStream>, String> {
    let name =
        ServerName::try_from(name.trim_matches(['[', ']']).to_owned()).map_err(|error| error.to_string())?;
    TlsConnector::from(config)
        .connect(name, stream)
        .await
        .map_err(|error| format!("tls: {error}"))
}

/// Returns the client configuration, cached for each of the four combinations of arguments.
fn config(skip_verify: bool, protocol: Protocol) -> Result<Arc<ClientConfig>, String> {
    static CONFIGS: [OnceLock<Result<Arc<ClientConfig>, String>>; 4] = [const { OnceLock::new() }; 4];
    let slot = usize::from(skip_verify) + 2 * usize::from(protocol == Protocol::Http2);
    CONFIGS[slot]
        .get_or_init(|| build_config(skip_verify, protocol))
        .clone()
}

fn build_config(skip_verify: bool, protocol: Protocol) -> Result<Arc<ClientConfig>, String> {
    let mut config = if skip_verify {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        builder()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(SkipServerVerification(provider)))
            .with_no_client_auth()
    } else {
        builder()?
            .with_root_certificates(system_roots())
            .with_no_client_auth()
    };
    if protocol == Protocol::Http2 {
        config.alpn_protocols = vec![b"h2".to_vec()];
    }
    Ok(Arc::new(config))
}

fn builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, String> {
    ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())
}

/// Parses PEM-encoded CA certificates into a root store.
///
/// # Errors
///
/// Returns an error if `pem` contains no valid certificate.
pub(super) fn roots(pem: &str) -> Result<RootCertStore, InvalidCaPem> {
    let mut roots = RootCertStore::empty();
    let found = CertificateDer::pem_slice_iter(pem.as_bytes()).filter_map(Result::ok);
    match roots.add_parsable_certificates(found) {
        (0, _) => Err(InvalidCaPem),
        _ => Ok(roots),
    }
}

fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    let env_file = std::env::var("SSL_CERT_FILE").ok();
    let files = env_file.as_deref().into_iter().chain(ROOT_FILES);
    let found = files
        .into_iter()
        .find_map(|path| CertificateDer::pem_file_iter(path).ok());
    roots.add_parsable_certificates(found.into_iter().flatten().filter_map(Result::ok));
    roots
}
