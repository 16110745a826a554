//! TLS client configuration. Certificates are verified against the system roots or a supplied CA bundle,
//! unless verification is disabled.

use std::env;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use lictor_net::tls::{ExpectedName, ServerVerifier, Trust};
use lictor_peer::CheckTls;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use rustls_native_certs::load_certs_from_paths;

use crate::error::OutboundError;

/// Common locations of the system CA bundle. `SSL_CERT_FILE` replaces them.
const ROOT_FILES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// Common directories of system CA certificates. `SSL_CERT_DIR` replaces them.
const ROOT_DIRS: &str = "/etc/ssl/certs:/etc/pki/tls/certs";

/// The error for PEM text that contains no valid CA certificate. The message is Consul's.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("could not parse CA PEM value successfully")]
pub struct InvalidCaPem;

/// How to verify a server's certificate. By default, it must be valid for the host under the system roots.
#[derive(Debug, Clone, Copy, Default)]
pub struct TlsOptions<'a> {
    /// CA certificates to trust instead of the system roots, unless empty.
    pub ca_pem: &'a str,
    /// The name for which the certificate must be valid instead of the host, unless empty.
    pub server_name: &'a str,
    /// Whether to accept any certificate.
    pub skip_verify: bool,
    /// The agent's own TLS settings, if a health check uses them. They replace `ca_pem` and the host's name.
    pub agent_tls: Option<&'a CheckTls>,
}

impl TlsOptions<'_> {
    /// Builds a rustls configuration. This is cheap once the system roots are loaded.
    ///
    /// # Errors
    ///
    /// Fails if the server name is invalid, or if there is no CA certificate to verify against.
    pub async fn config(&self) -> Result<ClientConfig, OutboundError> {
        let verifier = if self.skip_verify {
            ServerVerifier::insecure()
        } else {
            ServerVerifier::new(self.trust().await?, self.expected_name()?)
        };
        let builder = builder()?.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = match self.agent_tls.and_then(|agent| agent.identity.clone()) {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        // A configuration serves one connection, or a few, so a session cache would go unused.
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    async fn trust(&self) -> Result<Arc<Trust>, OutboundError> {
        let trust = match (self.agent_tls.and_then(|agent| agent.trust.clone()), self.ca_pem) {
            (Some(trust), _) => trust,
            (None, "") => system_roots().await?,
            (None, pem) => Arc::new(parse_ca_pem(pem)?),
        };
        if trust.certificates().is_empty() {
            return Err(tls_error(
                "this system has no CA certificates; install them, or set SSL_CERT_FILE or SSL_CERT_DIR",
            ));
        }
        Ok(trust)
    }

    fn expected_name(&self) -> Result<ExpectedName, OutboundError> {
        let name = match (self.server_name.trim_matches(['[', ']']), self.agent_tls) {
            ("", None) => return Ok(ExpectedName::Dialed),
            ("", Some(agent)) => &agent.server_name,
            (name, _) => name,
        };
        ServerName::try_from(name.to_owned())
            .map(ExpectedName::Fixed)
            .map_err(tls_error)
    }
}

/// Returns a configuration that trusts no server. reqwest needs one even for plain HTTP, and its default
/// fails on a system without CA certificates.
pub(crate) fn unused_config() -> Result<ClientConfig, OutboundError> {
    let builder = builder()?.with_root_certificates(RootCertStore::empty());
    Ok(builder.with_no_client_auth())
}

fn builder() -> Result<rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>, OutboundError> {
    ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(tls_error)
}

fn tls_error(cause: impl std::fmt::Display) -> OutboundError {
    OutboundError::Tls(cause.to_string())
}

/// Parses PEM-encoded CA certificates.
///
/// # Errors
///
/// Returns an error if `pem` contains no valid certificate.
pub fn parse_ca_pem(pem: &str) -> Result<Trust, InvalidCaPem> {
    Trust::from_pem(pem.as_bytes()).map_err(|_| InvalidCaPem)
}

/// Returns the system roots. The first call reads them on a blocking thread.
async fn system_roots() -> Result<Arc<Trust>, OutboundError> {
    static ROOTS: OnceLock<Arc<Trust>> = OnceLock::new();
    if let Some(roots) = ROOTS.get() {
        return Ok(Arc::clone(roots));
    }
    let load = || Arc::clone(ROOTS.get_or_init(|| Arc::new(load_system_roots())));
    tokio::task::spawn_blocking(load).await.map_err(tls_error)
}

/// Reads both the bundle and the directories, as Go does, so that a private CA in `SSL_CERT_DIR` does not
/// displace the public ones. Skips unreadable files and invalid certificates.
fn load_system_roots() -> Trust {
    let var = |name| env::var_os(name).filter(|value| !value.is_empty());
    let default_file = || {
        ROOT_FILES
            .into_iter()
            .map(PathBuf::from)
            .find(|file| file.exists())
    };
    let file = var("SSL_CERT_FILE").map(PathBuf::from).or_else(default_file);
    let mut found = load_certs_from_paths(file.as_deref(), None).certs;
    for dir in env::split_paths(&var("SSL_CERT_DIR").unwrap_or_else(|| ROOT_DIRS.into())) {
        found.extend(load_certs_from_paths(None, Some(&dir)).certs);
    }
    found.sort_unstable_by(|a, b| a[..].cmp(&b[..]));
    found.dedup();
    Trust::system(found)
}
