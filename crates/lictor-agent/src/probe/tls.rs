//! TLS for TCP, gRPC and H2PING checks.

use std::sync::Arc;

use lictor_outbound::TlsOptions;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The application protocol to offer through ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// No ALPN. Used for plain TCP.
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
    let options = TlsOptions {
        skip_verify,
        ..TlsOptions::default()
    };
    let mut config = options.config().await.map_err(|error| error.to_string())?;
    if protocol == Protocol::Http2 {
        config.alpn_protocols = vec![b"h2".to_vec()];
    }
    let name =
        ServerName::try_from(name.trim_matches(['[', ']']).to_owned()).map_err(|error| error.to_string())?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
        .map_err(|error| format!("tls: {error}"))
}
