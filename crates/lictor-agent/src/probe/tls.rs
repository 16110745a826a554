//! TLS for TCP, gRPC and H2PING checks.

use std::sync::Arc;

use lictor_outbound::TlsOptions;
use lictor_peer::CheckTls;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::service_definition::CheckTarget;

/// The application protocol to offer through ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// No ALPN. Used for plain TCP.
    Unspecified,
    /// HTTP/2 (`h2`).
    Http2,
}

/// Performs a TLS client handshake with the server of `target`, which was dialed as `server` (`HOST:PORT`).
pub(super) async fn connect(
    stream: TcpStream,
    server: &str,
    target: &CheckTarget,
    agent_tls: Option<&CheckTls>,
    protocol: Protocol,
) -> Result<TlsStream<TcpStream>, String> {
    let options = TlsOptions {
        server_name: &target.tls_server_name,
        skip_verify: target.tls_skip_verify,
        agent_tls,
        ..TlsOptions::default()
    };
    let mut config = options.config().await.map_err(|error| error.to_string())?;
    if protocol == Protocol::Http2 {
        config.alpn_protocols = vec![b"h2".to_vec()];
    }
    let name = target.server_name(server);
    let name =
        ServerName::try_from(name.trim_matches(['[', ']']).to_owned()).map_err(|error| error.to_string())?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
        .map_err(|error| format!("tls: {error}"))
}
