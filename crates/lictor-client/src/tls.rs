//! TLS configuration of the HTTP client.

use std::path::Path;
use std::sync::Arc;

use lictor_net::tls::{ExpectedName, ServerVerifier, Trust, key_pair};
use rustls::ClientConfig;
use rustls::crypto::ring;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::SingleCertAndKey;

use crate::ClientError;
use crate::connection_settings::TlsSettings;

/// Builds a rustls client configuration from the settings.
///
/// # Errors
///
/// Returns [`ClientError::Setup`] if a certificate or key file is unreadable or invalid.
pub(crate) fn config(settings: &TlsSettings) -> Result<ClientConfig, ClientError> {
    let verifier = if settings.skip_verify {
        ServerVerifier::insecure()
    } else {
        ServerVerifier::new(Arc::new(roots(settings)?), ExpectedName::Dialed)
    };
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring, which lacks post-quantum algorithms"
    )]
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| ClientError::Setup(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    match (&settings.client_cert, &settings.client_key) {
        (Some(cert), Some(key)) => {
            let read = |file| std::fs::read(file).map_err(|error| pem_error(file, &error));
            let identity = key_pair(&read(cert)?, &read(key)?).map_err(|error| {
                ClientError::Setup(format!(
                    "invalid client certificate or key for {}: {error}",
                    cert.display()
                ))
            })?;
            Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
        }
        (None, None) => Ok(builder.with_no_client_auth()),
        _ => Err(ClientError::Setup(
            "client certificate and client key must be specified together".to_owned(),
        )),
    }
}

fn roots(settings: &TlsSettings) -> Result<Trust, ClientError> {
    let mut files: Vec<_> = settings.ca_file.iter().cloned().collect();
    if let Some(dir) = &settings.ca_path {
        let unreadable =
            |error| ClientError::Setup(format!("failed to read CA directory {}: {error}", dir.display()));
        for entry in std::fs::read_dir(dir).map_err(unreadable)? {
            files.push(entry.map_err(unreadable)?.path());
        }
    }
    if files.is_empty() {
        return Ok(Trust::system(rustls_native_certs::load_native_certs().certs));
    }
    let found: Result<Vec<_>, _> = files.iter().map(|file| certificates(file)).collect();
    Ok(Trust::new(found?.concat()))
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, ClientError> {
    CertificateDer::pem_file_iter(file)
        .and_then(Iterator::collect)
        .map_err(|error| pem_error(file, &error))
}

fn pem_error(file: &Path, error: &impl std::fmt::Display) -> ClientError {
    ClientError::Setup(format!("failed to load PEM file {}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use rustls::pki_types::PrivatePkcs8KeyDer;
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::connection_settings::{Address, Endpoint};
    use crate::{ApiRequest, Client};

    /// Creates a self-signed certificate for `localhost`. Returns the server configuration and the path of
    /// the PEM file.
    fn certificate(dir: &TempDir) -> (rustls::ServerConfig, PathBuf) {
        let generated = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()])
            .expect("failed to generate a certificate");
        let file = dir.path().join("ca.pem");
        std::fs::write(&file, generated.cert.pem()).expect("failed to write the certificate");
        let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("default TLS versions should be supported")
            .with_no_client_auth()
            .with_single_cert(vec![generated.cert.der().clone()], key.into())
            .expect("key should match the certificate");
        (config, file)
    }

    /// Starts a TLS server and sends it one request. Returns the response body or the error message.
    fn send_request(server: rustls::ServerConfig, settings: TlsSettings) -> Result<String, String> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("failed to build the runtime");
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0")
                .await
                .expect("failed to bind a port");
            let port = listener
                .local_addr()
                .expect("failed to get the listener's address")
                .port();
            tokio::spawn(async move {
                let (stream, _) = listener.accept().await.expect("failed to accept a connection");
                // The handshake fails here if the client does not trust the certificate.
                let Ok(mut stream) = TlsAcceptor::from(Arc::new(server)).accept(stream).await else {
                    return;
                };
                let mut request = [0; 1024];
                assert!(
                    stream
                        .read(&mut request)
                        .await
                        .expect("failed to read the request")
                        > 0
                );
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue")
                    .await
                    .expect("failed to write the response");
            });
            let address = Address::Tcp {
                host: "127.0.0.1".to_owned(),
                port,
                tls: true,
            };
            let (token, datacenter) = (None, None);
            let endpoint = Endpoint {
                addresses: vec![(address, String::new())],
                token,
                basic_auth: None,
                datacenter,
                namespace: None,
                partition: None,
                stale: false,
                tls: settings,
                warnings: Vec::new(),
            };
            let client = Client::new(endpoint).map_err(|error| error.to_string())?;
            let response = client
                .send(ApiRequest::put("kv/a", "b"))
                .await
                .map_err(|error| error.to_string())?;
            Ok(String::from_utf8_lossy(&response.body).into_owned())
        })
    }

    #[test]
    fn server_is_trusted_through_ca_file_or_ca_path() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let (server, ca_file) = certificate(&dir);
        let name = Some("localhost".to_owned());

        let by_file = TlsSettings {
            ca_file: Some(ca_file),
            server_name: name.clone(),
            ..TlsSettings::default()
        };
        assert_eq!(send_request(server.clone(), by_file), Ok("true".to_owned()));
        let ca_path = Some(dir.path().to_owned());
        let by_dir = TlsSettings {
            ca_path,
            server_name: name,
            ..TlsSettings::default()
        };
        assert_eq!(send_request(server, by_dir), Ok("true".to_owned()));
    }

    #[test]
    fn wrong_name_or_unknown_ca_is_rejected_unless_verification_is_off() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let (server, ca_file) = certificate(&dir);

        let wrong_name = TlsSettings {
            ca_file: Some(ca_file),
            ..TlsSettings::default()
        };
        assert!(
            send_request(server.clone(), wrong_name)
                .expect_err("a certificate for localhost should not match 127.0.0.1")
                .contains("tls: ")
        );
        let other_dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let (_, other) = certificate(&other_dir);
        assert!(
            send_request(
                server.clone(),
                TlsSettings {
                    ca_file: Some(other),
                    ..TlsSettings::default()
                }
            )
            .is_err()
        );
        let unverified = TlsSettings {
            skip_verify: true,
            ..TlsSettings::default()
        };
        assert_eq!(send_request(server, unverified), Ok("true".to_owned()));
    }

    #[test]
    fn certificate_without_key_is_rejected() {
        let settings = TlsSettings {
            client_cert: Some("c.pem".into()),
            skip_verify: true,
            ..TlsSettings::default()
        };

        assert!(
            config(&settings)
                .expect_err("a certificate without a key should be rejected")
                .to_string()
                .contains("must be specified together")
        );
    }
}
